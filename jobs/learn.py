"""``colocate learn --engine spark``: a full fit on a Spark cluster out of exported tables, saved like any other."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

from featurestore.engines.spark import driver
from featurestore.engines.spark.session import open_session
from featurestore.engines.spark.window import ExportWindow
from featurestore.registry import checkpoints
from featurestore.registry.checkpoints import CheckpointConflict
from featurestore.store import queries, windows
from featurestore.store.database import Store
from featurestore.training import beside, trainer
from featurestore.training import plan as training_plan
from featurestore.training.plan import from_micros, to_micros
from featurestore.training.saving import code_version
from featurestore.training.trainer import TrainingReport
from jobs.config import Settings
from pipeline.records import Window


def run_spark_training(
    settings: Settings,
    cluster: str,
    *,
    master: str,
    tables: str,
    now: Callable[[], datetime],
    store: Store | None = None,
    progress: Callable[[int, int], None] = lambda done, of: None,
) -> TrainingReport:
    """Learn *cluster* at the Spark *master* from the export *tables*, a path or URL, save the model and publish.

    A state begins anew with it, from which increments on this machine go on. What single activations used is left to
    those. Raises `BadInput` where pyspark or Java is not installed or *tables* hold nothing of the cluster,
    `Permanent` where Spark fails.
    """
    held = store or Store(settings.store.path, settings.store.deadline)
    with open_session(master) as spark:
        return train_in_session(spark, settings, cluster, tables=tables, now=now, store=held, progress=progress)


def train_in_session(
    spark: Any,
    settings: Settings,
    cluster: str,
    *,
    tables: str,
    now: Callable[[], datetime],
    store: Store,
    progress: Callable[[int, int], None] = lambda done, of: None,
) -> TrainingReport:
    """Do what `run` does in a session that is open.

    The fit rests on no state: it takes the place of one that a service has learned meanwhile, too.
    """
    started = now()
    plan = store.read(
        lambda con: training_plan.plan_training(con, cluster, started, settings, code_version(), full=True)
    )
    plan = replace(plan, state=None)  # another one is begun
    name = f"{started.astimezone(UTC):%Y%m%dT%H%M%S}{started.microsecond // 1000:03d}Z"

    def stored(since: int, until: int) -> int:
        span = Window(from_micros(since), from_micros(max(since, until)))
        return int(store.read(lambda con: windows.count_by_hour(con, cluster, "start", span))[1].sum())

    asked = ExportWindow(
        tables,
        cluster,
        window=round(settings.learn.window.total_seconds() * 1e6),
        until=to_micros(started),
        lag=to_micros(plan.span.until) - to_micros(plan.settled),
        min_start=to_micros(windows.EARLIEST_TIME),
        collected=store.read(lambda con: queries.oldest_watermark(con, cluster, "activations")) is not None,
        count_stored=stored,
    )

    def told(step: str) -> None:
        progress(driver.STEPS.index(step) + 1, len(driver.STEPS))

    unchanged = partial(checkpoints.unchanged, cluster=cluster, serial=plan.serial)
    claim = None
    with beside.Bodies(store, cluster, name, plan.state, unchanged) as ahead:
        learned, inputs = driver.fit_on_spark(
            spark, asked, trainer.run_options(settings, name, plan), told, ahead.begin
        )
        with suppress(CheckpointConflict):
            claim = ahead.claim()
    metrics = {} if plan.newest is None else plan.newest.metrics
    made = replace(
        plan,
        reason=f"asked for on Spark, from {tables}",
        span=Window(from_micros(inputs.since), from_micros(inputs.until)),
        use_settled=from_micros(metrics[training_plan.USE_SETTLED])
        if training_plan.USE_SETTLED in metrics
        else plan.use_settled,
    )
    with suppress(CheckpointConflict):
        return trainer.conclude(store, settings, cluster, made, learned, name, (started, now()), claim)

    def in_its_place() -> TrainingReport:
        head = store.read(lambda con: checkpoints.read_header(con, cluster))
        newer = replace(made, serial=0 if head is None else head.serial)
        return trainer.conclude(store, settings, cluster, newer, learned, name, (started, now()))

    return trainer.until_saved(in_its_place)
