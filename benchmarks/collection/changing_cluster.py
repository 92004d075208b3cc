"""The series that kube-prometheus holds for a cluster of about 1,000 pods that come and go.

Each service is rolled out daily, onto other nodes. CronJobs start 2,000 pods a day, half of them on nodes that last
six hours. Every tenth service is slowed down by a fifth of the workers and by a nightly job. On one more node, a leak
gets a database killed once a day.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats
from pipeline.node_timeline import PodSeries as P
from testbed.sketches.incident_nodes import (
    GIB,
    START,
    RawSeries,
    SketchedNode,
    SketchedPod,
    draw_bursts,
    export_series,
)

NIGHTLY: Final = "batch/cronjob/nightly"
LEAK: Final = "data/deployment/leak"
DATABASE: Final = "data/statefulset/database"

_STEP_S: Final = 30
_HOUR: Final = 3600 // _STEP_S
_DAY: Final = 24 * _HOUR
_NODES: Final = 40
_SERVICES: Final = 140
_REPLICAS: Final = 6
_WORKERS: Final = 100
_RUNS_PER_DAY: Final = 2000
_SLOWDOWN: Final = 0.4
_BUCKETS: Final = ("0.025", "0.05", "0.1", "0.25", "+Inf")


class _Pod(NamedTuple):
    """A pod that runs from the step `first` until before `stop`."""

    workload: str
    first: int
    stop: int
    is_sensitive: bool = False
    is_harmful: bool = False


class ChangingCluster:
    """Some days of the cluster, with `size` times as many pods and nodes."""

    def __init__(self, days: int, size: float = 1) -> None:
        self._rng = np.random.default_rng(0)
        self._n_steps = days * _DAY
        nodes = [f"n{number}" for number in range(max(round(size * _NODES), _REPLICAS))]
        self._pods: dict[str, list[_Pod]] = {node: [] for node in nodes}
        for number in range(round(size * _WORKERS)):
            is_harmful = number < size * _WORKERS // 5
            worker = _Pod(f"batch/deployment/worker{number}", 0, self._n_steps, is_harmful=is_harmful)
            self._pods[nodes[number % len(nodes)]].append(worker)
        for number in range(round(size * _SERVICES)):
            workload = f"team{number % 12}/deployment/service{number}"
            rollouts = range(self._rng.integers(1, _DAY), self._n_steps, _DAY)
            for first, stop in pairwise([0, *rollouts, self._n_steps]):
                for node in self._rng.choice(nodes, _REPLICAS, replace=False):
                    self._pods[node].append(_Pod(workload, first, stop, is_sensitive=number % 10 == 0))
        for first in range(2 * _HOUR, self._n_steps, _DAY):
            self._pods[self._rng.choice(nodes)].append(_Pod(NIGHTLY, first, first + _HOUR, is_harmful=True))
        for number in range(round(size * days * _RUNS_PER_DAY)):
            length = int(self._rng.integers(8, 32))
            first = int(self._rng.integers(self._n_steps - length))
            spot = f"spot{first // (6 * _HOUR)}-{self._rng.integers(max(round(4 * size), 1))}"
            node = spot if self._rng.random() < 0.5 else self._rng.choice(nodes)
            self._pods.setdefault(node, []).append(_Pod(f"ci/cronjob/task{number % 50}", first, first + length))

    def list_slowed_pairs(self, min_hours: float = 0) -> set[tuple[str, str]]:
        """Return the victims and aggressors that shared a node for long enough."""
        steps = Counter[tuple[str, str]]()
        for pods in self._pods.values():
            for aggressor in (pod for pod in pods if pod.is_harmful):
                for victim in (pod for pod in pods if pod.is_sensitive):
                    shared = min(victim.stop, aggressor.stop) - max(victim.first, aggressor.first)
                    steps[victim.workload, aggressor.workload] += max(shared, 0)
        return {pair for pair, count in steps.items() if count >= max(min_hours * _HOUR, 1)}

    def generate_series(self) -> Iterator[Iterator[RawSeries]]:
        """Yield the series of one node at a time."""
        for name, pods in self._pods.items():
            yield self._play_node(name, pods)
        node = SketchedNode("data", self._n_steps)
        database = node.add(DATABASE)
        leak = node.add(LEAK, is_service=False)
        for kill in range(20 * _HOUR, self._n_steps, _DAY):
            leak[P.RSS][kill - _HOUR : kill + 1] = np.linspace(1, 30.5, _HOUR + 1) * GIB
            node.end(database, kill)
        yield export_series(node.build())

    def _play_node(self, name: str, pods: list[_Pod]) -> Iterator[RawSeries]:
        """Sketch each pod by itself, so that its arrays cover only its life, and then the node's totals."""
        first = min(pod.first for pod in pods)
        node = SketchedNode(name, max(pod.stop for pod in pods) - first)
        node.add("system/daemonset/agent", is_service=False)
        harm = np.zeros(node.n_steps)
        for number, pod in enumerate(sorted(pods, key=lambda pod: not pod.is_harmful)):
            life = slice(pod.first - first, pod.stop - first)
            start = START + pod.first * _STEP_S
            namespace, kind, owner = pod.workload.split("/")
            alone = SketchedNode(name, pod.stop - pod.first)
            controller = f"{namespace}/job/{owner}-{start // 60}" if kind == "cronjob" else pod.workload
            series = alone.add(controller, is_service=namespace.startswith("team"))
            series.record = series.record._replace(name=f"{namespace}/{owner}-{name}-{number}")
            self._play_pod(pod, series, harm[life])
            for total in (P.CPU, P.RSS):
                node.outside[total][life] += series[total]
            for exported in export_series(replace(alone.build(), start=start)):
                metric, labels, *_ = exported
                if "pod" in labels:
                    yield exported
                if metric.endswith("_sum"):
                    yield from self._draw_buckets(exported, series)
        yield from export_series(replace(node.build(), start=START + first * _STEP_S))

    def _play_pod(self, pod: _Pod, series: SketchedPod, harm: Floats) -> None:
        """Fill in a pod's series. An aggressor adds its slowdown to `harm`."""
        rng = self._rng
        count = len(harm)
        if P.REQUESTS in series:
            load = 1 + 0.3 * np.sin(2 * np.pi * np.arange(pod.first, pod.stop) / _DAY)
            drift = rng.lognormal(0, 0.03, count // 60 + 1).repeat(60)[:count]
            latency_s = 0.04 * drift * rng.lognormal(0, 0.1, count) * (1 + harm * pod.is_sensitive)
            series[P.REQUESTS] = rng.poisson(20 * _STEP_S * load) / _STEP_S
            series[P.REQUEST_TIME] = series[P.REQUESTS] * latency_s
            series[P.CPU] = 0.004 * series[P.REQUESTS]
        else:
            is_busy = np.ones(count, bool) if "/cronjob/" in pod.workload else draw_bursts(rng, count)
            series[P.CPU] = 0.01 + 0.8 * is_busy
            harm += _SLOWDOWN * is_busy * pod.is_harmful
        series[P.CPU] *= rng.lognormal(0, 0.05, count)
        series[P.CPU_WAIT] = series[P.CPU] * rng.exponential(0.02, count)
        series[P.SENT_BYTES] = np.rint(series[P.CPU] * 3e6)
        series[P.RSS] = np.rint(rng.uniform(0.4, 0.45, count) * GIB)

    def _draw_buckets(self, latency_sum: RawSeries, series: SketchedPod) -> Iterator[RawSeries]:
        """Yield the histogram of exponentially distributed latencies."""
        metric, labels, times, _ = latency_sum
        requests = np.rint(series[P.REQUESTS] * _STEP_S).astype(np.int64)
        mean_s = series[P.REQUEST_TIME] / series[P.REQUESTS]
        slower = requests
        for lower, upper in pairwise(("0", *_BUCKETS)):
            slower = self._rng.binomial(slower, np.exp((float(lower) - float(upper)) / mean_s))
            counts = np.cumsum(requests - slower, dtype=np.float64)
            yield metric.replace("_sum", "_bucket"), labels | {"le": upper}, times, counts
