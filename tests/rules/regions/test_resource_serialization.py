"""Serialization and validation of the ConsistentRegion resource."""

from typing import Any

import msgspec
import pytest

from pipeline.errors import BadInput
from rules.regions.model import State, create_region, restart_region
from rules.regions.resource_serialization import parse_region, parse_region_spec, to_wire_format
from tests.support.requirements.regions import BecameHealthy, CheckpointDone, RegionDriver, periodic_region

SPEC: dict[str, Any] = {
    "regionIndex": 3,
    "pesInRegion": [7, 2],
    "trigger": "operator driven",
    "operatorsToTriggerMap": {"Src": True},
}


def test_status_uses_the_resource_field_names() -> None:
    assert to_wire_format(create_region(parse_region_spec(SPEC, "x")).status) == {
        "state": "STARTED",
        "peToCompletion": {"2": "None", "7": "None"},
        "regionHealthy": False,
        "cleanStart": False,
        "healthyFirstTime": False,
        "mustReset": False,
        "currentResetAttempt": 0,
        "currentMaxResetAttempts": 5,
        "currentSeqID": 1,
        "lastCompletedSeqID": 0,
        "pendingSeqID": 0,
        "toRetireSeqID": 0,
        "currentTimerSeqId": 0,
        "drainStartTimestamp": 0,
        "resetStartTimestamp": 0,
        "avgDrainTime": {"samples": (), "maxSize": 10, "total": 0},
        "avgResetTime": {"samples": (), "maxSize": 10, "total": 0},
        "avgDrainTimeMetric": 0,
        "avgResetTimeMetric": 0,
        "lastConsistentStateTime": 0,
        "lastResetTime": 0,
        "lastCompletedDrain": -1,
        "lastCompletedReset": -1,
        "recentDrains": (),
        "recentResets": (),
    }


def test_region_round_trips_through_json() -> None:
    driver = RegionDriver(periodic_region())
    driver(BecameHealthy(clean=True))
    driver.expire_timer()
    driver(CheckpointDone(0, 1))
    driver(CheckpointDone(1, 1))
    body = msgspec.json.decode(
        msgspec.json.encode(
            {"spec": to_wire_format(driver.region.spec), "status": to_wire_format(driver.region.status)}
        )
    )
    assert parse_region(body, "x") == (driver.region, True)


def test_a_resource_without_a_status_is_new() -> None:
    region, has_status = parse_region({"spec": SPEC}, "x")
    assert not has_status
    assert region.status.state is State.STARTED
    assert region.spec.pes_in_region == (2, 7)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"pesInRegion": ["a"]}, "job.yaml: spec.pesInRegion[0]: "),
        ({"pesInRegion": []}, "job.yaml: spec.pesInRegion: must list at least one PE"),
        ({"pesInRegion": [-1]}, "job.yaml: spec.pesInRegion: -1 is outside the range 0 to"),
        ({"regionIndex": None}, "job.yaml: spec.regionIndex: expected "),
        ({"trigger": "now and then"}, "job.yaml: spec.trigger: "),
        ({"trigger": "periodic"}, "job.yaml: spec.period: missing"),
        ({"trigger": "periodic", "period": 0}, "job.yaml: spec.period: must be a positive number of seconds, got 0"),
        (
            {"drainTimeout": float("inf")},
            "job.yaml: spec.drainTimeout: must be a positive number of seconds, got inf",
        ),
        (
            {"maxConsecutiveResetAttempts": 0},
            "job.yaml: spec.maxConsecutiveResetAttempts: 0 is outside the range 1 to",
        ),
    ],
)
def test_invalid_spec_error_names_the_field(change: dict[str, Any], expected: str) -> None:
    with pytest.raises(BadInput) as error:
        parse_region_spec({**SPEC, **change}, "job.yaml: spec")
    assert str(error.value).startswith(expected)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (
            {"currentSeqID": 2**63 - 1},
            "x: status.currentSeqID: 9223372036854775807 is outside the range 0 to 9007199254740992",
        ),
        ({"pendingSeqID": -1}, "x: status.pendingSeqID: -1 is outside the range 0 to"),
        ({"lastCompletedReset": -2}, "x: status.lastCompletedReset: -2 is outside the range -1 to"),
        (
            {"lastCompletedSeqID": 9, "currentSeqID": 9},
            "x: status.lastCompletedSeqID: 9 must be less than currentSeqID",
        ),
        ({"state": "ASLEEP"}, "x: status.state: "),
        ({"peToCompletion": {"x": "None"}}, "x: status.peToCompletion"),
    ],
)
def test_invalid_status_error_names_the_field(change: dict[str, Any], expected: str) -> None:
    status = to_wire_format(create_region(parse_region_spec(SPEC, "x")).status)
    assert parse_region({"spec": SPEC, "status": status}, "x")[1]
    with pytest.raises(BadInput) as error:
        parse_region({"spec": SPEC, "status": status | change}, "x")
    assert str(error.value).startswith(expected)


def test_a_missing_field_is_named() -> None:
    with pytest.raises(BadInput, match=r"job\.yaml: spec\.trigger: "):
        parse_region_spec({key: value for key, value in SPEC.items() if key != "trigger"}, "job.yaml: spec")


def test_a_restart_that_changes_nothing_gives_the_same_region() -> None:
    region = periodic_region()
    assert restart_region(region) is region


def test_omitted_fields_get_their_defaults() -> None:
    defaults = {"logicalIndex": 0, "numStartOperators": 1, "drainTimeout": 180, "resetTimeout": 180}
    assert defaults.items() <= to_wire_format(parse_region_spec(SPEC, "x")).items()


def test_the_limits_of_each_range_are_accepted() -> None:
    limits = {"numStartOperators": 0, "maxConsecutiveResetAttempts": 1, "drainTimeout": 0.5, "regionIndex": 2**53}
    assert limits.items() <= to_wire_format(parse_region_spec(SPEC | limits, "x")).items()
