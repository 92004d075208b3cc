"""Very large slowdowns are neither dismissed nor diluted."""

import pandas as pd
import pyarrow as pa
import pytest

from benchmarks.simulation import extremes
from featurestore.windows.analysis import WindowAnalysis, analyze_windows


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
