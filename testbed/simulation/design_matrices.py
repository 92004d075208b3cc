"""Build design matrices, fits and pair tables directly from simulated records, without a store."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from featurestore.features.exposure import sweep_exposure
from interference.functions.features.concurrency import (
    ClusterActivity,
)
from interference.functions.regression.victim_fit import fit_victim
from interference.functions.types import EstimatorOptions, VictimDesign, VictimFit
from testbed.simulation.cluster import Records

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]


def build_designs(
    records: Records, node_type: Ints, functions: int, execution: Floats | None = None
) -> list[VictimDesign]:
    """Return one design matrix per function.

    Activations on an unknown node are neither training rows nor co-runners, but they count towards the cluster's
    load.

    Args:
        records: The n simulated activations.
        node_type: The type of each node.
        functions: The number of functions.
        execution: Execution times [n] in seconds to use instead of the recorded ones.
    """
    if execution is None:
        execution = records.end - records.start - records.initialisation
    located = np.flatnonzero(records.node >= 0)
    function = records.function[located]
    start, end = records.start[located], records.end[located]
    exposure = sweep_exposure(
        records.node[located].astype(np.int32),
        np.round(start * 1e6).astype(np.int64),
        np.round(end * 1e6).astype(np.int64),
        function.astype(np.int32),
        functions=functions,
    )
    start_us = np.round(records.start * 1e6).astype(np.int64)
    end_us = np.round(records.end * 1e6).astype(np.int64)
    activity = ClusterActivity(records.function.astype(np.int32), start_us, end_us)
    lengths = np.diff(exposure.indptr)
    designs = []
    victims = function[exposure.rows]
    for victim in range(functions):
        rows = np.flatnonzero(victims == victim)
        entries = _ranges(exposure.indptr[rows], lengths[rows])
        record_rows = located[exposure.rows[rows]]
        indices = exposure.indices[entries].astype(np.int64)
        columns = np.unique(indices)
        designs.append(
            VictimDesign(
                victim=victim,
                functions=functions,
                execution=np.maximum(execution[record_rows], 0.0),
                start=records.start[record_rows],
                end=records.end[record_rows],
                cold=records.cold[record_rows],
                node=records.node[record_rows],
                node_type=node_type[records.node[record_rows]],
                indptr=np.concatenate([[0], np.cumsum(lengths[rows])]),
                indices=indices,
                values=exposure.values[entries],
                end_counts=exposure.end_counts[entries],
                throttled=records.throttled[record_rows],
                version=records.version[record_rows],
                concurrency=activity.measure(start_us[record_rows], end_us[record_rows], columns),
            )
        )
    return designs


def _ranges(first: Ints, length: Ints) -> Ints:
    """Return the concatenated ranges first[i] .. first[i] + length[i] - 1."""
    if not length.sum():
        return np.zeros(0, np.int64)
    stop = np.cumsum(length)
    ranges: Ints = np.arange(stop[-1]) + np.repeat(first - (stop - length), length)
    return ranges


def fit_victims(
    records: Records,
    node_type: Ints,
    functions: int,
    options: EstimatorOptions | None = None,
    execution: Floats | None = None,
    threads: int = 2,
) -> list[VictimFit]:
    """Fit all victims in parallel, with one BLAS thread per worker thread."""
    designs = build_designs(records, node_type, functions, execution)
    with threadpool_limits(1), ThreadPoolExecutor(threads) as pool:
        return list(pool.map(lambda design: fit_victim(design, options), designs))


def naive_ratio(design: VictimDesign) -> Floats:
    """Return the victim's mean duration with each co-runner divided by the mean without it [F], or NaN."""
    rows = np.repeat(np.arange(len(design.execution)), np.diff(design.indptr))
    duration_with = np.bincount(design.indices, weights=design.execution[rows], minlength=design.functions)
    overlaps = np.bincount(design.indices, minlength=design.functions)
    total, count = design.execution.sum(), len(design.execution)
    defined = (overlaps > 0) & (overlaps < count)
    ratio = np.full(design.functions, np.nan)
    mean_without = (total - duration_with[defined]) / (count - overlaps[defined])
    ratio[defined] = duration_with[defined] / overlaps[defined] / np.maximum(mean_without, 1e-9)
    return ratio
