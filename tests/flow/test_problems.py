"""One situation gives one problem and at most one alert, from the samples on."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from benchmarks.accuracy.inputs import run_command
from benchmarks.histories.product import connect
from pipeline.node_timeline import PodSeries as P
from testbed.sketches.incident_nodes import PRESSURES, SketchedNode, export_series

pytestmark = pytest.mark.slow
HOG = "batch/deployment/hog"
SERVICES = [f"shop/deployment/{name}" for name in ("api", "cart", "web")]
N_STEPS = 360


@pytest.mark.extended
@pytest.mark.parametrize(
    ("resource", "steps", "n_nodes", "factor"),
    [
        ("cpu", slice(None), 1, 2),
        ("disk", slice(None), 2, 3),
        ("disk", slice(300, 340), 3, 2),
        ("cpu", slice(None), 1, 1),
    ],
)
def test_one_hog_without_pressure_metrics_is_one_problem(
    tmp_path: Path, resource: str, steps: slice, n_nodes: int, factor: float
) -> None:
    rng = np.random.default_rng(0)
    usage, level = {"cpu": (P.CPU, 7.3), "disk": (P.WRITTEN_BYTES, 120e6)}[resource]
    series = []
    for number in range(3):
        node = SketchedNode(f"n{number}", N_STEPS)
        for pod in map(node.add, SERVICES):
            pod[P.REQUEST_TIME] *= rng.lognormal(0, 0.05, N_STEPS)
            pod[P.REQUEST_TIME][steps] *= factor if number < n_nodes else 1
        if number < n_nodes:
            node.add(HOG, is_service=False)[usage][steps] = level
        series += export_series(node.build(PRESSURES))
    with connect(tmp_path, series) as product:
        product.collect(N_STEPS)
        product.learn(N_STEPS)
    problems = [(row["culprits"], row["resource"], sorted(row["victims"])) for row in product.query("FROM problems")]
    assert problems == ([([HOG], resource, SERVICES)] if factor > 1 else [])
    assert [each["aggressor"] for each in product.read_findings()["alerts"]] == [HOG] * len(problems)


@pytest.mark.extended
def test_a_neighbour_that_is_only_suspected_raises_no_alert(tmp_path: Path) -> None:
    """The hog is often busy without harm. During its last burst, one replica waits for four minutes."""
    rng = np.random.default_rng(0)
    times = pd.date_range(end=pd.Timestamp.now("UTC").floor("min") - pd.Timedelta("2min"), periods=720, freq="min")
    is_last_burst = np.isin(np.arange(720), range(708, 712))
    is_busy = ((rng.random(72) < 0.3).repeat(10) & (np.arange(720) < 680)) | is_last_burst
    pods = [{"workload": HOG, "pod": "hog", "node": "n0", "cpu_cores": 0.1 + 7.2 * is_busy, "cpu_pressure": 0.001}]
    for number in range(3):
        is_slow = is_last_burst & (number == 0)
        latency = 0.02 * rng.lognormal(0, 0.05, 720) * np.where(is_slow, 1.8, 1)
        pod = {"workload": SERVICES[0], "pod": f"api-{number}", "node": f"n{number}", "cpu_cores": 0.3}
        pods.append(
            pod | {"requests": 600, "latency_sum_s": 600 * latency, "cpu_pressure": np.where(is_slow, 0.2, 0.001)}
        )
    windows = pd.concat(pd.DataFrame({"time": times, **pod}) for pod in pods)
    windows.assign(node_cpu_cores=8, cpu_request_cores=0.5).to_parquet(tmp_path / "w.parquet", index=False)
    run_command(tmp_path, "import", "windows", str(tmp_path / "w.parquet"), "--cluster", "c")
    run_command(tmp_path, "learn")
    report = json.loads(run_command(tmp_path, "findings", "-o", "json"))
    assert [each["verdict"] for each in report["neighbours"] if HOG in each["workloads"]] == ["suspected"]
    assert report["alerts"] == []
