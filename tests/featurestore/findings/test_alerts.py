"""Alerts and their labels from one update to the next. Times are minutes after `UNTIL`."""

from datetime import date, datetime, timedelta

import pytest
from msgspec.structs import replace

from featurestore.findings.problems.alerts import AlertOptions, update_alerts
from featurestore.findings.problems.grouping import add_problems
from featurestore.findings.published import encode_plan
from featurestore.findings.ranking import Evidence, build_findings
from featurestore.findings.states import keep_unsupported
from featurestore.records.causes import IncidentCause
from featurestore.records.finding_parts import Acceptance, FindingState, Severity
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.incidents import HarmKind, IncidentConsumer, IncidentVictim, SharedResource
from featurestore.records.problems import Alert
from tests.support.metrics import list_alert_labels
from tests.support.plan_clusters import HOG, WEB
from tests.support.sample_findings import UNTIL
from tests.support.sample_incidents import build_kill
from tests.support.snapshots import snapshot

CART = "shop/deployment/cart"
SLOW = NoisyNeighbour(victim=WEB, aggressor=HOG, slowdown=0.4, severity=Severity.WARNING, last_seen=UNTIL)
WORSE = replace(SLOW, victim=CART, slowdown=2.0, severity=Severity.CRITICAL)
BURST = build_kill(0, resource=SharedResource.CPU, victims=[IncidentVictim(workload=WEB, harm=[HarmKind.LATENCY])])
IN_BURST = replace(SLOW, slowdown=None, incidents=[BURST.id])


def at(minutes: float) -> datetime:
    return UNTIL + timedelta(minutes=minutes)


def update(minutes: float, previous: list[Alert], *causes, incidents=(BURST,), **fields) -> list[Alert]:
    findings = add_problems(Findings(**fields).with_causes(causes))
    return update_alerts(findings, incidents, previous, AlertOptions(at(minutes)))


def test_a_slowdown_fires_after_30_minutes_and_lasts_down_to_half_the_threshold() -> None:
    assert update(0, [], replace(SLOW, slowdown=0.24)) == []
    [alert] = update(20, update(0, [], SLOW), SLOW)
    assert (alert.name, alert.starts_at) == ("ColocationNoisyNeighbour", at(30))
    assert update(40, [alert], replace(SLOW, slowdown=0.13))[0].is_firing(at(40))
    assert update(40, [alert], replace(SLOW, slowdown=0.12))[0].ends_at == at(40)


def test_a_slowdown_that_is_fixed_while_pending_never_fires() -> None:
    [alert] = update(20, update(0, [], SLOW), replace(SLOW, state=FindingState.FIXED))
    assert not any(alert.is_firing(at(minutes)) for minutes in range(60))


def test_an_incident_fires_at_once_and_for_30_minutes() -> None:
    [alert] = update(2, [], IN_BURST)
    assert (alert.name, alert.starts_at, alert.ends_at) == ("ColocationIncident", at(2), at(30))


def test_a_firing_alert_keeps_its_name_and_its_highest_severity() -> None:
    alerts = update(10, update(2, [], IN_BURST), IN_BURST, WORSE)
    [alert] = update(60, alerts, SLOW)
    assert (alert.name, alert.severity, alert.starts_at, alert.ends_at) == (
        "ColocationIncident",
        "critical",
        at(2),
        None,
    )


def test_an_alert_that_has_ended_returns_only_for_new_harm() -> None:
    ended = update(10, update(2, [], IN_BURST), replace(IN_BURST, state=FindingState.FIXED))
    assert update(15, ended, replace(IN_BURST, slowdown=3.0)) == ended
    later = replace(BURST, last_seen=at(14))
    assert update(15, ended, IN_BURST, incidents=[later])[0].is_firing(at(15))


def test_each_namespace_hears_only_of_its_own_findings_that_are_not_accepted() -> None:
    foreign = replace(WORSE, victim="bank/deployment/ledger")
    accepted = [Acceptance("", CART, HOG, WORSE.kind, date.max)]
    alerts = update(40, update(0, [], SLOW, WORSE, foreign), SLOW, WORSE, foreign, acceptances=accepted)
    sent = {each.namespace: (each.severity, each.finding) for each in alerts}
    assert sent == {"bank": ("critical", foreign.id), "shop": ("warning", SLOW.id)}


def test_unknown_harm_is_a_warning_whose_suspect_can_be_hidden() -> None:
    kill = build_kill(0, cause=IncidentCause.UNKNOWN, culprits=[], suspects=[IncidentConsumer(HOG, 0.4)])
    [finding] = build_findings(Evidence(incidents=[kill])).all_causes
    [alert] = update(1, [], replace(finding, severity=Severity.CRITICAL), incidents=[kill])
    assert (alert.severity, alert.aggressor) == ("warning", "")
    assert [HOG in text for text in (alert.summary, alert.cause, alert.named_cause)] == [False, False, True]


@pytest.mark.parametrize(
    "incident",
    [build_kill(31), build_kill(0, is_provisional=True), build_kill(0, cause=IncidentCause.OWN, culprits=[])],
)
def test_old_provisional_and_own_kills_do_not_alert(incident) -> None:
    assert update(0, [], *build_findings(Evidence(incidents=[incident])).all_causes, incidents=[incident]) == []


@pytest.mark.parametrize(("victim", "count"), [(WEB, 1), ("shop/job/report", 0)])
def test_the_waiting_of_batch_work_does_not_alert(victim: str, count: int) -> None:
    assert len(update(0, [], replace(SLOW, victim=victim, signal="cpu_pressure"))) == count


def test_a_withdrawn_finding_stays_for_90_days_if_an_alert_has_linked_to_it() -> None:
    kill = build_kill(0, cause=IncidentCause.NODE, culprits=[])
    [finding] = build_findings(Evidence(incidents=[kill])).all_causes
    alerts = update(1, [], finding, incidents=[kill])
    withdrawn = keep_unsupported(Findings(findings=[SLOW], other_causes=[finding]), Findings(until=UNTIL))
    later = keep_unsupported(replace(withdrawn, alerts=alerts), Findings(until=UNTIL + timedelta(days=89)))
    [problem] = add_problems(later).problems
    assert (problem.id, problem.state, problem.is_current) == (alerts[0].problem, "withdrawn", False)


def test_the_limit_on_series_keeps_the_worst_alert_of_every_namespace() -> None:
    pairs = [
        replace(pair, victim=f"{team}/deployment/web", aggressor=f"ci/job/{pair.severity}")
        for team in "ab"
        for pair in (SLOW, WORSE)
    ]
    document = encode_plan(Findings(findings=pairs, alerts=update(0, [], *pairs)))
    exported = list_alert_labels(snapshot(UNTIL, {"plans": [{"cluster": "c1", "document": document}]}), limit=1)
    assert [(each["victim_namespace"], each["severity"]) for each in exported] == [
        ("a", "critical"),
        ("b", "critical"),
    ]
