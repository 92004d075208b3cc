"""Split a history that is too large for one fit into chunks, so that it can be trained in bounded memory.

Chunks are trained oldest first. Training keeps statistics per period of at most a day (a partition), and each chunk
extends just far enough past the end of a period to see all activations that overlap it. The first chunk is fitted
from scratch. The following ones only add their statistics to the state, and a normal training run handles the
remainder.
"""

from datetime import datetime

import structlog
from duckdb import DuckDBPyConnection

from featurestore.functions.incremental.training_state import (
    PackedStats,
    StateHeader,
    StatsByVictim,
    apply_partitions,
)
from featurestore.registry import models, training_states
from featurestore.registry.training_states import StateDamaged, StateReader
from featurestore.store import training_data
from featurestore.store.database import Store
from featurestore.training.config import TrainingConfig, from_micros, to_micros
from featurestore.training.engines.time_partitions import HOUR, edges_from_hourly_counts
from featurestore.training.plan import Chunk, describe_late_imports, has_committed_data
from pipeline.records import Period

_log = structlog.get_logger(__name__)


def next_chunk(
    con: DuckDBPyConnection, cluster: str, now: datetime, config: TrainingConfig, stalled_at: datetime | None = None
) -> Chunk | None:
    """Return the next time range of a long history to train on, or None if the remainder fits into one run.

    A chunk has at most `max_activations` rows if possible, but always covers at least one whole partition
    (a period of up to a day, for which training stores one set of statistics).

    Args:
        con: Connection to the store.
        cluster: The cluster to train.
        now: The current time.
        config: Training settings.
        stalled_at: Where the previous chunk was expected to advance the training state to, if it made no
            progress. This chunk then ends later.
    """
    period = training_data.choose_period(con, cluster, now, config.period)
    manifest = training_states.read_manifest(con, cluster)
    since = period.since
    if manifest is not None and not _must_restart(con, cluster, manifest.header):
        committed_until = min(from_micros(manifest.header.committed_until), period.until)
        # Include any uncommitted data that has already left the period.
        since = committed_until if has_committed_data(manifest.header) else max(since, committed_until)
    hours, counts = training_data.count_by_hour(con, cluster, "end", Period(since, period.until))
    if counts.sum() <= config.max_activations:
        return None

    def rows_before(at: datetime) -> int:
        return int(counts[: hours.searchsorted(to_micros(at) // HOUR)].sum())

    delay, max_rows = config.completion_delay, config.engine_options().max_partition_rows
    edges = edges_from_hourly_counts(hours, counts, to_micros(since), to_micros(period.until), max_rows)
    candidates = [
        end
        for end in map(from_micros, edges[1:-1])
        if end + delay < period.until and rows_before(end) > 0 and (stalled_at is None or end > stalled_at)
    ]
    if not candidates:
        return None
    within_limit = [end for end in candidates if rows_before(end + delay) <= config.max_activations]
    end = within_limit[-1] if within_limit else candidates[0]
    return Chunk(until=end + delay, commit_until=end, since=since if stalled_at is None else None)


def compact_state(store: Store, cluster: str, config: TrainingConfig) -> None:
    """Shrink a training state by merging the statistics of its oldest periods (partitions) into one prior.

    A full fit covers at most `max_activations` rows, so partitions beyond that can never be refitted and need not be
    kept separately.

    Raises:
        StateConflict: If another process replaced the training state in the meantime.
    """
    base = store.read(lambda con: training_states.read_manifest(con, cluster))
    if base is None:
        return
    n_merged, newer_rows = len(base.partitions), 0.0
    while n_merged and newer_rows < config.max_activations:
        n_merged -= 1
        newer_rows += base.partitions[n_merged].rows
    if not n_merged:
        return

    reader = StateReader(store, cluster, base)
    try:
        prior: StatsByVictim = PackedStats(reader.read(base.carried_over))
        oldest = map(reader.read_partition, base.partitions[:n_merged])
        prior = apply_partitions(prior, oldest, config.engine_options().memory)
    except StateDamaged as error:
        _log.warning(
            "cannot compact the training state; the next full fit replaces it", cluster=cluster, error=str(error)
        )
        return

    with training_states.write_lock(store):
        manifest = training_states.write_compacted(store, base, n_merged, prior)

        def commit(con: DuckDBPyConnection) -> None:
            training_states.check_unchanged(con, cluster, base)
            training_states.commit_manifest(con, cluster, manifest)

        store.write(commit)


def _must_restart(con: DuckDBPyConnection, cluster: str, header: StateHeader) -> bool:
    """Return whether training must start over, because data was imported for a period that had none before.

    This applies only to a training state that holds no training rows yet.
    """
    if has_committed_data(header):
        return False
    newest = models.get_newest_model(con, cluster)
    return newest is not None and bool(describe_late_imports(con, cluster, header, newest))
