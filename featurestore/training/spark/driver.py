"""The Spark driver: runs the stages of a full fit and merges their results.

Attribution and profiles are computed per group of functions, exposure per group of nodes, and fits and partition
statistics per group of victims. The driver holds one row per function, node or pair, the serialized statistics, and
about 200 bytes per activation for the concurrency of the whole cluster.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa

from featurestore.functions import diagnostic_tables
from featurestore.functions.features.saturation import Executions
from featurestore.functions.incremental.training_state import ClusterTraits
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.profiles import function_profiles
from featurestore.schemas import RESOURCE_USAGE
from featurestore.training.engines import output_tables
from featurestore.training.engines.base import Design, Fit, FitRequest, TrainingData, TrainingResult
from featurestore.training.engines.cluster_traits import apply_traits, find_traits
from featurestore.training.engines.fit_finalization import FullFitOutput, finalize_full_fit
from featurestore.training.engines.preparation import PreparedData
from featurestore.training.engines.state_carry_over import CarriedOverStats, linearization_points
from featurestore.training.spark import result_merging, task_helpers, worker
from featurestore.training.spark.parquet_reader import ExportReader
from featurestore.training.spark.regression_stages import (
    VictimResults,
    empty_activations,
    fit_all_victims,
    summarize_separate_partitions,
)
from featurestore.training.spark.session import RetryTracker
from featurestore.training.spark.training_period import (
    ROWS_PER_FUNCTION_GROUP,
    count_groups,
    group_by_function,
    load_window,
)
from featurestore.training.spark.worker import AttributionSummary, TaskContext

#: Number of steps that progress is reported for.
_N_STEPS = 3
#: Victims per core that `SparkEngine.map_victims` submits at a time.
_DESIGNS_PER_CORE = 4


@dataclass(frozen=True, slots=True)
class SparkEngine:
    """An `Engine` that fits a Parquet export on a Spark cluster.

    Attributes:
        session: An open `SparkSession`.
        export: Path or URL of the export, reachable from the driver and all workers.
    """

    session: Any
    export: str

    def fit(self, request: FitRequest) -> TrainingResult:
        """Train a model on Spark from the Parquet export. The result has no per-activation resource usage.

        Raises:
            BadInput: If the export has no activations in the period, too many, or far fewer than the store.
        """
        spark, spec = self.session, request.describe_period()
        reader, retries = ExportReader(spark, self.export, spec.cluster), RetryTracker(spark)
        cores = spark.sparkContext.defaultParallelism

        retries.start_step("attribution")
        context, data, activations, (n_activations, n_composites) = load_window(reader, spec, request.options, cores)
        n_groups = count_groups(n_activations, ROWS_PER_FUNCTION_GROUP, cores)
        batches = group_by_function(reader, activations, context, n_groups, cores)
        attributed = task_helpers.persist_on_disk(
            task_helpers.apply_per_group(batches, n_groups, worker.attribute_group, context=context)
        )
        try:
            summaries = task_helpers.read_summaries(attributed.filter(f"part = '{worker.SUMMARY_PART}'").toArrow())
            activations.unpersist()
            request.progress(1, _N_STEPS)

            retries.start_step("fit")
            executions = result_merging.merge_executions(summaries)
            traits, context = _find_traits(executions, context, data)
            victims = fit_all_victims(spark, attributed, summaries, executions, context, cores)
            request.progress(2, _N_STEPS)

            retries.start_step("fold")
            carried_over = CarriedOverStats(data.since)
            points = linearization_points(victims.fits, carried_over)
            partitions, partition_tasks = summarize_separate_partitions(attributed, context, victims, points)

            retries.start_step("rest")  # `count_retries` needs a final job to wait for
            spark.range(1).count()
            retry_counts = retries.count_retries()
            request.progress(3, _N_STEPS)
        finally:
            attributed.unpersist()

        attribution = result_merging.merge_attribution_counts(summaries)
        prepared = PreparedData(
            activations=empty_activations(context),
            usage=data.usage,
            resource_usage=RESOURCE_USAGE.empty_table(),
            attribution=attribution,
            n_activations=n_activations,
            composites=n_composites,
            placed=int(np.count_nonzero(executions.node >= 0)),
        )
        output = _merge_output(summaries, replace(victims, partitions=partitions), context, traits)
        with single_threaded_blas():
            result = finalize_full_fit(output, prepared, data, request.options, carried_over, None)
        task_info = [*(summary.task_info for summary in summaries), *victims.task_info, *partition_tasks]
        metrics = {**result.metrics, "engine": _engine_metrics(spark, task_info, retry_counts)}
        return replace(result, metrics=metrics, period=(data.since, data.until))

    def map_victims(self, fit: Callable[[Design], Fit], designs: Iterable[Design]) -> Iterator[Fit]:
        """Fit each victim in its own Spark task, and yield the results in order.

        The designs are submitted in rounds, so that the driver holds only a few of them per core.
        """
        context, remaining = self.session.sparkContext, iter(designs)
        while batch := list(islice(remaining, _DESIGNS_PER_CORE * context.defaultParallelism)):
            yield from context.parallelize(batch, len(batch)).map(worker.bind_task(fit)).collect()


def _find_traits(
    executions: Executions, context: TaskContext, data: TrainingData
) -> tuple[ClusterTraits, TaskContext]:
    """Find the cluster's traits, and return them with a context through which the later stages apply them."""
    by_start = executions.take(np.argsort(executions.start, kind="stable"))
    with single_threaded_blas():
        traits = find_traits(by_start, context.functions, context.node_types, data)
    shared = apply_traits(empty_activations(context), traits, data.other_pods)
    return traits, replace(
        context, functions=shared.functions, other_pods=shared.other_pods, capacity=shared.capacity
    )


def _merge_output(
    summaries: Sequence[AttributionSummary], victims: VictimResults, context: TaskContext, traits: ClusterTraits
) -> FullFitOutput:
    """Merge the results of all tasks into what the local engine would have computed."""
    tables = {
        "latencies": result_merging.concat_sorted(
            [task.latencies for task in summaries], ("node", "function", "node_type")
        ),
        "co_runner_sets": output_tables.keep_most_frequent(
            result_merging.concat_sorted(victims.co_runner_tables, ("node", "function"))
        ),
        "concurrency": result_merging.concat_sorted([task.concurrency for task in summaries], ("node", "function")),
    }
    return FullFitOutput(
        fits=victims.fits,
        partitions=victims.partitions,
        multi_version=set().union(*(task.multi_version for task in summaries)),
        profiles=function_profiles.add_node_shares(
            *result_merging.merge_profiles(summaries), context.specs, context.node_types
        ),
        classifier_features=result_merging.merge_classifier_features(summaries, len(context.functions)),
        function_stats={key: value for task in summaries for key, value in task.function_stats.items()},
        get_tables=lambda: tables,
        comparisons={
            name: pa.concat_tables([task_tables[name] for task_tables in victims.comparisons]).unify_dictionaries()
            for name in diagnostic_tables.FULL_FIT_TABLES
        },
        n_functions=sum(len(task.functions) for task in summaries),
        n_exposures=victims.n_exposures,
        traits=traits,
        first_start=min((task.first_start for task in summaries if task.first_start is not None), default=None),
        last_end=max((task.last_end for task in summaries if task.last_end is not None), default=None),
    )


def _engine_metrics(
    spark: Any, task_info: Sequence[Mapping[str, Any]], retry_counts: Mapping[str, int]
) -> dict[str, Any]:
    """Summarize a Spark training run: the worker processes, peak memory and retried tasks of each training step."""
    steps: dict[str, Any] = {
        name: {"parts": 0, "retried": count, "processes": [], "peak_mb": 0.0} for name, count in retry_counts.items()
    }
    for task in task_info:
        step = steps[task["step"]]
        step["parts"] += task["parts"]
        step["peak_mb"] = max(step["peak_mb"], task["peak_mb"])
        if (process := f"{task['host']}:{task['pid']}") not in step["processes"]:
            step["processes"].append(process)
    return {"name": "spark", "version": spark.version, "steps": steps}
