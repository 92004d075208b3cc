"""The immutable snapshot from which recommendations are made: Arrow tables and their metadata.

This module does no input or output. `interference.registry.snapshot_file` reads and writes the file.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final

import pyarrow as pa

from featurestore.arrow_conversion import decode_dictionaries
from featurestore.factor_columns import DIMENSIONS, LOG_SDS
from featurestore.records.hourly_loss import HOURLY_LOSS
from featurestore.records.subjects import Membership, Subjects
from featurestore.schemas import FACTORS, NODE_CAUSES
from pipeline.objects.workloads import is_batch
from pipeline.schemas import TIME, make_schema
from pipeline.workload_names import WorkloadName

#: Rows that are converted to Python values at once. This holds the GIL for a millisecond or two.
_ROWS_PER_BATCH: Final = 250

#: Creation time of a snapshot that could not be read. It is old enough to count as stale.
NEVER: Final = datetime.fromtimestamp(0, UTC)
#: The reason, in the table ``health``, of a training that left fits for the next one.
OUT_OF_TIME = "out_of_time"
_TEXT = pa.dictionary(pa.int32(), pa.string())

_PAIRS: Final = make_schema(
    cluster=_TEXT,
    victim=_TEXT,
    aggressor=_TEXT,
    node_type=_TEXT,
    status=_TEXT,
    slowdown=pa.float64(),
    low=pa.float64(),
    high=pa.float64(),
    probability=pa.float64(),
    effective_overlaps=pa.float64(),
    activations=pa.int64(),
    period_start=TIME,
    period_end=TIME,
    slowdown_p95=pa.float64(),  # Slowdown of the 95th percentile. Null if it was not estimated.
    signal=_TEXT,  # For estimates from windows, a `Signal`. Null for those from activations.
    verdict=_TEXT,  # See `featurestore.records.verdicts` for this column, the reason and the status.
    reason=_TEXT,
)

_SUMMARIES: Final = make_schema(  # A profile and an assessment.
    cluster=_TEXT,
    workload=pa.string(),
    **dict.fromkeys(("dominant", "cpu", "memory", "network", "disk"), _TEXT),
    **dict.fromkeys(("cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s"), pa.float64()),
    signal=_TEXT,  # activations, latency, cpu_pressure or ''.
    latency_source=_TEXT,  # The detected family of latency metrics, or ''.
    assessed=pa.bool_(),
    reason=_TEXT,  # Why the workload was not assessed, or ''.
    replicas=pa.int64(),
    requests=pa.float64(),
    mean_latency_s=pa.float64(),
    window_s=pa.float64(),
    cpu_limit_slowdown=pa.float64(),
    own_load_slowdown=pa.float64(),
    interference_class=_TEXT,  # See `INTERFERENCE_PROFILES` and `FACTORS` for the remaining columns.
    slowdown_caused=pa.float64(),
    slowdown_suffered=pa.float64(),
    **dict.fromkeys(("caused_through", "suffered_through", "class_source", "class_reason"), _TEXT),
    noisy_probability=pa.float64(),
    sensitive_probability=pa.float64(),
    **dict.fromkeys(("class_basis", "version", "earlier_class"), _TEXT),
    **dict.fromkeys((*FACTORS, *DIMENSIONS, *LOG_SDS), pa.float64()),
)

#: The tables of a snapshot. Amounts are in base units, and ratios are fractions.
TABLES: Mapping[str, pa.Schema] = {
    "nodes": make_schema(
        cluster=_TEXT,
        node=pa.string(),
        node_type=_TEXT,
        ready=pa.bool_(),
        schedulable=pa.bool_(),
        cpu_cores=pa.float64(),
        memory_bytes=pa.float64(),
        pods=pa.float64(),
        gpu_count=pa.int32(),
        gpu_model=_TEXT,
        disk_type=_TEXT,
        network_bytes_per_s=pa.float64(),
        labels=pa.string(),
        taints=pa.string(),
        allocatable=pa.string(),
        cpu_used_cores=pa.float64(),
        memory_used_bytes=pa.float64(),
        used_at=TIME,
        memory_capacity_bytes=pa.float64(),  # `memory_bytes` is only the allocatable part.
    ),
    "functions": make_schema(
        cluster=_TEXT,
        function=pa.string(),
        node_type=_TEXT,
        dominant=_TEXT,
        cpu=_TEXT,
        memory=_TEXT,
        network=_TEXT,
        disk=_TEXT,
        source=_TEXT,
        cpu_cores=pa.float64(),
        memory_bytes=pa.float64(),
        network_bytes_per_s=pa.float64(),
        disk_bytes_per_s=pa.float64(),
        cpu_seconds_per_run=pa.float64(),
        memory_bytes_p95=pa.float64(),
        network_bytes_per_run=pa.float64(),
        disk_bytes_per_run=pa.float64(),
        activations=pa.int64(),
        p50_ms=pa.float64(),
        p95_ms=pa.float64(),
    ),
    "workload_summaries": _SUMMARIES,  # One row for each subject; see `featurestore.records.subjects`.
    "operations": _SUMMARIES,  # One row for each operation, whose name is in the column ``workload``.
    "subjects": make_schema(cluster=_TEXT, function=pa.string(), workload=pa.string(), is_current=pa.bool_()),
    "latencies": make_schema(
        cluster=_TEXT,
        function=_TEXT,
        node_type=_TEXT,
        node=_TEXT,
        activations=pa.int64(),
        p50_ms=pa.float64(),
        p95_ms=pa.float64(),
    ),
    "baselines": make_schema(  # Baseline duration by node type, without co-runners and load.
        cluster=_TEXT,
        function=_TEXT,
        node_type=_TEXT,
        baseline_ms=pa.float64(),
        runs=pa.int64(),  # The function's training rows on all node types and in all slices of time.
        slowdown_multiplier=pa.float64(),  # On its slowdowns. Null if node types are not known to matter.
    ),
    "co_runner_sets": make_schema(  # Median duration by co-runner set; see `featurestore.co_runner_hashes`.
        cluster=_TEXT,
        function=_TEXT,
        node_type=_TEXT,
        node=_TEXT,
        co_runner_set=pa.int64(),
        activations=pa.int64(),
        p50_ms=pa.float64(),
    ),
    "pairs": _PAIRS,  # Pairs of subjects.
    "operation_pairs": _PAIRS,  # The pairs with an operation on either side.
    "window_pairs": make_schema(  # The columns of `featurestore.schemas.WINDOW_PAIRS` that findings need.
        cluster=_TEXT,
        victim=_TEXT,
        aggressor=_TEXT,
        resource=_TEXT,
        affected_share=pa.float64(),
        remote_slowdown=pa.float64(),
        baseline_latency_s=pa.float64(),
        slow_request_increase=pa.float64(),
        at_least=pa.bool_(),
        added_wait=pa.float64(),
        last_met=TIME,
    ),
    "workload_assessments": make_schema(  # Likewise for `featurestore.schemas.WORKLOAD_ASSESSMENTS`.
        cluster=_TEXT,
        workload=pa.string(),
        signal=_TEXT,
        assessed=pa.bool_(),
        reason=_TEXT,
        cpu_limit_slowdown=pa.float64(),
        own_load_slowdown=pa.float64(),
        load_curve=pa.list_(pa.float64()),
        cpu_inflation=pa.float64(),
    ),
    "node_causes": NODE_CAUSES.insert(0, pa.field("cluster", _TEXT)),
    "pair_plots": make_schema(  # A `diagnosis.findings.pair_plots.PairPlot` as JSON for each top finding.
        cluster=_TEXT, victim=_TEXT, aggressor=_TEXT, document=pa.string()
    ),
    "plans": make_schema(cluster=_TEXT, document=pa.string()),  # See `diagnosis.problems.published`.
    "hourly_loss": HOURLY_LOSS.insert(0, pa.field("cluster", _TEXT)),
    "incidents": make_schema(  # A `featurestore.records.incidents.Incident` as JSON.
        cluster=_TEXT, id=pa.string(), last_seen=TIME, document=pa.string()
    ),
    "placements": make_schema(
        cluster=_TEXT,
        uid=pa.string(),
        namespace=_TEXT,
        pod=pa.string(),
        node=_TEXT,
        function=_TEXT,
        phase=_TEXT,
        started=TIME,
        cpu_request_cores=pa.float64(),
        memory_request_bytes=pa.float64(),
        other_requests=pa.string(),  # JSON object of requests other than CPU and memory, or null.
        anti_affinity=_TEXT,  # Required terms as a JSON list of `pipeline.records.PodSelection`, or null.
        labels=pa.string(),
        workload=_TEXT,  # The pod's top owner. Null if unknown.
        priority=pa.int64(),
    ),
    "peaks": make_schema(  # One row for each workload and each node on which its memory was measured.
        cluster=_TEXT,
        workload=pa.string(),
        node=pa.string(),
        pod=pa.string(),  # The pod that had the peak on this node.
        last_seen=TIME,
        memory_peak_bytes=pa.float64(),  # The workload's peak is the largest of its rows.
        memory_request_bytes=pa.float64(),  # That pod's request, or the workload's newest one if that is higher.
        cpu_usual_cores=pa.float64(),  # The median of one pod. This and the next columns are the same on all nodes.
        cpu_peak_cores=pa.float64(),
        has_restarted=pa.bool_(),  # Whether a pod began after another one had ended.
    ),
    "workload_cpu": make_schema(  # The mean usage of one pod in the last day, and the number of windows behind it.
        cluster=_TEXT,
        workload=pa.string(),
        cpu_cores=pa.float64(),
        windows=pa.int64(),
        has_requests=pa.bool_(),
        is_bursty=pa.bool_(),
        start_cores=pa.float64(),  # The peak of a pod's first minutes. Null if no pod started.
    ),
    "node_cpu": make_schema(  # Mean pods and usage in the newest five minutes. The workload '' is work outside pods.
        cluster=_TEXT, node=_TEXT, workload=_TEXT, pods=pa.float64(), cpu_cores=pa.float64(), measured_at=TIME
    ),
    "node_paces": make_schema(  # See `featurestore.store.reads.cpu_usage`. All rows of a cluster have one inflation.
        cluster=_TEXT, node_type=pa.string(), pace=pa.float64(), inflation=pa.float64()
    ),
    "concurrency": make_schema(  # Mean running activations and pods by function and node in the last hour.
        cluster=_TEXT,
        node=_TEXT,
        function=_TEXT,
        running=pa.float64(),
        pods=pa.float64(),  # Null if unknown.
    ),
    "selectors": make_schema(  # Each top owner's LabelSelector as JSON, without revision hashes. Null if unknown.
        cluster=_TEXT, workload=pa.string(), selector=pa.string()
    ),
    # The Kubernetes namespace of each function's pods, and the other OpenWhisk namespaces that invoked it.
    "function_origins": make_schema(
        cluster=_TEXT, function=pa.string(), namespace=pa.string(), callers=pa.list_(pa.string())
    ),
    "workflows": make_schema(cluster=_TEXT, namespace=_TEXT, workflow=pa.string(), document=pa.string()),
    "disks": make_schema(  # records of `pipeline.disk_records` as JSON
        cluster=_TEXT, kind=_TEXT, namespace=_TEXT, name=pa.string(), document=pa.string()
    ),
    "drives": make_schema(  # Latest utilisation of each block device within the last hour.
        cluster=_TEXT, node=_TEXT, device=_TEXT, busy_ratio=pa.float64()
    ),
    "regions": make_schema(  # consistent regions of stream jobs, as last listed
        cluster=_TEXT,
        namespace=_TEXT,
        stream_job=_TEXT,
        region=pa.int32(),
        trigger=_TEXT,
        state=_TEXT,
        healthy=pa.bool_(),
        current_seq_id=pa.int64(),
        last_completed_seq_id=pa.int64(),
        reset_attempts=pa.int64(),
        max_reset_attempts=pa.int64(),
        average_drain_ms=pa.int64(),
        average_reset_ms=pa.int64(),
        last_consistent_at=TIME,
        last_reset_at=TIME,
        last_completed_drain=pa.int64(),
        last_completed_reset=pa.int64(),
        pes=pa.int32(),
        seen=TIME,
    ),
    "health": make_schema(
        cluster=_TEXT,
        source=_TEXT,
        last_success=TIME,
        last_attempt=TIME,
        outcome=_TEXT,
        reason=_TEXT,
        rows=pa.int64(),
        refused=pa.int64(),
        watermark=TIME,
        rows_total=pa.int64(),
        errors_total=pa.int64(),
    ),
}

#: The tables that have rows only if workloads run functions.
SUBJECT_TABLES: Final = ("subjects", "operations", "operation_pairs")

#: The (table, column) pairs that hold function names. In the snapshot file they share one sorted dictionary.
FUNCTION_COLUMNS: Final = (
    *(("functions", "function"), ("pairs", "victim"), ("pairs", "aggressor"), ("placements", "function")),
    *(
        ("concurrency", "function"),
        ("latencies", "function"),
        ("baselines", "function"),
        ("co_runner_sets", "function"),
    ),
)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Everything that is needed to recommend nodes: the trained models in use and the latest cluster state.

    Attributes:
        version: Identifier that is recorded with every decision.
        created: When the snapshot was built.
        clusters: Cluster names.
        models: The active model of each cluster.
        attribution: By cluster, the last training run's activation counts per attribution method, and its clock skew.
        tables: The tables of `TABLES`.
        learning: Model metrics by cluster: ``drift`` by function, and in ``full_nodes`` the expected slowdown on
            each node that is often full.
        alias_key: The secret behind the aliases of `diagnosis.team_access.namespaces`.
        derived: Results that readers have computed from this snapshot alone. A changed copy starts without any.
    """

    version: str
    created: datetime
    clusters: tuple[str, ...]
    models: Mapping[str, str]
    attribution: Mapping[str, Mapping[str, float]]
    tables: Mapping[str, pa.Table]
    learning: Mapping[str, Mapping[str, Mapping[str, float]]] = field(default_factory=dict)
    alias_key: str = field(default="", repr=False, compare=False)
    derived: dict[object, Any] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __getitem__(self, table: str) -> pa.Table:
        return self.tables[table]


def empty_snapshot(created: datetime, version: str = "empty") -> Snapshot:
    """Return a snapshot without any data, for use when there is no store."""
    return Snapshot(version, created, (), {}, {}, {name: schema.empty_table() for name, schema in TABLES.items()})


def iter_rows(table: pa.Table, columns: Sequence[str] | None = None) -> Iterator[dict[str, Any]]:
    """Yield a table's rows as dictionaries, optionally restricted to some columns.

    Dictionary columns are decoded first, because converting them directly is about forty times slower.
    """
    selected = table if columns is None else table.select(columns)
    for batch in decode_dictionaries(selected).to_batches(max_chunksize=_ROWS_PER_BATCH):
        yield from batch.to_pylist()


def read_subjects(snapshot: Snapshot, cluster: str) -> Subjects:
    """Return the functions of a cluster's workloads (cached)."""
    key = ("subjects", cluster)
    if key not in snapshot.derived:
        rows = iter_rows(snapshot["subjects"])
        snapshot.derived[key] = Subjects(Membership(**row) for row in rows if row.pop("cluster") == cluster)
    subjects: Subjects = snapshot.derived[key]
    return subjects


def index_memory_peaks(peaks: pa.Table) -> dict[str, float]:
    """Return the most memory that one pod of each workload used, given one cluster's rows of ``peaks``."""
    rows = peaks.group_by("workload", use_threads=False).aggregate([("memory_peak_bytes", "max")]).to_pydict()
    return dict(zip(rows["workload"], rows["memory_peak_bytes_max"], strict=True))


def will_run_again(peak: Mapping[str, Any]) -> bool:
    """Return whether a row of ``peaks`` belongs to a CronJob, or to other batch work that has run repeatedly."""
    workload = peak["workload"]
    return WorkloadName.parse(workload).kind == "cronjob" or (peak["has_restarted"] and is_batch(workload))


def map_function_namespaces(snapshot: Snapshot, cluster: str) -> dict[str, str]:
    """Return the Kubernetes namespace that each function belongs to, for access and alerts, if it is known.

    The first part of a function's name is an OpenWhisk namespace, which is unrelated to Kubernetes.
    """
    rows = iter_rows(snapshot["function_origins"], ["cluster", "function", "namespace"])
    return {row["function"]: row["namespace"] for row in rows if row["cluster"] == cluster and row["namespace"]}
