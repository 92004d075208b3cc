"""Required constraints between pods, checked against worked cases and the scheduler oracle."""

from typing import Any

import jsonpatch
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.objects import pod_from_mapping
from rules.recommend import Recommendation, recommend
from rules.view.policy_settings import Policy
from rules.view.view import load_view
from testbed.fakes.scenarios import (
    NOW,
    Scenario,
    critical_action,
    make_workflow,
    node,
    pod,
    ranked_names,
    workflow_pod,
)
from tests.support import scheduler_oracle
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

NODES = [
    node("A", {"zone": "z1"}),
    node("B", {"zone": "z1"}),
    node("C", {"zone": "z2"}),
    node("D"),
]
PREFIX = "colocation.internal"


def term(
    key: str = "kubernetes.io/hostname", /, namespaces: list[str] | None = None, **labels: str
) -> dict[str, Any]:
    result: dict[str, Any] = {"labelSelector": {"matchLabels": labels}, "topologyKey": key}
    return result if namespaces is None else {**result, "namespaces": namespaces}


def affinity(near: Any = (), apart: Any = ()) -> dict[str, Any]:
    kinds = {"podAffinity": list(near), "podAntiAffinity": list(apart)}
    return {"affinity": {kind: {REQUIRED: terms} for kind, terms in kinds.items() if terms}}


def pod_on(where: str, namespace: str = "ow", spec: dict[str, Any] | None = None, **labels: str) -> dict[str, Any]:
    """Return the manifest of a pod that runs on the given node."""
    return {
        "metadata": {"name": f"p-{where}", "namespace": namespace, "labels": labels},
        "spec": {"nodeName": where, "containers": [], **(spec or {})},
        "status": {"phase": "Running"},
    }


def advise(
    manifest: dict[str, Any], *running: dict[str, Any], mode: Any = "prefer", **scenario_fields: Any
) -> Recommendation:
    return Scenario(NODES, pods=[pod_from_mapping(other_pod) for other_pod in running], **scenario_fields).advise(
        manifest, mode
    )


def new_pod(spec: dict[str, Any] | None = None, **labels: str) -> dict[str, Any]:
    return pod(labels=labels, spec=spec or {})


def spread(key: str = "zone", skew: int = 1, **more: Any) -> dict[str, Any]:
    constraint = {"maxSkew": skew, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule",
                  "labelSelector": {"matchLabels": {"app": "web"}}, **more}  # fmt: skip
    return {"topologySpreadConstraints": [constraint]}


def test_affinity_allows_the_domain_of_the_matching_pod():
    recommendation = advise(new_pod(affinity(near=[term("zone", app="db")])), pod_on("A", app="db"))
    assert set(ranked_names(recommendation)) == {"A", "B"}
    assert any("affinity to other pods allows 2 of 4" in reason.sentence for reason in recommendation.reasons)


def test_one_pod_must_match_all_affinity_terms():
    """Two pods that each match one of the terms are not enough."""
    wanted = affinity(near=[term(app="db"), term(tier="fast")])
    assert not advise(new_pod(wanted), pod_on("A", app="db"), pod_on("A", tier="fast")).satisfiable
    assert ranked_names(advise(new_pod(wanted), pod_on("A", app="db", tier="fast"))) == ["A"]


def test_first_pod_of_a_group_may_use_any_domain():
    wanted = affinity(near=[term("zone", app="db")])
    assert set(ranked_names(advise(new_pod(wanted, app="db")))) == {"A", "B", "C"}
    assert not advise(new_pod(wanted, app="web")).satisfiable


def test_anti_affinity_excludes_the_domain():
    recommendation = advise(new_pod(affinity(apart=[term("zone", app="db")])), pod_on("A", app="db"))
    assert set(ranked_names(recommendation)) == {"C", "D"}


def test_anti_affinity_of_a_running_pod_applies_to_the_new_pod():
    loner = pod_on("A", spec=affinity(apart=[term("zone", app="web")]), app="loner")
    assert set(ranked_names(advise(new_pod(app="web"), loner))) == {"C", "D"}
    assert set(ranked_names(advise(new_pod(app="other"), loner))) == {"A", "B", "C", "D"}


@pytest.mark.parametrize(
    ("scope", "expected"),
    [
        ({}, "ABCD"),
        ({"namespaces": ["ow"]}, "BCD"),
        ({"namespaceSelector": {}}, "BCD"),
        ({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "ow"}}}, "BCD"),
        ({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "else"}}}, "ABCD"),
    ],
)
def test_term_applies_to_its_namespaces(scope, expected):
    loner = pod_on("A", "team", affinity(apart=[{**term(app="web"), **scope}]))
    assert set(ranked_names(advise(new_pod(app="web"), loner))) == set(expected)


def by_label(**selector: Any) -> dict[str, Any]:
    return {**term(app="web"), "namespaceSelector": selector}


GOLD = {"matchLabels": {"tier": "gold"}}
NOT_GOLD = {"matchExpressions": [{"key": "tier", "operator": "NotIn", "values": ["gold"]}]}
LABELLED = {"matchExpressions": [{"key": "tier", "operator": "Exists"}]}
BARE = {"matchExpressions": [{"key": "tier", "operator": "DoesNotExist"}]}


@pytest.mark.parametrize(
    ("selector", "labels", "expected"),
    [
        (GOLD, {"tier": "gold"}, "BCD"),
        (GOLD, {"tier": "iron"}, "ABCD"),
        (GOLD, {}, "ABCD"),
        (NOT_GOLD, {"tier": "gold"}, "ABCD"),
        (NOT_GOLD, {}, "BCD"),
        (LABELLED, {"tier": ""}, "BCD"),
        (BARE, {}, "BCD"),
        (BARE, {"tier": "gold"}, "ABCD"),
        # If the namespace's labels are unknown, the selector may match, so the node is avoided.
        (GOLD, None, "BCD"),
        (NOT_GOLD, None, "BCD"),
        ({"matchLabels": {"tier": "gold", "kubernetes.io/metadata.name": "else"}}, None, "ABCD"),
    ],
)
def test_namespace_selector_matches_namespace_labels(selector, labels, expected):
    """The pod on A has anti-affinity with a namespace selector. The new pod is in namespace ow."""
    loner = pod_on("A", "team", affinity(apart=[by_label(**selector)]))
    namespace_labels = {} if labels is None else {"ow": labels, "team": {"tier": "iron"}}
    assert set(ranked_names(advise(new_pod(app="web"), loner, namespace_labels=namespace_labels))) == set(expected)


def test_new_pod_terms_also_match_namespace_labels():
    namespace_labels = {"team": {"tier": "gold"}, "other": {"tier": "iron"}}
    running = [pod_on("A", "team", app="web"), pod_on("B", "other", app="web")]
    near = new_pod(affinity(near=[by_label(**GOLD)]))
    assert set(ranked_names(advise(near, *running, namespace_labels=namespace_labels))) == {"A"}
    apart = new_pod(affinity(apart=[by_label(**GOLD)]))
    assert set(ranked_names(advise(apart, *running, namespace_labels=namespace_labels))) == {"B", "C", "D"}


def test_strict_rule_keeps_the_last_node_left_by_a_namespace_selector():
    """A running pod's term excludes A, and the aggressor runs on B. A required term would leave no node."""
    loner = pod_on("A", "team", affinity(apart=[by_label(**GOLD)]))
    aggressor = pod_on("B", **{"openwhisk/action": "Model_training"})
    scenario = Scenario(
        NODES[:2],
        pods=[pod_from_mapping(loner), pod_from_mapping(aggressor)],
        slowdowns={("hello", "Model_training"): 0.8},
        workflows=[make_workflow(critical_action("hello"))],
        namespace_labels={"ow": {"tier": "gold"}},
    )
    recommendation = scenario.advise(workflow_pod("hello", labels={"app": "web"}), "require")
    assert ranked_names(recommendation) == ["B"]
    assert REQUIRED not in recommendation.affinity["podAntiAffinity"]


def test_term_without_a_selector_matches_no_pod():
    loner = pod_on("A", spec=affinity(apart=[{"topologyKey": "zone"}]))
    assert len(ranked_names(advise(new_pod(app="web"), loner))) == 4


def test_spread_keeps_within_the_maximum_skew():
    pods = [pod_on("A", app="web"), pod_on("B", app="web")]
    assert ranked_names(advise(new_pod(spread(), app="web"), *pods)) == ["C"]
    assert set(ranked_names(advise(new_pod(spread(skew=3), app="web"), *pods))) == {"A", "B", "C"}
    assert len(ranked_names(advise(new_pod(spread(whenUnsatisfiable="ScheduleAnyway"), app="web"), *pods))) == 4


def test_spread_with_too_few_domains_uses_a_minimum_of_zero():
    few = spread(minDomains=3)
    assert ranked_names(advise(new_pod(few, app="web"), pod_on("A", app="web"))) == ["C"]
    assert not advise(new_pod(few, app="web"), pod_on("A", app="web"), pod_on("C", app="web")).satisfiable


def test_spread_counts_only_eligible_domains():
    """Zone z2 is empty, but the pod requires z1, so z2 does not count for the skew."""
    pods = [pod_on("A", app="web"), pod_on("B", app="web")]
    needs = {**spread(), "nodeSelector": {"zone": "z1"}}
    assert set(ranked_names(advise(new_pod(needs, app="web"), *pods))) == {"A", "B"}


def test_spread_counts_only_domains_with_the_required_hardware():
    """The scheduler sees the workflow's required hardware as node affinity."""
    scenario = Scenario(
        [node("A", {"zone": "z1", "gpu": "yes"}), node("C", {"zone": "z2"})],
        pods=[pod_from_mapping(pod_on("A", app="web"))],
        workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True}))],
    )
    assert ranked_names(scenario.advise(workflow_pod("hello", spec=spread(), labels={"app": "web"}))) == ["A"]


def test_match_label_keys_spread_each_revision_separately():
    pods = [pod_on("A", app="web", rev="1"), pod_on("B", app="web", rev="1")]
    assert ranked_names(advise(new_pod(spread(matchLabelKeys=["rev"]), app="web", rev="2"), *pods)) == ["A", "B", "C"]


def test_strict_rule_yields_to_the_pod_affinity():
    """The pod's own affinity allows only A, where the aggressor runs too."""
    wanted = affinity(near=[term(app="db")])
    recommendation = advise(
        workflow_pod("hello", spec=wanted),
        pod_on("A", app="db"),
        pod_on("A", **{"openwhisk/action": "Model_training"}),
        mode="require",
        slowdowns={("hello", "Model_training"): 0.8},
        workflows=[make_workflow(critical_action("hello"))],
    )
    assert ranked_names(recommendation) == ["A"]
    assert REQUIRED not in recommendation.affinity["podAntiAffinity"]
    assert PREFERRED in recommendation.affinity["podAntiAffinity"]


def test_workflow_affinity_is_only_preferred_if_the_pod_has_required_affinity():
    """The scheduler needs one pod that matches all required terms, so a second term would leave the pod Pending."""
    wanted = affinity(near=[term(app="db")])
    recommendation = advise(
        workflow_pod("hello", spec=wanted),
        pod_on("A", app="db"),
        pod_on("B", **{f"{PREFIX}/function": "world", f"{PREFIX}/workflow": "w", "openwhisk/action": "world"}),
        workflows=[make_workflow(critical_action("hello"), {"name": "world"}, together="must")],
    )
    assert ranked_names(recommendation) == ["A"]
    assert recommendation.affinity["podAffinity"][REQUIRED] == wanted["affinity"]["podAffinity"][REQUIRED]
    assert recommendation.affinity["podAffinity"][PREFERRED]
    assert any("preferred" in reason.sentence for reason in recommendation.reasons if reason.rule == "workflow")


def _strict_pod(where: str) -> dict[str, Any]:
    """Return a pod with the advisor's required anti-affinity to the function batch."""
    batch = {"key": f"{PREFIX}/function", "operator": "In", "values": ["batch"]}
    anti_term = {"labelSelector": {"matchExpressions": [batch]}, "topologyKey": "kubernetes.io/hostname"}
    return pod_on(where, spec=affinity(apart=[anti_term]), **{f"{PREFIX}/function": "hello"})


def test_advisor_labels_are_omitted_if_they_would_exclude_every_node():
    manifest = pod("batch")
    some = advise(manifest, _strict_pod("A"), functions=("batch",))
    assert set(ranked_names(some)) == {"B", "C", "D"}
    assert jsonpatch.apply_patch(manifest, list(some.patch))["metadata"]["labels"][f"{PREFIX}/function"] == "batch"
    full = advise(manifest, *map(_strict_pod, "ABCD"), functions=("batch",))
    assert set(ranked_names(full)) == {"A", "B", "C", "D"}
    assert full.satisfiable
    assert f"{PREFIX}/function" not in jsonpatch.apply_patch(manifest, list(full.patch))["metadata"]["labels"]
    assert any(reason.rule == "unlabelled" for reason in full.reasons)


def test_snapshot_labels_are_used_without_a_watched_cluster():
    scenario = Scenario(
        NODES, pods=[pod_from_mapping(pod_on("A", app="db")), pod_from_mapping(pod_on("C", "else", app="db"))]
    )
    view = load_view(scenario.snapshot(), "c1", NOW)
    manifest = new_pod(affinity(apart=[term("zone", app="db")]))
    request = scenario.request(manifest, Policy(mode="prefer"), view)
    assert set(ranked_names(recommend(request, view, Policy(), decision="d"))) == {"C", "D"}


LABELS = st.dictionaries(st.sampled_from(("app", "tier")), st.sampled_from(("web", "db")), max_size=2)
EXPRESSIONS = st.one_of(
    st.builds(
        lambda key, operator, values: {"key": key, "operator": operator, "values": sorted(values)},
        st.sampled_from(("app", "tier")),
        st.sampled_from(("In", "NotIn")),
        st.sets(st.sampled_from(("web", "db")), min_size=1),
    ),
    st.builds(
        lambda key, operator: {"key": key, "operator": operator},
        st.sampled_from(("app", "tier")),
        st.sampled_from(("Exists", "DoesNotExist")),
    ),
)
KEYS = st.sampled_from(("zone", "kubernetes.io/hostname"))
SELECTORS = st.one_of(
    st.builds(lambda labels: {"matchLabels": labels}, LABELS),
    st.builds(lambda item: {"matchExpressions": [item]}, EXPRESSIONS),
)
TERMS = st.builds(
    lambda selector, key, scope: {"labelSelector": selector, "topologyKey": key, **scope},
    SELECTORS,
    KEYS,
    st.sampled_from(({}, {"namespaces": ["team"]}, {"namespaceSelector": {}})),
)
AFFINITIES = st.builds(affinity, st.lists(TERMS, max_size=2), st.lists(TERMS, max_size=1))
SPREADS = st.lists(
    st.builds(
        lambda selector, key, skew, domains, hard: {
            "labelSelector": selector, "topologyKey": key, "maxSkew": skew, "minDomains": domains,
            "whenUnsatisfiable": "DoNotSchedule" if hard else "ScheduleAnyway",
        },
        SELECTORS, KEYS, st.integers(1, 2), st.integers(1, 4), st.booleans(),
    ),
    max_size=2,
)  # fmt: skip
RUNNING = st.builds(
    lambda where, namespace, spec, labels: pod_on(where, namespace, spec, **labels),
    st.sampled_from("ABCD"),
    st.sampled_from(("ow", "team")),
    st.one_of(st.just({}), st.builds(lambda terms: affinity(apart=terms), st.lists(TERMS, min_size=1, max_size=1))),
    LABELS,
)


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(AFFINITIES, SPREADS, LABELS, st.lists(RUNNING, max_size=6))
def test_allowed_nodes_match_the_scheduler_oracle(spec, spreads, labels, running):
    manifest = new_pod({**spec, "topologySpreadConstraints": spreads}, **labels)
    by_name = {candidate.name: candidate for candidate in NODES}
    placed = [(other_pod, by_name[other_pod["spec"]["nodeName"]]) for other_pod in running]
    expected = {
        candidate.name for candidate in NODES if scheduler_oracle.pod_rules_admit(manifest, candidate, NODES, placed)
    }
    recommendation = advise(manifest, *running)
    assert set(ranked_names(recommendation)) == expected
    assert recommendation.satisfiable == bool(expected)


OF_FUNCTIONS = st.builds(
    lambda where, action, terms, labels: pod_on(
        where, "ow", affinity(apart=terms), **{**labels, "openwhisk/action": action}
    ),
    st.sampled_from("ABCD"),
    st.sampled_from(("batch", "world")),
    st.lists(st.one_of(TERMS, st.just(term(**{f"{PREFIX}/function": "hello"}))), max_size=1),
    LABELS,
)


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(AFFINITIES, SPREADS, LABELS, st.lists(OF_FUNCTIONS, max_size=6), st.sampled_from(("prefer", "require")))
def test_schedulable_pod_stays_schedulable(spec, spreads, labels, running, mode):
    """If the pod could run on some node before the patch, it still can afterwards."""
    manifest = workflow_pod("hello", spec={**spec, "topologySpreadConstraints": spreads}, labels=labels)
    by_name = {candidate.name: candidate for candidate in NODES}
    placed = [(other_pod, by_name[other_pod["spec"]["nodeName"]]) for other_pod in running]
    recommendation = advise(
        manifest,
        *running,
        mode=mode,
        slowdowns={("hello", "batch"): 0.8},
        workflows=[make_workflow(critical_action("hello"))],
    )
    patched = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    before, after = (
        {candidate.name for candidate in NODES if scheduler_oracle.pod_rules_admit(pod, candidate, NODES, placed)}
        for pod in (manifest, patched)
    )
    assert bool(after) == bool(before) == recommendation.satisfiable
    assert set(ranked_names(recommendation)) <= after
