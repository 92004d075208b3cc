"""Predict what the API server does with new pods: it adds defaults, and enforces LimitRanges and ResourceQuotas.

The rules are those of the admission plugins LimitRanger, Priority, ResourceQuota and ServiceAccount in Kubernetes
1.34. Pod Security and other admission policies are not modelled.
"""

import math
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from pipeline.formats import format_bytes, format_number
from pipeline.objects.cluster_state import ScheduledPod
from pipeline.objects.workloads import is_batch
from remedies.model.cluster import Cluster
from remedies.model.limit_ranges import find_broken_bound, list_limit_ranges
from remedies.model.patches import read_mapping
from remedies.model.pod_cpu import CONTAINER_LISTS, list_containers, read_amount, read_amounts, read_total
from remedies.model.quota_scopes import is_in_scope
from remedies.outlook.cluster import with_state
from remedies.outlook.replicas import ManifestPods, list_replaced
from rules.framework.advice import Json

_QUOTAS: Final = "resourcequotas"
#: Every cluster has these PriorityClasses.
_SYSTEM_PRIORITIES: Final = {"system-cluster-critical": 2_000_000_000, "system-node-critical": 2_000_001_000}
#: A quota with one of these keys rejects a container that lacks the setting.
_MANDATORY_SETTINGS: Final = {
    "cpu": ("requests", "cpu"),
    "memory": ("requests", "memory"),
    "requests.cpu": ("requests", "cpu"),
    "requests.memory": ("requests", "memory"),
    "limits.cpu": ("limits", "cpu"),
    "limits.memory": ("limits", "memory"),
}
_CHECKED_KEY: Final = re.compile(
    r"(.*/)?(pods|persistentvolumeclaims|(requests|limits)\..*)|cpu|memory|ephemeral-storage|hugepages-.*"
)
_POD_SECURITY_LABEL: Final = "pod-security.kubernetes.io/enforce"
_BOUNDS: Final = ("min", "max", "maxLimitRequestRatio")
#: Tolerance for rounding errors in sums of fractional cores.
_EPSILON: Final = 1e-6

#: Amounts by the keys of a quota's ``spec.hard``.
Charge = dict[str, float]


class Admission(NamedTuple):
    """The number of pods that the API server would accept and, if it rejects others, a clause that says why."""

    pods: int
    obstacle: str = ""


def add_sidecars(replicas: ManifestPods, cluster: Cluster) -> ManifestPods:
    """Add the containers that the workload's newest pod has but its template lacks, such as a mesh's proxy."""
    template = cluster.template(replicas.workload)
    pods = cluster.pods_of(replicas.workload)
    if not template or not pods:
        return replicas
    newest = max(pods, key=lambda pod: pod.record.created).manifest["spec"]
    declared = {each.get("name") for spec in (template["spec"], replicas.spec) for each in list_containers(spec)}
    containers = {}
    for key in CONTAINER_LISTS:
        if injected := [each for each in newest.get(key) or () if each.get("name") not in declared]:
            containers[key] = [*(replicas.spec.get(key) or ()), *injected]
    return replicas.with_spec(**containers)


def add_defaults(replicas: ManifestPods, cluster: Cluster) -> ManifestPods:
    """Give the pod its priority, and the default requests and limits of its namespace."""
    default_limits: Json = {}
    default_requests: Json = {}
    for _, bounds in list_limit_ranges(cluster, replicas.workload):
        if bounds["type"] == "Container":
            # The API server completes a LimitRange in this way. One that comes from a file has not been completed.
            limits = read_mapping(bounds, "max") | read_mapping(bounds, "default")
            requests = read_mapping(bounds, "min") | limits | read_mapping(bounds, "defaultRequest")
            default_limits = limits | default_limits
            default_requests = requests | default_requests

    def complete(container: Json) -> Json:
        limits = read_mapping(container, "resources", "limits")
        requests = default_requests | limits | read_mapping(container, "resources", "requests")
        return container | {"resources": {"requests": requests, "limits": default_limits | limits}}

    spec = replicas.spec
    fields: Json = {key: list(map(complete, spec[key])) for key in CONTAINER_LISTS if spec.get(key)}
    priorities = {**_SYSTEM_PRIORITIES, **cluster.state.priorities}
    if (name := str(spec.get("priorityClassName"))) in priorities:
        fields["priority"] = priorities[name]
    return replicas.with_spec(**fields)


def admit(replicas: ManifestPods, cluster: Cluster, count: int, new_claims: Sequence[Iterable[Json]]) -> Admission:
    """Count how many of `count` pods the API server would accept.

    Args:
        replicas: The pods, after `add_defaults`.
        cluster: The cluster without the pods that they replace.
        count: The number of pods to create.
        new_claims: For each of the first replicas, the specs of the claims that are created with it.
    """
    claims = [claim for specs in new_claims for claim in specs]
    if rejection := next(_list_rejections(replicas, cluster, claims), ""):
        return Admission(0, rejection)
    admissions = [Admission(count)]
    for quota in cluster.list_policies(_QUOTAS, replicas.workload):
        admissions += _check_quota(quota, replicas, cluster, new_claims)
    return min(admissions, key=lambda admission: admission.pods)


def _list_rejections(replicas: ManifestPods, cluster: Cluster, claims: Sequence[Json]) -> Iterator[str]:
    spec = replicas.spec
    for name, bounds in list_limit_ranges(cluster, replicas.workload):
        for resource in sorted({resource for bound in _BOUNDS for resource in read_mapping(bounds, bound)}):
            for subject, request, limit in _list_amounts(bounds["type"], resource, spec, claims):
                needs_limit = any(resource in read_mapping(bounds, bound) for bound in _BOUNDS[1:])
                if needs_limit and not limit:
                    yield f"the LimitRange {name} requires a {resource} limit for {subject}"
                elif bound := find_broken_bound(bounds, resource, request, limit):
                    setting = f"{bound}.{resource} of {bounds[bound][resource]}"
                    yield f"{subject} violates the {setting} in the LimitRange {name}"
    for container in list_containers(spec):
        for resource in read_mapping(container, "resources", "limits"):
            request, limit = read_amounts(container, resource)
            if request > limit:
                amounts = (
                    f"{_format_amount(resource, request)} exceeds its limit of {_format_amount(resource, limit)}"
                )
                yield f"the container {container.get('name')} is invalid, because its {resource} request of {amounts}"
    priority_class = spec.get("priorityClassName")
    # Without the system's classes, the cluster's classes have not been read.
    if priority_class and _SYSTEM_PRIORITIES.keys() <= cluster.state.priorities.keys() and "priority" not in spec:
        yield f"the PriorityClass {priority_class} does not exist"
    account = _find_unlisted_account(replicas, cluster)
    if account and _has_read_accounts(cluster):
        yield f"the ServiceAccount {account} is neither in the input nor in the namespace {replicas.namespace}"


def _find_unlisted_account(replicas: ManifestPods, cluster: Cluster) -> str:
    """Return the pod's ServiceAccount if it is not known to exist, or "". Every namespace gets ``default``."""
    account = read_account(replicas.spec)
    is_listed = (replicas.namespace, account) in cluster.state.service_accounts
    return "" if is_listed or account == "default" else account


def read_account(spec: Json) -> str:
    """Return the ServiceAccount that a pod's ``spec`` names in the present or the deprecated field, or ""."""
    return str(spec.get("serviceAccountName") or spec.get("serviceAccount") or "")


def _has_read_accounts(cluster: Cluster) -> bool:
    return cluster.is_known and "serviceaccounts" not in cluster.state.unreadable


def describe_pod_security(replicas: ManifestPods, cluster: Cluster) -> str:
    """Return a sentence if Pod Security may reject a new workload, or "". `cluster` has the pods that it replaces."""
    level = cluster.state.namespaces.get(replicas.namespace, {}).get(_POD_SECURITY_LABEL)
    if level not in ("baseline", "restricted") or not _is_new(replicas, cluster):
        return ""
    namespace = shlex.quote(replicas.namespace)
    return (
        f"The namespace {namespace} enforces the Pod Security level {level}, which may reject the pods of a new"
        f" workload. Once that namespace exists, check them with: kubectl apply -n {namespace} --dry-run=server"
        " --warnings-as-errors -f FILE"
    )


def _is_new(replicas: ManifestPods, cluster: Cluster) -> bool:
    """A template without pods may have been rejected, unless it is that of batch work between its runs."""
    workload = replicas.workload
    is_between_runs = is_batch(workload) and bool(cluster.template(workload))
    return not (is_between_runs or cluster.pods_of(workload) or list_replaced(replicas, cluster))


def list_unread_objects(replicas: ManifestPods, cluster: Cluster) -> Iterator[str]:
    """Yield a sentence if the pod's account or its namespace could not be read. See `describe_pod_security`."""
    account = _find_unlisted_account(replicas, cluster)
    if account and not _has_read_accounts(cluster):
        step = "grant the permission to list serviceaccounts" if cluster.is_known else "the accounts were not read"
        yield f"It was not checked whether the ServiceAccount {account} exists; {step}."
    if "namespaces" in cluster.state.unreadable and _is_new(replicas, cluster):
        yield "The cluster's Pod Security levels were not checked; grant the permission to list namespaces."


def _list_amounts(kind: str, resource: str, spec: Json, claims: Sequence[Json]) -> Iterator[tuple[str, float, float]]:
    """Yield what an entry of a LimitRange applies to, with its request and its limit."""
    if kind == "Container":
        for container in list_containers(spec):
            yield f"the container {container.get('name')}", *read_amounts(container, resource)
    elif kind == "Pod":
        request, limit = read_total(spec, resource)
        limits = [read_amounts(container, resource).limit for container in spec.get("containers") or ()]
        yield "the pod", request, limit or sum(limits)
    elif kind == "PersistentVolumeClaim" and resource == "storage":
        for claim in claims:
            size = _charge_claims([claim])["requests.storage"]
            yield "a volume claim", size, size


def _check_quota(
    quota: Json, replicas: ManifestPods, cluster: Cluster, new_claims: Sequence[Iterable[Json]]
) -> Iterator[Admission]:
    """Yield the number of pods that each key of a quota allows."""
    if not is_in_scope(quota, replicas.spec):
        return
    name = quota["metadata"]["name"]
    hard = read_mapping(quota, "spec", "hard")
    used = _add_up([_measure_usage(quota, cluster), quota.get("unlisted", {})])
    pod_charge = _charge_pod(replicas.pod)
    claim_charges = list(map(_charge_claims, new_claims))
    for key in hard:
        if container := _find_container_without(replicas.spec, key):
            yield Admission(0, f"the ResourceQuota {name} requires {key}, which the container {container} lacks")
        left = max(read_amount(hard, key) - used.get(key, 0.0), 0.0)
        obstacle = f"the ResourceQuota {name} has {_format_amount(key, left)} of {key} left"
        if amount := pod_charge.get(key):
            count = math.floor((left + _EPSILON) / amount)
            yield Admission(count, f"{obstacle}, and each pod needs {_format_amount(key, amount)}")
        needed = 0.0
        for count, charge in enumerate(claim_charges):
            needed += charge.get(key, 0.0)
            if needed > left:
                yield Admission(count, f"{obstacle}, which is too little for the volume claims")
                break


def _find_container_without(spec: Json, quota_key: str) -> str:
    if quota_key not in _MANDATORY_SETTINGS or spec.get("resources"):
        return ""
    part, resource = _MANDATORY_SETTINGS[quota_key]
    lacking = (each for each in list_containers(spec) if resource not in read_mapping(each, "resources", part))
    return next((str(container.get("name")) for container in lacking), "")


def list_unchecked_keys(replicas: ManifestPods, cluster: Cluster) -> list[str]:
    """Return the keys of the namespace's quotas that count other objects than pods and claims, such as Services."""
    quotas = cluster.list_policies(_QUOTAS, replicas.workload)
    keys = {key for quota in quotas for key in read_mapping(quota, "spec", "hard")}
    return sorted(key for key in keys if not _CHECKED_KEY.fullmatch(key))


def add_unlisted_usage(cluster: Cluster, namespaces: Iterable[str]) -> Cluster:
    """Give each quota of some namespaces the field ``unlisted``: the part of its usage that no object explains.

    The quota's status cannot follow the placement of a release. The sum of this part and the known objects can.
    """
    policies = dict(cluster.state.policies)
    for namespace in namespaces:
        quotas = []
        for quota in policies.get((_QUOTAS, namespace), ()):
            reported = read_mapping(quota, "status", "used")
            listed = _measure_usage(quota, cluster)
            unlisted = {key: max(read_amount(reported, key) - listed.get(key, 0.0), 0.0) for key in reported}
            quotas.append(quota | {"unlisted": unlisted})
        policies[_QUOTAS, namespace] = quotas
    return with_state(cluster, policies=policies)


def _measure_usage(quota: Json, cluster: Cluster) -> Charge:
    namespace = quota["metadata"]["namespace"]
    pods = [pod for group in cluster.state.pods.values() for pod in group if pod.record.namespace == namespace]
    if read_mapping(quota, "spec").keys() & {"scopes", "scopeSelector"}:
        pods = [pod for pod in pods if is_in_scope(quota, pod.manifest["spec"])]
    claims = [spec for (claim_namespace, _), spec in cluster.state.claims.items() if claim_namespace == namespace]
    return _add_up([*map(_charge_pod, pods), _charge_claims(claims)])


def _charge_pod(pod: ScheduledPod) -> Charge:
    charge = {"pods": 1.0, "count/pods": 1.0, **pod.record.requests}
    charge |= {f"requests.{resource}": amount for resource, amount in pod.record.requests.items()}
    return charge | {f"limits.{resource}": amount for resource, amount in pod.record.limits.items()}


def _charge_claims(specs: Iterable[Json]) -> Charge:
    charges = []
    for spec in specs:
        size = read_amount(read_mapping(spec, "resources", "requests"), "storage")
        charge = {"requests.storage": size, "persistentvolumeclaims": 1.0}
        prefix = f"{spec.get('storageClassName')}.storageclass.storage.k8s.io/"
        of_class = {prefix + key: amount for key, amount in charge.items()}
        charges.append(charge | of_class | {"count/persistentvolumeclaims": 1.0})
    return _add_up(charges)


def _add_up(charges: Iterable[Mapping[str, float]]) -> Charge:
    total: Charge = {}
    for charge in charges:
        for key, amount in charge.items():
            total[key] = total.get(key, 0.0) + amount
    return total


def _format_amount(key: str, amount: float) -> str:
    is_bytes = key.endswith(("memory", "storage")) or "hugepages-" in key
    return format_bytes(amount) if is_bytes else format_number(amount)
