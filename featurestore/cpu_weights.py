"""The CPU time that a pod can win against another on a full node. Incidents and pairs share these rules.

The kernel shares CPU time by request, but only among the pods of one cgroup. Each Guaranteed pod competes with the
Burstable pods as a group, so a small request proves nothing if either pod is Guaranteed. The group of BestEffort pods
has the lowest weight, and runs after both. The weights of a workload's pods on one node add up.

A priority only divides blame. It neither refutes a measured slowdown nor clears a pod.
"""

from typing import Final

import numpy as np

from featurestore.array_types import Floats, Mask, Singles

#: The kubelet gives a pod without a CPU request the weight of this many cores.
_MIN_CORES: Final = 0.002
#: With cgroup v2, any request of up to this many cores gets the lowest weight.
LOWEST_WEIGHT_CORES: Final = 0.026


def find_weight(cpu_request: Floats | Singles, memory_request: Floats | Singles) -> Floats:
    """Return the weights of pods in cores: 0 for BestEffort, and NaN if the CPU request is unknown.

    Examples:
        >>> find_weight(np.array([0.5, 0, 0]), np.array([0, 1e6, 0]))
        array([0.5  , 0.002, 0.   ])
    """
    has_request = (cpu_request > 0) | (memory_request > 0)
    weight = np.where(has_request, np.maximum(cpu_request, _MIN_CORES), cpu_request)
    return np.asarray(weight, np.float64)


def round_up(weight: Floats) -> Floats:
    """Return the most that pods can weigh. With cgroup v2, ten pods of 1m each weigh as much as ten of 26m."""
    return np.where(weight > 0, np.maximum(weight, LOWEST_WEIGHT_CORES), weight)


def measure_priority(weight: Floats, victim_weight: Floats | float, may_be_guaranteed: Mask) -> Floats:
    """Return the CPU time that neighbours win against a victim, from 0 to 2. It is 1 at equal or unknown weights.

    Args:
        weight: The weight of each neighbour, or NaN.
        victim_weight: That of the victim's pod.
        may_be_guaranteed: Whether either of the two may have the QoS class Guaranteed.

    Examples:
        >>> measure_priority(np.array([0.25, 0.25, 0, np.nan]), 1.0, np.array([False, True, True, False])).round(3)
        array([0.4  , 1.   , 0.004, 1.   ])
    """
    cores = np.maximum(weight, _MIN_CORES)
    share = cores / (cores + np.maximum(victim_weight, _MIN_CORES))
    priority = np.nan_to_num(2 * share, nan=1.0)
    may_win_more = may_be_guaranteed & (weight > 0)
    return np.asarray(np.where(may_win_more, np.maximum(priority, 1.0), priority))
