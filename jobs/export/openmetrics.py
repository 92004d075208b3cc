"""``colocate export openmetrics``: the stored history in files of a day each, oldest first.

A day a file, since promtool reads a whole file again for each block of two hours that it makes of it; days are cut in
UTC, as blocks are, so that no two files share one. Days of which nothing is known have none: one run dated years ago
does not mean a thousand files.
"""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from featurestore.store.database import Store
from jobs.export.lock import lock_export_directory
from jobs.export.series import (
    DecisionExporter,
    DriveUsageExporter,
    LatencyExporter,
    ModelExporter,
    NodeCapacityExporter,
    NodeUsageExporter,
    OutcomeExporter,
    RegionExporter,
    SourceHealthExporter,
)
from jobs.export.writer import ExportSpan, OpenMetricsWriter, SeriesExporter
from pipeline.errors import BadInput

_DAY_S = 86400
_SUFFIX = ".openmetrics"
#: Where the year 9999 ends, which is the last that a day can be of.
_MAX_EPOCH_S = 253_402_300_800.0

#: When anything was known; on a day of which nothing is known there was nobody to tell what lasts.
_DAYS_WITH_DATA = """
SELECT floor(epoch("at") / $day)::BIGINT AS day, epoch(min("at")), epoch(max("at")) FROM (
    SELECT "at" FROM usage UNION ALL SELECT "end" FROM activations UNION ALL SELECT finished FROM runs
    UNION ALL SELECT created FROM models UNION ALL SELECT "at" FROM decisions UNION ALL SELECT ended FROM region_spans
    UNION ALL SELECT valid_from FROM node_specs
) WHERE "at" IS NOT NULL GROUP BY day ORDER BY day
"""


class ExportedFile(NamedTuple):
    """One file and the samples that it holds."""

    path: Path
    samples: int


def create_exporters(most: int) -> Sequence[SeriesExporter[Any]]:
    """Return what is exported, one line a kind; at most *most* pairs and functions."""
    return (
        NodeUsageExporter(),
        NodeCapacityExporter(),
        DriveUsageExporter(),
        LatencyExporter(most),
        ModelExporter(most),
        DecisionExporter(),
        OutcomeExporter(),
        SourceHealthExporter(),
        RegionExporter(),
    )


def export_openmetrics(
    store: Store,
    directory: Path,
    *,
    max_series: int,
    step: timedelta,
    since: datetime | None = None,
    until: datetime | None = None,
    on_file: Callable[[ExportedFile], None] = lambda _: None,
    progress: Callable[[int, int], None] = lambda done, of: None,
) -> list[ExportedFile]:
    """Write the history of *store* to *directory*, what lasts every *step*; return the files.

    It begins with the day (UTC) of *since*, or of the oldest record, and ends at *until*, or with the newest record.

    Raises `BadInput` where there is no history, or *directory* cannot be written or is being written by another
    export. *told* hears of each file, *progress* of how many of how many days are done.
    """
    if not store.path.exists():
        raise BadInput(f"{store.path}: no history yet (colocate collect or import brings it)")
    known = store.read(lambda con: con.execute(_DAYS_WITH_DATA, {"day": _DAY_S}).fetchall())
    if not known:
        raise BadInput(f"{store.path}: the history is empty")
    seconds = step.total_seconds()
    first, last = known[0][1], min(known[-1][2] + seconds, _MAX_EPOCH_S)
    begin = max(first, since.timestamp()) if since is not None else first
    begin = begin // _DAY_S * _DAY_S
    end = min(last, until.timestamp()) if until is not None else last
    asked, written = create_exporters(max_series), list[ExportedFile]()
    days = sorted({day for day, *_ in known} | {int(-(-last // _DAY_S)) - 1})  # what lasts does so into the last step
    days = [day for day in days if day * _DAY_S < end] if begin < end else []  # none where nothing is to be written
    try:
        with lock_export_directory(directory), store.session() as held:
            for left in directory.glob(f".*{_SUFFIX}"):  # of one that was killed
                left.unlink(missing_ok=True)
            for done, day in enumerate(days):
                progress(done, len(days))
                span = _day_span(day, begin, end, seconds)
                page = OpenMetricsWriter()
                for part in asked:  # days before *since* count, and are not written
                    part.add(held.read(partial(part.read, span=span)), span, page)
                if span.since < begin or not page.samples:
                    continue
                path = directory / f"{datetime.fromtimestamp(day * _DAY_S, UTC).date()}{_SUFFIX}"
                page.write(path)
                written.append(ExportedFile(path, page.samples))
                on_file(written[-1])
    except OSError as error:
        raise BadInput(f"{error.filename or directory}: {error.strerror}") from error
    progress(len(days), len(days))
    return written


def _day_span(day: int, begin: float, end: float, step: float) -> ExportSpan:
    """Return *day* (since the epoch) up to *end*; before *begin* there are no steps, for what only counts."""
    since, until = float(day * _DAY_S), min(float((day + 1) * _DAY_S), end)
    if since < begin:
        return ExportSpan(since, until, ())
    numbers = range(int(-(-since // step)), int(-(-until // step)))
    return ExportSpan(since, until, [number * step for number in numbers])
