"""Placements: which pod, of which function, is on which node, from when to when."""

from datetime import datetime

import msgspec

from pipeline.collectors.base import canonical_json, parse_items, rows_to_table
from pipeline.function_names import FunctionIndex
from pipeline.objects import parse_pod
from pipeline.ports import ListObjects
from pipeline.records import Batch, Pod
from pipeline.schemas import PLACEMENTS

PATH = "/api/v1/pods"
FUNCTION_LABELS = ("openwhisk/namespace", "openwhisk/action")


def collect(
    list_objects: ListObjects,
    at: datetime,
    *,
    function_labels: tuple[str, str] = FUNCTION_LABELS,
    functions: FunctionIndex | None = None,
) -> Batch:
    """List the pods that have a node; *known* functions are looked for in the names of pods without labels.

    Raises `pipeline.errors.SourceError` where the list itself fails.
    """
    index = functions or FunctionIndex()

    def placed(item: msgspec.Raw) -> tuple[object, ...] | None:
        each = parse_pod(item)  # not kept: every search for cycles would go through all pods read so far
        return placement_row(each, at, function_labels, index) if each.node else None

    rows, refused = parse_items("pods", list_objects(PATH, field_selector="spec.nodeName!=").items, placed)
    return Batch(
        "placements", rows_to_table(PLACEMENTS, [each for each in rows if each]), rejected=refused, watermark=at
    )


def placement_row(
    each: Pod, at: datetime, function_labels: tuple[str, str], index: FunctionIndex, *, deleted: bool = False
) -> tuple[object, ...]:
    """One pod in the order of `pipeline.schemas.PLACEMENTS`; one that is *gone* was deleted at *at*.

    When its label came is not to be seen of a pod: *function_from* is null.
    """
    function, named = identify_function(each, function_labels, index)
    started = each.started or each.created
    # A pod may fail without any container or condition to date it by: then it never held anything.
    others = {name: amount for name, amount in each.requests.items() if amount and name not in ("cpu", "memory")}
    ended = (each.ended or started) if each.terminal else max(at, started) if deleted else None
    return (
        each.uid,
        each.namespace,
        each.name,
        each.node,
        at,
        function,
        named,
        started,
        ended,
        each.phase,
        each.limits.get("cpu"),
        each.limits.get("memory"),
        each.requests.get("cpu"),
        each.requests.get("memory"),
        canonical_json(others) if others else None,
        canonical_json(each.labels),
        None,
    )


def identify_function(each: Pod, function_labels: tuple[str, str], known: FunctionIndex) -> tuple[str | None, bool]:
    """The pod's function, or None, and whether its name alone, known from creation on, says so.

    The labels win: they are put on the pod when it is initialised, a prewarmed one too.
    """
    spoken = known.function_for_pod(each.name)
    namespace, action = (each.labels.get(label) for label in function_labels)
    function = known.function_for_labels(namespace, action) if namespace and action else spoken
    return function, function is not None and function == spoken
