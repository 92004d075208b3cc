"""Services, the webhook configuration, network policies, service monitors and certificates."""

from typing import Any, Final

from deploy.installation import (
    BOOTSTRAP,
    IGNORE,
    NAME,
    PORT,
    TLS,
    TOKENS,
    WEBHOOK,
    Installation,
    Manifest,
    labels,
    meta,
)

#: Namespaces that the webhook never sees.
SYSTEM: Final = ("kube-system", "kube-public", "kube-node-lease")


def namespace(install: Installation) -> Manifest:
    """Return the advisor's namespace, which the webhook ignores and which admits only restricted pods."""
    return {
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {
            "name": install.namespace,
            "labels": {
                IGNORE: "true",
                "pod-security.kubernetes.io/enforce": "restricted",
                "pod-security.kubernetes.io/warn": "restricted",
            },
        },
    }


def service(name: str, component: str, install: Installation) -> Manifest:
    """Return the service for the pods of a component."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": meta(name, install, component),
        "spec": {
            "selector": labels(component),
            "ports": [{"name": "https", "port": 443, "targetPort": "https"}],
        },
    }


def webhook(install: Installation, **annotations: str) -> Manifest:
    """Return the webhook configuration, which admits pods unchanged if the webhook fails.

    The CA bundle is filled in later, by `colocate bootstrap` or by cert-manager.
    """
    metadata: dict[str, Any] = {"annotations": annotations} if annotations else {}
    return {
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "MutatingWebhookConfiguration",
        "metadata": meta(NAME, None, "webhook", **metadata),
        "webhooks": [
            {
                "name": "pods.colocation.internal",
                "admissionReviewVersions": ["v1"],
                "failurePolicy": "Ignore",
                "timeoutSeconds": 2,
                "sideEffects": "NoneOnDryRun",  # decisions are recorded, except those of dry runs
                "reinvocationPolicy": "IfNeeded",  # a second call for the same pod returns an empty patch
                "matchPolicy": "Equivalent",
                "clientConfig": {
                    "service": {"name": WEBHOOK, "namespace": install.namespace, "path": "/mutate", "port": 443}
                },
                "rules": [
                    {
                        "operations": ["CREATE"],
                        "apiGroups": [""],
                        "apiVersions": ["v1"],
                        "resources": ["pods"],
                        "scope": "Namespaced",
                    }
                ],
                "namespaceSelector": {
                    "matchExpressions": [
                        {
                            "key": "kubernetes.io/metadata.name",
                            "operator": "NotIn",
                            "values": [*SYSTEM, install.namespace],
                        },
                        {"key": IGNORE, "operator": "DoesNotExist"},
                    ]
                },
                "objectSelector": {
                    "matchExpressions": [
                        {"key": "app.kubernetes.io/name", "operator": "NotIn", "values": [NAME]},
                        {"key": IGNORE, "operator": "DoesNotExist"},
                    ]
                },
            }
        ],
    }


def policies(install: Installation) -> list[Manifest]:
    """Return network policies that allow ingress only to the serving port.

    The port is open to all sources, because the API server has no portable address. Everything but the webhook
    requires a token. Egress is not restricted, because Prometheus and OpenWhisk can be anywhere.
    """

    def policy(name: str, component: str, ingress: list[Manifest]) -> Manifest:
        return {
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": meta(name, install, component),
            "spec": {
                "podSelector": {"matchLabels": labels(component)},
                "policyTypes": ["Ingress"],
                "ingress": ingress,
            },
        }

    serving = [{"ports": [{"port": PORT, "protocol": "TCP"}]}]
    return [
        policy(NAME, "writer", serving),
        policy(WEBHOOK, "webhook", serving),
        policy(BOOTSTRAP, "bootstrap", []),
        policy(f"{NAME}-jobs", "jobs", []),
    ]


#: Metrics that are specific to a replica. The others duplicate the writer's.
REPLICA_METRICS: Final = (
    "(go|process|python)_.*",
    "colocation_(webhook|replica|watch)_.*",
    "colocation_snapshot_(age_seconds|created_timestamp_seconds|failing|loads_total|load_failures_total)",
    "colocation_(decisions|decisions_dropped|rules_left_out|refusals|unauthorized_requests|serving_restarts)_total",
)


def monitors(install: Installation) -> list[Manifest]:
    """Return the ServiceMonitors. They honour our labels, which describe workloads and not the scraped pod."""

    def monitor(name: str, component: str, **extra: Any) -> Manifest:
        endpoint = {
            "port": "https",
            "scheme": "https",
            "path": "/metrics",
            "interval": "30s",
            "honorLabels": True,
            "authorization": {"type": "Bearer", "credentials": {"name": TOKENS, "key": "token"}},
            "tlsConfig": {"serverName": install.host(name), "ca": {"secret": {"name": TLS, "key": "ca.crt"}}},
        }
        return {
            "apiVersion": "monitoring.coreos.com/v1",
            "kind": "ServiceMonitor",
            "metadata": meta(name, install, component),
            "spec": {
                "selector": {"matchLabels": labels(component)},
                "namespaceSelector": {"matchNames": [install.namespace]},
                "endpoints": [{**endpoint, **extra}],
            },
        }

    keep = {"sourceLabels": ["__name__"], "regex": "|".join(REPLICA_METRICS), "action": "keep"}
    return [monitor(NAME, "writer"), monitor(WEBHOOK, "webhook", metricRelabelings=[keep])]


def certificates(install: Installation) -> list[Manifest]:
    """Return the cert-manager objects for a CA and the serving certificate."""
    api = "cert-manager.io/v1"
    ca, root = f"{NAME}-ca", f"{NAME}-selfsigned"
    key = {"algorithm": "ECDSA", "size": 256, "rotationPolicy": "Always"}
    return [
        {"apiVersion": api, "kind": "Issuer", "metadata": meta(root, install), "spec": {"selfSigned": {}}},
        {
            "apiVersion": api,
            "kind": "Certificate",
            "metadata": meta(ca, install),
            "spec": {
                "isCA": True,
                "commonName": ca,
                "secretName": ca,
                "duration": "43800h",
                "privateKey": {"algorithm": "ECDSA", "size": 256},
                "issuerRef": {"name": root, "kind": "Issuer"},
            },
        },
        {"apiVersion": api, "kind": "Issuer", "metadata": meta(NAME, install), "spec": {"ca": {"secretName": ca}}},
        {
            "apiVersion": api,
            "kind": "Certificate",
            "metadata": meta(NAME, install),
            "spec": {
                "secretName": TLS,
                "dnsNames": [install.host(NAME), install.host(WEBHOOK)],
                "usages": ["server auth", "digital signature"],
                "duration": "2160h",
                "renewBefore": "720h",
                "privateKey": key,
                "issuerRef": {"name": NAME, "kind": "Issuer"},
            },
        },
    ]


def ca_injection_source(install: Installation) -> str:
    """Return the value of cert-manager's CA injection annotation."""
    return f"{install.namespace}/{NAME}"


INJECT: Final = "cert-manager.io/inject-ca-from"
