"""Encoding a ranking as preferred terms, within the scheduler's comparison budget."""

import itertools

import numpy as np
import pytest

from rules.affinity.ranking_terms import count_scored_nodes, encode_ranking
from rules.framework.advice import Advice
from rules.framework.result_combination import combine
from rules.framework.score_scaling import PERCENT
from rules.view.node_arrays import index_nodes
from rules.view.policy_settings import Policy
from testbed.fakes.scenarios import node

#: Upper bound for the number of scored nodes times the number of values in the terms.
MAX_COMPARISONS = 2000


TYPE = "node.kubernetes.io/instance-type"


def ranked(count, scores, labels=lambda number: {}, pace=None):
    nodes = index_nodes([node(f"n{number:04d}", labels(number)) for number in range(count)], {})
    result = Advice("one", None, np.array(scores, dtype=np.float64) * PERCENT)
    return nodes, encode_ranking(
        nodes, combine([result], count), np.array(pace or [1] * count), Policy(mode="prefer")
    )


def total_weight(nodes, ranking, number):
    """Return the sum of the weights of the terms that a node matches."""
    return sum(
        term.weight
        for term in ranking.terms
        if all(
            (nodes.names[number] in expression.values) == (expression.operator == "In")
            if expression.field
            else (
                nodes.labels[expression.key].values[nodes.labels[expression.key].codes[number]] in expression.values
            )
            == (expression.operator == "In")
            for expression in term.expressions
        )
    )


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [(1, 1), (99, 99), (100, 100), (150, 100), (400, 188), (1000, 420), (5000, 500), (6250, 312)],
)
def test_number_of_scored_nodes(nodes, expected):
    """As documented: all below 100 nodes, and otherwise (50 - n / 125) %, but at least 5 % and 100."""
    assert count_scored_nodes(nodes) == expected


@pytest.mark.parametrize("count", [20, 99, 400, 1000, 3000])
def test_comparisons_are_bounded(count):
    _, ranking = ranked(count, np.random.default_rng(count).permutation(count) / count * 100)
    values = sum(len(expression.values) for term in ranking.terms for expression in term.expressions)
    assert 1 <= len(ranking.terms) <= 5
    # Five names are always allowed. Two denied names cost as much as one allowed name.
    assert values <= max(2 * MAX_COMPARISONS / count_scored_nodes(count), 2 * 5)
    assert values <= 50 * 5


def test_few_best_nodes_get_one_field_term_each():
    scores = np.zeros(1000)
    scores[[7, 70, 700]] = 50
    _, ranking = ranked(1000, scores)
    assert [[(expression.key, expression.values) for expression in term.expressions] for term in ranking.terms] == [
        [("metadata.name", (f"n{number:04d}",))] for number in (7, 70, 700)
    ]
    assert {term.weight for term in ranking.terms} == {50}
    assert set(ranking.top[:3].tolist()) == {7, 70, 700}


def test_better_node_never_has_a_lower_weight():
    rng = np.random.default_rng(1)
    for count, distinct in itertools.product((5, 30, 120, 1000), (False, True)):
        scores = rng.permutation(count) if distinct else rng.integers(0, 40, count)
        nodes, ranking = ranked(count, scores, lambda number: {"kind": f"k{number % 3}"})
        weights = np.array([total_weight(nodes, ranking, number) for number in range(count)])
        order = np.lexsort((weights, scores))
        assert (np.diff(weights[order]) >= 0).all()
        assert weights[scores.argmax()] > weights[scores.argmin()]


def test_the_instance_type_separates_the_slow_half_of_a_large_cluster():
    _, ranking = ranked(1000, [90, 10] * 500, lambda number: {TYPE: f"k{number % 2}"}, [1, 9] * 500)
    [term] = ranking.terms
    assert [(expression.key, expression.operator, expression.values) for expression in term.expressions] == [
        (TYPE, "In", ("k0",))
    ]
    assert term.weight == 80


@pytest.mark.parametrize("key", ["karpenter.sh/capacity-type", "pool", TYPE])
def test_a_label_that_only_happens_to_separate_the_nodes_is_not_selected(key):
    _, ranking = ranked(6, [90, 10] * 3, lambda number: {key: f"k{number % 2}"})
    assert {expression.key for term in ranking.terms for expression in term.expressions} == {"metadata.name"}


def test_top_nodes_are_extended_if_the_scheduler_samples():
    scores = np.zeros(1000)
    scores[3], scores[4:20] = 90, 80
    _, ranking = ranked(1000, scores)
    # 0.58 ** 5 = 0.066 and 0.58 ** 6 = 0.038, so the sample contains one of six nodes with a probability above 95 %.
    assert len(ranking.top) == 6
    assert ranking.top[0] == 3
    _, small = ranked(50, scores[:50])
    assert small.top.tolist() == [3]


@pytest.mark.parametrize(("count", "operators"), [(1000, {"In"}), (20, {"In", "NotIn"})])
def test_tier_with_little_gain_is_dropped_in_a_large_cluster(count, operators):
    """One node scores 100, three score 40 and the rest 50.

    Among 1,000 nodes, the best one is sampled with probability 0.42 and gains 0.42 * 50 points. The tier of the 997
    better nodes gains only 10 * 3 / 1,000. Among 20 nodes, it gains 1.9.
    """
    scores = np.full(count, 50.0)
    scores[7], scores[[2, 3, 5]] = 100.0, 40.0
    _, ranking = ranked(count, scores)
    assert {term.expressions[0].operator for term in ranking.terms} == operators
