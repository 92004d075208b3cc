"""RBAC objects: a read-only base role, and one role for each optional feature."""

from collections.abc import Iterable
from typing import Any, Final

from deploy.installation import BOOTSTRAP, NAME, TLS, TOKENS, WEBHOOK, Installation, Manifest, meta

RBAC: Final = "rbac.authorization.k8s.io"
CA: Final = f"{NAME}-ca"
_READ: Final = ("get", "list", "watch")


def rule(group: str, resources: Iterable[str], verbs: Iterable[str], names: Iterable[str] = ()) -> Manifest:
    """Return a policy rule, optionally restricted to the objects in `names`."""
    policy: dict[str, Any] = {"apiGroups": [group], "resources": list(resources), "verbs": list(verbs)}
    return {**policy, "resourceNames": list(names)} if names else policy


#: Permissions that recommendations need, for both the writer and the replicas.
CORE: Final = (
    rule("", ("namespaces", "nodes", "pods", "services"), _READ),
    rule("wp5.physics-faas.eu", ("workflows",), _READ),
)
DISKS: Final = (
    rule(
        "csi-baremetal.dell.com",
        ("availablecapacities", "availablecapacityreservations", "drives", "volumes", "logicalvolumegroups"),
        _READ,
    ),
    rule("", ("persistentvolumeclaims",), _READ),
    rule("storage.k8s.io", ("storageclasses", "csinodes"), _READ),
)
DISK_RESERVATIONS: Final = (
    rule("csi-baremetal.dell.com", ("availablecapacityreservations",), ("create", "update")),
    rule("csi-baremetal.dell.com", ("availablecapacities",), ("patch",)),
)
LEASES: Final = (rule("coordination.k8s.io", ("leases",), ("get", "create", "update")),)
NODE_CHANGES: Final = (
    rule("", ("nodes",), ("get", "list", "patch")),
    rule("streams.ibm.com", ("hostpools",), ("get", "list", "create", "patch", "delete")),
)
#: Permissions to submit stream jobs. Jobs with host pools also need `NODE_CHANGES`.
STREAM_JOBS: Final = (
    rule("", ("nodes",), ("list",)),
    rule("", ("pods",), ("list", "create", "delete")),
    rule("", ("events",), ("create",)),
    rule("streams.ibm.com", ("jobs",), ("get",)),
    rule("streams.ibm.com", ("hostpools",), ("list",)),
)
REGIONS: Final = (rule("streams.ibm.com", ("streamscrs",), _READ),)
OPERATORS: Final = (
    rule("streams.ibm.com", ("streamscrs", "streamscros"), _READ),
    rule("apps", ("deployments",), ("get", "list", "create", "update", "delete")),
    rule("", ("services",), ("get", "list", "create", "update", "delete")),
)
#: RBAC cannot restrict "create" by name, so only "get" and "update" are restricted.
SECRETS: Final = (
    rule("", ("secrets",), ("create",)),
    rule("", ("secrets",), ("get", "update"), (CA, TLS, TOKENS)),
)
CA_BUNDLE: Final = (
    rule("admissionregistration.k8s.io", ("mutatingwebhookconfigurations",), ("get", "patch"), (NAME,)),
)


def account(name: str, install: Installation) -> Manifest:
    """Return a service account. Pods that need its token mount it explicitly."""
    return {
        "apiVersion": "v1",
        "kind": "ServiceAccount",
        "metadata": meta(name, install),
        "automountServiceAccountToken": False,
    }


def role(name: str, rules: Iterable[Manifest], install: Installation | None = None) -> Manifest:
    """Return a ClusterRole, or a Role in the namespace of `install` if that is given."""
    kind = "ClusterRole" if install is None else "Role"
    return {"apiVersion": f"{RBAC}/v1", "kind": kind, "metadata": meta(name, install), "rules": list(rules)}


def binding(name: str, accounts: Iterable[str], install: Installation, *, namespaced: bool = False) -> Manifest:
    """Bind a role to service accounts, cluster-wide unless `namespaced` is set."""
    kind = "RoleBinding" if namespaced else "ClusterRoleBinding"
    return {
        "apiVersion": f"{RBAC}/v1",
        "kind": kind,
        "metadata": meta(name, install if namespaced else None),
        "roleRef": {"apiGroup": RBAC, "kind": "Role" if namespaced else "ClusterRole", "name": name},
        "subjects": [
            {"kind": "ServiceAccount", "name": subject, "namespace": install.namespace} for subject in accounts
        ],
    }


def core(install: Installation) -> list[Manifest]:
    """Return the service accounts and their read-only roles."""
    return [
        account(NAME, install),
        account(WEBHOOK, install),
        role(NAME, CORE),
        binding(NAME, [NAME], install),
        role(WEBHOOK, CORE),
        binding(WEBHOOK, [WEBHOOK], install),
    ]


def certificate_controller(install: Installation) -> list[Manifest]:
    """Return the service account and the role of the certificate controller."""
    return [
        account(BOOTSTRAP, install),
        role(BOOTSTRAP, SECRETS, install),
        binding(BOOTSTRAP, [BOOTSTRAP], install, namespaced=True),
    ]


def ca_bundle_access(install: Installation) -> list[Manifest]:
    """Return the role that lets the certificate controller set the webhook's CA bundle."""
    return [role(BOOTSTRAP, CA_BUNDLE), binding(BOOTSTRAP, [BOOTSTRAP], install)]
