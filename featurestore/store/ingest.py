"""What a collection brought goes into the store: deduplicated, anti-joined, with its watermark, in one transaction.

Everything long (reading JSON, judging, deduplicating) is done in a staging database before the file is opened.

Records that come late, even later than the overlap that collections read again, are kept like any other: a batch is
compared with what is stored in the batch's own range of start times, wherever the watermark stands. The watermark
only says from where the next collection reads; it never moves back.

What a file says of activations that are known: where they ran is taken up, what contradicts them is not.

A collection reads again what it has read, and the same id has the same start. Who writes files corrects them: a node
is added, times move. Ids are therefore looked for at any time, once for all of the files, and in a long history
slice by slice: to look through a hundred million at once held the file for as long as others wait for it.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import pairwise
from typing import cast

import pyarrow.compute as pc
import structlog
from duckdb import DuckDBPyConnection

from featurestore.store import activations, queries, upserts
from featurestore.store.database import (
    YIELD_DELAY_S,
    StagedBatch,
    Store,
    execute_counting,
    single_threaded,
    staging_connection,
)
from pipeline.records import Batch

#: Known activations that one transaction looks through, about; and how many starts of them tell where to cut.
RECONCILE_SLICE_ROWS, _SAMPLES_PER_SLICE = 4_000_000, 8
_ALL_TIME = (datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC))
_IN_SLICE = 'a.cluster = $cluster AND a."start" >= $since AND a."start" < $until'

#: Where an activation ran, which OpenWhisk's own records do not say.
_PLACEMENT_COLUMNS = ("node", "pod", "node_type")
_ADDS_PLACEMENT = " OR ".join(f"a.{name} IS NULL AND s.{name} IS NOT NULL" for name in _PLACEMENT_COLUMNS)
_COMPARED_COLUMNS = ("start", "end", "function", "status_code", *_PLACEMENT_COLUMNS)

_SET_PLACEMENT = ", ".join(f"{name} = coalesce(a.{name}, s.{name})" for name in _PLACEMENT_COLUMNS)

_FILL_PLACEMENTS = f"""
UPDATE activations AS a SET collected = $collected, {_SET_PLACEMENT} FROM staged AS s
WHERE {_IN_SLICE} AND a.activation_id = s.activation_id AND s.verdict IS NULL AND ({_ADDS_PLACEMENT})
"""

# A file that does not say where a run was contradicts nothing.
_CONFLICT_CONDITION = " OR ".join(
    f'a."{name}" IS DISTINCT FROM '
    + (f'coalesce(s."{name}", a."{name}")' if name in _PLACEMENT_COLUMNS else f's."{name}"')
    for name in _COMPARED_COLUMNS
)
_FIND_CONFLICTS = f"""
CREATE OR REPLACE TEMP TABLE differ AS SELECT s.rowid AS place, a."start" IS DISTINCT FROM s."start" AS elsewhere
FROM staged AS s JOIN activations AS a ON a.activation_id = s.activation_id
WHERE {_IN_SLICE} AND s.verdict IS NULL AND ({_CONFLICT_CONDITION})
"""


def reconcile_import(store: Store, staged: DuckDBPyConnection, cluster: str, collected: datetime) -> tuple[int, int]:
    """Take up where known activations ran from the rows in *staged* (`openwhisk`) that say so, and leave out those
    that are known at another time; return how many were told more, and how many of the others contradict."""
    told = differ = 0
    for number, span in enumerate(
        pairwise([_ALL_TIME[0], *store.read(partial(_slice_boundaries, cluster=cluster)), _ALL_TIME[1]])
    ):
        time.sleep(YIELD_DELAY_S if number else 0.0)
        filled, others = store.write(
            partial(_reconcile_slice, cluster=cluster, collected=collected, span=span), staged
        )
        told, differ = told + filled, differ + others
    return told, differ


def _slice_boundaries(con: DuckDBPyConnection, cluster: str) -> list[datetime]:
    """Return starts, ascending, between which about `SLICE` activations are known."""
    every = max(RECONCILE_SLICE_ROWS // _SAMPLES_PER_SLICE, 1)
    [[last]] = con.execute("SELECT coalesce(max(rowid), 0) FROM activations").fetchall()
    rows = ", ".join(map(str, range(0, last + 1, every)))  # named one by one, or all others are read as well
    asked = f'SELECT "start" FROM activations WHERE cluster = ? AND rowid IN ({rows}) ORDER BY 1'
    starts = con.execute(asked, [cluster]).fetchall()
    return [start for (start,) in starts[:: RECONCILE_SLICE_ROWS // every][1:]]


def _reconcile_slice(
    con: DuckDBPyConnection, cluster: str, collected: datetime, span: tuple[datetime, datetime]
) -> tuple[int, int]:
    values = {"cluster": cluster, "since": span[0], "until": span[1]}
    # Mostly none is known, which the ids alone tell.
    any_known = f"SELECT 1 FROM activations AS a SEMI JOIN staged USING (activation_id) WHERE {_IN_SLICE} LIMIT 1"
    if not con.execute(any_known, values).fetchall():
        return 0, 0
    filled = execute_counting(con, _FILL_PLACEMENTS, values | {"collected": collected})
    con.execute(_FIND_CONFLICTS, values)
    con.execute("DELETE FROM staged USING differ WHERE staged.rowid = differ.place AND differ.elsewhere")
    [[differ]] = con.execute("SELECT count(DISTINCT place) FROM differ").fetchall()
    return filled, int(differ)


_log = structlog.get_logger(__name__)

#: The source of what comes from files.
IMPORT_SOURCE = "import"

#: Activations that one transaction writes at most: whole row groups, as `samples.PART`.
ACTIVATIONS_PER_TRANSACTION = 245_760


@dataclass(frozen=True, slots=True)
class IngestResult:
    """What became of a batch.

    *rows* are new, changed or gone, *duplicates* known before or given twice, *refused* what the store could not use
    beside the batch's own refusals, *noise* health actions left out, and *late* those of the new rows that are from
    before the watermark less the overlap. *differ* counts activations of a file that are known, and otherwise.
    """

    rows: int = 0
    duplicates: int = 0
    rejected: int = 0
    health_checks: int = 0
    late: int = 0
    conflicts: int = 0

    def __add__(self, other: "IngestResult") -> "IngestResult":
        return IngestResult(
            self.rows + other.rows,
            self.duplicates + other.duplicates,
            self.rejected + other.rejected,
            self.health_checks + other.health_checks,
            self.late + other.late,
            self.conflicts + other.conflicts,
        )


def ingest(
    store: Store,
    cluster: str,
    batch: Batch,
    *,
    collected: datetime,
    overlap: timedelta,
    source: str = "",
    started: datetime | None = None,
) -> IngestResult:
    """Write *batch* of *cluster*, as it was at *collected*; the same batch again adds nothing.

    The watermark of (*source*, default the table's name; ``batch.scope``) moves to ``batch.watermark``, never back,
    and where *started* is given a run from then to *collected* is recorded, both in the same transaction. Raises
    `pipeline.errors.BadInput` for a file that holds no records, and as `Store.write` does; then nothing of the batch
    was written. Only more than `PART` activations or `samples.PART` samples, such as a large cluster has, take
    several transactions, the last of which moves the watermark; being killed between is mended by the repetition.
    """
    source = source or batch.table

    def finish(con: DuckDBPyConnection, written: IngestResult) -> IngestResult:
        if batch.watermark is not None:
            queries.advance_watermark(con, cluster, source, batch.scope, batch.watermark)
        if started is not None:
            refused = written.rejected + len(batch.rejected)
            run = queries.JobRun(cluster, source, started, collected, written.rows, refused)
            queries.record_run(con, run)
        return written

    with staging_connection(store.spill_directory) as con:
        *parts, last = _prepare(con, cluster, batch, collected, overlap, source)
        written = IngestResult()
        if source == IMPORT_SOURCE and batch.table == "activations" and (batch.rows is not None or batch.files):
            told, differ = reconcile_import(store, con, cluster, collected)
            written = IngestResult(rows=told, duplicates=-told, conflicts=differ)
        for part in parts:
            written += store.write(part, prepared=con)
        return store.write(lambda con: finish(con, written + last(con)), prepared=con)


WriteStep = Callable[[DuckDBPyConnection], IngestResult]


def _prepare(
    con: DuckDBPyConnection, cluster: str, batch: Batch, collected: datetime, overlap: timedelta, source: str
) -> list[WriteStep]:
    if batch.table == "activations":
        return _prepare_activations(con, cluster, batch, collected, overlap, source)
    listed, unusable = upserts.stage_batch(con, batch)
    given = batch.rows.num_rows if batch.rows is not None else 0
    if batch.table == "usage":
        return _prepare_usage(con, cluster, IngestResult(duplicates=given - unusable, rejected=unusable))
    whole = StagedBatch(cluster, _listing_time(batch, collected), batch.complete and batch.rows is not None)
    merge = upserts.MERGES[batch.table]

    def work(con: DuckDBPyConnection) -> IngestResult:
        rows = merge(con, whole) if listed or whole.complete else 0
        return IngestResult(rows, max(0, given - unusable - rows), unusable)

    return [work]


def _prepare_usage(con: DuckDBPyConnection, cluster: str, seen: IngestResult) -> list[WriteStep]:
    def work(con: DuckDBPyConnection, part: upserts.SampleRange) -> IngestResult:
        rows = upserts.merge_samples(con, cluster, part)
        return IngestResult(rows, -rows)

    parts: list[WriteStep] = [partial(work, part=part) for part in upserts.split_samples(con)]
    end = parts.pop() if parts else lambda _: IngestResult()
    return [*parts, lambda con: seen + end(con)]


def _listing_time(batch: Batch, collected: datetime) -> datetime:
    """Return when the list was made, as its rows say; an empty list at the time of its collection."""
    if batch.rows is None or not batch.rows.num_rows or batch.table not in ("nodes", "placements"):
        return collected
    return cast(datetime, pc.max(batch.rows["at"]).as_py())


def _prepare_activations(
    con: DuckDBPyConnection, cluster: str, batch: Batch, collected: datetime, overlap: timedelta, source: str
) -> list[WriteStep]:
    if batch.rows is not None:
        activations.stage_rows(con, batch.rows)
    elif batch.files:
        activations.stage_files(con, batch.files)
    else:
        return [lambda _: IngestResult()]
    verdicts = dict(con.execute("SELECT verdict, count(*) FROM staged GROUP BY verdict").fetchall())
    good, noise = verdicts.pop(None, 0), verdicts.pop(activations.HEALTH_CHECK_VERDICT, 0)
    if verdicts and source != IMPORT_SOURCE:  # who imports is told of each
        _log.warning("activation records refused", cluster=cluster, scope=batch.scope, reasons=verdicts)
    twice = _deduplicate(con)

    def work(con: DuckDBPyConnection, first: datetime | None, last: datetime | None) -> IngestResult:
        before = queries.read_watermark(con, cluster, source, batch.scope)
        values = {"cluster": cluster, "first": first, "last": last}
        late = 0
        if before is not None and first is not None and first < before - overlap:
            [[late]] = con.execute(
                f'SELECT count(*) FROM {_NEW_ACTIVATIONS} AND "start" < $edge', values | {"edge": before - overlap}
            ).fetchall()
        with single_threaded(con):
            [[rows]] = con.execute(
                f"INSERT INTO activations SELECT $cluster, * EXCLUDE (verdict), $collected FROM {_NEW_ACTIVATIONS}",
                values | {"collected": collected},
            ).fetchall()
        return IngestResult(rows=rows, duplicates=-rows, late=late)

    seen = IngestResult(duplicates=good, rejected=sum(verdicts.values()), health_checks=noise)
    *parts, end = [partial(work, first=first, last=last) for first, last in _split_by_start(con, good - twice)]
    return [*parts, lambda con: seen + end(con)]


# Only the batch's own range of starts is looked through, which the zone maps of the large table find quickly.
_NEW_ACTIVATIONS = """
staged ANTI JOIN (
    SELECT activation_id FROM activations WHERE cluster = $cluster AND "start" BETWEEN $first AND $last
) AS known USING (activation_id) WHERE verdict IS NULL AND "start" BETWEEN $first AND $last
"""


def _split_by_start(con: DuckDBPyConnection, rows: int) -> list[tuple[datetime | None, datetime | None]]:
    """Cut the starts in ``staged`` into closed ranges of about `PART` rows, no start in two of them."""
    [[first, last]] = con.execute('SELECT min("start"), max("start") FROM staged WHERE verdict IS NULL').fetchall()
    if rows <= ACTIVATIONS_PER_TRANSACTION:
        return [(first, last)]
    cuts = con.execute(
        """
        SELECT DISTINCT "start" FROM (
            SELECT "start", row_number() OVER (ORDER BY "start") AS place FROM staged WHERE verdict IS NULL
        ) WHERE place % ? = 0 AND "start" < ? ORDER BY "start"
        """,
        [ACTIVATIONS_PER_TRANSACTION, last],
    ).fetchall()
    ends = [*(cut for (cut,) in cuts), last]
    return list(zip([first, *(end + timedelta(microseconds=1) for end in ends[:-1])], ends, strict=True))


def _deduplicate(con: DuckDBPyConnection) -> int:
    """Keep the last of the records in ``staged`` that share an id, and return how many went.

    Hashes are compared first, since almost always none is there twice.
    """
    con.execute(
        """
        CREATE OR REPLACE TEMP TABLE twice AS
        SELECT activation_id, max(rowid) AS kept FROM staged
        WHERE verdict IS NULL AND hash(activation_id) IN (
            SELECT hash(activation_id) FROM staged WHERE verdict IS NULL GROUP BY 1 HAVING count(*) > 1
        ) GROUP BY activation_id HAVING count(*) > 1
        """
    )
    [[gone]] = con.execute(
        "DELETE FROM staged USING twice"
        " WHERE staged.activation_id = twice.activation_id AND staged.rowid <> kept AND verdict IS NULL"
    ).fetchall()
    return int(gone)
