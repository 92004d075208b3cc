"""Render the plan and its evidence as Markdown, for a ticket or a pull request."""

import re
from collections.abc import Iterable, Iterator, Sequence

from featurestore.findings.ranking import shorten_names
from featurestore.findings.records import Findings
from jobs.report import wording
from jobs.runtime.json_conversion import escape_unprintable


def render_markdown(findings: Findings, limit: int) -> str:
    """Render the findings, with at most `limit` rows in each table of evidence."""
    return "\n\n".join(_blocks(findings, limit)) + "\n"


def _blocks(findings: Findings, limit: int) -> Iterator[str]:
    names = shorten_names(findings)
    yield f"## {_escape(wording.describe_result(findings))}"
    if findings.since and findings.until:
        yield _escape(
            f"{wording.format_period(findings.since, findings.until)}. {wording.describe_coverage(findings)}"
        )
    if findings.breakdown:
        summary, lines = wording.describe_breakdown(findings.breakdown, names)
        yield "\n".join([_escape(summary), "", *(f"- **{label}:** {_escape(text)}" for label, text in lines)])
    if findings.baseline:
        yield f"### {wording.describe_comparison(findings.baseline)}"
        yield from _table(wording.OUTCOME_HEADERS, wording.list_outcomes(findings.baseline, names)[:limit])
    for action in findings.plan:
        yield f"### {action.rank}. {_escape(action.title)}"
        yield "\n".join(f"- **{label}:** {_escape(text)}" for label, text in wording.describe_action(action, names))
        if commands := [f"    {escape_unprintable(change.command)}" for change in action.changes if change.command]:
            yield "Apply it with:\n\n" + "\n".join(commands)
    pairs = [
        (str(each.rank), names[each.victim], names[each.aggressor], *(format_cell(each) for format_cell in cells))
        for cells in [(wording.format_slowdown, wording.format_interval, wording.format_cost)]
        for each in findings.findings[:limit]
    ]
    if pairs or findings.cpu_usage:
        yield "### Evidence"
    yield from _table(("#", "Victim", "Aggressor", "Slowdown", "90 % interval", "Time lost"), pairs)
    yield from _table(wording.USAGE_HEADERS, wording.list_usage(findings, names)[:limit])
    victims = {each.subject.victim for each in (*findings.findings[:limit], *findings.other_causes[:limit])}
    metrics = [(names[name], metric) for name, metric in findings.latency_metrics.items() if name in victims]
    yield from _table(("Victim", "Latency metric"), metrics)
    if findings.notes:
        yield "### Missing data and limitations\n\n" + "\n".join(f"- {_escape(note)}" for note in findings.notes)


def _table(headers: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    if body := [[_escape(cell) for cell in row] for row in rows]:
        yield "\n".join(f"| {' | '.join(row)} |" for row in (headers, ["---"] * len(headers), *body))


def _escape(text: str) -> str:
    return re.sub(r"[\\`*_\[\]<>|&@#~]", r"\\\g<0>", escape_unprintable(text))
