"""What is worked out ahead is what the first pod needs, and a new snapshot begins anew."""

from jobs.server.webhook.warming import Warming
from rules.recommend import evaluate
from rules.view.policy import Policy
from rules.view.view import View
from rules.view.warm import busiest, warm
from tests.support.scenarios import Scenario, node, running_pod

WORLD = Scenario(
    [node("A"), node("B")],
    pods=[
        running_pod("batch", "A", 0),
        running_pod("batch", "A", 1),
        running_pod("hello", "B"),
        running_pod("stranger", "B"),
    ],
    slowdowns={("hello", "batch"): 0.8},
    functions=("hello", "batch", "idle"),
)


def test_the_busiest_learned_functions_come_first() -> None:
    view = WORLD.view()
    assert [view.functions.names[each] for each in busiest(view, 10)][:2] == ["batch", "hello"]
    assert [view.functions.names[each] for each in busiest(view, 1)] == ["batch"]
    assert "idle" in {view.functions.names[each] for each in busiest(view, 10)}


def test_what_is_kept_is_what_an_answer_asks_for() -> None:
    view = WORLD.view()
    list(warm(view, Policy(mode="prefer"), 10))
    kept = set(view.pairs.memo._kept)
    asking = WORLD.request({"metadata": {"name": "x", "labels": {"openwhisk/action": "hello"}}, "spec": {}},
                           Policy(mode="prefer"), view)  # fmt: skip
    evaluate(asking, view, Policy(mode="prefer"), decision="d")
    assert kept == set(view.pairs.memo._kept)


def test_each_snapshot_is_worked_out_once_and_given_up_for_a_newer_one() -> None:
    views: list[View] = [WORLD.view()]
    warming = Warming(lambda: views[-1], Policy(mode="prefer"), pause=lambda _: None)
    warming.work()
    kept = dict(views[0].pairs.memo._kept)
    assert kept
    views[0].pairs.memo._kept.clear()
    warming.work()
    assert not views[0].pairs.memo._kept
    views.append(WORLD.view())
    warming.work()
    assert set(views[1].pairs.memo._kept) == set(kept)
