"""A finding's status follows from its hourly loss and its proof. Each letter of a story is one hour."""

import pytest
from msgspec.structs import replace

from diagnosis.findings.status import Case
from diagnosis.harm.course import read_courses
from diagnosis.harm.impact import Rating
from featurestore.records.finding_parts import Severity
from featurestore.records.findings import NoisyNeighbour
from featurestore.records.hourly_loss import HOUR, SUBJECT
from featurestore.records.proofs import ChangeKind, FixVerdict, KnownChange, Proof
from pipeline.records import Period
from testbed.fakes.snapshots import table
from tests.support.services.assessments import judge_all
from tests.support.services.sample_findings import UNTIL, hour_row

PAIR = NoisyNeighbour(rank=1, victim="web", aggressor="hog", slowdown=1.0)
CALM = {"slowdown": 0.0, "last_seen": None}
HOURS = {
    "H": {"slowdown": 1.0},  # harm
    "c": CALM,  # busy and harmless
    "u": CALM,  # felt harm, which the fit could not date
    "~": CALM | {"slowdown_error": 1.0},  # too noisy
    ".": CALM | {"slowdown": None},  # idle
    "?": CALM | {"slowdown": None, "is_measured": False},
    " ": {"cause": "no_data", "is_measured": None},
}
NIGHT = "." * 23


def track(story, finding=PAIR, level=Severity.WARNING, **evidence):
    subject = dict(zip(SUBJECT, finding.subject, strict=False))
    rows = [hour_row("", "", len(story) - number) | subject | HOURS[letter] for number, letter in enumerate(story)]
    courses = read_courses([finding], table("hourly_loss", rows), [], Period(UNTIL - HOUR, UNTIL))
    rating = Rating(0.2 if "H" in story or "u" in story else None, level)
    case = Case(finding=finding, proof=finding.proof, course=courses[finding.id], rating=rating, **evidence)
    [judged] = judge_all([case]).all_causes
    return judged


def summarize(finding):
    return finding.state + " plan" * finding.needs_action + " alert" * finding.may_alert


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
        ("HH" + "c" * 30, "quiet plan"),
        ("HH" + "c" * 99 + "H", "active plan alert"),
        ("H" + "?" * 96, "not_measured plan alert"),
        ("H" + " " * 96, "not_measured plan"),
        ("H" + " " * 72 + "." * 23, "not_measured plan alert"),
        ("H" + " " * 72 + "." * 24, "quiet plan"),
        ("??", "not_measured plan alert"),
        ("cc", "quiet plan"),
        ("c" * 73, "quiet"),
        ("cu", "active plan"),
        ("~~", "active plan alert"),
    ],
)
def test_state_without_a_change(story, expected):
    assert summarize(track(story)) == expected


@pytest.mark.parametrize(
    ("story", "verdict", "change", "expected"),
    [
        ("H..", FixVerdict.TOO_EARLY, {"is_remedy": True}, "changed"),
        ("H..", FixVerdict.TOO_EARLY, {}, "changed plan alert"),
        ("H.H", FixVerdict.TOO_EARLY, {"is_remedy": True}, "active plan alert"),
        ("HHH", FixVerdict.FIXED, {}, "fixed"),
        ("HHH", FixVerdict.PARTLY_FIXED, {"is_remedy": True}, "partly_fixed plan alert"),
        ("HHH", FixVerdict.NOT_FIXED, {"is_remedy": True}, "active plan alert"),
    ],
)
def test_state_after_a_change_two_hours_ago(story, verdict, change, expected):
    change = KnownChange(kind=ChangeKind.SETTINGS, at=UNTIL - 2 * HOUR, **change)
    finding = track(story, replace(PAIR, proof=Proof(change=change, verdict=verdict, reason="")))
    assert summarize(finding) == expected
    assert (finding.receipt is not None) == (expected == "fixed")


@pytest.mark.parametrize(("kind", "expected"), [(ChangeKind.SEPARATION, "apart"), (ChangeKind.MOVE, "apart plan")])
def test_a_move_without_a_rule_still_needs_one(kind, expected):
    proof = Proof(change=KnownChange(kind=kind, at=UNTIL - HOUR), verdict=FixVerdict.FIXED, reason="", is_apart=True)
    assert summarize(track("Hc", replace(PAIR, proof=proof))) == expected


@pytest.mark.parametrize("is_known", [False, True])
def test_small_harm_needs_a_fix_only_if_it_was_felt_before(is_known):
    finding = track("H", level=None, is_known=is_known)
    assert (finding.severity, finding.is_background, finding.needs_action) == ("info", not is_known, is_known)


def test_a_relapse_begins_a_new_episode():
    record = track("H" + "c" * 30 + "H.H.")
    assert [(UNTIL - at) / HOUR for at in (record.first_seen, record.since, record.last_seen)] == [34, 3, 1]
