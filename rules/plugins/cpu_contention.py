"""Estimates the time that a new pod adds on each node through the CPU, in seconds per second.

A request's time is its CPU time, which grows with the node's load, plus the wait for a free CPU. Batch work does not
make anyone wait for a response, so only half of the work that it fails to do counts.
"""

from typing import Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats
from rules.view.cpu_work import CpuWork

_BATCH_WEIGHT: Final = 0.5
#: The load varies around its estimate, so the time is a mean over these factors.
_SWINGS: Final = np.array([0.85, 1.0, 1.15]).reshape(3, 1, 1)
#: The wait per CPU second on a node that is just full, and the power of the load with which it rises until then.
_FULL_WAIT: Final = 2.0
_WAIT_POWER: Final = 6
#: A pod that uses less is placed as if it used this many cores.
_MIN_WORK: Final = 0.001


class AddedTime(NamedTuple):
    """The time that a pod adds, in seconds per second.

    Attributes:
        alone: The pod's own time on an idle node of the fastest type.
        own: By node, the pod's own time there.
        neighbours: By node, the rise in the time of the other pods.
        load: By node, the share of its CPUs that would be in use.
    """

    alone: float
    own: Floats
    neighbours: Floats
    load: Floats


def estimate_added_time(workload: int, cpu: CpuWork) -> AddedTime:
    """Estimate the time that one more pod of a workload adds on each node. The workload's work must be known."""
    work = max(float(cpu.per_pod[workload]), _MIN_WORK)
    is_service = bool(cpu.is_service[workload])
    added = np.array([[0.0], [work]])  # without and with the pod
    service = np.maximum(cpu.service, 0.0) * cpu.pace
    batch = np.maximum(cpu.batch, 0.0)
    scale = _SWINGS / cpu.cores
    service_share = scale * (service + added * is_service * cpu.pace)
    batch_share = scale * (batch + added * (not is_service))

    load = service_share + batch_share
    for _ in range(2):  # The load lengthens the requests, which raises the load.
        stretch = np.exp(cpu.inflation * np.minimum(load, 1.0))
        load = batch_share + service_share * stretch
    overload = np.maximum(load, 1.0)
    per_service = (stretch * (1.0 + _FULL_WAIT * (load / overload) ** _WAIT_POWER * overload)).mean(axis=0)
    per_batch = _BATCH_WEIGHT * (2.0 - 1.0 / (stretch * overload)).mean(axis=0)

    neighbours = service * (per_service[1] - per_service[0]) + batch * (per_batch[1] - per_batch[0])
    if is_service:
        return AddedTime(work * float(cpu.pace.min()), work * cpu.pace * per_service[1], neighbours, load[1, 1])
    return AddedTime(work * _BATCH_WEIGHT, work * per_batch[1], neighbours, load[1, 1])
