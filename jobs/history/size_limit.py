"""Keep the database below ``store.max_size`` by deleting the oldest activations that the model has learned from.

The size is that of the blocks in use, because the file never shrinks. Activations expire in whole hours, so that the
loss of an hour is never measured again from a part of its runs.
"""

import math
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Final, NamedTuple

from duckdb import DuckDBPyConnection

from featurestore.microseconds import DAY_US, HOUR_US, from_micros
from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from featurestore.store.tables.arrivals import record_expiry
from interference.registry.slices import list_slices
from jobs.config import StoreSettings
from pipeline.errors import TemporaryError
from pipeline.formats import count_noun, format_bytes, format_minute

_RUN_TABLES: Final = ("activations", "activation_usage", "superseded_activations", "superseded_usage")
#: DuckDB frees deleted rows when it can merge their row groups, of 122,880 rows each. That is too coarse for a table
#: of up to this many rows, so such a table is written again.
_MAX_REWRITTEN_ROWS: Final = 1_000_000
#: A transaction deletes no further hour once it has this many activations.
_ROWS_PER_TRANSACTION: Final = 5_000_000
#: The newest slice cannot expire. With one activation for this many bytes, it takes a small part of the limit.
_BYTES_PER_SLICE_ROW: Final = 500
#: A store with a model and hardly any history has this size.
_EMPTY_STORE_BYTES: Final = 8 << 20
_MIN_SLICE_ROWS: Final = 2_000


class _Hour(NamedTuple):
    """An hour of a cluster's activations. Its start is in epoch microseconds."""

    start: int
    cluster: str
    rows: int


def limit_slice_rows(settings: StoreSettings, max_rows: int) -> int:
    """Return the size of the slices at which the older ones can expire before the database reaches its limit."""
    max_bytes = settings.resolve_max_size()
    if max_bytes is None:
        return max_rows
    return min(max_rows, max(_MIN_SLICE_ROWS, (max_bytes - _EMPTY_STORE_BYTES) // _BYTES_PER_SLICE_ROW))


def enforce_max_size(settings: StoreSettings, store: Store) -> str:
    """Delete activations until the database fits. Return what has expired or still does not fit, or ""."""
    max_bytes = settings.resolve_max_size()
    if max_bytes is None or (used := store.read(measure_used_bytes)) <= max_bytes:
        return ""
    hours = sorted(store.read(lambda con: list(_list_learned_hours(con))))
    bytes_per_run = store.read(_measure_run_bytes)
    n_expired = 0
    with suppress(TemporaryError):  # The next collection or training continues.
        while used > max_bytes and n_expired < len(hours):
            n_rows = min((used - max_bytes) / bytes_per_run, _ROWS_PER_TRANSACTION)
            stop = n_expired
            while n_rows > 0 and stop < len(hours):
                n_rows -= hours[stop].rows
                stop += 1
            store.write(partial(_delete_hours, hours=hours[n_expired:stop]))
            n_expired = stop
            used = store.read(measure_used_bytes)

    notes = []
    if expired := hours[:n_expired]:
        runs = count_noun(sum(hour.rows for hour in expired), "activation")
        until = format_minute(from_micros(expired[-1].start + HOUR_US))
        notes.append(f"{runs} from before {until} UTC expired early; the model keeps what it learned from them")
    if used > max_bytes:
        notes.append(
            f"the store still uses {format_bytes(used)}, because only older activations that the model has learned"
            " from can expire; run colocate learn, raise the limit, or shorten store.retention"
        )
    return f"store.max_size of {format_bytes(max_bytes)} was reached: {'; '.join(notes)}" if notes else ""


def measure_used_bytes(con: DuckDBPyConnection) -> int:
    """Return the size of the database's blocks that are in use."""
    query = "SELECT used_blocks * block_size FROM pragma_database_size() WHERE database_name = current_database()"
    return int(con.execute(query).fetchall()[0][0])


def estimate_capacity(con: DuckDBPyConnection, max_bytes: int, now: datetime) -> float | None:
    """Estimate how many seconds of activations fit next to the other data, at the rate of their last day.

    Returns None while the activations cover less than an hour.
    """
    query = 'SELECT epoch_us(min("start")), epoch_us(max("start")) FROM activations WHERE "start" <= ?'
    [[first, last]] = con.execute(query, [now]).fetchall()
    if first is None or last - first < HOUR_US:
        return None
    since = max(first, last - DAY_US)
    query = 'SELECT count(*), count(*) FILTER ("start" BETWEEN ? AND ?) FROM activations'
    [[n_stored, n_recent]] = con.execute(query, [from_micros(since), now]).fetchall()
    runs_per_s = n_recent / ((last - since) / 1e6)
    n_fitting = n_stored + (max_bytes - measure_used_bytes(con)) / _measure_run_bytes(con)
    return float(max(n_fitting, 0.0) / runs_per_s)


def _measure_run_bytes(con: DuckDBPyConnection) -> float:
    """Return the size of an activation with its resource usage, which a training adds to it."""
    size = 0.0
    for table in ("activations", "activation_usage"):
        query = f"""
            SELECT count(DISTINCT block_id) FILTER (block_id >= 0), sum(count) FILTER (column_path = '[0]'),
                (SELECT block_size FROM pragma_database_size() WHERE database_name = current_database())
            FROM pragma_storage_info('{table}')
        """
        [[n_blocks, n_rows, block_size]] = con.execute(query).fetchall()
        size += n_blocks * block_size / (n_rows or math.inf)
    return max(size, 1.0)


def _list_learned_hours(con: DuckDBPyConnection) -> Iterator[_Hour]:
    """Yield the hours whose slices have been fitted and measured, and which no later fit needs."""
    measured = {fingerprint for (fingerprint,) in con.execute("SELECT fingerprint FROM measured_slices").fetchall()}
    for cluster in training_data.list_clusters(con):
        if not (stored := list_slices(con, cluster)):
            continue
        histogram = training_data.read_histogram(con, cluster)
        needed_from = stored[-1].read_since
        for part in stored:
            has_grown = histogram.count(part.read_since, part.read_until) > part.rows
            if not part.merged and (has_grown or part.fingerprint not in measured):
                needed_from = min(needed_from, part.read_since)
        for start in sorted(set((histogram.start // HOUR_US * HOUR_US).tolist())):
            if start + HOUR_US <= needed_from and any(part.since <= start < part.until for part in stored):
                yield _Hour(start, cluster, histogram.count(start, start + HOUR_US))


def _delete_hours(con: DuckDBPyConnection, hours: list[_Hour]) -> None:
    """Delete the activations of some hours in time order, with their resource usage and their spans."""
    con.execute(
        "CREATE OR REPLACE TEMP TABLE expired_hours AS SELECT unnest(?) AS cluster, unnest(?) AS hour",
        [[hour.cluster for hour in hours], [hour.start // HOUR_US for hour in hours]],
    )
    is_expired = f"""
        "start" < ? AND (cluster, floor(epoch_us("start") / {HOUR_US})::BIGINT) IN (
            SELECT (cluster, hour) FROM expired_hours
        )
    """
    until = from_micros(hours[-1].start + HOUR_US)
    for table in (*_RUN_TABLES, "spans"):
        record_expiry(con, table, is_expired, until)
        [[n_deleted]] = con.execute(f"DELETE FROM {table} WHERE {is_expired}", [until]).fetchall()
        [[n_left]] = con.execute(f"SELECT count(*) FROM {table}").fetchall()
        if n_deleted and n_left <= _MAX_REWRITTEN_ROWS:
            con.execute(f"CREATE OR REPLACE TEMP TABLE remaining AS FROM {table}")
            con.execute(f"DELETE FROM {table}; INSERT INTO {table} FROM remaining; DROP TABLE remaining")
