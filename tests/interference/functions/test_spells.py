"""Test the model on neighbours that stay for many runs, and on node types on which every neighbour hurts."""

from itertools import combinations

import numpy as np
import pandas as pd
import pytest

from benchmarks.accuracy.inputs import run_command
from colocation_advisor import FunctionInterferenceModel
from testbed.simulation.spells import Spell, name_function, schedule_spells

pytestmark = pytest.mark.slow

N = 20
#: How much more than on the average node any neighbour costs on each of four nodes.
CONTENTION = np.array([0.25, 0.25, 1.0, 2.5])


def meet(slowdown, rng, contention=(1.0, 1.0), drift=0.0, nodes_of=None):
    """Each function runs alone on each of its nodes, and each pair meets once. Each spell has its own drift."""
    nodes_of = {function: set(range(len(contention))) for function in range(N)} | (nodes_of or {})
    spells = [Spell(node, {function: 0.0}) for function in range(N) for node in sorted(nodes_of[function])]
    for first, second in combinations(range(N), 2):
        node = rng.choice(sorted(nodes_of[first] & nodes_of[second]))
        sides = {first: slowdown[first, second], second: slowdown[second, first]}
        spells.append(Spell(node, {function: contention[node] * size for function, size in sides.items()}))
    for _, slowdowns in spells:
        slowdowns.update({function: (1 + size) * rng.lognormal(0, drift) - 1 for function, size in slowdowns.items()})
    return schedule_spells(spells, rng)


def read_sensitivities(model):
    return model.factors_["sensitivity"][list(map(name_function, range(N)))].to_numpy()


@pytest.mark.extended
@pytest.mark.parametrize("largest", [0.4, 3.0])
def test_the_controls_for_time_do_not_absorb_slowdowns_that_last(largest):
    rng = np.random.default_rng(0)
    sensitivity = np.linspace(largest / 2, largest, N)
    model = FunctionInterferenceModel().fit(meet(np.outer(sensitivity, np.ones(N)), rng))
    assert read_sensitivities(model) == pytest.approx(sensitivity, rel=0.15)


@pytest.mark.extended
@pytest.mark.parametrize(("drift", "max_share"), [(0.03, 0.02), (0.1, 0.15)])
def test_a_duration_that_changes_with_every_spell_accuses_few_neighbours(drift, max_share):
    """With a drift of 10 %, about a third of the pairs are 5 % slower than the two spells alone, by chance."""
    pairs = FunctionInterferenceModel().fit(meet(np.zeros((N, N)), np.random.default_rng(0), drift=drift)).pairs_
    assert pairs["verdict"].eq("found").mean() < max_share


def learn(folder, runs):
    """Return the view ``pairs`` with a column for each node type."""
    runs.to_parquet(folder / "runs.parquet")
    run_command(folder, "import", "activations", str(folder / "runs.parquet"), "--cluster", "lab")
    run_command(folder, "learn")
    by_type = ", ".join(f"(slowdown_by_node_type ->> 'n{node}')::DOUBLE AS n{node}" for node in range(4))
    query = f"SELECT *, {by_type} FROM pairs WHERE victim <> aggressor"
    (folder / "pairs.csv").write_text(run_command(folder, "sql", query, "-o", "csv"))
    return pd.read_csv(folder / "pairs.csv")


@pytest.mark.extended
def test_a_pair_is_not_blamed_for_the_node_type_on_which_it_met(tmp_path):
    runs = meet(np.full((N, N), 0.3), np.random.default_rng(0), CONTENTION, nodes_of={0: {3}})
    pairs = learn(tmp_path, runs.assign(node_type=runs["node"]))
    pinned = pairs[pairs["victim"] == name_function(0)]
    others = pairs.drop(pinned.index)
    average = np.mean(0.3 * CONTENTION)
    assert others["slowdown"].quantile([0.05, 0.95]).tolist() == pytest.approx([average] * 2, rel=0.2)
    assert others[["n0", "n1", "n2", "n3"]].median().tolist() == pytest.approx(0.3 * CONTENTION, rel=0.15)
    # A victim that ran on one type keeps what was measured there.
    assert pinned["slowdown"].median() == pytest.approx(0.75, rel=0.1)
    assert pinned["n3"].tolist() == pytest.approx(pinned["slowdown"].tolist())
    assert pinned["n0"].isna().all()


@pytest.mark.extended
def test_predict_gives_the_slowdown_on_a_node_type():
    runs = meet(np.full((N, N), 0.3), np.random.default_rng(0), CONTENTION)
    model = FunctionInterferenceModel().fit(runs.assign(node_type=runs["node"]))
    pairs = model.pairs_.query("victim != aggressor")
    on_types = [np.median(model.predict(pairs.assign(node_type=f"n{node}"))) for node in range(4)]
    assert on_types == pytest.approx(0.3 * CONTENTION, rel=0.15)
    for unknown in ("new", None):
        assert model.predict(pairs.assign(node_type=unknown)).tolist() == pairs["slowdown"].tolist()


@pytest.mark.extended
def test_a_culprit_that_ran_on_one_type_does_not_make_that_type_contended(tmp_path):
    slowdown = np.zeros((N, N))
    slowdown[:, 0] = 0.5
    runs = meet(slowdown, np.random.default_rng(0), np.ones(4), nodes_of={0: {3}})
    pairs = learn(tmp_path, runs.assign(node_type=runs["node"]))
    found = pairs[pairs["verdict"] == "found"]
    assert set(found["aggressor"]) == {name_function(0)}
    assert found["slowdown"].median() == pytest.approx(0.5, rel=0.1)
    assert pairs["slowdown_by_node_type"].isna().all()


ODD_TYPES = {
    "one type": lambda runs: "only",
    "a type with one run": lambda runs: runs["node"].where(runs.index > 0, "rare"),
    "nodes without a type": lambda runs: runs["node"].where(runs["node"] == "n0"),
}


@pytest.mark.extended
@pytest.mark.parametrize("choose_types", ODD_TYPES.values(), ids=ODD_TYPES)
def test_odd_node_types_change_no_verdict(choose_types):
    slowdown = np.zeros((N, N))
    slowdown[:5, -1] = 0.4
    runs = meet(slowdown, np.random.default_rng(0))
    pairs = FunctionInterferenceModel().fit(runs.assign(node_type=choose_types(runs))).pairs_
    found = pairs[pairs["verdict"] == "found"]
    assert set(found["aggressor"]) == {name_function(N - 1)}
    assert found["slowdown"].tolist() == pytest.approx([0.4] * 5, rel=0.15)


def test_a_neighbour_that_is_always_there_is_not_accused():
    runs = meet(np.zeros((N, N)), np.random.default_rng(0))
    first, last = runs["start"].min(), runs["end"].max()
    steady = {"activation_id": "steady", "function": "guest/steady", "node": "n0", "start": first, "end": last}
    runs = pd.concat([runs, pd.DataFrame([steady])], ignore_index=True)
    pairs = FunctionInterferenceModel().fit(runs.assign(node_type=runs["node"])).pairs_
    assert set(pairs["verdict"][pairs["aggressor"] == "guest/steady"]) == {"unknown"}
    assert not pairs["verdict"].eq("found").any()
