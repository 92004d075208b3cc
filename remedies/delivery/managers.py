"""Find out who manages an object, and would therefore revert a command or conflict with it.

Tenants can write any text into the metadata that is read here, so a name is shown only if it looks like one.
"""

import re
from typing import Final, NamedTuple

from remedies.model.patches import read_mapping
from rules.framework.advice import Json

#: Field managers that keep writing their own version of an object, although they do not use server-side apply.
_RECONCILERS: Final = re.compile(r"terraform|hashicorp|pulumi|kapp|helm|operator|controller|manager", re.IGNORECASE)
#: Field managers that write a spec once, or only its replicas.
_NOT_RECONCILERS: Final = ("kube-controller-manager", "rollouts-controller", "kubectl")
#: The fields of a spec that the plan changes.
_PLANNED_FIELDS: Final = frozenset({"f:template", "f:jobTemplate", "f:metrics", "f:resourcePolicy"})
_RELEASE: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,62}/[a-z0-9][a-z0-9.-]{0,52}")
_PLAIN_NAME: Final = re.compile(r"[\w./-]{1,120}", re.ASCII)


class Manager(NamedTuple):
    """Where an object is defined, such as "the Helm release shop/web", and whether a patch can be put there."""

    name: str
    takes_patch: bool = True


def find_manager(manifest: Json) -> Manager | None:
    """Return the outermost manager of an object, such as Flux for a Helm release that Flux installs, or None."""
    metadata = read_mapping(manifest, "metadata")
    for owner in metadata.get("ownerReferences") or ():
        kind = _sanitise(owner["kind"])
        name = _sanitise(owner["name"])
        # A ReplicaSet takes the place of a Rollout that could not be read.
        return Manager(f"the {kind} {name}", takes_patch=kind == "Rollout")
    for find in (_find_argo_application, _find_flux_object, _find_helm_release, _find_other_tool):
        if name := find(metadata):
            return Manager(name)
    return None


def is_applied_by_kubectl(manifest: Json) -> bool:
    """Return whether an object comes from ``kubectl apply --server-side``."""
    entries = read_mapping(manifest, "metadata").get("managedFields") or ()
    return any((entry.get("manager"), entry.get("operation")) == ("kubectl", "Apply") for entry in entries)


def find_release(manifest: Json) -> str:
    """Return the Helm release of an object as ``namespace/name``, or "". Argo CD leaves only the chart's labels."""
    metadata = read_mapping(manifest, "metadata")
    annotations = read_mapping(metadata, "annotations")
    labels = read_mapping(metadata, "labels")
    name = annotations.get("meta.helm.sh/release-name")
    if not name and labels.get("app.kubernetes.io/managed-by") == "Helm":
        name = labels.get("app.kubernetes.io/instance")
    namespace = annotations.get("meta.helm.sh/release-namespace") or metadata.get("namespace")
    release = f"{namespace}/{name}"
    if not name or metadata.get("ownerReferences") or not _RELEASE.fullmatch(release):
        return ""
    return release


def _find_argo_application(metadata: Json) -> str:
    labels = read_mapping(metadata, "labels")
    tracking_id = read_mapping(metadata, "annotations").get("argocd.argoproj.io/tracking-id", "")
    application = tracking_id.partition(":")[0] or labels.get("argocd.argoproj.io/instance")
    if not application and any(name.startswith("argocd") for name in _list_field_managers(metadata)):
        application = labels.get("app.kubernetes.io/instance")
    if not application:
        return ""
    return f"the Argo CD application {_sanitise(application)}"


def _find_flux_object(metadata: Json) -> str:
    labels = read_mapping(metadata, "labels")
    for group, kind in (("helm.toolkit.fluxcd.io", "HelmRelease"), ("kustomize.toolkit.fluxcd.io", "Kustomization")):
        if name := labels.get(f"{group}/name"):
            namespace = labels.get(f"{group}/namespace")
            return f"the Flux {kind} {_qualify(namespace, name)}"
    return ""


def _find_helm_release(metadata: Json) -> str:
    annotations = read_mapping(metadata, "annotations")
    name = annotations.get("meta.helm.sh/release-name")
    if not name:
        return ""
    namespace = annotations.get("meta.helm.sh/release-namespace")
    release = f"the Helm release {_qualify(namespace, name)}"
    if namespace and namespace != metadata.get("namespace"):
        return f"{release} (as its annotation claims; check that first)"
    return release


def _find_other_tool(metadata: Json) -> str:
    labels = read_mapping(metadata, "labels")
    if labels.get("addonmanager.kubernetes.io/mode") == "Reconcile":
        return "the cluster's add-on settings"
    for tool in (labels.get("app.kubernetes.io/managed-by"), *_list_field_managers(metadata)):
        if tool:
            return f"the manifest that {_sanitise(tool)} applies"
    return ""


def _list_field_managers(metadata: Json) -> list[str]:
    """Return the field managers that own a field that the plan may change, and that will write it again."""
    names = []
    for entry in metadata.get("managedFields") or ():
        name = entry.get("manager") or "an-unknown-tool"
        fields = read_mapping(entry, "fieldsV1", "f:spec")
        if _PLANNED_FIELDS.isdisjoint(fields) or name in _NOT_RECONCILERS:
            continue
        if entry.get("operation") == "Apply" or _RECONCILERS.search(name):
            names.append(name)
    return names


def _qualify(namespace: str | None, name: str) -> str:
    if namespace:
        return _sanitise(f"{namespace}/{name}")
    return _sanitise(name)


def _sanitise(name: str) -> str:
    if _PLAIN_NAME.fullmatch(name):
        return name
    return "(unknown)"
