"""The overview, the list of all findings with the plan, and the page of one action."""

import dataclasses
from datetime import timedelta
from typing import Final
from xml.etree.ElementTree import Element

from litestar.exceptions import NotFoundException
from msgspec.structs import replace

from colocation_advisor.report import wording
from colocation_advisor.report.harm_list import (
    describe_result,
    describe_state,
    describe_when,
    describe_with_acceptance,
)
from colocation_advisor.report.html import build_table, render_costs
from colocation_advisor.report.markup import element
from colocation_advisor.report.outline import format_costs
from colocation_advisor.report.plan_outline import Detail
from colocation_advisor.server.ui.charts import render_trend
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.listing import MISSING, Cell, Listing, count_cell, render_listing, render_listings
from colocation_advisor.server.ui.parts import (
    bullets,
    cost_cell,
    list_other_causes,
    list_pairs,
    note,
    panel,
    render_action,
    render_remedies,
    tiles,
)
from featurestore.findings.acceptance import index_acceptances, list_problems
from featurestore.findings.harm import select_loss, sum_by_hour, weigh_harm
from featurestore.findings.namespaces import disguise, list_team_ids
from featurestore.findings.published import read_loss, read_plan
from featurestore.findings.ranking import shorten_names
from featurestore.records.findings import Finding, Findings, FindingState, NoisyNeighbour
from pipeline.records import Period

_NEWS_PERIOD: Final = timedelta(days=7)
_MAX_NEWS: Final = 5


def render_overview(context: Context) -> Content:
    """Say how much time is lost, to whom, what to do next, and what has changed."""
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
    yield element("h1", "", describe_result(findings))
    yield note(wording.describe_scope(findings))
    if partial_loss := wording.describe_partial_loss(findings, shorten_names(findings)):
        yield note(partial_loss)
    if costs := wording.describe_accounts(findings):
        yield element("p", "", costs)
    until = findings.until or context.now
    latest = until if context.selection.time_range else max(until, context.now)  # A fix can be newer than the model.
    news = [each for each in findings.all_causes if each.since and until - _NEWS_PERIOD <= each.since <= latest]
    resolved = sum(not finding.state.is_open for finding in news)
    # The trend below shows request time, so this figure does too if any was measured.
    suffered = [pair for pair in findings.findings if context.owns(pair.victim)]
    request_s = sum(pair.request_s or 0.0 for pair in suffered)
    lost = wording.format_lost(request_s) if request_s else format_costs(suffered)
    yield tiles(
        {
            "Lost to noisy neighbours": "none measured" if lost == MISSING.text else lost,
            "Open findings": f"{sum(each.state.is_open for each in findings.all_causes):,}",
            "New in 7 days": f"{len(news) - resolved:,}",
            "Ended in 7 days": f"{resolved:,}",
        }
    )
    yield from _render_harms(context)
    charts = render_costs(findings, context.link_workload)
    yield element(
        "div",
        "columns",
        *charts,
        panel("Request time lost to noisy neighbours", _render_trend(context)),
        panel("Next action", *_render_next_action(context)),
    )
    yield panel(
        "What is new", _render_news(context, news), element("p", "", context.link("All findings", "findings"))
    )


def render_findings(context: Context) -> Content:
    """List all findings, the plan, and what the data could not show."""
    findings = context.findings
    yield element("h1", "", "Findings")
    if finding := _find_by_id(context, context.query.get("search", "")):
        yield from _render_finding(dataclasses.replace(context, query={**context.query, "search": ""}), finding)
        return
    yield note("Select a harm to see its evidence. Time lost adds up the extra latency of all requests.")
    for problem in list(list_problems(findings).values())[:_MAX_NEWS]:
        yield element("p", "warning", problem)
    pairs = list_pairs(context, "Noisy neighbours", findings.findings, describe_result(findings))
    yield from render_listings(context, pairs, list_other_causes(context, findings.other_causes), _list_plan(context))
    if findings.notes:
        yield panel("Missing data and limitations", bullets(findings.notes))


def render_step(context: Context) -> Content:
    """Show one action of the plan in full."""
    name = context.require("name")
    if not context.selection.is_restricted:
        context, name = _locate_action(context, name)
    action = next((action for action in context.findings.plan if action.id == name), None)
    if action is None:
        raise NotFoundException("The current plan has no such action. The Findings page lists the plan.")
    yield element("h1", "", f"Action {action.rank}")
    yield note("Each collection renews the plan.")
    yield panel(action.title, render_action(context, action, Detail.EVERYTHING))
    if pairs := [pair for pair in context.findings.findings if pair.rank in action.findings]:
        yield render_listing(context, list_pairs(context, "Its findings", pairs))


def _locate_action(context: Context, name: str) -> tuple[Context, str]:
    """Return the context of the plan that has an action, and its ID there. A team may have sent the link."""
    saved = read_plan(context.backend.get_snapshot(), context.cluster) or Findings()
    for namespace, plan in {"": saved.plan, **saved.team_plans}.items():
        for action in plan:
            if name in (action.id, disguise(context.snapshot, action.id)):
                return context.switch_namespace(namespace), action.id
    return context, name


def _find_by_id(context: Context, name: str) -> Finding | None:
    """Look up a finding's own ID, the one that accepts it or, for an operator, the one that a team sees."""
    if not name:
        return None
    acceptances = index_acceptances(context.findings)
    for finding in context.findings.all_causes:
        ids = [finding.id]
        if acceptance := acceptances.get(finding.subject):
            ids.append(acceptance.id)
        if not context.selection.is_restricted:
            ids += list_team_ids(context.snapshot, finding.subject)
        if name in ids:
            return finding
    return None


def _render_finding(context: Context, finding: Finding) -> Content:
    if isinstance(finding, NoisyNeighbour):
        yield from render_listings(context, list_pairs(context, "Noisy neighbours", [finding]))
    else:
        yield from render_listings(context, list_other_causes(context, [finding]))
    yield render_remedies(context, [finding])


def _list_plan(context: Context) -> Listing:
    rows = []
    for action in context.findings.plan:
        title = Cell(action.title, link=("action", {"name": action.id}))
        rows.append([count_cell(action.rank), title, cost_cell(action.gain_s_per_day)])
    return Listing("What to do", ("#Step", "Action", "#Gain"), rows)


def _render_harms(context: Context) -> Content:
    entries = sorted(context.findings.current, key=weigh_harm, reverse=True)
    groups = {"Worst harm": entries}
    if namespace := context.selection.namespace:
        groups = {
            f"Who harms {namespace.name}": [entry for entry in entries if namespace.owns(entry.victim)],
            f"Whom {namespace.name} harms": [entry for entry in entries if not namespace.owns(entry.victim)],
        }
    link = context.link_workload
    for title, group in groups.items():
        rows = [
            (
                link(entry.aggressor),
                link(entry.victim),
                describe_with_acceptance(entry, context.accepted),
                describe_when(entry, context.findings.until),
            )
            for entry in group[:_MAX_NEWS]
        ]
        if rows:
            table = build_table(title, ("Aggressor", "Victim", "Harm", "#Last seen"), rows, len(group))
            yield element("section", "", element("h2", "", title), table)


def _render_trend(context: Context) -> Element:
    until = context.findings.until or context.now
    period = context.selection.time_range or Period(until - _NEWS_PERIOD, until)
    if namespace := context.selection.namespace:
        loss = select_loss(namespace.select_rows(context.snapshot["hourly_loss"], "victim"), period)
    else:
        loss = read_loss(context.snapshot, context.cluster, period)
    history = sum_by_hour(loss, "request_s")
    if not history.any():
        return note("No such loss was measured. The trend needs a latency metric, and does not include waiting.")
    if len(history) < 2:
        return note("The trend has one point for each hour. It appears with the second.")
    return render_trend(
        context, {int(hour.timestamp()): lost_s for hour, lost_s in zip(history.index, history, strict=True)}
    )


def _render_next_action(context: Context) -> Content:
    plan = context.findings.plan
    if namespace := context.selection.namespace:
        plan = sorted(plan, key=lambda action: not (action.changes and namespace.can_apply(action)))
    action = next(iter(plan), None)
    if action is None:
        yield note("The plan has no action. The Findings page lists what the data could not show.")
        return
    yield element("p", "lead", action.title)
    yield render_action(context, replace(action, changes=[]), Detail.GAIN_AND_COST)
    victims = list(filter(context.owns, action.victims))
    url = context.url("workload", name=victims[0]) if victims else context.url("findings")
    yield element("p", "", element("a", "button", "See the evidence and the fix", href=url))


def _render_news(context: Context, news: list[Finding]) -> Element:
    if not news:
        return note("No finding changed its state in the last 7 days.")
    news = sorted(news, key=lambda finding: finding.since or context.now, reverse=True)
    return element("ul", "news", *(_render_change(context, finding) for finding in news[:_MAX_NEWS]))


def _render_change(context: Context, finding: Finding) -> Element:
    label = finding.state.label
    if finding.state is FindingState.ACTIVE:
        label = "new" if finding.since == finding.first_seen else "back"
    subject = finding.subject
    badge = element("span", "badge", label)
    place = (
        context.link_workload(subject.victim)
        if subject.victim
        else context.link(subject.node, "node", name=subject.node)
    )
    cause = context.link_workload(subject.aggressor) if subject.aggressor else wording.CAUSES[finding.cause]
    detail = f" {describe_state(finding)}"
    return element("li", "", badge, " ", place, ", harmed by ", cause, ".", element("span", "quiet", detail))
