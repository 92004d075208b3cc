"""Windows and incidents from one Prometheus. A hog takes the CPU from 0:30 until web is resized in place at 4:30."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import pytest

from featurestore.records.incidents import Incident
from featurestore.store.engine.database import Store
from featurestore.store.tables.incident_queries import read_incidents
from jobs.config import load_settings
from jobs.history import collect
from pipeline.clients.prometheus import PrometheusClient
from pipeline.errors import PermanentError
from pipeline.node_timeline import PodSeries
from pipeline.records import Series
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from testbed.sketches.incident_nodes import START, SketchedNode, export_series, format_samples

pytestmark = [pytest.mark.slow, pytest.mark.prometheus, needs_prometheus]


def at_hour(hour: float) -> datetime:
    return datetime.fromtimestamp(START + 3600 * hour, UTC)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    node = SketchedNode(n_steps=600)
    web = node.add("shop/deployment/web")
    node.add("data/deployment/hog", is_service=False)[PodSeries.CPU][60:] = 7.7
    web[PodSeries.CPU_WAIT][60:540] = 0.4
    web[PodSeries.FAILED_REQUESTS][60:540] = 5
    series = list(export_series(node.build()))
    for name, labels, _, values in series:
        if name == "kube_pod_container_resource_requests" and labels["namespace"] == "shop":
            values[540:] *= 10
    history = tmp_path_factory.mktemp("readers") / "history"
    history.write_text("\n".join([*format_samples(series), "# EOF", ""]))
    with start_prometheus(history) as address:
        yield address


def collect_until(hour: float, url: str, directory: Path, setting: str = "") -> tuple[Store, Incident]:
    config = directory / "colocate.toml"
    cluster = f'[[clusters]]\nname = "c"\nprometheus.url = "{url}"\n{setting}'
    config.write_text(f'[store]\npath = "{directory}/s.duckdb"\n[schedule]\nbackfill = "5h"\n{cluster}')
    [outcome] = collect.run(load_settings(config), now=lambda: at_hour(hour), only=["windows"])
    assert outcome.outcome == "ok", outcome.message
    store = Store(directory / "s.duckdb")
    [incident] = store.read(lambda con: read_incidents(con, "c", at_hour(0)))
    return store, incident


@pytest.mark.extended
def test_collections_follow_an_incident_until_a_resize_ends_it(url: str, tmp_path: Path) -> None:
    for hour in (3, 4, 5):
        store, incident = collect_until(hour, url, tmp_path)
        assert incident.end == (at_hour(4.5) if hour == 5 else None)
    assert incident.victims[0].failed_requests == pytest.approx(5 * 4 * 3600, abs=150)  # one step
    query = "SELECT min(time) FROM windows WHERE cpu_request_cores > 0.5 OR memory_request_bytes > 1e9"
    assert store.read(lambda con: con.execute(query).fetchall()) == [(at_hour(4.5),)]


@pytest.mark.extended
def test_an_oversized_period_is_read_in_parts(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    instant = PrometheusClient.instant

    def refuse_long_cpu(client: PrometheusClient, promql: str, at: datetime | None = None) -> list[Series]:
        result = instant(client, promql, at)
        if "container_cpu_usage" in promql and any(np.ptp(series.times) > 3 * 3600 for series in result):
            raise PermanentError("prometheus", "too_large", "too many samples")
        return result

    monkeypatch.setattr(PrometheusClient, "instant", refuse_long_cpu)
    _, incident = collect_until(5, url, tmp_path)
    assert incident.culprits[0].after == pytest.approx(7.7, rel=0.01)
    assert incident.victims[0].request == 0.1


def test_incidents_use_a_custom_query(url: str, tmp_path: Path) -> None:
    query = "0.9 * sum by (namespace, pod, node) (irate(container_cpu_usage_seconds_total[$step]))"
    _, incident = collect_until(1, url, tmp_path, f'prometheus.queries."pod.cpu_cores" = "{query}"')
    assert incident.culprits[0].after == pytest.approx(0.9 * 7.7, rel=0.01)
