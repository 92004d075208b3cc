"""The tables that the commands and the HTTP API list: their columns, filters and sort order."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import reduce

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.arrow_conversion import decode_dictionaries
from featurestore.records.interference_classes import CLASS_ORDER, InterferenceClass, expand_class
from featurestore.records.subject_tables import choose_pairs, drop_pairs
from featurestore.records.verdicts import PairStatus
from featurestore.schemas import FACTORS
from featurestore.snapshot import Snapshot, iter_rows, read_subjects
from jobs.runtime.filter_validation import check_parameters, parse_minimum


@dataclass(frozen=True, slots=True)
class TableSpec:
    """The columns, filters and sort order with which the commands and the API list one snapshot table.

    Attributes:
        table: Name of the table in the snapshot.
        summary: One-line description for the API reference.
        columns: Output columns in order. The last one is the cluster.
        filters: Maps a parameter to the column that must equal its value.
        order: Sort keys, as pairs of column and direction. The first one is the cluster.
        default_filters: Filter values that apply unless the caller overrides them.
        wide_columns: Additional columns for wide output.
        minimum_filters: Maps a parameter to the column that must be at least its value.
        first: Maps a column to the values that come first within a cluster, in their order.
    """

    table: str
    summary: str
    columns: tuple[str, ...]
    filters: Mapping[str, str]
    order: tuple[tuple[str, str], ...]
    default_filters: Mapping[str, str] = field(default_factory=dict)
    wide_columns: tuple[str, ...] = ()
    minimum_filters: Mapping[str, str] = field(default_factory=dict)
    first: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


#: The evidence for a class. `earlier_class` is that of the function's previous version, if it differs.
_CLASS_BASIS = ("class_basis", "version", "earlier_class")
#: The filters that take the name of a workload or a function.
NAME_FILTERS = ("victim", "aggressor", "workload", "function")

#: Keyed by the table's name in the URL path.
TABLE_SPECS: Mapping[str, TableSpec] = {
    "functions": TableSpec(
        "functions",
        "List function profiles: interference class, resource usage classes and latency",
        (
            *("function", "dominant", "cpu", "memory", "network", "disk", "source"),
            *("activations", "p50_ms", "p95_ms", "interference_class", "class_source", *_CLASS_BASIS, "cluster"),
        ),
        {
            "cluster": "cluster",
            "function": "function",
            "node_type": "node_type",
            "dominant": "dominant",
            "class": "interference_class",
        },
        (("cluster", "ascending"), ("function", "ascending")),
        {"node_type": ""},
        (
            *("node_type", "cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s"),
            *("cpu_seconds_per_run", "memory_bytes_p95", "network_bytes_per_run", "disk_bytes_per_run"),
        ),
        first={"interference_class": CLASS_ORDER},
    ),
    "workloads": TableSpec(
        "workload_summaries",
        "List workloads: usage classes, interference profiles, assessments, and slowdowns that no neighbour causes",
        (
            *("workload", "dominant", "cpu", "memory", "network", "disk", "signal", "assessed", "reason"),
            *("interference_class", "slowdown_caused", "slowdown_suffered", "caused_through", "suffered_through"),
            *("class_source", "class_reason", "noisy_probability", "sensitive_probability", *_CLASS_BASIS),
            *FACTORS,
            *("replicas", "requests", "mean_latency_s", "window_s", "latency_source"),
            *("cpu_limit_slowdown", "own_load_slowdown"),
            *("cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s", "functions", "cluster"),
        ),
        {"cluster": "cluster", "workload": "workload", "dominant": "dominant", "class": "interference_class"},
        (("cluster", "ascending"), ("workload", "ascending")),
        first={"interference_class": CLASS_ORDER},
    ),
    "interference": TableSpec(
        "pairs",
        "List pair estimates; a slowdown of 0.25 means 25 % longer next to one running activation or busy pod",
        (
            *("victim", "aggressor", "node_type", "status", "slowdown", "low", "high", "probability"),
            *("verdict", "reason"),
            *("effective_overlaps", "activations", "period_start", "period_end", "slowdown_p95", "signal", "cluster"),
        ),
        {
            "cluster": "cluster",
            "victim": "victim",
            "aggressor": "aggressor",
            "node_type": "node_type",
            "status": "status",
            "verdict": "verdict",
        },
        (("cluster", "ascending"), ("slowdown", "descending"), ("victim", "ascending"), ("aggressor", "ascending")),
        minimum_filters={"min_slowdown": "slowdown", "min_probability": "probability"},
        first={"status": (PairStatus.OBSERVED,)},
    ),
    "regions": TableSpec(
        "regions",
        "List the consistent regions of stream jobs, with their state, sequence IDs, and drain and reset times",
        (
            *("stream_job", "region", "trigger", "state", "healthy", "current_seq_id", "last_completed_seq_id"),
            *("reset_attempts", "max_reset_attempts", "average_drain_ms", "average_reset_ms", "last_consistent_at"),
            *("last_reset_at", "last_completed_drain", "last_completed_reset", "pes", "seen", "namespace", "cluster"),
        ),
        {"cluster": "cluster", "namespace": "namespace", "stream_job": "stream_job", "state": "state"},
        (
            ("cluster", "ascending"),
            ("namespace", "ascending"),
            ("stream_job", "ascending"),
            ("region", "ascending"),
        ),
    ),
    "nodes": TableSpec(
        "nodes",
        "List nodes with their allocatable resources and latest usage",
        (
            *("node", "node_type", "ready", "schedulable", "cpu_cores", "memory_bytes", "pods", "gpu_count"),
            *("gpu_model", "disk_type", "network_bytes_per_s", "cpu_used_cores", "memory_used_bytes", "used_at"),
            "cluster",
        ),
        {"cluster": "cluster", "node": "node", "node_type": "node_type"},
        (("cluster", "ascending"), ("node", "ascending")),
    ),
}


#: Columns of the list of admission decisions.
DECISION_SCHEMA = pa.schema(
    [
        pa.field("decision", pa.string()),
        pa.field("at", pa.timestamp("us", tz="UTC")),
        pa.field("namespace", pa.string()),
        pa.field("pod", pa.string()),
        pa.field("function", pa.string()),
        pa.field("mode", pa.string()),
        pa.field("outcome", pa.string()),
        pa.field("satisfiable", pa.bool_()),
        pa.field("node", pa.string()),
        pa.field("compliant", pa.bool_()),
        pa.field("activations", pa.int64()),
        pa.field("p50_ms", pa.float64()),
        pa.field("usual_ms", pa.float64()),
        pa.field("snapshot", pa.string()),
        pa.field("harm", pa.float64()),
        pa.field("baseline_harm", pa.float64()),
        pa.field("cluster", pa.string()),
    ]
)


def read_function_profiles(snapshot: Snapshot) -> pa.Table:
    """Return the snapshot's table of functions under their own names, with the columns of their class."""
    defaults = {"interference_class": InterferenceClass.UNKNOWN.value, "class_source": ""}
    defaults |= dict.fromkeys(_CLASS_BASIS, "")
    summaries = {
        (row["cluster"], row["workload"]): row
        for table in ("workload_summaries", "operations")
        for row in iter_rows(snapshot[table], ("cluster", "workload", *defaults))
    }
    functions = snapshot["functions"]
    columns: dict[str, list[str]] = {name: [] for name in ("function", *defaults)}
    for row in iter_rows(functions, ("cluster", "function")):
        subjects = read_subjects(snapshot, row["cluster"])
        name = row["function"]
        columns["function"].append(subjects.to_function(name))
        for column, default in defaults.items():
            columns[column].append(summaries.get((row["cluster"], name), defaults)[column] or default)
    functions = functions.drop_columns("function")
    for column, values in columns.items():
        functions = functions.append_column(column, pa.array(values, pa.string()))
    return functions


def _read_workloads(snapshot: Snapshot) -> pa.Table:
    """Return the summaries with the column ``functions``, in which spaces separate the names."""
    summaries = snapshot["workload_summaries"]
    rows = iter_rows(summaries, ("cluster", "workload"))
    names = [" ".join(read_subjects(snapshot, row["cluster"]).list_functions(row["workload"])) for row in rows]
    return summaries.append_column("functions", pa.array(names, pa.string()))


def _read_pairs(snapshot: Snapshot) -> pa.Table:
    """Return the pairs, in which those of a workload's operations replace the one that stands for them."""
    pairs, of_operations = snapshot["pairs"], snapshot["operation_pairs"]
    for cluster in of_operations["cluster"].unique().to_pylist():
        is_own = pc.field("cluster") == cluster
        is_from_runs = is_own & pc.field("signal").is_null()
        replaced = choose_pairs(of_operations.filter(is_own), read_subjects(snapshot, cluster))
        pairs = pa.concat_tables([pairs.filter(~is_from_runs), drop_pairs(pairs.filter(is_from_runs), replaced)])
    return pa.concat_tables([pairs, of_operations]) if len(of_operations) else pairs


_READERS: Mapping[str, Callable[[Snapshot], pa.Table]] = {
    "functions": read_function_profiles,
    "workload_summaries": _read_workloads,
    "pairs": _read_pairs,
}


def _list_related(snapshot: Snapshot, parameter: str, name: str) -> set[str]:
    """Return the names that a filter selects: a workload includes its functions, and an operation its workload."""
    names = {name}
    for cluster in snapshot.clusters:
        subjects = read_subjects(snapshot, cluster)
        names.update(subjects.list_owners(name) if parameter == "workload" else subjects.list_functions(name))
    return names


def select_rows(spec: TableSpec, snapshot: Snapshot, filters: Mapping[str, str], *, wide: bool = False) -> pa.Table:
    """Return the sorted rows that match all filters.

    Args:
        spec: The table to list.
        snapshot: The snapshot to read.
        filters: Filter values by parameter name.
        wide: Whether to insert the wide columns before the cluster column.

    Raises:
        BadInput: If a filter is unknown or has an invalid value.
    """
    check_parameters(filters, (*spec.filters, *spec.minimum_filters))
    filters = {**spec.default_filters, **filters}
    table = _READERS[spec.table](snapshot) if spec.table in _READERS else snapshot[spec.table]

    def matches(name: str) -> pa.ChunkedArray:
        if name in spec.minimum_filters:
            minimum = parse_minimum(name, filters[name])
            return pc.fill_null(pc.greater_equal(table[spec.minimum_filters[name]], minimum), False)
        values = expand_class(filters[name]) if name == "class" else (filters[name],)
        if name in NAME_FILTERS:
            values = tuple(_list_related(snapshot, name, filters[name]))
        return pc.is_in(pc.fill_null(table[spec.filters[name]].cast(pa.string()), ""), pa.array(values, pa.string()))

    if filters:
        table = table.filter(reduce(pc.and_, map(matches, filters)))
    *leading, cluster = spec.columns
    table = table.select([*leading, *(spec.wide_columns if wide else ()), cluster])
    return _sort_rows(decode_dictionaries(table), spec)


def _sort_rows(table: pa.Table, spec: TableSpec) -> pa.Table:
    columns = table.column_names
    by_cluster, *by_content = spec.order
    by_rank = []
    for column, values in spec.first.items():
        # All other values get a null, which is sorted last.
        rank = pc.index_in(table[column], pa.array(values, pa.string()))
        table = table.append_column(f"{column} rank", rank)
        by_rank.append((f"{column} rank", "ascending"))
    return table.sort_by([by_cluster, *by_rank, *by_content]).select(columns)
