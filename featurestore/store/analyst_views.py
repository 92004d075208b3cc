"""The views for analysts, which docs/how-to/query.md describes. Their columns are stable, unlike the store's tables.

Nobody queries them in the store. They are copied out of it in short transactions, so no query can delay a job.
"""

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Final

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.hourly_loss import NO_LOSS
from featurestore.store import queries, training_data
from featurestore.store.database import Store
from featurestore.store.profile_history import OF_ACTIVE_MODEL, PROFILES
from pipeline.records import Period

#: The query of each view.
VIEWS: Final[Mapping[str, str]] = {
    "problems": "FROM problems ORDER BY cluster, rank",
    "findings": "FROM findings ORDER BY cluster, rank NULLS LAST, id",
    "hourly_loss": f"""
        SELECT cluster, hour, cause, victim, aggressor, node, resource,
            request_s, wait_s, errors, kills, evictions, restarts, node_losses
        FROM hourly_loss WHERE cause NOT IN {tuple(cause.value for cause in NO_LOSS)}
    """,
    "incidents": """
        SELECT cluster, id, document ->> 'node' AS node, document ->> 'resource' AS resource, start,
            (document ->> 'end')::TIMESTAMPTZ AS "end", cause, document ->> 'reason' AS reason,
            document ->> '$.culprits[*].workload' AS culprits, document ->> '$.suspects[*].workload' AS suspects,
            document ->> '$.victims[*].workload' AS victims, worst_harm, document
        FROM incidents ORDER BY cluster, start, id
    """,
    "pairs": f"""
        SELECT cluster, victim, aggressor, verdict, reason, slowdown, low, high, probability,
            coalesce(pairs.signal, 'activations') AS signal, added_wait, period_start, period_end
        FROM pairs {OF_ACTIVE_MODEL} LEFT JOIN window_pairs USING (model, cluster, victim, aggressor)
        WHERE node_type = ''
    """,
    "profiles": PROFILES,
    "nodes": """
        WITH latest AS (
            SELECT cluster, name AS node, max("at") AS used_at,
                arg_max(value, "at") FILTER (metric = 'cpu_cores') AS cpu_used_cores,
                arg_max(value, "at") FILTER (metric = 'memory_bytes') AS memory_used_bytes
            FROM usage WHERE scope = 'node' AND metric IN ('cpu_cores', 'memory_bytes') GROUP BY cluster, name
        )
        SELECT cluster, node, node_type, ready, schedulable, cpu_cores, memory_bytes, pods, gpu_count, gpu_model,
            disk_type, network_bytes_per_s, cpu_used_cores, memory_used_bytes, used_at, labels, taints
        FROM node_specs LEFT JOIN latest USING (cluster, node) WHERE valid_to IS NULL ORDER BY cluster, node
    """,
    "regions": """
        SELECT cluster, namespace, stream_job, region, "trigger", state, healthy, pes, current_seq_id,
            last_completed_seq_id, reset_attempts, max_reset_attempts, average_drain_ms, average_reset_ms,
            last_consistent_at, last_reset_at, seen
        FROM regions ORDER BY cluster, namespace, stream_job, region
    """,
    "windows": """
        SELECT cluster, "time", seconds, workload, pod, node, node_type, requests, latency_sum_s, slow_requests,
            failed_requests, memory_bytes, memory_request_bytes, memory_limit_bytes,
            cpu_cores, network_bytes_per_s, disk_bytes_per_s, throttled_ratio, cpu_pressure,
            cpu_request_cores, cpu_limit_cores, node_cpu_cores
        FROM windows
    """,
    "calls": 'SELECT cluster, "time", seconds, caller, callee, address, calls, duration_s, is_confirmed FROM calls',
    "activations": """
        SELECT cluster, "start" AS "time", activation_id, a.function, coalesce(a.node, u.node) AS node,
            coalesce(a.pod, u.pod) AS pod, duration_ms, init_ms, wait_ms, status_code,
            cpu_seconds, memory_bytes, network_bytes, disk_bytes,
            if(a.node IS NULL, u.method, 'given') AS node_source
        FROM activations AS a LEFT JOIN activation_usage AS u USING (cluster, activation_id, "start")
    """,
    "decisions": """
        SELECT cluster, "at" AS "time", decision, namespace, pod, function AS workload, mode, outcome, satisfiable,
            node, harm, baseline_harm
        FROM decisions LEFT JOIN decision_outcomes USING (cluster, decision, "at")
    """,
}
#: The views that grow with time. Each has the column ``time``, and one row per row of the table of its name.
_HISTORIES: Final = ("windows", "calls", "activations", "decisions")
_END_OF_TIME: Final = datetime.max.replace(tzinfo=UTC)


def find_views(query: str) -> list[str]:
    """Return the views whose names occur in a query."""
    words = set(re.findall(r"\w+", query.lower()))
    return [name for name in VIEWS if name in words]


def create_tables(store: Store, target: DuckDBPyConnection) -> None:
    """Create an empty table for each view in another database."""
    for name, query in VIEWS.items():
        empty = store.read(partial(queries.query_arrow, query=f"FROM ({query}) LIMIT 0"))
        target.from_arrow(empty).create(name)


def copy_view(store: Store, name: str, target: DuckDBPyConnection, since: datetime | None) -> int:
    """Fill one table of `create_tables` and return its number of rows. `since` limits the views that have a time."""
    count = 0
    for rows in _read_parts(store, name, since):
        target.from_arrow(rows).insert_into(name)
        count += rows.num_rows
    return count


def _read_parts(store: Store, name: str, since: datetime | None) -> Iterator[pa.Table]:
    if name not in _HISTORIES:
        yield store.read(partial(queries.query_arrow, query=VIEWS[name]))
        return
    query = f'FROM ({VIEWS[name]}) WHERE cluster = ? AND "time" >= ? AND "time" < ?'
    span = Period(since or training_data.EARLIEST_TIME, _END_OF_TIME)
    clusters = store.read(lambda con: con.execute(f"SELECT DISTINCT cluster FROM {name} ORDER BY 1").fetchall())
    for (cluster,) in clusters:
        for part in store.read(partial(training_data.split_period, table=name, cluster=cluster, span=span)):
            yield store.read(partial(queries.query_arrow, query=query, values=[cluster, part.since, part.until]))
