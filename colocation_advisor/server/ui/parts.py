"""Elements and tables that several pages share."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final
from xml.etree.ElementTree import Element

from colocation_advisor.report import wording
from colocation_advisor.report.blocks import ProblemCard
from colocation_advisor.report.outline import outline_risks
from colocation_advisor.report.problems import count_leading, outline_problems, read_last_harm
from colocation_advisor.report.render.html import TOP_PROBLEMS, fold_problems, render_block, render_problem
from colocation_advisor.report.render.markup import element
from colocation_advisor.report.render.node_map import MAP_TITLE, render_map
from colocation_advisor.server.ui.charts import render_timeline, render_usage
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.listing import (
    PAGE_SIZE,
    SHORT_PAGE,
    Cell,
    TitledTable,
    time_cell,
    workload_cell,
)
from diagnosis.findings.node_map import read_node_map, read_node_memory
from diagnosis.problems.grouping import list_problems
from diagnosis.problems.range_details import add_time_before
from diagnosis.problems.titles import describe_part, name_cause
from featurestore.records.actions import Action
from featurestore.records.finding_parts import Severity
from featurestore.records.findings import Finding
from featurestore.records.risks import Risk
from featurestore.store.reads.timelines import read_timeline, read_usage
from pipeline.errors import ColocationError
from pipeline.formats import capitalize

_SEVERITY_TONES: Final = {Severity.CRITICAL: "bad", Severity.WARNING: "fair", Severity.INFO: "quiet"}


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


def render_problems(context: Context, selected: Iterable[Finding] | None = None) -> Element:
    """Show a card for each current problem, or cards that describe only the `selected` findings."""
    problems = None if selected is None else list_problems(context.findings, selected)
    if problems and context.selection.time_range:
        harmless = {each.id for each in context.findings.problems if not each.is_current}
        problems = [each for each in problems if each.id not in harmless]
    cards = outline_problems(context.findings, context.names, problems)[:PAGE_SIZE]
    entries = []
    for card in cards:
        url = context.url("problem", name=card.problem.id if selected is None else card.worst.id)
        entries.append(render_problem(card, partial(locate_step, context, card, url), url))
    return fold_problems(entries, count_leading(cards, TOP_PROBLEMS))


def locate_step(context: Context, card: ProblemCard, problem_url: str, step: Action) -> str:
    """Return the URL of a step that a card names. The page of the problem itself shows only the card's action."""
    # An operator's page of a problem has its fix for all victims, which may not help those of the selected namespace.
    has_same_plan = context.page == "problem" or context.selection.is_restricted or not context.selection.namespace
    url = problem_url if step is card.action and has_same_plan else context.url("problem", name=step.id)
    return f"{url}#fix"


def render_risks(context: Context, risks: Sequence[Risk]) -> Content:
    """Show the largest of some risks, if there are any."""
    if risks:
        section = outline_risks(risks, context.names)
        yield panel(section.title, element("div", "plan", *map(render_block, section.blocks)))


def read_stored[Result](context: Context, read: Callable[..., Result | None], **options: object) -> Result | Element:
    """Return the result of `Context.read_history`, or a note on why there is none."""
    try:
        result = context.read_history(read, **options)
    except FileNotFoundError:
        return note("This server has no stored history. Open this page on the writer, the pod that collects data.")
    except ColocationError as error:
        cause = "" if context.selection.is_restricted else f" ({error})"
        return note(f"The history cannot be read now{cause}. Reload the page to try again.")
    if result is None:
        return note(
            "Too little usage is stored for it in this range. Usage comes from Prometheus or imported windows."
        )
    return result


def render_history(context: Context, workload: str, first: Sequence[str], *, is_throttled: bool = False) -> Element:
    """Draw a workload's latency above its throttling, or above its neighbours' usage with those in `first` first.

    The chart of a chosen range begins earlier, so that it shows the usual latency too.
    """
    name = context.shorten(workload)
    time_range = context.selection.time_range
    period = add_time_before(time_range) if time_range else None
    timeline = read_stored(context, read_timeline, workload=workload, first=first, period=period)
    if isinstance(timeline, Element):
        return panel(f"History of {name}", timeline)
    cause = "throttling by its CPU limit" if is_throttled else "CPU usage of its neighbours"
    title = f"Latency of {name}, and the {cause}" if any(timeline.latency_s) else f"{name}: {cause}"
    return panel(title, render_timeline(context, timeline, workload, is_throttled=is_throttled))


def render_workload_usage(
    context: Context, workload: str, proposed: Mapping[str, float] | None = None, *, explain_absence: bool = True
) -> Content:
    """Draw a workload's CPU and memory against its request, or only the resources that have `proposed` totals."""
    name = context.shorten(workload)
    usages = read_stored(context, read_usage, workload=workload)
    if isinstance(usages, Element):
        if explain_absence:
            yield panel(f"Usage of {name}", usages)
        return
    for resource, usage in usages.items():
        if not proposed or any(setting.startswith(resource) for setting in proposed):
            chart = render_usage(context, usage, resource, workload=workload, proposed=proposed)
            yield panel(f"{capitalize(resource.label)} of {name}", chart)


def render_node_map(context: Context, limit: int, search: str = "") -> Element:
    """Draw the worst nodes that match the search."""

    def link(text: str, page: str, name: str) -> Element:
        if page == "workload" and context.owns(name) and name not in context.names:
            return element("span", "", text)  # It has come and gone since the last training.
        return context.link(text, page, name=name)

    section = element("section", "", element("h2", "", MAP_TITLE))
    if context.selection.is_restricted:
        section.append(note("Only the pods of your namespace are drawn."))
    memory = read_node_memory(context.snapshot, context.cluster)
    node_map = read_stored(
        context,
        read_node_map,
        findings=context.findings,
        whole=context.unfiltered.findings,
        limit=limit,
        search=search,
        memory_bytes=memory,
    )
    if search and not isinstance(node_map, Element) and not node_map.nodes:
        node_map = note("No node has such a name.")
    section.append(node_map if isinstance(node_map, Element) else render_map(node_map, context.findings.until, link))
    return section


def list_findings(context: Context, title: str, findings: Sequence[Finding]) -> TitledTable:
    """List findings with their states. The harm links to its charts on the problem's page."""
    rows = []
    for position, finding in enumerate(findings):
        subject = finding.subject
        cause = Cell(name_cause(finding, context.names))
        if subject.aggressor:
            cause = workload_cell(context, subject.aggressor)
        link = ("problem", {"name": finding.id})
        harm = Cell(describe_part(finding), position, link)
        rows.append([workload_cell(context, finding.victim), cause, harm, *_describe_state(context, finding)])
    source = "Culprit" if all(finding.subject.aggressor for finding in findings) else "Culprit or cause"
    headers = ("Victim", source, "Harm", "#Total delay", "#Last seen", "Severity", "State")
    return TitledTable(title, headers, rows, page_size=SHORT_PAGE)


def _describe_state(context: Context, finding: Finding) -> list[Cell]:
    state = finding.state
    lost_s = finding.request_s or finding.harm.wait_s
    label = state.label
    severity_tone = "" if finding.is_solved else _SEVERITY_TONES[finding.severity]
    severity = Cell(finding.severity, list(Severity).index(finding.severity), tone=severity_tone)
    if finding.is_background:
        severity = Cell("background", len(Severity), tone="quiet")
    if until := context.accepted.get(finding.subject):
        label += f", accepted until {until}"
    last_seen = time_cell(read_last_harm(finding, context.findings.until))
    if finding.is_solved and finding.since and finding.last_seen and finding.last_seen > finding.since:
        # The proof has the small rest. A range after the fix has nothing else.
        is_rest = context.findings.since is not None and context.findings.since >= finding.since
        last_seen = Cell("a small rest after the fix" if is_rest else "before the fix", finding.since.timestamp())
    return [
        Cell(wording.format_cost(finding), lost_s),
        last_seen,
        severity,
        Cell(label, tone="" if state.is_open else "good"),
    ]


def link_served_cluster(context: Context, introduction: str) -> Iterator[Element]:
    """Yield a sentence that leads to the same page for the webhook's cluster, if another one is selected."""
    if context.selection.is_restricted:
        return
    served = context.backend.settings.serve.cluster
    if served and served != context.cluster:
        yield element("p", "", introduction, context.link(served, context.page, cluster=served), ".")
