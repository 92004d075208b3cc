"""What the advice is worth where the truth is known: ``colocate simulate`` on the simulated clusters.

Two stretches of load of the same cluster are imported one behind the other, as records that name their node; the
product learns from the first and each policy places the pods of the second, whose runs then slow each other by the
true slowdowns. Pods come and go: a stretch is made of episodes, in each of which a function's pods stand on other
nodes. The gain of a policy is by how much it lowers the mean latency (as a multiple of the time alone) below that of
the least loaded nodes.
"""

import sys
import tempfile
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.reporting import Figure, table
from benchmarks.simulation import cluster
from jobs import config, import_history
from jobs.simulation import run as simulation_run
from jobs.simulation.run import Outcome

#: Nothing was tuned on these, and nobody looked at them before they were fixed here. 95,101 to 95,110, 95,201 to
#: 95,210 and 95,301 to 95,310 were reported once; 71,001 to 71,040 are for tuning.
SEEDS = tuple(range(95_401, 95_411))
SETTING = cluster.ScenarioConfig(activations=20_000, busy=1.2, renewed=0.0)
#: Episodes of each of the two stretches.
EPISODES = 8
_BEGIN = datetime(2026, 1, 5, tzinfo=UTC)
_GOAL = 0.85
_CLUSTER = "simulated"


def outcomes(seed: int, setting: cluster.ScenarioConfig = SETTING) -> dict[str, Outcome]:
    """Return the outcomes by policy in the world of *seed*."""
    world = cluster.draw_scenario(seed, setting)
    parts, at = [], 0.0
    for episode in range(2 * EPISODES):
        if episode == EPISODES:
            half = at
        records = _episode(world, episode)
        parts.append(_records(world, records, at, f"{episode}"))
        at += float(records.end.max()) + 1.0
    records = pa.concat_tables(parts)
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        pq.write_table(records, home / "activations.parquet")
        pq.write_table(_truth(world), home / "truth.parquet")
        settings = config.Settings(store=config.StoreSettings(path=home / "db", spool=home / "spool"))
        now = _BEGIN + timedelta(seconds=at)
        import_history.import_files(
            settings, "activations", [home / "activations.parquet"], cluster=_CLUSTER, now=lambda: now
        )
        found = simulation_run.run_simulation(
            settings,
            _CLUSTER,
            now=now,
            since=_BEGIN,
            split=_BEGIN + timedelta(seconds=half),
            until=now,
            seed=seed,
            truth=home / "truth.parquet",
        )
    return {each.policy: each for each in found.outcomes}


def _episode(world: cluster.Scenario, number: int) -> cluster.Records:
    """Run the cluster for a while, with every function's pods on nodes of this *number*."""
    setting = replace(
        world.setting, activations=world.setting.activations // EPISODES, days=world.setting.days / EPISODES
    )
    other = cluster.draw_scenario(1_000_000 + 100 * world.seed + number, setting)
    return cluster.run(replace(world, setting=setting, hosts=other.hosts), repeat=number)


def _records(world: cluster.Scenario, part: cluster.Records, shift: float, name: str) -> pa.Table:
    """Return *part* as a file to import, *shift* seconds from the begin on."""
    at = np.flatnonzero(part.node >= 0)
    begin = round((_BEGIN.timestamp() + shift) * 1e6)
    start, end = (np.round(times[at] * 1e6).astype(np.int64) for times in (part.start, part.end))
    kind = pa.timestamp("us", tz="UTC")
    return pa.table(
        {
            "activation_id": pa.array([f"{name}-{row}" for row in at.tolist()]),
            "function": pa.array([f"guest/f{f}" for f in part.function[at].tolist()]),
            "start": pa.array(np.maximum(start, 0) + begin, kind),
            "end": pa.array(np.maximum(end, 1) + begin, kind),
            "init_ms": pa.array(part.initialisation[at] * 1000.0, mask=~part.cold[at]),
            "status_code": pa.array(np.zeros(len(at), np.int32)),
            "node": pa.array([f"n{k}" for k in part.node[at].tolist()]),
            "node_type": pa.array([f"t{world.node_type[k]}" for k in part.node[at].tolist()]),
        }
    )


def _truth(world: cluster.Scenario) -> pa.Table:
    victim, aggressor = np.divmod(np.arange(world.slowdown.size), len(world.slowdown))
    names = pa.array([f"guest/f{f}" for f in range(len(world.slowdown))])
    return pa.table(
        {"victim": names.take(pa.array(victim)), "aggressor": names.take(pa.array(aggressor)),
         "slowdown": world.slowdown.ravel()}
    )  # fmt: skip


def run(scale: float = 1.0) -> list[Figure]:
    """Return the figures over ``10 * scale`` seeds (at least two)."""
    seeds = SEEDS[: max(2, min(len(SEEDS), round(10 * scale)))]
    found = [outcomes(seed) for seed in seeds]
    shares = np.array([_gain(each, "advised") / _gain(each, "oracle") for each in found])
    low, high = np.percentile(shares, [25, 75])
    share = float(shares.mean())
    means = {name: float(np.mean([each[name].mean for each in found])) for name in found[0]}
    latencies = ", ".join(f"{name} {mean:.3f}" for name, mean in means.items())
    more = [each["advised"].pending - each["least-loaded"].pending for each in found]
    left = {name: sum(each[name].pending for each in found) for name in ("least-loaded", "predecessor", "advised")}
    bound = float(np.mean([_gain(each, "informed") / _gain(each, "oracle") for each in found]))
    return [
        Figure(
            "share of the oracle's gain over least loaded",
            share,
            "",
            spread=float((high - low) / share),
            goal=f">= {_GOAL}",
            met=share >= _GOAL,
            note=f"seeds {seeds[0]} to {seeds[-1]}; worst {shares.min():.2f}; mean latency: {latencies}",
        ),
        Figure(
            "the same share of the advice, had it learned the true slowdowns",
            bound,
            "",
            note="the same rules at the same moments; what the advice lacks of it, the estimates of slowdowns lose",
        ),
        Figure(
            "pending pods above least loaded's, worst seed",
            float(max(more)),
            "pods",
            goal="<= 0",
            met=max(more) <= 0,
            note=", ".join(f"{name} {pods}" for name, pods in left.items()),
        ),
    ]


def _gain(found: dict[str, Outcome], policy: str) -> float:
    return found["least-loaded"].mean - found[policy].mean


if __name__ == "__main__":
    figures = run(float(sys.argv[1]) if len(sys.argv) > 1 else 1.0)
    print(table(figures))
    sys.exit(any(figure.met is False for figure in figures))
