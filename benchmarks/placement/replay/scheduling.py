"""Simulate the scheduling of recorded pods, and the execution of their activations, under one placement policy.

Like the Kubernetes scheduler, the replay places pods in order of creation. A pod that fits nowhere stays pending,
and is retried after other pods are deleted, at most once every `RETRY_INTERVAL_S` seconds.
"""

from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from benchmarks.placement.replay import events
from benchmarks.placement.replay.events import ReplayState
from benchmarks.placement.replay.scenario import Scenario
from featurestore.array_types import Floats, Ints, Mask

#: The scheduler's longest backoff after a failed attempt.
RETRY_INTERVAL_S = 10.0

#: Maximum number of usage measurements in one replay.
_MAX_MEASUREMENTS = 200

#: Tolerance for rounding errors in sums of requests.
_TOLERANCE = 1e-9


@dataclass(frozen=True, slots=True, eq=False)
class Measurement:
    """Usage during one measurement interval.

    Attributes:
        at: End of the interval in seconds.
        interval: Length of the interval.
        usage: Mean CPU (cores) and memory (bytes) of each node, shape (n_nodes, 2).
        busy_seconds: Total running time of the activations in each pod.
    """

    at: float
    interval: float
    usage: Floats
    busy_seconds: Floats


@dataclass(slots=True, eq=False)
class Cluster:
    """The current placement of pods.

    Attributes:
        scenario: The scenario that is being replayed.
        rank: Tie-breaker between equally good nodes. It is drawn again for each pod.
        requested: Sum of the requests on each node, shape (n_nodes, 3).
        node: Node of each pod, or -1.
        pods_by_function: For each function, its number of pods by node.
    """

    scenario: Scenario
    rank: Ints
    requested: Floats
    node: Ints
    pods_by_function: list[dict[int, int]]

    @property
    def free(self) -> Floats:
        """The allocatable CPU, memory and pod slots of each simulated node, minus the requests of its pods."""
        return self.scenario.nodes.allocatable - self.requested

    def choose_cheapest(self, allowed: Mask, *costs: Floats) -> int:
        """Return the index of the allowed node with the lowest cost, or -1 if no node is allowed.

        Each array in `costs` has one value per node. The first decides, and ties go to the next and finally to
        `rank`.
        """
        candidates = np.flatnonzero(allowed)
        for cost in (*costs, self.rank):
            if not candidates.size:
                return -1
            values = cost[candidates]
            candidates = candidates[values <= values.min() + _TOLERANCE]
        return int(candidates[0])

    def allocation_costs(self, pod: int) -> tuple[Floats, Floats]:
        """Return each node's fraction of capacity that would be requested with this pod, and its pod count.

        The fraction is the mean over CPU and memory, as in kube-scheduler's LeastAllocated score.
        """
        share = (self.requested + self.scenario.pods.requests[pod]) / self.scenario.nodes.allocatable
        return share[:, :2].mean(axis=1), self.requested[:, 2]


class PlacementPolicy(Protocol):
    """Chooses a node for each pod. An instance is used for one replay."""

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        """Return one of the nodes on which the pod fits, or -1 to leave it pending."""
        ...

    def on_pod_added(self, pod: int, node: int, /) -> None:
        """Record that a pod was placed on a node."""
        ...

    def on_pod_removed(self, pod: int, node: int, /) -> None:
        """Record that a pod was deleted from a node."""
        ...

    def on_measurement(self, measurement: Measurement, /) -> None:
        """Record a usage measurement."""
        ...


@dataclass(slots=True, eq=False)
class ReplayResult:
    """Where and when each pod was placed in one simulation, and when each activation ran.

    Attributes:
        state: The final state, with the start and end of every activation.
        node: Node of each pod, or -1 if it was never placed.
        placed: Time at which each pod was placed, or NaN.
        waited: Whether each pod was pending at first.
    """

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
    seed: int
    waiting: dict[int, None] = field(default_factory=dict)  #: In order of creation.

    def try_to_place(self, pod: int, at: float) -> bool:
        pods = self.scenario.pods
        if pods.function[pod] < 0:
            node = int(pods.node[pod])
        else:
            requests = pods.requests[pod]
            fits = self.scenario.nodes.usable & (self.cluster.free >= requests - _TOLERANCE * np.abs(requests)).all(
                axis=1
            )
            # The draw depends only on the seed and the pod, so that all policies get the same one.
            self.cluster.rank = np.random.default_rng((self.seed, pod)).permutation(len(fits))
            node = self.policy.choose(pod, fits, at)
        if node < 0:
            return False
        self.cluster.requested[node] += pods.requests[pod]
        self.cluster.node[pod] = node
        self.placed[pod] = at
        function = int(pods.function[pod])
        if function >= 0:
            pods_by_node = self.cluster.pods_by_function[function]
            pods_by_node[node] = pods_by_node.get(node, 0) + 1
            events.add_pod(self.scenario.load, self.state, pod, node, at)
        self.policy.on_pod_added(pod, node)
        return True

    def remove(self, pod: int, at: float) -> None:
        node, function = int(self.cluster.node[pod]), int(self.scenario.pods.function[pod])
        if node < 0:
            del self.waiting[pod]
            return
        self.cluster.requested[node] -= self.scenario.pods.requests[pod]
        if function >= 0:
            pods_by_node = self.cluster.pods_by_function[function]
            pods_by_node[node] -= 1
            if not pods_by_node[node]:
                del pods_by_node[node]
            events.remove_pod(self.scenario.load, self.state, pod, at)
        self.policy.on_pod_removed(pod, node)

    def retry(self, at: float) -> None:
        """Try again to place the pending pods, oldest first.

        Once a pod fails, pods with the same function and resource requests are skipped in this round.
        """
        failed: set[tuple[int, ...]] = set()
        for pod in list(self.waiting):
            key = (int(self.scenario.pods.function[pod]), *self.scenario.pods.requests[pod].tolist())
            if key in failed or not self.try_to_place(pod, at):
                failed.add(key)
            else:
                del self.waiting[pod]


class PolicyFactory(Protocol):
    """Creates the policy for one replay."""

    def __call__(self, cluster: Cluster, /) -> PlacementPolicy:
        """Create a policy that observes the given cluster."""
        ...


def replay_scenario(
    scenario: Scenario, create_policy: PolicyFactory, *, seed: int = 0, step: float = 300.0
) -> ReplayResult:
    """Replay a scenario. The result is deterministic for a given seed.

    Args:
        scenario: The scenario.
        create_policy: Creates the placement policy.
        seed: Breaks ties between nodes.
        step: Seconds between usage measurements. Long scenarios use a larger interval.
    """
    pods, nodes = scenario.pods, scenario.nodes
    requested = np.zeros((len(nodes), 3))
    rank = np.arange(len(nodes), dtype=np.int64)
    cluster = Cluster(scenario, rank, requested, np.full(len(pods), -1, np.int64), [{} for _ in scenario.functions])
    scheduler = _Scheduler(
        scenario,
        cluster,
        create_policy(cluster),
        events.create_state(scenario.load),
        np.full(len(pods), np.nan),
        seed,
    )
    meter = _Meter(scheduler.state, max(step, scenario.duration / _MAX_MEASUREMENTS))
    waited = np.zeros(len(pods), np.bool_)
    by_creation, by_deletion = np.argsort(pods.created, kind="stable"), np.argsort(pods.deleted, kind="stable")
    last_retry, capacity_freed, n_created, n_deleted = -RETRY_INTERVAL_S, False, 0, 0
    while True:
        next_creation = pods.created[by_creation[n_created]] if n_created < len(by_creation) else np.inf
        next_deletion = pods.deleted[by_deletion[n_deleted]] if n_deleted < len(by_deletion) else np.inf
        next_retry = last_retry + RETRY_INTERVAL_S if capacity_freed and scheduler.waiting else np.inf
        at = min(next_creation, next_deletion, next_retry, meter.due)
        if at > scenario.duration:
            break
        events.advance(scenario.load, scheduler.state, at)
        if at == next_deletion:
            scheduler.remove(int(by_deletion[n_deleted]), at)
            capacity_freed, n_deleted = True, n_deleted + 1
        elif at == meter.due:
            scheduler.policy.on_measurement(meter.read(at))
        elif at == next_retry:
            scheduler.retry(at)
            last_retry, capacity_freed = at, False
        else:
            pod = int(by_creation[n_created])
            n_created += 1
            if not scheduler.try_to_place(pod, at):
                waited[pod] = True
                scheduler.waiting[pod] = None
        if capacity_freed and scheduler.waiting and last_retry + RETRY_INTERVAL_S < at:
            last_retry = at - RETRY_INTERVAL_S
    events.advance(scenario.load, scheduler.state, events.NEVER)
    return ReplayResult(scheduler.state, cluster.node, scheduler.placed, waited)


class _Meter:
    """Computes each node's mean usage per interval from running totals."""

    def __init__(self, state: ReplayState, step: float) -> None:
        self._state, self._step, self._last = state, step, 0.0
        self.due = step
        self._seconds = state.usage_integral.copy()
        self._busy = state.busy_seconds.copy()

    def read(self, at: float) -> Measurement:
        """Return each simulated node's mean CPU and memory usage since the last call."""
        state, elapsed = self._state, at - self._last
        events.update_integrals(state, at)
        usage = (state.usage_integral - self._seconds) / elapsed
        busy_seconds = state.busy_seconds - self._busy
        self._seconds = state.usage_integral.copy()
        self._busy = state.busy_seconds.copy()
        self._last, self.due = at, at + self._step
        return Measurement(at, elapsed, usage, busy_seconds)
