"""The partition document, and the separation of applications that must not share clusters."""

from itertools import combinations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.errors import BadInput
from rules.framework.result_combination import Candidates, Combined, combine
from rules.hpa.candidate_list_format import (
    Partition,
    SharingRule,
    parse_candidates,
    parse_sharing_rules,
    render_partition,
)
from rules.hpa.cluster_sharing import separate_apps
from tests.support.rule_results import FakeRuleResult

CLUSTERS = ("A", "B", "C", "D")


def combined(*allowed: str, scores: tuple[float, ...] = (0.0,) * 4) -> Combined:
    ids = [CLUSTERS.index(name) for name in allowed]
    return combine([FakeRuleResult("sizes", Candidates.from_ids(True, ids, 4), np.array(scores))], 4)


def partition(app: str, *allowed: str, count: int = 1, scores: tuple[float, ...] = (0.0,) * 4) -> Partition:
    return Partition(app, combined(*allowed, scores=scores), count)


def clusters(partition: Partition) -> set[str]:
    return {CLUSTERS[number] for number in partition.combined.order.tolist()}


def test_ranked_clusters_are_allowed_in_the_order_of_their_rank():
    """The published example: B has the optional device and ranks before A; C lacks a mandatory one."""
    ranked = partition("fwall", "A", "B", scores=(0.0, 9.0, 0.0, 0.0))
    assert render_partition(ranked, CLUSTERS) == {"replication-count": 1, "allow": ["B", "A"]}


@pytest.mark.parametrize(
    ("allowed", "expected"),
    [
        ("A", {"allow": ["A"]}),
        ("AB", {"allow": ["A", "B"]}),
        ("ABD", {"deny": ["C"]}),
        ("ABCD", {"deny": []}),
        ("", {"allow": []}),
    ],
)
def test_shorter_list_is_written_for_equal_scores(allowed, expected):
    assert render_partition(partition("a", *allowed, count=2), CLUSTERS) == {"replication-count": 2, **expected}


def test_single_cluster_is_listed_explicitly():
    result = combine([FakeRuleResult("sizes", Candidates.from_ids(True, [0], 1), np.zeros(1))], 1)
    assert render_partition(Partition("a", result), ("A",)) == {"replication-count": 1, "allow": ["A"]}


@given(st.sets(st.sampled_from(CLUSTERS)), st.booleans())
def test_both_forms_denote_the_same_set(names, ranked):
    written = partition("a", *sorted(names), scores=(1.0, 2.0, 3.0, 4.0) if ranked else (0.0,) * 4)
    [(count, read)] = parse_candidates({"a": render_partition(written, CLUSTERS)}, CLUSTERS).values()
    assert count == 1
    assert {CLUSTERS[number] for number in np.flatnonzero(read.mask()).tolist()} == names


def test_controller_results_intersect_and_an_empty_result_names_them():
    """Published: allow {A,B} and deny {B} out of the group [C,A,B] leave A; allow {A} and deny {A} leave nothing."""
    answers = {
        "hpa": {"a": {"replication-count": 1, "allow": ["A", "B"]}},
        "other": {"a": {"deny": ["B"]}},
        "group": {"a": {"allow": ["C", "A", "B"]}},
    }
    read = [FakeRuleResult(name, parse_candidates(item, CLUSTERS)["a"][1]) for name, item in answers.items()]
    assert render_partition(Partition("a", combine(read, 4)), CLUSTERS)["allow"] == ["A"]
    conflict = [
        FakeRuleResult(name, Candidates.from_ids(allow, [0], 4)) for name, allow in (("hpa", True), ("other", False))
    ]
    assert combine(conflict, 4).emptied_by == ("hpa", "other")


def test_unknown_cluster_names_are_ignored():
    read = parse_candidates({"a": {"allow": ["A", "gone"]}, "b": {"deny": ["gone"]}}, CLUSTERS)
    assert [len(result) for _, result in read.values()] == [1, 4]


@pytest.mark.parametrize(
    ("document", "message"),
    [
        ({"a": ["A"]}, "a: must be an object"),
        ({"a": {}}, "a: set exactly one of allow and deny"),
        ({"a": {"allow": [], "deny": []}}, "a: set exactly one of allow and deny"),
        ({"a": {"allow": "A"}}, "a: allow: must be a list of names"),
        ({"a": {"deny": [1]}}, "a: deny: must be a list of names"),
        ({"a": {"allow": ["A"], "replication-count": 0}}, "a: replication-count: 0 is not a positive integer"),
        ({"a": {"allow": ["A"], "replicas": 1}}, "a: replicas: no such field"),
    ],
)
def test_errors_name_the_app_and_field(document, message):
    with pytest.raises(BadInput, match=message):
        parse_candidates(document, CLUSTERS)


def test_sharing_rules_reject_a_count():
    with pytest.raises(BadInput, match="a: replication-count: no such field"):
        parse_sharing_rules({"a": {"allow": ["b"], "replication-count": 1}})


def test_sharing_rule_allow_and_deny_lists():
    allowing, denying = parse_sharing_rules({"a": {"allow": ["b"]}, "c": {"deny": ["b"]}})
    assert [allowing.admits(name) for name in "bcd"] == [True, False, False]
    assert [denying.admits(name) for name in "abd"] == [True, False, True]


def test_apps_that_contend_get_disjoint_clusters():
    separated = separate_apps(
        [partition("a", *"ABCD"), partition("b", *"ABCD")], parse_sharing_rules({"a": {"deny": ["b"]}})
    )
    a, b = map(clusters, separated.partitions)
    assert a and b and not a & b
    assert a | b == set("ABCD")
    assert separated.unplaced == ()


def test_compatible_apps_keep_all_their_clusters():
    separated = separate_apps(
        [partition("a", *"ABC"), partition("b", *"ABD")], parse_sharing_rules({"a": {"allow": ["b"]}})
    )
    assert [clusters(part) for part in separated.partitions] == [set("ABC"), set("ABD")]


def test_the_app_with_less_to_choose_from_is_served_first():
    """a ranks A first, but b can go nowhere else."""
    preferring = partition("a", "A", "B", scores=(9.0, 0.0, 0.0, 0.0))
    separated = separate_apps([preferring, partition("b", "A")], parse_sharing_rules({"b": {"deny": ["a"]}}))
    assert [clusters(part) for part in separated.partitions] == [{"B"}, {"A"}]


def test_too_few_clusters_reports_the_conflicting_apps():
    three = [partition(app, "A", "B") for app in "abc"]
    alone = parse_sharing_rules({app: {"allow": []} for app in "abc"})
    [unplaced] = separate_apps([*three, partition("d", "D")], alone).unplaced
    # d has no rule itself, but the others exclude it, so it is part of the conflict.
    assert unplaced.apps == ("a", "b", "c", "d")
    assert not unplaced.undecided


def test_app_without_clusters_reports_the_rules_that_removed_them():
    empty = combine(
        [
            FakeRuleResult("cpu", Candidates.from_ids(True, [0], 4)),
            FakeRuleResult("gpu", Candidates.from_ids(True, [1], 4)),
        ],
        4,
    )
    [unplaced] = separate_apps([Partition("a", empty), partition("b", "A")], ()).unplaced
    assert (unplaced.apps, unplaced.rules) == (("a",), ("cpu", "gpu"))


@st.composite
def _contentions(draw):
    apps = [f"a{number}" for number in range(draw(st.integers(2, 4)))]
    parts = []
    for app in apps:
        names = draw(st.sets(st.sampled_from(CLUSTERS), min_size=1))
        scores = tuple(float(score) for score in draw(st.lists(st.integers(0, 2), min_size=4, max_size=4)))
        parts.append(partition(app, *sorted(names), count=draw(st.integers(1, len(names))), scores=scores))
    rules = {
        app: {draw(st.sampled_from(["allow", "deny"])): sorted(draw(st.sets(st.sampled_from(apps))))}
        for app in draw(st.sets(st.sampled_from(apps)))
    }
    return parts, parse_sharing_rules(rules)


def _contend(one: str, other: str, rules: tuple[SharingRule, ...]) -> bool:
    by_app = {rule.app: rule for rule in rules}
    return any(a in by_app and not by_app[a].admits(b) for a, b in ((one, other), (other, one)))


def _possible(parts: list[Partition], rules: tuple[SharingRule, ...], chosen: tuple[set[str], ...] = ()) -> bool:
    """Return whether all applications can be separated, by trying every choice."""
    if len(chosen) == len(parts):
        return True
    here = parts[len(chosen)]
    occupied = set().union(
        *(used for other, used in zip(parts, chosen, strict=False) if _contend(here.app, other.app, rules))
    )
    choices = combinations(sorted(clusters(here) - occupied), here.count)
    return any(_possible(parts, rules, (*chosen, set(choice))) for choice in choices)


@settings(max_examples=100, deadline=None)
@given(_contentions(), st.randoms(use_true_random=False))
def test_separation_agrees_with_brute_force(drawn, shuffler):
    parts, rules = drawn
    separated = separate_apps(parts, rules)
    assert (separated.unplaced == ()) == _possible(parts, rules)
    shuffled = list(parts)
    shuffler.shuffle(shuffled)
    assert [clusters(part) for part in separate_apps(shuffled, rules).partitions] == [
        *map(clusters, separated.partitions)
    ]
    if separated.unplaced:
        return
    remaining = {part.app: clusters(part) for part in separated.partitions}
    for before in parts:
        after = remaining[before.app]
        assert after <= clusters(before)
        assert len(after) >= before.count
        for other in parts:
            if other.app != before.app and _contend(before.app, other.app, rules):
                assert not after & remaining[other.app]
        # A cluster is only removed if a conflicting application has it.
        for left in clusters(before) - after:
            assert any(left in remaining[other.app] and _contend(before.app, other.app, rules) for other in parts)


def test_100000_clusters_are_distributed_among_twenty_apps():
    """Two conflicting groups of applications each get about half of the clusters."""
    size, rng = 100_000, np.random.default_rng(0)
    parts = []
    for number in range(20):
        opinion = FakeRuleResult(
            "r", Candidates.from_mask(rng.random(size) < 0.9), rng.integers(0, 100, size).astype(float)
        )
        parts.append(Partition(f"a{number:02}", combine([opinion], size), 3))
    odd = [part.app for part in parts[1::2]]
    separated = separate_apps(parts, parse_sharing_rules({part.app: {"deny": odd} for part in parts[::2]}))
    assert separated.unplaced == ()
    used = [np.zeros(size, dtype=bool) for _ in range(2)]
    for number, part in enumerate(separated.partitions):
        assert 40_000 < len(part.combined.order) < 60_000
        used[number % 2] |= part.combined.allowed
    assert not (used[0] & used[1]).any()
