"""Which findings of a stored model get an action."""

from datetime import timedelta
from functools import partial

import pytest

from colocation_advisor.scanner.connection import ClusterView
from featurestore.findings.records import Findings, NoisyNeighbour
from featurestore.findings.tracking import list_resolved, track_findings
from jobs.history.planning import complete_findings
from pipeline.schemas import WINDOWS
from tests.support.pod_windows import CART, REPORT
from tests.support.stores import NOON

FINDINGS = Findings(findings=[NoisyNeighbour(rank=1, victim=CART, aggressor=REPORT, slowdown=0.5, last_met=NOON)])


def plan(**options):
    return complete_findings(FINDINGS, WINDOWS.empty_table(), ClusterView().read_state, lambda *_: {}, **options).plan


@pytest.mark.parametrize("functions", [(), (CART, REPORT)])
@pytest.mark.parametrize(("is_known", "days", "n_actions"), [(True, 1, 1), (True, 4, 0), (False, 4, 1)])
def test_a_resolved_finding_gets_no_action_except_in_its_first_fit(functions, is_known, days, n_actions):
    entries = track_findings([], FINDINGS, NOON) if is_known else []
    find_resolved = partial(list_resolved, entries, NOON + timedelta(days=days))
    assert len(plan(functions=functions, find_resolved=find_resolved)) == n_actions


def test_nothing_is_promised_for_a_cluster_that_is_not_served():
    [action] = plan(functions=(CART, REPORT), mode=None)
    assert (action.kind, action.changes[0].target) == ("enable_webhook", "serve.cluster")
