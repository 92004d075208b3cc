"""The window that a learning run looks at, copied out in slices, so that nobody waits long for the file.

The runs of the hold-out, copied out of the store: what ran in the blocks that no fit sees, and beside them.

Each function takes the connection that `Store.read` or `Store.write` hands to its work.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import pairwise

import numpy as np
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.array_types import Ints
from featurestore.arrow import encode_strings
from featurestore.features import activations as features_activations
from featurestore.splits import HOLDOUT_BLOCK_US, HOLDOUT_ONE_IN, hash_nodes, is_holdout
from featurestore.store import queries, regions
from featurestore.store.database import Store
from featurestore.store.queries import query_arrow
from pipeline.records import Window
from pipeline.schemas import METRICS

#: The usage of pods that learning looks at.
TRAINING_METRICS = tuple(metric for metric in METRICS["pod"] if metric not in ("cpu_pressure", "io_pressure"))

#: Rows that one read copies.
ROWS_PER_READ = 250_000

_Reader = Callable[[DuckDBPyConnection, str, Window], pa.Table]

#: No history is older: a window before it, of a century at most, is still within the years that a datetime holds.
EARLIEST_TIME = datetime(200, 1, 1, tzinfo=UTC)

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_TIME_COLUMNS: Mapping[str, str] = {"activations": '"start"', "usage": '"at"'}

#: The columns of activations that learning has a use for.
_TRAINING_COLUMNS = (
    'activation_id, function, version, "start", "end", duration_ms, init_ms, status_code, memory_mb, timeout_ms,'
    " composite, node, pod, node_type"
)


def newest_activation_start(con: DuckDBPyConnection, cluster: str, now: datetime) -> datetime | None:
    """Return the newest start up to *now* of an activation of *cluster*, or None where there is none.

    A record of a clock that is years ahead must not hide a history that ended long ago; one that is centuries behind
    is of no history, as nothing could be told of the time before it.
    """
    told = 'SELECT max("start") FROM activations WHERE cluster = ? AND "start" >= ? AND "start" <= ?'
    row = con.execute(told, [cluster, EARLIEST_TIME, now]).fetchone()
    return row[0].astimezone(UTC) if row is not None and row[0] is not None else None


def oldest_activation_start(con: DuckDBPyConnection, cluster: str) -> datetime | None:
    """Return the oldest start of an activation of *cluster*, or None where there is none."""
    row = con.execute('SELECT min("start") FROM activations WHERE cluster = ?', [cluster]).fetchone()
    return row[0].astimezone(UTC) if row is not None and row[0] is not None else None


def choose_window(
    con: DuckDBPyConnection, cluster: str, now: datetime, span: timedelta, max_activations: int | None = None
) -> Window:
    """Return the last *span* up to *now*, or up to the newest activation of a history that ended before that.

    Of a history that comes from files alone it is the last *span* that is there: nothing is collected up to *now*.
    Where more than *most* activations started in it, it begins later, at the full hour from which on they are no
    more; the last hour is always in it.
    """
    last = newest_activation_start(con, cluster, now)
    ended = now if last is None else last + timedelta(seconds=1)
    until = now if last is None or last >= now - span else ended
    since = until - span
    if ended < until and queries.oldest_watermark(con, cluster, "activations") is None:
        since = ended - span
    if max_activations is not None:
        hours, counts = count_by_hour(con, cluster, "start", Window(since, until))
        beyond = np.flatnonzero(np.cumsum(counts[::-1])[::-1] > max_activations)
        if len(beyond):
            first = min(int(beyond[-1]) + 1, len(hours) - 1)
            since = max(since, _EPOCH + timedelta(hours=int(hours[first])))
    return Window(since, until)


def count_by_hour(con: DuckDBPyConnection, cluster: str, time: str, span: Window) -> tuple[Ints, Ints]:
    """Return the hours since the epoch, in order, and how many activations but composites had their *time* ("start",
    "end") in each within *span*."""
    found = con.execute(
        f"""
        SELECT epoch_us("{time}") // 3600000000 AS hour, count(*) AS runs FROM activations
        WHERE cluster = ? AND "{time}" >= ? AND "{time}" < ? AND NOT composite GROUP BY 1 ORDER BY 1
        """,
        [cluster, span.since, span.until],
    ).fetchall()
    hours, counts = np.array(found, np.int64).reshape(-1, 2).T
    return hours, counts


@dataclass(frozen=True, slots=True)
class PartialWindow:
    """What one transaction copied of *span*: *tables*, and the *slices* in which `rest` reads the others."""

    span: Window
    tables: Mapping[str, pa.Table]
    slices: Mapping[str, Sequence[Window]]

    @property
    def estimated_activations(self) -> int:
        """About how many there are, in whole slices."""
        return len(self.slices["activations"]) * ROWS_PER_READ


def read_window(store: Store, cluster: str, span: Window, part: int = ROWS_PER_READ) -> Mapping[str, pa.Table]:
    """Copy what learning needs of *span*: activations, placements, nodes, usage (of pods), declared, workflows.

    Drains of consistent regions stand among the activations, as runs of their region.

    The large ones are read in slices of about *part* rows, each of its own transaction, and their texts are put into
    dictionaries when the file is free again; what is one slice each is read in one transaction with all else. Rows
    that arrive meanwhile in a slice that was read are not seen.
    """
    return finish_window_read(store, cluster, store.read(lambda con: begin_window_read(con, cluster, span, part)))


def begin_window_read(
    con: DuckDBPyConnection, cluster: str, span: Window, part: int = ROWS_PER_READ
) -> PartialWindow:
    """Copy of *span* what one transaction should, for those who have other things to read in it too."""
    cuts = {name: split_window(con, name, cluster, span, part) for name in LARGE_TABLES}
    tables = {
        "placements": queries.read_placements(con, cluster, span.since, span.until),
        "nodes": queries.read_nodes(con, cluster, span.since),  # runs are on what their node was first known to be
        "declared": queries.read_declared_profiles(con, cluster),
        "workflows": queries.read_workflows(con, cluster),
    }
    if all(len(own) == 1 for own in cuts.values()):
        tables |= {name: read(con, cluster, span) for name, read in LARGE_TABLES.items()}
    return PartialWindow(span, tables, cuts)


def finish_window_read(store: Store, cluster: str, begun: PartialWindow) -> Mapping[str, pa.Table]:
    """Return the tables of `copy`: those that were *begun* with, and the large ones slice by slice."""
    found = dict(begun.tables)
    for name, read in LARGE_TABLES.items():
        if name in found:
            found[name] = _compact(found[name])
        else:
            reads = (partial(_read_slice, read, cluster, own) for own in begun.slices[name])
            found[name] = pa.concat_tables(_read_and_compact(store, reads)).unify_dictionaries()
    return found


def _read_and_compact(store: Store, reads: Iterable[Callable[[DuckDBPyConnection], pa.Table]]) -> list[pa.Table]:
    """Return the answers to *reads* as `_owned`: they are made so while the next is read, no more than three wait."""
    found = list[Future[pa.Table]]()
    with ThreadPoolExecutor(2, "copies") as beside:
        for read in reads:
            found.append(beside.submit(_compact, store.read(read)))
            if len(found) > 2:
                found[-3].result()
        return [each.result() for each in found]


def _read_slice(read: _Reader, cluster: str, span: Window, con: DuckDBPyConnection) -> pa.Table:
    return read(con, cluster, span)


def read_activations(con: DuckDBPyConnection, cluster: str, span: Window) -> pa.Table:
    """Copy the runs that started in *span*: activations, and drains of consistent regions as runs of their region.

    Columns: those of `pipeline.schemas.ACTIVATIONS` that learning has a use for. *end* is null for triggers and where
    it is not known; *composite* marks sequences, conductors and triggers, which have no pod of their own;
    *status_code* 0 is the only success, -1 an unknown one. In no particular order: to sort in the file takes longer.
    """
    found = queries.query_arrow(
        con,
        f'SELECT {_TRAINING_COLUMNS} FROM activations WHERE cluster = ? AND "start" >= ? AND "start" < ?',
        [cluster, span.since, span.until],
    )
    if regions.has_regions(con, cluster):
        drains = regions.read_drains(con, cluster, span.since, span.until)
        found = pa.concat_tables([found, drains.cast(found.schema)])
    return found


def _read_pod_usage(con: DuckDBPyConnection, cluster: str, span: Window) -> pa.Table:
    return queries.read_usage(con, cluster, "pod", span.since, span.until, TRAINING_METRICS)


#: What may be more than one transaction should copy.
LARGE_TABLES: Mapping[str, _Reader] = {
    "activations": read_activations,
    "usage": _read_pod_usage,
}


def split_window(
    con: DuckDBPyConnection, table: str, cluster: str, span: Window, part: int = ROWS_PER_READ
) -> list[Window]:
    """Cut *span* at full minutes into slices of about *part* rows of *table*; one slice where there are few."""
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
    return [Window(since, until) for since, until in pairwise([*cuts, span.until])]


def _compact(table: pa.Table) -> pa.Table:
    """Put texts that recur into dictionaries, and activations in order, in memory of the answer's own.

    What DuckDB hands over is freed as a whole: one column that is kept would keep the texts of all.
    """
    table = encode_strings(table)
    order = features_activations.chronological_order(table) if "activation_id" in table.schema.names else None
    return table.take(pa.array(np.arange(len(table), dtype=np.int32) if order is None else order))


def list_clusters(con: DuckDBPyConnection) -> list[str]:
    """Return the clusters of which there is history to learn from, or anything that was imported, sorted."""
    tables = ("activations", "placements", "declared_profiles", "node_specs")
    found = con.execute(" UNION ".join(f"SELECT cluster FROM {table}" for table in tables) + " ORDER BY 1")
    return [cluster for (cluster,) in found.fetchall()]


#: Runs that are looked at, the newest: more tell nothing more.
MAX_HOLDOUT_ROWS = 300_000

#: Blocks and activations from which on a history has evidence to spare: about eight blocks are set aside then.
MIN_BLOCKS_FOR_HOLDOUT, MIN_ACTIVATIONS_FOR_HOLDOUT = 8 * HOLDOUT_ONE_IN, 10_000

_HOLDOUT_ACTIVATIONS = """
SELECT u.node, u.function, u."start", u."end", u.latency_ms, b.hour,
    coalesce(a.init_ms, 0) > 0 AS cold, a.status_code = 0 AS success
FROM activation_use AS u
JOIN blocks AS b ON b.node = u.node AND b.hour = epoch_us(u."start") // $block
JOIN activations AS a ON a.cluster = u.cluster AND a.activation_id = u.activation_id AND a."start" = u."start"
WHERE u.cluster = $cluster AND u."start" >= $first AND u."start" < $until AND u."end" IS NOT NULL
    AND a."start" >= $first
UNION ALL BY NAME
SELECT u.node, u.function, u."start", u."end", NULL AS latency_ms, b.hour, false AS cold, false AS success
FROM activation_use AS u JOIN blocks AS b ON b.node = u.node AND b.hour = epoch_us(u."end") // $block
WHERE u.cluster = $cluster AND u."start" >= $since AND u."start" < $until AND u."end" >= $first
    AND epoch_us(u."start") // $block < epoch_us(u."end") // $block
ORDER BY hour DESC, "start" DESC LIMIT $most
"""

# From when on the newest are enough: to look all of a window up among the activations holds the file for seconds.
_HOLDOUT_CUTOFF = """
SELECT make_timestamptz(max(hour) * $block) FROM (
    SELECT b.hour, sum(count(*)) OVER (ORDER BY b.hour DESC) AS runs
    FROM activation_use AS u JOIN blocks AS b ON b.node = u.node AND b.hour = epoch_us(u."start") // $block
    WHERE u.cluster = $cluster AND u."start" >= $since AND u."start" < $until AND u."end" IS NOT NULL
    GROUP BY b.hour
) WHERE runs >= $most
"""


def read_holdout(con: DuckDBPyConnection, cluster: str, span: Window, max_rows: int = MAX_HOLDOUT_ROWS) -> pa.Table:
    """Copy the runs of *span* that touch a block that is set aside.

    Columns: node, function, start, end, latency_ms, hour, cold, success. *hour* (since the epoch) and node name the
    block; a run that began before it is no success there.
    """
    nodes = con.execute("SELECT DISTINCT node FROM activation_use WHERE cluster = ? AND node IS NOT NULL", [cluster])
    names = sorted(name for (name,) in nodes.fetchall())
    hours = np.arange(_block_number(span.since), _block_number(span.until) + 1)
    at = np.tile(hours * HOLDOUT_BLOCK_US, len(names))
    chosen = np.flatnonzero(is_holdout(np.repeat(hash_nodes(names), len(hours)), at))
    blocks = {
        "node": pa.array(names, pa.string()).take(pa.array(chosen // len(hours))),
        "hour": at[chosen] // HOLDOUT_BLOCK_US,
    }
    con.register("blocks", pa.table(blocks))
    given = {
        "cluster": cluster,
        "since": span.since,
        "until": span.until,
        "block": HOLDOUT_BLOCK_US,
        "most": max_rows,
    }
    [[first]] = con.execute(_HOLDOUT_CUTOFF, given).fetchall()
    found = query_arrow(con, _HOLDOUT_ACTIVATIONS, {**given, "first": max(span.since, first or span.since)})
    con.unregister("blocks")
    return found


def can_hold_out(con: DuckDBPyConnection, cluster: str, span: Window, *, already_held_out: bool) -> bool:
    """Return whether so much ran in *span* that a sixteenth of it can be spared.

    Where it is set *aside* already, half of that is enough: what is near the limit would change all the time.
    """
    least = 0.5 if already_held_out else 1.0
    [[count, hours, named]] = con.execute(
        """
        SELECT count(*), count(DISTINCT epoch_us("start") // ?), count(DISTINCT node)
        FROM activations WHERE cluster = ? AND "start" >= ? AND "start" < ?
        """,
        [HOLDOUT_BLOCK_US, cluster, span.since, span.until],
    ).fetchall()
    [[placed]] = con.execute(
        "SELECT count(DISTINCT node) FROM placements WHERE cluster = ? AND started < ? AND coalesce(ended, ?) > ?",
        [cluster, span.until, span.until, span.since],
    ).fetchall()
    blocks = hours * max(named, placed)
    return bool(count >= least * MIN_ACTIVATIONS_FOR_HOLDOUT and blocks >= least * MIN_BLOCKS_FOR_HOLDOUT)


def _block_number(at: datetime) -> int:
    return int(at.timestamp()) * 1_000_000 // HOLDOUT_BLOCK_US
