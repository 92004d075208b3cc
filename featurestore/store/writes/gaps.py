"""Track the time ranges that a data source did not deliver completely, and keep the watermark before them.

A gap is *open* while it is retried. Collection continues behind an open gap, so that one bad range does not hold up
newer data, but the watermark stays at the start of the oldest one. A gap from a failed request stays open until a
request succeeds. If requests succeed but the source has no data, the gap is marked as *lost* after a while.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import astuple, dataclass, replace
from datetime import datetime, timedelta

from duckdb import DuckDBPyConnection

from featurestore.store.tables import queries
from pipeline.records import NO_DATA_REASONS, Gap, Period

_SOURCE = "cluster = ? AND source = ? AND scope = ?"
#: Cluster, source and scope.
SourceKey = tuple[str, str, str]


@dataclass(frozen=True, slots=True)
class StoredGap:
    """A row of the ``gaps`` table, without its source."""

    since: datetime
    until: datetime
    reason: str
    message: str
    first_seen: datetime
    last_tried: datetime
    lost: bool = False


@dataclass(frozen=True, slots=True)
class Attempt:
    """One attempt to collect a window.

    Attributes:
        window: The requested time range.
        gaps: The parts that are missing. Where they overlap, the first one gives the reason.
        at: Time of the attempt.
        give_up_after: How long to wait for data that the source does not have.
    """

    window: Period
    gaps: Sequence[Gap]
    at: datetime
    give_up_after: timedelta


def read_progress(con: DuckDBPyConnection, key: SourceKey) -> datetime | None:
    """Return the time from which collection continues. It is later than the watermark while a gap is open."""
    [[at]] = con.execute(f'SELECT max("at") FROM collection_progress WHERE {_SOURCE}', key).fetchall()
    times: list[datetime | None] = [at, queries.read_watermark(con, *key)]
    return max(filter(None, times), default=None)


def read_open_gaps(con: DuckDBPyConnection, key: SourceKey) -> list[StoredGap]:
    """Return the gaps of a source that are still retried, oldest first."""
    query = f"SELECT * EXCLUDE (cluster, source, scope) FROM gaps WHERE {_SOURCE} AND NOT lost ORDER BY since"
    return [StoredGap(*row) for row in con.execute(query, key).fetchall()]


def read_lost_until(con: DuckDBPyConnection, key: SourceKey) -> datetime | None:
    """Return the end of a source's newest lost gap, or None if it has none."""
    [[at]] = con.execute(f"SELECT max(until) FROM gaps WHERE {_SOURCE} AND lost", key).fetchall()
    return at if isinstance(at, datetime) else None


def record_attempt(con: DuckDBPyConnection, key: SourceKey, attempt: Attempt) -> None:
    """Close the gaps that an attempt filled, record those that remain, and advance the watermark up to the first.

    A range that was once collected completely does not become a gap when it is read again.
    """
    window = attempt.window
    progress = read_progress(con, key)
    stored = read_open_gaps(con, key)
    retried = [gap for gap in stored if gap.since < window.until and gap.until > window.since]
    unseen = StoredGap(min(progress or window.since, window.until), window.until, "", "", attempt.at, attempt.at)
    remaining = [
        replace(gap, since=since, until=until) for gap in retried for since, until in _subtract(gap, [window])
    ]
    if progress is not None and progress < window.since:
        message = "the store was restored or repaired during a collection"
        remaining.append(StoredGap(progress, window.since, "damaged_store", message, attempt.at, attempt.at))
    for index, gap in enumerate(attempt.gaps):
        for since, until in _subtract(gap, attempt.gaps[:index]):
            for before in (*retried, unseen):
                start = max(since, before.since, window.since)
                end = min(until, before.until, window.until)
                if start < end:
                    lost = gap.reason in NO_DATA_REASONS and attempt.at - before.first_seen > attempt.give_up_after
                    remaining.append(
                        StoredGap(start, end, gap.reason, gap.message, before.first_seen, attempt.at, lost)
                    )
    if retried:
        con.execute(
            f"DELETE FROM gaps WHERE {_SOURCE} AND NOT lost AND since < ? AND until > ?",
            [*key, window.until, window.since],
        )
    if remaining:
        con.executemany(f"INSERT INTO gaps VALUES (?{', ?' * 9})", [(*key, *astuple(gap)) for gap in remaining])
    _advance(con, key, max(progress or window.until, window.until), stored[0].since if stored else window.since)


def drop_leading_gaps(con: DuckDBPyConnection, key: SourceKey) -> None:
    """Forget the empty range before a source's first data, which only shows that its history starts later."""
    progress = read_progress(con, key)
    gaps = read_open_gaps(con, key)
    if progress is None or not gaps or queries.read_watermark(con, *key) is not None:
        return
    end = gaps[0].since
    for gap in gaps:
        if gap.reason != "empty" or gap.since > end:
            break
        end = gap.until
    if gaps[0].since < end < progress:
        con.execute(f"DELETE FROM gaps WHERE {_SOURCE} AND until <= ?", [*key, end])
        _advance(con, key, progress, gaps[0].since)


def _advance(con: DuckDBPyConnection, key: SourceKey, progress: datetime, start: datetime) -> None:
    """Move the watermark to the first open gap. If that is still at `start`, nothing new is complete."""
    [[first_gap]] = con.execute(f"SELECT min(since) FROM gaps WHERE {_SOURCE} AND NOT lost", key).fetchall()
    con.execute(f"DELETE FROM collection_progress WHERE {_SOURCE}", key)
    if first_gap is None:
        queries.advance_watermark(con, *key, progress)
        return
    con.execute("INSERT INTO collection_progress VALUES (?, ?, ?, ?)", [*key, progress])
    if first_gap > start:
        queries.advance_watermark(con, *key, first_gap)


def _subtract(span: Gap | StoredGap, others: Iterable[Gap | Period]) -> Iterator[tuple[datetime, datetime]]:
    """Yield the parts of a time range that none of the others covers."""
    since = span.since
    for other in sorted(others, key=lambda other: other.since):
        if since < min(other.since, span.until):
            yield since, min(other.since, span.until)
        since = max(since, other.until)
    if since < span.until:
        yield since, span.until


@dataclass(frozen=True, slots=True)
class GapSummary:
    """The open or the lost gaps of one source that have the same reason.

    Attributes:
        count: Number of separate time ranges.
        seconds: Their total length.
        message: Description of the newest gap.
    """

    cluster: str
    source: str
    scope: str
    reason: str
    lost: bool
    count: int
    seconds: float
    since: datetime
    until: datetime
    message: str


def summarize_gaps(con: DuckDBPyConnection) -> list[GapSummary]:
    """Summarise the gaps of all sources. Adjacent gaps count as one."""
    rows = con.execute(
        """
        SELECT cluster, source, scope, reason, lost, count(*) FILTER (previous IS DISTINCT FROM since),
            sum(epoch(until) - epoch(since)), min(since), max(until), arg_max(message, until)
        FROM (
            SELECT *, lag(until) OVER (PARTITION BY cluster, source, scope, reason, lost ORDER BY since) AS previous
            FROM gaps
        ) GROUP BY cluster, source, scope, reason, lost ORDER BY ALL
        """
    ).fetchall()
    return [GapSummary(*row) for row in rows]
