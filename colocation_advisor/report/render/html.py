"""Render the outline of the findings as a self-contained HTML report. The web UI uses the same parts."""

import base64
import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from importlib import resources
from itertools import accumulate
from typing import Final
from xml.etree.ElementTree import Element

import pyarrow as pa

from colocation_advisor.report import wording
from colocation_advisor.report.blocks import (
    FALLBACK_LABEL,
    Block,
    Command,
    IncidentStory,
    Item,
    Paragraph,
    Patch,
    ProblemCard,
    RankingTable,
    RiskItem,
    Section,
    Step,
    Table,
)
from colocation_advisor.report.incidents import describe_shortage, summarize_incident
from colocation_advisor.report.outline import SCOPE_TITLE, outline_report
from colocation_advisor.report.plan_outline import EDITS_TITLE
from colocation_advisor.report.problems import count_leading
from colocation_advisor.report.render.markup import element, to_html
from colocation_advisor.report.render.node_map import MAP_TITLE, render_map
from colocation_advisor.report.render.plots import (
    DrawTimeline,
    render_incident,
    render_meter,
    render_plot,
    render_time_chart,
)
from colocation_advisor.report.render.timeline import render_problem_timeline
from diagnosis.findings.node_map import NodeMap
from diagnosis.findings.pair_plots import PairPlot
from diagnosis.findings.ranking import shorten_names
from diagnosis.harm.course import Span
from diagnosis.problems.titles import describe_effect, describe_part, describe_size
from featurestore.records.actions import Action
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import LostTime
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.hourly_loss import HOURLY_LOSS
from featurestore.records.incidents import Incident
from featurestore.records.problems import Problem
from featurestore.records.verdicts import Reason, Verdict
from jobs.runtime.json_conversion import escape_unprintable
from pipeline.formats import Names, count_noun, format_change, format_lost, format_share, join_names, join_workloads

Plots = Mapping[tuple[str, str], PairPlot]
#: Returns the text or the link that stands for a workload.
Label = Callable[[str], Element | str]
#: A label, its cost, and whether it is drawn. The sum of many small costs would flatten the other bars.
_Bar = tuple[Element | str, float, bool]

#: The report lists at most this many findings, and as many rows in each other table.
MAX_ROWS: Final = 100
ESTIMATE_TITLE: Final = "Estimate for a fully busy neighbour"
TOP_PROBLEMS: Final = 5
_TOP_ROWS: Final = 10
_OPEN_CARDS: Final = 3
_MAX_BARS: Final = 5
#: A longer word in a table may be broken anywhere.
_MAX_UNBROKEN: Final = 40
#: A smaller loss is a rounding error.
_MIN_LOST_S: Final = 1e-4
_MAX_NAMES_IN_CARD: Final = 8
ESTIMATE_HELP: Final = (
    "A model estimates how much slower the victim is while one pod of the culprit is at its busiest. The measured"
    " harm differs, because the culprit is not always that busy."
)
_NO_DELAY_HELP: Final = (
    "The culprit slows the victim down in the whole history, but no delay in this period was attributed to it."
)


def read_style_sheet() -> str:
    """Return the style sheet of the findings, which also defines the colour themes of the web UI."""
    return resources.files("colocation_advisor.report.render").joinpath("findings.css").read_text(encoding="utf-8")


def render_report(
    findings: Findings,
    plots: Plots,
    source: str,
    node_map: NodeMap | None = None,
    loss: pa.Table | None = None,
) -> str:
    """Render a complete HTML document without scripts, whose security policy forbids all network requests.

    Args:
        findings: The findings to show.
        plots: Plot data by victim and aggressor.
        source: Where the data came from, for the subtitle. It must not contain credentials.
        node_map: The worst nodes, if their usage is known.
        loss: Rows of `HOURLY_LOSS`. Without them, only incidents show when the problems did harm.
    """
    content = _render_findings(findings, plots, node_map, HOURLY_LOSS.empty_table() if loss is None else loss)
    if findings.breakdown and findings.breakdown.chart:
        content.insert(1, render_time_chart(findings.breakdown, shorten_names(findings), "panel plot"))
    return render_document("Noisy neighbour report", source, content, "colocate scan")


def render_document(title: str, subtitle: str, content: Element, command: str) -> str:
    """Wrap `content` in a self-contained HTML document, whose footer names the `command` that wrote it."""
    style = read_style_sheet()
    digest = base64.b64encode(hashlib.sha256(style.encode()).digest()).decode()
    policy = f"default-src 'none'; style-src 'sha256-{digest}'; base-uri 'none'; form-action 'none'"
    header = element("header", "", element("h1", "", title), element("p", "quiet", subtitle))
    footer = element("footer", "quiet", f"Written by {command}, a command of Co-location Advisor.")
    body = element("body", "report", header, element("main", "", content), footer)
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{policy}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"{to_html(element('title', '', title))}\n<style>{style}</style></head>\n{to_html(body)}</html>\n"
    )


def build_table(
    label: str, headers: Sequence[str], rows: Iterable[Iterable[Element | str]], total: int = 0
) -> Element:
    """Build a table. A header that starts with "#" marks a numeric column, and `total` counts omitted rows too."""
    classes = ["number" if header.startswith("#") else "" for header in headers]
    head = element("tr")
    for kind, header in zip(classes, headers, strict=True):
        head.append(element("th", kind, header.removeprefix("#"), scope="col"))
    body = element("tbody")
    for row in rows:
        cells = [element("td", kind, cell) for kind, cell in zip(classes, row, strict=True)]
        for cell, header in zip(cells, headers, strict=True):
            cell.set("data-label", header.removeprefix("#"))
            if any(len(word) > _MAX_UNBROKEN for word in " ".join(cell.itertext()).split()):
                cell.set("data-long", "")
        body.append(element("tr", "", *cells))
    table = element("table", "", element("thead", "", head), body)
    if total > len(body):
        table.insert(0, element("caption", "", f"The first {len(body):,} of {total:,}"))
    return element("div", "scroll", table, role="region", aria_label=label, tabindex=0)


def render_costs(findings: Findings, label: Label, victim: str = "") -> Iterator[Element]:
    """Draw the cluster's accounts by cause and by victim, or those of one `victim` by cause.

    Each chart adds up to the account's total in the period.
    """
    for title, account in (
        ("Delay summed over all requests", findings.lost_time),
        ("Waiting summed over all pods", findings.waiting),
    ):
        if account is None:
            continue
        losses = account.victims
        if victim:
            losses = {name: lost for name, lost in losses.items() if name == victim}
        if not any(lost.total_s_per_day for lost in losses.values()):
            continue
        by_cause, by_victim = _split_losses(losses, label)
        chart = _render_bars(f"{title}, by cause", by_cause, findings.days)
        if victim and losses[victim].crowding_s_per_day:
            chart.append(element("p", "quiet", wording.CROWDING_HELP))
        if left_out := _describe_left_out(list(losses.values()), findings.days):
            chart.append(element("p", "quiet", f"The total is the cost of sharing nodes. It leaves out {left_out}."))
        yield chart
        if not victim:
            yield _render_bars(f"{title}, by victim", by_victim, findings.days)


def render_card(
    finding: NoisyNeighbour, plots: Plots, names: Names, draw_timeline: DrawTimeline | None = None
) -> Element:
    """Show what was measured for one finding, and below it what the model estimates."""
    card = element(
        "article", "finding", element("h2", "", *_render_title(finding, names)), id=f"finding-{finding.rank}"
    )
    if finding.harm.has_loss:
        card.append(element("p", "figures measured", element("strong", "", describe_part(finding))))
    if share := finding.harm.latency_share:
        delay = wording.format_cost(finding)
        total = f"The total delay is {delay}, or {format_share(share)} of the victim's total request time."
        card.append(element("p", "quiet", total))
    elif finding.request_s == 0 and not finding.harm.has_loss:
        card.append(element("p", "quiet", _NO_DELAY_HELP))
    if (shares := wording.format_slow_requests(finding)) != "-":
        text = f"Share of slow requests at quiet times and next to the busy culprit: {shares}."
        card.append(element("p", "quiet", f"{text} {wording.SLOW_REQUESTS_HELP}"))
    if finding.slowdown is None:  # Its incidents have the plots.
        return card
    if plot := plots.get((finding.victim, finding.aggressor)):
        is_whole = describe_part(finding) == describe_effect(finding)
        quoted = finding.harm if is_whole and not finding.is_solved else None
        card.append(render_plot(plot, names[finding.victim], names[finding.aggressor], quoted, draw_timeline))
    else:
        card.append(element("p", "quiet", "No plot is available for this finding."))
    explanation = element("p", "quiet", ESTIMATE_HELP)
    card.append(collapse(ESTIMATE_TITLE, element("div", "estimate", explanation, _render_figures(finding))))
    return card


def _describe_left_out(losses: Sequence[LostTime], days: float) -> str:
    of_callees = sum(lost.excluded.get(Cause.DEPENDENCY, 0.0) for lost in losses)
    of_others = sum(lost.unexplained_s_per_day + sum(lost.excluded.values()) for lost in losses) - of_callees
    parts = {"of waiting for callees": days * of_callees, "from other or unknown causes": days * of_others}
    return " and ".join(f"{format_lost(seconds)} {name}" for name, seconds in parts.items() if seconds >= _MIN_LOST_S)


def _split_losses(losses: Mapping[str, LostTime], label: Label) -> tuple[list[_Bar], list[_Bar]]:
    """Return the bars by cause and the bars by victim, given each victim's loss."""
    by_aggressor = defaultdict[str, float](float)
    by_victim = {victim: lost.total_s_per_day for victim, lost in losses.items()}
    for lost in losses.values():
        for aggressor, cost in lost.aggressors.items():
            by_aggressor[aggressor] += cost
    crowding = ("crowding", sum(lost.crowding_s_per_day for lost in losses.values()), True)
    causes = [*_list_largest(by_aggressor, label, "other culprit"), crowding]
    victims = _list_largest(by_victim, label, "other victim")
    return causes, victims


def _list_largest(costs: Mapping[str, float], label: Label, noun: str) -> list[_Bar]:
    names = [name for name, cost in costs.items() if cost]
    names.sort(key=lambda name: -costs[name])
    bars = [(label(name), costs[name], True) for name in names[:_MAX_BARS]]
    if others := names[_MAX_BARS:]:
        bars.append((count_noun(len(others), noun), sum(costs[name] for name in others), False))
    return bars


def _render_bars(title: str, bars: Sequence[_Bar], days: float) -> Element:
    longest = max(cost for _, cost, is_drawn in bars if is_drawn)
    total = format_lost(days * sum(cost for _, cost, _ in bars))
    chart = element("ul", "bars")
    for name, cost, is_drawn in bars:
        if days * cost >= _MIN_LOST_S:
            meter = render_meter(cost / longest) if is_drawn else element("span")
            value = element("span", "number", format_lost(days * cost))
            chart.append(element("li", "", element("span", "", name), meter, value))
    return element("section", "panel", element("h2", "", f"{title}: {total}"), chart)


def _render_findings(findings: Findings, plots: Plots, node_map: NodeMap | None, loss: pa.Table) -> Element:
    """Render the outline, with the timeline and the map below the problems, and the costs below the scope."""
    outline = outline_report(findings, MAX_ROWS, MAX_ROWS)
    names = shorten_names(findings)
    page = element("div", "findings", element("p", "result", outline.headline))
    blocks = [block for section in outline.sections for block in section.blocks]
    locate = partial(_locate_harm, [block.incident for block in blocks if isinstance(block, IncidentStory)])
    map_position = 2
    for section in outline.sections:
        if cards := [block for block in section.blocks if isinstance(block, ProblemCard)]:
            page.append(fold_problems(list(map(render_block, section.blocks)), count_leading(cards, TOP_PROBLEMS)))
            page.extend(list(render_problem_timeline(findings, cards, loss, names, locate)))
            map_position = len(page)
            continue
        page.append(render_section(section))
        if section.title == EDITS_TITLE:
            map_position = len(page)
        if section.title == SCOPE_TITLE and not findings.breakdown:  # An answer has its own shares.
            page.append(element("div", "columns", *render_costs(findings, names.__getitem__)))
        if isinstance(section.blocks[-1], RankingTable):
            page.extend(list(_render_cards(findings, plots, names)))
    if node_map and node_map.nodes:
        drawing = render_map(node_map, findings.until)
        page.insert(map_position, element("div", "", element("h2", "part", MAP_TITLE), drawing))
    return page


def _locate_harm(shown: Sequence[Incident], problem: Problem, span: Span | None) -> str:
    """Link to the chart of a problem's incident at that time if the report has one, and otherwise to its card."""
    if span:
        since, until = span
        for incident in shown:
            if incident.id in problem.incidents and incident.start <= until and incident.last_seen >= since:
                return f"#incident-{incident.id}"
    return f"#problem-{problem.id}"


def render_section(section: Section) -> Element:
    """Render a section of an outline. Only the first of its steps or incidents is open."""
    if section.is_collapsed:
        details = collapse(section.title, element("div", "plan", *map(render_block, section.blocks)))
        details.set("class", "appendix")
        return details
    part = element("div", "", element("h2", "part", section.title) if section.title else None)
    for position, block in enumerate(section.blocks):
        content = render_block(block)
        if isinstance(block, Step) and position:
            content = collapse(f"{block.rank}. {block.title}", content)
        elif isinstance(block, IncidentStory) and position:
            content = collapse(_name_story(block), content)
        part.append(content)
    return part


def _name_story(story: IncidentStory) -> str:
    return f"{story.label}: {describe_shortage(story.incident)}. {summarize_incident(story.incident, story.names)}"


def render_problem(
    problem: ProblemCard, locate_step: Callable[[Action], str], evidence_url: str = "", title_tag: str = "p"
) -> Element:
    """Render one entry of the list of problems. `locate_step` returns the URL of a step of the plan."""

    def render_remedy(label: str, text: str, step: Action | None) -> Element:
        content = element("a", "", text, href=locate_step(step)) if step else text
        return element("p", "remedy", element("strong", "", f"{label}: "), content)

    fallback = problem.fallback
    evidence = element("a", "", "See the evidence", href=evidence_url) if evidence_url else None
    return element(
        "article",
        f"entry is-{problem.label}",
        element("span", "severity", problem.label.capitalize()),
        element(title_tag, "sentence", problem.problem.title),
        element("p", "quiet", f"{problem.consequence} {problem.status} ".lstrip(), evidence),
        render_remedy(problem.remedy.label, problem.remedy.text, problem.action),
        render_remedy(FALLBACK_LABEL, fallback.title, fallback) if fallback else None,
    )


def fold_problems(entries: Sequence[Element], shown: int = TOP_PROBLEMS) -> Element:
    """Show the first entries of the list of problems, and collapse the others."""
    content = element("div", "problems", *entries[:shown])
    if rest := entries[shown:]:
        content.append(collapse("More problems", element("div", "", *rest)))
    return content


def render_block(block: Block) -> Element:
    """Render a block of an outline."""
    match block:
        case ProblemCard():
            entry = render_problem(block, lambda step: f"#step-{step.rank}")
            entry.set("id", f"problem-{block.problem.id}")
            return entry
        case Paragraph():
            return element("p", "help" if block.is_quiet else "", block.text)
        case IncidentStory():
            title = element("h2", "", _name_story(block))
            figure = render_incident(block.incident, block.names)
            story = element("p", "", block.text)
            return element("article", "panel incident", title, story, figure, id=f"incident-{block.incident.id}")
        case RiskItem():
            return element("p", "risk", element("strong", "", f"{block.label}: "), block.text)
        case Item():
            label = f"{block.label}: " if block.label else "• "
            return element("p", "", element("span", "quiet", label), block.text)
        case Command():
            return element("code", "", block.text)
        case Patch():
            code = element("code")
            code.text = "\n".join(map(escape_unprintable, block.lines))
            return code
        case RankingTable():
            return _render_ranking(block)
        case Table():
            # A phone shows each row by itself, so an empty first cell cannot stand for the one above.
            rows = accumulate(block.rows, lambda above, row: [row[0] or above[0], *row[1:]])
            table = build_table(block.label, block.headers, rows, block.total)
            return collapse(block.label, table) if block.is_collapsed else table
        case Step():
            title = element("p", "title", block.title)
            entry = element("li", "", title, *map(render_block, block.blocks))
            return element("ol", "plan", entry, start=block.rank, id=f"step-{block.rank}")


def collapse(summary: str, content: Element) -> Element:
    """Hide content until the reader opens its summary."""
    return element("details", "", element("summary", "", summary), content)


def _render_ranking(ranking: RankingTable) -> Element:
    """Render the top findings, and collapse the rest, so that the first plot stays near."""
    scale = max(max(finding.high or 0.0, finding.slowdown or 0.0, 0.01) for finding in ranking.findings)
    rows = [_decorate_row(row, finding, scale) for row, finding in zip(ranking.rows, ranking.findings, strict=True)]
    if len(rows) <= _TOP_ROWS:
        table = build_table(ranking.label, ranking.headers, rows, ranking.total)
        return element("div", "ranking", table)
    summary = f"Findings {_TOP_ROWS + 1} to {len(rows)} of {ranking.total:,}"
    top = build_table(ranking.label, ranking.headers, rows[:_TOP_ROWS])
    rest = build_table(summary, ranking.headers, rows[_TOP_ROWS:])
    return element("div", "ranking", top, collapse(summary, rest))


def _decorate_row(row: Sequence[str], finding: NoisyNeighbour, scale: float) -> Iterator[Element | str]:
    rank, victim, aggressor, slowdown, interval, *others = row
    yield element("a", "", rank, href=f"#finding-{rank}")
    yield element("span", "name", victim, title=finding.victim)
    yield element("span", "", element("span", "name", aggressor, title=finding.aggressor), *_render_badges(finding))
    yield element("strong", "", slowdown)
    yield element("span", "range", interval, _draw_interval(finding, scale))
    yield from others


def _draw_interval(finding: NoisyNeighbour, scale: float) -> Element:
    def locate(slowdown: float | None) -> str:
        share = max(slowdown or 0.0, 0.0) / scale
        return f"{share:.1%}"

    bar = element("svg", "interval", aria_hidden="true")
    bar.append(element("line", "grid", x1=0, x2="100%", y1=6, y2=6))
    bar.append(element("line", "together", x1=locate(finding.low), x2=locate(finding.high), y1=6, y2=6))
    bar.append(element("circle", "", cx=locate(finding.slowdown), cy=6, r=3.5))
    return bar


def _render_badges(finding: NoisyNeighbour) -> Iterator[Element]:
    if finding.is_from_pressure:
        yield element("span", "badge", "waiting, not latency")
    if finding.reason == Reason.SHARE_OF_WAIT:
        yield element("span", "badge", "always busy: inferred")
    if finding.reason == Reason.HEAVY_LOAD:
        yield element("span", "badge", "inferred from load")
    if finding.remote_slowdown is not None:
        yield element("span", "badge", "also on other nodes")


def _render_cards(findings: Findings, plots: Plots, names: Names) -> Iterator[Element]:
    cleared = defaultdict[str, list[str]](list)
    for group in findings.neighbours:
        if group.verdict == Verdict.CLEARED:
            cleared[group.victim] += group.workloads
    for finding in findings.slowdowns[:MAX_ROWS]:
        card = render_card(finding, plots, names)
        if harmless := join_workloads(cleared[finding.victim], names, _MAX_NAMES_IN_CARD):
            card.append(element("p", "quiet", f"These neighbours were checked and do not slow it down: {harmless}."))
        culprit, victim = _name_sides(finding, names)
        title = f"{finding.rank}. {culprit} slows down {victim}"
        yield card if finding.rank <= _OPEN_CARDS else collapse(title, card)


def _name_sides(finding: NoisyNeighbour, names: Names) -> tuple[str, str]:
    """Return the words for the culprit and for the victim."""
    if conflict := finding.within_pod:
        return conflict.culprit, f"{join_names(conflict.victims, 2) or 'its other runs'} in the same pod"
    victim = "its own replicas" if finding.victim == finding.aggressor else names[finding.victim]
    return names[finding.aggressor], victim


def _render_title(finding: NoisyNeighbour, names: Names) -> Iterator[Element | str]:
    culprit, victim = _name_sides(finding, names)
    yield element("span", "name", culprit)
    yield element("span", "verb", " slowed down " if finding.is_solved else " slows down ")
    yield element("span", "name", victim)
    yield from _render_badges(finding)


def _render_figures(finding: NoisyNeighbour) -> Element:
    affected = "of the time" if finding.is_from_pressure else "of requests"
    figures = {
        f"slowdown (90 % interval {wording.format_interval(finding)})": describe_size(finding),
        "in the number of slow requests": format_change(finding.slow_request_increase),
    }
    if not finding.harm.has_loss:  # Otherwise the headline has the share that was observed in the period.
        figures[f"{affected} next to it"] = format_share(finding.affected_share)
    line = element("p", "figures")
    for label, value in figures.items():
        if value != "-":
            line.append(element("span", "", element("strong", "", value), f" {label}"))
    return line
