"""Tests of the patch that adds affinity rules to the storage driver's reservation CRD."""

from pathlib import Path

import jsonpatch
import pytest
import yaml

from rules.disks.annotations import parse_affinities
from rules.disks.reservations import encode_affinity_rules
from tests.support.requirements.disks import ANNOTATIONS

DEPLOY = Path(__file__).parents[2] / "deploy" / "disks"
PATCH = yaml.safe_load((DEPLOY / "reservation-rules.yaml").read_text("utf-8"))
ALL_ANNOTATIONS = {
    "TYPES": "pod-bound-required,dedicated-preferred",
    "TOL": "pool",
    "ATYPES": "pod-label-required,profile-disk-high-preferred",
    "ALABELS": "app=x:default",
    "DED": "preferred",
}


def assert_matches_schema(schema, value, path="AffinityRules"):
    """Fail if the API server would prune or reject any part of the value."""
    if schema["type"] == "object":
        assert set(value) <= set(schema["properties"]), path
        assert set(schema.get("required", ())) <= set(value), path
        for key, item in value.items():
            assert_matches_schema(schema["properties"][key], item, f"{path}.{key}")
    elif schema["type"] == "array":
        for item in value:
            assert_matches_schema(schema["items"], item, path)
    else:
        assert isinstance(value, {"string": str, "boolean": bool}[schema["type"]]), path
        assert value in schema.get("enum", [value]), path


@pytest.mark.parametrize("omitted", [(), *((name,) for name in ALL_ANNOTATIONS if name != "ALABELS")])
def test_the_schema_accepts_every_encoded_rule(omitted):
    removed = {*omitted, *(("ALABELS",) if omitted == ("ATYPES",) else ())}
    annotations = {ANNOTATIONS[name]: value for name, value in ALL_ANNOTATIONS.items() if name not in removed}
    assert_matches_schema(PATCH[0]["value"], encode_affinity_rules(parse_affinities(annotations, "default")))


def test_the_patch_extends_the_drivers_schema():
    properties = {"spec": {"properties": {"Status": {}}}}
    crd = {"spec": {"versions": [{"schema": {"openAPIV3Schema": {"properties": properties}}}]}}
    patched = jsonpatch.apply_patch(crd, PATCH)
    properties = patched["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]
    assert set(properties) == {"Status", "AffinityRules"}
