"""The state of a finding over a series of fits."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from featurestore.finding_records import BaselineCheck, FindingOutcome, FixVerdict, Reference
from featurestore.findings.records import Findings, NoisyNeighbour, SlowNode
from featurestore.findings.tracking import build_baseline, track_findings

START = datetime(2026, 3, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)
REFERENCE = Reference(
    latency_s=0.03, margin=0.01, request_rate=10, load_slope=0, busy_level=3, exposed_share=1, limit_cores=None
)
PAIR = NoisyNeighbour(rank=1, victim="web", aggressor="hog", slowdown=0.5, reference=REFERENCE)


def fit(entries, hour, verdict="too_early", finding=PAIR):
    if verdict == "absent":
        return track_findings(entries, Findings(), START + hour * HOUR)
    outcome = FindingOutcome(**finding.subject._asdict(), verdict=FixVerdict(verdict), reason="")
    findings = Findings(findings=[finding], baseline=BaselineCheck(START, [outcome], []))
    return track_findings(entries, findings, START + hour * HOUR)


@pytest.mark.parametrize(
    "fits",
    [
        [(1, "absent", None), (2, "too_early", None), (26, "absent", None), (27, "absent", "not_found")],
        [(25, "absent", "not_found"), (26, "too_early", None)],
        [(1, "fixed", "fixed"), (24, "still_there", "fixed"), (25, "still_there", None)],
        [(1, "fixed", "fixed"), (50, "absent", "fixed"), (51, "too_early", "fixed")],
    ],
    ids=["a missed fit", "found again", "a reverted fix", "an idle aggressor"],
)
def test_states(fits):
    entries = fit([], 0)
    for hour, verdict, resolution in fits:
        entries = fit(entries, hour, verdict)
        [(record, _)] = entries
        assert (record.resolution, record.state) == (resolution, "resolved" if resolution else "open")
        assert (record.id, record.first_seen) == (
            "2ce71db2e37ecd92",
            START,
        )  # printf 'neighbour\nweb\nhog\n' | sha256sum


@pytest.mark.parametrize(
    "finding", [replace(PAIR, last_met=START), SlowNode(node="n1", slowdown=0.2, periods=[(START - HOUR, START)])]
)
def test_a_cause_ends_after_three_days(finding):
    assert [fit([], hour, finding=finding)[0].record.resolution for hour in (72, 73)] == [None, "ended"]


def test_the_baseline_follows_only_a_confirmed_finding():
    later = replace(PAIR, slowdown=0.4)
    for verdict, expected in (("too_early", PAIR), ("fixed", PAIR), ("still_there", later)):
        baseline = build_baseline(fit(fit([], 0), 1, verdict, later), START + 24 * HOUR)
        assert (baseline.until, baseline.findings) == (START, [expected])


def test_a_finding_is_forgotten_after_thirty_days():
    assert [len(fit(fit([], 0), hour, "absent")) for hour in (720, 721)] == [1, 0]


def test_waiting_is_kept_through_a_fit_that_misses_the_finding():
    entries = fit([], 0, finding=replace(PAIR, signal="cpu_pressure", wait_s_per_day=900.0))
    [(record, _)] = fit(entries, 1, "absent")
    assert (record.wait_s_per_day, record.latency_cost_s_per_day) == (900, None)
