"""The overview: the problems with their times and changes, the map, the totals, the rest, and what was checked."""

from collections.abc import Sequence
from datetime import UTC, timedelta
from functools import partial
from typing import Final

import pyarrow as pa

from colocation_advisor.report.blocks import ProblemCard
from colocation_advisor.report.incidents import describe_shortage
from colocation_advisor.report.outline import outline_edits, outline_scope
from colocation_advisor.report.problems import (
    count_leading,
    describe_result,
    outline_problems,
)
from colocation_advisor.report.render.html import TOP_PROBLEMS, render_block, render_costs
from colocation_advisor.report.render.markup import element
from colocation_advisor.report.render.timeline import render_problem_timeline
from colocation_advisor.report.wording import describe_blind_spots
from colocation_advisor.server.ui.charts import render_incident, render_trend
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.incidents import list_incidents
from colocation_advisor.server.ui.listing import PAGE_SIZE, SHORT_PAGE, Cell, TitledTable, count_cell, render_listings
from colocation_advisor.server.ui.parts import (
    note,
    panel,
    render_history,
    render_node_map,
    render_problems,
    render_risks,
)
from diagnosis.findings.acceptance import list_annotation_errors
from diagnosis.findings.harm import rank_urgency, sum_by_hour
from diagnosis.findings.node_map import find_worst_incident
from diagnosis.findings.ranking import shorten_names
from diagnosis.harm.course import Span
from diagnosis.harm.loss_rows import select_loss
from diagnosis.problems.published import read_loss
from featurestore.records.causes import Cause
from featurestore.records.hourly_loss import HOURLY_LOSS
from featurestore.records.incidents import Incident
from featurestore.records.problems import Problem
from pipeline.times import format_time

#: The loss is known by hour, so a shorter period shows the latency instead.
_MIN_HOURLY_PERIOD: Final = timedelta(hours=12)
#: A link to a time of harm selects this much more time on both sides.
_MARGIN: Final = timedelta(minutes=5)
_MAX_NODES: Final = 6
_MAX_WARNINGS: Final = 5


def render_overview(context: Context) -> Content:
    """Say what is wrong, how badly, and what to do."""
    findings = context.findings
    if not (findings.workloads or findings.all_causes or findings.incidents):
        yield element("h1", "", "The results are not ready yet")
        yield note(
            f"They appear here as soon as the data of the cluster {context.cluster} has been collected and analysed."
            " If no schedule does that, run colocate collect and then colocate learn."
        )
        yield element("p", "", context.link("Check the data sources", "health"))
        return
    problems = outline_problems(findings, context.names)
    names = shorten_names(findings) | context.names
    scope = outline_scope(findings, names, names_unchecked=True)
    checked = panel(scope.title, *map(render_block, scope.blocks), *map(note, findings.notes))
    period = context.selection.period
    loss = read_loss(context.selection.whole, context.cluster, period) if period else HOURLY_LOSS.empty_table()
    yield element("h1", "", describe_result(findings, problems))
    if problems:
        yield render_problems(context)
        yield from render_problem_timeline(findings, problems, loss, names, partial(_locate_harm, context))
    leading = problems[: count_leading(problems, TOP_PROBLEMS)]
    edits = outline_edits(findings.plan, leading, names, PAGE_SIZE, shows_plan=False)
    if edits.blocks:
        yield element("section", "", element("h2", "", edits.title), *map(render_block, edits.blocks))
    yield from render_risks(context, findings.risks)
    if blind_spots := describe_blind_spots(findings):
        yield element("p", "warning", blind_spots)
    for error in list(list_annotation_errors(findings).values())[:_MAX_WARNINGS]:
        yield element("p", "warning", error)
    if not problems:
        yield checked
    yield render_node_map(context, _MAX_NODES)
    incident = _find_leading_incident(context, problems)
    if incident:
        title = f"{describe_shortage(incident)} at {format_time(incident.start, findings.until)}"
        yield panel(title, render_incident(context, incident))
    yield from _render_trend(context, loss, shows_latency=incident is None)
    yield element("div", "columns", *render_costs(findings, context.link_workload))
    yield from _render_tables(context, problems)
    if problems:
        yield checked


def _locate_harm(context: Context, problem: Problem, span: Span | None) -> str:
    """Return the URL of a problem, with a range around one of its times of harm if that is given."""
    if span is None:
        return context.url("problem", name=problem.id)
    start, end = span
    since, until = (f"{at.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}" for at in (start - _MARGIN, end + _MARGIN))
    return context.url("problem", name=problem.id, since=since, until=until)


def _render_tables(context: Context, cards: Sequence[ProblemCard]) -> Content:
    """List all problems unless the first cards show them, and the steps and incidents that belong to no problem."""
    findings = context.findings
    problems = []
    if len(findings.problems) > len(cards[: count_leading(cards, TOP_PROBLEMS)]):
        for position, card in enumerate(outline_problems(findings, context.names, findings.problems)):
            problem = card.problem
            keywords = " ".join([*map(context.shorten, problem.victims), *problem.nodes, *problem.findings])
            title = Cell(problem.title, link=("problem", {"name": problem.id}), keywords=keywords)
            problems.append([title, Cell(card.label, position), Cell(card.status)])
    linked = {name for problem in findings.problems for name in (*problem.findings, *problem.incidents)}
    actions = [each for each in findings.plan if linked.isdisjoint(each.finding_ids)]
    steps = [[count_cell(each.rank), Cell(each.title, link=("problem", {"name": each.id}))] for each in actions]
    incidents = [each for each in context.incidents if each.id not in linked and each.diagnosis is not Cause.REMOVAL]
    yield from render_listings(
        context,
        TitledTable("All problems", ("Problem", "Severity", "State"), problems, page_size=SHORT_PAGE),
        TitledTable("Other steps of the plan", ("#Step", "Action"), steps),
        list_incidents(context, "Other incidents", incidents),
    )


def _find_leading_incident(context: Context, problems: Sequence[ProblemCard]) -> Incident | None:
    """Return the incident to draw if the first problem is unsolved, and a chart of latency would not show it."""
    if not problems or problems[0].worst.is_solved or not problems[0].worst.harm.is_disruptive:
        return None
    return find_worst_incident([problems[0].worst], context.findings.incidents)


def _render_trend(context: Context, loss: pa.Table, *, shows_latency: bool) -> Content:
    period = context.selection.period
    slowed = [pair for pair in context.findings.findings if pair.request_s and context.owns(pair.victim)]
    if period is None or not slowed:
        return
    if period.until - period.since < _MIN_HOURLY_PERIOD:
        worst = max(slowed, key=rank_urgency)
        if shows_latency:
            yield render_history(context, worst.victim, [worst.aggressor])
        return
    if namespace := context.selection.namespace:
        loss = select_loss(namespace.select_rows(context.snapshot["hourly_loss"], "victim"), period)
    history = sum_by_hour(loss, "request_s")
    if len(history) > 1:
        lost_s = {int(hour.timestamp()): seconds for hour, seconds in zip(history.index, history, strict=True)}
        yield panel("Trend", render_trend(context, lost_s))
