"""A scan describes its whole period, however that period ends."""

from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import pytest

from colocation_advisor import scan
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.openmetrics import MetricHistory
from tests.support.services.small_cluster import CPU, HTTP, START

pytestmark = [pytest.mark.slow, needs_prometheus]


@pytest.mark.extended
def test_a_calm_weekend_does_not_clear_the_aggressor_of_the_week(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "missing"))
    minutes = 7 * 1440
    history = MetricHistory(START, START + 60 * minutes, 60)
    rng = np.random.default_rng(0)
    is_busy = np.repeat(rng.random(minutes // 20) < 1 / 3, 20)
    is_weekday = np.arange(minutes) < 5 * 1440
    request_rate = np.where(is_weekday, 20.0, 4.0)

    def add_counter(metric: str, rates: np.ndarray, **labels: str) -> None:
        totals = np.r_[0.0, np.cumsum(rates) * 60]
        history.add(metric, lambda at: totals[int(at) // 60], namespace="shop", **labels)

    add_counter(CPU, 3.0 * is_busy, pod="hog-0", container="app", node="n0")
    for number, slowdown in enumerate((0.5, 0.0)):
        latency = 0.04 * (1 + slowdown * is_busy * is_weekday) * rng.lognormal(0, 0.1, minutes)
        add_counter(CPU, request_rate / 100, pod=f"web-{number}", container="app", node=f"n{number}")
        add_counter(f"{HTTP}_count", request_rate, pod=f"web-{number}")
        add_counter(f"{HTTP}_sum", request_rate * latency, pod=f"web-{number}")
    with start_prometheus(history.write(tmp_path / "history")) as url:
        result = scan(url, until=datetime.fromtimestamp(history.until, UTC), cache_directory=tmp_path / "cache")

    [finding] = result.findings.itertuples()
    assert finding.aggressor == "shop/statefulset/hog"
    assert finding.slowdown == pytest.approx(0.5, abs=0.1)
