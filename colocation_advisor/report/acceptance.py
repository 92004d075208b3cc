"""Say which findings are accepted, and how to accept the others."""

from collections.abc import Iterable, Iterator
from typing import Final

from colocation_advisor.report.blocks import Block, Item, Paragraph, Patch
from colocation_advisor.report.wording import Names
from featurestore.findings.acceptance import Topic, format_annotation, index_acceptances, list_accepted
from featurestore.records.findings import Findings
from featurestore.records.incidents import SharedResource

ACCEPT_TITLE: Final = "Accept as known"
_HELP: Final = (
    "An accepted finding stays visible, but raises no alert and does not fail --fail-on-new. Put its annotation on"
    " the victim's workload or pod template, with a date of your choice. Separate several entries with commas."
)


def outline_acceptances(findings: Findings, topics: Iterable[Topic], names: Names) -> Iterator[Block]:
    """Yield the ID of each topic that has one, with its date or with the annotation to paste."""
    acceptances = index_acceptances(findings)
    accepted = list_accepted(findings)
    topics = [topic for topic in dict.fromkeys(topics) if topic in acceptances]
    if topics:
        yield Paragraph(_HELP, is_quiet=True)
    for topic in topics:
        acceptance = acceptances[topic]
        text = f"{describe_topic(topic, names)}."
        if topic in accepted:
            yield Item(acceptance.id, f"{text} Accepted until {acceptance.until}.")
            continue
        if acceptance.until:
            text += f" Its acceptance expired after {acceptance.until}."
        yield Item(acceptance.id, text)
        yield Patch([format_annotation(findings, acceptance)])


def describe_topic(topic: Topic, names: Names) -> str:
    """Say what an ID accepts, without a full stop."""
    victim = names.get(topic.victim, topic.victim)
    aggressor = names.get(topic.aggressor, topic.aggressor)
    if topic.resource:
        cause = f"because of {aggressor}" if aggressor else "without a known culprit"
        return f"{victim} runs short of {SharedResource(topic.resource).label} {cause}"
    if aggressor:
        return f"{victim} is slowed down by {aggressor}"
    return f"{victim} loses pods without a known culprit"
