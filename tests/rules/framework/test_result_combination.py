"""The combination of rule results."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rules.framework.advice import Advice
from rules.framework.result_combination import combine
from tests.support.requirements.fleets import to_mask


def allow(rule: str, *ids: int, size: int = 4, hard: bool = True) -> Advice:
    return Advice(rule, to_mask(True, ids, size), hard=hard)


def deny(rule: str, *ids: int, size: int = 4, hard: bool = True) -> Advice:
    return Advice(rule, to_mask(False, ids, size), hard=hard)


def allowed(combined) -> list[int]:
    return np.flatnonzero(combined.allowed).tolist()


def test_allow_lists_intersect_and_deny_lists_subtract():
    """The published example: allowing {A, B} and denying {B} out of [C, A, B] leaves A."""
    a, b, c = 0, 1, 2
    combined = combine([allow("hpa", a, b, size=3), deny("other", b, size=3), allow("group", c, a, b, size=3)], 3)
    assert allowed(combined) == [a]
    assert combined.emptied_by == ()


def test_scores_are_summed_and_rank_the_allowed_candidates():
    speed = Advice("speed", scores=np.array([3.0, 1.0, 2.0, 9.0]))
    free = Advice("room", scores=np.array([0.0, 5.0, 1.0, 0.0]))
    combined = combine([speed, free, deny("full", 3)], 4)
    assert combined.order.tolist() == [1, 0, 2]  # The scores are 6, 3 and 3. Ties are broken by index.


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
        Advice(f"r{i}", to_mask(allow, ids, size), np.arange(size) * (i + 0.1), hard=hard)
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
        return set(np.flatnonzero(result.candidates).tolist())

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
