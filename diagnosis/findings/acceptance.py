"""Accept a finding until a date, by the annotation ``colocation.internal/accepted: ID=DATE,...`` on its victim.

The ID is the finding's. If the aggressor is in another namespace, it is keyed with the UID of the namespace
``kube-system``. A scan and the service can both read that, and it outlives every workload and every store. A tenant
cannot, so it confirms no guessed name, neither by computing an ID nor by trying one in the annotation.

Accepting a slowdown does not accept the kills or errors to which it may later lead, so those need a second ID.
Incidents without a culprit are accepted like a finding that has no aggressor.
"""

import hmac
import re
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from featurestore.records.causes import CAUSES, Cause
from featurestore.records.finding_parts import Acceptance, AcceptedAnnotation
from featurestore.records.findings import Dependency, Finding, Findings, Subject
from featurestore.records.incidents import classify_resource
from pipeline.workload_names import WorkloadName

ANNOTATION: Final = "colocation.internal/accepted"
_SUGGESTED_PERIOD: Final = timedelta(days=30)
_ENTRY: Final = re.compile(r"([0-9a-f]{16})=(\d{4}-\d\d-\d\d)")
_MAX_ENTRIES: Final = 100


class Acceptances(NamedTuple):
    """`Findings.acceptances` and `Findings.accepted_annotations`."""

    records: list[Acceptance]
    annotations: dict[str, AcceptedAnnotation]


def today() -> date:
    """Return the date by which acceptances expire, whichever period is reported."""
    return datetime.now(UTC).date()


def identify_acceptance(finding: Finding) -> Subject:
    """Return what accepts a finding's harm: its victim, the culprit at the origin, and the kind of resource."""
    culprit = finding.culprit if isinstance(finding, Dependency) else finding.subject.aggressor
    return Subject(Cause.NEIGHBOUR, finding.victim, culprit, kind=classify_resource(finding.resource))


def list_acceptable(findings: Findings) -> list[Subject]:
    """Return the noisy neighbours, followed by the harm without a culprit that can alert."""
    subjects = [pair.subject for pair in findings.findings]
    alerting = [each for each in findings.other_causes if CAUSES[each.root_cause].alerts]
    subjects += [identify_acceptance(each) for each in alerting if each.incidents or not each.is_background]
    return list(dict.fromkeys(subjects))


def read_acceptances(
    findings: Findings,
    read_annotation: Callable[[str], str | None],
    cluster_uid: str,
    functions: Collection[str],
    earlier: Findings | None = None,
) -> Acceptances:
    """Give each subject its ID and its date.

    Args:
        findings: The findings.
        read_annotation: Returns the value on a workload, which may be empty, or None if it has no manifest.
        cluster_uid: The key. Without it, an aggressor of another namespace cannot be accepted.
        functions: The workloads whose names do not tell their namespace.
        earlier: The last result. An ID that was accepted then stays valid for the same harm.
    """
    subjects = list_acceptable(findings)
    disruptive = _list_disruptive(findings)
    in_use = _list_ids_in_use(findings, earlier or Findings())
    known_ids = defaultdict[str, set[str]](set)
    annotations = {}
    for victim in dict.fromkeys(subject.victim for subject in subjects):
        if (value := read_annotation(victim)) is not None:
            annotations[victim] = _parse_annotation(value)
    acceptances = []
    for subject in subjects:
        annotation = annotations.get(subject.victim)
        if annotation is None:
            continue
        namespaces = {WorkloadName.parse(name).namespace for name in (subject.victim, subject.aggressor) if name}
        needs_key = len(namespaces) > 1 or subject.aggressor in functions
        if cluster_uid or not needs_key:
            key = cluster_uid if needs_key else ""
            ids = [_sign(key, subject.id) if key else subject.id, _sign(key, f"{subject.id} with disruptions")]
            known_ids[subject.victim].update(ids)
            outdated = ids.pop(0) if subject in disruptive else ""
            if in_use.get(subject) in annotation.dates.keys() - {outdated, *ids}:
                ids.insert(0, in_use[subject])
            until = max((annotation.dates[each] for each in ids if each in annotation.dates), default=None)
            acceptances.append(Acceptance(ids[0], subject.victim, subject.aggressor, subject.kind, until))
            if until is None and annotation.dates.get(outdated, date.min) >= today():
                problem = f"{outdated} accepts only a slowdown, but pods or requests have failed; copy the new ID"
                annotations[subject.victim] = replace(annotation, problem=annotation.problem or problem)
        elif annotation.dates:
            problem = "no culprit of another namespace is accepted without the permission to list namespaces"
            annotations[subject.victim] = replace(annotation, problem=annotation.problem or problem)
    for record in acceptances:
        known_ids[record.victim].add(record.id)
    for victim, annotation in annotations.items():
        unknown = [
            name for name, until in annotation.dates.items() if name not in known_ids[victim] and until >= today()
        ]
        if unknown and not annotation.problem:
            problem = (
                f"{unknown[0]} is the ID of none of its present findings; copy the ID again, or remove the entry"
            )
            annotations[victim] = replace(annotation, problem=problem)
    annotations = {victim: value for victim, value in annotations.items() if value.dates or value.problem}
    return Acceptances(acceptances, annotations)


def _list_ids_in_use(findings: Findings, earlier: Findings) -> dict[Subject, str]:
    records = keep_acceptances(findings, earlier).records
    return {_identify(record): record.id for record in records if record.until}


def keep_acceptances(findings: Findings, previous: Findings) -> Acceptances:
    """Keep the earlier acceptances while the annotations cannot be read, unless the harm has become disruptive."""
    escalated = _list_disruptive(findings) - _list_disruptive(previous)
    subjects = set(list_acceptable(findings)) - escalated
    acceptances = [record for subject, record in index_acceptances(previous).items() if subject in subjects]
    return Acceptances(acceptances, previous.accepted_annotations)


def _list_disruptive(findings: Findings) -> set[Subject]:
    alerting = [each for each in findings.all_causes if CAUSES[each.root_cause].alerts]
    return {identify_acceptance(finding) for finding in alerting if finding.disruptions}


def _sign(key: str, text: str) -> str:
    return hmac.digest(key.encode(), text.encode(), "sha256").hex()[:16]


def index_acceptances(findings: Findings) -> dict[Subject, Acceptance]:
    """Return the acceptances by subject."""
    return {_identify(record): record for record in findings.acceptances}


def _identify(record: Acceptance) -> Subject:
    return Subject(Cause.NEIGHBOUR, record.victim, record.aggressor, kind=record.kind)


def list_accepted(findings: Findings) -> dict[Subject, date]:
    """Return the subjects that are accepted today, with their last day."""
    acceptances = index_acceptances(findings).items()
    return {subject: record.until for subject, record in acceptances if record.until and record.until >= today()}


def list_news(findings: Findings) -> list[Subject]:
    """Return what fails ``--fail-on-new``: the noisy neighbours that are not in the baseline, accepted or solved."""
    accepted = list_accepted(findings)
    felt = [pair for pair in findings.findings if not pair.is_background]
    pairs = [pair for pair in felt if pair.subject not in accepted and not pair.is_solved]
    check = findings.baseline
    return [pair.subject for pair in pairs if check is None or pair.rank in check.new_findings]


def format_annotation(findings: Findings, acceptance: Acceptance) -> str:
    """Return the line of YAML that accepts a subject for 30 days, and keeps the victim's other current entries."""
    annotation = findings.accepted_annotations.get(acceptance.victim, AcceptedAnnotation())
    dates = {name: until for name, until in annotation.dates.items() if until >= today()}
    dates.setdefault(acceptance.id, today() + _SUGGESTED_PERIOD)
    value = ",".join(f"{name}={until}" for name, until in dates.items())
    return f'{ANNOTATION}: "{value}"'


def list_annotation_errors(findings: Findings) -> dict[str, str]:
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
