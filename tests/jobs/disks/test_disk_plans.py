"""`colocate disks plan`, using a state directory or the collected store."""

import dataclasses
import json
from pathlib import Path

import msgspec
import pytest
import yaml

from colocation_advisor.cli import main
from colocation_advisor.report.recommendation import evaluate_manifest
from featurestore.snapshot import TABLES as SNAPSHOT_TABLES
from featurestore.store.engine.database import Store
from featurestore.store.writes.ingest import ingest
from interference.registry.snapshot_builder import publish_snapshot
from jobs.config import Settings, StoreSettings
from jobs.disks.inputs import inventory_from_snapshot, read_pods, with_objects
from jobs.runtime.manifest_pods import read_manifests
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.collectors import disks
from pipeline.collectors.disks import PATHS
from pipeline.objects import disks as disk_parsing
from pipeline.records import Batch
from pipeline.schemas import TABLES
from rules.view.policy_settings import Policy
from testbed.fakes.kube_server import KubeServer
from testbed.fakes.scenarios import NOW as WORLDS_NOW
from testbed.fakes.scenarios import Scenario, node
from tests.support.functions.stores import NOON, select
from tests.support.requirements.disks import capacity, claim, pod, pod_with_volume, storage_classes

NODE = {
    "kind": "Node",
    "metadata": {"name": "worker-1", "uid": "u1", "labels": {"nodes.csi-baremetal.dell.com/uuid": "n1"}},
}
BASE = [capacity("ac-d1", "HDDLVG", 12), capacity("ac-d2", "HDD", 100), capacity("ac-d3", "HDD", 200)]

#: The StatefulSet from the driver's affinity proposal, with placeholders for annotations and claims.
NGINX = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: nginx}}
  serviceName: nginx
  replicas: 3
  template:
    metadata:
      annotations: {ANNOTATIONS}
      labels: {app: nginx}
    spec:
      containers: [{name: nginx, image: nginx}]
  volumeClaimTemplates: [TEMPLATES]
"""


def example(annotations, storage_class, *names):
    templates = [
        {
            "metadata": {"name": name},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": storage_class,
                "resources": {"requests": {"storage": "1Gi"}},
            },
        }
        for name in names
    ]
    text = NGINX.replace("{ANNOTATIONS}", json.dumps(annotations))
    return text.replace("[TEMPLATES]", json.dumps(templates))


AFFINITY, ANTI = "affinity.volumes.csi-baremetal.dell.com/", "antiaffinity.volumes.csi-baremetal.dell.com/"


@pytest.fixture
def state(tmp_path):
    directory = tmp_path / "state"
    directory.mkdir()
    (directory / "a.json").write_text(json.dumps({"kind": "List", "items": [*BASE, NODE]}))
    (directory / "b.yaml").write_text(yaml.safe_dump_all(storage_classes()))
    return directory


def run(capsys, *arguments):
    code = main([str(argument) for argument in arguments])
    out, err = capsys.readouterr()
    return code, out, err


def test_first_proposal_example_uses_one_drive(state, tmp_path, capsys):
    """All volumes share one drive, which preferably is not used by two other applications."""
    annotations = {
        f"{AFFINITY}types": "pod-bound-required",
        f"{ANTI}types": "pod-label-preferred",
        f"{ANTI}labels": "app=ecs-cluster-ss:default,app=ecs-cluster-pvg:default",
    }
    file = tmp_path / "web.yaml"
    file.write_text(example(annotations, "hddlvg", "www-1", "www-2"))
    users = pod_with_volume(pod("ss-0", labels={"app": "ecs-cluster-ss"}), "d1")
    (state / "users.json").write_text(json.dumps({"items": [*users, {"kind": "List", "items": []}]}))
    code, out, _ = run(capsys, "disks", "plan", "-f", file, "--state", state, "-o", "json")
    result = json.loads(out)
    assert code == 0
    assert set(result) == {"status", "plan", "denied", "violated", "taint", "scores", "failed", "replicas"}
    assert result["plan"] == {"worker-1": {"www-1-web-0": "ac-d2", "www-2-web-0": "ac-d2"}}
    assert (result["status"], result["violated"], result["taint"]) == ("RESERVED", {}, {})


def test_the_second_example_of_the_proposal_dedicates_a_disk(tmp_path, capsys):
    directory = tmp_path / "ssds"
    directory.mkdir()
    objects = [capacity("ac-s1", "SSD", 400), capacity("ac-s2", "SSD", 400), NODE, *storage_classes()]
    (directory / "all.json").write_text(json.dumps({"kind": "List", "items": objects}))
    file = tmp_path / "web.yaml"
    file.write_text(example({f"{AFFINITY}dedicated": "true"}, "ssdlvg", "www-1"))
    code, out, _ = run(capsys, "disks", "plan", "-f", file, "--state", directory, "-o", "yaml")
    result = yaml.safe_load(out)
    assert (code, result["plan"]) == (0, {"worker-1": {"www-1-web-0": "ac-s1"}})
    assert result["taint"] == {"ac-s1": "app=nginx:default"}


def test_rejection_exits_1_with_the_reason(state, tmp_path, capsys):
    file = tmp_path / "pod.yaml"
    objects = [pod(claims=["big"]), claim("big", "hddlvg", 500)]
    file.write_text(yaml.safe_dump_all(objects))
    code, out, _ = run(capsys, "disks", "plan", "-f", file, "--state", state, "-o", "json")
    assert code == 1
    assert json.loads(out)["failed"] == {
        "worker-1": "No available capacity found on the node worker-1: capacity: big needs 500 GiB of HDDLVG,"
        " largest usable 199.99 GiB"
    }


def test_rejection_reports_that_there_are_no_disks(tmp_path, capsys):
    file = tmp_path / "pod.yaml"
    file.write_text(yaml.safe_dump_all([pod(claims=["a"]), claim("a", "hdd", 1), *storage_classes()]))
    config = tmp_path / "colocate.toml"
    config.write_text(f"[store]\npath = '{tmp_path}/s.duckdb'\n")
    code, out, _ = run(capsys, "--config", config, "disks", "plan", "-f", file, "-o", "csv")
    assert (code, out.splitlines()[1]) == (1, "web-0,,,REJECTED,no node with disks was found")


def test_unknown_claim_gives_requeue(state, tmp_path, capsys):
    file = tmp_path / "pod.json"
    file.write_text(json.dumps(pod(claims=["later"])))
    code, out, _ = run(capsys, "disks", "plan", "-f", file, "--state", state)
    assert code == 0 and "REQUEUE" in out and "waits for claim default/later" in out


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("kind: Pod\nmetadata: {name: p, annotations: {a: 1}}\nspec: {containers: []}", "yaml: Pod p: annotations"),
        ("kind: Service\nmetadata: {name: s}", "pod.yaml: no pod or workload in it"),
        ("a: [", "pod.yaml, line"),
        ("kind: StatefulSet\nmetadata: {name: s}\nspec: {template: {spec: {}}, volumeClaimTemplates: [1]}",
         "volumeClaimTemplates"),
        (json.dumps(pod(claims=["c"], TYPES="pod-bond")),
         f"pod.yaml: pod web-0: annotation {AFFINITY}types: unsupported affinity type 'pod-bond'"),
        (yaml.safe_dump_all([pod(claims=["c"]), {"kind": "PersistentVolumeClaim", "metadata": {"name": 1}}]),
         "pod.yaml: PersistentVolumeClaim 1: metadata.name is missing"),
    ],
)  # fmt: skip
def test_invalid_file_exits_2_with_one_line(state, tmp_path, capsys, text, expected):
    file = tmp_path / "pod.yaml"
    file.write_text(text)
    code, out, err = run(capsys, "disks", "plan", "-f", file, "--state", state)
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert expected in err and "Traceback" not in err


@pytest.mark.parametrize(("make", "expected"), [(False, "no such directory"), (True, "contains no .json")])
def test_invalid_state_directory_exits_2_with_one_line(tmp_path, capsys, make, expected):
    file = tmp_path / "pod.yaml"
    file.write_text(json.dumps(pod()))
    if make:
        (tmp_path / "nothing").mkdir()
    code, _, err = run(capsys, "disks", "plan", "-f", file, "--state", tmp_path / "nothing")
    assert code == 2 and expected in err and err.count("\n") == 1


KINDS = {path: kind for kind, path in PATHS.items()}


def served(objects):
    """Return a fake API server with these objects. As in real lists, items have no `kind`."""
    collections = {path: [] for path in PATHS.values()}
    for manifest in objects:
        if path := PATHS.get(manifest["kind"]):
            collections[path].append({key: value for key, value in manifest.items() if key != "kind"})
    return KubeServer(collections)


@pytest.fixture
def cluster():
    objects = [
        *BASE,
        NODE,
        *storage_classes(),
        *pod_with_volume(pod("ss-0", labels={"app": "ss"}), "d1"),
        pod("plain"),
    ]
    drive = {"kind": "Drive", "metadata": {"name": "d3"}, "spec": {"NodeId": "n1", "Path": "/dev/sdc", "Type": "HDD"}}
    server = served([*objects, drive])
    yield server
    server.close()


def client_of(server, tmp_path):
    config = tmp_path / "kubeconfig"
    config.write_text(
        yaml.safe_dump(
            {
                "apiVersion": "v1",
                "kind": "Config",
                "current-context": "c",
                "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
                "clusters": [{"name": "c", "cluster": {"server": server.url}}],
                "users": [{"name": "u", "user": {}}],
            }
        )
    )
    return KubernetesClient(kubeconfig=config)


def collected(server, tmp_path, settings):
    store = Store(settings.store.path)
    batch = disks.collect(client_of(server, tmp_path).list, NOON)
    written = ingest(store, "c1", batch, collected=NOON)
    return store, batch, written


def test_plan_uses_collected_objects(cluster, tmp_path, capsys):
    settings = Settings(store=StoreSettings(path=tmp_path / "s.duckdb"))
    store, batch, written = collected(cluster, tmp_path, settings)
    assert not batch.rejected and written.rows == batch.rows.num_rows
    names = {(row["kind"], row["name"]) for row in batch.rows.to_pylist()}
    assert ("Pod", "ss-0") in names and ("Pod", "plain") not in names
    assert collected(cluster, tmp_path, settings)[2].rows == 0
    columns = TABLES["usage"]
    busy = dict(zip(columns.names, ("drive", "worker-1", "sdc", "busy_ratio", NOON, 0.9), strict=True))
    usage = Batch("usage", rows=columns.empty_table().from_pylist([busy], schema=columns), scope="drive")
    ingest(store, "c1", usage, collected=NOON)
    publish_snapshot(store, settings.store.snapshot, NOON)
    config = tmp_path / "colocate.toml"
    config.write_text(f"[store]\npath = '{settings.store.path}'\n")
    file = tmp_path / "pod.yaml"
    file.write_text(yaml.safe_dump_all([pod(claims=["a"]), claim("a", "hdd", 50)]))
    code, out, _ = run(capsys, "--config", config, "disks", "plan", "-f", file, "-o", "json")
    assert code == 0 and json.loads(out)["plan"] == {"worker-1": {"a": "ac-d2"}}
    # An idle drive is preferred to a busy one of the same size.
    cluster.put(PATHS["AvailableCapacity"], [capacity("ac-d3", "HDD", 200), capacity("ac-d4", "HDD", 200)])
    collected(cluster, tmp_path, settings)
    publish_snapshot(store, settings.store.snapshot, NOON)
    code, out, _ = run(capsys, "--config", config, "disks", "plan", "-f", file, "-o", "json")
    assert code == 0 and json.loads(out)["plan"] == {"worker-1": {"a": "ac-d4"}}


def test_a_cluster_without_the_driver_has_nothing_to_collect(tmp_path):
    server = KubeServer({"/api/v1/pods": [], "/api/v1/nodes": []})
    try:
        batch = disks.collect(client_of(server, tmp_path).list, NOON)
    finally:
        server.close()
    assert batch.rows.num_rows == 0 and batch.rejected == ()
    assert [path for path, _ in server.requests] == [PATHS["AvailableCapacity"]]


def test_malformed_object_is_reported_and_not_treated_as_deleted(cluster, tmp_path):
    settings = Settings(store=StoreSettings(path=Path(tmp_path / "s.duckdb")))
    store, _, _ = collected(cluster, tmp_path, settings)
    malformed = {"metadata": {"name": "ac-d1"}, "spec": {"Size": "big"}}
    cluster.put(PATHS["AvailableCapacity"], [malformed, capacity("ac-d2", "HDD", 100)])
    _, batch, _ = collected(cluster, tmp_path, settings)
    assert [rejection.what for rejection in batch.rejected] == ["AvailableCapacity/ac-d1"]
    rows = select(store, "SELECT name FROM disks WHERE kind = 'AvailableCapacity' ORDER BY name")
    assert rows == [("ac-d1",), ("ac-d2",)]


def snapshot_with(*objects):
    """Build a snapshot with two nodes (5 and 50 GiB free) and further disk objects."""
    snapshot = Scenario([node("worker-1"), node("worker-2")]).snapshot()
    capacities = [capacity("ac-a", "HDD", 5, node="n1"), capacity("ac-b", "HDD", 50, node="n2"), *storage_classes()]
    nodes = [{"kind": "Node", "metadata": {"name": f"worker-{i}", "uid": f"n{i}"}} for i in (1, 2)]
    records = [
        (node_entry["kind"], disk_parsing.parse_disk_object(node_entry))
        for node_entry in (*capacities, *nodes, *objects)
    ]
    rows = [
        {"cluster": "c1", "kind": kind, "namespace": getattr(record, "namespace", ""),
         "name": disk_parsing.record_name(record), "document": msgspec.json.encode(record).decode()}
        for kind, record in records
        if record is not None
    ]  # fmt: skip
    table = snapshot["disks"].from_pylist(rows, schema=SNAPSHOT_TABLES["disks"])
    return dataclasses.replace(snapshot, tables={**snapshot.tables, "disks": table})


def recommended(pod_input, snapshot, **more):
    more = {"cluster": "c1", "namespace": None, "at": WORLDS_NOW, **more}
    return evaluate_manifest(pod_input, snapshot, Policy(mode="prefer"), **more).to_recommendation()


def test_a_recommendation_counts_the_disks_that_were_collected(tmp_path):
    [manifest] = read_manifests(tmp_path / "p.json", json.dumps(pod(claims=["data"], namespace="ow")))
    result = recommended(manifest, snapshot_with(claim("data", "hdd", 10, namespace="ow")))
    assert [node_entry.name for node_entry in result.nodes] == ["worker-2"]
    assert result.disks is not None and result.disks["plan"] == {"worker-2": {"data": "ac-b"}}


def test_a_recommendation_counts_the_claims_of_the_pods_own_file(tmp_path):
    file = tmp_path / "p.yaml"
    file.write_text(yaml.safe_dump_all([pod(claims=["data"]), claim("data", "hdd", 10)]))
    [pod_input] = read_pods(file)
    assert recommended(pod_input, snapshot_with()).disks["plan"] == {"worker-2": {"data": "ac-b"}}
    # The cluster's smaller claim of the same name is in another namespace, so it is ignored.
    [elsewhere] = read_pods(file, namespace="ow")
    result = recommended(elsewhere, snapshot_with(claim("data", "hdd", 1)), namespace="ow")
    assert result.disks["plan"] == {"worker-2": {"data": "ac-b"}}


def test_existing_claim_overrides_the_one_in_the_file(state, tmp_path, capsys):
    """The first replica's claim www-1 is already bound on d3, so pod-bound puts www-2 there too."""
    existing = pod_with_volume(pod("web-0", labels={"app": "nginx"}), "d3", name="www-1-web-0", gib=1)
    (state / "existing.json").write_text(json.dumps({"kind": "List", "items": existing}))
    file = tmp_path / "web.yaml"
    file.write_text(example({f"{AFFINITY}types": "pod-bound-required"}, "hddlvg", "www-1", "www-2"))
    code, out, _ = run(capsys, "disks", "plan", "-f", file, "--state", state, "-o", "json")
    assert (code, json.loads(out)["plan"]) == (0, {"worker-1": {"www-2-web-0": "ac-d3"}})
    new = claim("www-1-web-0", "hddlvg", 1)
    stored = inventory_from_snapshot(snapshot_with(*existing), "c1", [new])
    for held_by in (stored, with_objects(stored, [new]), with_objects(stored, [new, *storage_classes()])):
        assert held_by.claims["default", "www-1-web-0"].volume == "pvc-default-www-1-web-0"


def test_a_recommendation_counts_the_claims_of_a_stateful_sets_templates(tmp_path):
    file = tmp_path / "web.yaml"
    file.write_text(example({}, "hdd", "www-1").replace('"1Gi"', '"10Gi"'))
    [pod_input] = read_pods(file)
    assert recommended(pod_input, snapshot_with()).disks["plan"] == {"worker-2": {"www-1-web-0": "ac-b"}}


def test_symmetric_recommendation_respects_anti_affinity_of_other_pods(tmp_path):
    """Case 5c: ss-1 has no annotations, but the user of drive d9 has anti-affinity to it."""
    apart = pod("web-0", ATYPES="pod-label-required", ALABELS="app=ecs-cluster-ss:default")
    existing = [capacity("ac-d9", "HDDLVG", 50, node="n2"), *pod_with_volume(apart, "d9", node="n2")]
    file = tmp_path / "p.yaml"
    file.write_text(
        yaml.safe_dump_all([pod("ss-1", ["www-1"], labels={"app": "ecs-cluster-ss"}), claim("www-1", "hddlvg", 45)])
    )
    [pod_input] = read_pods(file)
    stored = snapshot_with(*existing)
    assert recommended(pod_input, stored).disks["plan"] == {"worker-2": {"www-1": "ac-d9"}}
    assert recommended(pod_input, stored, symmetric=True).disks["plan"] == {"worker-2": {"www-1": "ac-b"}}
