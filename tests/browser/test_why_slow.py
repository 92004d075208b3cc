"""Ask the command, the API and the web UI why the service of `tests.support.services.slow_afternoon` was slow."""

import json
import re
from collections.abc import Iterator
from types import SimpleNamespace

import httpx
import pytest
from playwright.sync_api import Browser, expect

from benchmarks.accuracy.inputs import run_command
from colocation_advisor.server.access_review import AccessReviewer
from colocation_advisor.server.auth import AuthPolicy
from featurestore.records.hourly_loss import HOUR
from interference.registry.snapshot_file import load_snapshot
from jobs.config import StoreSettings
from tests.support.pages.browser import needs_chromium, open_tab
from tests.support.service import FakeBackend, serve_app
from tests.support.services import team_cluster
from tests.support.services.slow_afternoon import START, train

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> StoreSettings:
    return train(tmp_path_factory.mktemp("afternoon"))


@pytest.fixture(scope="module")
def url(store: StoreSettings) -> Iterator[str]:
    with serve_app(FakeBackend(load_snapshot(store.snapshot)).app(store=store)) as address:
        yield address


def ask(since: str, until: str, workload: str = "shop/cart") -> dict[str, str]:
    return {"workload": workload, "since": f"2026-01-05 {since}", "until": f"2026-01-05 {until}"}


@pytest.mark.parametrize(
    ("since", "until", "mean_s", "cause", "lost_s", "severities"),
    [
        ("12:00", "12:10", 0.06, "neighbours", 6000 * 0.08, ["warning"]),  # +200 % for 10 of 60 minutes
        ("12:30", "12:50", 0.02, None, 0, []),
        ("15:30", "15:40", 0.04, "rollout", 12_000 * 0.02, ["warning"]),  # +100 % for 58 of 60 minutes
        ("18:00", "18:10", None, None, 0, []),
    ],
)
def test_the_command_and_the_api_count_only_the_range(store, url, since, until, mean_s, cause, lost_s, severities):
    question = ask(since, until)
    options = [f"--{name}={value}" for name, value in question.items()]
    report = json.loads(run_command(store.path.parent, "findings", *options, "-o", "json"))
    breakdown = report["breakdown"]
    assert httpx.get(f"{url}/v1/findings", params=question).json()["breakdown"] == breakdown
    assert (breakdown["mean_latency_s"], breakdown["main_cause"]) == (pytest.approx(mean_s), cause)
    assert sum(breakdown["lost_s"].values()) == pytest.approx(lost_s, rel=0.02)
    harm_s = sum(each["harm"]["request_s"] for each in report["findings"] + report["other_causes"])
    assert harm_s == pytest.approx(lost_s, rel=0.02)
    assert [problem["severity"] for problem in report["problems"]] == severities
    # Without the API, nothing shows that the Job has finished, so its action stays.
    assert bool(report["plan"]) == bool(severities)


def test_the_first_sentence_names_a_second_large_cause(url):
    # In each minute, the Job added 48 s and the rollout 24 s. 12 and 58 minutes make 576 s and 1,392 s.
    both, mostly_rollout = (
        httpx.get(f"{url}/v1/findings", params=ask(since, "16:00")).json()["breakdown"]["summary"]
        for since in ("12:00", "12:10")
    )
    assert re.search("because of the rollout.*; 29 % of the delay came from ml/reindex", both)
    assert "reindex" not in mostly_rollout


def test_a_range_without_earlier_data_has_its_own_usual_latency(url):
    breakdown = httpx.get(f"{url}/v1/findings", params=ask("10:00", "16:00")).json()["breakdown"]
    assert any("comes from the range" in note for note in breakdown["notes"])
    # Of 360 minutes, the Job added 40 ms to 12, and the rollout 20 ms to 58.
    assert (breakdown["usual_latency_s"], breakdown["mean_latency_s"]) == pytest.approx(
        (0.02, 0.02 + (12 * 0.04 + 58 * 0.02) / 360)
    )


def test_a_team_gets_its_answer_without_foreign_names(store):
    auth = AuthPolicy(reviewer=AccessReviewer(SimpleNamespace(send=team_cluster.review)))
    app = FakeBackend(load_snapshot(store.snapshot)).app(store=store, auth=auth, served="c1")
    with serve_app(app) as url, httpx.Client(base_url=url, headers={"Authorization": "Bearer team"}) as client:
        own, foreign, absent, bare = (
            client.get("/v1/findings", params=ask("12:00", "12:10", name))
            for name in ("shop/cart", "ml/reindex", "ml/reindey", "cart")
        )
        rollout = client.get("/v1/findings", params=ask("15:30", "15:40")).json()
    assert own.json()["breakdown"]["lost_s"]["neighbours"] == pytest.approx(480, rel=0.02)
    assert "reindex" not in own.text
    assert (foreign.status_code, foreign.text) == (400, absent.text)
    assert "did you mean shop/cart?" in bare.text
    assert rollout["breakdown"]["main_cause"] == "rollout"


def test_the_report_on_a_range_begins_with_its_latency_and_the_time_before(store, tmp_path):
    options = [f"--{name}={value}" for name, value in ask("12:00", "12:10").items()]
    run_command(store.path.parent, "findings", *options, f"--html={tmp_path / 'report.html'}")
    chart = (tmp_path / "report.html").read_text(encoding="utf-8").partition("<article")[0]
    assert re.findall(r'class="time"[^>]*>([^<]+)', chart) == ["Jan 5 11:30", "11:40", "11:50", "12:00"]
    assert 'class="busy" x="76.9%"' in chart  # 30 of the 39 minutes between the first and the last window


def test_the_timeline_of_the_report_links_to_the_incident_or_else_to_the_problem(store, tmp_path):
    run_command(store.path.parent, "findings", f"--html={tmp_path / 'report.html'}")
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    links = re.findall(r'href="#([^"]+)"[^>]*><rect[^>]*><title>2026-01-05 (\d+)', page)
    assert {hour: target.partition("-")[0] for target, hour in links} == {"12": "incident", "15": "problem"}
    assert all(f'id="{target}"' in page for target, _ in links)


@needs_chromium
def test_the_page_answers_for_times_in_the_zone_of_the_browser(chromium: Browser, url: str) -> None:
    answers = {
        (
            "13:00",
            "13:10",
        ): "usual 20 ms (+200 %), with 40 ms more waiting for a CPU, mainly because of ml/reindex",
        ("13:30", "13:50"): "was not notably slower",
        ("15:50", "16:40"): "the rollout at 2026-01-05 16:02 CET",
    }
    with open_tab(chromium, f"{url}/ui/workload?name=shop/cart") as tab:
        page = tab.page
        tab.wait()
        page.select_option("#range", "custom")
        for (since, until), answer in answers.items():
            page.fill("#from", f"2026-01-05T{since}")
            page.fill("#to", f"2026-01-05T{until}")
            page.click("#show")
            expect(page.locator("#why")).to_contain_text(f"From 2026-01-05 {since} to {until} CET")
            assert answer in page.inner_text("#why")
            assert page.input_value("#from") == f"2026-01-05T{since}"
            assert page.locator("article.entry").count() == (0 if "not" in answer else 1)
        chart = json.loads(page.locator("#why + .panel [data-chart]").first.get_attribute("data-chart"))
        # The range began at 14:50 UTC and is 50 minutes long, so the chart begins at 14:00.
        assert chart["times"][0] == (START + 4 * HOUR).timestamp()
        assert page.locator(".key .mark", has_text="rollout").count() == 2
        assert (tab.errors, tab.violations()) == ([], [])


@needs_chromium
def test_dragging_across_the_chart_asks_about_that_range(chromium: Browser, url: str) -> None:
    with open_tab(chromium, f"{url}/ui/workload?name=shop/cart") as tab:
        page = tab.page
        chart = page.locator(".sets-range .u-over").last
        chart.scroll_into_view_if_needed()
        box = chart.bounding_box()
        # The chart spans six hours, and the Job ran from minute 120 to 132.
        left, right = (box["x"] + box["width"] * minute / 360 for minute in (105, 150))
        page.mouse.move(left, box["y"] + box["height"] / 2)
        page.mouse.down()
        page.mouse.move(right, box["y"] + box["height"] / 2, steps=5)
        page.mouse.up()
        expect(page.locator("#why")).to_contain_text("mainly because of ml/reindex")
        assert re.fullmatch(r"2026-01-05T12:4\d", page.input_value("#from"))
        # One replica took 100 ms instead of 20 ms for 7,200 requests.
        expect(page.locator("[data-label='Total delay']")).to_have_text(["9.6 min"])
        expect(page.locator(".entry .sentence")).to_contain_text("for 12 min")
        page.go_back()
        expect(page.locator("#why")).to_have_count(0)
        assert tab.errors == []
