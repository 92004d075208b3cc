"""Attribution: find the pod and node of each activation from the history of pod placements.

A pod is a candidate if it belongs to the activation's function and was alive for the whole activation. A pod gets its
function label when it is initialised, so a cold start needs the label only from the end of its initialisation. For a
warm start, clock skew is tolerated only if there is no candidate without it. The candidates decide the method:

* ``exact``: there is one candidate.
* ``node``: all candidates are on one node, so only the node is certain.
* ``inferred``: the candidates are on several nodes, but `joint_assignment` leaves only one of them.
* ``ambiguous``: several nodes remain. Training weights each of them by its probability.
* ``none``: there is no candidate.
* ``given``: an imported record names its node or pod.
* ``logged``: an invoker's log names its pod.

Composites and triggers do not run in a pod and get no method.
"""

import zlib
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Floats, Ids, Ints, Mask
from featurestore.arrow_conversion import (
    CHUNK_ROWS,
    TIME,
    cast_null_to_string,
    factorize_rows,
    from_codes,
    to_codes,
    to_floats,
    to_ints,
    to_mask,
    to_micros,
    unique_strings,
)
from featurestore.numeric.grouping import group_by_code
from featurestore.schemas import (
    AMBIGUOUS,
    ASSIGNMENT_BLOCK_US,
    ATTRIBUTION_METHODS,
    CERTAIN_METHODS,
    GIVEN,
    INFERRED,
    LOGGED,
    NONE,
)
from interference.functions.attribution import joint_assignment
from interference.functions.attribution.matching_jit import Matches, PodLifetimes, match_group
from interference.functions.attribution.pod_busy_time import ServingPods
from interference.functions.attribution.pod_usage_samples import PodSamples, build_pod_samples

#: Default interval between usage samples.
DEFAULT_STEP_US = 300_000_000
#: A node or pod counts as certain if it has this share of the draws.
_CERTAIN_SHARE = 0.95
#: The joint assignment considers that a pod's recorded start or end may be off by this much.
_LIFETIME_MARGIN_US = 10_000_000


class _PodIndex(NamedTuple):
    """Lookup arrays for the pods that run functions: their names, nodes, lifetimes and CPU samples.

    `function` and `name` hold each pod's index into `functions` and `names`.
    """

    functions: pa.Array
    names: pa.Array
    nodes: pa.Array
    function: Ids
    name: Ids
    lifetimes: PodLifetimes
    cpu: PodSamples


def attribute_activations(
    activations: pa.Table,
    placements: pa.Table,
    cpu: pa.Table | None = None,
    *,
    skew_us: int,
    step_us: int = DEFAULT_STEP_US,
    threads: int = 1,
) -> pa.Table:
    """Find the node and pod of each activation.

    Args:
        activations: Records with the columns function, start, end, composite, node, pod, and optionally init_ms,
            concurrency and logged (whether the node comes from an invoker's log). An activation without an end is
            attributed by its start.
        placements: Rows of the store's placements table.
        cpu: CPU samples in cores, with the columns namespace, name, at and value.
        skew_us: Tolerated clock skew.
        step_us: Interval between CPU samples.
        threads: Number of threads. It does not affect the result.

    Returns:
        One row per activation, with the columns node, pod, method and skew_us. The last is the smallest clock skew
        that explains the match, and is null if no node was found. If any activation is ambiguous, the column
        node_draws lists equally likely nodes of every activation.
    """
    pods = _index_pods(activations, placements, cpu, step_us)
    n_rows = activations.num_rows
    node, pod, method = (np.empty(n_rows, np.int32) for _ in range(3))
    skew = np.empty(n_rows, np.int64)

    def attribute_chunk(first: int) -> None:
        rows = slice(first, first + CHUNK_ROWS)
        node[rows], pod[rows], method[rows], skew[rows] = _attribute_chunk(
            activations.slice(first, CHUNK_ROWS), pods, skew_us
        )

    with ThreadPoolExecutor(threads) as pool:
        list(
            (pool.map if n_rows > CHUNK_ROWS and threads > 1 else map)(attribute_chunk, range(0, n_rows, CHUNK_ROWS))
        )
        draws = None
        if np.any(method == AMBIGUOUS):
            draws = _JointAssigner(activations, pods, node, pod, method, skew_us, step_us).run(pool)
    if "logged" in activations.column_names:
        method[to_mask(activations["logged"]) & (method == GIVEN)] = LOGGED
    columns = {
        "node": from_codes(node, pods.nodes),
        "pod": from_codes(pod, pods.names),
        "method": from_codes(method, ATTRIBUTION_METHODS),
        "skew_us": pa.array(skew, pa.int64(), mask=skew < 0),
    }
    if draws is not None and np.any(method == AMBIGUOUS):
        columns["node_draws"] = pa.FixedSizeListArray.from_arrays(
            from_codes(draws.ravel(), pods.nodes), draws.shape[1]
        )
    return pa.table(columns)


def read_node_draws(attributed: pa.Table, nodes: pa.Array) -> Ids | None:
    """Return the equally likely nodes of each activation as indices into `nodes`, shape (n, n_draws), if any."""
    if "node_draws" not in attributed.column_names:
        return None
    return to_codes(pc.list_flatten(attributed["node_draws"]), nodes).reshape(-1, joint_assignment.N_DRAWS)


def list_nodes(attributed: pa.Table) -> pa.ChunkedArray:
    """Return a column that contains every node on which an activation may have run."""
    return (
        pc.list_flatten(attributed["node_draws"]) if "node_draws" in attributed.column_names else attributed["node"]
    )


def find_most_frequent(draws: Ids) -> tuple[Ids, Floats]:
    """Return the most frequent value in each row of draws, and its share of the row."""
    ordered = np.sort(draws, axis=1)
    position = np.arange(draws.shape[1], dtype=np.int8)
    run_start = np.maximum.accumulate(position * (np.diff(ordered, axis=1, prepend=-2) != 0), axis=1)
    run_length = position - run_start + 1
    return ordered[np.arange(len(draws)), run_length.argmax(axis=1)], run_length.max(axis=1) / draws.shape[1]


def summarize_attribution(attributed: pa.Table) -> Mapping[str, float]:
    """Count activations by the method that found their node, and report the clock skew.

    The entry "usable" is the expected number of activations whose most likely node is the right one. The maximum and
    median skew, in milliseconds, cover the activations that matched a pod only by allowing for skew.
    """
    method = to_codes(attributed["method"], pa.array(ATTRIBUTION_METHODS))
    counts = np.bincount(method + 1, minlength=len(ATTRIBUTION_METHODS) + 1)[1:]
    skew_us = to_floats(attributed["skew_us"].drop_null())
    skew_ms = skew_us[skew_us > 0] / 1000
    usable = float(counts[list(CERTAIN_METHODS)].sum())
    if (draws := read_node_draws(attributed, unique_strings(list_nodes(attributed)))) is not None:
        node, share = find_most_frequent(draws[method == AMBIGUOUS])
        usable += float(share[node >= 0].sum())
    return {name: float(count) for name, count in zip(ATTRIBUTION_METHODS, counts, strict=True)} | {
        "usable": usable,
        "skew_max_ms": float(skew_ms.max(initial=0.0)),
        "skew_median_ms": float(np.median(skew_ms)) if len(skew_ms) else 0.0,
    }


def _index_pods(activations: pa.Table, placements: pa.Table, cpu: pa.Table | None, step_us: int) -> _PodIndex:
    pods = placements.filter(pc.is_valid(placements["function"]))
    functions = unique_strings(pods["function"])
    names = unique_strings(pods["pod"], cast_null_to_string(activations["pod"]))
    nodes = unique_strings(pods["node"], cast_null_to_string(activations["node"]))
    labelled = to_micros(pc.coalesce(pods["function_from"], pods["started"]).cast(TIME))
    started = np.minimum(to_micros(pods["started"]), labelled)
    return _PodIndex(
        functions=functions,
        names=names,
        nodes=nodes,
        function=to_codes(pods["function"], functions),
        name=to_codes(pods["pod"], names),
        lifetimes=PodLifetimes(started, labelled, to_micros(pods["ended"]), to_codes(pods["node"], nodes)),
        cpu=build_pod_samples(pods, cpu, step_us),
    )


def _attribute_chunk(activations: pa.Table, pods: _PodIndex, skew_us: int) -> tuple[npt.NDArray[np.integer], ...]:
    """Return each activation's node code, pod code, method and clock skew, with -1 for unknown."""
    composite = to_mask(activations["composite"])
    recorded_node = to_codes(cast_null_to_string(activations["node"]), pods.nodes)
    recorded_pod = to_codes(cast_null_to_string(activations["pod"]), pods.names)
    recorded_node[composite] = -1
    recorded_pod[composite] = -1
    needs_node = ~composite & (recorded_node < 0)
    if not needs_node.any():
        return recorded_node, recorded_pod, np.where(composite, -1, GIVEN), np.full(len(composite), -1)

    times = _read_times(activations)
    # A record that names its pod is looked up by that name, and any other by its function.
    has_name = needs_node & (recorded_pod >= 0)
    function = np.where(needs_node & ~has_name, to_codes(activations["function"], pods.functions), -1)
    by_function = _match_pods(function, pods.function, times, pods, skew_us)
    by_name = _match_pods(np.where(has_name, recorded_pod, -1), pods.name, times, pods, skew_us)

    node = np.select(
        [recorded_node >= 0, by_name.method < AMBIGUOUS], [recorded_node, by_name.node], default=by_function.node
    )
    pod = np.where(recorded_pod >= 0, recorded_pod, np.append(pods.name, -1)[by_function.pod])
    method = np.select(
        [composite, (recorded_node >= 0) | (has_name & (node >= 0))], [-1, GIVEN], default=by_function.method
    )
    skew = np.where(has_name, by_name.skew, by_function.skew)
    return node, pod, method, np.where((node >= 0) & needs_node, skew, -1)


def _match_pods(group: Ids, pod_group: Ids, times: tuple[Ints, Ints, Ints], pods: _PodIndex, skew_us: int) -> Matches:
    """Match each activation with the pods whose `pod_group` equals its `group`.

    Both are codes of either a function or a pod name. An activation whose `group` is -1 stays unmatched.
    """
    start, ready, end = times
    n_rows = len(group)
    n_pods = len(pod_group)
    matches = Matches(np.full(n_rows, NONE), np.full(n_rows, -1), np.full(n_rows, -1), np.zeros(n_rows, np.int64))
    if not (group >= 0).any():
        return matches
    rows, row_offsets = _sort_by_group_and_time(group, ready)
    pod_rows, pod_offsets = _sort_by_group_and_time(pod_group, pods.lifetimes.labelled)
    work_space = (np.empty(n_pods, np.int64), np.empty(n_pods, np.int64))
    for code in np.flatnonzero(np.diff(row_offsets[: len(pod_offsets)])):
        activations = rows[row_offsets[code] : row_offsets[code + 1]]
        group_pods = pod_rows[pod_offsets[code] : pod_offsets[code + 1]]
        match_group(activations, start, ready, end, group_pods, pods.lifetimes, skew_us, *work_space, matches)
    return matches


def _sort_by_group_and_time(group: Ids, time: Ints) -> tuple[Ints, Ints]:
    """Return the row indices sorted by group and time, and each group's offset. Negative groups are omitted."""
    rows = np.flatnonzero(group >= 0)
    rows = rows[np.argsort(time[rows], kind="stable")]
    order, offsets = group_by_code(group[rows])
    return rows[order], offsets


def _read_times(activations: pa.Table) -> tuple[Ints, Ints, Ints]:
    """Return when each activation started, finished initialising and ended. One without an end has no duration."""
    start = to_micros(activations["start"])
    end = to_micros(activations["end"])
    end = np.where(end == OPEN_END, start, np.maximum(start, end))
    if "init_ms" not in activations.column_names:
        return start, start, end
    init_us = np.nan_to_num(to_floats(activations["init_ms"])) * 1000
    return start, np.clip(start + init_us.astype(np.int64), start, end), end


class _JointAssigner:
    """Runs `joint_assignment` for each function and hour with ambiguous activations.

    It updates `node`, `pod` and `method` in place where the draws agree.
    """

    def __init__(
        self, activations: pa.Table, pods: _PodIndex, node: Ids, pod: Ids, method: Ids, skew_us: int, step_us: int
    ) -> None:
        self._pods = pods
        self._skew_us = skew_us
        self._step_us = step_us
        self._node = node
        self._pod = pod
        self._method = method
        self._start, self._ready, self._end = _read_times(activations)
        self._function = np.where(method >= 0, to_codes(activations["function"], pods.functions), -1)
        has_limit = "concurrency" in activations.column_names
        self._concurrent = to_ints(activations["concurrency"], 1) > 1 if has_limit else np.zeros(len(node), bool)
        self._draws = np.repeat(node[:, None], joint_assignment.N_DRAWS, axis=1)

    def run(self, pool: ThreadPoolExecutor) -> Ids:
        """Return equally likely node codes of each activation, shape (n, n_draws), or -1 where there are none."""
        rows, offsets = _sort_by_group_and_time(self._function, self._start)
        ambiguous = np.flatnonzero((self._method == AMBIGUOUS) & (self._function >= 0))
        blocks, _ = factorize_rows(self._function[ambiguous], self._start[ambiguous] // ASSIGNMENT_BLOCK_US)
        tasks = [(code, block, rows[offsets[code] : offsets[code + 1]]) for code, block in blocks.tolist()]
        # All blocks read the original certain nodes, so the results are applied only afterwards.
        for assigned, pods in list(pool.map(lambda task: self._assign_block(*task), tasks)):
            self._draws[assigned] = self._pods.lifetimes.node[pods]
            (node, node_share), (pod, pod_share) = map(find_most_frequent, (self._draws[assigned], pods))
            is_certain = node_share >= _CERTAIN_SHARE
            self._method[assigned[is_certain]] = INFERRED
            self._node[assigned[is_certain]] = node[is_certain]
            self._draws[assigned[is_certain]] = node[is_certain, None]
            self._pod[assigned] = np.where(pod_share >= _CERTAIN_SHARE, self._pods.name[pod], -1)
        return self._draws

    def _assign_block(self, function: int, block: int, rows: Ints) -> tuple[Ints, Ids]:
        """Return the ambiguous activations that started in a block, and the draws of their pods."""
        span = joint_assignment.block_range(block, self._step_us)
        lifetimes = self._pods.lifetimes
        rows = rows[slice(*np.searchsorted(self._start[rows], span))]
        alive = (lifetimes.started < span[1]) & (lifetimes.ended > span[0])
        pods = np.flatnonzero((self._pods.function == function) & alive).astype(np.int32)
        cold_starts = self._start[rows][self._ready[rows] > self._start[rows]]
        offset = joint_assignment.estimate_clock_offset(cold_starts, lifetimes.labelled[pods])
        since = lifetimes.labelled[pods] - offset
        until = np.minimum(lifetimes.ended[pods], OPEN_END // 2) - offset
        candidates = self._find_candidates(rows, pods, since, until)
        rows = rows[candidates.any(axis=1)]
        candidates = candidates[candidates.any(axis=1)]
        start = self._start[rows]
        end = self._end[rows]
        cold = self._ready[rows] > self._start[rows]
        wanted = (self._method[rows] == AMBIGUOUS) & (start // ASSIGNMENT_BLOCK_US == block)
        if not wanted.any():
            return rows[:0], np.zeros((0, joint_assignment.N_DRAWS), np.int32)
        draws = joint_assignment.draw_assignments(
            joint_assignment.OrderedRuns(start, end, cold, candidates, bool(self._concurrent[rows].any())),
            ServingPods(since, until, pods, self._pods.cpu),
            span,
            self._step_us,
            seed=zlib.crc32(f"{self._pods.functions[function]} {block}".encode()),
        )
        return rows[wanted], pods[draws[wanted]]

    def _find_candidates(self, rows: Ints, pods: Ids, since: Ints, until: Ints) -> Mask:
        """Return which pods may have served each activation, shape (len(rows), len(pods))."""
        node = self._pods.lifetimes.node[pods]
        margin = max(self._skew_us, _LIFETIME_MARGIN_US)
        candidates: Mask = (since <= self._ready[rows, None] + margin) & (until > self._start[rows, None] - margin)
        is_recorded = self._method[rows, None] == GIVEN
        for recorded, codes in ((self._node[rows, None], node), (self._pod[rows, None], self._pods.name[pods])):
            candidates &= ~is_recorded | (recorded < 0) | (recorded == codes)
        return candidates
