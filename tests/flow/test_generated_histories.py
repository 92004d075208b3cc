"""The outputs for generated histories obey all rules. ``python -m benchmarks histories`` checks many more."""

from pathlib import Path

import pytest

from benchmarks.histories.checks import add_variants, find_violations, observe
from testbed.programs.prometheus import needs_prometheus
from testbed.sketches.generator import draw_history


@pytest.mark.extended
def test_no_rule_is_broken(tmp_path: Path) -> None:
    history = draw_history(7)
    assert [story.mechanism for story in history.stories] == ["kills", "slowdown"]
    assert find_violations(*observe(history, tmp_path)) == {}, str(history)


@pytest.mark.extended
def test_fewer_threads_do_not_prove_that_a_smaller_peak_of_memory_is_a_fix(tmp_path: Path) -> None:
    history = draw_history(7046)
    assert [story.mechanism for story in history.stories] == ["slowdown", "evictions"]
    assert find_violations(*observe(history, tmp_path)) == {}


@pytest.mark.extended
def test_a_fix_of_a_slowdown_is_proven_during_an_outage(tmp_path: Path) -> None:
    history = draw_history(112)
    assert [story.mechanism for story in history.stories] == ["outage", "evictions", "slowdown"]
    assert find_violations(*observe(history, tmp_path)) == {}


@pytest.mark.extended
def test_unconfirmed_calls_do_not_make_the_background_of_another_caller_need_an_action(tmp_path: Path) -> None:
    history = draw_history(8009)
    truth, outputs = observe(history, tmp_path)
    assert find_violations(truth, add_variants(history, tmp_path, outputs)) == {}


@pytest.mark.extended
def test_a_pod_that_was_replaced_in_an_outage_is_still_its_victim_after_a_gap(tmp_path: Path) -> None:
    history = draw_history(8291)
    assert [story.mechanism for story in history.stories] == ["slowdown", "evictions", "outage"]
    assert find_violations(*observe(history, tmp_path)) == {}


@pytest.mark.extended
def test_more_failures_do_not_make_an_ineffective_change_a_partial_fix(tmp_path: Path) -> None:
    history = draw_history(8414)
    assert [story.ending for story in history.stories] == ["ineffective", "continues"]
    truth, outputs = observe(history, tmp_path)
    assert {finding["state"] for finding in outputs.reports["service"]["findings"]} == {"active"}
    assert find_violations(truth, outputs) == {}


@pytest.mark.extended
@pytest.mark.parametrize(
    "seed",
    [8674, 8634, 8785],
    ids=[
        "fewer threads are a fix although they have diluted the estimate",
        "a busy node does not keep a memory limit from being tested",
        "a gap in an outage loses no failures of replaced pods and counts none twice",
    ],
)
def test_overlapping_stories_break_no_rule(tmp_path: Path, seed: int) -> None:
    history = draw_history(seed)
    assert find_violations(*observe(history, tmp_path)) == {}, str(history)


@pytest.mark.extended
@needs_prometheus
@pytest.mark.prometheus
@pytest.mark.parametrize("seed", [10, 12], ids=["conntrack, lost cache, refilled gap", "crowding, evictions, gap"])
def test_no_rule_is_broken_with_a_real_prometheus(tmp_path: Path, seed: int) -> None:
    history = draw_history(seed)
    assert find_violations(*observe(history, tmp_path, real_prometheus=True)) == {}, str(history)
