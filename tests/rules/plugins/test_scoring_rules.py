"""The rules for interference, latency, unknown functions, services and workflows, beyond the worked cases."""

from dataclasses import replace
from datetime import timedelta

import jsonpatch
import msgspec
import numpy as np
import pyarrow as pa
import pytest
from msgspec import structs

from pipeline.records import Taint
from rules.framework.score_scaling import CRITERIA, format_score, grades_to_scores
from rules.plugins.interference import fallback_labels
from rules.plugins.node_type_factors import get_node_type_factors
from rules.view.labels import label_value
from rules.view.policy_settings import Policy
from rules.view.updates import Changes, apply_changes
from testbed.fakes.scenarios import (
    NOW,
    Scenario,
    critical_action,
    make_workflow,
    node,
    pod,
    ranked_names,
    running_pod,
    workflow_pod,
)
from tests.support import scheduler_oracle
from tests.support.pod_validation import assert_valid_pod
from tests.support.scheduler_oracle import PREFERRED, REQUIRED


def anti(recommendation, strength):
    return (recommendation.affinity.get("podAntiAffinity") or {}).get(strength) or []


def pair(**fields):
    return {("hello", "batch"): {"slowdown": 0.5, **fields}}


TWO = Scenario([node("A", kind="t1"), node("B", kind="t2")], pods=[running_pod("batch", "A")], slowdowns=pair())
CONFIDENT = Scenario(
    [node("A"), node("B")],
    pods=[running_pod("batch", "A")],
    slowdowns=pair(),
    functions=("hello", "batch"),
    workflows=[make_workflow(critical_action("hello"))],
)


# -- interference


def test_full_node_ranks_lower_but_gives_no_anti_affinity():
    class WithFullNode(Scenario):
        def snapshot(self):
            return replace(super().snapshot(), learning={"c1": {"full_nodes": {"A": 0.4}}})

    cluster = {"pods": [running_pod("batch", "A"), running_pod("batch", "B")], "functions": ("hello", "batch")}
    assert ranked_names(Scenario([node("A"), node("B")], **cluster).advise(pod("hello"))) == ["A", "B"]
    recommendation = WithFullNode([node("A"), node("B")], **cluster).advise(pod("hello"), "require")
    assert ranked_names(recommendation) == ["B", "A"]
    assert not anti(recommendation, REQUIRED) and not anti(recommendation, PREFERRED)


@pytest.mark.parametrize(("reason", "is_avoided"), [("incident", False), ("repeated_incidents", True)])
def test_a_culprit_is_avoided_after_a_repeat_and_shows_no_slowdown(reason, is_avoided):
    class WithKills(Scenario):
        def snapshot(self):
            snapshot = super().snapshot()
            unmeasured = dict.fromkeys(("slowdown", "low", "high", "probability"))
            kills = {"verdict": "found", "reason": reason, "signal": "incidents"}
            rows = [row | unmeasured | kills for row in snapshot["pairs"].to_pylist()]
            return replace(
                snapshot, tables={**snapshot.tables, "pairs": pa.Table.from_pylist(rows, snapshot["pairs"].schema)}
            )

    scenario = WithKills(
        [node("A"), node("B")], pods=[running_pod("batch", "A")], slowdowns=pair(), functions=("hello", "batch")
    )
    recommendation = scenario.advise(pod("hello"))
    sentences = [each.sentence for each in recommendation.reasons if each.evidence]
    assert ("batch" in str(anti(recommendation, PREFERRED))) == is_avoided
    assert any("repeated incidents" in sentence for sentence in sentences) == is_avoided
    sentences += [sentence for each in recommendation.nodes for sentence in each.reasons if "penalty" not in sentence]
    assert not [sentence for sentence in sentences if "100 %" in sentence or "nan" in sentence]


def test_pair_with_a_term_shows_its_evidence():
    recommendation = TWO.advise(pod("hello"))
    [reason] = [reason for reason in recommendation.reasons if reason.rule == "interference"]
    evidence = reason.evidence
    assert evidence is not None
    assert (evidence.victim, evidence.aggressor, evidence.status) == ("hello", "batch", "observed")
    assert (evidence.slowdown, evidence.probability, evidence.effective_overlaps) == (0.5, 0.99, 250.0)
    assert (evidence.low, evidence.high) == pytest.approx((0.4, 0.6))
    assert (evidence.period_start, evidence.period_end) == (NOW - timedelta(days=14), NOW - timedelta(hours=1))
    for fragment in (
        "hello",
        "batch",
        "+50 %",
        "+40 % to +60 %",
        "0.99",
        "250 runs side by side",
        "all node types",
        "2024-04-22",
    ):
        assert fragment in reason.sentence


@pytest.mark.parametrize(
    "below_threshold",
    [{"probability": 0.89}, {"reason": "light_user"}, {"slowdown": 0.04}, {"status": "unknown"},
     {"status": "shared_cause"}, {"probability": None}, {"slowdown": float("nan")}],
    ids=lambda item: "_".join(item),
)  # fmt: skip
def test_pair_below_a_threshold_gives_no_term(below_threshold):
    recommendation = replace(CONFIDENT, slowdowns=pair(**below_threshold)).advise(workflow_pod("hello"), "require")
    assert not anti(recommendation, REQUIRED) and not anti(recommendation, PREFERRED)
    assert not any(reason.evidence for reason in recommendation.reasons)


@pytest.mark.parametrize(
    "limit", [{"probability": 0.9}, {"probability": 0.85, "reason": "levels_agree"}, {"slowdown": 0.05}]
)
def test_pair_at_a_threshold_gives_a_term(limit):
    assert anti(replace(CONFIDENT, slowdowns=pair(**limit)).advise(workflow_pod("hello"), "require"), REQUIRED)


@pytest.mark.parametrize("status", ["unknown", "shared_cause"])
def test_unusable_pair_does_not_affect_the_ranking(status):
    scenario = replace(TWO, slowdowns=pair(status=status), load={"A": 0.1, "B": 0.5}, functions=("hello",))
    assert ranked_names(scenario.advise(pod("hello"))) == ["A", "B"]


def test_predicted_pair_only_affects_the_ranking():
    scenario = replace(CONFIDENT, slowdowns=pair(status="predicted", effective_overlaps=0.0))
    recommendation = scenario.advise(workflow_pod("hello"), "require")
    assert not anti(recommendation, REQUIRED)
    assert not anti(recommendation, PREFERRED)
    assert ranked_names(recommendation) == ["B", "A"]


def sentences(recommendation):
    return [reason.sentence for reason in recommendation.reasons]


@pytest.mark.parametrize(
    "action",
    [
        {"name": "hello"},
        {"name": "hello", "annotations": {"optimizationGoal": "Performance", "importance": "Medium"}},
        {"name": "hello", "annotations": {"optimizationGoal": "Energy", "importance": "High"}},
    ],
)
def test_required_terms_need_goal_performance_and_high_importance(action):
    recommendation = replace(CONFIDENT, workflows=[make_workflow(action)]).advise(workflow_pod("hello"), "require")
    assert not anti(recommendation, REQUIRED)
    assert ranked_names(recommendation) == ["B", "A"]
    why = "the terms are only preferred: no workflow gives the function goal Performance and importance High"
    assert f"the mode is require, but {why}" in sentences(recommendation)
    strict_result = CONFIDENT.advise(workflow_pod("hello"), "require")
    assert anti(strict_result, REQUIRED)
    for without in (
        strict_result,
        CONFIDENT.advise(workflow_pod("hello"), "prefer"),
        Scenario([node("A")]).advise(pod(), "require"),
    ):
        assert not [sentence for sentence in sentences(without) if "terms are only preferred" in sentence]


def test_strict_pod_also_avoids_its_strict_victims():
    actions = make_workflow(critical_action("hello"), critical_action("checkout"), {"name": "batch"})
    scenario = Scenario(
        [node("A"), node("B"), node("C")],
        pods=[running_pod("checkout", "A"), running_pod("batch", "B")],
        slowdowns={("checkout", "hello"): 0.4, ("batch", "hello"): 0.4},
        workflows=[actions],
    )
    recommendation = scenario.advise(workflow_pod("hello"), "require")
    assert ranked_names(recommendation) == ["C", "B"]
    values = {
        value
        for term in anti(recommendation, REQUIRED)
        for value in term["labelSelector"]["matchExpressions"][0]["values"]
    }
    assert values == {"checkout"}


def test_workflow_importance_applies_to_victims():
    annotations = {"optimizationGoal": "performance", "importance": "High"}
    scenario = Scenario(
        [node("A"), node("B"), node("C")],
        pods=[running_pod("checkout", "A"), running_pod("batch", "B")],
        slowdowns={("checkout", "hello"): 0.4, ("batch", "hello"): 0.5},
        workflows=[
            make_workflow(critical_action("hello")),
            make_workflow({"name": "checkout"}, name="shop", **annotations),
        ],
    )
    assert ranked_names(scenario.advise(workflow_pod("hello"))) == ["C", "B", "A"], (
        "0.4 for High costs more than 0.5 for Medium"
    )
    required = anti(scenario.advise(workflow_pod("hello"), "require"), REQUIRED)
    assert {value for term in required for value in term["labelSelector"]["matchExpressions"][0]["values"]} == {
        "checkout"
    }
    unimportant = {"name": "checkout", "annotations": {"importance": "Low"}}
    overridden = replace(scenario, workflows=[make_workflow(unimportant, name="shop", **annotations)])
    assert ranked_names(overridden.advise(pod("hello"))) == ["C", "A", "B"], (
        "the action's own importance takes precedence"
    )


def test_pair_for_a_node_type_applies_only_to_that_type():
    scenario = Scenario(
        [node("A", kind="t1"), node("B", kind="t2")],
        pods=[running_pod("batch", "A"), running_pod("batch", "B")],
        slowdowns={("hello", "batch"): 0.2},
    )
    assert ranked_names(scenario.advise(pod("hello"))) == ["A", "B"]
    snapshot_rows = {("hello", "batch"): {"slowdown": 0.6, "node_type": "t1"}}
    typed = replace(scenario, slowdowns=snapshot_rows)
    assert ranked_names(typed.advise(pod("hello"))) == ["B", "A"]  # There is no pair for t2.
    # A pair for one of two node types never gives a required term.
    strict = replace(
        typed, nodes=[*scenario.nodes, node("C", kind="t2")], workflows=[make_workflow(critical_action("hello"))]
    )
    strict_result = strict.advise(workflow_pod("hello"), "require")
    assert not anti(strict_result, REQUIRED)
    assert [sentence for sentence in sentences(strict_result) if "no pair was confidently observed" in sentence]
    # A pair for a type that no node has gives no term.
    gone = replace(
        scenario, slowdowns={("hello", "batch"): {"slowdown": 0.6, "node_type": "t9"}}, functions=("hello",)
    )
    assert not anti(gone.advise(pod("hello")), PREFERRED)


def test_co_runners_are_weighted_by_concurrency():
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("batch", "A"), running_pod("batch", "B")],
        slowdowns=pair(),
        concurrency={("A", "batch"): 2.0, ("B", "batch"): 0.2},
    )
    recommendation = scenario.advise(pod("hello"))
    assert ranked_names(recommendation) == ["B", "A"]
    # The slowdown is 0.5, the probability 0.99 and the concurrency 2.
    assert "neighbours would slow it by +99 % (batch)" in recommendation.nodes[1].reasons
    assert "neighbours would slow it by +10 % (batch)" in recommendation.nodes[0].reasons


def test_small_slowdown_is_explained_with_its_main_contributor():
    """On B, one co-runner adds 0.1 % and the other 0.2 %. There is no slowdown on C."""
    scenario = Scenario(
        [node("A"), node("B"), node("C")],
        pods=[
            running_pod("batch", "A"),
            running_pod("batch", "B"),
            running_pod("other", "B"),
            running_pod("idle", "C"),
        ],
        slowdowns={
            ("hello", "batch"): {"slowdown": 0.1, "probability": 1.0},
            ("hello", "other"): {"slowdown": 0.2, "probability": 1.0},
        },
        concurrency={("A", "batch"): 1.0, ("B", "batch"): 0.01, ("B", "other"): 0.01},
        functions=("idle",),
    )
    recommendation = scenario.advise(pod("hello"))
    reasons = {ranked.name: ranked.reasons for ranked in recommendation.nodes}
    assert ranked_names(recommendation) == ["C", "B", "A"]
    assert "neighbours would slow it by +0.3 % (mostly other)" in reasons["B"]
    assert "neighbours would slow it by +10 % (batch)" in reasons["A"]
    assert not any("co-runners" in sentence for sentence in reasons["C"])
    assert [format_score(ranked.score) for ranked in recommendation.nodes] == [
        "100.0",
        "99.7",
        "90.9",
    ]  # 100 / (1 + .003), / (1 + .1)


def test_self_interference_is_explained_once():
    scenario = Scenario([node("A"), node("B")], pods=[running_pod("hello", "A")], slowdowns={("hello", "hello"): 0.4})
    recommendation = scenario.advise(pod("hello"))
    assert ranked_names(recommendation) == ["B", "A"]
    assert "neighbours would slow it by +40 % (hello)" in recommendation.nodes[1].reasons
    assert not any("would slow its" in reason for reason in recommendation.nodes[1].reasons)


def test_self_interference_counts_in_both_directions():
    """Two pods that slow each other by 0.2 lose 0.4 in total, more than the 0.3 caused by x."""
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("hello", "A"), running_pod("x", "B")],
        slowdowns={("hello", "hello"): 0.2, ("hello", "x"): 0.3},
    )
    assert ranked_names(scenario.advise(pod("hello"))) == ["B", "A"]


def test_terms_select_advisor_and_openwhisk_labels():
    scenario = Scenario(
        [node("A"), node("B")],
        slowdowns={("guest/hello", "team/Batch_job"): 0.9, ("guest/hello", "team/pack/x"): 0.9},
    )
    recommendation = scenario.advise(pod("guest/hello"))
    own, labelled = (term["podAffinityTerm"] for term in anti(recommendation, PREFERRED))
    [expression] = own["labelSelector"]["matchExpressions"]
    assert expression["key"] == "colocation.internal/function"
    assert {"Batch_job", "x"} < set(expression["values"])
    assert len(expression["values"]) == 4
    assert labelled["labelSelector"]["matchExpressions"] == [
        {"key": "openwhisk/action", "operator": "In", "values": ["Batch_job", "x"]},
        {"key": "openwhisk/namespace", "operator": "In", "values": ["team"]},
        {"key": "colocation.internal/function", "operator": "DoesNotExist"},
    ]


def test_namespace_can_opt_in_to_terms_across_namespaces():
    assert all(
        "namespaceSelector" not in term["podAffinityTerm"] for term in anti(TWO.advise(pod("hello")), PREFERRED)
    )
    recommendation = TWO.advise(pod("hello"), across_namespaces=frozenset({"ow"}))
    assert anti(recommendation, PREFERRED)
    assert all(term["podAffinityTerm"]["namespaceSelector"] == {} for term in anti(recommendation, PREFERRED))


def test_number_of_pairs_per_pod_is_bounded():
    scenario = Scenario([node("A"), node("B")], slowdowns={("hello", f"f{i}"): 0.1 + i / 1000 for i in range(100)})
    recommendation = scenario.advise(pod("hello"), max_pairs=10)
    named = {
        value
        for term in anti(recommendation, PREFERRED)
        for expression in term["podAffinityTerm"]["labelSelector"]["matchExpressions"]
        if expression["key"] == "openwhisk/action"
        for value in expression["values"]
    }
    assert named == {f"f{i}" for i in range(90, 100)}


# -- fastest, unknown, service


def test_node_median_takes_precedence_over_type_median():
    nodes = [node("A", kind="t1"), node("B", kind="t1"), node("C", kind="t2"), node("D", kind="t3")]
    scenario = Scenario(nodes, medians={("f", "t1"): 100.0, ("f", "t2"): 90.0, ("f", "A"): 60.0})
    recommendation = scenario.advise(pod("f"))
    assert ranked_names(recommendation)[0] == "A"
    reasons = {ranked.name: ranked.reasons for ranked in recommendation.nodes}
    assert "median 60 ms on this node" in reasons["A"]
    assert "median 100 ms on this node type" in reasons["B"]
    assert not any("median" in reason for reason in reasons["D"])
    [sentence] = [reason.sentence for reason in recommendation.reasons if reason.rule == "fastest"]
    assert sentence.startswith("f is faster on node A (median 60 ms on this node) than on node ")


def latency_reasons(recommendation):
    return [reason.sentence for reason in recommendation.reasons if reason.rule == "fastest"]


@pytest.mark.parametrize("where", [("t1", "t2"), ("A", "B")], ids=["types", "nodes"])
@pytest.mark.parametrize(("on_a", "counts"), [(1999.0, False), (1700.0, False), (1600.0, True)])
def test_latency_difference_counts_only_if_it_is_significant(where, on_a, counts):
    """With p95 = 2 * p50 and 100 activations each, the limit is exp(2.58 * 0.42 * 1.25 * sqrt(2 / 100)) = 1.21."""
    medians = {("f", where[0]): on_a, ("f", where[1]): 2000.0}
    scenario = Scenario([node("A", kind="t1"), node("B", kind="t2")], medians=medians, load={"A": 0.6, "B": 0.2})
    recommendation = scenario.advise(pod("f"))
    assert ranked_names(recommendation)[0] == ("A" if counts else "B")
    assert bool(latency_reasons(recommendation)) is counts


def test_significant_but_tiny_latency_difference_does_not_count():
    class Constant(Scenario):
        def snapshot(self):
            snapshot = super().snapshot()
            table = snapshot["latencies"]
            constant = table.set_column(table.column_names.index("p95_ms"), "p95_ms", table["p50_ms"])
            return replace(snapshot, tables={**snapshot.tables, "latencies": constant})

    for on_a, counts in ((1999.0, False), (1900.0, True)):
        scenario = Constant([node("A"), node("B")], medians={("f", "t1"): 2000.0, ("f", "A"): on_a})
        recommendation = scenario.advise(pod("f"))
        assert bool(latency_reasons(recommendation)) is counts
        assert ("median 2,000 ms on this node type" in recommendation.nodes[0].reasons) is not counts


def test_faster_node_that_ranks_lower_says_what_outweighs_its_speed():
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("victim", "B")],
        slowdowns={("victim", "f"): 0.5},
        medians={("f", "A"): 100.0, ("f", "B"): 50.0},
    )
    recommendation = scenario.advise(pod("f"))
    [sentence] = latency_reasons(recommendation)
    assert ranked_names(recommendation) == ["A", "B"]
    assert sentence.startswith("f is faster on node B") and "B ranks lower, because its expected slowdown" in sentence


HERE, ON_TYPE = "on this node with its current neighbours", "on this node type with the same neighbours"


def test_latency_uses_node_then_type_with_the_same_co_runners_then_a_prediction():
    """The model says that x slows f by 50 %, but a measured median with x takes precedence."""
    nodes = [node(name, kind=kind) for name, kind in (("A", "t1"), ("B", "t1"), ("C", "t2"), ("D", "t2"))]
    scenario = Scenario(
        nodes,
        pods=[running_pod("x", "A"), running_pod("x", "B"), running_pod("x", "C")],
        slowdowns={("f", "x"): {"slowdown": 0.5, "probability": 1.0}},
        medians={("f", "t1"): 130.0, ("f", "t2"): 124.0},
        co_runner_medians={
            ("f", "t1", ()): 100.0,
            ("f", "t1", ("x",)): 120.0,
            ("f", "A", ("x",)): 170.0,
            ("f", "A", ("y",)): 1.0,
        },
    )
    recommendation = scenario.advise(pod("f"))
    reasons = {ranked.name: ranked.reasons for ranked in recommendation.nodes}
    assert f"median 170 ms {HERE}" in reasons["A"]
    assert f"median 120 ms {ON_TYPE}" in reasons["B"]
    # 124 * (1 + .5)
    assert "predicted 186 ms with the current neighbours (+50 % over the baseline of 124 ms)" in reasons["C"]
    assert "24 % for the node type" in reasons["C"][0]  # 124 / 100
    assert "median 124 ms on this node type" in reasons["D"]
    assert latency_reasons(recommendation) == [
        f"f is faster on node D (median 124 ms on this node type) than on node A (median 170 ms {HERE})"
    ]
    # A and B tie on interference, and B has the lower median. C's node type is 24 % slower than theirs.
    assert ranked_names(recommendation) == ["D", "B", "A", "C"]


def test_median_without_co_runners_is_the_baseline():
    nodes = [node("A", kind="t1"), node("B", kind="t1")]
    scenario = Scenario(
        nodes,
        pods=[running_pod("x", "A"), running_pod("harmless", "B")],
        slowdowns={("f", "x"): {"slowdown": 0.5, "probability": 1.0}},
        medians={("f", "t1"): 130.0, ("f", "A"): 400.0},
        co_runner_medians={("f", "t1", ()): 100.0},
    )
    reasons = {ranked.name: ranked.reasons for ranked in scenario.advise(pod("f")).nodes}
    assert "predicted 150 ms with the current neighbours (+50 % over the baseline of 100 ms)" in reasons["A"]
    assert "median 100 ms alone on this node type" in reasons["B"]
    there = replace(scenario, co_runner_medians={("f", "A", ()): 60.0, ("f", "t1", ()): 100.0})
    assert (
        "predicted 90 ms with the current neighbours (+50 % over the baseline of 60 ms)"
        in {ranked.name: ranked.reasons for ranked in there.advise(pod("f")).nodes}["A"]
    )


def test_function_with_low_concurrency_is_not_in_the_co_runner_set():
    """With a concurrency of 0.25, x does not overlap most activations on A."""
    scenario = Scenario(
        [node("A")],
        pods=[running_pod("x", "A")],
        concurrency={("A", "x"): 0.25},
        co_runner_medians={("f", "A", ()): 60.0, ("f", "A", ("x",)): 300.0},
        functions=("x",),
        medians={("f", "t1"): 100.0},
    )
    [recommendation] = scenario.advise(pod("f")).nodes
    assert "median 60 ms alone on this node" in recommendation.reasons
    [recommendation] = replace(scenario, concurrency={("A", "x"): 0.75}).advise(pod("f")).nodes
    assert f"median 300 ms {HERE}" in recommendation.reasons


def test_interference_and_node_speed_share_one_grade():
    # With batch on A, hello takes 10 ms * (1 + 0.5 * 0.99) = 15 ms.
    timed = replace(TWO, medians={("hello", "t1"): 10.0, ("hello", "t2"): 14.0})
    assert ranked_names(timed.advise(pod("hello"))) == ["B", "A"]
    slower = replace(TWO, medians={("hello", "t1"): 10.0, ("hello", "t2"): 20.0})
    assert ranked_names(slower.advise(pod("hello"))) == ["A", "B"]


def test_slowing_many_short_activations_costs_more_than_part_of_a_long_one():
    # One activation of hello slows ten of quick by 0.2 each (cost 2), or a tenth of one of long by 0.5 (cost 0.05).
    slowdowns = {("quick", "hello"): 0.2, ("long", "hello"): 0.5}
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("quick", "A"), running_pod("long", "B")],
        slowdowns={item: {"slowdown": slowdown, "probability": 1.0} for item, slowdown in slowdowns.items()},
    )
    assert ranked_names(scenario.advise(pod("hello"))) == ["A", "B"]  # The durations are unknown.
    timed = replace(scenario, medians={("hello", ""): 100.0, ("quick", ""): 10.0, ("long", ""): 1000.0})
    recommendation = timed.advise(pod("hello"))
    assert ranked_names(recommendation) == ["B", "A"]
    assert [int(ranked.score) for ranked in recommendation.nodes] == [95, 33]  # 1 / 1.05 and 1 / 3


def test_fitted_baselines_take_precedence_over_medians():
    # Batch slows hello by a factor of 1.495. B is faster by the medians, and A by the fitted baselines.
    timed = replace(TWO, medians={("hello", "t1"): 10.0, ("hello", "t2"): 14.0})
    assert ranked_names(timed.advise(pod("hello"))) == ["B", "A"]
    baselines = {(name, kind): alone for name in ("hello", "x", "y") for kind, alone in (("t1", 10.0), ("t2", 16.0))}
    assert ranked_names(replace(timed, baselines=baselines).advise(pod("hello"))) == ["A", "B"]


def test_unseen_node_type_gets_the_typical_factor():
    baselines = {("x", "t1"): 10.0, ("x", "t2"): 20.0, ("y", "t1"): 5.0, ("y", "t2"): 10.0, ("hello", "t1"): 7.0}
    view = replace(TWO, baselines=baselines, medians=dict.fromkeys(baselines, 1.0)).view()
    assert view.nodes.types == ("t1", "t2")
    assert get_node_type_factors(view.functions.index["hello"], view) == pytest.approx([1.0, 2.0])


def test_node_type_factor_is_shrunk_towards_the_typical_factor():
    # 100 activations per type have the weight 100 / 130 against the typical factor of 2.
    typical = {(name, kind): alone for name in ("x", "y") for kind, alone in (("t1", 10.0), ("t2", 20.0))}
    baselines = typical | {("hello", "t1"): 1.0, ("hello", "t2"): 8.0}
    view = replace(TWO, baselines=baselines, medians=dict.fromkeys(baselines, 1.0)).view()
    assert get_node_type_factors(view.functions.index["hello"], view) == pytest.approx(
        [1.0, 2.0 * 4.0 ** (100 / 130)]
    )


def test_uncertain_pair_can_cost_more_than_a_mild_one():
    # The interfering pairs have a mean slowdown of 0.45. The cost of dim is that mean times its probability.
    pairs = {
        ("hello", "batch"): 0.8,
        ("hello", "dim"): {"slowdown": 0.01, "high": 0.5, "probability": 0.2, "status": "predicted"},
        ("hello", "mild"): {"slowdown": 0.1, "probability": 0.99},
    }
    scenario = Scenario(
        [node("A"), node("B")], pods=[running_pod("dim", "A"), running_pod("mild", "B")], slowdowns=pairs
    )
    typical = (0.8 + 0.1) / 2
    assert scenario.view().pairs.typical_slowdown == pytest.approx(typical)
    assert typical * 0.2 + 0.01 * 0.8 < 0.1 * 0.99
    assert ranked_names(scenario.advise(pod("hello"))) == ["A", "B"]
    more_probable = {**pairs, ("hello", "dim"): pairs["hello", "dim"] | {"probability": 0.3}}
    assert typical * 0.3 > 0.1 * 0.99
    assert ranked_names(replace(scenario, slowdowns=more_probable).advise(pod("hello"))) == ["B", "A"]


def test_expected_slowdown_averages_over_both_cases():
    pairs = {
        ("hello", "batch"): {"slowdown": 0.5, "probability": 0.8},
        ("hello", "dim"): {"slowdown": 0.02, "probability": 0.2},
        ("hello", "nil"): {"slowdown": -0.1, "probability": 0.0},
        ("hello", "still"): {"slowdown": 0.03, "probability": 0.0},
    }
    view = Scenario([node("A")], slowdowns=pairs).view()
    table = view.pairs
    expected = table.expected_slowdown(np.arange(len(table)), view.functions)
    others = (table.names[i] for i in table.aggressor)
    # batch is 0.5 or 0. dim is 0.5, like batch, or 0.02. The others have their estimate, but at least 0.
    assert dict(zip(others, expected, strict=True)) == pytest.approx(
        {"batch": 0.4, "dim": 0.2 * 0.5 + 0.8 * 0.02, "nil": 0.0, "still": 0.03}
    )


def test_small_slowdowns_add_up():
    many = [f"calm{number}" for number in range(4)]
    pairs = {("hello", name): {"slowdown": 0.03, "probability": 0.0} for name in many}
    pods = [running_pod(many[0], "A"), *(running_pod(name, "B") for name in many[1:])]
    assert ranked_names(Scenario([node("A"), node("B")], pods=pods, slowdowns=pairs).advise(pod("hello"))) == [
        "A",
        "B",
    ]


@pytest.mark.parametrize(
    ("n_pods", "cheap", "weights"),
    [
        (250, 0.5, {"costly": 45, "cheap": 25}),
        (251, 0.5, {"costly": 35, "cheap": 35}),
        (251, 0.2, {"costly": 45, "cheap": 10}),
    ],
)
def test_large_cluster_uses_one_weight_for_similar_pairs(n_pods, cheap, weights):
    """A weight is 50 * slowdown, and a shared one is the mean."""
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("bystander", "A", number, cpu=0.0, memory=0.0) for number in range(n_pods)],
        slowdowns={("hello", name): {"slowdown": slowdown, "probability": 1.0} for name, slowdown in
                   (("costly", 0.9), ("cheap", cheap))},
    )  # fmt: skip
    actual = {}
    for term in anti(scenario.advise(pod("hello")), PREFERRED):
        [first, *_] = term["podAffinityTerm"]["labelSelector"]["matchExpressions"]
        actual |= dict.fromkeys(first["values"], term["weight"]) if first["key"].endswith("/function") else {}
    assert actual == weights


@pytest.mark.parametrize(
    ("bystanders", "labels", "keys"),
    [
        (249, {"colocation.internal/function": "costly"}, {"colocation.internal/function", "openwhisk/action"}),
        (250, {"colocation.internal/function": "costly"}, {"colocation.internal/function"}),
        (
            250,
            {"colocation.internal/function": "costly", "openwhisk/action": "costly"},
            {"colocation.internal/function"},
        ),
        (250, {"openwhisk/action": "costly"}, {"colocation.internal/function", "openwhisk/action"}),
        (250, {"openwhisk/action": "other"}, {"colocation.internal/function"}),
    ],
)
def test_large_cluster_omits_terms_on_unused_labels(bystanders, labels, keys):
    """A cluster is large from 251 pods: 250 bystanders and the aggressor."""
    advisor_label = {"colocation.internal/function": "bystander"}
    costly = structs.replace(running_pod("costly", "N0"), labels=labels)
    scenario = Scenario(
        [node("N0"), node("N1")],
        pods=[
            *(
                structs.replace(running_pod("bystander", "N1", number), labels=advisor_label)
                for number in range(bystanders)
            ),
            costly,
        ],
        slowdowns={("hello", "costly"): {"slowdown": 0.9, "probability": 1.0}},
    )
    terms = [
        term["podAffinityTerm"]["labelSelector"]["matchExpressions"]
        for term in anti(scenario.advise(pod("hello")), PREFERRED)
    ]
    assert {first["key"] for first, *_ in terms} == keys


@pytest.mark.parametrize(
    ("labels", "keys"),
    [
        ({"colocation.internal/function": "typed"}, {"colocation.internal/function"}),
        ({"openwhisk/action": "typed"}, {"colocation.internal/function", "openwhisk/action"}),
    ],
)
def test_unused_labels_are_also_omitted_with_required_terms(labels, keys):
    """One aggressor gets a required term, and the one with weaker evidence a preferred term."""
    advisor_label = {"colocation.internal/function": "bystander"}
    scenario = Scenario(
        [node("N0"), node("N1")],
        pods=[
            *(structs.replace(running_pod("bystander", "N1", number), labels=advisor_label) for number in range(250)),
            structs.replace(running_pod("typed", "N0"), labels=labels),
        ],
        slowdowns={
            ("hello", "costly"): {"slowdown": 0.9, "probability": 1.0},
            ("hello", "typed"): {"slowdown": 0.9, "probability": 1.0, "signal": "cpu_pressure"},
        },
        functions=("hello", "costly", "typed"),
        workflows=[make_workflow(critical_action("hello"))],
    )
    recommendation = scenario.advise(workflow_pod("hello"), mode="require")
    assert anti(recommendation, REQUIRED)
    terms = [term["podAffinityTerm"]["labelSelector"]["matchExpressions"] for term in anti(recommendation, PREFERRED)]
    assert {first["key"] for first, *_ in terms} == keys


_LONG = "a" * 64  # Too long for a label value, so it is hashed.


@pytest.mark.parametrize(
    ("nodes", "action", "label", "bare"),
    [
        (250, "costly", "guest/costly", True),
        (251, "costly", "guest/costly", False),
        (251, "costly", "costly", True),
        (251, "costly", "other", False),
        (251, _LONG, f"guest/{_LONG}", True),
    ],
)
def test_large_cluster_selects_a_bare_action_only_if_a_pod_has_it(nodes, action, label, bare):
    """A pod with an unknown namespace has the bare action as its label. A hashed action is always selected."""
    function = f"guest/{action}"
    scenario = Scenario(
        [node(f"N{number}") for number in range(nodes)],
        pods=[
            structs.replace(running_pod(function, "N0"), labels={"colocation.internal/function": label_value(label)})
        ],
        slowdowns={("guest/hello", function): {"slowdown": 0.9, "probability": 1.0}},
    )
    values = set()
    for term in anti(scenario.advise(pod("guest/hello")), PREFERRED):
        for expression in term["podAffinityTerm"]["labelSelector"]["matchExpressions"]:
            if expression["key"].endswith("/function") and expression["operator"] == "In":
                values |= set(expression["values"])
    assert label_value(function) in values
    assert (label_value(action) in values) is bare


def test_fallback_labels_of_deleted_pods_are_dropped():
    bare = [running_pod("costly", "A", number) for number in range(2)]
    view = Scenario([node("A")], pods=bare, functions=("costly",)).view()
    assert fallback_labels(view, Policy()) == {("openwhisk/action", "costly")}
    assert fallback_labels(apply_changes(view, NOW, Changes(removed=(bare[0],))), Policy()) == {
        ("openwhisk/action", "costly")
    }
    assert fallback_labels(apply_changes(view, NOW, Changes(removed=tuple(bare))), Policy()) == frozenset()


def test_unknown_function_prefers_the_lowest_concurrency():
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("x", "A"), running_pod("y", "B")],
        functions=("x", "y"),
        concurrency={("A", "x"): 3.0, ("B", "y"): 0.5},
    )
    recommendation = scenario.advise(pod("newf"))
    assert ranked_names(recommendation) == ["B", "A"]
    assert any("newf has no history yet" in reason.sentence for reason in recommendation.reasons)
    assert "runs 1 function pod" in recommendation.nodes[0].reasons


def test_unknown_function_avoids_noisy_functions_and_names_its_predicted_class():
    noisy = {"interference_class": "noisy", "class_source": "measured", "slowdown_caused": 0.4}
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("x", "A"), running_pod("y", "B")],
        functions=("x", "y"),
        concurrency={("A", "x"): 0.5, ("B", "y"): 0.6},
        summaries={"x": noisy, "newf": {"interference_class": "sensitive", "class_source": "predicted"}},
    )
    recommendation = scenario.advise(pod("newf"))
    assert ranked_names(recommendation) == ["B", "A"]
    assert any("newf is sensitive, predicted" in reason.sentence for reason in recommendation.reasons)
    assert any("noisy" in reason and "20 %" in reason for reason in recommendation.nodes[1].reasons)


def test_unknown_function_avoids_a_class_without_a_measured_slowdown():
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("x", "A"), running_pod("y", "B")],
        functions=("x", "y"),
        concurrency={("A", "x"): 1.0, ("B", "y"): 1.0},
        summaries={"x": {"interference_class": "noisy", "class_source": "imported"}},
    )
    assert ranked_names(scenario.advise(pod("newf"))) == ["B", "A"]


SELECTOR = {"app": "redis", "tier": "cache"}
WITH_SERVICE = Scenario(
    [node("A"), node("B")],
    pods=[msgspec.structs.replace(running_pod("", "B"), labels=SELECTOR)],
    functions=("f",),
    workflows=[make_workflow({"name": "f", "usesService": "redis, gone"})],
    services={("ow", "redis"): SELECTOR, ("else", "redis"): SELECTOR},
    load={"A": 0.1, "B": 0.6},
)


def test_pod_prefers_nodes_near_its_service():
    recommendation = WITH_SERVICE.advise(workflow_pod("f"))
    assert ranked_names(recommendation) == ["B", "A"]  # Service locality takes precedence over load.
    [term] = recommendation.affinity["podAffinity"][PREFERRED]
    assert term["podAffinityTerm"]["labelSelector"]["matchExpressions"] == [
        {"key": "app", "operator": "In", "values": ["redis"]},
        {"key": "tier", "operator": "In", "values": ["cache"]},
    ]
    assert any("gone" in reason.sentence and "is ignored" in reason.sentence for reason in recommendation.reasons)


def test_service_may_be_declared_on_the_workflow():
    scenario = replace(WITH_SERVICE, workflows=[make_workflow({"name": "f"}, usesService="redis")])
    recommendation = scenario.advise(workflow_pod("f"))
    assert ranked_names(recommendation) == ["B", "A"]
    assert recommendation.affinity["podAffinity"][PREFERRED]


def test_service_in_another_namespace_needs_opt_in():
    scenario = replace(WITH_SERVICE, workflows=[make_workflow({"name": "f", "usesService": "else/redis"})])
    recommendation = scenario.advise(workflow_pod("f"))
    assert ranked_names(recommendation) == ["A", "B"]
    assert "podAffinity" not in recommendation.affinity
    assert any("is in another namespace" in reason.sentence for reason in recommendation.reasons)
    moved = msgspec.structs.replace(scenario.pods[0], namespace="else")
    recommendation = replace(scenario, pods=[moved]).advise(workflow_pod("f"), across_namespaces=frozenset({"ow"}))
    assert ranked_names(recommendation) == ["B", "A"]
    [term] = recommendation.affinity["podAffinity"][PREFERRED]
    assert (term["podAffinityTerm"]["namespaces"], "namespaceSelector" in term["podAffinityTerm"]) == (
        ["else"],
        False,
    )


def test_service_term_ignores_equal_labels_in_other_namespaces():
    same_labels = msgspec.structs.replace(WITH_SERVICE.pods[0], namespace="else", node="A", uid="u2")
    scenario = replace(WITH_SERVICE, pods=[*WITH_SERVICE.pods, same_labels])
    manifest = workflow_pod("f")
    recommendation = scenario.advise(manifest, across_namespaces=frozenset({"ow"}))
    assert ranked_names(recommendation) == ["B", "A"]
    result = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    alone = {"podAffinity": result["spec"]["affinity"]["podAffinity"]}
    with_pod_affinity = {**result, "spec": {**result["spec"], "affinity": alone}}
    weights = {
        candidate.name: scheduler_oracle.preference_score(with_pod_affinity, candidate, scenario.nodes, scenario.pods)
        for candidate in scenario.nodes
    }
    assert weights == {"A": 0, "B": 50}


def test_pods_without_advisor_labels_are_selected_by_openwhisk_labels():
    """A pod from before the webhook was installed has only OpenWhisk's labels."""
    scenario = Scenario(
        [node("A"), node("B")], pods=[running_pod("guest/b", "B")], functions=("guest/a", "guest/b"),
        workflows=[make_workflow({"name": "a"}, {"name": "b"}, together="should")],
    )  # fmt: skip
    manifest = workflow_pod("a")
    recommendation = scenario.advise(manifest)
    assert ranked_names(recommendation) == ["B", "A"]
    result = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    weights = {
        candidate.name: scheduler_oracle.preference_score(result, candidate, scenario.nodes, scenario.pods)
        for candidate in scenario.nodes
    }
    pods_alone = weights["B"] - scheduler_oracle.node_weight(recommendation.affinity, scenario.nodes[1])
    assert pods_alone > 0


@pytest.mark.parametrize("member", ["b", "c"])
def test_two_required_groups_are_merged_into_one_term(member):
    """Two required terms would need one pod that is in both groups, and only pods of a are."""
    workflow = make_workflow({"name": "a"}, {"name": "b"}, {"name": "c"}, together="must: a, b; must: a, c")
    labels = {"colocation.internal/function": member, "colocation.internal/workflow": "w"}
    member_pod = msgspec.structs.replace(running_pod("", "B"), labels={**labels, "openwhisk/action": member})
    scenario = Scenario([node("A"), node("B")], pods=[member_pod], workflows=[workflow], functions=("a", "b", "c"))
    manifest = workflow_pod("a")
    recommendation = scenario.advise(manifest)
    assert ranked_names(recommendation) == ["B"]
    assert len(recommendation.affinity["podAffinity"][REQUIRED]) == 1
    patched = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    member_manifest = {
        "metadata": {"name": "p", "namespace": "ow", "labels": dict(member_pod.labels)},
        "spec": {"containers": []},
    }
    placed = [(member_manifest, scenario.nodes[1])]
    assert [
        scheduler_oracle.pod_rules_admit(patched, candidate, scenario.nodes, placed) for candidate in scenario.nodes
    ] == [
        False,
        True,
    ]


# -- node autoscalers


@pytest.mark.parametrize(
    ("scenario", "expected"),
    [
        (Scenario([node("A", {"karpenter.sh/nodepool": "default"}), node("B")]), True),
        (
            Scenario(
                [node("A", taints=[Taint("DeletionCandidateOfClusterAutoscaler", "PreferNoSchedule")]), node("B")]
            ),
            False,
        ),
        (
            Scenario(
                [node("A", {"karpenter.sh/capacity-type": "spot"})],
                pods=[
                    msgspec.structs.replace(
                        running_pod("", "A"), labels={"app.kubernetes.io/name": "aws-cluster-autoscaler"}
                    )
                ],
            ),
            True,
        ),
        (Scenario([node("A", {"gpu": "yes"})], pods=[running_pod("f", "A")]), False),
    ],
)
def test_only_karpenter_causes_a_warning(scenario, expected):
    warnings = [reason.sentence for reason in scenario.advise(pod("f")).reasons if reason.rule == "autoscaler"]
    assert ["Karpenter" in item for item in warnings] == [True] * expected
    assert not [reason for reason in scenario.advise(pod("f"), "observe").reasons if reason.rule == "autoscaler"]


def test_workflow_terms_pass_api_validation():
    for how in ("together", "apart"):
        for strength in ("must", "should"):
            scenario = Scenario(
                [node("A")], workflows=[make_workflow({"name": "a b/ä"}, {"name": "x" * 70}, **{how: strength})]
            )
            manifest = workflow_pod("a b/ä")
            assert_valid_pod(jsonpatch.apply_patch(manifest, list(scenario.advise(manifest).patch)))


def test_interference_is_resolved_below_one_percent():
    # 1 / 1.2 = 0.833 and 1 / 1.204 = 0.831 would be equal in whole percent.
    pairs = {("hello", "more"): 0.204, ("hello", "less"): 0.2}
    scenario = Scenario(
        [node("A"), node("B")], pods=[running_pod("more", "A"), running_pod("less", "B")], slowdowns=pairs
    )
    assert ranked_names(scenario.advise(pod("hello"))) == ["B", "A"]


# -- the sum of criteria


def test_later_criteria_never_outweigh_a_step_of_an_earlier_one():
    for number, criterion in enumerate(CRITERIA):
        least = 0.01 if number else 0.001
        step = (
            grades_to_scores(criterion, np.array([0.5 + least]))[0] - grades_to_scores(criterion, np.array([0.5]))[0]
        )
        rest = sum(grades_to_scores(later, np.array([1.0]))[0] for later in CRITERIA[number + 1 :])
        assert step > rest


def test_grades_are_rounded_to_the_step_and_scaled_by_the_share():
    near = grades_to_scores("load", np.array([0.80, 0.81]), step=0.05)
    assert near[0] == near[1]
    shares = sum(grades_to_scores("preferences", np.array([1.0]), share=0.4)[0] for _ in range(2))
    assert shares < grades_to_scores("preferences", np.array([1.0]))[0]
