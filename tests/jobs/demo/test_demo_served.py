"""``colocate demo --serve`` provides data for every dashboard panel through a real Prometheus server."""

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from dashboards.generate import documents
from dashboards.registry import DASHBOARDS
from featurestore.registry import snapshot_file
from jobs.runtime.request_counters import ServerCounters
from jobs.server.metrics import model
from jobs.server.metrics.exposition import CONTENT_TYPE, MetricsExporter
from tests.support.dashboards import panels
from tests.support.http_server import Reply, serve_http
from tests.support.panels import PanelChecker
from tests.support.prometheus import needs_prometheus, start_prometheus
from tests.support.served_demo import DEMO_TIMEOUT_S, Demo, enrich, send_sample_requests, serve_demo
from tests.support.service import wait_until
from tools.docgen import metrics

pytestmark = pytest.mark.slow

DOCUMENTS = {name.removesuffix(".json"): json.loads(text) for name, text in documents().items()}

#: Panels that may be empty here, and why.
MAY_BE_EMPTY = {
    ("workloads", "Slowdowns without a neighbour"): "no recorded workload is slowed down by its own limit or load",
    ("overview", "Scheduled jobs"): "the demo collects once and runs no schedule",
    ("overview", "Job duration"): "the demo collects once and runs no schedule",
    ("recommendations", "Skipped rules"): "no rule is late or fails",
}

#: Metrics that may have no series here, and why. Their panels show zero or are listed above.
MAY_BE_ABSENT = {
    "colocation_webhook_errors_total": "no review fails",
}


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    directory = tmp_path_factory.mktemp("served")
    with serve_demo(directory / "kept", COLOCATE_STORE__PATH=str(directory / "real.duckdb")) as served:
        enrich(served)
        yield served


@pytest.fixture(scope="module")
def scraped(demo: Demo) -> Iterator[PanelChecker]:
    # Scrape the server twice, as if two replicas served the same snapshot.
    pages = [f"{demo.url}/metrics", f"{demo.url.replace('127.0.0.1', 'localhost')}/metrics"]
    with start_prometheus(scrape=pages, interval="2s") as url, httpx.Client(base_url=demo.url) as client:
        asking = PanelChecker(url)

        def filled() -> bool:
            """Send more requests so that the counters grow, and check for the series that appear last."""
            time.sleep(0.5)
            send_sample_requests(client)
            return bool(asking.series('colocation_decided_latency_ratio{compliant="no"}')) and bool(
                asking.series("rate(colocation_refusals_total[15s])")
            )

        wait_until(filled, DEMO_TIMEOUT_S)
        yield asking


def test_prints_recommendation_and_ignores_store_variable(demo: Demo) -> None:
    output = demo.output
    assert output.index("Recommendation for a new pod") < output.index("The web UI is")
    assert not (demo.directory.parent / "real.duckdb").exists()
    assert (demo.directory / "colocation.duckdb").exists()


def test_every_exposed_metric_is_in_the_reference(demo: Demo) -> None:
    documented = {metrics.name(family) for family in metrics.families()}
    for family in text_string_to_metric_families(httpx.get(f"{demo.url}/metrics").text):
        assert family.name + {"counter": "_total"}.get(family.type, "") in documented


@needs_prometheus
@pytest.mark.prometheus
@pytest.mark.parametrize("name", DASHBOARDS)
def test_every_panel_shows_series(scraped: PanelChecker, name: str) -> None:
    listed = {panel for dashboard, panel in MAY_BE_EMPTY if dashboard == name}
    until = time.monotonic() + DEMO_TIMEOUT_S  # a rate needs two scrapes, and a busy machine may miss one
    while (empty := set(scraped.empty(DOCUMENTS[name])) - listed) and time.monotonic() < until:
        time.sleep(1)
    assert not empty


def test_few_panels_may_be_empty() -> None:
    titles = {(name, panel["title"]) for name, document in DOCUMENTS.items() for panel in panels(document)}
    assert set(MAY_BE_EMPTY) <= titles
    assert len(MAY_BE_EMPTY) <= len(titles) / 20


@needs_prometheus
@pytest.mark.prometheus
@pytest.mark.parametrize("name", DASHBOARDS)
def test_every_panel_metric_is_scraped(scraped: PanelChecker, name: str) -> None:
    """Query each metric directly, because ``or vector(0)`` hides a missing one."""
    filled_panels = [panel for panel in panels(DOCUMENTS[name]) if (name, panel["title"]) not in MAY_BE_EMPTY]
    names = set(re.findall(r"\bcolocation_\w+", json.dumps([panel["targets"] for panel in filled_panels])))
    assert names
    assert {metric for metric in names if not scraped.series(metric)} <= set(MAY_BE_ABSENT)


@needs_prometheus
@pytest.mark.prometheus
@pytest.mark.parametrize("name", DASHBOARDS)
def test_every_variable_has_values(scraped: PanelChecker, name: str) -> None:
    choices = scraped.choices(DOCUMENTS[name])
    assert all(choices.values()), choices
    if "cluster" in choices:
        assert choices["cluster"] == ["recorded"]


@needs_prometheus
@pytest.mark.prometheus
def test_makes_only_recorded_requests(scraped: PanelChecker, demo: Demo) -> None:
    log = (demo.directory / "log").read_text(encoding="utf-8")
    assert "snapshot loaded" in log
    assert "was not recorded" not in log


@needs_prometheus
@pytest.mark.prometheus
def test_two_replicas_do_not_double_the_node_count(scraped: PanelChecker, demo: Demo) -> None:
    wait_until(lambda: len(scraped.series("up == 1")) == 2, DEMO_TIMEOUT_S)
    [[nodes]] = demo.store.read(lambda con: con.execute("SELECT count(*) FROM node_specs").fetchall())
    [panel] = [item for item in panels(DOCUMENTS["overview"]) if item["title"] == "Ready nodes"]
    [result] = scraped.series(panel["targets"][0]["expr"].replace("$cluster", ".*"))
    assert float(result["value"][1]) == nodes


@needs_prometheus
@pytest.mark.prometheus
def test_trial_dashboard_names_the_reset_command(scraped: PanelChecker) -> None:
    [panel] = [item for item in panels(DOCUMENTS["trial"]) if item["title"].startswith("To reset")]
    commands = [series["metric"]["reset"] for series in scraped.series(panel["targets"][0]["expr"])]
    assert commands == ["colocate trial reset --cluster recorded --namespace harmed"]


@needs_prometheus
@pytest.mark.prometheus
@pytest.mark.parametrize(
    ("dashboard", "metric", "panel"),
    [
        ("interference", "colocation_pair_slowdown_ratio", "Victim by aggressor"),
        ("functions", "colocation_function_latency_seconds", "Median duration by node type"),
        ("recommendations", "colocation_webhook_duration_seconds", "Latency"),
        ("regions", "colocation_region_state", "States"),
    ],
)
def test_renaming_a_metric_in_a_dashboard_empties_its_panel(
    scraped: PanelChecker, dashboard: str, metric: str, panel: str
) -> None:
    renamed = json.loads(json.dumps(DOCUMENTS[dashboard]).replace(metric, f"{metric}_renamed"))
    assert panel in set(scraped.empty(renamed))


@needs_prometheus
@pytest.mark.prometheus
def test_renaming_a_metric_in_the_code_empties_only_its_panels(demo: Demo, monkeypatch: pytest.MonkeyPatch) -> None:
    metric, dashboard = "colocation_pair_slowdown_ratio", DOCUMENTS["interference"]
    renamed = tuple(
        (column, f"{name}_renamed" if name == metric else name, text) for column, name, text in model._PAIR_GAUGES
    )
    monkeypatch.setattr(model, "_PAIR_GAUGES", renamed)
    exporter = MetricsExporter(ServerCounters(), None, 100)
    exporter.update_snapshot(snapshot_file.load_snapshot(demo.directory / "colocation.snapshot"))
    reply = Reply(exporter.render(), headers={"Content-Type": CONTENT_TYPE})
    with serve_http(lambda _: reply) as page, start_prometheus(scrape=[f"{page}/metrics"], interval="1s") as url:
        asking = PanelChecker(url)
        wait_until(lambda: asking.series(f"{metric}_renamed"), DEMO_TIMEOUT_S)
        empty = set(asking.empty(dashboard))
    using_metric = {item["title"] for item in panels(dashboard) if metric in json.dumps(item["targets"])}
    assert "Victim by aggressor" in using_metric
    # Panels with ``or vector(0)`` show zero for a missing metric.
    counts = {item["title"] for item in panels(dashboard) if "or vector(0)" in json.dumps(item["targets"])}
    assert using_metric - counts <= empty
    assert not {"Observed pairs", "Evidence"} & (using_metric | empty)


@needs_prometheus
@pytest.mark.prometheus
def test_every_rule_expression_is_valid(scraped: PanelChecker, repository: Path) -> None:
    groups = yaml.safe_load((repository / "dashboards" / "prometheus" / "rules.yaml").read_text())["groups"]
    for rule in (rule for group in groups for rule in group["rules"]):
        result = scraped.series(rule["expr"])
        if "record" in rule:
            assert result, rule["record"]
