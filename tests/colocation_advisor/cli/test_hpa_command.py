"""``colocate hpa``: intents, nodes and manifests from files, without a server or a database."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from colocation_advisor.cli import main
from tests.support.requirements.intents import GROUP, allocatable, example_documents, label, meta

PATH = "projects/p1/composite-apps/ca1/v1/deployment-intent-groups/dig1"


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    yield tmp_path


def run_hpa(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    """Run the command and return its exit code, stdout and stderr."""
    code = main(["hpa", *arguments])
    out, err = capsys.readouterr()
    return code, out, err


def write_yaml(name: str, *documents: Any) -> str:
    Path(name).write_text("---\n".join(d if isinstance(d, str) else yaml.safe_dump(d) for d in documents))
    return name


def node(name: str, labels: dict[str, str] | None = None, **amounts: str) -> dict[str, Any]:
    amounts = {name.replace("_", "/"): amount for name, amount in amounts.items()}
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": labels or {}},
        "status": {"allocatable": amounts, "conditions": [{"type": "Ready", "status": "True"}]},
    }


def intents(*specs: dict[str, Any], app: str = "web", **more: Any) -> list[dict[str, Any]]:
    """Build the documents of one intent, one consumer (Deployment web, container main) and its requirements."""
    target = {"kind": "Deployment", "name": "web", "container-name": "main", **more}
    consumers = f"{PATH}/hpa-intents/i1/hpa-resource-consumers"
    return [
        {"path": f"{PATH}/hpa-intents", **meta("i1", appName=app)},
        {"path": consumers, **meta("c1", consumer=target)},
        *({"path": f"{consumers}/c1/resource-requirements", **meta(f"r{n}", **spec)} for n, spec in enumerate(specs)),
    ]


WEB = """\
# who looks after it: the web team
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web   # the shop
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      labels: {app: web}
    spec:
      containers:
        - name: main
          image: "shop:1.0"   # pinned
          resources:
            requests:
              cpu: 100m   # measured in spring
        - name: side
          image: y
          env:
            - {name: DEBUG, value: 'no'}
"""


def test_the_usage_example_is_placed_on_three_clusters_and_applied_to_four_manifests(
    capsys: pytest.CaptureFixture[str],
) -> None:
    write_yaml("intents.yaml", *example_documents())
    big = {"cpu": "8", "memory": "16G"}
    write_yaml("a.yaml", node("a1", **big), node("a2", intel_qat="2", **big))
    write_yaml("b.yaml", node("b1", nvidia_gpu="1", **big), node("b2", **big))
    write_yaml("c.yaml", node("c1", cpu="3", memory="16G", intel_qat="1", nvidia_gpu="4"))
    # Keyword arguments cannot contain the vendors' `.com` suffix, so add it here.
    for file in ("a.yaml", "b.yaml", "c.yaml"):
        text = Path(file).read_text()
        Path(file).write_text(text.replace("intel/qat", "intel.com/qat").replace("nvidia/gpu", "nvidia.com/gpu"))
    clusters = [part for name in "abc" for part in ("--cluster", name, "--nodes", f"{name}.yaml")]
    code, out, _ = run_hpa(capsys, "place", "-f", "intents.yaml", *clusters, "-o", "json", "--explain")
    answer = json.loads(out)
    assert code == 0
    assert answer["fwall"] == {"replication-count": 1, "allow": ["b", "a"]}
    assert answer["scores"]["fwall"] == {"b": 9, "a": 0}
    assert answer["analytics"] == {"replication-count": 1, "deny": ["b"]}
    assert "intel.com/qat" in answer["reasons"]["analytics"]["b"][0]

    names = {"core-fwall": ("StatefulSet", "palo-alto-e3000"), "api-server": ("Deployment", "nginx"),
             "ai-model": ("StatefulSet", "openvino"), "logger": ("Deployment", "logger")}  # fmt: skip
    for name, (kind, container) in names.items():
        labels = {"app": name}
        spec = {"selector": {"matchLabels": labels}, **({"serviceName": name} if kind == "StatefulSet" else {})}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": container, "image": "x"}]}}
        document = {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}}
        write_yaml(f"{name}.yaml", {**document, "spec": {**spec, "template": template}})
    files = [f"{name}.yaml" for name in names]
    code, out, err = run_hpa(
        capsys, "apply", "-f", "intents.yaml", "-m", *files, "--cluster", "b", "--nodes", "b.yaml"
    )
    assert code == 0
    assert "analytics does not fit on b: intel.com/qat 1: no node has this much free" in err
    by_name = {manifest["metadata"]["name"]: manifest for manifest in yaml.safe_load_all(out)}
    for manifest in by_name.values():
        kubernetes_validate.validate(manifest, "1.31", strict=True)
    resources = {
        name: manifest["spec"]["template"]["spec"]["containers"][0]["resources"] for name, manifest in by_name.items()
    }
    core = {"cpu": "4", "memory": "1G", "nvidia.com/gpu": "1"}
    assert resources == {
        "core-fwall": {"requests": core, "limits": core},
        "api-server": {"requests": {"cpu": "1", "memory": "200M"}, "limits": {"cpu": "2"}},
        "ai-model": {"requests": {"cpu": "2"}},
        "logger": {"requests": {"intel.com/qat": "1"}, "limits": {"intel.com/qat": "1"}},
    }
    code, out, _ = run_hpa(capsys, "apply", "-f", "intents.yaml", "-m", *files, "--cluster", "a", "--nodes", "a.yaml")
    assert "nvidia.com/gpu" not in out and code == 0


def test_emco_example_is_accepted(capsys: pytest.CaptureFixture[str], real: Path) -> None:
    text = (real / "emco_hpa_test_simple.yaml").read_text()
    for placeholder in ("ProjectName", "VfwGenericPlacementIntent", "VfwHpaActionIntent", "VfwHpaPlacementIntent",
                        "ClusterProvider", "ClusterLabel1", "ClusterLabel2"):  # fmt: skip
        text = text.replace("{{.%s}}" % placeholder, placeholder.lower())  # noqa: UP031
    Path("emco.yaml").write_text(text)
    labels = {"feature.node.kubernetes.io/intel_qat": "true"}
    write_yaml("a.yaml", node("a1", labels, cpu="4", memory="8G"), node("a2", labels, cpu="4", memory="8G"))
    write_yaml("b.yaml", node("b1", labels, cpu="7", memory="8G"))
    clusters = ["--cluster", "a", "--nodes", "a.yaml", "--cluster", "b", "--nodes", "b.yaml"]
    code, out, err = run_hpa(capsys, "place", "-f", "emco.yaml", *clusters)
    assert (code, yaml.safe_load(out)) == (0, {"http-client": {"replication-count": 1, "allow": ["a"]}})
    assert "generic-placement-intents: 1 document skipped: not a hardware intent" in err


def test_application_that_fits_nowhere_is_explained(capsys: pytest.CaptureFixture[str]) -> None:
    write_yaml("intents.yaml", *intents(allocatable("cpu", 2), label("fast", "yes")))
    write_yaml("a.yaml", node("a1", cpu="1"))
    code, out, _ = run_hpa(capsys, "place", "-f", "intents.yaml", "--cluster", "A", "--nodes", "a.yaml", "-o", "json")
    assert code == 1
    assert json.loads(out)["unsatisfied"][0] == {
        "app": "web", "consumer": "c1", "requirement": "r0", "clusters": ["A"],
        "message": "cpu 2: no node has this much free",
    }  # fmt: skip


def test_pods_in_the_nodes_file_consume_capacity(capsys: pytest.CaptureFixture[str]) -> None:
    write_yaml("intents.yaml", *intents(allocatable("cpu", 2)))
    container = {"name": "c", "resources": {"requests": {"cpu": "1500m"}}}
    pod = {"kind": "Pod", "metadata": {"name": "p"}, "spec": {"nodeName": "a1", "containers": [container]}}
    items = {"kind": "List", "items": [node("a1", cpu="3"), pod]}
    Path("a.json").write_text(json.dumps(items))
    assert run_hpa(capsys, "place", "-f", "intents.yaml", "--cluster", "A", "--nodes", "a.json")[0] == 1
    pod["status"] = {"phase": "Succeeded"}
    Path("a.json").write_text(json.dumps(items))
    assert run_hpa(capsys, "place", "-f", "intents.yaml", "--cluster", "A", "--nodes", "a.json")[0] == 0


def test_apply_preserves_formatting_and_is_idempotent(capsys: pytest.CaptureFixture[str]) -> None:
    write_yaml("intents.yaml", *intents(allocatable("cpu", 4, 4), label("fast", "yes")))
    write_yaml("web.yaml", WEB)
    arguments = ("--cluster", "A", "-f", "intents.yaml")
    code, once, _ = run_hpa(capsys, "apply", *arguments, "-m", "web.yaml")
    assert code == 0
    assert (
        once
        == WEB.replace("100m   # measured", '"4"    # measured').replace(
            "        - name: side", '            limits:\n              cpu: "4"\n        - name: side'
        )
        + '      nodeSelector:\n        fast: "yes"\n'
    )
    write_yaml("once.yaml", once)
    assert run_hpa(capsys, "apply", *arguments, "-m", "once.yaml")[1] == once


def test_yaml_aliases_do_not_leak_changes_to_other_containers(capsys: pytest.CaptureFixture[str]) -> None:
    write_yaml("intents.yaml", *intents(allocatable("cpu", 4)))
    shared = WEB.replace("          resources:\n", "          resources: &r\n")
    write_yaml("web.yaml", shared.replace("          image: y\n", "          image: y\n          resources: *r\n"))
    code, out, _ = run_hpa(capsys, "apply", "-f", "intents.yaml", "-m", "web.yaml", "--cluster", "A")
    assert code == 0
    containers = yaml.safe_load(out)["spec"]["template"]["spec"]["containers"]
    assert [container["resources"]["requests"]["cpu"] for container in containers] == ["4", "100m"]


def test_one_option_accepts_several_files(capsys: pytest.CaptureFixture[str]) -> None:
    first, *others = intents(allocatable("cpu", 4))
    write_yaml("i.yaml", first)
    write_yaml("others.yaml", *others)
    write_yaml("web.yaml", WEB)
    service = write_yaml("service.yaml", {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}})
    code, out, _ = run_hpa(
        capsys, "apply", "-f", "others.yaml", "i.yaml", "-m", service, "web.yaml", "--cluster", "A"
    )
    assert code == 0
    assert [manifest["kind"] for manifest in yaml.safe_load_all(out)] == ["Service", "Deployment"]
    code, out, _ = run_hpa(
        capsys, "apply", "-f", "others.yaml", "-f", "i.yaml", "-m", "web.yaml", "--cluster", "A", "-o", "json"
    )
    assert json.loads(out)["spec"]["template"]["spec"]["containers"][0]["resources"] == {"requests": {"cpu": "4"}}


def test_manifests_in_json_are_read_too(capsys: pytest.CaptureFixture[str]) -> None:
    write_yaml("intents.yaml", *intents(allocatable("cpu", 4, 4)))
    manifest = yaml.safe_load(WEB.replace("100m", "'1'"))
    Path("web.json").write_text(json.dumps(manifest))
    code, out, _ = run_hpa(capsys, "apply", "-f", "intents.yaml", "-m", "web.json", "--cluster", "A")
    four = {"cpu": "4"}
    manifest["spec"]["template"]["spec"]["containers"][0]["resources"] = {"requests": four, "limits": four}
    assert (code, yaml.safe_load(out)) == (0, manifest)


def test_conflict_prints_only_its_reason(capsys: pytest.CaptureFixture[str]) -> None:
    write_yaml("intents.yaml", *intents(allocatable("cpu", 4), **{"container-name": "mian"}))
    write_yaml("web.yaml", WEB)
    code, out, err = run_hpa(capsys, "apply", "-f", "intents.yaml", "-m", "web.yaml", "--cluster", "A")
    assert (code, out) == (1, "")
    assert "Deployment web: no container 'mian'; the containers are main, side" in err


def test_warns_if_exclusive_cores_are_not_granted(capsys: pytest.CaptureFixture[str]) -> None:
    write_yaml("intents.yaml", *intents(allocatable("cpu", 4, 4), allocatable("memory", 1000, 1000)))
    write_yaml("web.yaml", WEB)
    code, _, err = run_hpa(capsys, "apply", "-f", "intents.yaml", "-m", "web.yaml", "--cluster", "A")
    assert code == 0
    assert "warning: Deployment web: container main: exclusive cores not granted" in err


INTENT = {"path": f"{PATH}/hpa-intents", **meta("i1", appName="web")}


@pytest.mark.parametrize(
    ("documents", "expected"),
    [
        ([{"metadata": {"name": "i1"}}], "path: missing"),
        ([{**INTENT, "spec": {}}], "spec.appName: missing"),
        ([INTENT, INTENT], "is already defined in"),
        (intents(allocatable("cpu", 4))[1:], "hpa-intents/i1 does not exist"),
        (intents(allocatable("cpu", True)), "document 3: spec.requests"),
        (intents(allocatable("cpu", 1), **{"container-name": None}), "container-name"),
        (["- just\n- a list\n"], "expected an object"),
        (["a: b: c"], "not YAML or JSON"),
        ([{"path": "projects/p/nothing", "metadata": {"name": "x"}}], "contains no hardware intent"),
    ],
)
def test_invalid_intents_give_one_line_naming_the_file(
    capsys: pytest.CaptureFixture[str], documents: list[Any], expected: str
) -> None:
    write_yaml("intents.yaml", *documents)
    write_yaml("a.yaml", node("a1", cpu="3"))
    code, out, err = run_hpa(capsys, "place", "-f", "intents.yaml", "--cluster", "A", "--nodes", "a.yaml")
    assert (code, out) == (2, "")
    assert "intents.yaml" in err and expected in err.splitlines()[-1]


@pytest.mark.parametrize(
    ("manifest", "expected"),
    [
        ("a: b: c", "web.yaml, line 1: not YAML or JSON"),
        (WEB.replace("100m", "16g"), "Deployment web: pod /: spec.containers[main].resources.requests.cpu"),
        (WEB.replace("      containers:", "      nodeSelector: [a]\n      containers:"), "nodeSelector"),
        (WEB + "kind: Twice\n", "not YAML or JSON"),
    ],
)
def test_invalid_manifests_give_one_line_naming_the_file(
    capsys: pytest.CaptureFixture[str], manifest: str, expected: str
) -> None:
    write_yaml("intents.yaml", *intents(allocatable("cpu", 4)))
    write_yaml("web.yaml", manifest)
    code, out, err = run_hpa(capsys, "apply", "-f", "intents.yaml", "-m", "web.yaml", "--cluster", "A")
    assert (code, out) == (2, "")
    assert "web.yaml" in err.splitlines()[-1] and expected in err.splitlines()[-1]


def test_each_nodes_file_needs_a_cluster_and_only_nodes_or_pods(capsys: pytest.CaptureFixture[str]) -> None:
    write_yaml("intents.yaml", INTENT)
    write_yaml("a.yaml", node("a1", cpu="3"))
    code, _, err = run_hpa(capsys, "place", "-f", "intents.yaml", "--nodes", "a.yaml")
    assert code == 2 and "--nodes: got 1 files for 0 clusters" in err
    write_yaml("b.yaml", {"kind": "Service", "metadata": {"name": "s"}})
    code, _, err = run_hpa(capsys, "place", "-f", "intents.yaml", "--nodes", "b.yaml", "--cluster", "A")
    assert code == 2 and "b.yaml: kind 'Service': neither a Node nor a Pod" in err


def test_usage_example_paths_match_the_api() -> None:
    assert all(GROUP.removeprefix("/v2/") in text for text in example_documents())
