"""Choose the period of latency and usage windows to train on, and read its rows."""

from collections.abc import Collection
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import compress

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.arrow_conversion import encode_strings
from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from featurestore.store.tables.queries import query_arrow
from pipeline.records import Period
from pipeline.schemas import WINDOW_MEASUREMENTS, WINDOWS

_IN_PERIOD = 'FROM windows WHERE cluster = ? AND "time" >= ? AND "time" < ?'
_COLUMNS = ", ".join(f'"{name}"' for name in WINDOWS.names)
_CHECKSUM = f"bit_xor(hash({_COLUMNS}))"


def choose_period(
    con: DuckDBPyConnection, cluster: str, now: datetime, length: timedelta, max_rows: int | None = None
) -> Period | None:
    """Choose the period whose windows are used for training, or return None if the cluster has no windows.

    The period ends with the newest window, so that history from the past is used like current history. Windows that
    start after `now` are ignored.

    Args:
        con: Store connection.
        cluster: Cluster name.
        now: Current time.
        length: Maximum length of the period.
        max_rows: If the period has more rows, it is shortened by whole hours from the start. The last day is always
            included, so that it has a run of every nightly job.
    """
    query = f'SELECT max("time") {_IN_PERIOD}'
    [[newest]] = con.execute(query, [cluster, training_data.EARLIEST_TIME, now]).fetchall()
    if newest is None:
        return None
    query = 'SELECT min(seconds) FROM windows WHERE cluster = ? AND "time" = ?'
    [[seconds]] = con.execute(query, [cluster, newest]).fetchall()
    until = newest.astimezone(UTC) + timedelta(seconds=seconds)
    hours = con.execute(
        f"""
        SELECT min("time"), count(*) {_IN_PERIOD} GROUP BY epoch_us("time") // 3600000000 ORDER BY 1 DESC
        """,
        [cluster, min(until - length, newest), until],
    ).fetchall()
    since, n_rows = hours[0]
    for first, count in hours[1:]:
        n_rows += count
        if max_rows is not None and n_rows > max_rows and until - since >= timedelta(days=1):
            break
        since = first
    return Period(since.astimezone(UTC), until)


def summarize_days(
    con: DuckDBPyConnection, cluster: str, now: datetime, day_start: timedelta
) -> list[tuple[int, int, float, int]]:
    """Describe the windows of each day that has begun by `now`, in time order. Days begin at `day_start` UTC.

    Returns:
        The day since the epoch, its number of rows, the hours between its first and last window, and a checksum.
    """
    query = f"""
        SELECT (epoch_ms("time") // 1000 - {day_start.seconds}) // 86400 AS day, count(*),
            (epoch(max("time")) - epoch(min("time"))) / 3600, {_CHECKSUM}
        {_IN_PERIOD} GROUP BY day ORDER BY day
    """
    midnight = (now - day_start).astimezone(UTC).replace(hour=0, minute=0, second=0, microsecond=0) + timedelta(
        days=1
    )
    return con.execute(query, [cluster, training_data.EARLIEST_TIME, midnight + day_start]).fetchall()


def read_windows(
    store: Store, cluster: str, period: Period, measurements: Collection[str] = WINDOW_MEASUREMENTS
) -> pa.Table:
    """Read the windows that start in a period, in short transactions.

    Returns:
        The columns of `pipeline.schemas.WINDOWS`, in the stored order. Strings are dictionary-encoded. The columns
        of other `measurements`, and those without any value, share one array of nulls.
    """
    query = f"SELECT {', '.join(f'count({name})' for name in measurements)} {_IN_PERIOD}"
    [counts] = store.read(lambda con: con.execute(query, [cluster, period.since, period.until]).fetchall())
    empty = set(WINDOW_MEASUREMENTS).difference(compress(measurements, counts))
    columns = ", ".join(f'"{name}"' for name in WINDOWS.names if name not in empty)

    def read_slice(con: DuckDBPyConnection, part: Period) -> pa.Table:
        return query_arrow(con, f"SELECT {columns} {_IN_PERIOD}", [cluster, part.since, part.until])

    slices = store.read(lambda con: training_data.split_period(con, "windows", cluster, period))
    tables = training_data.read_and_compact(store, (partial(read_slice, part=part) for part in slices))
    windows = pa.concat_tables(tables).unify_dictionaries()
    nulls = pa.nulls(len(windows), pa.float64())
    return pa.table({name: nulls if name in empty else windows[name] for name in WINDOWS.names})


def count_windows(con: DuckDBPyConnection, cluster: str, period: Period) -> int:
    """Count the windows that start in a period."""
    [(count,)] = con.execute(f"SELECT count(*) {_IN_PERIOD}", [cluster, period.since, period.until]).fetchall()
    return int(count)


def read_workloads(con: DuckDBPyConnection, cluster: str, period: Period, workloads: Collection[str]) -> pa.Table:
    """Read the windows of some workloads. Rows without a workload hold the CPU usage of all others on each node."""
    query = f"""
        SELECT {_COLUMNS} {_IN_PERIOD} AND workload IN (SELECT unnest(?)) UNION ALL BY NAME
        SELECT "time", seconds, node, sum(cpu_cores) AS cpu_cores {_IN_PERIOD} AND workload NOT IN (SELECT unnest(?))
        GROUP BY ALL
    """
    return encode_strings(query_arrow(con, query, 2 * [cluster, period.since, period.until, list(workloads)]))
