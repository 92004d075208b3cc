"""The overview: the problems, the map, and then the totals and what was checked."""

from datetime import timedelta
from typing import Final

from colocation_advisor.report.html import render_block, render_costs
from colocation_advisor.report.markup import element
from colocation_advisor.report.outline import outline_scope
from colocation_advisor.report.problems import (
    build_problems,
    describe_result,
)
from colocation_advisor.report.wording import describe_blind_spots
from colocation_advisor.server.ui.charts import render_trend
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.parts import (
    note,
    panel,
    render_history,
    render_node_map,
    render_problems,
)
from featurestore.findings.harm import rank_urgency, select_loss, sum_by_hour
from featurestore.findings.published import read_loss
from featurestore.findings.ranking import shorten_names

#: The loss is known by hour, so a shorter period shows the latency instead.
_MIN_HOURLY_PERIOD: Final = timedelta(hours=12)
_MAX_NODES: Final = 6


def render_overview(context: Context) -> Content:
    """Say what is wrong, how badly, and what to do."""
    findings = context.findings
    if not (findings.workloads or findings.all_causes or findings.incidents):
        yield element("h1", "", "Nothing has been learned yet")
        if namespace := context.selection.namespace:
            yield note(f"No workload of the namespace {namespace.name} is known in the cluster {context.cluster}.")
            yield note("A function belongs to the Kubernetes namespace of its pods, such as openwhisk.")
            return
        yield note(
            "Findings appear after colocate collect and colocate learn, which the server runs on its schedule."
        )
        yield element("p", "", context.link("Check the data sources", "health"))
        return
    problems = build_problems(findings, context.names)
    names = shorten_names(findings) | context.names
    scope = outline_scope(findings, names, names_unchecked=True)
    checked = panel(scope.title, *map(render_block, scope.blocks), *map(note, findings.notes))
    yield element("h1", "", describe_result(findings, problems))
    if problems:
        yield render_problems(context, problems)
    if blind_spots := describe_blind_spots(findings):
        yield element("p", "warning", blind_spots)
    if not problems:
        yield checked
    yield render_node_map(context, _MAX_NODES)
    yield from _render_trend(context)
    yield element("div", "columns", *render_costs(findings, context.link_workload))
    if problems:
        yield checked


def _render_trend(context: Context) -> Content:
    period = context.selection.period
    slowed = [pair for pair in context.findings.findings if pair.request_s and context.owns(pair.victim)]
    if period is None or not slowed:
        return
    if period.until - period.since < _MIN_HOURLY_PERIOD:
        worst = max(slowed, key=rank_urgency)
        yield render_history(context, worst.victim, [worst.aggressor])
        return
    if namespace := context.selection.namespace:
        loss = select_loss(namespace.select_rows(context.snapshot["hourly_loss"], "victim"), period)
    else:
        loss = read_loss(context.snapshot, context.cluster, period)
    history = sum_by_hour(loss, "request_s")
    if len(history) > 1:
        lost_s = {int(hour.timestamp()): seconds for hour, seconds in zip(history.index, history, strict=True)}
        yield panel("Trend", render_trend(context, lost_s))
