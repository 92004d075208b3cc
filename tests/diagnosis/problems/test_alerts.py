"""Alerts and their labels from one update to the next. Times are minutes after `UNTIL`."""

from datetime import date, datetime, timedelta

import pytest
from msgspec.structs import replace

from diagnosis.findings.harm import add_harm
from diagnosis.findings.ranking import Evidence, build_findings
from diagnosis.findings.status import list_unsupported
from diagnosis.harm.loss_rows import cut_loss
from diagnosis.problems.alerts import AlertOptions, update_alerts
from diagnosis.problems.grouping import add_problems
from diagnosis.problems.published import encode_plan
from featurestore.records.causes import IncidentCause
from featurestore.records.finding_parts import Acceptance, FindingState, Severity
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.incidents import HarmKind, IncidentConsumer, IncidentVictim, SharedResource
from featurestore.records.problems import Alert
from pipeline.records import Period
from testbed.fakes.plan_clusters import HOG, WEB
from testbed.fakes.snapshots import snapshot
from tests.support.metrics import list_alert_labels
from tests.support.services.assessments import judge_all
from tests.support.services.minute_loss import MinuteLoss
from tests.support.services.sample_findings import UNTIL
from tests.support.services.sample_incidents import build_kill

CART = "shop/deployment/cart"
SLOW = NoisyNeighbour(victim=WEB, aggressor=HOG, slowdown=0.4, severity=Severity.WARNING, last_seen=UNTIL)
WORSE = replace(SLOW, victim=CART, slowdown=2.0, severity=Severity.CRITICAL)
HURT = IncidentVictim(workload=WEB, harm=[HarmKind.LATENCY])
BURST = build_kill(5, resource=SharedResource.CPU, victims=[HURT], last_seen=UNTIL)
IN_BURST = replace(SLOW, slowdown=None, incidents=[BURST.id])


def at(minutes: float) -> datetime:
    return UNTIL + timedelta(minutes=minutes)


def plant(*spells: tuple[range, float], victims=(SLOW,), share: float = 1.0) -> MinuteLoss:
    """Return a loss in which some minutes took a multiple of the usual time."""
    loss = MinuteLoss(range(-120, 900))
    for finding in victims:
        for minutes, factor in spells:
            loss.slow_down(finding, minutes, factor, share)
    return loss


#: For the hour up to `UNTIL`, all requests take 40 % longer.
HOUR_OF_DELAY = plant((range(-60, 0), 1.4), victims=(SLOW, WORSE))
#: In `BURST`, one replica of ten takes four times as long.
SHORT_DELAY = plant((range(-5, 0), 4), share=0.1)


def update(
    minutes: float, previous: list[Alert], *causes, loss=HOUR_OF_DELAY, incidents=(BURST,), trained=None, **fields
) -> list[Alert]:
    findings = add_problems(Findings(**fields).with_causes(causes))
    loss_so_far = cut_loss(loss.build(), Period(at(-120), at(minutes)))
    return update_alerts(findings, incidents, loss_so_far, previous, AlertOptions(at(minutes), trained=trained))


def list_firing(loss: MinuteLoss, until: int) -> list[int]:
    """Return the updates, one every ten minutes, after which an alert fires."""
    alerts: list[Alert] = []
    firing = []
    for minutes in range(0, until, 10):
        alerts = update(minutes, alerts, SLOW, loss=loss)
        firing += [minutes for alert in alerts if alert.is_firing(at(minutes))]
    return firing


def test_a_slowdown_fires_once_its_hour_reaches_the_threshold_and_ends_30_minutes_after_the_harm() -> None:
    """With 60 % more latency, the last hour reaches 25 % after 25 minutes."""
    assert list_firing(plant((range(50), 1.6)), 120) == list(range(30, 80, 10))
    assert list_firing(plant((range(120), 1.24)), 120) == []


def test_a_firing_alert_lasts_down_to_half_the_threshold() -> None:
    assert list_firing(plant((range(-60, 0), 1.4), (range(120), 1.13)), 120)[-1] == 110
    assert list_firing(plant((range(-60, 0), 1.4), (range(120), 1.12)), 120)[-1] == 20


@pytest.mark.parametrize(("minutes", "factor", "count"), [(3, 3.1, 1), (2, 3.1, 0), (10, 2.9, 0)])
def test_one_replica_alerts_if_it_took_three_times_as_long_for_three_minutes(minutes, factor, count) -> None:
    assert len(update(0, [], SLOW, loss=plant((range(-minutes, 0), factor), share=0.1))) == count


def test_information_does_not_alert() -> None:
    assert update(0, [], replace(SLOW, severity=Severity.INFO)) == []


@pytest.mark.slow
def test_harm_that_returns_within_six_hours_keeps_its_alert_for_six_calm_hours() -> None:
    loss = plant((range(-10, 0), 4), (range(110, 120), 4), (range(230, 240), 4))
    assert list_firing(loss, 700) == [0, 10, 20, *range(120, 240 + 360, 10)]


def test_the_time_after_the_last_training_is_not_calm() -> None:
    [alert] = update(50, update(0, [], SLOW), SLOW, trained=UNTIL)
    assert (alert.name, alert.starts_at, alert.ends_at) == ("ColocationNoisyNeighbour", at(0), None)


def test_an_incident_fires_at_once_and_for_30_minutes() -> None:
    [alert] = update(2, [], IN_BURST, loss=SHORT_DELAY)
    assert (alert.name, alert.starts_at, alert.ends_at) == ("ColocationIncident", at(2), at(30))


@pytest.mark.parametrize(
    ("incident", "share", "count"),
    [(BURST, 0.1, 1), (replace(BURST, node="other"), 0.1, 2), (BURST, 1.0, 2)],
    ids=["one incident", "two incidents", "each with an impact of 33 %"],
)
def test_a_slow_replica_alerts_for_one_culprit_of_its_incident(incident, share: float, count: int) -> None:
    second = replace(IN_BURST, aggressor="batch/deployment/second", incidents=[incident.id])
    loss = plant((range(-5, 0), 5), victims=(IN_BURST, second), share=share)
    assert len(update(2, [], IN_BURST, second, loss=loss, incidents=(BURST, incident))) == count


def test_an_update_with_an_earlier_time_does_not_end_a_new_alert() -> None:
    [alert] = update(1, update(2, [], IN_BURST, loss=SHORT_DELAY), IN_BURST, loss=SHORT_DELAY)
    assert alert.is_firing(at(5))


def test_a_firing_alert_keeps_its_name_and_its_highest_severity() -> None:
    alerts = update(10, update(2, [], IN_BURST), IN_BURST, WORSE)
    [alert] = update(20, alerts, SLOW)
    assert (alert.name, alert.severity, alert.starts_at) == ("ColocationIncident", "critical", at(2))


def test_a_proven_fix_ends_the_alert_and_only_newer_harm_opens_another() -> None:
    ended = update(10, update(2, [], SLOW), replace(SLOW, state=FindingState.FIXED))
    assert ended[0].ends_at == at(10)
    assert update(20, ended, SLOW) == ended
    assert update(40, ended, SLOW, loss=plant((range(-60, 0), 1.4), (range(40), 1.2))) == ended
    assert update(40, ended, SLOW, loss=plant((range(35, 40), 4)))[0].is_firing(at(40))


def test_an_alert_returns_if_its_proof_is_undone_while_it_would_still_fire() -> None:
    ended = update(10, update(2, [], SLOW), replace(SLOW, state=FindingState.FIXED))
    [alert] = update(20, ended, SLOW, loss=plant((range(-60, 0), 1.4), (range(15, 20), 1.3)))
    assert alert.is_firing(at(20))


def test_each_namespace_hears_only_of_its_own_findings_that_are_not_accepted() -> None:
    foreign = replace(WORSE, victim="bank/deployment/ledger")
    accepted = [Acceptance("", CART, HOG, WORSE.kind, date.max)]
    loss = plant((range(-60, 0), 1.4), victims=(SLOW, WORSE, foreign))
    alerts = update(0, [], SLOW, WORSE, foreign, loss=loss, acceptances=accepted)
    sent = {each.namespace: (each.severity, each.finding) for each in alerts}
    assert sent == {"bank": ("critical", foreign.id), "shop": ("warning", SLOW.id)}


def test_unknown_harm_is_a_warning_whose_suspect_can_be_hidden() -> None:
    kill = build_kill(0, cause=IncidentCause.UNKNOWN, culprits=[], suspects=[IncidentConsumer(HOG, 0.4)])
    [finding] = build_findings(Evidence(incidents=[kill])).all_causes
    [alert] = update(1, [], replace(finding, severity=Severity.CRITICAL), incidents=[kill])
    assert (alert.severity, alert.aggressor) == ("warning", "")
    assert "hog" not in alert.summary + alert.cause
    assert alert.named_cause.endswith("Suspect: batch/hog.")


@pytest.mark.parametrize(
    "incident",
    [build_kill(31), build_kill(0, is_provisional=True), build_kill(0, cause=IncidentCause.OWN, culprits=[])],
)
def test_old_provisional_and_own_kills_do_not_alert(incident) -> None:
    assert update(0, [], *build_findings(Evidence(incidents=[incident])).all_causes, incidents=[incident]) == []


def test_a_withdrawn_finding_stays_for_90_days_if_an_alert_has_linked_to_it() -> None:
    kill = build_kill(0, cause=IncidentCause.NODE, culprits=[])
    [finding] = build_findings(Evidence(incidents=[kill])).all_causes
    alerts = update(1, [], finding, incidents=[kill])
    later = Findings(findings=[SLOW], other_causes=[finding])
    for days in (0, 89):
        empty = Findings(until=UNTIL + timedelta(days))
        later = judge_all(list_unsupported(later, empty, alerts[0].linked, {}), empty)
    [problem] = add_problems(later).problems
    assert (problem.id, problem.state, problem.is_current) == (alerts[0].problem, "withdrawn", False)


def test_the_limit_on_series_keeps_the_worst_alert_of_every_namespace() -> None:
    pairs = [
        replace(pair, victim=f"{team}/deployment/web", aggressor=f"ci/job/{pair.severity}")
        for team in "ab"
        for pair in (SLOW, WORSE)
    ]
    document = encode_plan(
        Findings(findings=pairs, alerts=update(0, [], *pairs, loss=plant((range(-60, 0), 1.4), victims=pairs)))
    )
    exported = list_alert_labels(snapshot(UNTIL, {"plans": [{"cluster": "c1", "document": document}]}), limit=1)
    assert [(each["victim_namespace"], each["severity"]) for each in exported] == [
        ("a", "critical"),
        ("b", "critical"),
    ]


def test_a_slowdown_by_the_advisor_alerts_only_its_own_namespace_and_names_no_victim() -> None:
    findings = add_problems(Findings(findings=[SLOW]))
    loss = cut_loss(HOUR_OF_DELAY.build(), Period(at(-120), at(0)))
    alerts = update_alerts(findings, [], loss, [], AlertOptions(at(0), own_namespace="batch"), own_workloads=[HOG])
    document = encode_plan(replace(findings, alerts=alerts))
    [labels] = list_alert_labels(snapshot(UNTIL, {"plans": [{"cluster": "c1", "document": document}]}), limit=1)
    assert (labels["victim_namespace"], labels["finding"]) == ("batch", SLOW.problem_id)
    assert "shop" not in repr(labels)


@pytest.mark.parametrize(
    ("cores", "has_latency", "is_firing"),
    [
        pytest.param(0.01, False, False, id="3 % of the time"),
        pytest.param(0.1, False, True, id="30 % without a latency metric"),
        pytest.param(0.1, True, False, id="30 % at the usual latency"),
    ],
)
def test_waiting_alerts_only_if_it_is_heavy_and_no_latency_shows_that_it_is_harmless(
    cores: float, has_latency: bool, is_firing: bool
) -> None:
    loss = MinuteLoss(cores=cores).starve(SLOW, range(-60, 0), wait_per_cpu_s=3, has_latency=has_latency)
    rated = add_harm(Findings(findings=[SLOW]), loss.build(), Period(at(-180), UNTIL))
    assert bool(update(0, [], *rated.findings, loss=loss)) == is_firing
