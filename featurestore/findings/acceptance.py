"""Accept a finding until a date, by the annotation ``colocation.internal/accepted: ID=DATE,...`` on its victim.

An ID stands for a `Topic`. If the aggressor is in another namespace, the ID is keyed with the UID of the namespace
``kube-system``. A scan and the service can both read that, and it outlives every workload and every store. A tenant
cannot, so it confirms no guessed name, neither by computing an ID nor by trying one in the annotation.
"""

import hmac
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from featurestore.records.finding_parts import Acceptance, AcceptedAnnotation
from featurestore.records.findings import Findings
from featurestore.records.incidents import HarmKind, Incident, IncidentCause, classify_resource
from pipeline.workload_names import WorkloadName

ANNOTATION: Final = "colocation.internal/accepted"
_SUGGESTED_PERIOD: Final = timedelta(days=30)
_ENTRY: Final = re.compile(r"([0-9a-f]{16})=(\d{4}-\d\d-\d\d)")
_MAX_ENTRIES: Final = 100


class Topic(NamedTuple):
    """The harm that one ID accepts. See `Acceptance` for the fields."""

    victim: str
    aggressor: str
    resource: str = ""


def today() -> date:
    """Return the date by which acceptances expire, whichever period is reported."""
    return datetime.now(UTC).date()


def list_incident_topics(incident: Incident) -> list[Topic]:
    """Return a topic for each victim and culprit, the largest culprit first."""
    if incident.cause is IncidentCause.OWN:
        return []
    victims = [victim.workload for victim in incident.victims]
    if not incident.culprits:
        return [Topic(victim, "", str(incident.resource or "")) for victim in victims]
    topics = []
    for culprit in incident.culprits:
        for victim in incident.victims:
            is_only_slower = victim.harm[0] in (HarmKind.LATENCY, HarmKind.WAITING)
            resource = classify_resource(incident.resource) if is_only_slower else str(incident.resource)
            topics.append(Topic(victim.workload, culprit.workload, resource))
    return topics


def list_topics(findings: Findings) -> list[Topic]:
    """Return the distinct topics of the noisy neighbours and of the incidents."""
    topics = [Topic(pair.victim, pair.aggressor) for pair in findings.findings]
    for incident in findings.incidents:
        topics += list_incident_topics(incident)
    return list(dict.fromkeys(topics))


def add_acceptances(
    findings: Findings, read_annotation: Callable[[str], str | None], cluster_uid: str, functions: Collection[str]
) -> Findings:
    """Give each topic its ID and its date.

    Args:
        findings: The findings.
        read_annotation: Returns the value on a workload, which may be empty, or None if it has no manifest.
        cluster_uid: The key. Without it, an aggressor of another namespace cannot be accepted.
        functions: The workloads whose names do not tell their namespace.
    """
    topics = list_topics(findings)
    annotations = {}
    for victim in dict.fromkeys(topic.victim for topic in topics):
        if (value := read_annotation(victim)) is not None:
            annotations[victim] = _parse_annotation(value)
    acceptances = []
    for topic in topics:
        annotation = annotations.get(topic.victim)
        if annotation is None:
            continue
        namespaces = {WorkloadName.parse(name).namespace for name in (topic.victim, topic.aggressor) if name}
        needs_key = len(namespaces) > 1 or topic.aggressor in functions
        if cluster_uid or not needs_key:
            key = cluster_uid if needs_key else ""
            digest = hmac.digest(key.encode(), "\n".join(topic).encode(), "sha256").hex()[:16]
            acceptances.append(Acceptance(digest, *topic, until=annotation.dates.get(digest)))
        elif annotation.dates:
            problem = "no aggressor of another namespace is accepted without the permission to list namespaces"
            annotations[topic.victim] = replace(annotation, problem=annotation.problem or problem)
    in_use = {victim: value for victim, value in annotations.items() if value.dates or value.problem}
    return replace(findings, acceptances=acceptances, accepted_annotations=in_use)


def index_acceptances(findings: Findings) -> dict[Topic, Acceptance]:
    """Return the acceptances by topic."""
    return {Topic(record.victim, record.aggressor, record.resource): record for record in findings.acceptances}


def list_accepted(findings: Findings) -> dict[Topic, date]:
    """Return the topics that are accepted today, with their last day."""
    acceptances = index_acceptances(findings).items()
    return {topic: record.until for topic, record in acceptances if record.until and record.until >= today()}


def list_news(findings: Findings) -> list[Topic]:
    """Return what fails ``--fail-on-new``: harm by a neighbour that is neither in the baseline nor accepted."""
    accepted = list_accepted(findings)
    topics = [topic for topic in list_topics(findings) if topic.aggressor and topic not in accepted]
    check = findings.baseline
    if check is None:
        return topics
    new_pairs = {(pair.victim, pair.aggressor) for pair in findings.findings if pair.rank in check.new_findings}
    new_pairs.update(check.new_incidents)
    return [topic for topic in topics if (topic.victim, topic.aggressor) in new_pairs]


def format_annotation(findings: Findings, acceptance: Acceptance) -> str:
    """Return the line of YAML that accepts a topic for 30 days, and keeps the victim's other current entries."""
    annotation = findings.accepted_annotations.get(acceptance.victim, AcceptedAnnotation())
    dates = {name: until for name, until in annotation.dates.items() if until >= today()}
    dates.setdefault(acceptance.id, today() + _SUGGESTED_PERIOD)
    value = ",".join(f"{name}={until}" for name, until in dates.items())
    return f'{ANNOTATION}: "{value}"'


def list_problems(findings: Findings) -> dict[str, str]:
    """Return a sentence for each victim whose annotation is not applied in full."""
    annotations = findings.accepted_annotations.items()
    return {victim: f"{ANNOTATION} on {victim}: {value.problem}." for victim, value in annotations if value.problem}


def _parse_annotation(value: str) -> AcceptedAnnotation:
    entries = [entry.strip() for entry in value.split(",") if entry.strip()]
    if len(set(entries)) > _MAX_ENTRIES:
        return AcceptedAnnotation(problem=f"it accepts nothing, because it has more than {_MAX_ENTRIES} entries")
    dates = {}
    problem = ""
    for entry in entries:
        with suppress(ValueError):
            if match := _ENTRY.fullmatch(entry):
                dates[match[1]] = date.fromisoformat(match[2])
                continue
        problem = f"{entry[:60]!a} accepts nothing; write a finding's ID and a valid date, as ID=YYYY-MM-DD"
    return AcceptedAnnotation(dates, problem)
