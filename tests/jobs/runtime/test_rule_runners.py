"""Tests for running rules under a deadline."""

from collections import Counter
from dataclasses import replace
from threading import Event

import pytest

from jobs.runtime.rule_runners import SequentialRunner, ThreadedRunner
from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from rules.framework.advice import Advice
from rules.recommend import recommend
from rules.request_builder import build_request
from rules.runner_interface import RuleCalls, RuleResults
from rules.view.policy_settings import Policy
from testbed.fakes.scenarios import Scenario, node, pod, running_pod


def advice(name: str) -> Advice:
    return Advice(name)


class Clock:
    """A clock that only the test advances."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


def test_threaded_rules_run_concurrently():
    """Each rule waits for the other, so running them sequentially would fail."""
    first, second = Event(), Event()

    def one() -> Advice:
        first.set()
        assert second.wait(20)
        return advice("one")

    def other() -> Advice:
        second.set()
        assert first.wait(20)
        return advice("other")

    result = ThreadedRunner()({"one": one, "other": other})
    assert list(result.advice_by_rule) == ["one", "other"]
    assert result.skipped == {}


def test_late_rule_is_skipped_and_reported():
    skipped: Counter[tuple[str, str]] = Counter()
    never = Event()
    try:
        result = ThreadedRunner(lambda *args: skipped.update([args]), seconds=0.05)(
            {"slow": lambda: advice(str(never.wait(20))), "quick": lambda: advice("quick")}
        )
    finally:
        never.set()
    assert list(result.advice_by_rule) == ["quick"]
    assert result.skipped == {"slow": "deadline"}
    assert skipped == {("slow", "deadline"): 1}


def test_hanging_rules_use_a_bounded_number_of_threads():
    never = Event()
    runner = ThreadedRunner(seconds=0.05)

    def hangs() -> Advice:
        never.wait(20)
        return advice("")

    try:
        for _ in range(3):
            assert len(runner({f"r{number}": hangs for number in range(30)}).skipped) == 30
        assert runner({"quick": lambda: advice("quick")}).skipped == {"quick": "deadline"}
    finally:
        never.set()


def test_failing_rule_does_not_affect_others():
    skipped: Counter[tuple[str, str]] = Counter()
    calls: RuleCalls = {"fastest": lambda: advice("x" * (1 // 0)), "unknown": lambda: advice("unknown")}
    for ask in (
        ThreadedRunner(lambda *args: skipped.update([args])),
        SequentialRunner(lambda *args: skipped.update([args])),
    ):
        result = ask(calls)
        assert list(result.advice_by_rule) == ["unknown"]
        assert result.skipped == {"fastest": "error"}
    assert skipped == {("fastest", "error"): 2}


def test_bad_input_is_raised_to_caller():
    def rejects() -> Advice:
        raise BadInput("spec: odd")

    with pytest.raises(BadInput, match="spec: odd"):
        ThreadedRunner()({"own": rejects})


def test_mandatory_rules_run_after_deadline():
    clock, skipped = Clock(), []

    def hardware() -> Advice:
        clock.now = 1.0
        return advice("hardware")

    calls = {"hardware": hardware, "workflow": lambda: advice("workflow"), "fastest": lambda: advice("fastest")}
    result = SequentialRunner(lambda *args: skipped.append(args), seconds=0.5, clock=clock)(calls)
    assert list(result.advice_by_rule) == ["hardware", "workflow"]
    assert result.skipped == {"fastest": "deadline"}
    assert skipped == [("fastest", "deadline")]


def test_error_in_mandatory_rule_is_raised():
    with pytest.raises(ZeroDivisionError):
        SequentialRunner(lambda *_: None)({"hardware": lambda: advice("x" * (1 // 0))})


def test_recommendation_names_skipped_rules():
    """Without the two rules that know the pair, the least loaded node B ranks first."""
    world = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("batch", "B")],
        slowdowns={("hello", "batch"): 0.8},
        load={"A": 0.6, "B": 0.2},
    )
    view = world.view()

    def late(calls: RuleCalls) -> RuleResults:
        skipped = dict.fromkeys(("interference", "added_time"), "deadline")
        return RuleResults({name: call() for name, call in calls.items() if name not in skipped}, skipped)

    manifest = pod("hello")
    request = build_request(manifest, pod_from_mapping(manifest), view, namespace="ow", cluster="c1", policy=Policy())
    request = replace(request, mode="prefer")
    complete = recommend(request, view, Policy(), decision="d")
    assert [item.name for item in complete.nodes] == ["A", "B"]
    assert complete.skipped_rules == ()
    partial = recommend(request, view, Policy(), decision="d", runner=late)
    assert [item.name for item in partial.nodes] == ["B", "A"]
    assert set(partial.skipped_rules) == {"interference", "added_time"}
    assert any("interference missed its deadline" in reason.sentence for reason in partial.reasons)
