"""Choose the time period to train on, and read its data from the database.

Large tables are read in parts, one transaction each, so that other processes never wait long for the file.
"""

import zlib
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.array_types import Ints
from featurestore.arrow_conversion import encode_strings, to_ints
from featurestore.records.interference_classes import InterferenceClass
from featurestore.schemas import OTHER_PODS_MARGIN
from featurestore.store.engine.database import Store
from featurestore.store.engine.time_ranges import ALL_TIME, ROWS_PER_READ, split_table
from featurestore.store.engine.time_ranges import EARLIEST_TIME as EARLIEST_TIME
from featurestore.store.reads import imported_pods, sampling
from featurestore.store.tables import activation_pods, queries, regions, traced_pods
from featurestore.store.tables.queries import query_arrow
from pipeline.records import Period

#: Width of the buckets of a `Histogram`, in microseconds.
BUCKET_US = 300_000_000

_SAMPLES_PER_WINDOW = 4
_TIME_COLUMNS: Mapping[str, str] = {
    "activations": '"start"',
    "windows": '"time"',
    "calls": '"time"',
}

#: Until when an activation counts as running, in epoch microseconds.
_LAST_END = """if(composite, epoch_us("start"),
    coalesce(epoch_us("end"), epoch_us("start") + 1000 * least(coalesce(timeout_ms, 0), 86400000)))"""
#: The first condition lets DuckDB skip most row groups.
_IS_RUNNING = f'("end" > $until OR "end" IS NULL) AND {_LAST_END} > epoch_us($until)'

#: Activation columns that training reads.
_TRAINING_COLUMNS = (
    'activation_id, function, version, "start", "end", duration_ms, init_ms, status_code, memory_mb, timeout_ms,'
    " composite, node, pod, node_type, concurrency, false AS logged, parent_id"
)


def newest_activation_start(con: DuckDBPyConnection, cluster: str, now: datetime) -> datetime | None:
    """Return the latest activation start between `EARLIEST_TIME` and `now`, or None.

    Future timestamps are ignored, so that one record from a wrong clock cannot hide the real history.
    """
    query = 'SELECT max("start") FROM activations WHERE cluster = ? AND "start" >= ? AND "start" <= ?'
    [[newest]] = con.execute(query, [cluster, EARLIEST_TIME, now]).fetchall()
    return None if newest is None else newest.astimezone(UTC)


def choose_period(con: DuckDBPyConnection, cluster: str, now: datetime, span: timedelta) -> Period:
    """Choose the training period of a cluster, which has the length `span`.

    The period normally ends at `now`. If all activations are older than the period, it ends at the newest one. If the
    history was only imported, it starts `span` before the newest activation.
    """
    last = newest_activation_start(con, cluster, now)
    ended = now if last is None else last + timedelta(seconds=1)
    until = now if last is None or last >= now - span else ended
    is_imported = ended < until and not queries.has_watermark(con, cluster, "activations")
    return Period((ended if is_imported else until) - span, until)


@dataclass(frozen=True, slots=True)
class Histogram:
    """A cluster's activations by the bucket of time in which they started. Empty buckets are omitted.

    Attributes:
        start: Start of each bucket in epoch microseconds, ascending.
        rows: Number of activations.
        last_end: Their latest end. An activation without an end is assumed to last until its timeout.
    """

    start: Ints
    rows: Ints
    last_end: Ints

    def count(self, since: int, until: int) -> int:
        """Return the number of activations between the starts of two buckets."""
        return int(self.rows[slice(*np.searchsorted(self.start, [since, until]))].sum())


def read_histogram(
    con: DuckDBPyConnection, cluster: str, span: Period = ALL_TIME, bucket_us: int = BUCKET_US
) -> Histogram:
    """Summarise when a cluster's activations ran, including the checkpoints of stream jobs."""
    query = f"""
    SELECT floor(epoch_us("start") / $bucket)::BIGINT * $bucket, count(*), max(last_end) FROM (
        SELECT "start", {_LAST_END} AS last_end FROM activations WHERE cluster = $cluster
        UNION ALL SELECT started, epoch_us(ended) FROM region_spans WHERE cluster = $cluster AND kind = 'drain'
    ) WHERE "start" >= $since AND "start" < $until GROUP BY 1 ORDER BY 1
    """
    values = {"cluster": cluster, "bucket": bucket_us, "since": span.since, "until": span.until}
    return Histogram(*(to_ints(column, 0) for column in query_arrow(con, query, values).columns))


def count_running(con: DuckDBPyConnection, cluster: str, since: datetime, at: datetime) -> int:
    """Count the activations that started from one time on, and were running at another."""
    query = f"""
    SELECT count(*) FROM activations
    WHERE cluster = $cluster AND "start" >= $since AND "start" < $until AND {_IS_RUNNING}
    """
    return int(con.execute(query, {"cluster": cluster, "since": since, "until": at}).fetchall()[0][0])


def count_activations(
    con: DuckDBPyConnection, cluster: str, span: Period, collected_after: datetime = EARLIEST_TIME
) -> int:
    """Count the activations that started in a time range, without the checkpoints of stream jobs."""
    query = 'SELECT count(*) FROM activations WHERE cluster = ? AND "start" >= ? AND "start" < ? AND collected > ?'
    [[count]] = con.execute(query, [cluster, span.since, span.until, collected_after]).fetchall()
    return int(count)


# A later change to a pod or a node must not affect the digest of an earlier period. Activations may precede the first
# specification of their node, so its type counts whenever it was recorded.
_DIGEST = """
WITH all_runs AS NOT MATERIALIZED (
    FROM activations WHERE cluster = $cluster AND "start" >= $since AND "start" < $until
), runs AS NOT MATERIALIZED (
    FROM all_runs WHERE NOT $is_busy
), pods AS (
    FROM placements WHERE cluster = $cluster AND started < $until AND coalesce(ended, $until) > $since
), specs AS (
    FROM node_specs WHERE cluster = $cluster AND coalesce(valid_to, $until) > $since
)
SELECT
    (SELECT sum(hash("start", collected, function, node, node_type, parent_id)) FROM runs),
    (SELECT sum(hash(uid, node, function, function_from, started, least(ended, $until), cpu_limit_cores)) FROM pods),
    (SELECT sum(DISTINCT hash(node, node_type)) FROM specs
        WHERE node IN (SELECT node FROM runs UNION SELECT node FROM pods)),
    (SELECT sum(DISTINCT hash(kernel)) FROM specs WHERE valid_from < $until),
    (SELECT sum(hash("time", collected)) FROM windows WHERE cluster = $cluster
        AND "time" >= $since - $margin AND "time" < $until + $margin),
    (SELECT hash(count(*), max(collected)) FROM all_runs WHERE $is_busy),
    (SELECT count(*) FROM logged_pods WHERE cluster = $cluster
        AND "at" >= $since - $margin AND "at" < $until + $margin)
"""


def digest_period(
    con: DuckDBPyConnection, cluster: str, span: Period, *, is_busy: bool = False
) -> tuple[int | None, ...]:
    """Return numbers that change when the data that `read_period` returns for a time range changes.

    Each training checks all slices, so for a range that `is_busy`, only the number of its activations and the time of
    their last change count.
    """
    values = {"cluster": cluster, "since": span.since, "until": span.until, "margin": OTHER_PODS_MARGIN}
    digest = con.execute(_DIGEST, {**values, "is_busy": is_busy}).fetchall()[0]
    if is_busy:
        return *digest, sampling.is_declared_complete(con, cluster)
    unproven = "\n".join(sorted(sampling.read_samples(con, cluster, span)))
    return *digest, zlib.crc32(unproven.encode())


def read_period(
    store: Store, cluster: str, span: Period, part: int = ROWS_PER_READ, activations: pa.Table | None = None
) -> Mapping[str, pa.Table]:
    """Read the tables that are needed to fit the activations of one time range.

    Large tables are read in parts of about `part` rows. Rows that are added to a part after it has been read are not
    included. The caller may supply the `activations`, from `read_busy_activations`.

    Returns:
        The tables ``activations`` (sorted by start, including the checkpoints of stream jobs), ``placements`` (which
        pod ran on which node), ``nodes``, ``usage`` (measured per pod) and ``other_pods`` (usage windows of the pods
        that are not functions).
    """

    def read_large(read: Callable[..., pa.Table], table: str, period: Period) -> pa.Table:
        cuts = store.read(lambda con: split_period(con, table, cluster, period, part))
        parts = read_and_compact(store, (partial(read, cluster=cluster, span=cut) for cut in cuts))
        return pa.concat_tables(parts).unify_dictionaries()

    around = Period(span.since - OTHER_PODS_MARGIN, span.until + OTHER_PODS_MARGIN)
    tables = {
        "placements": store.read(lambda con: queries.read_placements(con, cluster, span.since, span.until)),
        "nodes": store.read(lambda con: queries.read_nodes(con, cluster, span.since)),
        "activations": read_large(read_activations, "activations", span) if activations is None else activations,
        "usage": read_large(_read_pod_usage, "usage", span),
        "other_pods": read_large(activation_pods.read_other_pods, "windows", around),
    }
    samples = store.read(lambda con: sampling.read_samples(con, cluster, span))
    if distorted := [function for function, sample in samples.items() if sample.is_distorted]:
        tables["activations"] = _mark_composite(tables["activations"], distorted)
    sampled = [function for function, sample in samples.items() if sample.is_partial]
    if len(traced := store.read(lambda con: _read_traced_placements(con, cluster, span, sampled))):
        tables["placements"] = pa.concat_tables([tables["placements"], traced], promote_options="default")
    return tables


def read_busy_activations(store: Store, cluster: str, span: Period, earliest: datetime, max_rows: int) -> pa.Table:
    """Read the first `max_rows` activations of a time range, sorted by start.

    As far as that limit allows, those that started from `earliest` on and were still running come before them.
    """
    n_rows = store.read(partial(count_activations, cluster=cluster, span=span))
    read = partial(read_activations, cluster=cluster)
    if n_rows >= max_rows:
        reads = [partial(read, span=span, selection=f'ORDER BY "start", activation_id LIMIT {max_rows}')]
    else:
        longest = f'AND {_IS_RUNNING} ORDER BY "end" DESC, activation_id LIMIT {max_rows - n_rows}'
        cuts = store.read(lambda con: split_period(con, "activations", cluster, span))
        reads = [partial(read, span=Period(earliest, span.since), selection=longest)]
        reads += [partial(read, span=cut) for cut in cuts]
    return pa.concat_tables(read_and_compact(store, reads)).unify_dictionaries()


def _read_traced_placements(con: DuckDBPyConnection, cluster: str, span: Period, sampled: list[str]) -> pa.Table:
    """Return the pods whose usage the traced runs share. Sampled runs would also get that of the hidden ones."""
    query = f"""
        FROM {traced_pods.SINGLE_FUNCTION_PODS}
        WHERE started < $until AND ended > $since AND NOT list_contains($sampled::VARCHAR[], function)
        ORDER BY started, uid
    """
    return query_arrow(con, query, {"cluster": cluster, "since": span.since, "until": span.until, "sampled": sampled})


def _mark_composite(activations: pa.Table, functions: list[str]) -> pa.Table:
    """Make some functions neither victims nor culprits. Like a sequence, they then only connect other activations."""
    is_marked = pc.or_(activations["composite"], pc.is_in(activations["function"], pa.array(functions)))
    return activations.set_column(activations.column_names.index("composite"), "composite", is_marked)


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


def read_activations(con: DuckDBPyConnection, cluster: str, span: Period, selection: str = "") -> pa.Table:
    """Return the activations that started in a time range, unsorted. Checkpoints of stream jobs are included.

    The column ``end`` is null for OpenWhisk triggers and if it is unknown. ``composite`` marks records that only
    invoke other functions (sequences, conductors and triggers). A ``status_code`` of 0 means success and -1 means
    unknown. A missing node and pod are taken from the invokers' logs, if the logged pod matches a recorded placement
    that does not belong to another function. ``logged`` is then true. A span's missing node is that of its pod.

    `selection` is SQL that continues the WHERE clause.
    """
    query = f"""
    SELECT {_TRAINING_COLUMNS} FROM activations WHERE cluster = $cluster AND "start" >= $since AND "start" < $until
    {selection}
    """
    if activation_pods.has_logged_pods(con, cluster):
        # The join has only an equality, because further conditions would turn it into a nested loop.
        applies = "a.node IS NULL AND l.node IS NOT NULL AND coalesce(l.function, a.function) = a.function"
        query = f"""
        SELECT a.* REPLACE (if({applies}, l.node, a.node) AS node, if({applies}, l.pod, a.pod) AS pod,
            coalesce({applies}, false) AS logged)
        FROM ({query}) AS a LEFT JOIN {activation_pods.LOGGED_PODS} AS l USING (activation_id)
        """
    if traced_pods.has_traced_pods(con, cluster):
        query = f"WITH a AS ({query}) {traced_pods.WITH_PLACED_NODES}"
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
LARGE_TABLES: Mapping[str, Callable[[DuckDBPyConnection, str, Period], pa.Table]] = {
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
        table = "windows"
        part = part // _SAMPLES_PER_WINDOW
    return split_table(con, table, _TIME_COLUMNS[table], cluster, span, part)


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
    """Return whether a cluster has any input for the activation model: activations, drains, slices or profiles."""
    tables = ("activations", "region_spans", "(FROM slices WHERE source = 'activations')", "declared_profiles")
    [[exists]] = con.execute(
        "SELECT " + " OR ".join(f"EXISTS (FROM {table} WHERE cluster = $cluster)" for table in tables),
        {"cluster": cluster},
    ).fetchall()
    return bool(exists)


def list_clusters(con: DuckDBPyConnection) -> list[str]:
    """Return the sorted names of the clusters that have activations, windows, placements, profiles or nodes."""
    tables = ("activations", "placements", "declared_profiles", "node_specs", "windows", "slices")
    result = con.execute(" UNION ".join(f"SELECT cluster FROM {table}" for table in tables) + " ORDER BY 1")
    return [cluster for (cluster,) in result.fetchall()]


def read_imported_classes(con: DuckDBPyConnection, cluster: str) -> dict[str, str]:
    """Return the interference class of each function for which a user has imported one and not withdrawn it."""
    query = "SELECT function, interference_class FROM declared_profiles WHERE cluster = ? AND interference_class <> ?"
    renamed = traced_pods.find_imported_functions(con, cluster)
    rows = con.execute(query, [cluster, InterferenceClass.UNKNOWN.value]).fetchall()
    return {renamed.get(name, name): interference_class for name, interference_class in rows}


def read_imported_profiles(con: DuckDBPyConnection, cluster: str) -> pa.Table:
    """Apply `queries.read_declared_profiles`, and give a profile under a workload's name to its function."""
    profiles = queries.read_declared_profiles(con, cluster)
    renamed = traced_pods.find_imported_functions(con, cluster)
    names = pa.array([renamed.get(name, name) for name in profiles["function"].to_pylist()], pa.string())
    return profiles.set_column(profiles.column_names.index("function"), "function", names)
