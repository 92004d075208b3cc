"""Plant harm and changes on sketched nodes, and record the truth. Times are steps of 30 s since `START`."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats
from pipeline.monitoring.counted_resources import CONNTRACK
from pipeline.node_timeline import NodeSeries, NodeTimeline, PodKey, ReportedStatus
from pipeline.node_timeline import PodSeries as P
from testbed.sketches.incident_nodes import GIB, START, RawSeries, SketchedNode, SketchedPod, export_series

WEB: Final = "shop/deployment/web"
CART: Final = "shop/deployment/cart"
HOG: Final = "data/deployment/hog"
FRONT: Final = "shop/deployment/front"
CROWD: Final = tuple(f"batch/deployment/{name}" for name in ("ash", "bay", "elm", "fig", "fir", "oak", "pine", "yew"))

STEP_S: Final = 30
MINUTE: Final = 2
HOUR: Final = 120
#: What the pods of a full node use together.
_FULL: Final[dict[PodKey, float]] = {P.CPU: 7.8, P.RSS: 31.3 * GIB, CONNTRACK.of_pods: 99_000}
_NOISE: Final = {P.CPU: 0.005, P.REQUEST_TIME: 0.05, P.CPU_WAIT: 0.05}


class Key(NamedTuple):
    """The key of a finding."""

    victim: str
    aggressor: str
    kind: str


class PlantedHarm(NamedTuple):
    """What a neighbour did to a victim, from one step on, and for a `length` of steps if it is a delay.

    `harm` is named as in an incident.
    """

    key: Key
    harm: str
    node: str
    step: int
    length: int = 0


def to_time(step: float) -> datetime:
    """Return the start of a step."""
    return datetime.fromtimestamp(START + step * STEP_S, UTC)


class SketchedCluster:
    """Nodes with at most one pod of each workload. The services run on n1 and n2.

    Attributes:
        harms: All harm that has an aggressor.
        lost_s: The request time that each service lost, to any cause.
        errors: The failed requests of each service in each step.
        added_s: The delay of each service's average request in each step.
    """

    def __init__(self, hours: int, services: Sequence[str] = (WEB,), seed: int = 0) -> None:
        self.n_steps = hours * HOUR
        self.rng = np.random.default_rng(seed)
        self.harms: list[PlantedHarm] = []
        self.lost_s = defaultdict[str, float](float)
        self.errors = {service: np.zeros(self.n_steps) for service in services}
        self.added_s = defaultdict[str, Floats](lambda: np.zeros(self.n_steps))
        self._callers: dict[str, tuple[str, Floats]] = {}
        self._nodes: dict[str, SketchedNode] = {}
        self._pods: dict[tuple[str, str], SketchedPod] = {}
        #: The settings of new pods by step, workload and node. "" stands for all nodes.
        self._recreations = defaultdict[tuple[int, str, str], dict[str, Any]](dict)
        for node in ("n1", "n2"):
            for service in services:
                self.place(service, node, is_service=True)

    def place(self, workload: str, node: str, *, is_service: bool = False) -> SketchedPod:
        """Return a workload's pod on a node, and add it if necessary. Place all pods before filling their node."""
        if node not in self._nodes:
            self._nodes[node] = SketchedNode(node, self.n_steps, STEP_S)
            self._nodes[node].series[NodeSeries.MEMORY_EVICTIONS] = np.zeros(self.n_steps)
        if (workload, node) not in self._pods:
            pod = self._nodes[node].add(workload, is_service=is_service)
            pod[CONNTRACK.of_pods] = np.full(self.n_steps, 10.0)
            if not is_service:  # It stays within its requests, which protect it.
                pod[P.CPU][:] = 0.02
                pod[P.RSS][:] = 0.4 * GIB
            self._pods[workload, node] = pod
        return self._pods[workload, node]

    def roll_out(self, workload: str, step: int, **settings: Any) -> None:
        """Replace a workload's pods by new ones with other fields of `TimelinePod`."""
        self._recreations[step, workload, ""].update(settings)

    def replace_pod(self, workload: str, step: int, node: str) -> None:
        """Replace a pod by one of equal size, which takes 90 s to fill its memory."""
        self._pods[workload, node][P.RSS][step : step + 3] *= [0.1, 0.4, 0.8]
        self._recreations[step, workload, node] = {}

    def kill_at_limit(self, workload: str, step: int, node: str) -> None:
        """Let the kernel kill a pod for a spike to its own limit, which no sample shows."""
        self._nodes[node].end(self._pods[workload, node], step)

    def take_cpu(
        self,
        users: Sequence[str],
        victims: Sequence[str],
        steps: slice,
        node: str = "n1",
        slowdowns: Mapping[str, float] = {},
    ) -> None:
        """Let workloads share the idle CPUs. Only a single one is to blame. A victim's default slowdown is 100 %."""
        pods = [self.place(user, node) for user in users]
        share = self._measure_free(node, P.CPU)[steps] / len(users)
        for pod in pods:
            pod[P.CPU][steps] += share
        for victim in victims:
            slowdown = slowdowns.get(victim, 1.0)
            self._pods[victim, node][P.CPU_WAIT][steps] = 0.3 * slowdown
            self.delay(victim, steps, 0.04 * slowdown, node)
            if len(users) == 1:
                key = Key(victim, users[0], "compute")
                self.harms.append(PlantedHarm(key, "latency", node, steps.start, len(share)))

    def grow(self, workload: str, step: int, node: str = "n1", peak: float | None = None) -> None:
        """Let a pod's memory grow in the five minutes up to a step, by default until the node is full."""
        memory = self.place(workload, node)[P.RSS]
        if peak is None:
            peak = memory[step] + self._measure_free(node, P.RSS)[step]
        memory[step - 5 * MINUTE : step + 1] = np.linspace(memory[step], peak, 5 * MINUTE + 1)

    def kill(self, aggressor: str, victim: str, step: int, node: str = "n1", peak: float | None = None) -> None:
        """Let a pod grow until the kernel kills the victim, which may be that pod itself."""
        self.grow(aggressor, step, node, peak)
        self._nodes[node].end(self._pods[victim, node], step)
        if victim != aggressor:
            self.harms.append(PlantedHarm(Key(victim, aggressor, "memory"), "oom_kill", node, step))

    def evict(self, aggressor: str, victim: str, step: int, node: str = "n1") -> None:
        """Let a pod grow until the kubelet evicts the victim, whose next pod returns to the node."""
        self.grow(aggressor, step, node)
        self._nodes[node].end(self._pods[victim, node], step, ReportedStatus.EVICTED)
        self._nodes[node].series[NodeSeries.MEMORY_EVICTIONS][step] += 1
        self._recreations[step + 1, victim, node] = {}
        self.harms.append(PlantedHarm(Key(victim, aggressor, "memory"), "eviction", node, step))

    def take_cache(self, aggressor: str, victims: Sequence[str], steps: slice, node: str = "n1") -> None:
        """Let a pod hold all free memory. The victims read their files again, which adds 80 ms to each request."""
        self.place(aggressor, node)[P.RSS][steps] += self._measure_free(node, P.RSS)[steps]
        for victim in victims:
            pod = self._pods[victim, node]
            pod[P.CACHE][:] = 2 * GIB  # `build` shrinks it to the free memory.
            pod[P.READ_BYTES][steps] = 20e6
            self.delay(victim, steps, 0.08, node)
            self.harms.append(PlantedHarm(Key(victim, aggressor, "memory"), "latency", node, steps.start))

    def fill_conntrack(self, aggressor: str, victims: Sequence[str], steps: slice, node: str = "n1") -> None:
        """Let a pod's sockets fill the table. Half of the victims' requests fail."""
        self.place(aggressor, node)[CONNTRACK.of_pods][steps] += self._measure_free(node, CONNTRACK.of_pods)[steps]
        for victim in victims:
            self.fail(Key(victim, aggressor, "conntrack"), steps, 0.5, node)

    def fail(self, key: Key, steps: slice, share: float, node: str = "n1") -> None:
        """Let a share of a pod's requests fail."""
        pod = self._pods[key.victim, node]
        failed = share * pod[P.REQUESTS][steps]
        pod[P.FAILED_REQUESTS][steps] += failed
        pod[P.REQUESTS][steps] *= 1 - share
        pod[P.REQUEST_TIME][steps] *= 1 - share
        self.errors[key.victim][steps] += failed * STEP_S
        self.harms.append(PlantedHarm(key, "errors", node, steps.start))

    def add_caller(self, caller: str, callee: str, node: str, added_s: Floats) -> None:
        """Add a service whose requests each make one call of 30 ms, which takes `added_s` more in each step."""
        pod = self.place(caller, node, is_service=True)
        pod[P.REQUEST_TIME] += pod[P.REQUESTS] * added_s
        namespace, _, name = callee.split("/")
        self._callers[pod.record.name] = f"{name}.{namespace}", 0.03 + added_s

    def delay(self, victim: str, steps: slice, seconds: float, node: str = "n1") -> None:
        """Add time to each successful request of a pod. Plant failures first, so that `lost_s` leaves them out."""
        pod = self._pods[victim, node]
        extra = pod[P.REQUESTS][steps] * seconds
        pod[P.REQUEST_TIME][steps] += extra
        self.lost_s[victim] += float(extra.sum()) * STEP_S
        self.added_s[victim][steps] += seconds / 2

    def build(self) -> list[NodeTimeline]:
        """Add noise, replace the pods, and return the nodes. Call this or `export` once, after all planting."""
        for node in self._nodes.values():
            node.series[CONNTRACK.used] += _add_up(node, CONNTRACK.of_pods)
            free = node.series[NodeSeries.ALLOCATABLE] - _add_up(node, P.RSS)
            cached_share = free / np.maximum(_add_up(node, P.CACHE), free)
            for pod in node.pods:
                pod[P.CACHE] *= cached_share
                for series, sigma in _NOISE.items():
                    if series in pod:
                        pod[series] *= self.rng.lognormal(0, sigma, self.n_steps)
        for (step, workload, only_on), settings in sorted(self._recreations.items()):
            for name, node in self._nodes.items():
                if (workload, name) in self._pods and only_on in ("", name):
                    node.recreate(self._pods[workload, name], step, **settings)
                    self._pods[workload, name] = node.pods[-1]
        return [node.build() for node in self._nodes.values()]

    def export(self) -> list[RawSeries]:
        """Build the nodes, and return their series."""
        exported = [series for timeline in self.build() for series in export_series(timeline)]
        times = START + STEP_S * np.arange(self.n_steps + 1.0)
        for pod, (address, call_s) in self._callers.items():
            namespace, _, name = pod.partition("/")
            labels = {"namespace": namespace, "pod": name, "server_address": address}
            for part, rate in (("count", np.ones(self.n_steps)), ("sum", call_s)):
                total = np.append(0.0, np.cumsum(20.0 * STEP_S * rate))
                exported.append((f"http_client_request_duration_seconds_{part}", labels, times, total))
        return exported

    def _measure_free(self, node: str, series: PodKey) -> Floats:
        return _FULL[series] - _add_up(self._nodes[node], series)


def _add_up(node: SketchedNode, series: PodKey) -> Floats:
    total: Floats = np.nansum([pod[series] for pod in node.pods], axis=0)
    return total
