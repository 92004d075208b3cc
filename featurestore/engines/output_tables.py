"""Learned values as the tables of the snapshot: latencies, functions, pairs, busyness (without the cluster)."""

from collections.abc import Mapping, Sequence

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Counts, Floats, Hashes, Ids, Ints
from featurestore.arrow import CHUNK_ROWS, TEXT, TIME, factorize, factorize_rows, from_codes, to_codes, to_micros
from featurestore.co_runners import MIN_CONCURRENCY, hash_functions
from featurestore.features import profiles
from featurestore.features.activations import Activations
from featurestore.features.exposure import Exposure
from featurestore.features.profiles import AMOUNTS, RESOURCES, Profiles
from featurestore.model.pairs.classify import UNKNOWN, PairTable
from featurestore.numeric.quantiles import grouped_quantiles
from featurestore.snapshot import TABLES

#: Over which it is said how busy nodes are (microseconds).
HOUR = 3_600_000_000
_QUANTILES = (0.5, 0.95)
#: A median of fewer runs than this says little.
MIN_CO_RUNNER_SET_ROWS = 10
#: Spreads numbers over all of their 64 bits.
_HASH_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
#: So many companies of a cluster are kept at most.
_MAX_CO_RUNNER_SETS = 200_000

#: What is known of one run of a measured function, and the working set that it seldom exceeds.
_PER_RUN_COLUMNS = ("cpu_seconds_per_run", "memory_bytes_p95", "network_bytes_per_run", "disk_bytes_per_run")


def table_schema(table: str) -> pa.Schema:
    """Return the columns of a table of the snapshot without the cluster."""
    return pa.schema([field for field in TABLES[table] if field.name != "cluster"])


def empty_tables() -> dict[str, pa.Table]:
    """Return the learned tables of one who knows nothing."""
    return {
        name: table_schema(name).empty_table() for name in ("pairs", "functions", "latencies", "busyness", "company")
    }


def build_latency_table(runs: Activations) -> pa.Table:
    """Return p50 and p95 of the execution of successes (ms, initialisation excluded), by node and by node type.

    Node "" is the whole type.
    """
    mine = runs.evidence & np.isfinite(runs.execution)
    function, kind = runs.function[mine], runs.node_type[mine]
    milliseconds = runs.execution[mine] * 1000
    tables = []
    for node in (np.full(len(kind), -1, np.int8), runs.node[mine]):
        present, group = factorize_rows(function, kind, node)
        found = grouped_quantiles(group, milliseconds, len(present), _QUANTILES)
        tables.append(
            pa.table(
                {
                    "function": from_codes(present[:, 0], runs.functions),
                    "node_type": _names_or_empty(present[:, 1], runs.node_types),
                    "node": _names_or_empty(present[:, 2], runs.nodes),
                    "activations": np.bincount(group, minlength=len(present)),
                    "p50_ms": found[:, 0],
                    "p95_ms": found[:, 1],
                }
            ).cast(table_schema("latencies"))
        )
    return pa.concat_tables(tables).unify_dictionaries()


def build_co_runner_table(runs: Activations, exposure: Exposure) -> pa.Table:
    """Return the median execution of successes (ms) by the company that they had, by node and by node type.

    Node "" is the whole type. Companies met fewer than `MET` times say nothing; of all others the most met are kept.
    """
    names = hash_functions(runs.functions.to_pylist())
    who = hash_co_runner_sets(exposure.indptr, exposure.indices, exposure.values, names, MIN_CONCURRENCY)
    counts = np.where(runs.evidence & np.isfinite(runs.execution), runs.function, -1)
    mine = _maybe_frequent(counts[exposure.rows], who)
    companies, who = factorize(who[mine])
    rows = exposure.rows[mine]
    function, kind = runs.function[rows], runs.node_type[rows]
    parts, milliseconds = [], runs.execution[rows] * 1000
    for node in (np.full(len(rows), -1, np.int8), runs.node[rows]):
        present, group = factorize_rows(function, kind, node, who)
        count = np.bincount(group, minlength=len(present))
        median = grouped_quantiles(group, milliseconds, len(present), (0.5,))[:, 0]
        met = count >= MIN_CO_RUNNER_SET_ROWS
        parts.append((present[met], count[met], median[met]))
    present, count, median = (np.concatenate(each) for each in zip(*parts, strict=True))
    found = pa.table(
        {
            "function": from_codes(present[:, 0], runs.functions),
            "node_type": _names_or_empty(present[:, 1], runs.node_types),
            "node": _names_or_empty(present[:, 2], runs.nodes),
            "company": companies[present[:, 3]],
            "activations": count,
            "p50_ms": median,
        }
    ).cast(table_schema("company"))
    return keep_most_frequent(found)


def hash_co_runner_sets(indptr: Ints, indices: Ids | Counts, values: Floats, functions: Hashes, share: float) -> Ints:
    """Hash the co-runner set of each exposure row: the functions to which its exposure is at least `share`."""
    hashes = np.empty(len(indptr) - 1, np.uint64)
    for first in range(0, len(hashes), CHUNK_ROWS):
        bounds = indptr[first : first + CHUNK_ROWS + 1]
        entries = slice(bounds[0], bounds[-1])
        sums = np.zeros(bounds[-1] - bounds[0] + 1, np.uint64)
        np.cumsum(functions[indices[entries]] * (values[entries] >= share), out=sums[1:])
        hashes[first : first + CHUNK_ROWS] = np.diff(sums[bounds - bounds[0]])
    return hashes.view(np.int64)


def _maybe_frequent(function: Ids, co_runners: Ints) -> npt.NDArray[np.bool_]:
    """Mark the rows whose function and co-runner set may occur `MIN_CO_RUNNER_SET_ROWS` times, except function -1.

    Most sets are rare. Counting hash buckets removes nearly all of them without sorting.
    """
    bits = max(8, len(function).bit_length() - 1)
    key = co_runners.view(np.uint64) + function.astype(np.uint64)
    key *= _HASH_MULTIPLIER
    key >>= np.uint64(64 - bits)
    bucket = key.view(np.int64)
    frequent: npt.NDArray[np.bool_] = (np.bincount(bucket) >= MIN_CO_RUNNER_SET_ROWS)[bucket] & (function >= 0)
    return frequent


def keep_most_frequent(company: pa.Table) -> pa.Table:
    """Return the rows of so many companies as are kept at most, in their order."""
    count = company["activations"].to_numpy()
    return company.take(np.sort(np.argsort(-count, kind="stable")[:_MAX_CO_RUNNER_SETS]))


def build_concurrency_table(runs: Activations, until: int, placements: pa.Table) -> pa.Table:
    """Return how many activations of each function ran at once on each node, on average over the last hour.

    *until* (microseconds) is where the hour ends. Beside it stands the mean number of the function's pods there, of
    *placements*, null where none is known: what ran in pods that were there for ten minutes ran in a sixth of a pod.
    """
    first = until - HOUR
    mine = np.flatnonzero((runs.end > first) & (runs.start < until) & (runs.end > runs.start) & (runs.node >= 0))
    overlap = np.minimum(runs.end[mine], until) - np.maximum(runs.start[mine], first)
    present, group = factorize_rows(runs.node[mine], runs.function[mine])
    running = np.bincount(group, weights=overlap, minlength=len(present)) / HOUR
    return pa.table(
        {
            "node": from_codes(present[:, 0], runs.nodes),
            "function": from_codes(present[:, 1], runs.functions),
            "running": running,
            "pods": _mean_pod_counts(runs, placements, first, until, present),
        }
    ).cast(table_schema("busyness"))


def _mean_pod_counts(runs: Activations, placements: pa.Table, first: int, until: int, present: Ints) -> pa.Array:
    """Return the mean number of pods between *first* and *until* of each node and function of *present* (n, 2)."""
    began = to_micros(pc.coalesce(placements["function_from"], placements["started"]))
    there = np.minimum(to_micros(placements["ended"]), until) - np.maximum(began, first)
    node, function = to_codes(placements["node"], runs.nodes), to_codes(placements["function"], runs.functions)
    mine = np.flatnonzero((node >= 0) & (function >= 0) & (there > 0))
    cell = present[:, 0].astype(np.int64) * len(runs.functions) + present[:, 1]  # ascending, as combinations are
    wanted = node[mine].astype(np.int64) * len(runs.functions) + function[mine]
    found = np.minimum(np.searchsorted(cell, wanted), max(len(cell) - 1, 0))
    mine, found = (each[cell[found] == wanted] if len(cell) else each[:0] for each in (mine, found))
    pods = np.bincount(found, weights=there[mine], minlength=len(cell)) / HOUR
    return pa.array(pods, mask=pods <= 0)


def build_pair_table(names: pa.Array, table: PairTable, first: int | None, last: int | None) -> pa.Table:
    """Return the pairs that met or of which something is predicted; what is not known is null.

    *names* are the functions', *first* and *last* the span of the evidence (microseconds).
    """
    status = np.array(table.status, dtype=object)
    kept = np.flatnonzero((status != UNKNOWN) | (table.effective_overlaps > 0))
    columns = {
        "victim": from_codes(table.victim[kept], names),
        "aggressor": from_codes(table.aggressor[kept], names),
        "node_type": pa.array([""] * len(kept), TEXT),
        "status": pa.array(status[kept].tolist(), TEXT),
        **{name: _nullable(getattr(table, name)[kept]) for name in ("slowdown", "low", "high", "probability")},
        "effective_overlaps": table.effective_overlaps[kept],
        "activations": table.activations[kept],
        "window_start": pa.array([first] * len(kept), TIME),
        "window_end": pa.array([last] * len(kept), TIME),
    }
    return pa.table(columns).cast(table_schema("pairs"))


#: What was answered, by function and node type ("": all): runs, and p50 and p95 (ms) of those that are evidence.
FunctionStats = Mapping[tuple[str, str], tuple[int, float | None, float | None]]


def build_function_table(
    names: Sequence[str],
    node_types: Sequence[str],
    counted: FunctionStats,
    measured: Profiles,
    declared: pa.Table,
    levels: Mapping[str, Mapping[str, str]],
    predicted: Mapping[str, Sequence[str]] | None = None,
) -> tuple[pa.Table, Floats]:
    """Return one row a function and node type ("": all), and the classes' limits (4, 2) as shares of a node.

    *names* and *node_types* are what codes speak of, *counted* the `answered`. *declared* are amounts from
    files, *levels* classes by function and resource from workflows; both only where nothing is measured. *predicted*
    are classes by "dominant" and resource for each function in order of its code, where neither is known. A function
    of which nothing is known has empty classes.
    """
    everywhere = measured.node_type < 0
    limits = profiles.fit_level_thresholds(measured.share[everywhere])
    rows: dict[tuple[str, str], dict[str, object]] = {}
    for (function, kind), (number, p50, p95) in counted.items():
        rows[function, kind] = _function_row(function, kind, "", number, p50, p95)
    for row in range(len(measured.function)):
        function = names[int(measured.function[row])]
        code = int(measured.node_type[row])
        kind = node_types[code] if code >= 0 else ""
        own = rows.setdefault((function, kind), _function_row(function, kind, "", 0, None, None))
        classes = profiles.classify_levels(measured.share[row], limits)
        own |= dict(zip(RESOURCES, classes, strict=True)) | {
            name: _finite_or_none(value) for name, value in zip(AMOUNTS, measured.p50[row], strict=True)
        }
        cpu, _, network, disk = measured.invocation[row]
        own |= dict(
            zip(_PER_RUN_COLUMNS, map(_finite_or_none, (cpu, measured.p95[row, 1], network, disk)), strict=True)
        )
        own |= {"source": "measured", "dominant": profiles.find_dominant_resource(measured.share[row])}
    for given in declared.to_pylist():
        own = rows.setdefault(
            (given["function"], given["node_type"]),
            _function_row(given["function"], given["node_type"], "", 0, None, None),
        )
        if own["source"] != "measured":
            own |= {name: given[name] for name in AMOUNTS} | {"source": "declared"}
    for function, named_levels in levels.items():
        own = rows.setdefault((function, ""), _function_row(function, "", "", 0, None, None))
        if own["source"] != "measured":
            high = [name for name in RESOURCES if named_levels.get(name) == "high"]
            own |= {name: named_levels.get(name, "") for name in RESOURCES} | {"source": "declared"}
            own["dominant"] = high[0] if len(high) == 1 else "mixed"
    guessed = predicted or {}
    for code, function in enumerate(names):
        own = rows.get((function, ""), {"source": "unknown"})
        if own["source"] == "" and any(names[code] for names in guessed.values()):
            own |= {name: names[code] for name, names in guessed.items()} | {"source": "predicted"}
    ordered = [rows[key] for key in sorted(rows)]
    return pa.Table.from_pylist(ordered, schema=table_schema("functions")), limits


def compute_function_stats(runs: Activations) -> dict[tuple[str, str], tuple[int, float | None, float | None]]:
    """Return what `functions` tells of the answers."""
    number = np.bincount(runs.function, minlength=len(runs.functions))
    names = runs.functions.to_pylist()
    found: dict[tuple[str, str], tuple[int, float | None, float | None]] = {
        (names[code], ""): (int(number[code]), None, None) for code in np.flatnonzero(number).tolist()
    }
    success = runs.evidence & np.isfinite(runs.execution)
    function, milliseconds = runs.function[success], runs.execution[success] * 1000
    for kind in (np.zeros(len(function), np.int8), runs.node_type[success] + 1):
        present, group = factorize_rows(function, kind)
        levels = grouped_quantiles(group, milliseconds, len(present), _QUANTILES)
        count = np.bincount(group, minlength=len(present))
        for row, (code, of) in enumerate(present.tolist()):
            name = names[code]
            kind_name = runs.node_types[of - 1].as_py() if of else ""
            total = int(count[row]) if of else int(number[code])
            found[name, kind_name] = (total, float(levels[row, 0]), float(levels[row, 1]))
    return found


def _function_row(
    function: str, kind: str, source: str, activations: int, p50: float | None, p95: float | None
) -> dict[str, object]:
    return {
        "function": function,
        "node_type": kind,
        "source": source,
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


def _nullable(values: Floats) -> pa.Array:
    return pa.array(values, mask=~np.isfinite(values))


def _names_or_empty(code: Ints, names: pa.Array) -> pa.Array:
    return from_codes(code, names).cast(pa.string()).fill_null("")
