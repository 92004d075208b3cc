"""One workload's *turn*: its pods are admitted and placed on the cluster that the earlier workloads leave."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final

import numpy as np

from featurestore.array_types import Ints
from featurestore.records.risks import Risk, RiskKind
from pipeline.errors import BadInput
from pipeline.formats import format_bytes, format_cores
from remedies.model.cluster import Cluster, parse_strategy
from remedies.model.patches import read_mapping
from remedies.outlook.admission import Admission, add_defaults, admit
from remedies.outlook.cluster import append_rows, describe_pod, read_table, with_state, with_tables
from remedies.outlook.node_risks import DEMAND, NodeRisks, PodUsages
from remedies.outlook.replicas import (
    MAX_PLAYED,
    ManifestPods,
    ReplicaPlacement,
    count_wanted,
    list_host_ports,
    list_replaced,
    list_sidecars,
    place,
    place_in_each_zone,
    remove_replaced,
)
from remedies.outlook.templates import is_same_template
from remedies.outlook.volumes import CLAIM_SOURCES, ClaimName, Volumes, read_volumes
from remedies.state import join_names
from rules.affinity.merge import collect_additions, merge_into_pod
from rules.affinity.node_terms import uses_node_names
from rules.framework.advice import Json, ResolvedTerm, is_required
from rules.framework.scheduler_model import find_unmodelled_constraints
from rules.plugins.open_findings import ReleaseRisks
from rules.recommend import Evaluation, add_risks

#: Another scheduler has its own rules, and a runtime class can add tolerations.
_OTHER_RULES: Final = ("schedulerName", "runtimeClassName")
_NAMESPACE_NAME: Final = "kubernetes.io/metadata.name"
#: The end of a rolling update is played with each of this many old pods as the last one.
_MAX_LAST_PODS: Final = 5


@dataclass(frozen=True)
class Member:
    """A workload of a release.

    Attributes:
        evaluation: The result of the rules for its pod.
        target: Its ``apiVersion``, ``kind`` and ``metadata``, which identify it in a patch.
        owner_spec: Its ``spec``, or an empty mapping for a Pod.
        is_hook: Whether it runs only while the release is being deployed.
        is_patched: Whether the webhook is enabled for the pod. Otherwise its preferred terms protect nothing.
        doubts: Sentences on the parts of the input that were not understood, and could change its answer.
    """

    evaluation: Evaluation
    target: Mapping[str, Any]
    owner_spec: Mapping[str, Any]
    is_hook: bool = False
    is_patched: bool = False
    doubts: Sequence[str] = ()

    @property
    def is_transient(self) -> bool:
        """Whether its pods come and go, so that they take no room from the other workloads."""
        return self.is_hook or self.target["kind"] == "CronJob"


@dataclass(frozen=True)
class Turn:
    """The predicted result of applying one workload.

    Attributes:
        member: The workload.
        declared: Its pods, before the API server adds defaults.
        before: The cluster with the pods that they replace.
        usage: What pods use.
        claims: The specs of the release's PersistentVolumeClaims.
    """

    member: Member
    declared: ManifestPods
    before: Cluster
    usage: PodUsages
    claims: Mapping[ClaimName, Json]

    @cached_property
    def cluster(self) -> Cluster:
        """The cluster without the pods that are replaced."""
        return remove_replaced(self.declared, self.before)

    @cached_property
    def _volumes(self) -> Volumes:
        return read_volumes(self.declared, self.cluster, count_wanted(self.declared, self.before.view), self.claims)

    @cached_property
    def replicas(self) -> ManifestPods:
        """The pods as the scheduler sees them."""
        member = self.member
        webhook_terms = [term for term in member.evaluation.terms if member.is_patched and not is_required(term)]
        if not member.evaluation.request.is_bare_function:  # The webhook names other nodes for each replica.
            webhook_terms = [term for term in webhook_terms if not uses_node_names(term)]
        replicas = add_defaults(add_terms(self.declared, webhook_terms), self.before)
        return replace(replicas, volume_affinities=self._volumes.affinities)

    @cached_property
    def admission(self) -> Admission:
        """The number of pods that the API server accepts."""
        wanted = count_wanted(self.replicas, self.before.view)
        return admit(self.replicas, self.cluster, wanted, [claims.values() for claims in self._volumes.new_claims])

    @cached_property
    def placement(self) -> ReplicaPlacement:
        """The nodes of the pods."""
        placement = place(self.replicas, self.cluster, self.admission.pods)
        in_zones = [each.most for each in self._zone_placements.values()]
        return placement._replace(most=np.max([placement.most, *in_zones], axis=0))

    @cached_property
    def _zone_placements(self) -> dict[str, ReplicaPlacement]:
        return place_in_each_zone(self.replicas, self.cluster) if self._volumes.immediate_class else {}

    @cached_property
    def node_risks(self) -> NodeRisks:
        """The risks on any nodes."""
        return NodeRisks(self.replicas, self.cluster, self.usage, self.member.evaluation.request.identity)

    @cached_property
    def risks(self) -> list[Risk]:
        """The risks of the workload itself, and those on the nodes that the scheduler may choose."""
        if not self.placement.wanted:
            return []
        return [*self._find_low_limits(), *self._find_stall(), *self.node_risks.find(self.placement.most)]

    @cached_property
    def evaluation(self) -> Evaluation:
        """The result of the rules, whose ranking also has the risks that only the whole release shows."""
        risks = self.node_risks.rate_nodes(np.maximum(self.placement.most, 1))
        return add_risks(self.member.evaluation, ReleaseRisks(risks))

    def finish(self) -> Cluster:
        """Return the cluster for the next workload."""
        if self.member.is_transient:
            return self.before
        replicas = self.replicas
        names = self.cluster.view.nodes.names
        pods = []
        rows = []
        function = self.node_risks.profile and self.node_risks.profile["workload"]  # Its class matters to later pods.
        for number, node in enumerate(_list_nodes(self.placement.counts)):
            name = f"{replicas.name}-{number}" if replicas.owner_spec else replicas.name
            pod = replicas.pod.with_fields(node=names[node], name=name)
            pods.append(pod)
            columns = {DEMAND: self.node_risks.needs[node], "function": function}
            rows.append(describe_pod(replicas.workload, pod.record) | columns)
        state = self.cluster.state
        new_claims = {name: spec for claims in self._volumes.new_claims for name, spec in claims.items()}
        all_pods = {**state.pods, replicas.workload: [*self.cluster.pods_of(replicas.workload), *pods]}
        cluster = with_state(self.cluster, pods=all_pods, claims={**state.claims, **new_claims})
        return with_tables(cluster, placements=append_rows(read_table(cluster, "placements"), rows))

    def list_other_rules(self) -> Iterator[str]:
        """Yield what could let a pod run on a node that the model rejects, so that even a "no" is in doubt."""
        yield from _describe_constraints({field: self.replicas.spec.get(field) for field in _OTHER_RULES})
        pod = self.replicas.pod.record
        terms = (*pod.affinity, *pod.anti_affinity)
        keys = {requirement.key for term in terms for requirement in term.namespace_requirements or ()}
        if keys - {_NAMESPACE_NAME} and not self.cluster.view.pods.groups.index.namespace_labels:
            yield "The pod's affinity selects namespaces by their labels, which are not known."

    def list_unmodelled(self) -> Iterator[str]:
        """Yield what could keep a pod from a node that the model accepts."""
        spec = self.replicas.spec
        volumes = [each for each in spec.get("volumes") or () if each.keys().isdisjoint(CLAIM_SOURCES)]
        others = {field: spec.get(field) for field in ("resourceClaims", "schedulingGates")}
        yield from _describe_constraints(others | {"volumes": volumes})
        yield from self._volumes.doubts
        if full_zones := [zone for zone, placement in self._zone_placements.items() if placement.pending]:
            yield (
                f"The StorageClass {self._volumes.immediate_class} chooses a volume's zone without regard to the pod,"
                f" and {join_names(full_zones)} may have no room for it; use a class with WaitForFirstConsumer."
            )
        if list_host_ports(spec) and not self.cluster.is_known:
            yield "The pod has a host port, and the ports of the running pods were not read."
        pod = self.replicas.pod.record
        has_rules = pod.affinity or pod.anti_affinity or pod.spread or any(self._volumes.affinities)
        if has_rules and self.replicas.count and self.placement.placed > MAX_PLAYED:
            yield f"Volumes and the rules between pods were checked only for the first {MAX_PLAYED} replicas."

    @cached_property
    def _running_limits(self) -> Mapping[str, float]:
        """The limits of the pod once its init containers have ended."""
        return self.replicas.with_spec(initContainers=list_sidecars(self.replicas.spec)).pod.record.limits

    def list_low_limits(self) -> list[str]:
        """Return the resources whose limit is below the peak of memory or the usual CPU usage."""
        workload = self.replicas.workload
        limits = self._running_limits
        usual_cores, _ = self.usage.cpu.get(workload, (0.0, 0.0))
        used = {"memory": self.usage.memory_peaks.get(workload, 0.0), "cpu": round(usual_cores, 3)}
        return [resource for resource, amount in used.items() if 0 < limits.get(resource, 0.0) < amount]

    def _find_low_limits(self) -> Iterator[Risk]:
        workload = self.replicas.workload
        for resource in self.list_low_limits():
            limit = self._running_limits[resource]
            if resource == "memory":
                peak = format_bytes(self.usage.memory_peaks[workload])
                text = f"A pod used up to {peak} of memory, so the limit of {format_bytes(limit)} may get it killed."
            else:
                usual = format_cores(self.usage.cpu[workload][0])
                text = f"A pod usually uses {usual} CPU, so the limit of {format_cores(limit)} would throttle it."
            yield Risk(RiskKind.LIMIT, workload, [], text)

    def _find_stall(self) -> Iterator[Risk]:
        """Check the first and the last step of a rolling update that starts a new pod before it stops an old one."""
        replicas = self.replicas
        wanted = self.placement.wanted
        old_pods = list_replaced(replicas, self.before)
        if self.placement.pending or not replicas.owner_spec or not 0 < len(old_pods) <= wanted:
            return
        try:
            surge, unavailable = parse_strategy(replicas.workload, replicas.owner_spec, wanted)
        except ValueError, OverflowError, BadInput:
            raise BadInput(
                f"{replicas.workload}: maxSurge and maxUnavailable must be numbers or percentages"
            ) from None
        running = self.before.template(replicas.workload)
        if unavailable or not surge or is_same_template(read_mapping(replicas.owner_spec, "template"), running):
            return
        if self._volumes.exclusive:
            claims = join_names(sorted(self._volumes.exclusive))
            text = f"A rolling update may stall, because the old pod holds {claims}, which only one node can attach."
            yield Risk(RiskKind.ROLLOUT, replicas.workload, [], text)
            return
        if replicas.count is None:  # A DaemonSet starts each new pod next to the old one.
            obstacle = _find_shortage(replicas, self.before, 1)
        else:
            obstacle = _find_shortage(replace(replicas, count=1), self.before, 1) or self._play_last_step(old_pods)
        if obstacle:
            text = f"A rolling update would stall, because {obstacle} while an old pod still runs."
            yield Risk(RiskKind.ROLLOUT, replicas.workload, [], text)

    def _play_last_step(self, old_pods: Sequence[str]) -> str:
        """Return what keeps all new pods from running on the node of one old pod, whichever that is, or ""."""
        obstacle = ""
        for last_pod in old_pods[:_MAX_LAST_PODS]:
            cluster = remove_replaced(self.replicas, self.before, keep=last_pod)
            obstacle = _find_shortage(self.replicas, cluster, self.placement.wanted)
            if not obstacle:
                break
        return obstacle


def _find_shortage(replicas: ManifestPods, cluster: Cluster, count: int) -> str:
    if admit(replicas, cluster, count, ()).pods < count:
        return "the namespace's quota has no room for a new pod"
    return "the nodes have no room for a new pod" if place(replicas, cluster).pending else ""


def add_terms(replicas: ManifestPods, terms: Sequence[ResolvedTerm]) -> ManifestPods:
    """Return the replicas with further affinity terms."""
    if not terms:
        return replicas
    pod = {"spec": {"affinity": replicas.spec.get("affinity") or {}}}
    merged = merge_into_pod(pod, collect_additions(terms, {}), prefix=None)
    return replicas.with_spec(affinity=merged["spec"]["affinity"])


def _list_nodes(counts: Ints) -> list[int]:
    nodes: list[int] = np.repeat(np.arange(len(counts)), counts).tolist()
    return nodes


def _describe_constraints(spec: Json) -> Iterator[str]:
    if constraints := find_unmodelled_constraints({"spec": spec}, ""):
        yield f"The advisor's model of the scheduler does not cover a pod with {' or '.join(constraints)}."
