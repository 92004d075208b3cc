"""What runs in the workers: some functions, nodes or victims, or a block of days at a time, as parcels of bytes.

It knows the kernels and nothing of Spark. What is not rows goes to the driver pickled, as Spark itself
sends what it runs.

A step as Spark calls it in a worker's process, which is spared what Spark would do there around each task.
"""

import gc
import os
import pickle
import resource
import socket
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any, TypeVar
from zipimport import zipimporter

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Blob, Floats, Ints
from featurestore.arrow import encode_strings, factorize, to_codes, to_floats, to_ints, unique_strings
from featurestore.engines import output_tables
from featurestore.engines.base import TrainingOptions
from featurestore.engines.carry_over import find_multi_version_functions
from featurestore.engines.partitions import DAY, HOUR, summarize_partition
from featurestore.engines.spark.shuffle import (
    iter_payloads,
    pack_activations,
    pack_records,
    to_batch_table,
    unpack_activations,
    unpack_records,
)
from featurestore.engines.victims import fit_victims, group_into_shards
from featurestore.evaluation import diagnostics
from featurestore.evaluation.holdout import holdout_mask
from featurestore.evaluation.naive import NaiveComparison
from featurestore.features import activations, classifier, profiles
from featurestore.features.activations import build_activations, sort_by_start
from featurestore.features.attribution import attribute_activations
from featurestore.features.concurrency import MIN_DURATION_US, ClusterEvents
from featurestore.features.design_matrix import add_pressure_covariates, compute_exposure
from featurestore.features.grouping import group_by_code
from featurestore.model.incremental.checkpoint import pack_stats
from featurestore.model.incremental.statistics import LinearizationPoint
from featurestore.model.types import SparseFit
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.schemas import EXPORT_TABLES

#: Records that are packed together, and victims whose blocks are.
_RECORDS_PER_BATCH, _VICTIMS_PER_SHARD = 300_000, 40

#: The columns of activations whose values have codes.
CODED_COLUMNS = ("function", "node", "node_type")

#: Parcels of runs, of what a step says to the driver, and of the blocks of victims.
ACTIVATIONS_PART, SUMMARY_PART, STATS_PART = "runs", "told", "blocks"


@dataclass(frozen=True, slots=True)
class TaskContext:
    """What every step is given: the cluster's names, the nodes' specifications, the window, the options, and into
    how many groups nodes are put (*swept*)."""

    functions: pa.Array
    nodes: pa.Array
    node_types: pa.Array
    specs: pa.Table
    since: int
    until: int
    options: TrainingOptions
    n_node_groups: int


@dataclass(frozen=True, slots=True)
class AttributionSummary:
    """What attribution and the series of the pods of some functions [k] say beside their runs.

    *functions* [k] are their codes, *runs* [k] how many each has, *start* and *end* (microseconds) those of all
    runs, function by function in order; *hours* [h] those in which runs that are fitted ended, *ended* [h] how many,
    *begun* [h] when the first of them started. *first*, *last*: the span of what is fitted, None where nothing is.
    """

    task_info: Mapping[str, Any]
    functions: Ints
    row_counts: Ints
    start: Ints
    end: Ints
    hours: Ints
    hourly_counts: Ints
    hourly_first_start: Ints
    first_start: int | None
    last_end: int | None
    multi_version: set[int]
    methods: Mapping[str, int]
    skew: Floats
    class_features: Floats
    function_stats: output_tables.FunctionStats
    latencies: pa.Table
    concurrency: pa.Table
    measured: profiles.Profiles
    peak_usage: Floats


def describe_task(step: str, parts: int = 1) -> dict[str, Any]:
    """Return who runs *step*, and how many parts of it: the host, the process, and its peak of memory so far."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return {"step": step, "parts": parts, "host": socket.gethostname(), "pid": os.getpid(), "peak_mb": round(peak, 1)}


def pack_table(batches: Iterator[pa.RecordBatch], part: str) -> Iterator[pa.RecordBatch]:
    """Yield the records of one of `exported.TABLES` as parcels by their *key*, a column beside its own.

    Activations of composites are left out; how many there are of both, and whom the others name, is told as well.
    """
    waiting, count = list[pa.RecordBatch](), 0
    for batch in batches:
        waiting.append(batch)
        count += batch.num_rows
        if count >= _RECORDS_PER_BATCH:
            yield from _pack_batches(waiting, part)
            waiting, count = [], 0
    if count:
        yield from _pack_batches(waiting, part)


def attribute_group(table_: pa.Table, context: TaskContext) -> pa.Table:
    """Attribute the runs of some functions, and measure what their pods used: the runs by node, and a `Placed`."""
    options = context.options
    parts = {
        part: unpack_records(iter_payloads(table_, part), EXPORT_TABLES[part])
        for part in ("activations", "placements", "usage")
    }
    activations = sort_by_start(encode_strings(parts.pop("activations")))
    if activations.num_rows == 0:
        return to_batch_table(())
    placements = parts["placements"].sort_by([("started", "ascending"), ("uid", "ascending")])
    usage = parts["usage"].filter(pc.is_finite(parts["usage"]["value"]))
    cpu = usage.filter(pc.equal(usage["metric"], "cpu_cores"))
    attributed = attribute_activations(activations, placements, cpu, skew_us=options.skew_us, step_us=options.step_us)
    kinds, nodes = context.node_types.to_pylist(), context.nodes.to_pylist()
    runs = build_activations(activations, attributed, context.specs, placements, context.until, (), kinds, nodes)
    runs = add_pressure_covariates(runs, usage, options.step_us)
    runs = replace(runs, evidence=runs.evidence & (runs.end >= context.since))
    fitted = runs.evidence & ~holdout_mask(runs) if options.holdout else runs.evidence
    measured, most = profiles.measure_amounts(runs, placements, usage, options.step_us)
    skew = to_floats(attributed["skew_us"])
    own = to_codes(pa.chunked_array([runs.functions]), context.functions).astype(np.int64)
    rows, offsets = group_by_code(runs.function)
    row = np.empty(len(runs), np.int32)
    row[rows] = np.arange(len(runs)) - np.repeat(offsets[:-1], np.diff(offsets))
    seen = replace(runs, evidence=fitted)
    hours, hour = factorize(runs.end[fitted] // HOUR)
    begun = np.full(len(hours), OPEN_END)
    np.minimum.at(begun, hour, runs.start[fitted])
    found = AttributionSummary(
        task_info=describe_task("attribution", len(own)),
        functions=own,
        row_counts=np.diff(offsets),
        start=runs.start[rows],
        end=runs.end[rows],
        hours=hours,
        hourly_counts=np.bincount(hour, minlength=len(hours)),
        hourly_first_start=begun,
        first_start=int(runs.start[fitted].min()) if fitted.any() else None,
        last_end=int(runs.end[fitted].max()) if fitted.any() else None,
        multi_version={int(own[code]) for code in find_multi_version_functions(seen)},
        methods=_count_methods(attributed["method"]),
        skew=skew[skew > 0],
        class_features=classifier.build_function_features(runs, activations),
        function_stats=output_tables.compute_function_stats(runs),
        latencies=output_tables.build_latency_table(runs),
        concurrency=output_tables.build_concurrency_table(runs, context.until, placements),
        measured=replace(measured, function=own[measured.function]),
        peak_usage=most,
    )
    runs = replace(runs, function=own[runs.function].astype(np.int32), functions=context.functions)
    # Runs on no known node meet nobody; they are kept apart, for the blocks of days count them as they are.
    to = np.where(runs.node >= 0, runs.node % context.n_node_groups, context.n_node_groups).astype(np.int64)
    return to_batch_table(
        [
            (0, SUMMARY_PART, pickle.dumps(found)),
            *((key, ACTIVATIONS_PART, body) for key, body in pack_activations(to, runs, row, fitted)),
        ]
    )


def compute_group_exposure(table_: pa.Table, context: TaskContext, victim_groups: Ints) -> pa.Table:
    """Sweep some nodes: their runs with their exposures, by the *chunks* [F] that victims are put into."""
    runs, row, fitted, _ = unpack_activations(
        iter_payloads(table_, ACTIVATIONS_PART), context.functions, context.nodes, context.node_types
    )
    found = pack_activations(
        np.where(runs.node >= 0, victim_groups[runs.function], -1), runs, row, fitted, compute_exposure(runs)
    )
    return to_batch_table((key, ACTIVATIONS_PART, body) for key, body in found)


def fit_group(
    table_: pa.Table,
    context: TaskContext,
    events: Callable[[], tuple[ClusterEvents, Ints]],
    edges: Ints,
    separate: Ints,
) -> pa.Table:
    """Fit some victims, reduce their blocks between *edges* but those that are *left*, and compare their runs.

    The fits, tables and counts, and the blocks of some victims at a time: their key is the first one's code times the
    number of blocks, plus the block's. *events* gives those of the whole cluster, function by function, and where
    each function's begin.
    """
    [key] = set(table_["key"].to_pylist())
    runs, row, seen, exposure = unpack_activations(
        iter_payloads(table_, ACTIVATIONS_PART), context.functions, context.nodes, context.node_types
    )
    assert exposure is not None
    fitted = replace(runs, evidence=seen, os_kernels=activations.build_os_kernels(context.specs, context.nodes))
    every, offsets = events()
    among, options = (every, offsets[runs.function] + row), replace(context.options, threads=1)
    fits, compared, blocks = list[SparseFit](), list[NaiveComparison](), list[tuple[int, str, Blob]]()
    with single_threaded_blas():
        victims = fit_victims(fitted, exposure, edges, separate, {}, options, False, among)
        for own, comparisons, share in group_into_shards(victims, _VICTIMS_PER_SHARD):
            first = own[0].victim * (len(edges) - 1)
            blocks += [(first + day, STATS_PART, part) for day, parts in share.items() for part in parts]
            fits += own
            compared += comparisons
        company = output_tables.build_co_runner_table(runs, exposure)
    tables = diagnostics.build_comparison_tables(context.functions, fits, compared)
    told = (fits, company, tables, len(exposure.values), describe_task("fit", len(fits)))
    return to_batch_table([(key, SUMMARY_PART, pickle.dumps(told)), *blocks])


def summarize_group(
    table_: pa.Table,
    context: TaskContext,
    edges: Ints,
    points: Mapping[int, LinearizationPoint],
) -> pa.Table:
    """Reduce one block of days of all victims by itself: the step, and the blocks of some victims at a time."""
    [key] = set(table_["key"].to_pylist())
    runs, _, fitted, _ = unpack_activations(
        iter_payloads(table_, ACTIVATIONS_PART), context.functions, context.nodes, context.node_types
    )
    runs = replace(runs, evidence=fitted, os_kernels=activations.build_os_kernels(context.specs, context.nodes))
    with single_threaded_blas():
        step = summarize_partition(
            runs, int(edges[key]), int(edges[key + 1]), points, replace(context.options, threads=1)
        ).stats
    rows = sorted(step.stats.items())
    parts = [pack_stats(dict(rows[at : at + _VICTIMS_PER_SHARD])) for at in range(0, len(rows), _VICTIMS_PER_SHARD)]
    head = (key, SUMMARY_PART, pickle.dumps((replace(step, stats={}), describe_task("fold"))))
    return to_batch_table([head, *((key, STATS_PART, body) for part in parts for body in part)])


def route_to_partitions(
    batches: Iterator[pa.RecordBatch], context: TaskContext, edges: Ints, firsts: Ints
) -> Iterator[pa.RecordBatch]:
    """Yield each run once for every block that `folding.block` would look at it for; *firsts* [blocks] are the starts
    of the blocks' first runs that are fitted, `OPEN_END` where a block has none."""
    for batch in batches:
        for body in iter_payloads(batch, ACTIVATIONS_PART):
            runs, row, fitted, _ = unpack_activations([body], context.functions, context.nodes, context.node_types)
            which, to = match_partitions(runs.start, runs.end, edges, firsts)
            found = pack_activations(to, runs.take(which), row[which], fitted[which])
            yield from to_batch_table((key, ACTIVATIONS_PART, sent) for key, sent in found).to_batches()


def match_partitions(start: Ints, end: Ints, edges: Ints, firsts: Ints) -> tuple[Ints, Ints]:
    """Return which of the runs from *start* to *end* [n] go to which block, see `near`."""
    before = np.minimum.accumulate(firsts[::-1])[::-1]
    low = np.searchsorted(edges[1:], start - MIN_DURATION_US, side="right")
    width = np.maximum(0, np.searchsorted(before, end, side="right") - low)
    row = np.repeat(np.arange(len(start)), width)
    block = np.arange(len(row)) - np.repeat(np.cumsum(width) - width, width) + low[row]
    kept = (end[row] >= firsts[block]) & (start[row] >= edges[block] - DAY)
    return row[kept], block[kept]


def _pack_batches(batches: list[pa.RecordBatch], part: str) -> Iterator[pa.RecordBatch]:
    rows = pa.Table.from_batches(batches).combine_chunks()
    if part == "activations":
        single = pc.invert(pc.fill_null(rows["composite"], False))
        names = {
            "count": rows.num_rows,
            "composites": rows.num_rows - int(pc.sum(single.cast(pa.int64())).as_py() or 0),
        }
        rows = rows.filter(single) if names["composites"] else rows
        yield from to_batch_table(
            [
                (
                    -1,
                    SUMMARY_PART,
                    pickle.dumps({**names, **{name: unique_strings(rows[name]) for name in CODED_COLUMNS}}),
                )
            ]
        ).to_batches()
    order, offsets = group_by_code(to_ints(rows["key"], 0).astype(np.int32))
    rows = rows.drop_columns("key").take(pa.array(order))
    yield from to_batch_table(
        (key, part, pack_records(rows.slice(first, last - first)))
        for key, (first, last) in enumerate(pairwise(offsets.tolist()))
        if first < last
    ).to_batches()


def _count_methods(method: pa.ChunkedArray) -> Mapping[str, int]:
    return {each["values"]: each["counts"] for each in pc.value_counts(method.cast(pa.string())).to_pylist()}


T = TypeVar("T")

#: So many objects that stay are those of libraries and of compiled code; a task leaves few.
_FREEZE_THRESHOLD = 20_000


def bind_task(function: Callable[..., T], **given: object) -> Callable[[Any], T]:
    """Return *function* of one thing alone, a table or batches, with all else given, as Spark calls it."""
    work = partial(function, **given)

    def called(alone: Any) -> T:
        _drop_zip_importers()
        _freeze_loaded_objects()
        return work(alone)

    return called


def _drop_zip_importers() -> None:
    """Let the archives that modules come from be known as they are: before each task Spark asks Python to look for
    new modules, and it reads the directory of an archive anew each time, for longer than many a task takes."""
    for path, finder in list(sys.path_importer_cache.items()):
        if isinstance(finder, zipimporter):
            del sys.path_importer_cache[path]  # found again by what was read of it, when something is imported


def _freeze_loaded_objects() -> None:
    """Keep what was loaded from the search for cycles, which Spark asks for after each task: a tenth of a fit's time.

    Only after much was loaded, some times in a process's life: a cycle among what is kept would never be freed.
    """
    if len(gc.get_objects()) > _FREEZE_THRESHOLD:
        gc.collect()
        gc.freeze()
