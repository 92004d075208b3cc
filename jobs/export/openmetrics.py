"""The ``colocate export openmetrics`` command, which writes the history for backfilling Prometheus.

There is one file per day, because promtool rereads the whole file for each two-hour block that it creates. Days are
split in UTC, like Prometheus blocks, so no block spans two files. Days without data get no file.
"""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from featurestore.store.database import Store
from featurestore.trial_records import TrialStatus
from jobs.export.directory_lock import lock_export_directory
from jobs.export.metric_history import (
    DecisionExporter,
    DriveUsageExporter,
    LatencyExporter,
    ModelExporter,
    NodeCapacityExporter,
    NodeUsageExporter,
    OutcomeExporter,
    RegionExporter,
    SourceHealthExporter,
    TrialGainExporter,
)
from jobs.export.openmetrics_writer import ExportSpan, OpenMetricsWriter, SeriesExporter
from pipeline.errors import BadInput

_DAY_S = 86400
_SUFFIX = ".openmetrics"
#: End of the year 9999, the last that `datetime` supports.
_MAX_EPOCH_S = 253_402_300_800.0

#: Selects each day that has data, with its first and last timestamp.
_DAYS_WITH_DATA = """
SELECT floor(epoch("at") / $day)::BIGINT AS day, epoch(min("at")), epoch(max("at")) FROM (
    SELECT "at" FROM usage UNION ALL SELECT "end" FROM activations UNION ALL SELECT finished FROM runs
    UNION ALL SELECT created FROM models UNION ALL SELECT "at" FROM decisions UNION ALL SELECT ended FROM region_spans
    UNION ALL SELECT valid_from FROM node_specs
) WHERE "at" IS NOT NULL GROUP BY day ORDER BY day
"""


class ExportedFile(NamedTuple):
    """An exported file and its number of samples."""

    path: Path
    samples: int


def create_exporters(max_series: int, trials: Sequence[TrialStatus]) -> Sequence[SeriesExporter[Any]]:
    """Create one exporter per group of metrics, limited to `max_series` pairs and functions."""
    return (
        NodeUsageExporter(),
        NodeCapacityExporter(),
        DriveUsageExporter(),
        LatencyExporter(max_series),
        ModelExporter(max_series),
        DecisionExporter(),
        OutcomeExporter(),
        SourceHealthExporter(),
        RegionExporter(),
        TrialGainExporter(trials),
    )


def export_openmetrics(
    store: Store,
    directory: Path,
    *,
    max_series: int,
    step: timedelta,
    since: datetime | None = None,
    until: datetime | None = None,
    trials: Sequence[TrialStatus] = (),
    on_file: Callable[[ExportedFile], None] = lambda _: None,
    progress: Callable[[int, int], None] = lambda done, of: None,
) -> list[ExportedFile]:
    """Write the stored history to one OpenMetrics file per day, and return the files.

    Args:
        store: Store to read.
        directory: Output directory.
        max_series: Maximum number of pairs and of functions to export.
        step: Interval at which state, such as node capacity, is sampled.
        since: Start at the UTC day of this time. Defaults to the oldest record.
        until: End time. Defaults to the newest record.
        trials: The trials whose gain is exported.
        on_file: Called after each file is written.
        progress: Called with the number of days processed and the total.

    Raises:
        BadInput: If there is no history, or the directory is not writable or is in use by another export.
    """
    if not store.path.exists():
        raise BadInput(f"{store.path}: no history yet; run colocate collect or colocate import first")
    day_ranges = store.read(lambda con: con.execute(_DAYS_WITH_DATA, {"day": _DAY_S}).fetchall())
    if not day_ranges:
        raise BadInput(f"{store.path}: the history is empty")
    seconds = step.total_seconds()
    first, last = day_ranges[0][1], min(day_ranges[-1][2] + seconds, _MAX_EPOCH_S)
    begin = max(first, since.timestamp()) if since is not None else first
    begin = begin // _DAY_S * _DAY_S
    end = min(last, until.timestamp()) if until is not None else last
    exporters, written = create_exporters(max_series, trials), list[ExportedFile]()
    # state extends into the step after the last record
    days = sorted({day for day, *_ in day_ranges} | {int(-(-last // _DAY_S)) - 1})
    days = [day for day in days if day * _DAY_S < end] if begin < end else []  # the requested range may be empty
    try:
        with lock_export_directory(directory), store.session() as session:
            for leftover in directory.glob(f".*{_SUFFIX}*"):  # temporary file of a killed export
                leftover.unlink(missing_ok=True)
            for done, day in enumerate(days):
                progress(done, len(days))
                span = _day_span(day, begin, end, seconds)
                writer = OpenMetricsWriter()
                for exporter in exporters:  # days before `since` update the counters but are not written
                    exporter.add(session.read(partial(exporter.read, span=span)), span, writer)
                if span.since < begin or not writer.samples:
                    continue
                path = directory / f"{datetime.fromtimestamp(day * _DAY_S, UTC).date()}{_SUFFIX}"
                writer.write(path)
                written.append(ExportedFile(path, writer.samples))
                on_file(written[-1])
    except OSError as error:
        raise BadInput(f"{error.filename2 or error.filename or directory}: {error.strerror}") from error
    progress(len(days), len(days))
    return written


def _day_span(day: int, begin: float, end: float, step: float) -> ExportSpan:
    """Return the time range and the sample times to export for one day (counted from the epoch), cut off at `end`.

    Days before `begin` have no sample times.
    """
    since, until = float(day * _DAY_S), min(float((day + 1) * _DAY_S), end)
    if since < begin:
        return ExportSpan(since, until, ())
    numbers = range(int(-(-since // step)), int(-(-until // step)))
    return ExportSpan(since, until, [number * step for number in numbers])
