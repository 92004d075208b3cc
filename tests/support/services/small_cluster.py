"""Four hours of a small cluster in which ``batch/encoder`` slows ``shop/web`` from 40 to 60 ms.

``shop/web`` and ``shop/cart`` serve 20 requests a second on each of four nodes. ``tools/indexer`` has bursts like
those of the encoder, but harms nobody. Times are in seconds after `START`.
"""

import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from tests.support.services.openmetrics import MetricHistory

START, LENGTH_S, STEP_S = 1_772_438_400, 4 * 3600, 30
STEPS = LENGTH_S // STEP_S + 1
NODES = ("n1", "n2", "n3", "n4")
CPU, HTTP = "container_cpu_usage_seconds_total", "http_server_request_duration_seconds"


class BatchPod(NamedTuple):
    """A pod that uses three cores in the steps in which `busy` is true. A run exists only during these steps."""

    name: str
    owner: str
    node: str
    busy: np.ndarray
    is_run: bool = False


def draw_bursts(seed: int) -> np.ndarray:
    return np.repeat(np.random.default_rng(seed).random(STEPS // 10 + 1) < 1 / 3, 10)[:STEPS]


def draw_runs(pod: str, owner: str) -> list[BatchPod]:
    """Return 16 runs of six minutes. ``{time}``, ``{minute}`` and ``{hash}`` in the names differ between them."""
    runs, rng = [], np.random.default_rng(3)
    for first in range(4, 480, 30):
        time = START + first * STEP_S
        names = {"time": time, "minute": time // 60, "hash": f"{zlib.crc32(b'%d' % time):08x}7be2d845"}
        busy = (np.arange(STEPS) >= first) & (np.arange(STEPS) < first + 12)
        runs.append(BatchPod(pod.format(**names), owner.format(**names), str(rng.choice(NODES)), busy, True))
    return runs


ENCODERS = [
    BatchPod(f"encoder-5d8f7c9b6-x2x7{letter}", "ReplicaSet/encoder-5d8f7c9b6", node, draw_bursts(seed))
    for seed, (letter, node) in enumerate(zip("bc", NODES, strict=False))
]


class SmallCluster:
    """Adds the series of one cluster to a history. Each of them gets the `labels`."""

    def __init__(self, history: MetricHistory, **labels: str) -> None:
        self._history, self._labels = history, labels

    def counter(self, metric: str, rates: np.ndarray | float, alive: np.ndarray | None = None, **labels: str) -> None:
        totals = np.r_[0.0, np.cumsum(np.broadcast_to(rates, STEPS)) * STEP_S]
        self.gauge(metric, totals, alive, **labels)

    def gauge(
        self,
        metric: str,
        values: np.ndarray | float,
        alive: np.ndarray | None = None,
        *,
        once: bool = False,
        **labels: str,
    ) -> None:
        """Add a series. It has a sample in each step in which it is `alive`, and in the next one unless `once`."""
        samples = np.broadcast_to(values, STEPS + 1)
        exists = np.ones(STEPS, bool) if alive is None else alive if once else alive | np.roll(alive, 1)
        times = np.arange(0, self._history.until - self._history.since + 1, self._history.every)
        times = times[exists[times // STEP_S]]
        pairs = zip(times.tolist(), samples[times // STEP_S].tolist(), strict=True)
        self._history.add_samples(metric, pairs, **self._labels | labels)

    def timer(self, metric: str, rate: float, latency_s: np.ndarray | float, **labels: str) -> None:
        self.counter(f"{metric}_count", rate, **labels)
        self.counter(f"{metric}_sum", rate * latency_s, **labels)

    def target(self, namespace: str, pod: str) -> dict[str, str]:
        """Add a scrape target, and return the labels that Prometheus gives to its series."""
        labels = {"namespace": namespace, "pod": pod, "job": namespace, "instance": f"{pod}:8080"}
        self.gauge("up", 1, **labels)
        return labels

    def populate(
        self,
        aggressors: Sequence[BatchPod] = ENCODERS,
        *,
        metric: str = HTTP,
        request_labels: Mapping[str, str] = {},
        has_state_metrics: bool = True,
        measured: Sequence[str] = NODES,
        named: bool = False,
        has_kubeletstats: bool = False,
    ) -> SmallCluster:
        """Add all pods. Only the nodes in `measured` have the series of cAdvisor. `named` adds ``pod_name``."""
        rng = np.random.default_rng(1)

        def add_pod(namespace: str, name: str, owner: str, node: str, cores: object, alive: object = None) -> None:
            pod = {"namespace": namespace, "pod": name}
            if node in measured:
                where = {"node": node} if has_state_metrics else {}
                self.counter(CPU, cores, alive, **pod, **where, container="app", instance=f"{node}:cadvisor")
            if has_kubeletstats:
                labels = {"k8s_namespace_name": namespace, "k8s_pod_name": name, "k8s_node_name": node}
                labels |= {"namespace": "otel", "pod": "gateway", "node": "n9"}
                self.counter("k8s_pod_cpu_time_seconds_total", cores, alive, **labels)
                self.gauge("k8s_pod_memory_working_set_bytes", 1e8, alive, **labels)
                for direction in ("receive", "transmit"):
                    self.counter("k8s_pod_network_io_bytes_total", 500, alive, **labels, direction=direction)
            if has_state_metrics:
                kind, owner_name = owner.split("/")
                self.gauge("kube_pod_info", 1, alive, **pod, node=node)
                self.gauge("kube_pod_owner", 1, alive, **pod, owner_kind=kind, owner_name=owner_name)

        for batch in aggressors:
            add_pod(
                "batch", batch.name, batch.owner, batch.node, 3.0 * batch.busy, batch.busy if batch.is_run else None
            )
        for seed, node in enumerate(("n2", "n3"), 10):
            add_pod("tools", f"indexer-{seed}", "StatefulSet/indexer", node, 3.0 * draw_bursts(seed))
        for number, node in enumerate(NODES):
            busy = sum((batch.busy for batch in aggressors if batch.node == node), np.zeros(STEPS))
            for name, slowdown in (("web", 0.5), ("cart", 0.0)):
                add_pod("shop", f"{name}-{number}", f"StatefulSet/{name}", node, 0.2)
                latency = 0.04 * (1 + slowdown * busy) * rng.lognormal(0, 0.03, STEPS)
                labels = {**self.target("shop", f"{name}-{number}"), **request_labels}
                labels |= {"pod_name": labels["pod"]} if named else {}
                self.timer(metric, 20, latency, **labels)
                if name == "web" and metric == HTTP:
                    for bound, share in (("0.05", 0.7), ("0.1", 0.98 - 0.03 * busy), ("+Inf", 1.0)):
                        self.counter(f"{metric}_bucket", 20 * share, le=bound, **labels)
        return self
