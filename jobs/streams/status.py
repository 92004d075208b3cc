"""Report the state of a stream job's processing elements (PEs) and consistent regions, and why they are unhealthy."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from jobs.streams.api_objects import list_objects
from jobs.streams.hosts.evaluation import unschedulable_message
from jobs.streams.job_file import parse_resource
from jobs.streams.processing_elements import Element, list_elements
from jobs.streams.regions import kubernetes_resources
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient

#: Longer lists of unhealthy PEs are shortened in a region's explanation.
_MAX_LISTED_PES = 5


@dataclass(frozen=True, slots=True)
class PeStatus:
    """The state of one PE and its current pod. `why` is empty if the PE is healthy."""

    pe: int
    pod: str = ""
    node: str = ""
    phase: str = ""
    launch: int = 0
    connectivity: str = ""
    why: str = ""


@dataclass(frozen=True, slots=True)
class RegionHealth:
    """The state of one consistent region. `why` is empty if it is healthy."""

    region: int
    state: str
    healthy: bool
    last_completed_seq_id: int
    pes: Sequence[int]
    why: str


@dataclass(frozen=True, slots=True)
class JobStatus:
    """The state of a stream job. It is healthy if all its PEs and regions are."""

    job: str
    namespace: str
    healthy: bool
    pes: Sequence[PeStatus]
    regions: Sequence[RegionHealth]


def read_status(client: KubernetesClient, resource: Mapping[str, Any], now: datetime) -> JobStatus:
    """Read the state of the job that a Job resource describes, from its PEs, pods, nodes, regions and Lease."""
    name = resource["metadata"]["name"]
    namespace = resource["metadata"]["namespace"]
    spec = resource["spec"]
    selector = f"{kubernetes_resources.JOB_LABEL}={name}"
    elements = list_elements(client, namespace, name)
    regions = list_objects(client, api_paths.REGIONS, namespace, label_selector=selector)
    in_regions = {pe for region in regions for pe in region["spec"]["pesInRegion"]}
    declared = {pe.id for pe in parse_resource(resource).job.pes if isinstance(pe.id, int)}
    ready = {node["metadata"]["name"]: _is_ready(node) for node in list_objects(client, api_paths.NODES, None)}
    pes = {
        pe: _describe_pe(pe, elements.get(pe), ready, in_region=pe in in_regions)
        for pe in sorted(declared | in_regions | elements.keys())
    }
    operator_problem = _operator_problem(client, name, namespace, now) if regions else ""
    by_index = {region["spec"]["regionIndex"]: _describe_region(region, pes, operator_problem) for region in regions}
    for entry in spec.get("consistentRegions") or ():
        missing = "its ConsistentRegion is missing; submit the job again"
        by_index.setdefault(
            entry["regionIndex"], RegionHealth(entry["regionIndex"], "", False, 0, entry["pesInRegion"], missing)
        )
    healthy = not any(pe.why for pe in pes.values()) and all(region.healthy for region in by_index.values())
    return JobStatus(name, namespace, healthy, list(pes.values()), [by_index[index] for index in sorted(by_index)])


def _is_ready(node: Mapping[str, Any]) -> bool:
    conditions = (node.get("status") or {}).get("conditions") or ()
    return all(condition["status"] == "True" for condition in conditions if condition["type"] == "Ready")


def _describe_pe(pe: int, element: Element | None, ready: Mapping[str, bool], *, in_region: bool) -> PeStatus:
    if element is None:
        return PeStatus(pe, why="its ProcessingElement is missing")
    pod = element.pod
    if pod is None:
        return PeStatus(pe, launch=element.launch, why="its pod is missing; run colocate streams reconcile")
    status = pod.get("status") or {}
    node = pod["spec"].get("nodeName", "")
    phase = status.get("phase", "Pending")
    why = ""
    waiting = [
        state["waiting"].get("reason", "waiting")
        for container in status.get("containerStatuses") or ()
        if "waiting" in (state := container.get("state") or {})
    ]
    if not node:
        why = f"its pod has no node: {unschedulable_message(pod) or 'waiting for the scheduler'}"
    elif not ready.get(node):
        why = f"node {node} is {'not Ready' if node in ready else 'gone'}; run colocate streams reconcile"
    elif phase != "Running" or waiting:
        why = f"its pod is {phase}" + (f" ({waiting[0]})" if waiting else "")
    elif in_region and element.connectivity != "Full":
        why = f"its connectivity is {element.connectivity}" if element.connectivity else "it has not connected yet"
    return PeStatus(pe, pod["metadata"]["name"], node, phase, element.launch, element.connectivity, why)


def _operator_problem(client: KubernetesClient, job: str, namespace: str, now: datetime) -> str:
    """Return a hint if no region operator holds the job's Lease, and otherwise ""."""
    selector = f"metadata.name={kubernetes_resources.operator_name(job)}"
    for lease in list_objects(client, api_paths.LEASES, namespace, field_selector=selector):
        spec = lease.get("spec") or {}
        duration = timedelta(seconds=spec.get("leaseDurationSeconds", 0))
        renewed = spec.get("holderIdentity") and spec.get("renewTime")
        if renewed and now <= datetime.fromisoformat(renewed) + duration:
            return ""
    command = f"colocate streams operator --job {job} -n {namespace}"
    return f"no region operator is running (add the namespace to streams.namespaces, or run {command})"


def _describe_region(resource: Mapping[str, Any], pes: Mapping[int, PeStatus], operator_problem: str) -> RegionHealth:
    spec = resource["spec"]
    status = resource.get("status") or {}
    state = status.get("state", "")
    unhealthy = [f"PE {pe}: {pes[pe].why}" for pe in spec["pesInRegion"] if pes[pe].why]
    reasons = [*filter(None, [operator_problem]), *unhealthy[:_MAX_LISTED_PES]]
    if len(unhealthy) > _MAX_LISTED_PES:
        reasons.append(f"{len(unhealthy) - _MAX_LISTED_PES} more PEs are unhealthy")
    if state == "MAXIMUM_RESET_ATTEMPTS_REACHED":
        reasons.append("no reset attempts are left; run colocate streams reset with --force")
    if not reasons and not status.get("regionHealthy"):
        reasons.append("all PEs are ready, but the region operator has not confirmed that yet")
    last_completed = status.get("lastCompletedSeqID", 0)
    return RegionHealth(
        spec["regionIndex"], state, not reasons, last_completed, spec["pesInRegion"], "; ".join(reasons)
    )
