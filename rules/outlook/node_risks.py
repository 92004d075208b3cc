"""Find the risks that new pods would meet on each node.

The scheduler compares requests, but a node runs out of the memory that is used. A node's *room* is its allocatable
memory minus the peak of each of its pods. The peaks are those of the working set, by which the kubelet evicts.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import to_floats
from featurestore.records.risks import Risk, RiskKind
from featurestore.snapshot import iter_rows
from pipeline.formats import format_bytes
from rules.outlook.replicas import Replicas
from rules.remedies.delivery.commands import remove_kubeconfig
from rules.remedies.state import join_names
from rules.view.view import View


class NodeRisks:
    """The risks for the replicas of one manifest. The arrays have the shape (n_nodes,).

    Args:
        replicas: The new pods.
        view: The cluster without the pods that they replace.
        replaced: Those pods, as rows of the snapshot.

    Attributes:
        own_peak: The highest peak of a replaced pod, or 0.
        need: The memory of one replica: its request, or the peak of a replaced pod if that is higher.
        room: See the module. A pod without usage counts with its request.
        is_measured: Whether enough usage is known to trust the room.
    """

    def __init__(self, replicas: Replicas, view: View, replaced: pa.Table) -> None:
        self._view = view
        self._workload = replicas.workload
        pod = replicas.pod.record
        self._request = pod.requests.get("memory", 0.0)
        self.own_peak: float = pc.max(replaced["memory_peak_bytes"]).as_py() or 0.0
        self.need: float = max(self._request, min(self.own_peak, pod.limits.get("memory") or np.inf))

        pods = view.snapshot.tables["placements"]
        nodes = view.snapshot.tables["nodes"].sort_by("node")
        peaks = to_floats(pods["memory_peak_bytes"])
        has_peak = np.isfinite(peaks)
        demand = np.where(has_peak, peaks, to_floats(pods["memory_request_bytes"]))
        left_by_pods = np.nan_to_num(to_floats(nodes["memory_bytes"])) - self._sum_by_node(pods, demand)
        # The system, or a pod without usage, may hold more memory than is reserved for it.
        available = to_floats(nodes["memory_capacity_bytes"]) - to_floats(nodes["memory_used_bytes"])
        released = self._sum_by_node(replaced, to_floats(replaced["memory_peak_bytes"]))
        self.room: Floats = np.fmin(left_by_pods, available + released)
        self._needs: Floats = np.full(len(released), self.need)
        if replicas.count is None:  # The usage of a DaemonSet's pod depends on its node.
            self._needs = np.where(released > 0, released.clip(self._request, self.need), self.need)

        has_node_usage = np.isfinite(available)
        has_some_pods = self._sum_by_node(pods, 1.0 * has_peak) > 0
        has_all_pods = self._sum_by_node(pods, 1.0 * ~has_peak) == 0
        is_collected = bool(has_peak.any() or self.own_peak)
        self.is_measured: Mask = np.where(has_node_usage, has_all_pods | has_some_pods, has_all_pods & is_collected)
        self._unused = {
            "cpu": to_floats(nodes["cpu_cores"]) - to_floats(nodes["cpu_used_cores"]),
            "memory": np.where(self.is_measured, self.room - released, np.nan),
        }

    def measure_unused(self, name: str) -> dict[str, float]:
        """Return the cores that a node does not use now, and the memory that its peaks leave, if they are known."""
        node = self._view.nodes.index.get(name)
        if node is None:
            return {}
        amounts = {resource: float(values[node]) for resource, values in self._unused.items()}
        return {resource: max(amount, 0.0) for resource, amount in amounts.items() if np.isfinite(amount)}

    def _sum_by_node(self, pods: pa.Table, values: Floats) -> Floats:
        names = self._view.nodes.names
        node = pc.index_in(pods["node"].cast(pa.string()), pa.array(names, pa.string())).fill_null(len(names))
        return np.bincount(node.to_numpy(), np.nan_to_num(values), len(names) + 1)[:-1].astype(float)

    def find(self, counts: Ints) -> list[Risk]:
        """Return the risks for the given number of replicas on each node, those of memory first."""
        return [*self._find_memory_risks(counts), *self._find_culprits(counts > 0)]

    def _select_pods(self, nodes: Mask) -> pa.Table:
        names = pa.array(self._view.nodes.names, pa.string()).filter(pa.array(nodes))
        return self._view.snapshot.tables["placements"].filter(pc.field("node").isin(names))

    def _find_memory_risks(self, counts: Ints) -> Iterator[Risk]:
        names = self._view.nodes.names
        shortfall = counts * self._needs - self.room
        is_short = (counts > 0) & (shortfall > 0)
        excess = defaultdict[str, Counter[str]](Counter)
        columns = ("node", "workload", "memory_peak_bytes", "memory_request_bytes")
        for pod in iter_rows(self._select_pods(is_short), columns):
            above_request = (pod["memory_peak_bytes"] or 0) - (pod["memory_request_bytes"] or 0)
            excess[pod["node"]][pod["workload"] or ""] += above_request

        by_workload = defaultdict(list)
        for node in sorted(np.flatnonzero(is_short).tolist(), key=lambda node: -shortfall[node]):
            on_node = excess[names[node]]
            on_node[self._workload] += counts[node] * (self._needs[node] - self._request)
            [(workload, amount)] = on_node.most_common(1)
            # A workload is named only if the replicas would have room without its excess.
            by_workload[workload if amount >= shortfall[node] else ""].append(node)

        for workload, nodes in by_workload.items():
            worst = nodes[0]
            text = f"At its peak, {names[worst]} has {format_bytes(max(self.room[worst], 0))} of memory left"
            if self.need:
                text += f" for new pods that need {format_bytes(counts[worst] * self._needs[worst])}"
            if workload:
                text += f"; {workload} uses {format_bytes(excess[names[worst]][workload])} more than it requests"
            action = self._view.snapshot.findings.risk_actions.get(workload)
            action = action and remove_kubeconfig(action)  # The API's clients lack the file.
            yield Risk(RiskKind.MEMORY, workload, sorted(names[node] for node in nodes), f"{text}.", action)

    def _find_culprits(self, is_chosen: Mask) -> Iterator[Risk]:
        pods = self._select_pods(is_chosen)
        for culprit, victims in self._view.snapshot.findings.culprits.items():
            nodes = sorted(set(pods.filter(pc.field("workload") == culprit)["node"].to_pylist()))
            verb = "runs"
            if culprit == self._workload:
                nodes = [self._view.nodes.names[node] for node in np.flatnonzero(is_chosen).tolist()]
                verb = "would run"
            if nodes:
                text = f"{culprit} {verb} on {join_names(nodes)}, and its harm to {join_names(victims)} is not fixed."
                yield Risk(RiskKind.CULPRIT, culprit, nodes, text)
