"""Render findings as HTML: a fragment for the web UI, and the self-contained report of ``colocate scan``."""

import base64
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib import resources
from typing import Final
from xml.etree.ElementTree import Element

from featurestore.finding_records import Action
from featurestore.findings.pair_plots import PairPlot
from featurestore.findings.ranking import format_change, shorten_names
from featurestore.findings.records import (
    Finding,
    Findings,
    Neighbours,
    NoisyNeighbour,
    SharedCause,
)
from jobs.report import wording
from jobs.report.markup import element, to_html
from jobs.report.plots import render_plot

Plots = Mapping[tuple[str, str], PairPlot]
Names = Mapping[str, str]

#: The report lists at most this many findings, and as many rows in each other table.
MAX_ROWS: Final = 100
_TOP_ROWS: Final = 10
_MAX_NAMES: Final = 30
_MAX_NAMES_IN_CARD: Final = 8
_VERDICTS: Final = {"suspected": "Suspected", "cleared": "Cleared", "related": "Related", "unknown": "Unknown"}


def read_style_sheet() -> str:
    """Return the style sheet of the findings, which also defines the colour themes of the web UI."""
    return resources.files("jobs.report").joinpath("findings.css").read_text(encoding="utf-8")


def render_report(findings: Findings, plots: Plots, source: str) -> str:
    """Render a complete HTML document without scripts, whose security policy forbids all network requests.

    Args:
        findings: The findings to show.
        plots: Plot data by victim and aggressor.
        source: Where the data came from, for the subtitle. It must not contain credentials.
    """
    return render_document("Noisy neighbour report", source, _findings(findings, plots, MAX_ROWS, 2), "colocate scan")


def render_document(title: str, subtitle: str, content: Element, command: str) -> str:
    """Wrap `content` in a self-contained HTML document, whose footer names the `command` that wrote it."""
    style = read_style_sheet()
    digest = base64.b64encode(hashlib.sha256(style.encode()).digest()).decode()
    policy = f"default-src 'none'; style-src 'sha256-{digest}'; base-uri 'none'; form-action 'none'"
    body = element(
        "body",
        "report",
        element("header", "", element("h1", "", title), element("p", "quiet", subtitle)),
        element("main", "", content),
        element("footer", "quiet", f"Written by {command}, a command of Co-location Advisor."),
    )
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{policy}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"{to_html(element('title', '', title))}\n<style>{style}</style></head>\n{to_html(body)}</html>\n"
    )


def render_fragment(findings: Findings, plots: Plots, limit: int) -> str:
    """Render the findings for the web UI, with at most `limit` noisy neighbours."""
    return to_html(_findings(findings, plots, limit, level=3))


def _findings(findings: Findings, plots: Plots, limit: int, level: int) -> Element:
    """Build all sections. `level` is the level of their headings."""
    names = shorten_names(findings)
    heading = f"h{level}"
    shown = findings.findings[:limit]
    neighbours: dict[str, list[Neighbours]] = {}
    for group in findings.neighbours:
        neighbours.setdefault(group.victim, []).append(group)
    parts = [element("p", "result", wording.describe_result(findings)), _scope(findings)]
    if coverage := wording.describe_coverage(findings):
        parts.append(element("p", "", coverage))
    if findings.breakdown:
        summary, lines = wording.describe_breakdown(findings.breakdown, names)
        parts += [element("p", "", summary), build_table("Why the service was slow", ("Cause", "Effect"), lines)]
    if findings.baseline:
        title = wording.describe_comparison(findings.baseline)
        outcomes = wording.list_outcomes(findings.baseline, names)
        table = build_table(title, wording.OUTCOME_HEADERS, outcomes[:MAX_ROWS], len(outcomes))
        parts += [element(heading, "part", title), table]
    if findings.plan:
        actions = (_action(action, names) for action in findings.plan)
        parts += [element(heading, "part", "What to do"), element("ol", "plan", *actions)]
    if shown:
        parts += [element(heading, "part", "Evidence"), *_ranking(shown, len(findings.findings), names)]
        parts.append(element("p", "help", wording.COLUMN_HELP))
    if usage := wording.list_usage(findings, names):
        headers = [wording.USAGE_HEADERS[0], *(f"#{header}" for header in wording.USAGE_HEADERS[1:])]
        parts.append(build_table("CPU usage of one pod", headers, usage[:_MAX_NAMES], len(usage)))
    parts += (
        _card(
            finding,
            plots.get((finding.victim, finding.aggressor)),
            neighbours.get(finding.victim, ()),
            names,
            heading,
        )
        for finding in shown
    )
    if findings.other_causes:
        parts += [element(heading, "part", "Slow for other reasons"), _other_causes(findings.other_causes, names)]
    if neighbours:
        parts += [element(heading, "part", "Other neighbours"), _neighbours(findings, neighbours, names)]
    if findings.not_assessed:
        parts += [element(heading, "part", "Not assessed"), *_not_assessed(findings, names)]
    metrics = [
        *((names[workload], metric) for workload, metric in findings.latency_metrics.items()),
        *(
            (names[entry.workload], f"None. Candidates for --latency-metric: {', '.join(entry.candidates)}")
            for entry in findings.not_assessed
            if entry.candidates
        ),
    ]
    if metrics:
        table = build_table("Latency metrics", ("Workload", "Metric"), metrics[:MAX_ROWS], len(metrics))
        parts += [element(heading, "part", "Latency metrics"), table]
    if findings.notes:
        notes = element("ul", "notes", *(element("li", "", note) for note in findings.notes))
        parts += [element(heading, "part", "Missing data and limitations"), notes]
    return element("div", "findings", *parts)


def _scope(findings: Findings) -> Element:
    parts = [f"{findings.assessed:,} of {wording.count_noun(findings.workloads, 'workload')} assessed"]
    if findings.since is not None and findings.until is not None:
        parts.append(wording.format_period(findings.since, findings.until))
    return element("p", "quiet", " · ".join(parts))


def _action(action: Action, names: Names) -> Element:
    lines = wording.describe_action(action, names)
    return element(
        "li",
        "",
        element("p", "title", action.title),
        *(element("p", "", element("span", "quiet", f"{label}: "), text) for label, text in lines),
        *(element("code", "", change.command) for change in action.changes if change.command),
    )


def _name(workload: str, names: Names) -> Element:
    return element("span", "name", names[workload], title=workload)


def build_table(
    label: str, headers: Sequence[str], rows: Iterable[Sequence[Element | str]], total: int = 0
) -> Element:
    """Build a table. A header that starts with "#" marks a numeric column, and `total` counts omitted rows too."""
    classes = ["number" if header.startswith("#") else "" for header in headers]
    head = (element("th", kind, text.lstrip("#"), scope="col") for kind, text in zip(classes, headers, strict=True))
    body = [element("tr", "", *map(element, ["td"] * len(row), classes, row)) for row in rows]
    table = element(
        "table",
        "",
        element("caption", "", f"The first {len(body):,} of {total:,}") if total > len(body) else None,
        element("thead", "", element("tr", "", *head)),
        element("tbody", "", *body),
    )
    return element("div", "scroll", table, role="region", aria_label=label, tabindex=0)


def _ranking(shown: Sequence[Finding], total: int, names: Names) -> Iterator[Element]:
    """Yield the table of the top findings, and a collapsed table of the rest, so that the first plot stays near."""
    scale = max(max(finding.high or 0.0, finding.slowdown or 0.0, 0.01) for finding in shown)
    rows = [
        (
            element("a", "", str(finding.rank), href=f"#finding-{finding.rank}"),
            _name(finding.victim, names),
            element("span", "", _name(finding.aggressor, names), *_badges(finding)),
            element("strong", "", wording.format_slowdown(finding)),
            element("span", "range", _interval_bar(finding, scale), wording.format_interval(finding)),
            format_change(finding.slow_request_increase),
            wording.format_cost(finding),
        )
        for finding in shown
    ]
    headers = ("#Rank", "Victim", "Aggressor", "#Slowdown", "90 % interval", "#Tail", "#Time lost")
    top = rows[:_TOP_ROWS]
    rest = rows[_TOP_ROWS:]
    yield build_table("Noisy neighbours, ranked by the latency that they cost", headers, top, 0 if rest else total)
    if rest:
        summary = f"Findings {len(top) + 1} to {len(rows)}" + (f" of {total:,}" if total > len(rows) else "")
        yield element("details", "more", element("summary", "", summary), build_table(summary, headers, rest))


def _interval_bar(finding: Finding, scale: float) -> Element:
    low, middle, high = (
        f"{100 * max(0.0, value or 0.0) / scale:.1f}%" for value in (finding.low, finding.slowdown, finding.high)
    )
    return element(
        "svg",
        "interval",
        element("line", "grid", x1=0, x2="100%", y1=6, y2=6),
        element("line", "together", x1=low, x2=high, y1=6, y2=6),
        element("circle", "", cx=middle, cy=6, r=3.5),
        aria_hidden="true",
    )


def _badges(finding: Finding) -> Iterator[Element]:
    if isinstance(finding, NoisyNeighbour | SharedCause) and finding.signal == "cpu_pressure":
        yield element("span", "badge", "weaker evidence")
    if isinstance(finding, NoisyNeighbour) and finding.remote_slowdown is not None:
        yield element("span", "badge", "crosses nodes")


def _card(
    finding: Finding, plot: PairPlot | None, neighbours: Sequence[Neighbours], names: Names, heading: str
) -> Element:
    title = element(
        heading,
        "",
        element("span", "rank", str(finding.rank)),
        " ",
        element("span", "name", finding.aggressor),
        element("span", "verb", " slows down "),
        element("span", "name", finding.victim),
        *_badges(finding),
    )
    figures = (
        (wording.format_slowdown(finding), f"slowdown (90 % interval {wording.format_interval(finding)})"),
        (wording.format_latency_change(finding), "mean latency"),
        (format_change(finding.slow_request_increase), "slow requests"),
        (wording.format_share(finding.affected_share), "of requests affected"),
        (wording.format_cost(finding), "lost"),
    )
    facts = (element("span", "", element("strong", "", value), f" {text}") for value, text in figures if value != "-")
    cleared = [names[name] for group in neighbours if group.verdict == "cleared" for name in group.workloads]
    return element(
        "article",
        "finding",
        title,
        element("p", "figures", *facts),
        element("p", "quiet", "No plot was saved for this finding.")
        if plot is None
        else render_plot(plot, names[finding.victim], names[finding.aggressor]),
        element("p", "quiet", f"Cleared for this victim: {wording.join_names(cleared, _MAX_NAMES_IN_CARD)}.")
        if cleared
        else None,
        id=f"finding-{finding.rank}",
    )


def _other_causes(causes: Sequence[Finding], names: Names) -> Element:
    rows = (
        (
            wording.capitalize(wording.CAUSES[finding.cause]),
            element("span", "", wording.describe_other_cause(finding, names), *_badges(finding)),
            wording.format_slowdown(finding),
            wording.format_cost(finding),
        )
        for finding in causes[:MAX_ROWS]
    )
    return build_table(
        "Slowdowns without a noisy neighbour",
        ("Cause", "Where", "#Slowdown", "#Time lost"),
        rows,
        len(causes),
    )


def _neighbours(findings: Findings, by_victim: Mapping[str, Sequence[Neighbours]], names: Names) -> Element:
    def cell(groups: Sequence[Neighbours], verdict: str) -> Element:
        lines = (
            element(
                "p",
                "",
                wording.join_names([names[name] for name in group.workloads], _MAX_NAMES),
                element("span", "quiet", f" ({group.explanation})") if verdict in ("related", "unknown") else None,
            )
            for group in groups
            if group.verdict == verdict
        )
        return element("div", "", *lines)

    verdicts = {verdict: title for verdict, title in _VERDICTS.items() if findings.count_pairs(verdict)}
    rows = (
        (_name(victim, names), *(cell(groups, verdict) for verdict in verdicts))
        for victim, groups in list(by_victim.items())[:MAX_ROWS]
    )
    counts = ", ".join(f"{findings.count_pairs(verdict):,} {verdict}" for verdict in verdicts)
    return element(
        "details",
        "verdicts",
        element("summary", "", f"Other pairs that shared a node: {counts}"),
        build_table("Verdicts on the other neighbours", ("Victim", *verdicts.values()), rows, len(by_victim)),
    )


def _not_assessed(findings: Findings, names: Names) -> Iterator[Element]:
    yield element("p", "help", "These workloads were not assessed as victims. They can still be named as aggressors.")
    rows = (
        (wording.capitalize(why), f"{len(group):,}", wording.join_names([names[name] for name in group], MAX_ROWS))
        for why, group in wording.group_not_assessed(findings)
    )
    yield build_table("Workloads that were not assessed", ("Reason", "#Count", "Workloads"), rows)
