"""Replay a cluster's history under each placement policy and summarise the outcomes."""

from collections.abc import Collection, Sequence
from dataclasses import astuple, dataclass, replace

import numpy as np
import pyarrow as pa

from benchmarks.placement.replay.policy_registry import POLICIES
from benchmarks.placement.replay.scenario import Scenario
from benchmarks.placement.replay.scenario_builder import FittedPeriod, build_scenario
from benchmarks.placement.replay.scheduling import ReplayResult, replay_scenario
from benchmarks.training.activations import fit_period
from featurestore.array_types import Floats
from featurestore.store.engine.database import Store
from jobs.config import Settings, client_factories
from jobs.history.learn import training_config
from pipeline.function_names import ALL_NAMESPACES
from pipeline.records import Period

#: An activation counts as slowed if its relative latency exceeds this factor.
SLOWED_FACTOR = 1.5


@dataclass(frozen=True, slots=True)
class Outcome:
    """The latency and scheduling statistics of one placement policy in a simulation.

    An activation's relative latency is the time from its arrival to its end, divided by its duration when it runs
    alone on its fastest node type. It is infinite if the activation was never served.

    Attributes:
        policy: Name of the policy.
        mean: Mean relative latency of the activations that were served.
        p95: 95th percentile of the relative latency.
        p99: 99th percentile of the relative latency.
        slowed: Share of activations above `SLOWED_FACTOR`.
        pending: Pods that never got a node.
        delayed: Pods that got a node after waiting.
        unserved: Activations that were never served.
        nodes: Nodes that ran at least one function pod.
        runs: Number of activations.
        pods: Number of function pods.
    """

    policy: str
    mean: float
    p95: float
    p99: float
    slowed: float
    pending: float
    delayed: float
    unserved: float
    nodes: float
    runs: float
    pods: float


def summarize_replay(policy: str, scenario: Scenario, replayed: ReplayResult) -> Outcome:
    """Compute the latency percentiles and the counts of pending and delayed pods for one simulated policy."""
    latency = _relative_latency(scenario, replayed)
    served = np.isfinite(latency)
    has_function = scenario.pods.function >= 0
    pending = has_function & (replayed.node < 0)
    p95, p99 = np.quantile(latency, (0.95, 0.99), method="higher") if len(latency) else (np.nan, np.nan)
    return Outcome(
        policy=policy,
        mean=float(latency[served].mean()) if served.any() else float("nan"),
        p95=float(p95),
        p99=float(p99),
        slowed=float((latency > SLOWED_FACTOR).mean()) if len(latency) else float("nan"),
        pending=int(pending.sum()),
        delayed=int((replayed.waited & ~pending & has_function).sum()),
        unserved=int((~served).sum()),
        nodes=len(np.unique(replayed.node[has_function & (replayed.node >= 0)])),
        runs=len(latency),
        pods=int(has_function.sum()),
    )


def _relative_latency(scenario: Scenario, replayed: ReplayResult) -> Floats:
    latency = (replayed.state.end - scenario.load.arrival) / scenario.load.work
    return np.where(np.isfinite(latency), latency, np.inf)


def replay_history(
    settings: Settings,
    cluster: str,
    training: Period,
    replayed: Period,
    true_slowdowns: pa.Table,
    seeds: Sequence[int],
    names: Collection[str] = (),
) -> dict[str, Outcome]:
    """Train on one period of a stored history, and return each policy's mean outcome in the next.

    Args:
        settings: The configuration, which names the store.
        cluster: Cluster name.
        training: The period to learn from.
        replayed: The period to replay.
        true_slowdowns: The columns victim, aggressor and slowdown (a fraction).
        seeds: Each one breaks the ties between nodes in one replay.
        names: The policies to replay. By default, all.
    """
    store = Store(settings.store.path, settings.store.deadline)
    earlier, later = (_load_period(settings, store, cluster, window) for window in (training, replayed))
    scenario = build_scenario(cluster, earlier, later, true_slowdowns)
    configured = client_factories.build_policy(settings, cluster, mode="prefer")
    rule_settings = replace(configured, function_namespaces=(ALL_NAMESPACES,))
    step = settings.schedule.step.total_seconds()
    outcomes = {}
    for name, create in POLICIES.items():
        if name in (names or POLICIES):
            replays = (replay_scenario(scenario, create(rule_settings), seed=seed, step=step) for seed in seeds)
            figures = [astuple(summarize_replay(name, scenario, replay))[1:] for replay in replays]
            outcomes[name] = Outcome(name, *np.mean(figures, axis=0).tolist())
    return outcomes


def _load_period(settings: Settings, store: Store, cluster: str, window: Period) -> FittedPeriod:
    return FittedPeriod(window, *fit_period(store, cluster, window, training_config(settings).engine_options()))
