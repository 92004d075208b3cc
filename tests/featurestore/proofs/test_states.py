"""A finding's state follows from its hourly loss. Each letter of a story is one hour."""

from unittest.mock import Mock

import pytest
from featurestore.proofs.course import read_courses
from featurestore.proofs.fixes import write_receipt
from featurestore.proofs.retest import RetestInputs, run_retest
from featurestore.proofs.states import judge_state

from featurestore.findings.ranking import Evidence
from featurestore.proofs.measurements import History
from featurestore.records.finding_parts import Circumstances
from featurestore.records.findings import CpuLimit, Findings, NoisyNeighbour, SlowNode
from featurestore.records.hourly_loss import HOUR, SUBJECT
from pipeline.records import Period
from tests.support.assessments import NO_WINDOWS
from tests.support.sample_findings import UNTIL, hour_row
from tests.support.snapshots import table

PAIR = NoisyNeighbour(rank=1, victim="web", aggressor="hog", slowdown=1.0)
BUSY = {
    "requests": 100, "latency_s": 1.2, "pod_s": 10, "affected_pod_s": 5, "affected_requests": 50, "node_cores": 4,
    "aggressor_cores": 3, "victim_request": 0.1,
}  # fmt: skip
CALM = BUSY | {"slowdown": 0.0, "affected_latency_s": 0.5, "last_seen": None}
IDLE = CALM | {"slowdown": None, "affected_requests": 0, "is_busy": False}
HOURS = {
    "H": BUSY | {"slowdown": 1.0, "affected_latency_s": 1.0},  # harm
    "h": BUSY | {"slowdown": 0.3},  # less harm
    "c": CALM,  # busy and harmless
    "r": CALM | {"victim_request": 1.0, "aggressor_cores": 2.5},  # the same with a higher request
    "S": BUSY | {"slowdown": 3.0, "affected_latency_s": 2.0},  # severe harm
    "p": BUSY | {"slowdown": 0.6, "affected_latency_s": 0.8, "victim_request": 1.0},  # a fifth of it remains
    "q": BUSY | {"slowdown": 0.9, "victim_request": 1.0},  # a little more
    "Q": BUSY | {"slowdown": 1.6, "victim_request": 1.0},  # more than half
    "w": CALM | {"requests": 55},  # little traffic
    "n": CALM | {"node_cores": 3.3},  # an emptier node
    "a": CALM | {"aggressor_cores": 2},  # a calmer aggressor
    "~": CALM | {"slowdown_error": 1.0},  # too noisy
    ".": IDLE,
    "e": IDLE | {"is_busy": True, "is_together": False},  # busy elsewhere
    "?": IDLE | {"is_measured": False},
    " ": {"cause": "no_data", "is_measured": None},
}
NIGHT = "." * 23


def track(story, finding=PAIR, earlier=None):
    rows = []
    for position, letter in enumerate(story):
        rows.append(
            hour_row("", "", len(story) - position)
            | dict(zip(SUBJECT, finding.subject, strict=False))
            | HOURS[letter]
        )
    evidence = Evidence(loss=table("hourly_loss", rows), period=Period(UNTIL - HOUR, UNTIL))
    course = read_courses(Findings(findings=[finding]), evidence, earlier and {finding.id: earlier})[finding.id]
    retest = earlier and run_retest(finding, RetestInputs(course, History(NO_WINDOWS, []), earlier=earlier), Mock())
    return judge_state(finding, course, retest=retest)


@pytest.mark.parametrize(
    ("story", "expected"),
    [
        ("H" + NIGHT, "active plan alert"),
        ("H" + "." * 24, "quiet plan"),
        ("H" + "." * 72, "quiet plan"),
        ("H" + "." * 73, "quiet"),
        ("H" + "." * 49 + "H" + "." * 100, "quiet plan"),
        ("H" + "." * 49 + "H" + "." * 101, "quiet"),
        ("HH" + "c" * 22, "active plan alert"),
        ("HH" + "c" * 23, "fixed"),
        ("HHr", "fixed"),
        ("SSpq", "fixed"),
        ("SS" + "p" * 200, "fixed"),
        ("SSppQ", "active plan alert"),
        ("SSrrq", "active plan alert"),
        ("H" + NIGHT + "c", "fixed"),
        ("Hc" + "." * 30, "quiet plan"),
        ("HHcHH" + NIGHT + "cc", "quiet plan"),
        ("HHcHH" + NIGHT + "ccc", "fixed"),
        ("H" * 30 + "h" * 30, "active plan alert"),
        ("HH" + "c" * 99 + "H", "active plan alert"),
        *(("HH" + letter * 30, "quiet plan") for letter in "wna~"),
        ("Hee", "active plan alert"),
        ("Heee", "apart plan"),
        ("HeeHeeee", "active plan alert"),
        ("H" + "?" * 96, "not_measured plan alert"),
        ("H" + " " * 96, "not_measured plan"),
        ("H" + " " * 72 + "." * 47, "not_measured plan alert"),
        ("H" + " " * 72 + "." * 48, "quiet plan"),
        ("HHr" + "?" * 24, "not_measured"),
        ("??", "not_measured plan alert"),
        ("cc", "quiet plan"),
        ("c" * 73, "quiet"),
        ("~~", "active plan alert"),
    ],
)
def test_state(story, expected):
    record = track(story)
    assert record.state + " plan" * record.needs_action + " alert" * record.may_alert == expected


@pytest.mark.parametrize(("story", "state"), [("ppp", "fixed"), ("ppq", "fixed"), ("ppQ", "active")])
def test_a_proof_outlives_the_hours_before_its_fix(story, state):
    assert track(story, earlier=track("SSppp")).state == state


def test_a_receipt_does_not_deny_a_slowdown_that_its_interval_allows():
    receipt = write_receipt(UNTIL, Circumstances(), Circumstances(), 0.2, (-0.01, 0.45))
    assert "up to 45 % may remain" in receipt.description


def test_a_relapse_begins_a_new_episode():
    record = track("H" + "c" * 30 + "H.H.")
    assert [(UNTIL - at) / HOUR for at in (record.first_seen, record.since, record.last_seen)] == [34, 3, 1]


@pytest.mark.parametrize(
    ("story", "description"),
    [
        (
            "HH.rrr",
            "The victim's CPU request: 100m → 1. Latency: 20 → 10 ms. A slowdown of less than 5 % remains."
            " The busy culprit: 3.00 → 2.50 cores.",
        ),
        ("HHeee", "The two no longer share a node. Latency: 20 → 12 ms. The busy culprit: 3.00 → 3.00 cores."),
    ],
)
def test_receipt(story, description):
    receipt = track(story).receipt
    assert (receipt.at, receipt.description) == (UNTIL - 3 * HOUR, description)


@pytest.mark.parametrize(("story", "state"), [("HHrr", "fixed"), ("HHr", "active"), ("HHcc", "active")])
def test_a_limit_is_fixed_after_a_whole_hour_with_new_settings(story, state):
    assert track(story, CpuLimit(victim="web", slowdown=1.0)).state == state


@pytest.mark.parametrize(
    ("hours", "gap", "expected"),
    [
        (24, 0, ("active", True)),
        (72, 0, ("quiet", True)),
        (73, 0, ("quiet", False)),
        (73, 50, ("not_measured", True)),
    ],
)
def test_a_node_is_tracked_by_its_last_period(hours, gap, expected):
    periods = [(UNTIL - (ago + 1) * HOUR, UNTIL - ago * HOUR) for ago in (200, hours)]
    record = track(" " * gap, SlowNode(victim="web", node="a", slowdown=1.0, periods=periods))
    assert (record.state, record.needs_action) == expected
