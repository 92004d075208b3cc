"""Render the outline of the findings as Markdown, for a ticket or a pull request."""

import re
from collections.abc import Iterable, Iterator, Sequence

from colocation_advisor.report.blocks import (
    FALLBACK_LABEL,
    Block,
    Command,
    Item,
    Outline,
    Paragraph,
    Patch,
    ProblemCard,
    Step,
    Table,
)
from colocation_advisor.report.outline import outline_report
from featurestore.records.findings import Findings
from jobs.runtime.json_conversion import escape_unprintable


def render_markdown(findings: Findings, limit: int) -> str:
    """Render the whole report, with at most `limit` rows in a table."""
    return render_markdown_outline(outline_report(findings, limit, limit))


def render_markdown_outline(outline: Outline) -> str:
    """Render any outline."""
    parts = [f"## {_escape(outline.headline)}"]
    for section in outline.sections:
        if section.title:
            parts.append(f"### {_escape(section.title)}")
        parts += _render_blocks(section.blocks)
    return "\n\n".join(parts) + "\n"


def _render_blocks(blocks: Iterable[Block]) -> Iterator[str]:
    for block in blocks:
        match block:
            case ProblemCard():
                yield f"- **{block.label.capitalize()}:** {_escape(block.problem.title)} {_escape(block.status)}"
                if block.consequence:
                    yield f"  {_escape(block.consequence)}"
                yield f"  **{block.remedy.label}:** {_escape(block.remedy.text)}"
                if block.fallback:
                    yield f"  **{FALLBACK_LABEL}:** {_escape(block.fallback.title)}"
            case Paragraph():
                yield _escape(block.text)
            case Item(label=""):
                yield f"- {_escape(block.text)}"
            case Item():
                yield f"- **{_escape(block.label)}:** {_escape(block.text)}"
            case Command():
                yield _fence("sh", [block.text])
            case Patch():
                yield _fence("yaml", block.lines)
            case Table():
                yield _render_table(block)
                if block.omission:
                    yield block.omission
            case Step():
                yield f"#### {block.rank}. {_escape(block.title)}"
                yield from _render_blocks(block.blocks)


def _render_table(table: Table) -> str:
    headers = [header.removeprefix("#") for header in table.headers]
    alignments = ["---:" if header.startswith("#") else "---" for header in table.headers]
    lines = map(_render_row, [headers, alignments, *table.rows])
    return "\n".join(lines)


def _render_row(cells: Sequence[str]) -> str:
    return f"| {' | '.join(map(_escape, cells))} |"


def _fence(language: str, lines: Iterable[str]) -> str:
    code = "\n".join(map(escape_unprintable, lines))
    fence = "```"
    while fence in code:
        fence += "`"
    return f"{fence}{language}\n{code}\n{fence}"


def _escape(text: str) -> str:
    return re.sub(r"[\\`*_\[\]<>|&@#~]", r"\\\g<0>", escape_unprintable(text))
