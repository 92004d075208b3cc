"""Very large slowdowns are neither dismissed nor diluted."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from featurestore.records.hourly_loss import CLAIM_COLUMN, Claim
from interference.windows.analysis import WindowAnalysis, analyze_windows
from testbed.simulation import extremes
from tests.support.window_model import pod, service, to_windows

pytestmark = pytest.mark.slow


def analyze(windows: pd.DataFrame) -> WindowAnalysis:
    return analyze_windows(pa.Table.from_pandas(windows))


def test_a_heavy_neighbour_can_cause_any_slowdown():
    pairs = analyze(extremes.simulate_saturation(1)).pairs.to_pylist()
    factors = {pair["victim"]: 1 + pair["slowdown"] for pair in pairs if pair["verdict"] == "found"}
    assert factors == pytest.approx(extremes.SATURATED, rel=0.15)


def test_three_minutes_of_throttling_show_in_a_day():
    windows = extremes.simulate_brief_throttling(1, 1440).query("workload == 'shop/deployment/limited3'")
    [workload] = analyze(windows).workload_assessments.to_pylist()
    assert 1 + workload["cpu_limit_slowdown"] == pytest.approx(3, rel=0.3)


def test_later_incidents_do_not_hide_throttling():
    rng = np.random.default_rng(0)
    window = np.arange(480)
    is_throttled = (window >= 60) & (window < 66)
    in_incident = (window >= 160) & np.repeat(rng.random(120) < 0.5, 4)
    log_latency = rng.normal(np.log(0.02), 0.1, 480) + np.log(1.6) * is_throttled
    log_latency += in_incident * rng.uniform(0.5, 5, 480)
    windows = to_windows(service("web", "a", log_latency, throttled_ratio=0.8 * is_throttled, cpu_limit_cores=0.5))
    claims = pa.array(in_incident * Claim.INCIDENT.value, pa.int8())
    [workload] = analyze_windows(windows.append_column(CLAIM_COLUMN, claims)).workload_assessments.to_pylist()
    assert 1 + workload["cpu_limit_slowdown"] == pytest.approx(1.6, rel=0.15)


def analyze_never_idle(base_cores, at_base, in_bursts, replicas):
    """Return the pair of a neighbour that bursts to 7 cores, given its true slowdowns of the first replica."""
    rng = np.random.default_rng(7)
    is_busy = np.repeat(rng.random(80) < 0.3, 6)
    cores = np.where(is_busy, 7.0, base_cores) * rng.lognormal(0, 0.04, len(is_busy))
    log_latency = rng.normal(np.log(0.04), 0.04, (replicas, len(is_busy)))
    log_latency[0] += np.log1p(np.where(is_busy, in_bursts, at_base))
    victims = [service("web", f"n{number}", values) for number, values in enumerate(log_latency)]
    [pair] = analyze_windows(to_windows(pod("hog", "n0", cpu_cores=cores), *victims)).pairs.to_pylist()
    return pair


@pytest.mark.extended_cases
@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("base_cores", [2.0, 4.5])
@pytest.mark.parametrize("slowdown", [0.8, 3.0])
def test_a_harmless_base_load_neither_hides_nor_inflates_a_slowdown(slowdown, base_cores, replicas):
    pair = analyze_never_idle(base_cores, 0.0, slowdown, replicas)
    assert pair["verdict"] == "found"
    assert pair["slowdown"] == pytest.approx(slowdown, rel=0.2)
    assert pair["baseline_latency_s"] == pytest.approx(0.04, rel=0.2)


def test_a_base_load_counts_if_other_replicas_show_its_harm():
    assert analyze_never_idle(3.5, 0.4, 0.8, replicas=3)["slowdown"] == pytest.approx(0.8, rel=0.2)


def test_without_such_replicas_only_the_observed_rise_is_claimed():
    assert 1 + analyze_never_idle(3.5, 1.0, 2.0, replicas=1)["slowdown"] == pytest.approx(3 / 2, rel=0.1)
