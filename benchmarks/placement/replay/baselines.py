"""Baseline placement policies, against which the advisor is compared."""

import numpy as np

from benchmarks.placement.replay.scenario import to_csr_by_victim
from benchmarks.placement.replay.scheduling import Cluster, Measurement
from featurestore.array_types import Floats, Ints, Mask
from featurestore.features.exposure import Exposure


class LeastLoaded:
    """Chooses the node with the smallest fraction of CPU and memory requested, like kube-scheduler's LeastAllocated.

    Ties go to the node with the fewest pods. The other policies extend this class.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        """Choose the least loaded node."""
        return self._cluster.choose_cheapest(fits, *self._cluster.allocation_costs(pod))

    def on_pod_added(self, pod: int, node: int, /) -> None:
        """Do nothing when a pod is placed, because this policy keeps no state of its own."""

    def on_pod_removed(self, pod: int, node: int, /) -> None:
        """Do nothing when a pod is deleted, because this policy keeps no state of its own."""

    def on_measurement(self, measurement: Measurement, /) -> None:
        """Do nothing, because this policy uses resource requests and not measured usage."""


class AsRecorded(LeastLoaded):
    """Reproduces the recorded placement."""

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        """Choose the recorded node, even if the pod does not seem to fit."""
        return int(self._cluster.scenario.pods.node[pod])


class Oracle(LeastLoaded):
    """Knows the true slowdowns and each function's future load, and places each pod greedily.

    The cost of a node is the relative duration of the pod's activations there, plus the increase for the other pods,
    both weighted by their activation rates. The result is a reference for online placement, not a global optimum.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        scenario, load = cluster.scenario, cluster.scenario.load
        n_functions = len(scenario.functions)
        has_function = scenario.pods.function >= 0
        lifetime = (
            np.minimum(scenario.pods.deleted, scenario.duration)[has_function] - scenario.pods.created[has_function]
        )
        pod_seconds = np.maximum(np.bincount(scenario.pods.function[has_function], lifetime, n_functions), 1e-9)
        self._rate = np.bincount(load.function, minlength=n_functions) / pod_seconds
        self._busy = np.bincount(load.function, load.work, n_functions) / pod_seconds
        victim = np.repeat(np.arange(n_functions), np.diff(load.indptr))
        self._first, self._victim, self._caused = to_csr_by_victim(load.aggressor, victim, load.slowdown, n_functions)

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        """Choose the node where the pod adds the least total latency, for itself and for the pods already there."""
        scenario, load = self._cluster.scenario, self._cluster.scenario.load
        function = int(scenario.pods.function[pod])
        suffered, caused = np.zeros(len(fits)), np.zeros(len(fits))
        for row in range(load.indptr[function], load.indptr[function + 1]):
            other = int(load.aggressor[row])
            for node, pods in self._cluster.pods_by_function[other].items():
                suffered[node] += load.slowdown[row] * self._busy[other] * pods
        for row in range(self._first[function], self._first[function + 1]):
            other = int(self._victim[row])
            for node, pods in self._cluster.pods_by_function[other].items():
                caused[node] += self._caused[row] * self._rate[other] * pods
        speed = load.duration_factor[function, load.node_type]
        cost = speed * (self._rate[function] * (1.0 + suffered) + self._busy[function] * caused)
        return self._cluster.choose_cheapest(fits, cost, *self._cluster.allocation_costs(pod))


#: The fraction by which the naive estimate must exceed zero for a pair to be flagged.
NAIVE_THRESHOLD = 0.1


def find_naive_pairs(exposure: Exposure, function: Ints, execution: Floats, functions: int, threshold: float) -> Ints:
    """Find the pairs whose victim has a higher arithmetic mean duration with the aggressor than without it.

    Self-pairs and pairs that always or never overlapped are omitted.

    Args:
        exposure: The exposure of the activations.
        function: Function code of each activation.
        execution: Duration of each activation.
        functions: Number of functions.
        threshold: The fraction by which the mean must be higher.

    Returns:
        Victim and aggressor codes, shape (n_pairs, 2).
    """
    activation = np.repeat(exposure.rows, np.diff(exposure.indptr))
    keys, pair = np.unique(function[activation] * functions + exposure.indices, return_inverse=True)
    victim, aggressor = np.divmod(keys, functions)
    time_with, n_with = np.bincount(pair, execution[activation], len(keys)), np.bincount(pair, minlength=len(keys))
    time_without = np.bincount(function, execution, functions)[victim] - time_with
    n_without = np.bincount(function, minlength=functions)[victim] - n_with
    is_slower = time_with / n_with > (1.0 + threshold) * (time_without / np.maximum(n_without, 1))
    pairs: Ints = np.stack((victim, aggressor), axis=1)[is_slower & (n_without > 0) & (victim != aggressor)]
    return pairs


class NaiveAntiAffinity(LeastLoaded):
    """Never lets two functions share a node if one was slower on average while the other ran.

    This naive comparison of means adjusts for nothing else. The policy's published name is ``predecessor``.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._conflicts: list[set[int]] = [set() for _ in cluster.scenario.functions]
        for victim, aggressor in cluster.scenario.naive_pairs.tolist():
            self._conflicts[victim].add(aggressor)
            self._conflicts[aggressor].add(victim)

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        """Choose the least loaded node without a conflicting function, or leave the pod pending."""
        pods_by_function = self._cluster.pods_by_function
        conflicting = [
            node
            for other in self._conflicts[int(self._cluster.scenario.pods.function[pod])]
            for node in pods_by_function[other]
        ]
        allowed = fits.copy()
        allowed[np.array(conflicting, np.int64)] = False
        return super().choose(pod, allowed, at)


class LeastUsed(LeastLoaded):
    """A tuned load-aware scheduler that knows the slow nodes and how busy each pod was, but no pairs."""

    #: The assumed cost of one running neighbour: a slowdown of 8 % in each direction.
    _NEIGHBOUR_COST = 0.16

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        load = cluster.scenario.load
        self._pace = load.duration_factor.mean(axis=0)[load.node_type]
        #: The mean running activations of each pod. A pod that is too new counts as an average one.
        self._running: dict[int, float] = {}
        self._average = 0.1

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        """Choose the node with the least product of its pace and its neighbours' cost."""
        running = np.bincount(self._cluster.node[list(self._running)], list(self._running.values()), len(fits))
        return self._cluster.choose_cheapest(fits, self._pace * (1.0 + self._NEIGHBOUR_COST * running))

    def on_pod_added(self, pod: int, node: int, /) -> None:
        """Count the pod as an average one."""
        self._running[pod] = self._average

    def on_pod_removed(self, pod: int, node: int, /) -> None:
        """Stop counting the pod."""
        del self._running[pod]

    def on_measurement(self, measurement: Measurement, /) -> None:
        """Remember how busy each pod was."""
        self._running = {pod: measurement.busy_seconds[pod] / measurement.interval for pod in self._running}
        self._average = float(np.mean([*self._running.values()] or [self._average]))
