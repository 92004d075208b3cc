"""Terms on OpenWhisk's labels are merged as far as they still select only the requested functions."""

import itertools

import pytest

from rules.affinity.pod_terms import anti_affinity_terms
from rules.view.policy_settings import Policy

FUNCTIONS = frozenset({"a/x", "a/y", "b/y", "b/z", "c/w", "bare"})


def openwhisk_terms(functions, weight):
    """Return the terms on OpenWhisk's labels."""
    _, *terms = anti_affinity_terms(
        functions, Policy(), weight=weight, all_namespaces=False, function_exists=FUNCTIONS.__contains__
    )
    return [{expression.key: expression.values for expression in term.expressions} for term in terms]


def selected_functions(functions, weight):
    """Return the functions whose pods match a term on OpenWhisk's labels."""
    return {
        name
        for name in FUNCTIONS
        for term in openwhisk_terms(functions, weight)
        if name.rpartition("/")[2] in term["openwhisk/action"]
        and name.rpartition("/")[0] in term.get("openwhisk/namespace", (name.rpartition("/")[0],))
    }


def test_namespaces_without_common_actions_share_a_term():
    [term] = openwhisk_terms(["a/x", "b/z"], 50)
    assert term == {
        "openwhisk/action": ("x", "z"),
        "openwhisk/namespace": ("a", "b"),
        "colocation.internal/function": (),
    }


def test_namespaces_are_not_merged_if_another_function_would_match():
    # One term for x and y in a and b would also select a/y.
    assert len(openwhisk_terms(["a/x", "b/y"], 50)) == 2


@pytest.mark.parametrize("weight", [50, None])
@pytest.mark.parametrize("count", range(1, len(FUNCTIONS) + 1))
def test_terms_select_exactly_the_requested_functions(count, weight):
    for chosen in itertools.combinations(sorted(FUNCTIONS - {"bare"}), min(count, 5)):
        assert selected_functions(chosen, weight) == set(chosen)


def test_required_terms_are_never_merged():
    # A merged required term would also exclude c/x, which may be created later.
    assert len(openwhisk_terms(["a/x", "c/w"], None)) == 2
