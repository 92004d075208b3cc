"""The activations of a training period as NumPy arrays, joined with their nodes, node types and resource limits."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields, replace

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Floats, Ids, Ints, Mask
from featurestore.arrow_conversion import factorize, to_codes, to_floats, to_ints, to_mask, to_micros, unique_strings
from featurestore.features.activations import close_open_ends, find_cold_starts, measure_duration_ms
from featurestore.features.exposure import measure_total_exposure
from featurestore.numeric.grouping import join_as_of
from interference.functions.attribution.matching import find_most_frequent, list_nodes, read_node_draws
from interference.functions.features.other_pods import OtherPods
from interference.functions.features.saturation import NodeCapacity
from pipeline.workload_names import REGION_PREFIX

#: Activations that last longer than a day are not used for training.
_MAX_DURATION_US = 86_400_000_000
#: A runtime starts within about a second. The rest of a longer initialisation is the function's own work.
_MAX_STARTUP_MS = 1_000
#: Limits (megabytes or millicores) are capped below this value, so that they fit into one version key.
_LIMIT_RANGE = 1 << 20


@dataclass(frozen=True, slots=True)
class Activations:
    """Function executions as NumPy columns, in order of start time.

    Only activations that ran in a pod are included, so there are no OpenWhisk sequences, conductors or triggers.

    Every NumPy array has one element per activation. A code of -1 means unknown.

    Attributes:
        functions: Function names, and the names of the workloads in `other_pods`.
        versions: Version names. A version is an action version with its memory and CPU limits.
        function: Index into `functions`.
        node: Index into `nodes`. If the node is uncertain, this is the most likely one.
        node_type: Index into `node_types`.
        pod: Index into `pods`.
        start: Start time in microseconds.
        end: End time in microseconds, never `OPEN_END`.
        execution: Duration without initialisation in seconds, NaN if unknown.
        version: Index into `versions`.
        is_training_row: Whether the model may learn from the activation: it succeeded, it has a node, and its
            duration is known and at most a day. Other activations count only as co-runners.
        ready: When a cold start's runtime had started, and otherwise `start`. None if no runtime had to start.
        startups: Set by `without_startups`: the mean number of runtimes that were starting on its node meanwhile.
        is_stalled: Set by `stalls.trim_stalls` if any activation stalled.
        throttled: CPU throttling, NaN if unknown. None if there are no samples at all.
        pressure: Memory pressure, in the same form as `throttled`.
        node_draws: Equally likely nodes of each activation, shape (n, n_draws). None if no node is uncertain.
        node_type_draws: The types of these nodes.
        other_pods: The usage of the workloads that are not functions, if any may be aggressors.
        capacity: How much of a node each activation demands. None if nodes are never full.
    """

    functions: pa.Array
    nodes: pa.Array
    node_types: pa.Array
    pods: pa.Array
    versions: tuple[str, ...]
    function: Ids
    node: Ids
    node_type: Ids
    pod: Ids
    start: Ints
    end: Ints
    execution: Floats
    cold: Mask
    version: Ints
    is_training_row: Mask
    ready: Ints | None = None
    startups: Floats | None = None
    is_stalled: Mask | None = None
    throttled: Floats | None = None
    pressure: Floats | None = None
    node_draws: Ids | None = None
    node_type_draws: Ids | None = None
    other_pods: OtherPods | None = None
    capacity: NodeCapacity | None = None

    @property
    def drawn_node(self) -> Ids:
        """One plausible node of each activation. Unlike the most likely nodes, these give unbiased totals by node."""
        return self.node if self.node_draws is None else self.node_draws[:, 0]

    @property
    def is_co_runner(self) -> Mask:
        """Whether each activation counts as load for the others.

        A stall does not. Nor does a drain of a consistent region: its pods' usage already counts, and it would take
        their blame.
        """
        is_region = np.array([name.startswith(REGION_PREFIX) for name in self.functions.to_pylist()], np.bool_)
        is_load = ~is_region[self.function]
        return is_load if self.is_stalled is None else is_load & ~self.is_stalled

    def __len__(self) -> int:
        """Return the number of activations."""
        return len(self.start)

    def training_rows_of(self, function: int) -> Ints:
        """Return the positions of the activations that make up a function's design matrix."""
        return np.flatnonzero(self.is_training_row & (self.function == function))

    def without_startups(self) -> Activations:
        """Let each cold start begin when its runtime is ready.

        Starting a runtime is the same work for every function. As a part of the run, it would hide what a short
        function does, and suffers, if that nearly always starts cold.
        """
        if self.ready is None:
            return self
        ready = np.clip(self.ready, self.start, self.end)
        cold = np.flatnonzero(ready > self.start)
        node = np.append(self.node, self.node[cold])
        is_startup = np.arange(len(node)) >= len(self)
        since, until = np.append(ready, self.start[cold]), np.append(self.end, ready[cold])
        startups = measure_total_exposure(node, since, until, is_startup, ~is_startup & (until > since))
        return replace(self, start=ready, ready=None, startups=startups[: len(self)])

    def take(self, rows: npt.NDArray[np.integer]) -> Activations:
        """Return the activations at the given positions. The name lists, and the indices into them, stay valid."""
        columns = (column.name for column in fields(self) if isinstance(getattr(self, column.name), np.ndarray))
        return replace(self, **{name: getattr(self, name)[rows] for name in columns})


def build_activations(
    activations: pa.Table,
    attributed: pa.Table,
    specs: pa.Table,
    placements: pa.Table,
    horizon: int,
) -> Activations:
    """Convert a table of activation records to NumPy columns, adding each one's node, node type and version.

    Args:
        activations: Activation records in order of start time.
        attributed: The result of `attribution.attribute_activations` for the same rows.
        specs: Node specifications. An activation uses the one that was valid at its start.
        placements: Pod placements. An activation gets the CPU limit of its function's most recently started pod.
        horizon: End of the window in microseconds. An open activation ends here or at its timeout.
    """
    has_pod = ~to_mask(activations["composite"])
    if not has_pod.all():
        activations = activations.filter(pa.array(has_pod))
        attributed = attributed.filter(pa.array(has_pod))
    function_names = unique_strings(activations["function"])
    node_names = unique_strings(list_nodes(attributed), specs["node"])
    type_names = unique_strings(specs["node_type"], activations["node_type"])
    pod_names = unique_strings(attributed["pod"])

    start = to_micros(activations["start"])
    end = to_micros(activations["end"])
    function = to_codes(activations["function"], function_names)
    node = to_codes(attributed["node"], node_names)
    if (node_draws := read_node_draws(attributed, node_names)) is not None:
        node = find_most_frequent(node_draws)[0]
    node_type = to_codes(activations["node_type"], type_names)
    type_draws = None
    untyped = node_type < 0
    if untyped.any():
        node_type[untyped] = _node_type_at(node[untyped], start[untyped], specs, node_names, type_names)
    if node_draws is not None:
        type_draws = np.column_stack(
            [_node_type_at(draw, start, specs, node_names, type_names) for draw in node_draws.T]
        )
        type_draws = np.where(node_draws == node[:, None], node_type[:, None], type_draws)
    versions, version = _encode_versions(activations, _cpu_limit_at(function, start, placements, function_names))
    init_ms = np.nan_to_num(to_floats(activations["init_ms"]), copy=False)
    execution = _execution_seconds(activations, start, end, init_ms)

    is_training_row = (node >= 0) & (to_ints(activations["status_code"], -1) == 0)
    is_training_row &= (end != OPEN_END) & (end - start <= _MAX_DURATION_US) & ~np.isnan(execution)
    return Activations(
        functions=function_names,
        nodes=node_names,
        node_types=type_names,
        pods=pod_names,
        versions=versions,
        function=function,
        node=node,
        node_type=node_type,
        pod=to_codes(attributed["pod"], pod_names),
        start=start,
        end=close_open_ends(activations, start, end, horizon),
        execution=execution,
        cold=find_cold_starts(activations),
        version=version,
        is_training_row=is_training_row,
        ready=start + (1000 * np.minimum(init_ms, _MAX_STARTUP_MS)).astype(np.int64)
        if init_ms.max(initial=0) >= 1
        else None,
        node_draws=node_draws,
        node_type_draws=type_draws,
    )


def sort_by_start(activations: pa.Table) -> pa.Table:
    """Sort activation records by start time and ID, so that results do not depend on the order of the input."""
    order = chronological_order(activations)
    return activations if order is None else activations.take(pa.array(order))


def chronological_order(activations: pa.Table) -> Ids | None:
    """Return the permutation that sorts records by start time and ID, or None if they are already sorted."""
    start = to_micros(activations["start"])
    order: Ids | None = None
    if np.any(start[1:] < start[:-1]):
        order = np.argsort(start, kind="stable").astype(np.int32)
        start = start[order]
    same_start = start[1:] == start[:-1]
    if not same_start.any():
        return order

    # Comparing IDs is slow, so only the records that share a start time are sorted by ID.
    is_tied = np.append(same_start, False) | np.append(False, same_start)
    tied = np.flatnonzero(is_tied)
    rows = tied if order is None else order[tied]
    ids = activations["activation_id"]
    # Unlike take(), filter() does not first copy all chunks into one.
    tied_ids = ids.filter(pa.array(is_tied)) if order is None else ids.take(pa.array(rows))
    keys = pa.table({"start": start[tied], "id": tied_ids})
    by_id = pc.sort_indices(keys, [("start", "ascending"), ("id", "ascending")]).to_numpy()
    if np.any(by_id[1:] < by_id[:-1]):
        order = np.arange(len(start), dtype=np.int32) if order is None else order
        order[tied] = rows[by_id]
    return order


def extend_names(existing: Sequence[str] | pa.Array, names: Iterable[str] | pa.Array) -> pa.Array:
    """Return `existing` followed by the `names` that it lacks, so that existing indices stay valid."""
    prefix, added = (pa.array(values, pa.string()) for values in (existing, names))
    return pa.concat_arrays([prefix, added.filter(pc.invert(pc.is_in(added, value_set=prefix)))])


def _execution_seconds(activations: pa.Table, start: Ints, end: Ints, init_ms: Floats) -> Floats:
    """Return the recorded duration (or end - start) minus the initialisation. NaN if unknown or negative."""
    duration = measure_duration_ms(activations, start, end)
    duration -= init_ms
    duration /= 1000
    duration[duration < 0] = np.nan
    return duration


def _encode_versions(activations: pa.Table, cpu_limit: Floats | None) -> tuple[tuple[str, ...], Ints]:
    """Return a label per combination of action version, memory limit and CPU limit, and each activation's code."""
    action_versions = unique_strings(activations["version"])
    key = to_codes(activations["version"], action_versions).astype(np.int64)
    key += 1
    key *= _LIMIT_RANGE
    key += np.clip(to_ints(activations["memory_mb"], 0), 0, _LIMIT_RANGE - 1)
    key *= _LIMIT_RANGE
    if cpu_limit is not None:
        key += np.clip(np.round(cpu_limit * 1000).astype(np.int64), 0, _LIMIT_RANGE - 1)
    keys, version = factorize(key)
    labels = ["", *action_versions.to_pylist()]
    names = tuple(
        f"{labels[key // _LIMIT_RANGE**2]} {key // _LIMIT_RANGE % _LIMIT_RANGE} MB {key % _LIMIT_RANGE} m"
        for key in keys.tolist()
    )
    return names, version


def _cpu_limit_at(function: Ids, time: Ints, placements: pa.Table, names: pa.Array) -> Floats | None:
    """Return the CPU limit in cores for each (function, time) pair, from the function's most recently started pod.

    A function without a limit gives 0. The result is None if no pod at all has a limit.
    """
    limit = np.nan_to_num(to_floats(placements["cpu_limit_cores"]))
    if not limit.any():
        return None
    pod = join_as_of(to_codes(placements["function"], names), to_micros(placements["started"]), function, time)
    return np.append(limit, 0.0)[pod]


def _node_type_at(node: Ids, time: Ints, specs: pa.Table, nodes: pa.Array, node_types: pa.Array) -> Ids:
    """Return each node's type at a time, or -1 if the node has no specification."""
    spec = join_as_of(to_codes(specs["node"], nodes), to_micros(specs["valid_from"]), node, time)
    return np.append(to_codes(specs["node_type"], node_types), np.int32(-1))[spec]
