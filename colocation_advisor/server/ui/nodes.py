"""The list of nodes, and the page of one node."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final
from xml.etree.ElementTree import Element

from litestar.exceptions import NotFoundException

from colocation_advisor.report.incidents import format_usage
from colocation_advisor.report.render.markup import element
from colocation_advisor.server.ui.charts import render_usage
from colocation_advisor.server.ui.context import Content, Context, Row
from colocation_advisor.server.ui.incidents import list_incidents
from colocation_advisor.server.ui.listing import (
    MISSING,
    Cell,
    TitledTable,
    count_cell,
    node_cell,
    render_details,
    render_filters,
    render_listing,
    workload_cell,
)
from colocation_advisor.server.ui.parts import (
    list_findings,
    note,
    panel,
    read_stored,
    render_node_map,
    render_problems,
    tiles,
)
from diagnosis.findings.node_map import insert_peaks, locate_findings, read_residents
from featurestore.records.findings import Finding
from featurestore.records.incidents import SharedResource
from featurestore.snapshot import iter_rows
from featurestore.store.reads.timelines import Usage, read_usage
from pipeline.formats import capitalize, format_number, format_share

_HEADERS = ("Node", "State", "Type", "#Victims", "#Pods", "#CPUs", "#CPU requested", "#CPU now", "#Memory now")
_CURRENT_HELP: Final = "The current usage includes processes outside pods. The map and the charts show only pods."
_MAX_MAPPED: Final = 24
_EXCESS_ROWS: Final = 5
_POD_COLUMNS = ("node", "function", "workload", "cpu_request_cores")


def render_nodes(context: Context) -> Content:
    """Draw and list the nodes, the worst first."""
    yield element("h1", "", "Nodes")
    yield render_filters(context)
    yield render_node_map(context, _MAX_MAPPED, context.query.get("search", "").strip())
    if context.selection.is_restricted:
        return
    pods = _group_pods(context)
    nodes_of = _read_residents(context, pods)
    located = locate_findings(context.findings, nodes_of)
    nodes = {row["node"]: row for row in context.rows("nodes")}
    names = dict.fromkeys([*located, *sorted({*nodes, *(node for own in nodes_of.values() for node in own)})])
    rows = [_describe_node(name, nodes.get(name, {}), pods[name], located[name]) for name in names]
    if nodes and all(node["cpu_used_cores"] is None for node in nodes.values()):
        yield note("No node usage was collected in the last hour. On the Health page, check the source named usage.")
    yield note(_CURRENT_HELP)
    yield render_listing(context, TitledTable("Victims and load", _HEADERS, rows, "No node has been collected yet."))


def render_node(context: Context) -> Content:
    """Show who uses a node and who suffers there."""
    name = context.require("name")
    pods = _group_pods(context)
    findings = locate_findings(context.findings, _read_residents(context, pods))[name]
    pairs = [finding for finding in findings if not finding.subject.node]
    causes = [finding for finding in context.findings.other_causes if name == finding.subject.node]
    node = next(iter(context.rows("nodes", node=name)), {})
    incidents = [incident for incident in context.incidents if incident.node == name]
    usages = read_stored(context, read_usage, node=name)
    if isinstance(usages, Element) and not (node or pods[name] or findings or causes or incidents):
        raise NotFoundException(f"Nothing is known of the node {name} in this range. It may have been removed.")
    yield element("h1", "", name)
    yield render_problems(context, findings)
    if context.selection.is_restricted:
        yield note("Only the pods of your namespace are shown.")
    else:
        figures = zip(_HEADERS[1:], _describe_node(name, node, pods[name], findings)[1:], strict=True)
        yield tiles({header.removeprefix("#"): cell.text for header, cell in figures if cell != MISSING})
        yield note(_CURRENT_HELP)
    if isinstance(usages, Element):
        yield panel("Usage", usages)
    else:
        yield from _render_usage(context, name, usages, node.get("memory_bytes"))
    counts = Counter(map(_owner, pods[name]))
    rows = [[workload_cell(context, workload), count_cell(count)] for workload, count in counts.most_common()]
    yield from render_details(
        context,
        list_findings(context, "Who suffers here (figures for all nodes)", [*pairs, *causes]),
        list_incidents(context, "What happened on this node", incidents),
        TitledTable("Running here", ("Workload", "#Pods"), rows),
    )


def _render_usage(
    context: Context, node: str, usages: Mapping[SharedResource, Usage], memory_bytes: float | None
) -> Content:
    charts = element("div", "columns")
    tables = element("div", "columns")
    for resource, usage in usages.items():
        if resource is SharedResource.MEMORY:
            usage = replace(usage, ceiling=[memory_bytes] * len(usage.times))
            incidents = context.unfiltered.incidents
            shortages = [each for each in incidents if each.node == node and each.resource is resource]
            if usage.layers:
                usage = insert_peaks(usage, shortages, shows_others=not context.selection.is_restricted)
        label = capitalize(resource.label)
        charts.append(panel(f"{label} by workload", render_usage(context, usage, resource, node=node)))
        rows = []
        for workload, used, request in usage.excesses:
            amounts = [Cell(format_usage(amount, resource), amount) for amount in (used, request, used - request)]
            if amounts[-1].text != format_usage(0, resource):
                rows.append([workload_cell(context, workload), *amounts])
        headers = ("Workload", "#Peak of a pod", "#Request at that time", "#Excess")
        listing = TitledTable(
            f"{label} above the request", headers, rows, "No pod is known to have exceeded its request.", _EXCESS_ROWS
        )
        tables.append(render_listing(context, listing))
    yield charts
    yield tables


def _owner(pod: Row) -> str:
    return str(pod["function"] or pod["workload"] or "")


def _group_pods(context: Context) -> defaultdict[str, list[Row]]:
    by_node = defaultdict[str, list[Row]](list)
    for pod in iter_rows(context.table("placements"), _POD_COLUMNS):
        by_node[pod["node"]].append(pod)
    return by_node


def _read_residents(context: Context, pods: Mapping[str, Sequence[Row]]) -> dict[str, set[str]]:
    """Return the nodes of each workload as the map has them or, without stored windows, those of its current pods."""
    stored = read_stored(context, read_residents, findings=context.findings)
    if isinstance(stored, dict) and stored:
        return stored
    nodes_of = defaultdict[str, set[str]](set)
    for node, residents in pods.items():
        for pod in residents:
            nodes_of[_owner(pod)].add(node)
    return nodes_of


def _describe_node(name: str, node: Row, pods: Sequence[Row], findings: Sequence[Finding]) -> list[Cell]:
    cores = node.get("cpu_cores")
    requested = sum(pod["cpu_request_cores"] or 0.0 for pod in pods)
    return [
        node_cell(name),
        _describe_state(node),
        Cell(node.get("node_type") or "-"),
        count_cell(len({finding.victim for finding in findings})),
        count_cell(len(pods) if node else None),
        Cell(format_number(cores), cores) if cores else MISSING,
        _share_cell(requested, cores),
        _share_cell(node.get("cpu_used_cores"), cores),
        _share_cell(node.get("memory_used_bytes"), node.get("memory_bytes")),
    ]


def _describe_state(node: Row) -> Cell:
    if not node:
        return Cell("unknown")
    if not node["ready"]:
        return Cell("not ready", tone="bad")
    return Cell("ready", tone="good") if node["schedulable"] else Cell("cordoned", tone="fair")


def _share_cell(amount: float | None, capacity: float | None) -> Cell:
    if amount is None or not capacity:
        return MISSING
    share = amount / capacity
    return Cell(format_share(share), share, share=share)
