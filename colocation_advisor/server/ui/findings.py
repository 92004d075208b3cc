"""The list of all findings with the plan, and the pages of one finding and of one action."""

import dataclasses
from typing import Final

from litestar.exceptions import NotFoundException

from colocation_advisor.report import wording
from colocation_advisor.report.html import fold_problems, render_problem
from colocation_advisor.report.markup import element
from colocation_advisor.report.plan_outline import format_gain
from colocation_advisor.report.problems import (
    describe_result,
    outline_problems,
)
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.incidents import list_incidents, render_story
from colocation_advisor.server.ui.listing import Cell, Listing, count_cell, render_listing, render_listings
from colocation_advisor.server.ui.parts import (
    bullets,
    list_other_causes,
    list_pairs,
    note,
    panel,
    render_acceptances,
    render_action,
    render_history,
    render_remedies,
    render_workload_usage,
)
from colocation_advisor.server.ui.workloads import render_evidence
from featurestore.findings.acceptance import index_acceptances, list_annotation_errors
from featurestore.findings.namespaces import disguise, list_team_ids
from featurestore.findings.problems.grouping import list_problems
from featurestore.findings.published import read_plan
from featurestore.incidents.occurrences import group_repeats, select_victims
from featurestore.records.causes import CAUSES
from featurestore.records.findings import Finding, Findings, NodeFinding, NoisyNeighbour
from featurestore.records.incidents import ResourceKind
from pipeline.formats import count_noun

_MAX_PLOTTED_CHANGES: Final = 6
_MAX_WARNINGS: Final = 5


def render_findings(context: Context) -> Content:
    """List all findings, the plan, and what the data could not show."""
    findings = context.findings
    if finding := _find_by_id(context, context.query.get("search", "")):
        yield from _render_finding(dataclasses.replace(context, query={**context.query, "search": ""}), finding)
        return
    yield element("h1", "", "Findings")
    yield note(f"Each finding names one victim and what harmed it. {wording.HARM_HELP}")
    for problem in list(list_annotation_errors(findings).values())[:_MAX_WARNINGS]:
        yield element("p", "warning", problem)
    pairs = list_pairs(context, "Noisy neighbours", findings.findings, describe_result(findings, []))
    yield from _describe_webhook(context)
    yield from render_listings(context, pairs, list_other_causes(context, findings.other_causes), _list_plan(context))
    if limitations := wording.list_limitations(findings):
        yield panel("Missing data and limitations", bullets(limitations))


def _describe_webhook(context: Context) -> Content:
    if count := sum(status.is_futile for status in context.webhook.values()):
        yield note(
            f"The webhook may not help with {count_noun(count, 'finding')}, because their workloads cannot safely"
            " run apart on these nodes. Follow the steps under What to do."
        )


def render_finding(context: Context) -> Content:
    """Show one finding with its fix and its evidence. Alerts link here."""
    finding = _find_by_id(context, context.require("name"))
    if finding is None:
        raise NotFoundException("There is no such finding any more. The Findings page lists the current ones.")
    yield from _render_finding(context, finding)


def render_step(context: Context) -> Content:
    """Show one action of the plan in full."""
    name = context.require("name")
    if not context.selection.is_restricted:
        context, name = _locate_action(context, name)
    action = next((action for action in context.findings.plan if action.id == name), None)
    if action is None:
        raise NotFoundException("The current plan has no such action. The Findings page lists the plan.")
    yield element("h1", "", action.title)
    yield note(f"Action {action.rank} of {len(context.findings.plan)}. Each collection renews the plan.")
    resized = [change for change in action.changes if change.pod_resources]
    charts = element("div", "columns")
    for change in resized[:_MAX_PLOTTED_CHANGES]:
        charts.extend(list(render_workload_usage(context, change.target, change.pod_resources)))
    yield charts
    yield panel("What to do", render_action(context, action))
    if pairs := [pair for pair in context.findings.findings if pair.id in action.finding_ids]:
        yield render_listing(context, list_pairs(context, "Its findings", pairs))
    if causes := [finding for finding in context.findings.other_causes if finding.id in action.finding_ids]:
        yield render_listing(context, list_other_causes(context, causes))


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
    subject = finding.subject
    [problem] = outline_problems(context.findings, context.names, list_problems(context.findings, [finding]))
    place = (
        context.link_workload(subject.victim)
        if subject.victim
        else context.link(subject.node, "node", name=subject.node)
    )
    cause = context.link_workload(subject.aggressor) if subject.aggressor else CAUSES[finding.cause].name
    if subject.aggressor and subject.aggressor == subject.victim:
        yield element("h1", "", "The replicas of ", place)
    else:
        yield element("h1", "", place, " and ", cause)
    yield fold_problems([render_problem(problem, "#fix" if problem.action else "")])
    if isinstance(finding, NodeFinding):
        yield note(f"{wording.describe_other_cause(finding, context.names)}.")
    occurrences = [incident for incident in context.incidents if incident.id in finding.incidents]
    if isinstance(finding, NoisyNeighbour) and finding.slowdown is not None:
        yield render_evidence(context, finding)
    elif occurrences:
        yield render_story(context, group_repeats(occurrences)[0][0])
    if problem.action:
        yield render_remedies(context, [finding])
    if subject.victim and context.owns(subject.victim):
        if finding.kind is ResourceKind.COMPUTE:
            yield render_history(context, subject.victim, [subject.aggressor])
        yield element("div", "columns", *render_workload_usage(context, subject.victim))
    if own := select_victims(occurrences, lambda workload: workload in finding.victims):
        yield render_listing(context, list_incidents(context, own, title="The incidents of this finding"))
    pairs = context.findings.findings
    if others := [pair for pair in pairs if pair.aggressor == subject.aggressor and pair.id != finding.id]:
        yield render_listing(context, list_pairs(context, "Other harm from this aggressor", others))
    yield from render_acceptances(context, [subject])


def _list_plan(context: Context) -> Listing:
    rows = []
    for action in context.findings.plan:
        title = Cell(action.title, link=("action", {"name": action.id}))
        gain = Cell(format_gain(action, context.findings.days) or "-", action.gain_s_per_day)
        rows.append([count_cell(action.rank), title, gain])
    return Listing("What to do", ("#Step", "Action", "Removes about"), rows)
