"""Metrics about trials, which compare advised pods with pods from which the learned advice is withheld."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec
from prometheus_client.metrics_core import Metric

from colocation_advisor.server.metrics.gauge_builders import gauges_from_rows
from featurestore.records.trials import Trial, TrialResult, TrialStatus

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
    ("analysed", "colocation_trial_analysis_timestamp_seconds", "Time of the trial's latest analysis"),
)
_INFO_GAUGE: Final = (
    "info",
    "colocation_trial_info",
    "Always 1. Without a verdict, the reason is not_analysed, no_pods, no_pods_measured, too_few_samples,"
    " arms_not_comparable or inconclusive",
)
_ARM_GAUGES: Final = (
    ("enrolled", "colocation_trial_pods", "Pods that were enrolled as advised or held out"),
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
        "In a hold-out, the nodes that ran a pod of the group, which grows with its size. With alternating periods,"
        " the mean number of nodes in use during the group's periods",
    ),
)
_GAIN_GAUGES: Final = (
    (
        "estimate",
        "colocation_trial_gain_ratio",
        "Relative reduction of the mean latency of advised pods against held-out pods",
    ),
    ("low", "colocation_trial_gain_low_ratio", "Lower bound of the gain's 95 % confidence sequence"),
    ("high", "colocation_trial_gain_high_ratio", "Upper bound of the gain's 95 % confidence sequence"),
)


def trial_metrics(statuses: Iterable[TrialStatus]) -> Iterator[Metric]:
    """Yield the state, the gain, and the size and cost of each arm. A value that is not known yet has no sample."""
    exported = sorted(statuses, key=lambda status: status.trial.state != "halted")[:MAX_TRIALS]
    results = [(status.trial, status.result) for status in exported if status.result is not None]
    rows = [_trial_row(status.trial, status.result) for status in exported]
    yield from gauges_from_rows([_INFO_GAUGE], (*_LABELS, "state", "verdict", "reason"), rows)
    yield from gauges_from_rows(_TRIAL_GAUGES, _LABELS, rows)
    gains = [
        {**_label_values(trial), **msgspec.structs.asdict(result.gain)} for trial, result in results if result.gain
    ]
    yield from gauges_from_rows(_GAIN_GAUGES, _LABELS, gains)
    arms = [
        {**_label_values(trial), "arm": arm, **msgspec.structs.asdict(summary)}
        for trial, result in results
        for arm, summary in (("advised", result.advised), ("held-out", result.held_out))
    ]
    yield from gauges_from_rows(_ARM_GAUGES, (*_LABELS, "arm"), arms)


def _label_values(trial: Trial) -> Mapping[str, str]:
    return {"cluster": trial.cluster, "namespace": trial.namespace or ALL_NAMESPACES, "design": trial.design}


def _trial_row(trial: Trial, result: TrialResult | None) -> Mapping[str, Any]:
    return {
        **_label_values(trial),
        "info": 1,
        "state": trial.state,
        "verdict": result.verdict if result else "none",
        "reason": _classify_reason(result),
        "halted": int(trial.state == "halted"),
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
