"""The annotation that accepts a finding, from the victim's manifest to the alerts and the pages."""

import html
from datetime import date

import httpx
import pytest
from msgspec.structs import replace

from diagnosis.findings import acceptance
from diagnosis.problems.published import read_findings
from featurestore.records.causes import Cause
from featurestore.records.findings import Findings, NoisyNeighbour, Subject
from tests.support.metrics import list_alert_labels
from tests.support.service import FakeBackend, serve_app
from tests.support.services.assessments import complete_findings
from tests.support.services.sample_findings import WEB
from tests.support.services.team_cluster import CULPRIT, HOG, KILLED_AT, build_snapshot

pytestmark = pytest.mark.slow
SLOWDOWN = Subject(Cause.NEIGHBOUR, WEB, HOG)
KILL = Subject(Cause.NEIGHBOUR, WEB, CULPRIT, kind="memory")


def read_ids(**options: str) -> dict[Subject, str]:
    findings = read_findings(build_snapshot(**options), "c1")
    return {subject: record.id for subject, record in acceptance.index_acceptances(findings).items()}


@pytest.fixture(scope="module")
def ids() -> dict[Subject, str]:
    return read_ids()


@pytest.fixture(autouse=True)
def first_of_march(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptance, "today", lambda: date(2026, 3, 1))


@pytest.mark.parametrize(("day", "aggressors"), [(1, set()), (2, {HOG}), (3, {HOG, CULPRIT})])
def test_alerts_return_after_the_date(ids: dict, monkeypatch: pytest.MonkeyPatch, day: int, aggressors: set) -> None:
    monkeypatch.setattr(acceptance, "today", lambda: date(2026, 3, day))
    snapshot = build_snapshot(accepted=f"{ids[SLOWDOWN]}=2026-03-01, {ids[KILL]}=2026-03-02")
    alerts = list_alert_labels(snapshot, KILLED_AT)
    assert {each["aggressor"] for each in alerts if each["victim_namespace"] == "shop"} == aggressors


def test_a_foreign_aggressor_has_no_id_that_names_alone_give(ids: dict) -> None:
    assert ids[SLOWDOWN] != ids[Subject(Cause.NEIGHBOUR, WEB, HOG, kind="memory")]
    foreign = {name for subject, name in ids.items() if subject.aggressor}
    assert foreign.isdisjoint(read_ids(uid="another").values())
    findings = read_findings(build_snapshot(accepted=f"{ids[SLOWDOWN]}=2026-03-01", uid=""), "c1")
    assert [each for each in findings.acceptances if each.aggressor] == []
    assert "permission to list namespaces" in acceptance.list_annotation_errors(findings)[WEB]


@pytest.mark.parametrize("suffix", ["=2026-02-30", "=20260401", ""])
def test_a_malformed_date_accepts_nothing(ids: dict, suffix: str) -> None:
    findings = read_findings(build_snapshot(accepted=f"{ids[SLOWDOWN]}{suffix},{ids[KILL]}=2026-04-01"), "c1")
    assert list(acceptance.list_accepted(findings)) == [KILL]
    assert f"'{ids[SLOWDOWN]}{suffix}' accepts nothing" in acceptance.list_annotation_errors(findings)[WEB]


def test_the_page_keeps_an_accepted_finding_and_its_entry(ids: dict) -> None:
    entry = f"{ids[SLOWDOWN]}=2026-05-01"
    with serve_app(FakeBackend(build_snapshot(accepted=f"{entry},soon")).app()) as url:
        links = [f"{url}/v1/pages/problem?name={ids[each]}&namespace=shop" for each in (SLOWDOWN, KILL)]
        accepted, page = (html.unescape(httpx.get(link, timeout=60).text) for link in links)
    assert "active, accepted until 2026-05-01" in accepted
    assert f'colocation.internal/accepted: "{entry},{ids[KILL]}=2026-03-31"' in page
    assert "'soon' accepts nothing" in page


def accept(pair: NoisyNeighbour) -> Findings:
    read = acceptance.read_acceptances(Findings(findings=[pair]), lambda _: f"{pair.id}=2026-04-01", "", ())
    return Findings(findings=[pair], acceptances=read.records, accepted_annotations=read.annotations)


@pytest.mark.parametrize(("disruptions", "is_accepted"), [(0, True), (1, False)])
def test_errors_are_not_accepted_with_a_slowdown(disruptions: int, is_accepted: bool) -> None:
    pair = NoisyNeighbour(victim=WEB, aggressor="shop/deployment/hog", resource="disk", disruptions=disruptions)
    findings = accept(pair)
    assert (pair.subject in acceptance.list_accepted(findings)) == is_accepted
    assert (acceptance.list_annotation_errors(findings) == {}) == is_accepted


def test_an_unknown_id_gives_a_warning_even_if_it_is_a_right_guess() -> None:
    findings = read_findings(build_snapshot(accepted=f"{SLOWDOWN.id}=2026-04-01"), "c1")
    assert acceptance.list_accepted(findings) == {}
    assert f"{SLOWDOWN.id} is the ID of none" in acceptance.list_annotation_errors(findings)[WEB]


@pytest.mark.parametrize(("disruptions", "is_accepted"), [(0, True), (1, False)])
def test_a_slowdown_stays_accepted_while_the_api_is_down(disruptions: int, is_accepted: bool) -> None:
    pair = NoisyNeighbour(victim=WEB, aggressor="shop/deployment/hog", resource="disk", slowdown=0.5)
    previous = accept(pair)
    findings = complete_findings(Findings(findings=[replace(pair, disruptions=disruptions)]), previous=previous)
    assert (pair.subject in acceptance.list_accepted(findings)) == is_accepted
