"""A full fit on Spark: which step runs where, and what the driver makes of the answers.

By some functions: attribution, and what needs one function's runs and its pods' samples. By some nodes: exposure. By
some victims: the fits, and their days; by block the days beside which something ran that is older. The driver holds
names, one row a function, node or pair, what the days say, packed, and some 150 bytes a run for the concurrency of
the whole cluster.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from featurestore.engines import output_tables
from featurestore.engines.base import PreparedData, TrainingData, TrainingOptions, TrainingResult
from featurestore.engines.carry_over import CarriedPrior, linearization_points
from featurestore.engines.finalize import FullFitOutput, finalize_full_fit
from featurestore.engines.spark import fit, results, tasks, worker
from featurestore.engines.spark.reader import ExportReader
from featurestore.engines.spark.session import RetryTracker
from featurestore.engines.spark.window import (
    ROWS_PER_FUNCTION_GROUP,
    ExportWindow,
    count_groups,
    group_by_function,
    load_window,
)
from featurestore.evaluation import diagnostics
from featurestore.features import profiles
from featurestore.model.incremental.checkpoint import Checkpoint
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.schemas import ATTRIBUTION_METHODS, CERTAIN_METHODS, RESOURCE_USAGE

#: What `learn` tells that it has done.
STEPS = ("attribution", "fit", "fold")


def fit_on_spark(
    spark: Any,
    asked: ExportWindow,
    options: TrainingOptions,
    progress: Callable[[str], None] = lambda step: None,
    told: Callable[[Checkpoint], None] = lambda state: None,
) -> tuple[TrainingResult, TrainingData]:
    """Learn from the export in full, as `engines.local.learn` does without a state from before; also return the
    window and what is declared. *progress* is told the steps that are done, *told* the state, before anything is
    predicted.

    What single activations used is not in the answer. Raises `BadInput` where the export has no activations.
    """
    export, tries = ExportReader(spark, asked.location, asked.cluster), RetryTracker(spark)
    cores = spark.sparkContext.defaultParallelism
    tries.start_step("attribution")
    given, inputs, activations, counted = load_window(export, asked, options, cores)
    number = count_groups(counted[0], ROWS_PER_FUNCTION_GROUP, cores)
    parcels = group_by_function(export, activations, given, number, cores)
    placed = tasks.persist_on_disk(tasks.apply_per_group(parcels, number, worker.attribute_group, given=given))
    try:
        said = tasks.read_summaries(placed.filter(f"part = '{worker.SUMMARY_PART}'").toArrow())
        activations.unpersist()
        progress("attribution")
        tries.start_step("fit")
        found = fit.fit_all_victims(spark, placed, said, given, cores)
        progress("fit")
        tries.start_step("fold")
        fits, past = found.fits, CarriedPrior(inputs.since)
        days, folds = fit.summarize_separate_partitions(placed, given, found, linearization_points(fits, past))
        tries.start_step("rest")
        spark.range(1).count()
        again = tries.count_retries()
        progress("fold")
    finally:
        placed.unpersist()
    everything = FullFitOutput(
        fits=fits,
        partitions=days,
        multi_version=set().union(*(each.multi_version for each in said)),
        profiles=profiles.add_node_shares(*results.merge_profiles(said), given.specs, given.node_types),
        class_features=results.merge_class_features(said, len(given.functions)),
        function_stats={key: value for each in said for key, value in each.function_stats.items()},
        get_tables=lambda: {
            "latencies": results.concat_sorted([each.latencies for each in said], ("node", "function", "node_type")),
            "company": output_tables.keep_most_frequent(
                results.concat_sorted(found.co_runner_tables, ("node", "function"))
            ),
            "busyness": results.concat_sorted([each.concurrency for each in said], ("node", "function")),
        },
        comparisons={
            name: pa.concat_tables([each[name] for each in found.comparisons]).unify_dictionaries()
            for name in diagnostics.FULL_FIT_TABLES
        },
        n_functions=sum(len(each.functions) for each in said),
        n_exposures=found.n_exposures,
        first_start=min((each.first_start for each in said if each.first_start is not None), default=None),
        last_end=max((each.last_end for each in said if each.last_end is not None), default=None),
    )
    methods = results.merge_attribution_counts(said)
    on_nodes = round(sum(methods[ATTRIBUTION_METHODS[code]] for code in CERTAIN_METHODS))
    nowhere = fit.empty_activations(given)
    ready = PreparedData(
        nowhere, inputs.usage, RESOURCE_USAGE.empty_table(), methods, *counted, on_nodes, np.zeros(0, bool)
    )
    with single_threaded_blas():
        learned = finalize_full_fit(everything, ready, inputs, options, past, None, told)
    where = [*(each.task_info for each in said), *found.task_info, *folds]
    return replace(learned, metrics={**learned.metrics, "engine": _engine_metrics(spark, where, again)}), inputs


def _engine_metrics(spark: Any, where: Sequence[Mapping[str, Any]], again: Mapping[str, int]) -> dict[str, Any]:
    """Return for the model's record who ran each step: processes, the largest peak of their memory so far (MB), and
    how many tasks were tried again."""
    steps: dict[str, Any] = {
        name: {"parts": 0, "retried": number, "processes": [], "peak_mb": 0.0} for name, number in again.items()
    }
    for each in where:
        step = steps[each["step"]]
        step["parts"] += each["parts"]
        step["peak_mb"] = max(step["peak_mb"], each["peak_mb"])
        if (process := f"{each['host']}:{each['pid']}") not in step["processes"]:
            step["processes"].append(process)
    return {"name": "spark", "version": spark.version, "steps": steps}
