"""The CPU time that a pod can win against another on a full node. Incidents and pairs use this one rule.

The kernel shares CPU time by request, but only among the pods of one cgroup. Each Guaranteed pod competes with the
Burstable pods as a group, so a small request proves nothing if either pod is Guaranteed. The group of BestEffort pods
has the lowest weight, and gives way to both.

A priority only divides blame. It neither refutes a measured slowdown nor clears a pod.
"""

from typing import Final

import numpy as np

from featurestore.array_types import Floats, Mask

#: The kubelet gives a pod without a CPU request the weight of this many cores.
_MIN_REQUEST: Final = 0.002


def measure_priority(request: Floats, victim_request: Floats | float, may_be_guaranteed: Mask) -> Floats:
    """Return the CPU time that neighbours win against a victim, from 0 to 2. It is 1 at equal or unknown weights.

    Args:
        request: The CPU request of one pod of each neighbour in cores, or NaN.
        victim_request: That of the victim.
        may_be_guaranteed: Whether either of the two may have the QoS class Guaranteed.

    Examples:
        >>> measure_priority(np.array([0.25, 0.25, 0, np.nan]), 1.0, np.array([False, True, True, False])).round(3)
        array([0.4  , 1.   , 0.004, 1.   ])
    """
    weight = np.maximum(request, _MIN_REQUEST)
    share = weight / (weight + np.maximum(victim_request, _MIN_REQUEST))
    priority = np.nan_to_num(2 * share, nan=1.0)
    may_win_more = may_be_guaranteed & (request > 0)
    return np.asarray(np.where(may_win_more, np.maximum(priority, 1.0), priority))
