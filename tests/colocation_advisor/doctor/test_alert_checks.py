"""The doctor proves that Prometheus scrapes the advisor and has its rules."""

import json
import time
from contextlib import closing
from datetime import UTC, datetime

import pytest

from colocation_advisor.doctor.alert_checks import RECORDED_SERIES, check_alerts
from colocation_advisor.doctor.check_result import CheckResult
from jobs.config import PrometheusSettings
from pipeline.clients.prometheus import PrometheusClient
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.locations import REPOSITORY
from testbed.programs.prometheus import needs_prometheus, start_prometheus

RULES = REPOSITORY / "deploy/chart/files/rules.yaml"


def check(url: str, job: str = "ops/advisor") -> list[CheckResult]:
    settings = PrometheusSettings(url=url, advisor_job=job, advisor_rules=True)
    with closing(PrometheusClient(url)) as client:
        return list(check_alerts("c", client, settings, datetime.now(UTC)))


@needs_prometheus
def test_a_prometheus_that_selected_nothing_fails_and_names_the_value() -> None:
    with start_prometheus() as url:
        findings = check(url)
    assert [(each.verdict, "monitoringLabels" in each.fix) for each in findings] == [("failed", True)] * 2


@needs_prometheus
@pytest.mark.slow
def test_loaded_rules_pass_and_a_target_passes_only_if_it_is_up() -> None:
    with (
        serve_http(lambda request: Reply(status=200 if request.path == "/up" else 401)) as advisor,
        start_prometheus(scrape=[f"{advisor}/up", f"{advisor}/down"], config=f"rule_files: ['{RULES}']") as url,
        closing(PrometheusClient(url)) as client,
    ):
        deadline = time.monotonic() + 60
        while len(client.instant("up")) < 2 and time.monotonic() < deadline:
            time.sleep(0.2)
        assert [each.verdict for each in check(url, "0/up")] == ["ok", "ok"]
        down, _ = check(url, "1/down")
    assert down.verdict == "failed"
    assert "401" in down.said


@pytest.mark.parametrize(("has_series", "verdict"), [(True, "ok"), (False, "warning")])
def test_a_server_without_those_apis_cannot_be_checked_unless_it_has_the_series(
    has_series: bool, verdict: str
) -> None:
    def reply(request: ReceivedRequest) -> Reply:
        if request.path != "/api/v1/query":
            return Reply("404 page not found", 404)
        result = [{"metric": {}, "value": [0, "1"]}] * has_series
        return Reply(json.dumps({"status": "success", "data": {"resultType": "vector", "result": result}}))

    with serve_http(reply) as url:
        findings = check(url)
    assert [each.verdict for each in findings] == [verdict] * 2
    assert [each.said.startswith("cannot check") for each in findings] == [not has_series] * 2
    assert f"record: {RECORDED_SERIES}\n" in RULES.read_text()
