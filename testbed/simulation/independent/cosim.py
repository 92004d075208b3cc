"""An event-driven simulation of functions with known pairwise interference.

Slowdowns add up, whereas the estimator multiplies them. A daily load drives co-location, overload and the unobserved
size of inputs together. There are also cold starts, two node types and skewed popularity.
"""

import heapq
from dataclasses import dataclass, field
from typing import Final

import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Ints, Mask

FUNCTIONS: Final = 40
NODE_TYPES: Final = np.array([0] * 5 + [1] * 3)
_NODES: Final = len(NODE_TYPES)
_RESOURCES: Final = 4
_SLOTS: Final = 8


@dataclass(frozen=True, kw_only=True)
class World:
    """The traits of each function. `slowdown` is by victim and aggressor, next to one running activation."""

    seed: int
    slowdown: Floats
    interferes: Mask
    work_s: Floats
    work_spread: Floats
    time_factor: Floats
    overload_sensitivity: Floats
    init_s: Floats
    busy_share: Floats
    allowed_nodes: list[Ints]
    log_profile: Floats


def draw_world(seed: int) -> World:
    """Draw functions of which 12 % of the pairs interfere, by 12 to about 100 %."""
    rng = np.random.default_rng(seed)
    dominant = rng.integers(0, _RESOURCES, FUNCTIONS)
    usage = rng.gamma(1.2, 0.12, (FUNCTIONS, _RESOURCES))
    usage[np.arange(FUNCTIONS), dominant] += rng.uniform(0.5, 1.0, FUNCTIONS)
    sensitivity = rng.gamma(1.2, 0.12, usage.shape)
    sensitivity[np.arange(FUNCTIONS), dominant] += rng.uniform(0.3, 1.0, FUNCTIONS)
    for function in range(FUNCTIONS):
        if rng.random() < 0.3:
            other_resource = rng.integers(0, _RESOURCES)
            sensitivity[function, other_resource] += rng.uniform(0.3, 0.8)
    score = sensitivity @ usage.T
    score = (score - score.mean()) / score.std()
    score = np.sqrt(0.75) * score + 0.5 * rng.normal(size=score.shape)
    threshold = np.quantile(score, 1 - 0.12)
    interferes = score >= threshold
    slowdown = np.abs(rng.normal(0, 0.012, score.shape))
    excess = score[interferes] - threshold
    excess /= excess.max()
    slowdown[interferes] = 0.12 + 0.9 * excess * rng.uniform(0.6, 1.0, excess.size)

    work_s = np.exp(rng.normal(np.log(1.2), 0.9, FUNCTIONS)).clip(0.15, 12)
    work_spread = rng.uniform(0.12, 0.45, FUNCTIONS)
    time_factor = np.ones((FUNCTIONS, 2))
    time_factor[:, 1] = np.exp(rng.normal(np.log(1.3), 0.12, FUNCTIONS))
    overload_sensitivity = rng.uniform(0.1, 0.5, FUNCTIONS)
    init_s = np.exp(rng.normal(np.log(0.7), 0.5, FUNCTIONS))
    popularity = 1 / np.arange(1, FUNCTIONS + 1) ** 0.7
    rng.shuffle(popularity)
    allowed_nodes = []
    for _ in range(FUNCTIONS):
        count = rng.choice([2, 3], p=[0.35, 0.65])
        allowed_nodes.append(np.sort(rng.choice(_NODES, count, replace=False)))
    return World(
        seed=seed,
        slowdown=slowdown,
        interferes=interferes,
        work_s=work_s,
        work_spread=work_spread,
        time_factor=time_factor,
        overload_sensitivity=overload_sensitivity,
        init_s=init_s,
        busy_share=popularity / popularity.sum(),
        allowed_nodes=allowed_nodes,
        log_profile=np.log(usage + 0.02) + rng.normal(0, 0.15, usage.shape),
    )


def simulate(world: World, activations: int) -> pd.DataFrame:
    """Return about this many runs in the order of their starts, with times in seconds."""
    runs = _draw_arrivals(world, activations)
    cluster = _Cluster(world, keep_warm_s=runs[-1].arrival / 120)
    for run in runs:
        cluster.finish_before(run.arrival)
        cluster.submit(run)
    cluster.finish_before(np.inf)
    table = pd.DataFrame([vars(run) for run in cluster.finished])
    table["wait"] = table["start"] - table["arrival"]
    return table.drop(columns=["remaining", "rate"]).sort_values("start", ignore_index=True)


@dataclass
class _Run:
    arrival: float
    function: int
    work: float
    node: int = 0
    start: float = 0.0
    end: float = 0.0
    init: float = 0.0
    cold: bool = False
    remaining: float = 0.0
    rate: float = 0.0


@dataclass
class _Node:
    number: int
    running: list[_Run] = field(default_factory=list)
    queue: list[_Run] = field(default_factory=list)
    updated: float = 0.0
    version: int = 0

    def advance(self, now: float) -> None:
        for run in self.running:
            run.remaining -= run.rate * (now - self.updated)
        self.updated = now


def _draw_arrivals(world: World, activations: int) -> list[_Run]:
    rng = np.random.default_rng(1 + 777 * world.seed)
    rates = world.busy_share * 1.8 * _NODES / world.work_s
    length_s = activations / rates.sum()
    day_s = min(86_400.0, length_s / 2)
    phases = rng.normal(0, 0.6, FUNCTIONS)
    runs = []
    for function in range(FUNCTIONS):
        candidates = rng.poisson(rates[function] * length_s * 2)
        times = np.sort(rng.uniform(0, length_s, candidates))
        level = 0.5 + 0.45 * np.sin(2 * np.pi * times / day_s + phases[function])
        times = times[rng.random(candidates) < level]
        load = 0.5 + 0.45 * np.sin(2 * np.pi * times / day_s)
        sizes = np.exp(rng.normal(0, world.work_spread[function], times.size) + 0.35 * (load - 0.5))
        runs += [_Run(time, function, world.work_s[function] * size) for time, size in zip(times, sizes, strict=True)]
    return sorted(runs, key=lambda run: run.arrival)


class _Cluster:
    def __init__(self, world: World, keep_warm_s: float) -> None:
        self.finished: list[_Run] = []
        self._world = world
        self._keep_warm_s = keep_warm_s
        self._rng = np.random.default_rng(2 + 99 * world.seed)
        self._nodes = [_Node(number) for number in range(_NODES)]
        self._counts = np.zeros((_NODES, FUNCTIONS))
        self._last_used = np.full((_NODES, FUNCTIONS), -1e9)
        self._completions: list[tuple[float, int, int]] = []

    def submit(self, run: _Run) -> None:
        allowed = self._world.allowed_nodes[run.function]
        loads = self._counts[allowed].sum(axis=1)
        by_load = np.lexsort((self._rng.random(allowed.size), loads))
        run.node = int(allowed[by_load[0]])
        node = self._nodes[run.node]
        node.queue.append(run)
        self._fill_slots(node, run.arrival)

    def finish_before(self, time: float) -> None:
        while self._completions and self._completions[0][0] < time:
            now, number, version = heapq.heappop(self._completions)
            node = self._nodes[number]
            if version != node.version:
                continue
            node.advance(now)
            for run in [run for run in node.running if run.remaining <= 1e-9]:
                run.end = now
                node.running.remove(run)
                self._counts[number, run.function] -= 1
                self._last_used[number, run.function] = now
                self.finished.append(run)
            self._update_rates(node, now)
            self._fill_slots(node, now)

    def _fill_slots(self, node: _Node, now: float) -> None:
        while node.queue and len(node.running) < _SLOTS:
            node.advance(now)
            run = node.queue.pop(0)
            cell = (run.node, run.function)
            run.start = now
            run.cold = now - self._last_used[cell] > self._keep_warm_s and self._counts[cell] == 0
            penalty = 1.08 if run.cold else 1.0
            run.remaining = run.work * penalty * np.exp(self._rng.normal(0, 0.05))
            if run.cold:
                run.init = self._world.init_s[run.function] * np.exp(self._rng.normal(0, 0.3))
                run.remaining += run.init / self._world.time_factor[run.function, NODE_TYPES[run.node]]
            node.running.append(run)
            self._counts[cell] += 1
            self._last_used[cell] = now
            self._update_rates(node, now)

    def _update_rates(self, node: _Node, now: float) -> None:
        world = self._world
        overload = max(0.0, (len(node.running) - _SLOTS * 0.6) / _SLOTS)
        for run in node.running:
            slowdowns = world.slowdown[run.function]
            interference = 1 + slowdowns @ self._counts[run.node] - slowdowns[run.function]
            crowding = 1 + world.overload_sensitivity[run.function] * overload * 2
            run.rate = 1 / (world.time_factor[run.function, NODE_TYPES[run.node]] * interference * crowding)
        node.version += 1
        if node.running:
            next_end = now + min(max(run.remaining, 0) / run.rate for run in node.running)
            heapq.heappush(self._completions, (next_end, node.number, node.version))
