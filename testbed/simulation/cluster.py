"""A simulated FaaS cluster with known slowdowns, against which estimates are measured.

An activation of function a needs ``work`` seconds when it runs alone on the first node type. On node k it advances
at the rate::

    1 / (speed[a, type_k] * slow * (1 + crowding_a * overload_k) * backend)

Here ``slow`` is ``1 + sum_b S[a, b] n_b`` (additive) or ``prod_b (1 + S[a, b]) ** n_b`` (multiplicative), and n_b is
the current number of other activations of b on the node. This is not the model that is fitted. Partial overlaps and
overlaps that a slowdown prolongs emerge from the simulation.

`ScenarioConfig` controls what makes estimation difficult: Zipf popularity, a daily load cycle that also drives the
unobserved input sizes, cold starts, node types with a different speed for each function, queueing, nodes that are
slow for a day, a shared backend, CPU throttling, new versions, clock skew, activations on unknown nodes, and
placement that follows recommendations.
"""

from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from testbed.simulation.event_loop import simulate

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
Bools = NDArray[np.bool_]

RANDOM, LEAST_LOADED, ADVISED = 0, 1, 2
RESOURCES = 4
#: A measured profile is the demand plus a small offset, multiplied by a persistent log-normal error.
PROFILE_LEAST, PROFILE_ERROR = 0.02, 0.15


@dataclass(frozen=True, slots=True)
class ScenarioConfig:
    """Parameters of a simulated cluster. The default is 40 functions on 8 nodes."""

    functions: int = 40
    nodes: int = 8
    activations: int = 20_000
    interfering: float = 0.12  #: fraction of ordered pairs that interfere
    unexplained: float = 0.25  #: fraction of the pairs' variance that no resource explains
    multiplicative: bool = False
    busy: float = 1.8  #: mean concurrency per node without slowdowns
    capacity: int = 8  #: maximum concurrency per node
    days: float = 2.0  #: length of the window in simulated days
    hosts: int = 3  #: nodes on which each function may run; 0 means all
    zipf: float = 0.7
    policy: int = LEAST_LOADED
    noisy: float = 0.15  #: fraction of node-days that are slow
    shared: int = 0  #: functions that share a backend and burst together
    backend: float = 1.5  #: duration factor for the backend's users during a burst
    throttled: float = 0.1  #: fraction of functions that their CPU limit sometimes throttles
    renewed: float = 0.15  #: fraction of functions with a new version within the window
    skew: float = 0.02  #: standard deviation of node clocks, seconds
    ambiguous: float = 0.03  #: fraction of activations whose node is unknown


@dataclass(frozen=True, slots=True)
class Scenario:
    """The ground truth of a cluster. `slowdown` and `interferes` are victim-by-aggressor matrices."""

    setting: ScenarioConfig
    seed: int
    slowdown: Floats
    interferes: Bools
    demand: Floats
    sensitivity: Floats
    profile: Floats
    dominant: Ints
    work: Floats
    spread: Floats
    speed: Floats
    crowding: Floats
    initialisation: Floats
    popularity: Floats
    hosts: Bools
    node_type: Ints
    sharing: Bools
    quota: Bools
    renewal: Floats
    version_factor: Floats


@dataclass(frozen=True, slots=True)
class Records:
    """The activations that the cluster records, sorted by start. Times are seconds; an unknown node is -1."""

    function: Ints
    node: Ints
    start: Floats
    end: Floats
    initialisation: Floats
    wait: Floats
    cold: Bools
    version: Ints
    throttled: Floats
    work: Floats
    true_node: Ints


def draw_scenario(seed: int, setting: ScenarioConfig) -> Scenario:
    """Draw a random cluster. The same seed and configuration always give the same cluster."""
    rng = np.random.default_rng([seed, 11])
    n_functions, n_nodes = setting.functions, setting.nodes
    dominant = rng.integers(0, RESOURCES, n_functions)
    demand = rng.gamma(1.3, 0.11, (n_functions, RESOURCES))
    sensitivity = rng.gamma(1.3, 0.11, (n_functions, RESOURCES))
    demand[np.arange(n_functions), dominant] += rng.uniform(0.45, 1.05, n_functions)
    sensitivity[np.arange(n_functions), dominant] += rng.uniform(0.25, 1.0, n_functions)
    second = np.flatnonzero(rng.random(n_functions) < 0.3)
    sensitivity[second, rng.integers(0, RESOURCES, len(second))] += rng.uniform(0.3, 0.8, len(second))
    conflict = sensitivity @ demand.T
    conflict = (conflict - conflict.mean()) / conflict.std()
    score = np.sqrt(1 - setting.unexplained) * conflict + np.sqrt(setting.unexplained) * rng.normal(
        size=(n_functions, n_functions)
    )
    threshold = np.quantile(score, 1 - setting.interfering)
    interferes = score >= threshold
    slowdown = np.abs(rng.normal(0, 0.012, (n_functions, n_functions)))
    strength = (score[interferes] - threshold) / (score.max() - threshold)
    slowdown[interferes] = 0.11 + 0.9 * strength * rng.uniform(0.6, 1.05, len(strength))
    node_type = (np.arange(n_nodes) % 8 >= 5).astype(np.int64)
    speed = np.ones((n_functions, 2))
    speed[:, 1] = np.exp(rng.normal(np.log(1.3), 0.13, n_functions))
    rank = rng.permutation(n_functions)
    popularity = (1.0 + rank) ** -setting.zipf
    hosts = np.ones((n_functions, n_nodes), bool)
    if setting.hosts:
        n_hosts = max(setting.hosts, int(np.ceil(1.5 * setting.hosts * n_nodes / max(n_functions, 1))))
        hosts[:] = False
        for row in hosts:
            row[rng.choice(n_nodes, min(n_nodes, n_hosts - int(rng.random() < 0.35)), replace=False)] = True
    sharing = np.zeros(n_functions, bool)
    sharing[rng.permutation(n_functions)[: setting.shared]] = True
    return Scenario(
        setting=setting,
        seed=seed,
        slowdown=slowdown,
        interferes=interferes,
        demand=demand,
        sensitivity=sensitivity,
        profile=(demand + PROFILE_LEAST) * np.exp(rng.normal(0, PROFILE_ERROR, (n_functions, RESOURCES))),
        dominant=dominant,
        work=np.clip(np.exp(rng.normal(np.log(1.2), 0.9, n_functions)), 0.15, 12.0),
        spread=rng.uniform(0.12, 0.45, n_functions),
        speed=speed,
        crowding=rng.uniform(0.1, 0.5, n_functions),
        initialisation=np.exp(rng.normal(np.log(0.7), 0.5, n_functions)),
        popularity=popularity / popularity.sum(),
        hosts=hosts,
        node_type=node_type,
        sharing=sharing,
        quota=rng.random(n_functions) < setting.throttled,
        renewal=np.where(rng.random(n_functions) < setting.renewed, rng.uniform(0.3, 0.7, n_functions), 2.0),
        version_factor=np.exp(rng.normal(0, 0.25, n_functions)),
    )


def _draw_bursts(rng: np.random.Generator, window: float) -> tuple[Floats, Floats]:
    """Return the starts and ends of 32 bursts, which together cover about a fifth of the window."""
    starts = np.sort(rng.uniform(0, window, 32))
    return starts, starts + rng.exponential(window / 160, 32)


def _draw_arrivals(scenario: Scenario, rng: np.random.Generator) -> tuple[Ints, Floats, Floats, Floats, Floats]:
    """Return each activation's function, arrival, work and throttling, and the lengths of the window and a day."""
    config = scenario.setting
    rate = scenario.popularity * config.busy * config.nodes / scenario.work
    window = config.activations / rate.sum()
    day = window / config.days
    phase = rng.normal(0, 0.6, config.functions)
    burst_start, burst_end = _draw_bursts(rng, window)
    base_throttling = rng.normal(0.15, 0.12, (config.functions, 48))
    parts = []
    for f in range(config.functions):
        peak = 4.0 if scenario.sharing[f] else 1.0
        t = rng.uniform(0, window, rng.poisson(rate[f] * window * 2 * peak))
        level = 0.5 + 0.45 * np.sin(2 * np.pi * t / day + phase[f])
        if scenario.sharing[f]:
            burst = np.searchsorted(burst_start, t, side="right") - 1
            bursting = (burst >= 0) & (t < burst_end[burst])
            level *= np.where(bursting, 1.0, 0.6 / peak)
        t = t[rng.random(len(t)) < level]
        load = 0.45 * np.sin(2 * np.pi * t / day)
        work = scenario.work[f] * np.exp(rng.normal(0, scenario.spread[f], len(t)) + 0.35 * load)
        work *= np.where(t > scenario.renewal[f] * window, scenario.version_factor[f], 1.0)
        throttling = np.zeros(len(t))
        if scenario.quota[f]:
            throttling = np.clip(base_throttling[f][(t / window * 48).astype(np.int64)] + 0.6 * load, 0, 0.8)
            work *= 1 + 0.7 * throttling
        parts.append((np.full(len(t), f), t, work, throttling))
    function, arrival, work, throttling = (np.concatenate(columns) for columns in zip(*parts, strict=True))
    order = np.argsort(arrival, kind="stable")
    return function[order].astype(np.int64), arrival[order], work[order], throttling[order], np.array([window, day])


def run(scenario: Scenario, repeat: int = 0) -> Records:
    """Simulate the cluster.

    Args:
        scenario: The ground truth.
        repeat: Selects one of many independent workloads for the same scenario.
    """
    config = scenario.setting
    rng = np.random.default_rng([scenario.seed, 13, repeat])
    function, arrival, work, throttling, (window, day) = _draw_arrivals(scenario, rng)
    n = len(function)
    noisy = np.where(rng.random((config.nodes, int(config.days) + 1)) < config.noisy, rng.uniform(1.1, 1.4), 1.0)
    node, start, end, cold, init = simulate(
        function,
        arrival,
        work,
        scenario.slowdown,
        config.multiplicative,
        scenario.speed,
        scenario.crowding,
        scenario.initialisation * 1.0,
        scenario.hosts,
        scenario.node_type,
        scenario.sharing,
        config.backend,
        noisy,
        day,
        config.capacity,
        window / 120,
        config.policy,
        scenario.slowdown,
        np.exp(rng.normal(0, 0.05, n)),
        np.exp(rng.normal(0, 0.3, n)),
        rng.random((n, 2)),
    )
    clock = rng.normal(0, config.skew, config.nodes)
    order = np.argsort(start, kind="stable")
    hidden = rng.random(n) < config.ambiguous
    recorded_node = np.where(hidden, -1, node)
    shift = clock[node]
    version = (arrival > scenario.renewal[function] * window).astype(np.int64)
    measured = np.where(throttling > 0, np.clip(throttling + rng.normal(0, 0.05, n), 0, 1), 0.0)
    table = Records(
        function,
        recorded_node,
        start + shift,
        end + shift,
        init,
        start - arrival,
        cold,
        version,
        measured,
        work,
        node,
    )
    return Records(*(getattr(table, name)[order] for name in Records.__dataclass_fields__))


def with_advised_placement(scenario: Scenario) -> Scenario:
    """Return the same scenario with a placement policy that knows the true slowdowns."""
    return replace(scenario, setting=replace(scenario.setting, policy=ADVISED))
