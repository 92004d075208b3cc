"""Tests for the metrics about the outcomes of admission decisions."""

from colocation_advisor.server.metrics.decision_outcomes import outcome_metrics
from jobs.runtime.status_files import OutcomeStatus
from tests.support.metrics import key, samples


def test_outcomes_are_exported_by_mode_and_compliance() -> None:
    statuses = [OutcomeStatus("c1", "prefer", "yes", 7, 0.9), OutcomeStatus("c1", "prefer", "unknown", 2, None)]
    assert samples(outcome_metrics(statuses)) == {
        key("decided_pods", cluster="c1", mode="prefer", compliant="yes"): 7,
        key("decided_pods", cluster="c1", mode="prefer", compliant="unknown"): 2,
        key("decided_latency_ratio", cluster="c1", mode="prefer", compliant="yes"): 0.9,
    }


def test_harm_is_summed_by_cluster_and_mode() -> None:
    statuses = [
        OutcomeStatus("c1", "prefer", "yes", 7, None, 6, 3.0, 2.5),
        OutcomeStatus("c1", "prefer", "no", 2, None, 2, 1.0, -0.5),
        OutcomeStatus("c1", "observe", "unknown", 2, None),
    ]
    harm = (family for family in outcome_metrics(statuses) if "harm" in family.name)
    assert samples(harm) == {
        key("estimated_harm_pods", cluster="c1", mode="prefer"): 8,
        key("estimated_harm_baseline", cluster="c1", mode="prefer"): 4.0,
        key("estimated_harm_avoided", cluster="c1", mode="prefer"): 2.0,
    }
