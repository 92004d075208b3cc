"""Collector for the specification, conditions and hardware type of each node."""

from datetime import datetime
from functools import partial

from pipeline.clients import api_paths
from pipeline.collectors.kubernetes_helpers import canonical_json, parse_items, rows_to_table
from pipeline.objects import parse_node
from pipeline.objects.nodes import BANDWIDTH_LABEL, DISK_LABEL
from pipeline.records import Batch, Node
from pipeline.schemas import NODES
from pipeline.source_interfaces import ListObjects

PATH = api_paths.NODES.path()


def collect(
    list_objects: ListObjects,
    at: datetime,
    *,
    bandwidth_label: str = BANDWIDTH_LABEL,
    disk_label: str = DISK_LABEL,
) -> Batch:
    """List the nodes and record them with timestamp `at`. Raises `SourceError` if the request fails."""
    parse = partial(parse_node, bandwidth_label=bandwidth_label, disk_label=disk_label)
    nodes, rejected = parse_items("nodes", list_objects(PATH).items, parse)
    return Batch(
        "nodes", rows_to_table(NODES, [node_row(node, at) for node in nodes]), rejected=rejected, watermark=at
    )


def node_row(node: Node, at: datetime) -> tuple[object, ...]:
    """Convert a node to a row of `pipeline.schemas.NODES`. CPU, memory and pods are the allocatable amounts."""
    return (
        node.name,
        node.uid,
        at,
        node.node_type,
        node.ready,
        node.schedulable,
        node.allocatable.get("cpu"),
        node.allocatable.get("memory"),
        node.allocatable.get("pods"),
        node.gpu_count,
        node.gpu_model,
        node.disk_type,
        node.network_bytes_per_s,
        canonical_json(node.labels),
        canonical_json(node.taints),
        canonical_json(node.addresses),
        canonical_json(node.conditions),
        canonical_json(node.capacity),
        canonical_json(node.allocatable),
        node.kernel,
        node.created,
    )
