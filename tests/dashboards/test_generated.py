"""The committed dashboards match the code, and query only metrics that exist."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from colocation_advisor.server.metrics import model
from dashboards.generate import DIRECTORY, documents, render_files
from dashboards.registry import DASHBOARDS
from tests.support.pages.dashboards import panels, queries, variables
from tools.docgen import metrics

BUILT: dict[str, dict[str, Any]] = {name: json.loads(text) for name, text in documents().items()}

#: Metrics that each dashboard must query.
REQUIRED_METRICS = {
    "findings": {"time_lost_seconds", "aggressor_time_lost_seconds", "victim_time_lost_seconds",
                 "pair_slowdown_ratio", "pair_effective_overlaps", "pairs"},
    "workloads": {"workloads", "workload_class_info", "workload_interference_class", "function_latency_seconds",
                  "nodes", "node_cpu_used_cores", "node_memory_used_bytes"},
    "placement": {"decisions_total", "estimated_harm_avoided", "estimated_harm_baseline", "trial_info",
                  "trial_gain_ratio", "trial_gain_low_ratio", "trial_gain_high_ratio", "trial_pods",
                  "trial_nodes_used", "trial_time_to_schedule_seconds"},
    "requirements": {"refusals_total", "drives", "disk_free_bytes", "drive_busy_ratio",
                     "region_average_drain_time_seconds", "region_average_reset_time_seconds",
                     "region_last_consistent_state_timestamp_seconds", "region_last_reset_timestamp_seconds",
                     "region_last_completed_drain_seq_id", "region_last_completed_reset_seq_id", "region_state",
                     "region_n_current_reset_attempts"},
    "health": {"source_last_success_timestamp_seconds", "source_errors_total", "job_runs_total",
               "webhook_duration_seconds_bucket", "webhook_errors_total",
               "webhook_rejected_total"},
}  # fmt: skip


def test_committed_files_are_current() -> None:
    committed = {path.name: path.read_text(encoding="utf-8") for path in DIRECTORY.glob("*.json")}
    assert committed == documents()
    assert all(path.read_text(encoding="utf-8") == text for path, text in render_files().items())


def test_every_dashboard_has_required_metrics() -> None:
    assert set(REQUIRED_METRICS) == set(DASHBOARDS)


@pytest.mark.parametrize("name", REQUIRED_METRICS)
def test_dashboard_queries_its_required_metrics(name: str) -> None:
    queried = {
        metric for query in queries(BUILT[f"{name}.json"]) for metric in re.findall(r"colocation_(\w+)", query)
    }
    assert REQUIRED_METRICS[name] <= queried


def metric_names(query: str) -> set[str]:
    """Return the names of the metrics in a query."""
    return {re.sub(r"_(bucket|count|sum)$", "", metric) for metric in re.findall(r"\bcolocation_\w+", query)}


def unknown_metrics(name: str) -> dict[str, set[str]]:
    """Return the metrics that the product does not export, for each query of a dashboard."""
    exported = {metrics.name(family) for family in metrics.families()}
    document = BUILT[f"{name}.json"]
    missing = {query: metric_names(query) - exported for query in (*queries(document), *variables(document).values())}
    return {query: metrics for query, metrics in missing.items() if metrics}


@pytest.mark.parametrize("name", REQUIRED_METRICS)
def test_dashboard_queries_only_exported_metrics(name: str) -> None:
    assert unknown_metrics(name) == {}


def test_renamed_metric_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    [chart] = [panel for panel in panels(BUILT["findings.json"]) if panel["title"] == "Slowdown over time"]
    monkeypatch.setattr(
        model, "_PAIR_GAUGES", tuple((column, f"{name}s", text) for column, name, text in model._PAIR_GAUGES)
    )
    assert unknown_metrics("findings")[chart["targets"][0]["expr"]] == {"colocation_pair_slowdown_ratio"}


def test_there_are_few_panels_and_each_explains_missing_data() -> None:
    everything = [panel for document in BUILT.values() for panel in panels(document)]
    assert len(BUILT) <= 5 and len(everything) <= 75
    assert all(panel["fieldConfig"]["defaults"]["noValue"] for panel in everything)
    assert "vector(0)" not in json.dumps(everything), "a zero must not stand for missing data"


def test_each_first_screen_has_the_status_then_numbers_then_names_and_ends_with_a_trend() -> None:
    kinds = []
    for document in BUILT.values():
        assert all(panel["collapsed"] for panel in document["panels"] if panel["type"] == "row")
        first_screen = [panel for panel in document["panels"] if panel["type"] != "row"]
        order = " ".join(panel["type"] for panel in first_screen)
        assert re.fullmatch("(stat ){5,6}((table|bargauge) )+(timeseries ?)+", order)
        assert max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in first_screen) <= 24
        kinds += order.split()
    assert kinds.count("table") <= len(kinds) / 4


def test_bookmarks_keep_working() -> None:
    names = ("findings", "workloads", "placement", "requirements", "health")
    assert [document["uid"] for document in BUILT.values()] == [f"colocation-{name}" for name in names]


def test_a_link_to_a_workload_or_a_node_keeps_the_time_range() -> None:
    links = re.findall(r'/ui/(?:workload|node)\?[^"]+', json.dumps(BUILT))
    assert links and all(link.endswith("&since=${__from:date:iso}&until=${__to:date:iso}") for link in links)


def test_the_timeline_names_the_states_of_regions() -> None:
    [timeline] = [panel for panel in panels(BUILT["requirements.json"]) if panel["type"] == "state-timeline"]
    assert "colocation_region_state" in timeline["targets"][0]["expr"]
    labels = timeline["fieldConfig"]["defaults"]["mappings"][0]["options"]
    assert [labels[str(number)]["text"] for number in range(7)][5] == "at reset limit"


@pytest.mark.parametrize("name", REQUIRED_METRICS)
def test_panels_have_unique_titles_and_descriptions(name: str) -> None:
    document = BUILT[f"{name}.json"]
    titles = [panel["title"] for panel in panels(document)]
    assert len(titles) == len(set(titles))
    assert all(panel["description"] and panel["targets"] for panel in panels(document))
    assert all(panel["datasource"]["uid"] == "${datasource}" for panel in panels(document))
    numbers = [panel["id"] for panel in document["panels"]]
    assert len(numbers) == len(set(numbers)) and 0 not in numbers
    assert len({item["uid"] for item in BUILT.values()}) == len(BUILT)


def test_queries_use_only_defined_variables() -> None:
    variable_names = {name: set(variables(document)) for name, document in BUILT.items()}
    assert {"cluster", "namespace"} <= variable_names["findings.json"] & variable_names["workloads.json"]
    for name, document in BUILT.items():
        for query in queries(document):
            used = set(re.findall(r"\$([a-z_]+)", query))
            assert used <= variable_names[name] | {"__interval", "__rate_interval"}, query


def test_provisioning_defines_a_data_source_and_a_directory() -> None:
    provisioning = DIRECTORY.parent / "provisioning"
    [source] = yaml.safe_load((provisioning / "datasources" / "colocation.yaml").read_text())["datasources"]
    assert (source["type"], source["access"]) == ("prometheus", "proxy")
    assert source["name"] != "Prometheus" and not source.get("isDefault"), "it must not take over a user's own"
    [provider] = yaml.safe_load((provisioning / "dashboards" / "colocation.yaml").read_text())["providers"]
    assert (provider["type"], provider["allowUiUpdates"]) == ("file", False)
    assert provider["options"]["path"] in (DIRECTORY.parents[2] / "docs/how-to/dashboards.md").read_text()


def test_every_metric_is_in_a_dashboard_an_alert_or_a_guide(repository: Path) -> None:
    """The metrics of function profiles and of regions are outputs in their own right."""
    patterns = ("dashboards/grafana/boards/*.json", "dashboards/prometheus/rules.yaml", "docs/how-to/*.md")
    text = " ".join(file.read_text() for pattern in patterns for file in repository.glob(pattern))
    mentioned = {name.removesuffix("_bucket") for name in re.findall(r"colocation_\w+", text)}
    names = set(map(metrics.name, metrics.families()))
    outputs = ("colocation_function_", "colocation_workload_", "colocation_region_")
    assert {name for name in names - mentioned if not name.startswith(outputs)} == set()
