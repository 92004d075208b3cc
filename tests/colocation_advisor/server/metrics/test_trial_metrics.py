"""The metrics of trials have the values of their results, and a bounded number of series."""

import pytest

from colocation_advisor.server.metrics.exposition import MetricsExporter
from colocation_advisor.server.metrics.trials import MAX_TRIALS, trial_metrics
from featurestore.records.trials import ArmSummary, TrialResult, TrialStatus
from jobs.runtime.request_counters import ServerCounters
from pipeline.errors import CorruptFileError
from tests.support.services.sample_trials import NOW, halted_status, sample_result, sample_status


def read_samples(*statuses: TrialStatus) -> dict[str, float]:
    """Return each value by the metric's short name and its label values, without the cluster and the design."""
    return {
        " ".join([sample.name.removeprefix("colocation_trial_"), *labels]).strip(): sample.value
        for family in trial_metrics(statuses)
        for sample in family.samples
        for labels in [[value for name, value in sample.labels.items() if name not in ("cluster", "design")]]
    }


def test_values_of_a_running_and_a_halted_trial() -> None:
    samples = read_samples(sample_status(sample_result(0.04)), halted_status())
    expected = {
        "info _all running none inconclusive": 1, "halted _all": 0,
        "gain_ratio _all": 0.04, "gain_low_ratio _all": -0.02, "gain_high_ratio _all": 0.1,
        "pods _all advised": 208, "pods _all held-out": 52, "pending_pods _all advised": 2,
        "nodes_used _all held-out": 12, "time_to_schedule_seconds _all advised": 1.5,
        "info shop halted slower": 1, "halted shop": 1, "gain_high_ratio shop": -0.06,
    }  # fmt: skip
    assert {name: samples[name] for name in expected} == pytest.approx(expected)


@pytest.mark.parametrize(
    ("result", "reason"),
    [
        (None, "not_analysed"),
        (TrialResult(at=NOW), "no_pods"),
        (TrialResult(at=NOW, advised=ArmSummary(enrolled=9)), "no_pods_measured"),
        (TrialResult(at=NOW, advised=ArmSummary(enrolled=9, scored=9)), "too_few_samples"),
    ],
)
def test_unknown_gain_has_a_reason_and_no_sample(result: TrialResult | None, reason: str) -> None:
    samples = read_samples(sample_status(result))
    assert f"info _all running none {reason}" in samples
    assert not [name for name in samples if "gain" in name]


def test_withheld_verdict_is_not_reported_as_inconclusive() -> None:
    assert "info _all running none arms_not_comparable" in read_samples(sample_status(sample_result(verdict="none")))


def test_limit_does_not_drop_a_halted_trial() -> None:
    samples = read_samples(*(sample_status(None, namespace=f"n{number}") for number in range(300)), halted_status())
    assert sum(name.startswith("halted") for name in samples) == MAX_TRIALS
    assert samples["halted shop"] == 1


def test_damaged_control_store_does_not_hide_other_metrics() -> None:
    def fail() -> list[TrialStatus]:
        raise CorruptFileError("control.sqlite: corrupt")

    assert b"colocation_snapshot_failing" in MetricsExporter(ServerCounters(), None, 1, get_trials=fail).render()
