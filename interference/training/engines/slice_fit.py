"""Fit one slice of activations: attribution, exposure per node, and one regression per victim.

Both engines call `fit_slice`. Its result is deterministic and independent of the order of the input rows.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Ints, Mask
from featurestore.arrow_conversion import factorize_rows, to_micros
from featurestore.features.exposure import Exposure
from featurestore.microseconds import HOUR_US
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.numeric.parallel_map import map_ordered
from interference.functions.attribution.matching import attribute_activations, summarize_attribution
from interference.functions.features.activation_arrays import Activations, build_activations, sort_by_start
from interference.functions.features.design_matrix import (
    add_pressure_covariates,
    compute_exposure,
    compute_work_exposure,
    iter_designs,
    iter_work_designs,
)
from interference.functions.features.lineage import Lineage, build_lineage
from interference.functions.features.stalls import trim_stalls
from interference.functions.pooling import FunctionEvidence, drop_aggressors
from interference.functions.regression.victim_fit import estimate_input_sizes, fit_sparse
from interference.functions.types import SparseFit, VictimDesign
from interference.profiles import activation_usage, function_profiles
from interference.training.engines import new_versions, output_tables
from interference.training.engines.base import (
    Progress,
    SliceFit,
    SliceSummary,
    TrainingData,
    TrainingOptions,
    no_progress,
)
from interference.training.engines.cluster_traits import apply_traits, find_traits
from interference.training.engines.resumable_fits import NOT_SAVED, ResumableFits

#: Victims prepared ahead of the workers. The largest victims take about 50 times as long as typical ones.
_PREFETCH_VICTIMS = 16
#: Fits of this size use processes, because threads spend much of their time waiting for the GIL. Smaller fits use
#: threads, which start at once and need less memory. Each victim costs as much as the second number of activations.
_MIN_ACTIVATIONS_FOR_PROCESSES = 400_000
_ACTIVATIONS_PER_VICTIM = 1_000


class PreparedData(NamedTuple):
    """A slice's activations with their nodes, and what else is measured from the records.

    The descriptive tables use `activations`. The regressions use `trimmed`, which is the result of `trim_stalls`.
    """

    activations: Activations
    trimmed: Activations
    usage: pa.Table
    resource_usage: pa.Table
    attribution: dict[str, float]
    n_records: int
    lineage: Lineage | None


def fit_slice(
    data: TrainingData,
    options: TrainingOptions,
    progress: Progress = no_progress,
    processes: Executor | None = None,
    saved: ResumableFits = NOT_SAVED,
) -> SliceFit:
    """Fit and describe one slice. Insufficient data gives empty tables or unfitted victims, not an error.

    Args:
        data: The history. If the caller keeps no reference to it, the activation table is freed before the victims
            are fitted, which lowers peak memory by about a fifth.
        options: Training options.
        progress: Called after each victim with the number of fitted victims and their total.
        processes: Worker processes that several slices share, because starting them takes seconds.
        saved: Saves the fits of the victims, and supplies those of an interrupted run.
    """
    activations, trimmed, usage, resource_usage, attribution, n_records, lineage = prepare_data(data, options)
    with single_threaded_blas(), ThreadPoolExecutor(1) as pool:  # The descriptive tables do not need the fits.
        traits = find_traits(trimmed, data.other_pods, lineage)
        activations = apply_traits(activations, traits, data.other_pods)
        data = replace(data, activations=data.activations.schema.empty_table())
        names = activations.functions.to_pylist()
        last_version = new_versions.find_last_versions(activations)
        is_old = activations.version != last_version[activations.function]
        profiles, peak_usage, old_cores = function_profiles.measure_amounts(
            activations, data.placements, usage, options.step_us, is_old
        )
        cores = np.full(len(names), np.nan)
        cores[profiles.function[profiles.node_type < 0]] = profiles.p50[profiles.node_type < 0, 0]
        renewed = np.flatnonzero(new_versions.differ_in_usage(old_cores, cores)).tolist()

        in_slice = _started_in(activations.start, data)
        activations = replace(activations, is_training_row=activations.is_training_row & in_slice)
        is_fitted = trimmed.is_training_row & in_slice
        if data.complete:
            is_fitted &= trimmed.end <= data.complete[1]
            options = replace(options, estimation=replace(options.estimation, samples_rows=True))
        trimmed = replace(activations, is_stalled=trimmed.is_stalled, end=trimmed.end, is_training_row=is_fitted)
        trimmed = new_versions.separate_old_versions(trimmed, renewed)
        exposure = compute_exposure(trimmed)
        pending = {
            "function_stats": pool.submit(output_tables.build_function_stats, activations, in_slice),
            "latencies": pool.submit(output_tables.build_latency_table, activations),
            "co_runner_sets": pool.submit(
                output_tables.build_co_runner_table, replace(activations, functions=trimmed.functions), exposure
            ),
            "concurrency": pool.submit(_build_concurrency_table, activations, data),
        }
        fits = _fit_victims(trimmed, exposure, lineage, options, progress, processes, saved)
        fits = [drop_aggressors(fit, fit.co_runners >= len(names)) for fit in fits[: len(names)]]
        tables = {name: table.result() for name, table in pending.items()}

    weight = np.bincount(activations.function, minlength=len(activations.functions))
    tables["profiles"] = output_tables.build_profile_table(activations, profiles, weight)
    rows = activations.is_training_row
    span = [int(activations.start[rows].min()), int(activations.end[rows].max())] if rows.any() else None
    if traits.unexplained_rows:  # The context belongs to other slices.
        traits = replace(traits, unexplained_rows=int(rows.sum()))
    summary = SliceSummary(
        evidence=_collect_evidence(activations, fits, span or [data.since, data.until], data),
        traits=traits,
        versions={
            names[code]: new_versions.VersionUsage(activations.versions[last_version[code]], cores[code])
            for code in np.flatnonzero(np.isfinite(cores)).tolist()
        },
        renewed=frozenset(names[code] for code in renewed),
        first_start=span[0] if span else None,
        last_end=span[1] if span else None,
        counts={
            "activations": n_records,
            "composites": n_records - int(in_slice.sum()),
            "placed": int((activations.node[in_slice] >= 0).sum()),
            "training_rows": int(rows.sum()),
        },
        attribution=attribution,
        peak_usage=tuple(peak_usage.tolist()),
        tables=tables,
        concurrency_us=_find_concurrency_period(activations, data)[1],
    )
    return summary, resource_usage


def measure_concurrency(data: TrainingData, options: TrainingOptions) -> pa.Table:
    """Return only the table ``concurrency`` of `fit_slice`, which needs no regression."""
    return _build_concurrency_table(prepare_data(data, options).activations, data)


def _build_concurrency_table(activations: Activations, data: TrainingData) -> pa.Table:
    until, length = _find_concurrency_period(activations, data)
    return output_tables.build_concurrency_table(activations, until, data.placements, length)


def _find_concurrency_period(activations: Activations, data: TrainingData) -> tuple[int, int]:
    """Return the end and the length of the last hour, or of a part's share of it."""
    if data.complete:
        until = min(int(activations.start.max(initial=data.since)) + 1_000_000, data.until)
        return until, min(until - data.since, HOUR_US)
    last_start = int(activations.start.max(where=_started_in(activations.start, data), initial=data.since))
    return last_start + 1_000_000, HOUR_US


def prepare_data(data: TrainingData, options: TrainingOptions) -> PreparedData:
    """Find the node of each activation, measure its resource usage, and convert the records to NumPy arrays."""
    records = sort_by_start(data.activations)
    usage = data.usage.filter(pc.is_finite(data.usage["value"]))
    if data.complete:  # The first samples also cover activations that were not read.
        usage = usage.filter(to_micros(usage["at"]) - options.step_us >= data.complete[0])
    cpu = usage.filter(pc.equal(usage["metric"], "cpu_cores"))
    attributed = attribute_activations(
        records, data.placements, cpu, skew_us=options.skew_us, step_us=options.step_us, threads=options.threads
    )
    activations = build_activations(records, attributed, data.nodes, data.placements, data.until)
    activations = add_pressure_covariates(activations, usage, options.step_us)
    trimmed = trim_stalls(activations)
    resource_usage = activation_usage.measure_usage(
        records, attributed, data.placements, usage, step_us=options.step_us
    )
    in_slice = _started_in(to_micros(records["start"]), data)
    first, stop = np.searchsorted(to_micros(resource_usage["start"]), [data.since, data.until])
    return PreparedData(
        activations,
        trimmed,
        usage,
        resource_usage[first:stop],
        dict(summarize_attribution(attributed.filter(in_slice))),
        int(in_slice.sum()),
        build_lineage(records, trimmed),
    )


def _started_in(start: Ints, data: TrainingData) -> Mask:
    return (start >= data.since) & (start < data.until)


def _fit_victims(
    activations: Activations,
    exposure: Exposure,
    lineage: Lineage | None,
    options: TrainingOptions,
    progress: Progress,
    processes: Executor | None,
    saved: ResumableFits,
) -> list[SparseFit]:
    size = len(activations) + _ACTIVATIONS_PER_VICTIM * len(activations.functions)
    uses_processes = size >= _MIN_ACTIVATIONS_FOR_PROCESSES

    def fit_victims[Result](
        stage: str,
        kind: type[Result],
        fit: Callable[..., Result],
        build_designs: Callable[[Sequence[int]], Iterable[VictimDesign]],
        victims: Sequence[int],
    ) -> list[Result]:
        task = partial(fit, options=options.estimation)
        pool = processes if uses_processes else None

        def fit_each(codes: Sequence[int]) -> Iterator[Result]:
            designs = build_designs(codes)
            return map_ordered(task, designs, options.threads, _PREFETCH_VICTIMS, processes=uses_processes, pool=pool)

        return saved.run(stage, kind, fit_each, victims, lambda done: progress(done, len(victims)))

    if lineage is None:
        build_designs = partial(iter_designs, activations, exposure, options.estimation)
    else:
        # The functions of a workflow are fitted twice. The first fit estimates the size of each request's input.
        exposure = compute_work_exposure(activations, lineage)
        build_work_designs = partial(iter_work_designs, activations, exposure, options.estimation, lineage)
        unsampled = replace(options.estimation, samples_rows=False)  # Each run passes its size on to its request.
        pairs = lineage.linked_functions(activations.function)
        linked = sorted({first for first, second in pairs if first != second})
        sizes = np.full(len(activations), np.nan)
        build_whole_designs = partial(iter_work_designs, activations, exposure, unsampled, lineage, sizes)
        estimates = fit_victims("sizes", np.ndarray, estimate_input_sizes, build_whole_designs, linked)
        for victim, own_sizes in zip(linked, estimates, strict=True):
            sizes[activations.training_rows_of(victim)] = own_sizes
        build_designs = partial(build_work_designs, lineage.mean_of_relatives(activations.function, sizes))
    victims = range(len(activations.functions))
    fits = fit_victims("slowdowns", SparseFit, fit_sparse, build_designs, victims)
    if not options.estimation.samples_rows:
        return fits
    n_rows = np.bincount(activations.function[activations.is_training_row], minlength=len(victims)).tolist()
    return [replace(fit, rows=rows) for fit, rows in zip(fits, n_rows, strict=True)]


def _collect_evidence(
    activations: Activations, fits: Sequence[SparseFit], span: Sequence[int], data: TrainingData
) -> FunctionEvidence:
    names = activations.functions.to_pylist()
    rows = activations.is_training_row
    versions: dict[str, list[str]] = {}
    for function, version in factorize_rows(activations.function[rows], activations.version[rows])[0].tolist():
        versions.setdefault(names[function], []).append(activations.versions[version])
    is_valid = (to_micros(data.nodes["valid_from"]) < data.until) & (to_micros(data.nodes["valid_to"]) > data.since)
    return FunctionEvidence(
        functions=tuple(names),
        node_types=tuple(activations.node_types.to_pylist()),
        fits=fits,
        periods=[np.tile(span, (len(fit.co_runners), 1)) for fit in fits],
        versions={name: ", ".join(labels) for name, labels in versions.items()},
        last_versions={
            name: activations.versions[code].rsplit(" ", 4)[0]  # The label ends with the two limits.
            for name, code in zip(names, new_versions.find_last_versions(activations).tolist(), strict=True)
            if code >= 0
        },
        os_kernels=frozenset(data.nodes["kernel"].filter(is_valid).drop_null().to_pylist()),
    )
