"""If only the restart is unsafe, a higher limit becomes a proposal. A value that is not safe is withheld."""

import pytest

from featurestore.records.actions import Action, Edit
from featurestore.records.findings import CpuLimit, Finding, Findings, MemoryLimit
from remedies.plan import add_plan
from testbed.fakes.plan_clusters import Json, build_cluster, container, policy, usage, workload
from testbed.sketches.incident_nodes import GIB

DATABASE = "shop/statefulset/db"
AGENT = "shop/daemonset/agent"


def sized(request: str = "256Mi", limit: str = "1Gi") -> Json:
    return {"name": "app", "resources": {"requests": {"memory": request}, "limits": {"memory": limit}}}


def killed(name: str) -> MemoryLimit:
    return MemoryLimit(victim=name, resource="memory", disruptions=2, limit=GIB)


def plan(finding: Finding, *groups: list[Json]) -> Action:
    findings = Findings(other_causes=[finding], cpu_usage=[usage(finding.victim, 0.3)])
    [action] = add_plan(findings, build_cluster({"n1": "4", "n2": "4"}, *groups)).plan
    return action


@pytest.mark.parametrize(
    ("name", "nodes", "cost"), [(DATABASE, ["n1"], "only replica is down"), (AGENT, ["n1", "n2"], "on 2 nodes")]
)
def test_the_memory_limit_is_proposed_with_the_cost_of_its_restart(name: str, nodes: list[str], cost: str) -> None:
    action = plan(killed(name), workload(name, nodes, sized()))
    [proposal] = action.proposals
    assert (action.changes, proposal.command) == ([], "")
    assert proposal.patch["spec"]["template"]["spec"]["containers"] == [sized("1Gi", "1536Mi")]
    assert "1536Mi" in action.title
    assert cost in action.title
    assert action.gain_note


def test_the_cpu_limit_of_a_single_replica_is_proposed() -> None:
    action = plan(CpuLimit(victim=DATABASE, slowdown=1.0), workload(DATABASE, ["n1"], container(limit="300m")))
    assert (action.changes, action.list_edits()) == ([], [Edit(DATABASE, "CPU limit", "300m", "1")])


@pytest.mark.parametrize(
    ("obstacle", "reason"),
    [
        (policy("ResourceQuota", "shop", hard={"limits.memory": "2Gi"}), "ResourceQuota"),
        (workload("data/deployment/cache", ["n2"], sized("7680Mi", "7680Mi")), "no room"),
    ],
)
def test_a_value_that_is_forbidden_or_does_not_fit_is_withheld(obstacle: list[Json], reason: str) -> None:
    action = plan(killed(AGENT), workload(AGENT, ["n1", "n2"], sized()), obstacle)
    assert action.list_edits() == []
    assert "1536Mi" not in action.title
    assert reason in action.notes[0]
