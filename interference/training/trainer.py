"""The training sequence: fit, validate, save, publish.

A run trains on activations (`function_training`), on latency and usage windows (`window_training`), or on both, and
saves one model. The database is only open for short transactions. Fitting works on a copy of the data, so collectors
and other training runs can use the store in the meantime.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from time import monotonic

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.microseconds import from_micros
from featurestore.snapshot import OUT_OF_TIME, Snapshot
from featurestore.store.engine.database import Store
from featurestore.store.reads import sampling, training_data
from featurestore.store.tables import profile_history, queries
from interference.profiles.interference_profiles import build_interference_profiles
from interference.registry import models
from interference.registry.checkpoints import Checkpoints
from interference.registry.models import WINDOWS_METRIC, Model
from interference.registry.snapshot_builder import publish_snapshot
from interference.training import sampled_traces, window_training
from interference.training.acceptance import EMPTY, HeldBack, check_new_model, check_newest_model
from interference.training.config import TrainingConfig
from interference.training.engines.base import Engine, Progress, SliceSummary, TrainingResult, no_progress
from interference.training.engines.slice_pooling import Declarations, build_model
from interference.training.function_training import add_previous_tables, train_functions
from interference.training.loss_update import update_loss
from interference.training.report import OUT_OF_TIME_MESSAGE, TrainingReport, build_report
from pipeline.records import Period

#: The checkpoint that names the last model whose findings were published.
_ASSESSED = "assessed"


@dataclass(frozen=True, slots=True)
class Trainer:
    """Trains the model of one cluster.

    Attributes:
        store: The store that holds the history, the slices and the models.
        config: Training settings.
        cluster: The cluster to train.
        now: Returns the current time.
        engine: Computes the fits.
        progress: Called with the completed and total work of the fits.
        publish: Publishes the snapshot once the model is saved. By default, it has no findings and no plan.
            It gets the time from which the windows are new, or None if they have been fitted.
        reads_manifests: Whether `publish` reads the cluster's objects, which can change while a fit is postponed.
    """

    store: Store
    config: TrainingConfig
    cluster: str
    now: Callable[[], datetime]
    engine: Engine
    progress: Progress = no_progress
    publish: Callable[[datetime | None], Snapshot] | None = None
    reads_manifests: bool = True

    def train(self, *, full: bool = False, deadline: float | None = None) -> TrainingReport:
        """Train on the cluster's new data, save the model and publish the snapshot.

        No model is saved if nothing changed. While the fit of new activations is postponed, the newest model gets
        their concurrency.

        Args:
            full: Fit all stored data again, even if it has not changed.
            deadline: When the run should be over, on the clock of `time.monotonic`. The fits of activations stop
                early enough to publish, and the next run continues them.

        Raises:
            BadInput: If the store, the directory of the slices or the snapshot cannot be written.
        """
        started = self.now()
        started_s = monotonic()  # With `schedule.as_of`, `now` stands still.
        previous = self.store.read(lambda con: models.get_newest_model(con, self.cluster))
        windows = window_training.train_windows(
            self.store, self.cluster, started, self.config, self.engine, self.progress, previous, full=full
        )
        periods = [Period(*map(from_micros, windows.period))] if windows.metrics else []
        if windows.tables and not self.store.read(lambda con: training_data.has_function_data(con, self.cluster)):
            empty = build_model(SliceSummary(), Declarations(), self.config.engine_options().estimation)
            result = replace(empty, changed=False)
            reason = ""
        else:
            result, reason = train_functions(
                self.store,
                self.cluster,
                started,
                self.config,
                self.engine,
                self.progress,
                previous,
                full=full,
                deadline=deadline,
            )
            periods.append(
                self.store.read(
                    lambda con: training_data.choose_period(con, self.cluster, started, self.config.period)
                )
            )
            if previous and windows.reason and not result.changed:
                result = self.store.read(partial(add_previous_tables, result=result, previous=previous))
        is_postponed = result.tables.keys() == {"concurrency"}
        if "pairs" in result.tables:
            result = window_training.combine_results(result, windows)
        if result.changed:
            imported = self.store.read(lambda con: training_data.read_imported_classes(con, self.cluster))
            samples = self.store.read(lambda con: sampling.read_samples(con, self.cluster, periods[-1]))
            earlier = previous and self.store.read(
                lambda con: models.read_table(con, previous, "interference_profiles")
            )
            result = _add_interference_profiles(result, imported, samples, earlier)
        finished = self.now()
        duration = timedelta(seconds=monotonic() - started_s)

        held_back = self._validate(result)
        model = Model(
            model=f"{started.astimezone(UTC):%Y%m%dT%H%M%S}{started.microsecond // 1000:03d}Z",
            cluster=self.cluster,
            created=started,
            period_start=min(period.since for period in periods),
            period_end=max(period.until for period in periods),
            code_version=self.config.code_version,
            reason=reason or windows.reason,
            active=not held_back.reason,
            metrics=result.metrics,
        )
        current_model = model if result.changed else previous or model
        self._save(result, model, held_back, finished, refreshed=previous if is_postponed else None)
        checkpoints = Checkpoints(self.store, self.cluster)
        is_assessed = is_postponed and checkpoints.load(_ASSESSED, str) == current_model.model
        if not is_assessed and (active := self.store.read(lambda con: models.get_active_model(con, self.cluster))):
            update_loss(self.store, active, self.config.read_claims, self.config.max_activations)
        # While the fit of the windows is postponed, the collections have assessed all that is new.
        has_news = result.changed or (not windows.is_postponed and (self.reads_manifests or not is_assessed))
        if self.publish and has_news:
            snapshot = self.publish(finished if windows.is_postponed else None)
            checkpoints.save(_ASSESSED, current_model.model)
        else:
            snapshot = publish_snapshot(self.store, self.config.snapshot_path, finished)
        return build_report(
            result.metrics,
            current_model,
            held_back,
            snapshot.version,
            duration,
            changed=result.changed,
            is_behind=result.is_behind,
            has_waiting_windows=windows.is_postponed,
        )

    def _validate(self, result: TrainingResult) -> HeldBack:
        if not result.changed:
            return self.store.read(lambda con: check_newest_model(con, self.cluster))
        has_pairs = result.tables["pairs"].num_rows > 0
        return self.store.read(lambda con: check_new_model(con, self.cluster, has_pairs=has_pairs))

    def _save(
        self, result: TrainingResult, model: Model, held_back: HeldBack, finished: datetime, refreshed: Model | None
    ) -> None:
        """Save a run record, with the new model or the new concurrency of the `refreshed` one, in one transaction."""
        job_run = queries.JobRun(
            self.cluster,
            "learn",
            model.created,
            finished,
            int(result.metrics["activations"]) + result.metrics.get(WINDOWS_METRIC, {}).get("rows", 0),
            outcome="partial" if held_back.reason == EMPTY else "ok",
            reason=held_back.reason,
            message=held_back.message,
        )
        if result.is_behind:
            job_run = replace(job_run, outcome="partial", reason=OUT_OF_TIME, message=OUT_OF_TIME_MESSAGE)

        def commit(con: DuckDBPyConnection) -> None:
            if result.changed:
                models.save_model(con, model, {**result.tables, **result.details})
            if refreshed:
                models.update_model(con, replace(refreshed, metrics=result.metrics), result.tables)
            else:
                profile_history.record_profiles(con, self.cluster, self.now())
            queries.record_run(con, job_run)

        self.store.write(commit)


def _add_interference_profiles(
    result: TrainingResult,
    imported: Mapping[str, str],
    samples: Mapping[str, sampling.Sample],
    earlier: pa.Table | None,
) -> TrainingResult:
    tables = result.tables
    profiles, skill = build_interference_profiles(
        tables["pairs"],
        result.details["window_pairs"],
        tables["functions"],
        result.details["fits"],
        imported=imported,
        earlier=earlier,
        may_be_full=result.metrics.get("may_be_full", False),
    )
    details = {**result.details, "interference_profiles": profiles}
    seen = {*tables["functions"]["function"].to_pylist(), *details["workload_profiles"]["workload"].to_pylist()}
    metrics = {**result.metrics, "classifier": skill, "unused_classes": sorted(imported.keys() - seen)}
    metrics["sampling"] = sampled_traces.summarize_samples(samples)
    return replace(result, details=details, metrics=metrics)
