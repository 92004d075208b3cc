"""Render the Kustomize manifests from the Helm chart: ``make manifests``.

They are the chart with its default values. ``kubectl delete -k`` deletes all that a directory renders, so the objects
that Helm keeps are in the directory ``persistent``. Both ``kustomization.yaml`` are written by hand.
"""

import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import yaml

DEPLOY: Final = Path(__file__).parents[1] / "deploy"

#: Copies of the custom resource definitions, for installing them without Helm.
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


def render_files(helm: str) -> dict[Path, str]:
    """Return the content of each generated file, using the Helm program at the given path."""
    command = [helm, "template", "colocation-advisor", str(DEPLOY / "chart")]
    command += ["-n", "colocation-system", "--skip-tests"]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    rendered = [strip_helm_fields(item) for item in yaml.safe_load_all(output) if item]
    objects = {
        "settings.yaml": [item for item in rendered if item["kind"] == "ConfigMap"],
        "persistent/claim.yaml": [item for item in rendered if item["kind"] == "PersistentVolumeClaim"],
        "manifests.yaml": [item for item in rendered if item["kind"] not in ("ConfigMap", "PersistentVolumeClaim")],
    }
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
