"""Write collected or imported rows to the DuckDB store, without creating duplicates.

Parsing, validation and deduplication run in a staging database before the file is locked. A batch is then compared
with the stored rows in its own time range, so late records are stored regardless of the watermark. The watermark only
determines where the next collection starts, and it never moves backwards.

Imports are also reconciled with stored activations by ID across all time, because a corrected file may add nodes or
change timestamps.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import cast

import pyarrow.compute as pc
import structlog
from duckdb import DuckDBPyConnection

from featurestore.store.engine.database import (
    StagedBatch,
    Store,
    execute_counting,
    single_threaded,
    staging_connection,
)
from featurestore.store.tables import arrivals, queries
from featurestore.store.writes import activation_staging, gaps, traces, upserts
from pipeline.records import Batch, NoRuns

_log = structlog.get_logger(__name__)

#: Source name of data imported from files.
IMPORT_SOURCE = "import"

#: Maximum activations per transaction: two full DuckDB row groups.
ACTIVATIONS_PER_TRANSACTION = 245_760
#: The staged rows of a larger import wait on disk. Each thread would need buffers of its own.
_LIMIT_IMPORT_MEMORY = "SET memory_limit = '300MB'; SET threads = 1"


@dataclass(frozen=True, slots=True)
class IngestResult:
    """Row counts from writing one batch of collected or imported data to the database.

    Attributes:
        rows: Rows inserted, updated or deleted.
        duplicates: Rows that were already stored or were repeated in the batch.
        rejected: Invalid rows, not counting those in `Batch.rejected`.
        conflicts: Imported activations that are already stored with different values.
        no_runs: Spans that did not become runs.
    """

    rows: int = 0
    duplicates: int = 0
    rejected: int = 0
    conflicts: int = 0
    no_runs: tuple[NoRuns, ...] = ()

    def __add__(self, other: IngestResult) -> IngestResult:
        return IngestResult(
            self.rows + other.rows,
            self.duplicates + other.duplicates,
            self.rejected + other.rejected,
            self.conflicts + other.conflicts,
            self.no_runs + other.no_runs,
        )


def ingest(
    store: Store,
    cluster: str,
    batch: Batch,
    *,
    collected: datetime,
    source: str = "",
    started: datetime | None = None,
    attempt: gaps.Attempt | None = None,
    complete: Callable[[DuckDBPyConnection], None] = lambda con: None,
) -> IngestResult:
    """Write a batch to the store. Ingesting the same batch again changes nothing.

    The rows, the watermark and the job run are written in one transaction. A batch larger than
    `ACTIVATIONS_PER_TRANSACTION` or `SAMPLES_PER_TRANSACTION` takes several, and only the last one advances the
    watermark. The next collection therefore completes an interrupted one. Nothing would complete an import, so
    that always takes one transaction.

    Args:
        store: Store to write to.
        cluster: Cluster that the batch belongs to.
        batch: Data to write.
        collected: Time of the collection.
        source: Source name for the watermark and the job run. Defaults to the table name.
        started: If set, record a job run from this time to `collected`.
        attempt: The collected window and its gaps. If set, it determines the watermark.
        complete: Runs in the last transaction, after the rows are written.

    Raises:
        BadInput: If a file is not a list of records, or the store is invalid.
        TemporaryError: If the store stays locked.
    """
    source = source or batch.table

    def finish(con: DuckDBPyConnection, result: IngestResult) -> IngestResult:
        complete(con)
        if attempt is not None:
            gaps.record_attempt(con, (cluster, source, batch.scope), attempt)
        elif batch.watermark is not None:
            queries.advance_watermark(con, cluster, source, batch.scope, batch.watermark)
        if started is not None:
            rejected = result.rejected + len(batch.rejected)
            run = queries.JobRun(cluster, source, started, collected, result.rows, rejected)
            queries.record_run(con, run)
        return result

    with staging_connection(store.spill_directory) as con:
        steps = _prepare(con, cluster, batch, collected, source)
        result = IngestResult()
        if source != IMPORT_SOURCE:
            while len(steps) > 1:
                result += store.write(partial(_write_step, step=steps.pop(0), cluster=cluster), prepared=con)
        elif batch.table == "activations" and (batch.rows is not None or batch.parts or batch.files):
            steps.insert(0, partial(_reconcile_import, cluster=cluster, collected=collected))
        return store.write(
            lambda con: finish(con, sum((_write_step(con, step, cluster) for step in steps), result)), prepared=con
        )


WriteStep = Callable[[DuckDBPyConnection], IngestResult]


def _write_step(con: DuckDBPyConnection, step: WriteStep, cluster: str) -> IngestResult:
    result = step(con)
    if result.rows:
        arrivals.record_first_arrival(con, cluster)
    return result


def _prepare(
    con: DuckDBPyConnection, cluster: str, batch: Batch, collected: datetime, source: str
) -> list[WriteStep]:
    if batch.table == "activations":
        return _prepare_activations(con, cluster, batch, collected, source)
    if batch.table == "spans":
        return [partial(_write_spans, cluster=cluster, batch=batch, collected=collected)]
    staged_rows, rejected = upserts.stage_batch(con, batch)
    total = batch.rows.num_rows if batch.rows is not None else 0
    staged = StagedBatch(cluster, _listing_time(batch, collected), batch.complete and batch.rows is not None)
    if batch.table in upserts.RANGE_MERGES:
        return _prepare_ranges(con, batch.table, staged, IngestResult(duplicates=total - rejected, rejected=rejected))
    merge = upserts.MERGES[batch.table]

    def work(con: DuckDBPyConnection) -> IngestResult:
        rows = merge(con, staged) if staged_rows or staged.complete else 0
        return IngestResult(rows, max(0, total - rejected - rows), rejected)

    return [work]


def _write_spans(con: DuckDBPyConnection, cluster: str, batch: Batch, collected: datetime) -> IngestResult:
    traces.save_positions(con, cluster, batch.positions)
    merged = traces.merge_spans(con, cluster, batch.rows, collected)
    return IngestResult(merged.added, merged.repeated, no_runs=batch.no_runs + merged.no_runs)


def _prepare_ranges(
    con: DuckDBPyConnection, table: str, staged: StagedBatch, totals: IngestResult
) -> list[WriteStep]:
    def work(con: DuckDBPyConnection, part: upserts.SampleRange) -> IngestResult:
        rows = upserts.RANGE_MERGES[table](con, staged, part)
        return IngestResult(rows, -rows)

    parts: list[WriteStep] = [partial(work, part=part) for part in upserts.split_samples(con, table)]
    end = parts.pop() if parts else lambda _: IngestResult()
    return [*parts, lambda con: totals + end(con)]


def _listing_time(batch: Batch, collected: datetime) -> datetime:
    """Return the time at which a collected list of nodes or pods was taken: the newest timestamp in its rows.

    For an empty batch or any other kind of data, return `collected`.
    """
    if batch.rows is None or not batch.rows.num_rows or batch.table not in ("nodes", "placements"):
        return collected
    return cast(datetime, pc.max(batch.rows["at"]).as_py())


def _prepare_activations(
    con: DuckDBPyConnection, cluster: str, batch: Batch, collected: datetime, source: str
) -> list[WriteStep]:
    tables = batch.parts if batch.rows is None else [batch.rows]
    if batch.parts:
        con.execute(_LIMIT_IMPORT_MEMORY)
    if tables:
        activation_staging.stage_rows(con, tables)
    elif batch.files:
        activation_staging.stage_files(con, batch.files)
    else:
        return [lambda _: IngestResult()]
    verdicts = dict(con.execute("SELECT verdict, count(*) FROM staged GROUP BY verdict").fetchall())
    valid = verdicts.pop(None, 0)
    verdicts.pop(activation_staging.HEALTH_CHECK_VERDICT, None)
    if verdicts and source != IMPORT_SOURCE:  # the import command reports rejections itself
        _log.warning("activation records rejected", cluster=cluster, scope=batch.scope, reasons=verdicts)
    repeated = _deduplicate(con)

    def work(con: DuckDBPyConnection, first: datetime | None, last: datetime | None) -> IngestResult:
        values = {"cluster": cluster, "first": first, "last": last}
        with single_threaded(con):
            [[rows]] = con.execute(
                "INSERT INTO activations BY NAME SELECT $cluster AS cluster, $collected AS collected,"
                f" * EXCLUDE (verdict) FROM {_NEW_ACTIVATIONS}",
                values | {"collected": collected},
            ).fetchall()
        return IngestResult(rows=rows, duplicates=-rows)

    totals = IngestResult(duplicates=valid, rejected=sum(verdicts.values()))
    *parts, end = [partial(work, first=first, last=last) for first, last in _split_by_start(con, valid - repeated)]

    def finish(con: DuckDBPyConnection) -> IngestResult:
        result = totals + end(con)
        if tables:
            activation_staging.add_traced_pods(con, cluster, tables, collected)
        return result

    return [*parts, finish]


# Restricting the comparison to the batch's time range lets DuckDB skip most of the table with its zone maps.
_NEW_ACTIVATIONS = """
staged ANTI JOIN (
    SELECT activation_id FROM activations WHERE cluster = $cluster AND "start" BETWEEN $first AND $last
) AS stored USING (activation_id) WHERE verdict IS NULL AND "start" BETWEEN $first AND $last
"""


def _split_by_start(con: DuckDBPyConnection, rows: int) -> list[tuple[datetime | None, datetime | None]]:
    """Split the incoming activations by start time into inclusive ranges that fit in one transaction each."""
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
    """Keep the last incoming record of each activation ID, and return the number removed.

    Duplicates are rare, so hashes are compared first.
    """
    con.execute(
        """
        CREATE OR REPLACE TEMP TABLE duplicated AS
        SELECT activation_id, max(rowid) AS last_row FROM staged
        WHERE verdict IS NULL AND hash(activation_id) IN (
            SELECT hash(activation_id) FROM staged WHERE verdict IS NULL GROUP BY 1 HAVING count(*) > 1
        ) GROUP BY activation_id HAVING count(*) > 1
        """
    )
    [[removed]] = con.execute(
        "DELETE FROM staged USING duplicated"
        " WHERE staged.activation_id = duplicated.activation_id AND staged.rowid <> last_row AND verdict IS NULL"
    ).fetchall()
    return int(removed)


#: Columns that say where an activation ran and what started it. A later import may fill them in.
_PLACEMENT_COLUMNS = ("node", "pod", "node_type", "parent_id")
_ADDS_PLACEMENT = " OR ".join(f"a.{name} IS NULL AND s.{name} IS NOT NULL" for name in _PLACEMENT_COLUMNS)
_COMPARED_COLUMNS = ("start", "end", "function", "status_code", *_PLACEMENT_COLUMNS)

_SET_PLACEMENT = ", ".join(f"{name} = coalesce(a.{name}, s.{name})" for name in _PLACEMENT_COLUMNS)

_GETS_PLACEMENT = (
    f"a.cluster = $cluster AND a.activation_id = s.activation_id AND s.verdict IS NULL AND ({_ADDS_PLACEMENT})"
)
_IS_FILLED = f"rowid IN (SELECT a.rowid FROM activations AS a, staged AS s WHERE {_GETS_PLACEMENT})"
_FILL_PLACEMENTS = f"""
UPDATE activations AS a SET collected = $collected, arrived = now(), {_SET_PLACEMENT} FROM staged AS s
WHERE {_GETS_PLACEMENT}
"""

# A missing placement in the file is not a conflict.
_CONFLICT_CONDITION = " OR ".join(
    f'a."{name}" IS DISTINCT FROM '
    + (f'coalesce(s."{name}", a."{name}")' if name in _PLACEMENT_COLUMNS else f's."{name}"')
    for name in _COMPARED_COLUMNS
)
_FIND_CONFLICTS = f"""
CREATE OR REPLACE TEMP TABLE conflicts AS SELECT s.rowid AS place, a."start" IS DISTINCT FROM s."start" AS moved
FROM staged AS s JOIN activations AS a ON a.activation_id = s.activation_id
WHERE a.cluster = $cluster AND s.verdict IS NULL AND ({_CONFLICT_CONDITION})
"""


def _reconcile_import(con: DuckDBPyConnection, cluster: str, collected: datetime) -> IngestResult:
    """Reconcile the activations in the ``staged`` table with stored activations that have the same ID.

    Missing nodes, pods and node types are filled in from the import. Conflicting values never overwrite stored ones.
    Staged rows that are stored with another start time are dropped, so that they are not inserted twice.
    """
    values = {"cluster": cluster}
    # Usually no activation is stored yet, which a cheap check of the IDs shows.
    any_stored = "SELECT 1 FROM activations SEMI JOIN staged USING (activation_id) WHERE cluster = $cluster LIMIT 1"
    if not con.execute(any_stored, values).fetchall():
        return IngestResult()
    arrivals.keep_old_versions(con, "activations", _IS_FILLED, values)
    filled = execute_counting(con, _FILL_PLACEMENTS, {"cluster": cluster, "collected": collected})
    con.execute(_FIND_CONFLICTS, values)
    con.execute("DELETE FROM staged USING conflicts WHERE staged.rowid = conflicts.place AND conflicts.moved")
    [[conflicts]] = con.execute("SELECT count(DISTINCT place) FROM conflicts").fetchall()
    return IngestResult(rows=filled, duplicates=-filled, conflicts=int(conflicts))
