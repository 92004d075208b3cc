"""New nodes are offered only for a loss that justifies them, and with all that the pods need to move there."""

import pytest
from msgspec.structs import replace

from featurestore.records.actions import Action
from featurestore.records.finding_parts import Account, Harm, LostTime
from featurestore.records.findings import Findings
from featurestore.records.incidents import SharedResource
from remedies.plan import add_plan
from testbed.fakes.plan_clusters import HOG, WEB, Json, build_cluster, build_findings, container, usage, workload

POOL = "karpenter.sh/nodepool"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
IN_OLD_POOL = {"key": POOL, "operator": "In", "values": ["default"]}
IN_NEW_POOL = {"key": "colocation.internal/dedicated", "operator": "In", "values": ["batch.hog"]}
FINDINGS = build_findings(kind="other")
ROLLOUT = "batch/rollout/hog"


def plan(findings: Findings, *aggressor: list[Json]) -> Action:
    cluster = build_cluster({"n1": "4"}, workload(WEB, ["n1"]), *aggressor or [workload(HOG, ["n1"])])
    [node] = cluster.state.nodes
    node = replace(node, labels={**node.labels, POOL: "default", "disk": "ssd"})
    [action] = add_plan(findings, cluster.with_nodes([node])).plan
    return action


@pytest.mark.parametrize(
    ("loss", "kind"),
    [
        ({"request_share": 0.2}, "dedicate_nodes"),
        ({"time_share": 0.2}, "dedicate_nodes"),
        ({"request_share": 0.05}, "reduce_usage"),
        ({"request_share": 0.05, "errors": 30}, "dedicate_nodes"),
    ],
)
def test_loss_counts_relative_to_the_victim(loss: Json, kind: str) -> None:
    """A slowdown of 50 % is a mean of 10 % if it affects a fifth of the requests, and 2.5 % for a twentieth."""
    harm = Harm(slowdown=0.5, request_s=1000, **loss)
    pair = replace(FINDINGS.findings[0], harm=harm, disruptions=int(harm.is_disruptive))
    assert plan(replace(FINDINGS, findings=[pair])).kind == kind


@pytest.mark.parametrize(("other_loss_s", "gets_nodes"), [(500, True), (2000, False)])
def test_only_the_main_cause_of_delay_gets_a_large_pool(other_loss_s: float, gets_nodes: bool) -> None:
    """The aggressor costs 1,000 s a day, and its pool would double the cluster."""
    nodes = dict.fromkeys(("n1", "n2", "n3"), "4")
    cluster = build_cluster(nodes, workload(WEB, list(nodes)), workload(HOG, list(nodes), container(request="3")))
    lost = LostTime(1000 + other_loss_s, {HOG: 1000}, crowding_s_per_day=other_loss_s, unexplained_s_per_day=0)
    pair = replace(FINDINGS.findings[0], resource=SharedResource.CPU)
    findings = replace(FINDINGS, findings=[pair], lost_time=Account(cluster=lost, victims={WEB: lost}))
    [action] = add_plan(findings, cluster).plan
    assert (action.title == "Give batch/hog 3 nodes of its own.") == gets_nodes


def test_tiny_workloads_get_no_nodes() -> None:
    action = plan(replace(FINDINGS, cpu_usage=[usage(HOG, 0.019), usage(WEB, 0.05)]))
    assert not action.changes
    assert any("19m" in reason for reason in action.rejected)


def test_a_cheaper_step_is_named_if_the_contention_is_unknown() -> None:
    [pressure] = plan(build_findings(kind="unknown")).notes
    assert "CPU pressure" in pressure


@pytest.mark.parametrize(
    ("spec", "selector_patch"),
    [
        ({"nodeSelector": {POOL: "default"}}, None),
        ({"nodeSelector": {POOL: "default", "disk": "ssd"}}, {POOL: None}),
        (
            {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [IN_OLD_POOL]}]}}}},
            {},
        ),
    ],
)
def test_pods_that_select_a_pool_may_run_in_both(spec: Json, selector_patch: Json | None) -> None:
    nodes, change = plan(FINDINGS, workload(HOG, ["n1"], **spec)).changes
    patch = change.patch["spec"]["template"]["spec"]
    terms = patch["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert [term["matchExpressions"] for term in terms] == [[IN_OLD_POOL], [IN_NEW_POOL]]
    assert patch.get("nodeSelector", {}) == selector_patch
    assert ("disk=ssd" in nodes.summary) == ("ssd" in str(spec))


@pytest.mark.parametrize("holder", [ROLLOUT, HOG])
def test_rollout_is_patched_where_its_template_is(holder: str) -> None:
    objects = workload(ROLLOUT, ["n1"])
    if holder == HOG:
        del objects[0]["spec"]["template"]
        objects[0]["spec"]["workloadRef"] = {"kind": "Deployment", "name": "hog"}
        objects += workload(HOG, [])
    _, change = plan(build_findings(aggressor=ROLLOUT, kind="other"), objects).changes
    assert change.target == holder
    assert change.patch["spec"]["template"]["spec"]["tolerations"]
