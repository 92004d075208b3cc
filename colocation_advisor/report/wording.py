"""Phrases and number formats that the terminal summary and the HTML and Markdown reports share."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Final

from diagnosis.findings.short_names import omit_kinds
from diagnosis.problems.titles import format_share_change
from featurestore.records.baseline import BaselineCheck
from featurestore.records.causes import CAUSES
from featurestore.records.finding_parts import LostTime
from featurestore.records.findings import (
    Coverage,
    Dependency,
    Finding,
    Findings,
    NodeFinding,
    NoisyNeighbour,
    OtherCause,
    SlowReplica,
)
from featurestore.records.hourly_loss import HOUR
from featurestore.records.verdicts import Reason, Signal, Verdict
from pipeline.formats import (
    Names,
    count_noun,
    format_duration,
    format_lost,
    format_minute,
    format_share,
    format_two_digits,
    join_names,
    join_workloads,
)
from pipeline.monitoring.inventory import TRUST_OPTION, TRUST_SETTING
from pipeline.objects.workloads import is_batch
from pipeline.times import format_period
from pipeline.workload_names import NAME_IN_TEXT, replace_names

CROWDING_HELP: Final = "Crowding is the combined load of many pods, of which none is to blame alone."
HARM_HELP: Final = (
    'A harm of "8 → 28 ms for 12 min" means that the affected requests took 28 ms on average instead of 8 ms, for'
    " 12 minutes in all. The total delay adds up the extra time of all requests, also in milder minutes."
)
SLOW_REQUESTS_HELP: Final = "Slow means above a fixed latency, which a few percent of requests usually exceed."

OUTCOMES: Final = {
    "still_there": "not fixed",
    "partly_fixed": "partly fixed",
    "fixed": "fixed",
    "too_early": "too early to tell",
}

#: A victim is named if its loss is unknown for more than this share of the period.
_NOTABLE_GAP_SHARE: Final = 0.1


def build_shortener(texts: Iterable[str]) -> Callable[[str], str]:
    """Return a function that gives the workloads in some sentences their short names, where those are distinct."""
    names = omit_kinds({name for text in texts for name in NAME_IN_TEXT.findall(text)})
    return partial(shorten_text, names=names)


def shorten_text(text: str, names: Names) -> str:
    """Give the workloads in a sentence their short names."""
    return replace_names(text, lambda name: names.get(name, name))


def choose_time_unit(largest_s: float) -> tuple[str, float]:
    """Return one unit for all times of a chart, and its length in seconds."""
    unit = format_lost(largest_s).split()[-1]
    return unit, {"ms": 0.001, "s": 1.0, "min": 60.0, "h": 3600.0}[unit]


def format_slow_requests(finding: NoisyNeighbour) -> str:
    """Format the share of slow requests at quiet times and next to the busy aggressor: "2.1 → 14 %"."""
    if finding.slow_request_shares is None or finding.is_solved:  # The shares can include the time after a fix.
        return "-"
    return format_share_change(*finding.slow_request_shares)


def describe_other_cause(finding: OtherCause, names: Names) -> str:
    """Say where and when a cause other than a neighbour was seen."""
    if not isinstance(finding, NodeFinding):
        return names[finding.victim]
    if isinstance(finding, SlowReplica):
        place = f"{names[finding.victim]} on {finding.node}"
    else:
        place = f"{finding.node}, {_describe_periods(finding.periods)}"
    if finding.detail:
        place += f"; {shorten_text(finding.detail, names)}"
    return place


def _describe_periods(periods: Sequence[tuple[datetime, datetime]]) -> str:
    lengths_s = [(end - start).total_seconds() for start, end in periods]
    start, end = periods[lengths_s.index(max(lengths_s))]
    longest = format_period(start, end)
    if len(periods) == 1:
        return longest
    total = format_duration(sum(lengths_s))
    return f"{total} in {len(periods)} periods, longest {longest}"


def describe_comparison(comparison: BaselineCheck) -> str:
    """Count the verdicts on an earlier scan's findings, and the new findings."""
    counts = Counter[str](outcome.verdict for outcome in comparison.outcomes)
    parts = [f"{counts[code]:,} {text}" for code, text in OUTCOMES.items() if code in counts]
    new = len(comparison.new_findings) or "none"
    parts.append(f"{new} new")
    start = format_minute(comparison.since.astimezone(UTC))
    return f"Findings since {start} UTC: {', '.join(parts)}"


def format_cost(finding: Finding) -> str:
    """Format the latency that a finding cost in the period or, if it cost none, the waiting."""
    if finding.harm.wait_s and not finding.request_s:
        return format_waiting(finding.harm.wait_s)
    if isinstance(finding, NoisyNeighbour) and finding.signal != Signal.LATENCY and not finding.request_s:
        return format_waiting(finding.wait_s)
    return "-" if finding.request_s is None else format_lost(finding.request_s)


def format_waiting(seconds: float | None) -> str:
    """Format the time for which pods waited: "2.1 h waiting"."""
    return f"{format_lost(seconds)} waiting" if seconds else "-"


def describe_accounts(findings: Findings) -> str:
    """Say how much time the cluster lost in the period, or return "" if no cost is known."""
    costs = []
    explanation = ""
    for measure, account in (
        ("delay summed over all requests", findings.lost_time),
        ("waiting summed over all pods", findings.waiting),
    ):
        if account and account.cluster.total_s_per_day:
            costs.append(_describe_lost_time(account.cluster, measure, findings.days))
            if account.cluster.crowding_s_per_day:
                explanation = f" {CROWDING_HELP}"
    if not costs:
        return ""
    return f"In this period, sharing nodes cost {', and '.join(costs)}.{explanation}"


def describe_background(findings: Findings, names: Names, *, is_brief: bool = False) -> str:
    """Name the three largest contributors to the harm that is too small for a problem, or return "".

    The brief form has no costs, because a sum over all requests cannot be compared with the figures of a problem.
    """
    background = [each for each in findings.background if not (each.is_withdrawn or _repeats_delay(each))]
    has_latency = any(finding.request_s for finding in background)
    costs = defaultdict[str, float](float)
    for finding in background:
        contributor = finding.subject.aggressor
        label = names[contributor] if contributor else CAUSES[finding.cause].name
        costs[label] += (finding.request_s if has_latency else finding.harm.wait_s) or 0.0
    largest = sorted(filter(costs.get, costs), key=lambda label: -costs[label])[:3]
    if not largest:
        return ""
    if is_brief:
        measure = "delay" if has_latency else "waiting"
        return f"Background, too brief or too small to list: some {measure} from {', '.join(largest)}."
    measure = "delay over all requests" if has_latency else "waiting over all pods"
    parts = ", ".join(f"{label} ({format_lost(costs[label])})" for label in largest)
    total = format_lost(sum(costs.values()))
    return f"Background, too brief or too small a share of a victim's time: {total} of {measure}, most from {parts}."


def _repeats_delay(finding: Finding) -> bool:
    """Return whether inherited delay is counted at its origin, or at a caller that is nearer to it."""
    return isinstance(finding, Dependency) and (bool(finding.linked_id) or len(finding.path) > 2)


def describe_throttled_waiting(findings: Findings, names: Names) -> str:
    """Name the workloads that may wait longer for their own CPU limit than for other pods, or return ""."""
    waiting = findings.waiting
    if waiting is None:
        return ""
    throttled = {}
    for victim, lost in waiting.victims.items():
        seconds = lost.excluded.get("cpu_limit", 0.0)
        if seconds > lost.total_s_per_day:
            throttled[victim] = seconds
    if not throttled:
        return ""
    worst = sorted(throttled, key=lambda victim: -throttled[victim])
    total = format_lost(sum(throttled.values()) * findings.days)
    return f"In total, their own CPU limits paused the pods of {join_workloads(worst, names, 2)} for up to {total}."


def _describe_lost_time(lost: LostTime, measure: str, days: float) -> str:
    """Give a total, which must not be zero, and its parts: "2 h of waiting (75 % named neighbours, ...)"."""
    parts = {
        "named neighbours": sum(lost.aggressors.values()),
        "crowding": lost.crowding_s_per_day,
    }
    shares = [f"{format_share(part / lost.total_s_per_day)} {cause}" for cause, part in parts.items() if part]
    return f"{format_lost(lost.total_s_per_day * days)} of {measure} ({', '.join(shares)})"


def format_interval(finding: NoisyNeighbour) -> str:
    """Format the 90 % interval of a slowdown: "60 to 95 %"."""
    if finding.reason == Reason.SHARE_OF_WAIT:
        return "not tested"
    if finding.low is None or finding.high is None:
        return "-"
    if finding.added_wait and finding.slowdown:
        stretch = finding.added_wait / finding.slowdown
        return f"{format_two_digits(stretch * finding.low)} to {format_two_digits(stretch * finding.high)} s"
    low = round(100 * finding.low)
    high = round(100 * finding.high)
    return f"{low:,} to {high:,} %"


def describe_empty_result(findings: Findings) -> str:
    """Say what it means that no noisy neighbour was found."""
    if not findings.workloads:
        return "There is no data on any workload."
    if not findings.assessed:
        return "No workload could be checked, so it is not known whether there are noisy neighbours."
    assessed = f"among the {count_noun(findings.assessed, 'workload')} that could be checked"
    undecided = findings.count_pairs(Verdict.SUSPECTED) + findings.count_pairs(Verdict.UNKNOWN)
    undecided -= sum(len(group.workloads) for group in findings.neighbours if group.reason == Reason.LOW_USAGE)
    caveat = f", but the data cannot decide {count_noun(undecided, 'pair')}" if undecided else ""
    return f"No victim of a noisy neighbour was found {assessed}{caveat}."


def describe_blind_spots(findings: Findings) -> str:
    """Say what the series in Prometheus cannot show and how to change that, or return ""."""
    if findings.inventory is None:
        return ""
    is_scan = findings.coverage is not None
    return findings.inventory.describe(TRUST_OPTION if is_scan else TRUST_SETTING)


def list_limitations(findings: Findings) -> list[str]:
    """Return the inventory and the notes as sentences, for an output that has no outline."""
    remarks = findings.inventory.remarks if findings.inventory else []
    return list(filter(None, [describe_blind_spots(findings), *remarks, *findings.notes]))


def describe_scope(findings: Findings) -> str:
    """Say how many workloads were assessed, and in which period."""
    workloads = count_noun(findings.workloads, "workload")
    text = f"Checked {findings.assessed:,} of {workloads} for slowdowns"
    coverage = findings.coverage
    if coverage and coverage.services and findings.assessed == coverage.assessed_services:  # The next line has it.
        text = f"Read {workloads}"
    elif coverage and findings.assessed > coverage.assessed_services:
        text = f"Checked {findings.assessed:,} of {workloads} for latency or waiting"
    if findings.since and findings.until:
        text += f", {format_period(findings.since, findings.until)}"
    if findings.gaps:
        text += f". There is a gap in the data: {_describe_periods(findings.gaps)}"
    if not findings.assessed and any(entry.reason == "too_little_history" for entry in findings.not_assessed):
        text += ". The history is too short"
    return f"{text}."


def describe_unchecked(findings: Findings, names: Names) -> Iterator[str]:
    """Yield a sentence for each reason why workloads could not be checked."""
    by_reason = defaultdict(list)
    for entry in findings.not_assessed:
        by_reason[entry.explanation].append(entry.workload)
    for reason, workloads in by_reason.items():
        explanation = reason.replace("it ", "each ", 1) if len(workloads) > 1 and reason.startswith("it ") else reason
        yield f"Not checked for slowdowns: {join_workloads(workloads, names, 3)} ({explanation})."


def describe_partial_loss(findings: Findings, names: Names) -> str:
    """Name the victims whose loss is unknown for a part of the time in which the cluster has data, or return ""."""
    gap_hours = sum((end - start) / HOUR for start, end in findings.gaps)
    hours_with_data = 24 * findings.days - gap_hours
    victims = {}
    for finding in findings.findings:
        if finding.measured_hours is None or is_batch(finding.victim):
            continue
        missing_hours = int(hours_with_data - finding.measured_hours)
        if missing_hours > _NOTABLE_GAP_SHARE * hours_with_data:
            victims[finding.victim] = f"{names[finding.victim]} ({format_duration(3600 * missing_hours)})"
    if not victims:
        return ""
    return f"Harm was not measured for a part of the period: {join_names(list(victims.values()), 1)}."


def describe_coverage(coverage: Coverage) -> str:
    """Say which share of the services and requests was assessed, and how to raise it."""
    services = count_noun(coverage.services, "service")
    text = f"Latency was checked for {coverage.assessed_services:,} of {services}"
    if coverage.request_share is not None:
        text += f", which serve {format_share(coverage.request_share)} of the requests that have a metric"
    return f"{text}. {coverage.next_step}".strip()
