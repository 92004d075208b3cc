"""Render findings as a short summary for a terminal of 100 columns."""

import io
import shutil
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from rich.console import Console, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from featurestore.finding_records import Action
from featurestore.findings.ranking import format_change, shorten_names
from featurestore.findings.records import (
    Finding,
    Findings,
)
from jobs.report import wording
from jobs.runtime.json_conversion import escape_unprintable

DEFAULT_LIMIT: Final = 10
_MIN_WIDTH = 72
_MAX_WIDTH = 100
_MAX_NAMES: Final = 5
#: A longer command is left to --patches and the other formats.
_MAX_COMMAND_LENGTH: Final = 160
#: Stands for a space until the text is wrapped, because Rich also breaks lines at a no-break space.
_UNBREAKABLE_SPACE: Final = "\ue000"

Names = Mapping[str, str]


def render_summary(findings: Findings, limit: int = DEFAULT_LIMIT) -> str:
    """Render the findings, with at most `limit` entries per section. Only a terminal gets colours."""
    is_terminal = sys.stdout.isatty()
    width = min(_MAX_WIDTH, max(_MIN_WIDTH, shutil.get_terminal_size().columns)) if is_terminal else _MAX_WIDTH
    buffer = io.StringIO()
    console = Console(file=buffer, width=width, force_terminal=is_terminal)
    for part in _sections(findings, limit):
        console.print(part, soft_wrap=isinstance(part, Text) and bool(part.no_wrap))
    return "".join(f"{line.rstrip()}\n" for line in buffer.getvalue().replace(_UNBREAKABLE_SPACE, " ").splitlines())


def _sections(findings: Findings, limit: int) -> Iterator[RenderableType]:
    names = shorten_names(findings)
    yield _text(wording.describe_result(findings), "bold")
    if findings.since is not None and findings.until is not None and findings.workloads:
        assessed = f"{findings.assessed:,} of {wording.count_noun(findings.workloads, 'workload')}"
        yield _text(f"Assessed {assessed}, {wording.format_period(findings.since, findings.until)}.", "dim")
    if coverage := wording.describe_coverage(findings):
        yield _text(coverage)
    if findings.breakdown:
        summary, lines = wording.describe_breakdown(findings.breakdown, names)
        yield from _section(summary, lines or [("", "No time was lost.")])
    if findings.baseline:
        outcomes = wording.list_outcomes(findings.baseline, names)
        lines = [(verdict, f"{subject}: {result}") for verdict, subject, result in outcomes[:limit]]
        if len(outcomes) > limit:
            lines.append(("", f"... and {len(outcomes) - limit:,} more; use --limit to see them."))
        yield from _section(wording.describe_comparison(findings.baseline), lines or [("", "It had no findings.")])
    yield from _plan(findings.plan, names, max(limit // 2, 1))
    if shown := findings.findings[:limit]:
        yield Padding(_text("Evidence", "bold"), (1, 0, 0, 0))
        yield _ranking(shown, names)
        if (omitted := len(findings.findings) - limit) > 0:
            yield _text(f"... and {omitted:,} more; use --limit, --html or -o csv to see them.", "dim")
        yield Padding(_text(wording.COLUMN_HELP, "dim"), (1, 0, 0, 0))
    if usage := wording.list_usage(findings, names)[:limit]:
        table = Table(*wording.USAGE_HEADERS, box=None, pad_edge=False, header_style="bold")
        for row in usage:
            table.add_row(*map(_text, row))
        yield Padding(table, (1, 0, 0, 0), expand=False)
    yield from _section("Slow for other reasons", _other_causes(findings.other_causes, names, limit))
    yield from _section("Other neighbours", _neighbours(findings, names))
    not_assessed = [
        (f"{len(group):,}", f"{wording.capitalize(why)}: {_join(group, names)}")
        for why, group in wording.group_not_assessed(findings)
    ]
    yield from _section("Not assessed as victims", not_assessed)
    candidates = [
        (names[each.workload], ", ".join(each.candidates)) for each in findings.not_assessed if each.candidates
    ]
    yield from _section("Candidates for --latency-metric", candidates[:limit])
    metrics = [
        (f"{len(group):,}", f"{metric}: {_join(group, names)}")
        for metric, group in wording.group_latency_metrics(findings)
    ]
    omitted_metrics = [("", "... and more; use --limit, --html or -o json to see them.")] * (len(metrics) > limit)
    yield from _section("Latency metrics used", metrics[:limit] + omitted_metrics)
    yield from _section("Missing data and limitations", [("-", note) for note in findings.notes])


def _text(text: str, style: str = "") -> Text:
    return Text(escape_unprintable(text).replace(" %", f"{_UNBREAKABLE_SPACE}%"), style, overflow="fold")


def _join(workloads: Sequence[str], names: Names) -> str:
    return wording.join_names([names[name] for name in workloads], _MAX_NAMES)


def _section(title: str, rows: Sequence[tuple[str, str]]) -> Iterator[RenderableType]:
    """Yield a heading and rows of a label and wrapped text, or nothing if there are no rows."""
    if rows:
        grid = Table.grid(padding=(0, 2))
        grid.add_column(max_width=30, overflow="fold")
        grid.add_column(overflow="fold")
        for label, text in rows:
            grid.add_row(_text(label, "cyan"), _text(text))
        yield Padding(_text(title, "bold"), (1, 0, 0, 0))
        yield Padding(grid, (0, 0, 0, 2))


def _ranking(shown: Sequence[Finding], names: Names) -> Table:
    table = Table(box=None, pad_edge=False, collapse_padding=True, header_style="bold")
    has_tail = any(finding.slow_request_increase is not None for finding in shown)
    table.add_column("#", justify="right", no_wrap=True)
    for header in ("Victim", "Aggressor"):
        table.add_column(header, overflow="fold")
    for header in ("Slowdown", "90 % interval", "Latency", *(["Tail"] if has_tail else []), "Time lost"):
        table.add_column(header, justify="right", no_wrap=True)
    for finding in shown:
        table.add_row(
            str(finding.rank),
            _text(names[finding.victim]),
            _text(names[finding.aggressor]),
            _text(wording.format_slowdown(finding), "bold red" if (finding.slowdown or 0.0) >= 0.25 else "yellow"),
            wording.format_interval(finding),
            wording.format_latency_change(finding),
            *([format_change(finding.slow_request_increase)] if has_tail else []),
            wording.format_cost(finding) if finding.signal == "latency" else "CPU pressure",
        )
    return table


def _plan(plan: Sequence[Action], names: Names, limit: int) -> Iterator[RenderableType]:
    """Yield the first `limit` actions. Commands are not wrapped, so that they can be copied."""
    for action in plan[:limit]:
        yield from _section(f"{action.rank}. {action.title}", wording.describe_action(action, names))
        commands = [change.command for change in action.changes if change.command]
        if len(commands) > 2 * limit or any(len(command) > _MAX_COMMAND_LENGTH for command in commands):
            yield _text("  Get the patches with --patches DIR, or the commands with -o markdown.", "dim")
        else:
            yield from (Text(f"  $ {escape_unprintable(command)}", "green", no_wrap=True) for command in commands)
    if len(plan) > limit:
        yield _text(
            f"... and {wording.count_noun(len(plan) - limit, 'more action')}; see --html or -o markdown.", "dim"
        )


def _other_causes(causes: Sequence[Finding], names: Names, limit: int) -> list[tuple[str, str]]:
    """Return the first entries of each cause."""
    by_cause: dict[str, list[Finding]] = {}
    for finding in causes:
        by_cause.setdefault(finding.cause, []).append(finding)
    rows: list[tuple[str, str]] = []
    for cause, group in by_cause.items():
        label = cause.replace("_", " ").replace("cpu", "CPU")
        shown = max(1, limit // 3)
        entries = [
            (f"{wording.format_slowdown(finding)}: " if finding.slowdown else "")
            + wording.describe_other_cause(finding, names)
            + (f"; {wording.format_cost(finding)} lost" if finding.latency_cost_s_per_day else "")
            for finding in group[:shown]
        ]
        entries += [f"... and {len(group) - shown:,} more."] * (len(group) > shown)
        rows += zip([label, *[""] * (len(entries) - 1)], entries, strict=True)
    return rows


def _neighbours(findings: Findings, names: Names) -> list[tuple[str, str]]:
    rows = []
    suspects = [
        f"{names[name]} may slow down {names[group.victim]}"
        for group in findings.neighbours
        if group.verdict == "suspected"
        for name in group.workloads
    ]
    if suspects:
        rows.append(("suspected", f"{wording.join_names(suspects, 2)}. This could be a coincidence."))
    if cleared := findings.count_pairs("cleared"):
        doubtful = {finding.aggressor for finding in findings.findings}
        candidates: set[str] = set()
        for group in findings.neighbours:
            (candidates if group.verdict == "cleared" else doubtful).update(group.workloads)
        harmless = sorted(candidates - doubtful)
        everywhere = f" Harmless to every assessed neighbour: {_join(harmless, names)}." if harmless else ""
        ruled_out = "a rise of the mean latency above 5 % is ruled out"
        rows.append(("cleared", f"{wording.count_noun(cleared, 'pair')}: {ruled_out}.{everywhere}"))
    counts: Counter[tuple[str, str]] = Counter()
    for group in findings.neighbours:
        if group.verdict in ("related", "unknown"):
            counts[group.verdict, group.explanation] += len(group.workloads)
    for (verdict, why), count in sorted(counts.items(), key=lambda item: (item[0][0], -item[1])):
        label = "" if verdict in dict(rows) else verdict
        rows.append((label, f"{wording.count_noun(count, 'pair')}: {why}."))
    return rows
