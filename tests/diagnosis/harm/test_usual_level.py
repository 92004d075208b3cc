"""The usual latency of a service that normally takes 20 ms, and answers 60 requests a minute."""

import numpy as np
import pandas as pd
import pytest

from diagnosis.harm.traffic import Measurements
from diagnosis.harm.usual_level import UsualLevel
from pipeline.importers.frames import convert_windows

HOUR = 60
DAY = 24 * HOUR


def find_usual_ms(factor: np.ndarray) -> np.ndarray:
    requests = np.full(len(factor), 60.0)
    total_ms = 20 * factor * requests
    return UsualLevel(total_ms, requests).find(total_ms, requests)


def test_large_harm_becomes_usual_only_after_a_day() -> None:
    usual_ms = find_usual_ms(np.where(np.arange(4 * DAY) >= 2 * DAY, 3.0, 1.0))
    assert usual_ms[: 3 * DAY - HOUR] == pytest.approx(20)
    assert usual_ms[3 * DAY + HOUR :] == pytest.approx(60)


def test_harm_that_fills_most_of_a_short_history_is_left_out() -> None:
    assert find_usual_ms(np.where(np.arange(4 * HOUR) >= 90, 11.0, 1.0)) == pytest.approx(20)


def test_a_slow_evening_never_becomes_usual() -> None:
    is_evening = np.arange(5 * DAY) % DAY >= 17 * HOUR
    assert find_usual_ms(np.where(is_evening, 3.0, 1.0)) == pytest.approx(20)


def test_an_hour_of_fast_responses_does_not_make_the_others_harm() -> None:
    assert find_usual_ms(np.where(np.arange(6 * HOUR) < HOUR, 0.1, 1.0)) == pytest.approx(20)


@pytest.mark.parametrize("hours", [1, 6, 30])
def test_bursts_in_every_block_do_not_raise_the_level(hours):
    minutes = np.arange(60 * hours)
    noise = np.random.default_rng(0).lognormal(0, 0.05, len(minutes))
    requests = np.full(len(minutes), 100.0)
    total_ms = requests * noise * np.where(minutes % 5 < 2, 20.0, 10.0)
    assert UsualLevel(total_ms, requests).find(total_ms, requests) == pytest.approx(10, rel=0.05)


def test_the_noise_of_few_requests_is_no_burst():
    requests = np.ones(24 * 60)
    total_ms = np.random.default_rng(0).exponential(10.0, len(requests))
    assert UsualLevel(total_ms, requests).find(total_ms, requests) == pytest.approx(10, rel=0.1)


def find_usual_ms_of_replicas(latency_ms: np.ndarray) -> np.ndarray:
    """Return the usual latency of a service, given that of its replicas in windows of 30 s, shape (n_pods, n)."""
    times = pd.date_range("2026-01-05 09:00", periods=latency_ms.shape[1], freq="30s", tz="UTC")
    pods = [
        pd.DataFrame({"time": times, "pod": f"web-{number}", "node": f"n{number}", "latency_sum_s": values / 10})
        for number, values in enumerate(latency_ms)
    ]
    windows, _ = convert_windows(pd.concat(pods).assign(workload="shop/statefulset/web", requests=100))
    traffic = Measurements(windows).read_traffic("shop/statefulset/web")
    return 1e3 * traffic.usual_s / traffic.requests


def test_bursts_that_take_turns_among_the_replicas_do_not_raise_the_level():
    """Each replica is three times as slow for a third of the time, so that about a third of the minutes are calm."""
    rng = np.random.default_rng(0)
    has_burst = np.repeat(rng.random((2, 120)) < 1 / 3, 3, axis=1)
    latency_ms = 10 * np.where(has_burst, 3.0, 1.0) * rng.lognormal(0, 0.12, has_burst.shape)
    assert find_usual_ms_of_replicas(latency_ms) == pytest.approx(10, rel=0.1)


def test_noise_that_all_replicas_share_is_no_burst():
    latency_ms = np.tile(np.random.default_rng(0).lognormal(np.log(10), 0.3, 360), (8, 1))
    assert find_usual_ms_of_replicas(latency_ms) == pytest.approx(latency_ms.mean(), rel=0.05)
