"""Compare placement policies by replay on simulated clusters, where the true slowdowns are known.

Two consecutive periods of load are imported. The model learns from the first. Each policy then places the pods of the
second, and their activations slow each other down by the true amounts. A period consists of episodes, and the pods
move to other nodes in each episode. A policy's gain is its reduction of the mean latency compared with the
least-loaded policy. Latency is measured as a multiple of the duration without interference.
"""

import tempfile
from collections.abc import Collection
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.placement.replay.run import Outcome, replay_history
from benchmarks.reporting import Figure
from jobs import config
from jobs.history import importing
from pipeline.records import Period
from testbed.simulation import cluster

#: Seeds of the reported scenarios. Never develop with them.
SEEDS = tuple(range(13_401, 13_411))
SETTING = cluster.ScenarioConfig(activations=20_000, busy=1.2, renewed=0.0)
#: Episodes per period.
EPISODES = 8
_START = datetime(2026, 1, 5, tzinfo=UTC)
_GOAL = 0.85
_CLUSTER = "simulated"


def simulate_policies(
    seed: int,
    setting: cluster.ScenarioConfig = SETTING,
    *,
    names: Collection[str] = (),
    equal_nodes: bool = False,
    replays: int = 1,
) -> dict[str, Outcome]:
    """Return the outcome of the named policies, or of all, in the scenario with this seed.

    It is the mean of `replays` replays, which break the ties between nodes differently.
    """
    scenario = cluster.draw_scenario(seed, setting)
    if equal_nodes:
        scenario = replace(scenario, speed=np.ones_like(scenario.speed))
    parts, elapsed = [], 0.0
    for episode in range(2 * EPISODES):
        if episode == EPISODES:
            split = elapsed
        records = _simulate_episode(scenario, episode)
        parts.append(_to_import_table(scenario, records, elapsed, f"{episode}"))
        elapsed += float(records.end.max()) + 1.0
    records = pa.concat_tables(parts)
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        pq.write_table(records, directory / "activations.parquet")
        settings = config.Settings(store=config.StoreSettings(path=directory / "db"))
        now = _START + timedelta(seconds=elapsed)
        importing.import_files(
            settings, "activations", [directory / "activations.parquet"], cluster=_CLUSTER, now=lambda: now
        )
        middle = _START + timedelta(seconds=split)
        training, replayed = Period(_START, middle), Period(middle, now)
        seeds = range(seed, seed + replays)
        return replay_history(settings, _CLUSTER, training, replayed, _true_slowdowns(scenario), seeds, names)


def _simulate_episode(scenario: cluster.Scenario, number: int) -> cluster.Records:
    """Simulate one episode, with pods on nodes that depend on the episode's number."""
    setting = replace(
        scenario.setting, activations=scenario.setting.activations // EPISODES, days=scenario.setting.days / EPISODES
    )
    other = cluster.draw_scenario(1_000_000 + 100 * scenario.seed + number, setting)
    return cluster.run(replace(scenario, setting=setting, hosts=other.hosts), repeat=number)


def _to_import_table(scenario: cluster.Scenario, records: cluster.Records, shift: float, name: str) -> pa.Table:
    """Convert records to an importable table that begins ``shift`` seconds after the start of the history."""
    rows = np.flatnonzero(records.node >= 0)
    offset = round((_START.timestamp() + shift) * 1e6)
    start, end = (np.round(times[rows] * 1e6).astype(np.int64) for times in (records.start, records.end))
    timestamp = pa.timestamp("us", tz="UTC")
    return pa.table(
        {
            "activation_id": pa.array([f"{name}-{row}" for row in rows.tolist()]),
            "function": pa.array([f"guest/f{f}" for f in records.function[rows].tolist()]),
            "start": pa.array(np.maximum(start, 0) + offset, timestamp),
            "end": pa.array(np.maximum(end, 1) + offset, timestamp),
            "init_ms": pa.array(records.initialisation[rows] * 1000.0, mask=~records.cold[rows]),
            "status_code": pa.array(np.zeros(len(rows), np.int32)),
            "node": pa.array([f"n{k}" for k in records.node[rows].tolist()]),
            "node_type": pa.array([f"t{scenario.node_type[k]}" for k in records.node[rows].tolist()]),
        }
    )


def _true_slowdowns(scenario: cluster.Scenario) -> pa.Table:
    victim, aggressor = np.divmod(np.arange(scenario.slowdown.size), len(scenario.slowdown))
    names = pa.array([f"guest/f{f}" for f in range(len(scenario.slowdown))])
    return pa.table(
        {"victim": names.take(pa.array(victim)), "aggressor": names.take(pa.array(aggressor)),
         "slowdown": scenario.slowdown.ravel()}
    )  # fmt: skip


def run(scale: float = 1.0) -> list[Figure]:
    """Return the figures for ``10 * scale`` seeds, but at least two."""
    seeds = SEEDS[: max(2, min(len(SEEDS), round(10 * scale)))]
    results = [simulate_policies(seed) for seed in seeds]
    shares = np.array([_gain(outcomes, "advised") / _gain(outcomes, "oracle") for outcomes in results])
    low, high = np.percentile(shares, [25, 75])
    share = float(shares.mean())
    means = {name: float(np.mean([outcomes[name].mean for outcomes in results])) for name in results[0]}
    latencies = ", ".join(f"{name} {mean:.3f}" for name, mean in means.items())
    extra_pending = [outcomes["advised"].pending - outcomes["least-loaded"].pending for outcomes in results]
    pending = {
        name: sum(outcomes[name].pending for outcomes in results)
        for name in ("least-loaded", "predecessor", "advised")
    }
    informed_share = float(np.mean([_gain(outcomes, "informed") / _gain(outcomes, "oracle") for outcomes in results]))
    return [
        *(_summarize_gain(results, policy) for policy in ("advised", "least-used", "informed", "oracle")),
        Figure(
            "fraction of the oracle's gain over least loaded",
            share,
            "",
            spread=float((high - low) / share),
            goal=f">= {_GOAL}",
            met=share >= _GOAL,
            note=f"seeds {seeds[0]} to {seeds[-1]}; worst {shares.min():.2f}; mean latency: {latencies}",
        ),
        Figure(
            "the same fraction with the true slowdowns",
            informed_share,
            "",
            note="same rules and times; one replay per cluster, so chance contributes to the difference",
        ),
        Figure(
            "additional pending pods compared with least loaded, worst seed",
            float(max(extra_pending)),
            "pods",
            goal="<= 0",
            met=max(extra_pending) <= 0,
            note=", ".join(f"{name} {pods:.0f}" for name, pods in pending.items()),
        ),
    ]


def _summarize_gain(results: list[dict[str, Outcome]], policy: str) -> Figure:
    shares = [share_won_back(outcomes, policy) for outcomes in results]
    name = f"{policy}: share of the lost time won back, mean"
    return Figure(name, float(np.mean(shares)), "", note=f"worst {min(shares):.2f}")


def share_won_back(outcomes: dict[str, Outcome], policy: str) -> float:
    """Return the share of the least-loaded policy's lost time that another one wins back."""
    return _gain(outcomes, policy) / (outcomes["least-loaded"].mean - 1.0)


def _gain(outcomes: dict[str, Outcome], policy: str) -> float:
    return outcomes["least-loaded"].mean - outcomes[policy].mean
