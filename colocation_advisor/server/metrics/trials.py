"""Metrics about trials, which compare advised pods with pods from which the learned advice is withheld."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec
from prometheus_client.metrics_core import Metric

from colocation_advisor.server.metrics.gauge_builders import gauges_from_rows
from featurestore.trial_records import Interval, Trial, TrialResult, TrialStatus

#: The ``namespace`` label of a trial in the whole cluster. No namespace can have this name, and Prometheus would drop
#: an empty label.
ALL_NAMESPACES: Final = "_all"
#: At most this many trials are exported. Halted ones come first, because they raise an alert.
MAX_TRIALS: Final = 200

_LABELS: Final = ("cluster", "namespace", "design")
_TRIAL_GAUGES: Final = (
    (
        "halted",
        "colocation_trial_halted",
        "1 if the guardrail returned the trial's scope to observe mode, otherwise 0",
    ),
    ("holdout_share", "colocation_trial_holdout_ratio", "Probability that the next pod or period is held out"),
    ("samples", "colocation_trial_samples", "Pods, or switchback periods, on which the gain rests"),
    ("wait", "colocation_trial_time_to_verdict_seconds", "Expected time until a running trial has a verdict"),
    ("analysed", "colocation_trial_analysis_timestamp_seconds", "Time of the trial's latest analysis"),
)
_INFO_GAUGE: Final = (
    "info",
    "colocation_trial_info",
    "Always 1. Without a verdict, the reason is not_analysed, no_pods, no_pods_measured, too_few_samples,"
    " arms_not_comparable or inconclusive",
)
_ARM_GAUGES: Final = (
    ("enrolled", "colocation_trial_pods", "Pods that were enrolled in the arm"),
    ("scored", "colocation_trial_scored_pods", "Enrolled pods whose latency has been measured"),
    ("pending", "colocation_trial_pending_pods", "Enrolled pods that did not start on a node in time"),
    (
        "median_time_to_schedule_s",
        "colocation_trial_time_to_schedule_seconds",
        "Median time from admission to the start on a node",
    ),
    (
        "nodes_used",
        "colocation_trial_nodes_used",
        "In a hold-out, the nodes that ran a pod of the arm, which grows with the arm's size. In a switchback,"
        " the mean number of nodes in use during the arm's periods",
    ),
)
_UNSCORED_GAUGE: Final = ("pods", "colocation_trial_unscored_pods", "Enrolled pods without a latency measurement")
#: The estimates that have an interval, by their field in `TrialResult`, which is also part of the metric's name.
_ESTIMATES: Final = {
    "gain": "Relative reduction of the mean latency of advised pods against held-out pods",
    "p95_gain": "Relative reduction of the 95th percentile latency of advised pods against held-out pods",
    "pending_excess": "Share of advised pods that stayed Pending, minus that of held-out pods",
}


def trial_metrics(statuses: Iterable[TrialStatus]) -> Iterator[Metric]:
    """Yield the state, the gain, and the size and cost of each arm. A value that is not known yet has no sample."""
    exported = sorted(statuses, key=lambda status: status.trial.state != "halted")[:MAX_TRIALS]
    results = [(status.trial, status.result) for status in exported if status.result is not None]
    rows = [_trial_row(status.trial, status.result) for status in exported]
    yield from gauges_from_rows([_INFO_GAUGE], (*_LABELS, "state", "verdict", "reason"), rows)
    yield from gauges_from_rows(_TRIAL_GAUGES, _LABELS, rows)
    for name in _ESTIMATES:
        yield from estimate_metrics(name, [(trial, getattr(result, name)) for trial, result in results])
    arms = [
        {**_label_values(trial), "arm": arm, **msgspec.structs.asdict(summary)}
        for trial, result in results
        for arm, summary in (("advised", result.advised), ("held-out", result.held_out))
    ]
    yield from gauges_from_rows(_ARM_GAUGES, (*_LABELS, "arm"), arms)
    unscored = [
        {**_label_values(trial), "cause": cause, "pods": pods}
        for trial, result in results
        for cause, pods in result.unscored.items()
    ]
    yield from gauges_from_rows([_UNSCORED_GAUGE], (*_LABELS, "cause"), unscored)


def estimate_metrics(name: str, intervals: Iterable[tuple[Trial, Interval | None]]) -> Iterator[Metric]:
    """Yield three gauges for a field of `TrialResult`, such as ``gain``: its estimate and its bounds."""
    metric = f"colocation_trial_{name}"
    columns = (
        ("estimate", f"{metric}_ratio", _ESTIMATES[name]),
        ("low", f"{metric}_low_ratio", f"Lower bound of the 95 % confidence sequence of {metric}_ratio"),
        ("high", f"{metric}_high_ratio", f"Upper bound of the 95 % confidence sequence of {metric}_ratio"),
    )
    rows = [
        {**_label_values(trial), **msgspec.structs.asdict(interval)}
        for trial, interval in intervals
        if interval is not None
    ]
    yield from gauges_from_rows(columns, _LABELS, rows)


def _label_values(trial: Trial) -> Mapping[str, str]:
    return {"cluster": trial.cluster, "namespace": trial.namespace or ALL_NAMESPACES, "design": trial.design}


def _trial_row(trial: Trial, result: TrialResult | None) -> Mapping[str, Any]:
    is_waiting = trial.state == "running" and result is not None and result.verdict == "none"
    return {
        **_label_values(trial),
        "info": 1,
        "state": trial.state,
        "verdict": result.verdict if result else "none",
        "reason": _classify_reason(result),
        "halted": int(trial.state == "halted"),
        "holdout_share": trial.holdout_share,
        "samples": result.samples if result else None,
        "wait": result.seconds_to_verdict if result and is_waiting else None,
        "analysed": result.at.timestamp() if result else None,
    }


def _classify_reason(result: TrialResult | None) -> str:
    """Return one of a few codes for why there is no verdict. The result's own sentence is unsuitable as a label."""
    if result is None:
        return "not_analysed"
    if result.verdict != "none":
        return ""
    if not result.advised.enrolled + result.held_out.enrolled:
        return "no_pods"
    if not result.advised.scored + result.held_out.scored:
        return "no_pods_measured"
    if result.gain is None:
        return "too_few_samples"
    # The analysis withholds a verdict that the interval supports if one arm lacks more scores.
    return "inconclusive" if result.gain.low <= 0 <= result.gain.high else "arms_not_comparable"
