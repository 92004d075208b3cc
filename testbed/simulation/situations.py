"""Simulate one day of a cluster in a situation that can mislead the window model, with known causes.

Every cluster has 50 nodes of two types, 8 services with 10 to 30 replicas, workers that are busy in bursts, queue
consumers with steady usage, and a node exporter. Two of the workers slow some of the services down. Each of
`SITUATIONS` adds one more cause.

Arrays have one row per pod and one column per window.
"""

from dataclasses import dataclass, field
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa
from scipy import signal, stats

from featurestore.array_types import Floats, Ints
from featurestore.arrow_conversion import TIME

SITUATIONS: Final = {
    "bursts": "Neighbours that are busy in bursts",
    "slow_nodes": "Nodes that are slow for some hours",
    "overcommitted": "Nodes that many small pods fill",
    "log_shipper": "A log shipper that works harder next to a slow pod",
    "steady": "Aggressors with steady usage",
    "tail": "Aggressors that delay only a few requests",
    "incident": "An aggressor that is busy only once",
    "scanner": "A DaemonSet that is busy on all nodes at once",
}
START_S: Final = 1_767_225_600
WINDOW_S: Final = 300

_NODES, _SERVICES, _WINDOWS, _NODE_CORES = 50, 8, 288, 12.0
#: Standard deviation of the log latency of single requests.
_REQUEST_SD: Final = 0.5


@dataclass(slots=True)
class Situation:
    """The windows of a simulated cluster, and the truth.

    Attributes:
        windows: Rows of `pipeline.schemas.WINDOWS`.
        slowdowns: Slowdown of the mean latency by victim and aggressor. Other pairs are harmless.
        targets: The pairs that the situation is about.
        nodes: The cause, ``slow_node`` or ``overcommitted_node``, of each node that slows its pods by 15 % or more
            for at least half an hour.
        borderline_nodes: Nodes with a smaller or shorter effect. They may be reported, but need not be.
        incident: The first and the last window of the single incident.
    """

    windows: pa.Table = field(default_factory=lambda: pa.table({}))
    slowdowns: dict[tuple[str, str], float] = field(default_factory=dict)
    targets: set[tuple[str, str]] = field(default_factory=set)
    nodes: dict[str, str] = field(default_factory=dict)
    borderline_nodes: set[str] = field(default_factory=set)
    incident: tuple[int, int] = (0, 0)


@dataclass(slots=True)
class _Workload:
    """The pods of a workload. `cores` is their CPU usage on a healthy node, and `load` a service's request rate."""

    name: str
    node: Ints
    cores: Floats
    load: Floats
    factor: Floats
    delayed_share: Floats
    usage_error: float = 0.03


def simulate_situation(name: str, seed: int) -> Situation:
    """Simulate one cluster in one of `SITUATIONS`."""
    cluster = _Cluster(seed)
    if name != "bursts":
        getattr(cluster, f"add_{name}")()
    else:
        cluster.truth.targets = set(cluster.truth.slowdowns)
    cluster.truth.windows = cluster.measure()
    return cluster.truth


class _Cluster:
    def __init__(self, seed: int) -> None:
        self.rng, self.truth = np.random.default_rng(seed), Situation()
        self.workloads: list[_Workload] = []
        self.node_slowness = np.ones((_NODES, _WINDOWS))
        self.node_type = self.rng.integers(2, size=_NODES)
        self.services = [self._add_service(f"shop/deployment/service-{number}") for number in range(_SERVICES)]
        self._add("ops/daemonset/node-exporter", np.full((_NODES, _WINDOWS), 0.025))
        for number in range(2):
            self._add(f"queue/deployment/consumer-{number}", self.rng.uniform(0.3, 1) * self._drift(15, 12, 0.03))
        for number in range(4):
            worker = self._add(f"batch/deployment/worker-{number}", 0.05 + 2 * self._episodes(6, 4, 0.25))
            if number < 2:
                self._harm(worker, 2)

    def add_slow_nodes(self) -> None:
        for node in self.rng.choice(_NODES, 8, replace=False):
            length = self.rng.integers(12, 72)
            start = self.rng.integers(_WINDOWS - length)
            self.node_slowness[node, start : start + length] = self.rng.uniform(1.3, 2.2)
        self._slow_down_nodes(self.node_slowness, "slow_node")

    def add_overcommitted(self) -> None:
        crowded = self.rng.choice(_NODES, 8, replace=False)
        for number in range(32):
            cores = self.rng.uniform(0.2, 0.5) * self._daily_load(0.4) * self._drift(6, 6, 0.3)
            self._add(f"team/deployment/small-{number}", cores, self.rng.choice(crowded, 6, replace=False))
        utilisation = sum(self._sum_by_node(each, each.cores) for each in self.workloads) / _NODE_CORES
        self._slow_down_nodes(1 + 1.5 * np.maximum(utilisation - 0.8, 0), "overcommitted_node")

    def add_log_shipper(self) -> None:
        for service in self.services[:3]:
            service.factor *= 1 + self.rng.uniform(0.3, 1) * self._episodes(len(service.node), 5, 0.1)
        errors = sum(self._sum_by_node(service, service.factor - 1) for service in self.services[:3])
        self._add("ops/daemonset/log-shipper", (0.08 + 0.1 * errors) * self._drift(_NODES, 6, 0.05))

    def add_steady(self) -> None:
        for number, replicas in enumerate((4, 8, 12)):
            worker = self._add(f"batch/deployment/steady-{number}", np.full((replicas, _WINDOWS), 2.0))
            worker.usage_error = 0.04 * number
            self.truth.targets |= self._harm(worker, 2)

    def add_tail(self) -> None:
        worker = self._add("batch/deployment/compactor", 0.05 + 2 * self._episodes(8, 4, 0.25))
        for service, exposure in self._choose_victims(worker, 3):
            # Delaying 1.2 % of the requests by 3.3 means raises p99 by about 70 % and the mean by 4 %.
            service.delayed_share += 0.012 * exposure
            self.truth.slowdowns[service.name, worker.name] = 0.04
            self.truth.targets.add((service.name, worker.name))

    def add_incident(self) -> None:
        start = int(self.rng.integers(100, _WINDOWS - 16))
        self.truth.incident = (start, start + 15)
        busy = np.zeros((1, _WINDOWS))
        busy[:, start : start + 16] = 1
        node = self.rng.choice(np.concatenate([service.node for service in self.services]), 1)
        migration = self._add("batch/deployment/migration", 0.1 + 2 * busy, node)
        migration.usage_error = 0.3
        self.truth.targets = self._harm(migration, 1)

    def add_scanner(self) -> None:
        scanner = self._add("ops/daemonset/scanner", 0.02 + np.tile(self._episodes(1, 4, 0.15), (_NODES, 1)))
        self.truth.targets = self._harm(scanner, 3)

    def measure(self) -> pa.Table:
        """Return the windows, with the noise of the latency and the errors of the measurements."""
        frames = []
        node_offset = self.rng.lognormal(0, 0.03, (_NODES, 1))
        for workload in self.workloads:
            shape, node = workload.cores.shape, workload.node
            inflation = self.node_slowness[node] ** self.rng.uniform(0.6, 1.0)
            columns = {"cpu_cores": workload.cores * inflation * self.rng.lognormal(0, workload.usage_error, shape)}
            if workload.load.any():
                hardware = node_offset[node] * self.rng.uniform(1, 1.35) ** self.node_type[node, None]
                columns |= self._measure_requests(workload, hardware)
            pod, window = np.indices(shape).reshape(2, -1)
            identity = {
                "time": (START_S + WINDOW_S * window) * 1_000_000,
                "workload": workload.name,
                "pod": np.char.add(f"{workload.name}-", pod.astype(str)),
                "node": np.char.add("node-", node[pod].astype(str)),
                "node_type": np.array(["fast", "slow"])[self.node_type[node[pod]]],
            }
            frames.append(pd.DataFrame(identity | {name: values.ravel() for name, values in columns.items()}))
        rows = pd.concat(frames).assign(seconds=float(WINDOW_S), node_cpu_cores=_NODE_CORES)
        table = pa.Table.from_pandas(rows, preserve_index=False)
        return table.set_column(0, "time", table["time"].cast(TIME))

    def _measure_requests(self, service: _Workload, hardware: Floats) -> dict[str, Floats]:
        pods = len(service.node)
        noise = self.rng.lognormal(0, 0.04, (pods, 1)) * self._drift(1, 12, 0.08) * self._drift(pods, 18, 0.04)
        noise *= np.exp(0.04 * self.rng.standard_t(4, noise.shape))
        relative = service.factor * hardware * noise * (1 + 0.1 * service.load**2)
        requests = self.rng.poisson(self.rng.uniform(3, 30) * WINDOW_S * service.load)
        threshold = np.log(np.median(relative)) + self.rng.uniform(1.9, 2.6) * _REQUEST_SD
        slow_share = stats.norm.sf(threshold, np.log(relative), _REQUEST_SD)
        slow_share += service.delayed_share * (1 - slow_share)
        latency = self.rng.lognormal(-3.5, 0.5) * relative * (1 + 3.3 * service.delayed_share)
        return {
            "requests": requests.astype(float),
            "latency_sum_s": latency * self.rng.gamma(3.0 * requests, 1 / 3),
            "slow_requests": self.rng.binomial(requests, slow_share).astype(float),
        }

    def _add(self, name: str, cores: Floats, node: Ints | None = None) -> _Workload:
        node = self.rng.choice(_NODES, len(cores), replace=False) if node is None else node
        self.workloads.append(_Workload(name, node, cores, 0 * cores, 1 + 0 * cores, 0 * cores))
        return self.workloads[-1]

    def _add_service(self, name: str) -> _Workload:
        replicas = int(self.rng.integers(10, 31))
        load = self._daily_load(0.3) * self._drift(1, 6, 0.1) * self._drift(replicas, 3, 0.06)
        service = self._add(name, self.rng.uniform(0.2, 0.8) * (0.15 + 0.85 * load))
        service.load = load
        return service

    def _choose_victims(self, aggressor: _Workload, count: int) -> list[tuple[_Workload, Floats]]:
        """Return services that share a node with the aggressor, each with its exposure."""
        above_idle = np.where(aggressor.cores > 0.15, aggressor.cores, 0.0)
        activity = self._sum_by_node(aggressor, above_idle / above_idle.max())
        exposed = [service for service in self.services if activity[service.node].any()]
        chosen = self.rng.permutation(len(exposed))[:count]
        return [(exposed[index], activity[exposed[index].node]) for index in chosen]

    def _harm(self, aggressor: _Workload, count: int) -> set[tuple[str, str]]:
        pairs = set()
        for service, exposure in self._choose_victims(aggressor, count):
            self.truth.slowdowns[service.name, aggressor.name] = slowdown = self.rng.uniform(0.25, 0.8)
            service.factor *= 1 + slowdown * exposure
            pairs.add((service.name, aggressor.name))
        return pairs

    def _slow_down_nodes(self, slowness: Floats, cause: str) -> None:
        for service in self.services:
            service.factor *= slowness[service.node] ** self.rng.uniform(0.7, 1.3)
        for node in np.unique(np.concatenate([service.node for service in self.services])):
            if np.sum(slowness[node] >= 1.15) * WINDOW_S >= 1800:
                self.truth.nodes[f"node-{node}"] = cause
            elif slowness[node].max() > 1.05:
                self.truth.borderline_nodes.add(f"node-{node}")

    def _sum_by_node(self, workload: _Workload, values: Floats) -> Floats:
        sums = np.zeros((_NODES, _WINDOWS))
        np.add.at(sums, workload.node, values)
        return sums

    def _daily_load(self, amplitude: float) -> Floats:
        return 1 + amplitude * np.sin(2 * np.pi * (np.arange(_WINDOWS) / _WINDOWS + self.rng.normal(0, 0.05)))

    def _drift(self, count: int, memory: float, sd: float) -> Floats:
        """Return factors around 1 that change smoothly within about `memory` windows."""
        keep = np.exp(-1 / memory)
        shocks = self.rng.normal(0, sd, (count, _WINDOWS))
        shocks[:, 1:] *= np.sqrt(1 - keep**2)
        factors: Floats = np.exp(signal.lfilter([1.0], [1.0, -keep], shocks))
        return factors

    def _episodes(self, count: int, length: int, share: float) -> Floats:
        """Return 1 in episodes of about `length` windows, which cover about `share` of the time, and else 0."""
        busy = np.zeros((count, _WINDOWS))
        for row, start in np.argwhere(self.rng.random(busy.shape) < share / length):
            busy[row, start : start + self.rng.integers(length // 2, 3 * length // 2 + 1)] = 1
        return busy
