"""Sums over the hourly loss."""

import pytest
from msgspec.structs import asdict

from diagnosis.findings.harm import add_harm, summarize_harm, weigh_harm
from featurestore.records.finding_parts import LostTime
from featurestore.records.findings import Findings, NoisyNeighbour, OwnMemory
from featurestore.records.hourly_loss import DAY, HOUR
from pipeline.records import Period
from testbed.fakes.snapshots import table
from tests.support.services.sample_findings import UNTIL, hour_row, loss_row, wait_row


def to_loss(*rows):
    return table("hourly_loss", rows).drop_columns("cluster")


def test_the_hours_after_a_fix_do_not_dilute_the_harm():
    harmful = wait_row("web", "hog", 60) | loss_row(
        "web", "hog", 20, usual_s=0.008, slowdown=2.5, share=0.25, hours_ago=2
    )
    fixed = harmful | {"hour": UNTIL - HOUR, "last_seen": None, "request_s": 0, "wait_s": 0, "latency_s": 28}
    [harm] = summarize_harm(to_loss(harmful, fixed)).values()
    expected = {"latency_share": 20 / 80}
    expected |= {"usual_wait": 0.1, "wait": 0.3, "time_share": 0.25, "slowdown": 2.5, "kills": None}
    assert {name: asdict(harm)[name] for name in expected} == pytest.approx(expected)


def test_kills_by_others_come_first_then_own_kills_then_errors_then_delay():
    causes = {
        "killed": (NoisyNeighbour(victim="killed", aggressor="hog"), hour_row("killed", "hog", kills=1)),
        "own": (
            OwnMemory(victim="own", resource="memory"),
            hour_row("own", "", cause="own_memory", resource="memory", kills=5),
        ),
        "failing": (NoisyNeighbour(victim="failing", aggressor="hog"), hour_row("failing", "hog", errors=50)),
        "slow": (NoisyNeighbour(victim="slow", aggressor="hog"), loss_row("slow", "hog", 9000, slowdown=5)),
    }
    findings, rows = zip(*reversed(causes.values()), strict=True)
    rated = add_harm(Findings().with_causes(findings), to_loss(*rows), Period(UNTIL - DAY, UNTIL)).all_causes
    assert [finding.victim for finding in sorted(rated, key=weigh_harm, reverse=True)] == list(causes)
    assert {finding.severity for finding in rated} == {"critical"}


def test_a_period_has_its_own_costs_accounts_and_gaps():
    rows = [hour_row("web", "hog", hours, request_s=10, wait_s=4) for hours in (0, 1, 48, 49)]
    causes = ("crowding", "unexplained", "cpu_limit")
    rows += [hour_row("web", "", cause=cause, request_s=2, wait_s=6) for cause in causes]
    rows += [hour_row("", "", hours, cause="no_data") for hours in (9, 4, 3)]
    pairs = [NoisyNeighbour(rank=1, victim=victim, aggressor="hog", slowdown=1) for victim in ("web", "unmeasured")]
    findings = add_harm(Findings(findings=pairs), to_loss(*rows), Period(UNTIL - 2 * DAY, UNTIL))
    costs = [(each.request_s, each.latency_cost_s_per_day, each.wait_s_per_day) for each in findings.findings]
    assert costs == [(20, 10, 4), (None, None, None)]
    assert findings.lost_time.cluster == LostTime(11, {"hog": 10}, 1, 1, {"cpu_limit": 1})
    assert findings.waiting.cluster == LostTime(7, {"hog": 4}, 3, 0, {"cpu_limit": 3, "unexplained": 3})
    assert [[(UNTIL - at) / HOUR for at in gap] for gap in findings.gaps] == [[9, 8], [4, 2]]


def test_a_kill_and_a_slowdown_by_one_neighbour_are_summed_apart():
    loss = to_loss(
        hour_row("web", "hog", request_s=10),
        hour_row("web", "hog", source="incidents", resource="disk", request_s=5),
        hour_row("web", "hog", source="incidents", resource="memory", request_s=8, kills=1),
        hour_row("web", "", source="traffic", cause="traffic", latency_s=100),
    )
    sums = {subject.kind: (harm.kills, harm.latency_share) for subject, harm in summarize_harm(loss).items()}
    assert sums == {"compute": (None, 0.15), "memory": (1, 0.08)}


def test_an_incident_since_the_last_training_is_compared_with_the_newest_traffic():
    rows = [hour_row(victim, "hog", request_s=10, latency_s=50) for victim in ("web", "cart")]
    rows += [hour_row(victim, "", source="traffic", cause="traffic", latency_s=100) for victim in ("web", "cart")]
    rows.append(hour_row("web", "hog", source="incidents", resource="cpu", request_s=30))
    shares = {subject.victim: harm.latency_share for subject, harm in summarize_harm(to_loss(*rows)).items()}
    assert shares == {"web": 40 / 100, "cart": 10 / 50}


def test_the_account_divides_an_overcommitted_node_but_its_finding_keeps_the_loss():
    rows = [hour_row("web", "", cause="overcommitted_node", node=node, request_s=100) for node in ("n1", "n2")]
    weights = {"api": 3, "": 1}
    rows += [hour_row("web", name, cause="node_load", node="n1", slowdown_weight=weights[name]) for name in weights]
    rows.append(hour_row("web", "api", cause="crowding", request_s=5))
    findings = add_harm(Findings(), to_loss(*rows), Period(UNTIL - DAY, UNTIL))
    assert findings.lost_time.cluster == LostTime(205, {"api": 205 * 3 / 4}, 205 / 4, 0)
    assert [harm.request_s for harm in summarize_harm(to_loss(*rows)).values()] == [5, 100, 100]
