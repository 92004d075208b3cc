"""Collector for placements: the node, function and lifetime of each pod."""

from collections.abc import Iterable
from datetime import datetime

import msgspec

from pipeline.clients import api_paths
from pipeline.collectors.kubernetes_helpers import canonical_json, parse_items, rows_to_table
from pipeline.function_names import FUNCTION_LABELS, FunctionIndex, name_unidentified
from pipeline.node_timeline import ExitReport
from pipeline.objects import parse_pod
from pipeline.objects.exit_reports import encode_exits, parse_exits
from pipeline.objects.workloads import workload_of_pod
from pipeline.records import Batch, Pod
from pipeline.schemas import PLACEMENTS
from pipeline.source_interfaces import ListObjects

PATH = api_paths.PODS.path()
_MAX_ID_LENGTH = 128


def collect(
    list_objects: ListObjects,
    at: datetime,
    *,
    function_labels: tuple[str, str] = FUNCTION_LABELS,
    functions: FunctionIndex | None = None,
) -> Batch:
    """List the pods that are bound to a node.

    Args:
        list_objects: Function that lists Kubernetes objects.
        at: Timestamp to record.
        function_labels: Labels that contain a function's namespace and action.
        functions: Known functions, used to identify unlabelled pods by their names.

    Raises:
        SourceError: If the request fails.
    """
    index = functions or FunctionIndex()

    def to_row(item: msgspec.Raw) -> tuple[object, ...] | None:
        pod = parse_pod(item)  # not retained, to keep garbage collection passes short
        return placement_row(pod, at, function_labels, index, parse_exits(item)) if pod.node else None

    rows, rejected = parse_items("pods", list_objects(PATH, field_selector="spec.nodeName!=").items, to_row)
    return Batch(
        "placements", rows_to_table(PLACEMENTS, [row for row in rows if row]), rejected=rejected, watermark=at
    )


def placement_row(
    pod: Pod,
    at: datetime,
    function_labels: tuple[str, str],
    index: FunctionIndex,
    exits: Iterable[ExitReport] = (),
    *,
    deleted: bool = False,
) -> tuple[object, ...]:
    """Convert a pod to a row of the placements table, which records where and when each pod ran.

    If `deleted` is set, a pod that had not terminated is recorded as ending at time `at`. The column `function_from`
    (since when the pod has run its function) is null, because a pod object does not show when its labels were added.
    """
    function = index.identify(pod.namespace, pod.name, pod.labels, function_labels)
    named = function is not None and function == index.function_for_pod(pod.name)
    workload = function or workload_of_pod(pod).key
    if not function and not pod.owner_kind and index.is_action_pod(pod.namespace, pod.name):
        workload = name_unidentified(pod.namespace)
    started = pod.started or pod.created
    others = {name: amount for name, amount in pod.requests.items() if amount and name not in ("cpu", "memory")}
    # A pod that failed without any container or condition timestamp never ran, so it ends when it starts.
    if pod.terminal:
        ended = pod.ended or started
    elif deleted:
        ended = max(at, started)
    else:
        ended = None
    return (
        pod.uid,
        pod.namespace,
        pod.name,
        pod.node,
        at,
        function,
        named,
        started,
        ended,
        pod.phase,
        pod.limits.get("cpu"),
        pod.limits.get("memory"),
        pod.requests.get("cpu"),
        pod.requests.get("memory"),
        canonical_json(others) if others else None,
        msgspec.json.encode(pod.anti_affinity).decode() if pod.anti_affinity else None,
        canonical_json(pod.labels),
        None,
        workload,
        _read_decision_id(pod),
        encode_exits(exits),
        pod.priority,
    )


def _read_decision_id(pod: Pod) -> str | None:
    """Return the webhook's decision annotation under any prefix, because the prefix may have been changed since."""
    return next(
        (
            value
            for key, value in pod.annotations.items()
            if key.endswith("/decision") and len(value) <= _MAX_ID_LENGTH
        ),
        None,
    )
