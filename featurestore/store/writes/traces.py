"""Store spans, and keep the activations that follow from them current.

The spans of one request come from several processes, in any order and in any batch. So the table ``spans`` keeps
them for a day, and each batch derives the runs of its traces again.
"""

import os
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.store.engine.database import execute_counting
from featurestore.store.tables.arrivals import keep_old_versions
from featurestore.store.tables.queries import query_arrow
from featurestore.store.writes.activation_staging import retire_resource_usage
from featurestore.store.writes.function_renames import record_successors
from pipeline.importers.traces.calls import add_call_times
from pipeline.importers.traces.runs import find_runs
from pipeline.monitoring.latency_families import MAX_OPERATIONS
from pipeline.records import Bookmark, FilePosition, NoRuns
from pipeline.schemas import SPANS

#: Spans do not say how long an initialisation took, so a cold start gets the shortest time that the store can hold.
_INIT_MS: Final = 0.001
_COLUMNS: Final = ", ".join(f"NULL AS {name}" if name == "former_function" else f'"{name}"' for name in SPANS.names)
_IN_PERIOD: Final = 'cluster = $cluster AND "start" BETWEEN $first AND $last'

_FIND_EARLIER: Final = """
SELECT min("start"), max("start") FROM spans SEMI JOIN incoming USING (trace_id)
WHERE cluster = $cluster AND "start" BETWEEN $first - INTERVAL 1 HOUR AND $last + INTERVAL 1 HOUR
"""
_READ_EARLIER: Final = f"SELECT {_COLUMNS} FROM spans SEMI JOIN incoming USING (trace_id) WHERE {_IN_PERIOD}"

# A run is replaced if a span that has arrived after it adds something. A repeated import of a part of a trace, whose
# other spans have expired, knows less and changes nothing.
_COUNT_CALLEES: Final = "list_count(list_transform({}.calls, lambda each: each.callee))"
_FIND_STORED: Final = f"""
CREATE OR REPLACE TEMP TABLE stored_runs AS
SELECT a.rowid AS place, activation_id, a.function, coalesce(a.pod, '') AS pod, coalesce(a.node, '') AS node,
    is_incoming, (
        NOT is_run OR a.parent_id IS DISTINCT FROM coalesce(e.parent_id, a.parent_id) OR (is_cold AND init_ms IS NULL)
        OR e.wait_ms > coalesce(a.wait_ms, -1) OR e.call_ms > coalesce(a.call_ms, -1)
        OR (e.call_ms = a.call_ms AND e.calls IS DISTINCT FROM a.calls
            AND {_COUNT_CALLEES.format("e")} >= {_COUNT_CALLEES.format("a")})
    ) IS TRUE AS is_outdated
FROM (SELECT rowid, * FROM activations WHERE {_IN_PERIOD}) AS a JOIN entries AS e USING (activation_id)
"""
_IS_OUTDATED: Final = f"{_IN_PERIOD} AND rowid IN (SELECT place FROM stored_runs WHERE is_outdated)"

# The spans of a stored run expire before it does. A later span of the same request is then known by its trace, its
# place and its time.
_FIND_LATE: Final = """
CREATE OR REPLACE TEMP TABLE late_runs AS
SELECT DISTINCT e.activation_id, e.function, is_incoming FROM entries AS e JOIN (
    SELECT split_part(activation_id, '-', 1) AS trace_id, coalesce(pod, node) AS place, "start", "end"
    FROM activations ANTI JOIN entries USING (activation_id)
    WHERE cluster = $cluster AND "start" BETWEEN $first - INTERVAL 1 HOUR AND $last AND collected < $collected
        AND is_tail_sampled IS NOT NULL
) AS a ON a.trace_id = e.trace_id AND a.place = coalesce(e.pod, e.node)
WHERE is_run AND e.activation_id NOT IN (SELECT activation_id FROM stored_runs)
    AND ((e."start" >= a."start" AND e."end" <= a."end") OR (a."start" >= e."start" AND a."end" <= e."end"))
"""
_NEW_RUNS: Final = """(
FROM entries ANTI JOIN (FROM stored_runs WHERE NOT is_outdated) AS unchanged USING (activation_id)
ANTI JOIN late_runs USING (activation_id) WHERE is_run
)"""

# The operations that have a name keep it, and the most frequent new ones get the free places.
_LIST_SURPLUS_OPERATIONS: Final = f"""
WITH named AS (
    SELECT DISTINCT service, function FROM traced_pods
    WHERE cluster = $cluster AND function <> service || '.other' AND {{is_in_use}}
), added AS (
    SELECT service, function, count(*) AS runs FROM entries ANTI JOIN named USING (function)
    WHERE is_run AND service IS NOT NULL GROUP BY ALL
)
SELECT function FROM added LEFT JOIN (SELECT service, count(*) AS taken FROM named GROUP BY ALL) USING (service)
QUALIFY coalesce(taken, 0) + row_number() OVER (PARTITION BY service ORDER BY runs DESC, function) > {MAX_OPERATIONS}
"""
_HAS_RUNS: Final = "function IN (SELECT DISTINCT function FROM activations WHERE cluster = $cluster)"

_INSERT_RUNS: Final = f"""
INSERT INTO activations BY NAME
SELECT $cluster AS cluster, $collected AS collected, activation_id, function, version, '' AS kind, "start", "end",
    if(is_cold, {_INIT_MS}, NULL) AS init_ms, has_failed::INTEGER AS status_code, false AS composite, '' AS caused_by,
    node, pod, parent_id, weight, is_tail_sampled, wait_ms, call_ms, calls
FROM {_NEW_RUNS} ORDER BY "start"
"""

_COUNT_PODS: Final = f"""
MERGE INTO traced_pods AS t USING (
    SELECT $cluster AS cluster, function, pod, node, max(service) AS service, max(namespace) AS namespace,
        max(workload) AS workload, min("start") AS first_start, max("end") AS last_end, sum(runs) AS runs
    FROM (
        SELECT function, coalesce(pod, '') AS pod, coalesce(node, '') AS node, service, namespace, workload,
            "start", "end", 1 AS runs
        FROM {_NEW_RUNS}
        UNION ALL BY NAME SELECT function, pod, node, -1 AS runs FROM stored_runs WHERE is_outdated
    ) GROUP BY function, pod, node
) AS n USING (cluster, function, pod, node)
WHEN MATCHED AND t.runs + n.runs <= 0 THEN DELETE
WHEN MATCHED THEN UPDATE SET runs = t.runs + n.runs, workload = coalesce(t.workload, n.workload),
    first_start = least(t.first_start, n.first_start), last_end = greatest(t.last_end, n.last_end),
    collected = $collected
WHEN NOT MATCHED AND n.runs > 0 THEN INSERT
    (cluster, function, pod, node, service, namespace, workload, first_start, last_end, runs, collected)
    VALUES (n.cluster, n.function, n.pod, n.node, n.service, n.namespace, n.workload, n.first_start, n.last_end,
        n.runs, $collected)
"""


class MergeResult(NamedTuple):
    """The numbers of added runs and of those that were already stored. A run that replaces another is neither."""

    added: int = 0
    repeated: int = 0
    no_runs: tuple[NoRuns, ...] = ()


def merge_spans(con: DuckDBPyConnection, cluster: str, spans: pa.Table, collected: datetime) -> MergeResult:
    """Store rows of `SPANS` and their runs."""
    if not len(spans):
        return MergeResult()
    con.execute(
        "SET threads = 1"
    )  # A batch is one row group, so further threads only add memory, also to the commit.
    earlier = _read_earlier(con, cluster, spans)
    all_spans, new = _join_spans(earlier, spans)
    con.register("new_spans", new)
    values = {"cluster": cluster, "collected": collected}
    con.execute(
        "INSERT INTO spans BY NAME SELECT $cluster AS cluster, $collected AS collected, * EXCLUDE (former_function)"
        " FROM new_spans",
        values,
    )
    con.unregister("new_spans")

    runs = find_runs(all_spans)
    con.register("entries", add_call_times(_limit_operations(con, cluster, runs.entries), runs.calls))
    period = _select_period(cluster, all_spans)
    del earlier, all_spans, new, runs
    pa.default_memory_pool().release_unused()  # The commit needs as much memory again.
    con.execute(_FIND_STORED, period)
    con.execute(_FIND_LATE, period | values)
    query = "SELECT count(*) FILTER (is_outdated), count(*) FILTER (is_incoming AND NOT is_outdated) FROM stored_runs"
    [[outdated, repeated]] = con.execute(query).fetchall()
    if outdated:
        keep_old_versions(con, "activations", _IS_OUTDATED, period)
        con.execute(f"DELETE FROM activations WHERE {_IS_OUTDATED}", period)
        # The next training measures the replacement.
        is_replaced = f"""{_IN_PERIOD} AND activation_id IN (SELECT activation_id FROM stored_runs WHERE is_outdated)
            AND (activation_id, "start") NOT IN (SELECT (activation_id, "start") FROM entries WHERE is_run)"""
        retire_resource_usage(con, is_replaced, period)
    inserted = execute_counting(con, _INSERT_RUNS, values)
    con.execute(_COUNT_PODS, values)
    record_successors(con, cluster, collected)
    no_runs = tuple(_count_no_runs(con))
    con.unregister("entries")
    return MergeResult(max(inserted - outdated, 0), repeated, no_runs)


def _read_earlier(con: DuckDBPyConnection, cluster: str, spans: pa.Table) -> pa.Table:
    """Return the stored spans of the same traces. They are usually recent, so only their IDs are searched in full."""
    con.register("incoming", spans.select(["trace_id"]))
    [[first, last]] = con.execute(_FIND_EARLIER, _select_period(cluster, spans)).fetchall()
    earlier = query_arrow(con, _READ_EARLIER, {"cluster": cluster, "first": first, "last": last})
    con.unregister("incoming")
    return earlier.cast(SPANS)


def _limit_operations(con: DuckDBPyConnection, cluster: str, entries: pa.Table) -> pa.Table:
    """Rename the operations that exceed their service's limit to ``other``. A name without runs is free again."""
    con.register("entries", entries)
    surplus = query_arrow(con, _LIST_SURPLUS_OPERATIONS.format(is_in_use="true"), {"cluster": cluster})
    if not len(surplus):  # This spares most batches a scan of all activations.
        return entries
    surplus = query_arrow(con, _LIST_SURPLUS_OPERATIONS.format(is_in_use=_HAS_RUNS), {"cluster": cluster})
    is_surplus = pc.is_in(entries["function"], surplus["function"].combine_chunks().cast(pa.string()))
    names = pc.if_else(is_surplus, pc.binary_join_element_wise(entries["service"], "other", "."), entries["function"])
    return entries.set_column(entries.column_names.index("function"), "function", names)


def _count_no_runs(con: DuckDBPyConnection) -> Iterator[NoRuns]:
    kinds = {
        "parts of another run in the same pod": "entries WHERE is_incoming AND NOT is_run",
        "too late to join their stored run": "late_runs WHERE is_incoming",
    }
    for kind, rows in kinds.items():
        [[count, example]] = con.execute(f"SELECT count(*), min(function) FROM {rows}").fetchall()
        if count:
            yield NoRuns(kind, count, example)


def _select_period(cluster: str, spans: pa.Table) -> dict[str, object]:
    return {"cluster": cluster, "first": pc.min(spans["start"]).as_py(), "last": pc.max(spans["end"]).as_py()}


def identify_spans(spans: pa.Table) -> pa.Table:
    """Return each span once, with the column ``activation_id``."""
    return _join_spans(spans.slice(0, 0), spans)[0]


def _join_spans(earlier: pa.Table, incoming: pa.Table) -> tuple[pa.Table, pa.Table]:
    """Return each span once, with the columns ``activation_id`` and ``is_incoming``, and those that are new."""
    spans = pa.concat_tables([earlier, incoming]).combine_chunks()
    ids = pc.binary_join_element_wise(spans["trace_id"], spans["span_id"], "-").combine_chunks()
    first_row = pc.index_in(ids, value_set=ids).to_numpy()
    is_first = first_row == np.arange(len(ids))
    is_incoming = np.bincount(first_row[len(earlier) :], minlength=len(ids)) > 0
    all_spans = spans.append_column("activation_id", ids).append_column("is_incoming", pa.array(is_incoming))
    return all_spans.filter(is_first), incoming.filter(is_first[len(earlier) :])


def count_newest_runs(con: DuckDBPyConnection, cluster: str, since: datetime) -> list[tuple[str, int]]:
    """Count each traced function's runs that were collected since a time, and have a pod or a node."""
    query = """
        SELECT function, count(*) FROM activations
        WHERE cluster = ? AND collected >= ? AND is_tail_sampled IS NOT NULL AND coalesce(pod, node) IS NOT NULL
        GROUP BY function
    """
    return con.execute(query, [cluster, since]).fetchall()


def read_positions(con: DuckDBPyConnection, cluster: str) -> dict[str, FilePosition]:
    """Return how far the collections have read each file of traces, by path."""
    query = "SELECT * EXCLUDE (cluster) FROM trace_files WHERE cluster = ?"
    return {
        os.fsdecode(path): FilePosition(size, modified_ns, start_checksum, Bookmark(*bookmark), problem)
        for path, size, modified_ns, start_checksum, bookmark, problem in con.execute(query, [cluster]).fetchall()
    }


def save_positions(con: DuckDBPyConnection, cluster: str, positions: Mapping[str, FilePosition | None]) -> None:
    """Replace the positions of some files. None means that a file is gone."""
    if not positions:
        return
    unknown = dict.fromkeys(FilePosition._fields)
    rows = [{"path": os.fsencode(path), **(each._asdict() if each else unknown)} for path, each in positions.items()]
    con.register("moved", pa.Table.from_pylist(rows))
    con.execute("DELETE FROM trace_files WHERE cluster = ? AND path IN (SELECT path FROM moved)", [cluster])
    con.execute("INSERT INTO trace_files BY NAME SELECT ? AS cluster, * FROM moved WHERE size IS NOT NULL", [cluster])
    con.unregister("moved")
