"""Render the Kustomize manifests from the Helm chart: ``make manifests``.

The base is the chart with every option turned off. A component holds the objects that one option adds. The
``kustomization.yaml`` files are written by hand.
"""

import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import yaml

DEPLOY: Final = Path(__file__).parents[1] / "deploy"

_BASE_VALUES: Final = "certificates=none,networkPolicies=false"
#: The kinds of objects in each file of the base.
_BASE_FILES: Final = {
    "rbac": ("ServiceAccount", "ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"),
    "settings": ("ConfigMap",),
    "writer": ("PersistentVolumeClaim", "StatefulSet"),
    "replicas": ("Deployment", "PodDisruptionBudget"),
    "services": ("Service",),
    "webhook": ("MutatingWebhookConfiguration",),
}
_STREAMS_VALUES: Final = "features.streams=true,streams.namespaces={default}"
#: The values that enable each component, and the values of what it depends on.
COMPONENTS: Final = {
    "certificates": ("certificates=own", ""),
    "cert-manager": ("certificates=certManager", ""),
    "client-certificates": ("clientCertificates=true", ""),
    "cronjobs": ("schedule=cron", ""),
    "network-policies": ("networkPolicies=true", ""),
    "service-monitor": ("serviceMonitor=true", ""),
    "invoker-logs": (
        "features.invokerLogs=true",
        "openwhisk.url=https://x,openwhisk.namespaces={x},existingSecret=x",
    ),
    "disks": ("features.disks=true", ""),
    "disk-reservations": ("features.diskReservations=true", "features.disks=true"),
    "streams": (_STREAMS_VALUES, ""),
    "host-pools": ("streams.poolNamespaces={default}", _STREAMS_VALUES),
}
#: Kustomize cannot read files outside its directory, so it gets copies of the custom resource definitions.
_CRD_COPIES: Final = {
    "crds/workflows.yaml": "workflows/crd.yaml",
    "files/crds/hosts.yaml": "hosts/crd.yaml",
    "files/crds/regions.yaml": "regions/crds.yaml",
}
#: Labels and annotations that only mean something to Helm. The pod management policy is immutable, so it cannot be
#: added to existing installations, and only Helm can tell those from new ones.
_HELM_ONLY_KEYS: Final = {
    *("helm.sh/chart", "helm.sh/resource-policy", "checksum/settings", "podManagementPolicy"),
    *("app.kubernetes.io/instance", "app.kubernetes.io/managed-by", "app.kubernetes.io/version"),
}
_HEADER: Final = "# Rendered from deploy/chart by `make manifests`; do not edit.\n"


class _Dumper(yaml.SafeDumper):
    """Writes strings with several lines as blocks."""

    def represent_scalar(self, tag: str, value: Any, style: str | None = None) -> yaml.ScalarNode:
        return super().represent_scalar(tag, value, "|" if "\n" in value else style)


def strip_helm_fields(value: Any) -> Any:
    """Return a copy of a manifest without the fields that only Helm needs."""
    if isinstance(value, list):
        return [strip_helm_fields(item) for item in value]
    if not isinstance(value, dict):
        return value
    stripped = {key: strip_helm_fields(item) for key, item in value.items() if key not in _HELM_ONLY_KEYS}
    return {key: item for key, item in stripped.items() if item or key != "annotations"}


def _render_chart(helm: str, *values: str) -> dict[tuple[str, str], Any]:
    """Return the chart's objects by kind and name, except the custom resource definitions."""
    command = [
        helm,
        "template",
        "colocation-advisor",
        str(DEPLOY / "chart"),
        "-n",
        "colocation-system",
        "--skip-tests",
    ]
    command += ["--set", ",".join(filter(None, (_BASE_VALUES, *values)))]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    objects = [item for item in yaml.safe_load_all(output) if item and item["kind"] != "CustomResourceDefinition"]
    return {(item["kind"], item["metadata"]["name"]): strip_helm_fields(item) for item in objects}


def render_files(helm: str) -> dict[Path, str]:
    """Return the content of each generated file, using the Helm program at the given path."""
    base = _render_chart(helm)
    objects = {
        f"base/{name}.yaml": [item for (kind, _), item in base.items() if kind in kinds]
        for name, kinds in _BASE_FILES.items()
    }
    for name, (values, dependency) in COMPONENTS.items():
        before = _render_chart(helm, dependency) if dependency else base
        after = _render_chart(helm, dependency, values)
        objects[f"components/{name}/{name}.yaml"] = [item for key, item in after.items() if key not in before]
    files = {
        DEPLOY / "kustomize" / name: _HEADER + yaml.dump_all(items, Dumper=_Dumper, sort_keys=False, width=118)
        for name, items in objects.items()
    }
    for name, copy in _CRD_COPIES.items():
        files[DEPLOY / copy] = (DEPLOY / "chart" / name).read_text(encoding="utf-8")
    return files


if __name__ == "__main__":
    for path, text in render_files(sys.argv[1] if len(sys.argv) > 1 else "helm").items():
        path.write_text(text, encoding="utf-8")
