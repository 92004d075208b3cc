"""``colocate recommend`` reads a whole release, and needs no settings file."""

import json
import re
import threading
from pathlib import Path

import pytest
import yaml
from kubernetes.client import models

from colocation_advisor.cli import main
from colocation_advisor.demo.fake_servers import list_handler, serve_json, write_kubeconfig
from colocation_advisor.demo.fix_story import load_fix_story
from colocation_advisor.demo.service_scan import scan_recording, serve_recording
from colocation_advisor.manifest_evaluation import recommend_release
from colocation_advisor.scanner.release_cluster import scan_cluster
from jobs.manifest_fields import FIELDS_BY_KIND
from jobs.release_input import parse_release, read_release
from pipeline.errors import BadInput
from testbed.fakes.plan_clusters import WEB, build_nodes, container, list_by_path, workload

SECRET = "apiVersion: v1\nkind: Secret\nmetadata: {name: login}\nstringData: {password: hunter2}\n"


@pytest.fixture(autouse=True)
def _work_without_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "absent"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def write(name, key=WEB, cores="1"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(yaml.safe_dump(workload(key, [], container(request=cores))[0]))
    return name


@pytest.fixture
def connection(tmp_path):
    """The options for a cluster with one node of four cores, and without Prometheus."""
    lists = {path: ("", items) for path, items in list_by_path(build_nodes({"n1": "4"})).items()}
    with serve_json(list_handler(lists, threading.Event())) as url:
        yield ["--kubeconfig", str(write_kubeconfig(tmp_path, url))]


@pytest.mark.parametrize(
    "faulty",
    [
        "metadata: {name: b}\nspec: {replicas: 2}",
        "{kind: Pod, metadata: {name: b}, spec: {containers: [{name: c, resources: {requests: {memory: 1GB}}}]}}",
        "{kind: PriorityClass}",
    ],
)
def test_error_in_one_of_several_documents_names_its_line(faulty):
    Path("all.yaml").write_text(f"kind: ConfigMap\nmetadata: {{name: a}}\n---\n{faulty}\n")
    with pytest.raises(BadInput, match=r"all\.yaml: the object at line 4: "):
        read_release([Path("all.yaml")])


def test_reads_files_and_nested_directories():
    write("chart/templates/db.yml", "shop/statefulset/db")
    write("chart/.git/old.yaml", "shop/deployment/old")
    Path("chart/templates/disabled.yaml").write_text("# Nothing was rendered.\n")
    release = read_release([Path(write("web.yaml")), Path("chart")])
    assert [each.source.manifest.name for each in release.workloads] == ["web", "db"]


def test_last_of_a_repeated_key_counts_as_in_helm():
    Path("pod.yaml").write_text(
        "{kind: Pod, metadata: {name: p, labels: {a: x, a: z, 80: web}}, spec: {containers: [{}]}}"
    )
    [(source, *_)] = read_release([Path("pod.yaml")]).workloads
    assert source.manifest.pod["metadata"]["labels"] == {"a": "z", "80": "web"}


def test_workload_without_containers_is_an_error():
    Path("web.yaml").write_text(Path(write("web.yaml")).read_text().replace("containers:", "container:"))
    with pytest.raises(BadInput, match=r"Deployment web: spec\.template\.spec\.containers is missing"):
        read_release([Path("web.yaml")])


def test_same_workload_twice_names_both_files():
    with pytest.raises(BadInput, match=r"shop/web .* a\.yaml and b\.yaml"):
        read_release([Path(write("a.yaml")), Path(write("b.yaml"))])


@pytest.mark.parametrize(
    ("document", "field"),
    [
        ("{kind: ResourceQuota, spec: {hard: {memory: lots}}}", "spec.hard"),
        ("{kind: LimitRange, spec: {limits: [{max: {cpu: 1}}]}}", "type"),
        (
            "{kind: HorizontalPodAutoscaler, spec: {scaleTargetRef: {kind: A, name: b}, minReplicas: x}}",
            "minReplicas",
        ),
        ("{kind: PriorityClass}", "value"),
        ("kind: Deployment\nkind: Service", "duplicate key 'kind'"),
        ("{kind: Secret, stringData: {password: !hunter2 }}", "line 1"),
    ],
)
def test_invalid_object_names_its_file_and_field(document, field, capsys):
    Path("bad.yaml").write_text(document)
    assert main(["recommend", "-f", "bad.yaml"]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert "bad.yaml" in line and field in line and "hunter2" not in line


def test_only_a_workload_needs_a_cluster(capsys):
    Path("secret.yaml").write_text(SECRET)
    Path("empty.yaml").write_text("---\n# Error\n")
    assert main(["recommend", "-f", "secret.yaml", "--fail-on", "unknown"]) == 0
    assert main(["recommend", "-f", "empty.yaml"]) == 2
    assert main(["recommend", "-f", write("web.yaml")]) == 2
    assert "cannot read the cluster" in capsys.readouterr().err


def test_custom_resource_without_a_workload_is_unknown(capsys):
    Path("store.yaml").write_text("{apiVersion: db.example/v1, kind: Store, metadata: {name: big}}")
    assert [main(["recommend", "-f", "store.yaml", "--fail-on", each]) for each in ("risky", "unknown")] == [0, 1]
    assert capsys.readouterr().out.startswith("Unknown")
    main(["recommend", "-f", "store.yaml", "-o", "json"])
    assert [(each["name"], each["answer"]) for each in json.loads(capsys.readouterr().out)] == [("big", "unknown")]


@pytest.mark.slow
def test_without_prometheus_only_the_fit_is_known(connection, tmp_path, capsys):
    Path("others.yaml").write_text(
        f"{SECRET}---\n{{apiVersion: db.example/v1, kind: Store, metadata: {{name: big}}}}"
    )
    command = ["recommend", "-f", write("web.yaml", cores="3"), "-f", "others.yaml", *connection]
    assert main([*command, "-o", "json"]) == 0
    web, store = json.loads(capsys.readouterr().out)
    assert [web["outlook"][field] for field in ("answer", "fits", "is_safe")] == ["unknown", None, None]
    assert "others.yaml, line 6" in web["outlook"]["reason"]
    assert (store["name"], "outlook" in store) == ("big", False)

    assert [main([*command, "-v", "--fail-on", answer]) for answer in ("risky", "unknown")] == [0, 1]
    assert "hunter2" not in str(capsys.readouterr())
    assert main([*command, "-f", write("db.yaml", "shop/statefulset/db", "2"), "-o", "markdown"]) == 1
    assert "| shop/db | no | no |" in capsys.readouterr().out
    assert not list(tmp_path.glob("*.duckdb"))


@pytest.mark.extended
def test_scan_of_a_recording_supplies_the_peaks_and_the_culprits():
    recording = load_fix_story().before
    result = scan_recording(recording)
    with serve_recording(recording) as options:
        cluster = scan_cluster(options, recording.until, lambda _: result)
    requests = {"requests": {"memory": "3Gi"}}
    pod = {"kind": "Pod", "spec": {"containers": [{"name": "cache", "resources": requests}], "nodeName": "node-1"}}
    release = parse_release([(Path("pod.yaml"), pod | {"metadata": {"name": "cache"}})])
    [(_, recommendation)] = recommend_release(
        release, cluster, None, namespace=None, mode="prefer", at=recording.until, warn=pytest.fail
    )
    risks = {risk.kind: risk.workload for risk in recommendation.outlook.risks}
    assert risks.keys() == {"memory", "culprit"}
    assert risks["culprit"] == "batch/deployment/importer"


DEPLOYMENT = """---
# An empty document comes first.
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  template:
    spec:
      tolerations: []
      containers:
      - name: main
        livenessProbe: {newField: 1}
        resources:
          requests: {memory: 1Gi}
"""


@pytest.mark.parametrize(
    ("field", "mistake", "line"),
    [("requests", "request", 16), ("replicas", "replica", 8), ("          requests", "        requests", 16)],
)
def test_unknown_field_is_named_with_its_line(field, mistake, line):
    Path("web.yaml").write_text(DEPLOYMENT)
    assert read_release([Path("web.yaml")]).workloads[0].doubts == ()
    Path("web.yaml").write_text(DEPLOYMENT.replace(field, mistake))
    [doubt] = read_release([Path("web.yaml")]).workloads[0].doubts
    assert f"web.yaml, line {line})" in doubt and f".{mistake.strip()} " in doubt


@pytest.mark.parametrize(
    "item",
    [
        {"apiVersion": "v1", "kind": "Deploymnet"},
        {"kind": "Kafka"},
        {"apiVersion": "kustomize.config.k8s.io/v1beta1", "kind": "Kustomization"},
        {"apiVersion": "v1", "kind": "ResourceQuota", "spec": {"limits": {"cpu": 1}}},
    ],
)
def test_object_that_is_not_understood_is_named_with_its_line(item):
    known = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role"}
    Path("all.json").write_text(f'{{"kind": "List", "items": [\n{json.dumps(known)},\n{json.dumps(item)}]}}')
    [unchecked] = read_release([Path("all.json")]).unchecked
    assert unchecked.kind == item["kind"] and "all.json, line 3)" in unchecked.reason


@pytest.mark.parametrize("kind", sorted(FIELDS_BY_KIND.keys() - {"Rollout", "Service"}))
def test_every_field_of_the_kubernetes_client_is_known(kind):
    def list_missing(model, fields):
        for attribute, name in model.attribute_map.items():
            if name not in fields:
                yield f"{model.__name__}.{name}"
            elif fields[name]:
                inner = re.findall(r"\w+", model.openapi_types[attribute])[-1]
                yield from list_missing(getattr(models, inner), fields[name])

    assert list(list_missing(getattr(models, f"V1{kind}"), FIELDS_BY_KIND[kind])) == []
