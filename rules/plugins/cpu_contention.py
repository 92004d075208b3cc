"""Estimates the time that a new pod adds on each node through the CPU.

The time of a node's pods is their work times `featurestore.numeric.queueing.predict_stretch`. That sum is convex in
the work of services and of batch pods, so a pod never adds less on a node that has more of either. The plan's
forecast uses each service's learned curve instead, but for placement those curves won no more than this one formula.

A node without metrics, or one whose newest pods stay Pending, counts at best as a median node.
"""

from typing import Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats
from featurestore.numeric.queueing import predict_stretch
from rules.view.cpu_work import CpuWork

#: Nobody waits for a response from batch work, so its time counts with this share.
_BATCH_WEIGHT: Final = 0.25
#: Batch work empties the caches, so it counts this many further times in the inflation of a service's CPU time.
_BATCH_INFLATION: Final = 8.0
#: A pod that uses less is placed as if it used this many cores.
_MIN_WORK: Final = 0.001


class LoadCost(NamedTuple):
    """The time that a pod adds on each node, as shares of its time alone on the fastest node type.

    Attributes:
        node_type: What the pod loses because the node's type is slower.
        own: What it loses through the node's load.
        neighbours: What the other pods lose.
        load: The share of the node's CPUs that would be in use.
    """

    node_type: Floats
    own: Floats
    neighbours: Floats
    load: Floats


def estimate_load_cost(workload: int, cpu: CpuWork) -> LoadCost:
    """Estimate the time that one more pod of a workload adds on each node. The workload's work must be known."""
    is_service = bool(cpu.is_service[workload])
    pace = cpu.pace if is_service else np.ones(len(cpu.pace))
    work = max(float(cpu.per_pod[workload]), _MIN_WORK) * pace
    service = np.maximum(cpu.service, 0.0) * cpu.pace
    batch = np.maximum(cpu.batch, 0.0)
    load = (service + batch + work) / cpu.cores
    before, after = predict_stretch(np.array([service + batch, service + batch + work]), cpu.cores, cpu.inflation)

    own = after - 1.0
    neighbours = (service + _BATCH_WEIGHT * batch) * (after - before) / work
    by_caches = _BATCH_INFLATION * cpu.inflation / cpu.cores
    if is_service:
        own += by_caches * batch
    else:
        own *= _BATCH_WEIGHT
        neighbours += by_caches * service
    relative_pace = pace / pace.min()
    return LoadCost(relative_pace - 1.0, own * relative_pace, neighbours * relative_pace, load)
