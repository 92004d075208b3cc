"""Pod templates: one unprivileged container with a read-only root file system."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from deploy.installation import CLIENT_CA, IGNORE, NAME, OPENWHISK, TLS, TOKENS, Installation, Manifest, labels

_USER: Final = 10001
HISTORY: Final = "/var/lib/colocate"
CONFIG: Final = "/etc/colocate/settings/colocate.toml"

SECURITY: Final[Manifest] = {
    "runAsNonRoot": True,
    "runAsUser": _USER,
    "runAsGroup": _USER,
    "fsGroup": _USER,
    "seccompProfile": {"type": "RuntimeDefault"},
}
CONTAINER_SECURITY: Final[Manifest] = {
    "allowPrivilegeEscalation": False,
    "readOnlyRootFilesystem": True,
    "capabilities": {"drop": ["ALL"]},
}


@dataclass(frozen=True)
class Mount:
    """One volume and where it is mounted."""

    name: str
    path: str
    source: Mapping[str, Any]
    read_only: bool = True


SETTINGS: Final = Mount("settings", "/etc/colocate/settings", {"configMap": {"name": NAME}})
SCRATCH: Final = Mount("scratch", "/tmp", {"emptyDir": {}}, read_only=False)  # noqa: S108
CLAIM: Final = Mount("history", HISTORY, {"persistentVolumeClaim": {"claimName": NAME}}, read_only=False)
#: A replica's snapshot and queued decisions. They survive a container restart, but not the pod.
SPOOL: Final = Mount("history", HISTORY, {"emptyDir": {"sizeLimit": "2Gi"}}, read_only=False)
CERTIFICATE: Final = Mount("tls", "/etc/colocate/tls", {"secret": {"secretName": TLS}})
TOKEN: Final = Mount("tokens", "/etc/colocate/tokens", {"secret": {"secretName": TOKENS}})
CLIENTS: Final = Mount("client-ca", "/etc/colocate/client-ca", {"configMap": {"name": CLIENT_CA, "optional": True}})
KEYS: Final = Mount("openwhisk", "/etc/colocate/openwhisk", {"secret": {"secretName": OPENWHISK, "optional": True}})


def probes(install: Installation) -> Manifest:
    """Return the probes of a server container, which may take two minutes to start."""

    def probe(path: str, **extra: int) -> Manifest:
        return {"httpGet": {"path": path, "port": "https", "scheme": "HTTPS"}, "timeoutSeconds": 5, **extra}

    return {
        "startupProbe": probe("/healthz", periodSeconds=5, failureThreshold=24),
        "readinessProbe": probe("/readyz", periodSeconds=5),
        "livenessProbe": probe("/healthz", periodSeconds=20),
    }


def env(values: Mapping[str, str]) -> list[Manifest]:
    """Convert settings to environment variables."""
    return [{"name": f"COLOCATE_{name}", "value": value} for name, value in values.items()]


def resources(cpu: str, memory: str, limit: str) -> Manifest:
    """Return requests and limits. There is no CPU limit, because throttling would delay the webhook."""
    return {"requests": {"cpu": cpu, "memory": memory}, "limits": {"memory": limit}}


def template(
    install: Installation,
    component: str,
    account: str,
    arguments: Sequence[str],
    mounts: Sequence[Mount],
    *,
    container: Mapping[str, Any],
    spec: Mapping[str, Any],
) -> Manifest:
    """Return a pod template with one container; `container` and `spec` add fields to the defaults."""
    return {
        "metadata": {"labels": {**labels(component), IGNORE: "true"}},
        "spec": {
            "serviceAccountName": account,
            "automountServiceAccountToken": True,
            "securityContext": SECURITY,
            "containers": [
                {
                    "name": component,
                    "image": install.image,
                    "args": list(arguments),
                    **container,
                    "securityContext": CONTAINER_SECURITY,
                    "volumeMounts": [
                        {
                            "name": mount.name,
                            "mountPath": mount.path,
                            **({"readOnly": True} if mount.read_only else {}),
                        }
                        for mount in mounts
                    ],
                }
            ],
            "volumes": [{"name": mount.name, **mount.source} for mount in mounts],
            **spec,
        },
    }
