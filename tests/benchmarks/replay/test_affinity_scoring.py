"""Test the simulated scheduler's affinity scores against cases calculated by hand."""

import numpy as np

from benchmarks.placement.replay.affinity_scoring import AffinityScorer
from rules.framework.advice import Expression, PodTerm, PreferredNodeTerm
from rules.view.node_arrays import index_nodes
from testbed.fakes.scenarios import node
from tests.support.scheduler_oracle import PREFERRED

HOST = "kubernetes.io/hostname"
NODES = index_nodes([node(f"n{number}") for number in range(4)], {})
ALL = np.ones(4, np.bool_)


def avoid(**weights):
    terms = [PodTerm(True, (Expression("app", "In", (app,)),), HOST, weight) for app, weight in weights.items()]
    return {"podAntiAffinity": {PREFERRED: [term.encoded.raw for term in terms]}}


def test_terms_of_the_new_pod_and_of_running_pods_are_added_and_scaled():
    scorer = AffinityScorer()
    for pod, (app, affinity, where) in enumerate([("a", avoid(new=40), 0), ("b", {}, 1), ("b", {}, 1), ("b", {}, 2)]):
        scorer.admit(pod, {"app": app}, affinity)
        scorer.bind(pod, where)
    scorer.admit(9, {"app": "new"}, avoid(a=60, b=10))
    # The sums of the weights are -100, -20, -10 and 0. The plugin's weight is 2.
    assert scorer.score(9, NODES, ALL).tolist() == [0, 160, 180, 200]
    assert scorer.score(9, NODES, np.array([False, True, True, True]))[1:].tolist() == [0, 100, 200]
    scorer.remove(1, 1)
    assert scorer.score(9, NODES, ALL).tolist() == [0, 180, 180, 200]


def test_node_terms_are_scaled_by_the_best_node():
    tiers = ((30, ("n0",)), (10, ("n0", "n1")))
    terms = [PreferredNodeTerm(weight, (Expression(HOST, "In", names),)).encoded.json for weight, names in tiers]
    scorer = AffinityScorer()
    scorer.admit(0, {}, {"nodeAffinity": {PREFERRED: terms}})
    assert scorer.score(0, NODES, ALL).tolist() == [200, 50, 0, 0]
