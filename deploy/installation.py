"""The parameters of an installation, and the names and labels that its objects share."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

Manifest = dict[str, Any]

NAME: Final = "colocation-advisor"
#: Names of the webhook replicas and the certificate controller.
WEBHOOK, BOOTSTRAP = f"{NAME}-webhook", f"{NAME}-bootstrap"
TLS, TOKENS, OPENWHISK, CLIENT_CA = f"{NAME}-tls", f"{NAME}-tokens", f"{NAME}-openwhisk", f"{NAME}-client-ca"
#: Label that excludes a pod or namespace from the webhook.
IGNORE: Final = "colocation.internal/ignore"
PORT: Final = 8443


@dataclass(frozen=True)
class Installation:
    """The values that a user chooses. For Helm they are template expressions."""

    namespace: str = "colocation-system"
    image: str = f"{NAME}:0.1.0"
    settings: str = ""
    storage: str = "20Gi"
    replicas: Any = 2

    def host(self, service: str) -> str:
        """Return the cluster-internal DNS name of a service."""
        return f"{service}.{self.namespace}.svc"

    def excluded(self) -> str:
        """Return the value of the setting ``advice.excluded_namespaces`` as JSON."""
        return f'["kube-system", "kube-public", "kube-node-lease", "{self.namespace}"]'


def labels(component: str) -> dict[str, str]:
    """Return the labels of a component: writer, webhook, jobs or bootstrap."""
    return {"app.kubernetes.io/name": NAME, "app.kubernetes.io/component": component}


def meta(name: str, install: Installation | None, component: str = "", **extra: Any) -> Manifest:
    """Return an object's metadata; `install` is None for cluster-scoped objects."""
    common = {"app.kubernetes.io/name": NAME, **({"app.kubernetes.io/component": component} if component else {})}
    namespace = {"namespace": install.namespace} if install is not None else {}
    return {"name": name, **namespace, "labels": common, **extra}


def config_map(name: str, install: Installation, data: Mapping[str, str]) -> Manifest:
    """Return a ConfigMap."""
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta(name, install), "data": dict(data)}
