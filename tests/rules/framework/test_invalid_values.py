"""Invalid values in the annotations of a pod or a workflow are reported."""

import pytest

from testbed.fakes.scenarios import Scenario, make_workflow, node, pod, workflow_pod

MODE = "colocation.internal/mode"


def advise(manifest, mode="prefer", **scenario):
    return Scenario([node("A"), node("B")], **scenario).advise(manifest, mode)


def warnings(recommendation):
    return [reason.sentence for reason in recommendation.reasons if reason.rule == "unknown_value"]


@pytest.mark.parametrize("mode", ["requrie", "Require", " require", ""])
def test_unknown_mode_is_reported_with_the_valid_modes(mode):
    recommendation = advise(pod("guest/hello", annotations={MODE: mode}))
    assert warnings(recommendation) == [
        f"annotation {MODE}: unknown mode {mode!r} is ignored; use one of observe, declared, prefer, require"
    ]
    assert (recommendation.mode, recommendation.outcome, recommendation.cause) == (
        "prefer",
        "patched",
        "unknown_value",
    )


@pytest.mark.parametrize("mode", ["observe", "prefer", "require"])
def test_valid_mode_is_not_reported(mode):
    recommendation = advise(pod("guest/hello", annotations={MODE: mode}))
    assert (recommendation.mode, warnings(recommendation), recommendation.cause) == (mode, [], "")


def test_unknown_mode_is_also_reported_in_observe_mode():
    recommendation = advise(pod("guest/hello", annotations={MODE: "prefered"}), mode="observe")
    assert (recommendation.mode, recommendation.patch, recommendation.cause) == ("observe", (), "unknown_value")
    assert len(warnings(recommendation)) == 1


def test_mode_annotation_uses_the_configured_prefix():
    manifest = pod("guest/hello", annotations={MODE: "requrie", "example.org/mode": "x"})
    [sentence] = warnings(Scenario([node("A")]).advise(manifest, label_prefix="example.org"))
    assert sentence.startswith("annotation example.org/mode: unknown mode 'x' is ignored")


def test_long_value_is_truncated():
    [sentence] = warnings(advise(pod("guest/hello", annotations={MODE: "r" * 100_000})))
    assert "'" + "r" * 80 + "...'" in sentence
    assert len(sentence) < 250


def test_unknown_importance_is_reported_on_action_and_workflow():
    action = {"name": "hello", "annotations": {"importance": "Hihg"}}
    recommendation = advise(workflow_pod("hello"), workflows=[make_workflow(action)])
    assert warnings(recommendation) == [
        "workflow w: unknown importance 'hihg' is treated as medium; use one of high, medium, low"
    ]
    assert recommendation.cause == "unknown_value"
    [sentence] = warnings(
        advise(workflow_pod("hello"), workflows=[make_workflow({"name": "hello"}, importance="urgent")])
    )
    assert sentence.startswith("workflow w: unknown importance 'urgent'")
    # The action's own value takes precedence.
    good = {"name": "hello", "annotations": {"importance": "HIGH"}}
    assert warnings(advise(workflow_pod("hello"), workflows=[make_workflow(good, importance="urgent")])) == []


@pytest.mark.parametrize("goal", ["Performence", "Energy"])
def test_unknown_goal_is_reported_on_action_and_workflow(goal):
    action = {"name": "hello", "annotations": {"optimizationGoal": goal}}
    recommendation = advise(workflow_pod("hello"), workflows=[make_workflow(action)])
    expected = f"workflow w: optimizationGoal {goal.lower()!r} is ignored; only performance is supported"
    assert warnings(recommendation) == [expected]
    assert recommendation.cause == "unknown_value"
    on_workflow = make_workflow({"name": "hello"}, optimizationGoal=goal)
    assert warnings(advise(workflow_pod("hello"), workflows=[on_workflow])) == warnings(recommendation)
    good = {"name": "hello", "annotations": {"optimizationGoal": "PERFORMANCE"}}
    assert warnings(advise(workflow_pod("hello"), workflows=[make_workflow(good)])) == []


def test_mode_on_a_workflow_or_action_is_reported_as_ignored():
    expected = f"workflow w: annotation {MODE} is ignored on a workflow; set it on the pod, or use advice.namespaces"
    on_workflow = make_workflow({"name": "hello"}, **{MODE: "require"})
    on_action = make_workflow({"name": "hello", "annotations": {MODE: "require"}})
    for workflow in (on_workflow, on_action):
        recommendation = advise(workflow_pod("hello"), workflows=[workflow])
        assert warnings(recommendation) == [expected]
        assert (recommendation.mode, recommendation.cause) == ("prefer", "unknown_value")


def test_unsatisfiable_takes_precedence_as_the_cause():
    manifest = pod("guest/hello", annotations={MODE: "requrie"}, requests={"cpu": "1000"})
    recommendation = advise(manifest)
    assert (recommendation.cause, len(warnings(recommendation))) == ("unsatisfiable", 1)


NEEDS_GPU = {"extraResources": {"gpu": True}}


@pytest.mark.parametrize(
    ("manifest", "expected"),
    [
        (workflow_pod("helo"), "has no action 'helo'"),
        (pod(annotations={"workflow": "w"}), "has several actions and the pod names none"),
        (pod("guest/other", annotations={"workflow": "w"}), "has no action 'other'"),
    ],
    ids=["mistyped", "not named", "labelled as another action"],
)
def test_unknown_action_is_reported(manifest, expected):
    workflow = make_workflow({"name": "hello", **NEEDS_GPU}, {"name": "world", **NEEDS_GPU})
    recommendation = advise(manifest, workflows=[workflow])
    key = "colocation.internal/action"
    assert warnings(recommendation) == [
        f"workflow w {expected}, so its constraints are ignored; set the annotation {key}"
    ]
    assert (recommendation.satisfiable, recommendation.cause) == (True, "unknown_value")
    assert advise(workflow_pod("hello"), workflows=[workflow]).cause == "unsatisfiable"


def test_only_action_need_not_be_named():
    recommendation = advise(pod(annotations={"workflow": "w"}), workflows=[make_workflow({"name": "hello"})])
    assert (recommendation.function, warnings(recommendation), recommendation.cause) == ("hello", [], "")


def test_missing_workflow_is_reported():
    recommendation = advise(workflow_pod("hello", workflow="wv"), workflows=[make_workflow({"name": "hello"})])
    assert recommendation.cause == "unknown_value"
    [sentence] = [reason.sentence for reason in recommendation.reasons if reason.sentence.startswith("workflow")]
    assert sentence.startswith("workflow wv was not found") and "advice.workflow_namespaces" in sentence
