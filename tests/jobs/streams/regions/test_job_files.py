"""Parsing of job files: defaults, merging and error messages."""

import json
from pathlib import Path
from typing import Any

import pytest

from jobs.streams.job_file import JobDefinition, parse_definition, read_job_file
from pipeline.errors import BadInput
from rules.regions.model import Trigger

PERIODIC = {"regionIndex": 0, "trigger": "periodic", "period": 5, "pesInRegion": [0, 1]}
DRIVEN = {"regionIndex": 0, "trigger": "operatorDriven", "pesInRegion": [0], "operatorsToTriggerMap": {"Src": True}}


def job(directory: Path, *regions: Any, **more: Any) -> JobDefinition:
    file = directory / "job.json"
    file.write_text(json.dumps({"job": "j", "namespace": "streams", "consistentRegions": list(regions)} | more))
    return parse_definition(read_job_file(file), "job.json")


def test_omitted_fields_use_compiler_defaults(tmp_path: Path) -> None:
    parsed = job(tmp_path, PERIODIC)
    assert (parsed.job.name, parsed.job.namespace) == ("j", "streams")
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
        ([7], "consistentRegions[0]: not a mapping"),
        ([{**PERIODIC, "period": None}], "consistentRegions[0].period: missing"),
        ([PERIODIC, {**PERIODIC, "regionIndex": 1, "drainTimeout": "x"}], "consistentRegions[1].drainTimeout: "),
        ([DRIVEN, DRIVEN], "consistentRegions[1].regionIndex: 0 is used twice"),
        ([{**DRIVEN, "numStartOperators": 2}], "consistentRegions[0].numStartOperators: 2"),
        ([{**DRIVEN, "operatorsToTriggerMap": {"Src": False}}], "consistentRegions[0].operatorsToTriggerMap: "),
        ([{**PERIODIC, "drainTimout": 3}], "consistentRegions[0].drainTimout: unknown"),
        ([{**PERIODIC, "regionIndex": 0.5}], "consistentRegions[0].regionIndex: expected `int`"),
        ([{**PERIODIC, "regionIndex": True}], "consistentRegions[0].regionIndex: expected `int`"),
        ([{**PERIODIC, "pesInRegion": [0, 10**25]}], f"consistentRegions[0].pesInRegion: {10**25} is outside"),
        ([{**PERIODIC, "logicalIndex": -4}], "consistentRegions[0].logicalIndex: -4 is outside the range 0"),
        ([{**PERIODIC, "maxConsecutiveResetAttempts": 10**30}], "consistentRegions[0].maxConsecutiveResetAtt"),
    ],
)
def test_problem_names_the_field(tmp_path: Path, regions: list[Any], expected: str) -> None:
    [problem] = job(tmp_path, *regions).problems
    assert problem.message.startswith(expected)


@pytest.mark.parametrize(
    ("field", "value"),
    [*(("job", name) for name in (5, "", "../../x", "J_x", "a" * 35)), ("namespace", 5), ("namespace", "../x")],
)
def test_invalid_names_are_rejected(tmp_path: Path, field: str, value: Any) -> None:
    with pytest.raises(BadInput, match=rf"job\.json: .*{field}"):
        job(tmp_path, PERIODIC, **{field: value})


def test_longest_job_name_gives_valid_service_name(tmp_path: Path) -> None:
    name = "a" * 34
    assert job(tmp_path, PERIODIC, job=name).job.name == name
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
    with pytest.raises(BadInput, match=r"job\.json: consistentRegionOperator.*" + expected):
        job(tmp_path, PERIODIC, consistentRegionOperator=operator)


def test_key_that_looks_like_a_boolean_stays_text(tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    region = "{regionIndex: 0, trigger: operatorDriven, pesInRegion: [0], operatorsToTriggerMap: {yes: true}}"
    file.write_text(f"job: j\nconsistentRegions: [{region}]\n")
    assert "'yes'" in repr(read_job_file(file))
