"""Which findings of a stored model get an action."""

import pytest

from colocation_advisor.scanner.connection import ClusterView
from featurestore.records.findings import Findings, FindingState, NoisyNeighbour, TrackedFinding
from jobs.history.findings_update import complete_findings
from pipeline.schemas import WINDOWS
from tests.support.pod_windows import CART, REPORT
from tests.support.stores import NOON

PAIR = NoisyNeighbour(rank=1, victim=CART, aggressor=REPORT, slowdown=0.5)


def plan(state=FindingState.QUIET, needs_action=True, **options):
    record = TrackedFinding(id="", **PAIR.subject._asdict(), state=state, last_seen=NOON, needs_action=needs_action)
    findings = Findings(findings=[PAIR], tracked=[record])
    return complete_findings(findings, WINDOWS.empty_table(), ClusterView().read_state, lambda *_: {}, **options).plan


@pytest.mark.parametrize("functions", [(), (CART, REPORT)])
@pytest.mark.parametrize("needs_action", [True, False])
def test_a_resolved_finding_gets_no_action(functions, needs_action):
    assert len(plan(functions=functions, needs_action=needs_action)) == needs_action


@pytest.mark.parametrize("state", [FindingState.QUIET, FindingState.ACTIVE])
def test_the_action_for_a_quiet_finding_says_when_it_was_last_seen(state):
    assert (str(NOON.date()) in str(plan(state)[0].notes)) == (state == "quiet")


def test_nothing_is_promised_for_a_cluster_that_is_not_served():
    [action] = plan(functions=(CART, REPORT), mode=None)
    assert (action.kind, action.changes[0].target) == ("enable_webhook", "serve.cluster")
