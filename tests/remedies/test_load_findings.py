"""The plan for a cluster in which any load hurts.

Each of six nodes with 16 CPUs runs one replica of two services at 2 cores each, and one batch pod at 4 cores.
The log latency of both services is twice the square of the load.
"""

import dataclasses
import math
from collections.abc import Sequence
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta

import numpy as np
import pyarrow as pa
import pytest
from msgspec.structs import replace

from diagnosis.problems.grouping import add_problems
from featurestore.records.actions import Action
from featurestore.records.finding_parts import Harm, Severity
from featurestore.records.findings import Crowding, Findings, SlowNode
from featurestore.records.load_curves import LoadCurve
from featurestore.records.verdicts import Reason
from pipeline.records import Node, Period
from pipeline.schemas import WINDOWS
from remedies.inputs.cluster_load import ClusterLoad, read_cluster_load
from remedies.model.cluster import Cluster
from remedies.model.forecast import Forecast, Layout
from remedies.options.placement import batch_pool, node_groups
from remedies.plan import add_plan, build_state
from remedies.state import Blocked, PlanState
from testbed.fakes.plan_clusters import (
    HOG,
    HOSTNAME,
    WEB,
    Json,
    budget,
    build_cluster,
    build_findings,
    container,
    edited,
    find_hog,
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
    return read_cluster_load(pa.Table.from_pylist(rows, WINDOWS), Period(START, START + timedelta(hours=1)), curves)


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
    assert outlook.slowdown == pytest.approx(excess(4), rel=0.1)
    assert outlook.pending_share == 0


@pytest.mark.slow
def test_the_pool_is_a_new_node_group_and_the_old_group_shrinks_last():
    """The batch pods' nodes go from half full to full, which costs 1 - exp(-0.4 / 2) of their work."""
    action = plan(build(hog()), load=record(inflation=0.4))
    group, member, shrinking = action.changes
    assert action.kind == "batch_pool"
    assert group.summary.startswith("add 3 nodes of 8 CPUs as a node group")
    assert "colocation.internal/dedicated=batch:PreferNoSchedule" in group.summary
    assert member.target == HOG and member.patch
    assert shrinking.summary.startswith("shrink the old node group by 1 node")
    assert not any(change.command for change in action.changes)
    assert action.cost.startswith("8 % more CPUs")  # 24 - 16 of 96
    assert any(f"batch/hog {loss} %" in action.cost for loss in (17, 18))
    assert action.options[0].restarted_pods == 6 + 2
    assert action.options[0].latency_gain == pytest.approx(action.gain_share * excess(6) / (1 + excess(6)))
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
    assert action.kind == "batch_pool" and action.gain_share > 0
    assert action.title.startswith("Ask the owners of batch/hog") != is_moved
    assert bool(action.restarts) == is_moved


@pytest.mark.parametrize("value", [-1, 1])
def test_a_negative_priority_class_is_consent_while_no_pod_runs(value):
    job = "batch/cronjob/report"
    priority_class = {"kind": "PriorityClass", "metadata": {"name": "other"}, "value": value}
    cluster = build(workload(job, [], priorityClassName="other"), [priority_class])
    assert batch_pool.consents(build_state(FINDINGS, cluster), job) == (value < 0)


def test_without_the_api_the_pool_is_only_offered():
    job = "batch/job/hog"
    [change] = plan(None, build_findings([WEB, API], job), record(batch=job)).changes
    assert "allow-batch-pool" in change.summary
    assert not change.command and not change.patch


def test_many_small_problems_get_one_piece_of_advice_if_the_forecast_does_not_hold():
    """The recorded nodes were full, which the pods' usage of 8 of 16 cores does not explain."""
    load = record()
    load = dataclasses.replace(load, other_load=np.ones_like(load.other_load))
    pairs = [replace(FINDINGS.findings[0], rank=rank, aggressor=f"{HOG}{rank}") for rank in range(1, 5)]
    action = plan(build(hog()), FINDINGS.with_causes(pairs), load)
    assert action.title.startswith("Lower the CPU load")
    assert not action.changes
    assert not action.gain_s_per_day


@pytest.mark.parametrize(("peak_request", "is_drained"), [(4.0, True), (5.0, False)])
def test_a_drain_keeps_room_for_the_recorded_requests(peak_request, is_drained):
    """The eighteen pods requested 72 or 90 cores, and five nodes have 80."""
    load = dataclasses.replace(record(), requests=np.full(3, peak_request))
    findings = Findings(other_causes=[SlowNode(node="n0", slowdown=1.0, victim=WEB)])
    assert bool(plan(build(hog()), findings, load).changes) == is_drained


def test_the_old_group_keeps_room_for_the_recorded_requests():
    """The twelve replicas requested 84 cores, which five nodes of 16 do not hold."""
    load = record()
    load = dataclasses.replace(load, requests=np.full(3, 7.0))
    assert load.count_needed_cores(without=[HOG]) == pytest.approx(1.05 * 84)
    assert "shrink" not in plan(build(hog()), load=load).title


def test_no_node_is_bought_for_a_large_share_of_a_small_loss():
    """Requests take only exp(0.3 * (6 / 16) ** 2) - 1 = 4 % longer than alone, and a tenth more CPUs must win 5 %."""
    nodes = [f"n{number}" for number in range(10)]
    load = dataclasses.replace(record(nodes), curves=dict.fromkeys((WEB, API), LoadCurve((0.0, 0.3), 0.4)))
    service = workload(HOG, nodes, container(request="4", ports=[{"containerPort": 80}]))
    advice = plan(build(service, nodes=nodes), load=load)
    assert (advice.kind, advice.changes, advice.options[0].nodes) == ("reduce_usage", [], 1)
    assert advice.gain_share > 0
    assert "10 % more CPUs" in advice.cost


@pytest.mark.parametrize(("severity", "kinds"), [(Severity.WARNING, ["add_nodes"]), (Severity.INFO, [])])
def test_nodes_need_a_finding_above_info(severity, kinds):
    nodes = [f"n{number}" for number in range(10)]
    load = dataclasses.replace(record(nodes), curves=dict.fromkeys((WEB, API, HOG), LoadCurve((0.0, 4.0), 0.4)))
    findings = FINDINGS.with_causes([replace(each, severity=severity) for each in FINDINGS.findings])
    service = workload(HOG, nodes, container(request="4", ports=[{"containerPort": 80}]))
    actions = add_plan(findings, build(service, nodes=nodes), load=load).plan
    assert [action.kind for action in actions] == kinds
    assert all("no Job, CI runner" in " ".join(action.rejected) for action in actions)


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
    """Two batch pods at 3 GiB do not fit on a node of 4 GiB."""
    [action] = add_plan(FINDINGS, build(hog()), memory_peaks={HOG: 3 * 2**30}, load=record()).plan
    assert action.kind != "batch_pool"
    assert "memory cannot hold" in " ".join(action.rejected)


def describe_shrinking(action: Action) -> str:
    return "".join(change.summary for change in action.changes if change.summary.startswith("shrink"))


def form_pool(*groups: list[Json]) -> PlanState:
    cluster = build(hog(), *groups)
    nodes = [replace(cluster.state.nodes[0], name=name, labels={HOSTNAME: name}) for name in ("p0", "p1")]
    return batch_pool.move_members(build_state(FINDINGS, cluster), nodes, [HOG]).state


def test_the_services_keep_two_nodes():
    nodes = NODES[:2]
    assert not describe_shrinking(plan(build(hog(nodes), nodes=nodes), load=record(nodes)))


DATABASE = "shop/deployment/db"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("groups", "fields"),
    [
        ([], {"gpu_count": 1}),
        ([], {"labels": {"kubernetes.io/os": "x"}}),
        ([], {"labels": {"node-role.kubernetes.io/control-plane": ""}}),
        ([workload(DATABASE, ["n5"], volumes=[{"name": "a", "hostPath": {"path": "/data"}}])], {}),
        ([workload(DATABASE, ["n5"], volumes=[{"name": "a", "persistentVolumeClaim": {"claimName": "a"}}])], {}),
        ([workload(DATABASE, ["n5"]), budget(DATABASE, maxUnavailable=0)], {}),
    ],
    ids=["GPU", "platform", "control plane", "host path", "claim", "budget"],
)
def test_a_node_that_is_special_or_cannot_be_emptied_is_not_removed(groups, fields):
    shrinking = describe_shrinking(plan(change_nodes(build(hog(), *groups), ["n5"], **fields)))
    assert "n4" in shrinking and "n5" not in shrinking


@pytest.mark.slow
def test_a_service_with_scratch_data_does_not_prevent_the_pool():
    database = workload(DATABASE, NODES, volumes=[{"name": "a", "emptyDir": {}}])
    action = plan(build(hog(), database, budget(DATABASE, maxUnavailable=1)))
    assert "n5" in describe_shrinking(action)
    assert "emptyDir" in action.risks[0]


@pytest.mark.parametrize(("removed", "reason"), [(2, ""), (3, "next rollout"), (4, "the pods of")])
def test_the_remaining_nodes_must_hold_the_pods_and_their_rollouts(removed, reason):
    """Each node holds one of three replicas, and a rollout needs a fourth. The pool's room does not count."""
    large = {"name": "app", "resources": {"requests": {"memory": "5Gi"}}}
    state = form_pool(workload(DATABASE, NODES[:3], large))
    with pytest.raises(Blocked, match=reason) if reason else nullcontext():
        node_groups.check_shrinking(state, NODES[:removed])


@pytest.mark.slow
def test_karpenter_gets_a_static_node_pool():
    cluster = build(hog())
    labels = {"karpenter.k8s.aws/ec2nodeclass": "main", "node.kubernetes.io/instance-type": "m6i.4xlarge"}
    action = plan(cluster.with_nodes([replace(node, labels=node.labels | labels) for node in cluster.state.nodes]))
    spec = action.changes[0].manifest["spec"]
    assert spec["replicas"] == 2  # 24 cores of batch work
    assert spec["template"]["metadata"] == {"labels": {"colocation.internal/dedicated": "batch"}}
    assert spec["template"]["spec"] == {
        "nodeClassRef": {"group": "karpenter.k8s.aws", "kind": "EC2NodeClass", "name": "main"},
        "requirements": [{"key": "node.kubernetes.io/instance-type", "operator": "In", "values": ["m6i.4xlarge"]}],
        "taints": [{"key": "colocation.internal/dedicated", "value": "batch", "effect": "PreferNoSchedule"}],
    }


@pytest.mark.slow
def test_argo_cd_gets_the_same_steps_in_one_round():
    annotations = CONSENT["annotations"] | {"argocd.argoproj.io/tracking-id": "batch:apps/Deployment:batch/hog"}
    managed = plan(build(edited(hog(), {"annotations": annotations})))
    unmanaged = plan(build(hog()))
    assert "Argo" in managed.changes[1].manager
    assert [change.patch for change in managed.changes] == [change.patch for change in unmanaged.changes]
    assert managed.options == unmanaged.options


@pytest.mark.slow
def test_once_the_group_exists_the_members_get_commands_and_the_old_group_still_shrinks():
    member, shrinking = plan(build(hog()).with_nodes(form_pool().cluster.state.nodes)).changes
    assert member.target == HOG and member.command
    assert shrinking.summary.startswith("shrink")


@pytest.mark.slow
def test_a_pool_that_was_formed_is_recognised_and_not_proposed_again():
    state = form_pool()
    assert set(state.cluster.nodes_of(HOG)) == {"p0", "p1"}
    assert state.cluster.is_kept_apart(WEB, HOG)
    assert not plan(state.cluster).changes


@pytest.mark.parametrize(
    ("victim", "harm", "is_accepted"),
    [
        (HOG, Harm(wait_s=100, slowdown=1.0), True),
        (WEB, Harm(wait_s=100, slowdown=1.0), False),
        *((HOG, Harm(**{event: 1}), False) for event in ("kills", "evictions", "errors")),
    ],
)
def test_members_accept_only_slowdowns_among_themselves(victim, harm, is_accepted):
    finding = replace(FINDINGS.findings[0], victim=victim, harm=harm)
    assert batch_pool.is_accepted_harm(form_pool(), finding) == is_accepted


def test_a_restraint_waits_for_the_turn_of_its_problem():
    """The busy cluster is listed first, so the forecast's action precedes the advice to the culprit's owner."""
    findings = find_hog([WEB])
    burst = replace(findings.findings[0], incidents=["1"])
    busy = Crowding(victim=API, severity=Severity.CRITICAL, latency_cost_s_per_day=5000)
    findings = add_problems(replace(findings, findings=[burst], other_causes=[busy]))
    actions = add_plan(
        findings, build(edited(workload(HOG, NODES, container(request="4")), CONSENT)), load=record()
    ).plan
    assert [action.kind for action in actions] == ["batch_pool", "restrain"]
