"""The stored days folded again: what is in the store, reduced and folded from the beginning, beside the state."""

from dataclasses import replace

import numpy as np

from featurestore.engines.base import TrainingData, prepare_data
from featurestore.engines.partitions import summarize_partition
from featurestore.model.incremental.checkpoint import PartitionStats, StatsByVictim, apply_partitions
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.registry import checkpoints
from featurestore.store import windows
from featurestore.store.database import Store
from featurestore.training.plan import from_micros, to_micros, training_options
from jobs.config import Settings
from pipeline.records import Window

#: Days that are folded again give the same but for rounding: no larger a difference than this.
TOLERANCE = 1e-9


def verify_checkpoint(settings: Settings, store: Store, cluster: str) -> float:
    """Return the largest difference between the state of *cluster* and its stored days folded again, in order.

    Relative to the largest number of each victim's sums; 0 where there is no state, infinite where a victim lacks.
    What is older than the window is taken as it is stored, and so is the correction to the full fit.
    """
    state = store.read(lambda con: checkpoints.load_full_checkpoint(con, cluster))
    if state is None:
        return 0.0
    given = training_options(settings, holdout=state.header.basis.get("holdout") == "True")
    steps: list[PartitionStats] = []
    for step in state.partitions:
        if step.since == step.until:
            steps.append(step)
            continue
        since, until = from_micros(step.since), from_micros(step.until)
        first = (
            store.read(lambda con, since=since: checkpoints.earliest_start_needed(con, cluster, since))  # type: ignore[misc]
            - 2 * settings.schedule.step
        )
        last = until + 2 * settings.schedule.step
        tables = windows.read_window(store, cluster, Window(first, last))
        inputs = TrainingData(**tables, since=step.since, until=to_micros(last))
        whole = prepare_data(
            inputs, replace(given, use_since_us=step.until), state.header.names, state.header.node_types
        )
        ready = whole.without_holdout
        with single_threaded_blas():
            found = summarize_partition(ready.runs, step.since, step.until, state.points_at(step.since), given)
        steps.append(found.stats)
    return _max_relative_difference(
        apply_partitions(state.carried_over, steps, given.memory), dict(state.current.items())
    )


def _max_relative_difference(one: StatsByVictim, other: StatsByVictim) -> float:
    if one.keys() != other.keys():
        return float("inf")
    found = 0.0
    for victim, own in one.items():
        known = other[victim]
        if not (np.array_equal(own.types, known.types) and np.array_equal(own.columns, known.columns)):
            return float("inf")
        if own.os_kernels != known.os_kernels:
            return float("inf")
        for name in ("gram", "rhs", "overlaps", "kernel_information"):
            mine, stored = getattr(own, name), getattr(known, name)
            size = max(float(np.abs(stored).max(initial=0.0)), 1e-300)
            found = max(found, float(np.abs(mine - stored).max(initial=0.0)) / size)
    return found
