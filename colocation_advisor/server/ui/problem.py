"""The page of one problem: what happened, the fix, a chart, and then its victims, occurrences and other charts.

A link can also name one of the problem's findings, incidents or actions. The page then shows that one in full.
"""

import dataclasses
from collections.abc import Sequence
from functools import partial
from typing import Final
from xml.etree.ElementTree import Element

from litestar.exceptions import NotFoundException
from msgspec.structs import replace

from colocation_advisor.report import wording
from colocation_advisor.report.acceptance import ACCEPT_TITLE, outline_acceptances
from colocation_advisor.report.blocks import Item, Section
from colocation_advisor.report.incidents import describe_shortage
from colocation_advisor.report.plan_outline import outline_action_page
from colocation_advisor.report.problems import outline_problems
from colocation_advisor.report.render.html import fold_problems, render_card, render_problem, render_section
from colocation_advisor.report.render.markup import element
from colocation_advisor.server.ui.charts import render_excerpt
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.incidents import list_occurrences, render_story
from colocation_advisor.server.ui.listing import render_details
from colocation_advisor.server.ui.parts import (
    list_findings,
    locate_step,
    note,
    panel,
    render_history,
    render_workload_usage,
)
from diagnosis.findings.acceptance import identify_acceptance, index_acceptances, list_annotation_errors
from diagnosis.incidents.history.occurrences import group_repeats
from diagnosis.problems.grouping import list_problems
from diagnosis.problems.published import read_incidents, read_plan, read_plots
from diagnosis.problems.titles import describe_part, name_cause
from diagnosis.team_access.namespaces import disguise, list_team_ids
from featurestore.records.actions import Action
from featurestore.records.causes import CAUSES, Cause
from featurestore.records.findings import Finding, Findings, NodeFinding, NoisyNeighbour, Subject
from featurestore.records.incidents import Incident, ResourceKind
from featurestore.records.problems import Problem

_MAX_PLOTTED_CHANGES: Final = 6
_MAX_ACCEPTANCES: Final = 20


def render_problem_page(context: Context) -> Content:
    """Show the problem to which an ID belongs, or an incident or an action that belongs to none."""
    name = context.require("name")
    if not context.selection.is_restricted:
        context, name = _locate_action(context, name)
    action = next((each for each in context.findings.plan if each.id == name), None)
    incident = next((each for each in read_incidents(context.snapshot, context.cluster) if each.id == name), None)
    if finding := _find_finding(context, set(action.finding_ids) if action else {name}):
        yield from _render_problem(context, finding, incident, action)
    elif incident:
        yield element("h1", "", describe_shortage(incident))
        yield note("This incident belongs to no problem.")
        yield render_story(context, incident)
        repeats = next((group for group in group_repeats(context.incidents) if incident in group), [incident])
        yield from render_details(context, list_occurrences(context, repeats))
    elif action:
        yield element("h1", "", "A step of the plan")
        yield from _render_fix(context, action)
    else:
        raise NotFoundException("No problem has this ID, or it has expired. The overview lists all problems.")


def _locate_action(context: Context, name: str) -> tuple[Context, str]:
    """Return the context of the plan that has an action, and its ID there. A team may have sent the link.

    Any other ID gets the whole cluster. The link of an alert names a namespace, whose own plan is for its team.
    """
    saved = read_plan(context.backend.get_snapshot(), context.cluster) or Findings()
    for namespace, plan in {"": saved.plan, **saved.team_plans}.items():
        for action in plan:
            if name in (action.id, disguise(context.snapshot, action.id)):
                return context.switch_namespace(namespace), action.id
    return context.switch_namespace(""), name


def _find_finding(context: Context, ids: set[str]) -> Finding | None:
    """Return the most urgent finding to which one of the IDs refers."""
    findings = [finding for problem in context.findings.problems for finding in context.list_members(problem)]
    findings += context.findings.background
    for finding in findings:
        if ids.intersection([finding.id, finding.problem_id, *finding.incidents]):
            return finding
    # A finding that has joined another problem shares the following IDs with those that have not.
    acceptances = index_acceptances(context.findings)
    for finding in findings:
        aliases = [acceptances[subject].id for subject in _list_acceptable(finding) if subject in acceptances]
        aliases.append(finding.problem_subject.id)
        if not context.selection.is_restricted:
            aliases += list_team_ids(context.snapshot, finding)
        if ids.intersection(aliases):
            return finding
    return None


def _list_acceptable(finding: Finding) -> list[Subject]:
    return [identify_acceptance(finding)] if CAUSES[finding.root_cause].alerts else []


def _render_problem(context: Context, finding: Finding, incident: Incident | None, action: Action | None) -> Content:
    """Show the problem of a finding, with the charts of that finding."""
    related = [each for each in context.findings.all_causes if each.problem_id == finding.problem_id]
    listed = [each for each in context.findings.problems if each.id == finding.problem_id]
    [problem] = listed or list_problems(context.findings, related)
    members = context.list_members(problem)
    steps = [each for each in context.findings.plan if set(each.finding_ids).intersection(problem.findings)]
    if action is None and problem.action is not None:
        action = context.findings.plan[problem.action]
    position = context.findings.plan.index(action) if action else None
    [card] = outline_problems(context.findings, context.names, [replace(problem, action=position)])
    if finding.receipt and not action and len(problem.victims) > 1:
        proof = Item(f"Proof for {context.shorten(finding.victim)}", finding.receipt.description)
        card = dataclasses.replace(card, remedy=proof)
    yield fold_problems([render_problem(card, partial(locate_step, context, card, ""), title_tag="h1")])
    if finding.victim not in problem.victims[:1] and finding.harm.has_loss:
        harm = f"{context.shorten(finding.victim)}: {describe_part(finding)}"
        yield element("p", "lead", f"The title names the worst victim. The charts show the harm to {harm}.")
    if finding.is_withdrawn:
        claim = f"The finding that {name_cause(finding, context.names)} harmed {context.shorten(finding.victim)}"
        yield element("p", "warning", f"{claim} is no longer supported by the data.")
    elif isinstance(finding, NodeFinding):
        yield note(f"{wording.describe_other_cause(finding, context.names)}.")
    charts = _draw_charts(context, finding, incident)
    fix = list(_render_fix(context, action, steps)) if action else []
    # A reader who has selected an occurrence wants to see that first.
    chart_position = 0 if incident else 1
    yield from [*fix[:chart_position], *charts[:1], *fix[chart_position:]]
    status = context.webhook.get(finding.id)
    if status and finding.subject.aggressor and finding.state.is_open:
        yield note(context.shorten_text(status.explanation))
    yield from _render_tables(context, problem)
    yield from charts[1:]
    yield from _render_acceptances(context, [finding, *members])


def _draw_charts(context: Context, finding: Finding, incident: Incident | None) -> list[Element]:
    """Return a finding's charts, beginning with the one that shows its harm best or, once it is solved, the proof."""
    evidence = []
    if not finding.is_withdrawn:
        if isinstance(finding, NoisyNeighbour) and finding.slowdown is not None:
            evidence.append(_render_estimate(context, finding))
        occurrences = group_repeats(each for each in context.incidents if each.id in finding.incidents)
        if occurrences and incident is None:
            evidence.append(render_story(context, occurrences[0][0]))
    history = []
    victim = finding.victim
    if context.owns(victim):
        if finding.kind is ResourceKind.COMPUTE:
            is_throttled = finding.cause is Cause.CPU_LIMIT
            history.append(render_history(context, victim, [finding.subject.aggressor], is_throttled=is_throttled))
        elif finding.is_solved or not (evidence or incident):
            history.append(element("div", "columns", *render_workload_usage(context, victim)))
    charts = history + evidence if finding.is_solved else evidence + history
    return [render_story(context, incident), *charts] if incident else charts


def _render_estimate(context: Context, pair: NoisyNeighbour) -> Element:
    plots = read_plots(context.snapshot, context.cluster, pair.victim)
    card = render_card(pair, plots, context.names, render_excerpt)
    link = context.link("How the verdict was reached", "pair", victim=pair.victim, aggressor=pair.aggressor)
    card.append(element("p", "", link))
    return card


def _render_fix(context: Context, action: Action, steps: Sequence[Action] = ()) -> Content:
    """Show an action, and link to the problem's other steps. The page's script adds a copy button to each command."""
    content = element("div", "plan")
    for earlier in context.findings.plan:
        if earlier.rank in action.requires:
            link = context.link(earlier.title, "problem", name=earlier.id)
            content.append(element("p", "warning", f"First apply step {earlier.rank}: ", link))
    owners = {each.namespace: each for each in reversed(action.alternatives)}
    others = []
    for namespace, alternative in sorted(owners.items()):
        title = f"a fix that changes only the namespace {namespace}" if namespace else "the fix for the whole cluster"
        link = context.link(title, "problem", name=alternative.id)
        if alternative.is_recommended:
            content.append(element("p", "", "Recommended instead: ", link, "."))
        elif namespace:
            others.append(link)
    if others:
        is_recommended = not any(each.is_recommended for each in owners.values())
        opening = "We recommend the fix below. " if is_recommended else ""
        links = [part for link in others for part in (", and ", link)][1:]
        content.append(element("p", "quiet", f"{opening}There is also ", *links, "."))
    content.extend(list(map(render_section, outline_action_page(action, context.names, context.findings.days))))
    for step in steps:
        if step is not action:
            link = context.link(step.title, "problem", name=step.id)
            content.append(element("p", "", "Also for this problem: ", link))
    lead = element("p", "lead", context.link(action.title, "problem", name=action.id))
    section = panel("What to do", lead, content)
    section.set("id", "fix")
    yield section
    resized = [change for change in action.changes if change.pod_resources]
    charts = element("div", "columns")
    for change in resized[:_MAX_PLOTTED_CHANGES]:
        charts.extend(list(render_workload_usage(context, change.target, change.pod_resources)))
    yield charts


def _render_tables(context: Context, problem: Problem) -> Content:
    members = context.list_members(problem)
    own = [each for each in members if each.id not in problem.consequences]
    yield from render_details(context, list_findings(context, "Victims", own))
    if problem.culprits and any(each.harm.request_share and not each.is_solved for each in own):
        yield note(wording.HARM_HELP)
    if consequences := [each for each in members if each.id in problem.consequences]:
        yield from render_details(context, list_findings(context, "Possible consequences", consequences))
        yield note("This harm began and ended with the problem, but it may have another cause.")
    ids = set(problem.incidents)
    occurrences = [each for each in context.incidents if each.id in ids]
    yield from render_details(context, list_occurrences(context, occurrences))


def _render_acceptances(context: Context, findings: Sequence[Finding]) -> Content:
    """Show the annotations that accept some findings, and what is wrong with the current annotations."""
    subjects = [subject for each in findings if not each.is_withdrawn for subject in _list_acceptable(each)]
    victims = {subject.victim for subject in subjects}
    for victim, error in list_annotation_errors(context.findings).items():
        if victim in victims:
            yield element("p", "warning", error)
    if blocks := list(outline_acceptances(context.findings, subjects[:_MAX_ACCEPTANCES], context.names)):
        yield render_section(Section(ACCEPT_TITLE, blocks, is_collapsed=True))
