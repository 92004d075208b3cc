"""A cluster of services, queue workers and batch jobs, in which latency follows from a model of the hardware.

No effect is planted. The truth is counterfactual: the model runs again with one workload idle. A pair's slowdown is
that next to a pod of the aggressor near the 90th percentile of its usage, on the victim's own node.

These constants follow public figures, and all others are assumptions:

- A core's second thread adds 10 to 30 % of throughput.
- Intel's latency checker on two Xeon 4110 shows 82 ns when idle, and 130 ns at 4.2 GB/s for each vCPU.
- Queues follow Sakasegawa's approximation of M/M/c, and the CFS period is 100 ms.
"""

from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike, NDArray
from scipy.signal import lfilter
from scipy.special import ndtr

from featurestore.array_types import Floats, Mask

#: The values for each pod and minute. Most have single precision.
Column = NDArray[Any]
Rows = dict[str, Column]

START_MS: Final = 1_767_571_200_000
DAY: Final = 1440  # The physics runs in steps of one minute.
TRUTH_STRIDE: Final = 3  # Counterfactuals use one random minute in this many.
MAX_PODS: Final = 50
MEMORY_GB_PER_VCPU: Final = 4.2
MEMORY_LOAD: Final = (0, 0.1, 0.5, 0.97, 1, 2)
MEMORY_LATENCY: Final = np.array((82, 89, 99, 124, 130, 260)) / 82
DISK_MB: Final = 250
DISK_S: Final = 0.001
CFS_S: Final = 0.1

#: Name, pods in 20 nodes, threads, CPU request, memory GB/s and disk MB/s of a core, minutes busy and idle.
BATCH: Final = (
    ("ci/job/build", 5, 7, 2, 1.2, 6, 9, 25),
    ("ci/job/lint", 4, 1, 1, 0.5, 1, 4, 15),
    ("data/job/etl", 4, 6, 4, 5.0, 8, 45, 150),
    ("data/cronjob/report", 2, 4, 1, 3.0, 2, 12, 48),
    ("data/cronjob/backup", 3, 1.2, 0.5, 1.0, 150, 25, 335),
    ("media/deployment/transcode", 4, 8, 2, 1.5, 1, 15, 45),
    ("ml/deployment/embed", 3, 4, 4, 7.0, 0, 120, 60),
    ("ml/statefulset/train", 2, 6, 6, 4.0, 0, 10_000, 0),
    ("search/statefulset/compact", 4, 2, 1, 2.5, 45, 8, 70),
)
#: Name, cores when idle, cores for 1,000 requests a second on the node.
AGENTS: Final = (
    ("node-exporter", 0.02, 0),
    ("kube-proxy", 0.015, 0.005),
    ("cni", 0.05, 0.06),
    ("logs", 0.04, 0.12),
    ("csi", 0.005, 0),
)


class Simulation(NamedTuple):
    """The windows, and the truth on each pair and each service. ``lost_s`` and ``total_s`` are request time a day."""

    windows: pd.DataFrame
    pairs: pd.DataFrame
    services: pd.DataFrame


class _State(NamedTuple):
    cpu: Column
    latency: Column
    throttled: Column
    disk: Column
    pressure: Column


@dataclass
class _Pod:
    replica: int
    node: int
    begin: int
    end: int


@dataclass
class _Workload:
    name: str
    role: str  # service, worker, batch or agent
    wanted: Mask  # by replica and minute: whether a pod should run
    cores: float  # typical work of a pod
    request: float
    limit: float = np.inf
    memory_gb: float = 0.5  # memory traffic for each busy core
    disk_mb: float = 0.0
    load: Floats = field(default_factory=lambda: np.empty(0))  # by minute, and by replica except for services
    rollouts: tuple[int, ...] = ()
    cpu_s: float = 0.0  # CPU time of a request
    idle_s: float = 0.0  # time of a request outside the cluster
    disk_ops: float = 0.0
    threads: int = 4
    sibling: float = 0.65  # extra CPU time while the other thread of the core is busy
    stalls: float = 0.3  # share of the CPU time spent waiting for memory
    cache: float = 0.3  # extra cache misses when others have taken the cache
    measured: bool = False
    callees: list[tuple[int, float]] = field(default_factory=list)
    pods: list[_Pod] = field(default_factory=list)


def _draw_drift(rng: np.random.Generator, length: int, sigma: float, minutes: float) -> Floats:
    """A positive factor near 1 that wanders with the given time constant."""
    correlation = np.exp(-1 / minutes)
    noise = rng.normal(0, sigma * np.sqrt(1 - correlation**2), length)
    noise[0] = rng.normal(0, sigma)
    log_factor: Floats = lfilter([1], [1, -correlation], noise)
    return np.exp(log_factor)


def _draw_episodes(rng: np.random.Generator, length: int, busy: float, gap: float, regular: bool = False) -> Mask:
    is_busy = np.zeros(length, bool)
    start = -rng.uniform(0, busy + gap)
    while start < length:
        minutes = busy * rng.uniform(0.6, 1.4)
        is_busy[max(int(start), 0) : max(int(start + minutes), 0)] = True
        start += busy + gap if regular else minutes + rng.exponential(gap)
    return is_busy


def _draw_nodes(rng: np.random.Generator, count: int, length: int) -> pd.DataFrame:
    """Three in five are spot nodes, which are replaced after eight hours on average."""
    nodes = []
    for slot in range(count):
        vcpus = (16, 32, 32, 32, 64, 32, 16)[slot % 7]
        begin = 0
        while begin < length:
            end = length if slot % 5 < 2 else min(length, begin + 60 + int(rng.exponential(420)))
            generation = rng.integers(3)
            pace = (1.15, 1, 0.88)[generation]
            nodes.append((vcpus, begin, end, f"gen{generation}-{vcpus}", f"zone-{slot % 3}", pace))
            begin = end
    return pd.DataFrame(nodes, columns=["vcpus", "begin", "end", "type", "zone", "pace"])


def _draw_demand(rng: np.random.Generator, length: int) -> Floats:
    amplitude = rng.uniform(0.2, 0.5)
    phase = 2 * np.pi * np.arange(length) / DAY + rng.normal(0, 0.4)
    wave = 1 + amplitude * np.sin(phase)
    return wave * _draw_drift(rng, length, 0.1, 60) * _draw_drift(rng, length, 0.04, 3)


def _draw_services(rng: np.random.Generator, scale: float, heat: float, length: int) -> list[_Workload]:
    count = round(70 * scale)
    weights = rng.lognormal(np.log(5), 0.9, count).round().clip(1, 40)
    replicas = np.round(weights * 500 * scale / weights.sum()).clip(min=1).astype(int)
    cores = np.minimum(rng.lognormal(0, 0.9, count), 8)
    cores *= np.where(rng.random(count) < 0.2, 0.01, 1)  # A fifth has little traffic.
    cores *= 118 * scale * heat / (cores * replicas).sum()
    return [_draw_service(rng, number, replicas[number], cores[number], heat, length) for number in range(count)]


def _draw_service(
    rng: np.random.Generator, number: int, replicas: int, cores: float, heat: float, length: int
) -> _Workload:
    load = _draw_demand(rng, length)
    running = np.full(length, replicas)
    if replicas >= 4 and rng.random() < 0.6:  # It scales up after two minutes, and down after half an hour.
        smoothed = pd.Series(load).rolling(5, min_periods=1).mean()
        recent = smoothed.rolling(30, min_periods=1).max().shift(2).bfill()
        running = np.round(0.92 * replicas * recent.to_numpy()).clip(2, 2 * replicas).astype(int)
    cpu_s = rng.lognormal(np.log(0.006), 0.8)
    uses_disk = rng.random() < 0.15
    service = _Workload(
        f"team{number % 9}/deployment/svc{number:02}",
        "service",
        wanted=np.arange(running.max())[:, None] < running,
        cores=cores,
        request=round(max(0.05, cores * rng.uniform(2, 4.5) / heat), 2),
        limit=round(max(0.5, cores * rng.uniform(4.5, 9)), 1) if rng.random() < 0.4 else np.inf,
        memory_gb=rng.lognormal(np.log(0.7), 0.5),
        disk_mb=10 if uses_disk else 0.3,
        load=replicas * load / running,
        rollouts=tuple(day + int(rng.integers(60, 660)) for day in range(0, length, DAY) if rng.random() < 0.7),
        cpu_s=cpu_s,
        idle_s=cpu_s * rng.lognormal(-0.3, 1),
        disk_ops=uses_disk * rng.uniform(0.5, 3),
        threads=max(int(rng.choice((1, 4, 8))), int(np.ceil(5 * cores))),
        sibling=2 / rng.uniform(1.1, 1.3) - 1,
        stalls=rng.uniform(0.1, 0.5),
        cache=rng.uniform(0, 0.8),
        measured=number % 7 < 3,
    )
    count = min(number, int(rng.choice((0, 0, 1, 2))))
    service.callees = [(callee, rng.uniform(0.2, 1)) for callee in rng.choice(number, count, replace=False)]
    return service


def _draw_background_work(rng: np.random.Generator, scale: float, heat: float, length: int) -> list[_Workload]:
    workloads = []
    for number in range(round(6 * scale)):
        replicas = int(rng.integers(2, 8))
        cores = heat * rng.uniform(0.4, 1.4)
        load = _draw_demand(rng, length) * np.array([_draw_drift(rng, length, 0.35, 20) for _ in range(replicas)])
        worker = _Workload(
            f"queue/deployment/worker{number}",
            "worker",
            wanted=np.ones((replicas, length), bool),
            cores=cores,
            request=round(2 * cores / heat, 1),
            memory_gb=rng.lognormal(np.log(1.2), 0.7),
            disk_mb=2,
            load=load,
        )
        workloads.append(worker)
    for name, pods, threads, request, memory_gb, disk_mb, busy, gap in BATCH:
        replicas = max(1, round(pods * scale * rng.uniform(0.6, 1.4)))
        regular = "cronjob" in name
        is_busy = np.array([_draw_episodes(rng, length, busy, gap, regular) for _ in range(replicas)])
        if regular or name.endswith("etl"):  # All pods start together.
            is_busy[:] = is_busy[0]
        batch = _Workload(
            name,
            "batch",
            wanted=is_busy | ("job/" not in name),
            cores=heat * threads * rng.uniform(0.7, 1.3),
            request=request,
            memory_gb=memory_gb * rng.uniform(0.7, 1.3),
            disk_mb=disk_mb,
            load=is_busy + 0.005,
        )
        workloads.append(batch)
    return workloads


def _schedule_pods(rng: np.random.Generator, workloads: list[_Workload], nodes: pd.DataFrame, length: int) -> None:
    """Place each new pod on a node with few requests and few of its own replicas."""
    events: list[set[tuple[int, int]]] = [set() for _ in range(length + 1)]
    for number, workload in enumerate(workloads):
        for replica, minute in np.argwhere(np.diff(workload.wanted, prepend=False)):
            events[minute].add((number, replica))
        for start in workload.rollouts:
            for replica in range(len(workload.wanted)):
                events[min(length, start + 8 * replica // len(workload.wanted))].add((number, replica))
    vcpus, begin, end = (nodes[column].to_numpy() for column in ("vcpus", "begin", "end"))
    requests = np.array([workload.request for workload in workloads])
    counts = np.zeros((len(workloads), len(nodes)))
    running: dict[tuple[int, int], _Pod] = {}
    for minute in range(length):
        due = events[minute]
        if minute in end:
            due |= {key for key, pod in running.items() if end[pod.node] == minute}
        for number, replica in rng.permutation(sorted(due)):
            workload = workloads[number]
            if pod := running.pop((number, replica), None):
                pod.end = minute
                counts[number, pod.node] -= 1
            if workload.wanted[replica, minute]:
                cpu = (requests @ counts + workload.request) / vcpus
                pods = counts.sum(axis=0) + len(AGENTS)
                cost = 2 * cpu + 0.6 * pods / MAX_PODS + 0.2 * counts[number]
                cost += 5 * (cpu > 1)
                cost += 9 * (pods >= MAX_PODS)
                cost += rng.normal(0, 0.1, len(nodes))
                node = np.where((begin <= minute) & (minute < end), cost, np.inf).argmin()
                counts[number, node] += 1
                running[number, replica] = _Pod(replica, int(node), minute, length)
                workload.pods.append(running[number, replica])


def _draw_rows(rng: np.random.Generator, workloads: list[_Workload], nodes: pd.DataFrame, length: int) -> Rows:
    """The demand of every pod in every minute. Appends the DaemonSets to `workloads`."""
    # Other customers of the cloud host change a node's pace a little. No pod causes this.
    pace = np.array([usual * rng.lognormal(0, 0.03) * _draw_drift(rng, length, 0.025, 90) for usual in nodes.pace])
    traffic = np.zeros(pace.shape)
    parts: list[Column] = []

    def add_pod(
        number: int,
        node: int,
        minute: Column,
        work: Column,
        rate: ArrayLike = 0.0,
        cpu_s: ArrayLike = 0.0,
        idle_s: ArrayLike = 0.0,
    ) -> None:
        parts.append(
            np.array(np.broadcast_arrays(number, len(parts), node, minute, work, rate, cpu_s, idle_s), np.float32)
        )

    for number, workload in enumerate(workloads):
        release = rng.lognormal(0, 0.1, len(workload.rollouts) + 1)
        backend = _draw_drift(rng, length, 0.15, 45)
        backend *= 1 + 2 * _draw_episodes(rng, length, 15, 2000)
        # Share of the requests that cost eight times as much.
        costly_share = 0.08 * _draw_drift(rng, length, 0.35, 120)
        for pod in workload.pods:
            node = pod.node
            minute = np.arange(pod.begin, pod.end)
            size = len(minute)
            if workload.role != "service":
                time_factor = pace[node, minute] if workload.role == "worker" else 1
                add_pod(
                    number,
                    node,
                    minute,
                    workload.cores
                    * workload.load[pod.replica, minute]
                    * _draw_drift(rng, size, 0.06, 4)
                    * time_factor,
                )
                continue
            mix = (1 + 7 * costly_share[minute] * _draw_drift(rng, size, 0.12, 20)) / 1.56
            cold = np.exp(-np.arange(size) / 3) * (pod.begin > 0)
            version = np.searchsorted(workload.rollouts, pod.begin, "right")
            cost = mix * release[version] * rng.lognormal(0, 0.03) * (1 + 0.6 * cold)
            rate = workload.cores / workload.cpu_s * workload.load[minute] * _draw_drift(rng, size, 0.1, 30)
            cpu_s = workload.cpu_s * cost * pace[node, minute]
            traffic[node, minute] += rate
            background = (0.005 + 0.05 * workload.cores) * _draw_drift(rng, size, 0.4, 3) + 0.15 * cold
            idle_s = workload.idle_s * mix * backend[minute] * rng.lognormal(0, 0.05)
            add_pod(number, node, minute, rate * cpu_s + background, rate, cpu_s, idle_s)
    for name, idle, per_request in AGENTS:
        workloads.append(_Workload(f"kube-system/daemonset/{name}", "agent", np.empty(0, bool), idle, 0.1))
        for node in range(len(nodes)):
            minute = np.arange(nodes.begin[node], nodes.end[node])
            work = (
                (idle + per_request * traffic[node, minute] / 1000)
                * pace[node, minute]
                * _draw_drift(rng, len(minute), 0.1, 3)
            )
            add_pod(len(workloads) - 1, node, minute, work)
    columns = np.concatenate(parts, axis=1)
    rows = dict(zip(("workload", "pod", "node", "minute"), columns[:4].astype(int), strict=True))
    rows.update(zip(("work", "rate", "cpu_s", "idle_s"), columns[4:], strict=True))
    for name in ("request", "limit", "memory_gb", "disk_mb", "disk_ops", "threads", "sibling", "stalls", "cache"):
        rows[name] = np.array([getattr(workload, name) for workload in workloads], np.float32)[rows["workload"]]
    rows["cell"] = rows["node"] * length + rows["minute"]
    rows["vcpus"] = nodes.vcpus.to_numpy(np.float32)[rows["node"]]
    rows["batch"] = np.array([workload.role == "batch" for workload in workloads])[rows["workload"]]
    return rows


def _select_rows(rows: Rows, mask: Mask) -> Rows:
    index = np.flatnonzero(mask)
    return {name: values[index] for name, values in rows.items()}


def _estimate_wait(busy: Column, servers: Column | np.float32) -> Column:
    """Mean waiting time over service time."""
    wait: Column = busy ** (np.sqrt(2 * (servers + 1)) - 1) / (servers * (1 - busy))
    return wait


def _model_hardware(rows: Rows, isolated: bool = False) -> _State:
    """Compute usage and latency. Pods affect each other only through sums over a node in a minute."""

    def sum_on_node(values: Column) -> Column:
        return values if isolated else np.bincount(rows["cell"], values).astype(np.float32)[rows["cell"]]

    inflation = np.ones_like(rows["work"])
    for _ in range(5):
        # A service needs more CPU time for the same work. A batch job keeps its threads busy and gets less done.
        wanted = np.minimum(np.where(rows["batch"], rows["work"], rows["work"] * inflation), rows["limit"])
        demand = sum_on_node(wanted) / rows["vcpus"] + 1e-6
        excess = np.maximum(demand - 0.99, 0) * rows["vcpus"]
        # On a full node, those that exceed their request give way.
        beyond = np.maximum(wanted - 0.95 * rows["request"], 0)
        cpu = wanted - beyond * np.minimum(excess / (sum_on_node(beyond) + 1e-6), 1)
        busy = np.minimum(demand, 1)
        # Halfway between random and perfect placement of threads.
        shared_core = 0.5 * busy + 0.5 * np.maximum(2 - 1 / busy, 0)
        traffic = cpu / inflation * rows["memory_gb"] / (MEMORY_GB_PER_VCPU * rows["vcpus"])
        memory = sum_on_node(traffic)
        misses = 1 + rows["cache"] * (memory - traffic) / (memory - traffic + 0.25)
        delay = np.interp(memory, MEMORY_LOAD, MEMORY_LATENCY).astype(np.float32)
        inflation = (1 + rows["sibling"] * shared_core) * (1 + rows["stalls"] * (misses * delay - 1))
    # Demand varies within a minute, and a waking thread looks for an idle CPU among about 16.
    mean_wait = sum(_estimate_wait(np.minimum(demand * swing, 0.95), np.float32(16)) for swing in (0.85, 1, 1.15)) / 3
    wait = mean_wait * np.maximum(demand, 1)
    weight = rows["request"] / np.maximum(wanted, 1)  # of one running thread
    mean_weight = sum_on_node(weight * cpu) / (sum_on_node(cpu) + 1e-6)
    wait *= np.clip(np.sqrt(mean_weight / weight), 0.3, 3)
    # The demand in one CFS period is log-normal. Work beyond the quota waits for the next period.
    spread = np.sqrt(np.log1p(0.1 + 2 / np.maximum(rows["rate"] * CFS_S, 0.5)))
    room = np.minimum(rows["limit"] / (wanted + 1e-6), 1e4)
    score = spread / 2 - np.log(room) / spread
    throttled = ndtr(score - spread)
    held_s = 0.5 * CFS_S * np.maximum(ndtr(score) - room * throttled, 0) / (1 - throttled)
    disk = cpu / inflation * rows["disk_mb"]
    disk_busy = sum_on_node(disk) / DISK_MB
    running_s = rows["cpu_s"] * inflation * (1 + wait)
    threads_busy = np.minimum(rows["rate"] * running_s / rows["threads"], 0.9)
    disk_s = rows["disk_ops"] * DISK_S / (1 - np.minimum(disk_busy, 0.92))
    latency = running_s * (1 + _estimate_wait(threads_busy, rows["threads"])) + held_s + rows["idle_s"] + disk_s
    pressure = -np.expm1(-cpu * (wait + 0.005) - 0.3 * throttled)
    return _State(cpu, latency, throttled, disk / np.maximum(disk_busy, 1), pressure)


def _sum_time_in_callees(workloads: list[_Workload], rows: Rows, latency: Column, length: int) -> Column:
    """Calls are balanced over all replicas of the callee."""
    key = rows["workload"] * length + rows["minute"]
    shape = (len(workloads), length)
    spent_s = np.bincount(key, rows["rate"] * latency, len(workloads) * length)
    requests = np.bincount(key, rows["rate"], len(spent_s))
    own = (spent_s / (requests + 1e-12)).reshape(shape)
    inherited = np.zeros(shape)
    for number, workload in enumerate(workloads):
        inherited[number] = sum(calls * (own[callee] + inherited[callee]) for callee, calls in workload.callees)
    return inherited[rows["workload"], rows["minute"]]


def _record_windows(
    rng: np.random.Generator, workloads: list[_Workload], nodes: pd.DataFrame, rows: Rows, state: _State, step: int
) -> pd.DataFrame:
    """What monitoring records: counts with sampling error, rare stalls, and usage with a small measurement error."""
    size = len(rows["minute"])
    latency = state.latency + rows["inherited_s"]
    requests = rng.poisson(60 * rows["rate"])
    sampling_error = rng.gamma(np.maximum(requests, 1) / 2) * 2 / np.maximum(requests, 1)
    latency = latency * np.exp(0.025 * np.clip(rng.standard_t(3, size), -6, 60)) + 1e-9
    threshold = 3.5 * pd.Series(latency).groupby(rows["workload"]).transform("median").to_numpy()
    served = np.where(
        rows["rate"] > 0, (requests * sampling_error / 60 - rows["rate"]) * rows["cpu_s"] / rows["work"], 0
    )
    measured = np.where([workload.measured for workload in workloads], 1, np.nan)[rows["workload"]]
    sums = {
        "requests": measured * requests,
        "latency_sum_s": measured * requests * latency * sampling_error,
        "slow_requests": measured * rng.binomial(requests, ndtr(np.log(latency / threshold) / 0.8 - 0.4)),
    }
    limited = np.where(np.isfinite(rows["limit"]), 1, np.nan)
    means = {
        "cpu_cores": state.cpu * (1 + served) * rng.lognormal(0, 0.04, size),
        "throttled_ratio": limited * state.throttled,
        "cpu_pressure": np.minimum(state.pressure * rng.lognormal(0, 0.2, size), 1),
        "disk_bytes_per_s": 1e6 * state.disk * rng.lognormal(0, 0.1, size),
        "network_bytes_per_s": (70 * requests + 2e4 * state.cpu) * rng.lognormal(0, 0.1, size),
    }
    window = rows["minute"] * 60 // step
    starts_window = (np.diff(rows["pod"], prepend=-1) != 0) | (np.diff(window, prepend=-1) != 0)
    first = np.flatnonzero(starts_window)
    node = rows["node"][first]
    pod = rows["pod"][first]

    return pd.DataFrame(
        {
            "time": START_MS + window[first] * step * 1000,
            "seconds": step,
            "workload": pd.Categorical([workload.name for workload in workloads])[rows["workload"][first]],
            "pod": pd.Categorical([f"pod-{number}" for number in range(pod.max() + 1)])[pod],
            "node": pd.Categorical([f"node-{number}" for number in nodes.index])[node],
            "node_type": pd.Categorical(nodes.type)[node],
            "zone": pd.Categorical(nodes.zone)[node],
            "node_cpu_cores": rows["vcpus"][first],
            "cpu_request_cores": rows["request"][first],
            "cpu_limit_cores": (limited * rows["limit"])[first],
            **{name: np.add.reduceat(values, first) for name, values in sums.items()},
            **{name: np.add.reduceat(values, first) * 60 / step for name, values in means.items()},
        }
    )


def _measure_truth(
    rng: np.random.Generator, workloads: list[_Workload], rows: Rows, length: int, isolated: bool
) -> tuple[pd.DataFrame, pd.DataFrame]:
    minutes = np.arange(0, length, TRUTH_STRIDE)
    rows = _select_rows(rows, np.isin(rows["minute"], minutes + rng.integers(TRUTH_STRIDE, size=len(minutes))))
    state = _model_hardware(rows, isolated)
    per_day = 60 * TRUTH_STRIDE * DAY / length

    def sum_by_workload(neighbours: Rows, seconds: Column) -> Column:
        return per_day * np.bincount(neighbours["workload"], neighbours["rate"] * seconds, len(workloads))

    pairs = []
    for number, aggressor in enumerate(workloads):
        own = rows["workload"] == number
        if isolated or not own.any():
            continue
        busy_cores = np.quantile(state.cpu[own], 0.9)
        activity = np.bincount(rows["cell"][own], state.cpu[own], rows["cell"].max() + 1)[rows["cell"]] / busy_cores
        near = (activity > 0) & ~own
        neighbours = _select_rows(rows, near)
        activity = activity[near]
        without = _model_hardware(neighbours).latency
        extra = state.latency[near] - without
        base = without + neighbours["inherited_s"]
        busy = abs(activity - 1) < 0.25
        # Never seen at that usage: extrapolate in proportion.
        busy |= (np.bincount(neighbours["workload"], busy) < 3)[neighbours["workload"]]
        shared_minutes = np.bincount(neighbours["workload"]) * TRUTH_STRIDE
        slowdown = sum_by_workload(neighbours, extra * busy) / (
            sum_by_workload(neighbours, base * busy * activity) + 1e-12
        )
        victims = np.flatnonzero(sum_by_workload(neighbours, base))
        lost_s = sum_by_workload(neighbours, extra)
        pairs += [
            (workloads[victim].name, aggressor.name, slowdown[victim], shared_minutes[victim], lost_s[victim])
            for victim in victims
        ]
    totals = pd.DataFrame(index=[workload.name for workload in workloads])
    totals["measured"] = [workload.measured for workload in workloads]
    totals["total_s"] = sum_by_workload(rows, state.latency + rows["inherited_s"])
    totals["lost_s"] = sum_by_workload(rows, state.latency - _model_hardware(rows, isolated=True).latency)
    return pd.DataFrame(pairs, columns=["victim", "aggressor", "slowdown", "shared_minutes", "lost_s"]), totals


def simulate(seed: int, *, isolated: bool, nodes: int, days: float, step: int, heat: float = 1.0) -> Simulation:
    """Simulate windows of `step` seconds. If pods are `isolated`, each runs as if it were alone on its node.

    `heat` multiplies the work, but not the CPU requests.
    """
    rng = np.random.default_rng(seed)
    length = int(days * DAY)
    machines = _draw_nodes(rng, nodes, length)
    services = _draw_services(rng, nodes / 20, heat, length)
    workloads = services + _draw_background_work(rng, nodes / 20, heat, length)
    _schedule_pods(rng, workloads, machines, length)
    rows = _draw_rows(rng, workloads, machines, length)
    state = _model_hardware(rows, isolated)
    rows["inherited_s"] = _sum_time_in_callees(workloads, rows, state.latency, length)
    pairs, totals = _measure_truth(rng, workloads, rows, length, isolated)
    windows = _record_windows(rng, workloads, machines, rows, state, step)
    return Simulation(windows, pairs, totals.loc[[service.name for service in services]])
