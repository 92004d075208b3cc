"""Check the validity and schemas of the manifests for consistent regions."""

from pathlib import Path
from typing import Any

import kubernetes_validate
import msgspec
import pytest
import yaml

from rules.regions.model import RegionSpec, RegionStatus, State

DEPLOY = Path(__file__).parents[2] / "deploy" / "regions"
DOCUMENTS = [
    document
    for file in sorted(DEPLOY.glob("*.yaml"))
    if file.stem != "kustomization"
    for document in yaml.safe_load_all(file.read_text("utf-8"))
]
CRDS = {
    document["spec"]["names"]["kind"]: document
    for document in DOCUMENTS
    if document["kind"] == "CustomResourceDefinition"
}


@pytest.mark.parametrize(
    "document", DOCUMENTS, ids=lambda document: f"{document['kind']}-{document['metadata']['name']}"
)
@pytest.mark.parametrize("version", ["1.25", "1.37"])
@pytest.mark.slow
def test_every_manifest_is_valid_without_unknown_fields(document: dict[str, Any], version: str) -> None:
    kubernetes_validate.validate(document, version, strict=True)


def test_crd_names_scopes_and_versions() -> None:
    names = {
        kind: (crd["metadata"]["name"], crd["spec"]["names"]["shortNames"], crd["spec"]["scope"])
        for kind, crd in CRDS.items()
    }
    assert names["ConsistentRegion"] == ("streamscrs.streams.ibm.com", ["stcr"], "Namespaced")
    assert names["ConsistentRegionOperator"] == ("streamscros.streams.ibm.com", ["stcro"], "Namespaced")
    assert names["ProcessingElement"][0] == "streamspes.streams.ibm.com"
    for kind in ("ConsistentRegion", "ConsistentRegionOperator", "ProcessingElement"):
        [version] = CRDS[kind]["spec"]["versions"]
        assert (version["name"], version["subresources"]) == ("v1", {"status": {}})
        assert version["additionalPrinterColumns"]


def test_the_schema_covers_every_field_of_the_spec_and_status() -> None:
    [version] = CRDS["ConsistentRegion"]["spec"]["versions"]
    parts = version["schema"]["openAPIV3Schema"]["properties"]
    for part, kind in (("spec", RegionSpec), ("status", RegionStatus)):
        fields = {field.encode_name for field in msgspec.structs.fields(kind)}
        assert set(parts[part]["properties"]) == fields
    assert parts["status"]["properties"]["state"]["enum"] == [state.value for state in State]
