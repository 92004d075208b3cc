"""Properties of every recommendation, checked on small random scenarios against the scheduler oracle."""

from dataclasses import replace

import jsonpatch
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rules.view.policy_settings import MODES
from testbed.fakes.scenarios import Scenario, critical_action, make_workflow, node, running_pod, workflow_pod
from tests.support import scheduler_oracle
from tests.support.pod_validation import assert_valid_pod

pytestmark = pytest.mark.slow

FUNCTIONS = ("hello", "batch", "guest/crunch", "world")
LABELS = st.dictionaries(st.sampled_from(("disktype", "gpu", "zone")), st.sampled_from(("ssd", "yes", "z")))
EXTRA = st.dictionaries(st.sampled_from(("gpu", "disktype")), st.sampled_from((True, False, "ssd")), max_size=2)


@st.composite
def scenarios(draw):
    nodes = [
        node(
            f"n{number}",
            draw(LABELS),
            kind=draw(st.sampled_from(("t1", "t2"))),
            cpu=draw(st.sampled_from((1.0, 4.0))),
            ready=draw(st.integers(0, 9)) > 0,
        )
        for number in range(draw(st.integers(1, 5)))
    ]
    where = st.tuples(st.sampled_from(FUNCTIONS), st.sampled_from([candidate.name for candidate in nodes]))
    pods = [
        running_pod(function, place, number)
        for number, (function, place) in enumerate(draw(st.lists(where, max_size=6)))
    ]
    slowdowns = draw(
        st.dictionaries(
            st.tuples(st.sampled_from(FUNCTIONS), st.sampled_from(FUNCTIONS)),
            st.sampled_from((0.0, 0.1, 0.8)),
            max_size=6,
        )
    )
    extra = draw(EXTRA)
    relation = draw(st.sampled_from(({}, {"together": "should"}, {"apart": "should"})))
    workflow = make_workflow(critical_action("hello", extraResources=extra), {"name": "batch"}, **relation)
    load = {candidate.name: draw(st.sampled_from((0.1, 0.5, 0.9))) for candidate in nodes}
    return Scenario(nodes, pods=pods, slowdowns=slowdowns, workflows=[workflow], load=load), extra


def feasible_nodes(scenario, manifest):
    """Return the nodes that are Ready, have two cores, and match the pod's required terms."""
    large_enough = [
        candidate for candidate in scenario.nodes if candidate.ready and candidate.allocatable["cpu"] >= 2
    ]
    return {
        candidate.name
        for candidate in large_enough
        if scheduler_oracle.may_run(manifest, candidate, scenario.nodes, scenario.pods)
    }


SELECTOR = st.sampled_from(
    ({}, {"nodeSelectorTerms": [{"matchExpressions": [{"key": "zone", "operator": "Exists"}]}]})
)


@settings(max_examples=30, deadline=None)
@given(scenarios(), st.sampled_from(MODES), SELECTOR, st.sampled_from(("kubernetes.io/hostname", "zone")))
def test_schedulable_pod_stays_schedulable_unless_a_requirement_forbids_it(case, mode, user_terms, topology):
    scenario, extra = case
    spec = {"affinity": {"nodeAffinity": {scheduler_oracle.REQUIRED: user_terms}}} if user_terms else {}
    manifest = workflow_pod("hello", requests={"cpu": "2"}, spec=spec)
    recommendation = scenario.advise(manifest, mode, topology_key=topology)
    patched = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    assert_valid_pod(patched)
    before, after = feasible_nodes(scenario, manifest), feasible_nodes(scenario, patched)
    assert after <= before
    if mode == "observe":
        assert patched == manifest
        return
    assert bool(after) is recommendation.satisfiable
    assert {ranked.name for ranked in recommendation.nodes} <= after
    if not extra:
        assert bool(after) == bool(before)
    if mode == "prefer" and not extra:
        assert after == before
    again = scenario.advise(patched, mode, topology_key=topology)
    assert again.patch == ()


@settings(max_examples=30, deadline=None)
@given(scenarios(), st.randoms(use_true_random=False), st.sampled_from(("prefer", "require")))
def test_order_of_nodes_and_pods_does_not_matter(case, shuffler, mode):
    scenario, _ = case
    nodes, pods = list(scenario.nodes), list(scenario.pods)
    shuffler.shuffle(nodes)
    shuffler.shuffle(pods)
    manifest = workflow_pod("hello", requests={"cpu": "2"})
    first, second = scenario.advise(manifest, mode), replace(scenario, nodes=nodes, pods=pods).advise(manifest, mode)
    assert {ranked.name: ranked.score for ranked in first.nodes} == {
        ranked.name: ranked.score for ranked in second.nodes
    }
    assert first.patch == second.patch
