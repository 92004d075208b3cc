"""The partition document."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rules.framework.advice import Advice
from rules.framework.result_combination import Combined, combine
from rules.hpa.candidate_list_format import Partition, render_partition
from tests.support.requirements.fleets import parse_candidates, to_mask

CLUSTERS = ("A", "B", "C", "D")


def combined(*allowed: str, scores: tuple[float, ...] = (0.0,) * 4) -> Combined:
    ids = [CLUSTERS.index(name) for name in allowed]
    return combine([Advice("sizes", to_mask(True, ids, 4), np.array(scores))], 4)


def partition(app: str, *allowed: str, count: int = 1, scores: tuple[float, ...] = (0.0,) * 4) -> Partition:
    return Partition(app, combined(*allowed, scores=scores), count)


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
    result = combine([Advice("sizes", to_mask(True, [0], 1), np.zeros(1))], 1)
    assert render_partition(Partition("a", result), ("A",)) == {"replication-count": 1, "allow": ["A"]}


@given(st.sets(st.sampled_from(CLUSTERS)), st.booleans())
def test_both_forms_denote_the_same_set(names, ranked):
    written = partition("a", *sorted(names), scores=(1.0, 2.0, 3.0, 4.0) if ranked else (0.0,) * 4)
    [(count, read)] = parse_candidates({"a": render_partition(written, CLUSTERS)}, CLUSTERS).values()
    assert count == 1
    assert {CLUSTERS[number] for number in np.flatnonzero(read).tolist()} == names


def test_controller_results_intersect_and_an_empty_result_names_them():
    """Published: allow {A,B} and deny {B} out of the group [C,A,B] leave A; allow {A} and deny {A} leave nothing."""
    answers = {
        "hpa": {"a": {"replication-count": 1, "allow": ["A", "B"]}},
        "other": {"a": {"deny": ["B"]}},
        "group": {"a": {"allow": ["C", "A", "B"]}},
    }
    read = [Advice(name, parse_candidates(item, CLUSTERS)["a"][1]) for name, item in answers.items()]
    assert render_partition(Partition("a", combine(read, 4)), CLUSTERS)["allow"] == ["A"]
    conflict = [Advice(name, to_mask(allow, [0], 4)) for name, allow in (("hpa", True), ("other", False))]
    assert combine(conflict, 4).emptied_by == ("hpa", "other")
