"""One proposed change to one workload, with its predicted result. The safety rules judge it."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from featurestore.records.finding_parts import has_idle_cpus
from pipeline.objects.workloads import is_batch
from remedies.model.autoscalers import find_vertical
from remedies.model.cluster import Cluster
from remedies.model.patches import apply_patch, read_mapping
from remedies.model.pod_cpu import Amounts, build_cpu_patch, read_settings, read_total
from remedies.model.reservations import ContainerRequest
from remedies.model.rollout import evict, restart, roll_out
from remedies.state import PlanState
from rules.framework.advice import Json


@dataclass(frozen=True)
class Transition:
    """A change of a workload's resources or placement, the eviction of some of its pods, or else a restart.

    Attributes:
        state: The state before the change.
        workload: The workload that changes.
        cpu: The new settings, by container name or `pod_cpu.WHOLE_POD`.
        placement: A patch for the affinity, the tolerations and the node selector in the pod's spec.
        avoid: The workloads that it must no longer share a node with.
        evicted_from: The node from which its pods are evicted, or "".
        request: A new request for memory or storage, and perhaps a new limit, instead of `cpu`.
        is_pooling: Whether it helps to form a pool for batch work, whose load and spread the forecast has judged.
        is_proposal: Whether the workload's owner decides on the restart, so that no rule judges its downtime.
    """

    state: PlanState
    workload: str
    cpu: Mapping[str, Amounts] = field(default_factory=dict)
    placement: Json = field(default_factory=dict)
    avoid: Collection[str] = ()
    evicted_from: str = ""
    request: ContainerRequest | None = None
    is_pooling: bool = False
    is_proposal: bool = False

    @property
    def cluster(self) -> Cluster:
        """The cluster before the change."""
        return self.state.cluster

    @property
    def resource(self) -> str:
        """The resource to which limit ranges and quotas are applied."""
        return self.request.resource if self.request else "cpu"

    @cached_property
    def old_pod(self) -> Json:
        """The pod that the workload would create without the change."""
        return self.state.next_pod(self.workload)

    @cached_property
    def patch(self) -> Json:
        """The change as a strategic merge patch for a pod."""
        patch = build_cpu_patch(self.old_spec, self.cpu)
        patch["spec"] |= self.placement
        if self.request:
            patch["spec"] |= self.request.to_patch()
        return patch

    @cached_property
    def new_pod(self) -> Json:
        """The pod that it creates after the change."""
        return apply_patch(self.old_pod, self.patch)

    @property
    def old_spec(self) -> Json:
        """The spec of `old_pod`."""
        return read_mapping(self.old_pod, "spec")

    @property
    def new_spec(self) -> Json:
        """The spec of `new_pod`."""
        return read_mapping(self.new_pod, "spec")

    @cached_property
    def added_cores(self) -> float:
        """The rise in the pod's CPU request, which is negative for a cut."""
        return read_total(self.new_spec).request - read_total(self.old_spec).request

    @property
    def changes_limit(self) -> bool:
        """Whether any CPU limit changes."""
        old = read_settings(self.old_spec)
        return any(cpu.limit != old[name].limit for name, cpu in self.cpu.items())

    @property
    def vertical_autoscaler(self) -> Json | None:
        """The VerticalPodAutoscaler that would overwrite a new request. It keeps a limit's ratio to the request."""
        old = read_settings(self.old_spec)
        for container, cpu in self.cpu.items():
            if cpu.request == old[container].request:
                continue
            if autoscaler := find_vertical(self.cluster, self.workload, container):
                return autoscaler
        return None

    @property
    def lost_volumes(self) -> list[str]:
        """The names of the emptyDir volumes that the restart empties, except those of injected sidecars."""
        if is_batch(self.workload):
            return []
        pod = self.cluster.template(self.workload) or self.old_pod
        return [volume["name"] for volume in pod["spec"].get("volumes") or () if "emptyDir" in volume]

    @cached_property
    def unavailable_pods(self) -> int:
        """The most pods that are down at once, unless a disruption budget delays an eviction."""
        nodes = self.cluster.nodes_of(self.workload)
        if self.evicted_from:
            return nodes.count(self.evicted_from)
        strategy = self.cluster.read_strategy(self.workload)
        return min(strategy.unavailable, len(nodes))

    @cached_property
    def results(self) -> list[Cluster]:
        """The possible clusters after the change, or none if a pod may stay Pending."""
        cluster = self.cluster
        if not cluster.has_manifest(self.workload):
            changed = {**cluster.changed, self.workload: self.new_pod}
            return [replace(cluster, changed=changed)]
        if self.evicted_from:
            return evict(cluster, self.workload, self.new_pod, self.evicted_from)
        results = roll_out(cluster, self.workload, self.new_pod, self.avoid)
        return [self._start_next_runs(result) for result in results]

    def predict_loads(self, cluster: Cluster) -> list[tuple[float, float]]:
        """Return the CPU demand and the capacity of each of the workload's nodes while all its pods are busy."""
        usage = self.state.usage.get(self.workload)
        if usage is None:
            return []
        pods = Counter(cluster.nodes_of(self.workload))
        loads = []
        for node in cluster.state.nodes:
            if node.name in pods:
                demand = pods[node.name] * usage.busy_cores
                demand += usage.other_cores.get(node.name, 0.0)
                loads.append((demand, node.capacity.get("cpu", 0.0)))
        return loads

    def leaves_idle_cpus(self, cluster: Cluster) -> bool:
        """Return whether all the workload's nodes are known to have idle CPUs while its pods are busy."""
        loads = self.predict_loads(cluster)
        return bool(loads) and all(has_idle_cpus(demand, capacity) for demand, capacity in loads)

    def _start_next_runs(self, cluster: Cluster) -> Cluster:
        """Place the next run of each batch workload to avoid, which may not be running now."""
        for other in self.avoid:
            if other != self.workload and is_batch(other):
                cluster = restart(cluster, other, [self.workload]) or cluster
        return cluster
