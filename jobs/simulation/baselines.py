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

from featurestore.evaluation.replay import Floats
from jobs.simulation.replay import Cluster, Measured
from jobs.simulation.scenario import Bools, by_victim


class LeastLoaded:
    """The node of which least is requested with the pod, as the ordinary scheduler's LeastAllocated score has it; of
    equal ones that with the fewest pods."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def choose(self, pod: int, fits: Bools, at: float, /) -> int:
        return self._cluster.best(fits, *self._cluster.crowding(pod))

    def came(self, pod: int, node: int, /) -> None:
        """Nothing is remembered."""

    def went(self, pod: int, node: int, /) -> None:
        """Nothing is remembered."""

    def measured(self, now: Measured, /) -> None:
        """Nothing is remembered."""


class AsHappened(LeastLoaded):
    """The node that the pod really had, whether it seems to fit or not."""

    def choose(self, pod: int, fits: Bools, at: float, /) -> int:
        return int(self._cluster.world.pods.node[pod])


class Oracle(LeastLoaded):
    """Greedy, pod by pod: an upper mark for what is placed one after the other, not the best of all placements."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        world, load = cluster.world, cluster.world.load
        size = len(world.functions)
        own = world.pods.function >= 0
        life = np.minimum(world.pods.went, world.length)[own] - world.pods.came[own]
        lived = np.maximum(np.bincount(world.pods.function[own], life, size), 1e-9)
        self._rate = np.bincount(load.function, minlength=size) / lived
        self._busy = np.bincount(load.function, load.work, size) / lived
        victim = np.repeat(np.arange(size), np.diff(load.first))
        self._first, self._victim, self._caused = by_victim(load.aggressor, victim, load.slowdown, size)

    def choose(self, pod: int, fits: Bools, at: float, /) -> int:
        world, load = self._cluster.world, self._cluster.world.load
        f = int(world.pods.function[pod])
        suffered, caused = np.zeros(len(fits)), np.zeros(len(fits))
        for row in range(load.first[f], load.first[f + 1]):
            other = int(load.aggressor[row])
            for node, pods in self._cluster.company[other].items():
                suffered[node] += load.slowdown[row] * self._busy[other] * pods
        for row in range(self._first[f], self._first[f + 1]):
            other = int(self._victim[row])
            for node, pods in self._cluster.company[other].items():
                caused[node] += self._caused[row] * self._rate[other] * pods
        speed = load.speed[f, load.node_type]
        cost = speed * (self._rate[f] * (1.0 + suffered) + self._busy[f] * caused)
        return self._cluster.best(fits, cost, *self._cluster.crowding(pod))


#: How much longer the mean time together has to be than the mean apart.
THRESHOLD = 0.1


class Predecessor(LeastLoaded):
    """The least loaded of the nodes without any function of a naive pair with the pod's; else it waits."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._apart: list[set[int]] = [set() for _ in cluster.world.functions]
        for victim, aggressor in cluster.world.naive.tolist():
            self._apart[victim].add(aggressor)
            self._apart[aggressor].add(victim)

    def choose(self, pod: int, fits: Bools, at: float, /) -> int:
        company = self._cluster.company
        taken = [
            node for other in self._apart[int(self._cluster.world.pods.function[pod])] for node in company[other]
        ]
        allowed = fits.copy()
        allowed[np.array(taken, np.int64)] = False
        return super().choose(pod, allowed, at)


MARGIN, SENSITIVITY = 1.0, 1.0


def score(used: Floats, deviation: Floats, asked: Floats, capacity: Floats) -> Floats:
    """Return the plugin's score (K,) of nodes by *used* and *deviation* (K, 2), for a pod that *asked* (2,)."""
    mean = np.clip((np.clip(used, 0.0, capacity) + asked) / capacity, 0.0, 1.0)
    spread = np.clip(MARGIN * (np.clip(deviation, 0.0, capacity) / capacity) ** (1.0 / SENSITIVITY), 0.0, 1.0)
    scores: Floats = np.floor((1.0 - (mean + spread) / 2.0) * 100.0 + 0.5).min(axis=1)
    return scores


class LoadVariation(LeastLoaded):
    """The node of the highest sum of both scores."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._now: Measured | None = None

    def choose(self, pod: int, fits: Bools, at: float, /) -> int:
        share, pods = self._cluster.crowding(pod)
        least_allocated = np.floor(100.0 * (1.0 - share))
        risk = np.zeros(len(share))
        if self._now is not None:
            nodes, asked = self._cluster.world.nodes, self._cluster.world.pods.requests[pod, :2]
            risk = score(self._now.use, self._now.deviation, asked, nodes.allocatable[:, :2])
        return self._cluster.best(fits, -(risk + least_allocated), pods)

    def measured(self, now: Measured, /) -> None:
        self._now = now
