"""The Spark stages that compute overlaps per node, run each function's regression and build its statistics."""

import pickle
import tempfile
import uuid
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from featurestore.array_types import OPEN_END, Ints
from featurestore.functions import diagnostic_tables
from featurestore.functions.estimator import InterferenceModel
from featurestore.functions.features.activation_arrays import Activations, build_os_kernels
from featurestore.functions.features.concurrency import build_events
from featurestore.functions.features.design_matrix import build_design
from featurestore.functions.features.exposure import Exposure
from featurestore.functions.features.saturation import Executions
from featurestore.functions.incremental.statistics_types import LinearizationPoint
from featurestore.functions.incremental.training_state import PackedStats
from featurestore.functions.types import NO_END_COUNTS, SparseFit
from featurestore.training.engines import output_tables
from featurestore.training.engines.time_partitions import HOUR, edges_from_hourly_counts
from featurestore.training.engines.victim_fitting import (
    ShardedPartitions,
    assign_partitions,
    describe_partitions,
    find_separate_partitions,
    first_starts,
)
from featurestore.training.spark import result_merging, serialization, task_helpers, worker
from featurestore.training.spark.serialization import DDL
from featurestore.training.spark.training_period import count_groups
from featurestore.training.spark.worker import bind_task

#: Approximate number of activations per fit task.
_ROWS_PER_VICTIM_GROUP = 400_000

_NO_EXPOSURE = Exposure(
    np.zeros(0, np.int32), np.zeros(1, np.int64), np.zeros(0, np.int32), np.zeros(0), NO_END_COUNTS
)


@dataclass(frozen=True, slots=True)
class VictimResults:
    """The regression results of all functions, collected from the Spark tasks.

    Attributes:
        fits: One fit per function, in code order.
        co_runner_tables: The co-runner table of each task.
        comparisons: The comparison tables of each task.
        n_exposures: Number of (activation, co-running function) entries.
        task_info: The `describe_task` record of each task.
        partitions: Partition statistics, except for the separate partitions.
        edges: Partition boundaries.
        separate: Indices of the partitions that must be summarized separately.
        first_starts: Earliest start of each partition's training rows.
    """

    fits: Sequence[SparseFit]
    co_runner_tables: Sequence[pa.Table]
    comparisons: Sequence[Mapping[str, pa.Table]]
    n_exposures: int
    task_info: Sequence[Mapping[str, Any]]
    partitions: ShardedPartitions
    edges: Ints
    separate: Ints
    first_starts: Ints


def fit_all_victims(
    spark: Any,
    attributed: Any,
    summaries: Sequence[worker.AttributionSummary],
    executions: Executions,
    context: worker.TaskContext,
    cores: int,
) -> VictimResults:
    """Run two Spark stages: compute the overlaps between activations by node, then each function's regression.

    Functions are grouped so that the tasks have similar sizes. The second stage also computes the state's
    statistics. `executions` holds all activations in order of function.
    """
    counts = np.bincount(executions.function, minlength=len(context.functions))
    start, end = executions.start, executions.end
    hours, hourly_counts, hourly_first_start = result_merging.merge_hourly_counts(summaries)
    max_rows = context.options.max_partition_rows
    closed_edges = edges_from_hourly_counts(hours, hourly_counts, context.since, context.until, max_rows)
    edges = np.array([*closed_edges[:-1], OPEN_END])
    first = first_starts(hourly_first_start, hours * HOUR, edges)
    separate = find_separate_partitions(start, end, edges, first)
    n_groups = min(count_groups(len(start), _ROWS_PER_VICTIM_GROUP, cores), len(counts))
    with_exposure = task_helpers.apply_per_group(
        attributed.filter(f"part = '{worker.ACTIVATIONS_PART}' AND key < {context.n_node_groups}"),
        context.n_node_groups,
        worker.compute_group_exposure,
        context=context,
        victim_groups=result_merging.balance_groups(counts, n_groups),
    )
    with tempfile.TemporaryDirectory(prefix="colocate-") as scratch:
        path = Path(scratch) / f"events-{uuid.uuid4().hex}"
        load_events = partial(serialization.load_broadcast_events, path.name)
        fitting = task_helpers.apply_per_group(
            with_exposure,
            n_groups,
            worker.fit_group,
            context=context,
            events=load_events,
            edges=edges,
            separate=separate,
        )
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(_write_cluster_events, counts, start, end, path)
            task_helpers.run_shuffle(fitting)
            writing.result()
        spark.sparkContext.addFile(str(path))
        output = fitting.toArrow()
    task_results: list[worker.FitSummary] = task_helpers.read_summaries(output)
    fits = {fit.victim: fit for task in task_results for fit in task.fits}
    for code in set(range(len(counts))) - fits.keys():  # functions without training rows
        empty_design = build_design(code, empty_activations(context), _NO_EXPOSURE, _NO_EXPOSURE.rows)
        [fits[code]] = InterferenceModel(context.options.estimation).fit([empty_design]).fits_
    return VictimResults(
        fits=[fits[code] for code in range(len(counts))],
        co_runner_tables=[task.co_runner_table for task in task_results]
        or [output_tables.empty_tables()["co_runner_sets"]],
        comparisons=[task.comparisons for task in task_results] or [diagnostic_tables.empty_detail_tables()],
        n_exposures=sum(task.n_exposures for task in task_results),
        task_info=[task.task_info for task in task_results],
        partitions=_collect_partitions(output, context, edges, hours, hourly_counts),
        edges=edges,
        separate=separate,
        first_starts=first,
    )


def _write_cluster_events(counts: Ints, start: Ints, end: Ints, path: Path) -> None:
    """Write the start and end times of all activations to the file that the Spark workers memory-map.

    `start` and `end` are ordered by function, and `counts` holds the number of activations of each function.
    """
    function = np.repeat(np.arange(len(counts), dtype=np.int32), counts)
    serialization.write_events(build_events(function, start, end, len(counts)), np.cumsum(counts) - counts, path)


def _collect_partitions(
    output: pa.Table, context: worker.TaskContext, edges: Ints, hours: Ints, hourly_counts: Ints
) -> ShardedPartitions:
    """Index the serialized regression statistics from the Spark tasks by group of functions and by time period.

    `edges` holds the boundaries of the periods. The statistics later go into the state for incremental training.
    """
    by_shard: dict[int, dict[int, list[memoryview]]] = {}
    for key, body in task_helpers.read_payloads(output, worker.STATS_PART):
        shard, index = divmod(key, len(edges) - 1)
        by_shard.setdefault(shard, {}).setdefault(index, []).append(body)
    shards = [by_shard[shard] for shard in sorted(by_shard)]
    counts = np.bincount(assign_partitions(hours * HOUR, edges), weights=hourly_counts, minlength=len(edges) - 1)
    return ShardedPartitions(
        describe_partitions(counts, edges, build_os_kernels(context.specs, context.nodes), shards), shards
    )


def summarize_separate_partitions(
    attributed: Any, context: worker.TaskContext, fit_output: VictimResults, points: Mapping[int, LinearizationPoint]
) -> tuple[ShardedPartitions, list[Mapping[str, Any]]]:
    """Compute the regression statistics of the periods that `fit_all_victims` skipped, in one Spark task each.

    A period is skipped if an activation longer than a day overlaps it.

    Returns:
        All partitions of the period, and the `describe_task` record of each task.
    """
    if not len(fit_output.separate):
        return fit_output.partitions, []
    first = np.full(len(fit_output.first_starts), OPEN_END)
    first[fit_output.separate] = fit_output.first_starts[fit_output.separate]
    routed = attributed.filter(f"part = '{worker.ACTIVATIONS_PART}'").mapInArrow(
        bind_task(worker.route_to_partitions, context=context, edges=fit_output.edges, firsts=first), DDL
    )
    output = task_helpers.apply_per_group(
        routed, len(first), worker.summarize_group, context=context, edges=fit_output.edges, points=points
    ).toArrow()
    summaries = {index: pickle.loads(body) for index, body in task_helpers.read_payloads(output, worker.SUMMARY_PART)}
    payloads: dict[int, list[bytes]] = {index: [] for index in summaries}
    for index, body in task_helpers.read_payloads(output, worker.STATS_PART):
        payloads[index].append(bytes(body))
    separate = {
        index: replace(partition, stats=PackedStats(payloads[index])) for index, (partition, _) in summaries.items()
    }
    return fit_output.partitions.with_partitions(separate), [info for _, info in summaries.values()]


def empty_activations(context: worker.TaskContext) -> Activations:
    """Return an `Activations` object without rows, but with the cluster's function, node and node type names."""
    code, time, flag = np.zeros(0, np.int32), np.zeros(0, np.int64), np.zeros(0, bool)
    return Activations(
        functions=context.functions,
        nodes=context.nodes,
        node_types=context.node_types,
        pods=pa.array([], pa.string()),
        versions=(),
        function=code,
        node=code,
        node_type=code,
        pod=code,
        start=time,
        end=time,
        execution=np.zeros(0),
        cold=flag,
        version=time,
        is_training_row=flag,
    )
