"""What a running Thanos showed: a store that is silently missing, and clusters that differ only in ``prometheus``."""

from datetime import UTC, datetime

import httpx
import pytest

from colocation_advisor.demo.fake_servers import serve_json
from colocation_advisor.scanner.analysis import run_scan
from colocation_advisor.scanner.options import ScanSettings
from featurestore.store.engine.database import Store
from jobs.config import Settings
from jobs.history import collect
from pipeline.errors import SourceError
from testbed.programs.prometheus import needs_prometheus, start_prometheus

pytestmark = [needs_prometheus, pytest.mark.prometheus, pytest.mark.slow]

START = 1_767_225_600
END = datetime.fromtimestamp(START + 7200, UTC)
#: For each state of the server: each source's label and pod, and the first minutes of its usage and its latency.
STATES = {
    "complete": [("a", "web-0", 0, 0)],
    "no_history": [("a", "web-0", 90, 90)],
    "no_latency": [("a", "web-0", 0, 90)],
    "two_scrapes": [("a", "web-0", 0, 0), ("b", "web-0", 0, 0)],
    "two_clusters": [("a", "web-0", 0, 0), ("b", "web-1", 0, 0)],
}
MATCH = 'state="current"'


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """Yield a URL, and a list whose last element names the state that `MATCH` selects."""
    lines = []
    for state, sources in STATES.items():
        for source, pod, usage, latency in sources:
            labels = f'state="{state}",prometheus="{source}",namespace="shop",pod="{pod}",container="web",node="n1"'
            for metric, first in (
                ("container_cpu_usage_seconds_total", usage),
                ("http_request_duration_seconds_count", latency),
                ("http_request_duration_seconds_sum", latency),
            ):
                lines += [
                    f"{metric}{{{labels}}} {30 * minute} {START + 60 * minute}\n" for minute in range(first, 121)
                ]
    history = tmp_path_factory.mktemp("thanos") / "history"
    history.write_text("".join(lines) + "# EOF\n")
    states = ["complete"]

    def forward(path, parameters):
        if parameters.get("query", "").startswith("count({__name__") and "needs_exact_names" in states:
            return 400, b'{"status": "error", "errorType": "bad_data", "error": "unsupported matcher"}'
        selected = {key: value.replace(MATCH, f'state="{states[-1]}"') for key, value in parameters.items()}
        response = client.get(path, params=selected)
        return response.status_code, response.content

    with start_prometheus(history) as url, httpx.Client(base_url=url) as client, serve_json(forward) as proxy:
        yield proxy, states


def count_latency_windows(server, state, directory):
    url, states = server
    states.append(state)
    options = ScanSettings(url=url, days=1 / 12, until=END, match=MATCH, cache_directory=directory)
    return len(run_scan(options).windows["requests"].drop_null())


@pytest.mark.extended
@pytest.mark.parametrize("outage", ["no_history", "no_latency"])
def test_scan_reads_a_cached_hole_again(server, outage, tmp_path):
    assert count_latency_windows(server, outage, tmp_path) <= 31
    assert count_latency_windows(server, "complete", tmp_path) >= 118


@pytest.mark.extended
def test_scan_finds_the_hole_on_a_server_that_needs_exact_names(server, tmp_path):
    _, states = server
    states.append("needs_exact_names")
    try:
        assert count_latency_windows(server, "no_latency", tmp_path) <= 31
        assert count_latency_windows(server, "complete", tmp_path) >= 118
    finally:
        states.remove("needs_exact_names")


def test_different_pods_on_one_node_reveal_two_clusters(server, tmp_path):
    assert count_latency_windows(server, "two_scrapes", tmp_path / "one") >= 118
    with pytest.raises(SourceError, match="--match 'prometheus="):
        count_latency_windows(server, "two_clusters", tmp_path / "two")


@pytest.mark.extended
@pytest.mark.parametrize("outage", ["no_history", "no_latency"])
def test_collection_repeats_its_backfill_when_older_data_appears(server, outage, tmp_path):
    url, states = server
    cluster = {"name": "c", "prometheus": {"url": url, "match": MATCH}}
    settings = Settings.model_validate({"store": {"path": tmp_path / "s.duckdb"}, "clusters": [cluster]})
    query = "SELECT min(time) FROM windows WHERE requests > 0"
    for state, minute in ((outage, 90), ("complete", 0)):
        states.append(state)
        collect.run(settings, now=lambda: END, only=["windows"])
        [[first]] = Store(settings.store.path).read(lambda con: con.sql(query).fetchall())
        assert first.timestamp() == pytest.approx(START + 60 * minute, abs=60)
