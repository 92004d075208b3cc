"""Read the results of earlier collections of windows, and append or trim the stored windows."""

from datetime import UTC, datetime

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.tables.queries import query_arrow
from pipeline.monitoring.inventory import SeenMetrics
from pipeline.node_timeline import ExitReport
from pipeline.objects.exit_reports import decode_exits
from pipeline.records import LatencySource, NodeFacts, PodResources


def read_pod_workloads(con: DuckDBPyConnection, cluster: str, since: datetime) -> dict[tuple[str, str], str]:
    """Return the function or workload of each pod that existed after `since`, by namespace and name."""
    rows = con.execute(
        """
        SELECT namespace, pod, arg_max(workload, (from_api, seen)) FROM (
            SELECT namespace, pod, coalesce(function, workload) AS workload, true AS from_api, last_seen AS seen
            FROM placements WHERE cluster = $cluster AND coalesce(ended, $since) >= $since
            UNION ALL
            SELECT split_part(pod, '/', 1), split_part(pod, '/', 2), arg_max(workload, "time"), false, max("time")
            FROM windows WHERE cluster = $cluster AND "time" >= $since GROUP BY pod
        ) WHERE workload IS NOT NULL GROUP BY ALL
        """,
        {"cluster": cluster, "since": since},
    ).fetchall()
    return {(namespace, pod): workload for namespace, pod, workload in rows}


def read_exit_reports(
    con: DuckDBPyConnection, cluster: str, since: datetime
) -> dict[tuple[str, str], set[ExitReport]]:
    """Return the recorded exits of the pods that existed after `since`, by namespace and name."""
    rows = con.execute(
        """
        SELECT namespace, pod, string_agg(exits, chr(10)) FROM placements
        WHERE cluster = $cluster AND coalesce(ended, $since) >= $since AND exits IS NOT NULL GROUP BY ALL
        """,
        {"cluster": cluster, "since": since},
    ).fetchall()
    return {(namespace, pod): set(decode_exits(lines)) for namespace, pod, lines in rows}


def read_pod_resources(
    con: DuckDBPyConnection, cluster: str, since: datetime
) -> dict[tuple[str, str], list[PodResources]]:
    """Return the requests and limits of the pods with a request that existed after `since`, the oldest first."""
    rows = con.execute(
        """
        SELECT namespace, pod, epoch(started), coalesce(cpu_request_cores, 0), coalesce(cpu_limit_cores, 'NaN'),
            coalesce(memory_request_bytes, 0), coalesce(memory_limit_bytes, 'NaN')
        FROM placements WHERE cluster = $cluster AND coalesce(ended, $since) >= $since
            AND coalesce(cpu_request_cores, memory_request_bytes) IS NOT NULL
        ORDER BY started
        """,
        {"cluster": cluster, "since": since},
    ).fetchall()
    by_name: dict[tuple[str, str], list[PodResources]] = {}
    for namespace, pod, *resources in rows:
        by_name.setdefault((namespace, pod), []).append(PodResources(*resources))
    return by_name


def read_latency_sources(con: DuckDBPyConnection, cluster: str) -> dict[str, LatencySource]:
    """Return the latency metric of each workload that has one."""
    query = """
        SELECT workload, latency_source, slow_bucket, request_mix FROM workloads
        WHERE cluster = ? AND latency_source <> ''
    """
    return {workload: LatencySource(*source) for workload, *source in con.execute(query, [cluster]).fetchall()}


def read_nodes(con: DuckDBPyConnection, cluster: str) -> dict[str, NodeFacts]:
    """Return the latest facts about each node."""
    rows = con.execute(
        """
        SELECT DISTINCT ON (node) node, node_type, coalesce(labels ->> '$."node.kubernetes.io/instance-type"', ''),
            coalesce(labels ->> '$."topology.kubernetes.io/zone"', ''),
            coalesce(try_cast(capacity ->> 'cpu' AS DOUBLE), 'NaN'),
            coalesce(try_cast(capacity ->> 'memory' AS DOUBLE), 'NaN'), coalesce(memory_bytes, 'NaN'),
            coalesce(epoch(created), 0)
        FROM node_specs WHERE cluster = ? ORDER BY node, valid_from DESC
        """,
        [cluster],
    ).fetchall()
    return {node: NodeFacts(*facts) for node, *facts in rows}


def read_node_hosts(con: DuckDBPyConnection, cluster: str) -> pa.Table:
    """Return the columns `node`, `addresses` and `labels` of the latest version of each node that ever existed."""
    query = """
        SELECT DISTINCT ON (node) node, addresses, labels FROM node_specs WHERE cluster = ?
        ORDER BY node, valid_from DESC
    """
    return query_arrow(con, query, [cluster])


def read_seen_metrics(con: DuckDBPyConnection, cluster: str) -> SeenMetrics:
    """Return what all collections of windows together have found in Prometheus."""
    row = con.execute("SELECT document FROM seen_metrics WHERE cluster = ?", [cluster]).fetchone()
    return msgspec.json.decode(row[0], type=SeenMetrics) if row else SeenMetrics()


def add_seen_metrics(con: DuckDBPyConnection, cluster: str, seen: SeenMetrics) -> SeenMetrics:
    """Merge the result of one survey into the stored one, and return both together."""
    merged = read_seen_metrics(con, cluster).merge(seen)
    con.execute("INSERT OR REPLACE INTO seen_metrics VALUES (?, ?)", [cluster, msgspec.json.encode(merged).decode()])
    return merged


def read_first_window(con: DuckDBPyConnection, cluster: str, *, with_latency: bool = False) -> datetime | None:
    """Return the start of the oldest stored window, or of the oldest with latency, or None if there is none."""
    condition = "requests IS NOT NULL" if with_latency else "true"
    query = f'SELECT min("time") FROM windows WHERE cluster = ? AND {condition}'
    [[first]] = con.execute(query, [cluster]).fetchall()
    return None if first is None else first.astimezone(UTC)


def read_ends_by_length(con: DuckDBPyConnection, cluster: str, since: datetime, until: datetime) -> dict[int, float]:
    """Return the end of the last window in [since, until) in epoch seconds, for each window length in seconds."""
    rows = con.execute(
        'SELECT seconds, epoch(max("time")) + seconds FROM windows'
        ' WHERE cluster = ? AND "time" >= ? AND "time" < ? GROUP BY 1',
        [cluster, since, until],
    ).fetchall()
    return {int(seconds): float(end) for seconds, end in rows}


def append_windows(con: DuckDBPyConnection, cluster: str, windows: pa.Table, collected: datetime) -> None:
    """Store the windows of a period that has none yet, without the cost of merging them."""
    con.register("new_windows", windows)
    con.execute(
        'INSERT INTO windows BY NAME SELECT ? AS cluster, ? AS collected, * FROM new_windows ORDER BY "time", pod',
        [cluster, collected],
    )
    con.unregister("new_windows")


def keep_only_period(con: DuckDBPyConnection, cluster: str, since: datetime, until: datetime) -> None:
    """Delete the windows and calls that do not start in [since, until), and the workloads without a window."""
    for table in ("windows", "calls", "superseded_windows", "superseded_calls"):
        con.execute(f'DELETE FROM {table} WHERE cluster = ? AND ("time" < ? OR "time" >= ?)', [cluster, since, until])
    remaining = "(SELECT DISTINCT workload FROM windows WHERE cluster = $cluster)"
    con.execute(
        f"DELETE FROM workloads WHERE cluster = $cluster AND workload NOT IN {remaining}", {"cluster": cluster}
    )
