"""Test related pairs, full nodes and the exposure to other pods against worked cases."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from featurestore.schemas import OTHER_PODS
from interference.functions.features.other_pods import build_other_pods, measure_busy_usage
from interference.functions.features.related_pairs import find_related_by_timing
from interference.functions.features.saturation import Executions, fit_capacity, measure_saturation
from testbed.simulation.independent import functionsim

SECOND = 1_000_000


def micros(seconds):
    return np.rint(np.asarray(seconds) * SECOND).astype(np.int64)


def test_saturation_is_the_factor_of_processor_sharing():
    """For the last 4 of 10 s, the demand is twice the capacity. The activation does 8 s of work in 10 s."""
    node, share = np.array([0, 0, 1], np.int32), np.array([1.0, 1.0, 0.5])
    saturation = measure_saturation(node, micros([0, 6, 0]), micros([10, 20, 10]), share)
    assert np.exp(saturation[:, 0]) == pytest.approx([10 / 8, 14 / 12, 1.0])
    assert saturation[0, 1] == pytest.approx(1 - 0.5 / 0.8)


def find_related(*functions):
    """Each argument holds the start times and the duration of one function."""
    function = np.repeat(np.arange(len(functions), dtype=np.int32), [len(starts) for starts, _ in functions])
    start = np.concatenate([starts for starts, _ in functions])
    end = np.concatenate([starts + duration for starts, duration in functions])
    order = np.argsort(start)
    return find_related_by_timing(function[order], micros(start[order]), micros(end[order]), np.arange(len(start)))


def test_timing_relates_calls_but_not_sequences_or_strangers():
    rng = np.random.default_rng(1)
    caller, first_step, stranger = rng.uniform(0, 5000, (3, 300))
    related = find_related((caller, 3), (caller + 1, 1), (first_step, 2), (first_step + 2.05, 1), (stranger, 2))
    assert related.pairs == {(0, 1), (1, 0)}
    assert related.calls == {(0, 1)}


def test_shared_bursts_and_timers_are_not_related():
    rng = np.random.default_rng(2)
    bursts = (np.arange(20)[:, None] * 600 + rng.uniform(0, 60, (2, 20, 30))).reshape(2, -1)
    timer = np.arange(200) * 60.0
    assert not find_related((bursts[0], 2), (bursts[1], 2)).pairs
    assert not find_related((timer, 2), (timer + 0.01, 2)).pairs


def windows(**cores_by_workload):
    rows = [
        {"time": 60 * SECOND * index, "seconds": 60.0, "workload": name, "pod": name, "node": "n", "cpu_cores": value}
        for name, cores in cores_by_workload.items()
        for index, value in enumerate(cores)
    ]
    return pa.Table.from_pylist(rows, OTHER_PODS)


def test_only_workloads_with_substantial_and_varying_usage_are_tested():
    bursts = [0.0, 0.0, 2.0, 2.0] * 5
    usage = windows(job=bursts, function=bursts, steady=[2.0] * 20, tiny=[0.0, 0.01] * 10)
    assert measure_busy_usage(usage, {"function"}) == {"job": (2.0, 0.0, 0.0)}


def test_burst_begins_inside_the_window_that_is_partly_busy():
    """The second minute averages a quarter of the busy usage, so the burst began after 105 s."""
    pods = build_other_pods(
        windows(job=[0, 0.5, 2, 2]), {"job": (2.0, 0, 0)}, pa.array(["f", "job"]), pa.array(["n"])
    )
    node = np.array([0, 0, 0, -1], np.int32)
    exposure = pods.measure_exposure(node, micros([70, 100, 130, 130]), micros([100, 110, 140, 140]), 2).toarray()
    assert exposure.real.tolist() == [[0, 0], [0, 0.5], [0, 1], [0, 0]]


def test_the_200_heaviest_workloads_are_tested():
    heavy = {f"shop/pod/d{number}": [0.0, 0.0, 8.0, 8.0] for number in range(200)}
    assert measure_busy_usage(windows(**heavy, light=[0.0, 0.0, 1.0, 1.0]), ()).keys() == heavy.keys()


@pytest.mark.extended
def test_finds_the_capacity_of_nodes_that_are_far_overloaded():
    """In this cluster, up to 70 activations share four cores. A typical activation needs one."""
    runs = functionsim.simulate(29101, 20_000, full_nodes=True).activations
    codes = (pd.factorize(runs[name])[0].astype(np.int32) for name in ("function", "node", "node_type"))
    start = 1000 * (runs["start"] + runs["init_ms"].fillna(0)).to_numpy(np.int64)
    end = 1000 * runs["end"].to_numpy()
    fit = fit_capacity(Executions(*codes, start, end, (end - start) / SECOND, np.ones(len(runs), bool)), 20, 2)
    assert fit.response == pytest.approx(1.0, abs=0.1)
    assert fit.capacity[:2] == pytest.approx(4.0, rel=0.25)


@pytest.mark.parametrize("length_s", [250, 400])
def test_long_runs_in_a_short_history_call_nobody(length_s):
    rng = np.random.default_rng(length_s)
    start = np.sort(rng.integers(0, 360 * SECOND, 20_000))
    function = ((rng.random(len(start)) < 0.1) & (start < 100 * SECOND)).astype(np.int32)
    end = start + np.where(function == 1, length_s * SECOND, 50_000)
    assert not find_related_by_timing(function, start, end, np.arange(len(start), dtype=np.int32)).pairs
