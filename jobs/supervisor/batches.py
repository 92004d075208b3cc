"""What a watch sees, as batches for the history: changes gathered by object, whole lists, and no more than fits.

A feed is written by its watch's thread and read by the writer's. It knows no network and no database.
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
from pipeline.collectors.base import parse_items, rows_to_table
from pipeline.errors import BadInput
from pipeline.function_names import FunctionIndex
from pipeline.objects.wire import object_name
from pipeline.records import Batch, Node, Rejection
from pipeline.schemas import NODES, PLACEMENTS

_log = structlog.get_logger(__name__)

#: Objects whose changes wait to be written, at most.
MAX_PENDING = 100_000

Row = tuple[object, ...]
_NODE_AT = NODES.get_field_index("at")
_POD_AT = PLACEMENTS.get_field_index("at")
_NAMED = PLACEMENTS.get_field_index("named")
_FUNCTION = PLACEMENTS.get_field_index("function")
_FUNCTION_FROM = PLACEMENTS.get_field_index("function_from")


class BacklogOverflowError(Exception):
    """More changes wait than are kept: they were dropped, and the objects are to be listed anew."""


@dataclass(frozen=True, slots=True)
class TimedBatch:
    """A batch of what was so at *at*; parts are written in their order."""

    batch: Batch
    at: datetime


class Batcher(Protocol):
    """What `jobs.supervisor.watches` needs of a feed; *table* is the name of the source too."""

    table: str
    path: str
    field_selector: str

    def replace(self, raws: Sequence[msgspec.Raw], at: datetime) -> None:
        """Take a whole list."""

    def event(self, kind: str, raw: msgspec.Raw, at: datetime) -> None:
        """Take one change; raises `OverflowingError`."""

    def take(self) -> list[TimedBatch]:
        """Return what is new since the last call."""

    def pending_count(self) -> int:
        """Return the number of objects whose changes were not taken yet."""

    def take_rejected_count(self) -> int:
        """Return how many objects could not be used since the last call."""


@dataclass(frozen=True, slots=True)
class _PodList:
    rows: list[Row]
    refused: tuple[Rejection, ...]
    at: datetime


class _PodMetadata(msgspec.Struct):
    uid: str = ""


class _PodObject(msgspec.Struct):
    metadata: _PodMetadata


_POD_DECODER = msgspec.json.Decoder(_PodObject)


class PodBatcher:
    """Pods that have a node. *known* functions, for the names of pods, may be replaced at any time.

    Of each pod that lives it keeps whether its function is known and what its row was made of, as a hash: a change of
    nothing that is kept makes no row, and a label that comes later is dated by its event.
    """

    table = "placements"
    path = placements.PATH
    field_selector = "spec.nodeName!="

    def __init__(self, function_labels: tuple[str, str], limit: int = MAX_PENDING) -> None:
        self.functions = FunctionIndex()
        self._labels, self._limit = function_labels, limit
        self._lock = Lock()
        self._seen: dict[str, tuple[bool, int]] = {}
        self._before_list: dict[str, Row] = {}
        self._list: _PodList | None = None
        self._changed: dict[str, Row] = {}
        self._rejected = 0

    def replace(self, raws: Sequence[msgspec.Raw], at: datetime) -> None:
        found, refused = parse_items("pods", raws, objects.parse_pod)
        rows = [placements.placement_row(each, at, self._labels, self.functions) for each in found if each.node]
        with self._lock:
            # A list that was not taken yet is as good as so many changes: the next says what has gone since.
            for row in (*(self._list.rows if self._list is not None else ()), *self._changed.values()):
                _merge_row(self._before_list, row)
            if len(self._before_list) > self._limit:
                self._before_list.clear()
            self._list, self._changed = _PodList(rows, refused, at), {}
            self._seen = {str(row[0]): _summary(row) for row in rows}
            self._rejected += len(refused)

    def event(self, kind: str, raw: msgspec.Raw, at: datetime) -> None:
        try:
            pod = objects.parse_pod(raw)
        except BadInput as error:
            self._reject(error)
            if kind == "DELETED":
                self._forget(raw)
            return
        if not pod.node:
            return
        row = placements.placement_row(pod, at, self._labels, self.functions, deleted=kind == "DELETED")
        with self._lock:
            had_function, facts = self._seen.get(pod.uid, (True, 0))
            if not had_function and row[_FUNCTION] is not None and not row[_NAMED]:
                row = (*row[:_FUNCTION_FROM], at, *row[_FUNCTION_FROM + 1 :])
            summary = _summary(row)
            if kind == "DELETED":
                self._seen.pop(pod.uid, None)
            elif summary[1] == facts:
                return
            else:
                self._seen[pod.uid] = summary
            _merge_row(self._changed, row)
            if len(self._changed) > self._limit:
                self._before_list, self._list, self._changed = {}, None, {}
                raise BacklogOverflowError(f"changes of more than {self._limit} pods wait to be written")

    def take(self) -> list[TimedBatch]:
        with self._lock:
            before, listed, changed = self._before_list, self._list, self._changed
            self._before_list, self._list, self._changed = {}, None, {}
        parts = [_pod_changes(before)] if before else []
        if listed is not None:
            rows = rows_to_table(PLACEMENTS, listed.rows)
            parts.append(TimedBatch(Batch(self.table, rows, rejected=listed.refused), listed.at))
        return [*parts, _pod_changes(changed)] if changed else parts

    def pending_count(self) -> int:
        return len(self._changed) + len(self._before_list) + (1 if self._list is not None else 0)

    def take_rejected_count(self) -> int:
        with self._lock:
            count, self._rejected = self._rejected, 0
        return count

    def _reject(self, error: BadInput) -> None:
        with self._lock:
            self._rejected += 1
        _log.warning("pod left out of the history", error=str(error))

    def _forget(self, raw: msgspec.Raw) -> None:
        """Nobody can say more of a pod that was unreadable to its end; the next list ends what was known of it."""
        try:
            uid = _POD_DECODER.decode(raw).metadata.uid
        except msgspec.MsgspecError:
            return
        with self._lock:
            self._seen.pop(uid, None)


def _summary(row: Row) -> tuple[bool, int]:
    """Whether the function is known, and what tells two rows of one pod apart, their time aside."""
    return row[_FUNCTION] is not None, hash((*row[:_POD_AT], *row[_POD_AT + 1 : _FUNCTION_FROM]))


def _merge_row(rows: dict[str, Row], row: Row) -> None:
    """Put the newer *row* of a pod over a former one, whose date of the label stays."""
    uid = str(row[0])
    former = rows.get(uid)
    if former is not None and row[_FUNCTION_FROM] is None and former[_FUNCTION_FROM] is not None:
        row = (*row[:_FUNCTION_FROM], former[_FUNCTION_FROM], *row[_FUNCTION_FROM + 1 :])
    rows[uid] = row


def _pod_changes(rows: dict[str, Row]) -> TimedBatch:
    given = list(rows.values())
    return TimedBatch(Batch("placements", rows_to_table(PLACEMENTS, given), complete=False), _latest(given, _POD_AT))


def _latest(rows: Iterable[Row], place: int) -> datetime:
    return max(at for row in rows if isinstance(at := row[place], datetime))


class NodeBatcher:
    """All nodes; *reader* makes one of an object. A change of nothing but a heartbeat is none."""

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
        found, refused = parse_items(self.table, raws, self._reader)
        with self._lock:
            self._rows = {each.name: nodes.node_row(each, at) for each in found}
            self._malformed = {refusal.what.rpartition("/")[2]: refusal for refusal in refused}
            self._changed, self._full_list_at = set(), at
            self._rejected += len(refused)

    def event(self, kind: str, raw: msgspec.Raw, at: datetime) -> None:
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
            former = self._rows.get(node.name)
            if former is None or _without_time(former) != _without_time(row):
                self._rows[node.name] = row
                self._changed.add(node.name)

    def take(self) -> list[TimedBatch]:
        """Return the changed nodes; all of them where one is gone, as only a whole list can say so."""
        with self._lock:
            changed, whole = self._changed, self._full_list_at
            self._changed, self._full_list_at = set(), None
            if whole is None:
                rows = [self._rows[name] for name in changed]
            else:
                rows = [row if name in changed else _with_time(row, whole) for name, row in self._rows.items()]
            odd = tuple(self._malformed.values())
        given = Batch(self.table, rows_to_table(NODES, rows), rejected=odd, complete=whole is not None)
        if rows:
            return [TimedBatch(given, _latest(rows, _NODE_AT))]
        return [TimedBatch(given, whole)] if whole is not None else []

    def pending_count(self) -> int:
        return len(self._changed) + (1 if self._full_list_at is not None else 0)

    def take_rejected_count(self) -> int:
        with self._lock:
            count, self._rejected = self._rejected, 0
        return count

    def _remove(self, name: str, at: datetime) -> None:
        with self._lock:
            self._malformed.pop(name, None)
            self._changed.discard(name)
            self._rows.pop(name, None)
            self._full_list_at = at

    def _reject(self, name: str, error: BadInput) -> None:
        """An odd node is still there: what was known of it stands."""
        with self._lock:
            self._malformed[name] = Rejection(f"{self.table}/{name}", str(error))
            self._rejected += 1
        _log.warning("node left out of the history", error=str(error))


def _without_time(row: Row) -> Row:
    return (*row[:_NODE_AT], *row[_NODE_AT + 1 :])


def _with_time(row: Row, at: datetime) -> Row:
    return (*row[:_NODE_AT], at, *row[_NODE_AT + 1 :])
