"""Phrases and number formats that the terminal summary and the HTML report share."""

from collections import defaultdict
from datetime import UTC, datetime
from typing import Final

from featurestore.findings.ranking import Finding, Findings, format_change
from pipeline.timestamp_format import format_minute

CAUSES: Final = {
    "cpu_limit": "its own CPU limit",
    "own_load": "its own load",
    "shared_backend": "a shared backend",
    "shared_cause": "a cause shared with",
}

COLUMN_HELP: Final = (
    "Slowdown is the victim's extra latency next to one busy pod of the aggressor. Affected is the share of its"
    " requests that ran next to the busy aggressor. Time lost adds up the extra latency of all its requests."
)


def count_noun(count: int, noun: str) -> str:
    """Format a count with its noun: "1 node", "1,200 nodes"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_duration(seconds: float) -> str:
    """Format a duration in one unit: "850 ms", "42 s", "20 min", "2.1 h", "7 d"."""
    for unit, length, limit in (("ms", 0.001, 1), ("s", 1, 100), ("min", 60, 6000), ("h", 3600, 172_800)):
        if seconds < limit:
            return f"{_two_digits(seconds / length)} {unit}"
    return f"{_two_digits(seconds / 86_400)} d"


def format_other_slowdown(finding: Finding) -> str:
    """Format a slowdown that no neighbour causes. A workload's own causes are measured in its worst periods."""
    return format_change(finding.slowdown) if finding.related else f"up to {format_change(finding.slowdown)}"


def format_cost(finding: Finding) -> str:
    """Format the latency that a finding costs per day."""
    cost = finding.latency_cost_s_per_day
    return "-" if cost is None or finding.signal != "latency" else f"{format_duration(max(cost, 0.0))}/day"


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
    since, until = since.astimezone(UTC), until.astimezone(UTC)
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
    caveat = f", but the data cannot decide {count_noun(undecided, 'pair')}" if undecided else ""
    return f"No victim of a noisy neighbour was found {assessed}{caveat}."


def group_not_assessed(findings: Findings) -> list[tuple[str, list[str]]]:
    """Return each explanation of why workloads were not assessed with their names, the most frequent first."""
    groups = defaultdict(list)
    for entry in findings.not_assessed:
        groups[entry.explanation].append(entry.workload)
    return sorted(groups.items(), key=lambda group: -len(group[1]))


def join_names(names: list[str], limit: int) -> str:
    """Join at most `limit` names, and count the rest."""
    rest = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + rest


def capitalize(text: str) -> str:
    """Capitalise the first letter and leave the others as they are."""
    return text[:1].upper() + text[1:]


def _two_digits(value: float) -> str:
    return f"{value:,.0f}" if value >= 9.95 else f"{value:.2g}"
