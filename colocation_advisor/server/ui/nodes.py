"""The list of nodes, and the page of one node."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from litestar.exceptions import NotFoundException

from colocation_advisor.report.markup import element
from colocation_advisor.server.ui.context import Content, Context, Row
from colocation_advisor.server.ui.incidents import list_incidents
from colocation_advisor.server.ui.listing import (
    MISSING,
    Cell,
    Listing,
    count_cell,
    node_cell,
    render_listings,
    workload_cell,
)
from colocation_advisor.server.ui.parts import list_other_causes, list_pairs, note, render_history, tiles
from featurestore.records.findings import NoisyNeighbour
from featurestore.snapshot import iter_rows
from pipeline.formats import format_cores, format_share

_HEADERS = ("Node", "State", "Type", "#Victims", "#Pods", "#CPUs", "#CPU requested", "#CPU used", "#Memory used")
_POD_COLUMNS = ("node", "function", "workload", "cpu_request_cores")


def render_nodes(context: Context) -> Content:
    """List the nodes, beginning with those on which the most workloads suffer."""
    pods = _group_pods(context)
    pairs = _locate_pairs(context, pods)
    nodes = {row["node"]: row for row in context.rows("nodes")}
    names = sorted({*nodes, *pairs}, key=lambda name: (-_count_victims(pairs[name]), name))
    rows = [_describe_node(name, nodes.get(name, {}), pods[name], pairs[name]) for name in names]
    yield element("h1", "", "Nodes")
    yield note("A victim counts on the nodes where it met its busy aggressor, or shares a node with it now.")
    if nodes and all(node["cpu_used_cores"] is None for node in nodes.values()):
        yield note("No node usage was collected in the last hour. Check the source usage on the Health page.")
    yield from render_listings(
        context, Listing("Victims and load", _HEADERS, rows, "No node has been collected yet.")
    )


def render_node(context: Context) -> Content:
    """Show who uses a node and who suffers there."""
    name = context.require("name")
    pods = _group_pods(context, node=name)
    pairs = _locate_pairs(context, pods)[name]
    causes = [finding for finding in context.findings.other_causes if name in finding.subject.node.split(", ")]
    specifications = context.rows("nodes", node=name)
    incidents = [incident for incident in context.incidents if incident.node == name]
    if not (specifications or pods[name] or pairs or causes or incidents):
        raise NotFoundException(f"There is no node {name} in cluster {context.cluster}. It may have been removed.")
    cells = _describe_node(name, specifications[0] if specifications else {}, pods[name], pairs)
    figures = zip(_HEADERS[1:], cells[1:], strict=True)
    yield element("h1", "", name)
    yield tiles({header.removeprefix("#"): cell.text for header, cell in figures if cell != MISSING})
    yield render_history(context, node=name)
    counts = Counter(map(_owner, pods[name]))
    rows = [[workload_cell(context, workload), count_cell(count)] for workload, count in counts.most_common()]
    yield from render_listings(
        context,
        list_pairs(context, "Who suffers here (figures for all nodes)", pairs, "No open finding involves this node."),
        list_incidents(context, incidents),
        list_other_causes(context, causes),
        Listing("Running here", ("Workload", "#Pods"), rows),
    )


def _owner(pod: Row) -> str:
    return str(pod["function"] or pod["workload"] or "")


def _group_pods(context: Context, **equal: str) -> defaultdict[str, list[Row]]:
    by_node = defaultdict[str, list[Row]](list)
    for pod in iter_rows(context.table("placements", **equal), _POD_COLUMNS):
        by_node[pod["node"]].append(pod)
    return by_node


def _locate_pairs(context: Context, pods: Mapping[str, Sequence[Row]]) -> defaultdict[str, list[NoisyNeighbour]]:
    """Return the open findings by the nodes on which they were measured, or on which both workloads run now."""
    nodes_of = defaultdict[str, set[str]](set)
    for node, residents in pods.items():
        for pod in residents:
            nodes_of[_owner(pod)].add(node)
    by_node = defaultdict[str, list[NoisyNeighbour]](list)
    for pair in context.open_pairs:
        nodes = set(pair.contention.nodes if pair.contention else ())
        for node in nodes | (nodes_of[pair.victim] & nodes_of[pair.aggressor]):
            by_node[node].append(pair)
    return by_node


def _count_victims(pairs: Sequence[NoisyNeighbour]) -> int:
    return len({pair.victim for pair in pairs})


def _describe_node(name: str, node: Row, pods: Sequence[Row], pairs: Sequence[NoisyNeighbour]) -> list[Cell]:
    cores = node.get("cpu_cores")
    requested = sum(pod["cpu_request_cores"] or 0.0 for pod in pods)
    return [
        node_cell(name),
        _describe_state(node),
        Cell(node.get("node_type") or "-"),
        count_cell(_count_victims(pairs)),
        count_cell(len(pods) if node else None),
        Cell(format_cores(cores), cores) if cores else MISSING,
        _share_cell(requested, cores),
        _share_cell(node.get("cpu_used_cores"), cores),
        _share_cell(node.get("memory_used_bytes"), node.get("memory_bytes")),
    ]


def _describe_state(node: Row) -> Cell:
    if not node:
        return Cell("not listed")
    if not node["ready"]:
        return Cell("not ready", tone="bad")
    return Cell("ready", tone="good") if node["schedulable"] else Cell("cordoned", tone="fair")


def _share_cell(amount: float | None, capacity: float | None) -> Cell:
    if amount is None or not capacity:
        return MISSING
    share = amount / capacity
    return Cell(format_share(share), share, share=share)
