"""Simulate what Prometheus records of services and batch jobs on Kubernetes, with known interference.

Jobs serve no requests, so they are only aggressors. A slowdown of 0.25 means that the victim's mean latency is 25 %
higher next to one pod of the aggressor at the 90th percentile of its usage.

Services are also slow without a culprit on their node: from their load, CPU limits, warm-up, new versions, node
types, shared databases and slow periods of a node. A slowed pod uses more CPU and receives fewer requests.
"""

from typing import Final

import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Ints

RESOURCES: Final = np.array(["cpu", "memory_bandwidth", "disk", "network"])
CPU, BANDWIDTH, DISK, NETWORK = range(4)
DAY: Final = 1440
SERVICES: Final = 40
JOBS: Final = 8
NODES: Final = 20
#: The share of the pairs whose slowdown exceeds 5 %.
HARMFUL_SHARE: Final = 0.08


def _draw_drift(rng: np.random.Generator, shape: tuple[int, int], memory: float, deviation: float) -> Floats:
    """Stationary AR(1) noise along the first axis, with a correlation time of `memory` minutes."""
    correlation = np.exp(-1 / memory)
    series = rng.normal(size=shape)
    for minute in range(1, shape[0]):
        series[minute] = correlation * series[minute - 1] + np.sqrt(1 - correlation**2) * series[minute]
    return series * deviation


def _draw_episodes(
    rng: np.random.Generator, shape: tuple[int, int], per_day: float, minutes: float, low: float, high: float
) -> Floats:
    """Zero, except for random episodes of about `minutes` with a height between `low` and `high`."""
    series = np.zeros(shape)
    for start, column in np.argwhere(rng.random(shape) < per_day / DAY):
        height = rng.uniform(low, high)
        length = 1 + int(rng.exponential(minutes))
        series[start : start + length, column] = height
    return series


def _draw_traffic(rng: np.random.Generator, minutes: int, count: int) -> tuple[Floats, Ints]:
    """Relative load per workload: a daily curve, bursts and drift, partly shared within an application."""
    application = rng.integers(0, 5, count)
    phase = np.arange(minutes)[:, None] / DAY + rng.normal(0, 0.05, count)
    daily = 1 + rng.uniform(0.1, 0.6, count) * np.sin(2 * np.pi * phase)
    shared = np.exp(_draw_drift(rng, (minutes, 5), 45, 0.15))
    shared *= 1 + _draw_episodes(rng, (minutes, 5), 3, 15, 0.3, 1.0)
    own = np.exp(_draw_drift(rng, (minutes, count), 20, 0.1))
    own *= 1 + _draw_episodes(rng, (minutes, count), 2, 10, 0.3, 1.2)
    return daily * shared[:, application] * own, application


def _schedule_pods(rng: np.random.Generator, load: Floats) -> pd.DataFrame:
    """One row per pod and minute. A slot is one replica of a workload, filled by one pod after another."""
    minutes = len(load)
    count = SERVICES + JOBS
    clock = np.arange(minutes)
    slots: list[pd.DataFrame] = []
    for workload in range(count):
        releases = rng.random(minutes) < 0.5 / DAY
        if workload < SERVICES:
            replicas = 1 if rng.random() < 0.3 else rng.integers(2, 9)
            wanted = np.full(minutes, replicas)
            if replicas > 2 and rng.random() < 0.3:  # an autoscaler follows the load
                recent = pd.Series(load[:, workload]).rolling(30, min_periods=1).mean().to_numpy()
                wanted = np.clip(np.ceil(replicas * recent[clock // 15 * 15] / 1.5), 2, replicas)
        else:
            replicas = rng.integers(1, 4)
            period = rng.choice([60, 120, 240, 480])
            phase = (clock + rng.integers(period)) % period
            wanted = replicas * (phase < rng.integers(5, 40))
            releases[:] = False
        for replica in range(replicas):
            alive = wanted > replica
            version = np.r_[np.zeros(replica, int), releases.cumsum()][:minutes]  # one replica a minute
            replaced = (np.diff(version, prepend=0) > 0) | (rng.random(minutes) < 0.3 / DAY)
            starts = alive & (replaced | ~np.r_[False, alive[:-1]])
            slot = {"minute": clock, "workload": workload, "slot": len(slots), "version": version, "starts": starts}
            slots.append(pd.DataFrame(slot)[alive])
    rows = pd.concat(slots, ignore_index=True)
    rows["pod"] = rows.starts.cumsum() - 1
    pods = rows.groupby("pod").agg(workload=("workload", "first"), start=("minute", "min"), end=("minute", "max"))
    workloads, start, end = pods.to_numpy().T
    node = np.full(len(pods), -1)
    for pod in np.argsort(start, kind="stable"):  # the scheduler prefers emptier nodes and spreads replicas
        running = (node >= 0) & (end >= start[pod])
        crowding = np.bincount(node[running], 1 + 3.0 * (workloads[running] == workloads[pod]), NODES)
        node[pod] = np.argmin(crowding + rng.gumbel(0, 1.5, NODES))
    rows["node"] = node[rows.pod]
    rows["age"] = rows.minute - start[rows.pod] + DAY * (start[rows.pod] == 0)
    return rows


def _draw_effects(rng: np.random.Generator, usual_demand: Floats) -> tuple[Floats, Ints]:
    """Return each pair's slowdown and contended resource."""
    count = len(usual_demand)
    sensitivity = rng.gamma(0.6, 1, (SERVICES, 4))
    parts = sensitivity[:, None, :] * usual_demand[None, :, :]
    score = parts.max(axis=2) * rng.lognormal(0, 0.4, (SERVICES, count))
    relative = score / np.quantile(score, 1 - HARMFUL_SHARE)
    slowdown = np.where(relative < 1, 0.05 * relative**4, np.minimum(0.05 * relative**2, 0.8))
    return slowdown, parts.argmax(axis=2)


def _apply_effects(
    rng: np.random.Generator, rows: pd.DataFrame, demand: Floats, slowdown: Floats, resource: Ints
) -> tuple[Floats, Ints]:
    """Per row and resource, the slowdown that neighbours cause; and per pair, the minutes spent on one node."""
    minute = rows.minute.to_numpy()
    node = rows.node.to_numpy()
    workload = rows.workload.to_numpy()
    count = SERVICES + JOBS
    busy = pd.DataFrame(demand).groupby(workload).quantile(0.9).reindex(range(count)).to_numpy()
    activity = (demand / busy[workload]) ** rng.uniform(1, 1.5, count)[workload, None]
    total = np.zeros((minute.max() + 1, NODES, count, 4), np.float32)
    present = np.zeros(total.shape[:3], np.int16)
    np.add.at(total, (minute, node, workload), activity)
    np.add.at(present, (minute, node, workload), 1)
    harm = np.zeros(demand.shape)
    shared = np.zeros(slowdown.shape, int)
    for victim in range(SERVICES):
        own = np.flatnonzero(workload == victim)
        others = total[minute[own], node[own]]
        neighbours = present[minute[own], node[own]]
        others[:, victim] -= activity[own]
        neighbours[:, victim] -= 1
        weights = slowdown[victim, :, None] * (resource[victim, :, None] == np.arange(4))
        harm[own] = np.einsum("iar,ar->ir", others, weights).clip(0)
        shared[victim] = (neighbours > 0).sum(axis=0)
    return harm, shared


def simulate(seed: int, days: float = 2.0) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the tables of windows and of true effects."""
    rng = np.random.default_rng(seed)
    minutes = round(days * DAY)
    count = SERVICES + JOBS
    load, application = _draw_traffic(rng, minutes, count)
    rows = _schedule_pods(rng, load)
    minute = rows["minute"].to_numpy()
    workload = rows["workload"].to_numpy()
    node = rows["node"].to_numpy()
    slot = rows["slot"].to_numpy()
    pod = rows["pod"].to_numpy()
    size = len(rows)
    by_slot = (minutes, slot.max() + 1)
    is_job = workload >= SERVICES
    replicas = np.zeros((minutes, count))
    np.add.at(replicas, (minute, workload), 1)

    def draw_trait(low: float, high: float) -> Floats:
        return rng.uniform(low, high, count)[workload]

    # Demand follows the pod's share of the traffic, plus background work such as compaction in some workloads.
    share = load[minute, workload] * replicas.mean(axis=0)[workload] / replicas[minute, workload]
    share *= np.exp(_draw_drift(rng, by_slot, 15, 0.08)[minute, slot])
    share = np.where(is_job, np.exp(_draw_drift(rng, by_slot, 5, 0.25)[minute, slot]), share)
    background = _draw_episodes(rng, by_slot, 4, 8, 0.3, 1.2)[minute, slot] * (draw_trait(0, 1) < 0.4)
    usual_demand = rng.gamma(0.7, 1, (count, 4)) + 0.03
    usual_demand[SERVICES:] *= 2
    usual_demand[:, BANDWIDTH] *= np.sqrt(usual_demand[:, CPU] + 0.3)
    idle = draw_trait(0.05, 0.5)
    mix = rng.random((count, 4)) < [0.8, 0, 0.5, 0.3]  # the resources that the background work uses
    demand = usual_demand[workload] * ((idle + (1 - idle) * share)[:, None] + background[:, None] * mix[workload])
    for column, deviation in ((CPU, 0.08), (DISK, 0.3), (NETWORK, 0.15)):
        demand[:, column] *= np.exp(_draw_drift(rng, by_slot, 10, deviation)[minute, slot])
    demand[:, BANDWIDTH] = demand[:, CPU] * (usual_demand[:, BANDWIDTH] / usual_demand[:, CPU])[workload]
    slowdown, resource = _draw_effects(rng, usual_demand)
    harm, shared = _apply_effects(rng, rows, demand, slowdown, resource)

    # Causes of slowness that are no neighbour's fault.
    node_type = np.arange(NODES) % 2
    hardware = np.where(node_type[node] == 1, draw_trait(1.0, 1.35), 1)
    hardware *= rng.lognormal(0, 0.04, NODES)[node]
    node_slowdown = _draw_episodes(rng, (minutes, NODES), 1.5, 40, 0.15, 0.8)[minute, node] * draw_trait(0.5, 1.5)
    warm_up = np.exp(-rows.age.to_numpy() / 3) * draw_trait(0, 1)
    database = np.where(rng.random(count) < 0.6, application % 3, -1)
    clients = database[:, None] == np.arange(3)
    queries = np.where(np.arange(count) < SERVICES, load, 3.0 * (replicas > 0)) @ clients
    strain = (queries / np.maximum(queries.mean(axis=0), 1e-9)) ** 2 * 0.25
    strain += _draw_episodes(rng, (minutes, 3), 3, 25, 0.2, 1)
    waiting = np.where(database[workload] >= 0, strain[minute, database[workload]], 0) * draw_trait(0.4, 1.2)
    inflation = hardware * (1 + 0.7 * harm[:, BANDWIDTH] + 0.5 * node_slowdown + warm_up)
    cpu = 0.5 * demand[:, CPU] * inflation
    has_limit = rng.random(count) < 0.35
    quota = np.where(has_limit, rng.uniform(0.7, 1.3, count) * usual_demand[:, CPU], np.inf)[workload]
    throttled = np.clip((cpu / quota - 0.6) * rng.lognormal(0, 0.15, size), 0, 0.9)

    # Mean latency, and the noise of a sum over a finite number of skewed requests.
    utilisation = np.minimum(draw_trait(0.1, 0.35) * (share + background), 0.85)
    level = rng.normal(-3, 1, count)[workload]
    level += rng.normal(0, 0.1, (count, rows.version.max() + 1))[workload, rows.version]
    noise = rng.normal(0, 0.04, pod.max() + 1)[pod] + _draw_drift(rng, (minutes, count), 60, 0.06)[minute, workload]
    noise += _draw_drift(rng, by_slot, 90, 0.04)[minute, slot] + 0.04 * rng.standard_t(4, size)
    local = (1 + harm.sum(axis=1)) * (1 + node_slowdown) * (1 + warm_up) * (1 + 1.5 * throttled)
    latency = np.exp(level + noise) * hardware * local * (1 + waiting) / (1 - utilisation)
    weight = pd.Series(local**-0.2)  # a load balancer sends less to slow replicas
    balance = (weight / weight.groupby([minute, workload]).transform("mean")).to_numpy()
    usual_requests = np.exp(draw_trait(np.log(10), np.log(3000)))
    requests = rng.poisson(usual_requests * share * balance * ~is_job)
    skew = draw_trait(0.7, 2.0) ** 2
    latency_sum = latency * rng.gamma(requests / skew, skew)
    # Contention for memory bandwidth causes no CPU pressure.
    stall = 0.01 + 0.5 * harm[:, CPU] + 0.3 * node_slowdown + 0.05 * utilisation
    stalled = np.minimum(cpu, 1) * stall + 0.5 * throttled
    pressure = 1 - np.exp(-stalled * rng.lognormal(0, 0.25, size))

    def add_error(values: Floats) -> Floats:
        return values * rng.lognormal(0, 0.05, size)

    names = np.array([f"service-{i:02}" if i < SERVICES else f"job-{i:02}" for i in range(count)], object)
    windows = pd.DataFrame(
        {
            "time": pd.date_range("2026-01-05", periods=minutes, freq="min").strftime("%Y-%m-%dT%H:%M:%SZ")[minute],
            "workload": names[workload],
            "pod": names[workload] + "-" + pod.astype(str).astype(object),
            "node": np.array([f"node-{i:02}" for i in range(NODES)])[node],
            "node_type": np.array(["fast", "slow"])[node_type[node]],
            "requests": requests,
            "latency_sum_s": latency_sum,
            "cpu_cores": add_error(np.minimum(cpu, quota)),
            "memory_bytes": add_error(draw_trait(1e8, 2e9) * (1 + 0.1 * share)).astype(np.int64),
            "network_bytes_per_s": add_error(2e7 * demand[:, NETWORK]).astype(np.int64),
            "disk_bytes_per_s": add_error(1e7 * demand[:, DISK]).astype(np.int64),
            "throttled_ratio": throttled,
            "cpu_pressure": pressure,
        }
    )
    windows = windows[rng.random(size) > 0.005].sort_values(["time", "pod"], ignore_index=True)  # missed scrapes
    victim, aggressor = np.indices(slowdown.shape).reshape(2, -1)
    truth = pd.DataFrame(
        {
            "victim": names[victim],
            "aggressor": names[aggressor],
            "slowdown": slowdown.ravel().round(4),
            "resource": RESOURCES[resource.ravel()],
            "shared_minutes": shared.ravel(),
            "replicas": np.median(replicas, axis=0).astype(int)[victim],
        }
    )
    return windows, truth
