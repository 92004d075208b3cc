"""The plan for functions speaks of the webhook, and never of a manifest."""

import pytest

from featurestore.findings.records import Findings, NoisyNeighbour
from jobs.history.planning import complete_findings
from pipeline.schemas import WINDOWS
from rules.remedies.functions import propose

LOOKUP = "data/lookup"
ITSELF = NoisyNeighbour(rank=1, victim=LOOKUP, aggressor=LOOKUP, slowdown=0.3)
BATCH = NoisyNeighbour(rank=2, victim=LOOKUP, aggressor="ci/job/build", slowdown=0.2)


def test_observing_webhook_is_to_be_enabled() -> None:
    [action] = propose([ITSELF], {LOOKUP}, "observe")
    assert (action.kind, action.changes[0].target, action.gain_share) == ("enable_webhook", "advice.mode", None)
    assert "spread the new pods of data/lookup" in action.title
    assert "across_namespaces" not in str(action.notes)


def test_enabled_webhook_needs_no_change_but_may_not_see_a_workload() -> None:
    [action] = propose([BATCH], {LOOKUP}, "prefer")
    assert (action.kind, action.changes) == ("use_webhook", [])
    assert "data/lookup away from ci/job/build" in action.title
    assert "across_namespaces" in action.notes[0]
    assert propose([], {LOOKUP}, "prefer") == []


def test_all_functions_share_one_action_for_which_no_manifest_is_read() -> None:
    planned = complete_findings(
        Findings(findings=[ITSELF, BATCH]), WINDOWS.empty_table(), pytest.fail, pytest.fail, functions={LOOKUP}
    )
    [action] = planned.plan
    assert (action.rank, action.findings, action.victims) == (1, [1, 2], [LOOKUP])
    assert "2 pairs" in action.title
    assert planned.findings == [ITSELF, BATCH]
