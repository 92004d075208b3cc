"""Build a model's snapshot tables: pairs, functions, latencies, co-runner sets and concurrency.

The tables have no cluster column; the registry adds it.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Counts, Floats, Hashes, Ids, Ints, Mask
from featurestore.arrow_conversion import (
    CHUNK_ROWS,
    TEXT,
    TIME,
    factorize,
    factorize_rows,
    from_codes,
    from_floats,
    to_codes,
    to_floats,
    to_micros,
)
from featurestore.co_runner_hashes import MIN_CONCURRENCY, hash_functions
from featurestore.features.exposure import Exposure
from featurestore.microseconds import HOUR_US
from featurestore.numeric.quantiles import grouped_quantiles
from featurestore.snapshot import TABLES
from interference.functions.features.activation_arrays import Activations
from interference.functions.pairs.classify import PairTable
from interference.functions.pooling import FunctionEvidence
from interference.profiles import function_profiles
from interference.profiles.function_profiles import AMOUNTS, RESOURCES, Profiles
from interference.verdict_rules import spare_unidentified

_QUANTILES = (0.5, 0.95)
#: A co-runner set needs this many activations for its median to be reported.
MIN_CO_RUNNER_SET_ROWS = 10
#: Odd constant for multiplicative hashing.
_HASH_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
#: Maximum number of rows in a cluster's co-runner table.
_MAX_CO_RUNNER_SETS = 200_000

#: Resource usage per activation, and the 95th percentile of the working set.
_PER_RUN_COLUMNS = ("cpu_seconds_per_run", "memory_bytes_p95", "network_bytes_per_run", "disk_bytes_per_run")

#: The tables of a slice from which the table of functions is built. An empty node type means all types.
_KEYS = (("function", pa.string()), ("node_type", pa.string()), ("activations", pa.int64()))
_FUNCTION_STATS = pa.schema([*_KEYS, ("p50_ms", pa.float64()), ("p95_ms", pa.float64())])
_PROFILE_FIELDS = ("p50", "p95", "invocation")
_PROFILES = pa.schema(
    [*_KEYS, *((f"{name} {amount}", pa.float64()) for name in _PROFILE_FIELDS for amount in AMOUNTS)]
)


def table_schema(table: str) -> pa.Schema:
    """Return the schema of a snapshot table without the cluster column."""
    return pa.schema([field for field in TABLES[table] if field.name != "cluster"])


def empty_tables() -> dict[str, pa.Table]:
    """Return the tables of a model without any data."""
    return {
        name: table_schema(name).empty_table()
        for name in ("pairs", "functions", "latencies", "concurrency", "co_runner_sets")
    }


def empty_slice_tables() -> dict[str, pa.Table]:
    """Return the descriptive tables of a cluster without recent slices."""
    schemas = {"function_stats": _FUNCTION_STATS, "profiles": _PROFILES}
    return {**empty_tables(), **{name: schemas[name].empty_table() for name in schemas}}


def build_latency_table(activations: Activations) -> pa.Table:
    """Return the p50 and p95 execution time of successful activations by node and by node type.

    Times are in milliseconds and exclude initialization. A row with an empty node covers the whole node type.
    """
    successful = activations.is_training_row & np.isfinite(activations.execution)
    function = activations.function[successful]
    node_type = activations.node_type[successful]
    milliseconds = activations.execution[successful] * 1000
    tables = []
    for node in (np.full(len(node_type), -1, np.int8), activations.node[successful]):
        present, group = factorize_rows(function, node_type, node)
        percentiles = grouped_quantiles(group, milliseconds, len(present), _QUANTILES)
        tables.append(
            pa.table(
                {
                    "function": from_codes(present[:, 0], activations.functions),
                    "node_type": _names_or_empty(present[:, 1], activations.node_types),
                    "node": _names_or_empty(present[:, 2], activations.nodes),
                    "activations": np.bincount(group, minlength=len(present)),
                    "p50_ms": percentiles[:, 0],
                    "p95_ms": percentiles[:, 1],
                }
            ).cast(table_schema("latencies"))
        )
    return pa.concat_tables(tables).unify_dictionaries()


def build_co_runner_table(activations: Activations, exposure: Exposure) -> pa.Table:
    """Return the median execution time in milliseconds for each set of co-runners.

    There are rows per node and per node type (with an empty node). Sets with fewer than `MIN_CO_RUNNER_SET_ROWS`
    activations are omitted, and only the most frequent of the others are kept.
    """
    function_hashes = hash_functions(activations.functions.to_pylist()).copy()
    if activations.other_pods is not None:  # The rules look up sets of functions only.
        function_hashes[list(activations.other_pods.in_cluster)] = 0
    set_ids = hash_co_runner_sets(
        exposure.indptr, exposure.indices, exposure.values, function_hashes, MIN_CONCURRENCY
    )
    eligible = np.where(activations.is_training_row & np.isfinite(activations.execution), activations.function, -1)
    selected = _maybe_frequent(eligible[exposure.rows], set_ids)
    set_hashes, set_ids = factorize(set_ids[selected])
    rows = exposure.rows[selected]
    function = activations.function[rows]
    node_type = activations.node_type[rows]
    parts = []
    milliseconds = activations.execution[rows] * 1000
    for node in (np.full(len(rows), -1, np.int8), activations.node[rows]):
        present, group = factorize_rows(function, node_type, node, set_ids)
        count = np.bincount(group, minlength=len(present))
        median = grouped_quantiles(group, milliseconds, len(present), (0.5,))[:, 0]
        frequent = count >= MIN_CO_RUNNER_SET_ROWS
        parts.append((present[frequent], count[frequent], median[frequent]))
    present, count, median = (np.concatenate(arrays) for arrays in zip(*parts, strict=True))
    table = pa.table(
        {
            "function": from_codes(present[:, 0], activations.functions),
            "node_type": _names_or_empty(present[:, 1], activations.node_types),
            "node": _names_or_empty(present[:, 2], activations.nodes),
            "co_runner_set": set_hashes[present[:, 3]],
            "activations": count,
            "p50_ms": median,
        }
    ).cast(table_schema("co_runner_sets"))
    return keep_most_frequent(table)


def hash_co_runner_sets(indptr: Ints, indices: Ids | Counts, values: Floats, functions: Hashes, share: float) -> Ints:
    """Return one hash per activation that identifies the set of functions that ran alongside it.

    The first three arguments are a CSR exposure matrix. A function is in the set if its entry is at least `share`.
    """
    hashes = np.empty(len(indptr) - 1, np.uint64)
    for first in range(0, len(hashes), CHUNK_ROWS):
        bounds = indptr[first : first + CHUNK_ROWS + 1]
        entries = slice(bounds[0], bounds[-1])
        sums = np.zeros(bounds[-1] - bounds[0] + 1, np.uint64)
        np.cumsum(functions[indices[entries]] * (values[entries] >= share), out=sums[1:])
        hashes[first : first + CHUNK_ROWS] = np.diff(sums[bounds - bounds[0]])
    return hashes.view(np.int64)


def _maybe_frequent(function: Ids, co_runners: Ints) -> npt.NDArray[np.bool_]:
    """Mark the activations whose combination of function and co-located functions may be frequent.

    This cheap pre-filter counts hash buckets. It keeps every combination that occurs at least
    `MIN_CO_RUNNER_SET_ROWS` times, and a few rarer ones. Activations of an unknown function (-1) are never marked.
    """
    bits = max(8, len(function).bit_length() - 1)
    key = co_runners.view(np.uint64) + function.astype(np.uint64)
    key *= _HASH_MULTIPLIER
    key >>= np.uint64(64 - bits)
    bucket = key.view(np.int64)
    frequent: npt.NDArray[np.bool_] = (np.bincount(bucket) >= MIN_CO_RUNNER_SET_ROWS)[bucket] & (function >= 0)
    return frequent


def keep_most_frequent(table: pa.Table) -> pa.Table:
    """Limit the table of latencies by co-runner set to the rows with the most activations, keeping their order."""
    count = table["activations"].to_numpy()
    return table.take(np.sort(np.argsort(-count, kind="stable")[:_MAX_CO_RUNNER_SETS]))


def build_concurrency_table(
    activations: Activations, until: int, placements: pa.Table, length: int = HOUR_US
) -> pa.Table:
    """Return the mean concurrency and pod count of each function on each node in the last hour.

    The hour ends at `until` (epoch microseconds). A pod that existed for ten minutes counts as one sixth. The pod
    count is null if no placement is known. A shorter `length` gives only its share of the means.
    """
    first = until - length
    selected = np.flatnonzero(
        (activations.end > first)
        & (activations.start < until)
        & (activations.end > activations.start)
        & (activations.node >= 0)
    )
    overlap = np.minimum(activations.end[selected], until) - np.maximum(activations.start[selected], first)
    present, group = factorize_rows(activations.drawn_node[selected], activations.function[selected])
    running = np.bincount(group, weights=overlap, minlength=len(present)) / HOUR_US
    return pa.table(
        {
            "node": from_codes(present[:, 0], activations.nodes),
            "function": from_codes(present[:, 1], activations.functions),
            "running": running,
            "pods": _mean_pod_counts(activations, placements, first, until, present),
        }
    ).cast(table_schema("concurrency"))


def _mean_pod_counts(
    activations: Activations, placements: pa.Table, first: int, until: int, present: Ints
) -> pa.Array:
    """Return the mean number of pods that a function had on a node during the hour from `first` to `until`.

    `present` lists the (node, function) pairs to report, as sorted integer IDs. A pair without pods gives null.
    """
    began = to_micros(pc.coalesce(placements["function_from"], placements["started"]))
    lifetime = np.minimum(to_micros(placements["ended"]), until) - np.maximum(began, first)
    node = to_codes(placements["node"], activations.nodes)
    function = to_codes(placements["function"], activations.functions)
    selected = np.flatnonzero((node >= 0) & (function >= 0) & (lifetime > 0))
    # ascending, because `present` is sorted
    cell = present[:, 0].astype(np.int64) * len(activations.functions) + present[:, 1]
    pod_cell = node[selected].astype(np.int64) * len(activations.functions) + function[selected]
    index = np.minimum(np.searchsorted(cell, pod_cell), max(len(cell) - 1, 0))
    selected, index = (array[cell[index] == pod_cell] if len(cell) else array[:0] for array in (selected, index))
    pods = np.bincount(index, weights=lifetime[selected], minlength=len(cell)) / HOUR_US
    return pa.array(pods, mask=pods <= 0)


def build_pair_table(table: PairTable, evidence: FunctionEvidence) -> pa.Table:
    """Build the Arrow table of the pairs that ran together. Unknown values are null.

    A pair's period covers the slices in which it met.
    """
    names = pa.array(evidence.functions, pa.string())
    period = np.concatenate([np.zeros((0, 2), np.int64), *evidence.periods])
    status = np.array(table.status, dtype=object)
    selected = np.flatnonzero(table.effective_overlaps > 0)
    victims, aggressors = (names.take(codes).to_pylist() for codes in (table.victim, table.aggressor))
    reasons = spare_unidentified(table.reason, victims, aggressors)
    columns = {
        "victim": from_codes(table.victim[selected], names),
        "aggressor": from_codes(table.aggressor[selected], names),
        "node_type": pa.array([""] * len(selected), TEXT),
        "status": pa.array(status[selected].tolist(), TEXT),
        **{name: from_floats(getattr(table, name)[selected]) for name in ("slowdown", "low", "high", "probability")},
        "effective_overlaps": table.effective_overlaps[selected],
        "activations": table.activations[selected],
        "period_start": pa.array(period[selected, 0], TIME),
        "period_end": pa.array(period[selected, 1], TIME),
        "slowdown_p95": from_floats(table.slowdown_p95[selected]),
        "signal": pa.nulls(len(selected), TEXT),
        "verdict": pa.array([reason.verdict for reason in reasons], TEXT).take(selected),
        "reason": pa.array(reasons, TEXT).take(selected),
    }
    return pa.table(columns).cast(table_schema("pairs"))


#: Activation count, p50 and p95 (ms), by function and node type. An empty node type means all types.
FunctionStats = Mapping[tuple[str, str], tuple[int, float | None, float | None]]


def build_function_table(
    names: Sequence[str],
    node_types: Sequence[str],
    function_stats: FunctionStats,
    measured: Profiles,
    declared: pa.Table,
    declared_share: Floats,
    levels: Mapping[str, Mapping[str, str]],
    limits: Floats,
) -> pa.Table:
    """Build the table of each function's resource usage, usage levels (low, medium or high) and latency.

    It has one row per function and node type.

    Measured values take precedence over declared ones. A row with an empty node type covers all types.

    Args:
        names: Function names in code order.
        node_types: Node type names in code order.
        function_stats: The rows of `build_function_stats`.
        measured: Measured resource profiles.
        declared: Resource amounts from imported files.
        declared_share: These amounts as shares of a typical node, shape (len(declared), 4).
        levels: Usage levels declared in workflows, by function and resource.
        limits: The thresholds between the levels.
    """
    rows: dict[tuple[str, str], dict[str, object]] = {}
    for (function, node_type), (count, p50, p95) in function_stats.items():
        rows[function, node_type] = _function_row(function, node_type, count, p50, p95)
    for row in range(len(measured.function)):
        function = names[int(measured.function[row])]
        code = int(measured.node_type[row])
        node_type = node_types[code] if code >= 0 else ""
        entry = rows.setdefault((function, node_type), _function_row(function, node_type, 0, None, None))
        measured_levels = function_profiles.classify_levels(measured.notable_share(row), limits)
        entry |= dict(zip(RESOURCES, measured_levels, strict=True)) | {
            name: _finite_or_none(value) for name, value in zip(AMOUNTS, measured.p50[row], strict=True)
        }
        cpu, _, network, disk = measured.invocation[row]
        entry |= dict(
            zip(_PER_RUN_COLUMNS, map(_finite_or_none, (cpu, measured.p95[row, 1], network, disk)), strict=True)
        )
        entry |= {
            "source": "measured",
            "dominant": function_profiles.find_dominant_resource(measured.notable_share(row)),
        }
    notable = function_profiles.drop_small_amounts(declared_share, function_profiles.read_declared_amounts(declared))
    for declaration, share in zip(declared.to_pylist(), notable, strict=True):
        entry = rows.setdefault(
            (declaration["function"], declaration["node_type"]),
            _function_row(declaration["function"], declaration["node_type"], 0, None, None),
        )
        if entry["source"] != "measured":
            entry |= {name: declaration[name] for name in AMOUNTS} | {"source": "declared"}
            entry |= dict(zip(RESOURCES, function_profiles.classify_levels(share, limits), strict=True))
            entry["dominant"] = function_profiles.find_dominant_resource(share)
    for function, named_levels in levels.items():
        entry = rows.setdefault((function, ""), _function_row(function, "", 0, None, None))
        if entry["source"] != "measured":
            entry |= {name: named_levels.get(name) or entry[name] for name in RESOURCES} | {"source": "declared"}
            entry["dominant"] = function_profiles.find_highest_level([str(entry[name]) for name in RESOURCES])
    ordered = [rows[key] for key in sorted(rows)]
    return pa.Table.from_pylist(ordered, schema=table_schema("functions"))


def build_function_stats(activations: Activations, in_slice: Mask) -> pa.Table:
    """Return the counts and latency quantiles of a slice's activations, by function and node type."""
    totals = np.bincount(activations.function[in_slice], minlength=len(activations.functions))
    names = activations.functions.to_pylist()
    type_names = ["", *activations.node_types.to_pylist()]
    stats: dict[tuple[int, int], Sequence[float | None]] = {
        (code, 0): (totals[code], None, None) for code in np.flatnonzero(totals).tolist()
    }
    success = activations.is_training_row & np.isfinite(activations.execution)
    function = activations.function[success]
    milliseconds = activations.execution[success] * 1000
    for type_codes in (np.zeros(len(function), np.int8), activations.node_type[success] + 1):
        present, group = factorize_rows(function, type_codes)
        levels = grouped_quantiles(group, milliseconds, len(present), _QUANTILES)
        count = np.bincount(group, minlength=len(present))
        for row, (code, type_code) in enumerate(present.tolist()):
            stats[code, type_code] = (count[row] if type_code else totals[code], *levels[row])
    rows = [(names[code], type_names[type_code], *values) for (code, type_code), values in stats.items()]
    return pa.Table.from_pylist([dict(zip(_FUNCTION_STATS.names, row, strict=True)) for row in rows], _FUNCTION_STATS)


def build_profile_table(activations: Activations, profiles: Profiles, counts: Ints) -> pa.Table:
    """Convert a slice's measured profiles to a table. `counts` holds the number of activations by function code."""
    columns = [
        from_codes(profiles.function, activations.functions).cast(pa.string()),
        _names_or_empty(profiles.node_type, activations.node_types),
        counts[profiles.function],
        *(from_floats(values) for name in _PROFILE_FIELDS for values in getattr(profiles, name).T),
    ]
    return pa.table(columns, schema=_PROFILES)


def read_profile_table(table: pa.Table, functions: pa.Array, node_types: pa.Array) -> Profiles:
    """Convert the result of `build_profile_table` back, leaving `Profiles.share` as NaN."""
    node_type = np.where(pc.equal(table["node_type"], ""), -1, to_codes(table["node_type"], node_types))
    p50, p95, invocation = (
        np.column_stack([to_floats(table[f"{name} {amount}"]) for amount in AMOUNTS]) for name in _PROFILE_FIELDS
    )
    function = to_codes(table["function"], functions).astype(np.int64)
    return Profiles(function, node_type.astype(np.int64), p50, p95, invocation, np.full_like(p50, np.nan))


def _function_row(
    function: str, node_type: str, activations: int, p50: float | None, p95: float | None
) -> dict[str, object]:
    return {
        "function": function,
        "node_type": node_type,
        "source": "",
        "dominant": "",
        **dict.fromkeys(RESOURCES, ""),
        **dict.fromkeys(AMOUNTS),
        **dict.fromkeys(_PER_RUN_COLUMNS),
        "activations": activations,
        "p50_ms": p50,
        "p95_ms": p95,
    }


def _finite_or_none(value: float) -> float | None:
    return float(value) if np.isfinite(value) else None


def _names_or_empty(code: Ints, names: pa.Array) -> pa.Array:
    return from_codes(code, names).cast(pa.string()).fill_null("")
