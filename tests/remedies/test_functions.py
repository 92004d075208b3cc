"""The plan for functions speaks of the webhook, and never of a manifest."""

import pytest
from msgspec.structs import replace

from featurestore.records.finding_parts import PodStarts
from featurestore.records.findings import Findings, NoisyNeighbour
from pipeline.schemas import WINDOWS
from remedies.functions import WebhookReach, propose
from tests.support.services.assessments import complete_findings

LOOKUP = "data/lookup"
ITSELF = NoisyNeighbour(rank=1, victim=LOOKUP, aggressor=LOOKUP, slowdown=0.3)
BATCH = NoisyNeighbour(rank=2, victim=LOOKUP, aggressor="ci/job/build", slowdown=0.3)


def test_observing_webhook_is_to_be_enabled() -> None:
    [action] = propose([ITSELF], "observe")
    assert (action.kind, action.changes[0].target, action.gain_share) == ("enable_webhook", "advice.mode", None)
    assert "spread the new pods of data/lookup" in action.title


def test_enabled_webhook_needs_no_change() -> None:
    [action] = propose([BATCH], "prefer")
    assert (action.kind, action.changes) == ("use_webhook", [])
    assert "data/lookup away from ci/job/build" in action.title
    assert propose([], "prefer") == []


def test_all_functions_share_one_action_for_which_no_manifest_is_read() -> None:
    planned = complete_findings(
        Findings(findings=[ITSELF, BATCH]), WINDOWS.empty_table(), pytest.fail, pytest.fail, functions={LOOKUP}
    )
    [action] = planned.plan
    assert (action.rank, action.findings, action.victims) == (1, [1, 2], [LOOKUP])
    assert "away from data/lookup and ci/job/build" in action.title


MAIL = "a@b.org/send mail"
STARTS = PodStarts(own_share=0.25, prewarmed_share=0.5, memory_mb=256, unshared_memory_mb=272, saved_s_per_day=100)
COSTLY = [
    NoisyNeighbour(rank=1, victim=MAIL, aggressor=LOOKUP, slowdown=1, latency_cost_s_per_day=800),
    NoisyNeighbour(rank=2, victim=MAIL, aggressor="ci/job/build", slowdown=1, latency_cost_s_per_day=200),
]


def test_gain_is_scaled_by_the_reach_and_a_larger_size_recovers_the_prewarmed_share() -> None:
    reach = WebhookReach({MAIL: STARTS}, {(MAIL, "ci/job/build"): "It has no selector."})
    webhook, resize, advice = propose(COSTLY, "prefer", reach)
    assert (webhook.gain_s_per_day, webhook.gain_share, webhook.findings) == (200, 0.25, [1])
    assert "ci/job/build" not in webhook.title
    assert (advice.reason, advice.findings) == ("It has no selector.", [2])
    assert "reach 25 %" in webhook.notes[0]
    assert (resize.gain_s_per_day, resize.gain_share, resize.findings) == (300, 0.375, [1])
    assert resize.changes[0].command == "wsk action update '/a@b.org/send mail' --memory 272"
    assert resize.changes[0].undo == "wsk action update '/a@b.org/send mail' --memory 256"


@pytest.mark.parametrize(
    ("changes", "mode", "objection"),
    [
        ({"saved_s_per_day": 400}, "prefer", "cost more"),
        ({"saved_s_per_day": None}, "prefer", "not been measured"),
        ({"unshared_memory_mb": None}, "prefer", "may not allow"),
        ({}, "observe", "once the webhook is enabled"),
    ],
)
def test_larger_size_is_offered_only_if_it_pays(changes, mode, objection) -> None:
    [action] = propose(COSTLY[:1], mode, WebhookReach({MAIL: replace(STARTS, **changes)}))
    assert objection in action.notes[0]
