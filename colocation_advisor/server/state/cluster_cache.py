"""Informer cache of the served cluster's nodes, pods, services, namespaces, workflows and quotas.

Only the fields that the rules need are kept, and equal values are shared. This limits memory use and garbage
collection pauses with 50,000 pods.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from pipeline import objects
from pipeline.clients import api_paths
from pipeline.clients.watch import ObjectIdentity, WatchCache, WatchCacheGroup, WatchSource, namespaced_name
from pipeline.collectors import workflows
from pipeline.objects.pods import MAX_CONDITIONS
from pipeline.objects.quantity import parse_quantity
from pipeline.records import Node, Pod, PodSelection, Workflow
from rules.view.pod_groups import count_fields
from rules.view.policy_settings import CrossNamespaceQuotas

#: Selects pods that occupy node resources. The watch reports a pod that terminates as deleted.
NON_TERMINAL_PODS = "status.phase!=Succeeded,status.phase!=Failed"

#: Interned values are pruned after this many fields were read, plus one for each cached pod. Pruning is necessary
#: because each pod can have its own values: OpenWhisk labels a pod with its name.
_INTERN_SLACK: Final = 20_000
_ROUNDING: Final = 1e-9


class _Labelled(msgspec.Struct):
    name: str = ""
    labels: dict[str, str] | None = None


class _Namespace(msgspec.Struct):
    metadata: _Labelled


class _ServiceSpec(msgspec.Struct):
    selector: dict[str, str] | None = None


class _Service(msgspec.Struct):
    metadata: ObjectIdentity
    spec: _ServiceSpec | None = None


class _Scope(msgspec.Struct, rename="camel"):
    scope_name: str = ""


class _ScopeSelector(msgspec.Struct, rename="camel"):
    match_expressions: list[_Scope] | None = None


class _QuotaSpec(msgspec.Struct, rename="camel"):
    scopes: list[str] | None = None
    scope_selector: _ScopeSelector | None = None
    hard: dict[str, str] | None = None


class _QuotaStatus(msgspec.Struct):
    used: dict[str, str] | None = None


class _Quota(msgspec.Struct):
    metadata: ObjectIdentity
    spec: _QuotaSpec = msgspec.field(default_factory=_QuotaSpec)
    status: _QuotaStatus = msgspec.field(default_factory=_QuotaStatus)


class _QuotaState(NamedTuple):
    """Whether a quota limits terms across namespaces, and what it has left for any pod, by its own keys."""

    limits_affinity: bool
    left: Mapping[str, float]


_QUOTAS = msgspec.json.Decoder(_Quota)
_SERVICES = msgspec.json.Decoder(_Service)
_NAMESPACES = msgspec.json.Decoder(_Namespace)
#: Namespace and name.
Key = tuple[str, str]


class ClusterCache(WatchCacheGroup):
    """Current objects of a cluster. Any thread may read them.

    Args:
        source: Client for the API server.
        annotations: Pod annotations to keep.
        node: Decodes a node.
        on_pod: Called with each pod, and whether it still exists.
    """

    def __init__(
        self,
        source: WatchSource,
        *,
        annotations: Sequence[str],
        node: Callable[[msgspec.Raw], Node] = objects.parse_node,
        on_pod: Callable[[Pod, bool], None] = lambda pod, exists: None,
    ) -> None:
        self._annotations = tuple(annotations)
        self._node = node
        self._labels: dict[frozenset[tuple[str, str]], Mapping[str, str]] = {}
        self._anti_affinity: dict[tuple[PodSelection, ...], tuple[PodSelection, ...]] = {}
        self._interned: dict[tuple[tuple[str, float], ...], Mapping[str, float]] = {}
        self._fields_read = 0
        self._nodes = WatchCache(source, api_paths.NODES.path(), self._read_node, _name)
        self._pods = WatchCache(
            source,
            api_paths.PODS.path(),
            self._read_pod,
            _uid,
            field_selector=NON_TERMINAL_PODS,
            on_object=on_pod,
            track_keys=True,
        )
        self._services = WatchCache(source, api_paths.SERVICES.path(), _read_service, namespaced_name)
        self._namespaces = WatchCache(source, api_paths.NAMESPACES.path(), _read_namespace, _name)
        self._workflows = WatchCache(source, workflows.PATH, _read_workflow, namespaced_name, optional=True)
        self._quotas = WatchCache(source, api_paths.QUOTAS.path(), _read_quota, namespaced_name, optional=True)
        super().__init__(self._nodes, self._pods, self._services, self._namespaces, self._workflows, self._quotas)

    @property
    def synced(self) -> bool:
        """Whether nodes and pods have been listed. Until then, callers use those in the snapshot."""
        return self._nodes.synced.is_set() and self._pods.synced.is_set()

    def nodes(self) -> list[Node]:
        """Return the current nodes."""
        return list(self._nodes.items.values())

    def pods(self) -> list[Pod]:
        """Return the pods that have not terminated."""
        return list(self._pods.items.values())

    def pods_by_uid(self) -> dict[str, Pod]:
        """Return the pods that have not terminated, by UID."""
        return dict(self._pods.items)

    def pod(self, uid: str) -> Pod | None:
        """Return a pod, or None if it has terminated or been deleted."""
        return self._pods.items.get(uid)

    def take_changed_pods(self) -> set[str] | None:
        """Return the UIDs of pods that changed since the last call, or None if any may have changed."""
        return self._pods.take_changed_keys()

    @property
    def node_changes(self) -> int:
        """Counter that increases whenever a node changes."""
        return self._nodes.changes

    def services(self) -> dict[Key, Mapping[str, str]]:
        """Return the non-empty service selectors by namespace and name."""
        return {key: selector for key, selector in list(self._services.items.items()) if selector}

    def namespaces(self) -> dict[str, Mapping[str, str]]:
        """Return the labels of each namespace. The result is empty before the first list."""
        return dict(self._namespaces.items)

    def quotas(self) -> CrossNamespaceQuotas:
        """Return the namespaces with a quota on cross-namespace affinity. Before the first list, any may have one."""
        limited = {namespace for (namespace, _), quota in list(self._quotas.items.items()) if quota.limits_affinity}
        return CrossNamespaceQuotas(frozenset(limited if self._quotas.synced.is_set() else "*"))

    def would_show(self, namespace: str, manifest: Mapping[str, Any]) -> bool:
        """Return whether the pods are watched, and no quota without a scope is too full for this one."""
        quotas = [quota for (home, _), quota in list(self._quotas.items.items()) if home == namespace]
        if not quotas:
            return self.synced
        pod = objects.pod_from_mapping(manifest)
        amounts = {"pods": 1.0, "count/pods": 1.0, **pod.requests}
        amounts |= {f"requests.{name}": amount for name, amount in pod.requests.items()}
        amounts |= {f"limits.{name}": amount for name, amount in pod.limits.items()}
        lacks = (amounts[key] - left for quota in quotas for key, left in quota.left.items() if key in amounts)
        return self.synced and all(lack <= _ROUNDING for lack in lacks)

    def may_have_namespace(self, name: str) -> bool:
        """Return whether a namespace exists, or the namespaces have not been listed yet."""
        return name in self._namespaces.items or not self._namespaces.synced.is_set()

    def workflows(self) -> dict[Key, Workflow] | None:
        """Return the Workflow custom resources by namespace and name, or None if they have not been listed yet."""
        return dict(self._workflows.items) if self._workflows.changes else None

    @property
    def workflow_changes(self) -> int:
        """Counter that increases whenever a workflow changes. It is 0 before the first list."""
        return self._workflows.changes

    def _read_node(self, raw: msgspec.Raw) -> tuple[str, Node]:
        node = self._node(raw)
        return node.name, msgspec.structs.replace(node, addresses={}, capacity=node.allocatable)

    def _read_pod(self, raw: msgspec.Raw) -> tuple[str, Pod]:
        pod = objects.parse_pod(raw)
        self._fields_read += count_fields(pod) + len(pod.requests)
        if self._fields_read > len(self._pods.items) + _INTERN_SLACK:
            self._prune_interned()
        return pod.uid, msgspec.structs.replace(
            pod,
            namespace=sys.intern(pod.namespace),
            node=sys.intern(pod.node),
            phase=sys.intern(pod.phase),
            labels=self._labels.setdefault(frozenset(pod.labels.items()), pod.labels),
            annotations=_select_annotations(pod.annotations, self._annotations),
            requests=self._interned.setdefault(tuple(pod.requests.items()), pod.requests),
            limits={},
            tolerations=(),
            affinity=(),
            anti_affinity=self._anti_affinity.setdefault(pod.anti_affinity, pod.anti_affinity),
            spread=(),
        )

    def _prune_interned(self) -> None:
        """Free the deduplicated copies of labels, anti-affinity terms and requests that no pod uses any more."""
        pods = list(self._pods.items.values())
        self._labels = {frozenset(pod.labels.items()): pod.labels for pod in pods}
        self._anti_affinity = {pod.anti_affinity: pod.anti_affinity for pod in pods}
        self._interned = {tuple(pod.requests.items()): pod.requests for pod in pods}
        self._fields_read = 0


def _select_annotations(all_annotations: Mapping[str, str], keys: Sequence[str]) -> Mapping[str, str]:
    return {sys.intern(key): sys.intern(all_annotations[key]) for key in keys if key in all_annotations}


def _name(meta: ObjectIdentity) -> str:
    return meta.name


def _uid(meta: ObjectIdentity) -> str:
    return meta.uid


def _read_service(raw: msgspec.Raw) -> tuple[Key, Mapping[str, str]]:
    service = _SERVICES.decode(raw)
    selector = service.spec.selector if service.spec is not None else None
    if selector and len(selector) > MAX_CONDITIONS:
        selector = None
    return (service.metadata.namespace, service.metadata.name), selector or {}


def _read_quota(raw: msgspec.Raw) -> tuple[Key, _QuotaState]:
    quota = _QUOTAS.decode(raw)
    expressions = (quota.spec.scope_selector or _ScopeSelector()).match_expressions or ()
    scopes = (*(quota.spec.scopes or ()), *(expression.scope_name for expression in expressions))
    left = {}
    # A scope may exclude the pod, so such a quota could be full for ever without being the reason for a refusal.
    for key, text in ({} if scopes else quota.spec.hard or {}).items():
        hard = parse_quantity(text)
        used = parse_quantity((quota.status.used or {}).get(key, ""))
        # The API server admits no pod until the quota's usage is known.
        left[key] = float(hard.value - used.value) if hard and used else 0.0
    return (quota.metadata.namespace, quota.metadata.name), _QuotaState("CrossNamespacePodAffinity" in scopes, left)


def _read_workflow(raw: msgspec.Raw) -> tuple[Key, Workflow]:
    workflow = objects.parse_workflow(raw)
    return (workflow.namespace, workflow.name), workflow


def _read_namespace(raw: msgspec.Raw) -> tuple[str, Mapping[str, str]]:
    metadata = _NAMESPACES.decode(raw).metadata
    return metadata.name, metadata.labels or {}
