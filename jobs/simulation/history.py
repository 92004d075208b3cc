"""From two windows of a history to a `World`: learned from the first, replayed is the second.

Advice is judged by slowdowns that it was not made from: those of a given truth, else those learned from the replayed
part alone.

The pods of a recorded window, and which of them served each run.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from scipy import sparse

from featurestore.array_types import OPEN_END, Floats, Ints
from featurestore.arrow import to_codes, to_floats, to_micros, unique_strings
from featurestore.engines.base import TrainingResult
from featurestore.engines.output_tables import HOUR
from featurestore.evaluation.naive import find_naive_pairs
from featurestore.evaluation.replay import ReplayInput, assign_round_robin
from featurestore.features.exposure import Exposure, sweep_exposure
from featurestore.snapshot import TABLES, Snapshot
from jobs.simulation.baselines import NAIVE_THRESHOLD
from jobs.simulation.scenario import Nodes, Pods, Scenario, estimate_hardware_factors, to_csr_by_victim
from pipeline.errors import BadInput
from pipeline.records import Window
from pipeline.timestamps import format_minute

#: A pod that no list has seen is taken to be stopped when it served nothing for so long: OpenWhisk's idle timeout.
IDLE_US = 600_000_000


@dataclass(frozen=True, slots=True, eq=False)
class RecordedActivations:
    """Runs (n,) on certain nodes, by start; *function* and *node* are codes, times in microseconds.

    *execution* in seconds, initialisation excluded; *name* is the code of the pod's name, -1 where it is not known.
    """

    function: Ints
    node: Ints
    name: Ints
    start: Ints
    end: Ints
    execution: Floats


@dataclass(frozen=True, slots=True, eq=False)
class RecordedPods:
    """Pods (P,): codes of *function* (-1: none) and *node*, times in microseconds (*ended* `OPEN_END`: not known), and
    *requests* (P, 2) of CPU and memory; *served* (n,) says which of them each run was of."""

    names: tuple[str, ...]
    function: Ints
    node: Ints
    started: Ints
    ended: Ints
    requests: Floats
    served: Ints


def read_activations(used: pa.Table, functions: pa.Array, nodes: pa.Array, names: pa.Array) -> RecordedActivations:
    """Return the runs of *used* (`used.USE`) whose node and end are known and that took some time."""
    used = used.sort_by([("start", "ascending"), ("activation_id", "ascending")])
    function, node = (
        to_codes(used["function"], functions).astype(np.int64),
        to_codes(used["node"], nodes).astype(np.int64),
    )
    start, end, latency = to_micros(used["start"]), to_micros(used["end"]), to_floats(used["latency_ms"])
    kept = (node >= 0) & (function >= 0) & (end != OPEN_END) & (end > start) & (latency > 0)
    name = to_codes(used["pod"], names).astype(np.int64)
    return RecordedActivations(function[kept], node[kept], name[kept], start[kept], end[kept], latency[kept] / 1000.0)


def pod_names(*tables: pa.Table) -> pa.Array:
    """Return all names of pods in the column ``pod`` of *tables*."""
    return unique_strings(*(table["pod"] for table in tables))


def read_pods(
    placements: pa.Table, run: RecordedActivations, functions: pa.Array, nodes: pa.Array, names: pa.Array
) -> RecordedPods:
    """Return the pods of *placements*, and others that *run* needs: of runs whose pod no list has seen.

    Of such runs one pod a name, or a function and node, is made, from the first to `IDLE_US` after the last; a longer
    pause between two ends it.
    """
    function = to_codes(placements["function"], functions).astype(np.int64)
    node, name = (
        to_codes(placements["node"], nodes).astype(np.int64),
        to_codes(placements["pod"], names).astype(np.int64),
    )
    started, ended = to_micros(placements["started"]), to_micros(placements["ended"])
    width = max(len(names), len(nodes), 1)
    served = np.full(len(run.start), -1, np.int64)
    for key, own in ((run.name, name), (run.node, node)):
        group = np.where((served < 0) & (key >= 0), run.function * width + key, -1)
        ours = np.where((function >= 0) & (own >= 0), function * width + own, -1)
        _, number = np.unique(np.concatenate((group, ours)), return_inverse=True)
        number = number.astype(np.int64) - int((group.min(initial=0) < 0) or (ours.min(initial=0) < 0))
        found = assign_round_robin(number[: len(group)], run.start, number[len(group) :], started, ended)
        served = np.where(served < 0, found, served)
    made = _synthesize_pods(run, np.flatnonzero(served < 0), width)
    served[made.row] = len(function) + made.pod
    asked = np.stack(
        [np.nan_to_num(to_floats(placements[column])) for column in ("cpu_request_cores", "memory_request_bytes")],
        axis=1,
    )
    return RecordedPods(
        names=(*placements["uid"].to_pylist(), *(f"unlisted-{number}" for number in range(len(made.function)))),
        function=np.concatenate((function, made.function)),
        node=np.concatenate((node, made.node)),
        started=np.concatenate((started, made.started)),
        ended=np.concatenate((ended, made.ended)),
        requests=np.concatenate((asked, np.zeros((len(made.function), 2)))),
        served=served,
    )


@dataclass(frozen=True, slots=True, eq=False)
class _SyntheticPods:
    row: Ints
    pod: Ints
    function: Ints
    node: Ints
    started: Ints
    ended: Ints


def _synthesize_pods(run: RecordedActivations, rows: Ints, width: int) -> _SyntheticPods:
    """Make the pods of the runs *rows*: one a name, else one a node, of each function."""
    place = np.where(run.name[rows] >= 0, run.name[rows], width + run.node[rows])
    order = np.lexsort((run.start[rows], place, run.function[rows]))
    rows, place = rows[order], place[order]
    key = run.function[rows] * 2 * width + place
    ended = np.zeros(len(rows), np.int64)
    new = np.ones(len(rows), np.bool_)
    if len(rows):
        # The latest end so far within a group: groups are lifted above each other by more than all time there is.
        _, group = np.unique(key, return_inverse=True)
        origin = int(run.start[rows].min())
        lift = group.astype(np.int64) * (int(run.end[rows].max()) - origin + 1)
        ended = np.maximum.accumulate(run.end[rows] - origin + lift) - lift + origin
        new[1:] = (np.diff(group) != 0) | (run.start[rows][1:] > ended[:-1] + IDLE_US)
    first = np.flatnonzero(new)
    last = np.append(first[1:], len(rows))[: len(first)] - 1
    return _SyntheticPods(
        rows,
        np.cumsum(new) - 1,
        run.function[rows][first],
        run.node[rows][first],
        run.start[rows][first],
        ended[last] + IDLE_US,
    )


_AMOUNTS: Final = msgspec.json.Decoder(dict[str, float])
_SECOND: Final = 1_000_000


@dataclass(frozen=True, slots=True, eq=False)
class Period:
    """One window of a cluster's history: the copied *tables* of the store, and what was learned of them."""

    window: Window
    tables: Mapping[str, pa.Table]
    learned: TrainingResult


def build_scenario(cluster: str, earlier: Period, later: Period, truth: pa.Table | None = None) -> Scenario:
    """Lay *later* out to be replayed, with what is known from *earlier*.

    *truth* has victim, aggressor and slowdown (fraction); None: what was learned of *later*. Raises `BadInput` where
    nothing can be replayed.
    """
    nodes = _node_table(later)
    node_names = pa.array(nodes["node"].to_pylist(), pa.string())
    functions = unique_strings(*(part.learned.resource_usage["function"] for part in (earlier, later)),
                         *(part.tables["placements"]["function"] for part in (earlier, later)))  # fmt: skip
    names = pod_names(
        *(table for part in (earlier, later) for table in (part.learned.resource_usage, part.tables["placements"]))
    )
    run, before = (
        read_activations(part.learned.resource_usage, functions, node_names, names) for part in (later, earlier)
    )
    if not len(run.start):
        since = f"{format_minute(later.window.since)} UTC"
        raise BadInput(f"cluster {cluster!r}: no run from {since} on has a certain node")
    there = read_pods(later.tables["placements"], run, functions, node_names, names)
    past = read_pods(earlier.tables["placements"], before, functions, node_names, names)
    size = len(functions)
    slowdowns = to_csr_by_victim(
        *_expected_slowdowns(later.learned.tables["pairs"] if truth is None else truth, functions), size
    )
    types = tuple(dict.fromkeys(nodes["node_type"].to_pylist())) or ("",)
    type_of = np.array([types.index(each) for each in nodes["node_type"].to_pylist()], np.int64)
    names_of = tuple(functions.to_pylist())
    apart = _baseline_durations(run, slowdowns, size)
    speed = estimate_hardware_factors(run.function, type_of[run.node], apart, (size, len(types)))
    origin = _micros(later.window.since)
    length = (max(_micros(later.window.until), int(run.end.max())) - origin) / _SECOND
    laid = _build_nodes(nodes)
    pods, kept = _build_pods(there, origin, length, laid)
    cpu, memory = _resource_usage(later.learned.tables["functions"], functions)
    return Scenario(
        cluster=cluster,
        since=later.window.since,
        duration=length,
        functions=names_of,
        nodes=laid,
        pods=pods,
        load=ReplayInput(
            function=run.function,
            pod=kept[there.served],
            arrival=(run.start - origin) / _SECOND,
            work=apart / speed[run.function, type_of[run.node]],
            owner=pods.function,
            node_type=type_of,
            speed=speed,
            indptr=slowdowns[0],
            aggressor=slowdowns[1],
            slowdown=slowdowns[2],
            cpu=cpu,
            memory=memory,
        ),
        snapshot=_build_snapshot(
            cluster, earlier, nodes, _mean_concurrency(past, before, earlier.window, functions, node_names)
        ),
        naive_pairs=find_naive_pairs(
            _exposure(before, size),
            before.function,
            (before.end - before.start) / _SECOND,
            size,
            NAIVE_THRESHOLD,
        ),
        has_ground_truth=truth is not None,
    )


def _node_table(part: Period) -> pa.Table:
    """Return the nodes as they were last, and behind them those that only runs and pods speak of, without amounts."""
    specs = part.tables["nodes"]
    latest = {row["node"]: row for row in specs.sort_by("valid_from").to_pylist()}
    named = unique_strings(
        specs["node"], part.tables["placements"]["node"], part.learned.resource_usage["node"]
    ).to_pylist()
    kinds = {row["node"]: row["node_type"] for row in _imported_types(part.tables["activations"])}
    unknown = {"ready": not latest, "schedulable": True, "labels": "{}", "taints": "[]", "allocatable": "{}"}
    rows = [latest.get(name, {"node": name, "node_type": kinds.get(name, ""), **unknown}) for name in named]
    schema = TABLES["nodes"]
    return pa.Table.from_pylist([{field: row.get(field) for field in schema.names} for row in rows], schema)


def _imported_types(activations: pa.Table) -> list[dict[str, Any]]:
    stated = activations.select(["node", "node_type"]).filter(pc.is_valid(activations["node_type"]))
    plain = stated.cast(pa.schema([("node", pa.string()), ("node_type", pa.string())]))
    found: list[dict[str, Any]] = plain.group_by(["node", "node_type"]).aggregate([]).to_pylist()
    return found


def _build_nodes(nodes: pa.Table) -> Nodes:
    amounts = [_AMOUNTS.decode(text or "{}") for text in nodes["allocatable"].to_pylist()]
    allocatable = np.array([[each.get(name, np.inf) for name in ("cpu", "memory", "pods")] for each in amounts])
    usable = pc.and_(pc.fill_null(nodes["ready"], True), pc.fill_null(nodes["schedulable"], True))
    return Nodes(tuple(nodes["node"].to_pylist()), allocatable.reshape(-1, 3), np.array(usable.to_pylist(), np.bool_))


def _build_pods(there: RecordedPods, origin: int, length: float, nodes: Nodes) -> tuple[Pods, Ints]:
    """Return the pods that stood somewhere in the replayed time, by their coming, and the number of each of *there*.

    What no node is known to have cannot be requested of it.
    """
    came = np.maximum(there.started - origin, 0) / _SECOND
    went = np.where(there.ended < _MAX_TIME, (there.ended - origin) / _SECOND, np.inf)
    served = np.zeros(len(came), np.bool_)
    served[there.served] = True
    stood = (there.node >= 0) & ((went > came) | served) & (came <= length)
    order = np.flatnonzero(stood)[np.lexsort((np.arange(len(came))[stood], there.started[stood]))]
    number: Ints = np.full(len(came), -1, np.int64)
    number[order] = np.arange(len(order))
    asked = np.where(np.isfinite(nodes.allocatable[:, :2]).any(axis=0), there.requests[order], 0.0)
    return Pods(
        names=tuple(there.names[row] for row in order.tolist()),
        function=there.function[order],
        node=there.node[order],
        created=came[order],
        deleted=np.maximum(went[order], came[order] + 1e-6),
        requests=np.column_stack((asked, np.ones(len(order)))),
    ), number


_MAX_TIME: Final = int(np.iinfo(np.int64).max) // 2


def _expected_slowdowns(pairs: pa.Table, functions: pa.Array) -> tuple[Ints, Ints, Floats]:
    """Return victims, aggressors and the slowdowns to be expected; learned ones by their chance."""
    if "probability" in pairs.column_names:
        pairs = pairs.filter(pc.equal(pairs["node_type"].cast(pa.string()), ""))
        status = pairs["status"].cast(pa.string())
        pairs = pairs.filter(pc.or_(pc.equal(status, "observed"), pc.equal(status, "predicted")))
        expected = to_floats(pairs["slowdown"]) * to_floats(pairs["probability"])
    else:
        expected = to_floats(pairs["slowdown"])
    victim, aggressor = (to_codes(pairs[name], functions).astype(np.int64) for name in ("victim", "aggressor"))
    known = (victim >= 0) & (aggressor >= 0)
    return victim[known], aggressor[known], expected[known]


def _exposure(run: RecordedActivations, functions: int) -> Exposure:
    return sweep_exposure(
        run.node.astype(np.int32), run.start, run.end, run.function.astype(np.int32), functions=functions
    )


def _baseline_durations(run: RecordedActivations, slowdowns: tuple[Ints, Ints, Floats], functions: int) -> Floats:
    """Return what each run would have taken there without company: its time less what its company explains."""
    matrix = sparse.csr_matrix((slowdowns[2], slowdowns[1], slowdowns[0]), shape=(functions, functions))
    met = _exposure(run, functions)
    victim = np.repeat(run.function[met.rows], np.diff(met.indptr))
    added = np.asarray(matrix[victim, met.indices]).ravel() * met.values if len(met.values) else met.values
    slow = np.ones(len(run.start))
    row = np.repeat(met.rows, np.diff(met.indptr))
    slow += np.bincount(row, added, len(slow))
    apart: Floats = run.execution / slow
    return apart


def _resource_usage(table: pa.Table, functions: pa.Array) -> tuple[Floats, Floats]:
    """Return the cores that a run and the bytes that a pod of each function uses, 0 where it is not known."""
    general = table.filter(pc.equal(table["node_type"].cast(pa.string()), ""))
    row = to_codes(general["function"], functions)
    found = np.zeros((2, len(functions)))
    for at, name in enumerate(("cpu_cores", "memory_bytes")):
        found[at, row[row >= 0]] = np.nan_to_num(to_floats(general[name]))[row >= 0]
    return found[0], found[1]


def _build_snapshot(cluster: str, part: Period, nodes: pa.Table, busyness: pa.Table) -> Snapshot:
    """Return the snapshot that would have been published after *part*, with the nodes as they are."""
    given = {**part.learned.details, **part.learned.tables, "nodes": nodes, "workflows": part.tables["workflows"]}
    given["busyness"] = busyness
    tables = {}
    for name, schema in TABLES.items():
        rows = given.get(name)
        if rows is None:
            tables[name] = schema.empty_table()
            continue
        columns = {
            field: pa.repeat(pa.scalar(cluster), rows.num_rows) if field == "cluster" else rows[field]
            for field in schema.names
        }
        tables[name] = pa.table(columns).cast(schema)
    return Snapshot("replayed", part.window.until, (cluster,), {}, {}, tables)


def _mean_concurrency(
    past: RecordedPods, before: RecordedActivations, window: Window, functions: pa.Array, nodes: pa.Array
) -> pa.Table:
    """Return what ran at once in the last hour of *window*, and in how many pods, unlisted ones among them."""
    until = _micros(window.until)
    since = max(_micros(window.since), until - HOUR)
    cells, sums = len(functions) * len(nodes), []
    for of, node, start, end in (
        (before.function, before.node, before.start, before.end),
        (past.function, past.node, past.started, past.ended),
    ):
        lasted = np.minimum(end, until) - np.maximum(start, since)
        own = (of >= 0) & (node >= 0) & (lasted > 0)
        sums.append(np.bincount(of[own] * len(nodes) + node[own], lasted[own], cells) / HOUR)
    ran = np.flatnonzero(sums[0])
    function, node = np.divmod(ran, len(nodes))
    return pa.table(
        {
            "node": nodes.take(node),
            "function": functions.take(function),
            "running": sums[0][ran],
            "pods": sums[1][ran],
        }
    )


def _micros(at: datetime) -> int:
    return round(at.timestamp() * _SECOND)
