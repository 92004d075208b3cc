"""Build each victim's design matrix from its activations and their exposure (see `exposure`) to co-runners."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from scipy import sparse

from featurestore.array_types import Floats, Ids, Ints
from featurestore.arrow_conversion import to_codes, to_floats, to_micros
from featurestore.features.exposure import Exposure, from_matrix, sweep_exposure, take_csr_rows, to_matrix
from featurestore.numeric.grouping import group_by_code, search_in_groups
from interference.functions.features.activation_arrays import Activations
from interference.functions.features.concurrency import ClusterActivity
from interference.functions.features.lineage import Lineage
from interference.functions.features.saturation import measure_saturation
from interference.functions.regression.row_sampling import sample_rows
from interference.functions.types import ClusterConcurrency, EstimatorOptions, VictimDesign

#: A function counts as working for at least this share of its duration, which bounds its effective overlaps.
_MIN_WORK_SHARE = 0.1


def compute_exposure(activations: Activations) -> Exposure:
    """Compute each activation's exposure to each function and other workload on its node.

    If nodes are uncertain, the result is the expectation under their draws. Activations without any node are omitted.
    `Exposure.rows` indexes `activations`.
    """
    placed = np.flatnonzero(activations.node >= 0).astype(np.int32)
    draws = [(activations.node, activations.node_type)]
    if activations.node_draws is not None and activations.node_type_draws is not None:
        draws = list(zip(activations.node_draws.T, activations.node_type_draws.T, strict=True))

    saturation = None
    if (capacity := activations.capacity) is not None:
        saturation = np.zeros((len(activations), 2))
        for node, node_type in draws:
            share = capacity.shares(activations.function, node_type)
            saturation += measure_saturation(node, activations.start, activations.end, share) / len(draws)
        saturation *= min(capacity.response, 1.0)
    activations = activations.without_startups()
    if len(draws) == 1 and activations.other_pods is None:
        exposure = _sweep(activations, activations.node)
        return exposure if saturation is None else replace(exposure, saturation=saturation[exposure.rows])

    shape = (len(activations), len(activations.functions))
    total = sparse.csr_array(shape, dtype=np.complex128)
    for node, _ in draws:
        total += to_matrix(_sweep(activations, node), shape)
    if len(draws) > 1:
        # Functions are assigned independently, so any draw of one may be paired with any draw of another. Pairing
        # only equal draws would add noise to the exposures, which biases slowdowns towards zero.
        own = sparse.csr_array((np.ones(shape[0]), activations.function, np.arange(shape[0] + 1)), shape)
        all_pairs = _sweep_all_pairs(activations, np.column_stack([node for node, _ in draws])) / len(draws)
        total = total * own + (all_pairs - all_pairs * own)
    for node, _ in draws:
        if activations.other_pods is not None:
            total += activations.other_pods.measure_exposure(node, activations.start, activations.end, shape[1])
    return from_matrix(total / len(draws), placed, saturation)


def compute_work_exposure(activations: Activations, lineage: Lineage) -> Exposure:
    """Like `compute_exposure`, but count only the overlaps between work periods of different requests."""
    n = len(activations)
    periods = lineage.split(activations).without_startups()
    shape = (len(periods), len(activations.functions))
    shift = lineage.shift[lineage.owner]
    separated = replace(periods, start=periods.start + shift, end=periods.end + shift, other_pods=None, capacity=None)
    exposure = compute_exposure(periods)
    within_request = to_matrix(compute_exposure(separated), shape)
    across_requests = to_matrix(exposure, shape) - within_request

    length = np.maximum(periods.end - periods.start, 1)
    weight = length / np.bincount(lineage.owner, length)[lineage.owner]
    average = sparse.csr_array((weight, (lineage.owner, np.arange(len(periods)))))
    matrix = sparse.csr_array(average @ across_requests.real + 1j * across_requests[:n].imag)

    saturation = None
    if exposure.saturation is not None:
        by_period = np.zeros((len(periods), 2))
        by_period[exposure.rows] = exposure.saturation
        saturation = np.column_stack([average @ by_period[:, 0], by_period[:n, 1]])
    placed = np.flatnonzero(activations.node >= 0).astype(np.int32)
    meets_own_request = average @ within_request.real.sum(axis=1) > 0
    return replace(from_matrix(matrix, placed, saturation), meets_own_request=meets_own_request[placed])


def _measure_work_shares(activations: Activations, lineage: Lineage) -> Floats:
    n_functions = len(activations.functions)
    working = np.bincount(activations.function, lineage.work_time(), n_functions)
    running = np.bincount(activations.function, activations.end - activations.start, n_functions)
    share: Floats = np.divide(working, running, out=np.ones(n_functions), where=running > 0)
    return np.maximum(share, _MIN_WORK_SHARE)


def _sweep(activations: Activations, node: Ids) -> Exposure:
    sweep = partial(sweep_exposure, functions=len(activations.functions))
    start = activations.start
    end = activations.end
    function = activations.function
    weight = activations.is_co_runner.astype(np.int64)
    if node.min(initial=0) >= 0:
        return sweep(node, start, end, function, weight=weight)
    placed = np.flatnonzero(node >= 0).astype(np.int32)
    exposure = sweep(node[placed], start[placed], end[placed], function[placed], weight=weight[placed])
    return replace(exposure, rows=placed[exposure.rows])


def _sweep_all_pairs(activations: Activations, draws: Ids) -> sparse.csr_array:
    """Sum the exposures over all pairs of a draw of the activation and a draw of its co-runners, as a `to_matrix`."""
    row, draw = np.nonzero(draws >= 0)
    counts = sparse.csr_array(
        (np.ones(len(row), np.int64), (row, draws[row, draw])), (len(draws), len(activations.nodes))
    ).tocoo()
    start, end, function = (
        values[counts.row] for values in (activations.start, activations.end, activations.function)
    )
    n_functions = len(activations.functions)
    load = counts.data * activations.is_co_runner[counts.row]
    exposure = sweep_exposure(counts.col, start, end, function, functions=n_functions, weight=load)
    weight = np.repeat(counts.data[exposure.rows], np.diff(exposure.indptr))
    weighted = replace(
        exposure,
        rows=counts.row[exposure.rows],
        values=weight * exposure.values,
        end_counts=weight * exposure.end_counts,
    )
    return to_matrix(weighted, (len(draws), n_functions))


def add_pressure_covariates(activations: Activations, usage: pa.Table, step: int) -> Activations:
    """Add CPU throttling and memory pressure from the first sample that each pod has after an activation's start.

    `usage` holds pod samples with the columns name, metric, at and value. `step` is the sampling interval in
    microseconds. Samples more than two steps after the start are ignored.
    """
    return replace(
        activations,
        throttled=_sample_after_start(activations, usage, "cpu_throttled", step),
        pressure=_sample_after_start(activations, usage, "memory_pressure", step),
    )


def iter_designs(
    activations: Activations, exposure: Exposure, options: EstimatorOptions, victims: Sequence[int] | None = None
) -> Iterator[VictimDesign]:
    """Yield the design matrix of each victim. Only the rows with a duration get their cluster-wide concurrency.

    Args:
        activations: The activations. Only those with `is_training_row` set become rows.
        exposure: The result of `compute_exposure`.
        options: They decide which rows are sampled, and which co-runners get a cluster-wide concurrency column.
        victims: Function codes. Defaults to all, in ascending order.
    """
    activations = activations.without_startups()
    activity = _measure_activity(activations, activations.start, activations.end)
    pod_usage = {} if activations.other_pods is None else activations.other_pods.in_cluster
    for design, rows in _iter_local_designs(activations, exposure, victims):
        if options.samples_rows:
            design = sample_rows(design)
        used = np.flatnonzero(np.isfinite(design.execution))
        start = activations.start[rows[used]]
        end = activations.end[rows[used]]
        overlaps = np.bincount(design.indices, design.values)
        n_nodes = np.count_nonzero(np.bincount(design.node))
        has_placebo = (overlaps >= options.column_overlaps) & (n_nodes * overlaps >= options.placebo_overlaps)
        columns = np.flatnonzero(has_placebo & (overlaps > 0))
        concurrency = _add_own_stalls(activity.measure(start, end, columns), activations, rows[used])
        for index, code in enumerate(columns.tolist()):
            if code in pod_usage:
                concurrency.per_function[:, index] = pod_usage[code].mean(start, end)
        total = np.zeros(len(rows))
        per_function = np.zeros((len(rows), len(columns)), np.float32)
        total[used], per_function[used] = concurrency.total, concurrency.per_function
        yield replace(design, concurrency=ClusterConcurrency(total, columns, per_function))


def iter_work_designs(
    activations: Activations,
    exposure: Exposure,
    options: EstimatorOptions,
    lineage: Lineage,
    input_size: Floats,
    victims: Sequence[int] | None = None,
) -> Iterator[VictimDesign]:
    """Like `iter_designs`, for the result of `compute_work_exposure`.

    `input_size` is the log size of each activation's input as its relatives show it, or NaN, shape (n_activations,).
    """
    waited = activations.end - activations.start - lineage.work_time()
    working = replace(activations, execution=np.maximum(activations.execution - waited / 1e6, 0.0))
    working = working.without_startups()
    start = working.start + lineage.shift
    end = activations.end + lineage.shift
    within_request = _measure_activity(activations, start, end)
    work_share = _measure_work_shares(activations, lineage)
    for design in iter_designs(working, exposure, options, victims):
        rows = activations.training_rows_of(design.victim)
        # The concurrency of its own request depends on the activation's duration, so it must not be a regressor.
        assert design.concurrency is not None
        own = within_request.measure(start[rows], end[rows], design.concurrency.columns)
        own = _add_own_stalls(own, activations, rows)
        concurrency = replace(
            design.concurrency,
            total=design.concurrency.total - own.total + 1.0,
            per_function=design.concurrency.per_function - own.per_function,
        )
        yield replace(design, concurrency=concurrency, input_size=input_size[rows], work_share=work_share)


def _measure_activity(activations: Activations, start: Ints, end: Ints) -> ClusterActivity:
    end = np.where(activations.is_co_runner, end, start)  # An activation of zero length adds no load.
    return ClusterActivity(activations.function, start, end)


def _add_own_stalls(concurrency: ClusterConcurrency, activations: Activations, rows: Ints) -> ClusterConcurrency:
    """Count a stall in its own row, like any other activation. Otherwise a low concurrency would explain it."""
    if activations.is_stalled is None:
        return concurrency
    is_stalled = activations.is_stalled[rows]
    is_own = is_stalled[:, None] & (activations.function[rows, None] == concurrency.columns)
    return replace(concurrency, total=concurrency.total + is_stalled, per_function=concurrency.per_function + is_own)


def build_design(victim: int, activations: Activations, exposure: Exposure, rows: Ids) -> VictimDesign:
    """Build a victim's design matrix from the given rows of `exposure`, without the cluster-wide concurrency."""
    indptr, entries = take_csr_rows(rows, exposure.indptr)
    selected = exposure.rows[rows].astype(np.int64)
    return VictimDesign(
        victim=victim,
        functions=len(activations.functions),
        execution=activations.execution[selected],
        start=activations.start[selected] / 1e6,
        end=activations.end[selected] / 1e6,
        cold=activations.cold[selected],
        node=activations.node[selected].astype(np.int64),
        node_type=activations.node_type[selected].astype(np.int64),
        indptr=indptr,
        indices=exposure.indices[entries].astype(np.int64),
        values=exposure.values[entries],
        end_counts=exposure.end_counts[entries],
        throttled=None if activations.throttled is None else activations.throttled[selected],
        pressure=None if activations.pressure is None else activations.pressure[selected],
        startups=None if activations.startups is None else activations.startups[selected],
        version=_recode_versions(activations.version[selected]),
        saturation=None if exposure.saturation is None else exposure.saturation[rows],
        node_draws=None if activations.node_draws is None else activations.node_draws[selected],
        meets_own_request=None if exposure.meets_own_request is None else exposure.meets_own_request[rows],
        dilution=0.0 if activations.capacity is None else activations.capacity.dilution,
    )


def _iter_local_designs(
    activations: Activations, exposure: Exposure, victims: Sequence[int] | None
) -> Iterator[tuple[VictimDesign, Ints]]:
    """Yield each design matrix without the cluster-wide concurrency, and its rows' positions in `activations`."""
    exposure_row = np.full(len(activations), -1, np.int32)
    exposure_row[exposure.rows] = np.arange(len(exposure.rows), dtype=np.int32)
    # Activations that are not training rows go into an extra group after the last function.
    n_functions = len(activations.functions)
    order, offsets = group_by_code(
        np.where(activations.is_training_row & (exposure_row >= 0), activations.function, n_functions)
    )
    for victim in range(n_functions) if victims is None else victims:
        rows = order[offsets[victim] : offsets[victim + 1]] if victim + 1 < len(offsets) else order[:0]
        yield build_design(victim, activations, exposure, exposure_row[rows]), rows.astype(np.int64)


def _sample_after_start(activations: Activations, usage: pa.Table, metric: str, step: int) -> Floats | None:
    """Return each activation's sample, NaN if there is none in time, or None if the metric has no samples at all."""
    samples = usage.filter(pc.equal(usage["metric"], metric))
    if samples.num_rows == 0 or len(activations) == 0:
        return None
    pod = to_codes(samples["name"], activations.pods)
    time = to_micros(samples["at"])
    order = np.lexsort((time, pod))
    pod = pod[order]
    time = time[order]
    value = to_floats(samples["value"])[order]
    start = activations.start
    row = np.minimum(search_in_groups(pod, time, activations.pod, start, "right"), len(pod) - 1)
    same_pod = (pod[row] == activations.pod) & (activations.pod >= 0)
    return np.where(same_pod & (time[row] > start) & (time[row] <= start + 2 * step), value[row], np.nan)


def _recode_versions(version: Ints) -> Ints | None:
    """Renumber one function's versions, giving 0 to that of the last activation. Return None if there is only one."""
    if not len(version) or (version == version[0]).all():
        return None
    versions, code = np.unique(version, return_inverse=True)
    recoded: Ints = (code - code[-1]) % len(versions)
    return recoded
