"""Predict where a workload's pods will run after a change to their template, or after an eviction.

The model follows the controllers and the default profile of kube-scheduler. The filters are those of the
placement rules, and the scores are in `remedies.model.scores`.

The scheduler breaks ties at random, and old pods take an unknown time to terminate. Each rollout is therefore played
with three speeds of termination, and in two orders. A near tie goes to the worse node.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from dataclasses import replace
from enum import Enum, auto
from functools import cached_property
from typing import Final, NamedTuple

import msgspec
import numpy as np
from msgspec import structs

from featurestore.array_types import Floats, Ints, Mask
from pipeline.objects import api_structs
from pipeline.objects.cluster_state import ScheduledPod
from pipeline.objects.pods import EPOCH, parse_spread_constraints
from pipeline.objects.workloads import is_batch
from pipeline.records import SelectorRequirement, SpreadConstraint
from remedies.model import scores
from remedies.model.cluster import Cluster, create_pod, find_feasible_nodes, kind_of
from remedies.model.patches import read_mapping
from remedies.model.schedules import read_job_spec
from remedies.model.volumes import find_attachable_nodes
from rules.framework.advice import Json
from rules.framework.scheduler_model import find_unmodelled_constraints
from rules.plugins.resource_fit import filter_resources
from rules.view.pod_groups import matches_pod
from rules.view.updates import Changes, apply_changes

#: Marks the terminating pods, which count for everything but topology spread.
_TERMINATING: Final = "/terminating"
#: A Job can declare any parallelism. Its next run is played with at most this many pods, or as many as it has now.
_MAX_RUN_PODS: Final = 50


class _Termination(Enum):
    """When a stopped pod frees its room."""

    WHEN_NEEDED = auto()
    NEXT_ROUND = auto()
    AT_ONCE = auto()


class _Variant(NamedTuple):
    """When old pods are gone, and whether those on the nodes to avoid stop first."""

    termination: _Termination = _Termination.WHEN_NEEDED
    stops_avoided_first: bool = True


def roll_out(cluster: Cluster, workload: str, pod: Json, avoid: Collection[str] = ()) -> list[Cluster]:
    """Replace a workload's pods, or start its next run.

    Args:
        cluster: The cluster before the rollout.
        workload: The workload to change.
        pod: Its new pod.
        avoid: The workloads whose nodes are the worse choice in a near tie.

    Returns:
        The cluster after each variant of the rollout, or nothing if a pod may stay Pending or preempt. The list ends
        with the first variant that fails to avoid a long-running workload.
    """
    variants = [_Variant(termination) for termination in _Termination]
    if is_batch(workload):  # All old pods end at once, so the variants are equal.
        variants = [_Variant()]
    elif avoid:
        variants += [_Variant(termination, stops_avoided_first=False) for termination in _Termination]
    lasting = [name for name in avoid if not is_batch(name)]
    results = []
    for variant in variants:
        rollout = _Rollout(cluster, workload, pod, avoid, variant)
        if not rollout.replace_all():
            return []
        results.append(rollout.finish())
        if results[-1].find_shared_nodes(workload, lasting):
            break
    return results


def restart(cluster: Cluster, workload: str, avoid: Collection[str] = ()) -> Cluster | None:
    """Play a workload's next ordinary rollout, in one variant. Return None if it would not finish."""
    pod = cluster.next_pod(workload)
    if pod is None:
        return cluster
    rollout = _Rollout(cluster, workload, pod, avoid, _Variant())
    if not rollout.replace_all():
        return None
    return rollout.finish()


def evict(cluster: Cluster, workload: str, pod: Json, *nodes: str) -> list[Cluster]:
    """Replace a workload's pods on cordoned nodes. The arguments and the result are like those of `roll_out`."""
    rollout = _Rollout(cluster, workload, pod, (), _Variant())
    if not rollout.replace_on(nodes):
        return []
    return [rollout.finish()]


def add_pods(
    cluster: Cluster, workload: str, pod: Json, count: int, find_allowed: Callable[[Ints], Mask]
) -> tuple[Ints, Ints]:
    """Start up to `count` further pods. `find_allowed` returns the next pod's nodes, given the new pods on each node.

    Returns:
        The number of new pods on each node, and that number if a near tie goes to the node. Shape (n_nodes,).
    """
    return _Rollout(cluster, workload, pod, (), _Variant()).add(count, find_allowed)


def stalls_rollout(before: Cluster, after: Cluster, workload: str) -> bool:
    """Return whether a workload's rollout needs room for one more pod, which only the earlier cluster has."""
    if is_batch(workload) or not before.pods_of(workload):
        return False
    if after.find_next_nodes(workload).any() or not before.find_next_nodes(workload).any():
        return False
    return not before.read_strategy(workload).unavailable


def count_replicas(cluster: Cluster, workload: str) -> int:
    """Return the number of pods that a workload has after a rollout, or in its next run."""
    running = cluster.count_desired(workload)
    if not is_batch(workload):
        return running
    parallelism: int = read_job_spec(cluster, workload).get("parallelism") or 1
    return max(running, min(parallelism, _MAX_RUN_PODS))


def find_tie_to_node(cluster: Cluster, workload: str, pod: Json) -> str:
    """Return a phrase for what keeps the model from moving a workload's pods, such as "a host port", or ""."""
    if kind_of(workload) == "DaemonSet":
        return "a pod on every node"
    spec = read_mapping(pod, "spec")
    if spec.get("nodeName"):
        return "a fixed node name"
    # Only a StatefulSet releases a disk before the next pod needs it.
    disks = (find_attachable_nodes(cluster, running) for running in cluster.pods_of(workload))
    if kind_of(workload) == "StatefulSet" and all(nodes is not None for nodes in disks):
        spec["volumes"] = [volume for volume in spec.get("volumes") or () if "persistentVolumeClaim" not in volume]
    spec.pop("affinity", None)
    spec.pop("topologySpreadConstraints", None)
    constraints = find_unmodelled_constraints({"spec": spec}, "")
    return next(iter(constraints), "")


def _ignore_terminating(spread: SpreadConstraint) -> SpreadConstraint:
    if spread.requirements is None:
        return spread
    is_running = SelectorRequirement(_TERMINATING, "DoesNotExist")
    return structs.replace(spread, requirements=(*spread.requirements, is_running))


class _Rollout:
    """One variant of a rollout. The methods that start pods return whether these fit."""

    def __init__(self, cluster: Cluster, workload: str, pod: Json, avoid: Collection[str], variant: _Variant) -> None:
        cluster.budget.spend()
        self.cluster = cluster
        self.workload = workload
        self.manifest = pod
        self.variant = variant
        self.view = cluster.view
        self.kind = kind_of(workload)
        self.avoids_itself = workload in avoid
        parsed = create_pod(workload, pod)
        hard_spread = tuple(map(_ignore_terminating, parsed.record.spread))
        self.pod = parsed.with_fields(spread=hard_spread)
        nodes = self.view.nodes
        self.old = [pod for pod in cluster.pods_of(workload) if pod.record.node in nodes.index]
        self.new: list[ScheduledPod] = []
        self.stopped: list[ScheduledPod] = []
        self.terminating: list[ScheduledPod] = []
        avoided = [node for name in avoid if name != workload for node in cluster.nodes_of(name)]
        self.is_avoided: Mask = np.isin(nodes.names, avoided)
        self.has_replica: Mask = np.zeros(len(nodes), bool)
        self.node_affinity = scores.weigh_node_affinity(nodes, pod)
        self.soft_taints = scores.count_soft_taints(nodes, self.pod.record.tolerations)
        #: By topology key, the weights with which the running pods' own terms attract the new pod to each node.
        self.attraction = defaultdict[str, Floats](lambda: np.zeros(len(nodes)))
        for group in cluster.state.pods.values():
            for running in group:
                self._count_terms(running, 1)

    def replace_all(self) -> bool:
        """Replace the old pods as their controller would."""
        if is_batch(self.workload):
            self._stop_now(list(self.old))
            replicas = count_replicas(self.cluster, self.workload)
            return all(self._start() for _ in range(replicas))
        if find_tie_to_node(self.cluster, self.workload, self.manifest):
            return self._replace_in_place()
        return self._update_rolling()

    def replace_on(self, nodes: Collection[str]) -> bool:
        """Replace only the pods on some nodes."""
        evicted = [pod for pod in self.old if pod.record.node in nodes]
        self._stop_now(evicted)
        return all(self._start() for _ in evicted)

    def add(self, count: int, find_allowed: Callable[[Ints], Mask]) -> tuple[Ints, Ints]:
        """See `add_pods`."""
        counts = np.zeros(len(self.view.nodes), np.int64)
        most = counts.copy()
        for _ in range(count):
            feasible = find_allowed(counts) & find_feasible_nodes(self.view, self.pod)
            if not feasible.any():
                break
            total = self._score(feasible)
            is_near_tie = total >= total.max() - scores.NEAR_TIE
            most[is_near_tie] = counts[is_near_tie] + 1
            best = int(total.argmax())
            counts[best] += 1
            self._bind(self.view.nodes.names[best])
        return counts, most

    def finish(self) -> Cluster:
        """Return the resulting cluster."""
        self._finish_termination()
        state = self.cluster.state
        pods = {**state.pods, self.workload: self.old + self.new}
        changed = {**self.cluster.changed, self.workload: self.manifest}
        return Cluster(replace(state, pods=pods), self.view, changed, self.cluster.budget)

    def _replace_in_place(self) -> bool:
        surge, unavailable = self.cluster.read_strategy(self.workload)
        starts_first = surge > 0 and (not unavailable or self._may_preempt)
        for pod in list(self.old):
            if not starts_first:
                self._stop_now([pod])
            node = pod.record.node
            has_room = find_feasible_nodes(self.view, self.pod, [filter_resources])
            if not has_room[self.view.nodes.index[node]]:
                return False
            self._bind(node)
            if starts_first:
                self._stop_now([pod])
        return True

    @cached_property
    def _may_preempt(self) -> bool:
        """Whether a new pod that does not fit may stop other pods instead of waiting."""
        spec = self.manifest["spec"]
        if spec.get("preemptionPolicy") == "Never":
            return False
        examples = (pods[0].manifest["spec"] for pods in self.cluster.state.pods.values() if pods)
        return any(other.get("priority", 0) < spec.get("priority", 0) for other in examples)

    def _update_rolling(self) -> bool:
        """Start and stop pods in rounds, within the limits of the update strategy."""
        replicas = min(len(self.old), self.cluster.count_desired(self.workload))
        surge, unavailable = self.cluster.read_strategy(self.workload)
        while len(self.new) < replicas or self.old:
            ready = len(self.new)
            wanted = min(replicas, replicas + surge - len(self.old))
            while len(self.new) < wanted and self._start():
                pass
            if len(self.new) < wanted and self._may_preempt:
                return False
            available = len(self.old) + ready
            stoppable = min(available - (replicas - unavailable), len(self.old))
            if stoppable > 0:
                self._stop_round(stoppable)
            elif len(self.new) == ready:
                if not self.terminating:
                    return False
                self._finish_termination()
        return True

    def _stop_round(self, count: int) -> None:
        termination = self.variant.termination
        if termination is _Termination.NEXT_ROUND:
            self._finish_termination()
        for _ in range(count):
            self._stop(self._choose_pod_to_stop())
        if termination is _Termination.AT_ONCE or self._awaits_termination:
            self._finish_termination()

    @cached_property
    def _awaits_termination(self) -> bool:
        """Whether the controller starts no pod until the stopped ones are gone."""
        strategy = read_mapping(self.cluster.controller(self.workload), "spec", "strategy")
        return self.kind == "StatefulSet" or strategy.get("type") == "Recreate"

    def _choose_pod_to_stop(self) -> ScheduledPod:
        """Return the highest ordinal of a StatefulSet, and otherwise a pod on the node with the most replicas."""
        counts = Counter(pod.record.node for pod in self.old + self.new)
        index = self.view.nodes.index

        def priority(pod: ScheduledPod) -> tuple[int, bool | str]:
            record = pod.record
            if self.kind == "StatefulSet":
                return len(record.name), record.name
            is_avoided = self.is_avoided[index[record.node]]
            return counts[record.node], is_avoided == self.variant.stops_avoided_first

        return max(self.old, key=priority)

    def _stop(self, pod: ScheduledPod) -> None:
        self.old.remove(pod)
        self.stopped.append(pod)
        marked = pod.with_fields(labels={**pod.record.labels, _TERMINATING: ""})
        self.terminating.append(marked)
        changes = Changes(added=(marked.record,), removed=(pod.record,))
        self.view = apply_changes(self.view, EPOCH, changes)

    def _stop_now(self, pods: list[ScheduledPod]) -> None:
        for pod in pods:
            self._stop(pod)
        self._finish_termination()

    def _finish_termination(self) -> None:
        if not self.terminating:
            return
        records = tuple(pod.record for pod in self.terminating)
        self.view = apply_changes(self.view, EPOCH, Changes(removed=records))
        while self.terminating:
            self._count_terms(self.terminating.pop(), -1)

    def _start(self) -> bool:
        feasible = find_feasible_nodes(self.view, self.pod)
        if self.kind == "StatefulSet":
            attachable = find_attachable_nodes(self.cluster, self.stopped[len(self.new)])
            feasible &= False if attachable is None else attachable
        if not feasible.any():
            return False
        is_avoided = self.is_avoided
        if self.avoids_itself:
            is_avoided = is_avoided | self.has_replica
        total = self._score(feasible)
        total += scores.NEAR_TIE * is_avoided
        total += 0.5 * (is_avoided | self.has_replica)
        self._bind(self.view.nodes.names[int(total.argmax())])
        return True

    def _bind(self, node: str) -> None:
        pod = self.pod.with_fields(node=node)
        if self.kind == "StatefulSet" and self.stopped:
            # The new pod has the name and the claims of the one that it replaces.
            previous = self.stopped[len(self.new)]
            manifest = pod.manifest
            manifest["spec"]["volumes"] = previous.manifest["spec"].get("volumes") or []
            pod = pod._replace(raw=msgspec.json.encode(manifest)).with_fields(name=previous.record.name)
        self.new.append(pod)
        self.has_replica[self.view.nodes.index[node]] = True
        self.view = apply_changes(self.view, EPOCH, Changes(added=(pod.record,)))
        self._count_terms(pod, 1)

    def _count_terms(self, running: ScheduledPod, sign: int) -> None:
        new = self.pod.record
        node = self.view.nodes.index.get(running.record.node)
        for weight, term in running.preferences:
            if node is not None and matches_pod(term, new.namespace, new.labels):
                self.attraction[term.topology_key][node] += sign * weight

    def _score(self, feasible: Mask) -> Floats:
        nodes = self.view.nodes
        requests = self.pod.record.requests
        free_shares = []
        requested_shares = []
        for resource in nodes.free.keys() & {"cpu", "memory"}:
            request = requests.get(resource, 0.0)
            allocatable = np.maximum(nodes.allocatable[resource], 1e-9)
            free_shares.append((nodes.free[resource] - request) / allocatable)
            requested_shares.append(request / allocatable)
        return scores.score_nodes(
            feasible,
            free_shares=free_shares,
            requested_shares=requested_shares,
            minor_version=self.cluster.state.minor_version,
            node_affinity=self.node_affinity,
            soft_taints=self.soft_taints,
            spread_cost=self._weigh_spread(feasible),
            pod_affinity=self._weigh_pod_affinity() if self.attraction or self.pod.preferences else None,
        )

    def _weigh_pod_affinity(self) -> Floats:
        nodes = self.view.nodes
        groups = self.view.pods.groups
        total = np.zeros(len(nodes))
        for key, weights in self.attraction.items():
            total += nodes.sum_by_domain(key, weights)
        for weight, term in self.pod.preferences:
            selected = groups.index.select(term)
            counts = groups.count_by_node(selected, len(nodes))
            total += weight * nodes.sum_by_domain(term.topology_key, counts.astype(float))
        return total

    @cached_property
    def _soft_spread(self) -> list[SpreadConstraint]:
        """The pod's preferred topology spread constraints or, if it has no constraint, the scheduler's defaults."""
        labels = self.pod.record.labels
        declared = self.manifest["spec"].get("topologySpreadConstraints") or ()
        soft = [each for each in declared if each.get("whenUnsatisfiable") == "ScheduleAnyway"]
        if not declared and self.kind in scores.SPREAD_KINDS:
            for key, skew in scores.DEFAULT_SKEWS.items():
                soft.append({"labelSelector": {"matchLabels": labels}, "topologyKey": key, "maxSkew": skew})
        # The parser keeps only required constraints.
        required = [{**each, "whenUnsatisfiable": None} for each in soft]
        decoded = msgspec.convert(required, list[api_structs.ApiSpreadConstraint])
        return list(map(_ignore_terminating, parse_spread_constraints(decoded, labels)))

    def _weigh_spread(self, feasible: Mask) -> Floats:
        nodes = self.view.nodes
        groups = self.view.pods.groups
        namespace = self.pod.record.namespace
        cost = np.zeros(len(nodes))
        for spread in self._soft_spread:
            selected = groups.index.select_in_namespace(spread.requirements, namespace)
            by_node = groups.count_by_node(selected, len(nodes))
            by_domain = nodes.sum_by_domain(spread.topology_key, by_node.astype(float))
            domains = nodes.domains(spread.topology_key)
            n_domains = len(np.unique(domains[feasible]))
            cost += np.where(domains >= 0, scores.weigh_spread(by_domain, n_domains, spread.max_skew), 0)
        return cost
