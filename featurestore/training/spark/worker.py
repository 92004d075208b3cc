"""The functions that Spark workers run on a group of functions, nodes or victims, or on one partition.

They take and return packed batches and do not import pyspark. Results for the driver are pickled.
"""

import gc
import os
import pickle
import resource
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any, TypeVar
from zipimport import zipimporter

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Blob, Floats, Ids, Ints
from featurestore.arrow_conversion import encode_strings, factorize, to_codes, to_floats, to_ints, unique_strings
from featurestore.functions import diagnostic_tables
from featurestore.functions.attribution.matching import attribute_activations, summarize_attribution
from featurestore.functions.features.activation_arrays import (
    Activations,
    build_activations,
    build_os_kernels,
    sort_by_start,
)
from featurestore.functions.features.concurrency import MIN_DURATION_US, ClusterEvents
from featurestore.functions.features.design_matrix import add_pressure_covariates, compute_exposure
from featurestore.functions.features.exposure import Exposure
from featurestore.functions.features.other_pods import OtherPods
from featurestore.functions.features.saturation import Executions, NodeCapacity
from featurestore.functions.incremental.statistics_types import LinearizationPoint
from featurestore.functions.incremental.training_state import pack_stats
from featurestore.functions.naive_estimate import NaiveComparison
from featurestore.functions.types import SparseFit
from featurestore.numeric.grouping import group_by_code
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.profiles import classifier, function_profiles
from featurestore.schemas import EXPORT_TABLES
from featurestore.training.engines import output_tables
from featurestore.training.engines.base import TrainingOptions
from featurestore.training.engines.cluster_traits import select_executions
from featurestore.training.engines.state_carry_over import find_multi_version_functions
from featurestore.training.engines.time_partitions import DAY, HOUR, summarize_partition
from featurestore.training.engines.victim_fitting import fit_victims, group_into_shards
from featurestore.training.spark.serialization import (
    iter_payloads,
    pack_activations,
    pack_records,
    to_batch_table,
    unpack_activations,
    unpack_records,
)

#: Table records per packed batch, and victims per shard of statistics.
_RECORDS_PER_BATCH, _VICTIMS_PER_SHARD = 300_000, 40

#: Activation columns that are dictionary-encoded with cluster-wide codes.
CODED_COLUMNS = ("function", "node", "node_type")

#: Kinds of batch: activations, a task's summary for the driver, and victims' statistics.
ACTIVATIONS_PART, SUMMARY_PART, STATS_PART = "attributed", "summary", "stats"


@dataclass(frozen=True, slots=True)
class TaskContext:
    """The inputs that all tasks share: the cluster's names and node specifications, the period and options.

    `other_pods` and `capacity` are those of `Activations`. They are known only after the attribution stage.
    """

    functions: pa.Array
    nodes: pa.Array
    node_types: pa.Array
    specs: pa.Table
    since: int
    until: int
    options: TrainingOptions
    n_node_groups: int
    other_pods: OtherPods | None = None
    capacity: NodeCapacity | None = None

    def unpack(self, payloads: Iterable[Any]) -> tuple[Activations, Ids, Exposure | None]:
        """Call `unpack_activations`, and attach what all of the cluster's activations share."""
        activations, row, exposure = unpack_activations(payloads, self.functions, self.nodes, self.node_types)
        os_kernels = build_os_kernels(self.specs, self.nodes)
        shared = replace(activations, os_kernels=os_kernels, other_pods=self.other_pods, capacity=self.capacity)
        return shared, row, exposure


@dataclass(frozen=True, slots=True)
class AttributionSummary:
    """The result of one Spark task that finds the nodes and resource usage of a group of functions.

    Times are epoch microseconds.

    Attributes:
        task_info: The task's `describe_task` record.
        functions: Function codes, shape (k,).
        executions: All activations, ordered by function and start time.
        hours: Epoch hours in which training rows ended, shape (h,).
        hourly_counts: Number of training rows per hour, shape (h,).
        hourly_first_start: Earliest start of each hour's training rows, shape (h,).
        first_start: Start of the first training row, or None without training rows.
        last_end: End of the last training row, likewise.
        multi_version: Functions that ran in several versions.
        methods: The result of `summarize_attribution`.
        skew: The nonzero clock differences that attribution had to tolerate.
        classifier_features: Classifier features, one row per function.
        function_stats: Activation counts and latency quantiles.
        latencies: Rows of the latency table.
        concurrency: Rows of the concurrency table.
        measured: Measured resource profiles.
        peak_usage: Highest observed usage of each resource.
    """

    task_info: Mapping[str, Any]
    functions: Ints
    executions: Executions
    hours: Ints
    hourly_counts: Ints
    hourly_first_start: Ints
    first_start: int | None
    last_end: int | None
    multi_version: set[int]
    methods: Mapping[str, float]
    skew: Floats
    classifier_features: Floats
    function_stats: output_tables.FunctionStats
    latencies: pa.Table
    concurrency: pa.Table
    measured: function_profiles.Profiles
    peak_usage: Floats


@dataclass(frozen=True, slots=True)
class FitSummary:
    """The result of one Spark task that runs the regressions of a group of functions.

    `VictimResults` describes the fields for all tasks together.
    """

    fits: list[SparseFit]
    co_runner_table: pa.Table
    comparisons: Mapping[str, pa.Table]
    n_exposures: int
    task_info: Mapping[str, Any]


def describe_task(step: str, parts: int = 1) -> dict[str, Any]:
    """Return the host, process and peak memory of the running task, for the model's metrics."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return {"step": step, "parts": parts, "host": socket.gethostname(), "pid": os.getpid(), "peak_mb": round(peak, 1)}


def pack_table(batches: Iterator[pa.RecordBatch], part: str) -> Iterator[pa.RecordBatch]:
    """Serialize the rows of an exported table into compressed batches, one per value of their "key" column.

    The key selects the Spark task that receives the batch. For activations, records that did not run in a pod (such
    as OpenWhisk sequences) are dropped, and an extra batch reports the row counts and the distinct names.
    """
    pending, count = list[pa.RecordBatch](), 0
    for batch in batches:
        pending.append(batch)
        count += batch.num_rows
        if count >= _RECORDS_PER_BATCH:
            yield from _pack_batches(pending, part)
            pending, count = [], 0
    if count:
        yield from _pack_batches(pending, part)


def attribute_group(batches: pa.Table, context: TaskContext) -> pa.Table:
    """Spark task: find the node of each activation of a group of functions, and measure their resource usage.

    Return a summary for the driver, and the activations keyed by node group.
    """
    options = context.options
    parts = {
        part: unpack_records(iter_payloads(batches, part), EXPORT_TABLES[part])
        for part in ("activations", "placements", "usage")
    }
    records = sort_by_start(encode_strings(parts.pop("activations")))
    if records.num_rows == 0:
        return to_batch_table(())
    placements = parts["placements"].sort_by([("started", "ascending"), ("uid", "ascending")])
    usage = parts["usage"].filter(pc.is_finite(parts["usage"]["value"]))
    cpu = usage.filter(pc.equal(usage["metric"], "cpu_cores"))
    attributed = attribute_activations(records, placements, cpu, skew_us=options.skew_us, step_us=options.step_us)
    type_names, nodes = context.node_types.to_pylist(), context.nodes.to_pylist()
    activations = build_activations(
        records, attributed, context.specs, placements, context.until, (), type_names, nodes
    )
    activations = add_pressure_covariates(activations, usage, options.step_us)
    activations = replace(
        activations, is_training_row=activations.is_training_row & (activations.end >= context.since)
    )
    fitted = activations.is_training_row
    measured, peak_usage = function_profiles.measure_amounts(activations, placements, usage, options.step_us)
    skew = to_floats(attributed["skew_us"])
    function_codes = to_codes(pa.chunked_array([activations.functions]), context.functions).astype(np.int64)
    rows, offsets = group_by_code(activations.function)
    row = np.empty(len(activations), np.int32)
    row[rows] = np.arange(len(activations)) - np.repeat(offsets[:-1], np.diff(offsets))
    hours, hour = factorize(activations.end[fitted] // HOUR)
    hourly_first_start = np.full(len(hours), OPEN_END)
    np.minimum.at(hourly_first_start, hour, activations.start[fitted])
    summary = AttributionSummary(
        task_info=describe_task("attribution", len(function_codes)),
        functions=function_codes,
        executions=replace(
            select_executions(activations), function=function_codes[activations.function].astype(np.int32)
        ).take(rows),
        hours=hours,
        hourly_counts=np.bincount(hour, minlength=len(hours)),
        hourly_first_start=hourly_first_start,
        first_start=int(activations.start[fitted].min()) if fitted.any() else None,
        last_end=int(activations.end[fitted].max()) if fitted.any() else None,
        multi_version={int(function_codes[code]) for code in find_multi_version_functions(activations)},
        methods=summarize_attribution(attributed),
        skew=skew[skew > 0],
        classifier_features=classifier.build_function_features(activations, records),
        function_stats=output_tables.compute_function_stats(activations),
        latencies=output_tables.build_latency_table(activations),
        concurrency=output_tables.build_concurrency_table(activations, context.until, placements),
        measured=replace(measured, function=function_codes[measured.function]),
        peak_usage=peak_usage,
    )
    activations = replace(
        activations, function=function_codes[activations.function].astype(np.int32), functions=context.functions
    )
    # Activations without a node have no co-runners. They get their own key, because only the separate partitions need
    # them. An activation whose node is uncertain goes to every group that has one of its draws.
    draws = activations.node[:, None] if activations.node_draws is None else activations.node_draws
    groups = np.sort(np.where(draws >= 0, draws % context.n_node_groups, context.n_node_groups), axis=1)
    sent, draw = np.nonzero(np.diff(groups, axis=1, prepend=-1))
    packed = pack_activations(groups[sent, draw].astype(np.int64), activations.take(sent), row[sent])
    return to_batch_table(
        [(0, SUMMARY_PART, pickle.dumps(summary)), *((key, ACTIVATIONS_PART, body) for key, body in packed)]
    )


def compute_group_exposure(batches: pa.Table, context: TaskContext, victim_groups: Ints) -> pa.Table:
    """Spark task: compute how much the activations on a group of nodes overlapped with each other.

    Return the activations with their overlaps, keyed by the task that will fit their function.
    """
    [key] = set(batches["key"].to_pylist())
    activations, row, _ = context.unpack(iter_payloads(batches, ACTIVATIONS_PART))
    packed = pack_activations(
        np.where(activations.node >= 0, victim_groups[activations.function], -1),
        activations,
        row,
        compute_exposure(activations, on_nodes=np.arange(len(context.nodes)) % context.n_node_groups == key),
    )
    return to_batch_table((key, ACTIVATIONS_PART, body) for key, body in packed)


def fit_group(
    batches: pa.Table,
    context: TaskContext,
    events: Callable[[], tuple[ClusterEvents, Ints]],
    edges: Ints,
    separate: Ints,
) -> pa.Table:
    """Spark task: run the regressions of a group of functions, and compute their statistics for each period.

    Args:
        batches: The victims' activations with their exposure.
        context: Inputs shared by all tasks.
        events: Returns the events of the whole cluster and the offset of each function in them.
        edges: Partition boundaries.
        separate: Indices of partitions to skip.

    Returns:
        A summary batch, and batches of statistics with the key ``first_victim * n_partitions + partition``.
    """
    [key] = set(batches["key"].to_pylist())
    activations, row, exposure = context.unpack(iter_payloads(batches, ACTIVATIONS_PART))
    assert exposure is not None
    all_events, offsets = events()
    cluster_events, options = (all_events, offsets[activations.function] + row), replace(context.options, threads=1)
    fits, all_comparisons, stats_batches = list[SparseFit](), list[NaiveComparison](), list[tuple[int, str, Blob]]()
    with single_threaded_blas():
        victim_results = fit_victims(activations, exposure, edges, separate, {}, options, False, cluster_events)
        for shard_fits, comparisons, shard in group_into_shards(victim_results, _VICTIMS_PER_SHARD):
            first = shard_fits[0].victim * (len(edges) - 1)
            stats_batches += [(first + index, STATS_PART, part) for index, parts in shard.items() for part in parts]
            fits += shard_fits
            all_comparisons += comparisons
        co_runner_table = output_tables.build_co_runner_table(activations, exposure)
    tables = diagnostic_tables.build_comparison_tables(context.functions, fits, all_comparisons)
    summary = FitSummary(fits, co_runner_table, tables, len(exposure.values), describe_task("fit", len(fits)))
    return to_batch_table([(key, SUMMARY_PART, pickle.dumps(summary)), *stats_batches])


def summarize_group(
    batches: pa.Table,
    context: TaskContext,
    edges: Ints,
    points: Mapping[int, LinearizationPoint],
) -> pa.Table:
    """Spark task: compute the regression statistics of one period (partition) that `fit_group` skipped.

    Return the period's bounds for the driver, and batches of serialized statistics.
    """
    [key] = set(batches["key"].to_pylist())
    activations, _, _ = context.unpack(iter_payloads(batches, ACTIVATIONS_PART))
    with single_threaded_blas():
        partition = summarize_partition(
            activations, int(edges[key]), int(edges[key + 1]), points, replace(context.options, threads=1)
        ).partition
    rows = sorted(partition.stats.items())
    parts = [
        pack_stats(dict(rows[offset : offset + _VICTIMS_PER_SHARD]))
        for offset in range(0, len(rows), _VICTIMS_PER_SHARD)
    ]
    summary = (key, SUMMARY_PART, pickle.dumps((replace(partition, stats={}), describe_task("fold"))))
    return to_batch_table([summary, *((key, STATS_PART, body) for part in parts for body in part)])


def route_to_partitions(
    batches: Iterator[pa.RecordBatch], context: TaskContext, edges: Ints, firsts: Ints
) -> Iterator[pa.RecordBatch]:
    """Send each activation to every period (partition) whose statistics depend on it.

    A period needs the activations that ended in it, and those that overlapped them.

    `firsts` holds the earliest start of each partition's training rows, or `OPEN_END` for a partition to skip.
    """
    for batch in batches:
        for body in iter_payloads(batch, ACTIVATIONS_PART):
            activations, row, _ = context.unpack([body])
            selected, destination = match_partitions(activations.start, activations.end, edges, firsts)
            packed = pack_activations(destination, activations.take(selected), row[selected])
            yield from to_batch_table((key, ACTIVATIONS_PART, payload) for key, payload in packed).to_batches()


def match_partitions(start: Ints, end: Ints, edges: Ints, firsts: Ints) -> tuple[Ints, Ints]:
    """Return (activation index, period index) pairs that say which activations each training period needs.

    A period needs the activations that ended in it, and those that ran at the same time as them. `edges` holds the
    period boundaries, and `firsts` the earliest start of the training activations that ended in each period.
    """
    earliest = np.minimum.accumulate(firsts[::-1])[::-1]
    low = np.searchsorted(edges[1:], start - MIN_DURATION_US, side="right")
    width = np.maximum(0, np.searchsorted(earliest, end, side="right") - low)
    row = np.repeat(np.arange(len(start)), width)
    partition = np.arange(len(row)) - np.repeat(np.cumsum(width) - width, width) + low[row]
    needed = (end[row] >= firsts[partition]) & (start[row] >= edges[partition] - DAY)
    return row[needed], partition[needed]


def _pack_batches(batches: list[pa.RecordBatch], part: str) -> Iterator[pa.RecordBatch]:
    rows = pa.Table.from_batches(batches).combine_chunks()
    if part == "activations":
        n_read = rows.num_rows
        if pc.any(rows["composite"]).as_py():
            rows = rows.filter(pc.invert(pc.fill_null(rows["composite"], False)))
        names = {name: unique_strings(rows[name]) for name in CODED_COLUMNS}
        summary = {"count": n_read, "composites": n_read - rows.num_rows, **names}
        yield from to_batch_table([(-1, SUMMARY_PART, pickle.dumps(summary))]).to_batches()
    order, offsets = group_by_code(to_ints(rows["key"], 0).astype(np.int32))
    rows = rows.drop_columns("key").take(pa.array(order))
    yield from to_batch_table(
        (key, part, pack_records(rows.slice(first, last - first)))
        for key, (first, last) in enumerate(pairwise(offsets.tolist()))
        if first < last
    ).to_batches()


T = TypeVar("T")

#: More live objects than this means that libraries were just loaded; a task leaves few behind.
_FREEZE_THRESHOLD = 20_000


def bind_task(function: Callable[..., T], **kwargs: object) -> Callable[[Any], T]:
    """Bind keyword arguments to a worker function, and reduce Spark's overhead around each call."""
    bound_function = partial(function, **kwargs)

    def run_task(data: Any) -> T:
        _drop_zip_importers()
        _freeze_loaded_objects()
        return bound_function(data)

    return run_task


def _drop_zip_importers() -> None:
    """Remove cached zip importers, because Spark makes each one reread its archive before every task."""
    for path, finder in list(sys.path_importer_cache.items()):
        if isinstance(finder, zipimporter):
            del sys.path_importer_cache[path]  # recreated cheaply by the next import


def _freeze_loaded_objects() -> None:
    """Exclude loaded libraries from the garbage collection that Spark runs after every task.

    Frozen reference cycles are never freed, so this only happens after many objects have been loaded.
    """
    if len(gc.get_objects()) > _FREEZE_THRESHOLD:
        gc.collect()
        gc.freeze()
