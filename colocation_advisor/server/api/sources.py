"""The ``GET /v1/sources`` route, which reports the health of the data sources and the age of the snapshot."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import msgspec
from litestar import Router, get

from colocation_advisor.report.source_advice import suggest_fix
from featurestore.snapshot import NEVER, OUT_OF_TIME, Snapshot
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from jobs.config import Settings
from jobs.runtime.litestar_setup import HttpRequest, read_query
from jobs.runtime.status_files import SourceHealth, health_from_table, latest_health, merge_health, read_shared_status
from pipeline.errors import ColocationError

#: Data is stale once its next collection or training run is overdue by this much.
MAX_DATA_DELAY: Final = timedelta(hours=1)
#: The system from which each source is collected.
SYSTEMS: Final = {
    **dict.fromkeys(
        ("nodes", "workflows", "placements", "workloads", "disks", "regions", "invoker-logs"), "Kubernetes"
    ),
    "usage": "Prometheus",
    "windows": "Prometheus",
    "calls": "Prometheus",
    "activations": "OpenWhisk",
    "traces": "OpenTelemetry",
}
#: The sources that have data wherever they are configured. By contrast, a cluster may have no drives.
_NEVER_EMPTY: Final = ("nodes", "placements", "usage", "windows", "activations", "traces")
_STORE_TIMEOUT: Final = timedelta(seconds=1)


class Source(msgspec.Struct, frozen=True):
    """Health of one data source.

    `staleness_s` is the age of its newest data in seconds, or null without data. `stale` says that newer data is
    overdue, whatever the outcome of the last collection. After a failure, `message` says what failed, and `fix` what
    to do. A replica has no message.
    """

    source: str
    outcome: str
    reason: str
    last_success: datetime | None
    last_attempt: datetime | None
    watermark: datetime | None
    staleness_s: float | None
    stale: bool
    refused: int
    rows_total: int
    errors_total: int
    cluster: str
    message: str = ""
    fix: str = ""


class Sources(msgspec.Struct, frozen=True):
    """The current snapshot and the health of all sources.

    `created` and `age_s` are null if the snapshot is unreadable. `models` maps each cluster to its active model.
    `training_behind_s` has the clusters whose last training ran out of time, with the age in seconds of the newest
    data in their model, or null without a model.
    """

    snapshot: str
    created: datetime | None
    age_s: float | None
    stale: bool
    stale_after_s: float
    clusters: tuple[str, ...]
    models: dict[str, str]
    total: int
    items: list[Source]
    training_behind_s: dict[str, float | None] = msgspec.field(default_factory=dict)


def create_router(get_sources: Callable[[], Sources]) -> Router:
    """Create the route."""

    @get(
        "/v1/sources",
        operation_id="sources",
        summary="Get the health of each data source and the age of the snapshot",
        sync_to_thread=True,
    )
    def list_sources(request: HttpRequest) -> Sources:
        read_query(request)  # Rejects all parameters.
        return get_sources()

    return Router("/", route_handlers=[list_sources])


def read_sources(get_snapshot: Callable[[], Snapshot], settings: Settings, directory: Path | None) -> Sources:
    """Report the present health. The store and the supervisor's shared `directory` are fresher than the snapshot."""
    snapshot = get_snapshot()
    status = read_shared_status(directory)
    health = latest_health(snapshot, status)
    store = Store(settings.store.path, _STORE_TIMEOUT)
    if store.path.exists():  # A replica has none.
        with suppress(ColocationError):
            health = merge_health(health, health_from_table(store.read(queries.read_source_health)))
    training = status.jobs.get("learn") if status else None
    was_killed = training is not None and training.last_seconds >= settings.schedule.job_limit.total_seconds()
    intervals = {name: value for name, value in settings.schedule if isinstance(value, timedelta)}
    now = datetime.now(UTC)
    report = build_sources_report(snapshot, health, settings.advice.stale_after, now, intervals)
    late = {entry.cluster for entry in health if was_killed or entry.reason == OUT_OF_TIME}
    behind = {cluster: _measure_model_age(snapshot, cluster, now) for cluster in sorted(late)}
    return msgspec.structs.replace(report, training_behind_s=behind)


def _measure_model_age(snapshot: Snapshot, cluster: str, now: datetime) -> float | None:
    if fitted_until := snapshot.learning.get(cluster, {}).get("activations", {}).get("fitted_until"):
        return max(0.0, now.timestamp() - fitted_until)
    has_windows = cluster in snapshot.models and len(snapshot["workload_assessments"]) > 0
    return max(0.0, (now - snapshot.created).total_seconds()) if has_windows else None


def build_sources_report(
    snapshot: Snapshot,
    health: Iterable[SourceHealth],
    stale_after: timedelta,
    now: datetime,
    intervals: Mapping[str, timedelta],
) -> Sources:
    """Describe the snapshot and the health of each source at the time `now`.

    A source is stale if its data is older than its collection interval in `intervals` plus `MAX_DATA_DELAY`.
    """
    items = [
        Source(
            source=entry.source,
            outcome=entry.outcome,
            reason=entry.reason,
            last_success=_to_datetime(entry.last_success),
            last_attempt=_to_datetime(entry.last_attempt),
            watermark=_to_datetime(entry.watermark),
            staleness_s=(age_s := _staleness(entry, now)),
            stale=(age_s or 0.0) > (intervals.get(entry.source, timedelta(0)) + MAX_DATA_DELAY).total_seconds(),
            refused=entry.refused,
            rows_total=entry.rows_total,
            errors_total=entry.errors_total,
            cluster=entry.cluster,
            message="" if entry.outcome == "ok" else entry.message,
            fix=_suggest_fix(entry),
        )
        for entry in map(mark_empty, health)
    ]
    age = max(timedelta(0), now - snapshot.created)
    is_readable = snapshot.created != NEVER
    return Sources(
        snapshot=snapshot.version,
        created=snapshot.created.astimezone(UTC) if is_readable else None,
        age_s=age.total_seconds() if is_readable else None,
        stale=age > stale_after,
        stale_after_s=stale_after.total_seconds(),
        clusters=snapshot.clusters,
        models=dict(snapshot.models),
        total=len(items),
        items=items,
    )


def mark_empty(entry: SourceHealth) -> SourceHealth:
    """Make a source partial if it answers, but has never delivered the rows that it must have."""
    if entry.outcome != "ok" or entry.rows_total or entry.source not in _NEVER_EMPTY:
        return entry
    message = "the source answers, but has delivered no rows"
    return msgspec.structs.replace(entry, outcome="partial", reason="empty", message=message)


def _suggest_fix(entry: SourceHealth) -> str:
    if entry.outcome in ("ok", ""):
        return ""
    if entry.source == "learn":
        return "run colocate learn"
    return suggest_fix(entry.reason, SYSTEMS.get(entry.source, "").lower())


def _staleness(entry: SourceHealth, now: datetime) -> float | None:
    """Return the age in seconds of a data source's newest data, or else of its last successful collection."""
    updated_at = entry.watermark if entry.watermark is not None else entry.last_success
    return None if updated_at is None else max(0.0, now.timestamp() - updated_at)


def _to_datetime(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)
