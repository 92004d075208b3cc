"""A full fit in this process, over Arrow tables: no database, no clock, nothing written.

Attribution, then the sweep of each node, then one joint fit a victim, then the decision over all pairs. The fits are
the points of a new state, into which the days of the window are folded: these are reduced victim by victim, each
after its fit. Activations are only ever handled as columns; the evidence of few victims at a time is copied.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pyarrow as pa

from featurestore.array_types import OPEN_END
from featurestore.engines import output_tables
from featurestore.engines.base import TrainingData, TrainingOptions, TrainingResult, prepare_data
from featurestore.engines.carry_over import (
    CarriedPrior,
    carry_over_prior,
    find_multi_version_functions,
    linearization_points,
)
from featurestore.engines.finalize import FullFitOutput, finalize_full_fit
from featurestore.engines.partitions import partition_edges, summarize_partitions
from featurestore.engines.victims import (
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
from featurestore.evaluation import diagnostics
from featurestore.evaluation.naive import NaiveComparison
from featurestore.features import classifier, profiles
from featurestore.features.activations import Activations
from featurestore.features.design_matrix import compute_exposure
from featurestore.features.exposure import Exposure
from featurestore.model.incremental.checkpoint import Checkpoint
from featurestore.model.types import SparseFit
from featurestore.numeric.linalg import single_threaded_blas


def fit_full(
    inputs: TrainingData,
    options: TrainingOptions,
    progress: Callable[[int, int], None] = lambda done, of: None,
    previous: Checkpoint | None = None,
    keep: Callable[[pa.Table], pa.Table] = lambda used: used,
    told: Callable[[Checkpoint], None] = lambda state: None,
) -> TrainingResult:
    """Learn from *inputs* in full; where nothing can be said the tables say unknown or are empty, never an error.

    *before* is the state so far with all its steps: what it knows from before the window, or of activations that are
    gone, stays known. *progress* is told after each victim how many of how many are done; *keep* is given what
    activations used as soon as that is known, and returns what of it the candidate still has to have; *told* the
    state, before anything is predicted.
    Deterministic, independent of the rows' order. Where the caller keeps no name for *inputs*, their activations are
    freed before the fits: a fifth of the peak.
    """
    ready = prepare_data(inputs, options, keep=keep)
    past, runs = carry_over_prior(previous, ready.runs, inputs.since, options.memory)
    ready = replace(ready, runs=replace(runs, evidence=runs.evidence & (runs.end >= past.since)))
    runs, ready = ready.runs, ready.without_holdout
    with single_threaded_blas(), ThreadPoolExecutor(1) as beside:  # what no fit decides; most of each holds no lock
        known = beside.submit(classifier.build_function_features, runs, inputs.activations)
        inputs = replace(inputs, activations=inputs.activations.schema.empty_table())
        measured = profiles.measure_profiles(runs, inputs.placements, ready.usage, inputs.nodes, options.step_us)
        exposure = compute_exposure(runs, options.threads)
        exposures = len(exposure.values)
        counted = beside.submit(output_tables.compute_function_stats, runs)
        fits, compared, days = _fit_all_victims(ready.runs, exposure, past, inputs.until, options, progress)
        # Folding leaves a core idle at times, and so does what follows it: each has something beside it.
        company, tables = (
            beside.submit(output_tables.build_co_runner_table, runs, exposure),
            list[Future[dict[str, pa.Table]]](),
        )
        del exposure

        def folded(state: Checkpoint) -> None:
            tables.append(beside.submit(_build_tables, runs, company, inputs))
            told(state)

        seen = ready.runs.evidence
        found = FullFitOutput(
            fits=fits,
            partitions=days,
            multi_version=find_multi_version_functions(ready.runs),
            profiles=measured,
            class_features=known.result(),
            function_stats=counted.result(),
            get_tables=lambda: tables[0].result(),
            comparisons=diagnostics.build_comparison_tables(runs.functions, fits, compared),
            n_functions=int(np.count_nonzero(np.bincount(runs.function))),
            n_exposures=exposures,
            first_start=int(runs.start.min(where=seen, initial=OPEN_END)) if seen.any() else None,
            last_end=int(runs.end.max(where=seen, initial=-OPEN_END)) if seen.any() else None,
        )
        return finalize_full_fit(found, ready, inputs, options, past, previous, folded)


def _build_tables(runs: Activations, company: Future[pa.Table], inputs: TrainingData) -> dict[str, pa.Table]:
    return {
        "latencies": output_tables.build_latency_table(runs),
        "company": company.result(),
        "busyness": output_tables.build_concurrency_table(runs, inputs.until, inputs.placements),
    }


def _fit_all_victims(
    runs: Activations,
    exposure: Exposure,
    past: CarriedPrior,
    until: int,
    options: TrainingOptions,
    progress: Callable[[int, int], None],
) -> tuple[list[SparseFit], list[NaiveComparison], ShardedPartitions]:
    """Return the fits and comparisons of all victims in order, and the days of their *runs*, reduced; the last has no
    end."""
    start, end = runs.start[runs.evidence], runs.end[runs.evidence]
    cuts = np.array([*partition_edges(end, past.since, until, options.max_partition_rows)[:-1], OPEN_END])
    left = find_separate_partitions(runs.start, runs.end, cuts, first_starts(start, end, cuts))

    def counted() -> Iterator[VictimResult]:
        for done, each in enumerate(fit_victims(runs, exposure, cuts, left, past.points, options), 1):
            progress(done, len(runs.functions))
            yield each

    fits, compared, shares = list[SparseFit](), list[NaiveComparison](), list[Shard]()
    for own, comparisons, share in group_into_shards(counted()):
        fits += own
        compared += comparisons
        shares.append(share)
    counts = np.bincount(assign_partitions(end, cuts), minlength=len(cuts) - 1)
    days = ShardedPartitions(describe_partitions(counts, cuts, runs.os_kernels, shares), shares)
    if len(left):
        asked = [(int(cuts[day]), int(cuts[day + 1])) for day in left]
        others = summarize_partitions(runs, asked, linearization_points(fits, past), options)
        days = days.with_partitions({day: found.stats for day, found in zip(left.tolist(), others, strict=True)})
    return fits, compared, days
