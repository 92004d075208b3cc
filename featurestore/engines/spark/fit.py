"""The fits of all victims on Spark and their days, reduced: by some victims; what that leaves by block of days."""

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
from featurestore.engines import output_tables
from featurestore.engines.partitions import HOUR, edges_from_hourly_counts
from featurestore.engines.spark import results, shuffle, tasks, worker
from featurestore.engines.spark.shuffle import DDL
from featurestore.engines.spark.window import count_groups
from featurestore.engines.spark.worker import bind_task
from featurestore.engines.victims import (
    ShardedPartitions,
    assign_partitions,
    describe_partitions,
    find_separate_partitions,
    first_starts,
)
from featurestore.evaluation import diagnostics
from featurestore.features import activations
from featurestore.features.activations import Activations
from featurestore.features.concurrency import build_events
from featurestore.features.design_matrix import build_design
from featurestore.features.exposure import Exposure
from featurestore.model.incremental.checkpoint import PackedStats
from featurestore.model.incremental.statistics import LinearizationPoint
from featurestore.model.regression.victim import fit_victim
from featurestore.model.types import NO_END_COUNTS, SparseFit, to_sparse_fit

#: Runs in a group of victims, about: what a task holds.
_ROWS_PER_VICTIM_GROUP = 400_000

_NO_EXPOSURE = Exposure(
    np.zeros(0, np.int32), np.zeros(1, np.int64), np.zeros(0, np.int32), np.zeros(0), NO_END_COUNTS
)


@dataclass(frozen=True, slots=True)
class VictimResults:
    """What the victims say: their *fits* in order, of each group of them its tables, and the *days* between *edges*
    but those that are *left*; *first* [blocks] as `victims.firsts` has it."""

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
    spark: Any, runs: Any, said: Sequence[worker.AttributionSummary], given: worker.TaskContext, cores: int
) -> VictimResults:
    """Sweep the nodes, fit the victims and reduce their days, in groups of about as many of the *runs* each."""
    counts, start, end = results.merge_intervals(said, len(given.functions))
    hours, ended, begun = results.merge_hourly_counts(said)
    edges = np.array(
        [
            *edges_from_hourly_counts(hours, ended, given.since, given.until, given.options.max_partition_rows)[:-1],
            OPEN_END,
        ]
    )
    first = first_starts(begun, hours * HOUR, edges)
    left = find_separate_partitions(start, end, edges, first)
    number = min(count_groups(len(start), _ROWS_PER_VICTIM_GROUP, cores), len(counts))
    swept = tasks.apply_per_group(
        runs.filter(f"part = '{worker.ACTIVATIONS_PART}' AND key < {given.n_node_groups}"),
        given.n_node_groups,
        worker.compute_group_exposure,
        given=given,
        chunks=results.balance_groups(counts, number),
    )
    with tempfile.TemporaryDirectory(prefix="colocate-") as scratch:
        path = Path(scratch) / f"events-{uuid.uuid4().hex}"
        whole = partial(shuffle.load_broadcast_events, path.name)
        fitting = tasks.apply_per_group(
            swept, number, worker.fit_group, given=given, events=whole, edges=edges, left=left
        )
        with ThreadPoolExecutor(1) as meanwhile:
            writing = meanwhile.submit(_write_cluster_events, counts, start, end, path)
            del start, end
            tasks.run_shuffle(fitting)
            writing.result()
        spark.sparkContext.addFile(str(path))
        answered = fitting.toArrow()
    found = tasks.read_summaries(answered)
    fits = {fit.victim: fit for own, *_ in found for fit in own}
    for code in set(range(len(counts))) - fits.keys():  # of no evidence at all
        nothing = build_design(code, empty_activations(given), _NO_EXPOSURE, _NO_EXPOSURE.rows)
        fits[code] = to_sparse_fit(fit_victim(nothing, given.options.estimation))
    return VictimResults(
        [fits[code] for code in range(len(counts))],
        [company for _, company, *_ in found] or [output_tables.empty_tables()["company"]],
        [compared for _, _, compared, *_ in found] or [diagnostics.empty_detail_tables()],
        sum(exposures for *_, exposures, _ in found),
        [where for *_, where in found],
        _collect_partitions(answered, given, edges, hours, ended),
        edges,
        left,
        first,
    )


def _write_cluster_events(counts: Ints, start: Ints, end: Ints, path: Path) -> None:
    """Write the events of all runs [n], of which each function has its *counts* [F], for the workers."""
    function = np.repeat(np.arange(len(counts), dtype=np.int32), counts)
    shuffle.write_events(build_events(function, start, end, len(counts)), np.cumsum(counts) - counts, path)


def _collect_partitions(
    answered: pa.Table, given: worker.TaskContext, edges: Ints, hours: Ints, ended: Ints
) -> ShardedPartitions:
    """Return the days between *edges* of which the blocks are *answered*; in each of *hours* so many runs *ended*."""
    shares: dict[int, dict[int, list[memoryview]]] = {}
    for key, body in tasks.read_payloads(answered, worker.STATS_PART):
        share, day = divmod(key, len(edges) - 1)
        shares.setdefault(share, {}).setdefault(day, []).append(body)
    own = [shares[share] for share in sorted(shares)]
    counts = np.bincount(assign_partitions(hours * HOUR, edges), weights=ended, minlength=len(edges) - 1)
    return ShardedPartitions(
        describe_partitions(counts, edges, activations.build_os_kernels(given.specs, given.nodes), own), own
    )


def summarize_separate_partitions(
    runs: Any, given: worker.TaskContext, found: VictimResults, points: Mapping[int, LinearizationPoint]
) -> tuple[ShardedPartitions, list[Mapping[str, Any]]]:
    """Reduce the blocks of days that were left, each where its *runs* are; return all days, and who did it."""
    if not len(found.separate):
        return found.partitions, []
    first = np.full(len(found.first_starts), OPEN_END)
    first[found.separate] = found.first_starts[found.separate]
    near = runs.filter(f"part = '{worker.ACTIVATIONS_PART}'").mapInArrow(
        bind_task(worker.route_to_partitions, given=given, edges=found.edges, firsts=first), DDL
    )
    answered = tasks.apply_per_group(
        near, len(first), worker.summarize_group, given=given, edges=found.edges, points=points
    ).toArrow()
    said = {day: pickle.loads(body) for day, body in tasks.read_payloads(answered, worker.SUMMARY_PART)}
    blocks: dict[int, list[bytes]] = {day: [] for day in said}
    for day, body in tasks.read_payloads(answered, worker.STATS_PART):
        blocks[day].append(bytes(body))
    reduced = {day: replace(step, blocks=PackedStats(blocks[day])) for day, (step, _) in said.items()}
    return found.partitions.with_partitions(reduced), [where for _, where in said.values()]


def empty_activations(given: worker.TaskContext) -> Activations:
    """Return no runs, under the names of the cluster."""
    code, time, flag = np.zeros(0, np.int32), np.zeros(0, np.int64), np.zeros(0, bool)
    return Activations(
        functions=given.functions,
        nodes=given.nodes,
        node_types=given.node_types,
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
        evidence=flag,
    )
