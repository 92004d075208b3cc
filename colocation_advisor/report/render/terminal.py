"""Render the outline of the findings for a terminal. Other destinations get 100 columns and no colours."""

import dataclasses
import io
import math
import re
import shutil
import sys
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec
import rich.table
from rich.cells import cell_len
from rich.console import Console, RenderableType
from rich.padding import Padding
from rich.text import Text

from colocation_advisor.report.blocks import (
    FALLBACK_LABEL,
    Block,
    Command,
    Item,
    Outline,
    Paragraph,
    Patch,
    ProblemCard,
    RankingTable,
    Step,
    Table,
)
from colocation_advisor.report.outline import MAX_RISKS, Extent, outline_report, outline_summary
from colocation_advisor.report.plan_outline import Detail
from colocation_advisor.report.problems import count_leading, outline_problems
from diagnosis.findings.ranking import shorten_names
from featurestore.records.findings import Findings
from jobs.runtime.json_conversion import escape_unprintable
from jobs.runtime.text_wrapping import share_width

DEFAULT_LIMIT: Final = 10
#: This leaves three of 50 lines for the messages of the command.
_MAX_SUMMARY_LINES: Final = 47
_MIN_WIDTH: Final = 72
_MAX_WIDTH: Final = 100
_LABEL_WIDTH: Final = 9
_PROBLEM_STYLES: Final = {"critical": "bold red", "warning": "bold yellow", "solved": "bold green"}
#: Stands for a space until the text is wrapped, because Rich also breaks lines at a no-break space.
_UNBREAKABLE_SPACE: Final = "\ue000"
_SPACE_AFTER_CLAUSE: Final = re.compile("(?<=[.;]) ")
#: A longer clause may not fit on one line of a problem's card.
_MAX_UNBROKEN_CLAUSE: Final = 60

#: Changes to the smallest `Extent`, the most useful first. The summary takes each one that still fits.
_ADDITIONS: Final[tuple[dict[str, Any], ...]] = (
    *({"problems": count} for count in (2, 3)),
    {"second_action": Detail.TITLE},
    {"third_action": Detail.TITLE},
    *({"problems": count} for count in (5, 7)),
    {"first_action": Detail.CHANGES},
    {"second_action": Detail.GAIN_AND_COST},
    {"third_action": Detail.GAIN_AND_COST},
    {"incidents": 1},
    {"second_action": Detail.CHANGES},
    {"risks": MAX_RISKS},
    *({"incidents": count} for count in (2, 3)),
    {"notes": 1},
    {"first_action": Detail.REASON},
    {"problems": DEFAULT_LIMIT},
    *({"incidents": count} for count in (5, 7)),
    {"third_action": Detail.CHANGES},
    {"notes": 3},
    {"second_action": Detail.REASON},
    {"third_action": Detail.REASON},
    {"notes": DEFAULT_LIMIT},
)


def render_summary(
    findings: Findings, limit: int | None = None, report_hint: str = "Add --verbose or --html FILE"
) -> str:
    """Render the summary.

    It fits on one screen, unless many critical problems, a `limit` on rows, a baseline or a breakdown add to it.
    """
    width = _choose_width()
    names = shorten_names(findings)
    problems = outline_problems(findings, names)
    extent = _choose_extent(findings, width, report_hint)
    if limit is not None:
        extent = dataclasses.replace(extent, problems=limit, incidents=limit)
    outline = outline_summary(findings, names, problems, extent, limit or DEFAULT_LIMIT, report_hint)
    return _render(outline, width, has_colours=sys.stdout.isatty())


def render_details(findings: Findings, limit: int | None = None) -> str:
    """Render the whole report, with at most `limit` rows in a table. By default, it lists every noisy neighbour."""
    pairs = limit or len(findings.findings)
    outline = outline_report(findings, pairs, limit or DEFAULT_LIMIT)
    return render_outline(outline)


def render_outline(outline: Outline) -> str:
    """Render any outline for standard output."""
    return _render(outline, _choose_width(), has_colours=sys.stdout.isatty())


def _choose_width() -> int:
    if not sys.stdout.isatty():
        return _MAX_WIDTH
    columns = shutil.get_terminal_size().columns
    return min(max(columns, _MIN_WIDTH), _MAX_WIDTH)


def _choose_extent(findings: Findings, width: int, report_hint: str) -> Extent:
    findings = msgspec.structs.replace(findings, baseline=None, breakdown=None)
    names = shorten_names(findings)
    problems = outline_problems(findings, names)
    extent = Extent(problems=count_leading(problems, 1))
    heights: dict[str, int] = {}
    for addition in _ADDITIONS:
        larger = dataclasses.replace(extent, **addition)
        if larger.problems < extent.problems:
            continue
        outline = outline_summary(findings, names, problems, larger, DEFAULT_LIMIT, report_hint)
        if _measure_height(outline, width, heights) <= _MAX_SUMMARY_LINES:
            extent = larger
    return extent


def _measure_height(outline: Outline, width: int, heights: dict[str, int]) -> int:
    """Count the lines on the screen, where a long command takes several. `heights` caches those of the blocks."""

    def measure(key: object, parts: Iterable[RenderableType]) -> int:
        if (name := repr(key)) not in heights:
            lines = _print_parts(parts, width, has_colours=False).splitlines()
            heights[name] = sum(math.ceil(len(line) / width) or 1 for line in lines)
        return heights[name]

    titles = [outline.headline, *(section.title for section in outline.sections if section.title)]
    blocks = [block for section in outline.sections for block in section.blocks]
    title_lines = sum(measure(title, [_text(title, "")]) for title in titles)
    return len(outline.sections) + title_lines + sum(measure(block, _render_block(block, width)) for block in blocks)


def _render(outline: Outline, width: int, *, has_colours: bool) -> str:
    return _print_parts(_render_sections(outline, width), width, has_colours=has_colours)


def _print_parts(parts: Iterable[RenderableType], width: int, *, has_colours: bool) -> str:
    buffer = io.StringIO()
    console = Console(file=buffer, width=width, force_terminal=has_colours, force_jupyter=False)
    for part in parts:
        is_code = isinstance(part, Text) and part.no_wrap
        console.print(part, soft_wrap=is_code)
    text = buffer.getvalue().replace(_UNBREAKABLE_SPACE, " ")
    return "".join(f"{line.rstrip()}\n" for line in text.splitlines())


def _render_sections(outline: Outline, width: int) -> Iterator[RenderableType]:
    yield _text(outline.headline, "bold")
    for section in outline.sections:
        yield ""
        if section.title:
            yield _text(section.title, "bold underline")
        for block in section.blocks:
            yield from _render_block(block, width)


def _render_block(block: Block, width: int) -> Iterator[RenderableType]:
    match block:
        case ProblemCard():
            yield _render_problem(block)
        case Paragraph():
            yield _text(block.text, "dim" if block.is_quiet else "")
        case Item():
            yield _render_item(block)
        case Command(is_undo=True):  # As a comment, it does not revert a change that is pasted with it.
            yield _code(f"   # {block.text}")
        case Command():
            yield _code(f"   $ {block.text}")
        case Patch():
            yield from (_code(f"     {line}") for line in block.lines)
        case Table():
            yield _render_table(block, width)
            if block.omission:
                yield _text(block.omission, "dim")
        case Step():
            if block.rank > 1:
                yield ""
            yield _render_labelled(_text(f"{block.rank}.", "bold"), _text(block.title, "bold"))
            for child in block.blocks:
                yield from _render_block(child, width)


def _render_problem(card: ProblemCard) -> RenderableType:
    grid = rich.table.Table.grid(padding=(0, 2))
    grid.add_column(no_wrap=True)
    grid.add_column(overflow="fold")
    status = Text(" ".join(map(_keep_together, _SPACE_AFTER_CLAUSE.split(card.status))))
    label = _text(card.label.upper().ljust(len("critical")), _PROBLEM_STYLES.get(card.label, "bold"))
    grid.add_row(label, Text(" ").join([_text(card.problem.title, "bold"), status]))
    if card.consequence:
        grid.add_row("", _text(card.consequence))
    grid.add_row("", Text(" ").join([_text(f"{card.remedy.label}:", "cyan"), _text(card.remedy.text)]))
    if card.fallback:
        grid.add_row("", Text(" ").join([_text(f"{FALLBACK_LABEL}:", "cyan"), _text(card.fallback.title)]))
    return grid


def _keep_together(clause: str) -> str:
    return clause.replace(" ", _UNBREAKABLE_SPACE) if len(clause) <= _MAX_UNBROKEN_CLAUSE else clause


def _render_item(item: Item) -> RenderableType:
    label = item.label.ljust(_LABEL_WIDTH) if item.label else "-"
    return Padding.indent(_render_labelled(_text(label, "cyan"), _text(item.text)), 3)


def _render_labelled(label: Text, text: Text) -> RenderableType:
    """Put a text to the right of its label, on all its lines."""
    grid = rich.table.Table.grid(padding=(0, 1))
    grid.add_column(no_wrap=True)
    grid.add_column(overflow="fold")
    grid.add_row(label, text)
    return grid


def _render_table(table: Table, width: int) -> RenderableType:
    """Wrap the cells at their spaces. If a name would still have to be split, print each row as a block of lines."""
    is_crowded = isinstance(table, RankingTable)
    headers = [_text(header.removeprefix("#")) for header in table.headers]
    is_numeric = [header.startswith("#") for header in table.headers]
    rows = [list(map(_text, row)) for row in table.rows]
    minimums = []
    maximums = []
    for (header, *cells), numeric in zip(zip(headers, *rows, strict=True), is_numeric, strict=True):
        unbreakable = header.plain.split(" ")
        for cell in cells:
            unbreakable += [cell.plain] if numeric else cell.plain.split(" ")
        minimums.append(max(map(cell_len, unbreakable)))
        maximums.append(max(text.cell_len for text in (header, *cells)))
    gap = 1 if is_crowded else 2
    widths = share_width(minimums, maximums, width - gap * (len(headers) - 1))
    if widths is None:
        return _render_row_blocks(headers, rows)
    grid = rich.table.Table(box=None, padding=(0, gap, 0, 0), pad_edge=False, header_style="bold")
    for header, numeric, column_width in zip(headers, is_numeric, widths, strict=True):
        grid.add_column(header, justify="right" if numeric else "left", width=column_width)
    for row in rows:
        grid.add_row(*row)
    return grid


def _render_row_blocks(headers: list[Text], rows: list[list[Text]]) -> RenderableType:
    grid = rich.table.Table.grid(padding=(0, 2))
    grid.add_column(no_wrap=True, style="bold")
    grid.add_column(overflow="fold")
    for number, row in enumerate(rows):
        if number:
            grid.add_row()
        for header, cell in zip(headers, row, strict=True):
            grid.add_row(header, cell)
    return grid


def _text(text: str, style: str = "") -> Text:
    printable = escape_unprintable(text)
    return Text(printable.replace(" %", f"{_UNBREAKABLE_SPACE}%"), style, overflow="fold")


def _code(line: str) -> Text:
    return Text(escape_unprintable(line), "green", no_wrap=True)
