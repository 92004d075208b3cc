"""Verdicts, reasons and forecasts for measurements whose result is known."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from math import log

import numpy as np
import pytest
from msgspec import structs

from featurestore.records.trials import Trial
from interference.trial.verdict import Samples, TrialMeasurements, build_result

TRIAL = Trial(id="t", cluster="c", holdout_share=0.2, started=datetime(2026, 3, 2, tzinfo=UTC))
NOW = TRIAL.started + timedelta(days=1)


def measure(n_samples: int, ratio: float, one_in: int = 5) -> TrialMeasurements:
    """Advised latency is `ratio` times the held-out latency, with alternating noise of 0.1 in both arms."""
    index = np.arange(n_samples)
    advised, share = index % one_in > 0, np.full(n_samples, 1 / one_in)
    scores = Samples(log(ratio) * advised + 0.1 * (-1) ** (index // one_in), advised, share)
    return TrialMeasurements(
        scores=scores,
        p95_scores=replace(scores, values=np.full(n_samples, np.nan)),
        measured_at=TRIAL.started.timestamp() + 60.0 * index,
        pending=replace(scores, values=np.zeros(n_samples)),
    )


@pytest.mark.parametrize(("ratio", "verdict"), [(0.8, "faster"), (1.0, "none"), (1.25, "slower")])
def test_reports_the_relative_reduction_of_latency(ratio: float, verdict: str) -> None:
    result = build_result(TRIAL, measure(400, ratio), NOW)

    assert result.gain is not None
    assert result.pending_excess is not None
    assert (result.verdict, result.samples, result.p95_gain) == (verdict, 400, None)
    assert result.gain.low < result.gain.estimate == pytest.approx(1 - ratio)
    assert result.pending_excess.low < 0 < result.pending_excess.high
    assert (len(result.history), result.history[0].samples, result.history[-1].gain) == (100, 50, result.gain)
    assert result.history[-1].at == TRIAL.started + timedelta(minutes=399)


@pytest.mark.parametrize(
    ("measurements", "reason"),
    [
        (measure(0, 0.5), "No pod has been enrolled"),
        (measure(49, 0.5), "Too few pods for a first estimate: 49 of 50"),
        (measure(200, 0.5, one_in=50), "Too few held-out pods for a first estimate: 4 of 5"),
    ],
)
def test_gives_no_verdict_on_too_few_pods(measurements: TrialMeasurements, reason: str) -> None:
    result = build_result(TRIAL, measurements, NOW)

    assert (result.verdict, result.gain, result.history) == ("none", None, ())
    assert reason in result.reason


@pytest.mark.parametrize("share", [0.2, 0.8])
def test_an_arm_that_is_smaller_than_expected_lacks_no_scores(share: float) -> None:
    measurements = measure(400, 0.5, one_in=2)
    measurements.scores.holdout_share[:] = share

    assert build_result(TRIAL, measurements, NOW).verdict == "faster"


def test_claims_no_gain_if_advised_pods_lack_scores_more_often() -> None:
    measurements = measure(400, 0.8)
    measurements.scores.values[1::5] = np.nan

    result = build_result(TRIAL, measurements, NOW)

    assert (result.verdict, result.samples) == ("none", 320)
    assert "lack a latency measurement" in result.reason


@pytest.mark.parametrize(
    ("ratio", "lost", "verdict"), [(1.0, "fast", "none"), (1.0, "slow", "none"), (1.5, "slow", "slower")]
)
def test_missing_held_out_pods_fake_neither_gain_nor_harm(ratio: float, lost: str, verdict: str) -> None:
    measurements = measure(400, ratio)
    scores = measurements.scores
    scores.values[~scores.advised & ((scores.values > 0) == (lost == "slow"))] = np.nan

    result = build_result(TRIAL, measurements, NOW)

    assert result.gain is not None
    assert not result.gain.low <= 0 <= result.gain.high
    assert (result.verdict, "Held-out pods lack" in result.reason) == (verdict, verdict == "none")


def test_gain_must_not_rest_on_a_few_missing_pods() -> None:
    verdicts = []
    for ratio in (0.95, 0.8):
        measurements = measure(200, ratio)
        measurements.scores.values[1::10] = np.nan  # 20 slow advised pods, which could be chance
        result = build_result(TRIAL, measurements, NOW)
        assert result.gain is not None
        assert result.gain.low > 0
        verdicts.append(result.verdict)

    assert verdicts == ["none", "faster"]


def test_workloads_without_a_signal_do_not_delay_the_verdict() -> None:
    measurements = measure(400, 0.8)
    measurements.scores.values[1::5] = np.nan
    has_signal = ~np.isnan(measurements.scores.values)

    assert build_result(TRIAL, replace(measurements, has_signal=has_signal), NOW).verdict == "faster"


def test_switchback_needs_pending_pods_in_many_advised_periods() -> None:
    trial = structs.replace(TRIAL, design="switchback", period_s=3600)
    verdicts = []
    for n_periods in (6, 20):
        measurements = measure(n_periods, 1.0, one_in=2)
        measurements.pending.values[:] = np.where(measurements.pending.advised, 0.3, 0.02)
        verdicts.append(build_result(trial, measurements, NOW).verdict)

    assert verdicts == ["none", "pending"]


def test_forecasts_the_tuned_effect_before_there_is_an_estimate() -> None:
    measurements = replace(measure(20, 1.0), waiting=4)  # one pod per hour

    # The radius is 0.45 at an information of 41, which takes 41 / (0.2 * 0.8) = 256 pods.
    seconds = (256 - 24) * 3600 + TRIAL.follow_up_s
    assert build_result(TRIAL, measurements, NOW).seconds_to_verdict == pytest.approx(seconds, rel=0.03)
    assert build_result(structs.replace(TRIAL, state="stopped"), measurements, NOW).seconds_to_verdict is None


def test_forecast_matches_the_pod_at_which_a_small_gain_is_proved() -> None:
    seconds = build_result(TRIAL, measure(100, 0.98), NOW).seconds_to_verdict

    assert seconds is not None
    n_pods = 100 + (seconds - TRIAL.follow_up_s) / 864  # 100 pods per day
    assert build_result(TRIAL, measure(10 * round(0.09 * n_pods), 0.98), NOW).verdict == "none"
    assert build_result(TRIAL, measure(10 * round(0.11 * n_pods), 0.98), NOW).verdict == "faster"
