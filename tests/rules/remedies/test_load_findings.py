"""The plan for a cluster in which any load hurts.

Each of six nodes with 16 CPUs runs one replica of two services at 2 cores each, and one batch pod at 4 cores.
The log latency of both services is twice the square of the load.
"""

import math
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest
from msgspec.structs import replace

from featurestore.findings.cluster_load import ClusterLoad, read_cluster_load
from featurestore.records.finding_parts import Action, Severity
from featurestore.records.findings import Findings
from featurestore.records.load_curves import LoadCurve
from featurestore.records.verdicts import Reason
from pipeline.records import Node, Period, Taint
from rules.remedies.known_changes import is_kept_apart
from rules.remedies.model.cluster import Cluster
from rules.remedies.model.forecast import Forecast, Layout
from rules.remedies.options import batch_pool
from rules.remedies.plan import add_plan, build_state
from tests.support.plan_clusters import (
    HOG,
    WEB,
    Json,
    budget,
    build_cluster,
    build_findings,
    container,
    edited,
    workload,
)

API = "shop/deployment/api"
CONSENT = {"annotations": {"colocation.internal/allow-batch-pool": "true"}}
START = datetime(2026, 1, 1, tzinfo=UTC)
NODES = [f"n{number}" for number in range(6)]
FINDINGS = build_findings([WEB, API])


def excess(other_cores: float) -> float:
    return math.expm1(2 * (other_cores / 16) ** 2)


def record(nodes: Sequence[str] = NODES, batch: str = HOG, inflation: float = 0.0) -> ClusterLoad:
    """Each replica's requests would take 1 s in 300 s on an empty node."""
    rows = [
        {"time": START + timedelta(minutes=5 * step), "seconds": 300.0, "workload": name, "pod": f"{name}-{node}"}
        | {"node": node, "cpu_cores": cores, "node_cpu_cores": 16.0, "latency_sum_s": latency}
        for step in range(3)
        for node in nodes
        for name, cores, latency in ((WEB, 2.0, 1 + excess(6)), (API, 2.0, 1 + excess(6)), (batch, 4.0, None))
    ]
    curves = dict.fromkeys((WEB, API), LoadCurve((0.0, 2.0), inflation))
    return read_cluster_load(pa.Table.from_pylist(rows), Period(START, START + timedelta(hours=1)), curves)


def build(*groups: list[Json], nodes: Sequence[str] = NODES) -> Cluster:
    services = [workload(name, nodes, container(request="2", ports=[{"containerPort": 80}])) for name in (WEB, API)]
    return build_cluster(dict.fromkeys(nodes, "16"), *services, *groups)


def hog(nodes: Sequence[str] = NODES, name: str = HOG, **spec: object) -> list[Json]:
    return edited(workload(name, nodes, container(request="4"), **spec), CONSENT)


def plan(cluster: Cluster | None, findings: Findings = FINDINGS, load: ClusterLoad | None = None) -> Action:
    [action] = add_plan(findings, cluster, load=load or record()).plan
    return action


def change_nodes(cluster: Cluster, names: Sequence[str], **fields: object) -> Cluster:
    def change(node: Node) -> Node:
        return replace(node, **fields) if node.name in names else node

    return cluster.with_nodes(list(map(change, cluster.state.nodes)))


def list_moved(action: Action) -> list[str]:
    return [change.target for change in action.changes if "toleration" in change.summary]


def test_a_victim_does_not_avoid_a_neighbour_that_only_adds_load():
    findings = build_findings(kind="other")
    [burst] = findings.findings
    load = replace(burst, rank=2, aggressor=API, reason=Reason.HEAVY_LOAD)
    actions = add_plan(replace(findings, findings=[burst, load])).plan
    assert [(action.kind == "separate", action.findings) for action in actions] == [(True, [1]), (False, [2])]


@pytest.mark.parametrize("size", [6, 96], ids=["all nodes", "a sample"])
def test_the_forecast_for_a_pool_of_a_third_of_the_nodes(size):
    """Three replicas then share each other node, so each meets 4 cores instead of 6."""
    nodes = [f"n{number}" for number in range(size)]
    today = Layout(frozenset(nodes))
    forecast = Forecast(record(nodes), build(hog(nodes), nodes=nodes), today, [WEB, API])
    [outlook] = forecast.predict([Layout(today.nodes, frozenset(nodes[: size // 3]), frozenset([HOG]))])
    seconds_a_day = 2 * size * 288
    assert forecast.recorded_loss_s == pytest.approx(seconds_a_day * excess(6))
    assert outlook.lost_s.mean() == pytest.approx(seconds_a_day * excess(4), rel=0.1)
    assert outlook.pending_share == 0


@pytest.mark.slow
def test_the_pool_is_emptied_before_its_members_move_and_names_their_loss():
    """The batch pods' nodes go from half full to three quarters, which costs 1 - exp(-0.4 / 4) of their work."""
    action = plan(build(hog()), load=record(inflation=0.4))
    verbs = [change.command.split()[3] for change in action.changes if change.command]
    assert action.kind == "batch_pool"
    assert verbs == ["label", "taint", "drain", "-n", "uncordon", "drain", "-n", "uncordon", "-n"]
    assert "rollout status deployment/api deployment/web" in action.changes[3].command
    assert "'--pod-selector=app in (api,web)'" in action.changes[2].command
    assert list_moved(action) == [HOG]
    assert any(f"batch/hog {loss} %" in action.cost for loss in (9, 10))
    assert "node group" in action.risks[0]
    assert action.findings == [1, 2]
    titles = [option.title for option in action.options]
    assert titles[0] == action.title and titles[-1] == "Do nothing."
    assert any(title.startswith("Add ") for title in titles)
    low, high = action.options[0].gain_range_s_per_day
    assert low < action.gain_s_per_day < high


@pytest.mark.slow
@pytest.mark.parametrize(("priority", "is_moved"), [(0, False), (-1, True)])
def test_only_consent_moves_a_workload(priority, is_moved):
    action = plan(build(workload(HOG, NODES, container(request="4"), priority=priority)))
    assert list_moved(action) == [HOG] * is_moved
    assert any("allow-batch-pool" in note and "batch/hog" in note for note in action.notes) != is_moved


def test_without_the_api_only_nodes_and_consent_are_proposed():
    job = "batch/job/hog"
    action = plan(None, build_findings([WEB, API], job), record(batch=job))
    assert {change.target for change in action.changes} <= {"nodes"}
    assert "allow-batch-pool" in action.notes[0]
    assert "less parallelism" in action.notes[-1]


@pytest.mark.parametrize(("severity", "kind"), [(Severity.WARNING, "add_nodes"), (Severity.INFO, "reduce_usage")])
def test_nodes_need_a_finding_above_info(severity, kind):
    nodes = [f"n{number}" for number in range(10)]
    findings = FINDINGS.with_causes([replace(each, severity=severity) for each in FINDINGS.findings])
    service = workload(HOG, nodes, container(request="4", ports=[{"containerPort": 80}]))
    action = plan(build(service, nodes=nodes), findings, record(nodes, inflation=0.4))
    assert action.kind == kind
    assert any("no Job, CI runner" in reason for reason in action.rejected)


@pytest.mark.parametrize(
    "findings",
    [
        FINDINGS.with_causes([replace(FINDINGS.findings[0], resource="disk")]),
        FINDINGS.with_causes([replace(FINDINGS.findings[0], disruptions=1)]),
        build_findings(["shop/deployment/no-curve"]),
    ],
    ids=["disk", "errors", "no curve"],
)
def test_other_findings_keep_the_remedies_for_pairs(findings):
    assert plan(None, findings).kind == "separate"


REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
ON_FOUR = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "NotIn", "values": ["n4", "n5"]}]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("groups", "reason"),
    [
        ([hog(volumes=[{"name": "a", "persistentVolumeClaim": {"claimName": "a"}}])], "tied to nodes"),
        ([hog(volumes=[{"name": "a", "hostPath": {"path": "/data"}}])], "hostPath"),
        (
            [hog(affinity={"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [ON_FOUR]}}})],
            "affinity of batch/hog",
        ),
        ([edited(hog(), strategy={"type": "Recreate"})], "no running replica"),
        ([hog(), budget(HOG, maxUnavailable=0)], "disruption budget"),
    ],
    ids=["claim", "host path", "affinity", "downtime", "budget"],
)
def test_a_workload_that_cannot_move_stays(groups, reason):
    action = plan(build(*groups))
    assert action.kind != "batch_pool"
    assert reason in " ".join(action.rejected)


@pytest.mark.slow
def test_the_pool_must_hold_the_memory_of_its_members():
    """Three batch pods at 3 GiB do not fit on a node of 8 GiB."""
    [action] = add_plan(FINDINGS, build(hog()), memory_peaks={HOG: 3 * 2**30}, load=record()).plan
    assert action.kind != "batch_pool"
    assert "memory cannot hold" in " ".join(action.rejected)


def test_two_nodes_get_no_pool():
    nodes = NODES[:2]
    action = plan(build(hog(nodes), nodes=nodes), load=record(nodes))
    assert "label" not in str(action.changes[:1]) or action.changes[0].summary.startswith("add")
    assert action.kind == "batch_pool" or "only 2 nodes" in " ".join(action.rejected)


@pytest.mark.slow
def test_nodes_that_are_tainted_or_cannot_be_emptied_are_left_out():
    database = workload("shop/statefulset/db", ["n5"], container(ports=[{"containerPort": 80}]))
    cluster = change_nodes(build(hog(), database), ["n4"], taints=(Taint("spot", "PreferNoSchedule"),))
    action = plan(cluster)
    assert action.changes[0].summary.startswith("label n2, n3 ")
    assert "n5 cannot be emptied" in " ".join(action.rejected)


@pytest.mark.slow
def test_a_single_replica_leaves_the_pool_by_a_rolling_restart():
    single = workload("shop/deployment/admin", ["n5"], container(ports=[{"containerPort": 80}]))
    commands = [change.command for change in plan(build(hog(), single)).changes]
    [mention] = [command for command in commands if "admin" in command and "rollout status" not in command]
    assert mention.endswith("rollout restart deployment/admin")


@pytest.mark.slow
def test_with_a_node_autoscaler_the_pool_is_a_new_node_group():
    cluster = build(hog(), workload("kube-system/deployment/cluster-autoscaler", ["n0"]))
    action = plan(cluster)
    assert action.kind == "batch_pool"
    assert "as a node group" in action.changes[0].summary
    assert not any(change.command for change in action.changes)


@pytest.mark.slow
def test_no_command_empties_the_pool_if_its_members_must_be_changed_by_hand():
    job = "batch/job/hog"
    action = plan(build(hog(name=job)), build_findings([WEB, API], job), record(batch=job))
    assert list_moved(action) == [job]
    assert not any(change.command for change in action.changes)


@pytest.mark.slow
def test_a_pool_that_was_formed_is_recognised_and_not_proposed_again():
    state = batch_pool.use_present_nodes(build_state(FINDINGS, build(hog())), ["n4", "n5"], [HOG]).state
    assert set(state.cluster.nodes_of(HOG)) == {"n4", "n5"}
    assert is_kept_apart(state, WEB, HOG)
    assert not plan(state.cluster).changes


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        {"gpu_count": 1},
        *({"labels": {key: "x"}} for key in ("kubernetes.io/os", "node-role.kubernetes.io/control-plane")),
    ],
)
def test_a_special_node_is_not_a_part_of_the_pool_although_it_has_no_taint(fields):
    action = plan(change_nodes(build(hog()), ["n5"], **fields))
    assert action.kind == "batch_pool"
    assert "n5" not in action.changes[0].command


@pytest.mark.slow
def test_a_node_on_which_a_service_keeps_data_is_not_emptied():
    database = workload("shop/deployment/db", ["n5", "n0"], volumes=[{"name": "data", "hostPath": {"path": "/data"}}])
    action = plan(build(hog(), database))
    assert "n5" not in action.changes[0].command
    assert any("hostPath volume data" in reason for reason in action.rejected)


@pytest.mark.slow
def test_no_selector_could_evict_a_single_replica_that_comes_to_the_node_later():
    action = plan(build(hog(), workload("staging/statefulset/web", ["n0"])))
    assert not any("drain" in change.command and "web" in change.command for change in action.changes)
