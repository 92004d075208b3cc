"""A patch favours the best-ranked node, and its weights follow the harm."""

import itertools
import random
from dataclasses import replace

import jsonpatch
import msgspec
import pytest

from testbed.fakes.scenarios import (
    Scenario,
    make_workflow,
    node,
    pod,
    ranked_names,
    replica,
    running_pod,
    running_replica,
    workflow_pod,
)
from tests.support import scheduler_oracle
from tests.support.pod_validation import assert_valid_pod
from tests.support.scheduler_oracle import PREFERRED, assert_patch_favours

FUNCTIONS = [f"guest/f{number}" for number in range(6)]
WORKLOADS = [f"shop/deployment/w{number}" for number in range(6)]
SELECTORS = {name: {"matchLabels": {"app": name.rpartition("/")[2]}} for name in WORKLOADS}
WEB, HOG = WORKLOADS[:2]


def generate(kind: str, rng: random.Random) -> tuple[Scenario, dict]:
    """Return a cluster with node types, idle and busy pods and uncertain slowdowns, and a new pod for it."""
    names, run = (WORKLOADS, running_replica) if kind == "replica" else (FUNCTIONS, running_pod)
    labels = {"karpenter.sh/nodepool": "default"} if kind == "karpenter" else {}
    nodes = [
        node(f"n{number}", {**labels, "topology.kubernetes.io/zone": f"z{number % 2}", "gpu": gpu}, kind=gpu)
        for number, gpu in enumerate(rng.choices(["yes", "no"], k=rng.randint(2, 12)))
    ]
    places = [(rng.choice(nodes).name, rng.choice(names)) for _ in range(rng.randint(1, 5 * len(nodes)))]
    scenario = Scenario(
        nodes,
        pods=[run(name, where, number) for number, (where, name) in enumerate(places)],
        slowdowns={
            pair: {"slowdown": rng.lognormvariate(-1.0, 1.3), "probability": rng.choice([0.6, 0.99, 0.99])}
            for pair in itertools.product(names, names)
            if rng.random() < 0.4
        },
        medians={(names[0], "yes"): 100.0, (names[0], "no"): rng.choice([60.0, 100.0, 300.0])},
        concurrency={place: rng.choice([0.001, 0.05, 1.0, 3.0]) for place in places if kind != "replica"},
        load={candidate.name: rng.random() for candidate in nodes},
        selectors=SELECTORS if kind == "replica" else {},
    )
    if kind == "preferences":
        workflow = make_workflow(
            {"name": "f0", "preferredResources": {"gpu": True}}, {"name": "f1"}, together="should"
        )
        return replace(scenario, workflows=[workflow]), workflow_pod("f0")
    return scenario, replica(WEB) if kind == "replica" else pod("guest/new" if kind == "no history" else names[0])


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 20), marks=pytest.mark.slow)], ids=["few", "many"])
@pytest.mark.parametrize("kind", ["function", "no history", "preferences", "replica", "karpenter"])
def test_no_node_gets_more_than_the_best_ranked_one(kind, seeds):
    for seed in seeds:
        scenario, manifest = generate(kind, random.Random(seed))
        recommendation = scenario.advise(manifest)
        patched = jsonpatch.apply_patch(manifest, list(recommendation.patch))
        assert_valid_pod(patched)
        # With Karpenter, no term can name a node, so the sum cannot always be made to follow the scheduler's score.
        best = recommendation.nodes[0].name
        if kind != "replica":  # A replica's terms are capped, and its spreading comes before the ranking.
            assert_patch_favours(best, patched, scenario.nodes, scenario.pods, by_sum=kind != "karpenter")
        scores = [ranked.score for ranked in recommendation.nodes]
        assert scores == sorted(scores, reverse=True)


def sums(scenario: Scenario, manifest: dict) -> list[int]:
    patched = jsonpatch.apply_patch(manifest, list(scenario.advise(manifest).patch))
    return [scheduler_oracle.preference_score(patched, one, scenario.nodes, scenario.pods) for one in scenario.nodes]


IDLE_AGGRESSORS = Scenario(
    [node("A"), node("B")],
    pods=[*(running_pod("x", "A", number) for number in range(4)), running_pod("x", "B")],
    slowdowns={("f", "x"): {"slowdown": 1.0, "probability": 1.0}},
    concurrency={("A", "x"): 0.1, ("B", "x"): 1.0},
)


def test_idle_aggressors_on_the_best_node_are_accepted():
    """Anti-affinity would give A -200 and B -50, but its idle pods leave A a lead of 100 / 1.1 - 100 / 2 = 41."""
    assert ranked_names(IDLE_AGGRESSORS.advise(pod("f"))) == ["A", "B"]
    assert sums(IDLE_AGGRESSORS, pod("f")) == [41, 0]


def test_the_ranking_shows_that_spreading_comes_first():
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_replica(WEB, "A"), running_replica(HOG, "B")],
        slowdowns={(WEB, HOG): {"slowdown": 0.8, "probability": 1.0}},
        selectors=SELECTORS,
    )
    recommendation = scenario.advise(replica(WEB))
    with_replica, with_culprit = sums(scenario, replica(WEB))
    assert with_replica < with_culprit
    assert ranked_names(recommendation) == ["B", "A"]
    assert "score lowered" in recommendation.nodes[1].reasons[-1]
    assert "spread the replicas first" in recommendation.summary


def test_one_severe_aggressor_outweighs_several_mild_ones():
    mild = WORKLOADS[2]
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_replica(HOG, "A"), *(running_replica(mild, "B", number) for number in range(3))],
        slowdowns={(WEB, HOG): 5.0, (WEB, mild): 1.0},
        selectors=SELECTORS,
    )
    assert ranked_names(scenario.advise(replica(WEB))) == ["B", "A"]
    severe, several_mild = sums(scenario, replica(WEB))
    assert severe < several_mild


def test_slight_interference_does_not_override_preferred_hardware():
    scenario = Scenario(
        [node("A"), node("B", {"gpu": "yes"})],
        pods=[running_pod("x", "B")],
        slowdowns={("f", "x"): 0.03},
        workflows=[make_workflow({"name": "f", "preferredResources": {"gpu": True}})],
    )
    assert ranked_names(scenario.advise(workflow_pod("f"))) == ["B", "A"]
    assert sums(scenario, workflow_pod("f")) == [5, 50]


@pytest.mark.parametrize(("n_nodes", "ratio"), [(2, 1.25), (251, 2.0)])
def test_clearly_different_harms_never_share_a_weight(n_nodes, ratio):
    """Twenty aggressors cause from 5 % to 730 %, so each is close to the next, and the mildest round to zero."""
    slowdowns = {f"x{number}": 0.05 * 1.3**number for number in range(20)}
    scenario = Scenario(
        [node(f"n{number}") for number in range(n_nodes)],
        slowdowns={("f", name): slowdown for name, slowdown in slowdowns.items()},
    )
    weights = {
        name: term["weight"]
        for term in scenario.advise(pod("f")).affinity["podAntiAffinity"][PREFERRED]
        for name in term["podAffinityTerm"]["labelSelector"]["matchExpressions"][0]["values"]
    }
    for milder, worse in itertools.combinations(slowdowns, 2):
        assert weights[worse] - weights[milder] >= (slowdowns[worse] >= ratio * slowdowns[milder])
    assert max(weights.values()) == 100


def test_spreading_allows_for_the_heavier_term_of_the_aggressor():
    """A far worse aggressor scales the weight against hog down to 10. Hog's own term against web still has 50."""
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_replica(HOG, "B")],
        slowdowns={
            (WEB, other): {"slowdown": harm, "probability": 1.0} for other, harm in ((HOG, 1), (WORKLOADS[2], 10))
        },
        selectors=SELECTORS,
    )
    weights: dict[str, int] = {}
    for term in scenario.advise(replica(WEB)).affinity["podAntiAffinity"][PREFERRED]:
        app = term["podAffinityTerm"]["labelSelector"]["matchLabels"]["app"]
        weights[app] = weights.get(app, 0) + term["weight"]
    assert (weights["w1"], weights["w2"]) == (10, 100)
    assert weights["w0"] > 10 + 50


def test_best_node_with_an_aggressor_gets_no_term_against_it():
    """No term can select the worse aggressor on the other node."""
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("guest/f1", "A"), running_replica(HOG, "B")],
        slowdowns={("guest/f0", "guest/f1"): 0.3, ("guest/f0", HOG): 0.9},
        selectors=SELECTORS,
    )
    recommendation = scenario.advise(pod("guest/f0"))
    assert ranked_names(recommendation) == ["A", "B"]
    assert list(recommendation.affinity) == ["nodeAffinity"]
    assert any("no term avoids guest/f1, because A" in reason.sentence for reason in recommendation.reasons)


def test_aggressor_without_labels_is_avoided_through_its_node():
    name = "wskowdev-invoker-00-3-guest-crop"
    labels = {"name": name, "user-action-pod": "true"}
    aggressor = msgspec.structs.replace(running_pod("guest/crop", "A"), name=name, labels=labels)
    scenario = Scenario([node("A"), node("B")], pods=[aggressor], slowdowns={("guest/f0", "guest/images/crop"): 1.0})
    terms = scenario.advise(pod("guest/f0")).affinity["nodeAffinity"][PREFERRED]
    away = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["A"]}]}
    assert {"weight": 50, "preference": away} in terms
    # Anti-affinity to a weaker aggressor on the other node would cancel this term.
    scenario.pods.append(running_pod("guest/f1", "B"))
    scenario.slowdowns["guest/f0", "guest/f1"] = 0.3
    assert "'f1'" not in str(scenario.advise(pod("guest/f0")).affinity)
