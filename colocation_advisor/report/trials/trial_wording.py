"""The sentences and tables that describe a trial. The terminal text, the web UI and the HTML report share them.

A hold-out compares pods that compete for the same nodes, so its sentences speak only of the enrolled pods.
Only a switchback is described as a change of the whole cluster or namespace.
"""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from featurestore.records.trials import ArmSummary, EarlierTrial, Interval, Trial, TrialResult, TrialStatus
from jobs.trial.lifecycle import describe_scope
from pipeline.formats import capitalize, count_noun, format_duration, format_minute

NO_TRIALS: Final = (
    "There is no trial. A trial withholds the learned advice from a random share of new pods, and measures"
    " whether the other pods are faster. Start one with: colocate trial start"
)

_MAX_HISTORY_ROWS: Final = 6
#: A running trial is analysed after each collection, so an older result means that collection has stopped.
_STALE_AFTER: Final = timedelta(hours=1)
#: An interval from few samples can be arbitrarily wide.
_MAX_PERCENT: Final = 999
_MIN_SHOWN_CHANGE: Final = 0.001


class TextTable(NamedTuple):
    """A table of formatted values. The first column names the row, and the others are numeric."""

    title: str
    headers: tuple[str, ...]
    rows: list[tuple[str, ...]]
    note: str = ""


def sort_statuses(statuses: Iterable[TrialStatus]) -> list[TrialStatus]:
    """Sort trials by urgency (halted, running, stopped), and then by cluster and namespace."""
    order = ("halted", "running", "stopped")
    return sorted(
        statuses, key=lambda item: (order.index(item.trial.state), item.trial.cluster, item.trial.namespace)
    )


def format_title(trial: Trial) -> str:
    """Name a trial after the cluster or namespace whose pods it enrols."""
    return f"Trial in {describe_scope(trial.cluster, trial.namespace)}"


def describe_setup(trial: Trial) -> str:
    """Describe a trial's design, hold-out share and period in one line."""
    share = f"{100 * trial.holdout_share:.3g} %"
    design = f"Hold-out of {share} of new pods"
    if trial.design == "switchback":
        design = f"Alternating periods of {format_duration(trial.period_s)}, {share} of them held out"
    if trial.ended is None:
        return f"{design}, {trial.state} since {_format_time(trial.started)} UTC."
    return f"{design}, started {_format_time(trial.started)}, {trial.state} {_format_time(trial.ended)} UTC."


def describe_halt(trial: Trial) -> str:
    """Say that the guardrail halted a trial, why, and what that means for new pods."""
    return (
        f"The guardrail returned {describe_scope(trial.cluster, trial.namespace)} to observe mode."
        f" {_as_sentence(trial.halt_reason)} New pods there get no learned advice until you reset the trial:"
    )


def describe_verdict(status: TrialStatus) -> str:
    """State the verdict in one sentence, without claiming more than the trial's design can show."""
    trial = status.trial
    result = status.result
    if result is None or result.verdict == "none":
        return "No result yet." if trial.state == "running" else "No result."
    if result.verdict == "pending":
        return "Advised pods stay Pending more often than held-out pods."
    change: str = result.verdict
    if result.gain is not None and (result.gain.estimate > 0) == (result.verdict == "faster"):
        # The estimate is too high more often than not at the moment when a verdict first appears.
        proven = min(abs(result.gain.low), abs(result.gain.high))
        if proven >= _MIN_SHOWN_CHANGE:
            change = f"at least {_format_percent(proven).lstrip('+')} % {change}"
    if trial.design == "switchback":
        return f"The {'namespace' if trial.namespace else 'cluster'} as a whole is {change} with advice than without."
    if result.displacement is not None and result.verdict == "faster":
        return f"Advised and held-out pods together are {change} than without advice."
    return f"Advised pods are {change} than held-out pods."


def describe_reason(status: TrialStatus) -> str:
    """Say what the verdict rests on, or why there is none. This is empty if `describe_halt` has the same reason."""
    if status.result is None:
        return "The trial has not been analysed yet. This happens after each collection."
    return "" if status.result.reason == status.trial.halt_reason else _as_sentence(status.result.reason)


def describe_comparison(trial: Trial) -> str:
    """State exactly what the gain compares, and what it does not show."""
    if trial.design == "switchback":
        return (
            "Periods in which all enrolled pods are advised against periods in which all are held out, without the"
            " first half of each period. The gain is how much lower the latency is in advised periods."
        )
    return (
        f"Advised pods against held-out pods, in the first {format_duration(trial.follow_up_s)} of each pod. The gain"
        " is how much lower the latency of advised pods is, less what they are seen to take from held-out pods. Only"
        " alternating periods measure the effect on the whole cluster (--design switchback)."
    )


def list_facts(status: TrialStatus, now: datetime) -> Iterator[tuple[str, str]]:
    """Yield the measurements of a trial as pairs of a label and a text."""
    trial = status.trial
    result = status.result
    if result is not None:
        if result.gain is not None:
            unit = "period" if trial.design == "switchback" else "pod"
            yield "Gain", f"{_format_estimate(result.gain)}, from {count_noun(result.samples, unit)}"
        if result.p95_gain is not None:
            yield "Gain in p95", _format_estimate(result.p95_gain)
        if result.displacement is not None:
            yield "Displacement", _describe_displacement(result.displacement)
        if result.verdict == "none" and trial.state == "running":
            yield "Time to a result", _describe_wait(result)
        if result.pending_excess is not None:
            excess = _format_estimate(result.pending_excess, "points")
            yield "Pending", f"{excess} more among advised pods"
        if causes := [f"{count:,} ({cause})" for cause, count in result.unscored.items()]:
            yield "Pods not measured", ", ".join(causes)
        if result.verdict == "faster" and trial.state != "halted":
            setting = f"advice.namespaces.{trial.namespace}" if trial.namespace else "advice.mode"
            yield "Next step", f"To give all new pods the advice, set {setting} to prefer and end the trial."
        age = now - result.at
        is_stale = trial.state == "running" and age > _STALE_AFTER
        warning = f" ({format_duration(age.total_seconds())} ago; run colocate doctor to check the collection)"
        yield "Analysed", f"{_format_time(result.at)} UTC{warning if is_stale else ''}"
    yield "What is compared", describe_comparison(trial)
    if status.earlier:
        yield "Earlier trials", " ".join(map(_describe_earlier, status.earlier))


def _describe_earlier(earlier: EarlierTrial) -> str:
    verdict = describe_verdict(TrialStatus(earlier.trial, earlier.result))
    gain = "" if earlier.result.gain is None else f" Gain: {_format_estimate(earlier.result.gain)}."
    return f"{describe_setup(earlier.trial)} {verdict}{gain}"


def build_arm_table(trial: Trial, result: TrialResult) -> TextTable:
    """Build the table of the size and the cost of each arm."""
    advised = _describe_arm(result.advised)
    held_out = _describe_arm(result.held_out)
    note = "The larger group uses more nodes anyway, so this trial cannot show whether the advice needs more nodes."
    if trial.design == "switchback":
        note = "Nodes used is the mean number of nodes in use during the group's periods."
    rows: list[tuple[str, ...]] = [(label, value, held_out[label]) for label, value in advised.items()]
    return TextTable("Pods and cost", ("Group", "Advised", "Held out"), rows, note)


def build_history_table(trial: Trial, result: TrialResult) -> TextTable:
    """Build a short table of the gain over time. It includes the first and the latest estimate."""
    last = len(result.history) - 1
    steps = _MAX_HISTORY_ROWS - 1
    indices = sorted({round(last * step / steps) for step in range(steps + 1)}) if result.history else []
    rows: list[tuple[str, ...]] = [
        (
            _format_time(point.at),
            f"{point.samples:,}",
            f"{_format_percent(point.gain.estimate)} %",
            f"{_format_range(point.gain)} %",
        )
        for point in (result.history[index] for index in indices)
    ]
    headers = ("Time (UTC)", "Periods" if trial.design == "switchback" else "Pods", "Gain", "95 % interval")
    return TextTable("Gain over time", headers, rows)


def _describe_arm(arm: ArmSummary) -> dict[str, str]:
    share = f" ({100 * arm.pending / arm.enrolled:.1f} %)" if arm.pending and arm.enrolled else ""
    wait = arm.median_time_to_schedule_s
    return {
        "Pods enrolled": f"{arm.enrolled:,}",
        "Pods measured": f"{arm.scored:,}",
        "Stayed Pending": f"{arm.pending:,}{share}",
        "Median time to schedule": "-" if wait is None else format_duration(wait),
        "Nodes used": "-" if arm.nodes_used is None else f"{arm.nodes_used:,.1f}".removesuffix(".0"),
    }


def _describe_displacement(share: float) -> str:
    return (
        f"Held-out pods run on worse nodes than pods did without the trial, which may explain {100 * share:.0f} %"
        " of the difference between the groups. The gain has been reduced for that."
    )


def _describe_wait(result: TrialResult) -> str:
    if not result.advised.scored + result.held_out.scored:  # Its pods may never report any latency.
        return "cannot be estimated until a pod has been measured"
    if result.seconds_to_verdict is None and result.displacement is not None:
        return "cannot be estimated while pods are displaced; a switchback avoids that"
    if result.seconds_to_verdict is None:
        return "cannot be estimated yet"
    return f"about {format_duration(max(60.0, result.seconds_to_verdict))}, at the current rate of new pods"


def _format_percent(ratio: float) -> str:
    percent = 100 * ratio
    if abs(percent) > _MAX_PERCENT:
        return f">{_MAX_PERCENT}" if percent > 0 else f"<-{_MAX_PERCENT}"
    return f"{percent:+.1f}"


def _format_range(interval: Interval) -> str:
    return f"{_format_percent(interval.low)} to {_format_percent(interval.high)}"


def _format_estimate(interval: Interval, unit: str = "%") -> str:
    return f"{_format_percent(interval.estimate)} {unit} (95 % interval {_format_range(interval)})"


def _format_time(at: datetime) -> str:
    return format_minute(at.astimezone(UTC))


def _as_sentence(text: str) -> str:
    return f"{capitalize(text).rstrip('.')}." if text else ""
