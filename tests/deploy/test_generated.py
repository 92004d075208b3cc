"""Check that the committed manifests are up to date, and that Kustomize and Helm render the same objects."""

import importlib
import subprocess
from typing import Any

import kubernetes_validate
import pytest
from pydantic import ValidationError

from testbed.programs.renderers import ALL_FEATURES, DEPLOY, find_program, render_chart, render_kustomize
from tools.render_kustomize import render_files, strip_helm_fields

VALUES = {"cert-manager": "certificates=certManager,serviceMonitor=true", "everything": ALL_FEATURES}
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


@pytest.mark.slow
def test_helm_and_kustomize_render_the_same_objects() -> None:
    """The exception: Helm creates no namespace."""
    by_helm = _index_by_identity(strip_helm_fields(render_chart()))
    by_kustomize = _index_by_identity(render_kustomize())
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
    return render_chart(VALUES[variant])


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
        for document in _render("cert-manager")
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
