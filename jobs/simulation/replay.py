"""One replay under one policy: pods come, are given a node or wait for one, serve and go.

As a scheduler does, pods are placed in the order of their coming; one that fits nowhere waits, and is tried again
when pods have gone, at most every `RETRY` seconds. Of waiting pods that are alike only the first is tried: where it
finds no node, the others find none.
"""

from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from featurestore.array_types import Floats, Ints, Mask
from featurestore.evaluation import replay as evaluation_replay
from featurestore.evaluation.replay import ReplayState
from jobs.simulation.scenario import Scenario

#: Seconds between two attempts to place what waits: the scheduler's longest pause after a failure.
RETRY_INTERVAL_S = 10.0

#: A policy learns of the cluster's use at most so often in a replay.
_MAX_MEASUREMENTS = 200

#: What sums of requests in another order may differ by.
_TOLERANCE = 1e-9


@dataclass(frozen=True, slots=True, eq=False)
class Measurement:
    """What was measured *at* a time since the last one, *lasted* seconds ago.

    *use* and *deviation* (K, 2) are of CPU (cores) and memory (bytes) on the nodes, *served* (P,) the seconds that
    runs took in each pod, all of them together.
    """

    at: float
    interval: float
    usage: Floats
    deviation: Floats
    busy_seconds: Floats


@dataclass(slots=True, eq=False)
class Cluster:
    """What stands where now: *held* (K, 3) requests, *node* (P,) of the pods, -1 without one, and *company*: the
    number of pods by node of each function. *rank* (K,) decides between nodes that are as good."""

    scenario: Scenario
    rank: Ints
    requested: Floats
    node: Ints
    pods_by_function: list[dict[int, int]]

    @property
    def free(self) -> Floats:
        return self.scenario.nodes.allocatable - self.requested

    def choose_cheapest(self, allowed: Mask, *costs: Floats) -> int:
        """Return the allowed node of the least cost, by the first cost in which two differ, else by *rank*; or -1."""
        among = np.flatnonzero(allowed)
        for cost in (*costs, self.rank):
            if not among.size:
                return -1
            values = cost[among]
            among = among[values <= values.min() + _TOLERANCE]
        return int(among[0])

    def allocation_costs(self, pod: int) -> tuple[Floats, Floats]:
        """Return what each node would have requested of it with *pod*: the mean share of CPU and memory, and pods.

        The first is what the ordinary scheduler's LeastAllocated score falls by.
        """
        share = (self.requested + self.scenario.pods.requests[pod]) / self.scenario.nodes.allocatable
        return share[:, :2].mean(axis=1), self.requested[:, 2]


class PlacementPolicy(Protocol):
    """Chooses nodes; told of all that happens. One object serves one replay."""

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        """Return a node out of *fits* (K,) for *pod*, or -1 to let it wait."""
        ...

    def on_pod_added(self, pod: int, node: int, /) -> None:
        """Hear that *pod* stands on *node*."""
        ...

    def on_pod_removed(self, pod: int, node: int, /) -> None:
        """Hear that *pod* has left *node*."""
        ...

    def on_measurement(self, now: Measurement, /) -> None:
        """Hear what was measured."""
        ...


@dataclass(slots=True, eq=False)
class ReplayResult:
    """What came of it: *state* holds every run, *node* (P,) where pods stood last, -1 of those that never ran,
    *placed* (P,) since when (seconds, NaN), and *waited* which of them found no node at once."""

    state: ReplayState
    node: Ints
    placed: Floats
    waited: Mask


@dataclass(slots=True, eq=False)
class _Scheduler:
    scenario: Scenario
    cluster: Cluster
    policy: PlacementPolicy
    state: ReplayState
    placed: Floats
    waiting: dict[int, None] = field(default_factory=dict)  #: in the order of their coming

    def try_to_place(self, pod: int, at: float) -> bool:
        pods = self.scenario.pods
        if pods.function[pod] < 0:
            node = int(pods.node[pod])
        else:
            asked = pods.requests[pod]
            fits = self.scenario.nodes.usable & (self.cluster.free >= asked - _TOLERANCE * np.abs(asked)).all(axis=1)
            node = self.policy.choose(pod, fits, at)
        if node < 0:
            return False
        self.cluster.requested[node] += pods.requests[pod]
        self.cluster.node[pod] = node
        self.placed[pod] = at
        function = int(pods.function[pod])
        if function >= 0:
            company = self.cluster.pods_by_function[function]
            company[node] = company.get(node, 0) + 1
            evaluation_replay.add_pod(self.scenario.load, self.state, pod, node, at)
        self.policy.on_pod_added(pod, node)
        return True

    def remove(self, pod: int, at: float) -> None:
        node, function = int(self.cluster.node[pod]), int(self.scenario.pods.function[pod])
        if node < 0:
            del self.waiting[pod]
            return
        self.cluster.requested[node] -= self.scenario.pods.requests[pod]
        if function >= 0:
            company = self.cluster.pods_by_function[function]
            company[node] -= 1
            if not company[node]:
                del company[node]
            evaluation_replay.remove_pod(self.scenario.load, self.state, pod, at)
        self.policy.on_pod_removed(pod, node)

    def retry(self, at: float) -> None:
        """Try what waits, in order, one of each kind until it fails."""
        hopeless: set[tuple[int, ...]] = set()
        for pod in list(self.waiting):
            kind = (int(self.scenario.pods.function[pod]), *self.scenario.pods.requests[pod].tolist())
            if kind in hopeless or not self.try_to_place(pod, at):
                hopeless.add(kind)
            else:
                del self.waiting[pod]


class PolicyFactory(Protocol):
    """Make the policy of one replay."""

    def __call__(self, cluster: Cluster, /) -> PlacementPolicy: ...


def replay_scenario(world: Scenario, make: PolicyFactory, *, seed: int = 0, step: float = 300.0) -> ReplayResult:
    """Replay *world* under the policy that *make* makes; the same *seed* gives the same.

    *seed* decides between nodes that a policy holds equal. Use is measured every *step* seconds, less often in a long
    history.
    """
    pods, nodes = world.pods, world.nodes
    held = np.zeros((len(nodes), 3))
    rank = np.random.default_rng(seed).permutation(len(nodes)).astype(np.int64)
    cluster = Cluster(world, rank, held, np.full(len(pods), -1, np.int64), [{} for _ in world.functions])
    run = _Scheduler(
        world, cluster, make(cluster), evaluation_replay.create_state(world.load), np.full(len(pods), np.nan)
    )
    meter = _Meter(run.state, max(step, world.duration / _MAX_MEASUREMENTS))
    waited = np.zeros(len(pods), np.bool_)
    came, went = np.argsort(pods.created, kind="stable"), np.argsort(pods.deleted, kind="stable")
    retried, freed, i, j = -RETRY_INTERVAL_S, False, 0, 0
    while True:
        next_came = pods.created[came[i]] if i < len(came) else np.inf
        next_went = pods.deleted[went[j]] if j < len(went) else np.inf
        next_retry = retried + RETRY_INTERVAL_S if freed and run.waiting else np.inf
        at = min(next_came, next_went, next_retry, meter.due)
        if at > world.duration:
            break
        evaluation_replay.advance(world.load, run.state, at)
        if at == next_went:
            run.remove(int(went[j]), at)
            freed, j = True, j + 1
        elif at == meter.due:
            run.policy.on_measurement(meter.read(at))
        elif at == next_retry:
            run.retry(at)
            retried, freed = at, False
        else:
            pod = int(came[i])
            i += 1
            if not run.try_to_place(pod, at):
                waited[pod] = True
                run.waiting[pod] = None
        if freed and run.waiting and retried + RETRY_INTERVAL_S < at:
            retried = at - RETRY_INTERVAL_S
    evaluation_replay.advance(world.load, run.state, evaluation_replay.NEVER)
    return ReplayResult(run.state, cluster.node, run.placed, waited)


class _Meter:
    """Reads the integrals of the replay, one interval after the other."""

    def __init__(self, state: ReplayState, step: float) -> None:
        self._state, self._step, self._last = state, step, 0.0
        self.due = step
        self._seconds, self._squares = state.usage_integral.copy(), state.usage_square_integral.copy()
        self._busy = state.busy_seconds.copy()

    def read(self, at: float) -> Measurement:
        """Return what happened since the last reading."""
        state, gone = self._state, at - self._last
        evaluation_replay.update_integrals(state, at)
        use = (state.usage_integral - self._seconds) / gone
        squares = (state.usage_square_integral - self._squares) / gone
        served = state.busy_seconds - self._busy
        self._seconds, self._squares = state.usage_integral.copy(), state.usage_square_integral.copy()
        self._busy = state.busy_seconds.copy()
        self._last, self.due = at, at + self._step
        return Measurement(at, gone, use, np.sqrt(np.maximum(squares - use**2, 0.0)), served)
