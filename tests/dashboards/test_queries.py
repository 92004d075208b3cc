"""What the panels' queries return from a real Prometheus, for invented clusters."""

import json
from datetime import timedelta

import pytest

from dashboards.panels import GREEN
from testbed.programs.prometheus import needs_prometheus
from tests.support.pages.dashboard_clusters import WEB, build_healthy_cluster, scrape, serve_history, source_row
from tests.support.pages.dashboards import panels
from tests.support.pages.panels import DOCUMENTS, PanelChecker, find_panel
from tests.support.services.sample_findings import assessment, loss_row, pair, wait_row

pytestmark = needs_prometheus

HEALTHY = build_healthy_cluster()
DAYS = timedelta(days=3)


def read_banner(prometheus: PanelChecker, board: str) -> str:
    """Return the words with which the banner begins."""
    value = prometheus.read_number(board, "")
    known, missing = find_panel(board, "")["fieldConfig"]["defaults"]["mappings"]
    result = missing["options"]["result"] if value is None else known["options"][f"{value:.0f}"]
    return " ".join(result["text"].split()[:2])


def list_green(prometheus: PanelChecker, board: str) -> set[str]:
    """Return the titles of the tiles that are green, which only a zero is."""
    titles = [panel["title"] for panel in panels(DOCUMENTS[board]) if GREEN in json.dumps(panel)]
    return {title for title in titles if prometheus.read_number(board, title) == 0}


def test_a_healthy_cluster_is_green() -> None:
    with serve_history(scrape(HEALTHY)) as url:
        prometheus = PanelChecker(url)
        assert {read_banner(prometheus, board) for board in DOCUMENTS} == {"The advisor"}
        assert {board: list_green(prometheus, board) for board in DOCUMENTS} == {
            "findings": {"Critical problems", "Warnings"},
            "workloads": {"Nodes not ready"},
            "placement": {"Halted trials"},
            "requirements": {"Unhealthy regions", "Drives that are not good"},
            "health": {"Failing or late sources"},
        }
        assert prometheus.read_number("findings", "Warnings", namespace="misspelt") is None


@pytest.mark.parametrize(
    ("rows", "ages", "banner", "spared"),
    [
        (HEALTHY, {"snapshot_age": DAYS}, "Stale: the", ()),
        (HEALTHY, {"data_age": DAYS}, "Stale: the", ("requirements",)),
        ({**HEALTHY, "health": [source_row("windows", "failed")]}, {}, "Incomplete: data", ("requirements",)),
        ({**HEALTHY, "health": [source_row("windows", age=DAYS)]}, {}, "Incomplete: data", ("requirements",)),
        ({"health": [source_row("windows")]}, {}, "No results", ("requirements",)),
    ],
    ids=["old snapshot", "old findings", "failing source", "late source", "not trained"],
)
def test_missing_data_is_named_at_the_top_and_nothing_is_green(rows, ages, banner, spared) -> None:
    """Regions and drives depend on neither the windows nor the training."""
    with serve_history(scrape(rows, **ages)) as url:
        prometheus = PanelChecker(url)
        for board in DOCUMENTS.keys() - spared:
            assert (read_banner(prometheus, board), list_green(prometheus, board)) == (banner, set()), board


def test_a_cluster_in_which_nothing_was_checked_gets_no_all_clear() -> None:
    unchecked = [assessment(WEB, "no_latency_signal")]
    with serve_history(
        scrape({**HEALTHY, "workload_assessments": unchecked, "workload_summaries": unchecked})
    ) as url:
        assert list_green(PanelChecker(url), "findings") == set()


def test_a_problem_of_several_selected_namespaces_counts_once() -> None:
    victims = (WEB, "pay/deployment/api")
    rows = {
        "pairs": [pair(victim, "ci/job/build", 4.0, 1.0) for victim in victims],
        "hourly_loss": [loss_row(victim, "ci/job/build", 900, slowdown=4.0) for victim in victims],
    }
    with serve_history(scrape(rows)) as url:
        prometheus = PanelChecker(url)
        for namespace, delay_s in ((".*", 1800), ("shop|pay|ci", 1800), ("ci", 1800), ("pay", 900)):
            titles = ("Critical problems", "Warnings", "Delay from neighbours")
            critical, warnings, delay = (
                prometheus.read_number("findings", each, namespace=namespace) for each in titles
            )
            assert (critical + warnings, delay) == (1, delay_s)
            assert len(prometheus.read_rows("findings", "Problems", namespace=namespace)) == 1
        [row] = prometheus.read_rows("findings", "Problems", namespace="pay")
    assert row["title"].startswith("ci/build slowed down pay/api")


def test_an_imported_cluster_with_only_pressure_shows_its_culprit_the_waiting() -> None:
    victims = (WEB, "shop/deployment/cart")
    rows = {
        "pairs": [pair(victim, "ci/job/build", 0.4, 1.0, signal="cpu_pressure") for victim in victims],
        "hourly_loss": [wait_row(victim, "ci/job/build", 900) for victim in victims],
    }
    with serve_history(scrape(rows)) as url:
        prometheus = PanelChecker(url)
        assert prometheus.choices(DOCUMENTS["findings"])["cluster"] == ["production"]
        assert prometheus.read_number("findings", "Delay from neighbours", namespace="ci") is None
        _, delay, slowdown, waiting, *_ = (
            prometheus.run(target, namespace="ci") for target in find_panel("findings", "Who slows whom")["targets"]
        )
    assert (delay, slowdown, [series["value"][1] for series in waiting]) == ([], [], ["900", "900"])
