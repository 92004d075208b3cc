"""A recommendation mentions the open findings on its nodes, and breaks ties by them."""

from dataclasses import replace

import pytest

from diagnosis.problems.published import encode_plan
from featurestore.records.finding_parts import FindingState, Harm, Severity
from featurestore.records.findings import Finding, Findings, NoisyNeighbour, SlowNode
from pipeline.objects import pod_from_mapping
from rules.recommend import Recommendation, recommend
from rules.request_builder import build_request
from rules.view.policy_settings import Policy
from rules.view.view import load_view
from testbed.fakes.scenarios import NOW, Scenario, node
from testbed.fakes.snapshots import table

SESSIONS, IMPORTER, OTHER = "shop/job/sessions", "batch/job/importer", "shop/job/other"
#: Node A has the lower load, so it wins unless it has a finding.
CLUSTER = Scenario([node("A"), node("B")], load={"A": 0.2, "B": 0.6})


def kill(severity: Severity = Severity.CRITICAL, state: FindingState = FindingState.ACTIVE) -> Finding:
    return NoisyNeighbour(victim=SESSIONS, aggressor=IMPORTER, harm=Harm(kills=1), severity=severity, state=state)


def advise(workload: str, finding: Finding, nodes: dict[str, str]) -> Recommendation:
    """Recommend a node for a new pod of a Job, given the node on which each workload runs."""
    document = encode_plan(Findings().with_causes([finding]))
    pods = [
        {"cluster": "c1", "namespace": "x", "pod": name, "node": where, "workload": name, "labels": "{}"}
        for name, where in nodes.items()
    ]
    base = CLUSTER.snapshot()
    tables = {
        "plans": table("plans", [{"cluster": "c1", "document": document}]),
        "placements": table("placements", pods),
    }
    view = load_view(replace(base, tables={**base.tables, **tables}), "c1", NOW)
    namespace, _, name = workload.split("/")
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": name, "controller": True, "uid": "1"}
    manifest = {"metadata": {"name": "new", "ownerReferences": [owner]}, "spec": {"containers": [{"name": "c"}]}}
    policy = Policy(mode="prefer")
    request = build_request(
        manifest, pod_from_mapping(manifest), view, namespace=namespace, cluster="c1", policy=policy
    )
    return recommend(request, view, policy, decision="d")


@pytest.mark.parametrize(
    ("workload", "finding", "nodes", "mention"),
    [
        (SESSIONS, kill(), {IMPORTER: "A"}, f"got {SESSIONS} killed, and {IMPORTER} runs here"),
        (IMPORTER, kill(Severity.WARNING), {SESSIONS: "A"}, f"{SESSIONS} runs here"),
        (OTHER, kill(), {IMPORTER: "A", SESSIONS: "A"}, "both run here"),
        (OTHER, SlowNode(victim="shop/deployment/slow", node="A"), {}, "pods are slow on this node"),
    ],
)
def test_a_node_with_an_open_finding_loses_the_tie(
    workload: str, finding: Finding, nodes: dict[str, str], mention: str
) -> None:
    result = advise(workload, finding, nodes)
    assert [each.name for each in result.nodes] == ["B", "A"]
    assert [mention in " ".join(each.reasons) for each in result.nodes] == [False, True]
    assert bool(result.patch) == (workload != OTHER)  # Only a kill of its own steers the pod.


@pytest.mark.parametrize(("workload", "other"), [(SESSIONS, IMPORTER), (IMPORTER, SESSIONS)])
def test_no_saving_of_time_makes_up_for_a_kill(workload: str, other: str) -> None:
    safe, deadly = advise(workload, kill(), {other: "A"}).nodes
    assert safe.score - deadly.score >= 100  # The added time gives a node between 0 and 100.


@pytest.mark.parametrize(
    ("workload", "finding", "nodes"),
    [
        (SESSIONS, kill(state=FindingState.FIXED), {IMPORTER: "A"}),
        (SESSIONS, kill(), {SESSIONS: "A"}),
        (OTHER, kill(), {IMPORTER: "A", SESSIONS: "B"}),
        (OTHER, kill(Severity.WARNING), {IMPORTER: "A", SESSIONS: "A"}),
    ],
)
def test_a_finding_that_the_pod_would_not_meet_changes_nothing(
    workload: str, finding: Finding, nodes: dict[str, str]
) -> None:
    result = advise(workload, finding, nodes)
    assert [each.name for each in result.nodes] == ["A", "B"]
    assert "finding" not in str(result)
