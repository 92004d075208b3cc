"""With the same calm times and replicas, a larger slowdown never gives a weaker verdict.

Each case has enough data to find a doubled latency, so all larger factors must be found too.
"""

import numpy as np
import pandas as pd
import pytest

from colocation_advisor import FunctionInterferenceModel
from diagnosis.incidents.procedure import find_incidents
from interference.windows.analysis import analyze_windows
from pipeline.node_timeline import PodSeries
from testbed.sketches.incident_nodes import SketchedNode
from tests.support.window_model import pod, to_windows

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("factor", [2, 5, 10, 30])]
WEB = "shop/deployment/web"
HOG = "data/deployment/hog"


def simulate_functions(factor: float, rate: float, victims: list[str], seed: int = 0) -> pd.DataFrame:
    """Let functions of 0.4 s run `factor` times as slowly next to guest/encode, which runs for 6 % of the time."""
    rng = np.random.default_rng(seed)
    rows = []
    for node in ("n0", "n1", "n2"):
        bursts = np.arange(12) * 330 + rng.uniform(10, 290, 12)
        rows += [("guest/encode", node, at, at + 20) for at in bursts]
        edges = np.r_[0, np.column_stack([bursts, bursts + 20]).ravel(), 5000]
        speeds = np.resize([1, 1 / factor], len(edges) - 1)
        work_done = np.r_[0, np.cumsum(np.diff(edges) * speeds)]
        for victim in victims:
            starts = rng.uniform(0, 3960, int(3960 * rate))
            work = 0.4 * rng.lognormal(0, 0.1, len(starts))
            ends = np.interp(np.interp(starts, edges, work_done) + work, work_done, edges)
            rows += [(victim, node, start, end) for start, end in zip(starts, ends, strict=True)]
    table = pd.DataFrame(rows, columns=["function", "node", "start", "end"])
    for column in ("start", "end"):
        table[column] = pd.Timestamp("2025-01-06", tz="UTC") + pd.to_timedelta(table[column].round(3), unit="s")
    return table.assign(activation_id="a" + table.index.astype(str))


def simulate_requests(factors: np.ndarray, per_window: float, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the count and the total time of each window's requests, which usually take 40 ms."""
    rng = np.random.default_rng(seed)
    counts = rng.poisson(per_window, len(factors)).astype(float)
    return counts, rng.gamma(4 * counts, 0.01 * factors)


@pytest.mark.extended_cases
@pytest.mark.parametrize(("rate", "n_victims"), [(0.3, 1), (1, 1), (3, 1), (1, 2)])
def test_functions(factor: int, rate: float, n_victims: int) -> None:
    victims = ["guest/api", "guest/login"][:n_victims]
    pairs = FunctionInterferenceModel().fit(simulate_functions(factor, rate, victims)).pairs_
    harmful = pairs.query("verdict == 'found'").set_index(["victim", "aggressor"])
    expected = {(victim, "guest/encode"): factor for victim in victims}
    assert dict(1 + harmful["slowdown"]) == pytest.approx(expected, rel=0.15)


@pytest.mark.parametrize("rate", [0.5, 5, 50])
def test_windows(factor: int, rate: float) -> None:
    is_busy = np.repeat(np.random.default_rng(0).random(80) < 0.15, 4)
    pods = [pod(HOG, "n0", seconds=60, cpu_cores=np.where(is_busy, 7.0, 0.02))]
    for number in range(3):
        factors = np.where(is_busy & (number == 0), factor, 1)
        counts, total_s = simulate_requests(factors, 60 * rate, seed=number)
        pods.append(pod(WEB, f"n{number}", seconds=60, requests=counts, latency_sum_s=total_s))
    [pair] = analyze_windows(to_windows(*pods)).pairs.to_pylist()
    assert pair["verdict"] == "found"
    assert 1 + pair["slowdown"] == pytest.approx(factor, rel=0.15)


@pytest.mark.parametrize("rate", [0.5, 5, 50])
@pytest.mark.parametrize("has_pressure", [True, False])
def test_incidents(factor: int, rate: float, has_pressure: bool) -> None:
    node = SketchedNode()
    is_busy = np.isin(np.arange(node.n_steps), range(80, 100))
    node.add(HOG, is_service=False)[PodSeries.CPU][is_busy] = 7.6
    counts, total_s = simulate_requests(np.where(is_busy, factor, 1), node.step_s * rate, seed=0)
    web = node.add(WEB)
    web[PodSeries.REQUESTS] = counts / node.step_s
    web[PodSeries.REQUEST_TIME] = total_s / node.step_s
    web[PodSeries.CPU_WAIT][is_busy] = 1 - 1 / factor
    [incident] = find_incidents(node.build(without=[] if has_pressure else [PodSeries.CPU_WAIT]))
    # Without pressure, one incident with one victim names only a suspect.
    named = incident.culprits if has_pressure else incident.suspects
    assert [each.workload for each in named] == [HOG]
    [victim] = incident.victims
    assert victim.latency_s == pytest.approx((0.04, 0.04 * factor), rel=0.15)
