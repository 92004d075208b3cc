"""Converts the Arrow tables of a snapshot to the NumPy arrays that the placement rules read."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Floats, Ids, Ints, Mask
from featurestore.arrow_conversion import to_codes, to_floats, to_ints, unique_strings
from featurestore.co_runner_hashes import hash_functions
from featurestore.factor_columns import DIMENSIONS, SENSITIVITIES
from featurestore.records.incidents import HarmKind, Incident
from featurestore.records.load_curves import follows_load, read_curves
from featurestore.records.subject_tables import FUNCTION_TABLES
from featurestore.records.subjects import Membership, Subjects
from featurestore.records.verdicts import PairStatus, Reason, Signal, Verdict
from featurestore.schemas import INTERFERENCE_PROFILES
from featurestore.snapshot import FUNCTION_COLUMNS, Snapshot, iter_rows
from pipeline.function_names import FunctionIndex
from pipeline.objects.workloads import KINDS
from pipeline.records import Node, PodSelection, Taint, Workflow
from rules.view.function_arrays import (
    ABSENT_NODE_TYPE,
    ALL_NODE_TYPES,
    INCIDENT_WEIGHT,
    LEVELS,
    MISSING_TIME,
    RESOURCES,
    Baselines,
    CoRunnerLatencies,
    Functions,
    Latencies,
    LatencyTables,
    Pairs,
    index_functions,
    shrink_baselines,
)
from rules.view.memo import Memo
from rules.view.node_arrays import Nodes
from rules.view.pod_groups import PodGroups, group_pod_rows
from rules.view.running_pods import Concurrency, PodColumns, to_scheduler_units
from rules.view.workloads import LabelSelector, Workloads, parse_workload_name

_LABELS = msgspec.json.Decoder(dict[str, str])
_AMOUNTS = msgspec.json.Decoder(dict[str, float])
_TAINTS = msgspec.json.Decoder(tuple[Taint, ...])
_SELECTIONS = msgspec.json.Decoder(tuple[PodSelection, ...])
_INCIDENT = msgspec.json.Decoder(Incident)
_WORKFLOW = msgspec.json.Decoder(Workflow)

_NODE_COLUMNS: Final = (
    *("node", "node_type", "labels", "taints", "allocatable", "schedulable", "ready"),
    *("gpu_count", "gpu_model", "disk_type", "network_bytes_per_s"),
)
_TERMINAL_PHASES: Final = ("Succeeded", "Failed")
_USABLE_STATUSES: Final = (PairStatus.OBSERVED, PairStatus.PREDICTED)


def select_cluster(snapshot: Snapshot, cluster: str) -> dict[str, pa.Table]:
    """Return one cluster's rows of every table, without the operations, which no pod can be.

    Contiguous rows are not copied out of the mapped file.
    """
    tables = {}
    for name, table in snapshot.tables.items():
        selected = _lookup(table["cluster"], [cluster]) == 0
        count = int(np.count_nonzero(selected))
        first = int(np.argmax(selected)) if count else 0
        contiguous = bool(selected[first : first + count].all())
        tables[name] = table.slice(first, count) if contiguous else table.filter(pa.array(selected))
    subjects = _read_subjects(tables)
    if operations := sorted(subjects.operations - subjects.owners):
        for name in FUNCTION_TABLES:
            tables[name] = tables[name].filter(pa.array(_lookup(tables[name]["function"], operations) < 0))
    return tables


def _read_subjects(tables: Mapping[str, pa.Table]) -> Subjects:
    return Subjects(Membership(**row) for row in iter_rows(tables["subjects"], Membership._fields))


def read_workflows(table: pa.Table) -> dict[tuple[str, str], Workflow]:
    """Return the workflows by namespace and name."""
    workflows = map(_WORKFLOW.decode, table["document"].to_pylist())
    return {(workflow.namespace, workflow.name): workflow for workflow in workflows}


def read_nodes(table: pa.Table) -> Iterator[Node]:
    """Yield the snapshot's nodes, sorted by name. The snapshot has no addresses, conditions or capacity."""
    return map(_decode_node, iter_rows(table.take(pc.sort_indices(table["node"])), _NODE_COLUMNS))


def _decode_node(row: Mapping[str, Any]) -> Node:
    allocatable = _AMOUNTS.decode(row["allocatable"] or "{}")
    return Node(
        name=row["node"],
        uid="",
        node_type=row["node_type"] or "",
        labels=_LABELS.decode(row["labels"] or "{}"),
        taints=_TAINTS.decode(row["taints"] or "[]"),
        addresses={},
        conditions={},
        capacity=allocatable,
        allocatable=allocatable,
        schedulable=bool(row["schedulable"]),
        ready=bool(row["ready"]),
        gpu_count=row["gpu_count"] or 0,
        gpu_model=row["gpu_model"] or "",
        disk_type=row["disk_type"] or "",
        network_bytes_per_s=row["network_bytes_per_s"],
    )


def read_node_usage(table: pa.Table) -> dict[str, tuple[float, float]]:
    """Return the cores and bytes in use by node name, with NaN for missing measurements."""
    cores, memory = (to_floats(table[name]).tolist() for name in ("cpu_used_cores", "memory_used_bytes"))
    return dict(zip(table["node"].to_pylist(), zip(cores, memory, strict=True), strict=True))


def fill_placement_functions(
    table: pa.Table, function_from_labels: Callable[[Mapping[str, str], str], str | None]
) -> pa.Table:
    """Fill in the missing function names in the snapshot's table of pods, from their labels and namespace.

    The collector identifies pods by OpenWhisk's labels and by name. A new pod may have only the advisor's label.
    """
    missing = np.flatnonzero(_is_empty(table["function"]))
    if not missing.size:
        return table
    label_sets, label_codes = _factorize(table["labels"])
    namespaces, namespace_codes = _factorize(table["namespace"])
    keys = label_codes[missing].astype(np.int64) * len(namespaces) + namespace_codes[missing]
    distinct, inverse = np.unique(keys, return_inverse=True)
    resolved = [
        function_from_labels(_LABELS.decode(label_sets[labels] or "{}"), namespaces[namespace]) or ""
        for labels, namespace in (divmod(key, len(namespaces)) for key in distinct.tolist())
    ]
    if not any(resolved):
        return table
    functions = table["function"].cast(pa.string()).to_numpy()
    functions[missing] = np.array(resolved, dtype=np.object_)[inverse]
    return table.set_column(table.column_names.index("function"), "function", pa.array(functions, pa.string()))


def fill_placement_workloads(table: pa.Table, workloads: Workloads) -> pa.Table:
    """Set the function of each remaining pod in the snapshot's table of pods to its workload, if that is known."""
    if not workloads.names:
        return table
    missing = _is_empty(table["function"])
    names = sorted(workloads.names)
    functions = table["function"].cast(pa.string()).to_numpy()
    workload = _lookup(table["workload"], names)
    named = missing & (workload >= 0)
    functions[named] = np.array(names, dtype=np.object_)[workload[named]]
    unnamed = np.flatnonzero(missing & _is_empty(table["workload"]))
    for row, pod in zip(
        unnamed.tolist(), iter_rows(table.take(unnamed), ("namespace", "pod", "labels")), strict=True
    ):
        functions[row] = workloads.find(pod["namespace"], pod["pod"], _LABELS.decode(pod["labels"] or "{}"))
    return table.set_column(table.column_names.index("function"), "function", pa.array(functions, pa.string()))


def read_workloads(tables: Mapping[str, pa.Table]) -> Workloads:
    """Return the workloads that have pairs, CPU usage or functions, with their selectors.

    The Kubernetes API lists most of them. Imported ones are recognized by the kind in their name, or because they
    have estimates from time windows and no activations.
    """
    pairs = tables["pairs"]
    profiles = tables["functions"]

    def members(rows: pa.Table) -> set[str]:
        return set(unique_strings(rows["victim"], rows["aggressor"]).to_pylist())

    names = members(pairs) | set(tables["workload_cpu"]["workload"].to_pylist())
    listed = dict(zip(*(tables["selectors"][column].to_pylist() for column in ("workload", "selector")), strict=True))
    imported = members(pairs.select(("victim", "aggressor")).filter(pa.array(~_is_empty(pairs["signal"]))))
    imported |= {name for name in names if (parsed := parse_workload_name(name)) and parsed.kind in KINDS.values()}
    has_runs = pa.array(to_ints(profiles["activations"], 0) > 0)
    imported -= set(profiles["function"].filter(has_runs).to_pylist())
    subjects = _read_subjects(tables)
    with_pods = set(unique_strings(tables["placements"]["function"]).to_pylist())
    names = (names & (imported | listed.keys()) | subjects.workloads) - with_pods
    selectors = {name: selector for name in names if (selector := LabelSelector.parse(listed.get(name)))}
    has_run = {
        *profiles["function"].filter(has_runs).to_pylist(),
        *tables["function_origins"]["function"].to_pylist(),
    }
    declared = set(profiles["function"].to_pylist()) - has_run - with_pods
    return Workloads(frozenset(names), selectors, subjects, frozenset(declared))


def _read_callers(origins: pa.Table) -> list[tuple[str, str]]:
    shared = origins.filter(pc.is_valid(origins["callers"])).to_pylist()
    return [(row["function"], caller) for row in shared for caller in row["callers"]]


def read_pod_functions(placements: pa.Table) -> dict[tuple[str, str], tuple[str, str]]:
    """Return the UID and the function that the store has for each function pod, by namespace and name."""
    pods = placements.select(["namespace", "pod", "uid", "function"])
    rows = iter_rows(pods.filter(pa.array(~_is_empty(pods["function"]))))
    return {(row["namespace"], row["pod"]): (row["uid"], row["function"]) for row in rows}


def find_unlearned_functions(placements: pa.Table, functions: Mapping[str, int]) -> list[str]:
    """Return the functions that have pods in the snapshot but are not in the model."""
    return [name for name in unique_strings(placements["function"]).to_pylist() if name and name not in functions]


def read_pod_columns(placements: pa.Table, nodes: Sequence[str], functions: Sequence[str]) -> PodColumns:
    """Return the node, function and requests of each pod in the snapshot that has not terminated."""
    table = _drop_terminal_pods(placements)
    all_rows = np.arange(len(table))
    requests = {
        "cpu": (all_rows, np.ceil(np.nan_to_num(to_floats(table["cpu_request_cores"])) * 1000.0 - 1e-6)),
        "memory": (all_rows, np.ceil(np.nan_to_num(to_floats(table["memory_request_bytes"])) - 1e-6)),
    }
    return PodColumns(
        node=_lookup(table["node"], nodes),
        function=_lookup(table["function"], functions),
        requests=requests | read_other_requests(table["other_requests"]),
        is_new=np.zeros(len(table), dtype=np.bool_),
    )


def read_other_requests(column: pa.ChunkedArray) -> dict[str, tuple[Ints, Floats]]:
    """Decode the pods' requests for resources other than CPU and memory, such as GPUs, from a JSON column.

    Return, for each resource, the row numbers of the pods that request it and their amounts in whole units.
    """
    documents, codes = _factorize(column)
    decoded = [_AMOUNTS.decode(document or "{}") for document in documents]
    requests = {}
    for resource in sorted({resource for amounts in decoded for resource in amounts}):
        units = np.array([to_scheduler_units(resource, amounts.get(resource, 0.0)) for amounts in decoded])[codes]
        rows = np.flatnonzero(units)
        requests[resource] = (rows, units[rows])
    return requests


def read_pod_groups(placements: pa.Table, nodes: Sequence[str]) -> PodGroups:
    """Group the snapshot's pods by namespace, labels and required anti-affinity."""
    table = _drop_terminal_pods(placements)
    documents, codes = _factorize(table["labels"])
    label_sets = [_LABELS.decode(document or "{}") for document in documents]
    term_lists, term_codes = _factorize(table["anti_affinity"])
    anti_affinity = [_SELECTIONS.decode(document or "[]") for document in term_lists]
    return group_pod_rows(
        _factorize(table["namespace"]),
        (label_sets, codes),
        (anti_affinity, term_codes),
        _lookup(table["node"], nodes),
    )


def _drop_terminal_pods(placements: pa.Table) -> pa.Table:
    terminal = _lookup(placements["phase"], _TERMINAL_PHASES) >= 0
    return placements.filter(pa.array(~terminal)) if terminal.any() else placements


def read_concurrency(table: pa.Table, nodes: Sequence[str], functions: Sequence[str]) -> Concurrency | None:
    """Return the measured concurrency by function and node, or None if the snapshot has no measurements."""
    if not len(table):
        return None
    node = _lookup(table["node"], nodes)
    function = _lookup(table["function"], functions)
    rows = np.flatnonzero((node >= 0) & (function >= 0))
    order = rows[np.lexsort((node[rows], function[rows]))]
    start = _first_rows(function[order], len(functions))
    return Concurrency(start, node[order], to_floats(table["running"])[order], to_floats(table["pods"])[order])


def read_functions(
    tables: Mapping[str, pa.Table], workflows: Iterable[Workflow], workloads: Workloads, namespaces: Sequence[str]
) -> Functions:
    """Collect the name, resource usage profile and importance of every function in the snapshot's tables.

    A function's profile comes from its row for all node types, or else from the row of its first node type.
    """
    others = pa.chunked_array([list(workloads.names)], pa.string())
    occurring = unique_strings(others, *(tables[table][column] for table, column in FUNCTION_COLUMNS))
    names = tuple(name for name in occurring.to_pylist() if name)
    table = tables["functions"]
    function = _lookup(table["function"], names)
    order = np.lexsort((_factorize(table["node_type"])[1], function))
    rows = order[np.flatnonzero(np.diff(function[order], prepend=-2))]
    rows = rows[function[rows] >= 0]
    profiled = function[rows]

    levels = np.full((len(names), len(RESOURCES)), -1, dtype=np.int8)
    for column, resource in enumerate(RESOURCES):
        levels[profiled, column] = _lookup(table[resource], LEVELS)[rows]
    dominant = np.full(len(names), -1, dtype=np.int8)
    dominant[profiled] = _lookup(table["dominant"], RESOURCES)[rows]
    activations = np.zeros(len(names), dtype=np.int64)
    p50 = np.full(len(names), np.nan)
    activations[profiled] = to_ints(table["activations"], 0)[rows]
    p50[profiled] = to_floats(table["p50_ms"])[rows]
    summaries = tables["workload_summaries"]
    summary = to_codes(
        pa.chunked_array([names], pa.string()), summaries["workload"].cast(pa.string()).combine_chunks()
    )
    sensitivity, pressure, *by_dimension = (
        np.append(to_floats(summaries[name]), np.nan)[summary] for name in ("sensitivity", "pressure", *DIMENSIONS)
    )
    dimensions = np.column_stack(by_dimension).reshape(len(names), 2, len(SENSITIVITIES))
    in_one_dimension = np.column_stack([sensitivity, pressure])[:, :, None] * np.eye(len(SENSITIVITIES))[0]
    subjects = workloads.subjects
    of_operations = np.array([bool(subjects.list_operations(name)) for name in names], np.bool_) & (activations == 0)
    activations[of_operations] = np.append(np.nan_to_num(to_floats(summaries["requests"])), 0)[summary[of_operations]]
    is_workload = np.array([name in workloads.names for name in names], np.bool_)
    is_sole = np.array([subjects.sole.get(subjects.to_function(name)) == name for name in names], np.bool_)
    return index_functions(
        names,
        name_index=FunctionIndex(
            (name for name in names if name not in workloads.names),
            _read_callers(tables["function_origins"]),
            namespaces,
        ),
        levels=levels,
        dominant=dominant,
        activations=activations,
        p50=p50,
        sensitivity=sensitivity,
        pressure=pressure,
        dimensions=np.where(np.isnan(dimensions), in_one_dimension, dimensions),
        workflows=workflows,
        is_workload=is_workload,
        runs_functions=~is_workload | np.array([name in subjects.workloads for name in names], np.bool_),
        counts_pods=is_workload & ~(is_sole & (activations > 0)),
        hashes=hash_functions(map(subjects.to_function, names)),
    )


def read_interference_profiles(summaries: pa.Table) -> dict[str, Mapping[str, Any]]:
    """Return the interference profile of each workload whose class is known."""
    rows = iter_rows(summaries, INTERFERENCE_PROFILES.names)
    return {row["workload"]: row for row in rows if row["class_source"]}


def read_latency_tables(tables: Mapping[str, pa.Table], functions: Sequence[str], nodes: Nodes) -> LatencyTables:
    """Index the past durations by function, dropping the rows of nodes that no longer exist."""
    medians = _read_medians(tables["latencies"], functions, nodes)
    return LatencyTables(
        medians=medians,
        by_co_runners=_read_co_runner_medians(tables["co_runner_sets"], functions, nodes),
        baselines=_read_baselines(tables["baselines"], medians, functions, nodes),
    )


def _read_medians(table: pa.Table, functions: Sequence[str], nodes: Nodes) -> Latencies:
    function = _lookup(table["function"], functions)
    node = _lookup(table["node"], nodes.names)
    order = _sort_by_function(function, _is_empty(table["node"]) | (node >= 0))
    return Latencies(
        start=_first_rows(function[order], len(functions)),
        node=node[order],
        type_of=_lookup(table["node_type"], nodes.types)[order],
        activations=to_ints(table["activations"], 0)[order],
        p50=to_floats(table["p50_ms"])[order],
        p95=to_floats(table["p95_ms"])[order],
    )


def _read_co_runner_medians(table: pa.Table, functions: Sequence[str], nodes: Nodes) -> CoRunnerLatencies:
    function = _lookup(table["function"], functions)
    node = _lookup(table["node"], nodes.names)
    node_type = _lookup(table["node_type"], nodes.types)
    order = _sort_by_function(function, np.where(_is_empty(table["node"]), node_type >= 0, node >= 0))
    return CoRunnerLatencies(
        start=_first_rows(function[order], len(functions)),
        node=node[order],
        type_of=node_type[order],
        co_runner_set=to_ints(table["co_runner_set"], 0)[order],
        activations=to_ints(table["activations"], 0)[order],
        p50=to_floats(table["p50_ms"])[order],
    )


def _read_baselines(table: pa.Table, medians: Latencies, functions: Sequence[str], nodes: Nodes) -> Baselines:
    n_types = len(nodes.types)
    function = _lookup(table["function"], functions)
    node_type = _lookup(table["node_type"], nodes.types)
    baseline_ms = to_floats(table["baseline_ms"])
    order = _sort_by_function(function, (node_type >= 0) & (baseline_ms > 0))
    function = function[order]
    node_type = node_type[order]

    # Weight each baseline by the activations of its function on its node type.
    median_function = np.repeat(np.arange(len(functions)), np.diff(medians.start))
    per_type = np.flatnonzero((medians.node < 0) & (medians.type_of >= 0))
    keys, inverse = np.unique(median_function[per_type] * n_types + medians.type_of[per_type], return_inverse=True)
    counts = np.append(np.bincount(inverse, medians.activations[per_type], len(keys)), 0.0)
    wanted = function.astype(np.int64) * n_types + node_type
    position = np.searchsorted(keys, wanted)
    activations = np.where(np.append(keys, -1)[position] == wanted, counts[position], 0.0)
    multiplier = to_floats(table["slowdown_multiplier"])[order]
    return shrink_baselines(function, node_type, baseline_ms[order], activations, len(functions), n_types, multiplier)


def read_pairs(table: pa.Table, functions: Sequence[str], within_pods: Collection[str] = ()) -> Pairs:
    """Index the pairs by victim and by aggressor. Call `with_node_types` before using the node types.

    The pair of a workload with itself is not usable if it is listed in `within_pods`.
    """
    victim = _lookup(table["victim"], functions)
    aggressor = _lookup(table["aggressor"], functions)
    order = np.lexsort((aggressor, victim))
    victim = victim[order]
    aggressor = aggressor[order]
    type_names, type_name = _factorize(table["node_type"])
    statuses, status_of = _factorize(table["status"])
    status_of = status_of[order]
    signals, signal_of = _factorize(table["signal"])
    slowdown = to_floats(table["slowdown"])[order]
    probability = to_floats(table["probability"])[order]
    is_computed = _lookup(table["reason"], [Reason.SHARE_OF_WAIT, Reason.MODEST_SHARE])[order] >= 0
    usable_status = np.array([status in _USABLE_STATUSES for status in statuses])[status_of]
    has_estimate = usable_status & np.isfinite(slowdown) & (np.isfinite(probability) | is_computed)
    has_incidents = _lookup(table["reason"], [Reason.REPEATED_INCIDENTS])[order] == 0
    is_within_pod = (victim == aggressor) & (_lookup(table["victim"], list(within_pods))[order] >= 0)
    by_aggressor = np.argsort(aggressor, kind="stable")
    return Pairs(
        names=functions,
        type_names=type_names,
        victim=victim,
        aggressor=aggressor,
        type_of=np.broadcast_to(np.int32(ABSENT_NODE_TYPE), victim.shape),
        type_name=type_name[order],
        status=statuses,
        status_of=status_of,
        signals=signals,
        signal_of=signal_of[order],
        slowdown=slowdown,
        low=to_floats(table["low"])[order],
        high=to_floats(table["high"])[order],
        probability=probability,
        overlaps=to_floats(table["effective_overlaps"])[order],
        period_start=to_ints(table["period_start"], MISSING_TIME)[order],
        period_end=to_ints(table["period_end"], MISSING_TIME)[order],
        weight=np.where(has_incidents, INCIDENT_WEIGHT, slowdown),
        usable=(has_estimate | has_incidents) & ~is_within_pod,
        found=_lookup(table["verdict"], [Verdict.FOUND])[order] == 0,
        victim_start=_first_rows(victim, len(functions)),
        aggressor_start=_first_rows(aggressor[by_aggressor], len(functions)),
        by_aggressor=by_aggressor.astype(np.int32),
    )


def read_load_pairs(tables: Mapping[str, pa.Table]) -> frozenset[tuple[str, str]]:
    """Return the victim and the aggressor of each found pair whose only known harm follows the load of the node."""
    assessments = tables["workload_assessments"]
    curves = read_curves(iter_rows(assessments.filter(pc.is_valid(assessments["load_curve"]))))
    if not curves:
        return frozenset()
    pairs = tables["pairs"]
    is_found = _lookup(pairs["verdict"], [Verdict.FOUND]) == 0
    is_from_incidents = _lookup(pairs["reason"], [Reason.INCIDENT, Reason.REPEATED_INCIDENTS]) >= 0
    slowdowns = _decode_columns(pairs.filter(pa.array(is_found & ~is_from_incidents)), "signal")
    rows = slowdowns.join(_decode_columns(tables["window_pairs"], "resource"), ["victim", "aggressor"])
    of_load = {
        (row["victim"], row["aggressor"])
        for row in iter_rows(rows)
        if follows_load(row["victim"], row["signal"], row["resource"], curves)
    }
    of_other_harm = set()
    for incident in map(_INCIDENT.decode, tables["incidents"]["document"].to_pylist()):
        for victim, culprit in product(incident.victims, incident.culprits):
            is_delayed = {HarmKind.LATENCY, HarmKind.WAITING}.issuperset(victim.harm)
            if is_delayed and follows_load(victim.workload, Signal.INCIDENTS, incident.resource or "", curves):
                of_load.add((victim.workload, culprit.workload))
            else:
                of_other_harm.add((victim.workload, culprit.workload))
    return frozenset(of_load - of_other_harm)


def _decode_columns(pairs: pa.Table, column: str) -> pa.Table:
    return pa.table({name: pairs[name].cast(pa.string()) for name in ("victim", "aggressor", column)})


def with_node_types(pairs: Pairs, types: Sequence[str]) -> Pairs:
    """Return a copy of the slowdown estimates whose `type_of` refers to the cluster's current node types."""
    index = {name: code for code, name in enumerate(types)} | {"": ALL_NODE_TYPES}
    codes = np.array([index.get(name, ABSENT_NODE_TYPE) for name in pairs.type_names], dtype=np.int32)
    return replace(pairs, type_of=codes[pairs.type_name], memo=Memo())


def _lookup(column: pa.ChunkedArray, names: Sequence[str]) -> Ids:
    """Return the position in `names` of each string in an Arrow column, or -1 if it is not listed."""
    return to_codes(column, pa.array(names, pa.string()))


def _factorize(column: pa.ChunkedArray) -> tuple[tuple[str, ...], Ids]:
    """Return the sorted distinct strings and each row's position among them. Position 0 is for null and ""."""
    strings = ("", *(string for string in unique_strings(column).to_pylist() if string))
    return strings, np.maximum(_lookup(column, strings), 0)


def _is_empty(column: pa.ChunkedArray) -> Mask:
    """Return a mask of the rows that are null or the empty string."""
    mask: Mask = (_lookup(column, [""]) == 0) | column.is_null().to_numpy()
    return mask


def _sort_by_function(function: Ids, selected: Mask) -> Ints:
    """Return the numbers of the selected table rows, stably sorted by function index, skipping rows without one."""
    rows = np.flatnonzero(selected & (function >= 0))
    return rows[np.argsort(function[rows], kind="stable")]


def _first_rows(sorted_function: Ids, n_functions: int) -> Ints:
    """Return the offset at which each function's rows start in a table sorted by function, then the row count."""
    return np.searchsorted(sorted_function, np.arange(n_functions + 1))
