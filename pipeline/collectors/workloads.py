"""Collector for workloads and their label selectors, from the Kubernetes API."""

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from pipeline.clients import api_paths
from pipeline.collectors import placements
from pipeline.collectors.kubernetes_helpers import canonical_json, parse_items, rows_to_table
from pipeline.errors import PermanentError, SourceError
from pipeline.function_names import FUNCTION_LABELS, FunctionIndex
from pipeline.node_timeline import ExitReport
from pipeline.objects import EPOCH, api_structs, parse_pod
from pipeline.objects.exit_reports import parse_exits
from pipeline.objects.pod_resources import IndirectResources, find_indirect_resources
from pipeline.objects.workloads import (
    LONG_RUNNING_KINDS,
    Workload,
    derive_run_selector,
    identify_workload,
    read_template_labels,
    restrict_to_jobs,
    stable_selector,
    workload_of_pod,
)
from pipeline.records import Batch, Labels, LatencySource, Pod, PodAddress, PodResources, Rejection
from pipeline.schemas import WORKLOADS
from pipeline.source_interfaces import ListObjects

#: The namespace and name of a pod.
PodName = tuple[str, str]

#: API paths by kind. Owners come before the kinds that they own.
OWNER_PATHS: Final = {
    "Deployment": api_paths.DEPLOYMENTS.path(),
    "StatefulSet": api_paths.STATEFUL_SETS.path(),
    "DaemonSet": api_paths.DAEMON_SETS.path(),
    "CronJob": api_paths.CRON_JOBS.path(),
    "ReplicaSet": api_paths.REPLICA_SETS.path(),
    "Job": api_paths.JOBS.path(),
}
#: A selector is copied into the pods of other tenants, which a huge one could make too large to be stored.
_MAX_SELECTOR_BYTES: Final = 2048
_MAX_SELECTOR_CONDITIONS: Final = 20
#: The error reasons of a list with an object that the API server cannot encode.
_ENCODING_FAILURES: Final = ("not_json", "status_500")


class CurrentPod(NamedTuple):
    """A pod that exists now. `function` is its OpenWhisk function, if any."""

    workload: Workload
    node: str
    host_network: bool = False
    function: str | None = None
    resources: PodResources = PodResources()
    exits: tuple[ExitReport, ...] = ()
    indirect_resources: IndirectResources = IndirectResources()
    created: datetime = EPOCH
    #: A pod on the host network has none of its own.
    addresses: tuple[PodAddress, ...] = ()


class ServiceTargets(NamedTuple):
    """The workloads that a Service selects, its addresses, and the numbers and names of its ports."""

    workloads: frozenset[Workload]
    cluster_ips: tuple[str, ...] = ()
    ports: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class ClusterObjects:
    """The workloads and pods of a cluster.

    Attributes:
        selectors: The label selector of each workload as JSON, or None if no label identifies its pods.
        owners: The controller of each ReplicaSet and Job.
        pods: The pods that are bound to a node.
        rejected: Malformed objects.
        failures: Lists that could not be read, for example for lack of permission.
        services: The Services by namespace and name, or None if they were not read.
    """

    selectors: Mapping[Workload, str | None] = field(default_factory=dict)
    owners: Mapping[Workload, Workload | None] = field(default_factory=dict)
    pods: Mapping[PodName, CurrentPod] = field(default_factory=dict)
    rejected: tuple[Rejection, ...] = ()
    failures: tuple[SourceError, ...] = ()
    services: Mapping[tuple[str, str], ServiceTargets] | None = None


class _OwnerObject(msgspec.Struct):
    metadata: api_structs.Meta
    spec: dict[str, Any] | None = None


class _Spec(api_structs.PodSpec, frozen=True):
    host_network: bool | None = None


class _PodIp(msgspec.Struct):
    ip: str = ""


class _Status(msgspec.Struct, rename={"primary_ip": "podIP", "all_ips": "podIPs"}):
    primary_ip: str | None = None
    all_ips: list[_PodIp] | None = None


class _PodObject(msgspec.Struct):
    spec: _Spec | None = None
    status: _Status | None = None


class _ServicePort(msgspec.Struct):
    port: int = 0
    name: str | None = None


class _ServiceSpec(msgspec.Struct, rename={"cluster_ip": "clusterIP", "cluster_ips": "clusterIPs"}):
    selector: dict[str, str] | None = None
    cluster_ip: str | None = None
    cluster_ips: list[str] | None = None
    ports: list[_ServicePort] | None = None


class _ServiceObject(msgspec.Struct):
    metadata: api_structs.Meta
    spec: _ServiceSpec | None = None


#: The labels of pods or their templates, by namespace and workload.
_Members = Mapping[str, Mapping[Workload, list[Labels]]]

_SERVICE_DECODER: Final = msgspec.json.Decoder(_ServiceObject)
_OWNER_DECODER: Final = msgspec.json.Decoder(_OwnerObject)
_POD_DECODER: Final = msgspec.json.Decoder(_PodObject)


def collect(list_objects: ListObjects, at: datetime) -> Batch:
    """List the workloads and their selectors. Raises `SourceError` if the API server is unreachable."""
    objects = read_objects(list_objects, with_pods=False)
    rows = [workload_row(workload, selector, at) for workload, selector in sorted(objects.selectors.items())]
    return Batch(
        "workloads",
        rows_to_table(WORKLOADS, rows),
        rejected=objects.rejected,
        watermark=at,
        failures=objects.failures,
        complete=False,
    )


def workload_row(
    workload: Workload, selector: str | None, at: datetime, source: LatencySource | None = None
) -> tuple[object, ...]:
    """Return a row of `pipeline.schemas.WORKLOADS`."""
    metric, slow_bucket, mix = source or LatencySource("")
    return workload.key, workload.namespace, workload.kind, workload.name, selector, metric, at, slow_bucket, mix


def _encode_selector(selector: Mapping[str, Any] | None) -> str | None:
    if not selector:
        return None
    text = canonical_json(selector)
    conditions = sum(len(part) for part in selector.values() if isinstance(part, dict | list))
    return text if len(text) <= _MAX_SELECTOR_BYTES and conditions <= _MAX_SELECTOR_CONDITIONS else None


def _read_resources(pod: Pod) -> PodResources:
    return PodResources(
        pod.created.timestamp(),
        pod.requests.get("cpu", 0.0),
        pod.limits.get("cpu", math.nan),
        pod.requests.get("memory", 0.0),
        pod.limits.get("memory", math.nan),
    )


def _read_addresses(pod: Pod, status: _Status) -> tuple[PodAddress, ...]:
    """A finished pod keeps its address in its status, although another pod may have it by now."""
    since = pod.started or pod.created
    until = (pod.ended or since).timestamp() if pod.terminal else math.inf
    addresses = {status.primary_ip or "", *(entry.ip for entry in status.all_ips or ())} - {""}
    return tuple(PodAddress(since.timestamp(), until, address) for address in sorted(addresses))


def list_owners(list_objects: ListObjects, path: str) -> tuple[tuple[msgspec.Raw, ...], list[SourceError]]:
    """List one of `OWNER_PATHS`. Also return the errors of the namespaces that had to be left out.

    Through protobuf, a tenant can store a pod template that the API server cannot write as JSON. That fails the list
    of the whole cluster, but not those of the other namespaces.

    Raises:
        SourceError: If a list fails for another reason, or in all namespaces.
    """
    try:
        return list_objects(path, field_selector="").items, []
    except SourceError as error:
        if error.reason not in _ENCODING_FAILURES:
            raise
        first_error = error
    namespaces = list_objects(api_paths.NAMESPACES.path()).items
    items: list[msgspec.Raw] = []
    failures: list[SourceError] = []
    for raw in namespaces:
        name = api_structs.decode(_OWNER_DECODER, "namespace", raw).metadata.name
        try:
            items += list_objects(path, field_selector=f"metadata.namespace={name}").items
        except SourceError as error:
            if error.reason not in _ENCODING_FAILURES:
                raise
            message = f"{error}; an object in the namespace {name} may be corrupt, so delete or replace it"
            failures.append(PermanentError(error.source, error.reason, message))
    if len(failures) == len(namespaces):
        raise first_error
    return tuple(items), failures


def _read_services(
    list_objects: ListObjects, running: _Members, declared: _Members
) -> dict[tuple[str, str], ServiceTargets] | None:
    """Match each Service with the running pods, or else with the templates. Return None if the list fails."""

    def select(members: Mapping[Workload, list[Labels]], selector: Labels) -> frozenset[Workload]:
        return frozenset(
            workload for workload, pods in members.items() if any(selector.items() <= pod.items() for pod in pods)
        )

    def parse_service(item: msgspec.Raw) -> tuple[tuple[str, str], ServiceTargets]:
        service = api_structs.decode(_SERVICE_DECODER, "service", item)
        namespace = service.metadata.namespace or ""
        spec = service.spec or _ServiceSpec()
        selected = frozenset[Workload]()
        if spec.selector:
            selected = select(running.get(namespace, {}), spec.selector)
            selected = selected or select(declared.get(namespace, {}), spec.selector)
        cluster_ips = {spec.cluster_ip or "", *(spec.cluster_ips or ())} - {"", "None"}
        ports = frozenset(str(name) for port in spec.ports or () for name in (port.port, port.name) if name)
        return (namespace, service.metadata.name or ""), ServiceTargets(selected, tuple(sorted(cluster_ips)), ports)

    try:
        items = list_objects(api_paths.SERVICES.path()).items
    except SourceError:  # Addresses are then resolved by the names of the workloads.
        return None
    return dict(parse_items("services", items, parse_service)[0])


def read_objects(
    list_objects: ListObjects,
    *,
    with_pods: bool = True,
    with_services: bool = False,
    function_labels: tuple[str, str] = FUNCTION_LABELS,
    functions: FunctionIndex | None = None,
) -> ClusterObjects:
    """Read the objects that own pods, and optionally the pods.

    Args:
        list_objects: Function that lists Kubernetes objects.
        with_pods: Whether to read the pods too.
        with_services: Whether to read the Services too, if that is possible.
        function_labels: Labels that contain a function's namespace and action.
        functions: Known functions, used to identify unlabelled pods by their names.

    Raises:
        SourceError: If a list fails for another reason than a missing permission or an unknown kind.
    """
    selectors: dict[Workload, str | None] = {}
    owners: dict[Workload, Workload | None] = {}
    rejected: list[Rejection] = []
    failures: list[SourceError] = []
    index = functions or FunctionIndex()
    template_labels = defaultdict[str, list[Labels]](list)
    members = defaultdict[str, dict[Workload, list[Labels]]](dict)  # pods and templates by namespace and workload
    running = defaultdict[str, dict[Workload, list[Labels]]](dict)
    groups: set[Workload] = set()

    def add_member(workload: Workload, name: str, labels: Labels) -> None:
        members[workload.namespace].setdefault(workload, []).append(labels)
        if name != workload.name and workload.kind not in (*LONG_RUNNING_KINDS, "CronJob"):
            groups.add(workload)

    def list_permitted(path: str, field_selector: str = "") -> tuple[msgspec.Raw, ...]:
        try:
            if field_selector:
                return list_objects(path, field_selector=field_selector).items
            items, skipped = list_owners(list_objects, path)
        except SourceError as error:
            if error.reason == "status_403":
                failures.append(error)
            elif error.reason != "status_404":
                raise
            return ()
        failures.extend(skipped)
        return items

    def add_owner(kind: str, item: msgspec.Raw) -> None:
        owner = api_structs.decode(_OWNER_DECODER, kind, item)
        meta = owner.metadata
        namespace = meta.namespace or ""
        name = meta.name or ""
        if kind in ("ReplicaSet", "Job"):
            controller = next((entry for entry in meta.owner_references or () if entry.controller), None)
            owners[Workload(namespace, kind, name)] = (
                Workload(namespace, controller.kind or "", controller.name or "") if controller else None
            )
        workload = identify_workload(namespace, name, meta.labels or {}, kind, name, owners)
        # A ReplicaSet has its owner's selector plus a hash. A Job's selector says nothing about other runs.
        selector = stable_selector(workload, owner.spec or {}) if kind != "Job" or workload.kind == kind else None
        if kind != "CronJob":
            generated = {"job-name": name} if kind == "Job" else {}
            add_member(workload, name, {**read_template_labels(owner.spec or {}), **generated})
        if kind in ("Deployment", "StatefulSet", "DaemonSet"):
            template_labels[namespace].append(read_template_labels(owner.spec or {}))
        elif kind == "CronJob" and selector:
            selector = restrict_to_jobs(selector, template_labels[namespace])
        selectors.setdefault(workload, _encode_selector(selector))

    def parse_current_pod(item: msgspec.Raw) -> tuple[PodName, CurrentPod]:
        pod = parse_pod(item)
        details = api_structs.decode(_POD_DECODER, "pod", item)
        spec = details.spec or _Spec()
        function = index.identify(pod.namespace, pod.name, pod.labels, function_labels)
        workload = workload_of_pod(pod, owners)
        current = CurrentPod(
            workload,
            pod.node,
            bool(spec.host_network),
            function,
            _read_resources(pod),
            parse_exits(item),
            find_indirect_resources(spec),
            pod.created,
            () if spec.host_network else _read_addresses(pod, details.status or _Status()),
        )
        if pod.owner_kind != "Job":  # its template is a member
            add_member(current.workload, pod.name, pod.labels)
        if not pod.terminal:
            running[pod.namespace].setdefault(workload, []).append(pod.labels)
        return (pod.namespace, pod.name), current

    for kind, path in OWNER_PATHS.items():
        rejected += parse_items(path.rpartition("/")[2], list_permitted(path), partial(add_owner, kind))[1]
    items = list_permitted(placements.PATH, "spec.nodeName!=") if with_pods else ()
    pods, rejected_pods = parse_items("pods", items, parse_current_pod)
    for group in sorted(groups):
        in_namespace = members[group.namespace]
        others = [labels for workload, each in in_namespace.items() if workload != group for labels in each]
        selector = derive_run_selector(in_namespace[group], others)
        selectors[group] = _encode_selector(selector)
    services = _read_services(list_objects, running, members) if with_services and (pods or selectors) else None
    return ClusterObjects(selectors, owners, dict(pods), (*rejected, *rejected_pods), tuple(failures), services)
