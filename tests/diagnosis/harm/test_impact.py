"""What is listed and how severe it is, from the loss of each minute. By default, a request takes 100 ms."""

import pandas as pd
import pyarrow.compute as pc
import pytest
from msgspec.structs import replace

from diagnosis.findings.harm import add_harm
from diagnosis.problems.grouping import add_problems
from diagnosis.problems.namespace_filter import select_findings
from featurestore.records.findings import Findings, NoisyNeighbour, OwnLoad, SlowNode, SlowReplica, SlowRollout
from featurestore.records.hourly_loss import DAY, HOUR, to_loss_table
from featurestore.records.problems import Problem
from pipeline.records import Period
from testbed.fakes.plan_clusters import HOG, WEB
from tests.support.services.minute_loss import MinuteLoss
from tests.support.services.sample_findings import UNTIL

PAIR = NoisyNeighbour(victim=WEB, aggressor=HOG)


def judge(loss: MinuteLoss, *causes) -> list[Problem]:
    findings = Findings().with_causes(causes or [PAIR])
    return add_problems(add_harm(findings, loss.build(), Period(UNTIL - DAY, UNTIL))).problems


def rate(loss: MinuteLoss, *causes) -> str:
    return "".join(problem.severity for problem in judge(loss, *causes)) or "background"


def test_an_incident_is_not_split_at_a_clock_hour() -> None:
    """For 30 minutes, one of two replicas takes 6 times as long: 30 * 5 / 2 / 60 = 125 %."""
    [problem] = judge(MinuteLoss().slow_down(PAIR, range(-75, -45), 6, share=0.5))
    assert (problem.severity, problem.impact) == ("critical", pytest.approx(1.25))


def test_a_history_shorter_than_an_hour_counts_as_a_whole() -> None:
    [problem] = judge(MinuteLoss(range(-70, -50)).slow_down(PAIR, range(-70, -65), 3))
    assert problem.impact == pytest.approx(5 * 2 / 20)


@pytest.mark.parametrize(
    ("factor", "minutes", "share", "severity"),
    [
        (1.04, 60, 1, "background"),
        (1.06, 60, 1, "info"),
        (1.11, 60, 1, "warning"),
        (2.01, 60, 1, "critical"),
        # One replica of 40
        (1.6, 9, 1 / 40, "background"),
        (1.6, 10, 1 / 40, "warning"),
        (2.1, 1, 1 / 40, "background"),
        (2.1, 2, 1 / 40, "warning"),
    ],
)
def test_the_severity_follows_the_impact_or_one_replica(factor, minutes, share, severity) -> None:
    assert rate(MinuteLoss().slow_down(PAIR, range(-100, minutes - 100), factor, share)) == severity


def test_one_slow_replica_of_40_is_a_warning_only_if_it_takes_5_ms_more() -> None:
    replica = SlowReplica(victim=WEB, node="n1", slowdown=0.6)
    losses = [
        MinuteLoss(usual_s=usual_s).slow_down(replica, range(-180, 0), 1.6, 1 / 40) for usual_s in (0.01, 0.005)
    ]
    assert [rate(loss, replica) for loss in losses] == ["warning", "background"]


def test_microseconds_are_at_most_info() -> None:
    assert rate(MinuteLoss(usual_s=14e-6).slow_down(PAIR, range(-60, 0), 10)) == "info"


def test_a_few_requests_are_never_critical() -> None:
    assert rate(MinuteLoss(requests=0.05).slow_down(PAIR, range(-180, 0), 10)) == "warning"


def test_hours_are_joined_until_they_hold_30_requests() -> None:
    """Two hours have 30 requests, and those of ten minutes take four times as long."""
    [problem] = judge(MinuteLoss(requests=0.25).slow_down(PAIR, range(-20, -10), 4))
    assert problem.impact == pytest.approx(10 * 3 / 120)


def test_a_backup_that_slows_all_replicas_on_20_nodes_is_judged_as_one() -> None:
    causes = [SlowNode(victim=WEB, node=f"n{number}", resource="disk") for number in range(20)]
    loss = MinuteLoss()
    for cause in causes:
        loss.slow_down(cause, range(-60, 0), 1.3, 1 / 20)
    [problem] = judge(loss, *causes)
    assert (problem.severity, problem.impact, len(problem.nodes)) == ("warning", pytest.approx(0.3), 20)
    assert rate(loss, causes[0]) == "background"


@pytest.mark.parametrize(
    ("finding", "factor", "minutes", "severity"),
    [
        (SlowRollout(victim=WEB), 1.2, 60, "background"),
        (SlowRollout(victim=WEB), 1.3, 60, "warning"),
        (SlowRollout(victim=WEB), 2.1, 5, "warning"),
        (OwnLoad(victim=WEB), 1.9, 60, "info"),
        (OwnLoad(victim=WEB, origin="uneven traffic"), 1.9, 60, "warning"),
        (OwnLoad(victim=WEB), 2.1, 60, "critical"),
    ],
)
def test_causes_within_the_service_need_more_harm(finding, factor, minutes, severity) -> None:
    assert rate(MinuteLoss().slow_down(finding, range(-minutes, 0), factor), finding) == severity


@pytest.mark.parametrize(
    ("victim", "severity"), [(WEB, "warning"), ("ci/job/build", "info"), ("ops/daemonset/logs", "info")]
)
def test_waiting_is_never_critical_and_batch_work_is_expected_to_wait(victim: str, severity: str) -> None:
    pair = replace(PAIR, victim=victim)
    [problem] = judge(MinuteLoss().starve(pair, range(-60, 0), wait_per_cpu_s=3), pair)
    assert (problem.severity, problem.impact) == (severity, pytest.approx(3))


@pytest.mark.parametrize(("cores", "severity"), [(0.01, "info"), (0.1, "warning")])
def test_waiting_for_a_small_share_of_the_time_only_informs(cores: float, severity: str) -> None:
    """The pod waits for 3 % or 30 % of the time."""
    assert rate(MinuteLoss(cores=cores).starve(PAIR, range(-60, 0), wait_per_cpu_s=3), PAIR) == severity


def test_waiting_only_informs_if_the_measured_latency_did_not_rise() -> None:
    assert rate(MinuteLoss().starve(PAIR, range(-60, 0), wait_per_cpu_s=3, has_latency=True), PAIR) == "info"


@pytest.mark.parametrize(("shares", "severity"), [((0.02, 0.04), "warning"), ((0.004, 0.012), "background")])
def test_slow_requests_must_double_and_rise_by_a_percentage_point(shares, severity: str) -> None:
    assert (
        rate(MinuteLoss().slow_down(PAIR, range(-60, 0), 1.01), replace(PAIR, slow_request_shares=shares)) == severity
    )


def test_waiting_that_a_slow_tail_makes_a_warning_is_not_called_information() -> None:
    loss = MinuteLoss().starve(PAIR, range(-60, 0), wait_per_cpu_s=3, has_latency=True).build()
    findings = Findings(findings=[replace(PAIR, slow_request_shares=(0.02, 0.04))])
    [finding] = add_harm(findings, loss, Period(UNTIL - DAY, UNTIL)).findings
    assert (finding.severity, finding.worst_times.remark) == ("warning", "")


def test_a_crowd_is_one_problem_without_a_culprit() -> None:
    """Each of four neighbours adds 4 %, which alone would be background."""
    crowd = [replace(PAIR, aggressor=f"ci/job/{name}", is_in_crowd=True) for name in "abcd"]
    loss = MinuteLoss()
    for pair in crowd:
        loss.slow_down(pair, range(-60, 0), 1.04)
    [problem] = judge(loss, *crowd)
    assert (problem.culprits, len(problem.crowd), problem.impact) == ([], 4, pytest.approx(0.16))


def test_the_namespace_of_one_member_shows_the_whole_crowd() -> None:
    crowd = [replace(PAIR, aggressor=f"{name}/job/build", is_in_crowd=True) for name in "abcd"]
    loss = MinuteLoss()
    for pair in crowd:
        loss.slow_down(pair, range(-60, 0), 1.04)
    findings = add_problems(add_harm(Findings().with_causes(crowd), loss.build(), Period(UNTIL - DAY, UNTIL)))
    selected = select_findings(findings, lambda name: name.startswith("a/"), with_culprits=True)
    assert selected.problems == findings.problems


def test_problems_are_ranked_by_severity_then_latency_before_waiting_then_impact() -> None:
    pairs = [replace(PAIR, victim=f"shop/deployment/{name}", aggressor=name) for name in "abcd"]
    loss = MinuteLoss().starve(pairs[2], range(-60, 0), wait_per_cpu_s=3)
    for pair, factor in zip(pairs[:2] + pairs[3:], (1.5, 1.2, 1.08), strict=True):
        loss.slow_down(pair, range(-60, 0), factor)
    assert [problem.culprits for problem in judge(loss, *reversed(pairs))] == [["a"], ["b"], ["c"], ["d"]]


def test_a_finding_that_users_know_stays_listed_below_the_thresholds() -> None:
    assert rate(MinuteLoss().slow_down(PAIR, range(-60, 0), 1.01), replace(PAIR, stays_listed=True)) == "info"


@pytest.mark.parametrize(
    ("loss", "effect"),
    [
        # Half of the requests take 600 ms in two spells. The mild hours between them do not count.
        (
            MinuteLoss()
            .slow_down(PAIR, range(-170, -150), 6, share=0.5)
            .slow_down(PAIR, range(-120, -60), 1.05)
            .slow_down(PAIR, range(-30, -20), 6, share=0.5),
            "100 → 600 ms for 30 min. This is 50 % of its requests in that time.",
        ),
        (
            MinuteLoss().slow_down(PAIR, range(-100, -95), 3, share=1 / 40),
            "100 → 300 ms for 5 min. This is 2 % of its requests in that time.",
        ),
        (
            MinuteLoss(usual_s=0.001).slow_down(PAIR, range(-120, -60), 1.5),
            "1 → 1.5 ms for 60 min. This is only info, because the average request lost less than 1 ms.",
        ),
    ],
)
def test_a_title_has_the_worst_latency_its_duration_and_what_else_rates_it(loss: MinuteLoss, effect: str) -> None:
    [problem] = judge(loss)
    assert f"{problem.title} {problem.details}".endswith(f": {effect}")


def test_a_steady_cost_is_not_added_to_a_usual_latency_that_includes_it() -> None:
    """Requests always take 100 ms, of which a slow node causes 20."""
    node = SlowNode(victim=WEB, node="n1", slowdown=0.25)
    loss = MinuteLoss().slow_down(node, range(-180, 0), 1.2).build()
    is_traffic = pc.equal(loss["cause"], "traffic")
    actual_s = pc.if_else(is_traffic, loss["usual_latency_s"], None)
    loss = loss.set_column(loss.column_names.index("latency_s"), "latency_s", actual_s)
    [problem] = add_problems(add_harm(Findings(other_causes=[node]), loss, Period(UNTIL - DAY, UNTIL))).problems
    assert problem.title.endswith(": 80 → 100 ms for 3 h.")


def test_the_title_and_the_harm_share_one_measurement_that_ignores_the_baseline_of_a_fit() -> None:
    loss = MinuteLoss().slow_down(PAIR, range(-100, -80), 3).build().to_pandas()
    is_fitted = loss["cause"] != "traffic"
    loss.loc[is_fitted, ["usual_latency_s", "affected_latency_s"]] *= 0.7
    [finding] = add_harm(Findings(findings=[PAIR]), to_loss_table(loss), Period(UNTIL - DAY, UNTIL)).findings
    harm = finding.harm
    assert (harm.usual_latency_s, harm.latency_s, harm.seconds) == pytest.approx((0.1, 0.3, 20 * 60))
    assert finding.worst_times.latency_s == (harm.usual_latency_s, harm.latency_s)


def test_an_incident_keeps_its_own_latencies_and_duration_across_two_minutes() -> None:
    """It lasts from second 25 of one minute to second 40 of the next, and 750 requests take 22 ms more."""
    rows = MinuteLoss(usual_s=0.011).build().to_pandas()
    weights = bytes(10) + bytes([223, 255]) + bytes(48)
    incident = {"hour": UNTIL - HOUR, "source": "incidents", "cause": PAIR.cause.value, "minutes": weights}
    incident |= {"victim": WEB, "aggressor": HOG, "last_seen": UNTIL - HOUR * 0.8, "affected_s": 75.0}
    incident |= {"affected_requests": 750, "usual_latency_s": 7.5, "affected_latency_s": 24.0, "request_s": 16.5}
    loss = to_loss_table(pd.concat([rows, pd.DataFrame([incident])]))
    [finding] = add_harm(Findings(findings=[PAIR]), loss, Period(UNTIL - DAY, UNTIL)).findings
    assert (*finding.worst_times.latency_s, finding.worst_times.seconds) == pytest.approx((0.010, 0.032, 75))
