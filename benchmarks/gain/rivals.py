"""Load-aware scheduler plugins, modelled from their documented formulas and defaults. Memory is left out.

They run inside the scheduler, so they see each binding at once. They get new measurements every minute.
"""

from collections.abc import Callable, Mapping
from typing import Final

import numpy as np

from benchmarks.gain.world import NODES, Placer, Run, Steering
from featurestore.array_types import Floats

_HISTORY_MINUTES: Final = 15


class _Plugin:
    """Measures the usage of the nodes in each minute, and that of the pods in the last one."""

    def __init__(self, run: Run) -> None:
        self.run = run
        self.node_usage = np.zeros((run.end, NODES))
        self.pod_usage = np.zeros(len(run.node))
        self._measured_until = 0

    def admit(self, replicas: list[int], minute: int) -> None:
        if not replicas:
            return
        rows = self.run.measure_usage(np.arange(max(self._measured_until, minute - _HISTORY_MINUTES), minute))
        np.add.at(self.node_usage, (rows["minute"], rows["node"]), rows["cpu"])
        is_last = (rows["minute"] == minute - 1) & (rows["replica"] >= 0)
        self.pod_usage[rows["replica"][is_last]] = rows["cpu"][is_last]
        self._measured_until = minute

    def sum_by_node(self, by_replica: Floats) -> Floats:
        return np.bincount(self.run.node + 1, by_replica, NODES + 1)[1:].astype(float)

    def predict_load(self, replica: int, minute: int, minutes: int, guess: Floats) -> Floats:
        """Return each node's mean load with the pod. A pod that is too new counts with its workload's guess."""
        guess = guess[self.run.world.owner]
        unmeasured = self.sum_by_node(guess * (self.run.born >= minute - 1))
        used = self.node_usage[minute - minutes : minute].mean(axis=0)
        return np.asarray((used + unmeasured + guess[replica]) / self.run.cores)

    def find_request(self, replica: int) -> float:
        return float(self.run.request[self.run.world.owner[replica]])

    def replace_request_score(self, replica: int, score: Floats) -> Steering:
        return Steering(bonus=score + 100 * (self.run.requested + self.find_request(replica)) / self.run.cores)


class _TargetLoadPacking(_Plugin):
    """Fills nodes up to a load of 40 %."""

    def steer(self, replica: int, minute: int) -> Steering:
        guess = np.where(np.isfinite(self.run.limit), self.run.limit, 1.5 * self.run.request)
        load = self.predict_load(replica, minute, _HISTORY_MINUTES, guess)
        score = np.where(load <= 0.4, 40 + 150 * load, np.maximum(40 * (1 - load) / 0.6, 0))
        return self.replace_request_score(replica, score)


class _LoadVariationRiskBalancing(_Plugin):
    """Prefers a low sum of the load's mean and standard deviation."""

    def steer(self, replica: int, minute: int) -> Steering:
        recent = self.node_usage[minute - _HISTORY_MINUTES : minute] / self.run.cores
        load = np.minimum(recent.mean(axis=0) + self.find_request(replica) / self.run.cores, 1)
        return Steering(bonus=-50 * (load + recent.std(axis=0)))


class _Koordinator(_Plugin):
    """Prefers a low load, and filters nodes above 65 %. If no node passes, the pod starts anyway."""

    def steer(self, replica: int, minute: int) -> Steering:
        load = self.predict_load(replica, minute, 5, 0.85 * self.run.request)
        return Steering(bonus=-100 * np.minimum(load, 1) - 1e4 * (load > 0.65))


class _LeastUsed(_Plugin):
    """A tuned plugin: the least used node of the last minute, at five times the weight."""

    def steer(self, replica: int, minute: int) -> Steering:
        used = self.sum_by_node(np.where(self.run.born >= minute - 1, self.run.held, self.pod_usage))
        return self.replace_request_score(replica, -500 * (used + self.find_request(replica)) / self.run.cores)


RIVALS: Final[Mapping[str, Callable[[Run], Placer]]] = {
    "Koordinator": _Koordinator,
    "Trimaran TargetLoadPacking": _TargetLoadPacking,
    "Trimaran LoadVariationRiskBalancing": _LoadVariationRiskBalancing,
    "Tuned least-used scheduler": _LeastUsed,
}
