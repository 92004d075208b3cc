"""Skip the fits and the assessment of a cluster whose imported history has not changed since the last training.

A training leaves a fingerprint in its model's metrics if repeating it could change nothing. The fingerprint covers
the cluster's rows, the settings, the code, and the age of the data. There is none for a cluster that is collected,
because its plan reads the current objects, or while there are alerts or rows from the future, which depend on the
clock.

This module imports the trainer and the diagnosis only if they are needed. They take longer than the rest.
"""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from time import monotonic
from typing import Final

from duckdb import DuckDBPyConnection

from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from featurestore.store.reads.table_digests import digest_tables, select_inputs
from featurestore.store.tables import queries
from featurestore.store.tables.activation_pods import count_cold_starts_and_pods, count_unmatched_pods
from interference.registry import models
from interference.registry.models import Model
from interference.registry.snapshot_builder import publish_snapshot
from interference.training.acceptance import HeldBack
from interference.training.report import TrainingReport, build_report
from jobs.config import Settings
from pipeline.records import Period
from pipeline.version import code_version, digest_packages

_METRIC: Final = "fingerprint"
_IS_OPEN: Final = """
SELECT EXISTS (FROM watermarks WHERE cluster = $cluster)
    OR EXISTS (FROM incident_searches WHERE cluster = $cluster)
    OR EXISTS (FROM alerts WHERE cluster = $cluster)
    OR EXISTS (FROM activations WHERE cluster = $cluster AND greatest("start", "end") >= $now)
    OR EXISTS (FROM region_spans WHERE cluster = $cluster AND ended >= $now)
    OR EXISTS (FROM windows WHERE cluster = $cluster AND "time" + to_seconds(seconds) >= $now)
"""


def train_if_changed(
    settings: Settings,
    store: Store,
    cluster: str,
    now: Callable[[], datetime],
    train: Callable[[], TrainingReport],
    *,
    full: bool = False,
) -> TrainingReport:
    """Call `train`, unless nothing has changed and no `full` fit is requested.

    In any case, the run is recorded and a snapshot with the current time is published.
    """
    started = now()
    started_s = monotonic()
    with store.session() as session:
        model, before = session.read(lambda con: _read_state(con, settings, cluster, started))
        if model and before and not full and model.metrics.get(_METRIC) == _fingerprint(settings, before):
            duration = timedelta(seconds=monotonic() - started_s)
            report = _describe_model(session, model, "", duration, changed=False)
            run = queries.JobRun(cluster, "learn", started, now(), report.activations + report.windows)
            session.write(lambda con: queries.record_run(con, run))
            return replace(report, snapshot=publish_snapshot(session, settings.store.snapshot, now()).version)
    report = train()
    if before:
        _save_fingerprint(settings, store, report, before, started)
    return report


def add_pod_notes(store: Store, report: TrainingReport) -> TrainingReport:
    """Add the warnings about pods that the logs or the cold starts show, but the placements lack."""
    cluster = report.cluster
    period = Period(report.period_start, report.period_end)
    report = report.with_unmatched_logs(store.read(lambda con: count_unmatched_pods(con, cluster, period)))
    if report.attribution.get("ambiguous"):
        report = report.with_missing_pods(*store.read(lambda con: count_cold_starts_and_pods(con, cluster, period)))
    return report


def _read_state(
    con: DuckDBPyConnection, settings: Settings, cluster: str, now: datetime
) -> tuple[Model | None, dict[str, object]]:
    """Return the newest model and all that a training reads, which is empty if its result may change by itself."""
    connections = [(each.kubernetes, each.prometheus) for each in settings.clusters if each.name == cluster]
    if any(map(any, connections)) or con.execute(_IS_OPEN, {"cluster": cluster, "now": now}).fetchall()[0][0]:
        return None, {}
    # A model forgets the concurrency after an hour without activations. Old data is trained as of its own end.
    newest = training_data.newest_activation_start(con, cluster, now)
    until = training_data.choose_period(con, cluster, now, settings.learn.period).until
    idle_hours = newest and (until - newest) // timedelta(hours=1)
    return models.get_newest_model(con, cluster), {**digest_tables(con, cluster), "idle hours": idle_hours}


def _fingerprint(settings: Settings, state: Mapping[str, object]) -> str:
    inputs = (state, settings.model_dump_json(), code_version(), digest_packages())
    return hashlib.blake2b(repr(inputs).encode(), digest_size=16).hexdigest()


def _describe_model(
    store: Store, model: Model, snapshot: str, duration: timedelta, *, changed: bool
) -> TrainingReport:
    """Return the report of a training that ended with this active model, and left nothing for later."""
    metrics = {**model.metrics, "damage": [], "postponed": 0}
    return add_pod_notes(store, build_report(metrics, model, HeldBack(), snapshot, duration, changed=changed))


def _save_fingerprint(
    settings: Settings, store: Store, report: TrainingReport, before: Mapping[str, object], started: datetime
) -> None:
    """Save the fingerprint if the training was complete, and no other process has changed its input meanwhile."""
    from jobs.history.findings_update import is_assessed

    model, after = store.read(lambda con: _read_state(con, settings, report.cluster, started))
    if model is None or select_inputs(after) != select_inputs(before) or not is_assessed(store, report.cluster):
        return
    duration = timedelta(seconds=report.seconds)
    if model.active and _describe_model(store, model, report.snapshot, duration, changed=report.changed) == report:
        marked = replace(model, metrics={**model.metrics, _METRIC: _fingerprint(settings, after)})
        store.write(lambda con: models.update_model(con, marked, {}))
