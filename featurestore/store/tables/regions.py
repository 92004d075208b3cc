"""Store the status of consistent regions, and the history of their checkpoints (drains) and resets.

A consistent region is a part of a stream processing job that checkpoints and recovers as a unit.
"""

from datetime import datetime

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.engine.database import StagedBatch
from featurestore.store.tables import queries
from pipeline.workload_names import REGION_PREFIX

#: Key columns of a region.
REGION_KEYS = "namespace, name"

#: Columns that the staged batch and the table have in common.
_REGION_COLUMNS = (
    'namespace, name, stream_job, region, "trigger", state, healthy, current_seq_id, last_completed_seq_id,'
    " reset_attempts, max_reset_attempts, average_drain_ms, average_reset_ms, last_consistent_at, last_reset_at,"
    " last_completed_drain, last_completed_reset, pes, members"
)

# A tenant can forge the times. Distant ones would stretch the slices in which all namespaces are trained.
_EXTRACT_SPANS = """
CREATE OR REPLACE TEMP TABLE ended AS
SELECT DISTINCT namespace, stream_job, region, span.kind AS kind, span.seq AS seq_id,
    make_timestamptz(span.started * 1000) AS started,
    make_timestamptz((span.started + span.milliseconds) * 1000) AS ended
FROM (
    SELECT namespace, stream_job, region, unnest(from_json(spans, '[{
        "kind": "VARCHAR", "seq": "BIGINT", "started": "BIGINT", "milliseconds": "BIGINT"}]')) AS span
    FROM listed
) WHERE span.milliseconds >= 0 AND started > $at - INTERVAL 48 HOUR AND ended < $at + INTERVAL 5 MINUTE
"""


def merge_regions(con: DuckDBPyConnection, batch: StagedBatch) -> int:
    """Store the collected status of consistent regions and their new drains and resets. Return the change count.

    A list that is older than the stored data adds drains and resets, but does not change any region's status.
    """
    cluster = batch.cluster
    values = {"cluster": cluster, "at": batch.at}
    con.execute(_EXTRACT_SPANS, {"at": batch.at})
    [[rows]] = con.execute(
        """
        INSERT INTO region_spans BY NAME SELECT $cluster AS cluster, * FROM ended AS e
        WHERE NOT EXISTS (
            FROM region_spans AS s WHERE s.cluster = $cluster AND s.namespace = e.namespace
                AND s.stream_job = e.stream_job AND s.region = e.region AND s.kind = e.kind
                AND s.seq_id = e.seq_id AND s.started = e.started
        )
        """,
        {"cluster": cluster},
    ).fetchall()
    [[newer]] = con.execute("SELECT count(*) FROM regions WHERE cluster = $cluster AND seen > $at", values).fetchall()
    if newer:
        return int(rows)
    stored = f"SELECT {_REGION_COLUMNS} FROM regions WHERE cluster = $cluster"
    [[changed]] = con.execute(
        f"SELECT count(*) FROM (SELECT {_REGION_COLUMNS} FROM listed EXCEPT {stored})", {"cluster": cluster}
    ).fetchall()
    operator, table = ("NOT EXISTS", "unparsed") if batch.complete else ("EXISTS", "listed")
    condition = f" AND {operator} (FROM {table} AS o WHERE o.namespace = regions.namespace AND o.name = regions.name)"
    [[before]] = con.execute("SELECT count(*) FROM regions WHERE cluster = $cluster", {"cluster": cluster}).fetchall()
    con.execute(f"DELETE FROM regions WHERE cluster = $cluster{condition}", {"cluster": cluster})
    con.execute(f"INSERT INTO regions SELECT $cluster, {_REGION_COLUMNS}, $at FROM listed", values)
    [[after]] = con.execute("SELECT count(*) FROM regions WHERE cluster = $cluster", {"cluster": cluster}).fetchall()
    return int(rows) + int(changed) + max(0, int(before) - int(after))


def read_regions(con: DuckDBPyConnection) -> pa.Table:
    """Return the latest stored status of the consistent regions of stream jobs, in all clusters."""
    return queries.query_arrow(
        con, f"SELECT cluster, {_REGION_COLUMNS}, seen FROM regions ORDER BY cluster, namespace, name"
    )


def has_regions(con: DuckDBPyConnection, cluster: str) -> bool:
    """Return whether any consistent region of a stream job is stored for a cluster."""
    return bool(con.execute("SELECT 1 FROM regions WHERE cluster = ? LIMIT 1", [cluster]).fetchall())


_DRAINS = f"""
WITH drains AS (
    SELECT s.namespace, s.stream_job, s.region, s.seq_id, s.started, s.ended,
        from_json(r.members, '["INTEGER"]') AS members
    FROM region_spans AS s JOIN regions AS r USING (cluster, namespace, stream_job, region)
    WHERE cluster = $cluster AND kind = 'drain' AND s.started >= $since AND s.started < $until
), pods AS (
    SELECT namespace, node, started, ended, json_extract_string(labels, '$."streams.ibm.com/job"') AS stream_job,
        try_cast(string_split(json_extract_string(labels, '$."streams.ibm.com/pe"'), '-')[-1] AS INTEGER) AS pe
    FROM placements WHERE cluster = $cluster AND contains(labels, 'streams.ibm.com/pe')
        AND started < $until AND (ended IS NULL OR ended > $since)
), places AS (
    SELECT d.namespace, d.stream_job, d.region, d.seq_id, d.started, d.ended, p.node, count(*) AS pe_count
    FROM drains AS d JOIN pods AS p ON p.namespace = d.namespace AND p.stream_job = d.stream_job
        AND p.started <= d.started AND (p.ended IS NULL OR p.ended >= d.ended) AND list_contains(d.members, p.pe)
    GROUP BY ALL
)
SELECT '{REGION_PREFIX}' || namespace || '/' || stream_job || '/' || region || ':' || seq_id || ':'
        || epoch_ms(started) AS activation_id,
    '{REGION_PREFIX}' || namespace || '/' || stream_job || '/' || region AS function, '' AS version,
    started AS "start", ended AS "end", epoch_us(ended - started) / 1000.0 AS duration_ms,
    NULL::DOUBLE AS init_ms, 0::INTEGER AS status_code, NULL::INTEGER AS memory_mb, NULL::BIGINT AS timeout_ms,
    false AS composite, node, NULL::VARCHAR AS pod, NULL::VARCHAR AS node_type, NULL::INTEGER AS concurrency,
    false AS logged, NULL::VARCHAR AS parent_id
FROM places QUALIFY row_number() OVER (
    PARTITION BY namespace, stream_job, region, seq_id, started ORDER BY pe_count DESC, node) = 1
ORDER BY "start", activation_id
"""


def read_drains(con: DuckDBPyConnection, cluster: str, since: datetime, until: datetime) -> pa.Table:
    """Return the checkpoints (drains) of stream jobs that started in [since, until), as activations for training.

    The columns are those of `training_data.read_activations`. A drain has a single duration for all pods of its
    region, so it becomes one activation on the node that hosted most of them. Drains whose pods are unknown are
    omitted. The slowest pod is not reported and may be on another node. That adds noise, which can hide interference
    but does not create it.
    """
    return queries.query_arrow(con, _DRAINS, {"cluster": cluster, "since": since, "until": until})
