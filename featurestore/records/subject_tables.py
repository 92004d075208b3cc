"""Turn a model's tables about functions into the snapshot's tables about subjects.

`featurestore.records.subjects` defines the terms. A sole function takes its workload's name in all tables. The rows
of operations keep their names, and their workload gets one summary, and one pair with each neighbour.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.factor_columns import FACTORS, LOG_SDS, PRESSURES, SENSITIVITIES
from featurestore.records.interference_classes import (
    CLASS_BY_SIDES,
    SIDES,
    ClassReason,
    ClassSource,
    InterferenceClass,
    expand_class,
)
from featurestore.records.subjects import Subjects
from featurestore.records.verdicts import Signal, Verdict

#: The tables with a column ``function``.
FUNCTION_TABLES: Final = ("functions", "latencies", "baselines", "co_runner_sets", "concurrency")
#: The tables that `merge_subjects` reads.
MERGED_TABLES: Final = (*FUNCTION_TABLES, "workload_summaries", "pairs", "window_pairs")
_ROLES: Final = ("victim", "aggressor")
_VERDICT_ORDER: Final = (Verdict.FOUND, Verdict.SUSPECTED, Verdict.UNKNOWN, Verdict.CLEARED)
_SOURCE_ORDER: Final = (ClassSource.MEASURED, ClassSource.IMPORTED, ClassSource.PREDICTED)
_USAGE_COLUMNS: Final = (
    *("dominant", "cpu", "memory", "network", "disk"),
    *("cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s"),
)
#: The columns that describe each side of a class. The first is its size.
_SIDE_COLUMNS: Final = {
    InterferenceClass.NOISY: ("slowdown_caused", "caused_through", "noisy_probability"),
    InterferenceClass.SENSITIVE: ("slowdown_suffered", "suffered_through", "sensitive_probability"),
}
_FACTOR_COLUMNS: Final = {
    figure: (*(name for name in (*FACTORS, *LOG_SDS) if name.startswith(figure)), *dimensions)
    for figure, dimensions in (("pressure", PRESSURES), ("sensitivity", SENSITIVITIES))
}
_DOUBTS: Final = {
    InterferenceClass.NOISY: ClassReason.MAY_BE_SENSITIVE,
    InterferenceClass.SENSITIVE: ClassReason.MAY_BE_NOISY,
}

_Row = dict[str, Any]


def merge_subjects(tables: Mapping[str, pa.Table], subjects: Subjects) -> dict[str, pa.Table]:
    """Return the tables of one cluster that change, and the new tables ``operations`` and ``operation_pairs``.

    The text columns must not be dictionary-encoded.
    """
    merged = {}
    for name in FUNCTION_TABLES:
        # The function's profile replaces one that was imported under the workload's name.
        rows = tables[name].filter(pc.invert(_is_in(tables[name]["function"], subjects.sole.values())))
        merged[name] = _rename(rows, subjects.sole, "function").sort_by("function")
    summaries = tables["workload_summaries"]
    return {
        **merged,
        **_merge_pairs(tables["pairs"], tables["window_pairs"], subjects),
        "workload_summaries": _merge_summaries(summaries, subjects),
        "operations": summaries.filter(_is_in(summaries["workload"], subjects.operations)),
    }


def drop_pairs(rows: pa.Table, others: pa.Table) -> pa.Table:
    """Return the rows whose victim and aggressor do not occur together in `others`."""
    keys, other_keys = (
        pc.binary_join_element_wise(table["victim"].cast(pa.string()), table["aggressor"].cast(pa.string()), "\n")
        for table in (rows, others)
    )
    return rows.filter(pc.invert(pc.is_in(keys, other_keys.combine_chunks())))


def choose_pairs(pairs: pa.Table, subjects: Subjects) -> pa.Table:
    """Choose the pair of functions that stands for each pair of subjects: the strongest verdict, then the most harm.

    Returns:
        The subjects as ``victim`` and ``aggressor``, and the names in `pairs` as ``victim_function`` and
        ``aggressor_function``.
    """
    overall = pairs.filter(pc.field("node_type").cast(pa.string()) == "")
    columns = {f"{role}_function": overall[role].cast(pa.string()) for role in _ROLES}
    rank = pc.index_in(overall["verdict"].cast(pa.string()), pa.array(_VERDICT_ORDER, pa.string()))
    harm = pc.multiply(overall["slowdown"], overall["effective_overlaps"])
    candidates = pa.table({**columns, "rank": rank, "harm": harm})
    for role, (column, names) in zip(_ROLES, columns.items(), strict=True):
        links = [(name, owner) for name in names.unique().to_pylist() for owner in subjects.list_owners(name)]
        functions, owners = (pa.array([link[side] for link in links], pa.string()) for side in (0, 1))
        candidates = candidates.join(pa.table({column: functions, role: owners}), column)
    order = [("rank", "ascending"), ("harm", "descending"), *((column, "ascending") for column in columns)]
    groups = candidates.sort_by(order).group_by(list(_ROLES), use_threads=False)
    chosen = groups.aggregate([(column, "first") for column in columns])
    return chosen.rename_columns([*_ROLES, *columns])


def _merge_pairs(pairs: pa.Table, window_pairs: pa.Table, subjects: Subjects) -> dict[str, pa.Table]:
    """A pair from windows takes the place of one from runs, unless only the runs have found it."""
    from_windows = pairs.filter(pc.is_valid(pairs["signal"]))
    from_runs = pairs.filter(pc.is_null(pairs["signal"]))
    chosen = choose_pairs(from_runs, subjects)
    functions = [f"{role}_function" for role in _ROLES]
    rows = from_runs.select(_ROLES).rename_columns(functions).append_column("row", [np.arange(len(from_runs))])
    chosen = chosen.join(rows, functions)
    of_subjects = from_runs.take(chosen["row"])
    for role in _ROLES:
        of_subjects = of_subjects.set_column(of_subjects.column_names.index(role), role, chosen[role])

    is_found = pc.field("verdict") == Verdict.FOUND.value
    preferred = pa.concat_tables(
        [from_windows.filter(is_found), drop_pairs(from_windows, of_subjects.filter(is_found))]
    )
    of_subjects = drop_pairs(of_subjects, preferred)
    merged = pa.concat_tables([drop_pairs(from_windows, of_subjects), of_subjects])
    has_operation = pc.or_(*(_is_in(from_runs[role], subjects.operations) for role in _ROLES))
    return {
        "pairs": merged.sort_by([(column, "ascending") for column in (*_ROLES, "node_type")]),
        "window_pairs": drop_pairs(window_pairs, of_subjects),
        "operation_pairs": _rename(from_runs.filter(has_operation), subjects.sole, *_ROLES),
    }


def _merge_summaries(summaries: pa.Table, subjects: Subjects) -> pa.Table:
    rows = {row["workload"]: row for row in summaries.to_pylist()}
    merged = {name: row for name, row in rows.items() if name in subjects.list_owners(name)}
    for workload in subjects.owners:
        if functions := [rows[name] for name in subjects.list_functions(workload) if name in rows]:
            merged[workload] = _summarize(rows.get(workload), functions) | {"workload": workload}
    return pa.Table.from_pylist([merged[name] for name in sorted(merged)], summaries.schema)


def _summarize(own: _Row | None, functions: Sequence[_Row]) -> _Row:
    """Join the summaries of a workload's functions with the one from its `own` windows."""
    of_runs = dict(max(functions, key=lambda row: (row["assessed"], row["requests"] or 0)))
    of_runs["requests"] = sum(row["requests"] or 0 for row in functions)
    if len(functions) > 1:  # The usage of one operation does not describe the pods.
        of_runs |= dict.fromkeys(_USAGE_COLUMNS)
    summary = of_runs
    if own is not None:
        has_own_signal = own["signal"] == Signal.LATENCY or not of_runs["requests"]
        prefers_own = (own["assessed"], has_own_signal) > (of_runs["assessed"], False)
        first, second = (own, of_runs) if prefers_own else (of_runs, own)
        usage = first if first["dominant"] or not second["dominant"] else second
        summary = second | {column: value for column, value in first.items() if value is not None}
        summary |= {column: usage[column] for column in _USAGE_COLUMNS} | {"latency_source": own["latency_source"]}
    for figure, columns in _FACTOR_COLUMNS.items():
        largest = _find_largest(functions, figure)
        summary |= {column: largest[column] for column in columns}
    return summary | _combine_classes(own, functions)


def _combine_classes(own: _Row | None, functions: Sequence[_Row]) -> _Row:
    """A workload is noisy or sensitive if any of its parts is, and neutral only if all its functions are."""
    parts = [*functions, own] if own else functions
    high: dict[InterferenceClass, _Row] = {}
    for side in SIDES:
        if rows := [row for row in parts if row["interference_class"] in expand_class(side)]:
            best = min(map(_rank_source, rows))
            high[side] = _find_largest([row for row in rows if _rank_source(row) == best], _SIDE_COLUMNS[side][0])
    undecided = [row for row in functions if row["interference_class"] == InterferenceClass.UNKNOWN]
    if high:
        name = CLASS_BY_SIDES[InterferenceClass.NOISY in high, InterferenceClass.SENSITIVE in high]
        basis = max(high.values(), key=_rank_source)
    else:
        basis = own if undecided and own and own["class_source"] else max(undecided or functions, key=_rank_source)
        name = basis["interference_class"]
    reason = basis["class_reason"] if name == basis["interference_class"] else ""
    if name in _DOUBTS and any(row["class_reason"] == _DOUBTS[name] for row in functions):
        reason = reason or _DOUBTS[name].value
    combined = {"interference_class": str(name), "class_reason": reason}
    combined |= {column: basis[column] for column in ("class_source", "class_basis", "version", "earlier_class")}
    for side, columns in _SIDE_COLUMNS.items():
        source = high.get(side) or _find_largest([basis, *parts], columns[0])
        combined |= {column: source[column] for column in columns}
    return combined


def _rank_source(row: _Row) -> int:
    return _SOURCE_ORDER.index(row["class_source"]) if row["class_source"] else len(_SOURCE_ORDER)


def _find_largest(rows: Sequence[_Row], column: str) -> _Row:
    return max(rows, key=lambda row: -np.inf if row[column] is None else row[column])


def _is_in(column: pa.ChunkedArray, names: Iterable[str]) -> pa.ChunkedArray:
    return pc.is_in(column, pa.array(list(names), pa.string()))


def _rename(table: pa.Table, names: Mapping[str, str], *columns: str) -> pa.Table:
    old, new = pa.array(list(names), pa.string()), pa.array(list(names.values()), pa.string())
    for column in columns:
        renamed = pc.coalesce(new.take(pc.index_in(table[column], old)), table[column])
        table = table.set_column(table.column_names.index(column), column, renamed)
    return table
