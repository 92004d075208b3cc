"""The memory that pods use, as opposed to the memory that they request.

The scheduler compares requests, but a node runs out of the memory that is used. A pod's *demand* is the peak of its
workload, or else its request. A node's *room* is the memory that pods can use there, minus their demand.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Floats, Ints
from featurestore.arrow_conversion import to_codes, to_floats
from featurestore.snapshot import index_memory_peaks, iter_rows, will_run_again
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName


class MemoryUsage:
    """The memory usage in one cluster's tables, in bytes.

    Attributes:
        peaks: The most memory that one pod of each workload used.
        recurring: The rows of ``peaks`` of the batch workloads that will run again.
        demand: The demand of each row of ``placements``.
        usable: By node, the memory that all its pods can use together.
        hidden: By node, the memory that is not requested, and still is no room. It is negative if pods use less than
            they request.
    """

    def __init__(self, tables: Mapping[str, pa.Table]) -> None:
        peaks = tables["peaks"]
        self.peaks = index_memory_peaks(peaks)
        self.recurring: list[dict[str, Any]] = [
            row | {"memory_request_bytes": row["memory_request_bytes"] or 0.0}
            for row in iter_rows(_select_workloads(peaks, filter(is_batch, self.peaks)))
            if will_run_again(row)
        ]
        self._daemon_peaks = defaultdict[str, dict[str, float]](dict)
        for row in iter_rows(_select_workloads(peaks, filter(is_daemon_set, self.peaks))):
            self._daemon_peaks[row["workload"]][row["node"]] = row["memory_peak_bytes"]

        pods = tables["placements"]
        requests = np.nan_to_num(to_floats(pods["memory_request_bytes"]))
        self.demand = self._estimate_demand(pods, requests)

        nodes = tables["nodes"]
        names = nodes["node"].to_pylist()
        allocatable = np.nan_to_num(to_floats(nodes["memory_bytes"]))
        node_demand = sum_by_node(names, pods, self.demand)
        # The system, or a pod without usage, may hold more memory than is reserved for it.
        available = to_floats(nodes["memory_capacity_bytes"]) - to_floats(nodes["memory_used_bytes"])
        usable = np.fmin(allocatable, available + node_demand)
        hidden = allocatable - usable + node_demand - sum_by_node(names, pods, requests)
        self.usable: dict[str, float] = dict(zip(names, usable.tolist(), strict=True))
        self.hidden: dict[str, float] = dict(zip(names, hidden.tolist(), strict=True))

    def estimate_needs(self, workload: str, nodes: Sequence[str], request: float, limit: float | None) -> Floats:
        """Return a new pod's memory on each node: its request, or its workload's peak up to its limit if higher."""
        peak = self.peaks.get(workload, 0.0)
        peaks = np.full(len(nodes), peak, float)
        if by_node := self._daemon_peaks.get(workload):
            peaks = np.array([by_node.get(node, peak) for node in nodes], float)
        return np.asarray(np.maximum(peaks.clip(max=limit or np.inf), request))

    def _estimate_demand(self, pods: pa.Table, requests: Floats) -> Floats:
        workload = to_codes(pods["workload"], pa.array(list(self.peaks), pa.string()))
        peaks = np.array([*self.peaks.values(), np.nan], float)[workload]
        daemons = np.flatnonzero(to_codes(pods["workload"], pa.array(list(self._daemon_peaks), pa.string())) >= 0)
        for row, pod in zip(daemons.tolist(), iter_rows(pods.take(daemons), ("workload", "node")), strict=True):
            peaks[row] = self._daemon_peaks[pod["workload"]].get(pod["node"], peaks[row])
        return np.where(np.isnan(peaks), requests, peaks)


def is_daemon_set(workload: str) -> bool:
    """Return whether a workload runs on every node, so that what it uses and does depends on the node."""
    return WorkloadName.parse(workload).kind == "daemonset"


class AbsentRuns:
    """The recurring runs that exceed their request, and have no pod on their node now.

    Attributes:
        rows: Their rows of ``peaks``, the largest last.
    """

    def __init__(self, recurring: Sequence[dict[str, Any]], pods: pa.Table, nodes: Mapping[str, int]) -> None:
        running = _select_workloads(pods, {row["workload"] for row in recurring})
        present = {(pod["workload"], pod["node"]) for pod in iter_rows(running, ("workload", "node"))}
        rows = [row for row in recurring if row["node"] in nodes and (row["workload"], row["node"]) not in present]
        rows = [row for row in rows if row["memory_request_bytes"] < row["memory_peak_bytes"]]
        self.rows = sorted(rows, key=lambda row: row["memory_peak_bytes"])
        self._codes = {row["workload"]: code for code, row in enumerate(self.rows)}
        self._workload = np.array([self._codes[row["workload"]] for row in self.rows], np.int64)
        self._node = np.array([nodes[row["node"]] for row in self.rows], np.int64)
        self._request = np.array([row["memory_request_bytes"] for row in self.rows], float)
        self._peak = np.array([*(row["memory_peak_bytes"] for row in self.rows), 0.0], float)

    def find_next(self, workload: str, unrequested: Floats) -> tuple[Ints, Floats]:
        """Return, by node, the largest run that could still be scheduled next to a workload's new pods.

        Only one run counts, because the runs of different workloads need not coincide.

        Returns:
            Its position in `rows` and its peak, or -1 and 0.
        """
        is_other = self._workload != self._codes.get(workload, -1)
        possible = np.flatnonzero(is_other & (self._request <= unrequested[self._node]))
        largest = np.full(len(unrequested), -1, np.int64)
        np.maximum.at(largest, self._node[possible], possible)
        return largest, self._peak[largest]


def _select_workloads(table: pa.Table, names: Iterable[str]) -> pa.Table:
    return table.filter(pc.field("workload").isin(pa.array(list(names), pa.string())))


def sum_by_node(names: Sequence[str], pods: pa.Table, values: Floats) -> Floats:
    """Sum one value for each row of ``placements`` over the named nodes."""
    node = to_codes(pods["node"], pa.array(names, pa.string()))
    return np.bincount(node + 1, values, len(names) + 1)[1:].astype(float)
