"""Train on activations: fit the slices of time that changed, and pool all slices into a model.

Each slice is saved as soon as it is fitted, so an interrupted run loses at most one. Memory holds one slice and the
pooled result, whatever the length of the history.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial

from duckdb import DuckDBPyConnection

from featurestore.functions.diagnostic_tables import FIT_TABLES
from featurestore.microseconds import MICROSECOND, from_micros
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.registry import models, slices
from featurestore.registry.models import Model
from featurestore.registry.slices import Slice, compute_fingerprint
from featurestore.store import queries, training_data
from featurestore.store.activation_staging import split_resource_usage, write_resource_usage
from featurestore.store.database import Store
from featurestore.training.config import TrainingConfig
from featurestore.training.engines.base import Engine, Progress, SliceFit, SliceSummary, TrainingResult
from featurestore.training.engines.output_tables import empty_tables
from featurestore.training.engines.slice_pooling import (
    Declarations,
    build_model,
    count_statuses,
    keep_evidence,
    pool_slices,
)
from featurestore.training.slicing import SlicePlan, plan_slices
from pipeline.records import Period

#: Beyond this number, the oldest slices are merged, which bounds the disk space and the time for pooling.
MAX_SLICES = 32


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
) -> tuple[TrainingResult, str]:
    """Bring a cluster's slices up to date and pool them.

    Returns:
        The result, and why it differs from the `previous` model, or "" if it does not.

    Raises:
        BadInput: If the store or the directory of the slices cannot be written.
    """
    options = config.engine_options()
    n_fitted = 0
    damage = list[str]()
    period = store.read(lambda con: training_data.choose_period(con, cluster, now, config.period))
    declarations = store.read(partial(read_declarations, cluster=cluster, period=period))
    newest = store.read(lambda con: training_data.newest_activation_start(con, cluster, now))
    is_idle = newest is None or period.until - newest > timedelta(hours=1)
    while True:
        plan = plan_slices(store, cluster, now, config, full=full and not damage)
        late = _describe_late_data(store, plan.final, previous) if previous else []
        fits = engine.fit_slices(store, cluster, plan.to_fit, plan.options, progress)
        for part in plan.to_fit:
            _save_fit(store, cluster, part, next(fits))
        del fits  # This ends the worker processes.
        n_fitted += len(plan.to_fit)
        with slices.write_lock(store), single_threaded_blas():
            slices.delete_slices(store, plan.obsolete)
            try:
                stored = _merge_oldest(store, cluster, plan, config)
                inputs = compute_fingerprint(
                    (stored, _describe(declarations), is_idle, config.period, options, slices.digest_code())
                )
                is_current = previous is not None and previous.metrics.get("inputs") == inputs
                if previous is not None and is_current and not n_fitted and not full:
                    return store.read(partial(_read_previous_result, model=previous, notes=late)), ""
                summary = _pool(store, stored, config)
                break
            except slices.DamagedSlice as error:
                if str(error) in damage:  # Fitting it again did not help.
                    raise
                damage.append(str(error))

    if is_idle:
        summary = replace(summary, tables={**summary.tables, "concurrency": empty_tables()["concurrency"]})
    with single_threaded_blas():
        result = build_model(summary, declarations, options.estimation)
    if full or previous is None:
        reason = "full fit requested" if full else "first model"
    elif n_fitted:
        reason = f"new data or settings: fitted {n_fitted:,} of {max(n_fitted, len(stored)):,} slices"
    else:
        reason = "the slices, the declarations or the concurrency in the last hour changed"
    return replace(result, metrics={**result.metrics, "inputs": inputs, "damage": damage + late}), reason


def read_declarations(con: DuckDBPyConnection, cluster: str, period: Period) -> Declarations:
    """Read the inputs of a model that belong to no slice."""
    return Declarations(
        declared=queries.read_declared_profiles(con, cluster),
        workflows=queries.read_workflows(con, cluster),
        nodes=queries.read_nodes(con, cluster, period.since),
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


def _save_fit(store: Store, cluster: str, part: Slice, fit: SliceFit) -> None:
    """Store the resource usage of a slice's activations in short transactions, and then the slice."""
    summary, resource_usage = fit
    with store.session(threads=1) as session:  # more threads would mostly wait for each other
        parts = split_resource_usage(resource_usage)
        session.write_each(partial(write_resource_usage, cluster=cluster, rows=rows) for rows in parts)
    with slices.write_lock(store):
        slices.save_slice(store, cluster, part, summary)


def _merge_oldest(store: Store, cluster: str, plan: SlicePlan, config: TrainingConfig) -> list[Slice]:
    """Merge the oldest slices that are final or too many, except the newest, and return the stored slices.

    Pooling runs from the oldest slice to the newest, so this does not change the evidence.
    """
    stored = store.read(partial(slices.list_slices, cluster=cluster))
    n_final = next((index for index, part in enumerate(stored) if part not in plan.final), len(stored) - 1)
    oldest = stored[: max(n_final, len(stored) - MAX_SLICES + 1)]
    if len(oldest) < 2:
        return stored
    summary = keep_evidence(_pool(store, oldest, config))
    merged = replace(oldest[0], until=oldest[-1].until, fingerprint=compute_fingerprint(oldest), merged=True)
    slices.save_slice(store, cluster, merged, summary)
    return [merged, *stored[len(oldest) :]]


def _pool(store: Store, parts: Sequence[Slice], config: TrainingConfig) -> SliceSummary:
    """Pool slices in time order. Those before the training period contribute only their evidence."""
    pooled = SliceSummary()
    for part in parts:
        summary = slices.load_slice(store, part, SliceSummary)
        is_recent = part.until > parts[-1].until - config.period // MICROSECOND
        summary = summary if is_recent else keep_evidence(summary)
        pooled = pool_slices(pooled, summary, config.engine_options().estimation)
        del summary  # It would stay in memory while the next one is loaded.
    return pooled


def _read_previous_result(con: DuckDBPyConnection, model: Model, notes: list[str]) -> TrainingResult:
    tables = models.read_activation_tables(con, model, empty_tables())
    metrics = {**model.metrics, "pairs": count_statuses(tables["pairs"]), "damage": notes}
    return TrainingResult(
        tables, metrics, changed=False, details=models.read_activation_tables(con, model, FIT_TABLES)
    )
