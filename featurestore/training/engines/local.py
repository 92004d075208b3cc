"""The local engine, which runs a full fit on Arrow tables in this process.

The stages are attribution, exposure per node, one regression per victim, and the classification of all pairs. The
result is deterministic and independent of the order of the input rows.
"""

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from featurestore.array_types import OPEN_END
from featurestore.functions import diagnostic_tables
from featurestore.functions.features.activation_arrays import Activations
from featurestore.functions.features.design_matrix import compute_exposure
from featurestore.functions.features.exposure import Exposure
from featurestore.functions.incremental.training_state import TrainingState
from featurestore.functions.naive_estimate import NaiveComparison
from featurestore.functions.types import SparseFit
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.numeric.parallel_map import map_ordered
from featurestore.profiles import classifier, function_profiles
from featurestore.training.engines import output_tables
from featurestore.training.engines.base import (
    Design,
    Fit,
    FitRequest,
    Progress,
    TrainingData,
    TrainingOptions,
    TrainingResult,
    no_progress,
)
from featurestore.training.engines.cluster_traits import apply_traits, find_traits, select_executions
from featurestore.training.engines.fit_finalization import FullFitOutput, finalize_full_fit
from featurestore.training.engines.preparation import prepare_data
from featurestore.training.engines.state_carry_over import (
    CarriedOverStats,
    extract_carried_over,
    find_multi_version_functions,
    linearization_points,
)
from featurestore.training.engines.time_partitions import partition_edges, summarize_partitions
from featurestore.training.engines.victim_fitting import (
    Shard,
    ShardedPartitions,
    VictimResult,
    assign_partitions,
    describe_partitions,
    find_separate_partitions,
    first_starts,
    fit_victims,
    group_into_shards,
)


@dataclass(frozen=True, slots=True)
class LocalEngine:
    """An `Engine` that fits a copy of the store's data in this process."""

    @property
    def export(self) -> None:
        """Always None, because this engine reads the database and not a Parquet export."""
        return None

    def fit(self, request: FitRequest) -> TrainingResult:
        """Load the training period from the database, and train a model on it in this process."""
        return fit_full(
            request.load_data(), request.options, request.progress, request.previous, request.save_resource_usage
        )

    def map_victims(self, fit: Callable[[Design], Fit], designs: Iterable[Design]) -> Iterator[Fit]:
        """Fit the victims in a few threads, and yield the results in order."""
        return map_ordered(fit, designs, TrainingOptions().threads)


def fit_full(
    data: TrainingData,
    options: TrainingOptions,
    progress: Progress = no_progress,
    previous: TrainingState | None = None,
    save_resource_usage: Callable[[pa.Table], None] | None = None,
) -> TrainingResult:
    """Train a model on all of the data. Insufficient data gives empty tables or unknown pairs, not an error.

    Args:
        data: The history. If the caller keeps no reference to it, the activation table is freed before the victims
            are fitted, which lowers peak memory by about a fifth.
        options: Training options.
        progress: Called after each victim with the number of fitted victims and their total.
        previous: The previous training state with its history, from which older data is carried over.
        save_resource_usage: If given, it receives the resource usage of the activations, which the result then omits.
    """
    prepared = prepare_data(data, options)
    carried_over, activations = extract_carried_over(previous, prepared.activations, data.since, options.memory)
    activations = replace(
        activations, is_training_row=activations.is_training_row & (activations.end >= carried_over.since)
    )
    executions = select_executions(activations)
    with single_threaded_blas():
        traits = find_traits(executions, activations.functions, activations.node_types, data)
    activations = apply_traits(activations, traits, data.other_pods)
    prepared = replace(prepared, activations=activations)

    # A second thread computes the descriptive tables, since they do not need the fits.
    with single_threaded_blas(), ThreadPoolExecutor(1) as pool:
        classifier_features = pool.submit(classifier.build_function_features, activations, data.activations)
        data = replace(data, activations=data.activations.schema.empty_table())
        measured = function_profiles.measure_profiles(
            activations, data.placements, prepared.usage, data.nodes, options.step_us
        )
        exposure = compute_exposure(activations, options.threads)
        n_exposures = len(exposure.values)
        function_stats = pool.submit(output_tables.compute_function_stats, activations)
        fits, comparisons, partitions = _fit_all_victims(
            activations, exposure, carried_over, data.until, options, progress
        )
        tables = {
            "co_runner_sets": pool.submit(output_tables.build_co_runner_table, activations, exposure),
            "latencies": pool.submit(output_tables.build_latency_table, activations),
            "concurrency": pool.submit(
                output_tables.build_concurrency_table, activations, data.until, data.placements
            ),
        }
        del exposure
        if save_resource_usage is not None:
            # The remaining steps leave a core idle, so writing these rows now adds little time.
            save_resource_usage(prepared.resource_usage)
            prepared = replace(prepared, resource_usage=prepared.resource_usage.schema.empty_table())

        has_rows = activations.is_training_row.any()
        output = FullFitOutput(
            fits=fits,
            partitions=partitions,
            multi_version=find_multi_version_functions(activations),
            profiles=measured,
            classifier_features=classifier_features.result(),
            function_stats=function_stats.result(),
            get_tables=lambda: {name: table.result() for name, table in tables.items()},
            comparisons=diagnostic_tables.build_comparison_tables(activations.functions, fits, comparisons),
            n_functions=int(np.count_nonzero(np.bincount(activations.function))),
            n_exposures=n_exposures,
            traits=traits,
            first_start=int(activations.start.min(where=activations.is_training_row, initial=OPEN_END))
            if has_rows
            else None,
            last_end=int(activations.end.max(where=activations.is_training_row, initial=-OPEN_END))
            if has_rows
            else None,
        )
        return finalize_full_fit(output, prepared, data, options, carried_over, previous)


def _fit_all_victims(
    activations: Activations,
    exposure: Exposure,
    carried_over: CarriedOverStats,
    until: int,
    options: TrainingOptions,
    progress: Progress,
) -> tuple[list[SparseFit], list[NaiveComparison], ShardedPartitions]:
    """Run the regression of every function.

    Return the results, the naive with-and-without comparisons, and the per-period statistics for the state.
    """
    start, end = activations.start[activations.is_training_row], activations.end[activations.is_training_row]
    edges = np.array([*partition_edges(end, carried_over.since, until, options.max_partition_rows)[:-1], OPEN_END])
    separate = find_separate_partitions(activations.start, activations.end, edges, first_starts(start, end, edges))

    def fit_with_progress() -> Iterator[VictimResult]:
        for n_done, result in enumerate(
            fit_victims(activations, exposure, edges, separate, carried_over.points, options), 1
        ):
            progress(n_done, len(activations.functions))
            yield result

    fits, comparisons, shards = list[SparseFit](), list[NaiveComparison](), list[Shard]()
    for shard_fits, shard_comparisons, shard in group_into_shards(fit_with_progress()):
        fits += shard_fits
        comparisons += shard_comparisons
        shards.append(shard)
    counts = np.bincount(assign_partitions(end, edges), minlength=len(edges) - 1)
    partitions = ShardedPartitions(describe_partitions(counts, edges, activations.os_kernels, shards), shards)
    if len(separate):
        intervals = [(int(edges[index]), int(edges[index + 1])) for index in separate]
        summaries = summarize_partitions(activations, intervals, linearization_points(fits, carried_over), options)
        extra = {index: summary.partition for index, summary in zip(separate.tolist(), summaries, strict=True)}
        partitions = partitions.with_partitions(extra)
    return fits, comparisons, partitions
