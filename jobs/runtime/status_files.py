"""Files through which the supervisor shares job status, source health and region data with the worker."""

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime
from pathlib import Path

import msgspec
import pyarrow as pa

from featurestore.snapshot import TABLES, Snapshot
from featurestore.store.writes.gaps import GapSummary
from pipeline.file_io import atomic_write

#: File names in the supervisor's shared directory.
STATUS_FILE = "supervisor.json"
REGIONS_FILE = "regions.arrow"


class ScheduledJobStatus(msgspec.Struct):
    """Statistics of one scheduled job since the supervisor started. Times are epoch seconds, or 0 for never.

    `runs` counts runs by outcome (``ok``, ``partial``, ``failed``, ``timeout``). `missed` counts starts that were
    skipped because they were too late, and `overrun` those skipped because the previous run had not finished.
    """

    runs: dict[str, int] = msgspec.field(default_factory=dict)
    missed: int = 0
    overrun: int = 0
    running: bool = False
    last_start: float = 0.0
    last_success: float = 0.0
    last_seconds: float = 0.0


class SourceHealth(msgspec.Struct, frozen=True):
    """Health of one data source of one cluster. Times are epoch seconds, or None for never.

    Only the store has the `message` of the last run. A snapshot does not.
    """

    cluster: str
    source: str
    last_success: float | None
    last_attempt: float | None
    outcome: str
    reason: str
    refused: int
    watermark: float | None
    rows_total: int
    errors_total: int
    message: str = ""


class WatchStatus(msgspec.Struct, frozen=True):
    """Status of one Kubernetes watch.

    Attributes:
        cluster: Name of the cluster.
        resource: The watched resource.
        alive: Epoch seconds at which the watch was last known to be current, or None before the first list.
        lists: Number of list requests made.
        waiting: Number of changed objects that have not been stored yet.
        use: Purpose of the watch: ``history`` (the store), ``answers`` (recommendations) or ``disks``.
    """

    cluster: str
    resource: str
    alive: float | None
    lists: int
    waiting: int = 0
    use: str = "history"


class OutcomeStatus(msgspec.Struct, frozen=True):
    """Summary of how pods fared after admission, grouped by cluster, webhook mode and `compliant`.

    `compliant` tells whether the pods ran on a recommended node: ``yes``, ``no`` or ``unknown``. `pods` counts the
    pods that were scheduled. `latency_ratio` is the median over these pods of their median duration divided by their
    function's usual duration, or None without data. The model estimated the harm of `estimated_pods` of the pods.
    `baseline_harm` is their total harm on an average node, and `avoided_harm` is how much less it is on their nodes.
    """

    cluster: str
    mode: str
    compliant: str
    pods: int
    latency_ratio: float | None
    estimated_pods: int = 0
    baseline_harm: float = 0.0
    avoided_harm: float = 0.0


class WriterStatus(msgspec.Struct):
    """Status of a replica's connection to its writer.

    Attributes:
        confirmed: Epoch seconds at which the writer last confirmed that the replica's data is current.
        exchanges: Request counts by kind (snapshot, control, decisions) and outcome (changed, unchanged, none,
            failed).
        handed_back: Number of decisions forwarded to the writer.
        lost: Number of decisions discarded.
        waiting: Bytes of decisions not forwarded yet.
    """

    confirmed: float | None = None
    exchanges: dict[str, dict[str, int]] = msgspec.field(default_factory=dict)
    handed_back: int = 0
    lost: int = 0
    waiting: int = 0


class RunCapacity(msgspec.Struct, frozen=True):
    """The seconds of runs that fit into ``store.max_size``, and those that ``store.retention`` asks for."""

    seconds: float
    retention_s: float


class SupervisorStatus(msgspec.Struct):
    """The content of the supervisor's status file: scheduled jobs, data sources, watches and counters.

    `written` is the time of the last update, in epoch seconds.
    """

    written: float = 0.0
    jobs: dict[str, ScheduledJobStatus] = msgspec.field(default_factory=dict)
    health: list[SourceHealth] = msgspec.field(default_factory=list)
    watches: list[WatchStatus] = msgspec.field(default_factory=list)
    restarts: int = 0
    decisions_flushed: int = 0
    flush_errors: int = 0
    outcomes: list[OutcomeStatus] = msgspec.field(default_factory=list)
    writer: WriterStatus | None = None
    damaged_files: dict[str, int] = msgspec.field(default_factory=dict)
    unusable_files: list[str] = msgspec.field(default_factory=list)
    disk_free_ratio: float | None = None
    run_capacity: RunCapacity | None = None
    gaps: list[GapSummary] = msgspec.field(default_factory=list)


_decoder = msgspec.json.Decoder(SupervisorStatus)


def write_status(status: SupervisorStatus, path: Path) -> None:
    """Write the status file atomically."""
    with atomic_write(path) as file:
        file.write(msgspec.json.encode(status))


def read_status(path: Path | None) -> SupervisorStatus | None:
    """Read the status file. Returns None if it is missing or cannot be decoded."""
    if path is None:
        return None
    try:
        return _decoder.decode(path.read_bytes())
    except OSError, msgspec.MsgspecError:
        return None


def health_from_table(table: pa.Table) -> list[SourceHealth]:
    """Convert the Arrow ``health`` table to one record per data source, with its last success, rows and errors."""
    return [
        SourceHealth(
            row["cluster"],
            row["source"],
            _epoch_seconds(row["last_success"]),
            _epoch_seconds(row["last_attempt"]),
            row["outcome"] or "",
            row["reason"] or "",
            row["refused"] or 0,
            _epoch_seconds(row["watermark"]),
            row["rows_total"] or 0,
            row["errors_total"] or 0,
            row.get("message", ""),
        )
        for row in table.to_pylist()
    ]


def merge_health(*reports: Iterable[SourceHealth]) -> list[SourceHealth]:
    """Merge lists of data source health, keeping the most recent entry for each cluster and source."""
    latest: dict[tuple[str, str], SourceHealth] = {}
    for report in reports:
        for entry in report:
            previous = latest.get((entry.cluster, entry.source))
            if previous is None or (entry.last_attempt or 0.0) >= (previous.last_attempt or 0.0):
                latest[entry.cluster, entry.source] = entry
    return [latest[key] for key in sorted(latest)]


def read_shared_status(directory: Path | None) -> SupervisorStatus | None:
    """Read the status from the supervisor's shared directory. Returns None if there is no supervisor."""
    return None if directory is None else read_status(directory / STATUS_FILE)


def latest_health(snapshot: Snapshot, status: SupervisorStatus | None) -> list[SourceHealth]:
    """Return the health of each source, from the snapshot or the supervisor, whichever is newer."""
    return merge_health(health_from_table(snapshot["health"]), status.health if status else ())


def read_latest_regions(directory: Path | None, fallback: pa.Table) -> pa.Table:
    """Read the consistent regions that the supervisor last polled from Kubernetes, or return `fallback`."""
    if directory is None:
        return fallback
    try:
        with pa.OSFile(str(directory / REGIONS_FILE), "rb") as file:
            regions = pa.ipc.open_file(file).read_all()
    except OSError, pa.ArrowException:
        return fallback
    return regions if regions.schema.equals(TABLES["regions"]) else fallback


def with_latest_regions(snapshot: Snapshot, directory: Path | None) -> Snapshot:
    """Return a copy of the snapshot with the more recent consistent region data that the supervisor polled."""
    regions = read_latest_regions(directory, snapshot["regions"])
    return replace(snapshot, tables={**snapshot.tables, "regions": regions})


def _epoch_seconds(value: datetime | None) -> float | None:
    return value.timestamp() if value is not None else None
