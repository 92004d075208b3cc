"""The rights that what is switched on needs of a cluster's API server, and whether this account has them.

A mode that stands on a namespace, where nobody looks for it: it is told, since it changes nothing there.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

from jobs.config import Settings
from jobs.doctor.finding import Finding
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import JSON_ERRORS, SourceError
from pipeline.ports import ListObjects

_ACCESS_REVIEW_PATH: Final = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
_READ_VERBS: Final = ("get", "list", "watch")


class Permission(NamedTuple):
    """May *verbs* be done to *resource* of the API group *group*."""

    group: str
    resource: str
    verbs: tuple[str, ...]


class FeaturePermissions(NamedTuple):
    """A feature that needs *rights* where *on* says so, *inside* a namespace; *off* tells how to do without it."""

    enabled: Callable[[Settings], bool]
    permissions: tuple[Permission, ...]
    disable_hint: str
    namespace: Callable[[Settings], str] = lambda settings: ""


_CSI: Final = "csi-baremetal.dell.com"
_STREAMS: Final = "streams.ibm.com"
_MANAGE_VERBS: Final = ("get", "list", "create", "update", "delete")

#: One line a feature; the same rights as the roles in deploy/, as a test compares.
FEATURE_PERMISSIONS: Mapping[str, FeaturePermissions] = {
    "answering": FeaturePermissions(
        lambda settings: True,
        (
            *(Permission("", each, _READ_VERBS) for each in ("namespaces", "nodes", "pods", "services")),
            Permission("wp5.physics-faas.eu", "workflows", _READ_VERBS),
        ),
        "",
    ),
    "disks": FeaturePermissions(
        lambda settings: settings.disks.live or (settings.disks.collect and settings.replica.writer is None),
        (
            *(
                Permission(_CSI, each, _READ_VERBS)
                for each in (
                    *("availablecapacities", "availablecapacityreservations"),
                    *("drives", "volumes", "logicalvolumegroups"),
                )
            ),
            Permission("", "persistentvolumeclaims", _READ_VERBS),
            *(Permission("storage.k8s.io", each, _READ_VERBS) for each in ("storageclasses", "csinodes")),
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
        lambda settings: settings.disks.namespace,
    ),
    "host pools": FeaturePermissions(
        lambda settings: settings.hosts.change_nodes,
        (
            Permission("", "nodes", ("get", "list", "patch")),
            Permission(_STREAMS, "hostpools", ("get", "list", "create", "patch", "delete")),
        ),
        "set hosts.change_nodes to false",
    ),
    "regions": FeaturePermissions(
        lambda settings: settings.regions.follow and settings.replica.writer is None,
        (Permission(_STREAMS, "streamscrs", _READ_VERBS),),
        "set regions.follow to false",
    ),
    "region operators": FeaturePermissions(
        lambda settings: settings.regions.manage,
        (
            *(Permission(_STREAMS, each, _READ_VERBS) for each in ("streamscrs", "streamscros")),
            Permission("apps", "deployments", _MANAGE_VERBS),
            Permission("", "services", _MANAGE_VERBS),
        ),
        "set regions.manage to false",
    ),
}


class _Status(msgspec.Struct):
    allowed: bool = False


class _Review(msgspec.Struct):
    status: _Status


_REVIEW_DECODER = msgspec.json.Decoder(_Review)


def check_permissions(client: KubernetesClient, cluster: str, settings: Settings) -> Iterator[Finding]:
    """Ask the server about each right that is needed (a SelfSubjectAccessReview each); one finding a feature."""
    for feature, need in FEATURE_PERMISSIONS.items():
        if not need.enabled(settings):
            continue
        namespace = need.namespace(settings)
        try:
            missing = [
                f"{verb} {right.resource}{f'.{right.group}' if right.group else ''}"
                for right in need.permissions
                for verb in right.verbs
                if not _is_allowed(client, right, verb, namespace)
            ]
        except SourceError as error:
            said = f"could not be asked: {error}"
            yield Finding(cluster, "kubernetes", "permissions", "warning", said, "see the message")
            return
        where = f" in namespace {namespace}" if namespace else ""
        check = f"permissions: {feature}"
        if missing:
            fix = "bind the role of this feature to this account (deploy/README.md)"
            fix += f", or {need.disable_hint}" if need.disable_hint else ""
            yield Finding(cluster, "kubernetes", check, "failed", f"may not {', '.join(missing)}{where}", fix)
        else:
            count = sum(len(right.verbs) for right in need.permissions)
            yield Finding(cluster, "kubernetes", check, "ok", f"{count} of {count} rights{where}")


def _is_allowed(client: KubernetesClient, right: Permission, verb: str, namespace: str) -> bool:
    attributes = {"group": right.group, "resource": right.resource, "verb": verb}
    review = {
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {**attributes, **({"namespace": namespace} if namespace else {})}},
    }
    answer = client.send("POST", _ACCESS_REVIEW_PATH, msgspec.json.encode(review))
    try:
        return _REVIEW_DECODER.decode(answer).status.allowed
    except JSON_ERRORS:
        raise SourceError(
            "kubernetes", "not_json", f"{client.host}{_ACCESS_REVIEW_PATH}: the answer is no review"
        ) from None


NAMESPACES_PATH = "/api/v1/namespaces"


class _Metadata(msgspec.Struct):
    name: str
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = None


class _Namespace(msgspec.Struct):
    metadata: _Metadata


_NAMESPACE_DECODER = msgspec.json.Decoder(_Namespace)


def check_namespace_modes(list_objects: ListObjects, cluster: str, settings: Settings) -> Iterator[Finding]:
    """Yield a warning for the namespaces of *cluster* that carry a mode; nothing where they cannot be listed, which
    only the service needs to."""
    key = f"{settings.advice.label_prefix}/mode"
    try:
        items = list_objects(NAMESPACES_PATH).items
    except SourceError:
        return
    found = []
    for raw in items:
        try:
            metadata = _NAMESPACE_DECODER.decode(raw).metadata
        except JSON_ERRORS:
            continue
        if key in (metadata.labels or {}) or key in (metadata.annotations or {}):
            found.append(metadata.name)
    if found:
        more = f" and {len(found) - 3} more" if len(found) > 3 else ""
        said = f"{', '.join(sorted(found)[:3])}{more} carry {key}, which counts on pods alone"
        fix = "name the namespace and its mode in advice.namespaces"
        yield Finding(cluster, "kubernetes", "modes of namespaces", "warning", said, fix)
