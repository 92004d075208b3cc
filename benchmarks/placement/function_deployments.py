"""Replay the functions of `benchmarks.placement.policies` as Deployments, which get only capped terms.

The scheduler spreads the pods of each function over the nodes, with and without advice.
"""

from functools import partial
from typing import Final
from unittest.mock import patch

import msgspec
import numpy as np

from benchmarks.placement.policies import simulate_policies
from benchmarks.placement.replay.advisor_policy import AdvisorPolicy
from benchmarks.placement.replay.baselines import LeastLoaded
from benchmarks.placement.replay.policy_registry import POLICIES
from benchmarks.placement.replay.scheduling import Cluster
from benchmarks.reporting import Figure
from featurestore.array_types import Floats, Mask
from pipeline.records import Pod

#: Never develop with these seeds.
_SEEDS: Final = range(14_301, 14_307)
#: The scheduler's tie-breaks alone can change the lost time of one replay by more than the advice does.
_REPLAYS: Final = 16


def run(scale: float) -> list[Figure]:
    """Return the share of the lost time that the advice wins back."""
    policies = {"alone": lambda _: _Spreading, "advised": lambda settings: partial(_Advised, policy=settings)}
    with patch.dict(POLICIES, policies, clear=True):
        results = [simulate_policies(seed, replays=_REPLAYS) for seed in _SEEDS[: max(round(scale * len(_SEEDS)), 1)]]
    shares = [(each["alone"].mean - each["advised"].mean) / (each["alone"].mean - 1) for each in results]
    mean = float(np.mean(shares))
    unserved = sum(each["advised"].unserved - each["alone"].unserved for each in results)
    note = f"worst {min(shares):.2f}; {unserved:.0f} more activations were never served"
    return [Figure("share of the lost time won back, mean", mean, "", goal=">= 0", met=mean >= 0, note=note)]


def _score_spreading(cluster: Cluster, pod: int, fits: Mask) -> Floats:
    """Return the points of the scheduler's default spreading over nodes."""
    replicas = np.zeros(len(fits))
    by_node = cluster.pods_by_function[cluster.scenario.pods.function[pod]]
    replicas[list(by_node)] = list(by_node.values())
    cost = np.rint(replicas * np.log(fits.sum() + 2) + 2)
    return np.asarray(-200 * cost / cost.max(where=fits, initial=1))


class _Spreading(LeastLoaded):
    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        requested_share, pod_counts = self._cluster.allocation_costs(pod)
        scores = _score_spreading(self._cluster, pod, fits) - 100 * requested_share
        return self._cluster.choose_cheapest(fits, -scores, pod_counts)


class _Advised(AdvisorPolicy):
    def _pod_record(self, pod: int, node: str) -> Pod:
        return msgspec.structs.replace(super()._pod_record(pod, node), owner_kind="ReplicaSet", owner_name="function")

    def _score(self, pod: int, feasible: Mask) -> Floats:
        return super()._score(pod, feasible) + _score_spreading(self._cluster, pod, feasible)
