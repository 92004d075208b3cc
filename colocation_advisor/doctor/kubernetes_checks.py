"""Kubernetes checks of ``colocate doctor``: RBAC permissions, and pod labels put on namespaces by mistake."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

from colocation_advisor.doctor.check_result import CheckResult
from featurestore.store.engine.control_store import ControlStore
from jobs.config import Settings
from jobs.trial.trial_store import list_trials
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import JSON_ERRORS, ColocationError, SourceError
from pipeline.source_interfaces import ListObjects

_ACCESS_REVIEW_PATH: Final = api_paths.ACCESS_REVIEWS.path()
_READ_VERBS: Final = ("get", "list", "watch")


class Permission(NamedTuple):
    """Verbs that are required on a resource of an API group."""

    group: str
    resource: str
    verbs: tuple[str, ...]


class FeaturePermissions(NamedTuple):
    """The permissions that a feature requires.

    Attributes:
        enabled: Returns whether the feature is enabled.
        permissions: Required permissions.
        disable_hint: How to disable the feature.
        namespaces: Returns the namespaces in which they are required. "" stands for the whole cluster.
    """

    enabled: Callable[[Settings], bool]
    permissions: tuple[Permission, ...]
    disable_hint: str
    namespaces: Callable[[Settings], tuple[str, ...]] = lambda settings: ("",)


_CSI: Final = "csi-baremetal.dell.com"
_STREAMS: Final = "streams.ibm.com"
_MANAGE_VERBS: Final = ("get", "list", "create", "update", "delete")


def _invoker_namespace(settings: Settings) -> str:
    return next(filter(None, (cluster.invoker_namespace for cluster in settings.clusters)), "")


def _has_trials(settings: Settings) -> bool:
    try:
        trials = list_trials(ControlStore(settings.store.control, settings.store.deadline))
    except ColocationError:  # The check of the control store reports this.
        return False
    return any(stored.trial.cluster == cluster.name for stored in trials for cluster in settings.clusters)


#: Permissions by feature. A test checks that they match the roles in deploy/.
FEATURE_PERMISSIONS: Mapping[str, FeaturePermissions] = {
    "answering": FeaturePermissions(
        lambda settings: True,
        (
            *(
                Permission("", name, _READ_VERBS)
                for name in ("namespaces", "nodes", "pods", "resourcequotas", "services")
            ),
            Permission("wp5.physics-faas.eu", "workflows", _READ_VERBS),
        ),
        "",
    ),
    "workloads": FeaturePermissions(
        lambda settings: settings.replica.writer is None,
        (
            *(
                Permission("apps", name, ("get", "list"))
                for name in ("daemonsets", "deployments", "replicasets", "statefulsets")
            ),
            *(Permission("batch", name, ("get", "list")) for name in ("cronjobs", "jobs")),
            Permission("serving.knative.dev", "services", ("get", "list")),
            Permission("", "limitranges", ("list",)),
            Permission("", "persistentvolumes", ("list",)),
            Permission("autoscaling", "horizontalpodautoscalers", ("list",)),
            Permission("policy", "poddisruptionbudgets", ("list",)),
            Permission("scheduling.k8s.io", "priorityclasses", ("list",)),
            Permission("autoscaling.k8s.io", "verticalpodautoscalers", ("list",)),
            Permission("argoproj.io", "rollouts", ("list",)),
        ),
        "",
    ),
    "authentication": FeaturePermissions(
        lambda settings: settings.serve.kubernetes_auth,
        (
            Permission("authentication.k8s.io", "tokenreviews", ("create",)),
            Permission("authorization.k8s.io", "subjectaccessreviews", ("create",)),
        ),
        "set serve.kubernetes_auth to false",
    ),
    "trials": FeaturePermissions(
        lambda settings: settings.replica.writer is None and _has_trials(settings),
        (Permission("", "events", ("create",)),),
        "run colocate trial reset",
        lambda settings: ("default",),
    ),
    "disks": FeaturePermissions(
        lambda settings: settings.disks.live or (settings.disks.collect and settings.replica.writer is None),
        (
            *(
                Permission(_CSI, name, _READ_VERBS)
                for name in (
                    "availablecapacities",
                    "availablecapacityreservations",
                    "drives",
                    "volumes",
                    "logicalvolumegroups",
                )
            ),
            Permission("", "persistentvolumeclaims", _READ_VERBS),
            *(Permission("storage.k8s.io", name, _READ_VERBS) for name in ("storageclasses", "csinodes")),
        ),
        "set disks.collect and disks.live to false",
    ),
    "disk reservations": FeaturePermissions(
        lambda settings: settings.disks.reserve,
        (
            Permission(_CSI, "availablecapacityreservations", ("create", "update")),
            Permission(_CSI, "availablecapacities", ("patch",)),
        ),
        "set disks.reserve to false",
    ),
    "lease of disk reservations": FeaturePermissions(
        lambda settings: settings.disks.reserve,
        (Permission("coordination.k8s.io", "leases", ("get", "create", "update")),),
        "set disks.reserve to false",
        lambda settings: (settings.disks.namespace,),
    ),
    "host pools": FeaturePermissions(
        lambda settings: bool(settings.streams.pool_namespaces),
        (Permission("", "nodes", ("patch",)),),
        "empty streams.pool_namespaces",
    ),
    "stream jobs": FeaturePermissions(
        lambda settings: bool(settings.streams.namespaces),
        (
            Permission("", "pods", ("create", "delete")),
            Permission("", "services", _MANAGE_VERBS),
            Permission("apps", "deployments", _MANAGE_VERBS),
            Permission(_STREAMS, "streamsjobs", ("get", "list")),
            Permission(_STREAMS, "streamscros", ("list", "watch")),
            Permission(_STREAMS, "streamspes", ("get", "list", "create", "patch")),
            Permission(_STREAMS, "streamspes/status", ("patch",)),
            Permission(_STREAMS, "hostpools", ("get", "create", "update")),
        ),
        "remove the namespace from streams.namespaces",
        lambda settings: settings.streams.namespaces,
    ),
    "regions": FeaturePermissions(
        lambda settings: settings.streams.collect and settings.replica.writer is None,
        (Permission(_STREAMS, "streamscrs", _READ_VERBS),),
        "set streams.collect to false",
    ),
    "invoker logs": FeaturePermissions(
        lambda settings: settings.replica.writer is None and bool(_invoker_namespace(settings)),
        (Permission("", "pods", ("get", "list")), Permission("", "pods/log", ("get",))),
        "remove openwhisk.invoker_namespace",
        lambda settings: (_invoker_namespace(settings),),
    ),
}


class _Status(msgspec.Struct):
    allowed: bool = False


class _Review(msgspec.Struct):
    status: _Status


_REVIEW_DECODER = msgspec.json.Decoder(_Review)


def check_permissions(client: KubernetesClient, cluster: str, settings: Settings) -> Iterator[CheckResult]:
    """Check each required permission with a SelfSubjectAccessReview. Yield a finding per feature and namespace."""
    # Features that are configured per cluster must see only this one.
    settings = settings.model_copy(
        update={"clusters": [entry for entry in settings.clusters if entry.name == cluster]}
    )
    required = [
        (feature, requirement, namespace)
        for feature, requirement in FEATURE_PERMISSIONS.items()
        if requirement.enabled(settings)
        for namespace in requirement.namespaces(settings)
    ]
    for feature, requirement, namespace in required:
        try:
            missing = [
                f"{verb} {permission.resource}{f'.{permission.group}' if permission.group else ''}"
                for permission in requirement.permissions
                for verb in permission.verbs
                if not _is_allowed(client, permission, verb, namespace)
            ]
        except SourceError as error:
            message = f"access review failed: {error}"
            yield CheckResult(cluster, "kubernetes", "permissions", "warning", message, "see the message")
            return
        where = f" in namespace {namespace}" if namespace else ""
        check = f"permissions: {feature}"
        if missing:
            fix = "bind the role of this feature to this account (deploy/README.md)"
            fix += f", or {requirement.disable_hint}" if requirement.disable_hint else ""
            yield CheckResult(
                cluster, "kubernetes", check, "failed", f"not allowed to {', '.join(missing)}{where}", fix
            )
        else:
            count = sum(len(permission.verbs) for permission in requirement.permissions)
            yield CheckResult(cluster, "kubernetes", check, "ok", f"{count} of {count} granted{where}")


def _is_allowed(client: KubernetesClient, permission: Permission, verb: str, namespace: str) -> bool:
    resource, _, subresource = permission.resource.partition("/")
    attributes = {"group": permission.group, "resource": resource, "verb": verb}
    attributes |= {"subresource": subresource} if subresource else {}
    review = {
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {**attributes, **({"namespace": namespace} if namespace else {})}},
    }
    response = client.send("POST", _ACCESS_REVIEW_PATH, msgspec.json.encode(review))
    try:
        return _REVIEW_DECODER.decode(response).status.allowed
    except JSON_ERRORS:
        raise SourceError(
            "kubernetes", "not_json", f"{client.host}{_ACCESS_REVIEW_PATH}: unexpected response"
        ) from None


class _Metadata(msgspec.Struct):
    name: str
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = None


class _Namespace(msgspec.Struct):
    metadata: _Metadata


_NAMESPACE_DECODER = msgspec.json.Decoder(_Namespace)


def check_namespace_modes(
    list_objects: ListObjects, cluster: str, label_prefix: str, configured: Iterable[str]
) -> Iterator[CheckResult]:
    """Warn about namespaces that have the advisor's ``mode`` label or annotation, which works only on pods.

    Also warn if a mode is `configured` for no namespace. Yields nothing if namespaces cannot be listed, because
    only the server needs that permission.
    """
    key = f"{label_prefix}/mode"
    try:
        items = list_objects(api_paths.NAMESPACES.path()).items
    except SourceError:
        return
    names = []
    unknown = set(configured)
    for raw in items:
        try:
            metadata = _NAMESPACE_DECODER.decode(raw).metadata
        except JSON_ERRORS:
            continue
        unknown.discard(metadata.name)
        if key in (metadata.labels or {}) or key in (metadata.annotations or {}):
            names.append(metadata.name)
    if unknown:
        message = f"advice.namespaces has keys that are no Kubernetes namespace: {', '.join(sorted(unknown))}"
        fix = "for functions, name the Kubernetes namespace of the action pods, and not an OpenWhisk namespace"
        yield CheckResult(cluster, "kubernetes", "advice.namespaces", "warning", message, fix)
    if names:
        more = f" and {len(names) - 3} more" if len(names) > 3 else ""
        message = f"{key} only affects pods, but is set on {', '.join(sorted(names)[:3])}{more}"
        fix = "set the namespace's mode in advice.namespaces"
        yield CheckResult(cluster, "kubernetes", "modes of namespaces", "warning", message, fix)
