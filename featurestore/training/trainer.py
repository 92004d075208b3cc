"""The training sequence: plan, load, fit, validate, save, publish.

A run trains on activations, on latency and usage windows (`window_training`), or on both, and saves one model.

The database is only open for short transactions. Fitting works on a copy of the data, so collectors and other
training runs can use the store in the meantime. If another run saves a state first, this run starts again.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.registry import models, training_states
from featurestore.registry.models import Model
from featurestore.registry.snapshot_builder import publish_snapshot
from featurestore.registry.training_states import Manifest, StateConflict, StateDamaged
from featurestore.schemas import DETAIL_TABLES
from featurestore.store import queries, training_data
from featurestore.store.activation_staging import split_resource_usage, write_resource_usage
from featurestore.store.database import Store
from featurestore.training import window_training
from featurestore.training.acceptance import EMPTY, HeldBack, check_new_model, check_newest_model
from featurestore.training.backfill_chunks import compact_state, next_chunk
from featurestore.training.config import MICROSECOND, TrainingConfig, from_micros, to_micros
from featurestore.training.engines.base import (
    Engine,
    FitRequest,
    PeriodSpec,
    Progress,
    TrainingData,
    TrainingOptions,
    TrainingResult,
    no_progress,
)
from featurestore.training.engines.incremental import FullFitRequired, commit_chunk, fit_increment
from featurestore.training.engines.result_assembly import Coverage, build_empty_result
from featurestore.training.malloc_tuning import release_memory
from featurestore.training.model_plots import save_plots
from featurestore.training.plan import (
    USAGE_FINAL_METRIC,
    Chunk,
    FullFitPlan,
    IncrementalPlan,
    Plan,
    RunContext,
    has_committed_data,
    is_collected,
    plan_full_fit,
    plan_training,
    stored_usage_final_until,
)
from featurestore.training.report import TrainingReport, build_report
from featurestore.training.window_training import WINDOWS_METRIC, WindowResult
from pipeline.records import Period


@dataclass(frozen=True, slots=True)
class Trainer:
    """Trains the model of one cluster.

    Attributes:
        store: The store that holds the history, the models and the training state.
        config: Training settings.
        cluster: The cluster to train.
        now: Returns the current time.
        engine: Computes full fits and the fits on windows. Increments are small and always run in this process.
        progress: Called with the completed and total work of a full fit.
    """

    store: Store
    config: TrainingConfig
    cluster: str
    now: Callable[[], datetime]
    engine: Engine
    progress: Progress = no_progress

    def train(self, *, full: bool = False) -> TrainingReport:
        """Train on the cluster's new data, save the model and publish the snapshot.

        No model is saved if nothing changed.

        Args:
            full: Refit from scratch even if an incremental update would do. Training on Spark always does.

        Raises:
            BadInput: If the store, the training state directory or the snapshot cannot be written.
        """
        if self._reads_export:
            return self._run(full=True)
        while True:
            try:
                n_chunks = self._backfill()
                report = self._run(full=full)
            except StateConflict:
                continue  # the other run succeeded, so concurrent runs cannot block each other forever
            return report.after_backfill(n_chunks) if n_chunks else report

    @property
    def _reads_export(self) -> bool:
        return self.engine.export is not None

    def _backfill(self) -> int:
        """Train a long history in chunks, oldest first, until the rest fits into one run. Return the chunk count."""
        n_chunks, stalled_at = 0, None
        while chunk := self.store.read(
            partial(next_chunk, cluster=self.cluster, now=self.now(), config=self.config, stalled_at=stalled_at)
        ):
            committed_before = self._committed_until()
            self._run(chunk=chunk)
            release_memory(collect_cycles=True)
            compact_state(self.store, self.cluster, self.config)
            # Chunks are sized by stored rows but partitions by training rows, so a chunk may commit nothing.
            stalled_at = chunk.commit_until if self._committed_until() <= committed_before else None
            n_chunks += 1
        return n_chunks

    def _committed_until(self) -> int:
        manifest = self.store.read(lambda con: training_states.read_manifest(con, self.cluster))
        return 0 if manifest is None else manifest.header.committed_until

    def _run(self, *, full: bool = False, chunk: Chunk | None = None) -> TrainingReport:
        """Plan, fit, validate, save and publish one model, and return the report."""
        started = self.now()
        name = _model_name(started if chunk is None else chunk.until)
        plan = self.store.read(lambda con: self._plan(con, started, full, chunk))
        windows = self._update_windows(plan.context.newest_model, started, full=full, may_fit=chunk is None)
        if windows.tables and not self._has_function_data(plan.context):
            result = replace(build_empty_result(), period=windows.period)
        else:
            plan, result = self._fit(plan, name, started)
        reason = _describe_fit(plan, result) if result.changed else windows.reason
        result = window_training.combine_results(result, windows)
        finished = self.now()

        self._save_resource_usage(result.resource_usage)
        held_back = self._validate(result)
        model = self._describe_model(name, started, reason, plan, result, held_back)
        self._save(plan, result, model, held_back, finished)
        if result.changed and chunk is None:
            save_plots(self.store, model)
        snapshot = publish_snapshot(self.store, self.config.snapshot_path, finished)

        current_model = model if result.changed else plan.context.newest_model or model
        return build_report(plan, result, current_model, held_back, snapshot.version, finished - started)

    def _plan(self, con: DuckDBPyConnection, now: datetime, full: bool, chunk: Chunk | None) -> Plan:
        plan = plan_training(con, self.cluster, now, self.config, full=full, chunk=chunk)
        if not self._reads_export:
            return plan
        # Such a fit measures no resource usage, so the next local run must resume where the last one stopped.
        context = plan.context
        final_until = stored_usage_final_until(context.newest_model) or context.usage_final_until
        reason = f"full fit requested from the export {self.engine.export}"
        return plan_full_fit(
            con, replace(context, usage_final_until=final_until), self.config, reason, carry_over=False
        )

    def _update_windows(self, previous: Model | None, now: datetime, *, full: bool, may_fit: bool) -> WindowResult:
        """Fit the cluster's latency and usage windows if they have changed enough, or else keep the last result."""
        if may_fit:
            plan = self.store.read(
                lambda con: window_training.plan_windows(con, self.cluster, now, self.config, previous, full=full)
            )
            if plan is None:
                had_windows = previous is not None and previous.metrics.get(WINDOWS_METRIC)
                return WindowResult({}, {}, "the windows have expired" if had_windows else "")
            if plan.reason:
                return window_training.fit_windows(self.store, self.cluster, plan, self.engine, self.progress)
        return self.store.read(lambda con: window_training.read_previous_result(con, previous))

    def _has_function_data(self, context: RunContext) -> bool:
        if context.manifest is not None and has_committed_data(context.manifest.header):
            return True
        return self.store.read(lambda con: training_data.has_function_data(con, self.cluster))

    def _fit(self, plan: Plan, name: str, now: datetime) -> tuple[Plan, TrainingResult]:
        """Fit the model as planned, and refit from scratch if an incremental update turns out to be impossible.

        Returns the plan that was finally used, and its result.
        """
        options = self._engine_options(plan.context, name)
        while True:
            try:
                if isinstance(plan, IncrementalPlan):
                    return plan, self._fit_increment(plan, options)
                return plan, self._fit_full(plan, options, now)
            except FullFitRequired as error:
                plan = self._replan(plan, str(error), carry_over=True)
            except StateDamaged as error:
                reason = f"{error}; data from before the training period is lost"
                plan = replace(self._replan(plan, reason, carry_over=False), unexpected_cause=reason)

    def _replan(self, plan: Plan, reason: str, *, carry_over: bool) -> FullFitPlan:
        return self.store.read(
            lambda con: plan_full_fit(con, plan.context, self.config, reason, carry_over=carry_over)
        )

    def _fit_increment(self, plan: IncrementalPlan, options: TrainingOptions) -> TrainingResult:
        training_state = training_states.load_state(self.store, self.cluster, plan.base)
        update = commit_chunk if plan.commit_only else fit_increment
        return update(self._load_data(plan), options, training_state, plan.previous_model)

    def _fit_full(self, plan: FullFitPlan, options: TrainingOptions, now: datetime) -> TrainingResult:
        previous = None
        if plan.previous is not None:
            previous = training_states.load_state(self.store, self.cluster, plan.previous, with_history=True)
        writes: list[Future[None]] = []
        with ThreadPoolExecutor(1) as writer:
            request = FitRequest(
                options=options,
                previous=previous,
                load_data=partial(self._load_data, plan),
                describe_period=partial(self._describe_period, plan.context, now),
                progress=self.progress,
                save_resource_usage=lambda rows: writes.append(writer.submit(self._save_resource_usage, rows)),
            )
            result = self.engine.fit(request)
        for write in writes:
            write.result()  # raises the writer's error, if any
        return result

    def _engine_options(self, context: RunContext, name: str) -> TrainingOptions:
        usage_since = None if context.usage_since is None else to_micros(context.usage_since)
        return replace(self.config.engine_options(), model=name, usage_since_us=usage_since)

    def _load_data(self, plan: Plan) -> TrainingData:
        until = plan.context.period.until
        tables = training_data.read_period(self.store, self.cluster, Period(plan.read_from, until))
        release_memory(collect_cycles=isinstance(plan, FullFitPlan))
        return TrainingData(
            **tables,
            since=to_micros(plan.since),
            until=to_micros(until),
            complete_until=to_micros(plan.context.complete_until),
        )

    def _describe_period(self, context: RunContext, now: datetime) -> PeriodSpec:
        def count_stored(since: int, until: int) -> int:
            interval = Period(from_micros(since), from_micros(max(since, until)))
            _, counts = self.store.read(lambda con: training_data.count_by_hour(con, self.cluster, "start", interval))
            return int(counts.sum())

        return PeriodSpec(
            cluster=self.cluster,
            length=self.config.period // MICROSECOND,
            now=to_micros(now),
            lag=(context.period.until - context.complete_until) // MICROSECOND,
            min_start=to_micros(training_data.EARLIEST_TIME),
            collected=self.store.read(lambda con: is_collected(con, self.cluster)),
            count_stored=count_stored,
        )

    def _save_resource_usage(self, rows: pa.Table) -> None:
        """Store the estimated resource usage of each activation, in short transactions.

        This is idempotent, so it need not be atomic with saving the model.
        """
        if rows.num_rows:
            *parts, last = split_resource_usage(rows)
            with self.store.session(threads=1) as store:  # more threads would mostly wait for each other
                store.write_each(partial(write_resource_usage, cluster=self.cluster, rows=part) for part in parts)
                store.write(partial(write_resource_usage, cluster=self.cluster, rows=last))

    def _validate(self, result: TrainingResult) -> HeldBack:
        if not result.changed:
            return self.store.read(lambda con: check_newest_model(con, self.cluster))
        has_pairs = result.tables["pairs"].num_rows > 0
        return self.store.read(lambda con: check_new_model(con, self.cluster, has_pairs=has_pairs))

    def _describe_model(
        self, name: str, started: datetime, reason: str, plan: Plan, result: TrainingResult, held_back: HeldBack
    ) -> Model:
        period = _trained_period(plan, result)
        if windows := result.metrics[WINDOWS_METRIC]:  # imported windows may cover another period than activations
            since, until = from_micros(windows["since"]), from_micros(windows["until"])
            period = Period(min(since, period.since), max(until, period.until))
        return Model(
            model=name,
            cluster=self.cluster,
            created=started,
            period_start=period.since,
            period_end=period.until,
            code_version=self.config.code_version,
            reason=reason,
            active=not held_back.reason,
            metrics={**result.metrics, USAGE_FINAL_METRIC: to_micros(plan.context.usage_final_until)},
        )

    def _save(
        self, plan: Plan, result: TrainingResult, model: Model, held_back: HeldBack, finished: datetime
    ) -> None:
        """Write the training state files, then save their list, the model and a run record in one transaction."""
        job_run = queries.JobRun(
            self.cluster,
            "learn",
            model.created,
            finished,
            int(result.metrics["activations"]) + result.metrics[WINDOWS_METRIC].get("rows", 0),
            outcome="partial" if held_back.reason == EMPTY else "ok",
            reason=held_back.reason,
            message=held_back.message,
        )

        def commit(con: DuckDBPyConnection) -> None:
            # A fit from an export does not build on the stored state, so it cannot conflict with another run.
            if not self._reads_export:
                training_states.check_unchanged(con, self.cluster, plan.context.manifest)
            if result.changed:
                models.save_model(con, model, {**result.tables, **result.details})
                inherited = [table for table in DETAIL_TABLES if table not in result.details]
                models.copy_from_previous(con, self.cluster, model.model, inherited)
            if manifest is not None:
                training_states.commit_manifest(con, self.cluster, manifest)
            queries.record_run(con, job_run)

        with nullcontext() if result.training_state is None else training_states.write_lock(self.store):
            manifest = self._write_state(plan, result, read_at=model.created)
            self.store.write(commit)

    def _write_state(self, plan: Plan, result: TrainingResult, read_at: datetime) -> Manifest | None:
        if result.training_state is None:
            return None
        training_state = replace(
            result.training_state, header=replace(result.training_state.header, read_until=to_micros(read_at))
        )
        if isinstance(plan, IncrementalPlan):
            return training_states.write_increment(self.store, training_state, plan.base)
        return training_states.write_state(self.store, training_state)


def _model_name(at: datetime) -> str:
    return f"{at.astimezone(UTC):%Y%m%dT%H%M%S}{at.microsecond // 1000:03d}Z"


def _trained_period(plan: Plan, result: TrainingResult) -> Period:
    if result.period is None:
        return plan.context.period
    since, until = result.period
    return Period(from_micros(since), from_micros(until))


def _describe_fit(plan: Plan, result: TrainingResult) -> str:
    if isinstance(plan, FullFitPlan):
        return plan.reason
    n_new = Coverage.from_metrics(result.metrics).rows - plan.previous_model.coverage.rows
    if n_new > 0:
        return f"newer history: {n_new:,} more activations"
    if result.training_state is not None:
        return "newer history: completed periods were committed"
    return "newer history: concurrency in the last hour changed"
