"""Parsing of job files: defaults, merging and error messages."""

import json
from pathlib import Path
from typing import Any

import pytest

from jobs.regions.job_file_submission import StreamJob, read_job_file
from pipeline.errors import BadInput
from rules.regions.model import Trigger

PERIODIC = {"regionIndex": 0, "trigger": "periodic", "period": 5, "pesInRegion": [0, 1]}
DRIVEN = {"regionIndex": 0, "trigger": "operatorDriven", "pesInRegion": [0], "operatorsToTriggerMap": {"Src": True}}


def job(directory: Path, *regions: Any, **more: Any) -> StreamJob:
    body = {
        "apiVersion": "streams.ibm.com/v1",
        "kind": "Job",
        "metadata": {"name": "j", "namespace": "streams"},
        "spec": {"consistentRegions": list(regions)},
    } | more
    file = directory / "job.json"
    file.write_text(json.dumps(body))
    return read_job_file(file)


def test_omitted_fields_use_compiler_defaults(tmp_path: Path) -> None:
    parsed = job(tmp_path, PERIODIC)
    assert (parsed.name, parsed.namespace) == ("j", "streams")
    spec = parsed.regions[0]
    assert (spec.drain_timeout, spec.reset_timeout, spec.max_consecutive_reset_attempts) == (180.0, 180.0, 5)
    assert (spec.period, spec.num_start_operators) == (5.0, 1)


def test_trigger_alias_is_accepted(tmp_path: Path) -> None:
    assert job(tmp_path, DRIVEN).regions[0].trigger is Trigger.OPERATOR


def test_regions_with_same_index_are_merged(tmp_path: Path) -> None:
    other = {**PERIODIC, "period": 3, "drainTimeout": 200, "maxConsecutiveResetAttempts": 7, "pesInRegion": [1, 4]}
    spec = job(tmp_path, PERIODIC, other).regions[0]
    assert (spec.period, spec.drain_timeout, spec.reset_timeout) == (5.0, 200.0, 180.0)
    assert (spec.max_consecutive_reset_attempts, spec.pes_in_region) == (7, (0, 1, 4))


@pytest.mark.parametrize(
    ("regions", "expected"),
    [
        ([], "spec.consistentRegions: missing or empty"),
        ([7], "spec.consistentRegions[0]: not a mapping"),
        ([{**PERIODIC, "period": None}], "spec.consistentRegions[0].period: missing"),
        ([PERIODIC, {**PERIODIC, "regionIndex": 1, "drainTimeout": "x"}], "spec.consistentRegions[1].drainTimeout: "),
        ([DRIVEN, DRIVEN], "spec.consistentRegions[1].regionIndex: 0 is used twice"),
        ([{**DRIVEN, "numStartOperators": 2}], "spec.consistentRegions[0].numStartOperators: 2"),
        ([{**DRIVEN, "operatorsToTriggerMap": {"Src": False}}], "spec.consistentRegions[0].operatorsToTriggerMap: "),
        ([{**PERIODIC, "drainTimout": 3}], "spec.consistentRegions[0].drainTimout: unknown"),
        ([{**PERIODIC, "regionIndex": 0.5}], "spec.consistentRegions[0].regionIndex: expected `int`"),
        ([{**PERIODIC, "regionIndex": True}], "spec.consistentRegions[0].regionIndex: expected `int`"),
        ([{**PERIODIC, "pesInRegion": [0, 10**25]}], f"spec.consistentRegions[0].pesInRegion: {10**25} is outside"),
        ([{**PERIODIC, "logicalIndex": -4}], "spec.consistentRegions[0].logicalIndex: -4 is outside the range 0"),
        ([{**PERIODIC, "maxConsecutiveResetAttempts": 10**30}], "spec.consistentRegions[0].maxConsecutiveResetAtt"),
    ],
)
def test_error_names_file_and_field(tmp_path: Path, regions: list[Any], expected: str) -> None:
    with pytest.raises(BadInput) as error:
        job(tmp_path, *regions)
    assert str(error.value).startswith(f"{tmp_path / 'job.json'}: {expected}")


def test_file_without_named_job_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="0 documents of kind Job"):
        job(tmp_path, PERIODIC, kind="ConfigMap")
    with pytest.raises(BadInput, match=r"metadata\.name: missing"):
        job(tmp_path, PERIODIC, metadata={})


@pytest.mark.parametrize(
    ("metadata", "expected"),
    [
        ({"name": 5}, "metadata.name: '5' is not a string"),
        ({"name": ""}, "metadata.name: must not be empty"),
        ({"name": "../../x"}, "metadata.name: '../../x': only"),
        ({"name": "J_x"}, "metadata.name: 'J_x': only"),
        ({"name": "a" * 35}, "metadata.name: "),
        ({"name": "j", "namespace": 5}, "metadata.namespace: '5' is not a string"),
        ({"name": "j", "namespace": "../x"}, "metadata.namespace: '../x': only"),
    ],
)
def test_invalid_names_are_rejected(tmp_path: Path, metadata: dict[str, Any], expected: str) -> None:
    with pytest.raises(BadInput) as error:
        job(tmp_path, PERIODIC, metadata=metadata)
    assert str(error.value).startswith(f"{tmp_path / 'job.json'}: {expected}")


def test_longest_job_name_gives_valid_service_name(tmp_path: Path) -> None:
    name = "a" * 34
    assert job(tmp_path, PERIODIC, metadata={"name": name}).name == name
    assert len(f"streams-{name}-consistentregion-api") == 63


@pytest.mark.parametrize(
    ("operator", "expected"),
    [
        ([1], "not a mapping"),
        ({"logLevl": "info"}, "unknown"),
        ({"logLevel": 5}, "expected info or debug or warn or error"),
        ({"imagePullPolicy": "Sometimes"}, "expected Always or IfNotPresent or Never"),
        ({"imagePullSecret": ["x"]}, "expected a string"),
    ],
)
def test_invalid_operator_options_are_rejected(tmp_path: Path, operator: Any, expected: str) -> None:
    with pytest.raises(BadInput, match=r"job\.json: spec\.consistentRegionOperator.*" + expected):
        job(tmp_path, spec={"consistentRegions": [PERIODIC], "consistentRegionOperator": operator})


def test_non_string_key_error_names_its_line(tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    region = "{regionIndex: 0, trigger: operatorDriven, pesInRegion: [0], operatorsToTriggerMap: {yes: true}}"
    file.write_text(
        f"apiVersion: streams.ibm.com/v1\nkind: Job\nmetadata: {{name: j}}\nspec: {{consistentRegions: [{region}]}}\n"
    )
    with pytest.raises(BadInput, match=r"job\.yaml, line 4: .*the key yes must be a string; put it in quotes"):
        read_job_file(file)
