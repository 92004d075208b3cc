"""Elements and tables that several pages share."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, TypeVar
from xml.etree.ElementTree import Element

from colocation_advisor.report import wording
from colocation_advisor.report.acceptance import ACCEPT_TITLE, outline_acceptances
from colocation_advisor.report.blocks import ProblemCard
from colocation_advisor.report.html import fold_problems, render_block, render_problem, render_section
from colocation_advisor.report.markup import element
from colocation_advisor.report.node_map import MAP_TITLE, render_map
from colocation_advisor.report.outline import measure_loss, outline_risks
from colocation_advisor.report.plan_outline import outline_action_page
from colocation_advisor.report.problems import read_last_harm
from colocation_advisor.server.ui.charts import render_timeline, render_usage
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.listing import (
    PAGE_SIZE,
    Cell,
    Listing,
    node_cell,
    time_cell,
    workload_cell,
)
from featurestore.findings.acceptance import list_annotation_errors
from featurestore.findings.node_map import read_node_map
from featurestore.findings.problems.titles import describe_effect
from featurestore.records.causes import CAUSES
from featurestore.records.finding_parts import Action, Severity
from featurestore.records.findings import Finding, NoisyNeighbour, OtherCause, Subject
from featurestore.records.risks import Risk
from featurestore.snapshot import iter_rows
from featurestore.store.timelines import read_timeline, read_usage
from pipeline.errors import ColocationError
from pipeline.formats import capitalize, join_workloads
from rules.webhook_status import WebhookStatus

_STATE_HEADERS: Final = ("#Total delay", "#Last seen", "Severity", "State")
_SEVERITY_TONES: Final = {Severity.CRITICAL: "bad", Severity.WARNING: "fair", Severity.INFO: "quiet"}
_MAX_SUBJECTS: Final = 20
_Result = TypeVar("_Result")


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


def render_action(context: Context, action: Action) -> Element:
    """Show an action without its title. The page's script adds a copy button to each command."""
    content = element("div", "plan")
    for earlier in context.findings.plan:
        if earlier.rank in action.requires:
            link = context.link(earlier.title, "action", name=earlier.id)
            content.append(element("p", "warning", f"First apply step {earlier.rank}: ", link))
    owners = {each.namespace: each for each in reversed(action.alternatives)}
    for namespace, alternative in sorted(owners.items()):
        title = f"the action of the namespace {namespace}" if namespace else "the cluster's action"
        link = context.link(title, "action", name=alternative.id)
        if alternative.is_recommended:
            content.append(element("p", "", "Recommended: ", link, "."))
        elif namespace:
            content.append(element("p", "quiet", "We recommend this action. If you cannot apply it, see ", link, "."))
    content.extend(list(map(render_section, outline_action_page(action, context.names, context.findings.days))))
    return content


def render_plan(context: Context, plan: Sequence[Action], empty: str) -> Element:
    """Show the first of some actions and link to the others, or say why there are none."""
    if not plan:
        return panel("What to do", note(empty))
    first, *later = plan
    section = panel("What to do", element("p", "lead", first.title))
    section.set("id", "fix")
    section.append(render_action(context, first))
    section.append(element("p", "", context.link("Open this action", "action", name=first.id)))
    for action in later:
        section.append(
            element("p", "", f"Step {action.rank}: ", context.link(action.title, "action", name=action.id))
        )
    return section


def render_remedies(context: Context, findings: Sequence[Finding]) -> Element:
    """Show the actions for some findings or, if none is needed, link to the states that say why."""
    if any(finding.needs_action for finding in findings):
        empty = "The plan has no action. The Findings page says why."
        return render_plan(context, select_actions(context, findings), empty)
    lines = []
    for finding in findings:
        victims = join_workloads(finding.victims, context.names, 1)
        state = context.link(finding.state.label, "finding", name=finding.id)
        lines.append(element("p", "", f"Nothing to do for {victims}: ", state, f". {finding.obstacle}"))
    return panel("What to do", *lines)


def select_actions(context: Context, findings: Iterable[Finding]) -> list[Action]:
    """Return the actions that resolve any of the findings."""
    ids = {finding.id for finding in findings}
    return [action for action in context.findings.plan if ids.intersection(action.finding_ids)]


def render_acceptances(context: Context, subjects: Iterable[Subject]) -> Content:
    """Show the IDs and the annotations that accept some findings, and what is wrong with the current annotations."""
    subjects = list(dict.fromkeys(subjects))[:_MAX_SUBJECTS]
    victims = {subject.victim for subject in subjects}
    for victim, problem in list_annotation_errors(context.findings).items():
        if victim in victims:
            yield element("p", "warning", problem)
    if blocks := list(outline_acceptances(context.findings, subjects, context.names)):
        yield panel(ACCEPT_TITLE, element("div", "plan", *map(render_block, blocks)))


def render_problems(context: Context, problems: Sequence[ProblemCard]) -> Element:
    """List problems, with links to their fixes and their evidence."""
    entries = []
    for problem in problems[:PAGE_SIZE]:
        fix_url = context.url("action", name=problem.action.id) if problem.action else ""
        entries.append(render_problem(problem, fix_url, context.url("finding", name=problem.worst.id)))
    if len(problems) > PAGE_SIZE:
        entries.append(element("p", "", context.link("The Findings page lists the rest.", "findings")))
    return fold_problems(entries)


def render_risks(context: Context, risks: Sequence[Risk]) -> Content:
    """Show the largest of some risks, if there are any."""
    if risks:
        section = outline_risks(risks, context.names)
        yield panel(section.title, element("div", "plan", *map(render_block, section.blocks)))


def read_stored(context: Context, read: Callable[..., _Result | None], **options: object) -> _Result | Element:
    """Return the result of `Context.read_history`, or a note on why there is none."""
    try:
        result = context.read_history(read, **options)
    except FileNotFoundError:
        return note("This server has no stored history. Open this page on the writer, the pod that collects data.")
    except ColocationError as error:
        cause = "" if context.selection.is_restricted else f" ({error})"
        return note(f"The history cannot be read now{cause}. Reload the page to try again.")
    return note("Too little usage is stored for it in this range.") if result is None else result


def render_history(context: Context, workload: str, first: Sequence[str] = ()) -> Element:
    """Draw a workload's latency and its neighbours' usage, beginning with those in `first`."""
    name = context.shorten(workload)
    title = f"CPU usage of the neighbours of {name}"
    timeline = read_stored(context, read_timeline, workload=workload, first=first)
    if isinstance(timeline, Element):
        return panel(title, timeline)
    if any(timeline.latency_s):
        title = f"Latency of {name}, and the CPU usage of its neighbours"
    return panel(title, render_timeline(context, timeline, workload))


def render_workload_usage(context: Context, workload: str, proposed: Mapping[str, float] | None = None) -> Content:
    """Draw a workload's CPU and memory against its request, or only the resources that have `proposed` totals."""
    name = context.shorten(workload)
    usages = read_stored(context, read_usage, workload=workload)
    if isinstance(usages, Element):
        yield panel(f"Usage of {name}", usages)
        return
    for resource, usage in usages.items():
        if not proposed or any(setting.startswith(resource) for setting in proposed):
            chart = render_usage(context, usage, resource, workload=workload, proposed=proposed)
            yield panel(f"{capitalize(resource.label)} of {name}", chart)


def render_node_map(context: Context, limit: int) -> Element:
    """Draw the worst nodes that match the search."""

    def link(text: str, page: str, name: str) -> Element:
        if page == "workload" and context.owns(name) and name not in context.names:
            return element("span", "", text)  # It has come and gone since the last training.
        return context.link(text, page, name=name)

    section = element("section", "", element("h2", "", MAP_TITLE))
    if context.selection.is_restricted:
        section.append(note("Only the pods of your namespace are drawn."))
    search = context.query.get("search", "").strip()
    node_map = read_stored(context, read_node_map, findings=context.findings, limit=limit, search=search)
    if isinstance(node_map, Element):
        section.append(node_map)
        return section
    memory = {row["node"]: row["memory_bytes"] for row in iter_rows(context.table("nodes"), ("node", "memory_bytes"))}
    section.append(render_map(node_map, context.findings.until, link, memory))
    return section


def list_pairs(context: Context, title: str, pairs: Sequence[NoisyNeighbour], empty: str = "") -> Listing:
    """List noisy neighbours with their state. The harm links to the evidence."""
    rows = []
    has_shares = any(pair.slow_request_shares for pair in pairs)
    for pair in pairs:
        shares = Cell(wording.format_slow_requests(pair), pair.slow_request_shares and pair.slow_request_shares[1])
        evidence = ("finding", {"name": pair.id})
        rows.append(
            [
                workload_cell(context, pair.victim),
                workload_cell(context, pair.aggressor),
                Cell(describe_effect(pair), pair.rank, evidence),
                *([shares] if has_shares else []),
                *_describe_state(context, pair),
                *_describe_webhook(context.webhook.get(pair.id), is_over=pair.is_solved or pair.is_withdrawn),
            ]
        )
    headers = ["Victim", "Aggressor", "Harm", *(["#Slow requests"] if has_shares else []), *_STATE_HEADERS]
    if context.webhook:
        headers.append("Webhook")
    return Listing(title, headers, rows, empty)


def list_other_causes(context: Context, findings: Sequence[OtherCause]) -> Listing:
    """List the slowdowns for which no neighbour is to blame."""
    rows = []
    for finding in findings:
        subject = finding.subject
        place = workload_cell(context, subject.victim) if subject.victim else node_cell(subject.node)
        cause = capitalize(CAUSES[finding.cause].name)
        rows.append(
            [
                place._replace(text=wording.describe_other_cause(finding, context.names)),
                Cell(cause),
                Cell(describe_effect(finding), finding.slowdown, ("finding", {"name": finding.id})),
                *_describe_state(context, finding),
            ]
        )
    headers = ("Where", "Cause", "Harm", *_STATE_HEADERS)
    return Listing("Slow for other reasons", headers, rows)


def _describe_state(context: Context, finding: Finding) -> list[Cell]:
    state = finding.state
    lost_s = measure_loss([finding]) if isinstance(finding, NoisyNeighbour) else finding.request_s
    label = state.label
    severity_tone = "" if finding.is_solved else _SEVERITY_TONES[finding.severity]
    if until := context.accepted.get(finding.subject):
        label += f", accepted until {until}"
    return [
        Cell(wording.format_cost(finding), lost_s),
        time_cell(read_last_harm(finding)),
        Cell(finding.severity, list(Severity).index(finding.severity), tone=severity_tone),
        Cell(label, tone="" if state.is_open else "good"),
    ]


def _describe_webhook(status: WebhookStatus | None, *, is_over: bool) -> list[Cell]:
    if status is None:
        return []
    if is_over and not status.acts:
        return [Cell("-")]
    if status.acts:
        return [Cell("acts", tone="" if status.is_futile else "good")]
    if status.setting:
        return [Cell(f"does not act; see {status.setting}", tone="fair")]
    return [Cell(status.explanation)]


def link_served_cluster(context: Context, introduction: str) -> Iterator[Element]:
    """Yield a sentence that leads to the same page for the webhook's cluster, if another one is selected."""
    if context.selection.is_restricted:
        return
    served = context.backend.settings.serve.cluster
    if served and served != context.cluster:
        yield element("p", "", introduction, context.link(served, context.page, cluster=served), ".")
