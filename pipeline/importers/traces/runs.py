"""Find the runs among spans, the run that called each, and how long each waited to start.

One request can have several entries in a pod: a sidecar's and its container's, or a framework's and a function's.
They form a *group*, which is one run. `pipeline.importers.traces.spans` defines entries. Times are in microseconds.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from pipeline.schemas import Hop, Role

_Rows = npt.NDArray[np.int64]
_Mask = npt.NDArray[np.bool_]

#: Longer chains of parents are cut, which also ends a cycle.
_MAX_DEPTH: Final = 64


class Runs(NamedTuple):
    """The result of `find_runs`.

    Attributes:
        entries: The entries. The new column ``is_run`` marks one of each group: the outermost that is no sidecar's,
            and has a function's own name if any has. Its ``parent_id`` is the ``activation_id`` of the calling run,
            and it is cold if any entry of the group is. ``wait_ms`` is null if no span shows a wait.
        calls: The outgoing calls of the runs, with their ``host``, and ``start`` and ``end`` within the run.
            ``run`` and ``callee`` are positions among the entries.
    """

    entries: pa.Table
    calls: pa.Table


class _Tree(NamedTuple):
    """Columns of the spans. `parent` is a position among them, or -1."""

    parent: _Rows
    role: _Rows
    hop: _Rows
    start: _Rows
    end: _Rows


class _Paths(NamedTuple):
    """For some spans, the path up to the nearest entry.

    Attributes:
        entry: That entry's position among the entries, or -1.
        hop: The largest `Hop` on the path.
        call: The position of the outermost call on the path among the spans, or -1.
        wait: The time in gateways, brokers and queues, or -1 if there are none.
    """

    entry: _Rows
    hop: _Rows
    call: _Rows
    wait: _Rows


def find_runs(spans: pa.Table) -> Runs:
    """Find the runs among rows of `pipeline.schemas.SPANS`, which have the further column ``activation_id``."""
    ids = spans["activation_id"].combine_chunks()
    parent_ids = pc.binary_join_element_wise(spans["trace_id"], spans["parent_id"], "-")
    parent = pc.index_in(parent_ids, value_set=ids).fill_null(-1).to_numpy().astype(np.int64)
    tree = _Tree(parent, *(_read_integers(spans, name) for name in ("role", "hop", "start", "end")))
    entries = spans.filter(tree.role == Role.WORK)
    paths = _climb(tree, np.flatnonzero(tree.role == Role.WORK))
    root, depth = _find_roots(np.where(_is_same_request(entries, paths.entry, paths.hop), paths.entry, -1))

    start = _read_integers(entries, "start")
    is_sidecar = entries["is_sidecar"].to_numpy()
    is_unnamed = entries["service"].is_valid().to_numpy()
    order = np.lexsort((start, depth, is_unnamed, is_sidecar, root))
    runs = order[np.diff(root[order], prepend=-1) != 0]
    run_of_root = np.full(len(entries) + 1, -1)
    run_of_root[root[runs]] = runs
    run = np.append(run_of_root[root], -1)
    calling_run = run[paths.entry[root]]
    has_no_caller = (calling_run < 0) | (calling_run == run[:-1])
    is_cold = np.bincount(root, entries["is_cold"].to_numpy(), len(entries)) > 0

    queued, has_queue = _sum_queue_waits(tree, root, is_sidecar)
    work_start = np.where(is_sidecar, np.minimum(start + queued, _read_integers(entries, "end")), start)
    wait_in_pod = np.where(is_sidecar[root], np.maximum(work_start - start[root], 0), 0)
    has_wait = (paths.wait[root] >= 0) | has_queue | (is_sidecar[root] & ~is_sidecar)
    columns = {
        "is_run": pa.array(run[:-1] == np.arange(len(entries))),
        "parent_id": entries["activation_id"].take(pa.array(calling_run, mask=has_no_caller)),
        "is_cold": pa.array(is_cold[root]),
        "start": pa.array(work_start, entries["start"].type),
        "wait_ms": pa.array((np.maximum(paths.wait[root], 0) + wait_in_pod) / 1000, mask=~has_wait),
        **_adopt_service_of_sidecar(entries, root, is_sidecar[root] & ~is_sidecar),
    }
    entries = pa.table({name: entries[name] for name in entries.column_names} | columns)
    return Runs(entries, _list_calls(tree, spans["host"], entries, paths, run))


def _climb(tree: _Tree, rows: _Rows) -> _Paths:
    """Follow the parents of some spans.

    A forwarder's wait ends with its own call, so that both times come from one clock. A message waits from the end of
    its producer's span.
    """
    ancestor = tree.parent[rows]
    hop = tree.hop[rows]
    call = np.full(len(rows), -1)
    wait = np.full(len(rows), -1)
    sent = tree.start[rows]
    climbing = np.arange(len(rows))
    for _ in range(_MAX_DEPTH):
        climbing = climbing[(ancestor[climbing] >= 0) & (tree.role[ancestor[climbing]] != Role.WORK)]
        if not len(climbing):
            break
        span = ancestor[climbing]
        is_call = tree.role[span] == Role.CALL
        is_forwarder = np.isin(tree.role[span], (Role.GATEWAY, Role.BROKER))
        is_producer = is_call & (tree.hop[span] == Hop.MESSAGE)
        waited = np.maximum(sent[climbing] - np.where(is_producer, tree.end[span], tree.start[span]), 0)
        wait[climbing] = np.where(is_forwarder | is_producer, np.maximum(wait[climbing], 0) + waited, wait[climbing])
        sent[climbing] = np.where(is_call | is_forwarder, tree.start[span], sent[climbing])
        call[climbing] = np.where(is_call, span, call[climbing])
        hop[climbing] = np.maximum(hop[climbing], tree.hop[span])
        ancestor[climbing] = tree.parent[span]
    is_entry = tree.role == Role.WORK
    position = np.append(np.where(is_entry, np.cumsum(is_entry) - 1, -1), -1)
    return _Paths(position[ancestor], hop, call, wait)


def _is_same_request(entries: pa.Table, caller: _Rows, hop: _Rows) -> _Mask:
    """Flag the entries that continue their caller's work. A process that calls itself starts another run."""
    process = entries["process"].to_numpy()
    has_pod = entries["pod"].is_valid().to_numpy()
    places = pc.coalesce(entries["pod"], entries["node"])
    pods = pc.binary_join_element_wise(entries["namespace"], places, "/").combine_chunks()
    pod = pods.dictionary_encode().indices.fill_null(-1).to_numpy()
    is_same_process = process == process[caller]
    is_nested = is_same_process & (hop == Hop.NONE)
    # Without the names of pods, a sidecar is taken to be in the pod of what it calls on its own node.
    is_same_pod = (pod >= 0) & (pod == pod[caller]) & (has_pod | entries["is_sidecar"].to_numpy()[caller])
    is_forwarded = ~is_same_process & is_same_pod & (hop != Hop.MESSAGE)
    starts_inside = _read_integers(entries, "start") <= _read_integers(entries, "end")[caller]
    return np.asarray((caller >= 0) & starts_inside & (is_nested | is_forwarded))


def _find_roots(outer: _Rows) -> tuple[_Rows, _Rows]:
    """Return the outermost entry of each entry's group, and the number of steps to it."""
    root = np.arange(len(outer))
    depth = np.zeros(len(outer), np.int64)
    climbing = np.arange(len(outer))
    for _ in range(_MAX_DEPTH):
        climbing = climbing[outer[root[climbing]] >= 0]
        root[climbing] = outer[root[climbing]]
        depth[climbing] += 1
    return root, depth


def _sum_queue_waits(tree: _Tree, root: _Rows, is_sidecar: _Mask) -> tuple[_Rows, _Mask]:
    """Return how long each entry's request waited in the queue of a sidecar, and whether any span says so."""
    waits = np.flatnonzero(tree.role == Role.WAIT)
    owner = _climb(tree, waits).entry
    is_in_sidecar = np.append(is_sidecar, False)[owner]
    group = root[owner[is_in_sidecar]]
    durations = (tree.end - tree.start)[waits[is_in_sidecar]]
    return np.bincount(group, durations, len(root)).astype(np.int64)[root], np.isin(root, group)


def _adopt_service_of_sidecar(entries: pa.Table, root: _Rows, has_sidecar: _Mask) -> dict[str, pa.ChunkedArray]:
    """Rename the containers that are named after a revision. Only Knative's sidecar knows the revision's service."""
    if not has_sidecar.any():
        return {}
    sidecars = entries.select(["service", "version", "workload"]).take(root)
    service = entries["service"]
    revision = pc.binary_join_element_wise(entries["namespace"], sidecars["version"], "/")
    is_named_so = pc.equal(pc.replace_substring_regex(service, "-deployment$", ""), revision)
    is_renamed = pc.and_(pc.and_(is_named_so, sidecars["service"].is_valid()), has_sidecar).fill_null(False)
    renamed = (entries["function"], service, sidecars["service"])
    names = zip(*(column.filter(is_renamed).to_pylist() for column in renamed), strict=True)
    functions = pa.array([new + function.removeprefix(old) for function, old, new in names], pa.string())
    columns = {name: pc.if_else(is_renamed, sidecars[name], entries[name]) for name in sidecars.column_names}
    return columns | {"function": pc.replace_with_mask(entries["function"], is_renamed.combine_chunks(), functions)}


def _list_calls(tree: _Tree, hosts: pa.ChunkedArray, entries: pa.Table, paths: _Paths, run: _Rows) -> pa.Table:
    """Return `Runs.calls`. A call within a call is left out, and so is a sidecar's call to its container."""
    callee = np.full(len(tree.parent), -1)
    is_called = (paths.call >= 0) & (paths.hop != Hop.MESSAGE)
    callee[paths.call[is_called]] = run[:-1][is_called]
    calls = np.flatnonzero(tree.role == Role.CALL)
    above = _climb(tree, calls)
    is_container = np.append(~entries["is_sidecar"].to_numpy(), False)
    caller = run[above.entry]
    is_outgoing = is_container[above.entry] & (above.call < 0) & (caller >= 0) & (callee[calls] != caller)
    calls = calls[is_outgoing]
    caller = caller[is_outgoing]
    start = np.maximum(tree.start[calls], _read_integers(entries, "start")[caller])
    end = np.minimum(tree.end[calls], _read_integers(entries, "end")[caller])
    callees = pa.array(callee[calls], mask=callee[calls] < 0)
    table = pa.table({"run": caller, "callee": callees, "host": hosts.take(calls), "start": start, "end": end})
    return table.filter(start < end)


def _read_integers(spans: pa.Table, column: str) -> _Rows:
    return np.asarray(spans[column].cast(pa.int64()).to_numpy())
