"""Check that incremental training is correct by recomputing a state's statistics from the stored activations.

This implements ``colocate learn --verify``.
"""

import math
from dataclasses import replace

import numpy as np

from featurestore.functions.incremental.training_state import (
    PartitionStats,
    StatsByVictim,
    TrainingState,
    apply_partitions,
)
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.registry import training_states
from featurestore.registry.training_states import StateConflict
from featurestore.store import late_data_queries, training_data
from featurestore.store.database import Store
from featurestore.training.config import MICROSECOND, TrainingConfig, from_micros, to_micros
from featurestore.training.engines.base import TrainingData, TrainingOptions
from featurestore.training.engines.preparation import prepare_data
from featurestore.training.engines.time_partitions import summarize_partition
from pipeline.records import Period

#: The largest relative difference that rounding can explain.
TOLERANCE = 1e-9


def verify_state(store: Store, cluster: str, config: TrainingConfig) -> float:
    """Recompute a training state's statistics from the stored activations, and return the largest difference.

    Two parts cannot be recomputed and are taken as stored: the summary of data older than the training period, and
    the adjustment that makes the statistics agree with the last fit from scratch.

    Returns:
        The difference, relative to the largest value of each statistic. It is 0 without a state, and infinite if
        the two cover different functions or regression variables.

    Raises:
        StateDamaged: If a training state file is missing or corrupt.
    """
    training_state = _load_latest(store, cluster)
    if training_state is None:
        return 0.0
    # The windows determine the step, whatever the settings say.
    config = replace(config, usage_step=int(training_state.header.hyperparameters["step_us"]) * MICROSECOND)
    options = config.engine_options()
    partitions = [
        partition
        if partition.since == partition.until
        else _recompute(store, cluster, config, options, training_state, partition)
        for partition in training_state.partitions
    ]
    recomputed = apply_partitions(training_state.carried_over, partitions, options.memory)
    return _max_relative_difference(recomputed, dict(training_state.current.items()))


def _load_latest(store: Store, cluster: str) -> TrainingState | None:
    while manifest := store.read(lambda con: training_states.read_manifest(con, cluster)):
        try:
            return training_states.load_state(store, cluster, manifest, with_history=True)
        except StateConflict:
            continue
    return None


def _recompute(
    store: Store,
    cluster: str,
    config: TrainingConfig,
    options: TrainingOptions,
    training_state: TrainingState,
    partition: PartitionStats,
) -> PartitionStats:
    margin = 2 * config.usage_step
    first_start = store.read(
        lambda con: late_data_queries.earliest_start_needed(con, cluster, from_micros(partition.since))
    )
    period = Period(first_start - margin, from_micros(partition.until) + margin)
    tables = training_data.read_period(store, cluster, period)
    data = TrainingData(**tables, since=partition.since, until=to_micros(period.until))
    header = training_state.header
    prepared = prepare_data(data, replace(options, usage_since_us=partition.until), header)
    points = training_state.points_at(partition.since)
    with single_threaded_blas():
        summary = summarize_partition(prepared.activations, partition.since, partition.until, points, options)
    return summary.partition


def _max_relative_difference(recomputed: StatsByVictim, stored: StatsByVictim) -> float:
    if recomputed.keys() != stored.keys():
        return math.inf
    largest = 0.0
    for victim, actual in recomputed.items():
        expected = stored[victim]
        same_columns = np.array_equal(actual.types, expected.types) and np.array_equal(
            actual.columns, expected.columns
        )
        if not same_columns or actual.os_kernels != expected.os_kernels:
            return math.inf
        for name in ("gram", "rhs", "overlaps", "kernel_information"):
            values, reference = getattr(actual, name), getattr(expected, name)
            scale = max(float(np.abs(reference).max(initial=0.0)), 1e-300)
            largest = max(largest, float(np.abs(values - reference).max(initial=0.0)) / scale)
    return largest
