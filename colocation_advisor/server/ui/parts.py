"""Elements and tables that several pages share."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final
from xml.etree.ElementTree import Element

from msgspec.structs import replace

from colocation_advisor.report import wording
from colocation_advisor.report.acceptance import ACCEPT_TITLE, outline_acceptances
from colocation_advisor.report.harm_list import describe_pair, describe_state
from colocation_advisor.report.html import render_block
from colocation_advisor.report.markup import element
from colocation_advisor.report.outline import measure_loss
from colocation_advisor.report.plan_outline import Detail, outline_action
from colocation_advisor.server.ui.charts import render_timeline
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.listing import MISSING, Cell, Listing, node_cell, time_cell, workload_cell
from featurestore.findings.acceptance import list_problems
from featurestore.records.finding_parts import Action
from featurestore.records.findings import Finding, NoisyNeighbour, OtherCause, Subject
from pipeline.errors import ColocationError
from rules.webhook_status import WebhookStatus

_STATE_HEADERS: Final = ("#Time lost", "#Last seen", "State")
_MAX_SUBJECTS: Final = 20


def panel(title: str, *content: Element | None) -> Element:
    """Put content into a box with a heading."""
    return element("section", "panel", element("h2", "", title), *content)


def note(text: str) -> Element:
    """Return a paragraph that explains the content, or its absence."""
    return element("p", "quiet", text)


def bullets(items: Iterable[str]) -> Element:
    """Return a list of sentences."""
    return element("ul", "", *(element("li", "", item) for item in items))


def tiles(figures: Mapping[str, str]) -> Element:
    """Show a few labelled figures in large type."""
    row = element("dl", "tiles")
    for label, value in figures.items():
        row.append(element("div", "", element("dt", "", label), element("dd", "", value)))
    return row


def cost_cell(lost_s: float | None, largest_s: float = 0.0) -> Cell:
    """Show a time lost per day, with a bar if the column's largest value is given."""
    if not lost_s:
        return MISSING
    return Cell(wording.format_daily(lost_s), lost_s, share=lost_s / largest_s if largest_s else None)


def render_action(context: Context, action: Action, detail: Detail) -> Element:
    """Show an action without its title. The page's script adds a copy button to each command."""
    content = element("div", "plan")
    for earlier in context.findings.plan:
        if earlier.rank in action.requires:
            link = context.link(earlier.title, "action", name=earlier.id)
            content.append(element("p", "warning", f"First apply step {earlier.rank}: ", link))
    for alternative in action.alternatives:
        owner = alternative.namespace or "the cluster"
        link = context.link("an alternative", "action", name=alternative.id)
        content.append(element("p", "warning", f"The plan of {owner} has ", link, ". Apply only one of the two."))
    step = outline_action(replace(action, requires=[], findings=[]), context.names, detail)  # Pages link to both.
    content.extend(list(map(render_block, step.blocks)))
    return content


def render_plan(context: Context, plan: Sequence[Action], empty: str) -> Element:
    """Show the first of some actions and link to the others, or say why there are none."""
    if not plan:
        return panel("What to do", note(empty))
    first, *later = plan
    section = panel("What to do", element("p", "lead", first.title))
    section.set("id", "fix")
    section.append(render_action(context, first, Detail.REASON))
    section.append(element("p", "", context.link("Patches, undo and rejected remedies", "action", name=first.id)))
    for action in later:
        section.append(
            element("p", "", f"Step {action.rank}: ", context.link(action.title, "action", name=action.id))
        )
    return section


def render_remedies(context: Context, findings: Sequence[Finding]) -> Element:
    """Show the actions for some findings or, if there are none, the states that say why."""
    states = dict.fromkeys(describe_state(finding) for finding in findings if not finding.needs_action)
    return render_plan(
        context,
        select_actions(context, findings),
        " ".join(states) or "The plan has no action. The Findings page says why.",
    )


def select_actions(context: Context, findings: Iterable[Finding]) -> list[Action]:
    """Return the actions that resolve any of the findings."""
    ids = {finding.id for finding in findings}
    return [action for action in context.findings.plan if ids.intersection(action.finding_ids)]


def render_acceptances(context: Context, subjects: Iterable[Subject]) -> Content:
    """Show the IDs and the annotations that accept some findings, and what is wrong with the current annotations."""
    subjects = list(dict.fromkeys(subjects))[:_MAX_SUBJECTS]
    victims = {subject.victim for subject in subjects}
    for victim, problem in list_problems(context.findings).items():
        if victim in victims:
            yield element("p", "warning", problem)
    if blocks := list(outline_acceptances(context.findings, subjects, context.names)):
        yield panel(ACCEPT_TITLE, element("div", "plan", *map(render_block, blocks)))


def render_history(context: Context, *, node: str = "", workload: str = "", first: Sequence[str] = ()) -> Element:
    """Draw the result of `read_timeline`, or say why there is none."""
    title = "CPU usage by workload" if node else "CPU usage on its nodes"
    try:
        timeline = context.read_timeline(node, workload, first)
    except FileNotFoundError:
        return panel(
            title, note("This server has no stored history. If it is a replica, open this page on the writer.")
        )
    except ColocationError as error:
        cause = "" if context.selection.is_restricted else f" ({error})"
        return panel(title, note(f"The history cannot be read now{cause}. Reload the page to try again."))
    if timeline is None:
        return panel(title, note("Too little usage is stored for it in this range."))
    if any(timeline.latency_s):
        title = "Latency, and the CPU usage of the neighbours on its nodes"
    return panel(title, render_timeline(context, timeline, node, workload))


def list_pairs(context: Context, title: str, pairs: Sequence[NoisyNeighbour], empty: str = "") -> Listing:
    """List noisy neighbours with their state. The harm links to the evidence."""
    rows = []
    for pair in pairs:
        evidence = ("pair", {"victim": pair.victim, "aggressor": pair.aggressor})
        rows.append(
            [
                workload_cell(context, pair.victim),
                workload_cell(context, pair.aggressor),
                Cell(describe_pair(pair), pair.rank, evidence),
                *_describe_state(context, pair),
                *_describe_webhook(context.webhook.get(pair.subject.id)),
            ]
        )
    headers = ["Victim", "Aggressor", "Harm", *_STATE_HEADERS]
    if context.webhook:
        headers.append("Webhook")
    return Listing(title, headers, rows, empty)


def list_other_causes(context: Context, findings: Sequence[OtherCause]) -> Listing:
    """List the slowdowns for which no neighbour is to blame."""
    rows = []
    for finding in findings:
        subject = finding.subject
        place = workload_cell(context, subject.victim) if subject.victim else node_cell(subject.node)
        cause = wording.capitalize(wording.CAUSES[finding.cause])
        rows.append(
            [
                place._replace(text=wording.describe_other_cause(finding, context.names)),
                Cell(cause),
                Cell(wording.describe_size(finding), finding.slowdown),
                *_describe_state(context, finding),
            ]
        )
    headers = ("Where", "Cause", "#Slowdown", *_STATE_HEADERS)
    return Listing("Slow for other reasons", headers, rows)


def _describe_state(context: Context, finding: Finding) -> list[Cell]:
    state = finding.state
    lost_s = measure_loss([finding]) if isinstance(finding, NoisyNeighbour) else finding.request_s
    label = state.label
    if until := context.accepted.get(finding.subject):
        label += f", accepted until {until}"
    return [
        Cell(wording.format_cost(finding), lost_s),
        time_cell(finding.last_seen),
        Cell(label, tone="" if state.is_open else "good"),
    ]


def _describe_webhook(status: WebhookStatus | None) -> list[Cell]:
    if status is None:
        return []
    if status.is_futile:
        return [Cell("may not help; follow the plan", tone="fair")]
    if status.acts:
        return [Cell("acts", tone="good")]
    if status.setting:
        return [Cell(f"does not act; see {status.setting}", tone="fair")]
    return [Cell(status.explanation)]
