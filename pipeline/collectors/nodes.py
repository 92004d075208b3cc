"""Nodes: specification, condition and hardware type of every node of the cluster."""

from datetime import datetime
from functools import partial

from pipeline.collectors.base import canonical_json, parse_items, rows_to_table
from pipeline.objects import parse_node
from pipeline.objects.nodes import BANDWIDTH_LABEL, DISK_LABEL
from pipeline.ports import ListObjects
from pipeline.records import Batch, Node
from pipeline.schemas import NODES

PATH = "/api/v1/nodes"


def collect(
    list_objects: ListObjects,
    at: datetime,
    *,
    bandwidth_label: str = BANDWIDTH_LABEL,
    disk_label: str = DISK_LABEL,
) -> Batch:
    """List the nodes at *at*; raises `pipeline.errors.SourceError` where the list itself fails."""
    reader = partial(parse_node, bandwidth_label=bandwidth_label, disk_label=disk_label)
    nodes, refused = parse_items("nodes", list_objects(PATH).items, reader)
    return Batch(
        "nodes", rows_to_table(NODES, [node_row(each, at) for each in nodes]), rejected=refused, watermark=at
    )


def node_row(each: Node, at: datetime) -> tuple[object, ...]:
    """One node in the order of `pipeline.schemas.NODES`; cores, memory and pods are the allocatable ones."""
    return (
        each.name,
        each.uid,
        at,
        each.node_type,
        each.ready,
        each.schedulable,
        each.allocatable.get("cpu"),
        each.allocatable.get("memory"),
        each.allocatable.get("pods"),
        each.gpu_count,
        each.gpu_model,
        each.disk_type,
        each.network_bytes_per_s,
        canonical_json(each.labels),
        canonical_json(each.taints),
        canonical_json(each.addresses),
        canonical_json(each.conditions),
        canonical_json(each.capacity),
        canonical_json(each.allocatable),
        each.kernel,
    )
