"""Candidate sets, and the combination of rule results."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rules.framework.result_combination import Candidates, SparseScores, combine, combine_shared
from tests.support.rule_results import FakeRuleResult


def allow(rule: str, *ids: int, size: int = 4, hard: bool = True) -> FakeRuleResult:
    return FakeRuleResult(rule, Candidates.from_ids(True, ids, size), hard=hard)


def deny(rule: str, *ids: int, size: int = 4, hard: bool = True) -> FakeRuleResult:
    return FakeRuleResult(rule, Candidates.from_ids(False, ids, size), hard=hard)


def allowed(combined) -> list[int]:
    return np.flatnonzero(combined.allowed).tolist()


@given(st.lists(st.booleans(), max_size=40))
def test_mask_round_trips_through_the_shorter_list(flags):
    mask = np.array(flags, dtype=bool)
    candidates = Candidates.from_mask(mask)
    assert candidates.mask().tolist() == flags
    assert candidates.denied().tolist() == [not flag for flag in flags]
    assert len(candidates) == sum(flags)
    assert len(candidates.ids) == min(sum(flags), len(flags) - sum(flags))


def test_names_are_looked_up_by_index():
    assert list(Candidates.from_ids(False, [2, 0, 2], 3).names(("a", "b", "c"))) == ["a", "c"]


def test_allow_lists_intersect_and_deny_lists_subtract():
    """The published example: allowing {A, B} and denying {B} out of [C, A, B] leaves A."""
    a, b, c = 0, 1, 2
    combined = combine([allow("hpa", a, b, size=3), deny("other", b, size=3), allow("group", c, a, b, size=3)], 3)
    assert allowed(combined) == [a]
    assert combined.emptied_by == ()


def test_scores_are_summed_and_rank_the_allowed_candidates():
    speed = FakeRuleResult("speed", scores=np.array([3.0, 1.0, 2.0, 9.0]))
    free = FakeRuleResult("room", scores=np.array([0.0, 5.0, 1.0, 0.0]))
    combined = combine([speed, free, deny("full", 3)], 4)
    assert combined.ranked().tolist() == [1, 0, 2]  # The scores are 6, 3 and 3. Ties are broken by index.
    assert combined.ranked(1).tolist() == [1]


def test_empty_result_names_a_minimal_set_of_rules():
    results = [allow("a", 0, 1), allow("b", 2, 3), deny("c", 0)]
    assert combine(results, 4).emptied_by == ("a", "b")
    alone = [allow("z"), allow("a", 0), allow("b", 1)]
    assert combine(alone, 4).emptied_by in [("z",), ("a", "b")]
    three = [deny("x", 0, 1), deny("y", 2), deny("z", 3), deny("w", 2, 0)]
    assert set(combine(three, 4).emptied_by) <= {"w", "x", "y", "z"}
    assert {"x", "z"} <= set(combine(three, 4).emptied_by)


@pytest.mark.parametrize(("remaining", "expected_ids", "relaxed"), [(1, [1], ()), (2, [0, 1], ("soft",))])
def test_soft_filter_is_ignored_if_too_few_remain(remaining, expected_ids, relaxed):
    combined = combine([allow("firm", 0, 1), allow("soft", 1, 2, hard=False)], 4, remaining)
    assert allowed(combined) == expected_ids
    assert combined.relaxed == relaxed


def test_soft_filter_never_empties_the_result():
    combined = combine([allow("firm", 0), deny("soft", 0, hard=False)], 4)
    assert allowed(combined) == [0]
    assert combined.emptied_by == ()


@st.composite
def _results(draw):
    size = draw(st.integers(1, 6))
    ids = st.lists(st.integers(0, size - 1), max_size=size)
    rules = draw(st.lists(st.tuples(st.booleans(), ids, st.booleans()), max_size=5))
    return size, [
        FakeRuleResult(f"r{i}", Candidates.from_ids(allow, ids, size), np.arange(size) * (i + 0.1), hard)
        for i, (allow, ids, hard) in enumerate(rules)
    ]


@pytest.mark.slow
@given(_results(), st.randoms(use_true_random=False))
def test_combination_is_independent_of_order_and_matches_set_operations(case, shuffler):
    size, results = case
    combined = combine(results, size)
    shuffled = list(results)
    shuffler.shuffle(shuffled)
    again = combine(shuffled, size)
    assert combined.allowed.tolist() == again.allowed.tolist()
    assert combined.scores.tolist() == again.scores.tolist()
    assert (combined.emptied_by, combined.relaxed) == (again.emptied_by, again.relaxed)

    def members(result):
        listed = set(result.candidates.ids.tolist())
        return listed if result.candidates.allow else set(range(size)) - listed

    expected = set(range(size))
    for result in results:
        if result.hard or result.rule not in combined.relaxed:
            expected &= members(result)
    assert set(allowed(combined)) == expected
    if not expected:
        named = [members(result) for result in results if result.rule in combined.emptied_by]
        assert named and not set.intersection(*named)
        for dropped in range(len(named)):
            rest = named[:dropped] + named[dropped + 1 :]
            assert not rest or set.intersection(*rest)


def test_grouped_scores_equal_dense_scores():
    rng = np.random.default_rng(5)
    size = 60
    group_of = rng.integers(0, 3, size).astype(np.int32)
    free, full = rng.integers(0, 4, size).astype(float), deny("full", *range(0, size, 7), size=size)
    shared = combine_shared([FakeRuleResult("room", scores=free), full], size)
    for defaults in ([5.0, 1.0, 9.0], [1.0, 5.0, 9.0], [5.0, 1.0, 9.0], [2.0, 2.0, 2.0]):
        results_by_group = []
        for name in ("interference", "speed"):
            ids = rng.choice(size, 8, replace=False)
            results_by_group.append(
                FakeRuleResult(
                    name, scores=SparseScores(np.array(defaults), ids, rng.integers(0, 12, 8).astype(float), group_of)
                )
            )
        expected_scores = free.copy()
        for result in results_by_group:
            dense = np.array(defaults)[group_of]
            dense[result.scores.ids] = result.scores.values
            expected_scores += dense
        combined = combine(results_by_group, size, shared=shared)
        assert combined.scores.tolist() == expected_scores.tolist()
        expected_ids = [number for number in range(size) if number % 7]
        assert sorted(combined.order.tolist()) == expected_ids
        assert expected_scores[combined.order].tolist() == sorted(expected_scores[expected_ids], reverse=True)
