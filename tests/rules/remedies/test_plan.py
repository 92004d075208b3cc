"""The plan picks the remedy that fits the cause and that the cluster allows, or says why there is none."""

import pytest
from msgspec.structs import replace

from featurestore.finding_records import Action, Reference
from featurestore.findings.records import (
    CpuLimit,
    Finding,
    Findings,
    OvercommittedNode,
    SlowNode,
)
from rules.remedies.cpu_weights import Demand, predict_wait
from rules.remedies.edits import Blocked, keep_apart, set_cpu
from rules.remedies.plan import add_plan
from rules.remedies.rollout import PREFERRED, Cluster
from tests.support.plan_clusters import (
    HOG,
    HOSTNAME,
    WEB,
    build_cluster,
    build_findings,
    container,
    policy,
    usage,
    workload,
)

TWO, THREE = {"n1": "4", "n2": "4"}, {"n1": "4", "n2": "4", "n3": "4"}
#: An aggressor with a port may serve requests, so it gets neither a lower request nor a limit.
SERVER = workload(HOG, ["n1"], container(ports=[{"containerPort": 80}]), nodeSelector={HOSTNAME: "n1"})
SPREAD_WEB = workload(WEB, ["n1", "n2"])


def first_action(findings: Findings, cluster: Cluster | None) -> Action:
    return add_plan(findings, cluster).plan[0]


def commands(action: Action) -> list[str]:
    return [change.command for change in action.changes]


@pytest.mark.parametrize(("victim", "aggressor", "measured"), [(0.2, 0.1, 43), (0.8, 0.1, 5), (0.1, 0.01, 1)])
def test_model_predicts_the_gains_measured_with_cgroups(victim: float, aggressor: float, measured: float) -> None:
    """A service at 0.16 cores was 98 % slower next to a busy worker when both requested 100m."""
    before, after = (predict_wait(Demand(v, 0.16), Demand(a, 0.82)) for v, a in ((0.1, 0.1), (victim, aggressor)))
    assert 1 / 1.3 < (1 - after / before) / (1 - measured / 98) < 1.3


def test_request_goes_to_the_main_container_and_the_autoscaler_keeps_its_target() -> None:
    web = workload(WEB, TWO, container("proxy", "20m"), container("app", "80m", "500m"))
    metric = {"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 70}}}
    scaler = policy(
        "HorizontalPodAutoscaler", "shop", scaleTargetRef={"kind": "Deployment", "name": "web"}, metrics=[metric]
    )
    action = first_action(build_findings(), build_cluster(TWO, web, SERVER, scaler))
    assert '"target":{"type":"AverageValue","averageValue":"70m"}' in commands(action)[0]
    assert commands(action)[1].endswith("deployment/web -c app --requests=cpu=980m --limits=cpu=980m")
    assert any("Not separated" in note for note in action.notes)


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
    assert commands(action) == [f"kubectl -n shop set resources deployment/web -c app --requests=cpu={request_}"]


def test_full_cluster_gets_no_patch_but_the_reasons() -> None:
    action = first_action(build_findings(), build_cluster({"n1": "200m", "n2": "100m"}, SPREAD_WEB, SERVER))
    assert (action.kind, action.changes) == ("dedicate_nodes", [])
    assert sum("no room" in note for note in action.notes) == 2


def test_workloads_without_requests_get_one() -> None:
    groups = workload(WEB, TWO, container(request=None)), workload(HOG, ["n1"], container(request=None))
    action = first_action(build_findings(request=0.0), build_cluster(TWO, *groups))
    assert commands(action) == ["kubectl -n shop set resources deployment/web -c app --requests=cpu=250m"]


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


@pytest.mark.parametrize("nodes", [["n2"], ["n1", "n2"]])
def test_separation_outweighs_an_old_pod_that_is_still_terminating(nodes: list[str]) -> None:
    term = {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": HOSTNAME}
    web = workload(WEB, nodes, affinity={"podAntiAffinity": {PREFERRED: [{"weight": 100, "podAffinityTerm": term}]}})
    web[0]["spec"]["strategy"] = {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}
    cluster = build_cluster(THREE if len(nodes) == 2 else TWO, web, SERVER)
    [change] = keep_apart(cluster, WEB, [HOG]).changes
    assert '"weight":99' in change.command


@pytest.mark.parametrize(
    ("aggressor", "owner"), [("ci/job/build", ""), (HOG, "Operator"), ("ops/daemonset/agent", "")]
)
def test_victim_is_changed_if_the_aggressor_cannot_be(aggressor: str, owner: str) -> None:
    cluster = build_cluster(TWO, SPREAD_WEB, workload(aggressor, ["n1"], owner=owner))
    action = first_action(build_findings(aggressor=aggressor), cluster)
    assert (action.kind, action.restarts) == ("raise_request", [WEB])


def test_change_to_a_managed_workload_names_its_owner() -> None:
    cluster = build_cluster(TWO, workload(WEB, TWO, owner="Postgres"), SERVER)
    [change] = first_action(build_findings(), cluster).changes
    assert (change.command, change.patch, "Postgres main" in change.summary) == ("", None, True)


def test_without_the_api_a_request_must_fit_into_the_unrequested_cpu() -> None:
    findings = build_findings()
    findings = replace(
        findings, nodes=["n1"], cpu_usage=[replace(each, spare_cores=0.45) for each in findings.cpu_usage]
    )
    assert commands(first_action(findings, None)) == [
        "kubectl -n shop set resources deployment/web --requests=cpu=400m"
    ]


def test_remedy_that_is_in_place_is_not_recommended_again() -> None:
    cluster = build_cluster(TWO, workload(WEB, TWO, container(request="800m")), SERVER)
    assert add_plan(build_findings(), cluster).plan == []


def test_own_limit_is_raised_without_raising_the_implicit_request() -> None:
    finding = CpuLimit(victim=WEB, slowdown=1.0, latency_cost_s_per_day=100.0)
    cluster = build_cluster(TWO, workload(WEB, TWO, container(request=None, limit="200m")))
    action = first_action(Findings(other_causes=[finding], cpu_usage=[usage(WEB, 0.15)]), cluster)
    assert commands(action)[0].endswith("-c app --requests=cpu=200m --limits=cpu=1")


def test_requests_on_an_overcommitted_node_are_raised_for_services_first() -> None:
    finding = OvercommittedNode(slowdown=0.3, node="n1", underrequested=[HOG, WEB])
    findings = replace(build_findings(), findings=[], other_causes=[finding])
    action = first_action(findings, build_cluster(TWO, SPREAD_WEB, SERVER))
    assert [(change.target, change.command.rpartition("=")[2]) for change in action.changes] == [
        (WEB, "200m"),
        (HOG, "800m"),
    ]


@pytest.mark.parametrize(("other", "command"), [("4", "kubectl drain n1 --ignore-daemonsets"), ("150m", "")])
def test_slow_node_is_drained_only_if_its_pods_fit_elsewhere(other: str, command: str) -> None:
    findings = Findings(other_causes=[SlowNode(slowdown=0.3, node="n1", victims=[WEB])])
    assert commands(first_action(findings, build_cluster({"n1": "4", "n2": other}, SPREAD_WEB))) == [command]


@pytest.mark.parametrize("cores", ["1e30", "1e308", "1e999"])
def test_absurd_quantities_do_not_end_the_plan(cores: str) -> None:
    stranger = workload("other/deployment/idle", ["nowhere"], container(request=cores))
    limits = policy("LimitRange", "batch", limits=[{"type": "Container", "default": {"cpu": cores}}])
    for hog in (SERVER, workload(HOG, [], container(request=cores))):
        assert first_action(build_findings(), build_cluster(THREE, SPREAD_WEB, hog, stranger, limits)).findings == [1]
    assert predict_wait(Demand(1e18, 0.1), Demand(0.1, 1)) > 0


def test_absurd_strategy_of_the_aggressor_leaves_the_remedies_of_the_victim() -> None:
    hog = workload(HOG, ["n1"])
    hog[0]["spec"]["strategy"] = {"rollingUpdate": {"maxSurge": "9" * 400 + "%"}}
    assert first_action(build_findings(), build_cluster(TWO, SPREAD_WEB, hog)).restarts == [WEB]


def test_declared_parallelism_does_not_fill_the_predicted_cluster() -> None:
    job = workload(name := "batch/cronjob/report", [], container(request=None))
    job[0]["spec"]["jobTemplate"]["spec"]["parallelism"] = 2**31 - 1
    cluster = build_cluster(TWO, job)
    assert [len(each.nodes_of(name)) for each in cluster.roll_out(name, cluster.next_pod(name))] == [50]


def test_decoy_pod_does_not_remove_its_aggressor_from_the_plan() -> None:
    _, decoy = workload(HOG, ["nowhere"], container(request="1m"))
    decoy["metadata"] |= {"name": "decoy", "creationTimestamp": "2026-01-01T00:00:00Z"}
    assert first_action(build_findings(), build_cluster(TWO, SPREAD_WEB, SERVER, [decoy])).findings == [1]


def test_owner_reference_cannot_add_instructions_to_the_plan() -> None:
    cluster = build_cluster(TWO, workload(WEB, TWO, owner="then run kubectl delete namespace"), SERVER)
    [change] = first_action(build_findings(), cluster).changes
    assert "delete" not in change.summary


def test_invalid_selector_is_not_copied_into_the_victim() -> None:
    replicas = workload("batch/replicaset/hog", [])[0] | {"kind": "ReplicaSet"}
    replicas["metadata"]["ownerReferences"] = [{"kind": "Service", "name": "a" * 64, "controller": True}]
    with pytest.raises(Blocked, match="selector"):
        keep_apart(build_cluster(THREE, SPREAD_WEB, [replicas]), WEB, ["batch/service/" + "a" * 64])


def autoscaler(**spec: int) -> list[dict]:
    metric = {"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 70}}}
    target = {"kind": "Deployment", "name": "web"}
    return policy("HorizontalPodAutoscaler", "shop", scaleTargetRef=target, metrics=[metric], **spec)


def node_finding(cause: str, node: str, *underrequested: str) -> Finding:
    if cause == "slow_node":
        return SlowNode(victims=[WEB], slowdown=0.3, node=node)
    return OvercommittedNode(victims=[WEB], slowdown=0.3, node=node, underrequested=[*underrequested])


def test_autoscaler_target_counts_native_sidecars() -> None:
    init = [container("migrate", "2"), container("proxy", restartPolicy="Always")]
    cluster = build_cluster(TWO, workload(WEB, TWO, initContainers=init), autoscaler())
    assert '"averageValue":"140m"' in set_cpu(cluster, WEB, "requests", 0.2, 0.5).changes[0].command


def test_autoscaler_without_a_request_gets_no_absolute_target() -> None:
    cluster = build_cluster(TWO, workload(WEB, TWO, container(request=None)), autoscaler())
    edit = set_cpu(cluster, WEB, "requests", 0.0, 0.5)
    assert [change.target for change in edit.changes] == [WEB]
    assert "autoscaler" in edit.notes[0]


def test_autoscaler_is_converted_only_once() -> None:
    first = set_cpu(build_cluster(TWO, SPREAD_WEB, autoscaler()), WEB, "requests", 0.1, 0.5)
    assert [change.target for change in set_cpu(first.cluster, WEB, "requests", 0.5, 1).changes] == [WEB]


def test_request_leaves_quota_for_the_autoscaler() -> None:
    quota = policy("ResourceQuota", "shop", hard={"requests.cpu": "4"})
    cluster = build_cluster(TWO, SPREAD_WEB, SERVER, quota, autoscaler(maxReplicas=10))
    assert commands(first_action(build_findings(), cluster))[1].endswith("--requests=cpu=400m")


def test_separation_needs_quota_for_a_surge_pod_unless_an_old_pod_may_stop_first() -> None:
    web, quota = workload(WEB, TWO), policy("ResourceQuota", "shop", hard={"requests.cpu": "200m"})
    with pytest.raises(Blocked, match="ResourceQuota"):
        keep_apart(build_cluster(THREE, web, SERVER, quota), WEB, [HOG])
    web[0]["spec"]["strategy"] = {"rollingUpdate": {"maxUnavailable": 1}}
    assert keep_apart(build_cluster(THREE, web, SERVER, quota), WEB, [HOG]).changes


def test_large_init_container_does_not_hide_the_new_request() -> None:
    web = workload(WEB, TWO, initContainers=[container("migrate", "500m")])
    edit = set_cpu(build_cluster(TWO, web), WEB, "requests", 0.5, 0.8)
    assert edit.changes[0].command.endswith("--requests=cpu=800m")


def test_request_is_not_lowered_below_that_of_an_init_container() -> None:
    hog = workload(HOG, ["n1"], initContainers=[container("download")])
    assert first_action(build_findings(), build_cluster(TWO, SPREAD_WEB, hog)).kind == "raise_request"


def test_one_action_corrects_the_requests_for_all_overcommitted_nodes() -> None:
    causes = [node_finding("overcommitted_node", node, WEB) for node in TWO]
    findings = replace(build_findings(), findings=[], other_causes=causes)
    assert len(add_plan(findings, build_cluster(TWO, SPREAD_WEB)).plan) == 1


def test_drains_do_not_count_on_each_others_nodes() -> None:
    findings = Findings(other_causes=[node_finding("slow_node", node) for node in TWO])
    plan = add_plan(findings, build_cluster(TWO, SPREAD_WEB)).plan
    assert [commands(action) for action in plan] == [["kubectl drain n1 --ignore-daemonsets"], [""]]


def test_deleted_workloads_and_nodes_get_no_action() -> None:
    findings = replace(build_findings(), other_causes=[node_finding("slow_node", "gone")])
    for remaining in (SPREAD_WEB, SERVER):
        assert [action.title for action in add_plan(findings, build_cluster(TWO, remaining)).plan] == []


@pytest.mark.parametrize(
    ("name", "nodes", "spec", "warning"),
    [
        (WEB, TWO, {"paused": True}, "paused"),
        (WEB, TWO, {"strategy": {"type": "Recreate"}}, "unavailable"),
        ("shop/statefulset/db", ["n1"], {}, "unavailable"),
        ("shop/statefulset/db", TWO, {"updateStrategy": {"rollingUpdate": {"partition": 1}}}, "partition"),
    ],
)
def test_warns_of_a_rollout_that_stalls_or_causes_an_outage(name: str, nodes, spec, warning: str) -> None:
    objects = workload(name, nodes)
    objects[0]["spec"] |= spec
    assert warning in "".join(set_cpu(build_cluster(TWO, objects), name, "requests", 0.1, 0.5).notes)


def test_native_sidecar_that_the_metrics_omit_is_no_remedy() -> None:
    web = workload(WEB, TWO, initContainers=[container("proxy", "200m", restartPolicy="Always")])
    assert first_action(build_findings(), build_cluster(TWO, web, SERVER)).restarts == [WEB]


def test_limit_next_to_a_large_sidecar_is_not_raised_twice() -> None:
    reference = Reference(**dict.fromkeys(Reference.__struct_fields__, 1.0) | {"limit_cores": 2.2})
    finding = CpuLimit(victim=WEB, slowdown=1.0, reference=reference)
    cluster = build_cluster(TWO, workload(WEB, TWO, container(limit="1"), container("proxy", limit="2")))
    assert add_plan(Findings(other_causes=[finding], cpu_usage=[usage(WEB, 0.15, limit=3)]), cluster).plan == []
