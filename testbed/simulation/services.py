"""Simulate the windows that Prometheus records of services and their noisy neighbours, with known slowdowns.

Services answer requests. Workers run all the time and are busy in bursts. Jobs exist only while they work. DaemonSets
run on every node, follow its traffic and harm nobody. Services are also slow for reasons that are no neighbour's
fault: their own load and CPU limit, cold starts, a shared backend, the services that they call, and slow nodes.

Arrays have one row per *slot*, which is one replica of a workload, and one column per simulation step.
"""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
from scipy import signal

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import TIME, from_codes

_RESOURCES = {"cpu": ("cpu_cores", 0.6), "network": ("network_bytes_per_s", 1e7), "disk": ("disk_bytes_per_s", 2e7)}
_START_S = 1_767_225_600
_DAY_S = 86_400


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """The simulated cluster. Times are in seconds.

    Attributes:
        seed: Random seed.
        nodes: Number of nodes.
        services: Number of services.
        max_replicas: Each service has between 1 and this many replicas.
        service_size: Typical usage of a service, relative to that of a worker.
        workers: Number of workers.
        jobs: Number of jobs.
        daemon_sets: Number of DaemonSets.
        duration_s: Length of the history.
        window_s: Length of a window, a multiple of `step_s`.
        step_s: Resolution of the simulation.
        burst_s: Mean length of a burst or a job.
        busy_share: Share of the time in which a worker or job is busy.
        moves_per_day: How often a pod is replaced by one on another node.
        requests_per_s: Typical request rate of a pod.
        harmful_share: Share of the pairs of a service and a worker or job that interfere. For two services, the
            share is lower.
        remote_share: Share of the harm through the disk that also reaches other nodes.
        calling_share: Share of the services that call another service and wait for it.
        scale_to_zero_share: Share of the services that have no pods half of the time.
        closed_loop: Whether clients wait for each response, so that a slow pod gets fewer requests.
    """

    seed: int = 1
    nodes: int = 12
    services: int = 24
    max_replicas: int = 5
    service_size: float = 0.5
    workers: int = 4
    jobs: int = 4
    daemon_sets: int = 2
    duration_s: float = 2 * _DAY_S
    window_s: int = 60
    step_s: int = 60
    burst_s: float = 900.0
    busy_share: float = 0.25
    moves_per_day: float = 1.0
    requests_per_s: float = 3.0
    harmful_share: float = 0.2
    remote_share: float = 0.0
    calling_share: float = 0.3
    scale_to_zero_share: float = 0.15
    closed_loop: bool = False


@dataclass(frozen=True, slots=True)
class ServiceHistory:
    """The result of a simulation.

    Attributes:
        windows: Rows of `pipeline.schemas.WINDOWS`.
        truth: One row per service (`victim`) and workload (`aggressor`) that shared a node, with the `slowdown` next
            to one busy pod, the `resource`, the `shared_minutes` and the victim's `replicas`.
        calls: Names of each caller and callee.
    """

    windows: pa.Table
    truth: pd.DataFrame
    calls: list[tuple[str, str]]

    def save(self, directory: Path) -> None:
        """Write ``windows.parquet`` for ``colocate import windows``, and ``truth.csv``."""
        directory.mkdir(parents=True, exist_ok=True)
        pq.write_table(self.windows.drop_columns("seconds"), directory / "windows.parquet")
        self.truth.to_csv(directory / "truth.csv", index=False)


def simulate_services(scenario: Scenario) -> ServiceHistory:
    """Simulate one cluster."""
    return _Simulation(scenario).run()


class _Simulation:
    def __init__(self, scenario: Scenario) -> None:
        self.scenario, self.rng = scenario, np.random.default_rng(scenario.seed)
        self.steps = int(scenario.duration_s // scenario.window_s) * (scenario.window_s // scenario.step_s)
        counts = {"service": scenario.services, "worker": scenario.workers, "job": scenario.jobs}
        counts["daemon"] = scenario.daemon_sets
        self.names = [f"{kind}-{number:02}" for kind, count in counts.items() for number in range(count)]
        self.kind = np.repeat(list(counts), list(counts.values()))
        self.replicas = np.where(self.kind == "daemon", scenario.nodes, 1)
        self.replicas[: scenario.services] = self.rng.integers(1, scenario.max_replicas + 1, scenario.services)
        self.workload = np.repeat(np.arange(len(self.names)), self.replicas)
        self.slot_kind = self.kind[self.workload]
        # A service calls one with a lower number, so there are chains but no cycles.
        callers = np.flatnonzero(self.rng.random(scenario.services) < scenario.calling_share)
        self.calls = [(int(caller), int(self.rng.integers(caller))) for caller in callers if caller]

    def run(self) -> ServiceHistory:
        bursts = self._switch(len(self.workload), self.scenario.burst_s, self.scenario.busy_share)
        alive, node, pod, age_s = self._place_pods(bursts)
        load = self._draw_load(bursts, alive, node)
        size = self.rng.lognormal(-0.3, 0.6, (len(_RESOURCES), len(self.names)))
        size *= np.where(self.kind == "service", self.scenario.service_size, 1.0)
        size *= np.where(self.kind == "daemon", 0.1, 1.0)
        size[1:] *= self.rng.random(size[1:].shape) < 0.6
        demand = [load * self._wobble(len(load), 600, sd) * alive for sd in (0.05, 0.1, 0.2)]
        harm, truth = self._interfere(demand, size, alive, node)

        is_service = (self.slot_kind == "service")[:, None]
        slow_node = 1 + 0.4 * self._switch(self.scenario.nodes, 1_200, 0.02)[node, np.arange(self.steps)]
        has_limit = (self.rng.random(len(self.names)) < 0.25)[self.workload, None] & is_service
        throttled = np.clip(demand[0] - 1.0, 0, 0.8) * has_limit
        stretch = harm * slow_node * (1 + 2 * throttled) * (1 + 0.15 * load**2) * (1 + np.exp(-age_s / 60))
        latency = self._add_waiting(stretch, alive, bursts)

        rate = self.scenario.requests_per_s * self.rng.lognormal(0, 0.5, len(self.names))[self.workload, None] * load
        rate /= stretch if self.scenario.closed_loop else 1.0
        requests = self.rng.poisson(rate * self.scenario.step_s * alive * is_service)
        # A service's usage follows the requests that it actually gets, and it needs more CPU time when it is slowed.
        served = np.where(is_service, requests / np.maximum(rate * self.scenario.step_s, 1e-9), 1.0)
        served /= np.where(is_service, stretch, 1.0) if self.scenario.closed_loop else 1.0
        usage = [part * served * size[index, self.workload, None] for index, part in enumerate(demand)]
        usage[0] *= (harm * slow_node) ** 0.4
        columns = {
            "requests": self._sum_windows(requests),
            "latency_sum_s": self._sum_windows(latency * self.rng.gamma(2.0 * requests, 0.5)),
            **{
                name: unit * self._average_windows(part)
                for (name, unit), part in zip(_RESOURCES.values(), usage, strict=True)
            },
            "throttled_ratio": self._average_windows(throttled),
        }
        calls = [(self.names[caller], self.names[callee]) for caller, callee in self.calls]
        return ServiceHistory(self._to_table(columns, alive, node, pod), truth, calls)

    def _wobble(self, count: int, memory_s: float, sd: float) -> Floats:
        """Return factors around 1 that change smoothly, shape (count, steps)."""
        keep = np.exp(-self.scenario.step_s / memory_s)
        shocks = self.rng.normal(0, sd, (count, self.steps))
        shocks[:, 1:] *= np.sqrt(1 - keep**2)
        factors: Floats = np.exp(signal.lfilter([1.0], [1.0, -keep], shocks))
        return factors

    def _switch(self, count: int, on_s: float, on_share: float) -> Mask:
        """Return on/off series that are on for about `on_s` at a time, shape (count, steps)."""
        period_s = on_s / on_share
        cycles = int(3 * self.scenario.duration_s / period_s) + 8
        lengths = np.empty((count, 2 * cycles))
        lengths[:, 0::2] = self.rng.gamma(2.0, (period_s - on_s) / 2, (count, cycles))
        lengths[:, 1::2] = self.rng.uniform(0.4 * on_s, 1.6 * on_s, (count, cycles))
        time = np.arange(self.steps) * self.scenario.step_s + 2 * period_s
        return np.array([np.searchsorted(ends, time) % 2 == 1 for ends in lengths.cumsum(axis=1)])

    def _place_pods(self, bursts: Mask) -> tuple[Mask, Ints, Ints, Floats]:
        """Return whether each slot has a pod, and that pod's node, number and age in seconds."""
        scenario, step = self.scenario, np.arange(self.steps)
        scales_to_zero = (self.rng.random(len(self.names)) < scenario.scale_to_zero_share) & (self.kind == "service")
        alive = (self._switch(len(self.names), 1_800, 0.5) | ~scales_to_zero[:, None])[self.workload]
        alive = np.where((self.slot_kind == "job")[:, None], bursts, alive)
        moves = self.rng.random(alive.shape) < scenario.moves_per_day * scenario.step_s / _DAY_S
        starts = (moves & (self.slot_kind != "daemon")[:, None]) | (alive & ~np.roll(alive, 1, axis=1))
        starts[:, 0] = True
        pod = starts.cumsum().reshape(starts.shape) - 1
        node = self.rng.integers(scenario.nodes, size=pod.max() + 1)
        node[pod[:, 0]] = np.arange(len(pod)) % scenario.nodes
        started = np.maximum.accumulate(starts * step, axis=1)
        return alive, node[pod], pod, np.where(started > 0, (step - started) * scenario.step_s, np.inf)

    def _draw_load(self, bursts: Mask, alive: Mask, node: Ints) -> Floats:
        """Return the work that each slot has to do, around 1."""
        day = np.arange(self.steps) * self.scenario.step_s / _DAY_S + self.rng.normal(0, 0.05, (len(self.names), 1))
        traffic = (1 + 0.3 * np.sin(2 * np.pi * day)) * self._wobble(len(self.names), 1_800, 0.2)
        for caller, callee in reversed(self.calls):
            traffic[callee] = (traffic[callee] + traffic[caller]) / 2
        load = traffic[self.workload] * self._wobble(len(self.workload), 900, 0.08)
        is_service = (self.slot_kind == "service")[:, None]
        node_traffic = self._sum_by_node(load * alive * is_service, node)
        shipped = 0.2 + node_traffic[node, np.arange(self.steps)] / node_traffic.mean()
        return np.where(is_service, load, np.where((self.slot_kind == "daemon")[:, None], shipped, 0.01 + bursts))

    def _sum_by_node(self, values: Floats, node: Ints) -> Floats:
        cells = (node * self.steps + np.arange(self.steps)).ravel()
        sums = np.bincount(cells, values.ravel(), self.scenario.nodes * self.steps)
        return np.asarray(sums, np.float64).reshape(-1, self.steps)

    def _interfere(self, demand: list[Floats], size: Floats, alive: Mask, node: Ints) -> tuple[Floats, pd.DataFrame]:
        """Return the factor by which neighbours slow each slot down, and the true slowdown of each pair."""
        scenario, step = self.scenario, np.arange(self.steps)
        resource = self.rng.choice(len(_RESOURCES), scenario.services, p=[0.6, 0.15, 0.25])
        served = slice(0, int(self.replicas[: scenario.services].sum()))
        victim = self.workload[served]
        harm, pairs = np.ones(alive.shape), []
        for aggressor, name in enumerate(self.names):
            slots = self.workload == aggressor
            is_harmful = self.rng.random(scenario.services) < scenario.harmful_share * size[resource, aggressor] * 1.2
            is_harmful &= (self.kind[aggressor] != "daemon") & (np.arange(scenario.services) != aggressor)
            slowdown = is_harmful * np.minimum(self.rng.lognormal(np.log(0.3), 0.7, scenario.services), 1.5)
            is_present = self._sum_by_node(1.0 * alive[slots], node[slots]) > 0
            together = (is_present[node[served], step] & alive[served]).sum(axis=1)
            for index in np.unique(resource[is_harmful]):
                used = demand[index][slots]
                activity = self._sum_by_node(used / np.quantile(used[alive[slots]], 0.9), node[slots])
                hit = np.flatnonzero((is_harmful & (resource == index))[victim])
                remote = scenario.remote_share * (index == 2) * activity.sum(axis=0)
                harm[hit] *= 1 + slowdown[victim[hit], None] * np.maximum(activity[node[hit], step], remote)
            columns = {"victim": self.names[: scenario.services], "aggressor": name, "slowdown": slowdown}
            columns["resource"] = np.array(list(_RESOURCES))[resource]
            columns["shared_minutes"] = np.bincount(victim, together) * scenario.step_s / 60
            columns["replicas"] = self.replicas[: scenario.services]
            pairs.append(pd.DataFrame(columns).query("shared_minutes > 0 and victim != aggressor"))
        return harm, pd.concat(pairs, ignore_index=True)

    def _add_waiting(self, stretch: Floats, alive: Mask, bursts: Mask) -> Floats:
        """Return the mean latency in seconds, including noise and the waits for the backend and for callees."""
        count = len(self.names)
        latency = (
            stretch * (self.rng.lognormal(-3.5, 0.5, (count, 1)) * self._wobble(count, 3_600, 0.05))[self.workload]
        )
        latency *= self._wobble(len(latency), 3_600, 0.04) * self._wobble(len(latency), 1, 0.04)
        # The first job loads the backend, wherever it runs.
        backend = 0.5 * self._switch(1, 1_500, 0.1)[0] + 0.3 * bursts[self.slot_kind == "job"][:1].sum(axis=0)
        latency *= 1 + backend * (self.workload % 3 == 0)[:, None]
        for caller, callee in self.calls:
            slots = self.workload == callee
            waiting = np.average(latency[slots], axis=0, weights=alive[slots] + 1e-9)
            latency[self.workload == caller] += 0.3 * waiting
        return latency

    def _sum_windows(self, values: Floats | Ints | Mask) -> Floats:
        sums: Floats = values.reshape(len(values), -1, self.scenario.window_s // self.scenario.step_s).sum(2, float)
        return sums

    def _average_windows(self, usage: Floats) -> Floats:
        return self._sum_windows(usage) * self.scenario.step_s / self.scenario.window_s

    def _to_table(self, columns: dict[str, Floats], alive: Mask, node: Ints, pod: Ints) -> pa.Table:
        stride = self.scenario.window_s // self.scenario.step_s
        slot, window = np.nonzero(alive[:, ::stride])
        pod_workload = self.workload[np.searchsorted(pod[:, 0], np.arange(pod.max() + 1), side="right") - 1]
        pod_names = [f"{self.names[workload]}-{number}" for number, workload in enumerate(pod_workload)]
        return pa.table(
            {
                "time": pa.array((_START_S + window * self.scenario.window_s) * 1_000_000, TIME),
                "seconds": np.full(len(slot), float(self.scenario.window_s)),
                "workload": from_codes(self.workload[slot], self.names),
                "pod": from_codes(pod[slot, window * stride], pod_names),
                "node": from_codes(node[slot, window * stride], [f"node-{n}" for n in range(self.scenario.nodes)]),
                **{name: values[slot, window] for name, values in columns.items()},
            }
        )
