"""Find the risks that new pods would meet on each node.

`rules.view.memory_usage` defines a pod's *demand* and a node's *room*.

An open problem on a node is a risk only for its culprit and its known victims, unless it kills pods. For any other
workload it is a note. A sensitive and a noisy function are a risk for each other, unless their pair was cleared.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from functools import cached_property
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec import structs

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import to_floats
from featurestore.records.actions import Action, ActionKind
from featurestore.records.causes import CAUSES
from featurestore.records.interference_classes import ClassSource, InterferenceClass, describe_profile, expand_class
from featurestore.records.risks import Risk, RiskKind
from featurestore.records.verdicts import Verdict
from featurestore.snapshot import iter_rows
from pipeline.formats import format_bytes
from remedies.delivery.commands import remove_kubeconfig
from remedies.model.cluster import Cluster
from remedies.outlook.cluster import read_table
from remedies.outlook.replicas import ManifestPods
from remedies.state import join_names
from rules.framework.advice import Json, RiskLevel
from rules.framework.function_identity import Identity
from rules.plugins.open_findings import NodeRisk
from rules.view.memory_usage import AbsentRuns, is_daemon_set, sum_by_node
from rules.view.open_findings import OpenProblem, locate_workloads
from rules.view.view import View

#: The column that `PodUsages.placements` adds to the snapshot's pods.
DEMAND: Final = "memory_demand_bytes"
#: A workload counts as measured if it has usage from this long before the snapshot.
_RECENT: Final = timedelta(hours=1)
#: The actions that remove a problem's cause. Any other helps only the victims for which it was planned.
_REMOVES_CAUSE: Final = frozenset(
    {
        ActionKind.BATCH_POOL,
        ActionKind.CORRECT_REQUESTS,
        ActionKind.DRAIN_NODE,
        ActionKind.EXAMINE_NODE,
        ActionKind.LOWER_REQUEST,
        ActionKind.REDUCE_USAGE,
        ActionKind.RESTRAIN,
    }
)


class _Encounter(NamedTuple):
    """An open problem that new pods would meet. It is a risk for them, unless it has a `note`."""

    risk: Risk
    note: str = ""
    level: RiskLevel = RiskLevel.HARM


class PodUsages:
    """The usage of a cluster's pods before a release. The arrays have the shape (n_nodes,).

    Args:
        cluster: The cluster.
        new_requests: The memory request of each workload of the release.

    Attributes:
        placements: The cluster's pods with their `DEMAND`.
        memory: The memory that they use.
        memory_peaks: The most memory that one pod of each workload used.
        cpu: The usual and the highest CPU usage of one pod of each workload, in cores.
        recurring: The rows of ``peaks`` of the batch workloads that will run again.
        usable: The memory that all pods of a node can use together.
        is_measured: Whether enough usage is known to trust the room.
    """

    def __init__(self, cluster: Cluster, new_requests: Mapping[str, float]) -> None:
        rows = list(iter_rows(read_table(cluster, "peaks")))
        self.memory = memory = cluster.view.snapshot.memory
        self.memory_peaks = memory.peaks
        self.cpu = {row["workload"]: (row["cpu_usual_cores"] or 0.0, row["cpu_peak_cores"] or 0.0) for row in rows}
        self.recurring: list[Json] = [
            {**row, "memory_request_bytes": new_requests.get(row["workload"], row["memory_request_bytes"])}
            for row in memory.recurring
        ]
        recent = {row["workload"] for row in rows if row["last_seen"] >= cluster.view.created - _RECENT}

        pods = read_table(cluster, "placements")
        self.placements = pods.append_column(DEMAND, pa.array(memory.demand, pa.float64()))

        nodes = read_table(cluster, "nodes").sort_by("node")
        names = nodes["node"].to_pylist()
        self._index = {name: node for node, name in enumerate(names)}
        node_demand = sum_by_node(names, pods, memory.demand)
        self.usable: Floats = np.array([memory.usable[name] for name in names], float)

        n_pods = sum_by_node(names, pods, np.ones(len(pods)))
        is_recent = [workload in recent for workload in pods["workload"].to_pylist()]
        n_measured = sum_by_node(names, pods, np.array(is_recent, float))
        available = to_floats(nodes["memory_capacity_bytes"]) - to_floats(nodes["memory_used_bytes"])
        has_node_usage = np.isfinite(available)
        is_empty = (n_pods == 0) & (has_node_usage | bool(recent))
        self.is_measured: Mask = is_empty | np.where(has_node_usage, n_measured > 0, n_measured > n_pods / 2)
        self._unused = {
            "cpu": to_floats(nodes["cpu_cores"]) - to_floats(nodes["cpu_used_cores"]),
            "memory": np.where(self.is_measured, self.usable - node_demand, np.nan),
        }

    def measure_unused(self, name: str) -> dict[str, float]:
        """Return the cores that a node does not use now, and the memory that its peaks leave, if they are known."""
        node = self._index.get(name)
        if node is None:
            return {}
        amounts = {resource: float(values[node]) for resource, values in self._unused.items()}
        return {resource: max(amount, 0.0) for resource, amount in amounts.items() if np.isfinite(amount)}


class NodeRisks:
    """The risks for the replicas of one manifest. The arrays have the shape (n_nodes,).

    Args:
        replicas: The new pods.
        cluster: The cluster without the pods that they replace.
        usage: What pods use.
        identity: What the rules know of the pods.

    Attributes:
        name: The name of the replicas in a problem: their function, or else their workload.
        needs: The memory of one replica.
        room: See the module.
    """

    def __init__(self, replicas: ManifestPods, cluster: Cluster, usage: PodUsages, identity: Identity) -> None:
        self._nodes = cluster.view.nodes
        self._findings = cluster.view.snapshot.findings
        self._pods = read_table(cluster, "placements")
        self._workload = replicas.workload
        self.name = identity.name if identity.is_function and identity.name else replicas.workload
        self._view = cluster.view
        self._function = identity.name if _is_function(identity, cluster.view) else ""
        self._recurring = [row for row in usage.recurring if row["node"] in self._nodes.index]
        self._absent_runs = AbsentRuns(self._recurring, self._pods, self._nodes.index)
        pod = replicas.pod.record
        self._request = pod.requests.get("memory", 0.0)
        names = self._nodes.names
        self.needs = usage.memory.estimate_needs(self._workload, names, self._request, pod.limits.get("memory"))
        self.room: Floats = usage.usable - sum_by_node(names, self._pods, to_floats(self._pods[DEMAND]))

    def find(self, counts: Ints, *, with_notes: bool = False) -> list[Risk]:
        """Return the risks for the given number of replicas on each node, those of memory first.

        With `with_notes`, the result also has the open problems that are only a note for this workload.
        """
        problems = [each.risk for each in self._find_problems(counts) if with_notes or not each.note]
        return [*self._find_memory_risks(counts), *problems]

    @property
    def profile(self) -> Mapping[str, Any] | None:
        """The interference profile of the pods' function, if its class is known."""
        return self._view.snapshot.profiles.get(self._function)

    def find_predicted_conflicts(self, counts: Ints) -> list[Risk]:
        """Return what would be a risk if a predicted class were measured."""
        return list(self._find_neighbours(self._name_nodes(counts), is_predicted=True))

    def rate_nodes(self, counts: Ints) -> dict[str, NodeRisk]:
        """Return the worst risk of each node that has one, for the ranking."""
        rated = [(each.level, each.risk) for each in self._find_problems(counts) if not each.note]
        rated += [(RiskLevel.KILL, risk) for risk in self._find_memory_risks(counts)]
        return {
            node: NodeRisk(level, name_risk(risk))
            for level, risk in sorted(rated, key=lambda entry: entry[0])
            if risk.kind is not RiskKind.CULPRIT or risk.workload != self.name  # It takes that risk to any node.
            for node in risk.nodes
        }

    def list_notes(self, counts: Ints) -> list[str]:
        """Describe the other open problems on those nodes. Each text is the same for all workloads of a release."""
        return [each.note for each in self._find_problems(counts) if each.note]

    def _find_problems(self, counts: Ints) -> list[_Encounter]:
        chosen = self._name_nodes(counts)
        problems = [*self._find_culprits(chosen), *self._find_sick_nodes(chosen)]
        culprits = {each.risk.workload for each in problems if not each.note}
        neighbours = self._find_neighbours(chosen, is_predicted=False)
        return [*problems, *(_Encounter(risk) for risk in neighbours if risk.workload not in culprits)]

    def _name_nodes(self, counts: Ints) -> list[str]:
        return [self._nodes.names[node] for node in np.flatnonzero(counts).tolist()]

    def _find_neighbours(self, chosen: Sequence[str], *, is_predicted: bool) -> Iterator[Risk]:
        own = self.profile
        if own is None:
            return
        for name, present in self._nodes_by_opponent.items():
            other = self._view.snapshot.profiles[name]
            has_prediction = ClassSource.PREDICTED in (own["class_source"], other["class_source"])
            if has_prediction == is_predicted and (nodes := sorted(present.intersection(chosen))):
                text = (
                    f"{self._function} ({describe_profile(own)}) would share {join_names(nodes)} with {name}"
                    f" ({describe_profile(other)})."
                )
                yield Risk(RiskKind.NEIGHBOUR, name, nodes, text)

    @cached_property
    def _nodes_by_opponent(self) -> Mapping[str, set[str]]:
        """The nodes of the functions whose class says that they would slow these pods down, or be slowed by them."""
        view = self._view
        own_class = (self.profile or {}).get("interference_class")
        is_own = (pc.field("victim") == self._function) | (pc.field("aggressor") == self._function)
        pairs = view.snapshot.tables["pairs"].filter(is_own & (pc.field("node_type") == ""))
        cleared = {
            (row["victim"], row["aggressor"])
            for row in iter_rows(pairs, ("victim", "aggressor", "verdict"))
            if row["verdict"] == Verdict.CLEARED
        }
        sensitive = expand_class(InterferenceClass.SENSITIVE)
        noisy = expand_class(InterferenceClass.NOISY)
        opponents = []
        for name, profile in view.snapshot.profiles.items():
            if name == self._function or not _runs_functions(name, view):
                continue
            other_class = profile["interference_class"]
            suffers = own_class in sensitive and other_class in noisy and (self._function, name) not in cleared
            harms = own_class in noisy and other_class in sensitive and (name, self._function) not in cleared
            if suffers or harms:
                opponents.append(name)
        return locate_workloads(opponents, self._pods, ())

    def _select_pods(self, column: str, values: Sequence[str]) -> pa.Table:
        return self._pods.filter(pc.field(column).isin(pa.array(values, pa.string())))

    def _find_memory_risks(self, counts: Ints) -> Iterator[Risk]:
        names = self._nodes.names
        excess = defaultdict[str, Counter[str]](Counter)
        unrequested = self._nodes.free.get("memory", np.zeros(len(counts))) - counts * self._request
        next_runs, peaks = self._absent_runs.find_next(self._workload, unrequested)
        room = self.room - peaks
        for node in np.flatnonzero(next_runs >= 0).tolist():
            run = self._absent_runs.rows[next_runs[node]]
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
                risk = Risk(RiskKind.CULPRIT, culprit, nodes, text, self._find_action(problems, culprit))
                note = f"Pods may share a node with {culprit}, whose harm to {victims} is not fixed."
                yield self._classify(risk, problems, note)

    @cached_property
    def _nodes_by_culprit(self) -> Mapping[str, set[str]]:
        """The nodes on which each culprit runs, or will run again."""
        culprits = [culprit for problem in self._findings.problems for culprit in problem.culprits]
        return locate_workloads(culprits, self._pods, self._recurring)

    def _locate_culprit(self, culprit: str, problems: Sequence[OpenProblem], chosen: Sequence[str]) -> set[str]:
        nodes = set(chosen)
        if culprit != self.name:
            nodes = set(self._nodes_by_culprit[culprit])
        if is_daemon_set(culprit):
            nodes &= {node for problem in problems for node in problem.nodes}
        return nodes

    def _find_sick_nodes(self, chosen: Sequence[str]) -> Iterator[_Encounter]:
        for problem in self._findings.problems:
            if problem.is_of_node and (nodes := sorted(set(problem.nodes).intersection(chosen))):
                harm = f"harm to {self._name_victims([problem])} by {CAUSES[problem.cause].name}"
                text = f"The {harm} on {join_names(nodes)} is not fixed."
                risk = Risk(RiskKind.NODE, "", nodes, text, self._find_action([problem]))
                note = f"Pods may run on {join_names(problem.nodes)}, where the {harm} is not fixed."
                yield self._classify(risk, [problem], note)

    def _name_victims(self, problems: Sequence[OpenProblem]) -> str:
        """Begin with this workload if it is a victim, because a long list is cut short."""
        victims = [victim for problem in problems for victim in problem.victims]
        return join_names(sorted(victims, key=lambda victim: victim != self.name))

    def _classify(self, risk: Risk, problems: Sequence[OpenProblem], note: str) -> _Encounter:
        """Decide whether the problems of one culprit or node are a risk for this workload, or only a note."""
        kills_pods = any(problem.kills_pods for problem in problems)
        level = RiskLevel.KILL if kills_pods else RiskLevel.HARM
        if any(problem.concerns(self.name) for problem in problems):
            return _Encounter(risk, level=level)
        if kills_pods:
            return _Encounter(structs.replace(risk, text=f"{risk.text} That problem kills pods."), level=level)
        return _Encounter(risk, f"{note} That problem is not known to harm these pods, or to kill any.")

    def _find_action(self, problems: Sequence[OpenProblem], culprit: str = "") -> Action | None:
        """Return an action for the problems that make the risk, if it helps these pods. The culprit's come first."""
        plan = self._findings.plan
        actions: list[Action] = []
        for problem in problems:
            if problem.kills_pods or problem.concerns(self.name):
                if problem.action is not None:
                    actions += plan[problem.action : problem.action + 1]
                actions += [action for action in plan if set(action.finding_ids).intersection(problem.findings)]
        helpful = [
            action
            for action in actions
            if action.kind in _REMOVES_CAUSE or self.name in action.victims or self.name == culprit
        ]
        helpful.sort(key=lambda action: all(change.target != culprit for change in action.changes))
        return remove_kubeconfig(helpful[0]) if helpful else None


def _is_function(identity: Identity, view: View) -> bool:
    return identity.is_function or identity.is_function_workload or _runs_functions(identity.name, view)


def _runs_functions(name: str, view: View) -> bool:
    return name in view.functions.index and bool(view.functions.runs_functions[view.functions.index[name]])


def name_risk(risk: Risk) -> str:
    """Describe a risk on a node in a few words."""
    if risk.kind in (RiskKind.CULPRIT, RiskKind.NEIGHBOUR):
        return risk.workload
    if risk.kind is RiskKind.NODE:
        return "a problem of the node"
    return f"memory of {risk.workload}" if risk.workload else "too little memory"
