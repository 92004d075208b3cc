"""Check that the committed manifests are up to date, and that Kustomize and Helm render the same objects."""

import importlib
import os
import subprocess
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml
from pydantic import ValidationError

from tests.support.renderers import DEPLOY, find_program, render_chart, render_kustomize
from tools.render_kustomize import COMPONENTS, render_files, strip_helm_fields

#: The Helm values that correspond to each Kustomize overlay.
VALUES: dict[str, tuple[str, ...]] = {
    "default": (),
    "cert-manager": ("certificates=certManager", "serviceMonitor=true"),
    "everything": (
        "schedule=cron", "features.disks=true", "features.diskReservations=true",
        "features.streams=true", "streams.namespaces={default}", "streams.poolNamespaces={default}",
    ),
}  # fmt: skip
Documents = list[dict[str, Any]]


@pytest.mark.slow
def test_the_committed_files_match_the_chart() -> None:
    files = render_files(str(find_program("helm")))
    assert {path: path.read_text(encoding="utf-8") for path in files} == files, "run `make manifests`"


def _index_by_identity(objects: Documents) -> dict[tuple[str, str, str], dict[str, Any]]:
    index = {
        (document["kind"], document["metadata"].get("namespace", ""), document["metadata"]["name"]): document
        for document in objects
    }
    assert len(index) == len(objects)
    return index


@pytest.mark.parametrize("overlay", VALUES)
@pytest.mark.slow
def test_helm_and_kustomize_render_the_same_objects(overlay: str) -> None:
    """The exception: Helm creates no namespace."""
    by_helm = _index_by_identity(strip_helm_fields(render_chart(*VALUES[overlay])))
    by_kustomize = _index_by_identity(render_kustomize(f"overlays/{overlay}"))
    del by_kustomize["Namespace", "", "colocation-system"]
    assert set(by_helm) == set(by_kustomize)
    for key, document in by_kustomize.items():
        assert by_helm[key] == document, key


_THIRD_PARTY_GROUPS = {"monitoring.coreos.com", "cert-manager.io"}


def _render(variant: str) -> Documents:
    if variant == "helm":
        return render_chart(
            "clientCertificates=true",
            "serviceMonitor=true",
            "dashboards.enabled=true",
            "ingress.enabled=true,ingress.host=a.example",
            namespace="elsewhere",
            release="other",
        )
    return render_kustomize(f"overlays/{variant}")


@pytest.mark.parametrize(
    ("variant", "version"),
    [("cert-manager", "1.37"), ("everything", "1.30"), ("everything", "1.37"), ("helm", "1.37")],
)
@pytest.mark.slow
def test_every_object_is_valid_without_unknown_fields(variant: str, version: str) -> None:
    objects = _render(variant)
    assert len(objects) > 20
    for document in objects:
        if document["apiVersion"].partition("/")[0] not in _THIRD_PARTY_GROUPS:
            kubernetes_validate.validate(document, version, strict=True)


@pytest.mark.slow
def test_the_default_overlay_is_a_subset_of_everything() -> None:
    default, everything = _index_by_identity(_render("default")), _index_by_identity(_render("everything"))
    assert all(everything[key] == document for key, document in default.items())


#: Modules with models generated from the CRDs of other operators. They take seconds to import, so they are loaded on
#: demand.
THIRD_PARTY_MODELS = {
    "cert-manager.io/v1": "cloudcoil.models.cert_manager.v1",
    "monitoring.coreos.com/v1": "cloudcoil.models.prometheus_operator.v1",
}


def _model(document: dict[str, Any]) -> Any:
    return getattr(importlib.import_module(THIRD_PARTY_MODELS[document["apiVersion"]]), document["kind"])


def _third_party_objects() -> Documents:
    return [
        document
        for document in render_kustomize("overlays/cert-manager")
        if document["apiVersion"].partition("/")[0] in _THIRD_PARTY_GROUPS
    ]


@pytest.mark.slow
def test_third_party_objects_are_valid_without_unknown_fields() -> None:
    objects = _third_party_objects()
    assert {document["kind"] for document in objects} == {"Certificate", "Issuer", "ServiceMonitor"}
    for document in objects:
        _model(document).model_validate(document, extra="forbid")


@pytest.mark.parametrize(
    ("kind", "path", "value"),
    [
        ("Certificate", ("secretname",), "tls"),
        ("Certificate", ("privateKey", "algorithm"), "DSA"),
        ("ServiceMonitor", ("endpoints", 0, "tlsConfig", "ca", "secret", "file"), "ca.crt"),
        ("Issuer", ("ca",), "root"),
    ],
)
@pytest.mark.slow
def test_an_invalid_third_party_object_is_detected(kind: str, path: tuple[Any, ...], value: str) -> None:
    invalid = next(document for document in _third_party_objects() if document["kind"] == kind)
    parent = invalid["spec"]
    for step in path[:-1]:
        parent = parent[step]
    parent[path[-1]] = value
    with pytest.raises(ValidationError, match=str(path[-1])):
        _model(invalid).model_validate(invalid, extra="forbid")


@pytest.mark.slow
def test_helm_lint_passes() -> None:
    result = subprocess.run(
        [str(find_program("helm")), "lint", "--strict", str(DEPLOY / "chart")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout


def _render_custom_overlay(directory: Path, *components: str) -> subprocess.CompletedProcess[str]:
    """Render an overlay that adds these components to the base."""
    kustomize_root = Path(os.path.relpath(DEPLOY.resolve() / "kustomize", directory.resolve()))
    overlay = {
        "resources": [str(kustomize_root / "base")],
        "components": [str(kustomize_root / "components" / name) for name in components],
    }
    (directory / "kustomization.yaml").write_text(yaml.safe_dump(overlay), encoding="utf-8")
    command = [str(find_program("kubectl")), "kustomize", str(directory)]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)


@pytest.mark.parametrize(
    ("components", "expected_error"),
    [
        (["disk-reservations"], "ConfigMap.v1.[noGrp]/colocation-advisor-disks.colocation-system"),
        (["disk-reservations", "disks"], "ConfigMap.v1.[noGrp]/colocation-advisor-disks.colocation-system"),
        (["host-pools"], "ConfigMap.v1.[noGrp]/colocation-advisor-streams.colocation-system"),
        (["certificates", "cert-manager"], "may not add resource with an already registered id"),
        (["streams", "streams"], "may not add resource with an already registered id"),
    ],
)
@pytest.mark.slow
def test_conflicting_components_and_missing_dependencies_are_rejected(
    components: list[str], expected_error: str, tmp_path: Path
) -> None:
    result = _render_custom_overlay(tmp_path, *components)
    assert result.returncode != 0
    assert expected_error in result.stderr


@pytest.mark.slow
def test_component_dependencies_render_and_are_documented(tmp_path: Path) -> None:
    needs = {"disk-reservations": "disks", "host-pools": "streams"}
    result = _render_custom_overlay(
        tmp_path, *dict.fromkeys(name for feature, needed in needs.items() for name in (needed, feature))
    )
    assert result.returncode == 0, result.stderr
    rows = {row[1].strip(" `"): row[-2].strip(" `") for row in map(_cells, _readme()) if len(row) == 6}
    assert {name: rows[name] for name in COMPONENTS if rows.get(name)} == needs


def _readme() -> list[str]:
    return (DEPLOY / "README.md").read_text(encoding="utf-8").splitlines()


def _cells(line: str) -> list[str]:
    return line.split("|")
