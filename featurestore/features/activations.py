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

from featurestore.array_types import Codes as CodesArrays
from featurestore.arrow import codes, distinct, flags, floats, integers, micros, numbered
from featurestore.features.exposure import OPEN, group
from featurestore.features.exposure_jit import Codes, Floats, Ints, sorted_order
from featurestore.numeric.jit import compiled
from featurestore.schemas import CERTAIN, METHODS


def _none() -> Ints:
    return np.zeros(0, np.int64)


@dataclass(frozen=True, slots=True)
class NodeKernels:
    """s specifications: *node* [s] a code, valid from *since* [s] to before *until* [s] (microseconds), *kernel* [s]
    a code into *names*, -1 where it was not said; by node, then by time."""

    names: Sequence[str] = ()
    node: Ints = field(default_factory=_none)
    since: Ints = field(default_factory=_none)
    until: Ints = field(default_factory=_none)
    kernel: Ints = field(default_factory=_none)

    def at(self, node: Codes, time: Ints) -> Ints:
        """Return the kernel (n,) that each *node* (n,; -1: not known) ran at a *time* (n,); -1 where nobody said."""
        if not self.names:
            return np.full(len(node), -1, np.int64)
        return _at(node, time, self.node, self.since, self.until, self.kernel)

    def during(self, since: int, until: int) -> tuple[str, ...]:
        """Return all kernels that any node ran at any time from *since* to before *until*, sorted.

        Empty where it is not known of every node: one that does not say may run any.
        """
        running = self.kernel[(self.since < until) & (self.until > since)]
        if not self.names or not len(running) or np.any(running < 0):
            return ()
        return tuple(sorted(self.names[code] for code in np.unique(running)))


def read_node_kernels(specs: pa.Table, nodes: pa.Array) -> NodeKernels:
    """Return the kernels of *specs* (node, valid_from, valid_to, kernel), nodes as codes into *nodes*."""
    if "kernel" not in specs.column_names or not len(names := distinct(specs["kernel"])):
        return NodeKernels()
    node, since = codes(specs["node"], nodes).astype(np.int64), micros(specs["valid_from"])
    order = np.lexsort((since, node))
    kernel = codes(specs["kernel"], names).astype(np.int64)
    return NodeKernels(
        tuple(names.to_pylist()), node[order], since[order], micros(specs["valid_to"])[order], kernel[order]
    )


@compiled
def _at(node: Codes, time: Ints, own: Ints, since: Ints, until: Ints, kernel: Ints) -> Ints:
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


Bools = npt.NDArray[np.bool_]

#: Runs longer than a day (microseconds) are no functions' runs; they are no evidence.
_LONGEST = 86_400_000_000
#: Limits beyond this (megabytes, thousandths of a core) are all the same.
_WIDE = 1 << 20


@dataclass(frozen=True, slots=True)
class Runs:
    """n activations that have a pod of their own (no composites, no triggers), in order of start.

    *function*, *node*, *node_type* codes into *functions*, *nodes*, *node_types* (-1: not known); *start*, *end*
    microseconds, *end* never `OPEN`; *execution* seconds without initialisation, NaN where not known; *cold* whether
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
    function: Codes
    node: Codes
    node_type: Codes
    pod: Codes
    start: Ints
    end: Ints
    execution: Floats
    cold: Bools
    version: Ints
    evidence: Bools
    throttled: Floats | None = None
    pressure: Floats | None = None
    kernels: NodeKernels = field(default_factory=NodeKernels)

    def __len__(self) -> int:
        return len(self.start)

    def take(self, rows: npt.NDArray[np.integer]) -> "Runs":
        """Return these runs alone, their codes as they are."""
        columns = (each.name for each in fields(self) if isinstance(getattr(self, each.name), np.ndarray))
        return replace(self, **{name: getattr(self, name)[rows] for name in columns})


def read(
    activations: pa.Table,
    attributed: pa.Table,
    specs: pa.Table,
    placements: pa.Table,
    horizon: int,
    functions: Sequence[str] = (),
    node_types: Sequence[str] = (),
    nodes: Sequence[str] = (),
) -> Runs:
    """Join *activations* with their attribution, the node specifications that were valid at their start, and limits.

    The response is the recorded duration (else end - start) less the initialisation, which lies inside it. A run
    without a known end lasts to its timeout at most, and to *horizon* at most. A function's CPU limit is that of the
    last of its pods (*placements*) that started before the run. *functions*, *node_types* and *nodes* come first
    among the names, in their order; what is new follows, sorted.
    """
    single = ~flags(activations["composite"])
    if not single.all():
        activations, attributed = activations.filter(pa.array(single)), attributed.filter(pa.array(single))
    names = _after(functions, distinct(activations["function"]))
    places = _after(nodes, distinct(attributed["node"], specs["node"]))
    kinds = _after(node_types, distinct(specs["node_type"], activations["node_type"]))
    pods = distinct(attributed["pod"])
    start, end = micros(activations["start"]), micros(activations["end"])
    known_end = end != OPEN
    initialisation = np.nan_to_num(floats(activations["init_ms"]), copy=False)
    function, node = codes(activations["function"], names), codes(attributed["node"], places)
    node_type = codes(activations["node_type"], kinds)
    untold = node_type < 0
    if untold.any():
        node_type[untold] = _type_at(node[untold], start[untold], specs, places, kinds)
    versions, version = _versions(activations, _cpu_limit(function, start, placements, names))
    evidence = known_end & (node >= 0) & np.isin(_method(attributed), CERTAIN)
    execution = _execution(activations, start, end, initialisation)
    evidence &= (integers(activations["status_code"], -1) == 0) & (end - start <= _LONGEST) & ~np.isnan(execution)
    return Runs(
        names,
        places,
        kinds,
        pods,
        versions,
        function,
        node,
        node_type,
        codes(attributed["pod"], pods),
        start,
        _until(activations, start, end, horizon),
        execution,
        initialisation > 0,
        version,
        evidence,
        kernels=read_node_kernels(specs, places),
    )


def _method(attributed: pa.Table) -> Codes:
    return codes(attributed["method"], pa.array(METHODS))


def _execution(activations: pa.Table, start: Ints, end: Ints, initialisation: Floats) -> Floats:
    """Return how long each run (n,) took without its *initialisation* (ms), seconds, NaN where it is not known or the
    initialisation is said to have taken longer."""
    found = floats(activations["duration_ms"])
    untold = np.flatnonzero(~np.isfinite(found))
    found[untold] = np.where(end[untold] != OPEN, (end[untold] - start[untold]) / 1000, np.nan)
    found -= initialisation
    found /= 1000
    found[found < 0] = np.nan
    return found


def _after(known: Sequence[str], found: pa.Array) -> pa.Array:
    """Return the *known* names and, after them, those *found* beside."""
    first = pa.array(known, pa.string())
    return pa.concat_arrays([first, found.filter(pc.invert(pc.is_in(found, value_set=first)))])


def _versions(activations: pa.Table, cpu: Floats | None) -> tuple[tuple[str, ...], Ints]:
    """Return the names of the versions with their limits, and each run's code (n,)."""
    stated = distinct(activations["version"])
    key = codes(activations["version"], stated).astype(np.int64)
    key += 1
    key *= _WIDE
    key += np.clip(integers(activations["memory_mb"], 0), 0, _WIDE - 1)
    key *= _WIDE
    if cpu is not None:
        key += np.clip(np.round(cpu * 1000).astype(np.int64), 0, _WIDE - 1)
    present, version = numbered(key)
    named_versions = ["", *stated.to_pylist()]
    names = [
        f"{named_versions[key // _WIDE**2]} {key // _WIDE % _WIDE} MB {key % _WIDE} m" for key in present.tolist()
    ]
    return tuple(names), version


def _cpu_limit(function: Codes, at: Ints, placements: pa.Table, names: pa.Array) -> Floats | None:
    """Return the CPU limit (cores, 0: none or not known) of each run's function at a time (n,); None: nobody's is."""
    own = codes(placements["function"], names)
    limit = np.nan_to_num(floats(placements["cpu_limit_cores"]))
    if not limit.any():
        return None
    found = np.zeros(len(function))
    started = micros(placements["started"])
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


def _until(activations: pa.Table, start: Ints, end: Ints, horizon: int) -> Ints:
    missing = end == OPEN
    if not missing.any():
        return np.maximum(start, end)
    timeout = integers(activations["timeout_ms"], OPEN // 2000) * 1000
    last = np.minimum(horizon, start + np.minimum(timeout, OPEN // 2))
    return np.maximum(start, np.where(missing, last, end))


def _type_at(node: Codes, at: Ints, specs: pa.Table, nodes: pa.Array, node_types: pa.Array) -> Codes:
    """Return each node's type at a time: its last specification from then or before, else its first, else -1."""
    if specs.num_rows == 0 or len(node) == 0:
        return np.full(len(node), -1, np.int32)
    own, since = codes(specs["node"], nodes), micros(specs["valid_from"])
    kind = codes(specs["node_type"], node_types)
    order = np.lexsort((since, own))
    own, since, kind = own[order], since[order], kind[order]
    first = np.searchsorted(own, np.arange(len(nodes) + 1))
    found = np.full(len(node), -1, np.int32)
    by_node, offsets = group(node + np.int32(1))
    for k in range(min(len(nodes), len(offsets) - 2)):
        mine = by_node[offsets[k + 1] : offsets[k + 2]]
        if first[k] < first[k + 1] and len(mine):
            row = np.searchsorted(since[first[k] : first[k + 1]], at[mine], side="right") - 1
            found[mine] = kind[first[k] : first[k + 1]][np.maximum(row, 0)]
    return found


def by_start(activations: pa.Table) -> pa.Table:
    """Return *activations* (activation_id, start and any others) in order; as they lie where they are so already."""
    found = order(activations)
    return activations if found is None else activations.take(pa.array(found))


def order(activations: pa.Table) -> CodesArrays | None:
    """Return the rows of *activations* in their order, int32 (n,), or None where they are in order already."""
    start = micros(activations["start"])
    found: CodesArrays | None = None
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
