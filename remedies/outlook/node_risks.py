"""Find the risks that new pods would meet on each node.

The scheduler compares requests, but a node runs out of the memory that is used. A pod's *demand* is the peak of its
workload, or else its request. A node's *room* is the memory that pods can use there, minus their demand.

An open problem on a node is a risk only for its culprit and its known victims, unless it kills pods. For any other
workload it is a note.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec import structs

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import to_floats
from featurestore.records.causes import CAUSES, Cause
from featurestore.records.finding_parts import Action
from featurestore.records.risks import Risk, RiskKind
from featurestore.snapshot import index_memory_peaks, iter_rows, will_run_again
from pipeline.formats import format_bytes
from remedies.delivery.commands import remove_kubeconfig
from remedies.model.cluster import Cluster, kind_of
from remedies.outlook.cluster import read_table
from remedies.outlook.replicas import ManifestPods
from remedies.state import join_names
from rules.framework.advice import Json
from rules.view.open_findings import OpenProblem

#: The column that `PodUsages.placements` adds to the snapshot's pods.
DEMAND: Final = "memory_demand_bytes"
#: A workload counts as measured if it has usage from this long before the snapshot.
_RECENT: Final = timedelta(hours=1)
_NODE_CAUSES: Final = (Cause.SLOW_NODE, Cause.OUTSIDE_PODS, Cause.UNKNOWN)
#: The causes of harm that come from the load of many workloads together.
CROWDED: Final = (Cause.CROWDING, Cause.OVERCOMMITTED_NODE)


class _Encounter(NamedTuple):
    """An open problem that new pods would meet. It is a risk for them, unless it has a `note`."""

    risk: Risk
    note: str = ""


class PodUsages:
    """The usage of a cluster's pods before a release. The arrays have the shape (n_nodes,).

    Args:
        cluster: The cluster.
        new_requests: The memory request of each workload of the release.

    Attributes:
        placements: The cluster's pods with their `DEMAND`.
        memory_peaks: The most memory that one pod of each workload used.
        cpu: The usual and the highest CPU usage of one pod of each workload, in cores.
        recurring: The rows of ``peaks`` of the batch workloads that will run again.
        usable: The memory that all pods of a node can use together.
        is_measured: Whether enough usage is known to trust the room.
    """

    def __init__(self, cluster: Cluster, new_requests: Mapping[str, float]) -> None:
        peaks = read_table(cluster, "peaks")
        rows = list(iter_rows(peaks))
        self.memory_peaks = index_memory_peaks(peaks)
        self.cpu = {row["workload"]: (row["cpu_usual_cores"] or 0.0, row["cpu_peak_cores"] or 0.0) for row in rows}
        self.recurring = list(filter(will_run_again, rows))
        for row in self.recurring:
            row["memory_request_bytes"] = new_requests.get(row["workload"], row["memory_request_bytes"] or 0.0)
        self._daemon_peaks = {
            (row["workload"], row["node"]): row["memory_peak_bytes"]
            for row in rows
            if kind_of(row["workload"]) == "DaemonSet"
        }
        recent = {row["workload"] for row in rows if row["last_seen"] >= cluster.view.created - _RECENT}

        pods = read_table(cluster, "placements")
        listed = list(iter_rows(pods, ("workload", "node", "memory_request_bytes")))
        demand = [self.find_peak(pod["workload"], pod["node"], pod["memory_request_bytes"] or 0.0) for pod in listed]
        self.placements = pods.append_column(DEMAND, pa.array(demand, pa.float64()))

        nodes = read_table(cluster, "nodes").sort_by("node")
        names = nodes["node"].to_pylist()
        self._index = {name: node for node, name in enumerate(names)}
        node_demand = _sum_by_node(names, pods, np.array(demand, float))
        # The system, or a pod without usage, may hold more memory than is reserved for it.
        available = to_floats(nodes["memory_capacity_bytes"]) - to_floats(nodes["memory_used_bytes"])
        self.usable: Floats = np.fmin(np.nan_to_num(to_floats(nodes["memory_bytes"])), available + node_demand)

        n_pods = _sum_by_node(names, pods, np.ones(len(pods)))
        n_measured = _sum_by_node(names, pods, np.array([pod["workload"] in recent for pod in listed], float))
        has_node_usage = np.isfinite(available)
        is_empty = (n_pods == 0) & (has_node_usage | bool(recent))
        self.is_measured: Mask = is_empty | np.where(has_node_usage, n_measured > 0, n_measured > n_pods / 2)
        self._unused = {
            "cpu": to_floats(nodes["cpu_cores"]) - to_floats(nodes["cpu_used_cores"]),
            "memory": np.where(self.is_measured, self.usable - node_demand, np.nan),
        }

    def find_peak(self, workload: str, node: str, default: float = 0.0) -> float:
        """Return a workload's peak of memory. That of a DaemonSet depends on the node."""
        peak: float = self._daemon_peaks.get((workload, node), self.memory_peaks.get(workload, default))
        return peak

    def measure_unused(self, name: str) -> dict[str, float]:
        """Return the cores that a node does not use now, and the memory that its peaks leave, if they are known."""
        node = self._index.get(name)
        if node is None:
            return {}
        amounts = {resource: float(values[node]) for resource, values in self._unused.items()}
        return {resource: max(amount, 0.0) for resource, amount in amounts.items() if np.isfinite(amount)}


def _sum_by_node(names: Sequence[str], pods: pa.Table, values: Floats) -> Floats:
    node = pc.index_in(pods["node"].cast(pa.string()), pa.array(names, pa.string())).fill_null(len(names))
    return np.bincount(node.to_numpy(), values, len(names) + 1)[:-1].astype(float)


class NodeRisks:
    """The risks for the replicas of one manifest. The arrays have the shape (n_nodes,).

    Args:
        replicas: The new pods.
        cluster: The cluster without the pods that they replace.
        usage: What pods use.
        function: The function that the pods run, or "".

    Attributes:
        name: The name of the replicas in a problem: their function, or else their workload.
        needs: The memory of one replica: its request, or its workload's peak up to its limit if that is higher.
        room: See the module.
    """

    def __init__(self, replicas: ManifestPods, cluster: Cluster, usage: PodUsages, function: str) -> None:
        self._nodes = cluster.view.nodes
        self._findings = cluster.view.snapshot.findings
        self._pods = read_table(cluster, "placements")
        self._workload = replicas.workload
        self.name = function or replicas.workload
        self._recurring = [row for row in usage.recurring if row["node"] in self._nodes.index]
        pod = replicas.pod.record
        self._request = pod.requests.get("memory", 0.0)
        peaks = np.array([usage.find_peak(self._workload, name) for name in self._nodes.names], float)
        self.needs: Floats = np.maximum(peaks.clip(max=pod.limits.get("memory") or np.inf), self._request)
        self.room: Floats = usage.usable - _sum_by_node(self._nodes.names, self._pods, to_floats(self._pods[DEMAND]))

    def find(self, counts: Ints, *, with_notes: bool = False) -> list[Risk]:
        """Return the risks for the given number of replicas on each node, those of memory first.

        With `with_notes`, the result also has the open problems that are only a note for this workload.
        """
        problems = [each.risk for each in self._find_problems(counts) if with_notes or not each.note]
        return [*self._find_memory_risks(counts), *problems]

    def list_notes(self, counts: Ints) -> list[str]:
        """Describe the other open problems on those nodes. Each text is the same for all workloads of a release."""
        return [each.note for each in self._find_problems(counts) if each.note]

    def _find_problems(self, counts: Ints) -> list[_Encounter]:
        chosen = [self._nodes.names[node] for node in np.flatnonzero(counts).tolist()]
        return [*self._find_culprits(chosen), *self._find_sick_nodes(chosen)]

    def _select_pods(self, column: str, values: Sequence[str]) -> pa.Table:
        return self._pods.filter(pc.field(column).isin(pa.array(values, pa.string())))

    def _find_next_runs(self, counts: Ints) -> dict[int, Json]:
        """Return, by node, the largest run that is absent now, could still be scheduled, and exceeds its request.

        Only one run counts, because the runs of different workloads need not coincide.
        """
        pods = self._select_pods("workload", [row["workload"] for row in self._recurring])
        present = {(pod["workload"], pod["node"]) for pod in iter_rows(pods, ("workload", "node"))}
        unrequested = self._nodes.free.get("memory", np.zeros(len(counts))) - counts * self._request
        runs = {}
        for row in sorted(self._recurring, key=lambda row: row["memory_peak_bytes"]):
            node = self._nodes.index[row["node"]]
            is_absent = row["workload"] != self._workload and (row["workload"], row["node"]) not in present
            request = row["memory_request_bytes"]
            if is_absent and request < row["memory_peak_bytes"] and request <= unrequested[node]:
                runs[node] = row
        return runs

    def _find_memory_risks(self, counts: Ints) -> Iterator[Risk]:
        names = self._nodes.names
        room = self.room.copy()
        excess = defaultdict[str, Counter[str]](Counter)
        for node, run in self._find_next_runs(counts).items():
            room[node] -= run["memory_peak_bytes"]
            excess[names[node]][run["workload"]] += run["memory_peak_bytes"] - run["memory_request_bytes"]
        shortfall = counts * self.needs - room
        short_nodes = np.flatnonzero((counts > 0) & (shortfall > 0)).tolist()
        pods = self._select_pods("node", [names[node] for node in short_nodes])
        for pod in iter_rows(pods, ("node", "workload", DEMAND, "memory_request_bytes")):
            excess[pod["node"]][pod["workload"] or ""] += pod[DEMAND] - (pod["memory_request_bytes"] or 0)

        by_workload = defaultdict(list)
        for node in sorted(short_nodes, key=lambda node: -shortfall[node]):
            on_node = excess[names[node]]
            on_node[self._workload] += counts[node] * (self.needs[node] - self._request)
            [(workload, amount)] = on_node.most_common(1)
            # A workload is named only if the replicas would have room without its excess.
            by_workload[workload if amount >= shortfall[node] else ""].append(node)

        for workload, nodes in by_workload.items():
            worst = nodes[0]
            text = f"At its peak usage, {names[worst]} has {format_bytes(max(room[worst], 0))} of memory left"
            if self.needs[worst]:
                text += f", and the new pods there need {format_bytes(counts[worst] * self.needs[worst])} in all"
            if workload:
                text += f"; {workload} uses {format_bytes(excess[names[worst]][workload])} more than it requests"
            action = self._findings.risk_actions.get(workload)
            action = action and remove_kubeconfig(action)  # The API's clients lack the file.
            yield Risk(RiskKind.MEMORY, workload, sorted(names[node] for node in nodes), f"{text}.", action)

    def _find_culprits(self, chosen: Sequence[str]) -> Iterator[_Encounter]:
        by_culprit = defaultdict(list)
        for problem in self._findings.problems:
            for culprit in problem.culprits:
                by_culprit[culprit].append(problem)
        for culprit, problems in by_culprit.items():
            verb = "would run" if culprit == self.name else "runs"
            if nodes := sorted(self._locate_culprit(culprit, problems, chosen).intersection(chosen)):
                victims = self._name_victims(problems)
                text = f"{culprit} {verb} on {join_names(nodes)}, and its harm to {victims} is not fixed."
                risk = Risk(RiskKind.CULPRIT, culprit, nodes, text, self._find_action(problems[0], culprit))
                note = f"Pods may share a node with {culprit}, whose harm to {victims} is not fixed."
                yield self._classify(risk, problems, note)

    @cached_property
    def _nodes_by_culprit(self) -> Mapping[str, set[str]]:
        """The nodes on which each culprit runs, or will run again."""
        culprits = [culprit for problem in self._findings.problems for culprit in problem.culprits]
        nodes = defaultdict(set)
        for row in (*iter_rows(self._select_pods("workload", culprits), ("workload", "node")), *self._recurring):
            nodes[row["workload"]].add(row["node"])
        return nodes

    def _locate_culprit(self, culprit: str, problems: Sequence[OpenProblem], chosen: Sequence[str]) -> set[str]:
        nodes = set(chosen)
        if culprit != self.name:
            nodes = set(self._nodes_by_culprit[culprit])
        if kind_of(culprit) == "DaemonSet":  # It runs everywhere, but what it does depends on the node.
            nodes &= {node for problem in problems for node in problem.nodes}
        return nodes

    def _find_sick_nodes(self, chosen: Sequence[str]) -> Iterator[_Encounter]:
        for problem in self._findings.problems:
            # A busy cluster has its own note, and its victims have no better node.
            is_of_node = problem.cause in _NODE_CAUSES or (problem.cause in CROWDED and problem.kills_pods)
            if is_of_node and (nodes := sorted(set(problem.nodes).intersection(chosen))):
                harm = f"harm to {self._name_victims([problem])} by {CAUSES[problem.cause].name}"
                text = f"The {harm} on {join_names(nodes)} is not fixed."
                risk = Risk(RiskKind.NODE, "", nodes, text, self._find_action(problem))
                note = f"Pods may run on {join_names(problem.nodes)}, where the {harm} is not fixed."
                yield self._classify(risk, [problem], note)

    def _name_victims(self, problems: Sequence[OpenProblem]) -> str:
        """Begin with this workload if it is a victim, because a long list is cut short."""
        victims = [victim for problem in problems for victim in problem.victims]
        return join_names(sorted(victims, key=lambda victim: victim != self.name))

    def _classify(self, risk: Risk, problems: Sequence[OpenProblem], note: str) -> _Encounter:
        """Decide whether the problems of one culprit or node are a risk for this workload, or only a note."""
        if any(self.name in (*problem.culprits, *problem.victims) for problem in problems):
            return _Encounter(risk)
        if any(problem.kills_pods for problem in problems):
            return _Encounter(structs.replace(risk, text=f"{risk.text} That problem kills pods."))
        return _Encounter(risk, f"{note} That problem is not known to harm these pods, or to kill any.")

    def _find_action(self, problem: OpenProblem, culprit: str = "") -> Action | None:
        """Prefer an action that changes the culprit, because one that protects its victims helps no new pod."""
        plan = self._findings.plan
        actions = [action for action in plan if any(change.target == culprit for change in action.changes)]
        if problem.action is not None:
            actions += plan[problem.action : problem.action + 1]
        return remove_kubeconfig(actions[0]) if actions else None
