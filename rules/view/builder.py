"""From the snapshot's tables of the cluster to the view's columns, one cluster's rows of each.

From the snapshot's tables of what was learned to the view's columns: functions, pairs, latencies.

Arrow's columns as NumPy's arrays, read where they lie where that is possible: in the snapshot's file, which all
processes that answer map.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.arrow import to_codes
from featurestore.snapshot import FUNCTION_COLUMNS, Snapshot, iter_rows
from pipeline.function_names import FunctionIndex
from pipeline.lookup import Numbered, Share, alone
from pipeline.records import Node, Taint, Workflow
from pipeline.texts import Texts
from pipeline.texts import column as column_of
from rules.framework.candidates import Ids
from rules.view.functions import (
    LEVELS,
    MISSING_TIME,
    RESOURCES,
    Baselines,
    CoRunnerLatencies,
    Floats,
    Functions,
    Latencies,
    Pairs,
    Rows,
    index_functions,
    shrink_baselines,
)
from rules.view.memo import Memo
from rules.view.nodes import Nodes
from rules.view.pod_groups import PodGroups, group_pod_rows
from rules.view.running_pods import Concurrency, PodColumns, to_scheduler_units

_V = TypeVar("_V", bound=np.generic)


def _row_order(order: Rows, table: pa.Table) -> Rows | slice:
    """Return what puts columns of *table* in *order*: none where they stand so already, as published.

    What lies in the snapshot's file is then not copied.
    """
    return slice(None) if np.array_equal(order, np.arange(len(table))) else order


def _take_by_code(values: npt.NDArray[_V], codes: Ids) -> npt.NDArray[_V]:
    """Return the value of each row by its code; 0 for all where there are no values."""
    if len(values) == 1:  # as of pairs that speak for all node types: one value takes no room
        return np.broadcast_to(values[0], codes.shape)
    return values[codes] if len(values) else np.zeros(len(codes), dtype=values.dtype)


def dictionary_codes(column: pa.ChunkedArray) -> tuple[list[str], Ids]:
    """Return the texts of *column*, each once, and the code of each row; null is "".

    The codes of a dictionary column without nulls are read where they lie; some of its texts may then have no row.
    """
    whole = to_dictionary(column)
    return whole.dictionary.to_pylist(), whole.indices.to_numpy(zero_copy_only=False)


def interned(column: pa.ChunkedArray) -> tuple[tuple[str, ...], Ids]:
    """Return what `encoded` does, the texts as they are kept in values that are frozen."""
    names, codes = dictionary_codes(column)
    return tuple(names), codes


def lookup_codes(column: pa.ChunkedArray, index: Mapping[str, int]) -> Ids:
    """Return for each row the number that *index*, which counts its texts from 0, gives to its text, -1 for none.

    Where the dictionary of *column* begins with just these texts, as functions are published, the codes are read
    where they lie.
    """
    whole = to_dictionary(column)
    texts = column_of(index.names if isinstance(index, Numbered) else index)
    found = pc.fill_null(pc.index_in(whole.dictionary, value_set=texts), -1)
    numbers: Ids = found.to_numpy(zero_copy_only=False)
    codes: Ids = whole.indices.to_numpy(zero_copy_only=False)
    first = np.count_nonzero(numbers >= 0)
    same = np.array_equal(numbers[:first], np.arange(first)) and codes.max(initial=-1) < first
    return codes if same else numbers[codes]


def to_dictionary(column: pa.ChunkedArray) -> pa.DictionaryArray:
    """Return the texts of *column*, null as "", each once, with the code of each row; as it lies where it does."""
    found = single_chunk(column)
    if pa.types.is_dictionary(found.type) and not found.null_count:
        return found
    return pc.fill_null(found.cast(pa.string()), "").dictionary_encode()


def single_chunk(column: pa.ChunkedArray) -> pa.Array:
    """Return *column* in one piece, as it lies where it does."""
    if column.num_chunks == 1:
        return column.chunk(0)
    found = column.combine_chunks()
    if isinstance(found, pa.ChunkedArray):
        found = pa.concat_arrays(found.unify_dictionaries().chunks) if found.num_chunks else pa.array([], column.type)
    return found


def view_floats(column: pa.ChunkedArray) -> Floats:
    """Return *column* as floats; null is NaN."""
    numbers: Floats = _plain(column.cast(pa.float64()))
    return numbers


def view_integers(column: pa.ChunkedArray, missing: int = 0) -> Rows:
    """Return *column* (integers or times) as integers; null is *missing*."""
    whole = column.cast(pa.int64())
    counts: Rows = _plain(pc.fill_null(whole, missing) if whole.null_count else whole)
    return counts


def _plain(column: pa.ChunkedArray) -> npt.NDArray[Any]:
    """Return the numbers of *column*, read only; where they lie in one piece without nulls, as they lie there."""
    whole = column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
    numbers: npt.NDArray[Any] = whole.to_numpy(zero_copy_only=False)
    return numbers


_LABELS = msgspec.json.Decoder(dict[str, str])
_AMOUNTS = msgspec.json.Decoder(dict[str, float])
_TAINTS = msgspec.json.Decoder(tuple[Taint, ...])
_NODE_COLUMNS: Final = (
    *("node", "node_type", "labels", "taints", "allocatable", "schedulable", "ready"),
    *("gpu_count", "gpu_model", "disk_type", "network_bytes_per_s"),
)
_TERMINAL_PHASES: Final = ("Succeeded", "Failed")


def select_cluster(snapshot: Snapshot, cluster: str) -> dict[str, pa.Table]:
    """Return every table's rows of *cluster*, without copying them where they stand together, as they are published.

    What is not copied stays in the snapshot's file, which all processes that answer map.
    """
    wanted = pa.array([cluster])
    return {
        name: _select_rows(table, to_codes(table["cluster"], wanted) == 0) for name, table in snapshot.tables.items()
    }


def _select_rows(table: pa.Table, mine: npt.NDArray[np.bool_]) -> pa.Table:
    count = int(np.count_nonzero(mine))
    first = int(np.argmax(mine)) if count else 0
    together = bool(mine[first : first + count].all())
    return table.slice(first, count) if together else table.filter(pa.array(mine))


def node_names(table: pa.Table) -> Texts | None:
    """Return the names of the nodes as they lie in a published table, None where they are not in order there."""
    if table["node"].num_chunks != 1 or table["node"].null_count:
        return None
    names = table["node"].chunk(0)
    return Texts(names) if pc.all(pc.less(names[:-1], names[1:]), min_count=0).as_py() else None


def read_nodes(table: pa.Table) -> Iterator[Node]:
    """Yield nodes as the snapshot saw them, by name; addresses, conditions and capacity are not kept there."""
    # In the order of code points, as Python sorts texts; published tables are in it already.
    order = pc.sort_indices(table["node"]).to_numpy()
    ordered = table if np.array_equal(order, np.arange(len(table))) else table.take(order)
    return map(_decode_node, iter_rows(ordered, _NODE_COLUMNS))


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
    """Return the cores and bytes in use by node name, NaN where not known."""
    cores, memory = (view_floats(table[name]).tolist() for name in ("cpu_used_cores", "memory_used_bytes"))
    return dict(zip(table["node"].to_pylist(), zip(cores, memory, strict=True), strict=True))


def fill_placement_functions(table: pa.Table, labelled: Callable[[Mapping[str, str], str], str | None]) -> pa.Table:
    """Return placements, those without a function with the one that their labels say, in their namespace.

    The history knows pods by OpenWhisk's labels and by name; one's own label may be all that a pod carries yet.
    """
    nameless = pc.equal(pc.fill_null(table["function"].cast(pa.string()), ""), "")
    if not pc.any(nameless).as_py():
        return table
    said, codes = dictionary_codes(table["labels"])
    namespaces, where = dictionary_codes(table["namespace"])
    row = np.flatnonzero(nameless.to_numpy())
    carried, cell = np.unique(codes[row].astype(np.int64) * len(namespaces) + where[row], return_inverse=True)
    names = np.array(
        [
            labelled(_LABELS.decode(said[label] or "{}"), namespaces[namespace] or "") or ""
            for label, namespace in zip(*(each.tolist() for each in np.divmod(carried, len(namespaces))), strict=True)
        ],
        dtype=np.object_,
    )
    if not names.any():  # as of pods of no function at all: what is published stays as it lies
        return table
    found = np.full(len(table), "", dtype=np.object_)
    found[row] = names[cell]
    functions = pc.if_else(nameless, pa.array(found, pa.string()), table["function"].cast(pa.string()))
    return table.set_column(table.column_names.index("function"), "function", functions)


def read_pod_columns(table: pa.Table, nodes: Mapping[str, int], functions: Mapping[str, int]) -> PodColumns:
    """Return the pods that the snapshot saw holding a node."""
    table = _drop_terminal_pods(table)
    everyone = np.arange(len(table))
    requests = {
        "cpu": np.ceil(np.nan_to_num(view_floats(table["cpu_request_cores"])) * 1000.0 - 1e-6),
        "memory": np.ceil(np.nan_to_num(view_floats(table["memory_request_bytes"])) - 1e-6),
    }
    each = {name: (everyone, counted) for name, counted in requests.items()}
    return PodColumns(
        lookup_codes(table["node"], nodes),
        lookup_codes(table["function"], functions),
        each | read_other_requests(table["other_requests"]),
        np.zeros(len(table), dtype=np.bool_),
    )


def read_other_requests(column: pa.ChunkedArray) -> dict[str, tuple[Rows, Floats]]:
    """Return by resource which rows request it beside cpu and memory, and how much, in `units`."""
    encoded = pc.fill_null(column, "").combine_chunks().dictionary_encode()
    of = encoded.indices.to_numpy(zero_copy_only=False)
    stated = [_AMOUNTS.decode(each or "{}") for each in encoded.dictionary.to_pylist()]
    found = {}
    for name in sorted({name for each in stated for name in each}):
        asked = np.array([to_scheduler_units(name, each.get(name, 0.0)) for each in stated])[of]
        rows = np.flatnonzero(asked)
        found[name] = (rows, asked[rows])
    return found


def _drop_terminal_pods(table: pa.Table) -> pa.Table:
    phases, codes = dictionary_codes(table["phase"])
    over = np.array([phase in _TERMINAL_PHASES for phase in phases], dtype=np.bool_)[codes]
    return table.filter(pa.array(~over)) if over.any() else table  # what is not filtered is not copied


def read_pod_groups(table: pa.Table, nodes: Mapping[str, int]) -> PodGroups:
    """Return what selectors see of the pods that `placed` counts; whom these shun themselves is not kept there."""
    table = _drop_terminal_pods(table)
    said, codes = dictionary_codes(table["labels"])
    labels = [_LABELS.decode(each or "{}") for each in said]
    return group_pod_rows(dictionary_codes(table["namespace"]), (labels, codes), lookup_codes(table["node"], nodes))


def read_concurrency(table: pa.Table, nodes: Mapping[str, int], functions: Mapping[str, int]) -> Concurrency | None:
    """Sort the mean numbers of running activations by function and node, None where nothing was measured."""
    if not len(table):
        return None
    node, function = lookup_codes(table["node"], nodes), lookup_codes(table["function"], functions)
    known = np.flatnonzero((node >= 0) & (function >= 0))
    order = _row_order(known[np.lexsort((node[known], function[known]))], table)
    start = np.searchsorted(function[order], np.arange(len(functions) + 1))
    return Concurrency(start, node[order], view_floats(table["running"])[order], view_floats(table["pods"])[order])


def find_unlearned_functions(table: pa.Table, functions: Numbered) -> list[str]:
    """Return the functions of placements that are not among *functions*, each once."""
    placed = to_dictionary(table["function"])
    known = pc.is_in(placed.dictionary, value_set=column_of(functions.names)).to_numpy(zero_copy_only=False)
    there = np.zeros(len(known), dtype=np.bool_)
    there[placed.indices.to_numpy(zero_copy_only=False)] = True
    return [name for name in placed.dictionary.filter(pa.array(there & ~known)).to_pylist() if name]


_USABLE_STATUSES: Final = ("observed", "predicted")
_PART: Final = 250


def read_function_names(tables: Mapping[str, pa.Table]) -> Sequence[str]:
    """Return every function that any table speaks of, in order; as they lie there where they are published so."""
    if (published := _published(tables)) is not None:
        return published
    every = pa.chunked_array(
        [pc.unique(tables[table][column].cast(pa.string())) for table, column in FUNCTION_COLUMNS]
    )
    names = pc.unique(every)
    parts = (names.slice(first, _PART) for first in range(0, len(names), _PART))
    return sorted(name for part in parts for name in part.to_pylist() if name)


def _published(tables: Mapping[str, pa.Table]) -> Texts | None:
    """Return the one dictionary of all columns of functions, "" apart, where it has no others and is in order."""
    columns = [single_chunk(tables[table][column]) for table, column in FUNCTION_COLUMNS if len(tables[table])]
    coded = [column for column in columns if pa.types.is_dictionary(column.type)]
    if not coded or not all(column.dictionary.equals(coded[0].dictionary) for column in coded):
        return None
    texts = coded[0].dictionary
    if len(texts) and texts[-1].as_py() == "":
        texts = texts.slice(0, len(texts) - 1)
    if texts.null_count or not pc.all(pc.less(texts[:-1], texts[1:]), min_count=0).as_py():
        return None
    there = np.zeros(len(texts) + 1, dtype=np.bool_)  # the last for ""
    for column in columns:
        if pa.types.is_dictionary(column.type):
            there[pc.unique(column.indices).drop_null().to_numpy()] = True
        else:
            found = pc.index_in(column, value_set=texts)
            if found.null_count and not pc.all(pc.equal(column.filter(found.is_null()), "")).as_py():
                return None
            there[pc.unique(found).drop_null().to_numpy()] = True
    return Texts(texts) if there[:-1].all() else None


def read_functions(
    table: pa.Table, names: Sequence[str], workflows: Iterable[Workflow], share: Share = alone
) -> Functions:
    """Lay out all *names*; where a function has rows by node type, the row for all types counts, else the first."""
    index = Numbered(names).shared(share, "functions")
    size = len(index)
    function, kind = lookup_codes(table["function"], index), _string_ranks(table["node_type"])
    order = np.lexsort((kind, function))
    first = order[np.flatnonzero(np.diff(function[order], prepend=-2))]
    first = first[function[first] >= 0]
    at = function[first]
    levels = np.full((size, len(RESOURCES)), -1, dtype=np.int8)
    for column, resource in enumerate(RESOURCES):
        said = {name: number for number, name in enumerate(LEVELS)}
        levels[at, column] = lookup_codes(table[resource], said)[first]
    dominant = np.full(size, -1, dtype=np.int8)
    dominant[at] = lookup_codes(table["dominant"], {name: number for number, name in enumerate(RESOURCES)})[first]
    runs, p50 = np.zeros(size, dtype=np.int64), np.full(size, np.nan)
    runs[at], p50[at] = view_integers(table["activations"])[first], view_floats(table["p50_ms"])[first]
    mangled = FunctionIndex(index).shared(share, "mangled")
    return index_functions(index, mangled, levels, dominant, runs, p50, workflows, share)


def _string_ranks(column: pa.ChunkedArray) -> Ids:
    """Return a number for each text of *column* that sorts as the texts do; null is ""."""
    words, codes = dictionary_codes(column)
    rank = np.empty(len(words), dtype=np.int32)
    rank[sorted(range(len(words)), key=words.__getitem__)] = np.arange(len(words), dtype=np.int32)
    return _take_by_code(rank, codes)


def read_latencies(table: pa.Table, functions: Mapping[str, int], nodes: Nodes) -> Latencies:
    """Sort the past medians by function; a node that is gone has no row."""
    function = lookup_codes(table["function"], functions)
    named = pc.not_equal(pc.fill_null(table["node"].cast(pa.string()), ""), "").to_numpy(zero_copy_only=False)
    node = lookup_codes(table["node"], nodes.index)
    types = {name: number for number, name in enumerate(nodes.types)}
    keep = np.flatnonzero(~named.astype(np.bool_) | (node >= 0))
    order = _row_order(keep[np.argsort(function[keep], kind="stable")], table)
    return Latencies(
        start=np.searchsorted(function[order], np.arange(len(functions) + 1)),
        node=node[order],
        type_of=lookup_codes(table["node_type"], types)[order],
        activations=view_integers(table["activations"])[order],
        p50=view_floats(table["p50_ms"])[order],
    )


def read_baselines(table: pa.Table, lived: Latencies, functions: Mapping[str, int], nodes: Nodes) -> Baselines:
    """Lay out the times alone, weighed by the runs that *lived* counts on each type; one that is gone has no row."""
    kinds = len(nodes.types)
    function = lookup_codes(table["function"], functions)
    kind = lookup_codes(table["node_type"], {name: number for number, name in enumerate(nodes.types)})
    alone = view_floats(table["base_ms"])
    keep = np.flatnonzero((function >= 0) & (kind >= 0) & (alone > 0))
    order = keep[np.argsort(function[keep], kind="stable")]
    function, kind = function[order], kind[order]
    of = np.repeat(np.arange(len(lived.start) - 1), np.diff(lived.start))
    whole = np.flatnonzero((lived.node < 0) & (lived.type_of >= 0))
    cells, row = np.unique(of[whole] * kinds + lived.type_of[whole], return_inverse=True)
    counts = np.append(np.bincount(row, lived.activations[whole], len(cells)), 0.0)
    wanted = function.astype(np.int64) * kinds + kind
    found = np.searchsorted(cells, wanted)
    runs = np.where(np.append(cells, -1)[found] == wanted, counts[found], 0.0)
    return shrink_baselines(function, kind, alone[order], runs, len(functions), kinds)


def read_co_runner_latencies(table: pa.Table, functions: Mapping[str, int], nodes: Nodes) -> CoRunnerLatencies:
    """Sort the medians by company by function; a node or node type that is gone has no row."""
    function = lookup_codes(table["function"], functions)
    named = pc.not_equal(pc.fill_null(table["node"].cast(pa.string()), ""), "").to_numpy(zero_copy_only=False)
    node = lookup_codes(table["node"], nodes.index)
    kind = lookup_codes(table["node_type"], {name: number for number, name in enumerate(nodes.types)})
    keep = np.flatnonzero(np.where(named.astype(np.bool_), node >= 0, kind >= 0) & (function >= 0))
    order = _row_order(keep[np.argsort(function[keep], kind="stable")], table)
    return CoRunnerLatencies(
        start=np.searchsorted(function[order], np.arange(len(functions) + 1)),
        node=node[order],
        type_of=kind[order],
        co_runner_set=view_integers(table["company"])[order],
        p50=view_floats(table["p50_ms"])[order],
    )


def read_pairs(table: pa.Table, functions: Numbered) -> Pairs:
    """Sort the learned pairs by victim, and index them by aggressor; no node's type is known yet."""
    victim, aggressor = lookup_codes(table["victim"], functions), lookup_codes(table["aggressor"], functions)
    order = _row_order(np.lexsort((aggressor, victim)), table)
    victim, aggressor = victim[order], aggressor[order]
    type_names, type_name = interned(table["node_type"])
    statuses, status_of = interned(table["status"])
    slowdown = view_floats(table["slowdown"])[order]
    probability = view_floats(table["probability"])[order]
    usable = np.array([status in _USABLE_STATUSES for status in statuses], dtype=np.bool_)
    observed = np.array([status == "observed" for status in statuses], dtype=np.bool_)
    status_of, type_name = status_of[order], type_name[order]
    by_aggressor = np.argsort(aggressor, kind="stable")
    every = np.arange(len(functions) + 1)
    return Pairs(
        names=functions.names,
        type_names=type_names,
        victim=victim,
        aggressor=aggressor,
        type_of=np.broadcast_to(np.int32(-2), victim.shape),
        type_name=type_name,
        status=statuses,
        status_of=status_of,
        slowdown=slowdown,
        low=view_floats(table["low"])[order],
        high=view_floats(table["high"])[order],
        probability=probability,
        overlaps=view_floats(table["effective_overlaps"])[order],
        window_start=view_integers(table["window_start"], MISSING_TIME)[order],
        window_end=view_integers(table["window_end"], MISSING_TIME)[order],
        usable=_take_by_code(usable, status_of) & np.isfinite(slowdown) & np.isfinite(probability),
        observed=_take_by_code(observed, status_of),
        victim_start=np.searchsorted(victim, every),
        aggressor_start=np.searchsorted(aggressor[by_aggressor], every),
        by_aggressor=by_aggressor.astype(np.int32),
    )


def with_node_types(pairs: Pairs, types: Sequence[str]) -> Pairs:
    """Return *pairs* with the numbers that their node types have among *types*."""
    number = {name: code for code, name in enumerate(types)}
    codes = np.array([-1 if name == "" else number.get(name, -2) for name in pairs.type_names], dtype=np.int32)
    return replace(pairs, type_of=_take_by_code(codes, pairs.type_name), memo=Memo())
