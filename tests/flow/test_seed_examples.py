"""Every example in the design documents for hosts, regions, hardware intents and disks, read from the documents.

An example that is invalid as printed must get a clear error, and must work once it is corrected.
"""

import asyncio
import html
import json
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import kubernetes_validate
import pytest
import yaml

from colocation_advisor.cli import main
from jobs.streams.regions.api import create_rest_app
from jobs.streams.regions.pe_notifier import NotificationStore
from jobs.streams.regions.work_queue import WorkQueue
from rules.disks.annotations import parse_affinities
from rules.disks.reservations import requested_spec
from rules.regions.events import Notification
from tests.colocation_advisor.server.api.test_disks import snapshot
from tests.support.requirements.disks import capacity, pod, pod_with_volume, storage_classes
from tests.support.service import FakeBackend, serve_app

pytestmark = pytest.mark.slow


class Seed:
    """The text of a design document and its fenced code blocks."""

    def __init__(self, file: Path) -> None:
        self.text = file.read_text(encoding="utf-8", errors="replace")
        blocks = re.findall(r"^ *```(\w*)\n(.*?)^ *```$", self.text, re.MULTILINE | re.DOTALL)
        self._blocks = [(language, textwrap.dedent(code)) for language, code in blocks]

    def blocks(self, language: str = "", containing: str = "") -> list[str]:
        return [code for kind, code in self._blocks if kind == language and containing in code]


@pytest.fixture
def seed(external_inputs: Path):
    return lambda name: Seed(external_inputs / "seeds" / f"{name}.md")


@pytest.fixture
def colocate(capsys, tmp_path, monkeypatch):
    """A function that runs a command and returns its exit code and its JSON output or error message."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments: str) -> tuple[int, Any]:
        code = main([*arguments, "-o", "json"])
        out, err = capsys.readouterr()
        return code, json.loads(out) if out else err

    return run


def write(name: str, *documents: object) -> str:
    Path(name).write_text(yaml.safe_dump_all(documents))
    return name


def node(name: str, address: str = "10.0.0.1", labels: Any = None, **resources: str) -> dict[str, Any]:
    status = {
        "addresses": [{"type": "InternalIP", "address": address}],
        "allocatable": {"cpu": "16", "memory": "64Gi", "pods": "110", **resources},
        "conditions": [{"type": "Ready", "status": "True"}],
    }
    return {"kind": "Node", "metadata": {"name": name, "labels": labels or {}}, "status": status}


# Host constraints

HOSTS = [
    node("foo"),
    node("bar", labels={"streams.ibm.com/hostpool": "source"}),
    node("foo.watson.ibm.com"),
    *(node(f"ip-{address}", address) for address in ("10.4.40.83", "10.8.5.6", "10.8.5.7", "10.8.5.8")),
    *(node(f"n{at}", labels={f"streams.ibm.com/hostpool.{tag}": "" for tag in ("ib", "blue")}) for at in range(30)),
]


@pytest.fixture
def place(colocate):
    """A function that plans SPL source on `HOSTS`."""
    return lambda spl, **fields: colocate(
        *("streams", "plan", "--nodes", write("nodes.yaml", *HOSTS)),
        *("-f", write("job.yaml", {"job": "parallel", "spl": spl, "scope": "token", **fields})),
    )


def operator(placement: str) -> str:
    return f"stream<T> Out = Beacon() {{ config placement: {placement}; }}"


def test_spl_examples_map_to_the_printed_pods(seed, place):
    document = seed("host-constraints")
    printed = [yaml.safe_load(code) for code in document.blocks("yaml")]
    programs = [code for code in document.blocks("spl") if "stream<" in code]
    assert (len(programs), len(printed)) == (4, 6)
    planned = []
    for spl in programs:
        container = {"name": "pe", **printed[0]["spec"]["containers"][0]}
        code, output = place(spl, template={"spec": {"containers": [container]}})
        assert code == 0, output
        planned += [entry["manifest"] for entry in output["pods"]]
    for actual, expected in zip(planned, printed, strict=True):
        kubernetes_validate.validate(actual, "1.37", strict=True)
        for kind in ("podAffinity", "podAntiAffinity"):
            for terms in expected["spec"].get("affinity", {}).get(kind, {}).values():
                # As printed, matchExpressions is a mapping. Kubernetes requires a list.
                code, message = place(programs[1], template=expected)
                assert code == 2 and "matchExpressions" in message
                selector = terms[0]["labelSelector"]
                selector["matchExpressions"] = [selector["matchExpressions"]]
        assert actual["spec"].get("affinity") == expected["spec"].get("affinity")
        # The isolation example names its job `ex`, but its PEs `parallel-N`.
        assert actual["metadata"]["labels"] == expected["metadata"]["labels"] | {"streams.ibm.com/job": "parallel"}


def test_plain_spl_examples_get_a_hint_on_how_to_wrap_them(seed, colocate):
    for spl in seed("host-constraints").blocks("spl"):
        Path("main.spl").write_text(spl)
        for command in ("streams plan", "streams submit"):
            code, message = colocate(*command.split(), "-f", "main.spl")
            assert code == 2 and "spl: |" in message and "--image" in message


def test_host_pool_examples(seed, place):
    names, addresses, created = (code for code in seed("host-constraints").blocks("spl") if "stream<" not in code)
    for pools, name, expected in (
        (names, "NamesPool", ["foo", "bar"]),
        (addresses, "IPsPool", ["ip-10.8.5.6", "ip-10.8.5.7", "ip-10.8.5.8"]),
    ):
        code, message = place(pools)
        assert code == 2 and "has no operators" in message
        [entry] = place(pools + operator(f"host({name})"))[1]["pods"]
        [required] = entry["manifest"]["spec"]["affinity"]["nodeAffinity"].values()
        assert [term["matchFields"][0]["values"][0] for term in required["nodeSelectorTerms"]] == expected
    code, output = place(created + operator("host(P1[5])"))
    assert code == 0, output
    assert sum(bool(action["taints"]) for action in output["nodes"]) == 20, "two exclusive pools of ten nodes"
    assert sum(len(action["labels"]) for action in output["nodes"]) == 41, "four pools of ten, and one index"


def test_clauses_in_the_headings(seed, place):
    clauses = re.findall(r"^#+ .*: `(host.*)`$", seed("host-constraints").text, re.MULTILINE)
    assert len(clauses) == 7
    pool = "config hostPool: MyPool = createPool({size=6u}, Sys.Shared);"
    results = {clause: place(pool + operator(clause)) for clause in clauses}
    assert {code for code, _ in results.values()} == {0}
    pinned = [output["pods"][0]["manifest"]["spec"].get("nodeName") for _, output in results.values()]
    assert pinned == ["foo.watson.ibm.com", "ip-10.4.40.83", *[None] * 5]


# Consistent regions


def test_region_resources_have_the_printed_fields(seed, repository):
    definitions = yaml.safe_load_all((repository / "deploy" / "regions" / "crds.yaml").read_text())
    schemas = {
        item["spec"]["names"]["kind"]: item["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]
        for item in definitions
    }
    static, dynamic, operator_fields = (
        # The printed Java fields start with `is` where their JSON names do not.
        {re.sub(r"^is([A-Z])", lambda match: match[1].lower(), name) for name in re.findall(r"(\w+);", code)}
        for code in seed("consistent-region").blocks()
    )
    assert (len(static), len(dynamic), len(operator_fields)) == (10, 12, 3)
    assert static <= set(schemas["ConsistentRegion"]["spec"]["properties"])
    assert dynamic <= set(schemas["ConsistentRegion"]["status"]["properties"])
    parts = schemas["ConsistentRegionOperator"]
    assert operator_fields <= {*parts["spec"]["properties"], *parts["status"]["properties"]}


@pytest.mark.parametrize("prefix", ["", "/api/consistentregion"])
def test_region_paths_are_served_and_name_their_body(seed, prefix):
    paths = re.findall(r"<code>(/.*)</code>", html.unescape(seed("consistent-region").text))
    assert len(paths) == 7
    notifications, queue = NotificationStore(), WorkQueue(100)
    notifications.put(0, (0,), Notification("triggerDrain", "seqId=1"))
    app = create_rest_app(notifications.encode_all, notifications.encode_one, lambda _: None, queue.put_event)

    async def request_all() -> None:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
            for template in paths:
                path = prefix + re.sub(r"\{\w+\}", "0", template)
                if template.startswith("/pe"):
                    assert "triggerDrain" in (await client.get(path)).text
                    continue
                response = await client.put(path)
                assert response.status_code == 400
                example = response.json()["detail"].partition("such as ")[2]
                assert (await client.put(path, content=example)).status_code == 204
                assert queue.take(0.0) is not None

    asyncio.run(request_all())


# Hardware intents

COMPOSITE = "/projects/my-proj1/composite-apps/my-capp1/v1.0"
GROUP = f"{COMPOSITE}/deployment-intent-groups/my-dig1"


@pytest.fixture
def server(tmp_path) -> Iterator[httpx.Client]:
    """A server that has the project, composite application and group that the examples assume."""
    with (
        serve_app(FakeBackend(control=tmp_path / "colocation.control.sqlite").app()) as url,
        httpx.Client(base_url=f"{url}/v2", timeout=60) as client,
    ):
        for path, name, spec in (
            ("/projects", "my-proj1", {}),
            ("/projects/my-proj1/composite-apps", "my-capp1", {"spec": {"compositeAppVersion": "v1.0"}}),
            (f"{COMPOSITE}/deployment-intent-groups", "my-dig1", {}),
        ):
            assert client.post(path, json={"metadata": {"name": name}, **spec}).status_code == 201
        yield client


def post_usage_example(document: Seed, server: httpx.Client) -> int:
    """Post each request of the usage example as printed, and return their number."""
    count = 0
    for code in document.blocks(containing="POST:"):
        path, *bodies = (part.strip("\n") for part in code.split("POST:"))
        for body in bodies:
            if " " in path:  # Two paths have spaces in the middle.
                assert server.post(path, content=body).status_code == 404
            response = server.post(path.replace(" ", ""), content=body)
            assert response.status_code == 201, response.text
            count += 1
    return count


def workload(kind: str, name: str, container: str) -> dict[str, Any]:
    template = {"spec": {"containers": [{"name": container, "image": "x"}]}}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": {"template": template}}


@pytest.mark.parametrize("source", ["url", "store"])
def test_posted_usage_example_changes_one_applications_manifests(seed, server, colocate, source):
    assert post_usage_example(seed("hpa-intents"), server) == 13
    options = ["--url", str(server.base_url)] if source == "url" else []
    options += ["--cluster", "edge", "--nodes", write("edge.yaml", node("a", **{"nvidia.com/gpu": "1"}))]
    fwall = [workload("StatefulSet", "core-fwall", "palo-alto-e3000"), workload("Deployment", "api-server", "nginx")]
    code, output = colocate("hpa", "apply", "-m", write("fwall.yaml", *fwall), "--app", "fwall", *options)
    assert code == 0, output
    core, api = (item["spec"]["template"]["spec"]["containers"][0]["resources"] for item in output)
    assert core["requests"] == core["limits"]
    assert (core["limits"]["cpu"], core["limits"]["nvidia.com/gpu"]) == ("4", "1")
    assert (api["requests"]["cpu"], api["limits"]) == ("1", {"cpu": "2"})
    code, message = colocate("hpa", "apply", "-m", "fwall.yaml", "--app", "firewall", *options)
    assert code == 2 and "analytics, fwall" in message

    code, output = colocate("hpa", "place", *options)
    assert code == 1
    assert [(item["consumer"], item["requirement"]) for item in output["unsatisfied"]] == [
        ("logger", "logger-cpu-needs")
    ]
    write("edge.yaml", node("a", **{"intel.com/qat": "1"}))
    code, output = colocate("hpa", "place", *options)
    [printed] = seed("hpa-intents").blocks(containing="replication-count")
    assert (code, set(output)) == (0, {"fwall", "analytics"})
    assert all(field in printed for candidates in output.values() for field in candidates)


def test_request_templates_and_paths(seed, server):
    document = seed("hpa-intents")
    names = {
        "project-name": "my-proj1",
        "composite-app-name": "my-capp1",
        "composite-app-version": "v1.0",
        "deployment-intent-group-name": "my-dig1",
        "hpa-intent-name": "x",
        "consumer-name": "x",
        "requirement-name": "x",
    }

    def fill(path: str) -> str:
        return re.sub(r"[:{]([a-z-]+)\}?", lambda match: names[match[1]], path.replace(" ", "").strip())

    def url_of(code: str) -> str:
        return fill(re.findall(r'"\{\{baseUrl\}\}(.*)"', code)[0])

    intent, consumer, requirement = document.blocks(containing='"method": "POST"')
    for code in (intent, consumer):
        [body] = re.findall(r'"raw": "(\{\n.*\})"', code, re.DOTALL)
        response = server.post(url_of(code), content=body)
        assert response.status_code == 400 and "metadata.name" in response.json()["detail"]
        corrected = body.replace('"kind": "<string>"', '"kind": "Deployment"').replace("<string>", "x")
        response = server.post(url_of(code), content=corrected)
        assert response.status_code == 201, response.text
    [allocatable] = document.blocks(containing='"requests": "<integer>"')
    [label] = document.blocks(containing='"value": "<string>"')
    for name, code, values in (
        ("x", allocatable, {"name": "memory", "requests": 1, "limits": 2, "units": "MB"}),
        ("y", label, {"name": "feature.node.kubernetes.io/cpu-pstate.turbo", "value": "true"}),
    ):
        assert set(values) == set(json.loads(code))
        for fields, statuses in ((json.loads(code), (400, 422)), (values, (201,))):
            spec = {"mandatory": False, "weight": 5, "allocatable": code is allocatable, **fields}
            response = server.post(url_of(requirement), json={"metadata": {"name": name}, "spec": spec})
            assert response.status_code in statuses and "spec" in response.text, response.text
    for code in document.blocks(containing='"method": "GET"'):
        assert "resourceConsumers" in server.get(url_of(code)).text
    paths = [code.removeprefix("GET") for code in document.blocks(containing="{project-name}")]
    assert [server.get(fill(path)).status_code for path in paths] == [200] * 4
    assert [server.delete(fill(path)).status_code for path in paths[1::2]] == [409, 204]


# Disks

DISKS = [
    *({"kind": "Node", "metadata": {"name": f"worker-{at}", "uid": f"n{at}"}} for at in (1, 2)),
    *(item | {"metadata": {"name": f"csi-baremetal-sc-{item['metadata']['name']}"}} for item in storage_classes()),
    capacity("ac-used", "HDDLVG", 50),
    *pod_with_volume(pod("ss-0", labels={"app": "ecs-cluster-ss"}), "used"),
    capacity("ac-hdd1", "HDDLVG", 3),
    capacity("ac-hdd2", "HDDLVG", 3, node="n2"),
    capacity("ac-ssd1", "SSDLVG", 2),
    capacity("ac-ssd2", "SSDLVG", 2),
]


@pytest.fixture
def plan_disks(colocate):
    """A function that plans a manifest with the command and over HTTP, and checks that both agree."""
    Path("state").mkdir()
    write("state/objects.yaml", *DISKS)

    def plan(manifest: str) -> tuple[int, Any]:
        Path("web.yaml").write_text(manifest)
        code, output = colocate("disks", "plan", "-f", "web.yaml", "--state", "state")
        response = httpx.post(f"{url}/v1/disk-plans", content=manifest, timeout=60, trust_env=False)
        assert response.status_code == 400 if code == 2 else response.json() == output, response.text
        return code, output

    with serve_app(FakeBackend(snapshot(DISKS)).app()) as url:
        yield plan


def chosen_drives(output: Any) -> list[set[str]]:
    return [set(replica["plan"][replica["node"]].values()) for replica in output["replicas"]]


def test_stateful_set_examples_are_planned_for_all_replicas(seed, plan_disks):
    bound, dedicated = seed("disk-affinity").blocks("yaml", "kind: StatefulSet")
    code, output = plan_disks(bound)
    assert code == 0
    assert [replica["pod"] for replica in output["replicas"]] == ["web-0", "web-1", "web-2"]
    assert output["plan"] == output["replicas"][0]["plan"]
    # Each replica needs 2 GiB on one drive. The third finds room only on the drive that it prefers to avoid.
    assert chosen_drives(output) == [{"ac-hdd2"}, {"ac-hdd1"}, {"ac-used"}]
    assert [bool(replica["violated"].get(replica["node"])) for replica in output["replicas"]] == [False, False, True]

    code, output = plan_disks(f"{dedicated}---\nkind: Service\nmetadata: {{name: nginx}}\n")
    assert (code, chosen_drives(output)) == (0, [{"ac-ssd1"}, {"ac-ssd1"}, {"ac-ssd2"}])
    [taint] = yaml.safe_load(seed("disk-affinity").blocks("yaml", "app=nginx:default")[0]).values()
    assert [replica["taint"] for replica in output["replicas"]] == [{"ac-ssd1": taint}, {}, {"ac-ssd2": taint}]
    code, output = plan_disks(dedicated.replace("replicas: 3", "replicas: 5"))
    assert (code, [replica["status"] for replica in output["replicas"]]) == (1, ["RESERVED"] * 4 + ["REJECTED"])


def test_annotation_templates(seed, plan_disks):
    document = seed("disk-affinity")
    stateful_set = yaml.safe_load(document.blocks("yaml", "kind: StatefulSet")[0])
    both, bound, anti, labels, dedicated, tolerations = (
        yaml.safe_load(code) for code in document.blocks("yaml", ".volumes.csi") if "kind:" not in code
    )

    def plan(annotations: dict[str, Any]) -> tuple[int, Any]:
        stateful_set["spec"]["template"]["metadata"]["annotations"] = annotations
        return plan_disks(yaml.safe_dump(stateful_set))

    def filled(template: dict[str, Any], *values: str) -> dict[str, str]:
        return dict(zip(template, values, strict=True))

    avoid = filled(anti, "pod-label-preferred") | filled(labels, "app=ecs-cluster-ss:default")
    for printed, corrected in (
        (both, avoid | filled(both, "pod-bound-preferred", "pod-label-preferred")),
        (bound, filled(bound, "pod-bound-required")),
        (avoid | anti, avoid),
        (avoid | labels, avoid),
        (dedicated, filled(dedicated, "preferred")),  # An annotation cannot be the boolean true.
    ):
        code, message = plan(printed)
        assert code == 2 and "annotation" in message, printed
        assert plan(corrected)[0] == 0, corrected
    code, message = plan(tolerations)  # `test_drive_taint_templates` uses the corrected form.
    assert code == 2 and "tolerations" in message


def test_drive_taint_templates(seed, colocate):
    document = seed("disk-affinity")
    automatic, manual, _ = (yaml.safe_load(code) for code in document.blocks("yaml", "dell.com/taint"))
    [tolerations] = yaml.safe_load(document.blocks("yaml", "/tolerations")[0])
    stateful_set = yaml.safe_load(document.blocks("yaml", "kind: StatefulSet")[1])
    Path("state").mkdir()
    for part, [key], value, annotations, expected_code in (
        ("labels", manual, "fast", {}, 1),
        ("labels", manual, "fast", {tolerations: "fast"}, 0),
        (
            "annotations",
            automatic,
            "app=other:default",
            stateful_set["spec"]["template"]["metadata"]["annotations"],
            1,
        ),
        (
            "annotations",
            automatic,
            "app=nginx:default",
            stateful_set["spec"]["template"]["metadata"]["annotations"],
            0,
        ),
    ):
        drive = capacity("ac-ssd", "SSDLVG", 10)
        drive["metadata"][part] = {key: value}
        write("state/objects.yaml", drive, *(item for item in DISKS if item["kind"] in ("Node", "StorageClass")))
        stateful_set["spec"]["template"]["metadata"]["annotations"] = annotations
        assert (
            colocate("disks", "plan", "-f", write("web.yaml", stateful_set), "--state", "state")[0] == expected_code
        )


def test_reservations_use_the_printed_message_fields(seed):
    document = seed("disk-affinity")
    printed = set(re.findall(r"(\w+) = \d+;", "".join(document.blocks("protobuf"))))
    annotations = yaml.safe_load(document.blocks("yaml", "kind: StatefulSet")[0])["spec"]["template"]["metadata"]
    spec = requested_spec("default", [], ["n1"], parse_affinities(annotations["annotations"], "default"))
    assert set(spec) <= printed
    used = set(re.findall(r'"([A-Z]\w+)"', json.dumps(spec["AffinityRules"])))
    assert {"POD_BOUND_REQUIRED", "POD_LABEL_PREFERRED", "PodLabelRequest"} <= used <= printed
