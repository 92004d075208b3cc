"""Policies that look at requests alone: what happened, and the least loaded node.

The oracle: knows the true slowdowns and how often each function will run, and takes the node that costs least.

The cost of a node is what the pod's runs would take there, over what they take alone on the best hardware, times how
many there are; and by how much the runs of its neighbours would grow longer, in the same measure.

The predecessor: required anti-affinity between functions whose mean time together is a tenth above that apart.

Such a term works both ways: the new pod may not stand beside what slows it, nor beside what it slows.

Load-variation-aware scoring: Trimaran's LoadVariationRiskBalancing beside the scheduler's LeastAllocated.

The risk of a node is, for CPU and memory each, ``(mean + margin * deviation ** (1 / sensitivity)) / 2``: the mean
use with the pod's request and the standard deviation, both as shares of the node between 0 and 1; the score is 100
times what the larger risk leaves of 1, a whole number. Source: the README of the plugin in
kubernetes-sigs/scheduler-plugins (``pkg/trimaran/loadvariationriskbalancing``), with its defaults: margin 1,
sensitivity 1. Its example enables it beside the default plugins, so that both scores, 0 to 100 each, add up. Before
the first measurement the plugin scores all nodes alike.
"""

import numpy as np

from featurestore.array_types import Floats, Mask
from jobs.simulation.replay import Cluster, Measurement
from jobs.simulation.scenario import to_csr_by_victim


class LeastLoaded:
    """The node of which least is requested with the pod, as the ordinary scheduler's LeastAllocated score has it; of
    equal ones that with the fewest pods."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        return self._cluster.choose_cheapest(fits, *self._cluster.allocation_costs(pod))

    def on_pod_added(self, pod: int, node: int, /) -> None:
        """Nothing is remembered."""

    def on_pod_removed(self, pod: int, node: int, /) -> None:
        """Nothing is remembered."""

    def on_measurement(self, now: Measurement, /) -> None:
        """Nothing is remembered."""


class AsRecorded(LeastLoaded):
    """The node that the pod really had, whether it seems to fit or not."""

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        return int(self._cluster.scenario.pods.node[pod])


class Oracle(LeastLoaded):
    """Greedy, pod by pod: an upper mark for what is placed one after the other, not the best of all placements."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        world, load = cluster.scenario, cluster.scenario.load
        size = len(world.functions)
        own = world.pods.function >= 0
        life = np.minimum(world.pods.deleted, world.duration)[own] - world.pods.created[own]
        lived = np.maximum(np.bincount(world.pods.function[own], life, size), 1e-9)
        self._rate = np.bincount(load.function, minlength=size) / lived
        self._busy = np.bincount(load.function, load.work, size) / lived
        victim = np.repeat(np.arange(size), np.diff(load.indptr))
        self._first, self._victim, self._caused = to_csr_by_victim(load.aggressor, victim, load.slowdown, size)

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        world, load = self._cluster.scenario, self._cluster.scenario.load
        f = int(world.pods.function[pod])
        suffered, caused = np.zeros(len(fits)), np.zeros(len(fits))
        for row in range(load.indptr[f], load.indptr[f + 1]):
            other = int(load.aggressor[row])
            for node, pods in self._cluster.pods_by_function[other].items():
                suffered[node] += load.slowdown[row] * self._busy[other] * pods
        for row in range(self._first[f], self._first[f + 1]):
            other = int(self._victim[row])
            for node, pods in self._cluster.pods_by_function[other].items():
                caused[node] += self._caused[row] * self._rate[other] * pods
        speed = load.speed[f, load.node_type]
        cost = speed * (self._rate[f] * (1.0 + suffered) + self._busy[f] * caused)
        return self._cluster.choose_cheapest(fits, cost, *self._cluster.allocation_costs(pod))


#: How much longer the mean time together has to be than the mean apart.
NAIVE_THRESHOLD = 0.1


class Predecessor(LeastLoaded):
    """The least loaded of the nodes without any function of a naive pair with the pod's; else it waits."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._conflicts: list[set[int]] = [set() for _ in cluster.scenario.functions]
        for victim, aggressor in cluster.scenario.naive_pairs.tolist():
            self._conflicts[victim].add(aggressor)
            self._conflicts[aggressor].add(victim)

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        company = self._cluster.pods_by_function
        taken = [
            node
            for other in self._conflicts[int(self._cluster.scenario.pods.function[pod])]
            for node in company[other]
        ]
        allowed = fits.copy()
        allowed[np.array(taken, np.int64)] = False
        return super().choose(pod, allowed, at)


MARGIN, SENSITIVITY = 1.0, 1.0


def score_load_variation(used: Floats, deviation: Floats, asked: Floats, capacity: Floats) -> Floats:
    """Return the plugin's score (K,) of nodes by *used* and *deviation* (K, 2), for a pod that *asked* (2,)."""
    mean = np.clip((np.clip(used, 0.0, capacity) + asked) / capacity, 0.0, 1.0)
    spread = np.clip(MARGIN * (np.clip(deviation, 0.0, capacity) / capacity) ** (1.0 / SENSITIVITY), 0.0, 1.0)
    scores: Floats = np.floor((1.0 - (mean + spread) / 2.0) * 100.0 + 0.5).min(axis=1)
    return scores


class LoadVariation(LeastLoaded):
    """The node of the highest sum of both scores."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._now: Measurement | None = None

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        share, pods = self._cluster.allocation_costs(pod)
        least_allocated = np.floor(100.0 * (1.0 - share))
        risk = np.zeros(len(share))
        if self._now is not None:
            nodes, asked = self._cluster.scenario.nodes, self._cluster.scenario.pods.requests[pod, :2]
            risk = score_load_variation(self._now.usage, self._now.deviation, asked, nodes.allocatable[:, :2])
        return self._cluster.choose_cheapest(fits, -(risk + least_allocated), pods)

    def on_measurement(self, now: Measurement, /) -> None:
        self._now = now
