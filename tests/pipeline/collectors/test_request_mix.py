"""A changed mix of requests is no slowdown. The series come from a real Prometheus.

Each workload has one pod and three hours of history, and changes in the last half hour.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors.windows.collector import collect_windows
from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import QueryOptions, survey_server
from pipeline.records import LatencySource, Series
from pipeline.source_interfaces import MetricsSource
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.openmetrics import MetricHistory, linear_counter

pytestmark = [pytest.mark.slow, needs_prometheus]

START = 1_772_445_600
CHANGE_S = 9000
LENGTH_S = 10_800

#: The requests per second and the latency of a route, before and after the change.
Route = tuple[float, float, float, float]
READ: Route = (9, 0.01, 9, 0.01)


def spread(count: int) -> dict[str, Route]:
    return {f"/item/{number}": (9 / count, 0.01, 9 / count, 0.01) for number in range(count)}


#: The usual mean of 9 reads of 10 ms and one export of 110 ms is 20 ms.
ROUTES: dict[str, dict[str, Route]] = {
    "mix": {"/read": READ, "/export": (1, 0.11, 9, 0.11)},
    "cheaper": {"/read": (9, 0.01, 90, 0.01), "/export": (1, 0.11, 1, 0.11)},
    "new": {"/read": READ, "/list": (1, 0.11, 1, 0.11), "/export": (0, 0, 5, 2)},
    "slower": {"/read": (9, 0.01, 9, 0.03), "/export": (1, 0.11, 1, 0.33)},
    "both": {"/read": (9, 0.01, 9, 0.04), "/export": (1, 0.11, 9, 0.11)},
    "renamed": {"/read": (9, 0.01, 0, 0), "/export": (1, 0.11, 0, 0), "/v2": (0, 0, 10, 0.06)},
    "fifty": spread(49) | {"/export": (1, 0.11, 9, 0.11)},
    "many": spread(200) | {"/export": (1, 0.11, 9, 0.11)},
    "rare": spread(49) | {"/export": (1, 0.11, 1, 0.11), "/rare": (0.1, 0.01, 0.1, 4.05)},
    # Twenty clients wait for the tasks that others add.
    "idle": {"/add": (10, 0.01, 0.5, 0.01), "/next": (10, 2, 0.5, 40)},
    # Twenty clients wait for an operation that becomes slow, while others continue to read.
    "stuck": {"/read": (10, 0.01, 10, 0.01), "/generate": (10, 2, 0.5, 40)},
    "steady": {"/read": READ, "/export": (1, 0.11, 1, 0.11)},
}


def count(before: float, after: float) -> Callable[[float], float]:
    return lambda at: before * min(at, CHANGE_S) + after * max(at - CHANGE_S, 0)


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrometheusClient]:
    history = MetricHistory(START, START + LENGTH_S + 300)
    metric = "http_server_request_duration_seconds"
    for name, routes in ROUTES.items():
        pod = {"namespace": "shop", "pod": f"{name}-0"}
        history.add("container_cpu_usage_seconds_total", linear_counter(0.1), **pod, node="n1", container="app")
        for route, (rate, latency_s, new_rate, new_latency_s) in routes.items():
            history.add(f"{metric}_count", count(rate, new_rate), **pod, http_route=route)
            history.add(f"{metric}_sum", count(rate * latency_s, new_rate * new_latency_s), **pod, http_route=route)
    path = history.write(tmp_path_factory.mktemp("mix") / "history.txt")
    with start_prometheus(path) as url, closing(PrometheusClient(url)) as client:
        yield client


def collect(
    source: MetricsSource, since_s: int, until_s: int, seconds: int, sources: dict[str, LatencySource]
) -> pd.DataFrame:
    survey = survey_server(source, START + since_s, START + until_s, QueryOptions())
    grid = Grid(START + since_s, START + until_s, seconds)
    parts = list(collect_windows(source, grid, survey, QueryOptions(), KnownCluster(), sources))
    sources.update(parts[-1].latency_sources)
    return pa.concat_tables(part.windows for part in parts).to_pandas()


def average(rows: pd.DataFrame, column: str = "latency_sum_s") -> Mapping[str, float]:
    """Return the mean latency of each workload after the change."""
    rows = rows[rows["time"] >= pd.Timestamp(START + CHANGE_S + 120, unit="s", tz="UTC")]
    totals = rows.groupby(rows["workload"].str.rpartition("/")[2])[[column, "requests"]].sum()
    return (totals[column] / totals["requests"]).to_dict()


#: At the usual mix, "both" takes 0.9 * 40 + 0.1 * 110 ms, and "stuck" 0.5 * 10 ms + 0.5 * 40 s.
EXPECTED_S = dict.fromkeys(("mix", "cheaper", "new", "fifty", "many", "steady"), 0.02)
EXPECTED_S |= {"slower": 0.06, "both": 0.047, "renamed": 0.06, "rare": 0.605 / 10.1, "stuck": 20.005}


@pytest.mark.parametrize("seconds", [30, 60])
def test_each_operation_is_compared_with_itself_at_its_usual_weight(client: PrometheusClient, seconds: int) -> None:
    rows = collect(client, 300, LENGTH_S, seconds, {})
    assert average(rows) == pytest.approx(EXPECTED_S | {"idle": 0.01}, rel=0.05)
    assert average(rows, "unadjusted_latency_sum_s")["mix"] == pytest.approx(0.06, rel=0.01)
    unchanged = rows["workload"].str.contains("slower|steady")
    assert rows["unadjusted_latency_sum_s"][unchanged].isna().all()


def test_short_collections_continue_with_the_stored_mix(client: PrometheusClient) -> None:
    sources: dict[str, LatencySource] = {}
    collect(client, 3600, 3900, 60, sources)
    rows = pd.concat([collect(client, at, at + 300, 60, sources) for at in (CHANGE_S + 300, LENGTH_S - 300)])
    # The first collection stored the latency with the long polls, so they keep their usual time.
    assert average(rows) == pytest.approx(EXPECTED_S | {"idle": 1.005}, rel=0.05)


def test_only_a_few_operations_of_unusual_workloads_are_read(
    client: PrometheusClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    pods = []
    query = PrometheusClient.__call__

    def record(*arguments, **options) -> list[Series]:
        result = query(*arguments, **options)
        pods.extend(each.labels["pod"] for each in result if "http_route" in each.labels)
        return result

    monkeypatch.setattr(PrometheusClient, "__call__", record)
    collect(client, 300, LENGTH_S, 120, {})
    assert [np.count_nonzero(np.equal(pods, f"{name}-0")) for name in ("steady", "fifty", "many")] == [0, 40, 40]
