"""Train on activations: fit the slices of time that changed, and pool all slices into a model.

The fits are saved every few seconds and the pooled result after each slice, so the next run continues an interrupted
one. Memory holds one slice and the pooled result, whatever the length of the history.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from itertools import accumulate
from time import monotonic

from duckdb import DuckDBPyConnection

from featurestore.microseconds import HOUR_US, MICROSECOND, from_micros, to_micros
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.store.engine.database import Store
from featurestore.store.reads import cpu_context, sampling, training_data
from featurestore.store.tables import queries
from featurestore.store.writes.activation_staging import split_resource_usage, write_resource_usage
from interference.functions.diagnostic_tables import FIT_TABLES
from interference.registry import models, slices
from interference.registry.checkpoints import Checkpoints
from interference.registry.models import Model
from interference.registry.slices import Slice, compute_fingerprint
from interference.training import slice_parts
from interference.training.config import TrainingConfig
from interference.training.engines import resumable_fits
from interference.training.engines.base import Engine, Progress, SliceFit, SliceSummary, TrainingResult
from interference.training.engines.local import read_slice
from interference.training.engines.output_tables import empty_tables
from interference.training.engines.slice_fit import measure_concurrency
from interference.training.engines.slice_pooling import (
    Declarations,
    build_model,
    count_statuses,
    keep_description,
    keep_evidence,
    pool_parts,
    pool_slices,
)
from interference.training.slicing import SlicePlan, freeze_slice, plan_slices
from pipeline.records import Period

#: Beyond this number, the oldest slices are merged, which bounds the disk space.
MAX_SLICES = 32
#: Late activations are common in the newest slices, so the fits of their parts are kept.
_SLICES_WITH_PARTS = 3
#: New activations wait at most this long for the fit of their slice.
_MAX_POSTPONEMENT = timedelta(hours=1)
#: The fits get this share of the time that is left until the deadline. The rest is for pooling and publishing.
_FIT_SHARE = 0.6
#: The checkpoint that names the slice whose fit was begun last.
_UNFINISHED = "unfinished"


class _OutOfTime(Exception):
    """Ends the fits of a run."""


def train_functions(
    store: Store,
    cluster: str,
    now: datetime,
    config: TrainingConfig,
    engine: Engine,
    progress: Progress,
    previous: Model | None,
    *,
    full: bool,
    deadline: float | None = None,
) -> tuple[TrainingResult, str]:
    """Bring a cluster's slices up to date and pool them.

    With a `deadline` for the whole run, on the clock of `time.monotonic`, the fits stop early enough to publish.

    Returns:
        The result, and why it differs from the `previous` model. If it does not, the reason is "", and the result has
        no tables, except for a newer ``concurrency`` while the fit is postponed.

    Raises:
        BadInput: If the store or the directory of the slices cannot be written.
    """
    options = config.engine_options()
    checkpoints = Checkpoints(store, cluster)
    if full:
        checkpoints.delete()

    def read_inputs(con: DuckDBPyConnection) -> tuple[Period, Declarations, datetime | None]:
        span = training_data.choose_period(con, cluster, now, config.period)
        return span, read_declarations(con, cluster, span), training_data.newest_activation_start(con, cluster, now)

    period, declarations, newest = store.read(read_inputs)
    is_idle = newest is None or period.until - newest > timedelta(hours=1)
    settings = compute_fingerprint((config.max_activations, options, slices.digest_code()))
    has_same_settings = previous is not None and previous.metrics.get("settings") == settings
    may_postpone = has_same_settings and not full and _is_recent(previous, now, newest)
    stop_at = None if deadline is None else monotonic() + _FIT_SHARE * (deadline - monotonic())

    n_fitted = 0
    damage = list[str]()
    while True:
        unfinished = None if deadline is None else checkpoints.load(_UNFINISHED, Slice)
        plan = plan_slices(
            store, cluster, now, config, full=full and not damage, may_postpone=may_postpone, unfinished=unfinished
        )
        notes = _describe_late_data(store, plan.final, previous) if previous else []
        n_saved = _fit_slices(checkpoints, plan, config.max_activations, engine, progress, stop_at)
        n_fitted += n_saved
        is_behind = n_saved < len(plan.to_fit)
        if is_behind and previous is not None and not (n_fitted and has_same_settings):
            # After a change of the settings or the code, old and new slices must not be pooled.
            return TrainingResult({}, {**previous.metrics, "damage": notes}, changed=False, is_behind=True), ""
        with slices.write_lock(store), single_threaded_blas():
            try:
                if is_behind:
                    stored = store.read(partial(slices.list_slices, cluster=cluster))
                else:
                    slices.delete_slices(store, plan.obsolete)
                    stored = _merge_oldest(store, cluster, plan, config)
                inputs = compute_fingerprint((stored, _describe(declarations), is_idle, config.period, settings))
                is_current = previous is not None and previous.metrics.get("inputs") == inputs
                if not is_current or n_fitted or full:
                    summary = _pool(checkpoints, stored, config)
                    break
            except slices.DamagedSlice as error:
                if str(error) in damage:  # Fitting it again did not help.
                    raise
                damage.append(str(error))
                continue
        assert previous is not None
        result = TrainingResult({}, {**previous.metrics, "damage": notes, "postponed": plan.postponed}, changed=False)
        if is_idle or not plan.postponed or previous.metrics["postponed"] == plan.postponed:
            return result, ""
        return _refresh_concurrency(store, cluster, result, plan), ""

    if is_idle:
        summary = replace(summary, tables={**summary.tables, "concurrency": empty_tables()["concurrency"]})
    with single_threaded_blas():
        result = build_model(summary, declarations, options.estimation)
    if plan.postponed and not n_fitted and not is_idle:
        result = _refresh_concurrency(store, cluster, result, plan)
    if full or previous is None:
        reason = "full fit requested" if full else "first model"
    elif n_fitted:
        reason = f"new data or settings: fitted {n_fitted:,} of {max(n_fitted, len(stored)):,} slices"
    else:
        reason = "the slices, the declarations or the concurrency in the last hour changed"
    metrics = {
        **result.metrics,
        "inputs": inputs,
        "settings": settings,
        "damage": damage + notes,
        "postponed": plan.postponed,
        "fitted_at": previous.metrics["fitted_at"] if previous and plan.postponed else to_micros(now),
        "fitted_until": summary.last_end,
    }
    return replace(result, metrics=metrics, is_behind=is_behind), reason


def _is_recent(model: Model | None, now: datetime, newest: datetime | None) -> bool:
    """Return whether a model's fit is less than `_MAX_POSTPONEMENT` old, both by the clock and by its data."""
    if model is None or newest is None or not model.metrics.get("fitted_until"):
        return False
    age = now - from_micros(model.metrics["fitted_at"])
    unfitted = newest - from_micros(model.metrics["fitted_until"])
    return timedelta(0) <= age < _MAX_POSTPONEMENT and unfitted < _MAX_POSTPONEMENT


def _fit_slices(
    checkpoints: Checkpoints,
    plan: SlicePlan,
    max_rows: int,
    engine: Engine,
    progress: Progress,
    stop_at: float | None,
) -> int:
    """Fit and save the plan's slices until the time `stop_at`, and return how many were finished."""

    def report(done: int, total: int) -> None:
        progress(done, total)
        if stop_at is not None and monotonic() > stop_at and done < total:
            raise _OutOfTime

    def load_part(whole: Slice, part: slice_parts.Part) -> SliceSummary | None:
        return checkpoints.load(slice_parts.name_checkpoint(whole, part), SliceSummary)

    store = checkpoints.store
    cluster = checkpoints.cluster
    parts_of = {
        whole: slice_parts.plan_parts(store, cluster, whole, max_rows, plan.options)
        for whole in plan.to_fit
        if whole.rows > max_rows
    }
    pending: list[Slice] = []
    for whole in plan.to_fit:
        if whole in parts_of:
            pending += [part for part in parts_of[whole] if not load_part(whole, part)]
        else:
            pending.append(whole)
    checkpoints.delete(resumable_fits.PREFIX, keep=[resumable_fits.PREFIX + part.fingerprint for part in pending])
    fits = engine.fit_slices(store, cluster, pending, plan.options, report)

    def fit_part(whole: Slice, part: slice_parts.Part) -> SliceSummary:
        if part not in pending:
            if summary := load_part(whole, part):
                return summary
            raise _OutOfTime  # A concurrent training has deleted it. The next one fits it again.
        summary = _save_usage(store, cluster, part, next(fits))
        summary = replace(summary, counts={**summary.counts, "left_out": max(0, part.rows - max_rows)})
        checkpoints.save(slice_parts.name_checkpoint(whole, part), summary)
        checkpoints.delete(resumable_fits.PREFIX + part.fingerprint)
        return summary

    n_saved = 0
    with suppress(_OutOfTime):
        for whole in plan.to_fit:
            if whole in parts_of:
                summary = pool_parts(map(partial(fit_part, whole), parts_of[whole]), plan.options.estimation)
                slice_parts.delete_outdated_fits(checkpoints, whole, parts_of[whole])
            else:
                checkpoints.save(_UNFINISHED, freeze_slice(whole, plan))
                summary = _save_usage(store, cluster, whole, next(fits))
            with slices.write_lock(store):
                slices.save_slice(store, cluster, whole, summary)
            n_saved += 1
            checkpoints.delete(resumable_fits.PREFIX + whole.fingerprint)
        checkpoints.delete(_UNFINISHED)
        slice_parts.delete_checkpoints(checkpoints, keep=plan.wanted[-_SLICES_WITH_PARTS:])
        next(fits, None)  # The engine reports its last progress, and ends its workers.
    return n_saved


def _refresh_concurrency(store: Store, cluster: str, result: TrainingResult, plan: SlicePlan) -> TrainingResult:
    """Measure the concurrency in the last hour, which the rules need although the fit is postponed."""
    since = plan.newest_bucket - HOUR_US
    until = plan.newest_bucket + training_data.BUCKET_US
    # Attribution needs the hour before, as in a fit.
    data = read_slice(store, cluster, Slice(since, until, since - HOUR_US, until + 2 * training_data.BUCKET_US, 0))
    tables = {**result.tables, "concurrency": measure_concurrency(data, plan.options)}
    return replace(result, tables=tables)


def read_declarations(con: DuckDBPyConnection, cluster: str, period: Period) -> Declarations:
    """Read the inputs of a model that belong to no slice."""
    return Declarations(
        declared=training_data.read_imported_profiles(con, cluster),
        workflows=queries.read_workflows(con, cluster),
        nodes=queries.read_nodes(con, cluster, period.since),
        requests=cpu_context.read_cpu_requests(con, cluster, period),
        loads=cpu_context.read_node_loads(con, cluster, period),
    )


def _describe(declarations: Declarations) -> object:
    """Return the content of the declarations that a model depends on."""
    capacities = declarations.nodes.select(["node_type", "cpu_cores", "memory_bytes", "network_bytes_per_s"])
    return (
        declarations.declared.drop_columns("seen").to_pylist(),
        declarations.workflows["document"].to_pylist(),
        sorted(set(map(repr, capacities.to_pylist()))),
    )


def _describe_late_data(store: Store, final: Sequence[Slice], previous: Model) -> list[str]:
    """Return a note for each final slice that has received activations since the previous model."""
    count = partial(training_data.count_activations, cluster=previous.cluster, collected_after=previous.created)
    return [
        f"{n_late:,} late activations from before {span.until:%Y-%m-%d %H:%M} UTC are not used, because that period"
        " is too old to be fitted again"
        for span in (Period(from_micros(part.since), from_micros(part.until)) for part in final)
        if (n_late := store.read(partial(count, span=span)))
    ]


def _save_usage(store: Store, cluster: str, part: Slice, fit: SliceFit) -> SliceSummary:
    """Store the resource usage of a fit's activations in short transactions, and return its summary."""
    summary, resource_usage = fit
    span = Period(from_micros(part.since), from_micros(part.until))
    sampled = dict.fromkeys(store.read(lambda con: sampling.read_samples(con, cluster, span)), 1.0)
    summary = replace(summary, evidence=replace(summary.evidence, sampled=sampled))
    with store.session(threads=1) as session:  # more threads would mostly wait for each other
        chunks = split_resource_usage(resource_usage)
        session.write_each(partial(write_resource_usage, cluster=cluster, rows=rows) for rows in chunks)
    return summary


def _merge_oldest(store: Store, cluster: str, plan: SlicePlan, config: TrainingConfig) -> list[Slice]:
    """Merge the oldest slices that are too many, or final and before the training period. Return all slices.

    Pooling runs from the oldest slice to the newest, so this does not change the evidence.
    """
    stored = store.read(partial(slices.list_slices, cluster=cluster))
    period_start = stored[-1].until - config.period // MICROSECOND if stored else 0
    is_old = [part in plan.final and (part.merged or part.until <= period_start) for part in stored[:-1]]
    n_final = [*is_old, False].index(False)
    oldest = stored[: max(n_final, len(stored) - MAX_SLICES + 1)]
    if len(oldest) < 2:
        return stored
    summary = SliceSummary()
    for part in oldest:
        summary = _add_slice(store, summary, part, keep_evidence, config)
    # With this fingerprint, the checkpoints of the pooled evidence stay valid.
    merged = replace(oldest[0], until=oldest[-1].until, fingerprint=_chain_fingerprints(oldest)[-1], merged=True)
    slices.save_slice(store, cluster, merged, summary)
    return [merged, *stored[len(oldest) :]]


def _pool(checkpoints: Checkpoints, parts: Sequence[Slice], config: TrainingConfig) -> SliceSummary:
    """Pool slices in time order. Those that are merged or before the training period contribute only evidence."""
    for part in parts:
        if not slices.is_intact(checkpoints.store, part):  # It can be fitted again only while its data is stored.
            slices.load_slice(checkpoints.store, part, SliceSummary)
    in_period = [part for part in parts if part.until > parts[-1].until - config.period // MICROSECOND]
    # A merged slice would match the checkpoint of its parts, whose description would then never expire.
    recent = [part for part in in_period if not part.merged]
    evidence = _resume_pooling(checkpoints, "evidence", parts, keep_evidence, config)
    description = _resume_pooling(checkpoints, "description", recent, keep_description, config)
    return replace(
        evidence,
        counts=description.counts,
        attribution=description.attribution,
        peak_usage=description.peak_usage,
        tables=description.tables,
    )


def _resume_pooling(
    checkpoints: Checkpoints,
    kind: str,
    parts: Sequence[Slice],
    select: Callable[[SliceSummary], SliceSummary],
    config: TrainingConfig,
) -> SliceSummary:
    """Pool the selected content of slices, beginning with the checkpoint that covers the most of them.

    The last two checkpoints are kept, because a slice that has just ended is often fitted once more.
    """
    settings = (config.engine_options(), slices.digest_code())
    names = [f"{kind}-{compute_fingerprint((chain, settings))}" for chain in _chain_fingerprints(parts[:-1])]
    pooled = SliceSummary()
    first = 0
    for index in reversed(range(len(names))):
        if saved := checkpoints.load(names[index], SliceSummary):
            pooled = saved
            first = index + 1
            break
    for index in range(first, len(parts)):
        pooled = _add_slice(checkpoints.store, pooled, parts[index], select, config)
        if 0 < index < len(names):
            checkpoints.save(names[index], pooled)
            checkpoints.delete(kind, keep=names[index - 1 : index + 1])
    return pooled


def _add_slice(
    store: Store,
    pooled: SliceSummary,
    part: Slice,
    select: Callable[[SliceSummary], SliceSummary],
    config: TrainingConfig,
) -> SliceSummary:
    summary = select(slices.load_slice(store, part, SliceSummary))
    return pool_slices(pooled, summary, config.engine_options().estimation)


def _chain_fingerprints(parts: Sequence[Slice]) -> list[str]:
    """Return a fingerprint of the first slice, of the first two, and so on."""
    return list(accumulate((part.fingerprint for part in parts), lambda *both: compute_fingerprint(both)))


def add_previous_tables(con: DuckDBPyConnection, result: TrainingResult, previous: Model) -> TrainingResult:
    """Complete a result that has not changed, so that it can become part of a new model."""
    tables = {**models.read_activation_tables(con, previous, empty_tables()), **result.tables}
    metrics = {**result.metrics, "pairs": count_statuses(tables["pairs"])}
    details = models.read_activation_tables(con, previous, FIT_TABLES)
    return replace(result, tables=tables, metrics=metrics, details=details)
