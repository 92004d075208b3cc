"""Keep the result of a scan of the whole cluster, for later questions and for ``colocate recommend``.

As in the service, the result is a snapshot file next to the store that has its windows. A `ScanRecord` says what it
covers. The record's file is named after the code, the login and the settings of the scan, so no other scan finds it.
"""

import hashlib
import os
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec
import pyarrow as pa

from colocation_advisor.scanner.cache_directory import CLUSTER, STORE_FILE, default_cache_directory, lock_cache
from colocation_advisor.scanner.connection import connect_prometheus
from colocation_advisor.scanner.options import ScanSettings, parse_headers, validate_options
from colocation_advisor.scanner.result import ScanResult
from diagnosis.problems.published import read_plan
from featurestore.records.findings import Findings
from featurestore.snapshot import TABLES, Snapshot, empty_snapshot
from featurestore.store.engine.database import Store
from featurestore.store.reads.window_queries import count_windows
from interference.registry.snapshot_file import load_snapshot, write_snapshot
from pipeline.clients.kubeconfig import list_login_files
from pipeline.collectors.windows.survey import count_series
from pipeline.errors import ColocationError, CorruptFileError
from pipeline.formats import format_duration
from pipeline.records import Period
from pipeline.times import format_time
from pipeline.version import digest_packages

_SNAPSHOT_FILE: Final = "result.snapshot"
_RECORD_SUFFIX: Final = ".record"


class ScanRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The extent of a scan. `ScanHistory` describes the other attributes.

    Attributes:
        period: The period that the findings report.
        since: The start of the windows in which they were measured. In a large history, those are only the newest.
    """

    period: Period
    since: datetime
    until: datetime
    window_s: int
    windows: int
    match: str
    series_counts: dict[int, int]
    node_memory: dict[str, float | None]


@dataclass(frozen=True, slots=True)
class KeptScan:
    """The result of a scan. The store may be read only while its directory is locked."""

    record: ScanRecord
    snapshot: Snapshot
    store: Store

    def read_findings(self) -> Findings:
        """Return the findings of the whole cluster."""
        findings = read_plan(self.snapshot, CLUSTER)
        assert findings is not None, "the same code has written them"
        return findings

    def describe_age(self, now: datetime) -> str:
        """Say how old the result is, and how to get a new one."""
        age = format_duration((now - self.snapshot.created).total_seconds())
        return (
            f"This uses the scan of {age} ago, whose data ends at {format_time(self.record.until)}. A scan of the"
            " whole cluster always analyses again, and replaces it."
        )


def build_scan_snapshot(result: ScanResult) -> Snapshot:
    """Put the findings, the loss and the pairs of a result into the tables of a snapshot."""
    plans = pa.table({"document": [msgspec.json.encode(result.findings).decode()]})
    pairs = pa.Table.from_pandas(result.pairs)
    snapshot = empty_snapshot(datetime.now(UTC))
    tables = dict(snapshot.tables)
    for name, rows in {"plans": plans, "hourly_loss": result.loss, "pairs": pairs, "window_pairs": pairs}.items():
        columns = dict.fromkeys(TABLES[name].names, pa.nulls(len(rows)))
        columns.update((column, rows[column]) for column in rows.column_names if column in columns)
        columns["cluster"] = pa.repeat(CLUSTER, len(rows))
        tables[name] = pa.table(columns).cast(TABLES[name])
    return replace(snapshot, clusters=(CLUSTER,), tables=tables)


def keep_scan(scan: KeptScan, options: ScanSettings) -> None:
    """Write the result next to its store, unless the options limit or change it. A full disk does not fail a scan."""
    if options.namespaces or options.cached or options.baseline or options.charts:
        return
    directory = scan.store.path.parent
    record_file = directory / _name_record(options)
    content = msgspec.json.encode(scan.record)
    with suppress(OSError):
        write_snapshot(replace(scan.snapshot, version=_sign(record_file, content)), directory / _SNAPSHOT_FILE)
        record_file.write_bytes(content)


def discard_scan(directory: Path) -> None:
    """Withdraw the result in a locked directory, before its store changes."""
    for record_file in directory.glob(f"*{_RECORD_SUFFIX}"):
        record_file.unlink()


def use_kept_scan[T](
    options: ScanSettings, needed: Period, is_suitable: Callable[[ScanRecord], bool], use: Callable[[KeptScan], T]
) -> T | None:
    """Call `use` with the newest intact result that is suitable and has all that Prometheus has of a period.

    Returns:
        What `use` returns, or None if there is no such result.

    Raises:
        BadInput: If an option is invalid, or Prometheus cannot be found.
        SourceError: If a query fails.
    """
    validate_options(options)
    if options.baseline or options.charts or options.values:
        return None
    root = options.cache_directory or default_cache_directory()
    written = {}
    for record_file in root.glob(f"*/{_name_record(options)}"):
        with suppress(OSError):  # Another scan may have discarded it.
            written[record_file] = record_file.stat().st_mtime_ns
    for record_file in sorted(written, key=written.__getitem__, reverse=True):
        with lock_cache(root, record_file.parent.name), suppress(CorruptFileError):
            scan = _load(record_file)
            if scan and is_suitable(scan.record) and _has_same_series(scan.record, options, needed):
                return use(scan)
    return None


def _load(record_file: Path) -> KeptScan | None:
    """Return a result, or None if one of its three files is missing, is damaged or belongs to another scan."""
    store = Store(record_file.with_name(STORE_FILE))
    try:
        content = record_file.read_bytes()
        snapshot = load_snapshot(record_file.with_name(_SNAPSHOT_FILE))
        if snapshot.version != _sign(record_file, content):
            return None
        record = msgspec.json.decode(content, type=ScanRecord)
        windows = store.read(lambda con: count_windows(con, CLUSTER, record.period))
    except OSError, ColocationError:
        return None
    return KeptScan(record, snapshot, store) if windows == record.windows else None


def _has_same_series(record: ScanRecord, options: ScanSettings, needed: Period) -> bool:
    """Return whether Prometheus has as many series in a period as the scan saw, up to the scan's end.

    It has others if it has older data than the scan read, has received late samples, or is now another server.
    """
    until = min(needed.until, record.until)
    queries = replace(validate_options(options), match=record.match)
    connection = connect_prometheus(options, queries, until)
    with closing(connection.client) as client:
        counts = count_series(client, needed.since.timestamp(), until.timestamp(), connection.queries)
    return bool(counts) and counts.items() <= record.series_counts.items()


def _name_record(options: ScanSettings) -> str:
    """Return a digest of the code, of the login, and of all options that do not only select from a result."""
    settings = replace(options, days=0, since=None, until=None, namespaces=(), workload=None)
    settings = replace(settings, cache_directory=None, cached=False, processes=False)
    digest = hashlib.sha256(repr((digest_packages(), settings, parse_headers(options))).encode())
    login_files = list_login_files(options.kubeconfig, options.context)
    for path in filter(None, [*login_files, options.token_file, options.cert_file]):
        digest.update(os.fsencode(path))
        with suppress(OSError):  # A scan needs no kubeconfig.
            digest.update(path.read_bytes() if path.is_file() else b"")
    return f"{digest.hexdigest()[:16]}{_RECORD_SUFFIX}"


def _sign(record_file: Path, content: bytes) -> str:
    """Return the version of the snapshot that belongs to a record."""
    return hashlib.sha256(record_file.name.encode() + content).hexdigest()
