"""Choose the time period to train on, and read its data from the database.

Large tables are read in slices, one transaction each, so that other processes never wait long for the file.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import pairwise

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.array_types import Ints
from featurestore.arrow_conversion import encode_strings
from featurestore.schemas import OTHER_PODS, OTHER_PODS_MARGIN
from featurestore.store import imported_pods, lineage_and_pods, queries, regions
from featurestore.store.database import Store
from featurestore.store.queries import query_arrow
from pipeline.records import Period

#: Approximate number of rows per read transaction.
ROWS_PER_READ = 250_000

_Reader = Callable[[DuckDBPyConnection, str, Period], pa.Table]

#: Older activations are ignored, so that subtracting a period of up to a century cannot overflow `datetime`.
EARLIEST_TIME = datetime(200, 1, 1, tzinfo=UTC)

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SAMPLES_PER_WINDOW = 4
_TIME_COLUMNS: Mapping[str, str] = {"activations": '"start"', "windows": '"time"'}

#: Activation columns that training reads.
_TRAINING_COLUMNS = (
    'activation_id, function, version, "start", "end", duration_ms, init_ms, status_code, memory_mb, timeout_ms,'
    " composite, node, pod, node_type, concurrency, false AS logged"
)


def newest_activation_start(con: DuckDBPyConnection, cluster: str, now: datetime) -> datetime | None:
    """Return the latest activation start between `EARLIEST_TIME` and `now`, or None.

    Future timestamps are ignored, so that one record from a wrong clock cannot hide the real history.
    """
    query = 'SELECT max("start") FROM activations WHERE cluster = ? AND "start" >= ? AND "start" <= ?'
    row = con.execute(query, [cluster, EARLIEST_TIME, now]).fetchone()
    return row[0].astimezone(UTC) if row is not None and row[0] is not None else None


def choose_period(
    con: DuckDBPyConnection, cluster: str, now: datetime, span: timedelta, max_activations: int | None = None
) -> Period:
    """Choose the training period of a cluster.

    The period normally covers the last `span` before `now`. If all activations are older than that, it ends at the
    newest activation. If the history was only imported, it starts `span` before the newest activation.

    Args:
        con: Store connection.
        cluster: Cluster name.
        now: Current time.
        span: Length of the period.
        max_activations: If the period has more activations, it is shortened by whole hours from the start.
            The last hour is always included.
    """
    last = newest_activation_start(con, cluster, now)
    ended = now if last is None else last + timedelta(seconds=1)
    until = now if last is None or last >= now - span else ended
    since = until - span
    if ended < until and queries.oldest_watermark(con, cluster, "activations") is None:
        since = ended - span
    if max_activations is not None:
        hours, counts = count_by_hour(con, cluster, "start", Period(since, until))
        beyond = np.flatnonzero(np.cumsum(counts[::-1])[::-1] > max_activations)
        if len(beyond):
            first = min(int(beyond[-1]) + 1, len(hours) - 1)
            since = max(since, _EPOCH + timedelta(hours=int(hours[first])))
    return Period(since, until)


def count_by_hour(con: DuckDBPyConnection, cluster: str, time: str, span: Period) -> tuple[Ints, Ints]:
    """Count the activations in each hour of a time range, by their start or end time.

    OpenWhisk sequences, conductors and triggers are not counted, because they only invoke other functions.

    Returns:
        The hours since the epoch that have activations, in ascending order, and the count for each.
    """
    rows = con.execute(
        f"""
        SELECT epoch_us("{time}") // 3600000000 AS hour, count(*) AS runs FROM activations
        WHERE cluster = ? AND "{time}" >= ? AND "{time}" < ? AND NOT composite GROUP BY 1 ORDER BY 1
        """,
        [cluster, span.since, span.until],
    ).fetchall()
    hours, counts = np.array(rows, np.int64).reshape(-1, 2).T
    return hours, counts


@dataclass(frozen=True, slots=True)
class PartialRead:
    """A half-finished read of training data: the tables read so far, and the time slices of the large tables."""

    span: Period
    tables: Mapping[str, pa.Table]
    slices: Mapping[str, Sequence[Period]]


def read_period(store: Store, cluster: str, span: Period, part: int = ROWS_PER_READ) -> Mapping[str, pa.Table]:
    """Read from the database all tables that are needed to train a cluster's model on one time range.

    Activations and usage are read in slices of about `part` rows. Rows that are added to a slice after it has been
    read are not included.

    Returns:
        The tables ``activations`` (sorted by start, including the checkpoints of stream jobs), ``placements`` (which
        pod ran on which node), ``nodes``, ``usage`` (measured per pod), ``declared`` (the resource usage that users
        specified), ``workflows``, ``lineage`` and ``other_pods`` (usage windows of the pods that are not functions).
    """
    return finish_period_read(store, cluster, store.read(lambda con: begin_period_read(con, cluster, span, part)))


def begin_period_read(con: DuckDBPyConnection, cluster: str, span: Period, part: int = ROWS_PER_READ) -> PartialRead:
    """Read the small training tables of a time period, and plan the time slices in which to read the large ones.

    This is the first transaction of `read_period`, for callers that need other reads in the same transaction.
    """
    cuts = {name: split_period(con, name, cluster, span, part) for name in LARGE_TABLES}
    tables = {
        "placements": queries.read_placements(con, cluster, span.since, span.until),
        "nodes": queries.read_nodes(con, cluster, span.since),  # includes each node's first specification
        "declared": queries.read_declared_profiles(con, cluster),
        "workflows": queries.read_workflows(con, cluster),
        "lineage": lineage_and_pods.read_lineage(con, cluster),
    }
    if all(len(table_slices) == 1 for table_slices in cuts.values()):
        tables |= {name: read(con, cluster, span) for name, read in LARGE_TABLES.items()}
    around = Period(span.since - OTHER_PODS_MARGIN, span.until + OTHER_PODS_MARGIN)
    exists = "SELECT 1 FROM {} WHERE cluster = ? AND {} >= ? LIMIT 1"
    has_both = all(
        con.execute(exists.format(name, _TIME_COLUMNS[name]), [cluster, around.since]).fetchall()
        for name in ("windows", "activations")
    )
    cuts["other_pods"] = split_period(con, "windows", cluster, around, part) if has_both else []
    return PartialRead(span, tables, cuts)


def finish_period_read(store: Store, cluster: str, partial_read: PartialRead) -> Mapping[str, pa.Table]:
    """Read the activations and usage samples that `begin_period_read` left, and return all training tables."""
    tables = dict(partial_read.tables)
    for name, read in LARGE_TABLES.items():
        if name in tables:
            tables[name] = _compact(tables[name])
        else:
            reads = (partial(_read_slice, read, cluster, time_slice) for time_slice in partial_read.slices[name])
            tables[name] = pa.concat_tables(read_and_compact(store, reads)).unify_dictionaries()
    other_pods = (
        store.read(partial(_read_slice, lineage_and_pods.read_other_pods, cluster, time_slice))
        for time_slice in partial_read.slices["other_pods"]
    )
    return {**tables, "other_pods": pa.concat_tables([OTHER_PODS.empty_table(), *other_pods])}


def read_and_compact(store: Store, reads: Iterable[Callable[[DuckDBPyConnection], pa.Table]]) -> list[pa.Table]:
    """Run database reads in order, while background threads sort and dictionary-encode the resulting tables.

    At most three tables are pending at a time.
    """
    futures = list[Future[pa.Table]]()
    with ThreadPoolExecutor(2, "copies") as pool:
        for read in reads:
            futures.append(pool.submit(_compact, store.read(read)))
            if len(futures) > 2:
                futures[-3].result()
        return [future.result() for future in futures]


def _read_slice(read: _Reader, cluster: str, span: Period, con: DuckDBPyConnection) -> pa.Table:
    return read(con, cluster, span)


def read_activations(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    """Return the activations that started in a time range, unsorted. Checkpoints of stream jobs are included.

    The column ``end`` is null for OpenWhisk triggers and if it is unknown. ``composite`` marks records that only
    invoke other functions (sequences, conductors and triggers). A ``status_code`` of 0 means success and -1 means
    unknown. A missing node and pod are taken from the invokers' logs, if the logged pod matches a recorded placement
    that does not belong to another function. ``logged`` is then true.
    """
    query = f"""
    SELECT {_TRAINING_COLUMNS} FROM activations WHERE cluster = $cluster AND "start" >= $since AND "start" < $until
    """
    if lineage_and_pods.has_logged_pods(con, cluster):
        # The join has only an equality, because further conditions would turn it into a nested loop.
        applies = "a.node IS NULL AND l.node IS NOT NULL AND coalesce(l.function, a.function) = a.function"
        query = f"""
        SELECT a.* REPLACE (if({applies}, l.node, a.node) AS node, if({applies}, l.pod, a.pod) AS pod,
            coalesce({applies}, false) AS logged)
        FROM ({query}) AS a LEFT JOIN {lineage_and_pods.LOGGED_PODS} AS l USING (activation_id)
        """
    activations = query_arrow(con, query, {"cluster": cluster, "since": span.since, "until": span.until})
    if regions.has_regions(con, cluster):
        drains = regions.read_drains(con, cluster, span.since, span.until)
        activations = pa.concat_tables([activations, drains.cast(activations.schema)])
    return activations


def _read_pod_usage(con: DuckDBPyConnection, cluster: str, span: Period) -> pa.Table:
    return query_arrow(
        con,
        f'FROM {imported_pods.POD_USAGE} ORDER BY "at", namespace, name, metric',
        {"cluster": cluster, "since": span.since, "until": span.until},
    )


#: Readers of the tables that may be too large for one transaction.
LARGE_TABLES: Mapping[str, _Reader] = {
    "activations": read_activations,
    "usage": _read_pod_usage,
}


def split_period(
    con: DuckDBPyConnection, table: str, cluster: str, span: Period, part: int = ROWS_PER_READ
) -> list[Period]:
    """Split a time range at whole minutes into shorter ranges that each cover about `part` rows of a table.

    Each range can then be read in one short transaction.
    """
    if table == "usage":  # the samples are derived from windows
        table, part = "windows", part // _SAMPLES_PER_WINDOW
    time = _TIME_COLUMNS[table]
    rows = con.execute(
        f"""
        SELECT epoch_us({time}) // 60000000, count(*) FROM {table}
        WHERE cluster = ? AND {time} >= ? AND {time} < ? GROUP BY 1 ORDER BY 1
        """,
        [cluster, span.since, span.until],
    ).fetchall()
    cuts = [span.since]
    seen = 0
    for minute, count in rows:
        at = _EPOCH + timedelta(minutes=minute)
        if seen and seen + count > part and at > cuts[-1]:
            cuts.append(at)
            seen = 0
        seen += count
    return [Period(since, until) for since, until in pairwise([*cuts, span.until])]


def _compact(table: pa.Table) -> pa.Table:
    """Dictionary-encode strings, sort activations, and copy the table out of DuckDB's buffers.

    DuckDB frees a result only as a whole, so without the copy one retained column would keep all others in memory.
    """
    if "activation_id" in table.schema.names:
        order = pc.sort_indices(table, [("start", "ascending"), ("activation_id", "ascending")])
    else:
        order = pa.array(np.arange(len(table), dtype=np.int32))
    return encode_strings(table).take(order)


def has_function_data(con: DuckDBPyConnection, cluster: str) -> bool:
    """Return whether a cluster has any input for the activation model: activations, drains or declared profiles."""
    tables = ("activations", "region_spans", "declared_profiles")
    [[exists]] = con.execute(
        "SELECT " + " OR ".join(f"EXISTS (FROM {table} WHERE cluster = $cluster)" for table in tables),
        {"cluster": cluster},
    ).fetchall()
    return bool(exists)


def list_clusters(con: DuckDBPyConnection) -> list[str]:
    """Return the sorted names of the clusters that have activations, windows, placements, profiles or nodes."""
    tables = ("activations", "placements", "declared_profiles", "node_specs", "windows")
    result = con.execute(" UNION ".join(f"SELECT cluster FROM {table}" for table in tables) + " ORDER BY 1")
    return [cluster for (cluster,) in result.fetchall()]
