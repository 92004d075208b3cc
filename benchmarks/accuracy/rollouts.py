"""Rollouts that make a service slower, and harmless ones that coincide with another change.

Three services and a worker on each node run for five hours. Each service has its own daily cycle, load curve and
drifting latency, and nodes and pods differ in speed. Half of the clusters report no pressure.
"""

from itertools import cycle, islice
from typing import Final

import numpy as np
import pandas as pd
from scipy.signal import lfilter

from benchmarks.accuracy.scoring import SEEDS, ScorecardRow, Scores, score_count, score_share
from colocation_advisor import analyze
from diagnosis.causes.rollouts import find_slow_revisions
from featurestore.array_types import Floats
from pipeline.importers.frames import convert_windows

SERVICE: Final = "shop/deployment/cart"
START: Final = pd.Timestamp("2026-01-05 09:00", tz="UTC")
ROLLOUT_MINUTE: Final = 182
HARMFUL: Final = ("slower", "slower on mixed nodes", "slower on new nodes", "slower with a warm-up")
HARMLESS: Final = (
    "nothing",
    "warm-up",
    "traffic peak",
    "scale-out",
    "raised request",
    "lowered request",
    "noisy node",
    "slower node",
    "slower node type",
    "backend",
)
_MINUTES: Final = np.arange(300)
_NODES: Final = 10
_CORES: Final = 8.0


class _Simulation:
    """A cluster in which `SERVICE` is rolled out under the circumstances that `kind` names."""

    def __init__(self, kind: str, rng: np.random.Generator) -> None:
        self._kind = kind
        self._rng = rng
        self._replicas = int(rng.integers(3 if kind == "slower on new nodes" else 1, 6))
        self._is_after = ROLLOUT_MINUTE + rng.integers(-5, 6) <= _MINUTES
        self._node_factor = rng.lognormal(0, 0.04, _NODES)
        self._node_types = np.full(_NODES, "fast")
        has_burst = np.repeat(rng.random((_NODES, _MINUTES.size // 10)) < 0.1, 10, axis=1)
        self._worker_cores = rng.uniform(1, 2, (_NODES, 1)) + 2 * has_burst
        unused = slice(self._replicas, None)
        if kind == "noisy node":
            self._worker_cores[unused] = rng.uniform(6, 7)
        elif kind == "slower node":
            self._node_factor[self._replicas] *= rng.uniform(1.3, 2)
        elif kind == "slower node type":
            self._node_factor[unused] *= rng.uniform(1.3, 2)
            self._node_types[unused] = "slow"
        elif kind.endswith("request"):
            self._worker_cores[:] = rng.uniform(5, 6)

    def run(self) -> pd.DataFrame:
        pods = [*self._serve("cart"), *self._serve("search"), *self._serve("login")]
        for node, cores in enumerate(self._worker_cores):
            usage = cores * self._rng.lognormal(0, 0.03, _MINUTES.size)
            pods.append(self._place("batch/statefulset/worker", f"worker-{node}", node).assign(cpu_cores=usage))
        windows = pd.concat(pods, ignore_index=True)
        return windows.drop(columns="cpu_pressure") if self._rng.random() < 0.5 else windows

    def _place(self, workload: str, pod: str, node: int) -> pd.DataFrame:
        rows = pd.DataFrame({"time": START + pd.to_timedelta(_MINUTES, unit="min"), "workload": workload, "pod": pod})
        return rows.assign(node=f"n{node}", node_type=str(self._node_types[node]), node_cpu_cores=_CORES)

    def _choose_new_nodes(self) -> range:
        if self._kind == "scale-out":
            return range(2 * self._replicas)
        if self._kind in ("slower on new nodes", "noisy node", "slower node type"):
            return range(self._replicas, 2 * self._replicas)
        shift = {"slower node": 1, "slower on mixed nodes": self._replicas // 2}.get(self._kind, 0)
        return range(shift, shift + self._replicas)

    def _drift(self, deviation: float) -> Floats:
        return np.asarray(np.exp(lfilter([0.31], [1, -0.95], self._rng.normal(0, deviation, _MINUTES.size))))

    def _serve(self, name: str) -> list[pd.DataFrame]:
        rng = self._rng
        kind = self._kind
        traffic = (1 + 0.35 * np.sin(2 * np.pi * (_MINUTES / 1440 + rng.random()))) * self._drift(0.05)
        base_s = rng.uniform(0.01, 0.1) * self._drift(0.04)
        if kind == "backend":
            base_s[self._is_after] *= rng.uniform(1.3, 2)
        # Each pod has a node, a first minute and a last one.
        lives = [(node, 0, _MINUTES.size) for node in rng.choice(_NODES, self._replicas, replace=False)]
        if name == "cart":
            lives = [(node, 0, ROLLOUT_MINUTE + node) for node in range(self._replicas)]
            lives += [
                (node, ROLLOUT_MINUTE + turn, _MINUTES.size) for turn, node in enumerate(self._choose_new_nodes())
            ]
            if kind in ("traffic peak", "scale-out"):
                traffic[self._is_after] *= rng.uniform(1.4, 2.2)
            if kind == "scale-out":  # Its own database slows down with the total traffic.
                base_s *= traffic
        is_running = np.array([(first <= _MINUTES) & (last >= _MINUTES) for _, first, last in lives])
        load = traffic * self._replicas / is_running.sum(axis=0)
        base_s *= 1 + rng.uniform(0.1, 0.5) * load**2
        regression = 1.3 * (2.5 / 1.3) ** (rng.random() ** 2) if kind in HARMFUL else 1.0
        warm_up_minutes = rng.uniform(*{"warm-up": (5, 40), "slower with a warm-up": (3, 8)}.get(kind, (0.5, 2)))
        noise = rng.uniform(0.04, 0.15)
        pods = []
        for number, (node, first, _) in enumerate(lives):
            latency_s = base_s * self._node_factor[node] * rng.lognormal(rng.normal(0, 0.03), noise, _MINUTES.size)
            revision = "7d9f8c6b54"
            request = 0.5
            if first:
                revision = "5c6b7f9d88"
                request = {"raised request": 1.0, "lowered request": 0.2}.get(kind, request)
                latency_s *= regression * (1 + 2 * np.exp(-np.maximum(_MINUTES - first, 0) / warm_up_minutes))
            waiting = (self._worker_cores[node] / _CORES) ** 4 / request
            requests = rng.poisson(1200 * load)
            pod = self._place(f"shop/deployment/{name}", f"{name}-{revision}-xxxx{'bcdfghjklmnpqrs'[number]}", node)
            pod = pod.assign(requests=requests, latency_sum_s=requests * latency_s * (1 + waiting))
            pod = pod.assign(cpu_cores=0.2 * load, cpu_request_cores=request, cpu_pressure=0.2 * waiting)
            pods.append(pod[is_running[number]])
        return pods


def simulate_rollout(kind: str, *seed: int) -> pd.DataFrame:
    """Return the windows around a rollout of a kind in `HARMFUL` or `HARMLESS`."""
    return _Simulation(kind, np.random.default_rng(seed)).run()


def _is_blamed(windows: pd.DataFrame) -> bool:
    """Run the whole analysis only if there is a slow revision, because it takes ten times as long."""
    rows, _ = convert_windows(windows)
    return bool(find_slow_revisions(rows)) and "rollout" in set(analyze(windows).other_causes["cause"])


def _measure_rollouts(seed: int) -> Scores:
    kinds = pd.Series([*islice(cycle(HARMFUL), 20), *islice(cycle(HARMLESS), 40)])
    is_blamed = pd.Series([_is_blamed(simulate_rollout(kind, seed, number)) for number, kind in enumerate(kinds)])
    is_harmful = kinds.isin(HARMFUL)
    return {"recall": score_share(is_blamed[is_harmful]), "false findings": score_count(is_blamed[~is_harmful])}


ROWS: Final = (ScorecardRow("services: rollouts", _measure_rollouts, SEEDS[:1]),)
