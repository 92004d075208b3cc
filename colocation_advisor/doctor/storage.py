"""Doctor checks of local files: the database, free disk space and the snapshot."""

import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from duckdb import DuckDBPyConnection

from colocation_advisor.doctor.check_result import CheckResult, Verdict
from colocation_advisor.doctor.webhook_checks import check_findings
from colocation_advisor.report.source_advice import suggest_fix
from featurestore.schemas import compute_usable_share, describe_usable_share
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from featurestore.store.engine.recovery import RESTORE_ADVICE
from featurestore.store.reads import training_data
from featurestore.store.tables import queries
from featurestore.store.writes import gaps
from interference.registry import slices, snapshot_file
from interference.registry.snapshot_builder import load_or_upgrade_snapshot
from jobs.config import Settings, StoreSettings
from jobs.history.damaged_files import find_kept_files
from jobs.history.size_limit import estimate_capacity
from jobs.trial.eligibility import check_eligibility
from jobs.trial.lifecycle import describe_halt, describe_scope
from jobs.trial.trial_store import list_trials
from pipeline.errors import ColocationError, CorruptFileError, TemporaryError
from pipeline.formats import format_bytes, format_duration, format_minute

#: A slice of 1,000 functions can take a part of the first; DuckDB's log alone can take the second.
_LOW_DISK_BYTES = 256 * 1024**2
_CRITICAL_DISK_BYTES = 16 * 1024**2


def check_files(settings: Settings, now: datetime) -> Iterator[CheckResult]:
    """Check the database, the disk space and the snapshot. A replica has only a snapshot."""
    replica = settings.replica.writer is not None
    if not replica:
        try:
            yield from _check_history(settings, now)
        except ColocationError as error:
            yield _unreadable_store(error)
        yield from _check_disk_space(settings.store.path)
    yield from _check_trials(settings, now)
    snapshot_fix = "see the writer below" if replica else "run colocate learn"
    try:
        yield from _check_snapshot(settings, now, snapshot_fix)
    except ColocationError as error:
        yield CheckResult("", "store", "snapshot", "failed", str(error), snapshot_fix)
    yield from _list_kept_files(settings.store)


def _check_trials(settings: Settings, now: datetime) -> Iterator[CheckResult]:
    """Check that the control store is readable, and warn about trials that are halted or can enrol no pod."""
    try:
        control = ControlStore(settings.store.control, settings.store.deadline)
        trials = [stored.trial for stored in list_trials(control)]
    except ColocationError as error:
        yield CheckResult("", "store", "control store", "failed", str(error), "see the message")
        return
    for trial in trials:
        if trial.state == "halted":
            fix = "run colocate trial status to see the evidence"
            yield CheckResult(trial.cluster, "trial", "guardrail", "warning", describe_halt(trial), fix)
        elif trial.state == "running" and not (eligibility := check_eligibility(settings, trial, now)).workloads:
            message = f"no workload is known whose pods take part in {describe_scope(trial.cluster, trial.namespace)}"
            yield CheckResult(trial.cluster, "trial", "enrolment", "warning", message, eligibility.problems[0])


def _list_kept_files(settings: StoreSettings) -> Iterator[CheckResult]:
    try:
        kept = find_kept_files(settings)
    except OSError, RuntimeError:  # the other checks report inaccessible paths and symlink loops
        return
    for kind, files in kept.items():
        if files:
            more = f" (and {len(files) - 1:,} more)" if len(files) > 1 else ""
            fix = "check the disk, then delete the kept files (*.damaged-*) to clear this warning"
            message = f"{files[-1].path}{more}: kept from a recovery, which reported: {files[-1].report}"
            yield CheckResult("", "store", f"damaged {kind}", "warning", message, fix)


def _check_disk_space(path: Path) -> Iterator[CheckResult]:
    """Warn if the database's disk is almost full. Inaccessible paths are reported by the database check."""
    try:
        directory = path.resolve().parent
        free = shutil.disk_usage(directory).free
    except OSError, RuntimeError:  # RuntimeError means a symlink loop
        return
    if free < _LOW_DISK_BYTES:
        message = f"{directory}: {free // 1024**2:,} MiB are free"
        fix = "free some disk space, set store.max_size, or shorten store.retention"
        yield CheckResult("", "store", "disk", "failed" if free < _CRITICAL_DISK_BYTES else "warning", message, fix)


def _unreadable_store(error: ColocationError) -> CheckResult:
    return CheckResult("", "store", "file", "failed", str(error), _store_fix(error))


def _store_fix(error: ColocationError) -> str:
    if isinstance(error, TemporaryError):
        return "wait for the other process"
    if isinstance(error, CorruptFileError):
        if RESTORE_ADVICE in str(error):
            return RESTORE_ADVICE
        return (
            "if rows were lost, run colocate store restore with a backup, or colocate collect before colocate learn"
        )
    return "correct store.path, or see the message"


def _check_history(settings: Settings, now: datetime) -> Iterator[CheckResult]:
    store = Store(settings.store.path, settings.store.deadline)
    empty_fix = "run colocate collect" if settings.clusters else "run colocate import, or configure a cluster"
    if not store.path.exists():
        yield CheckResult("", "store", "history", "warning", f"{store.path}: does not exist yet", empty_fix)
        return
    store.verify()
    for error in slices.find_damaged_files(store)[:1]:
        yield CheckResult("", "store", "slice", "warning", str(error), "run colocate learn --full")
    yield from _check_capacity(settings.store, store, now)
    collected = {cluster.name for cluster in settings.clusters}
    sources = store.read(queries.read_source_health).to_pylist()
    if not sources and not store.read(training_data.list_clusters):
        yield CheckResult("", "store", "history", "warning", f"{store.path}: nothing is stored", empty_fix)
    overdue = defaultdict(list)
    for row in sources:
        is_late = row["watermark"] is not None and now - row["watermark"] > timedelta(hours=1)
        is_late = is_late and row["cluster"] in collected
        if is_late and row["outcome"] == "ok" and row["source"] != "learn":
            overdue[row["cluster"]].append(row)
            continue
        verdict: Verdict = "ok" if row["outcome"] == "ok" and not is_late else "warning"
        message = _describe_last_run(row)
        if row["watermark"] is not None:
            message += f", collected up to {format_minute(row['watermark'])} UTC"
        yield CheckResult(row["cluster"], row["source"], "history", verdict, message, _history_fix(row, verdict))
    for cluster, rows in overdue.items():
        names = ", ".join(row["source"] for row in rows)
        newest = format_minute(max(row["watermark"] for row in rows))
        message = f"these sources have no data after {newest} UTC: {names}"
        yield CheckResult(cluster, "store", "history", "warning", message, "run colocate collect")
    for gap in store.read(gaps.summarize_gaps):
        if not gap.lost or now - gap.until < settings.learn.period:
            yield _describe_gap(gap)


def _check_capacity(settings: StoreSettings, store: Store, now: datetime) -> Iterator[CheckResult]:
    """Warn if ``store.max_size`` holds fewer days of runs than the retention asks for, also before it is reached."""
    max_bytes = settings.resolve_max_size()
    if max_bytes is None or (capacity_s := store.read(lambda con: estimate_capacity(con, max_bytes, now))) is None:
        return
    retention_s = settings.retention.total_seconds()
    if capacity_s >= retention_s:
        yield CheckResult("", "store", "size", "ok", f"all {format_duration(retention_s)} of runs will fit")
        return
    message = (
        f"about {format_duration(capacity_s)} of runs will fit into {format_bytes(max_bytes)}, so they expire before"
        f" the retention of {format_duration(retention_s)}"
    )
    fix = "enlarge the volume or store.max_size, or shorten store.retention"
    yield CheckResult("", "store", "size", "warning", message, fix)


def _describe_gap(gap: gaps.GapSummary) -> CheckResult:
    ranges = f"{gap.count:,} gap{'' if gap.count == 1 else 's'} of {format_duration(gap.seconds)}"
    period = f"between {format_minute(gap.since)} and {format_minute(gap.until)} UTC"
    message = f"{ranges} {period}, {'given up' if gap.lost else 'retried by each collection'}: {gap.message}"
    return CheckResult(
        gap.cluster, gap.source, f"gaps {gap.scope}".strip(), "warning", message, suggest_fix(gap.reason)
    )


def _check_snapshot(settings: Settings, now: datetime, snapshot_fix: str) -> Iterator[CheckResult]:
    snapshot = settings.store.snapshot
    if not snapshot.exists():
        yield CheckResult("", "store", "snapshot", "warning", f"{snapshot}: does not exist yet", snapshot_fix)
        return
    loaded = load_or_upgrade_snapshot(Store(settings.store.path, settings.store.deadline), snapshot, now)
    age = now - loaded.created
    stale = age > settings.advice.stale_after
    message = f"{snapshot}: {format_duration(age.total_seconds())} old"
    yield CheckResult("", "store", "snapshot", "warning" if stale else "ok", message, snapshot_fix if stale else "")
    for cluster in loaded.models:
        yield from check_findings(settings, loaded, cluster, now)
    for cluster, counts in loaded.attribution.items():
        problem, advice = describe_usable_share(counts)
        if problem:
            yield CheckResult(cluster, "learn", "attribution", "warning", problem, advice)
        elif (share := compute_usable_share(counts)) is not None:
            yield CheckResult(cluster, "learn", "attribution", "ok", f"usable share {int(100 * share)} %", "")


def _describe_last_run(row: Mapping[str, Any]) -> str:
    """Describe the last collection or training run, with its number of rows or activations."""
    if not row["outcome"]:
        return "never run"
    volume = (
        f"{row['rows']:,} activations or windows"
        if row["source"] == "learn"
        else f"{row['rows_total']:,} rows in total"
    )
    return f"last run {row['outcome']}, {volume}"


def _history_fix(row: Mapping[str, str], verdict: Verdict) -> str:
    """Tell the user which command to run if collection or training is overdue or failed. Return "" if all is well."""
    if verdict == "ok":
        return ""
    if row["source"] == "learn":
        return "run colocate learn"
    return "see the failures below, then run colocate collect"


def read_stored[T](store: StoreSettings, read: Callable[[DuckDBPyConnection, str], T], cluster: str) -> T | None:
    """Apply a query to a cluster's stored data, or return None if there is no store yet."""
    if not store.path.exists():
        return None
    return Store(store.path, store.deadline).read(lambda con: read(con, cluster))


def check_without_clusters(store: StoreSettings) -> Iterator[CheckResult]:
    """Check an installation without configured clusters, which is valid only with imported data."""
    path = store.path
    try:
        imported = Store(path, store.deadline).read(training_data.list_clusters) if path.exists() else []
    except ColocationError as error:  # the damage may be limited to the tables that are read here
        yield _unreadable_store(error)
        return
    if imported:
        message = f"none is configured; imported from files: {', '.join(imported)}"
        yield CheckResult("", "settings", "clusters", "ok", message)
    elif _has_snapshot(store.snapshot):
        yield CheckResult("", "settings", "clusters", "ok", "none is configured; the existing snapshot is served")
    else:
        yield CheckResult("", "settings", "clusters", "failed", "none is configured", "add a [[clusters]] section")


def _has_snapshot(path: Path) -> bool:
    """Return whether the snapshot contains a cluster. An unreadable snapshot is reported by another check."""
    try:
        return path.exists() and bool(snapshot_file.load_snapshot(path).clusters)
    except ColocationError:
        return True
