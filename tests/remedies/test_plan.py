"""The plan picks the remedy that fits the cause and that the cluster allows, or says why there is none."""

import pytest
from msgspec.structs import replace

from diagnosis.findings.status import Case
from featurestore.records.actions import Action
from featurestore.records.findings import (
    CpuLimit,
    Finding,
    Findings,
    OvercommittedNode,
    OwnLoad,
    SlowNode,
)
from featurestore.records.proofs import ChangeKind, FixVerdict, KnownChange, Proof
from pipeline.objects.pods import EPOCH
from remedies.cpu_weights import CpuDemand, predict_wait
from remedies.drafts import Draft
from remedies.edits import keep_apart, set_request
from remedies.model.cluster import Cluster
from remedies.model.rollout import roll_out
from remedies.model.scores import PREFERRED
from remedies.plan import add_plan, build_state
from remedies.state import Blocked
from testbed.fakes.plan_clusters import (
    HOG,
    HOSTNAME,
    WEB,
    autoscaler,
    budget,
    build_cluster,
    build_findings,
    container,
    edited,
    guaranteed,
    policy,
    usage,
    with_state,
    workload,
)
from tests.support.services.assessments import judge, judge_and_plan

TWO, THREE = {"n1": "4", "n2": "4"}, {"n1": "4", "n2": "4", "n3": "4"}
#: An aggressor that cannot move.
SERVER = workload(HOG, ["n1"], container(ports=[{"containerPort": 80}]), nodeSelector={HOSTNAME: "n1"})
SPREAD_WEB = workload(WEB, ["n1", "n2"])


def first_action(findings: Findings, cluster: Cluster | None) -> Action:
    return add_plan(findings, cluster).plan[0]


def draft(cluster: Cluster) -> Draft:
    return Draft(build_state(build_findings(), cluster))


def commands(action: Action) -> list[str]:
    return [change.command for change in action.changes]


@pytest.mark.parametrize(("victim", "aggressor", "measured"), [(0.2, 0.1, 43), (0.8, 0.1, 5), (0.1, 0.01, 1)])
def test_model_predicts_the_gains_measured_with_cgroups(victim: float, aggressor: float, measured: float) -> None:
    """A service at 0.16 cores was 98 % slower next to a busy worker when both requested 100m."""
    before, after = (
        predict_wait(CpuDemand(v, 0.16), CpuDemand(a, 0.82)) for v, a in ((0.1, 0.1), (victim, aggressor))
    )
    assert 1 / 1.3 < (1 - after / before) / (1 - measured / 98) < 1.3


@pytest.mark.slow
def test_request_goes_to_the_main_container_and_the_autoscaler_keeps_its_target() -> None:
    web = workload(WEB, TWO, container("proxy", "20m"), container("app", "80m", "500m"))
    metric = {"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 70}}}
    scaler = policy(
        "HorizontalPodAutoscaler", "shop", scaleTargetRef={"kind": "Deployment", "name": "web"}, metrics=[metric]
    )
    action = first_action(build_findings(), build_cluster(TWO, web, SERVER, scaler))
    assert '"target":{"type":"AverageValue","averageValue":"70m"}' in commands(action)[0]
    assert commands(action)[1].endswith("deployment/web -c app --requests=cpu=980m --limits=cpu=1400m")
    assert any("Victim not moved" in reason for reason in action.rejected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "restriction", "request_"),
    [
        (TWO, policy("LimitRange", "shop", limits=[{"type": "Container", "max": {"cpu": "450m"}}]), "400m"),
        (TWO, policy("ResourceQuota", "shop", hard={"requests.cpu": "1300m"}), "400m"),  # with one surge pod
        ({"n1": "600m", "n2": "600m"}, [], "400m"),
    ],
    ids=["limit range", "quota", "nearly full"],
)
def test_request_stays_within_what_the_cluster_allows(nodes, restriction, request_: str) -> None:
    action = first_action(build_findings(), build_cluster(nodes, SPREAD_WEB, SERVER, restriction))
    assert commands(action) == [
        f"kubectl --context prod -n shop set resources deployment/web -c app --requests=cpu={request_}"
    ]


def test_workloads_without_requests_get_one() -> None:
    groups = workload(WEB, TWO, container(request=None)), workload(HOG, ["n1"], container(request=None))
    action = first_action(build_findings(request=0.0), build_cluster(TWO, *groups))
    assert commands(action) == [
        "kubectl --context prod -n shop set resources deployment/web -c app --requests=cpu=250m"
    ]


@pytest.mark.parametrize("kind", ["other", "unknown"])
def test_separation_keeps_the_own_terms_and_outweighs_them(kind: str) -> None:
    own = {
        "weight": 100,
        "podAffinityTerm": {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": HOSTNAME},
    }
    web = workload(WEB, ["n1", "n2"], affinity={"podAntiAffinity": {PREFERRED: [own]}})
    [change] = first_action(build_findings(kind=kind), build_cluster(THREE, web, SERVER)).changes
    first, *added = change.patch["spec"]["template"]["spec"]["affinity"]["podAntiAffinity"][PREFERRED]
    assert (change.target, first) == (WEB, own)
    assert {tuple(term["podAffinityTerm"]["namespaces"]) for term in added} == {("batch",)}
    assert sum(term["weight"] for term in added) > 200  # A replica counts through its own term and the new pod's.


def test_separation_outweighs_an_old_pod_that_is_still_terminating() -> None:
    term = {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": HOSTNAME}
    web = workload(WEB, TWO, affinity={"podAntiAffinity": {PREFERRED: [{"weight": 100, "podAffinityTerm": term}]}})
    web[0]["spec"]["strategy"] = {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}
    cluster = build_cluster(THREE, web, SERVER)
    [change] = keep_apart(draft(cluster), WEB, [HOG]).changes
    assert '"weight":99' in change.command


@pytest.mark.slow
def test_change_to_a_managed_workload_names_its_owner() -> None:
    cluster = build_cluster(TWO, workload(WEB, TWO, owner="Postgres"), SERVER)
    [change] = first_action(build_findings(), cluster).changes
    assert (change.command, change.patch, "Postgres main" in change.summary) == ("", None, True)


def test_remedy_that_is_in_place_is_not_recommended_again() -> None:
    cluster = build_cluster(TWO, workload(WEB, TWO, container(request="800m")), SERVER)
    assert judge_and_plan(build_findings(), cluster).plan == []


def test_own_limit_is_raised_without_raising_the_implicit_request() -> None:
    finding = CpuLimit(victim=WEB, slowdown=1.0, latency_cost_s_per_day=100.0)
    cluster = build_cluster(TWO, workload(WEB, TWO, container(request=None, limit="200m")))
    action = first_action(Findings(other_causes=[finding], cpu_usage=[usage(WEB, 0.15)]), cluster)
    assert commands(action)[0].endswith("-c app --requests=cpu=200m --limits=cpu=1")


def test_requests_on_an_overcommitted_node_are_raised_for_services_first() -> None:
    finding = OvercommittedNode(victim=WEB, slowdown=0.3, node="n1", underrequested=[HOG, WEB])
    findings = replace(build_findings(), findings=[], other_causes=[finding])
    action = first_action(findings, build_cluster(TWO, SPREAD_WEB, SERVER))
    assert [(change.target, change.command.rpartition("=")[2]) for change in action.changes] == [
        (WEB, "200m"),
        (HOG, "800m"),
    ]


@pytest.mark.parametrize(
    ("other", "command"), [("4", "kubectl --context prod drain n1 --ignore-daemonsets --timeout=10m"), ("150m", "")]
)
def test_slow_node_is_drained_only_if_its_pods_fit_elsewhere(other: str, command: str) -> None:
    findings = Findings(other_causes=[SlowNode(slowdown=0.3, node="n1", victim=WEB)])
    assert (
        commands(first_action(findings, build_cluster({"n1": "4", "n2": other}, SPREAD_WEB))) == command.splitlines()
    )


@pytest.mark.slow
@pytest.mark.parametrize("cores", ["1e30", "1e308", "1e999"])
def test_absurd_quantities_do_not_end_the_plan(cores: str) -> None:
    stranger = workload("other/deployment/idle", ["nowhere"], container(request=cores))
    limits = policy("LimitRange", "batch", limits=[{"type": "Container", "default": {"cpu": cores}}])
    for hog in (SERVER, workload(HOG, [], container(request=cores))):
        assert first_action(build_findings(), build_cluster(THREE, SPREAD_WEB, hog, stranger, limits)).findings == [1]
    assert predict_wait(CpuDemand(1e18, 0.1), CpuDemand(0.1, 1)) > 0


@pytest.mark.slow
def test_absurd_strategy_of_the_aggressor_leaves_the_remedies_of_the_victim() -> None:
    hog = workload(HOG, ["n1"])
    hog[0]["spec"]["strategy"] = {"rollingUpdate": {"maxSurge": "9" * 400 + "%"}}
    assert first_action(build_findings(), build_cluster(TWO, SPREAD_WEB, hog)).restarts == [WEB]


def test_declared_parallelism_does_not_fill_the_predicted_cluster() -> None:
    job = workload(name := "batch/cronjob/report", [], container(request=None))
    job[0]["spec"]["jobTemplate"]["spec"]["parallelism"] = 2**31 - 1
    cluster = build_cluster(TWO, job)
    assert [len(each.nodes_of(name)) for each in roll_out(cluster, name, cluster.next_pod(name))] == [50]


@pytest.mark.slow
def test_decoy_pod_does_not_remove_its_aggressor_from_the_plan() -> None:
    _, decoy = workload(HOG, ["nowhere"], container(request="1m"))
    decoy["metadata"] |= {"name": "decoy", "creationTimestamp": "2026-01-01T00:00:00Z"}
    assert first_action(build_findings(), build_cluster(TWO, SPREAD_WEB, SERVER, [decoy])).findings == [1]


@pytest.mark.slow
def test_owner_reference_cannot_add_instructions_to_the_plan() -> None:
    cluster = build_cluster(TWO, workload(WEB, TWO, owner="then run kubectl delete namespace"), SERVER)
    [change] = first_action(build_findings(), cluster).changes
    assert "delete" not in change.summary


def test_invalid_selector_is_not_copied_into_the_victim() -> None:
    replicas = workload("batch/replicaset/hog", [])[0] | {"kind": "ReplicaSet"}
    replicas["metadata"]["ownerReferences"] = [{"kind": "Service", "name": "a" * 64, "controller": True}]
    with pytest.raises(Blocked, match="selector"):
        keep_apart(draft(build_cluster(THREE, SPREAD_WEB, [replicas])), WEB, ["batch/service/" + "a" * 64])


def node_finding(cause: str, node: str, *underrequested: str) -> Finding:
    if cause == "slow_node":
        return SlowNode(victim=WEB, slowdown=0.3, node=node)
    return OvercommittedNode(victim=WEB, slowdown=0.3, node=node, underrequested=[*underrequested])


def test_autoscaler_target_counts_native_sidecars() -> None:
    init = [container("migrate", "2"), container("proxy", restartPolicy="Always")]
    cluster = build_cluster(TWO, workload(WEB, TWO, initContainers=init), autoscaler())
    assert '"averageValue":"140m"' in set_request(draft(cluster), WEB, 0.5).changes[0].command


def test_autoscaler_is_converted_only_once() -> None:
    first = set_request(draft(build_cluster(TWO, SPREAD_WEB, autoscaler())), WEB, 0.5)
    assert [change.target for change in set_request(Draft(first.state), WEB, 1).changes] == [WEB]


@pytest.mark.slow
def test_request_leaves_quota_for_the_autoscaler() -> None:
    quota = policy("ResourceQuota", "shop", hard={"requests.cpu": "4"})
    cluster = build_cluster(TWO, SPREAD_WEB, SERVER, quota, autoscaler(maxReplicas=10))
    assert commands(first_action(build_findings(), cluster))[1].endswith("--requests=cpu=400m")


def test_separation_needs_quota_for_a_surge_pod_unless_the_rollout_creates_none() -> None:
    web, quota = workload(WEB, TWO), policy("ResourceQuota", "shop", hard={"requests.cpu": "200m"})
    with pytest.raises(Blocked, match="ResourceQuota"):
        keep_apart(draft(build_cluster(THREE, web, SERVER, quota)), WEB, [HOG])
    web[0]["spec"]["strategy"] = {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}
    assert keep_apart(draft(build_cluster(THREE, web, SERVER, quota)), WEB, [HOG]).changes


def test_large_init_container_does_not_hide_the_new_request() -> None:
    web = workload(WEB, TWO, initContainers=[container("migrate", "500m")])
    edit = set_request(draft(build_cluster(TWO, web)), WEB, 0.8)
    assert edit.changes[0].command.endswith("--requests=cpu=800m")


@pytest.mark.slow
def test_request_is_not_lowered_below_that_of_an_init_container() -> None:
    hog = workload(HOG, ["n1"], initContainers=[container("download")], priority=-1)
    assert first_action(build_findings(), build_cluster(TWO, SPREAD_WEB, hog)).kind == "raise_request"


def test_one_action_corrects_the_requests_for_all_overcommitted_nodes() -> None:
    causes = [node_finding("overcommitted_node", node, WEB) for node in TWO]
    findings = replace(build_findings(), findings=[], other_causes=causes)
    assert len(judge_and_plan(findings, build_cluster(TWO, SPREAD_WEB)).plan) == 1


@pytest.mark.parametrize(("other_slowdown", "is_drained"), [(0.1, True), (0.3, False)])
def test_only_a_node_that_is_worse_than_the_next_one_is_drained(other_slowdown: float, is_drained: bool) -> None:
    causes = [node_finding("slow_node", "n1"), replace(node_finding("slow_node", "n2"), slowdown=other_slowdown)]
    plan = judge_and_plan(Findings(other_causes=causes), build_cluster(TWO, SPREAD_WEB)).plan
    drain = "kubectl --context prod drain n1 --ignore-daemonsets --timeout=10m"
    assert [commands(action) for action in plan] == [[drain]] * is_drained + [[]]


def test_deleted_workloads_and_nodes_get_no_action() -> None:
    findings = replace(build_findings(), other_causes=[node_finding("slow_node", "gone")])
    for remaining in (SPREAD_WEB, SERVER):
        assert [action.title for action in judge_and_plan(findings, build_cluster(TWO, remaining)).plan] == []


@pytest.mark.slow
def test_native_sidecar_that_the_metrics_omit_is_no_remedy() -> None:
    web = workload(WEB, TWO, initContainers=[container("proxy", "200m", restartPolicy="Always")])
    assert first_action(build_findings(), build_cluster(TWO, web, SERVER)).restarts == [WEB]


@pytest.mark.slow
def test_raised_request_has_its_gain_cost_undo_and_trial() -> None:
    action = first_action(build_findings(), build_cluster(TWO, SPREAD_WEB, SERVER))
    [change] = action.changes
    assert change.command == "kubectl --context prod -n shop set resources deployment/web -c app --requests=cpu=1"
    assert change.undo == change.command + "00m"
    # The speed rises from 1/2 to 10/11, so the wait falls from 0.84 / 0.34 - 1 to 0.84 / 0.7491 - 1.
    assert action.gain_s_per_day == pytest.approx(1000 * (1 - 0.1214 / 1.4706), rel=1e-3)
    assert (action.rank, action.title) == (1, "Raise the CPU request of shop/web to 1.")
    assert (
        action.cost == "Reserves 1800m more CPU. If other pods then no longer fit, a node autoscaler may add 1 node."
    )
    [note] = action.notes
    assert note.startswith("Do not raise the request of batch/hog") and "slow its neighbours further" in note
    assert "patch pod/web-0 --subresource=resize" in action.try_first.command
    assert action.try_first.undo == action.try_first.command.replace('"1"', '"100m"')


def test_cost_includes_the_most_replicas() -> None:
    action = first_action(build_findings(), build_cluster(TWO, SPREAD_WEB, SERVER, autoscaler(maxReplicas=5)))
    assert "4500m at the most replicas" in action.cost
    assert "2 nodes" in action.cost
    assert action.try_first is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "web",
    [
        workload(WEB, TWO, guaranteed()),
        workload(WEB, TWO, container(request=None)),
        workload(WEB, TWO, resources={"requests": {"cpu": "100m"}}),
        workload(WEB, TWO, container(resizePolicy=[{"resourceName": "cpu", "restartPolicy": "RestartContainer"}])),
    ],
)
def test_no_trial_where_a_resize_is_refused_or_restarts(web) -> None:
    action = first_action(build_findings(), build_cluster(TWO, web, SERVER))
    assert (action.kind, action.try_first) == ("raise_request", None)


@pytest.mark.slow
def test_no_trial_on_an_old_kubelet() -> None:
    cluster = with_state(build_cluster(TWO, SPREAD_WEB, SERVER), nodes_without_resize={"n1"})
    assert first_action(build_findings(), cluster).try_first is None


def test_no_percentage_between_qos_classes() -> None:
    action = first_action(build_findings(), build_cluster(TWO, workload(WEB, TWO, guaranteed()), SERVER))
    assert commands(action)[0].endswith("--requests=cpu=1 --limits=cpu=1")
    assert (action.gain_share, action.gain_s_per_day) == (None, None)


def test_no_command_without_the_api() -> None:
    [action] = add_plan(replace(build_findings(), nodes=["n1"])).plan
    assert [(change.command, change.patch) for change in action.changes] == [("", None)]
    assert (action.kind, action.gain_share, action.try_first) == ("raise_request", None, None)
    assert "API was not read" in action.notes[0]


def test_request_is_not_raised_without_the_api_if_the_metrics_show_a_full_node() -> None:
    findings = replace(build_findings(), nodes=["n1"])
    full = [replace(each, unrequested_cores=0.0) for each in findings.cpu_usage]
    [action] = add_plan(replace(findings, cpu_usage=full)).plan
    assert action.kind == "dedicate_nodes"


def test_findings_from_pressure_are_planned_in_the_order_of_their_waiting() -> None:
    findings = build_findings(kind="other")
    pair = replace(findings.findings[0], signal="cpu_pressure", latency_cost_s_per_day=None)
    rare = replace(pair, victim="a/deployment/x", aggressor="b/deployment/y", slowdown=3.0, wait_s_per_day=60.0)
    constant = replace(pair, slowdown=0.3, wait_s_per_day=7200.0)
    plan = add_plan(replace(findings, findings=[rare, constant], nodes=["n1"])).plan
    assert [(action.wait_gain_s_per_day, action.gain_s_per_day) for action in plan] == [(7200, None), (60, None)]


@pytest.mark.parametrize(("priority", "kind"), [(0, "dedicate_nodes"), (-1, "lower_request")])
def test_full_cluster_gets_new_nodes_unless_the_aggressor_is_expendable(priority: int, kind: str) -> None:
    hog = edited(workload(HOG, ["n1"], priority=priority))
    web = edited(SPREAD_WEB, strategy={"type": "Recreate"})
    assert first_action(build_findings(), build_cluster(TWO, web, hog)).kind == kind


@pytest.mark.parametrize(("requests", "warns"), [(None, True), ((0.1, 0.1), False)])
def test_own_nodes_warn_if_a_raised_request_could_have_been_missed(requests, warns) -> None:
    [pair] = build_findings().findings
    pair = replace(pair, contention=replace(pair.contention, requests_cores=requests))
    findings = replace(build_findings(), findings=[pair], cpu_usage=[usage(HOG, 3)])
    action = first_action(findings, build_cluster(TWO, SPREAD_WEB, workload(HOG, TWO)))
    assert action.kind == "dedicate_nodes"
    assert any("earlier CPU requests" in note for note in action.notes) == warns


def test_own_nodes_have_a_number_a_taint_and_a_patch_but_no_command_until_they_exist() -> None:
    findings = replace(build_findings(kind="other"), cpu_usage=[usage(HOG, 3)])
    cluster = build_cluster(TWO, SPREAD_WEB, workload(HOG, TWO), autoscaler(HOG, maxReplicas=5))
    action = first_action(findings, cluster)
    nodes, change = action.changes
    assert action.title == "Give batch/hog 2 nodes of its own."
    assert "needs 5" in action.cost
    assert "colocation.internal/dedicated=batch.hog:NoSchedule" in nodes.summary
    assert change.patch["spec"]["template"]["spec"]["tolerations"][0]["value"] == "batch.hog"
    assert commands(action) == ["", ""]


@pytest.mark.slow
@pytest.mark.parametrize(("others", "kind"), [(0.5, "correct_requests"), (1.5, "dedicate_nodes")])
def test_honest_requests_only_if_no_node_stays_full(others: float, kind: str) -> None:
    """Two pods of 2 cores fill n1. The victim requests all it may, and runs everywhere."""
    hog = replace(usage(HOG, 2), other_cores=dict.fromkeys(TWO, others))
    [finding] = build_findings().findings
    finding = replace(finding, contention=replace(finding.contention, requests_cores=(1, 0.1)))
    findings = Findings(findings=[finding], cpu_usage=[usage(WEB, 0.16), hog])
    cluster = build_cluster(TWO, workload(WEB, TWO, container(request="1")), workload(HOG, ["n1", "n1"]))
    assert [action.kind for action in add_plan(findings, cluster).plan if action.changes] == [kind]


def test_aggressor_moves_if_the_victim_would_be_down() -> None:
    web = edited(workload(WEB, ["n1"]), strategy={"type": "Recreate"})
    action = first_action(build_findings(), build_cluster(TWO, web, workload(HOG, ["n1"])))
    assert (action.kind, action.restarts) == ("separate", [HOG])


@pytest.mark.slow
def test_batch_victim_gets_no_more_weight() -> None:
    findings = build_findings()
    findings = replace(findings, findings=[replace(findings.findings[0], signal="cpu_pressure")])
    cluster = build_cluster(TWO, SPREAD_WEB, SERVER)
    assert first_action(findings, cluster).kind == "raise_request"
    assert first_action(replace(findings, latency_metrics={}), cluster).kind != "raise_request"


def test_requests_that_cadvisor_misreads_are_corrected() -> None:
    [finding] = build_findings().findings
    finding = replace(finding, contention=replace(finding.contention, requests_cores=(1.49, 7.73)))
    groups = workload(WEB, TWO, container(request="500m")), workload(HOG, ["n1"], container(request="4"))
    [corrected] = build_state(Findings(findings=[finding]), build_cluster(TWO, *groups)).unresolved
    assert corrected.contention.requests_cores == (0.5, 4)
    raised = build_cluster(TWO, workload(WEB, TWO, container(request="2")), groups[1])
    [corrected] = build_state(Findings(findings=[finding]), raised).unresolved
    assert corrected.contention.requests_cores == pytest.approx((0.5, 4), rel=0.03)


def test_only_victims_leave_a_node_with_a_pod_that_may_not_be_evicted() -> None:
    cluster = build_cluster(THREE, SPREAD_WEB, workload(HOG, TWO), budget(HOG, maxUnavailable=0))
    [change] = first_action(Findings(other_causes=[node_finding("slow_node", "n1")]), cluster).changes
    assert change.command.endswith("drain n1 --ignore-daemonsets --timeout=10m --pod-selector=app=web")
    assert change.undo == "kubectl --context prod uncordon n1"


def test_fixing_one_victim_keeps_the_others_in_the_plan() -> None:
    findings = build_findings([WEB, "shop/deployment/cart"])
    fixed, other = findings.findings
    findings = findings.with_causes([replace(fixed, needs_action=False), other])
    assert [action.findings for action in add_plan(findings).plan] == [[2]]


def test_advice_follows_the_actions_with_changes() -> None:
    causes = [OwnLoad(victim=WEB, slowdown=1.0, latency_cost_s_per_day=5000.0)]
    plan = add_plan(replace(build_findings(), other_causes=causes), build_cluster(TWO, SPREAD_WEB, SERVER)).plan
    assert [(action.rank, action.kind) for action in plan] == [(1, "raise_request"), (2, "add_replicas")]


@pytest.mark.parametrize(
    ("spec", "warning"),
    [
        ({"paused": True}, "paused"),
        ({"updateStrategy": {"type": "OnDelete"}}, "one by one"),
        ({"updateStrategy": {"rollingUpdate": {"partition": 1}}}, "partition"),
    ],
)
def test_warns_of_a_rollout_that_stalls(spec, warning: str) -> None:
    [note] = set_request(draft(build_cluster(TWO, edited(SPREAD_WEB, **spec))), WEB, 0.5).notes
    assert warning in note


def test_victim_that_may_not_be_evicted_leaves_a_slow_node_by_a_rollout() -> None:
    cluster = build_cluster(THREE, SPREAD_WEB, budget(maxUnavailable=0))
    assert commands(first_action(Findings(other_causes=[node_finding("slow_node", "n1")]), cluster)) == [
        "kubectl --context prod cordon n1",
        "kubectl --context prod -n shop rollout restart deployment/web",
    ]


def test_raised_request_is_no_remedy_if_the_slowdown_is_still_measured() -> None:
    findings = build_findings()
    change = KnownChange(kind=ChangeKind.SETTINGS, at=EPOCH, description="", is_remedy=True)
    proof = Proof(change=change, verdict=FixVerdict.NOT_FIXED, reason="")
    findings = findings.with_causes([judge(Case(finding=findings.findings[0], proof=proof))])
    cluster = build_cluster(THREE, workload(WEB, TWO, container(request="800m")), SERVER)
    assert first_action(findings, cluster).kind == "separate"


@pytest.mark.parametrize(("cores", "unresolved"), [("4", 0), ("1", 1)])
def test_honest_requests_are_a_remedy_if_no_node_is_full(cores: str, unresolved: int) -> None:
    groups = workload(WEB, TWO, container(request="200m")), workload(HOG, TWO, container(request="800m"))
    cluster = build_cluster(dict.fromkeys(TWO, cores), *groups)
    assert judge_and_plan(build_findings(), cluster).findings[0].needs_action == unresolved


@pytest.mark.slow
def test_warns_if_no_room_remains_for_a_later_rollout() -> None:
    cluster = build_cluster(dict.fromkeys(TWO, "1900m"), SPREAD_WEB, SERVER)
    assert "Later rollouts of shop/web" in first_action(build_findings(), cluster).risks[0]


def test_a_noisy_neighbour_gets_no_higher_limit() -> None:
    cluster = build_cluster(TWO, SPREAD_WEB, workload(HOG, ["n1"], container(limit="1")))
    limit = CpuLimit(victim=HOG, slowdown=1.0)
    planned = add_plan(replace(build_findings(), other_causes=[limit]), cluster)
    [action] = [each for each in planned.plan if limit.id in each.finding_ids]
    assert action.changes == []
    assert "is a noisy neighbour" in action.notes[0]
