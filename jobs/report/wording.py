"""Phrases and number formats that the terminal summary and the HTML and Markdown reports share."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

from featurestore.finding_records import Action, Breakdown, Comparison
from featurestore.findings.ranking import MIN_PROBABILITY, format_change, format_cores
from featurestore.findings.records import (
    Finding,
    Findings,
    NodeFinding,
    NoisyNeighbour,
    OwnCause,
    SharedCause,
    SlowReplica,
)
from pipeline.objects.workloads import is_batch
from pipeline.timestamp_format import format_minute

CAUSES: Final = {
    "neighbours": "noisy neighbours",
    "slow_node": "a slow node",
    "overcommitted_node": "an overcommitted node",
    "slow_replica": "a slow replica",
    "cpu_limit": "its own CPU limit",
    "own_load": "its own load",
    "shared_backend": "a shared backend",
    "shared_cause": "a shared cause",
    "unexplained": "unexplained",
}

COLUMN_HELP: Final = (
    "Slowdown is the rise in the victim's mean latency next to one busy pod of the aggressor (≥ if the bursts are too"
    " short to measure fully), and Tail the rise in its slow requests. Time lost adds up the extra latency of all its"
    " requests."
)

USAGE_HEADERS: Final = ("Workload", "Pods", "Mean CPU", "Busy CPU", "Request", "Limit")
OUTCOME_HEADERS: Final = ("Verdict", "Finding", "Result")
_VERDICTS: Final = {"still_there": "still there", "fixed": "fixed", "too_early": "too early to tell"}
_MAX_CHANGES: Final = 4


def count_noun(count: int, noun: str) -> str:
    """Format a count with its noun: "1 node", "1,200 nodes"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_duration(seconds: float) -> str:
    """Format a duration in one unit: "850 ms", "42 s", "20 min", "2.1 h", "7 d"."""
    for unit, length, limit in (("ms", 0.001, 1), ("s", 1, 100), ("min", 60, 6000), ("h", 3600, 172_800)):
        if seconds < limit:
            return f"{_two_digits(seconds / length)} {unit}"
    return f"{_two_digits(seconds / 86_400)} d"


def format_slowdown(finding: Finding) -> str:
    """Format a slowdown, with a qualifier if it is a bound. A workload's own causes refer to its worst periods."""
    is_own = isinstance(finding, OwnCause)
    return (
        "up to " if is_own else "≥ " if isinstance(finding, NoisyNeighbour) and finding.at_least else ""
    ) + format_change(finding.slowdown)


def format_latency_change(finding: Finding) -> str:
    """Format the mean latency without and with the aggressor: "40 → 60 ms"."""
    if not finding.baseline_latency_s or finding.slowdown is None:
        return "-"
    before, after = (format_duration(finding.baseline_latency_s * factor) for factor in (1, 1 + finding.slowdown))
    return f"{before.removesuffix(' ' + after.split()[1])} → {after}"


def describe_other_cause(finding: Finding, names: Mapping[str, str]) -> str:
    """Say where and when a cause other than a neighbour was seen."""
    if not isinstance(finding, NodeFinding):
        return names[finding.victim] + (f" with {names[finding.related]}" if isinstance(finding, SharedCause) else "")
    detail = f"; {finding.detail}" if finding.detail else ""
    if isinstance(finding, SlowReplica):
        return f"{names[finding.victim]} on {finding.node}{detail}"
    total = format_duration(sum((end - start).total_seconds() for start, end in finding.periods))
    longest = format_period(*max(finding.periods, key=lambda period: period[1] - period[0]))
    when = longest if len(finding.periods) == 1 else f"{total} in {len(finding.periods)} periods, longest {longest}"
    return f"{finding.node}, {when}{detail}"


def describe_breakdown(breakdown: Breakdown, names: Mapping[str, str]) -> tuple[str, list[tuple[str, str]]]:
    """Return a sentence on how slow a service was, and labelled lines on the causes and the suspects."""
    reference = "in the fastest quarter of the time" if breakdown.since is None else "before"
    since = "" if breakdown.since is None else f" from {format_minute(breakdown.since.astimezone(UTC))} UTC on"
    summary = (
        f"{names[breakdown.workload]} took {format_duration(breakdown.mean_latency_s)} per request{since}, against"
        f" {format_duration(breakdown.usual_latency_s)} {reference}"
        f" ({format_change(breakdown.mean_latency_s / breakdown.usual_latency_s - 1)})."
    )
    total = sum(breakdown.lost_s.values())
    lines = [
        (capitalize(CAUSES[cause]), f"{format_duration(lost_s)} lost ({format_share(lost_s / total)})")
        for cause, lost_s in sorted(breakdown.lost_s.items(), key=lambda item: -item[1])
        if lost_s > 0.01 * total
    ]
    for rank, suspect in enumerate(breakdown.suspects, 1):
        is_proven = (suspect.probability or 0.0) >= MIN_PROBABILITY
        evidence = "It is a noisy neighbour of this service." if is_proven else "One coincidence is not proof."
        cost = f", which explains {format_duration(suspect.lost_s)}" if suspect.lost_s else ""
        lines.append((f"Suspect {rank}", f"{names[suspect.workload]} was busier on {suspect.node}{cost}. {evidence}"))
    return summary, lines


def describe_action(action: Action, names: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return labelled lines on an action: its gain, reason, cost, changes that its title omits, and warnings."""
    gain = ""
    if action.gain_share is not None:
        ranks = f"the loss in finding{'s' * (len(action.findings) > 1)} {_format_ranks(action.findings)}"
        time = f"{format_duration(action.gain_s_per_day)}/day, " if action.gain_s_per_day else ""
        gain = f"About {time}{format_share(action.gain_share)} of {ranks if action.findings else 'this slowdown'}."
    restarts = join_names([names[name] for name in action.restarts], _MAX_CHANGES)
    restarts = (
        f"Restarts {restarts}."
        if restarts
        else "Applies from the next run." * bool(action.findings and action.changes)
    )
    changes = [f"{names.get(each.target, each.target)}: {each.summary}" for each in action.changes]
    is_in_title = len(changes) == 1 and bool(action.changes[0].command)
    lines = [
        ("Gain", gain),
        ("Why", action.reason),
        ("Cost", f"{action.cost} {restarts}".strip()),
        ("Changes", "" if is_in_title else join_names(changes, _MAX_CHANGES, "; ")),
        *(("Note", note) for note in action.notes),
    ]
    return [(label, text) for label, text in lines if text]


def list_usage(findings: Findings, names: Mapping[str, str]) -> list[tuple[str, ...]]:
    """Return the rows for `USAGE_HEADERS`, starting with the workloads that exceed their requests most."""
    return [
        (
            *(
                names[usage.workload],
                f"{usage.pods:,}",
                format_cores(usage.mean_cores),
                format_cores(usage.busy_cores),
            ),
            "unknown"
            if usage.request_cores is None
            else format_cores(usage.request_cores)
            if usage.request_cores
            else "none",
            format_cores(usage.limit_cores) if usage.limit_cores else "-",
        )
        for usage in sorted(findings.cpu_usage, key=lambda usage: (usage.request_cores or 0.0) - usage.busy_cores)
    ]


def describe_comparison(comparison: Comparison) -> str:
    """Count the verdicts on an earlier scan's findings, and the new findings."""
    verdicts = [outcome.verdict for outcome in comparison.outcomes]
    counts = [f"{verdicts.count(code):,} {text}" for code, text in _VERDICTS.items() if code in verdicts]
    new = f"new: {_format_ranks(comparison.new_findings)}" if comparison.new_findings else "none new"
    return f"Findings since {format_minute(comparison.since.astimezone(UTC))} UTC: {', '.join([*counts, new])}"


def list_outcomes(comparison: Comparison, names: Mapping[str, str]) -> list[tuple[str, str, str]]:
    """Return the rows for `OUTCOME_HEADERS`, in the order of the earlier scan."""
    rows = []
    for each in comparison.outcomes:
        cause = f"next to {names[each.aggressor]}" if each.aggressor else f"({CAUSES.get(each.cause, each.cause)})"
        interval = f"90 % interval {format_change(each.low)} to {format_change(each.high)}"
        change = "" if each.change is None else f"Latency {format_change(each.change)} ({interval}). "
        rows.append((_VERDICTS[each.verdict], f"{names[each.victim] or each.node} {cause}", change + each.reason))
    return rows


def format_cost(finding: Finding) -> str:
    """Format the latency that a finding costs per day."""
    cost = finding.latency_cost_s_per_day
    return (
        "-"
        if cost is None or (isinstance(finding, NoisyNeighbour) and finding.signal != "latency")
        else f"{format_duration(max(cost, 0.0))}/day"
    )


def format_share(share: float | None) -> str:
    """Format a share of requests in whole percent."""
    return "-" if share is None else "<1 %" if 0 < share < 0.005 else f"{100 * share:.0f} %"


def format_interval(finding: Finding) -> str:
    """Format the 90 % interval of a slowdown: "60 to 95 %"."""
    if finding.low is None or finding.high is None:
        return "-"
    return f"{round(100 * finding.low):,} to {round(100 * finding.high):,} %"


def format_period(since: datetime, until: datetime) -> str:
    """Format a period in UTC, with its length."""
    since = since.astimezone(UTC)
    until = until.astimezone(UTC)
    end = f"{until:%H:%M}" if since.date() == until.date() else format_minute(until)
    return f"{format_minute(since)} to {end} UTC ({format_duration((until - since).total_seconds())})"


def describe_result(findings: Findings) -> str:
    """Summarise the findings in one sentence, without claiming more than was assessed."""
    if findings.findings:
        aggressors = len({finding.aggressor for finding in findings.findings})
        victims = len({finding.victim for finding in findings.findings})
        verb = "slows" if aggressors == 1 else "slow"
        return f"{count_noun(aggressors, 'noisy neighbour')} {verb} down {count_noun(victims, 'workload')}."
    if not findings.workloads:
        return "There is no data on any workload."
    if not findings.assessed:
        return "No workload could be assessed, so it is not known whether there are noisy neighbours."
    assessed = f"among the {count_noun(findings.assessed, 'workload')} that could be assessed"
    undecided = findings.count_pairs("suspected") + findings.count_pairs("unknown")
    undecided -= sum(len(group.workloads) for group in findings.neighbours if group.reason == "low_usage")
    caveat = f", but the data cannot decide {count_noun(undecided, 'pair')}" if undecided else ""
    return f"No victim of a noisy neighbour was found {assessed}{caveat}."


def describe_coverage(findings: Findings) -> str:
    """Say which share of the services and requests was assessed, and how to raise it. Empty if that is not known."""
    if (coverage := findings.coverage) is None or not coverage.services:
        return ""
    services = f"{coverage.assessed_services:,} of {count_noun(coverage.services, 'service')}"
    share = coverage.request_share
    requests = "" if share is None else f", with {format_share(share)} of the measured requests"
    return f"Latency was assessed for {services}{requests}. {coverage.next_step}".strip()


def group_latency_metrics(findings: Findings) -> list[tuple[str, list[str]]]:
    """Return each latency metric with the workloads for which it was used, the most frequent first."""
    groups = defaultdict(list)
    for workload, metric in findings.latency_metrics.items():
        groups[metric].append(workload)
    return sorted(groups.items(), key=lambda group: -len(group[1]))


def group_not_assessed(findings: Findings) -> list[tuple[str, list[str]]]:
    """Return each explanation of why workloads were not assessed with their names, those of services first."""
    groups = defaultdict(list)
    for entry in findings.not_assessed:
        groups[entry.explanation].append(entry.workload)
    return sorted(groups.items(), key=lambda group: (is_batch(group[1][0]), -len(group[1])))


def join_names(names: list[str], limit: int, separator: str = ", ") -> str:
    """Join at most `limit` names, and count the rest."""
    rest = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return separator.join(names[:limit]) + rest


def capitalize(text: str) -> str:
    """Capitalise the first letter and leave the others as they are."""
    return text[:1].upper() + text[1:]


def _format_ranks(ranks: Sequence[int]) -> str:
    """Format ascending ranks with ranges: "1-3, 5"."""
    starts = [rank for rank in ranks if rank - 1 not in ranks]
    ends = [rank for rank in ranks if rank + 1 not in ranks]
    return ", ".join(
        str(start) if start == end else f"{start}-{end}" for start, end in zip(starts, ends, strict=True)
    )


def _two_digits(value: float) -> str:
    return f"{value:,.0f}" if value >= 9.95 else f"{value:.2g}"
