"""The input of a simulation: nodes, pods, activations and slowdowns."""

from dataclasses import dataclass
from datetime import datetime

import numpy as np

from benchmarks.placement.replay.events import ReplayInput
from featurestore.array_types import Floats, Ints, Mask
from featurestore.snapshot import Snapshot

#: Weight, in activations, of the typical difference between node types. Functions vary in that difference with a
#: standard deviation of about 0.13 (log scale), and single activations with about 0.45.
_PRIOR_ACTIVATIONS = 30.0

#: The columns of `Nodes.allocatable` and `Pods.requests`.
RESOURCES = ("cpu", "memory", "pods")


@dataclass(frozen=True, slots=True, eq=False)
class Nodes:
    """The nodes of a scenario.

    Attributes:
        names: Node names.
        allocatable: Capacity by `RESOURCES`, shape (n_nodes, 3). It is infinite if it is unknown.
        usable: Whether each node accepts new pods.
    """

    names: tuple[str, ...]
    allocatable: Floats
    usable: Mask

    def __len__(self) -> int:
        return len(self.names)


@dataclass(frozen=True, slots=True, eq=False)
class Pods:
    """The pods of a scenario, in order of creation.

    Attributes:
        names: Unique pod names.
        function: Function code, or -1 for any other pod. Other pods stay on their recorded node.
        node: The recorded node.
        created: Creation time in seconds.
        deleted: Deletion time in seconds, or infinity if the pod outlives the replay.
        requests: Requests by `RESOURCES`, shape (n_pods, 3).
    """

    names: tuple[str, ...]
    function: Ints
    node: Ints
    created: Floats
    deleted: Floats
    requests: Floats

    def __len__(self) -> int:
        return len(self.names)


@dataclass(frozen=True, slots=True, eq=False)
class Scenario:
    """A period of history that is ready to be replayed. Times are in seconds after `since`.

    Attributes:
        cluster: Cluster name.
        since: Start of the period.
        duration: Length of the period.
        functions: Function names.
        nodes: The nodes.
        pods: The pods.
        load: The activations, and the slowdowns that the replay applies.
        snapshot: The model that policies may use. It was trained on the preceding period.
        naive_pairs: The (victim, aggressor) pairs that the naive estimate flagged in the preceding period.
        has_ground_truth: Whether the user supplied the slowdowns. Otherwise they were estimated from this period.
    """

    cluster: str
    since: datetime
    duration: float
    functions: tuple[str, ...]
    nodes: Nodes
    pods: Pods
    load: ReplayInput
    snapshot: Snapshot
    naive_pairs: Ints
    has_ground_truth: bool


def to_csr_by_victim(victim: Ints, aggressor: Ints, slowdown: Floats, functions: int) -> tuple[Ints, Ints, Floats]:
    """Return the positive slowdowns as a CSR matrix (indptr, aggressor, slowdown) with a row per victim."""
    positive = np.flatnonzero(np.nan_to_num(slowdown) > 0)
    order = positive[np.lexsort((aggressor[positive], victim[positive]))]
    indptr = np.searchsorted(victim[order], np.arange(functions + 1)).astype(np.int64)
    return indptr, aggressor[order].astype(np.int64), slowdown[order].astype(np.float64)


def estimate_hardware_factors(function: Ints, node_type: Ints, seconds: Floats, shape: tuple[int, int]) -> Floats:
    """Estimate each function's duration on each node type, relative to its fastest type.

    Each function's median durations are shrunk towards the typical difference between the types, which is the
    median over the functions that ran on several types.

    Args:
        function: Function code of each activation.
        node_type: Node type code of each activation.
        seconds: Duration of each activation without the effect of its co-runners.
        shape: The numbers of functions and of node types, which is the shape of the result.
    """
    cell = function * shape[1] + node_type
    order = np.lexsort((seconds, cell))
    present, first, count = np.unique(cell[order], return_index=True, return_counts=True)
    log_median = np.log(seconds[order][np.stack((first + (count - 1) // 2, first + count // 2))]).mean(axis=0)
    log_duration, n_activations = np.full(shape, np.nan), np.zeros(shape)
    log_duration.flat[present], n_activations.flat[present] = log_median, count
    seen = n_activations > 0
    n_types = seen.sum(axis=1)
    centered = (
        log_duration
        - np.divide(np.nansum(log_duration, axis=1), n_types, out=np.zeros(shape[0]), where=n_types > 0)[:, None]
    )
    comparable = seen & (n_types > 1)[:, None]
    typical = np.array(
        [np.median(centered[comparable[:, t], t]) if comparable[:, t].any() else 0.0 for t in range(shape[1])]
    )
    adjusted = np.where(seen, log_duration - typical, 0.0)
    mean = np.divide(
        (adjusted * n_activations).sum(axis=1), n_activations.sum(axis=1), out=np.zeros(shape[0]), where=n_types > 0
    )
    log_factor = typical + np.where(seen, adjusted - mean[:, None], 0.0) * n_activations / (
        n_activations + _PRIOR_ACTIVATIONS
    )
    speed: Floats = np.exp(log_factor - log_factor.min(axis=1, initial=np.inf)[:, None]) if shape[1] else log_factor
    return speed
