"""Attribution: find the pod and node of each activation from the history of pod placements.

A pod is a candidate if it belongs to the activation's function and was alive for the whole activation. A pod gets its
function label when it is initialised, so a cold start needs the label only from the end of its initialisation. Clock
skew is tolerated only if there is no candidate without it. The candidates decide the attribution method:

* ``exact``: there is one candidate.
* ``node``: all candidates are on one node, so only the node is certain.
* ``inferred``: the candidates are on several nodes, and their CPU usage rules out all nodes but one.
* ``ambiguous``: several nodes remain. The activation is not used for training.
* ``none``: there is no candidate.
* ``given``: an imported record names its node or pod.

Composites and triggers do not run in a pod and get no method.

CPU usage rules out a pod as follows. The mean usage of the busiest candidate is a lower bound for what the function
uses while it runs, so the activation cost at least that usage times its duration. A pod that used less than half of
this cost did not serve it. The samples of every candidate must cover the whole activation.
"""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Ids, Ints
from featurestore.arrow_conversion import (
    CHUNK_ROWS,
    TIME,
    cast_null_to_string,
    from_codes,
    to_codes,
    to_floats,
    to_mask,
    to_micros,
    unique_strings,
)
from featurestore.features.attribution_jit import Matches, PodLifetimes, match_group
from featurestore.features.grouping import group_by_code
from featurestore.features.pod_usage_samples import PodSamples, build_pod_samples
from featurestore.schemas import AMBIGUOUS, ATTRIBUTION_METHODS, GIVEN, NONE

#: Default interval between usage samples.
DEFAULT_STEP_US = 300_000_000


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
        activations: Records with the columns function, start, end, composite, node, pod, and optionally init_ms. An
            activation without an end is attributed by its start.
        placements: Rows of the store's placements table.
        cpu: CPU samples in cores, with the columns namespace, name, at and value.
        skew_us: Tolerated clock skew.
        step_us: Interval between CPU samples.
        threads: Number of threads. It does not affect the result.

    Returns:
        One row per activation, with the columns node, pod, method and skew_us. The last is the smallest clock skew
        that explains the match, and is null if no node was found.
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
    return pa.table(
        {
            "node": from_codes(node, pods.nodes),
            "pod": from_codes(pod, pods.names),
            "method": from_codes(method, ATTRIBUTION_METHODS),
            "skew_us": pa.array(skew, pa.int64(), mask=skew < 0),
        }
    )


def summarize_attribution(attributed: pa.Table) -> Mapping[str, float]:
    """Count activations by the method that found their node, and report the clock skew.

    The maximum and median skew, in milliseconds, cover the activations that matched a pod only by allowing for skew.
    """
    method = to_codes(attributed["method"], pa.array(ATTRIBUTION_METHODS))
    counts = np.bincount(method + 1, minlength=len(ATTRIBUTION_METHODS) + 1)[1:]
    skew_us = to_floats(attributed["skew_us"].drop_null())
    skew_ms = skew_us[skew_us > 0] / 1000
    return {name: float(count) for name, count in zip(ATTRIBUTION_METHODS, counts, strict=True)} | {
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
    """Find where a slice of activations ran.

    Return each one's node code, pod code, attribution method and clock skew, with -1 for unknown.
    """
    composite = to_mask(activations["composite"])
    recorded_node = to_codes(cast_null_to_string(activations["node"]), pods.nodes)
    recorded_pod = to_codes(cast_null_to_string(activations["pod"]), pods.names)
    recorded_node[composite], recorded_pod[composite] = -1, -1
    needs_node = ~composite & (recorded_node < 0)
    if not needs_node.any():
        return recorded_node, recorded_pod, np.where(composite, -1, GIVEN), np.full(len(composite), -1)

    start, end = to_micros(activations["start"]), to_micros(activations["end"])
    end = np.where(end == OPEN_END, start, np.maximum(start, end))
    times = (start, _initialized_at(activations, start, end), end)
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
    """Find the pod and node that ran each activation, from the lifetimes and CPU usage of the candidate pods.

    A pod is a candidate if its `pod_group` equals the activation's `group`. Both are integer IDs of either a function
    or a pod name. An activation whose `group` is -1 stays unmatched.
    """
    start, ready, end = times
    n_rows, n_pods = len(group), len(pod_group)
    matches = Matches(np.full(n_rows, NONE), np.full(n_rows, -1), np.full(n_rows, -1), np.zeros(n_rows, np.int64))
    if not (group >= 0).any():
        return matches
    rows, row_offsets = _sort_by_group_and_time(group, ready)
    pod_rows, pod_offsets = _sort_by_group_and_time(pod_group, pods.lifetimes.labelled)
    work_space = (np.empty(n_pods, np.int64), np.empty(n_pods, np.int64), np.empty(n_pods))
    for code in np.flatnonzero(np.diff(row_offsets[: len(pod_offsets)])):
        activations = rows[row_offsets[code] : row_offsets[code + 1]]
        group_pods = pod_rows[pod_offsets[code] : pod_offsets[code + 1]]
        match_group(
            activations, start, ready, end, group_pods, pods.lifetimes, pods.cpu, skew_us, *work_space, matches
        )
    return matches


def _sort_by_group_and_time(group: Ids, time: Ints) -> tuple[Ints, Ints]:
    """Return the row indices sorted by group code and time, and the offset at which each group starts.

    Rows with a negative group code are omitted.
    """
    rows = np.flatnonzero(group >= 0)
    rows = rows[np.argsort(time[rows], kind="stable")]
    order, offsets = group_by_code(group[rows])
    return rows[order], offsets


def _initialized_at(activations: pa.Table, start: Ints, end: Ints) -> Ints:
    """Return when each activation's initialisation ended. For a warm start this is its start."""
    if "init_ms" not in activations.column_names:
        return start
    init_us = np.nan_to_num(to_floats(activations["init_ms"])) * 1000
    return np.clip(start + init_us.astype(np.int64), start, end)
