"""Findings and lost time that rest on load."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from featurestore.arrow_conversion import to_frame
from interference.loss.attribution import list_causes
from interference.loss.windows import measure_windows
from interference.windows.analysis import fit_slice, pool_slices
from interference.windows.load.breadth import Breadth, find_load_victims, measure_breadth
from tests.support.window_model import pod, service, to_windows

WINDOWS = 192
SMALL = [f"small{number}" for number in range(8)]


def simulate(day=0, services=3, slope=1.4):
    """Log latency is linear in the load. A steady pod takes a quarter of each node, and the decoy is harmless."""
    rng = np.random.default_rng(day)
    common = {"first": 288 * day, "node_cpu_cores": 16.0, "cpu_request_cores": 1.0}
    pods = []
    for node in "abc":
        usage = {name: rng.uniform(0, 0.6, WINDOWS) for name in SMALL} | {"steady": np.full(WINDOWS, 4.0)}
        load = sum(usage.values()) / 16
        usage["decoy"] = rng.uniform(2.5, 3.5, WINDOWS)
        pods += [pod(name, node, cpu_cores=cores, **common) for name, cores in usage.items()]
        for number in range(services):
            latency = slope * load + rng.normal(0, 0.01, WINDOWS)
            pods.append(service(f"web{number}", node, latency, cpu_cores=0.001, **common))
    return to_windows(*pods)


def judge(*days: pa.Table) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the pairs of web0, and its loss on the first day."""
    analysis = pool_slices([fit_slice(day) for day in days])
    pairs = to_frame(analysis.pairs)
    causes = list_causes(pairs, to_frame(analysis.workload_assessments))
    loss = to_frame(measure_windows(days[0], analysis.slices[0], causes))
    return pairs.query("victim == 'web0'").set_index("aggressor"), loss.query("victim == 'web0'")


@pytest.mark.parametrize(("harmful", "expected"), [(8, 1), (2, 0)])
def test_breadth_tells_any_load_from_a_few_aggressors(harmful, expected):
    loads = np.random.default_rng(0).normal(size=(200, 8))
    breadth = measure_breadth(loads, loads**2, loads[:, :harmful].sum(axis=1), loads.sum(axis=1), np.arange(200))
    assert breadth.value == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize(("values", "expected"), [([1, 1, 1, 0], {0, 1, 2}), ([1, 1], set()), ([1, 1, 0, 0], set())])
def test_the_cluster_must_pass_and_a_service_can_object(values, expected):
    assert find_load_victims({code: Breadth(value, 0.05) for code, value in enumerate(values)}) == expected


@pytest.mark.slow
def test_a_large_steady_pod_is_found_despite_a_calm_day_and_small_ones_get_their_share():
    windows = simulate()
    pairs, loss = judge(windows, simulate(1), simulate(2, slope=0.0))
    assert pairs.query("verdict == 'found'")["reason"].to_dict() == {"steady": "heavy_load"}
    assert pairs.loc["steady", "slowdown"] == pytest.approx(np.expm1(1.4 / 4), rel=0.25)
    lost_s = loss.groupby(["cause", "aggressor"])["request_s"].sum()
    assert "steady" not in lost_s["crowding"]
    # The small pods use 2.4 ± 0.49 cores. Weighted by the loss, that is 2.4 + 0.49 / 1.645.
    assert lost_s["crowding"][SMALL].sum() / lost_s["neighbour", "steady"] == pytest.approx(2.7 / 4, rel=0.25)
    latency_s = to_frame(windows).query("workload == 'web0'")["latency_sum_s"]
    assert lost_s.sum() == pytest.approx((latency_s - latency_s.quantile(0.05)).sum(), rel=0.25)


@pytest.mark.slow
@pytest.mark.parametrize(("services", "missing"), [(1, []), (3, ["node_cpu_cores"]), (3, ["cpu_request_cores"])])
def test_incomplete_data_accuses_and_charges_nobody(services, missing):
    pairs, loss = judge(simulate(services=services).drop_columns(missing))
    assert pairs.loc["steady", "reason"] == "untested_load"
    assert "found" not in set(pairs["verdict"])
    assert not loss["aggressor"].any()
