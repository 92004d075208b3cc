"""Windows that are read from a real Prometheus equal the values that its history was generated from."""

from collections.abc import Iterator
from contextlib import closing
from datetime import datetime, timedelta
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors.windows.collector import CollectedWindows, collect_windows
from pipeline.collectors.windows.counters import Grid, interpolate_rates, to_datetime
from pipeline.collectors.windows.pod_history import KnownCluster, PodHistory
from pipeline.collectors.windows.survey import QueryOptions, Survey, choose_window_length, survey_server
from pipeline.collectors.workloads import ClusterObjects, CurrentPod
from pipeline.errors import BadInput, PermanentError, SourceError
from pipeline.function_names import FunctionIndex
from pipeline.monitoring.latency_families import define_family
from pipeline.objects.workloads import Workload
from pipeline.records import Series
from pipeline.source_interfaces import MetricsSource
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.service_metrics import (
    END,
    FAMILY_EXAMPLES,
    HOG,
    OTHER_WEB,
    START,
    WEB,
    busy_seconds,
    write_history,
)

DAY = 86_400
NAN = float("nan")


@pytest.mark.parametrize(
    ("samples", "expected"),
    [
        ({5: 0, 15: 10, 25: 40, 35: 40}, [1, 2, 1.5, 0]),
        ({0: 100, 10: 110, 20: 5, 30: 15, 40: 25}, [1, 0.5, 1, 1]),  # reset
        ({0: 100, 10: 110, 11: 109, 20: 120, 40: 140}, [1, 1, 1, 1]),  # two replicas in the wrong order
        ({0: 0, 10: 10, 36: 900, 40: 904}, [1, NAN, NAN, NAN]),  # gap
        ({12: 3}, [NAN] * 4),
    ],
)
def test_interpolates_counters_at_window_boundaries(samples: dict[int, int], expected: list[float]) -> None:
    series = Series({}, np.array(list(samples), float), np.array(list(samples.values()), float))
    np.testing.assert_allclose(interpolate_rates(series, Grid(0, 40, 10), max_gap_s=25), expected)


@pytest.mark.parametrize(
    ("pods", "seconds", "interval", "expected"),
    [(20, 1200, 15, 15), (20, 1200, 30, 30), (20, 1200, 60, 60), (160, 7 * DAY, 15, 60), (5000, 7 * DAY, 15, 300)],
)
def test_windows_grow_with_the_interval_and_the_volume(pods: int, seconds: int, interval: int, expected: int) -> None:
    assert choose_window_length(pods * seconds, interval, 10 / interval) == expected


def test_windows_grow_if_rare_scrapes_of_many_series_would_need_too_many_raw_samples() -> None:
    assert [choose_window_length(160 * 7 * DAY, 60, series / 60) for series in (30, 300)] == [60, 120]


@pytest.mark.parametrize(
    "arguments",
    [{}, {"metric": "sum(x)"}, {"count": "x"}, {"count": "rate(x_count[1m])", "total": "rate(x_sum[1m])"}],
)
def test_rejects_latency_definitions_that_are_not_counters(arguments: dict[str, str]) -> None:
    with pytest.raises(BadInput):
        define_family(**arguments)


def test_a_survey_ignores_counts_that_are_not_numbers() -> None:
    def source(*_: object) -> list[Series]:
        return [Series({}, np.array([0.0, 300.0]), np.array([NAN, np.inf]))]

    assert survey_server(source, 0, 300, QueryOptions()).peak_pods == 0  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("claim", "expected"), [("shop/cart", "evil/pod/hog"), ("shop/hello", "shop/hello"), ("guest/new", "guest/new")]
)
def test_a_pod_cannot_invent_a_function_in_the_name_of_another_namespace(claim: str, expected: str) -> None:
    pods = {
        ("shop", "cart-0"): CurrentPod(Workload("shop", "StatefulSet", "cart"), "n1"),
        ("evil", "hog"): CurrentPod(Workload("evil", "Pod", "hog"), "n1", function=claim),
    }
    known = KnownCluster(ClusterObjects(pods=pods), {("evil", "hog"): claim}, FunctionIndex(["shop/hello"]))
    source: Any = SimpleNamespace(instant=lambda *_: [])
    history = PodHistory(source, Grid(0, 60, 60), Survey(0, 60), QueryOptions(), known)
    assert history.find_workload(("evil", "hog")) == expected


@pytest.mark.parametrize(
    ("nodes", "created", "expected"),
    [
        pytest.param({"db-0": "n2", "db-1": "n1", "db-2": "n1"}, 0, "n1", id="most pods"),
        pytest.param({"db-0": "n2", "db-1": "n2"}, 31, "10.0.0.1", id="recreated later"),
    ],
)
def test_an_address_gets_the_node_of_most_pods_that_existed_then(
    nodes: dict[str, str], created: int, expected: str
) -> None:
    pods = {
        ("shop", name): CurrentPod(Workload("shop", "StatefulSet", "db"), node, created=to_datetime(created))
        for name, node in nodes.items()
    }
    source: Any = SimpleNamespace(instant=lambda *_: [])
    known = KnownCluster(ClusterObjects(pods=pods))
    history = PodHistory(source, Grid(0, 60, 60), Survey(0, 60), QueryOptions(), known)
    assert history.name_nodes([(pod, "10.0.0.1:10250", 30) for pod in pods], {}) == {"10.0.0.1:10250": expected}


def _collect(source: MetricsSource, seconds: int, options: QueryOptions) -> list[CollectedWindows]:
    survey = survey_server(source, START.timestamp(), END.timestamp(), options)
    grid = Grid.within(START.timestamp(), END.timestamp(), seconds)
    return list(collect_windows(source, grid, survey, options, KnownCluster(), {}))


def _frame(parts: list[CollectedWindows]) -> pd.DataFrame:
    frame = pa.concat_tables(part.windows for part in parts).to_pandas()
    frame["at"] = (frame["time"] - START).dt.total_seconds()
    return frame.set_index(["pod", "at"]).sort_index()  # type: ignore[no-any-return]


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrometheusClient]:
    history = tmp_path_factory.mktemp("windows") / "history.txt"
    write_history(history)
    with start_prometheus(history) as url, closing(PrometheusClient(url)) as client:
        yield client


@pytest.fixture(scope="module", params=[15, 60], ids=["raw samples", "server rates"])
def parts(request: pytest.FixtureRequest, client: PrometheusClient) -> list[CollectedWindows]:
    mailer = define_family('mail_send_milliseconds{queue="fast"}', name="mailer")
    return _collect(client, request.param, QueryOptions(families=(mailer,)))


@pytest.mark.slow
@needs_prometheus
class TestRealPrometheus:
    def test_usage_and_latency_are_aligned_with_the_bursts(self, parts: list[CollectedWindows]) -> None:
        frame, seconds = _frame(parts), parts[0].grid.seconds
        web = frame.loc[WEB]
        for measured in (frame.loc[HOG]["cpu_cores"], web["latency_sum_s"] / web["requests"]):
            correlations = {
                lag: np.corrcoef(
                    measured, [busy_seconds(at + lag + seconds) - busy_seconds(at + lag) for at in measured.index]
                )[0, 1]
                for lag in range(-20, 21, 2)
            }
            assert correlations[0] > 0.9
            assert abs(max(correlations, key=correlations.__getitem__)) <= 4
        assert frame.loc[HOG]["cpu_cores"].sum() * seconds == pytest.approx(busy_seconds(1800), rel=0.05)

    def test_counts_duplicate_series_once(self, parts: list[CollectedWindows]) -> None:
        frame = _frame(parts)
        assert frame.index.is_unique
        expected = {
            "cpu_cores": 0.25,
            "memory_bytes": 1e8,
            "network_bytes_per_s": 4000,
            "throttled_ratio": 0.1,
            "cpu_pressure": 0.3,
            "requests": 10 * parts[0].grid.seconds,
            "failed_requests": parts[0].grid.seconds,
        }
        assert frame.loc[WEB][list(expected)].median().to_dict() == pytest.approx(expected, rel=1e-3)
        assert frame.loc[HOG]["disk_bytes_per_s"].median() == pytest.approx(500, rel=1e-3)

    def test_a_restart_causes_no_spike(self, parts: list[CollectedWindows]) -> None:
        other = _frame(parts).loc[OTHER_WEB]
        assert other["cpu_cores"].max() == pytest.approx(0.2, rel=1e-3)
        np.testing.assert_allclose((other["latency_sum_s"] / other["requests"]).dropna(), 0.02, rtol=1e-3)

    def test_missing_is_not_zero(self, parts: list[CollectedWindows]) -> None:
        frame = _frame(parts)
        assert frame.loc[OTHER_WEB][["cpu_pressure", "throttled_ratio", "disk_bytes_per_s"]].isna().all(axis=None)
        assert frame.loc["kube-system/agent-x2x7k"]["network_bytes_per_s"].isna().all()  # the host's traffic
        assert frame.loc["shop/gap"].loc[660:780].empty
        measured = [1200] if parts[0].grid.seconds == 15 else []  # its 13 s are less than half of a longer window
        assert list(frame.loc["shop/brief"]["cpu_cores"].dropna().index) == measured
        assert frame.loc["shop/brief"].index.max() < 1260  # Prometheus shows a dead pod for five more minutes

    def test_a_reused_pod_name_moves_to_the_new_node(self, parts: list[CollectedWindows]) -> None:
        database = _frame(parts).loc["shop/db-0"]
        for period, node, cores in ((slice(0, 780), "n1", 0.5), (slice(960, 1700), "n2", 0.7)):
            assert set(database.loc[period]["node"]) == {node}
            assert database.loc[period]["cpu_cores"].median() == pytest.approx(cores, rel=1e-3)

    def test_detects_each_latency_family_without_probes_and_failures(self, parts: list[CollectedWindows]) -> None:
        frame = _frame(parts)
        for name, (metric, *_) in FAMILY_EXAMPLES.items():
            pod = frame.loc[f"shop/{name}-0"]
            assert parts[0].latency_sources[f"shop/statefulset/{name}"].metric == (
                name if name == "mailer" else metric
            )
            assert pod["requests"].median() == pytest.approx(4 * parts[0].grid.seconds, rel=1e-3), name
            # A proxy that rounds down has lost 0.5 ms on average.
            mean_s = 0.0505 if metric.startswith(("istio_", "response_latency_", "revision_")) else 0.05
            assert pod["latency_sum_s"].sum() / pod["requests"].sum() == pytest.approx(mean_s, rel=1e-3), name
        assert parts[0].unmatched_families == {"http_server_duration_milliseconds"}

    def test_reads_owners_and_calls(self, parts: list[CollectedWindows]) -> None:
        assert set(_frame(parts).loc[HOG]["workload"]) == {"batch/scaledjob/encoder"}
        assert tuple(HOG.split("/")) not in parts[0].guessed_pods
        assert tuple(WEB.split("/")) in parts[0].guessed_pods
        assert {(call["caller"], call["callee"]) for call in parts[0].calls.to_pylist()} == {
            ("shop/deployment/web", "shop/statefulset/istio"),
            ("shop/statefulset/linkerd", "shop/statefulset/db"),
        }

    @pytest.mark.parametrize("seconds", [15, 60])
    def test_reads_the_users_expressions(self, client: PrometheusClient, seconds: int) -> None:
        promql = 'sum by (namespace, pod) (mail_send_milliseconds_%s{$match queue="fast"})'
        count, total = promql % "count", promql % "sum"
        options = QueryOptions(families=(define_family(count=count, total=total, unit="ms"),))
        mailer = _frame(_collect(client, seconds, options)).loc["shop/mailer-0"]
        assert mailer["requests"].median() == pytest.approx(4 * seconds, rel=1e-3)
        assert mailer["latency_sum_s"].median() == pytest.approx(0.2 * seconds, rel=1e-3)

    @pytest.mark.parametrize("number", [NAN, np.inf])
    def test_any_answer_may_hold_numbers_that_are_not_finite(self, client: PrometheusClient, number: float) -> None:
        rng = np.random.default_rng(0)

        def spoil(result: list[Series]) -> list[Series]:
            return [
                Series(each.labels, each.times, np.where(rng.random(len(each.values)) < 0.3, number, each.values))
                for each in result
            ]

        class Spoiled:
            list_metric_names = staticmethod(client.list_metric_names)

            def __call__(self, promql: str, since: datetime, until: datetime, step: timedelta) -> list[Series]:
                return spoil(client(promql, since, until, step))

            def instant(self, promql: str, at: datetime | None = None) -> list[Series]:
                return spoil(client.instant(promql, at))

        frame = _frame(_collect(Spoiled(), 15, QueryOptions()))
        assert not np.isinf(frame.select_dtypes(float)).any(axis=None)
        assert frame.loc[WEB]["cpu_cores"].median() == pytest.approx(0.25, rel=1e-3)

    def test_an_invalid_expression_is_named(self, client: PrometheusClient) -> None:
        with pytest.raises(SourceError, match="latency metric mine"):
            _collect(client, 15, QueryOptions(families=(define_family(count="sum(", total="x", name="mine"),)))

    def test_splits_a_period_that_is_too_large_for_the_server(self, client: PrometheusClient) -> None:
        class Limited:
            def __call__(self, promql: str, since: datetime, until: datetime, step: timedelta) -> list[Series]:
                return client(promql, since, until, step)

            list_metric_names = staticmethod(client.list_metric_names)

            def instant(self, promql: str, at: datetime | None = None) -> list[Series]:
                series = client.instant(promql, at)
                if any(entry.times[-1] - entry.times[0] > 1200 for entry in series):
                    raise PermanentError("prometheus", "too_large", "too many samples")
                return series

        parts = _collect(Limited(), 15, QueryOptions())
        assert len(parts) == 2
        pd.testing.assert_frame_equal(_frame(parts), _frame(_collect(client, 15, QueryOptions())), atol=1e-6)
