"""Made-up trial results for the tests of their presentation."""

from datetime import UTC, datetime, timedelta
from typing import Any

from msgspec.structs import replace

from featurestore.records.trials import ArmSummary, GainPoint, Interval, Trial, TrialResult, TrialStatus

STARTED = datetime(2026, 3, 1, 8, tzinfo=UTC)
NOW = STARTED + timedelta(hours=41)


def sample_result(gain: float = 0.1, /, **changes: Any) -> TrialResult:
    """Return a result with 21 estimates, two hours apart. The interval's half-width shrinks from 0.3 to 0.06."""
    history = []
    for number in range(21):
        samples = 50 + 10 * number
        interval = Interval(gain, gain - 15 / samples, gain + 15 / samples)
        history.append(GainPoint(STARTED + timedelta(hours=1 + 2 * number), samples, interval))
    result = TrialResult(
        at=NOW,
        verdict="faster" if gain > 0.06 else "slower" if gain < -0.06 else "none",
        reason="the interval excludes zero" if abs(gain) > 0.06 else "the interval includes zero",
        samples=250,
        gain=history[-1].gain,
        p95_gain=Interval(0.15, -0.02, 0.3),
        pending_excess=Interval(0.01, -0.03, 0.05),
        history=tuple(history),
        advised=ArmSummary(enrolled=208, scored=200, pending=2, median_time_to_schedule_s=1.5, nodes_used=19),
        held_out=ArmSummary(enrolled=52, scored=50, median_time_to_schedule_s=0.0, nodes_used=12),
        seconds_to_verdict=3 * 86_400,
        unscored={"no latency signal": 10},
    )
    return replace(result, **changes)


def sample_status(result: TrialResult | None, **changes: Any) -> TrialStatus:
    """Return a running hold-out in cluster c1. The keyword arguments change the trial's definition."""
    return TrialStatus(replace(Trial(id="t1", cluster="c1", holdout_share=0.2, started=STARTED), **changes), result)


def halted_status(**changes: Any) -> TrialStatus:
    """Return a trial in namespace shop that was halted because advised pods were 12 % slower."""
    halt = {"namespace": "shop", "state": "halted", "ended": NOW, "halt_reason": "advised pods were slower"}
    return sample_status(sample_result(-0.12), **{**halt, **changes})
