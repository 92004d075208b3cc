"""Run ``colocate simulate``: replay a cluster's history under each placement policy and summarise the outcomes."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from datetime import datetime, timedelta
from itertools import product
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from featurestore.array_types import Floats
from featurestore.engines.base import TrainingData
from featurestore.engines.local import fit_full
from featurestore.store import training_windows
from featurestore.store.database import Store
from featurestore.training.config import to_micros
from jobs.config import Settings, client_factories
from jobs.learn import list_clusters, training_config
from jobs.simulation.comparison import Comparison, compare_policies, jackknife_latency
from jobs.simulation.policy_registry import POLICIES, REQUIRES_TRUTH
from jobs.simulation.replay import ReplayResult, replay_scenario
from jobs.simulation.scenario import Scenario
from jobs.simulation.scenario_builder import Period, build_scenario
from pipeline import file_io
from pipeline.errors import BadInput
from pipeline.importers import table_conversion
from pipeline.records import Window
from pipeline.timestamp_format import format_minute
from rules.view.policy_settings import Mode, Policy

#: An activation counts as slowed if its relative latency exceeds this factor.
SLOWED_FACTOR = 1.5

#: By default, each policy is replayed with as many seeds as fit into these totals, within the two limits.
_TOTAL_PODS, _TOTAL_ACTIVATIONS = 5_000, 5_000_000
_MIN_SEEDS, _MAX_SEEDS = 3, 10


@dataclass(frozen=True, slots=True)
class Outcome:
    """The latency and scheduling statistics of one placement policy in a simulation.

    An activation's relative latency is the time from its arrival to its end, divided by its duration when it runs
    alone on its fastest node type. It is infinite if the activation was never served. With several seeds, each
    field is the mean over the replays, and counts are rounded up.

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
    pending: int
    delayed: int
    unserved: int
    nodes: int
    runs: int
    pods: int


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


def _average_outcomes(outcomes: Sequence[Outcome]) -> Outcome:
    averages: dict[str, Any] = {}
    for field in fields(Outcome):
        if field.type is not str:
            mean = float(np.mean([getattr(outcome, field.name) for outcome in outcomes]))
            averages[field.name] = math.ceil(mean) if field.type is int else mean
    return replace(outcomes[0], **averages)


Progress = Callable[[int, int], None]


@dataclass(frozen=True, slots=True)
class SimulationResult:
    """The outcomes of all policies on one cluster.

    Attributes:
        cluster: Cluster name.
        since: Start of the training period.
        split: End of the training period and start of the replayed period.
        until: End of the replayed period.
        truth: Path of the true slowdowns, or "" if they were estimated from the replayed period.
        outcomes: One outcome per policy.
        seeds: Number of replays of each policy.
        comparisons: The policy ``advised`` against each other one. Empty without that policy, or with one seed.
    """

    cluster: str
    since: datetime
    split: datetime
    until: datetime
    truth: str
    outcomes: tuple[Outcome, ...]
    seeds: int
    comparisons: tuple[Comparison, ...]


class _Slowdown(msgspec.Struct, frozen=True):
    victim: str
    aggressor: str
    slowdown: float | None


def resolve_cluster(settings: Settings, name: str | None) -> str:
    """Return the cluster to simulate: `name`, else the setting ``serve.cluster``, else the only one in the database.

    Raises:
        BadInput: If the store or the cluster does not exist, or the choice is ambiguous.
    """
    if not settings.store.path.exists():
        raise BadInput(
            f"store.path: {settings.store.path}: no such file; run colocate collect or colocate import first"
        )
    clusters = list_clusters(settings, Store(settings.store.path, settings.store.deadline))
    name = name or settings.serve.cluster or (clusters[0] if len(clusters) == 1 else None)
    if name not in clusters:
        raise BadInput(
            f"--cluster: {f'no cluster {name!r}; ' if name else ''}choose one of {', '.join(clusters) or 'none'}"
        )
    return name


def run_simulation(
    settings: Settings,
    cluster: str,
    *,
    now: datetime,
    since: datetime | None = None,
    split: datetime | None = None,
    until: datetime | None = None,
    policies: Sequence[str] = (),
    seed: int = 0,
    seeds: int | None = None,
    truth: Path | None = None,
    mode: Mode = "prefer",
    progress: Progress = lambda done, total: None,
) -> SimulationResult:
    """Train on the first part of a window, and replay the second part under each policy.

    Args:
        settings: The configuration.
        cluster: Cluster name.
        now: The current time.
        since: Start of the window. Defaults to the start of the training window.
        split: Start of the replay. Defaults to the middle of the window.
        until: End of the window. Defaults to just after the last activation started.
        policies: Policy names. Defaults to all that can run.
        seed: The first of the consecutive seeds that break ties between nodes.
        seeds: Number of replays of each policy. Defaults to 10, or as few as 3 for a long history.
        truth: File with the true slowdowns; see `read_true_slowdowns`.
        mode: Mode in which the rules are evaluated.
        progress: Called with the number of finished replays and their total.

    Raises:
        BadInput: If a policy or time is invalid, or there is nothing to replay.
    """
    chosen = _select_policies(policies, truth)
    true_slowdowns = None if truth is None else read_true_slowdowns(truth)
    store = Store(settings.store.path, settings.store.deadline)
    window = store.read(lambda con: training_windows.choose_window(con, cluster, now, settings.learn.window))
    oldest = store.read(lambda con: training_windows.oldest_activation_start(con, cluster))
    if oldest is None:
        raise BadInput(f"cluster {cluster!r}: no activations in the history")
    newest = store.read(lambda con: training_windows.newest_activation_start(con, cluster, now)) or window.until
    window = Window(since or max(window.since, oldest), until or min(window.until, newest + timedelta(seconds=1)))
    if window.since >= window.until:
        raise BadInput(f"--since: {format_minute(window.since)} UTC is not before the end of the window")
    split = split or window.since + (window.until - window.since) / 2
    if not window.since < split < window.until:
        raise BadInput(
            f"--split: {format_minute(split)} UTC is outside the simulated period; choose a time inside it"
        )
    earlier = _load_period(settings, store, cluster, Window(window.since, split))
    scenario = build_scenario(
        cluster, earlier, _load_period(settings, store, cluster, Window(split, window.until)), true_slowdowns
    )
    if true_slowdowns is not None and not len(scenario.load.slowdown):
        raise BadInput(f"{truth}: none of its pairs with a slowdown ran in this cluster; check the function names")
    rule_settings = client_factories.build_policy(settings, cluster, mode=mode)
    seeds = seeds or _count_default_seeds(scenario)
    step = settings.schedule.step.total_seconds()
    outcomes, comparisons = _replay_policies(
        scenario, chosen, rule_settings, range(seed, seed + seeds), step, progress
    )
    return SimulationResult(
        cluster, window.since, split, window.until, str(truth or ""), outcomes, seeds, comparisons
    )


def _count_default_seeds(scenario: Scenario) -> int:
    affordable = min(_TOTAL_PODS // max(len(scenario.pods), 1), _TOTAL_ACTIVATIONS // len(scenario.load.arrival))
    return min(max(affordable, _MIN_SEEDS), _MAX_SEEDS)


def _replay_policies(
    scenario: Scenario, names: Sequence[str], rule_settings: Policy, seeds: range, step: float, progress: Progress
) -> tuple[tuple[Outcome, ...], tuple[Comparison, ...]]:
    """Replay each policy with each seed. Return the mean outcomes, and the comparisons with ``advised``."""
    outcomes: dict[str, list[Outcome]] = {name: [] for name in names}
    statistics: dict[str, list[Floats]] = {name: [] for name in names}
    total = len(names) * len(seeds)
    for done, (name, seed) in enumerate(product(names, seeds)):
        progress(done, total)
        replayed = replay_scenario(scenario, POLICIES[name](rule_settings), seed=seed, step=step)
        outcomes[name].append(summarize_replay(name, scenario, replayed))
        statistics[name].append(jackknife_latency(_relative_latency(scenario, replayed)))
    progress(total, total)
    comparisons: list[Comparison] = []
    if len(seeds) > 1 and (advised := statistics.pop("advised", None)):
        for name, other in statistics.items():
            comparisons += compare_policies(name, np.array(advised), np.array(other))
    return tuple(map(_average_outcomes, outcomes.values())), tuple(comparisons)


def read_true_slowdowns(file: Path) -> pa.Table:
    """Read the columns victim, aggressor and slowdown (a fraction, or empty) from CSV, Parquet or JSON."""
    file_io.require_regular_file(file)
    if file.suffix != ".json":
        return table_conversion.read_slowdowns(file)
    try:
        rows = msgspec.json.decode(file.read_bytes(), type=list[_Slowdown])
    except OSError as error:
        raise BadInput(f"{file}: {error.strerror}") from None
    except msgspec.MsgspecError as error:
        raise BadInput(f"{file}: {error}") from None
    for row in rows:
        if row.slowdown is not None and not math.isfinite(row.slowdown):
            raise BadInput(f"{file}: the slowdown of {row.victim} by {row.aggressor} is not finite")
    return pa.Table.from_pylist([msgspec.to_builtins(row) for row in rows], table_conversion.SLOWDOWNS)


def _select_policies(policies: Sequence[str], truth: Path | None) -> list[str]:
    for name in policies:
        if name not in POLICIES:
            raise BadInput(f"--policy: unknown policy {name!r}; choose from {', '.join(POLICIES)}")
        if name in REQUIRES_TRUTH and truth is None:
            raise BadInput(f"--policy: {name!r} needs the true slowdowns (--truth FILE)")
    requested = policies or [name for name in POLICIES if truth is not None or name not in REQUIRES_TRUTH]
    return [name for name in POLICIES if name in requested]


def _load_period(settings: Settings, store: Store, cluster: str, window: Window) -> Period:
    tables = training_windows.read_window(store, cluster, window)
    inputs = TrainingData(**tables, since=to_micros(window.since), until=to_micros(window.until))
    return Period(window, tables, fit_full(inputs, training_config(settings).engine_options()))
