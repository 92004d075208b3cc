"""The ``learn`` job, which trains a cluster's interference model locally or on Spark."""

from collections.abc import Callable
from dataclasses import replace
from datetime import datetime
from functools import partial

from diagnosis.place.stored_claims import read_claims
from featurestore.store.engine.database import Store
from featurestore.store.reads import imported_pods, sampling, training_data
from featurestore.store.tables import queries
from featurestore.store.writes import function_renames
from interference.registry import models, slices
from interference.registry.checkpoints import Checkpoints
from interference.training.config import TrainingConfig
from interference.training.engines.base import Engine, Progress, no_progress
from interference.training.engines.local import LocalEngine
from interference.training.report import TrainingReport
from interference.training.spark.driver import SparkEngine
from interference.training.trainer import Trainer
from jobs.config import Settings
from jobs.history.findings_update import assess_and_publish
from jobs.history.size_limit import limit_slice_rows
from jobs.history.sources import reconcile_action_pods
from jobs.history.unchanged_training import add_pod_notes
from pipeline.errors import PermanentError
from pipeline.version import code_version


def run_training(
    settings: Settings,
    cluster: str,
    *,
    now: Callable[[], datetime],
    full: bool = False,
    store: Store | None = None,
    progress: Progress = no_progress,
    engine: Engine | None = None,
    deadline: float | None = None,
) -> TrainingReport:
    """Train on a cluster's new data, save the model with its plan, and publish the snapshot.

    Args:
        settings: The product's settings.
        cluster: The cluster to train.
        now: Returns the current time.
        full: Fit all stored data again, even if it has not changed.
        store: The store to use. Defaults to the configured one.
        progress: Called with the completed and total work of the fits.
        engine: Computes the fits. By default, ``learn.spark_master`` decides.
        deadline: See `Trainer.train`.

    Raises:
        BadInput: If the store, the directory of the slices or the snapshot cannot be written.
        PermanentError: If Spark fails. The failed run is recorded, and the active model is published again.
    """
    store = store or Store(settings.store.path, settings.store.deadline)
    with store.session() as session:
        _reconcile_since_last_model(settings, session, cluster)
        _prepare_traces(settings, session, cluster)
        config = training_config(settings)
        if step := session.read(lambda con: imported_pods.read_usage_step(con, cluster)):
            config = replace(config, usage_step=step)
        publish = partial(assess_and_publish, settings, session, cluster, now)
        has_api = any(entry.name == cluster and entry.kubernetes for entry in settings.clusters)
        engine = engine or choose_engine(settings.learn.spark_master)
        try:
            trainer = Trainer(session, config, cluster, now, engine, progress, publish, reads_manifests=has_api)
            report = trainer.train(full=full, deadline=deadline)
        except PermanentError as error:
            at = now()
            run = queries.JobRun(cluster, "learn", at, at, outcome="failed", reason=error.reason, message=str(error))
            session.write(lambda con: queries.record_run(con, run))
            publish()  # Servers drop the learned terms of a snapshot that has become stale.
            raise
        return add_pod_notes(session, report)


def _reconcile_since_last_model(settings: Settings, store: Store, cluster: str) -> None:
    """Apply imports, and sources that were collected separately, to the action pods."""
    model = store.read(lambda con: models.get_newest_model(con, cluster))
    since = model.created - settings.schedule.job_limit if model else training_data.EARLIEST_TIME
    for sources in settings.clusters:
        if sources.name == cluster:
            reconcile_action_pods(store, sources, since)


def _prepare_traces(settings: Settings, store: Store, cluster: str) -> None:
    """Store the setting ``traces.complete``, and let the history follow the functions whose names have changed."""
    is_complete = any(each.name == cluster and each.traces and each.traces.complete for each in settings.clusters)
    if is_complete != store.read(partial(sampling.is_declared_complete, cluster=cluster)):
        store.write(partial(sampling.declare_complete, cluster=cluster, is_complete=is_complete))
    if renames := store.read(partial(function_renames.decide_renames, cluster=cluster)):
        if changed := {former: new for former, new in renames.items() if new != former}:
            with slices.write_lock(store):  # This is repeated if a crash prevents the transaction below.
                slices.rename_functions(store, cluster, changed)
            Checkpoints(store, cluster).delete()
        store.write(partial(function_renames.apply_renames, cluster=cluster, renames=renames))


def choose_engine(spark_master: str | None) -> Engine:
    """Return the engine for the URL of a Spark master, or the local engine if there is none."""
    return SparkEngine(spark_master) if spark_master else LocalEngine()


def training_config(settings: Settings) -> TrainingConfig:
    """Extract the settings that training depends on."""
    return TrainingConfig(
        snapshot_path=settings.store.snapshot,
        code_version=code_version(),
        period=settings.learn.period,
        max_activations=limit_slice_rows(settings.store, settings.learn.activations),
        clock_skew=settings.learn.skew,
        usage_step=settings.schedule.step,
        min_overlaps=settings.learn.min_overlaps,
        min_effect=settings.learn.min_effect,
        read_claims=read_claims,
    )
