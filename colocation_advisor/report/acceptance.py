"""Say which findings are accepted, and how to accept the others."""

from collections.abc import Iterable, Iterator
from typing import Final

from colocation_advisor.report.blocks import Block, Item, Paragraph, Patch
from diagnosis.findings.acceptance import format_annotation, index_acceptances, list_accepted
from featurestore.records.findings import Findings, Subject
from featurestore.records.incidents import ResourceKind, SharedResource
from pipeline.formats import Names

ACCEPT_TITLE: Final = "Accept as known"
_HELP: Final = (
    "To silence a finding that you cannot fix yet, put this annotation on the victim's workload or pod template, and"
    " choose the date. Until then, the finding stays visible, but raises no alert and does not fail --fail-on-new."
    " Separate several entries with commas."
)


def outline_acceptances(findings: Findings, subjects: Iterable[Subject], names: Names) -> Iterator[Block]:
    """Yield the ID of each subject that has one, with its date or with the annotation to paste.

    A solved finding is not offered, because accepting it would silence its return.
    """
    acceptances = index_acceptances(findings)
    accepted = list_accepted(findings)
    solved = {finding.subject for finding in findings.findings if finding.is_solved}.difference(accepted)
    subjects = [subject for subject in dict.fromkeys(subjects) if subject in acceptances and subject not in solved]
    if subjects:
        yield Paragraph(_HELP, is_quiet=True)
    for subject in subjects:
        acceptance = acceptances[subject]
        text = f"{describe_subject(subject, names)}."
        if subject in accepted:
            yield Item(acceptance.id, f"{text} Accepted until {acceptance.until}.")
            continue
        if acceptance.until:
            text += f" Its acceptance expired after {acceptance.until}."
        yield Item(acceptance.id, text)
        yield Patch([format_annotation(findings, acceptance)])


def describe_subject(subject: Subject, names: Names) -> str:
    """Say what an ID accepts, without a full stop."""
    victim = names.get(subject.victim, subject.victim)
    aggressor = names.get(subject.aggressor, subject.aggressor)
    if subject.aggressor == subject.victim:
        aggressor = "its other replicas"
    if subject.kind is not ResourceKind.COMPUTE:
        cause = f"because of {aggressor}" if aggressor else "without a known culprit"
        return f"{victim} runs short of {SharedResource(subject.kind).label} {cause}"
    if aggressor:
        return f"{victim} is slowed down by {aggressor}"
    return f"{victim} is slowed down or loses pods without a known culprit on its own node"
