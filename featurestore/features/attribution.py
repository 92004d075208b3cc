"""Which pod, which node: placing activations, whose records name neither, from the history of placements.

A pod can have served an activation when it was of the activation's function and alive over the whole run. Pods that
were alive by their own clocks come first; only where there is none, the tolerated skew between clocks is granted.

A pod is its function's from its label on, which it gets when it is initialised: a cold run, whose duration includes
the initialisation, needs a pod that is alive over the whole run and its function's from the initialisation's end.

* one pod: ``exact``. Several on one node: ``node``, the node is certain, the pod is not.
* pods on several nodes: ``inferred`` where the pods' CPU leaves one node only, else ``ambiguous``: kept, and evidence
  for nothing. No pod at all: ``none``. An imported record that names its node or pod: ``given``.
* records of composites and triggers have no pod: no method.

CPU leaves a pod out when it cannot have done the work. The busiest candidate's mean use over the samples of the run
is a lower bound of what the function uses while it runs (a pod that serves one at a time is never busier than its
function), so that the run cost at least that times its duration; a pod that used less than half of it over the same
samples did not serve it. The samples must cover the run for every candidate.
"""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Ids, Ints
from featurestore.arrow import (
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
from featurestore.features.attribution_jit import PodLifetimes, match_pods
from featurestore.features.pod_series import PodSamples, build_pod_samples
from featurestore.schemas import AMBIGUOUS, ATTRIBUTION_METHODS, GIVEN, NONE

#: How much time a usage sample speaks of where a pod has no earlier one (microseconds).
DEFAULT_STEP_US = 300_000_000


def attribute_activations(
    activations: pa.Table,
    placements: pa.Table,
    cpu: pa.Table | None = None,
    *,
    skew_us: int,
    step_us: int = DEFAULT_STEP_US,
    threads: int = 1,
) -> pa.Table:
    """Return one row an activation, in their order: *node*, *pod*, *method* (dictionaries), *skew_us* (int64).

    *activations* has function, start, end, composite, node, pod, and init_ms where it is known; *placements* the
    columns of the store's table; *cpu* namespace, name, at and value (cores, mean over the step before *at*) of pods.
    *skew_us* of the answer is the least difference between clocks that explains the placement, null where nothing
    was placed. A run whose end is not known is placed by its start. O((n + pods) log n + n * pods of a function alive
    at once), by so many *threads*, which change nothing of the answer.
    """
    placed = placements.filter(pc.is_valid(placements["function"]))
    nodes = unique_strings(placed["node"], cast_null_to_string(activations["node"]))
    pods = unique_strings(placed["pod"], cast_null_to_string(activations["pod"]))
    functions = unique_strings(placed["function"])
    known = _PodIndex(
        to_codes(placed["function"], functions),
        to_codes(placed["pod"], pods),
        to_codes(placed["node"], nodes),
        _pod_lifetimes(placed),
        build_pod_samples(placed, cpu, step_us),
    )
    n = activations.num_rows
    node, pod, method = (np.empty(n, np.int32) for _ in range(3))
    skew = np.empty(n, np.int64)

    def part(first: int) -> None:  # what is worked out on the way stays small, whatever is attributed at once
        some = slice(first, first + CHUNK_ROWS)
        node[some], pod[some], method[some], skew[some] = _attribute_chunk(
            activations.slice(first, CHUNK_ROWS), known, functions, pods, nodes, skew_us
        )

    with ThreadPoolExecutor(threads) as pool:
        list((pool.map if n > CHUNK_ROWS and threads > 1 else map)(part, range(0, n, CHUNK_ROWS)))
    return pa.table(
        {
            "node": from_codes(node, nodes),
            "pod": from_codes(pod, pods),
            "method": from_codes(method, ATTRIBUTION_METHODS),
            "skew_us": pa.array(skew, pa.int64(), mask=skew < 0),
        }
    )


class _PodIndex(NamedTuple):
    """The pods (p,): codes of their *function*, *pod* and *node*, their *lives* (`_lives`), and their *cpu*."""

    function: Ids
    pod: Ids
    node: Ids
    lives: tuple[Ints, Ints, Ints]
    cpu: PodSamples

    def by(self, key: Ids) -> PodLifetimes:
        return PodLifetimes(key, *self.lives, self.node)


def _attribute_chunk(
    activations: pa.Table, known: _PodIndex, functions: pa.Array, pods: pa.Array, nodes: pa.Array, skew_us: int
) -> tuple[npt.NDArray[np.integer], ...]:
    """Return node, pod and method (-1: none) and the skew (-1: nothing was placed) of each activation (n,)."""
    composite = to_mask(activations["composite"])
    own_node, own_pod = (
        to_codes(cast_null_to_string(activations["node"]), nodes),
        to_codes(cast_null_to_string(activations["pod"]), pods),
    )
    own_node[composite], own_pod[composite] = -1, -1
    placing = ~composite & (own_node < 0)
    if not placing.any():
        method = np.where(composite, -1, GIVEN)
        return own_node, own_pod, method, np.full(len(method), -1)
    start = to_micros(activations["start"])
    end = to_micros(activations["end"])
    end = np.where(end == OPEN_END, start, np.maximum(start, end))
    ready = _initialized_at(activations, start, end)
    wanted = to_codes(activations["function"], functions)
    wanted[~placing | (own_pod >= 0)] = -1
    method, pod, node, skew = match_pods(wanted, start, ready, end, known.by(known.function), known.cpu, skew_us)
    only_pod = np.where(placing, own_pod, -1).astype(np.int32)
    by_name = match_pods(only_pod, start, ready, end, known.by(known.pod), known.cpu, skew_us)
    named_only = only_pod >= 0
    node = np.where(named_only & (by_name[0] < AMBIGUOUS), by_name[2], np.where(own_node >= 0, own_node, node))
    pod = np.where(own_pod >= 0, own_pod, np.where(pod >= 0, known.pod[pod] if len(known.pod) else -1, -1))
    skew = np.where(named_only, by_name[3], skew)
    method = np.where((own_node >= 0) | (named_only & (node >= 0)), GIVEN, np.where(named_only, NONE, method))
    method[composite] = -1
    return node, pod, method, np.where((node >= 0) & placing, skew, -1)


def summarize_attribution(attributed: pa.Table) -> Mapping[str, float]:
    """Return the number of activations by method, and the observed skew: *skew_max_ms*, *skew_median_ms*.

    The median is over the activations that needed any skew; both are 0 where none did.
    """
    method = to_codes(attributed["method"], pa.array(ATTRIBUTION_METHODS))
    number = np.bincount(method + 1, minlength=len(ATTRIBUTION_METHODS) + 1)[1:]
    skew = to_floats(attributed["skew_us"].drop_null())
    skew = skew[skew > 0] / 1000
    return {name: float(number[code]) for code, name in enumerate(ATTRIBUTION_METHODS)} | {
        "skew_max_ms": float(skew.max(initial=0.0)),
        "skew_median_ms": float(np.median(skew)) if len(skew) else 0.0,
    }


def _initialized_at(activations: pa.Table, start: Ints, end: Ints) -> Ints:
    """Return when each run's pod was initialised: its start where it was warm."""
    if "init_ms" not in activations.column_names:
        return start
    initialisation = np.nan_to_num(to_floats(activations["init_ms"])) * 1000
    return np.clip(start + initialisation.astype(np.int64), start, end)


def _pod_lifetimes(placed: pa.Table) -> tuple[Ints, Ints, Ints]:
    """Return from when each pod lives, from when it is its function's, and until when it lives; microseconds."""
    since = to_micros(pc.coalesce(placed["function_from"], placed["started"]).cast(TIME))
    return np.minimum(to_micros(placed["started"]), since), since, to_micros(placed["ended"])
