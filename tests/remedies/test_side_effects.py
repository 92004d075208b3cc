"""The plan spares bystanders, quotas and data, and a team's plan stays in its namespace."""

import pytest
from msgspec.structs import replace

from remedies.drafts import Draft
from remedies.edits import keep_apart, set_request
from remedies.plan import add_plan, build_state
from remedies.state import Blocked
from testbed.fakes.plan_clusters import (
    HOG,
    WEB,
    autoscaler,
    build_cluster,
    build_findings,
    container,
    edited,
    policy,
    workload,
)

NODES = dict.fromkeys(["n1", "n2", "n3", "n4"], "4")
EXPRESSIONS = [
    "{{ lookup `v1` `Secret` `bank` `db` }}",
    "${PASSWORD}",
    '"{<no value>{ now }}',
    r'<no value>"\x7b\x7b now \x7d\x7d"',
    "a\u2028---",
    "a\nb",
    "$(PASSWORD)",
]
CLAIM = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}


@pytest.mark.parametrize(("nodes", "spec"), [(list(NODES), {"priority": 1000}), (["n1"], {"volumes": [CLAIM]})])
def test_additional_pod_must_fit_if_it_cannot_wait(nodes: list[str], spec: dict) -> None:
    """Each node of the victim has 1.6 free cores."""
    web = workload(WEB, nodes, container(request="1"), **spec)
    cluster = build_cluster(NODES, web, workload(HOG, list(NODES), container(request="1400m")))
    with pytest.raises(Blocked, match="no room for the new pods"):
        set_request(Draft(build_state(build_findings(), cluster)), WEB, 2)


@pytest.mark.parametrize(("scope", "moved"), [("CrossNamespacePodAffinity", HOG), ("PriorityClass", WEB)])
def test_quota_applies_only_within_its_scope(scope: str, moved: str) -> None:
    quota = policy("ResourceQuota", "shop", hard={"pods": "0", "cpu": "0"}, scopes=[scope])
    cluster = build_cluster(NODES, workload(WEB, ["n1"]), workload(HOG, ["n1"]), quota)
    assert add_plan(build_findings(), cluster).plan[0].restarts == [moved]


def test_team_gets_its_own_remedy_if_the_plan_spares_its_empty_dir() -> None:
    web = workload(WEB, ["n1"], volumes=[{"name": "data", "emptyDir": {}}])
    findings = add_plan(build_findings(), build_cluster(NODES, web, workload(HOG, ["n1"])), for_teams=True)
    assert findings.plan[0].restarts == [HOG]
    [action] = findings.team_plans["shop"]
    assert action.kind == "raise_request"
    assert "emptyDir" in action.notes[1]
    assert "hog" not in repr(action)


def test_team_is_referred_once_for_several_foreign_aggressors() -> None:
    findings = build_findings(kind="other")
    agent = replace(findings.findings[0], rank=2, aggressor="ops/daemonset/agent")
    findings = replace(findings, findings=[*findings.findings, agent])
    [action] = add_plan(findings, for_teams=True).team_plans["shop"]
    assert action.findings == [1, 2]
    assert "DaemonSet" not in " ".join(action.notes + action.rejected)


def test_server_side_apply_by_kubectl_is_no_manager() -> None:
    entry = {"manager": "kubectl", "operation": "Apply", "fieldsV1": {"f:spec": {"f:template": {}}}}
    web = edited(workload(WEB, ["n1"]), {"managedFields": [entry]})
    [action] = add_plan(build_findings(), build_cluster(NODES, web, workload(HOG, ["n1"]))).plan
    assert "deployment/web" in action.changes[0].command
    assert "--server-side" in action.notes[0]


def test_request_that_a_weight_rounds_down_is_not_taken_for_a_raised_one() -> None:
    """50m is 51 shares and the weight 2, which cAdvisor reports as 28 shares."""
    findings = build_findings()
    [pair] = findings.findings
    pair = replace(pair, contention=replace(pair.contention, requests_cores=(0.028, 0.028)))
    groups = [workload(name, ["n1"], container(request="50m")) for name in (WEB, HOG)]
    [corrected] = build_state(replace(findings, findings=[pair]), build_cluster(NODES, *groups)).unresolved
    assert corrected.contention.requests_cores == (0.05, 0.05)


@pytest.mark.parametrize(("pods", "moved"), [("4", HOG), ("5", WEB)])
def test_quota_must_allow_the_additional_pod(pods: str, moved: str) -> None:
    quota = policy("ResourceQuota", "shop", hard={"pods": pods})
    cluster = build_cluster(NODES, workload(WEB, ["n1"] * 4), workload(HOG, ["n1"]), quota)
    assert add_plan(build_findings(), cluster).plan[0].restarts == [moved]


def test_unchecked_values_keep_the_limits_and_the_threshold_of_the_autoscaler() -> None:
    """70 % of 100m is 35 % of 200m."""
    marks = {"annotations": {"meta.helm.sh/release-name": "web"}}
    web = edited(workload(WEB, ["n1"], container(limit="1")), marks)
    cluster = build_cluster(NODES, web, workload(HOG, ["n1"]), edited(autoscaler(), marks))
    helm = set_request(Draft(build_state(build_findings(), cluster)), WEB, 0.2).changes[-1].helm
    assert not helm.is_proven
    assert helm.values == {
        "resources": {"requests": {"cpu": "200m"}, "limits": {"cpu": "1"}},
        "autoscaling": {"targetCPUUtilizationPercentage": 35},
    }


@pytest.mark.parametrize("name", ["pubsub.googleapis.com|subscription|backlog", "datadogmetric@shop:queue_2"])
def test_a_patch_repeats_the_names_of_external_metrics(name: str) -> None:
    [scaler] = autoscaler()
    scaler["spec"]["metrics"].append({"type": "External", "external": {"metric": {"name": name}}})
    cluster = build_cluster(NODES, workload(WEB, ["n1"]), workload(HOG, ["n1"]), [scaler])
    draft = set_request(Draft(build_state(build_findings(), cluster)), WEB, 0.2)
    assert name in draft.changes[0].command


@pytest.mark.parametrize("text", EXPRESSIONS)
def test_a_patch_repeats_no_template_expression(text: str) -> None:
    [scaler] = autoscaler()
    scaler["spec"]["metrics"].append({"type": "External", "external": {"metric": {"name": text}}})
    cluster = build_cluster(NODES, workload(WEB, ["n1"]), workload(HOG, ["n1"]), [scaler])
    with pytest.raises(Blocked, match="template expression"):
        set_request(Draft(build_state(build_findings(), cluster)), WEB, 0.2)


@pytest.mark.slow
@pytest.mark.parametrize("text", EXPRESSIONS)
def test_values_repeat_no_template_expression(text: str) -> None:
    """Kubernetes accepts any text as the value of a preferred node affinity."""
    term = {"weight": 1, "preference": {"matchExpressions": [{"key": "a", "operator": "In", "values": [text]}]}}
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}}
    hog = edited(workload(HOG, ["n1"], affinity=affinity), {"annotations": {"meta.helm.sh/release-name": "hog"}})
    cluster = build_cluster(NODES, workload(WEB, ["n1"]), hog)
    with pytest.raises(Blocked, match="template expression"):
        keep_apart(Draft(build_state(build_findings(), cluster)), HOG, [WEB])
    assert add_plan(build_findings(), cluster).plan[0].restarts == [WEB]


def test_without_manifests_the_victims_share_the_unrequested_cpu() -> None:
    findings = build_findings([WEB, "shop/deployment/cart"])
    usage = [replace(record, unrequested_cores=0.9) for record in findings.cpu_usage]
    action = add_plan(replace(findings, cpu_usage=usage, nodes=["n1"]), None).plan[0]
    assert action.kind == "raise_request"
    assert action.reserved_cores == pytest.approx(2 * (0.5 - 0.1))
