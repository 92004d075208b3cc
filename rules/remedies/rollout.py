"""Predicts where a workload's pods will run after a change to their template.

The model follows the controllers and the default profile of kube-scheduler 1.34. The filters are those of the
placement rules. The scores are those of TaintToleration, NodeAffinity, InterPodAffinity, PodTopologySpread,
NodeResourcesFit and NodeResourcesBalancedAllocation.

The scheduler breaks ties at random, and old pods take an unknown time to terminate. Each rollout is therefore played
with three speeds of termination, and in two orders. A near tie goes to the worse node.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import product
from typing import Final

import msgspec
import numpy as np
from msgspec import structs

from featurestore.array_types import Floats, Mask
from featurestore.snapshot import empty_snapshot
from pipeline.errors import BadInput
from pipeline.objects import api_structs, pod_from_mapping
from pipeline.objects.cluster_state import ClusterState, ScheduledPod
from pipeline.objects.pods import EPOCH, parse_spread_constraints
from pipeline.records import POD_TEMPLATE_PATHS, Requirement, SpreadConstraint
from rules.affinity.node_selector_matching import term_mask
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.replica_spreading import ZONE
from rules.framework.advice import Advice, Json
from rules.framework.request import Request, parse_request
from rules.framework.scheduler_model import find_unmodelled_constraints
from rules.plugins.node_selector_filter import filter_node_affinity
from rules.plugins.pod_affinity_filter import filter_pod_affinity
from rules.plugins.resource_fit import filter_resources
from rules.plugins.schedulable import filter_schedulable, untolerated_taints
from rules.view.pod_groups import matches_pod
from rules.view.policy_settings import Policy
from rules.view.updates import Changes, apply_changes
from rules.view.view import View, load_view

PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
_POLICY: Final = Policy()
_FILTERS: Final = (filter_resources, filter_schedulable, filter_node_affinity, filter_pod_affinity)
#: Scores that differ by at most this many points count as a tie, because the model rounds differently.
_NEAR_TIE: Final = 3
#: Old pods are gone before their successors start, before the next ones stop, or only when a new pod needs the room.
_AT_ONCE, _NEXT_ROUND, _WHEN_NEEDED = range(3)
#: Marks the terminating pods, which count for everything but topology spread.
_TERMINATING: Final = "/terminating"
#: A Job can declare any parallelism. Its next run is played with at most this many pods, or as many as it has now.
_MAX_RUN_PODS: Final = 50


@dataclass(frozen=True)
class Cluster:
    """A cluster after the changes that were planned so far. `changed` holds the new pod of each changed workload."""

    state: ClusterState
    view: View
    changed: Mapping[str, Json] = field(default_factory=dict)
    #: The workloads whose autoscalers already have an absolute CPU target.
    converted: frozenset[str] = frozenset()

    @classmethod
    def load(cls, state: ClusterState) -> "Cluster":
        """Index a cluster's nodes and pods."""
        pods = [pod.record for group in state.pods.values() for pod in group]
        return cls(state, load_view(empty_snapshot(EPOCH), "", EPOCH, nodes=state.nodes, pods=pods))

    def controller(self, workload: str) -> Json:
        """Return the object that holds a workload's pod template, or an empty one if that is unknown."""
        manifest: Json = msgspec.json.decode(self.state.controllers.get(workload, b"{}"))
        return manifest

    def template(self, workload: str) -> Json:
        """Return a workload's pod template, or an empty one if it is unknown or cannot be parsed."""
        template = self.controller(workload)
        for step in POD_TEMPLATE_PATHS.get(kind_of(workload), ("spec", "template")):
            template = template.get(step) or {}
        try:
            pod_from_mapping(template)
        except BadInput:
            return {}
        return template

    def next_pod(self, workload: str) -> Json | None:
        """Return the pod that a workload would create now, or None if it is unknown.

        The containers are those of its newest pod, which include injected sidecars and the defaults of a LimitRange.
        """
        if workload in self.changed or not (template := self.template(workload)):
            return self.changed.get(workload)
        spec = dict(template.get("spec") or {})
        if pods := self.state.pods.get(workload):
            newest = msgspec.json.decode(max(pods, key=lambda pod: pod.record.created).raw)["spec"]
            spec |= {key: newest[key] for key in ("containers", "initContainers", "volumes") if key in newest}
        labels = (template.get("metadata") or {}).get("labels") or {}
        return {"metadata": {"namespace": workload.partition("/")[0], "labels": labels}, "spec": spec}

    def is_deleted(self, workload: str) -> bool:
        """Return whether a workload surely no longer exists. Jobs and other pods without a template may return."""
        is_listed = kind_of(workload) in ("Deployment", "StatefulSet", "DaemonSet") and not self.state.unreadable
        return is_listed and workload not in self.state.controllers and workload not in self.state.pods

    def nodes_of(self, workload: str) -> list[str]:
        """Return the node of each of a workload's pods."""
        return [pod.record.node for pod in self.state.pods.get(workload, ())]

    def read_strategy(self, workload: str, replicas: int) -> tuple[int, int]:
        """Return the numbers of additional pods and of unavailable pods that the controller allows."""
        strategy = (self.controller(workload).get("spec") or {}).get("strategy") or {}
        if kind_of(workload) != "Deployment" or strategy.get("type") == "Recreate":
            return 0, replicas if strategy else 1
        keys = ("maxSurge", "maxUnavailable")
        settings = (str((strategy.get("rollingUpdate") or {}).get(key, "25%")) for key in keys)
        surge, unavailable = (int(text[:-1]) * replicas / 100 if "%" in text else int(text) for text in settings)
        return math.ceil(surge), math.floor(unavailable) or int(surge == 0)

    def count_spread(self, workload: str) -> tuple[int, int]:
        """Return the numbers of nodes and of zones that run a workload's pods."""
        nodes = {self.view.nodes.index[name] for name in self.nodes_of(workload) if name in self.view.nodes.index}
        return len(nodes), len({self.view.nodes.label(ZONE, node) for node in nodes})

    def find_shared_nodes(self, workload: str, others: Collection[str]) -> list[str]:
        """Return the nodes on which a pod of the workload runs next to another pod of one of `others`."""
        counts = Counter(node for name in {workload, *others} for node in self.nodes_of(name))
        own = Counter(self.nodes_of(workload))
        return sorted(node for node in own if counts[node] > (1 if workload in others else own[node]))

    def _find_example(self, workload: str) -> ScheduledPod | None:
        if pods := self.state.pods.get(workload):
            return pods[0]
        pod = self.next_pod(workload)
        return ScheduledPod.parse(msgspec.json.encode(_label_run(workload, pod))) if pod else None

    def is_kept_apart(self, workload: str, other: str) -> bool | None:
        """Return whether anti-affinity, node affinity or taints separate two workloads. None if one is unknown."""
        if not (first := self._find_example(workload)) or not (second := self._find_example(other)):
            return None
        for pod, rival in ((first, second.record), (second, first.record)):
            terms = (*pod.record.anti_affinity, *(term for weight, term in pod.preferences if weight < 0))
            if any(matches_pod(term, rival.namespace, rival.labels) for term in terms):
                return True
        masks = [_filter(self.view, pod, _FILTERS[1:3]) for pod in (first, second)]
        return not (masks[0] & masks[1]).any()

    def roll_out(self, workload: str, pod: Json, avoid: Collection[str] = ()) -> "list[Cluster] | None":
        """Replace a workload's pods, or start its next run, and return the possible results.

        Args:
            workload: A workload with a known template.
            pod: The new pod.
            avoid: The workloads whose nodes are the worse choice in a near tie.

        Returns:
            The cluster after each variant of the rollout, or None if a pod may stay Pending.
        """
        variants = list(product((_WHEN_NEEDED, _NEXT_ROUND, _AT_ONCE), (True, False) if avoid else (True,)))
        if kind_of(workload) in ("Job", "CronJob"):  # All old pods end at once, so the variants are equal.
            del variants[1:]
        results = [_Rollout(self, workload, pod, avoid, variant).run() for variant in variants]
        return None if any(result is None for result in results) else [result for result in results if result]


def kind_of(workload: str) -> str:
    """Return the kind of a workload that has a pod template, as the API spells it, or ""."""
    return next((kind for kind in POD_TEMPLATE_PATHS if workload.split("/")[1:-1] == [kind.lower()]), "")


def find_tie_to_node(workload: str, pod: Json) -> str:
    """Return a phrase for what keeps the model from moving a workload's pods, such as "a host port", or ""."""
    if kind_of(workload) == "DaemonSet":
        return "a pod on every node"
    if pod["spec"].get("nodeName"):
        return "a fixed node name"
    spec = {key: value for key, value in pod["spec"].items() if key not in ("affinity", "topologySpreadConstraints")}
    return next(iter(find_unmodelled_constraints({"spec": spec}, "")), "")


def _label_run(workload: str, pod: Json) -> Json:
    """Add the label that the controller gives to the pods of the next revision or run."""
    key = {"Deployment": "pod-template-hash", "CronJob": "job-name"}.get(kind_of(workload))
    labels = {**pod["metadata"]["labels"], **({key: "next"} if key else {})}
    return {**pod, "metadata": {**pod["metadata"], "labels": labels}}


def _filter(view: View, pod: ScheduledPod, filters: Sequence[Callable[[Request, View, Policy], Advice]]) -> Mask:
    manifest = msgspec.json.decode(pod.raw)
    record = pod.record
    request = parse_request(manifest, record, view, namespace=record.namespace, cluster="", policy=_POLICY)
    results = (rule(request, view, _POLICY).candidates for rule in filters)
    masks = [np.ones(len(view.nodes), bool), *(result.mask() for result in results if result is not None)]
    return np.asarray(np.logical_and.reduce(masks))


def _ignore_terminating(spread: SpreadConstraint) -> SpreadConstraint:
    if spread.requirements is None:
        return spread
    return structs.replace(spread, requirements=(*spread.requirements, Requirement(_TERMINATING, "DoesNotExist")))


class _Rollout:
    """One variant of a rollout: when old pods are gone, and whether those on the nodes to avoid stop first."""

    def __init__(
        self, cluster: Cluster, workload: str, pod: Json, avoid: Collection[str], variant: tuple[int, bool]
    ) -> None:
        self.cluster = cluster
        self.workload = workload
        self.manifest = pod
        self.termination, self.bad_first = variant
        self.view = cluster.view
        self.kind = kind_of(workload)
        self.avoids_itself = workload in avoid
        parsed = ScheduledPod.parse(msgspec.json.encode(_label_run(workload, pod)))
        hard_spread = tuple(map(_ignore_terminating, parsed.record.spread))
        self.pod = parsed._replace(record=structs.replace(parsed.record, spread=hard_spread))
        self.old = [pod for pod in cluster.state.pods.get(workload, ()) if pod.record.node in self.view.nodes.index]
        self.new: list[ScheduledPod] = []
        self.terminating: list[ScheduledPod] = []
        avoided = [node for name in avoid if name != workload for node in cluster.nodes_of(name)]
        self.is_bad: Mask = np.isin(self.view.nodes.names, avoided)
        #: By topology key, the weights with which the running pods' own terms attract the new pod to each node.
        self.attraction = defaultdict[str, Floats](lambda: np.zeros(len(self.view.nodes)))
        for group in cluster.state.pods.values():
            for running in group:
                self._count_terms(running, 1)

    def run(self) -> Cluster | None:
        """Return the cluster after the rollout, or None if a pod stays Pending."""
        spec = self.cluster.controller(self.workload).get("spec") or {}
        is_run = self.kind in ("Job", "CronJob")
        stays = not is_run and bool(find_tie_to_node(self.workload, self.manifest))
        job = (spec.get("jobTemplate") or {}).get("spec") or spec
        replicas = min(job.get("parallelism") or 1, max(_MAX_RUN_PODS, len(self.old))) if is_run else len(self.old)
        strategy = (0, 1) if stays else self.cluster.read_strategy(self.workload, replicas)
        surge, unavailable = (0, replicas) if is_run else strategy
        is_recreated = (spec.get("strategy") or {}).get("type") == "Recreate"
        waits_for_termination = self.kind != "Deployment" or stays or is_recreated
        while len(self.new) < replicas or self.old:
            ready = len(self.new)
            while len(self.new) < min(replicas, replicas + surge - len(self.old)) and self._start(None):
                pass
            if len(self.old) + ready > replicas - unavailable and self.old:
                if self.termination == _NEXT_ROUND:
                    self._finish_termination()
                stopped = [self._stop() for _ in self.old[: len(self.old) + ready - replicas + unavailable]]
                if self.termination == _AT_ONCE or waits_for_termination:
                    self._finish_termination()
                if stays and not self._start(stopped[0]):
                    return None
            elif len(self.new) == ready:
                if not self.terminating:
                    return None
                self._finish_termination()
        self._finish_termination()
        state = replace(self.cluster.state, pods={**self.cluster.state.pods, self.workload: self.new})
        return Cluster(
            state, self.view, {**self.cluster.changed, self.workload: self.manifest}, self.cluster.converted
        )

    def _stop(self) -> str:
        """Terminate the old pod that the controller would choose, and return its node."""
        counts = Counter(pod.record.node for pod in (*self.old, *self.new))

        def priority(pod: ScheduledPod) -> tuple[int, bool | str]:
            if self.kind == "StatefulSet":
                return len(pod.record.name), pod.record.name
            return counts[pod.record.node], self.is_bad[self.view.nodes.index[pod.record.node]] == self.bad_first

        self.old.remove(pod := max(self.old, key=priority))
        record = structs.replace(pod.record, labels={**pod.record.labels, _TERMINATING: ""})
        self.terminating.append(pod._replace(record=record))
        self.view = apply_changes(self.view, EPOCH, Changes(added=(record,), removed=(pod.record,)))
        return record.node

    def _finish_termination(self) -> None:
        self.view = apply_changes(self.view, EPOCH, Changes(removed=tuple(pod.record for pod in self.terminating)))
        while self.terminating:
            self._count_terms(self.terminating.pop(), -1)

    def _start(self, node: str | None) -> bool:
        """Bind a new pod to the given node or else to the best one. Return whether it fits."""
        names = self.view.nodes.names
        feasible = _filter(self.view, self.pod, _FILTERS if node is None else _FILTERS[:1])
        if not (feasible.any() if node is None else feasible[self.view.nodes.index[node]]):
            return False
        if node is None:
            is_taken = np.isin(names, [pod.record.node for pod in self.new])
            is_bad = self.is_bad | (is_taken & self.avoids_itself)
            scores = self._score(feasible) + _NEAR_TIE * is_bad + 0.5 * (is_bad | is_taken)
            node = names[int(np.where(feasible, scores, -np.inf).argmax())]
        self.new.append(pod := self.pod._replace(record=structs.replace(self.pod.record, node=node)))
        self.view = apply_changes(self.view, EPOCH, Changes(added=(pod.record,)))
        self._count_terms(pod, 1)
        return True

    def _count_terms(self, running: ScheduledPod, sign: int) -> None:
        new = self.pod.record
        node = self.view.nodes.index.get(running.record.node)
        for weight, term in running.preferences:
            if node is not None and matches_pod(term, new.namespace, new.labels):
                self.attraction[term.topology_key][node] += sign * weight

    def _score(self, feasible: Mask) -> Floats:
        """Return the weighted sum of the plugins' scores for each node. It is meaningless where `feasible` is not."""
        nodes = self.view.nodes
        groups = self.view.pods.groups
        record = self.pod.record
        by_pods = np.zeros(len(nodes))
        by_node = np.zeros(len(nodes))
        for key, weights in self.attraction.items():
            by_pods += nodes.sum_by_domain(key, weights)
        for weight, term in self.pod.preferences:
            counts = groups.count_by_node(groups.index.select(term), len(nodes))
            by_pods += weight * nodes.sum_by_domain(term.topology_key, counts.astype(float))
        for entry in ((self.manifest["spec"].get("affinity") or {}).get("nodeAffinity") or {}).get(PREFERRED) or ():
            by_node += entry["weight"] * term_mask(nodes, entry["preference"])
        soft = [
            [structs.replace(taint, effect="NoSchedule") for taint in taints if taint.effect == "PreferNoSchedule"]
            for taints in nodes.taints
        ]
        taints = np.array([len(untolerated_taints(each, record.tolerations)) for each in soft], float)[nodes.taint_of]

        def scale(values: Floats) -> Floats:
            return np.floor(100 * values / max(values[feasible].max(), 1))

        free = [
            (nodes.free[name] - record.requests.get(name, 0.0)) / np.maximum(nodes.allocatable[name], 1e-9)
            for name in ("cpu", "memory")
            if name in nodes.free
        ]
        resources = 100 * np.mean(free, axis=0) + 100 * (1 - np.std(free, axis=0)) if free else 0.0
        affinity = scale(by_pods - by_pods[feasible].min()) + scale(by_node)
        return np.asarray(2 * (affinity + self._score_spread(feasible)) - 3 * scale(taints) + np.floor(resources))

    @cached_property
    def _soft_spread(self) -> list[SpreadConstraint]:
        """The pod's preferred topology spread constraints or, if it has no constraint, the scheduler's defaults."""
        labels = self.pod.record.labels
        declared = self.manifest["spec"].get("topologySpreadConstraints")
        soft = [each for each in declared or () if each.get("whenUnsatisfiable") == "ScheduleAnyway"]
        if not declared and self.kind in ("Deployment", "StatefulSet", "ReplicaSet"):
            selector = {"labelSelector": {"matchLabels": labels}}
            soft = [{**selector, "topologyKey": key, "maxSkew": skew} for key, skew in ((HOSTNAME, 3), (ZONE, 5))]
        wire = msgspec.convert(
            [{**each, "whenUnsatisfiable": None} for each in soft], list[api_structs.SpreadConstraint]
        )
        return list(map(_ignore_terminating, parse_spread_constraints(wire, labels)))

    def _score_spread(self, feasible: Mask) -> Floats:
        nodes = self.view.nodes
        groups = self.view.pods.groups
        cost = np.zeros(len(nodes))
        for spread in self._soft_spread:
            selected = groups.index.select_in_namespace(spread.requirements, self.pod.record.namespace)
            counts = nodes.sum_by_domain(
                spread.topology_key, groups.count_by_node(selected, len(nodes)).astype(float)
            )
            domains = nodes.domains(spread.topology_key)
            cost += (counts * np.log(len(np.unique(domains[feasible])) + 2) + spread.max_skew - 1) * (domains >= 0)
        cost = np.round(cost)
        highest = max(cost[feasible].max(), 1)
        return np.asarray(np.floor(100 * (highest + cost[feasible].min() - cost) / highest))
