"""What ``colocate doctor`` says of the files: the history, and the snapshot that answers."""

import shutil
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from featurestore.registry import snapshot_file
from featurestore.schemas import UNATTRIBUTED_HINT, describe_unattributed
from featurestore.store import queries, windows
from featurestore.store.database import Store
from jobs.config import Settings
from jobs.doctor.finding import Finding, Verdict
from pipeline.errors import ColocationError, CorruptFileError, TemporaryError
from pipeline.timestamps import format_minute

#: Free bytes: a day's sums of a thousand functions take a third of the first, DuckDB's log alone may take the second.
_LOW_DISK_BYTES, _CRITICAL_DISK_BYTES = 256 * 1024**2, 16 * 1024**2


def check_files(settings: Settings, now: datetime) -> Iterator[Finding]:
    """Look at the files; a replica has no history, and its snapshot from its writer."""
    replica = settings.replica.writer is not None
    if not replica:
        try:
            yield from _check_history(settings, now)
        except ColocationError as error:
            yield _unreadable_store(error)
        yield from _check_disk_space(settings.store.path)
    renew = "see the writer below" if replica else "run colocate learn"
    try:
        yield from _check_snapshot(settings, now, renew)
    except ColocationError as error:
        yield Finding("", "store", "snapshot", "failed", str(error), renew)


def _check_disk_space(path: Path) -> Iterator[Finding]:
    """Tell where the disk of the history is full, or nearly; what hinders asking is told of the file."""
    try:
        place = path.resolve().parent
        free = shutil.disk_usage(place).free
    except (OSError, RuntimeError):  # the second of links that lead round in a circle
        return
    if free < _LOW_DISK_BYTES:
        said = f"{place}: {free // 1024**2:,} MiB are free"
        fix = "make room; the file grows less with shorter store.retain_activations and store.retain_usage"
        yield Finding("", "store", "disk", "failed" if free < _CRITICAL_DISK_BYTES else "warning", said, fix)


def _unreadable_store(error: ColocationError) -> Finding:
    return Finding("", "store", "file", "failed", str(error), _store_fix(error))


def _store_fix(error: ColocationError) -> str:
    if isinstance(error, TemporaryError):
        return "wait for the other process"
    if isinstance(error, CorruptFileError):
        return "put a copy back in its place, or move it away: a new history begins then"
    return "correct store.path, or see the message"


def _check_history(settings: Settings, now: datetime) -> Iterator[Finding]:
    store = Store(settings.store.path, settings.store.deadline)
    bring = "run colocate collect" if settings.clusters else "run colocate import, or configure a cluster"
    if not store.path.exists():
        yield Finding("", "store", "history", "warning", f"{store.path}: not there yet", bring)
        return
    collected = {cluster.name for cluster in settings.clusters}
    known = store.read(queries.read_source_health).to_pylist()
    if not known and not store.read(windows.list_clusters):
        yield Finding("", "store", "history", "warning", f"{store.path}: nothing is stored", bring)
    for row in known:
        late = row["watermark"] is not None and now - row["watermark"] > timedelta(hours=1)
        late = late and row["cluster"] in collected
        verdict: Verdict = "ok" if row["outcome"] == "ok" and not late else "warning"
        said = _describe_last_run(row)
        if row["watermark"] is not None:
            said += f", known up to {format_minute(row['watermark'])} UTC"
        yield Finding(row["cluster"], row["source"], "history", verdict, said, _history_fix(row, verdict))


def _check_snapshot(settings: Settings, now: datetime, renew: str) -> Iterator[Finding]:
    snapshot = settings.store.snapshot
    if not snapshot.exists():
        yield Finding("", "store", "snapshot", "warning", f"{snapshot}: not there yet", renew)
        return
    known = snapshot_file.load_snapshot(snapshot)
    age = now - known.created
    stale = age > settings.advice.stale_after
    said = f"{snapshot}: {_format_age(age)} old"
    yield Finding("", "store", "snapshot", "warning" if stale else "ok", said, renew if stale else "")
    for cluster, counts in known.attribution.items():
        if without := describe_unattributed(counts):
            yield Finding(cluster, "learn", "attribution", "warning", without, UNATTRIBUTED_HINT)


def _describe_last_run(row: Mapping[str, Any]) -> str:
    """Say how the last run of a source ended; learning adds no rows, but looks at some anew each time."""
    if not row["outcome"]:
        return "never run"
    what = f"{row['rows']:,} activations" if row["source"] == "learn" else f"{row['rows_total']:,} rows in all"
    return f"last run {row['outcome']}, {what}"


def _format_age(span: timedelta) -> str:
    """Return *span* as people say it, in the unit of which there are two or more."""
    seconds = span.total_seconds()
    unit, name = next(
        (each for each in ((86400, "day"), (3600, "hour")) if abs(seconds) >= 2 * each[0]), (60, "minute")
    )
    number = f"{seconds / unit:,.0f}"
    return f"{number} {name}{'' if number == '1' else 's'}"


def _history_fix(row: Mapping[str, str], verdict: Verdict) -> str:
    """Return what brings the history of a source up to date: what its last run met stands further down."""
    if verdict == "ok":
        return ""
    if row["source"] == "learn":
        return "run colocate learn"
    return "run colocate collect" if row["outcome"] == "ok" else "see the failures below, then run colocate collect"


def check_without_clusters(settings: Settings) -> Iterator[Finding]:
    """Nothing is collected: a fault, but where what is known came from files."""
    path = settings.store.path
    try:
        known = Store(path, settings.store.deadline).read(windows.list_clusters) if path.exists() else []
    except ColocationError as error:  # of `files` too, but where only what is read here is damaged
        yield _unreadable_store(error)
        return
    if known:
        said = f"none is configured; {', '.join(known)} known from files"
        yield Finding("", "settings", "clusters", "ok", said)
    elif _has_snapshot(settings):
        yield Finding("", "settings", "clusters", "ok", "none is configured; the snapshot answers as it is")
    else:
        yield Finding("", "settings", "clusters", "failed", "none is configured", "name one as [[clusters]]")


def _has_snapshot(settings: Settings) -> bool:
    """Whether there is a snapshot that knows a cluster, or cannot be read, which is told elsewhere."""
    try:
        return settings.store.snapshot.exists() and bool(
            snapshot_file.load_snapshot(settings.store.snapshot).clusters
        )
    except ColocationError:
        return True
