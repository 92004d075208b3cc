"""The activations of a window as plain arrays: what ran where, from when to when, and whether it is evidence.

Activations in order of their start, those that started at the same moment in order of their id.

What is learned must not depend on the order in which rows were read. Rows that are so already, as those of the store
are, cost one look at their starts; ids are looked at of those alone that started with others.

Which release of the operating system's kernel each node ran, and when, as its specifications say.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Floats, Ids, Ints
from featurestore.arrow import factorize, to_codes, to_floats, to_ints, to_mask, to_micros, unique_strings
from featurestore.features.exposure import group_by_code
from featurestore.features.exposure_jit import sorted_order
from featurestore.numeric.jit import jit
from featurestore.schemas import ATTRIBUTION_METHODS, CERTAIN_METHODS


def _empty_ints() -> Ints:
    return np.zeros(0, np.int64)


@dataclass(frozen=True, slots=True)
class OsKernels:
    """s specifications: *node* [s] a code, valid from *since* [s] to before *until* [s] (microseconds), *kernel* [s]
    a code into *names*, -1 where it was not said; by node, then by time."""

    names: Sequence[str] = ()
    node: Ints = field(default_factory=_empty_ints)
    since: Ints = field(default_factory=_empty_ints)
    until: Ints = field(default_factory=_empty_ints)
    kernel: Ints = field(default_factory=_empty_ints)

    def at(self, node: Ids, time: Ints) -> Ints:
        """Return the kernel (n,) that each *node* (n,; -1: not known) ran at a *time* (n,); -1 where nobody said."""
        if not self.names:
            return np.full(len(node), -1, np.int64)
        return _kernel_at(node, time, self.node, self.since, self.until, self.kernel)

    def during(self, since: int, until: int) -> tuple[str, ...]:
        """Return all kernels that any node ran at any time from *since* to before *until*, sorted.

        Empty where it is not known of every node: one that does not say may run any.
        """
        running = self.kernel[(self.since < until) & (self.until > since)]
        if not self.names or not len(running) or np.any(running < 0):
            return ()
        return tuple(sorted(self.names[code] for code in np.unique(running)))


def build_os_kernels(specs: pa.Table, nodes: pa.Array) -> OsKernels:
    """Return the kernels of *specs* (node, valid_from, valid_to, kernel), nodes as codes into *nodes*."""
    if "kernel" not in specs.column_names or not len(names := unique_strings(specs["kernel"])):
        return OsKernels()
    node, since = to_codes(specs["node"], nodes).astype(np.int64), to_micros(specs["valid_from"])
    order = np.lexsort((since, node))
    kernel = to_codes(specs["kernel"], names).astype(np.int64)
    return OsKernels(
        tuple(names.to_pylist()), node[order], since[order], to_micros(specs["valid_to"])[order], kernel[order]
    )


@jit
def _kernel_at(node: Ids, time: Ints, own: Ints, since: Ints, until: Ints, kernel: Ints) -> Ints:
    """Return the *kernel* [s] of the last specification before each *time* [n] of a *node* [n], if it was valid then;
    those of nodes *own* [s] in order of these, then of *since* [s]."""
    found = np.full(len(node), -1, np.int64)
    for row in range(len(node)):
        low, high = 0, len(own)
        while low < high:
            middle = (low + high) // 2
            if own[middle] < node[row] or (own[middle] == node[row] and since[middle] <= time[row]):
                low = middle + 1
            else:
                high = middle
        if low > 0 and own[low - 1] == node[row] and time[row] < until[low - 1]:
            found[row] = kernel[low - 1]
    return found


Mask = npt.NDArray[np.bool_]

#: Runs longer than a day (microseconds) are no functions' runs; they are no evidence.
_MAX_DURATION_US = 86_400_000_000
#: Limits beyond this (megabytes, thousandths of a core) are all the same.
_LIMIT_RANGE = 1 << 20


@dataclass(frozen=True, slots=True)
class Activations:
    """n activations that have a pod of their own (no composites, no triggers), in order of start.

    *function*, *node*, *node_type* codes into *functions*, *nodes*, *node_types* (-1: not known); *start*, *end*
    microseconds, *end* never `OPEN_END`; *execution* seconds without initialisation, NaN where not known; *cold* whether
    it initialised; *version* codes into *versions*, which name action version and limits; *pod* codes into *pods*, -1
    where not certain.
    *evidence* marks successes of known length, of a day at most, on a certain node; the others only count as
    co-runners. *throttled* and *pressure* are CPU throttling and memory pressure over the run, NaN where not known;
    None where nobody's are. *kernels* tells which kernel each of *nodes* ran, and when.
    """

    functions: pa.Array
    nodes: pa.Array
    node_types: pa.Array
    pods: pa.Array
    versions: tuple[str, ...]
    function: Ids
    node: Ids
    node_type: Ids
    pod: Ids
    start: Ints
    end: Ints
    execution: Floats
    cold: Mask
    version: Ints
    evidence: Mask
    throttled: Floats | None = None
    pressure: Floats | None = None
    os_kernels: OsKernels = field(default_factory=OsKernels)

    def __len__(self) -> int:
        return len(self.start)

    def take(self, rows: npt.NDArray[np.integer]) -> "Activations":
        """Return these runs alone, their codes as they are."""
        columns = (each.name for each in fields(self) if isinstance(getattr(self, each.name), np.ndarray))
        return replace(self, **{name: getattr(self, name)[rows] for name in columns})


def build_activations(
    activations: pa.Table,
    attributed: pa.Table,
    specs: pa.Table,
    placements: pa.Table,
    horizon: int,
    functions: Sequence[str] = (),
    node_types: Sequence[str] = (),
    nodes: Sequence[str] = (),
) -> Activations:
    """Join *activations* with their attribution, the node specifications that were valid at their start, and limits.

    The response is the recorded duration (else end - start) less the initialisation, which lies inside it. A run
    without a known end lasts to its timeout at most, and to *horizon* at most. A function's CPU limit is that of the
    last of its pods (*placements*) that started before the run. *functions*, *node_types* and *nodes* come first
    among the names, in their order; what is new follows, sorted.
    """
    single = ~to_mask(activations["composite"])
    if not single.all():
        activations, attributed = activations.filter(pa.array(single)), attributed.filter(pa.array(single))
    names = _extend_names(functions, unique_strings(activations["function"]))
    places = _extend_names(nodes, unique_strings(attributed["node"], specs["node"]))
    kinds = _extend_names(node_types, unique_strings(specs["node_type"], activations["node_type"]))
    pods = unique_strings(attributed["pod"])
    start, end = to_micros(activations["start"]), to_micros(activations["end"])
    known_end = end != OPEN_END
    initialisation = np.nan_to_num(to_floats(activations["init_ms"]), copy=False)
    function, node = to_codes(activations["function"], names), to_codes(attributed["node"], places)
    node_type = to_codes(activations["node_type"], kinds)
    untold = node_type < 0
    if untold.any():
        node_type[untold] = _node_type_at(node[untold], start[untold], specs, places, kinds)
    versions, version = _encode_versions(activations, _cpu_limit_at(function, start, placements, names))
    evidence = known_end & (node >= 0) & np.isin(_attribution_methods(attributed), CERTAIN_METHODS)
    execution = _execution_seconds(activations, start, end, initialisation)
    evidence &= (
        (to_ints(activations["status_code"], -1) == 0) & (end - start <= _MAX_DURATION_US) & ~np.isnan(execution)
    )
    return Activations(
        names,
        places,
        kinds,
        pods,
        versions,
        function,
        node,
        node_type,
        to_codes(attributed["pod"], pods),
        start,
        _close_open_ends(activations, start, end, horizon),
        execution,
        initialisation > 0,
        version,
        evidence,
        os_kernels=build_os_kernels(specs, places),
    )


def _attribution_methods(attributed: pa.Table) -> Ids:
    return to_codes(attributed["method"], pa.array(ATTRIBUTION_METHODS))


def _execution_seconds(activations: pa.Table, start: Ints, end: Ints, initialisation: Floats) -> Floats:
    """Return how long each run (n,) took without its *initialisation* (ms), seconds, NaN where it is not known or the
    initialisation is said to have taken longer."""
    found = to_floats(activations["duration_ms"])
    untold = np.flatnonzero(~np.isfinite(found))
    found[untold] = np.where(end[untold] != OPEN_END, (end[untold] - start[untold]) / 1000, np.nan)
    found -= initialisation
    found /= 1000
    found[found < 0] = np.nan
    return found


def _extend_names(known: Sequence[str], found: pa.Array) -> pa.Array:
    """Return the *known* names and, after them, those *found* beside."""
    first = pa.array(known, pa.string())
    return pa.concat_arrays([first, found.filter(pc.invert(pc.is_in(found, value_set=first)))])


def _encode_versions(activations: pa.Table, cpu: Floats | None) -> tuple[tuple[str, ...], Ints]:
    """Return the names of the versions with their limits, and each run's code (n,)."""
    stated = unique_strings(activations["version"])
    key = to_codes(activations["version"], stated).astype(np.int64)
    key += 1
    key *= _LIMIT_RANGE
    key += np.clip(to_ints(activations["memory_mb"], 0), 0, _LIMIT_RANGE - 1)
    key *= _LIMIT_RANGE
    if cpu is not None:
        key += np.clip(np.round(cpu * 1000).astype(np.int64), 0, _LIMIT_RANGE - 1)
    present, version = factorize(key)
    named_versions = ["", *stated.to_pylist()]
    names = [
        f"{named_versions[key // _LIMIT_RANGE**2]} {key // _LIMIT_RANGE % _LIMIT_RANGE} MB {key % _LIMIT_RANGE} m"
        for key in present.tolist()
    ]
    return tuple(names), version


def _cpu_limit_at(function: Ids, at: Ints, placements: pa.Table, names: pa.Array) -> Floats | None:
    """Return the CPU limit (cores, 0: none or not known) of each run's function at a time (n,); None: nobody's is."""
    own = to_codes(placements["function"], names)
    limit = np.nan_to_num(to_floats(placements["cpu_limit_cores"]))
    if not limit.any():
        return None
    found = np.zeros(len(function))
    started = to_micros(placements["started"])
    order = np.lexsort((started, own))
    own, started, limit = own[order], started[order], limit[order]
    low, high = np.searchsorted(own, function), np.searchsorted(own, function, side="right")
    # Both times ranked together: one search finds the last pod of the run's own function that had started.
    rank = np.unique(np.concatenate([started, at]), return_inverse=True)[1].reshape(-1)
    width = len(rank) + 1
    key = own.astype(np.int64) * width + rank[: len(started)]
    row = np.searchsorted(key, function.astype(np.int64) * width + rank[len(started) :], side="right") - 1
    some = low < high
    found[some] = limit[np.maximum(row, low)[some]]
    return found


def _close_open_ends(activations: pa.Table, start: Ints, end: Ints, horizon: int) -> Ints:
    missing = end == OPEN_END
    if not missing.any():
        return np.maximum(start, end)
    timeout = to_ints(activations["timeout_ms"], OPEN_END // 2000) * 1000
    last = np.minimum(horizon, start + np.minimum(timeout, OPEN_END // 2))
    return np.maximum(start, np.where(missing, last, end))


def _node_type_at(node: Ids, at: Ints, specs: pa.Table, nodes: pa.Array, node_types: pa.Array) -> Ids:
    """Return each node's type at a time: its last specification from then or before, else its first, else -1."""
    if specs.num_rows == 0 or len(node) == 0:
        return np.full(len(node), -1, np.int32)
    own, since = to_codes(specs["node"], nodes), to_micros(specs["valid_from"])
    kind = to_codes(specs["node_type"], node_types)
    order = np.lexsort((since, own))
    own, since, kind = own[order], since[order], kind[order]
    first = np.searchsorted(own, np.arange(len(nodes) + 1))
    found = np.full(len(node), -1, np.int32)
    by_node, offsets = group_by_code(node + np.int32(1))
    for k in range(min(len(nodes), len(offsets) - 2)):
        mine = by_node[offsets[k + 1] : offsets[k + 2]]
        if first[k] < first[k + 1] and len(mine):
            row = np.searchsorted(since[first[k] : first[k + 1]], at[mine], side="right") - 1
            found[mine] = kind[first[k] : first[k + 1]][np.maximum(row, 0)]
    return found


def sort_by_start(activations: pa.Table) -> pa.Table:
    """Return *activations* (activation_id, start and any others) in order; as they lie where they are so already."""
    found = chronological_order(activations)
    return activations if found is None else activations.take(pa.array(found))


def chronological_order(activations: pa.Table) -> Ids | None:
    """Return the rows of *activations* in their order, int32 (n,), or None where they are in order already."""
    start = to_micros(activations["start"])
    found: Ids | None = None
    if np.any(start[1:] < start[:-1]):
        found = sorted_order(start)
        start = start[found]
    same = start[1:] == start[:-1]
    if same.any():
        among = np.append(same, False) | np.append(False, same)
        tied = np.flatnonzero(among)
        rows = tied if found is None else found[tied]
        ids = activations["activation_id"]
        # To take rows of several chunks copies all of them into one first.
        own = ids.filter(pa.array(among)) if found is None else ids.take(pa.array(rows))
        keys = pa.table({"start": start[tied], "id": own})
        by_id = pc.sort_indices(keys, [("start", "ascending"), ("id", "ascending")]).to_numpy()
        if np.any(by_id[1:] < by_id[:-1]):
            found = np.arange(len(start), dtype=np.int32) if found is None else found
            found[tied] = rows[by_id]
    return found
