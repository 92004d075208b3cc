"""Test the function model through the commands, on small simulated OpenWhisk clusters."""

import json
from dataclasses import replace

import numpy as np
import pytest

from benchmarks.accuracy.functions import import_history, learn_pairs, score_history
from benchmarks.accuracy.inputs import run_command
from testbed.simulation.openwhisk import Conditions, _Cluster, simulate

pytestmark = pytest.mark.slow

SMALL = Conditions(activations=6_000, functions=12)


def learn(directory, conditions, seed=1):
    history = simulate(seed, conditions)
    pairs = learn_pairs(history, directory)
    return history, pairs, score_history(history, pairs)


def select_found(pairs):
    return pairs[pairs["verdict"] == "found"]


@pytest.mark.extended_cases
@pytest.mark.parametrize(
    "conditions",
    [
        replace(SMALL, node_given=False),
        replace(SMALL, bimodal=True),
        replace(SMALL, other_pods=True, step_s=60),
    ],
    ids=["no node", "bimodal", "other pods"],
)
def test_finds_the_true_pairs(tmp_path, conditions):
    history, pairs, scores = learn(tmp_path, conditions)
    assert scores["precision"].value >= 0.9
    assert scores["recall"].value >= 0.65
    if conditions.other_pods:
        overlaps_with_pods = history.overlaps.copy()
        overlaps_with_pods[:, : conditions.functions] = 0
        assert score_history(replace(history, overlaps=overlaps_with_pods), pairs)["recall"].value >= 0.5
    assert select_found(pairs)["slowdown"].is_unique, "estimates lie on a grid"


@pytest.mark.extended
def test_additive_slowdowns_keep_their_size_on_nodes_that_are_always_full(tmp_path):
    """If slowdowns multiply the effect of a full node instead, their sizes are about 18 % too high."""
    history, pairs, scores = learn(tmp_path, Conditions(saturation=True, busy=2.5, additive=True), seed=30)
    # Unlike the scorecard's size, this includes the true pairs that were not found.
    estimates = pairs.set_index(["victim", "aggressor"])["slowdown"]
    targets = np.argwhere((history.slowdown >= 0.1) & (history.overlaps >= 30))
    ratios = [
        estimates[history.names[victim], history.names[aggressor]] / history.slowdown[victim, aggressor]
        for victim, aggressor in targets
    ]
    assert abs(np.nanmedian(ratios) - 1) < 0.15
    assert scores["coverage"].value >= 0.8


@pytest.mark.extended
@pytest.mark.parametrize("parent_ids", [True, False])
def test_workflows_are_not_flagged(tmp_path, parent_ids):
    _, pairs, _ = learn(tmp_path, replace(SMALL, workflows=True, parent_ids=parent_ids, interfering=0.0))
    assert select_found(pairs).empty
    # Two calls, and a fan-out whose caller and three branches form six pairs, each in both orders. Timing can miss a
    # call to a function that runs all the time anyway. Recorded parents leave the pairs that rarely meet otherwise.
    related = pairs[pairs["status"] == "related"]
    if parent_ids:
        assert (related["effective_overlaps"] < 30).all()
    else:
        assert 12 <= len(related) <= 16


@pytest.mark.extended
@pytest.mark.parametrize(("victim", "aggressor"), [(0, 1), (5, 6)], ids=["caller and callee", "branches"])
def test_finds_a_slowdown_within_a_workflow(tmp_path, victim, aggressor):
    cluster = _Cluster(1, replace(SMALL, workflows=True, interfering=0.0))
    pair = [cluster.roles[victim], cluster.roles[aggressor]]
    cluster.popularity[:] = 1.0
    cluster.slowdown[*pair] = 0.6
    history = cluster.run()
    found = select_found(learn_pairs(history, tmp_path))
    assert found[["victim", "aggressor"]].to_numpy().tolist() == [[history.names[code] for code in pair]]


@pytest.mark.extended
def test_tail_effects_raise_the_95th_percentile_more_than_the_mean(tmp_path):
    _, pairs, scores = learn(tmp_path, replace(SMALL, tail_only=True))
    flagged = select_found(pairs)
    assert scores["precision"].value >= 0.9
    assert np.median(flagged["slowdown_p95"] / flagged["slowdown"]) > 1.2


@pytest.mark.extended
def test_logs_imported_after_training_raise_the_usable_share(tmp_path):
    history = simulate(1, replace(SMALL, activations=1_500, node_given=False, dispatch="random", invoker_logs=True))
    import_history(replace(history, invoker_log=[]), tmp_path)
    [before] = json.loads(run_command(tmp_path, "learn", "-o", "json"))
    assert "cold starts" not in before["message"]
    assert "usable share" in before["message"] and "import invoker-logs" in before["message"]

    lines = [line.replace("invoker-00-1-", "unknown-") for line in history.invoker_log]
    n_unknown = sum("sending" in line and "unknown-" in line for line in lines)
    (tmp_path / "log").write_text("\n".join(lines))
    run_command(tmp_path, "import", "invoker-logs", str(tmp_path / "log"), "--cluster", "simulated")
    [after] = json.loads(run_command(tmp_path, "learn", "-o", "json"))
    assert after["attribution"]["logged"] == len(history.nodes) - n_unknown
    assert f"{n_unknown} pod names in the invoker logs match no recorded placement" in after["message"]


@pytest.mark.extended
def test_warns_if_placements_are_incomplete(tmp_path):
    history = simulate(1, replace(SMALL, activations=600, node_given=False))
    n_pods = history.placements.num_rows
    import_history(replace(history, placements=history.placements.take(np.arange(0, n_pods, 2))), tmp_path)
    [report] = json.loads(run_command(tmp_path, "learn", "-o", "json"))
    assert f"{n_pods} cold starts but only {(n_pods + 1) // 2} recorded pods" in report["message"]
