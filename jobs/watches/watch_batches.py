"""Collect watch events for pods and nodes into batches for the store.

The watch thread adds events, and the writer thread takes batches. This module does no I/O.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from threading import Lock
from typing import Protocol

import msgspec
import structlog

from pipeline import objects
from pipeline.collectors import nodes, placements
from pipeline.collectors.kubernetes_helpers import parse_items, rows_to_table
from pipeline.errors import BadInput
from pipeline.function_names import FunctionIndex
from pipeline.objects.api_structs import object_name
from pipeline.objects.exit_reports import parse_exits
from pipeline.records import Batch, Node, Rejection
from pipeline.schemas import NODES, PLACEMENTS

_log = structlog.get_logger(__name__)

#: Maximum number of objects with unwritten changes.
MAX_PENDING = 100_000

Row = tuple[object, ...]
_NODE_AT = NODES.get_field_index("at")
_POD_AT = PLACEMENTS.get_field_index("at")
_NAMED = PLACEMENTS.get_field_index("named")
_FUNCTION = PLACEMENTS.get_field_index("function")
_FUNCTION_FROM = PLACEMENTS.get_field_index("function_from")
_EXITS = PLACEMENTS.get_field_index("exits")


class BacklogOverflowError(Exception):
    """Too many changes were pending. They were dropped, and the objects must be listed again."""


@dataclass(frozen=True, slots=True)
class TimedBatch:
    """Rows for the store, and the time at which they were observed. Batches must be written in order."""

    batch: Batch
    at: datetime


class Batcher(Protocol):
    """Turns the watch events of one resource into batches. `table` is also the name of the source."""

    table: str
    path: str
    field_selector: str

    def replace(self, raws: Sequence[msgspec.Raw], at: datetime) -> None:
        """Record the complete set of objects from a Kubernetes list request."""

    def event(self, kind: str, raw: msgspec.Raw, at: datetime) -> None:
        """Add a watch event. Raises `BacklogOverflowError` if too many changes are pending."""

    def take(self) -> list[TimedBatch]:
        """Remove and return the batches of rows that are waiting to be written to the store."""

    def pending_count(self) -> int:
        """Return the number of objects with pending changes."""

    def take_rejected_count(self) -> int:
        """Return the number of malformed objects since the last call."""


@dataclass(frozen=True, slots=True)
class _PodList:
    rows: list[Row]
    rejected: tuple[Rejection, ...]
    at: datetime


class _PodMetadata(msgspec.Struct):
    uid: str = ""


class _PodObject(msgspec.Struct):
    metadata: _PodMetadata


_POD_DECODER = msgspec.json.Decoder(_PodObject)


class PodBatcher:
    """Turns pod watch events into rows of the ``placements`` table, which records where each pod ran.

    For each pod it remembers a hash of the last row and whether the function was known. Irrelevant updates therefore
    produce no row, and a function label that is added later gets the time of its event.

    Attributes:
        functions: Known functions, used to identify pods by name. May be replaced at any time.
    """

    table = "placements"
    path = placements.PATH
    field_selector = "spec.nodeName!="

    def __init__(self, function_labels: tuple[str, str], limit: int = MAX_PENDING) -> None:
        self.functions = FunctionIndex()
        self._labels = function_labels
        self._limit = limit
        self._lock = Lock()
        self._seen: dict[str, tuple[bool, int]] = {}
        self._before_list: dict[str, Row] = {}
        self._list: _PodList | None = None
        self._changed: dict[str, Row] = {}
        self._rejected = 0

    def replace(self, raws: Sequence[msgspec.Raw], at: datetime) -> None:
        """Record the complete set of scheduled pods from a Kubernetes list request."""
        pods, rejected = parse_items("pods", raws, lambda raw: (objects.parse_pod(raw), parse_exits(raw)))
        rows = [
            placements.placement_row(pod, at, self._labels, self.functions, exits) for pod, exits in pods if pod.node
        ]
        with self._lock:
            # Keep an unwritten list as individual changes. The new list then shows which pods are gone.
            for row in (*(self._list.rows if self._list is not None else ()), *self._changed.values()):
                _merge_row(self._before_list, row)
            if len(self._before_list) > self._limit:
                self._before_list.clear()
            self._list = _PodList(rows, rejected, at)
            self._changed = {}
            self._seen = {str(row[0]): _summary(row) for row in rows}
            self._rejected += len(rejected)

    def event(self, kind: str, raw: msgspec.Raw, at: datetime) -> None:
        """Add a watch event. Raises `BacklogOverflowError` if too many changes are pending."""
        try:
            pod = objects.parse_pod(raw)
        except BadInput as error:
            self._reject(error)
            if kind == "DELETED":
                self._forget(raw)
            return
        if not pod.node:
            return
        row = placements.placement_row(
            pod, at, self._labels, self.functions, parse_exits(raw), deleted=kind == "DELETED"
        )
        with self._lock:
            had_function, previous_hash = self._seen.get(pod.uid, (True, 0))
            if not had_function and row[_FUNCTION] is not None and not row[_NAMED]:
                row = (*row[:_FUNCTION_FROM], at, *row[_FUNCTION_FROM + 1 :])
            summary = _summary(row)
            if kind == "DELETED":
                self._seen.pop(pod.uid, None)
            elif summary[1] == previous_hash:
                return
            else:
                self._seen[pod.uid] = summary
            _merge_row(self._changed, row)
            if len(self._changed) > self._limit:
                self._before_list = {}
                self._list = None
                self._changed = {}
                raise BacklogOverflowError(f"more than {self._limit} pods have unwritten changes; listing again")

    def take(self) -> list[TimedBatch]:
        """Remove and return the pod rows that are waiting to be stored.

        The batches are in time order: watch events before the latest list request, its result, and later events.
        """
        with self._lock:
            before = self._before_list
            listed = self._list
            changed = self._changed
            self._before_list = {}
            self._list = None
            self._changed = {}
        parts = [_pod_changes(before)] if before else []
        if listed is not None:
            rows = rows_to_table(PLACEMENTS, listed.rows)
            parts.append(TimedBatch(Batch(self.table, rows, rejected=listed.rejected), listed.at))
        return [*parts, _pod_changes(changed)] if changed else parts

    def pending_count(self) -> int:
        """Return the number of changed pods not yet written to the database. A complete pod listing counts as one."""
        return len(self._changed) + len(self._before_list) + (1 if self._list is not None else 0)

    def take_rejected_count(self) -> int:
        """Return the number of malformed pods since the last call."""
        with self._lock:
            count = self._rejected
            self._rejected = 0
        return count

    def _reject(self, error: BadInput) -> None:
        with self._lock:
            self._rejected += 1
        _log.warning("skipping malformed pod", error=str(error))

    def _forget(self, raw: msgspec.Raw) -> None:
        """Stop tracking a deleted pod whose event is malformed. The next complete list records the deletion."""
        try:
            uid = _POD_DECODER.decode(raw).metadata.uid
        except msgspec.MsgspecError:
            return
        with self._lock:
            self._seen.pop(uid, None)


def _summary(row: Row) -> tuple[bool, int]:
    """Return whether a pod's database row names an OpenWhisk function, and a hash of the row to detect changes."""
    return row[_FUNCTION] is not None, hash((*row[:_POD_AT], *row[_POD_AT + 1 : _FUNCTION_FROM], row[_EXITS]))


def _merge_row(rows: dict[str, Row], row: Row) -> None:
    """Put a pod's latest row into `rows`, by UID, keeping its exits and the time when it first had a function."""
    uid = str(row[0])
    previous = rows.get(uid)
    if previous is not None and row[_FUNCTION_FROM] is None and previous[_FUNCTION_FROM] is not None:
        row = (*row[:_FUNCTION_FROM], previous[_FUNCTION_FROM], *row[_FUNCTION_FROM + 1 :])
    if previous is not None and previous[_EXITS]:
        exits = {*str(previous[_EXITS]).splitlines(), *str(row[_EXITS] or "").splitlines()}
        row = (*row[:_EXITS], "\n".join(sorted(exits)), *row[_EXITS + 1 :])
    rows[uid] = row


def _pod_changes(rows: dict[str, Row]) -> TimedBatch:
    changed = list(rows.values())
    return TimedBatch(
        Batch("placements", rows_to_table(PLACEMENTS, changed), complete=False), _latest(changed, _POD_AT)
    )


def _latest(rows: Iterable[Row], column: int) -> datetime:
    return max(at for row in rows if isinstance(at := row[column], datetime))


class NodeBatcher:
    """Turns node events into node rows. Heartbeat-only updates are ignored."""

    table = "nodes"
    path = nodes.PATH
    field_selector = ""

    def __init__(self, reader: Callable[[msgspec.Raw], Node]) -> None:
        self._reader = reader
        self._lock = Lock()
        self._rows: dict[str, Row] = {}
        self._malformed: dict[str, Rejection] = {}
        self._changed: set[str] = set()
        self._full_list_at: datetime | None = None
        self._rejected = 0

    def replace(self, raws: Sequence[msgspec.Raw], at: datetime) -> None:
        """Record the complete set of nodes from a Kubernetes list request."""
        parsed, rejected = parse_items(self.table, raws, self._reader)
        with self._lock:
            self._rows = {node.name: nodes.node_row(node, at) for node in parsed}
            self._malformed = {rejection.what.rpartition("/")[2]: rejection for rejection in rejected}
            self._changed = set()
            self._full_list_at = at
            self._rejected += len(rejected)

    def event(self, kind: str, raw: msgspec.Raw, at: datetime) -> None:
        """Record that a node was added, changed or deleted."""
        if kind == "DELETED":
            self._remove(object_name(raw), at)
            return
        try:
            node = self._reader(raw)
        except BadInput as error:
            self._reject(object_name(raw), error)
            return
        row = nodes.node_row(node, at)
        with self._lock:
            self._malformed.pop(node.name, None)
            previous = self._rows.get(node.name)
            if previous is None or _without_time(previous) != _without_time(row):
                self._rows[node.name] = row
                self._changed.add(node.name)

    def take(self) -> list[TimedBatch]:
        """Remove and return the node rows that are waiting to be stored.

        After a deletion, all nodes are returned, because the store detects deleted nodes only from a complete list.
        """
        with self._lock:
            changed = self._changed
            full_list_at = self._full_list_at
            self._changed = set()
            self._full_list_at = None
            if full_list_at is None:
                rows = [self._rows[name] for name in changed]
            else:
                rows = [row if name in changed else _with_time(row, full_list_at) for name, row in self._rows.items()]
            malformed = tuple(self._malformed.values())
        batch = Batch(self.table, rows_to_table(NODES, rows), rejected=malformed, complete=full_list_at is not None)
        if rows:
            return [TimedBatch(batch, _latest(rows, _NODE_AT))]
        return [TimedBatch(batch, full_list_at)] if full_list_at is not None else []

    def pending_count(self) -> int:
        """Return the number of changed nodes not yet stored. A complete list counts as one."""
        return len(self._changed) + (1 if self._full_list_at is not None else 0)

    def take_rejected_count(self) -> int:
        """Return the number of malformed nodes since the last call."""
        with self._lock:
            count = self._rejected
            self._rejected = 0
        return count

    def _remove(self, name: str, at: datetime) -> None:
        with self._lock:
            self._malformed.pop(name, None)
            self._changed.discard(name)
            self._rows.pop(name, None)
            self._full_list_at = at

    def _reject(self, name: str, error: BadInput) -> None:
        """Record a malformed node. It still exists, so its last valid row is kept."""
        with self._lock:
            self._malformed[name] = Rejection(f"{self.table}/{name}", str(error))
            self._rejected += 1
        _log.warning("skipping malformed node", error=str(error))


def _without_time(row: Row) -> Row:
    return (*row[:_NODE_AT], *row[_NODE_AT + 1 :])


def _with_time(row: Row, at: datetime) -> Row:
    return (*row[:_NODE_AT], at, *row[_NODE_AT + 1 :])
