"""Build and publish the snapshot: the one file from which servers read the models and the cluster state.

All of its content is read from the database in a single transaction.
"""

import hashlib
import json
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.factor_columns import DIMENSIONS, LOG_SDS
from featurestore.records.interference_classes import ClassReason, InterferenceClass
from featurestore.records.subject_tables import MERGED_TABLES, merge_subjects
from featurestore.records.subjects import Subjects
from featurestore.schemas import FACTORS
from featurestore.snapshot import TABLES, Snapshot
from featurestore.store.engine import damaged_files
from featurestore.store.engine.database import Store
from featurestore.store.reads.cpu_usage import read_cpu_usage
from featurestore.store.reads.workload_peaks import read_peaks
from featurestore.store.tables import incident_queries, loss_queries, queries, regions
from featurestore.store.tables.traced_pods import load_subjects
from interference.registry.models import PUBLISHED_TABLES
from interference.registry.snapshot_file import OutdatedSnapshot, is_damaged, load_snapshot, write_snapshot
from interference.registry.unseen_functions import add_unseen_functions
from pipeline.errors import BadInput
from pipeline.function_names import name_unidentified
from pipeline.workload_names import REGION_PREFIX

#: Older usage samples do not count as a node's current load.
MAX_USAGE_AGE = timedelta(hours=1)

_NODES = """
WITH latest AS (
    SELECT cluster, name AS node,
        arg_max(value, "at") FILTER (metric = 'cpu_cores') AS cpu_used_cores,
        arg_max(value, "at") FILTER (metric = 'memory_bytes') AS memory_used_bytes,
        arg_max(value, "at") FILTER (metric = 'network_speed_bytes_per_s') AS speed,
        max("at") FILTER (metric IN ('cpu_cores', 'memory_bytes')) AS used_at
    FROM usage WHERE scope = 'node' AND "at" > $since AND "at" <= $at GROUP BY cluster, name
)
SELECT s.cluster, s.node, node_type, ready, schedulable, cpu_cores, memory_bytes, pods, gpu_count, gpu_model,
    disk_type, coalesce(network_bytes_per_s, speed) AS network_bytes_per_s, labels, taints, allocatable,
    cpu_used_cores, memory_used_bytes, used_at, (capacity ->> 'memory')::DOUBLE AS memory_capacity_bytes
FROM node_specs AS s LEFT JOIN latest ON latest.cluster = s.cluster AND latest.node = s.node
WHERE valid_to IS NULL ORDER BY s.cluster, s.node
"""

_PLACEMENTS = """
SELECT cluster, uid, namespace, pod, node, function, phase, started, cpu_request_cores, memory_request_bytes,
    other_requests, anti_affinity, labels, coalesce(function, workload) AS workload, priority
FROM placements WHERE ended IS NULL AND phase NOT IN ('Succeeded', 'Failed') ORDER BY cluster, node, namespace, pod
"""

# A function that has activations is assessed by the activation model, even if its pods also have windows.
_WORKLOAD_SUMMARIES = f"""
WITH functions AS (
    SELECT model, cluster, function AS workload, dominant, cpu, memory, network, disk, cpu_cores, memory_bytes,
        network_bytes_per_s, disk_bytes_per_s, 'activations' AS signal, coalesce(fits.reason = '', false) AS assessed,
        coalesce(fits.reason, 'too_little_history') AS reason, activations AS requests,
        {", ".join((*FACTORS, *DIMENSIONS, *LOG_SDS))}
    FROM function_profiles AS f LEFT JOIN fits USING (model, cluster, function)
    WHERE node_type = '' AND NOT starts_with(function, '{REGION_PREFIX}') AND (activations > 0 OR NOT EXISTS (
        FROM workload_profiles AS w WHERE w.model = f.model AND w.cluster = f.cluster AND w.workload = f.function
    ))
), others AS (
    FROM workload_profiles LEFT JOIN workload_assessments USING (model, cluster, workload)
    ANTI JOIN functions USING (model, cluster, workload)
)
SELECT s.* REPLACE (coalesce(assessed, false) AS assessed), coalesce(w.latency_source, '') AS latency_source,
    coalesce(interference_class, '{InterferenceClass.UNKNOWN}') AS interference_class,
    noisy_probability, sensitive_probability, coalesce(class_basis, class_source, '') AS class_basis,
    coalesce(p.version, '') AS version, coalesce(nullif(earlier_class, interference_class), '') AS earlier_class,
    slowdown_caused, slowdown_suffered, coalesce(caused_through, '') AS caused_through,
    coalesce(suffered_through, '') AS suffered_through, coalesce(class_source, '') AS class_source,
    if(p.interference_class IS NULL, '{ClassReason.NO_PAIRS}', coalesce(class_reason, '')) AS class_reason
FROM (FROM functions UNION ALL BY NAME FROM others) AS s
SEMI JOIN (FROM models WHERE active) AS m USING (model, cluster)
LEFT JOIN interference_profiles AS p USING (model, cluster, workload)
LEFT JOIN workloads AS w USING (cluster, workload) ORDER BY s.cluster, s.workload
"""

_SELECTORS = """
SELECT cluster, workload, selector FROM workloads
WHERE workload = concat_ws('/', namespace, lower(kind), name) ORDER BY cluster, workload
"""

# The namespace grants access, so it is null unless all pods agree: adding pods must not win a function. If none of a
# function's pods was identified, all action pods count.
_ONLY_NAMESPACE = "if(min(namespace) = max(namespace), min(namespace), NULL)"
_FUNCTION_ORIGINS = f"""
WITH pods AS (
    FROM placements WHERE namespace <> ''
        AND (function IS NOT NULL OR workload = namespace || '{name_unidentified("")}')
), own AS (
    SELECT cluster, function, {_ONLY_NAMESPACE} AS namespace
    FROM pods WHERE function IS NOT NULL GROUP BY ALL
), usual AS (
    SELECT cluster, {_ONLY_NAMESPACE} AS namespace FROM pods GROUP BY ALL
), traced AS (
    SELECT cluster, function, {_ONLY_NAMESPACE} AS namespace FROM (
        SELECT cluster, function, nullif(if(namespace = '' AND workload LIKE '%/%', split_part(workload, '/', 1),
            namespace), '') AS namespace
        FROM traced_pods
    ) GROUP BY ALL
), invoked AS (
    SELECT cluster, function, list(caller ORDER BY caller) FILTER (caller IS NOT NULL) AS callers
    FROM (SELECT DISTINCT cluster, function, caller FROM activations WHERE NOT composite) GROUP BY ALL
)
SELECT cluster, function, coalesce(own.namespace, usual.namespace) AS namespace, callers
FROM invoked FULL JOIN own USING (cluster, function) LEFT JOIN usual USING (cluster)
ANTI JOIN traced USING (cluster, function)
UNION ALL BY NAME FROM traced ORDER BY cluster, function
"""

_WORKFLOWS = "SELECT cluster, namespace, workflow, document FROM workflows ORDER BY cluster, namespace, workflow"


_DISKS = "SELECT cluster, kind, namespace, name, document FROM disks ORDER BY ALL"

_DRIVES = """
SELECT cluster, namespace AS node, name AS device, arg_max(value, "at") AS busy_ratio
FROM usage WHERE scope = 'drive' AND metric = 'busy_ratio' AND "at" > $since AND "at" <= $at
GROUP BY ALL ORDER BY cluster, node, device
"""

_CLUSTERS = """
SELECT cluster FROM node_specs UNION SELECT cluster FROM placements UNION SELECT cluster FROM workflows
UNION SELECT cluster FROM runs UNION SELECT cluster FROM models UNION SELECT cluster FROM declared_profiles
UNION SELECT cluster FROM disks UNION SELECT cluster FROM workloads ORDER BY 1
"""


def publish_snapshot(store: Store, path: Path, at: datetime) -> Snapshot:
    """Build the snapshot of all clusters and write it to the path that the service reads.

    Raises:
        BadInput: If the file cannot be written.
    """
    snapshot = store.read(lambda con: build_snapshot(con, at))
    write_snapshot_file(snapshot, path)
    return snapshot


def load_or_upgrade_snapshot(store: Store, path: Path, at: datetime) -> Snapshot:
    """Load a snapshot. If an earlier version wrote it in another format, publish a new one with the time `at`.

    Raises:
        BadInput: If the file is missing or damaged, or if it is outdated and there is no usable store.
    """
    try:
        return load_snapshot(path)
    except OutdatedSnapshot:
        if not store.path.exists():
            raise
    return publish_snapshot(store, path, at)


def write_snapshot_file(snapshot: Snapshot, path: Path) -> None:
    """Write the snapshot (the models and cluster state that servers read) to `path`.

    Raises:
        BadInput: If the file cannot be written.
    """
    try:
        if is_damaged(path):
            damaged_files.keep(path, "the snapshot was corrupt and was rebuilt from the store")
        write_snapshot(snapshot, path)
    except OSError as error:
        raise BadInput(f"{path}: cannot be written: {error.strerror}") from error


def build_snapshot(con: DuckDBPyConnection, at: datetime) -> Snapshot:
    """Build the snapshot of all clusters at the given time.

    It holds the current nodes with their recent usage, running pods, the peaks of the last day, workflows, disks,
    regions, the active models and the health of each source. The version consists of the time and a hash of the
    content.
    """
    models = con.execute("SELECT cluster, model, metrics FROM models WHERE active ORDER BY cluster").fetchall()
    recent = {"since": at - MAX_USAGE_AGE, "at": at}
    raw_tables = {
        "nodes": queries.query_arrow(con, _NODES, recent),
        "placements": queries.query_arrow(con, _PLACEMENTS),
        "peaks": read_peaks(con, at - timedelta(days=1), at),
        **read_cpu_usage(con, at),
        "selectors": queries.query_arrow(con, _SELECTORS),
        "function_origins": queries.query_arrow(con, _FUNCTION_ORIGINS),
        "workflows": queries.query_arrow(con, _WORKFLOWS),
        "workload_summaries": queries.query_arrow(con, _WORKLOAD_SUMMARIES),
        "hourly_loss": queries.query_arrow(con, loss_queries.PUBLISHED),
        "incidents": incident_queries.read_published(con),
        "plans": queries.query_arrow(con, "FROM plans ORDER BY cluster"),
        "disks": queries.query_arrow(con, _DISKS),
        "drives": queries.query_arrow(con, _DRIVES, recent),
        "regions": regions.read_regions(con),
        "health": queries.read_source_health(con),
        **{name: _read_model_table(con, name, store_table) for name, store_table in PUBLISHED_TABLES.items()},
    }
    clusters = tuple(cluster for (cluster,) in con.execute(_CLUSTERS).fetchall())
    raw_tables |= add_unseen_functions(con, raw_tables)
    raw_tables |= _merge_clusters(raw_tables, {cluster: load_subjects(con, cluster) for cluster in clusters})
    tables = {name: raw_tables[name].select(schema.names).cast(schema) for name, schema in TABLES.items()}
    for name in ("nodes", "placements", "peaks"):
        # An outer join leaves arbitrary bytes under its nulls, which would change the version. A copy has zeros.
        tables[name] = tables[name].take(np.arange(len(tables[name])))
    [(alias_key,)] = con.execute("SELECT coalesce(min(secret), '') FROM alias_key").fetchall()
    return Snapshot(
        version=f"{at.astimezone(UTC):%Y%m%dT%H%M%SZ}-{_content_digest(tables)}",
        created=at,
        clusters=clusters,
        models={cluster: model for cluster, model, _ in models},
        attribution={cluster: json.loads(metrics).get("attribution", {}) for cluster, _, metrics in models},
        tables=tables,
        alias_key=alias_key,
        learning={
            cluster: _training_metrics(parsed) for cluster, _, metrics in models if (parsed := json.loads(metrics))
        },
    )


def _merge_clusters(tables: Mapping[str, pa.Table], by_cluster: Mapping[str, Subjects]) -> dict[str, pa.Table]:
    """Apply `merge_subjects` to each cluster, and list the subjects."""
    rows = [{"cluster": name, **row._asdict()} for name, each in by_cluster.items() for row in each.memberships]
    merged = {
        "subjects": pa.Table.from_pylist(rows, TABLES["subjects"]),
        "operations": tables["workload_summaries"][:0],
        "operation_pairs": tables["pairs"][:0],
    }
    for cluster, subjects in by_cluster.items():
        if subjects.sole or subjects.operations:
            is_own = pc.field("cluster") == cluster
            own = {name: tables[name].filter(is_own) for name in MERGED_TABLES}
            for name, table in merge_subjects(own, subjects).items():
                others = (merged[name] if name in merged else tables[name]).filter(~is_own)
                merged[name] = pa.concat_tables([others, table]).sort_by("cluster").combine_chunks()
    return merged


def _read_model_table(con: DuckDBPyConnection, name: str, store_table: str) -> pa.Table:
    """Read one result table, such as the pair estimates, of the active models.

    Consistent regions of stream jobs are modelled like functions. They are omitted here, except as the victim of a
    pair.
    """
    subjects = [column for column in ("aggressor", "function", "workload", "node") if column in TABLES[name].names]
    is_region = f"starts_with(p.{subjects[0]}, '{REGION_PREFIX}')" if subjects else "false"
    columns = ", ".join(f'p."{column}"' for column in TABLES[name].names)
    return queries.query_arrow(
        con,
        f"""
        SELECT {columns} FROM {store_table} AS p
        JOIN (SELECT cluster, model FROM models AS m WHERE active) AS m
            ON m.cluster = p.cluster AND m.model = p.model
        WHERE NOT {is_region} ORDER BY ALL
        """,
    )


def _training_metrics(metrics: Mapping[str, Any]) -> dict[str, dict[str, float]]:
    """Flatten a trained model's nested quality metrics into ``{metric: {key: number}}`` for the snapshot file.

    ``drift`` measures how far recent durations deviate from the model. ``full_nodes`` holds, by node, the slowdown
    that a new activation can expect because the node is full. ``fitted_until`` is the end of the newest fitted
    activation, in epoch seconds. ``capacity`` is the number of typical activations that fill each node type.
    """
    flat = {
        name: dict(metrics[name])
        for name in ("drift", "full_nodes", "capacity", "classifier", "sampling")
        if metrics.get(name)
    }
    if fitted_until := metrics.get("fitted_until"):
        flat["activations"] = {"fitted_until": fitted_until / 1e6}
    if calls := metrics.get("windows", {}).get("calls"):  # the number of known calls between workloads
        flat["windows"] = {"calls": calls}
    return flat


def _content_digest(tables: Mapping[str, pa.Table]) -> str:
    digest = hashlib.blake2b(digest_size=4)
    for name in sorted(tables):
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, tables[name].schema) as writer:
            writer.write_table(tables[name])
        digest.update(sink.getvalue())
    return digest.hexdigest()
