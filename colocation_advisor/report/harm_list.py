"""The one list of who harmed whom in the period, and the words for each entry."""

from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from colocation_advisor.report import wording
from featurestore.findings.acceptance import Topic, list_accepted
from featurestore.records.finding_parts import Cause, FixVerdict, Harm
from featurestore.records.findings import Findings, FindingState, NoisyNeighbour, Subject, TrackedFinding
from featurestore.records.incidents import IncidentCause, classify_resource
from pipeline.formats import format_duration, format_duration_change, format_minute, format_share, format_two_digits


class HarmEntry(NamedTuple):
    """A row of the list. `harm` and `last_seen` are phrases."""

    aggressor: str
    resource: str
    victim: str
    harm: str
    last_seen: str


def list_harms(findings: Findings) -> list[HarmEntry]:
    """Return the harm in the period, the worst first, followed by the open findings whose loss is unknown."""
    pairs = {finding.subject: finding for finding in findings.findings}
    states = {record.subject: record.state for record in findings.tracked}
    for outcome in findings.baseline.outcomes if findings.baseline else ():
        if outcome.verdict is FixVerdict.FIXED:
            states[Subject(outcome.cause, outcome.victim, outcome.aggressor)] = FindingState.FIXED
    entries = []
    for harm in findings.harms:
        subject = Subject(Cause.NEIGHBOUR, harm.victim, harm.aggressor)
        pair = pairs.pop(subject, None)
        text = describe_pair(pair) if pair else describe_harm(harm)
        last_seen = format_last_seen(harm.last_seen, findings.until)
        if states.get(subject) in (FindingState.FIXED, FindingState.APART):
            last_seen = f"now {states[subject]}"
        entries.append(HarmEntry(harm.aggressor, harm.resource, harm.victim, text, last_seen))
    for subject, pair in pairs.items():
        if states.get(subject, FindingState.ACTIVE).is_open:
            entries.append(HarmEntry(pair.aggressor, pair.resource, pair.victim, describe_pair(pair), "unknown"))
    accepted = list_accepted(findings)
    failing = {(harm.victim, harm.aggressor) for harm in findings.harms if harm.errors or harm.restarts}
    for position, entry in enumerate(entries):
        pair_names = (entry.victim, entry.aggressor)
        resource = entry.resource if pair_names in failing else classify_resource(entry.resource)
        if until := accepted.get(Topic(*pair_names, resource)):
            entries[position] = entry._replace(harm=f"{entry.harm}; accepted until {until}")
    return entries


def describe_result(findings: Findings) -> str:
    """Summarise the findings in one sentence, without claiming more than was assessed."""
    entries = list_harms(findings)
    if entries:
        aggressors = wording.count_noun(len({entry.aggressor for entry in entries}), "noisy neighbour")
        victims = wording.count_noun(len({entry.victim for entry in entries}), "workload")
        if not findings.harms:
            return f"{aggressors} can slow down {victims}, but the loss in this period is unknown."
        return f"{aggressors} harmed {victims} in {format_duration(86_400 * findings.days)}."
    if count := sum(incident.cause is not IncidentCause.OWN for incident in findings.incidents):
        return f"{wording.count_noun(count, 'incident')} occurred, but no neighbour can be named as the culprit."
    if findings.findings:
        return "No known noisy neighbour did harm in this period."
    return wording.describe_empty_result(findings)


def describe_pair(finding: NoisyNeighbour) -> str:
    """Say what a noisy neighbour did in the period or, if that is not known, what it can do."""
    if finding.harm is None or finding.is_tail_only:
        return wording.format_harm(finding)
    return describe_harm(finding.harm)


def describe_harm(harm: Harm) -> str:
    """Say what a victim lost: "killed 3 times", "8 → 28 ms for 13 % of requests (25 % of its latency)"."""
    parts = []
    for verb, count in (("killed", harm.kills), ("evicted", harm.evictions), ("restarted", harm.restarts)):
        if count:
            parts.append(f"{verb} once" if count < 1.5 else f"{verb} {count:,.0f} times")
    if harm.errors:
        parts.append(wording.count_noun(max(round(harm.errors), 1), "error"))
    if harm.latency_s and harm.usual_latency_s:
        change = format_duration_change(harm.usual_latency_s, harm.latency_s)
        share = format_share(harm.latency_share)
        if harm.request_share is not None:  # An incident does not count the victim's other requests.
            change += f" for {format_share(harm.request_share)} of requests ({share} of its latency)"
        parts.append(change)
    elif harm.wait:
        change = " → ".join(format_two_digits(round(100 * share, 1)) for share in (harm.usual_wait or 0.0, harm.wait))
        parts.append(f"waits {change} % of the time")
    elif harm.request_s:
        parts.append(f"lost {wording.format_lost(harm.request_s)} of request time")
    elif harm.wait_s:
        parts.append(f"waited for {wording.format_lost(harm.wait_s)}")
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


def describe_state(record: TrackedFinding) -> str:
    """Say what is true of a finding now, with the receipt of its fix."""
    text = record.state.replace("_", " ").capitalize()
    if record.since:
        text += f" since {format_minute(record.since.astimezone(UTC))} UTC"
    if record.receipt:
        return f"{text}. {record.receipt.description}"
    if record.state is FindingState.NOT_MEASURED:
        return f"{text}. Its metrics are missing, or it has no quiet time or replica to compare with."
    return f"{text}."
