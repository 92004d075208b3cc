"""The words for a finding: its harm, its time and its state."""

from collections.abc import Mapping
from datetime import UTC, date, datetime, timedelta

from colocation_advisor.report import wording
from featurestore.records.finding_parts import Harm
from featurestore.records.findings import Finding, Findings, FindingState, NoisyNeighbour, Subject
from featurestore.records.incidents import IncidentCause
from featurestore.records.verdicts import Reason
from pipeline.formats import format_duration, format_duration_change, format_minute, format_share, format_two_digits


def describe_when(finding: Finding, until: datetime | None) -> str:
    """Say when a finding last did harm in the period or, if something has changed since then, its state."""
    if finding.state.is_proven or finding.state is FindingState.CHANGED:
        return f"now {finding.state}"
    return format_last_seen(finding.harm.last_seen, until) if finding.harm.has_loss else "unknown"


def describe_with_acceptance(finding: NoisyNeighbour, accepted: Mapping[Subject, date]) -> str:
    """Apply `describe_pair`, and say until when the finding is accepted."""
    until = accepted.get(finding.subject)
    return f"{describe_pair(finding)}; accepted until {until}" if until else describe_pair(finding)


def describe_result(findings: Findings) -> str:
    """Summarise the findings in one sentence, without claiming more than was assessed."""
    entries = findings.current
    if entries:
        aggressors = wording.count_noun(len({entry.aggressor for entry in entries}), "noisy neighbour")
        victims = wording.count_noun(len({entry.victim for entry in entries}), "workload")
        if not any(entry.harm.has_loss for entry in entries):
            return f"{aggressors} can harm {victims}, but the loss in this period is unknown."
        return f"{aggressors} harmed {victims} in {format_duration(86_400 * findings.days)}."
    if count := sum(incident.cause is not IncidentCause.OWN for incident in findings.incidents):
        return f"{wording.count_noun(count, 'incident')} occurred, but no neighbour can be named as the culprit."
    if findings.findings:
        return "No known noisy neighbour did harm in this period."
    if findings.workload and findings.incidents and not findings.assessed:
        latest = max(findings.incidents, key=lambda incident: incident.last_seen)
        return f"No neighbour is known to have harmed {findings.workload}. {latest.reason}"
    return wording.describe_empty_result(findings)


def describe_pair(finding: NoisyNeighbour) -> str:
    """Say what a noisy neighbour did in the period or, if that is not known, what it can do."""
    if finding.slowdown is None and not finding.harm.has_loss:
        return "no incident in this period"
    basis = "; rests on load" if finding.reason == Reason.HEAVY_LOAD else ""
    if not finding.harm.has_loss or finding.is_tail_only:
        return wording.format_harm(finding) + basis
    return describe_harm(finding.harm) + basis


def describe_harm(harm: Harm) -> str:
    """Say what a victim lost: "killed 3 times", "8 → 28 ms for 13 % of requests (25 % of its latency)"."""
    parts = []
    counts = {
        "killed": harm.kills,
        "evicted": harm.evictions,
        "lost with its node": harm.node_losses,
        "restarted": harm.restarts,
    }
    for verb, count in counts.items():
        if count:
            parts.append(f"{verb} once" if count < 1.5 else f"{verb} {count:,.0f} times")
    if harm.errors:
        parts.append(wording.count_noun(max(round(harm.errors), 1), "error"))
    if harm.latency_s and harm.usual_latency_s:
        change = format_duration_change(harm.usual_latency_s, harm.latency_s)
        share = format_share(harm.latency_share)
        if harm.request_share is not None:
            change += f" for {format_share(harm.request_share)} of requests ({share} of its latency)"
        parts.append(change)
    elif harm.slowdown and harm.request_share:  # A team sees only ratios for a victim of another namespace.
        parts.append(f"{format_share(harm.slowdown)} slower for {format_share(harm.request_share)} of requests")
    elif harm.wait:
        change = " → ".join(format_two_digits(round(100 * share, 1)) for share in (harm.usual_wait or 0.0, harm.wait))
        parts.append(f"waits {change} % of the time")
    elif harm.request_s:
        parts.append(f"lost {wording.format_lost(harm.request_s)} of request time")
    elif harm.wait_s:
        parts.append(f"waited for {wording.format_lost(harm.wait_s)}")
    elif harm.slowdown:
        parts.append(f"{format_share(harm.slowdown)} slower")
    return ", ".join(parts) or "disrupted"


def format_last_seen(at: datetime | None, until: datetime | None) -> str:
    """Format a time in UTC as briefly as the end of the period allows: "14:05", "Tue 14:05", "Mar 03"."""
    if at is None or until is None:
        return "-"
    if at.astimezone(UTC).date() == until.astimezone(UTC).date():
        return f"{at.astimezone(UTC):%H:%M}"
    if until - at < timedelta(days=6):
        return f"{at.astimezone(UTC):%a %H:%M}"
    return f"{at.astimezone(UTC):%b %d}"


def describe_state(finding: Finding) -> str:
    """Say what is true of a finding now, with the receipt of its fix."""
    text = finding.state.label.capitalize()
    if finding.since:
        text += f" since {format_minute(finding.since.astimezone(UTC))} UTC"
    if finding.receipt:
        return f"{text}. {finding.receipt.description}"
    if finding.state is FindingState.CHANGED and finding.change:
        return f"{text}. {finding.change.description}"
    if finding.obstacle:
        return f"{text}. {finding.obstacle}"
    if finding.state is FindingState.NOT_MEASURED:
        return f"{text}. Its metrics are missing, or it has no quiet time or replica to compare with."
    return f"{text}."
