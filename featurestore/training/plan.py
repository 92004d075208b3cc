"""Decide whether a training run updates the model incrementally or refits it from scratch, and what data it reads.

An incremental run adds new data to the saved statistics (the state), but cannot revise them. A fit from scratch
is therefore planned when the settings or the code changed, when data arrived for a period that the state already
covers, and at regular intervals.
"""

from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from duckdb import DuckDBPyConnection

from featurestore.functions.incremental.training_state import StateHeader
from featurestore.registry import models, training_states
from featurestore.registry.models import Model
from featurestore.registry.training_states import Manifest
from featurestore.store import imported_pods, late_data_queries, lineage_and_pods, queries, training_data
from featurestore.store.activation_staging import earliest_end_collected_since
from featurestore.training.config import TrainingConfig, from_micros, to_micros
from featurestore.training.engines.incremental import PreviousModel
from featurestore.training.engines.result_assembly import Coverage
from featurestore.training.engines.state_compatibility import hyperparameter_fingerprint
from pipeline.records import Period
from pipeline.timestamp_format import format_minute

#: Key of `RunContext.usage_final_until` in a model's metrics, in epoch microseconds.
USAGE_FINAL_METRIC = "use_settled_us"

#: A source that is down delays the commit of partitions by at most this long.
_MAX_SOURCE_LAG = timedelta(days=1)
#: Late activations trigger a full fit once they reach both this share of the training rows and this count.
_MIN_LATE_SHARE, _MIN_LATE_ROWS = 0.01, 50
_PODS_IMPORTED = "pod placements or their usage were imported"


@dataclass(frozen=True, slots=True)
class Chunk:
    """One time range of a history that is too long for one fit. It is trained as if the time were `until`.

    Attributes:
        until: End of the data to read.
        commit_until: Time up to which the training state is expected to be final after this chunk.
        since: Start of the data to read, or None to continue from the training state.
    """

    until: datetime
    commit_until: datetime
    since: datetime | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RunContext:
    """The facts from the database on which a training run is planned, whether it is full or incremental.

    Attributes:
        cluster: The cluster to train.
        period: The training period.
        complete_until: No more data is expected for activations that ended before this time.
        usage_since: Resource usage must be recomputed from this time on. None means all of it.
        usage_final_until: After this run, resource usage before this time will not change.
        newest_model: The most recently saved model, whether or not it is active.
        manifest: The stored training state. The run can only be saved if this has not changed.
    """

    cluster: str
    period: Period
    complete_until: datetime
    usage_since: datetime | None
    usage_final_until: datetime
    newest_model: Model | None
    manifest: Manifest | None


@dataclass(frozen=True, slots=True, kw_only=True)
class FullFitPlan:
    """A plan to fit the model from scratch on the whole training period, and to start a new training state.

    Attributes:
        context: The state of the store.
        since: Activations that ended at or after this time are training rows.
        read_from: Activations that started at or after this time must be read.
        reason: Why a full fit is needed.
        previous: The training state from which older data is carried over, if any.
        unexpected_cause: Set if the user should see why the fit is needed: data arrived for periods that were
            already trained, or the training state is damaged.
    """

    context: RunContext
    since: datetime
    read_from: datetime
    reason: str
    previous: Manifest | None
    unexpected_cause: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class IncrementalPlan:
    """A plan to update the model with only the new activations, continuing from the stored training state.

    Attributes:
        context: The state of the store.
        since: Activations that ended at or after this time are new training rows.
        read_from: Activations that started at or after this time must be read.
        base: The training state to continue from.
        previous_model: The tables and metrics of the newest model.
        commit_only: Only update the state and produce no model, because more of a long history follows.
    """

    context: RunContext
    since: datetime
    read_from: datetime
    base: Manifest
    previous_model: PreviousModel
    commit_only: bool


Plan = FullFitPlan | IncrementalPlan


def plan_training(
    con: DuckDBPyConnection,
    cluster: str,
    now: datetime,
    config: TrainingConfig,
    *,
    full: bool = False,
    chunk: Chunk | None = None,
) -> Plan:
    """Plan one training run.

    Args:
        con: Connection to the store.
        cluster: The cluster to train.
        now: The current time.
        config: Training settings.
        full: Whether the user requested a full fit.
        chunk: The backfill chunk to train, or None to train up to the current time.
    """
    context, since = _read_context(con, cluster, now, config, chunk)
    if full:
        return plan_full_fit(con, replace(context, usage_since=None), config, "full fit requested")
    newest, manifest = context.newest_model, context.manifest
    if newest is None:
        return plan_full_fit(con, context, config, "first model")
    if manifest is None:
        return plan_full_fit(con, context, config, "there is no training state to continue from")

    header = manifest.header
    if imported_pods.has_changed_since(con, cluster, _last_read(header, newest)):
        # Any activation may now be attributed differently.
        return plan_full_fit(con, replace(context, usage_since=None), config, _PODS_IMPORTED)
    late_data = _describe_late_data(con, cluster, since, header, newest)
    reason = _describe_incompatibility(context, since, header, config) or late_data
    last_full_fit = from_micros(header.fitted_at)
    if not reason and chunk is None and context.period.until - last_full_fit >= config.full_fit_interval:
        reason = f"scheduled; the last full fit was at {format_minute(last_full_fit)}"
    if reason:
        return replace(plan_full_fit(con, context, config, reason), unexpected_cause=late_data)

    earliest_end = since if context.usage_since is None else min(since, context.usage_since)
    last_hour = context.period.until - timedelta(hours=1)  # always needed for the concurrency table
    tables = models.read_activation_tables(con, newest, models.SNAPSHOT_TABLES)
    return IncrementalPlan(
        context=context,
        since=since,
        read_from=min(late_data_queries.earliest_start_needed(con, cluster, earliest_end), last_hour)
        - 2 * config.usage_step,
        base=manifest,
        previous_model=PreviousModel(tables, newest.metrics),
        commit_only=chunk is not None,
    )


def plan_full_fit(
    con: DuckDBPyConnection, context: RunContext, config: TrainingConfig, reason: str, *, carry_over: bool = True
) -> FullFitPlan:
    """Plan to refit the model from scratch, by default keeping the state's summary of older data as a prior.

    The state stores statistics per period of up to a day. The fit starts before the training period if the
    period begins inside such a period, or if the state ends before the period. Otherwise that data would be
    lost.
    """
    previous = context.manifest if carry_over else None
    since_us = to_micros(context.period.since)
    if previous is not None:
        straddling = [
            partition.since for partition in previous.partitions if partition.since < since_us < partition.until
        ]
        since_us = min([since_us, previous.header.committed_until, *straddling])
    since = from_micros(since_us)
    read_from = late_data_queries.earliest_start_needed(con, context.cluster, since) - 2 * config.usage_step
    return FullFitPlan(context=context, since=since, read_from=read_from, reason=reason, previous=previous)


def stored_usage_final_until(model: Model | None) -> datetime | None:
    """Return the time up to which a model's training run computed the final resource usage of activations.

    The next run need not recompute earlier usage. Returns None if there is no model or it recorded no such time.
    """
    if model is None or USAGE_FINAL_METRIC not in model.metrics:
        return None
    return from_micros(model.metrics[USAGE_FINAL_METRIC])


def describe_late_imports(con: DuckDBPyConnection, cluster: str, header: StateHeader, newest: Model) -> str:
    """Describe data that was imported from files for a period that was already trained, or return "" if none was.

    Such data requires a fit from scratch. This only applies to clusters whose history comes from imports alone: their
    training period does not advance with the clock, so no scheduled refit would pick up the change.
    """
    if imported_pods.has_changed_since(con, cluster, _last_read(header, newest)):
        return _PODS_IMPORTED
    if is_collected(con, cluster):
        return ""
    last_end = Coverage.from_metrics(newest.metrics).last_end
    trained_until = from_micros(last_end) if last_end else newest.period_end or newest.created
    committed_until, last_read = from_micros(header.committed_until), _last_read(header, newest)
    n_late = late_data_queries.count_late_activations(con, cluster, committed_until, last_read)
    # An increment rereads the uncommitted period anyway, but only runs if there are newer activations.
    if n_late or not late_data_queries.has_newer_activations(con, cluster, trained_until, last_read):
        n_late = late_data_queries.count_late_activations(
            con, cluster, max(committed_until, trained_until), last_read
        )
    if n_late:
        return f"{n_late:,} activations or their nodes were imported for periods that were already trained"
    if n_logged := lineage_and_pods.count_late_logs(con, cluster, trained_until, last_read):
        return f"the invoker logs of {n_logged:,} activations were imported for periods that were already trained"
    if n_nodes := queries.count_newly_typed_nodes(con, cluster, last_read):
        return f"the node type was imported for {n_nodes} node{'' if n_nodes == 1 else 's'} used in earlier training"
    return ""


def is_collected(con: DuckDBPyConnection, cluster: str) -> bool:
    """Return whether a collector delivers the cluster's activations, as opposed to imports alone."""
    return queries.oldest_watermark(con, cluster, "activations") is not None


def has_committed_data(header: StateHeader) -> bool:
    """Return whether a training state holds the statistics of any activations, recent or old."""
    return bool(header.rows or header.carried_over_until)


def _read_context(
    con: DuckDBPyConnection, cluster: str, now: datetime, config: TrainingConfig, chunk: Chunk | None
) -> tuple[RunContext, datetime]:
    """Read the facts needed to plan a training run, and the time from which an incremental update would continue."""
    manifest = training_states.read_manifest(con, cluster)
    newest = models.get_newest_model(con, cluster)
    until = now if chunk is None else chunk.until
    unlimited = training_data.choose_period(con, cluster, until, config.period)
    period = training_data.choose_period(con, cluster, until, config.period, config.max_activations)
    is_limited = period.since > unlimited.since
    if chunk is not None and chunk.since is not None:
        period = Period(min(chunk.since, period.since), period.until)
    elif (
        chunk is None and manifest is None
    ):  # without a training state, nothing would remember the part that was cut off
        period = Period(min(unlimited.since, period.since), period.until)

    usage_since = _first_unfinished_usage(con, cluster, newest, config)
    if usage_since is not None and is_limited:
        usage_since = max(usage_since, period.since)

    usage_until = min(period.until, queries.read_watermark(con, cluster, "windows") or period.until)
    collected_until = min(usage_until, queries.oldest_watermark(con, cluster, "activations") or period.until)
    collected_until = max(collected_until, period.until - _MAX_SOURCE_LAG)
    if chunk is not None:  # a chunk lies in the past, so all its data has arrived
        collected_until = max(collected_until, min(now, period.until))

    since = period.since if manifest is None else _resume_time(manifest.header, unlimited, period)
    context = RunContext(
        cluster=cluster,
        period=period,
        complete_until=collected_until - config.completion_delay,
        usage_since=usage_since,
        usage_final_until=usage_until - config.usage_delay,
        newest_model=newest,
        manifest=manifest,
    )
    return context, since


def _first_unfinished_usage(
    con: DuckDBPyConnection, cluster: str, newest: Model | None, config: TrainingConfig
) -> datetime | None:
    """Return the time from which the estimated resource usage of activations must be recomputed, or None for all."""
    final_until = stored_usage_final_until(newest)
    if newest is None or final_until is None:
        return None
    earliest_new = earliest_end_collected_since(con, cluster, newest.created - config.collection_overlap)
    return final_until if earliest_new is None else min(final_until, max(earliest_new, training_data.EARLIEST_TIME))


def _resume_time(header: StateHeader, unlimited: Period, period: Period) -> datetime:
    """Return the time from which incremental training must read activations to continue from a training state."""
    committed_until = from_micros(header.committed_until)
    if has_committed_data(header):
        return committed_until
    # In a busy cluster, the size-limited period can move on before any partition in it is complete. Rows that were
    # fitted but not committed yet must stay in range.
    return max(committed_until, (unlimited if header.full_fit_rows else period).since)


def _describe_incompatibility(
    context: RunContext, since: datetime, header: StateHeader, config: TrainingConfig
) -> str:
    """Describe why incremental training cannot resume from the training state, or return "" if it can."""
    if header.code_version != config.code_version:
        return f"the version changed from {header.code_version} to {config.code_version}"
    for name, value in hyperparameter_fingerprint(config.engine_options()).items():
        if header.hyperparameters.get(name) != value:
            return f"setting {name} changed from {header.hyperparameters.get(name, 'none')} to {value}"
    period = context.period
    if not min(period.since, period.until - config.period) <= since <= period.until:
        return "the training state ends outside the training period"
    return ""


def _describe_late_data(
    con: DuckDBPyConnection, cluster: str, since: datetime, header: StateHeader, newest: Model
) -> str:
    """Describe activations that arrived after their period was trained, if they justify an immediate full fit.

    Returns "" if there are none, or if they can wait for the next scheduled full fit.
    """
    last_read = _last_read(header, newest)
    n_late = late_data_queries.count_late_activations(con, cluster, since, last_read)
    if n_late >= max(_MIN_LATE_ROWS, _MIN_LATE_SHARE * header.rows):
        return f"{n_late:,} activations arrived late for periods that were already committed"
    n_logged = lineage_and_pods.count_late_logs(con, cluster, since, last_read)
    if n_logged >= max(_MIN_LATE_ROWS, _MIN_LATE_SHARE * header.rows):
        return f"the invoker logs of {n_logged:,} activations arrived for periods that were already committed"
    # An empty training state has no linearization points, so an increment could not use the first training rows.
    is_empty = not header.full_fit_rows and not has_committed_data(header)
    if is_empty and (n_placed := late_data_queries.count_placed_activations(con, cluster, last_read)):
        return f"the first {n_placed:,} activations with a known node arrived"
    return describe_late_imports(con, cluster, header, newest)


def _last_read(header: StateHeader, newest: Model) -> datetime:
    """Return when training last read the store. Backfill chunks update the state without saving a model."""
    return max(newest.created, from_micros(header.read_until))
