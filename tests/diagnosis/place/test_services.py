"""What is left of a service's delay. Two replicas each serve 600 requests a minute for six hours, in 20 ms."""

from datetime import UTC, datetime

import numpy as np
import pandas as pd
import pytest

from diagnosis.harm.usual_level import flag_rises
from diagnosis.place.service_rows import measure_services
from featurestore.arrow_conversion import to_frame
from featurestore.records.hourly_loss import HOUR, to_loss_table
from pipeline.importers.frames import convert_windows

WEB = "shop/deployment/web"
START = datetime(2026, 1, 1, tzinfo=UTC)


def measure(
    minutes: range, factor: float, *known: dict, requests: float = 600, failed: float = 0, source: str = "services"
) -> pd.DataFrame:
    is_slow = np.isin(np.arange(360), minutes)
    replica = pd.DataFrame({"time": pd.date_range(START, periods=360, freq="min"), "workload": WEB})
    replica = replica.assign(requests=requests, latency_sum_s=requests * 0.02 * np.where(is_slow, factor, 1))
    replica["failed_requests"] = 1 + failed * is_slow
    windows, _ = convert_windows(pd.concat([replica.assign(pod=name, node=name) for name in "ab"], ignore_index=True))
    common = {"hour": START + 3 * HOUR, "source": "windows", "victim": WEB, "minutes": bytes(30 * [255] + 30 * [0])}
    loss = to_loss_table(pd.DataFrame([common | row for row in known]))
    rows = to_frame(measure_services(windows, loss, START))
    return rows[rows["source"] == source].groupby("cause").sum(numeric_only=True)


@pytest.mark.parametrize(
    ("minutes", "factor", "is_listed"),
    [(10, 2.05, True), (5, 2.05, False), (1, 30, False), (60, 1.75, True), (40, 1.75, False), (120, 1.6, False)],
)
def test_a_slowdown_without_a_cause_is_certain_only_if_it_is_large(
    minutes: int, factor: float, is_listed: bool
) -> None:
    lost_s = measure(range(175, 175 + minutes), factor)["request_s"]
    assert lost_s.get("unexplained", 0) == pytest.approx(is_listed * minutes * 24 * (factor - 1))
    of_rises = measure(range(175, 175 + minutes), factor, source="rises")["request_s"]
    assert lost_s.sum() + of_rises.sum() == pytest.approx(minutes * 24 * (factor - 1))


def test_a_rise_has_the_delay_that_a_fit_has_not_counted() -> None:
    """The requests lose 1,440 s."""
    rises = measure(range(180, 210), 3, {"cause": "cpu_limit", "request_s": 1000.0}, source="rises")
    assert rises["request_s"].to_dict() == pytest.approx({"unexplained": 440})


@pytest.mark.parametrize("deviation", [0.02, 0.1, 0.5])
def test_noise_is_hardly_ever_a_rise(deviation: float) -> None:
    usual = np.ones(10_000)
    noisy = np.random.default_rng(1).lognormal(0, deviation, len(usual))
    assert flag_rises(noisy, usual, 0.1, 1).mean() < 0.005


def test_a_few_slow_requests_are_no_large_slowdown() -> None:
    assert list(measure(range(180, 200), 10, requests=0.2).index) == ["traffic"]


def test_the_traffic_has_the_usual_latency_without_the_slowdown() -> None:
    traffic = measure(range(180, 210), 3).loc["traffic"]
    assert traffic["usual_latency_s"] / traffic["requests"] == pytest.approx(0.02)


@pytest.mark.parametrize(
    ("known", "expected"),
    [
        ({"cause": "cpu_limit", "request_s": 1000.0}, {}),
        ({"cause": "cpu_limit", "request_s": 400.0}, {"unexplained": 1040}),
    ],
)
def test_each_second_of_delay_has_one_cause(known: dict, expected: dict) -> None:
    """For 30 minutes, the requests take three times as long, which makes 1,440 s."""
    lost_s = measure(range(180, 210), 3, known)["request_s"].drop("traffic")
    assert lost_s.to_dict() == pytest.approx(expected)


@pytest.mark.parametrize(("factor", "expected"), [(1.15, {}), (2, {"neighbour": 24})])
def test_a_kill_is_charged_with_a_burst_after_it_but_not_with_noise(factor: float, expected: dict) -> None:
    kill = {"source": "incidents", "cause": "neighbour", "aggressor": "batch/job/sort", "resource": "memory"}
    kill |= {"kills": 1.0, "last_seen": START + 3 * HOUR, "minutes": None}
    lost_s = measure(range(180, 181), factor, kill)["request_s"].drop("traffic")
    assert lost_s.to_dict() == pytest.approx(expected)


def test_added_failures_belong_to_the_cause_of_the_delay() -> None:
    errors = measure(range(180, 210), 3, {"cause": "cpu_limit", "request_s": 1440.0}, failed=100)["errors"]
    assert errors.drop("traffic").to_dict() == pytest.approx({"cpu_limit": 30 * 200}, rel=0.01)


@pytest.mark.parametrize(("busy", "cause"), [("hog", "neighbour"), ("other", "crowding")])
def test_a_known_culprit_that_returns_without_an_incident_is_no_busy_cluster(busy: str, cause: str) -> None:
    """An incident covers the culprit's burst at 03:00. After a restart, a neighbour is as busy at 05:00."""
    minute = np.arange(360)
    first = (minute >= 180) & (minute < 210)
    second = (minute >= 300) & (minute < 330)
    common = {"time": pd.date_range(START, periods=360, freq="min"), "node": "a", "node_cpu_cores": 4.0}
    is_slow = first | second
    web = {"workload": WEB, "pod": np.where(minute < 290, "old", "new"), "cpu_cores": 0.2, "requests": 600.0}
    web |= {"latency_sum_s": np.where(is_slow, 36.0, 12.0), "cpu_pressure": np.where(is_slow, 0.4, 0.001)}
    pods = [pd.DataFrame(common | web)]
    for name in ("hog", "other"):
        is_busy = (first & (name == "hog")) | (second & (name == busy))
        usage = {"workload": f"batch/deployment/{name}", "pod": name, "cpu_cores": np.where(is_busy, 3.7, 0.05)}
        pods.append(pd.DataFrame(common | usage))
    windows, _ = convert_windows(pd.concat(pods, ignore_index=True))
    incident = {"hour": START + 3 * HOUR, "source": "incidents", "victim": WEB, "cause": "neighbour"}
    incident |= {"aggressor": "batch/deployment/hog", "resource": "cpu", "request_s": 720.0}
    loss = to_loss_table(pd.DataFrame([incident | {"minutes": bytes(30 * [255] + 30 * [0])}]))
    rows = to_frame(measure_services(windows, loss, START))
    later = rows[(rows["hour"] == START + 5 * HOUR) & (rows["cause"] != "traffic")]
    assert later.groupby("cause")["request_s"].sum().to_dict() == pytest.approx({cause: 720}, rel=0.05)


@pytest.mark.parametrize(("first", "stop"), [(230, 240), (200, 215), (180, 185)])
def test_an_incident_that_was_stored_without_minutes_is_not_counted_again(first: int, stop: int) -> None:
    """An earlier release stored only its hour and its last minute. It has all the delay, 48 s in each minute."""
    incident = {"source": "incidents", "cause": "neighbour", "aggressor": "batch/job/sort", "resource": "cpu"}
    incident |= {"request_s": 48.0 * (stop - first), "last_seen": START + stop * HOUR / 60, "minutes": None}
    assert measure(range(first, stop), 3, incident, source="rises").empty


def measure_with_a_busy_neighbour(rate: float, cpu_factor: float) -> dict[str, float]:
    """Web is half as slow again for 20 minutes, in which it happens to get a little less than its usual requests."""
    is_slow = np.isin(np.arange(360), range(200, 220))
    requests = np.random.default_rng(3).poisson(rate, 360).astype(float)
    requests[is_slow] = rate - 0.4 * np.sqrt(rate)
    common = {"time": pd.date_range(START, periods=360, freq="min"), "node": "a", "node_cpu_cores": 4.0}
    web = {"workload": WEB, "pod": "web", "cpu_cores": 0.3 * np.where(is_slow, cpu_factor, 1), "requests": requests}
    web["latency_sum_s"] = requests * 0.02 * np.where(is_slow, 1.5, 1)
    other = {"workload": "batch/deployment/other", "pod": "other", "cpu_cores": np.where(is_slow, 3.0, 0.05)}
    windows, _ = convert_windows(pd.concat([pd.DataFrame(common | pod) for pod in (web, other)], ignore_index=True))
    rows = to_frame(measure_services(windows, to_loss_table(pd.DataFrame()), START))
    return rows[rows["cause"] != "traffic"].groupby("cause")["request_s"].sum().to_dict()


@pytest.mark.parametrize("rate", [4, 15, 100])
def test_a_chance_rise_in_the_cpu_time_of_a_request_is_no_busy_cluster(rate: float) -> None:
    assert list(measure_with_a_busy_neighbour(rate, cpu_factor=1)) == ["unexplained"]


@pytest.mark.parametrize("rate", [100, 600])
def test_requests_that_need_clearly_more_cpu_time_on_a_busier_node_show_a_busy_cluster(rate: float) -> None:
    assert list(measure_with_a_busy_neighbour(rate, cpu_factor=1.5)) == ["crowding"]


@pytest.mark.parametrize(
    ("idle_cores", "culprit_start", "first_minute"), [(0, 200, 20), (0.05, 200, 20), (0, 199, 19)]
)
def test_a_culprit_causes_no_delay_before_it_is_busy(
    idle_cores: float, culprit_start: int, first_minute: int
) -> None:
    """Web is slow from 03:19 on. The incident begins at 03:20, and lacks a part of the delay."""
    minute = np.arange(360)
    common = {"time": pd.date_range(START, periods=360, freq="min"), "node": "a", "node_cpu_cores": 4.0}
    web = {"workload": WEB, "pod": "web", "cpu_cores": 0.2, "requests": 600.0}
    web["latency_sum_s"] = np.where((minute >= 199) & (minute < 204), 36.0, 12.0)
    hog = {"workload": "batch/deployment/hog", "pod": "hog"}
    hog["cpu_cores"] = np.where((minute >= culprit_start) & (minute < 204), 3.7, idle_cores)
    windows, _ = convert_windows(pd.concat([pd.DataFrame(common | pod) for pod in (web, hog)], ignore_index=True))
    incident = {"hour": START + 3 * HOUR, "source": "incidents", "victim": WEB, "cause": "neighbour"}
    incident |= {"aggressor": hog["workload"], "resource": "cpu", "request_s": 72.0}
    loss = to_loss_table(pd.DataFrame([incident | {"minutes": bytes(20 * [0] + 4 * [255] + 36 * [0])}]))
    rows = to_frame(measure_services(windows, loss, START))
    assert rows["request_s"].sum() + 72 == pytest.approx(5 * 24)
    assert (
        min(np.flatnonzero(list(each))[0] for each in rows.query("cause == 'neighbour'")["minutes"]) == first_minute
    )
