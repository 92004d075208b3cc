"""Simulate 20 functions on six nodes of two types, with workflows or with full nodes.

A pod serves one run at a time, stays warm for ten minutes, and is replaced after about 40. Of the pairs, 15 %
interfere, by 15 to 100 %.
"""

import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import pandas as pd

from featurestore.array_types import Floats

_FUNCTIONS: Final = 20
NAMES: Final = [f"guest/f{function:02d}" for function in range(_FUNCTIONS)]
_NODE_TYPES: Final = (0, 0, 0, 0, 1, 1)
_CORES: Final = 4.0
_KEEP_WARM_S: Final = 600.0
_CALL_DELAY_S: Final = 0.01
_START_MS: Final = 1_767_571_200_000


class History(NamedTuple):
    """The activations, and by victim and aggressor the true slowdown and the effective overlaps.

    The slowdown is the pair's own effect, without the aggressor's part in filling the node.
    """

    activations: pd.DataFrame
    slowdown: Floats
    overlaps: Floats


def simulate(seed: int, activations: int, *, workflows: bool = False, full_nodes: bool = False) -> History:
    """Simulate about this many activations."""
    world = _World(seed, workflows, full_nodes)
    runs = _Cluster(world, seed).play(activations)
    table = pd.DataFrame([vars(run) for run in runs])
    duration = table["end"] - table["start"]
    in_callee = duration.groupby(table["caller"]).sum().reindex(table.index, fill_value=0.0)
    times = pd.DataFrame({"idle": table["init_s"] + in_callee, "total": duration})
    means = times.groupby(table["function"]).mean().reindex(range(_FUNCTIONS))
    working_share = 1 - means["idle"] / means["total"]  # A run that waits does no harm.
    return History(_format_runs(table), world.slowdown * working_share.to_numpy(), _count_overlaps(table))


class _World:
    """The traits of the functions. A function waits for its callee, and starts its successors when it ends."""

    def __init__(self, seed: int, workflows: bool, full_nodes: bool) -> None:
        rng = np.random.default_rng([seed, 0])
        self.full_nodes = full_nodes
        self.work_s = np.exp(rng.uniform(0, np.log(8), _FUNCTIONS))
        self.work_spread = rng.uniform(0.15, 0.35, _FUNCTIONS)
        self.time_factor = np.c_[np.ones(_FUNCTIONS), np.exp(rng.normal(0.2, 0.1, _FUNCTIONS))]
        self.cores = rng.choice([0.25, 0.5, 1, 2], _FUNCTIONS, p=[0.15, 0.25, 0.4, 0.2])
        sensitivity = 0.5 * rng.normal(size=(_FUNCTIONS, 1))
        noisiness = 0.7 * rng.normal(size=(1, _FUNCTIONS))
        score = sensitivity + noisiness + 0.7 * rng.normal(size=(_FUNCTIONS, _FUNCTIONS))
        size = np.exp(rng.uniform(np.log(0.15), 0, score.shape))
        np.fill_diagonal(size, np.minimum(size.diagonal(), 0.3))
        self.slowdown = np.where(score > np.quantile(score, 0.85), size, 0.0)
        popularity = 1 / np.arange(1, _FUNCTIONS + 1) ** 0.8
        runs_per_node = 1.8 if full_nodes else 1.1
        self.rate = popularity * runs_per_node * len(_NODE_TYPES) / (popularity * self.work_s).sum()
        self.total_rate = self.rate.sum()
        self.callees: dict[int, int] = {}
        self.successors: dict[int, list[int]] = {}
        self.in_workflows: list[int] = []
        if workflows:
            self._add_workflows(rng.permutation(14).tolist()[:13])

    def _add_workflows(self, members: list[int]) -> None:
        """Add three nested calls, two sequences and a fan-out, whose members do not harm each other."""
        self.in_workflows = members
        groups = [members[first : first + 2] for first in range(0, 10, 2)] + [members[10:]]
        self.callees = {group[0]: group[1] for group in groups[:3]}
        self.successors = {group[0]: group[1:] for group in groups[3:]}
        self.total_rate += sum(self.rate[first] * len(others) for first, *others in groups)
        for group in groups:
            for pair in itertools.permutations(group, 2):
                self.slowdown[pair] = 0


@dataclass
class _Pod:
    node: int
    expiry: float
    priority: float
    is_busy: bool = True
    idle_since: float = 0.0

    def is_alive(self, now: float) -> bool:
        return self.is_busy or now <= min(self.idle_since + _KEEP_WARM_S, self.expiry)


#: Something that happens at a given time.
_Event = Callable[[float], None]


@dataclass
class _Run:
    """An activation. `parent` is the number of the run that started it, and `caller` too if that one waits."""

    number: int
    function: int
    pod: _Pod
    node: int
    start: float
    init_s: float
    input_size: float = 1.0
    parent: int = -1
    caller: int = -1
    steps: list[_Event] = field(default_factory=list)
    remaining: float = 0.0
    rate: float = 0.0
    end: float = 0.0


@dataclass
class _Node:
    node_type: int
    working: list[_Run] = field(default_factory=list)
    updated: float = 0.0
    version: int = 0

    def advance(self, now: float) -> None:
        for run in self.working:
            run.remaining -= (now - self.updated) * run.rate
        self.updated = now


class _Cluster:
    def __init__(self, world: _World, seed: int) -> None:
        self._world = world
        self._rng = np.random.default_rng([seed, 2])
        self._events: list[tuple[float, int, _Event]] = []
        self._sequence = itertools.count()
        self._nodes = list(map(_Node, _NODE_TYPES))
        self._pods: list[list[_Pod]] = [[] for _ in NAMES]
        self._runs: list[_Run] = []

    def play(self, activations: int) -> list[_Run]:
        rng = self._rng
        length_s = activations / self._world.total_rate
        rng.exponential(size=(int(length_s / 30), 2))  # The committed figures depend on skipping these numbers.
        for function, rate in enumerate(self._world.rate):
            times = rng.uniform(0, length_s, rng.poisson(rate * length_s * 6))
            level = 1 + 0.4 * np.sin(2 * np.pi * times / length_s * 2 + rng.normal(0, 0.5))
            for time in times[rng.random(times.size) < level / 6]:
                self._schedule(time, partial(self._start, function, None))
        while self._events:
            now, _, event = heapq.heappop(self._events)
            event(now)
        return self._runs

    def _schedule(self, time: float, event: _Event) -> None:
        heapq.heappush(self._events, (time, next(self._sequence), event))

    def _take_pod(self, function: int, parent: _Run | None, now: float) -> tuple[_Pod, float]:
        """Return a pod, often on the parent's node, and the time that it needs to start."""
        rng = self._rng
        self._pods[function] = [pod for pod in self._pods[function] if pod.is_alive(now)]
        node = parent.node if parent and rng.random() <= 0.7 else None
        if free := [pod for pod in self._pods[function] if not pod.is_busy and node in (None, pod.node)]:
            pod = min(free, key=lambda pod: pod.priority)
            pod.is_busy = True
            return pod, 0.0
        if node is None:
            node = int(rng.choice(len(_NODE_TYPES)))
        pod = _Pod(node, expiry=now + rng.exponential(2400), priority=rng.random())
        self._pods[function].append(pod)
        return pod, rng.lognormal(-0.7, 0.4)

    def _start(self, function: int, parent: _Run | None, now: float) -> None:
        world = self._world
        pod, init_s = self._take_pod(function, parent, now)
        run = _Run(len(self._runs), function, pod, pod.node, now, init_s)
        self._runs.append(run)
        if parent:
            run.input_size = parent.input_size
            run.parent = parent.number
            if parent.function in world.callees:
                run.caller = parent.number
        elif function in world.in_workflows:
            run.input_size = self._rng.lognormal(0, 0.5)
        work_s = world.work_s[function] * run.input_size * self._rng.lognormal(0, world.work_spread[function])
        run.steps = [partial(self._work, run, work_s)]
        if function in world.callees:
            half = partial(self._work, run, work_s / 2)
            run.steps = [half, partial(self._invoke, world.callees[function], run), half]
        if init_s:
            self._schedule(now + init_s, partial(self._resume, run))
        else:
            self._resume(run, now)

    def _invoke(self, function: int, parent: _Run, now: float) -> None:
        self._schedule(now + _CALL_DELAY_S, partial(self._start, function, parent))

    def _resume(self, run: _Run, now: float) -> None:
        if run.steps:
            step = run.steps.pop(0)
            step(now)
            return
        run.end = now
        run.pod.idle_since = now
        run.pod.is_busy = False
        if run.caller >= 0:
            self._schedule(now + _CALL_DELAY_S, partial(self._resume, self._runs[run.caller]))
        for successor in self._world.successors.get(run.function, ()):
            self._invoke(successor, run, now)

    def _work(self, run: _Run, work_s: float, now: float) -> None:
        node = self._nodes[run.node]
        node.advance(now)
        run.remaining = work_s
        node.working.append(run)
        self._update_rates(node, now)

    def _complete(self, node: _Node, version: int, now: float) -> None:
        if version != node.version:
            return
        node.advance(now)
        done = [run for run in node.working if run.remaining < 1e-7]
        node.working = [run for run in node.working if run.remaining >= 1e-7]
        self._update_rates(node, now)
        for run in done:
            self._resume(run, now)

    def _update_rates(self, node: _Node, now: float) -> None:
        world = self._world
        functions = [run.function for run in node.working]
        overload = 0.0
        if world.full_nodes:
            overload = max(0.0, sum(world.cores[functions]) / _CORES - 1)
        for run in node.working:
            slowdowns = world.slowdown[run.function]
            interference = sum(slowdowns[functions]) - slowdowns[run.function]
            run.rate = 1 / ((1 + interference + overload) * world.time_factor[run.function, node.node_type])
        node.version += 1
        if node.working:
            next_end = now + min(max(run.remaining, 0) / run.rate for run in node.working)
            self._schedule(next_end, partial(self._complete, node, node.version))


def _count_overlaps(runs: pd.DataFrame) -> Floats:
    exposure = np.zeros((len(runs), _FUNCTIONS))
    for _, victims in runs.groupby("node"):
        for function in victims["function"].unique():
            aggressors = victims[victims["function"] == function]
            times = np.r_[aggressors["start"], aggressors["end"]]
            order = np.argsort(times, kind="stable")
            times = times[order]
            running = np.repeat([1.0, -1.0], len(aggressors))[order].cumsum()
            integral = np.r_[0, np.cumsum(running[:-1] * np.diff(times))]
            shared_s = np.interp(victims["end"], times, integral) - np.interp(victims["start"], times, integral)
            exposure[victims.index, function] = shared_s / (victims["end"] - victims["start"])
            exposure[aggressors.index, function] -= 1
    overlaps = np.zeros((_FUNCTIONS, _FUNCTIONS))
    np.add.at(overlaps, runs["function"].to_numpy(), np.maximum(exposure, 0))
    return overlaps


def _format_runs(runs: pd.DataFrame) -> pd.DataFrame:
    milliseconds = (runs[["start", "end", "init_s"]] * 1000).round()
    columns = {
        "activation_id": [f"{number:032x}" for number in runs["number"]],
        "function": [NAMES[function] for function in runs["function"]],
        "start": _START_MS + milliseconds["start"].astype("int64"),
        "end": _START_MS + milliseconds["end"].astype("int64"),
        "init_ms": milliseconds["init_s"].where(runs["init_s"] > 0),
        "status_code": 0,
        "caused_by": np.where(runs["parent"] >= 0, "sequence", ""),
        "parent_id": [f"{parent:032x}" if parent >= 0 else "" for parent in runs["parent"]],
        "node": [f"node-{node}" for node in runs["node"]],
        "node_type": [f"type-{_NODE_TYPES[node]}" for node in runs["node"]],
    }
    return pd.DataFrame(columns)
