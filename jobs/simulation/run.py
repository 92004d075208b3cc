"""``colocate simulate``: what policies of placement would have made of a cluster's recorded history.

What a policy came to, in figures.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

import msgspec
import numpy as np
import pyarrow as pa

from featurestore.engines.base import TrainingData
from featurestore.engines.local import fit_full
from featurestore.store import windows
from featurestore.store.database import Store
from featurestore.training.plan import to_micros, training_options
from featurestore.training.trainer import list_clusters
from jobs.config import Settings, wiring
from jobs.simulation.history import Period, build_scenario
from jobs.simulation.policies import POLICIES, REQUIRES_TRUTH
from jobs.simulation.replay import ReplayResult, replay_scenario
from jobs.simulation.scenario import Scenario
from pipeline import files
from pipeline.errors import BadInput
from pipeline.importers import tables
from pipeline.records import Window
from pipeline.timestamps import format_minute
from rules.view.policy import Mode

#: A run is slowed when it takes more than this many times what it takes alone.
SLOWED_FACTOR = 1.5


@dataclass(frozen=True, slots=True)
class Outcome:
    """Latencies are times what a run takes alone on its best hardware, from its arrival on.

    *mean* is over the runs that were served; in *p95*, *p99* and *slowed* (the share that took more than half as long
    again) a run that never was counts as endless. *pending* pods never got a node, *delayed* ones not at once;
    *nodes* had at least one pod.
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


def summarize_replay(policy: str, world: Scenario, replayed: ReplayResult) -> Outcome:
    """Sum up one replay of *world*."""
    load, state = world.load, replayed.state
    taken = (state.end - load.arrival) / load.work
    served = np.isfinite(taken)
    endless = np.where(served, taken, np.inf)
    own = world.pods.function >= 0
    nowhere = own & (replayed.node < 0)
    p95, p99 = np.quantile(endless, (0.95, 0.99), method="higher") if len(endless) else (np.nan, np.nan)
    return Outcome(
        policy=policy,
        mean=float(taken[served].mean()) if served.any() else float("nan"),
        p95=float(p95),
        p99=float(p99),
        slowed=float((endless > SLOWED_FACTOR).mean()) if len(endless) else float("nan"),
        pending=int(nowhere.sum()),
        delayed=int((replayed.waited & ~nowhere & own).sum()),
        unserved=int((~served).sum()),
        nodes=len(np.unique(replayed.node[own & (replayed.node >= 0)])),
        runs=len(endless),
        pods=int(own.sum()),
    )


Progress = Callable[[int, int], None]


@dataclass(frozen=True, slots=True)
class SimulationResult:
    """Outcomes by policy of one cluster: what was known was of [*since*, *split*), replayed was [*split*, *until*).

    *truth* is the file of the slowdowns that the replay went by; "": those learned from the replayed part itself.
    """

    cluster: str
    since: datetime
    split: datetime
    until: datetime
    truth: str
    outcomes: tuple[Outcome, ...]


class _Slowdown(msgspec.Struct, frozen=True):
    victim: str
    aggressor: str
    slowdown: float | None


def resolve_cluster(settings: Settings, name: str | None) -> str:
    """Return the cluster that is meant: the named one, else the served one, else the only one there is.

    Raises `BadInput` where there is no history, or none of that cluster, or several clusters to choose from.
    """
    if not settings.store.path.exists():
        raise BadInput(f"store.path: {settings.store.path}: no such file (colocate collect or import brings history)")
    known = list_clusters(settings, Store(settings.store.path, settings.store.deadline))
    name = name or settings.serve.cluster or (known[0] if len(known) == 1 else None)
    if name not in known:
        raise BadInput(
            f"--cluster: {f'no cluster {name!r}; ' if name else ''}name one of {', '.join(known) or 'none'}"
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
    truth: Path | None = None,
    mode: Mode = "prefer",
    progress: Progress = lambda done, of: None,
) -> SimulationResult:
    """Replay [*split*, *until*) of *cluster* under *policies* (default: all that can be); known is what was before.

    *split* is the middle by default. The default window is the one that learning looks at, up to the last start of a
    run. *truth* names a file of slowdowns; `truth_of` says of what form. *progress* is told how many of the policies
    are done. Raises `BadInput` for a policy that is not known, or that needs a truth which is not given, and where
    there is nothing to replay.
    """
    chosen = _select_policies(policies, truth)
    given = None if truth is None else read_true_slowdowns(truth)
    store = Store(settings.store.path, settings.store.deadline)
    window = store.read(lambda con: windows.choose_window(con, cluster, now, settings.learn.window))
    oldest = store.read(lambda con: windows.oldest_activation_start(con, cluster))
    if oldest is None:
        raise BadInput(f"cluster {cluster!r}: no activations in the history")
    newest = store.read(lambda con: windows.newest_activation_start(con, cluster, now)) or window.until
    window = Window(since or max(window.since, oldest), until or min(window.until, newest + timedelta(seconds=1)))
    if window.since >= window.until:
        raise BadInput(f"--since: {format_minute(window.since)} UTC is not before the end of the window")
    split = split or window.since + (window.until - window.since) / 2
    if not window.since < split < window.until:
        raise BadInput(f"--split: {format_minute(split)} UTC is not within the window")
    earlier = _load_period(settings, store, cluster, Window(window.since, split))
    laid = build_scenario(
        cluster, earlier, _load_period(settings, store, cluster, Window(split, window.until)), given
    )
    if given is not None and not len(laid.load.slowdown):
        raise BadInput(f"{truth}: none of its functions with a slowdown ran")
    limits = wiring.build_policy(settings, cluster, mode=mode)
    outcomes = []
    for done, name in enumerate(chosen):
        progress(done, len(chosen))
        made = POLICIES[name](limits)
        outcomes.append(
            summarize_replay(
                name, laid, replay_scenario(laid, made, seed=seed, step=settings.schedule.step.total_seconds())
            )
        )
    progress(len(chosen), len(chosen))
    return SimulationResult(cluster, window.since, split, window.until, str(truth or ""), tuple(outcomes))


def read_true_slowdowns(file: Path) -> pa.Table:
    """Read true slowdowns: victim, aggressor, slowdown (fraction; missing: none), of CSV, Parquet or a JSON array."""
    files.require_regular_file(file)
    if file.suffix != ".json":
        return tables.read_slowdowns(file)
    try:
        rows = msgspec.json.decode(file.read_bytes(), type=list[_Slowdown])
    except OSError as error:
        raise BadInput(f"{file}: {error.strerror}") from None
    except msgspec.MsgspecError as error:
        raise BadInput(f"{file}: {error}") from None
    for row in rows:
        if row.slowdown is not None and not math.isfinite(row.slowdown):
            raise BadInput(f"{file}: slowdown of {row.victim} beside {row.aggressor}: is not finite")
    return pa.Table.from_pylist([msgspec.to_builtins(row) for row in rows], tables.SLOWDOWNS)


def _select_policies(policies: Sequence[str], truth: Path | None) -> list[str]:
    for name in policies:
        if name not in POLICIES:
            raise BadInput(f"--policy: {name!r} is none; there are {', '.join(POLICIES)}")
        if name in REQUIRES_TRUTH and truth is None:
            raise BadInput(f"--policy: {name!r} needs the true slowdowns (--truth FILE)")
    asked = policies or [name for name in POLICIES if truth is not None or name not in REQUIRES_TRUTH]
    return [name for name in POLICIES if name in asked]


def _load_period(settings: Settings, store: Store, cluster: str, window: Window) -> Period:
    tables = windows.read_window(store, cluster, window)
    inputs = TrainingData(**tables, since=to_micros(window.since), until=to_micros(window.until))
    return Period(window, tables, fit_full(inputs, training_options(settings)))
