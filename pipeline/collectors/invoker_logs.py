"""Collector for the pod of each activation, from the logs of OpenWhisk's invokers.

Activations that the logs do not cover are assigned to pods by their timing and the pods' CPU usage instead, so a
failure here lowers the accuracy but does not stop training.
"""

from collections.abc import Callable
from datetime import datetime, timedelta

import msgspec
import pyarrow as pa

from pipeline.clients import api_paths
from pipeline.collectors.kubernetes_helpers import parse_items
from pipeline.errors import JSON_ERRORS, BadInput, PermanentError, SourceError
from pipeline.objects.invoker_logs import InvokerLog
from pipeline.records import Batch, Period, Rejection
from pipeline.schemas import LOGGED_PODS
from pipeline.source_interfaces import ListObjects

#: Name of the invoker's container in OpenWhisk's Helm chart.
_CONTAINER = "invoker"
#: Action pods carry this label, and there can be thousands of them.
_NOT_ACTION_PODS = "user-action-pod!=true"
#: Maximum size of one response, and the size that is enough to find the time of a log's first line.
_PAGE_BYTES = 32 << 20
_HEAD_BYTES = 16 << 10
#: An invoker writes its first line within this time after its pod was created.
_STARTUP = timedelta(minutes=10)


class _Named(msgspec.Struct):
    name: str


class _Metadata(msgspec.Struct, rename="camel"):
    name: str
    creation_timestamp: datetime


class _Spec(msgspec.Struct, rename="camel"):
    containers: list[_Named]
    node_name: str = ""


class _Pod(msgspec.Struct):
    metadata: _Metadata
    spec: _Spec


def collect(
    list_objects: ListObjects, get: Callable[..., bytes], window: Period, *, namespace: str, overlap: timedelta
) -> Batch:
    """Read what the invokers logged since the start of a window.

    Args:
        list_objects: Lists Kubernetes objects.
        get: Returns the body for an API path and query parameters.
        window: The time range to cover. The API has no upper bound, so later lines are included.
        namespace: Kubernetes namespace of the invokers.
        overlap: The first part of the window, which the previous collection has already read.

    Returns:
        A batch that lists each unreadable log as a failure, and each log that was rotated or has unusable lines
        as a rejection, with the counts and reasons.

    Raises:
        SourceError: If there is no invoker, or no log can be read.
    """
    path = api_paths.PODS.path(namespace)
    listing = list_objects(path, label_selector=_NOT_ACTION_PODS, field_selector="status.phase=Running")
    pods, _ = parse_items("pods", listing.items, _parse_pod)
    invokers = [pod for pod in pods if any(container.name == _CONTAINER for container in pod.spec.containers)]
    if not invokers:
        message = f"no running pod in namespace {namespace} has a container named {_CONTAINER}"
        raise PermanentError("kubernetes", "no_invokers", f"{message}; check openwhisk.invoker_namespace")

    tables = []
    failures = list[SourceError]()
    incomplete = []
    for pod in invokers:
        name = pod.metadata.name
        log_path = api_paths.PODS.path(namespace, pod.metadata.name, "log")
        try:
            head = InvokerLog()
            head.read(_split(get(log_path, container=_CONTAINER, limitBytes=str(_HEAD_BYTES))))
            log = _read_log(get, log_path, window.since)
        except SourceError as error:
            failures.append(error)
            continue
        tables.append(log.to_table(pod.spec.node_name))
        problems = log.describe_problems(is_excerpt=True)
        needed_from = max(window.since + overlap, pod.metadata.creation_timestamp)
        # The first lines of an invoker that has just started are not about activations.
        is_from_start = not head.containers and not head.incomplete
        latest_start = needed_from
        if is_from_start:
            latest_start = max(needed_from, pod.metadata.creation_timestamp + _STARTUP)
        if head.first_time is not None and head.first_time > latest_start:
            lost = (
                f"the rotated log starts at {head.first_time:%Y-%m-%d %H:%M} UTC, so its lines since"
                f" {needed_from:%Y-%m-%d %H:%M} are lost; run colocate collect invoker-logs more often, or raise the"
                " kubelet's containerLogMaxSize"
            )
            problems.insert(0, lost)
        if problems:
            why = "; ".join([*problems, "activations that no log covers are inferred"])
            incomplete.append(Rejection(f"pods/{namespace}/{name}", why))
    if not tables:
        raise failures[0]
    rows = pa.concat_tables([LOGGED_PODS.empty_table(), *tables])
    return Batch("logged_pods", rows, rejected=tuple(incomplete), watermark=window.until, failures=tuple(failures))


def _parse_pod(raw: msgspec.Raw) -> _Pod:
    try:
        return msgspec.json.decode(raw, type=_Pod)
    except JSON_ERRORS:
        raise BadInput("not a pod") from None


def _split(body: bytes) -> list[str]:
    """Return the complete lines of a response, which may end in the middle of one."""
    return body.decode(errors="replace").split("\n")[:-1]


def _read_log(get: Callable[..., bytes], path: str, since: datetime) -> InvokerLog:
    """Read a log in pages. Each page starts at the second in which the previous one ended."""
    log = InvokerLog()
    while True:
        body = get(path, container=_CONTAINER, sinceTime=f"{since:%Y-%m-%dT%H:%M:%SZ}", limitBytes=str(_PAGE_BYTES))
        log.read(_split(body))
        if len(body) < _PAGE_BYTES or log.last_time is None or log.last_time < since + timedelta(seconds=1):
            break
        since = log.last_time
    if log.unknown_lines and not log.recognized_lines:
        message = f"{path}: none of {log.unknown_lines:,} lines has the format of an OpenWhisk invoker"
        raise PermanentError("kubernetes", "unknown_format", message)
    return log
