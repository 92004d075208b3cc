"""Tests that incomplete data is recorded as a gap, holds the watermark back, and is collected again."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pyarrow as pa
import pytest

from colocation_advisor.doctor import storage, usage_checks
from colocation_advisor.server.metrics.pipeline_health import gap_metrics
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.writes import gaps
from featurestore.store.writes.ingest import ingest
from jobs.config import Settings
from jobs.history import collect
from pipeline.collectors import nodes, placements
from pipeline.function_names import FunctionIndex
from pipeline.records import Batch, Gap, Listing, Period
from pipeline.schemas import WINDOWS
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.openmetrics import MetricHistory, linear_counter

#: A multiple of 300.
T0 = 1_700_000_100
KEY = ("c", "windows", "")


def at(minutes: float) -> datetime:
    return datetime.fromtimestamp(T0 + 60 * minutes, UTC)


def listing(*objects: Mapping[str, object]):
    return lambda *_, **__: Listing(tuple(json.dumps(item).encode() for item in objects), "1")


def node(name: str, created: float) -> dict[str, object]:
    return {
        "metadata": {"name": name, "uid": name, "creationTimestamp": at(created).isoformat()},
        "status": {
            "addresses": [{"type": "InternalIP", "address": address} for address in ("fd00::1", "10.0.0.1")],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    }


def pod(name: str, on: str, started: float = -60, labels: Mapping[str, str] | None = None) -> dict[str, object]:
    return {
        "metadata": {"name": name, "namespace": "shop", "uid": f"{name}{started}", "labels": labels},
        "spec": {"nodeName": on, "containers": [{"name": "c"}]},
        "status": {"phase": "Running", "startTime": at(started).isoformat()},
    }


class Installation:
    """A store, and collections of usage at chosen times."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.store = Store(directory / "store.duckdb")

    def settings(self, url: str, seconds: int | None = 300) -> Settings:
        return Settings.model_validate(
            {
                "store": {"path": self.store.path},
                "schedule": {"backfill": "1h"},
                "clusters": [{"name": "c", "prometheus": {"url": url, "window_seconds": seconds}}],
            }
        )

    def add(self, batch: Batch) -> None:
        ingest(self.store, "c", batch, collected=batch.watermark)

    def collect(self, url: str, minutes: float) -> collect.CollectionResult:
        results = collect.run(self.settings(url), now=lambda: at(minutes))
        return next(result for result in results if result.source == "windows")

    def cpu(self, name: str) -> dict[float, float]:
        """Return the CPU usage of a pod or node by the minute in which each step ends."""
        query = """
        SELECT (epoch("time") + seconds - $t0) / 60, cpu_cores FROM windows WHERE pod = 'shop/' || $name
        UNION ALL SELECT (epoch("at") - $t0) / 60, value FROM usage WHERE name = $name AND metric = 'cpu_cores'
        """
        return dict(self.store.read(lambda con: con.execute(query, {"t0": T0, "name": name}).fetchall()))

    def watermark(self) -> datetime | None:
        return self.store.read(lambda con: queries.read_watermark(con, *KEY))

    def gaps(self) -> list[gaps.GapSummary]:
        return [gap for gap in self.store.read(gaps.summarize_gaps) if gap.source == "windows"]


@pytest.fixture
def installation(tmp_path: Path) -> Installation:
    return Installation(tmp_path)


@contextmanager
def fake_usage(first_minute: Mapping[str, float]) -> Iterator[str]:
    """Answer every query with 0.5 for each pod, from the pod's first minute on."""

    def reply(request: ReceivedRequest) -> Reply:
        promql, result = request.query.get("query", ""), list[object]()
        if "start" in request.query and "node_" not in promql.partition("container_")[0]:
            times = range(int(request.query["start"]), int(request.query["end"]) + 1, 300)
            # The collector evaluates a window one step after its end. The server counts pods without such an offset.
            shift, value = (300, "0.5") if "offset" in promql else (0, "1")
            result = [
                {"metric": {"namespace": "shop", "pod": name, "node": "n"}, "values": values}
                for name, first in first_minute.items()
                if (values := [[time, value] for time in times if time - shift >= T0 + 60 * first])
            ]
        elif "by (__name__" in promql:
            labels = {"__name__": "container_cpu_usage_seconds_total", "container": "c"}
            result = [{"metric": labels, "value": [0, "1"]}]
        kind = "matrix" if "start" in request.query else "vector"
        return Reply(json.dumps({"status": "success", "data": {"resultType": kind, "result": result}}))

    with serve_http(reply) as url:
        yield url


def test_watermark_waits_at_a_gap_while_collection_continues(installation):
    def record(since, until, *missing):
        found = [Gap(at(first), at(last), "timeout", "") for first, last in missing]
        attempt = gaps.Attempt(Period(at(since), at(until)), found, at(1000), timedelta(0))
        installation.store.write(lambda con: gaps.record_attempt(con, KEY, attempt))
        return installation.watermark(), installation.store.read(lambda con: gaps.read_progress(con, KEY))

    assert record(0, 10) == (at(10), at(10))
    assert record(5, 30, (5, 30)) == (at(10), at(30)), "minutes 5 to 10 were already complete"
    assert record(30, 40) == (at(10), at(40))
    assert record(10, 30, (20, 25)) == (at(20), at(40))
    assert record(20, 25) == (at(40), at(40))


@pytest.mark.extended
def test_running_pod_without_usage_is_retried_and_reported(installation):
    installation.add(placements.collect(listing(pod("near", "n1"), pod("far", "n2")), at(61)))
    with fake_usage({"near": 0}) as url:
        assert "node n2" in installation.collect(url, 61).message
        installation.collect(url, 91)
    assert installation.watermark() is None
    [seconds] = ([sample.value for sample in family.samples] for family in gap_metrics(installation.gaps()))
    assert seconds == pytest.approx([90 * 60], abs=45)  # the last 45 s are not collected yet
    [finding] = [f for f in storage.check_files(installation.settings(url), at(91)) if f.check == "gaps"]
    assert finding.verdict == "warning" and "node n2" in finding.said
    with fake_usage({"near": 0, "far": 0}) as url:
        installation.collect(url, 92)
    assert sorted(installation.cpu("far")) == list(range(5, 91, 5))
    assert (installation.watermark(), installation.gaps()) == (at(92), [])


@pytest.mark.extended
def test_pod_that_never_has_usage_is_given_up(installation):
    installation.add(placements.collect(listing(pod("near", "n1"), pod("crashing", "n1")), at(61)))
    with fake_usage({"near": 0}) as url:
        for minutes in (61, 251, 252):
            installation.collect(url, minutes)
    assert installation.watermark() == at(252)
    assert [(gap.reason, gap.lost) for gap in installation.gaps()] == [("missing_usage", True)]


@pytest.mark.extended
def test_time_before_the_servers_history_is_not_a_gap(installation):
    with fake_usage({}) as url:
        assert installation.collect(url, 31).reason == "empty"
    assert installation.watermark() is None
    with fake_usage({"near": 20}) as url:
        installation.collect(url, 61)
    assert sorted(installation.cpu("near")) == list(range(20, 61, 5))
    assert (installation.watermark(), installation.gaps()) == (at(61), [])


@pytest.mark.slow
def test_pod_ends_when_its_name_is_reused(installation):
    installation.add(placements.collect(listing(pod("db-0", "n1", 0)), at(5)))
    installation.add(placements.collect(listing(pod("db-0", "n2", 12)), at(30)))
    rows = installation.store.read(lambda con: queries.read_placements(con, "c", at(0), at(60))).to_pylist()
    assert [(row["node"], row["ended"]) for row in rows] == [("n1", at(12)), ("n2", None)]


@pytest.mark.parametrize(("cores", "blames_storage"), [(0.5, True), (0.0, False)])
def test_doctor_points_to_openwhisks_settings_if_action_pods_are_busy(cores, blames_storage):
    seen = usage_checks.Observations()
    labels = {"openwhisk/namespace": "guest", "openwhisk/action": "hello"}
    seen.keep(
        lambda: placements.collect(
            listing(pod("a", "n1", labels=labels), pod("b", "n2")),
            at(6),
            functions=FunctionIndex(namespaces=["shop"]),
        )
    )
    window, row = Period(at(1), at(6)), {"time": at(0), "pod": "shop/a", "cpu_cores": cores}
    seen.tables["windows"] = pa.Table.from_pylist([row], WINDOWS)
    assert ("not storing" in usage_checks.check_activations("c", "guest", 0, seen).said) == blames_storage
    [finding] = usage_checks.check_running_pods("c", seen, window, timedelta(minutes=5))
    assert "n2" in finding.said and "n1" not in finding.said


@pytest.fixture(scope="module")
def history(tmp_path_factory) -> Path:
    metrics = MetricHistory(T0, T0 + 3600, every=60)
    for name in ("near", "far"):
        labels = {"namespace": "shop", "pod": name, "container": "c", "id": f"/{name}", "node": "old"}
        metrics.add("container_cpu_usage_seconds_total", linear_counter(0.5), **labels)
        metrics.add("container_memory_working_set_bytes", lambda _: 100, **labels)
    metrics.add("node_cpu_seconds_total", linear_counter(2), instance="10.0.0.1:9100", cpu="0", mode="user")
    return metrics.write(tmp_path_factory.mktemp("history") / "history.txt")


@pytest.mark.extended
@pytest.mark.prometheus
@needs_prometheus
def test_real_prometheus_with_a_failing_remote_store_and_then_a_sample_limit(installation, history):
    remote = "remote_read: [{url: 'http://127.0.0.1:9/read', read_recent: true}]\n"
    with start_prometheus(history, config=remote) as url:
        assert installation.collect(url, 61).reason == "partial_response"
    assert (installation.watermark(), installation.cpu("far")) == (None, {})

    installation.add(nodes.collect(listing(node("old", -600)), at(10)))
    installation.add(nodes.collect(listing(node("new", 32)), at(61)))
    with start_prometheus(history, flags=["--query.max-samples=40"]) as url:
        assert installation.collect(url, 62).outcome == "ok"
    assert installation.cpu("far") == pytest.approx(dict.fromkeys(range(5, 61, 5), 0.5))
    assert (installation.watermark(), installation.gaps()) == (at(62), [])
    # The new node has had the old one's address since it was created.
    assert (max(installation.cpu("old")), min(installation.cpu("new"))) == (30, 35)


@pytest.mark.extended
@pytest.mark.prometheus
@needs_prometheus
def test_windows_are_not_ok_once_the_exporter_has_stopped(installation, tmp_path):
    metrics = MetricHistory(T0, T0 + 1800, every=30)
    labels = {"namespace": "shop", "pod": "web", "container": "c", "node": "n"}
    metrics.add("container_cpu_usage_seconds_total", lambda seconds: 0.5 * seconds, **labels)
    with start_prometheus(metrics.write(tmp_path / "history.txt")) as url:
        settings = installation.settings(url, 60)
        results = [collect.run(settings, now=partial(at, minute), only=["windows"])[0] for minute in (30, 36, 44)]
    assert [(each.outcome, each.reason) for each in results] == [("ok", ""), *[("partial", "empty")] * 2]


@pytest.mark.prometheus
@needs_prometheus
def test_windows_of_unusual_series_reused_addresses_and_unscraped_nodes(installation, tmp_path):
    metrics, cpu = MetricHistory(T0, T0 + 3660, every=30), "container_cpu_usage_seconds_total"

    def add(name: str, rate: float, since: float = 0, until: float = 99, **labels: str) -> None:
        def value(seconds: float) -> float | None:
            return rate * seconds if 60 * since <= seconds < 60 * until else None

        metrics.add(cpu, value, namespace="shop", pod=name, instance="10.0.0.1:10250", **labels)

    for number in range(2):
        add("per-cpu", 0.25, until=30, container="c", cpu=f"cpu0{number}")
    add("bare", 0.5, since=33)  # only the pod's cgroup
    add("twice", 0.5, since=33, container="c", cpu="total")
    add("twice", 0.5, since=33, container="c")  # the kubelet's /metrics/resource
    add("twice", 0.6, since=33)
    installation.add(nodes.collect(listing(node("old", -600)), at(10)))
    installation.add(nodes.collect(listing(node("new", 32)), at(61)))
    installation.add(placements.collect(listing(pod("unscraped", "far", 44)), at(61)))
    with start_prometheus(metrics.write(tmp_path / "history.txt")) as url:
        [result] = collect.run(installation.settings(url, None), now=lambda: at(61), only=["windows"])
    query = "SELECT pod, node, round(median(cpu_cores), 3) FROM windows GROUP BY ALL ORDER BY ALL"
    rows = installation.store.read(lambda con: con.execute(query).fetchall())
    assert rows == [("shop/bare", "new", 0.5), ("shop/per-cpu", "old", 0.5), ("shop/twice", "new", 0.5)]
    assert "node far" in result.message
    assert installation.store.read(lambda con: queries.read_watermark(con, "c", "windows")) == at(45.75)
