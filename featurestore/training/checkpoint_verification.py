"""Check that incremental training is correct by recomputing a checkpoint's statistics from the stored activations.

This implements ``colocate learn --refold``.
"""

import math
from dataclasses import replace

import numpy as np

from featurestore.engines.base import TrainingData, TrainingOptions
from featurestore.engines.preparation import prepare_data
from featurestore.engines.time_partitions import summarize_partition
from featurestore.model.incremental.checkpoint import Checkpoint, PartitionStats, StatsByVictim, apply_partitions
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.registry import checkpoints
from featurestore.registry.checkpoints import CheckpointConflict
from featurestore.store import late_data_queries, training_windows
from featurestore.store.database import Store
from featurestore.training.config import MICROSECOND, TrainingConfig, from_micros, to_micros
from pipeline.records import Window

#: The largest relative difference that rounding can explain.
TOLERANCE = 1e-9


def verify_checkpoint(store: Store, cluster: str, config: TrainingConfig) -> float:
    """Recompute a training checkpoint's statistics from the stored activations, and return the largest difference.

    Two parts cannot be recomputed and are taken as stored: the summary of data older than the training window, and
    the adjustment that makes the statistics agree with the last fit from scratch.

    Returns:
        The difference, relative to the largest value of each statistic. It is 0 without a checkpoint, and infinite if
        the two cover different functions or regression variables.

    Raises:
        CheckpointDamaged: If a checkpoint file is missing or corrupt.
    """
    checkpoint = _load_latest(store, cluster)
    if checkpoint is None:
        return 0.0
    # The windows determine the step, whatever the settings say.
    config = replace(config, usage_step=int(checkpoint.header.hyperparameters["step_us"]) * MICROSECOND)
    options = config.engine_options()
    partitions = [
        partition
        if partition.since == partition.until
        else _recompute(store, cluster, config, options, checkpoint, partition)
        for partition in checkpoint.partitions
    ]
    recomputed = apply_partitions(checkpoint.carried_over, partitions, options.memory)
    return _max_relative_difference(recomputed, dict(checkpoint.current.items()))


def _load_latest(store: Store, cluster: str) -> Checkpoint | None:
    while manifest := store.read(lambda con: checkpoints.read_manifest(con, cluster)):
        try:
            return checkpoints.load_checkpoint(store, cluster, manifest, with_history=True)
        except CheckpointConflict:
            continue
    return None


def _recompute(
    store: Store,
    cluster: str,
    config: TrainingConfig,
    options: TrainingOptions,
    checkpoint: Checkpoint,
    partition: PartitionStats,
) -> PartitionStats:
    margin = 2 * config.usage_step
    first_start = store.read(
        lambda con: late_data_queries.earliest_start_needed(con, cluster, from_micros(partition.since))
    )
    window = Window(first_start - margin, from_micros(partition.until) + margin)
    tables = training_windows.read_window(store, cluster, window)
    data = TrainingData(**tables, since=partition.since, until=to_micros(window.until))
    header = checkpoint.header
    prepared = prepare_data(data, replace(options, usage_since_us=partition.until), header)
    points = checkpoint.points_at(partition.since)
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
