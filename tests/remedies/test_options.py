"""The values, shares and warnings of single remedies, and the order of the plan."""

import pytest
from msgspec.structs import replace

from featurestore.records.finding_parts import Severity
from featurestore.records.findings import CpuLimit, Findings, Neighbours, OvercommittedNode, OwnLoad, SlowNode
from featurestore.records.verdicts import Reason, Verdict
from pipeline.records import Taint
from remedies.cpu_weights import CpuDemand, predict_wait
from remedies.drafts import Option
from remedies.model.pod_cpu import classify_qos, round_up
from remedies.options.placement import dedicate_nodes, drain_node, move_aggressor, move_victims
from remedies.options.resources import correct_requests, honest_requests, lower_request, raise_limit, raise_request
from remedies.plan import add_plan, build_state
from remedies.state import Blocked, join_names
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
    guaranteed,
    policy,
    usage,
    workload,
)
from tests.support.services.assessments import judge_and_plan

CART = "shop/deployment/cart"
TWO = {"n1": "4", "n2": "4"}
THREE = {"n1": "4", "n2": "4", "n3": "4"}
SPREAD_WEB = workload(WEB, TWO)
ONE_HOG = workload(HOG, ["n1"])
FINDINGS = build_findings()


def propose(remedy, findings: Findings, *groups: list[Json], nodes=TWO) -> Option:
    state = build_state(findings, build_cluster(nodes, *groups))
    return remedy.propose(state, state.unresolved)


def with_finding(**fields: object) -> Findings:
    return replace(FINDINGS, findings=[replace(FINDINGS.findings[0], **fields)])


def shares(option: Option) -> list[float]:
    return [round(share, 3) for share in option.shares.values()]


def test_weights_are_spread_over_the_cores_in_use() -> None:
    # The weights are 6 / 4 and 4 / 8, so the speed is 3/4 at the load 1/2.
    assert predict_wait(CpuDemand(6, 2), CpuDemand(4, 8)) == pytest.approx(1)
    assert predict_wait(CpuDemand(1, 2), CpuDemand(4, 8)) == pytest.approx(0.5 / 0.02 - 1)
    assert predict_wait(CpuDemand(0, 0), CpuDemand(0.025, 1)) == pytest.approx(1)


@pytest.mark.parametrize(
    ("spec", "qos"),
    [
        ({"containers": [container(request=None)]}, "BestEffort"),
        ({"containers": [container(limit="100m")]}, "Burstable"),
        ({"containers": [guaranteed()]}, "Guaranteed"),
        ({"containers": [guaranteed()], "initContainers": [container("init")]}, "Burstable"),
        ({"containers": [container()], "resources": guaranteed("1")["resources"]}, "Guaranteed"),
    ],
)
def test_qos_classes(spec: Json, qos: str) -> None:
    assert classify_qos(spec) == qos


def test_round_values_and_lists_of_names() -> None:
    assert [round_up(cores) for cores in (0.16, 1, 40.2)] == [0.2, 1, 41]
    assert [join_names(names) for names in ("aa", "ab", "abc", "abcd")] == [
        "a",
        "a and b",
        "a, b and c",
        "a, b and 2 more",
    ]


def test_only_the_waiting_part_of_a_slowdown_is_promised() -> None:
    findings = with_finding(contention=replace(FINDINGS.findings[0].contention, wait_share=0.5, requests_cores=None))
    assert shares(propose(raise_request, findings, SPREAD_WEB, ONE_HOG)) == [0.459]


@pytest.mark.parametrize(("slowdown", "is_predicted", "share"), [(14.0, True, 0.917), (15.0, False, 0.459)])
def test_no_prediction_for_ten_times_the_wait_of_the_model(slowdown: float, is_predicted: bool, share: float) -> None:
    option = propose(raise_request, with_finding(slowdown=slowdown), SPREAD_WEB, ONE_HOG)
    assert (option.is_predicted, shares(option)) == (is_predicted, [share])


def test_request_is_bounded_by_the_usage() -> None:
    findings = replace(
        build_findings([WEB, CART], request=1), cpu_usage=[usage(WEB, 0.25), usage(CART, 0.34), usage(HOG, 1)]
    )
    groups = [workload(name, ["n1"], container(request="1")) for name in (WEB, CART, HOG)]
    assert propose(raise_request, findings, *groups).title.endswith("to between 1500m and 2.")


def test_cut_is_the_smallest_that_removes_nine_tenths() -> None:
    """At 0.1 the speed is 10/11 and 92 % of the wait ends. At 0.15 it would be 87 %."""
    one = container(request="1")
    option = propose(
        lower_request, build_findings(request=1), workload(WEB, TWO, one), workload(HOG, ["n1"], one, priority=-1)
    )
    assert (shares(option), option.is_predicted, option.draft.reserved_cores) == ([0.917], True, -0.9)


def test_honest_requests_begin_with_the_victim() -> None:
    findings = replace(FINDINGS, cpu_usage=[usage(WEB, 0.16), replace(usage(HOG, 0.8), other_cores={"n1": 2.5})])
    option = propose(honest_requests, findings, SPREAD_WEB, ONE_HOG)
    assert [change.command.rpartition("=")[2] for change in option.draft.changes] == ["200m", "800m"]
    assert (shares(option), option.is_predicted) == ([1], False)
    assert propose(honest_requests, findings, SPREAD_WEB, workload(HOG, ["n1"], container(request="401m"))) is None


def test_separation_leaves_the_slowdown_on_other_nodes() -> None:
    [action] = add_plan(
        with_finding(slowdown=2.0, remote_slowdown=0.5, contention=None), build_cluster(THREE, SPREAD_WEB, ONE_HOG)
    ).plan
    assert (action.gain_share, action.gain_s_per_day, action.reason) == (
        0.75,
        750,
        "The slowdown of shop/web comes from batch/hog.",
    )
    assert ["+50 %" in note for note in action.notes] == [True]
    assert not action.cost.startswith("Reserves")


def test_victim_avoids_all_its_aggressors_that_can_be_avoided() -> None:
    agent = "ops/daemonset/agent"
    pairs = [replace(FINDINGS.findings[0], aggressor=name) for name in (HOG, CART, agent)]
    cluster = build_cluster(THREE, workload(WEB, ["n1"]), ONE_HOG, workload(CART, ["n2"]), workload(agent, THREE))
    option = move_victims.propose(build_state(replace(FINDINGS, findings=pairs), cluster), pairs[:1])
    assert option.draft.state.cluster.nodes_of(WEB) == ["n3"]
    assert [subject.aggressor for subject in option.shares] == [HOG, CART]


def test_workload_that_slows_itself_is_spread() -> None:
    option = propose(move_victims, build_findings(aggressor=WEB), workload(WEB, ["n1", "n1"]), nodes=THREE)
    assert option.title.startswith("Spread")


def test_separated_pair_needs_no_further_action() -> None:
    option = propose(move_victims, FINDINGS, SPREAD_WEB, ONE_HOG, nodes=THREE)
    planned = judge_and_plan(FINDINGS, option.draft.state.cluster)
    assert (planned.plan, planned.findings[0].state) == ([], "changed")
    assert judge_and_plan(FINDINGS, build_cluster(THREE, workload(WEB, ["n2"]), ONE_HOG)).plan


def test_aggressor_moves_only_next_to_services_that_tolerate_it() -> None:
    groups = workload(WEB, ["n1"]), workload(CART, ["n2"]), ONE_HOG
    cleared = Neighbours(CART, Verdict.CLEARED, Reason.NO_EFFECT, "", [HOG])
    findings = replace(FINDINGS, latency_metrics={WEB: "", CART: ""}, neighbours=[cleared])
    assert propose(move_aggressor, findings, *groups).draft.restarts == (HOG,)
    with pytest.raises(Blocked, match="cart"):
        propose(move_aggressor, replace(findings, neighbours=[replace(cleared, verdict=Verdict.UNKNOWN)]), *groups)


def test_one_change_to_the_aggressor_replaces_one_to_each_victim() -> None:
    cluster = build_cluster(TWO, workload(WEB, ["n1"]), workload(CART, ["n1"]), ONE_HOG)
    [action] = add_plan(build_findings([WEB, CART], kind="other"), cluster).plan
    assert (action.restarts, action.findings, action.gain_s_per_day) == ([HOG], [1, 2], 2000)


def test_side_without_an_operator_is_changed() -> None:
    cluster = build_cluster(TWO, workload(WEB, ["n1"], owner="Postgres"), ONE_HOG)
    assert add_plan(build_findings(kind="other"), cluster).plan[0].restarts == [HOG]


def test_own_nodes_hold_the_usage_of_all_pods() -> None:
    option = propose(
        dedicate_nodes, replace(FINDINGS, cpu_usage=[usage(HOG, 1.5)]), SPREAD_WEB, workload(HOG, ["n1"] * 5)
    )
    assert option.cost == "3 nodes with 4 CPUs each."
    assert option.draft.changes[0].summary.startswith("add 3 nodes like n1,")


def test_own_nodes_go_to_the_victim_if_the_aggressor_cannot_move() -> None:
    pinned = workload(HOG, ["n1"], nodeSelector={HOSTNAME: "n1"})
    assert propose(dedicate_nodes, FINDINGS, workload(WEB, ["n1"]), pinned).draft.restarts == (WEB,)


def test_victim_gets_own_nodes_once_for_all_its_aggressors() -> None:
    pairs = [replace(FINDINGS.findings[0], aggressor=name, contention=None) for name in (HOG, CART)]
    pinned = [workload(name, ["n1"], nodeSelector={HOSTNAME: "n1"}) for name in (HOG, CART)]
    cluster = build_cluster({"n1": "4"}, workload(WEB, ["n1"]), *pinned)
    [action] = add_plan(replace(FINDINGS, findings=pairs), cluster).plan
    assert (action.kind, action.gain_s_per_day) == ("dedicate_nodes", 2000)


def test_existing_pool_is_used_with_a_command() -> None:
    key = "colocation.internal/dedicated"
    cluster = build_cluster(THREE, SPREAD_WEB, ONE_HOG)
    *shared, node = cluster.state.nodes
    node = replace(node, labels={**node.labels, key: "batch.hog"}, taints=(Taint(key, "NoSchedule", "batch.hog"),))
    state = build_state(FINDINGS, cluster.with_nodes([*shared, node]))
    draft = dedicate_nodes.propose(state, state.unresolved).draft
    assert ([bool(change.command) for change in draft.changes], draft.state.cluster.nodes_of(HOG)) == ([True], ["n3"])


@pytest.mark.parametrize(("highest", "limit", "share"), [("8", "6", 0.95), ("4", "4", 0.75), ("3", "3", 0.5)])
def test_limit_triples_the_usage_or_is_the_highest_allowed(highest: str, limit: str, share: float) -> None:
    findings = Findings(other_causes=[CpuLimit(victim=WEB, slowdown=1.0)], cpu_usage=[usage(WEB, 2.5)])
    bounds = policy("LimitRange", "shop", limits=[{"type": "Container", "max": {"cpu": highest}}])
    option = propose(raise_limit, findings, workload(WEB, TWO, container(limit="2")), bounds)
    assert (option.title, shares(option)) == (f"Raise the CPU limit of {WEB}: 2 → {limit}.", [share])


def test_batch_work_gets_no_weight_against_a_service_that_keeps_its_request() -> None:
    cause = OvercommittedNode(victim=WEB, node="n1", slowdown=1.0, underrequested=[HOG, WEB, CART])
    findings = replace(build_findings([WEB, CART]), findings=[], other_causes=[cause])
    cart = edited(workload(CART, TWO), strategy={"type": "Recreate"})
    option = propose(correct_requests, findings, SPREAD_WEB, cart, ONE_HOG)
    assert (option.draft.restarts, shares(option), option.is_predicted) == ((WEB,), [0.333], False)


def test_drain_skips_daemon_sets_and_counts_the_victims_that_leave() -> None:
    findings = Findings(other_causes=[SlowNode(node="n1", slowdown=1.0, victim=name) for name in (WEB, CART)])
    groups = SPREAD_WEB, workload(CART, [*TWO, *TWO]), workload("ops/daemonset/agent", TWO)
    option = propose(drain_node, findings, *groups)
    assert (option.draft.restarts, shares(option), len(option.draft.changes)) == ((WEB, CART), [1, 1], 1)
    option = propose(drain_node, findings, *groups, budget(CART, maxUnavailable=0))
    assert (option.draft.restarts, shares(option), option.is_predicted) == ((WEB,), [1], False)


@pytest.mark.parametrize(
    ("kind", "is_controller", "annotations", "is_drained"),
    [
        ("Node", True, {"kubernetes.io/config.mirror": "abc"}, True),
        ("Node", False, {}, False),
        ("DaemonSet", False, {}, False),
        ("DaemonSet", True, {}, False),
    ],
)
def test_drain_skips_no_pod_for_a_claimed_owner(
    kind: str, is_controller: bool, annotations: dict[str, str], is_drained: bool
) -> None:
    _, pod = workload("other/deployment/idle", ["n1"])
    pod["metadata"]["ownerReferences"] = [{"kind": kind, "name": "n1", "controller": is_controller}]
    pod["metadata"]["annotations"] = annotations
    findings = Findings(other_causes=[SlowNode(node="n1", slowdown=1.0, victim=WEB)])
    [change] = propose(drain_node, findings, SPREAD_WEB, [pod]).draft.changes
    assert (change.summary == "drain") == is_drained


def test_a_victims_selector_evicts_no_pod_of_another_namespace() -> None:
    findings = Findings(other_causes=[SlowNode(node="n1", slowdown=1.0, victim=WEB)])
    groups = SPREAD_WEB, workload("other/deployment/web", ["n2"]), workload(CART, TWO), budget(CART, maxUnavailable=0)
    draft = propose(drain_node, findings, *groups).draft
    assert (draft.restarts, [change.summary for change in draft.changes]) == ((WEB,), ["cordon", "rolling restart"])


def test_plan_has_an_action_for_every_problem() -> None:
    causes = [OwnLoad(victim=str(cost), slowdown=1.0, latency_cost_s_per_day=cost) for cost in range(11)]
    planned = add_plan(Findings(other_causes=causes))
    assert [int(action.victims[0]) for action in planned.plan] == list(range(10, -1, -1))


def test_one_action_drains_all_slow_nodes() -> None:
    nodes = dict.fromkeys(["n1", "n2", "n3", "n4", "n5"], "4")
    causes = [SlowNode(node=node, victim=WEB, slowdown=1.0) for node in ("n1", "n2")]
    cluster = build_cluster(nodes, workload(WEB, ["n1", "n2", "n3"]))
    [action] = add_plan(Findings(other_causes=causes), cluster).plan
    assert action.title == "Drain or replace n1 and n2."
    assert [(change.target, change.summary) for change in action.changes] == [("n1", "drain"), ("n2", "drain")]


def test_usage_shows_the_settings_of_the_manifests() -> None:
    cluster = build_cluster(TWO, workload(WEB, TWO, container(request="1", limit="2")), ONE_HOG)
    assert [(each.request_cores, each.limit_cores) for each in add_plan(FINDINGS, cluster).cpu_usage] == [
        (1, 2),
        (0.1, None),
    ]


@pytest.mark.parametrize(("elsewhere", "is_drained"), [(0.2, True), (0.9, False)])
def test_a_node_is_drained_only_onto_nodes_that_are_less_slow(elsewhere: float, is_drained: bool) -> None:
    slowdowns = dict.fromkeys(TWO, elsewhere) | {"n1": 1.0}
    causes = [SlowNode(node=node, slowdown=slowdown, victim=WEB) for node, slowdown in slowdowns.items()]
    first, *_ = add_plan(Findings(other_causes=causes), build_cluster(TWO, SPREAD_WEB)).plan
    assert bool(first.changes) == is_drained


def test_nodes_are_added_if_the_raised_requests_cannot_all_fit() -> None:
    cause = OvercommittedNode(
        victim=WEB, node="n1", slowdown=1.0, underrequested=[WEB, CART], severity=Severity.WARNING
    )
    findings = Findings(other_causes=[cause], cpu_usage=[usage(WEB, 3.0), usage(CART, 3.0)])
    option = propose(correct_requests, findings, SPREAD_WEB, workload(CART, TWO))
    # Four pods need 12 CPUs, and the two nodes have 8.
    assert [change.summary for change in option.draft.changes] == ["add 1 node of 4 CPUs"]
