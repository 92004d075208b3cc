"""The blocks that an outline consists of. They hold plain text, which each renderer escapes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Self

from featurestore.records.actions import Action
from featurestore.records.findings import Finding, NoisyNeighbour
from featurestore.records.incidents import Incident
from featurestore.records.problems import Problem

#: Introduces `ProblemCard.fallback`.
FALLBACK_LABEL: Final = "Fallback"
#: The cells that say nothing unless another cell of their column differs.
_EMPTY_CELLS: Final = frozenset({"", "-", "Not predicted", "Not known"})


@dataclass(frozen=True)
class Paragraph:
    """Running text. It is quiet if it only helps to read the rest."""

    text: str
    is_quiet: bool = False


@dataclass(frozen=True)
class Item:
    """An entry of a list, with an optional label."""

    label: str
    text: str


@dataclass(frozen=True)
class RiskItem(Item):
    """What can go wrong after an action. A page highlights it."""


@dataclass(frozen=True)
class IncidentStory(Item):
    """The time and the story of an incident. It has the record and the short names, so that a page can draw it."""

    incident: Incident
    names: Mapping[str, str]


@dataclass(frozen=True)
class Command:
    """A shell command. It is never wrapped, so that it can be copied."""

    text: str
    is_undo: bool = False


@dataclass(frozen=True)
class Patch:
    """The lines of a YAML document or, on a page, of a script."""

    lines: Sequence[str]


@dataclass(frozen=True)
class Table:
    """A table of text.

    Attributes:
        label: What it shows, for a screen reader.
        headers: The columns. Those that start with "#" are numeric.
        rows: The rows to show.
        total: The number of rows, including those that were left out.
        is_collapsed: Whether a page shows only the label until the reader opens it.
    """

    label: str
    headers: Sequence[str]
    rows: Sequence[Sequence[str]]
    total: int
    is_collapsed: bool = False

    @property
    def omission(self) -> str:
        """A sentence on the rows that were left out, or ""."""
        omitted = self.total - len(self.rows)
        return f"... and {omitted:,} more; use --limit or -o json to see them." if omitted else ""

    def drop_empty_columns(self) -> Self:
        """Return the table without the columns in which every row has zero or no value."""
        shown = list_filled_columns(self.headers, self.rows)
        headers = [self.headers[column] for column in shown]
        return replace(self, headers=headers, rows=[[row[column] for column in shown] for row in self.rows])


def list_filled_columns(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> list[int]:
    """Return the positions of the columns in which some row has a value. In a numeric column, zero is none."""
    filled = []
    for position, header in enumerate(headers):
        empty = _EMPTY_CELLS | {"0"} if header.startswith("#") else _EMPTY_CELLS
        if any(row[position] not in empty for row in rows):
            filled.append(position)
    return filled


@dataclass(frozen=True)
class RankingTable(Table):
    """The table of noisy neighbours. It has the finding of each row, so that a page can add plots."""

    findings: Sequence[NoisyNeighbour] = ()


@dataclass(frozen=True)
class Step:
    """An action of the plan."""

    rank: int
    title: str
    blocks: Sequence[Block]


@dataclass(frozen=True)
class ProblemCard:
    """A problem as the first screen shows it.

    Attributes:
        problem: The problem.
        worst: Its first finding.
        status: Whether it still goes on.
        consequence: The problem's details, the callers that waited, and what else began and ended with it.
        remedy: What to do, or what was done.
        action: The step of the plan that the remedy names, if any.
        fallback: A step that helps even if the advice of `action` is not followed.
    """

    problem: Problem
    worst: Finding
    status: str
    consequence: str
    remedy: Item
    action: Action | None
    fallback: Action | None = None

    @property
    def label(self) -> str:
        """Its severity, "background", "solved" or "withdrawn"."""
        if self.worst.is_withdrawn:
            return self.worst.state.label
        if self.problem.is_background:
            return "background"
        return "solved" if self.worst.is_solved else self.problem.severity.value


Block = ProblemCard | Paragraph | Item | Command | Patch | Table | Step


@dataclass(frozen=True)
class Section:
    """Blocks under a heading, which may be empty. A page shows only the heading of a collapsed one at first."""

    title: str
    blocks: Sequence[Block]
    is_collapsed: bool = False


@dataclass(frozen=True)
class Outline:
    """A report: its result in one sentence, and its sections."""

    headline: str
    sections: Sequence[Section]
