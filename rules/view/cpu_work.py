"""The CPU work on each node: what was last measured, corrected for the pods that have come and gone since.

*Work* is in cores. That of a service is the CPU that it would use on a node of average pace, because the same
requests take more CPU time on a slow node. Batch work uses the same cores anywhere, and gets less done.
See `featurestore.store.reads.cpu_usage` for the terms pace and inflation.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Floats, Ids, Ints, Mask
from featurestore.arrow_conversion import to_codes, to_floats, to_ints, to_mask
from pipeline.objects.workloads import is_batch
from pipeline.records import Pod
from rules.view.function_arrays import Functions
from rules.view.node_arrays import Nodes

#: A workload's usage counts as known from this number of windows.
MIN_WINDOWS: Final = 3
#: A node that reports no CPUs is taken to have this many, so that it counts as full.
_MIN_CORES: Final = 0.001
#: An assumed pod counts this many times, because another replica of the webhook may have sent one to the same node.
ASSUMED_WEIGHT: Final = 2.0
#: The share of its present deviation from the usual usage that a pod is expected to keep.
_PERSISTENCE: Final = 0.4
#: A node is stalled if this many of its newest pods have been Pending for this long. One may have a fault of its own.
_STALLED_PODS: Final = 2
_STALLED_AFTER: Final = timedelta(minutes=5)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class CpuWork:
    """The work of one pod of each workload, and the total on each node.

    Arrays by workload follow `Functions.names`, and have a last entry for all unknown workloads.

    Attributes:
        measured_at: The end of the newest measurement.
        per_pod: By workload, the work of one pod, or NaN if it is unknown.
        start_cores: By workload, what a pod uses while it starts, or NaN if no start was seen.
        windows: By workload, the number of windows in the last day.
        is_service: By workload, whether someone waits for its responses. A Job is batch work, and so is a workload
            with bursty usage whose requests are not counted.
        cores: By node, its allocatable CPUs.
        is_measured: By node, whether it has a measurement.
        is_stalled: By node, whether it has stopped starting pods, so that its low load promises nothing.
        service: By node, the work of services.
        batch: By node, all other work.
    """

    measured_at: datetime
    inflation: float
    per_pod: Floats
    start_cores: Floats
    windows: Ints
    is_service: Mask
    cores: Floats
    pace: Floats
    is_measured: Mask
    is_stalled: Mask
    service: Floats
    batch: Floats

    def find_row(self, workload: int) -> int:
        """Return the position of a workload in the arrays by workload."""
        return min(workload, len(self.per_pod) - 1)

    def add_pods(self, workload: Ids, node: Ids, requests: Floats, is_new: Mask, count: Floats) -> CpuWork:
        """Return the work after pods were added, or removed with a negative `count`. Arrays have one entry per pod.

        A pod whose work is unknown counts with its CPU request, unless the node's measurement includes it. A new
        pod counts at least with what it needs to start, and its request stands in for that too.
        """
        row = np.minimum(workload, len(self.per_pod) - 1)
        guess = np.minimum(requests, self.cores[node]) * (is_new | ~self.is_measured[node])
        usual = np.where(np.isnan(self.per_pod[row]), guess, self.per_pod[row])
        to_start = np.where(np.isnan(self.start_cores[row]), guess, self.start_cores[row])
        work = count * np.maximum(usual, to_start * is_new)
        service = np.bincount(node, work * self.is_service[row], len(self.pace))
        total = np.bincount(node, work, len(self.pace))
        return replace(self, service=self.service + service, batch=self.batch + total - service)


def read_cpu_work(
    tables: Mapping[str, pa.Table], nodes: Nodes, functions: Functions, running: Ids, is_stalled: Mask
) -> CpuWork | None:
    """Return the work that remains without the recognised pods, or None if no node was measured.

    `running` has the workload of each pod in the cluster, or -1. Use `CpuWork.add_pods` to add those pods.
    """
    recent = tables["node_cpu"]
    node = to_codes(recent["node"], pa.array(nodes.names, pa.string()))
    recent = recent.filter(pa.array(node >= 0))
    node = node[node >= 0]
    if not len(node) or "cpu" not in nodes.allocatable:
        return None
    names = pa.array(functions.names, pa.string())
    size = len(names) + 1
    workload = to_codes(recent["workload"], names) % size
    pods = to_floats(recent["pods"])
    used = to_floats(recent["cpu_cores"])
    usual, start_cores, windows, is_service = _read_usual(tables["workload_cpu"], names, functions.is_workload)
    is_known = windows >= MIN_WINDOWS

    paces = tables["node_paces"].to_pydict()
    by_type = dict(zip(paces["node_type"], paces["pace"], strict=True))
    pace = np.array([by_type.get(name, 1.0) for name in nodes.types])[nodes.type_of]
    inflation = max(paces["inflation"], default=0.0)
    cores = np.maximum(nodes.allocatable["cpu"], _MIN_CORES)
    is_measured = np.bincount(node, minlength=len(nodes)) > 0
    work = used / np.where(is_service[workload], pace[node], 1.0)
    usual /= np.where(is_service, pace[is_measured].mean(), 1.0)

    measured_pods = np.bincount(workload, pods, size)
    present = np.divide(np.bincount(workload, work, size), measured_pods, out=usual.copy(), where=measured_pods > 0)
    per_pod = np.where(is_known, usual + np.where(is_service, 1.0, _PERSISTENCE) * (present - usual), np.nan)

    # Batch work without any pods has ended. The pods of a service were probably not recognised, and still run.
    is_counted = is_known & (~is_service | (np.bincount(running % size, minlength=size) > 0))
    remainder = np.where(is_counted[workload], _PERSISTENCE * (work - pods * per_pod[workload]), work)
    service = np.bincount(node, remainder * is_service[workload], len(nodes)).astype(np.float64)
    batch = np.bincount(node, remainder, len(nodes)) - service
    for by_node in (service, batch):
        by_node[~is_measured] = max(np.median(by_node[is_measured]), 0.0)
    return CpuWork(
        measured_at=pc.max(recent["measured_at"]).as_py(),
        inflation=inflation,
        per_pod=per_pod,
        start_cores=start_cores,
        windows=windows,
        is_service=is_service,
        cores=cores,
        pace=pace,
        is_measured=is_measured,
        is_stalled=is_stalled,
        service=service,
        batch=batch,
    )


def _read_usual(table: pa.Table, names: pa.Array, is_workload: Mask) -> tuple[Floats, Floats, Ints, Mask]:
    """Return each workload's usual cores, those to start, its windows, and whether it is a known service."""
    workload = to_codes(table["workload"], names)
    selected = np.append(is_workload, False)[workload]
    table = table.filter(pa.array(selected))
    rows = workload[selected]
    usual = np.zeros(len(names) + 1)
    usual[rows] = to_floats(table["cpu_cores"])
    start_cores = np.full(len(usual), np.nan)
    start_cores[rows] = to_floats(table["start_cores"])
    windows = np.zeros(len(usual), np.int64)
    windows[rows] = to_ints(table["windows"], 0)
    is_job = np.array([is_batch(name) for name in table["workload"].to_pylist()], np.bool_)
    is_service = np.zeros(len(usual), np.bool_)
    is_service[rows] = ~is_job & (to_mask(table["has_requests"]) | ~to_mask(table["is_bursty"]))
    return usual, start_cores, windows, is_service & (windows >= MIN_WINDOWS)


def find_stalled_nodes(pods: Sequence[Pod], nodes: Nodes, at: datetime) -> Mask:
    """Flag the nodes that are Ready but no longer start the pods that are bound to them."""
    stuck = [pod for pod in pods if pod.phase == "Pending" and at - pod.created > _STALLED_AFTER]
    suspects = {pod.node for pod in stuck}
    last_start: dict[str, datetime] = {}
    for pod in pods:
        if pod.node in suspects and pod.phase == "Running":
            last_start[pod.node] = max(pod.created, last_start.get(pod.node, pod.created))
    counts = Counter(pod.node for pod in stuck if pod.created >= last_start.get(pod.node, pod.created))
    return np.array([counts[name] >= _STALLED_PODS for name in nodes.names], np.bool_)
