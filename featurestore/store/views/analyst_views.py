"""The views for analysts, which docs/how-to/query.md describes. Their columns are stable, unlike the store's tables.

Nobody queries them in the store. They are copied out of it in short transactions, so no query can delay a job.
"""

from collections.abc import Mapping
from datetime import timedelta
from typing import Final, NamedTuple

from featurestore.factor_columns import INTERVAL_MARGIN, INTERVAL_SDS, PRESSURES, SENSITIVITIES
from featurestore.features.load_age import MAX_LOAD_AGE
from featurestore.records.interference_classes import CLASS_SCORES, PREDICTED_COUNTS
from featurestore.records.verdicts import Reason, Verdict
from featurestore.store.engine import time_ranges
from featurestore.store.engine.database import Store
from featurestore.store.tables.profile_history import OF_ACTIVE_MODEL, PROFILES
from featurestore.store.tables.traced_pods import LATEST_OWNERS
from pipeline.records import Period

ACTIVATION_COLUMNS: Final = """
    cluster, "start" AS "time", activation_id, a.function, coalesce(a.node, u.node) AS node,
    coalesce(a.pod, u.pod) AS pod, duration_ms, init_ms, wait_ms, status_code,
    cpu_seconds, memory_bytes, network_bytes, disk_bytes, if(a.node IS NULL, u.method, 'given') AS node_source,
    "start", a."end", version, parent_id, composite
"""

_NODE_METRICS: Final = (
    "cpu_cores",
    "memory_bytes",
    "network_receive_bytes_per_s",
    "network_transmit_bytes_per_s",
    "disk_read_bytes_per_s",
    "disk_write_bytes_per_s",
    "cpu_pressure",
    "memory_pressure",
    "io_pressure",
)


_CLASSIFIER_FIGURES: Final = ", ".join(
    f"(figures ->> (interference_class || '/{name}'))::{'DOUBLE' if name in CLASS_SCORES else 'BIGINT'} AS {name}"
    for name in (*CLASS_SCORES, *PREDICTED_COUNTS.values())
)
_PRODUCT_OF_FACTORS: Final = " + ".join(
    f"v.{sensitivity} * a.{pressure}" for sensitivity, pressure in zip(SENSITIVITIES, PRESSURES, strict=True)
)


def select_activations(columns: str) -> str:
    """Return a query of the activations ``a`` with what the training has inferred about each, ``u``."""
    return f"""
        SELECT {columns} FROM activations AS a LEFT JOIN activation_usage AS u USING (cluster, activation_id, "start")
    """


#: The query of each view, except those that `feature_views` computes.
VIEWS: Final[Mapping[str, str]] = {
    "problems": "FROM problems ORDER BY cluster, rank",
    "findings": "FROM findings ORDER BY cluster, rank NULLS LAST, id",
    "hourly_loss": """
        SELECT cluster, hour, cause, victim, aggressor, node, resource,
            request_s, wait_s, errors, kills, evictions, restarts, node_losses
        FROM hourly_loss WHERE cause NOT IN ('traffic', 'node_load')
    """,
    "incidents": """
        SELECT cluster, id, document ->> 'node' AS node, document ->> 'resource' AS resource, start,
            (document ->> 'end')::TIMESTAMPTZ AS "end", cause, document ->> 'reason' AS reason,
            document ->> '$.culprits[*].workload' AS culprits, document ->> '$.suspects[*].workload' AS suspects,
            document ->> '$.victims[*].workload' AS victims, worst_harm, document
        FROM incidents ORDER BY cluster, start, id
    """,
    "pairs": f"""
        WITH estimates AS (
            SELECT model, cluster, victim, aggressor, verdict, reason, slowdown, low, high, probability,
                coalesce(pairs.signal, 'activations') AS signal, added_wait, period_start, period_end
            FROM pairs {OF_ACTIVE_MODEL} LEFT JOIN window_pairs USING (model, cluster, victim, aggressor)
            WHERE node_type = ''
            UNION ALL BY NAME
            SELECT * EXCLUDE (sd), slowdown * exp({INTERVAL_SDS} * sd - sd * sd / 2) + {INTERVAL_MARGIN} AS high,
                greatest(slowdown * exp(-{INTERVAL_SDS} * sd - sd * sd / 2) - {INTERVAL_MARGIN}, 0 * sd) AS low
            FROM (
                SELECT model, cluster, v.function AS victim, a.function AS aggressor, '{Verdict.UNKNOWN}' AS verdict,
                    '{Reason.PREDICTED}' AS reason, {_PRODUCT_OF_FACTORS} AS slowdown, 'activations' AS signal,
                    sqrt(v.sensitivity_log_sd ** 2 + a.pressure_log_sd ** 2) AS sd
                FROM fits AS v {OF_ACTIVE_MODEL} JOIN fits AS a USING (model, cluster)
                WHERE victim <> aggressor AND slowdown IS NOT NULL
            ) ANTI JOIN pairs USING (model, cluster, victim, aggressor)
        ), multipliers AS (
            SELECT model, cluster, function AS victim, 'activations' AS signal,
                list(node_type ORDER BY node_type) AS types, list(slowdown_multiplier ORDER BY node_type) AS multiples
            FROM baselines {OF_ACTIVE_MODEL} WHERE slowdown_multiplier IS NOT NULL AND node_type <> '' GROUP BY ALL
        ), owners AS {LATEST_OWNERS}
        SELECT * EXCLUDE (model, types, multiples, victim_owner, aggressor_owner),
            if(slowdown IS NULL, NULL, to_json(map(types, [slowdown * multiple FOR multiple IN multiples])))::VARCHAR
                AS slowdown_by_node_type,
            coalesce(victim_owner, victim) AS victim_owner, coalesce(aggressor_owner, aggressor) AS aggressor_owner
        FROM estimates LEFT JOIN multipliers USING (model, cluster, victim, signal)
        LEFT JOIN owners AS v(cluster, victim, victim_owner) USING (cluster, victim)
        LEFT JOIN owners AS a(cluster, aggressor, aggressor_owner) USING (cluster, aggressor)
    """,
    "profiles": PROFILES,
    "classifier_scores": f"""
        SELECT cluster, interference_class, {_CLASSIFIER_FIGURES}
        FROM (SELECT cluster, metrics::JSON -> 'classifier' AS figures FROM models WHERE active),
            unnest({list(map(str, PREDICTED_COUNTS))}) AS classes(interference_class)
        WHERE predicted_neutral IS NOT NULL ORDER BY ALL
    """,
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
        SELECT cluster, "time", seconds, workload, pod, node, node_type, requests,
            coalesce(unadjusted_latency_sum_s, latency_sum_s) AS latency_sum_s, slow_requests,
            failed_requests, memory_bytes, memory_request_bytes, memory_limit_bytes,
            cpu_cores, network_bytes_per_s, disk_bytes_per_s, throttled_ratio, cpu_pressure,
            cpu_request_cores, cpu_limit_cores, node_cpu_cores
        FROM windows
    """,
    "calls": 'SELECT cluster, "time", seconds, caller, callee, address, calls, duration_s, is_confirmed FROM calls',
    "activations": f"""
        SELECT * REPLACE (coalesce(duration_ms, (epoch_us("end") - epoch_us("start")) / 1000) AS duration_ms)
        FROM ({select_activations(ACTIVATION_COLUMNS)})
    """,
    "node_usage": f"""
        SELECT cluster, "at" AS "time", name AS node,
            {", ".join(f"max(value) FILTER (metric = '{name}') AS {name}" for name in _NODE_METRICS)}
        FROM usage WHERE scope = 'node' GROUP BY cluster, "at", name
    """,
    "profile_history": "SELECT * EXCLUDE (arrived) FROM profile_history",
    "region_history": """
        SELECT cluster, ended AS "time", namespace, stream_job, region,
            if(kind = 'drain', 'checkpoint', kind) AS kind, seq_id, started AS "start",
            (epoch_us(ended) - epoch_us(started)) / 1000 AS duration_ms
        FROM region_spans
    """,
    "decisions": """
        SELECT cluster, "at" AS "time", decision, namespace, pod, function AS workload, mode, outcome, satisfiable,
            node, harm, baseline_harm
        FROM decisions LEFT JOIN decision_outcomes USING (cluster, decision, "at")
    """,
}


class GrowingView(NamedTuple):
    """The source of a view that grows with time.

    Attributes:
        table: The table whose number of rows decides how a range is split.
        time: The table's column that becomes the view's column ``time``.
    """

    table: str
    time: str


HISTORIES: Final[Mapping[str, GrowingView]] = {
    "windows": GrowingView("windows", '"time"'),
    "calls": GrowingView("calls", '"time"'),
    "activations": GrowingView("activations", '"start"'),
    "activation_features": GrowingView("activations", '"start"'),
    "activation_overlaps": GrowingView("activations", '"start"'),
    "node_usage": GrowingView("usage", '"at"'),
    "profile_history": GrowingView("profile_history", '"time"'),
    "region_history": GrowingView("region_spans", "ended"),
    "decisions": GrowingView("decisions", '"at"'),
}
VIEW_NAMES: Final = (*(name for name in VIEWS if name not in HISTORIES), *HISTORIES)

NO_REACH: Final = timedelta(0)
_RUNS: Final = {"activations": NO_REACH, "activation_usage": NO_REACH}
#: The views that can be read as of an earlier time. Each has the tables that it reads, and for how long after its own
#: time a row of that table is used.
SOURCES: Final[Mapping[str, Mapping[str, timedelta]]] = {
    "nodes": {"node_specs": NO_REACH, "usage": NO_REACH},
    "windows": {"windows": NO_REACH},
    "calls": {"calls": NO_REACH},
    "activations": _RUNS,
    "activation_features": {**_RUNS, "usage": MAX_LOAD_AGE},
    "activation_overlaps": _RUNS,
    "node_usage": {"usage": NO_REACH},
    "profile_history": {"profile_history": NO_REACH},
    "region_history": {"region_spans": NO_REACH},
}


def list_clusters(store: Store, name: str) -> list[str]:
    """Return the sorted names of the clusters that have rows in one of the `HISTORIES`."""
    query = f"SELECT DISTINCT cluster FROM {HISTORIES[name].table} ORDER BY 1"
    return [cluster for (cluster,) in store.read(lambda con: con.execute(query).fetchall())]


def list_parts(store: Store, name: str, cluster: str, span: Period) -> list[Period]:
    """Split a range of one of the `HISTORIES` into ranges for one transaction each."""
    table, time = HISTORIES[name]
    return store.read(lambda con: time_ranges.split_table(con, table, time, cluster, span, time_ranges.ROWS_PER_READ))


def select_part(name: str) -> str:
    """Return the query for a part of one of the `HISTORIES`. Its parameters are the cluster and the range."""
    return f'FROM ({VIEWS[name]}) WHERE cluster = ? AND "time" >= ? AND "time" < ?'
