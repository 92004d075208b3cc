"""The plan spares bystanders, quotas and data, and a team's plan stays in its namespace."""

import pytest
from msgspec import structs

from rules.remedies.edits import set_request
from rules.remedies.plan import add_plan, build_state
from rules.remedies.state import Blocked, Draft
from tests.support.plan_clusters import HOG, WEB, build_cluster, build_findings, container, policy, workload

NODES = dict.fromkeys(["n1", "n2", "n3", "n4"], "4")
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
    assert "emptyDir" in action.notes[0]
    assert "hog" not in repr(action)


def test_team_is_referred_once_for_several_foreign_aggressors() -> None:
    findings = build_findings(kind="other")
    agent = structs.replace(findings.findings[0], rank=2, aggressor="ops/daemonset/agent")
    findings = structs.replace(findings, findings=[*findings.findings, agent])
    [action] = add_plan(findings, for_teams=True).team_plans["shop"]
    assert action.findings == [1, 2]
    assert "DaemonSet" not in " ".join(action.notes + action.rejected)
