"""Pods are steered around the scheduler's dead ends, and large rejections name a small cause."""

import random

import pytest

from rules.hosts.job_parser import parse_job
from rules.hosts.label_keys import JOB_LABEL, PE_LABEL
from rules.hosts.node_bitsets import StreamPod
from rules.hosts.plan import Plan
from rules.hosts.pod_manifests import build_manifest
from tests.support.requirements.placement_oracle import final_states, valid_placements
from tests.support.requirements.stream_jobs import (
    expect_conflicts,
    expect_plan,
    host,
    hosts,
    job,
    manifests,
    try_plan,
    without_steering,
)


def apart(*tokens):
    return ", ".join(f'hostExlocation("{token}")' for token in tokens)


def large_job(placements):
    pes = [{"id": at, "operators": [{"name": f"Op{at}", "placement": text}]} for at, text in enumerate(placements)]
    return parse_job({"job": "ex", "pes": pes}, "job.yaml")


def running(**nodes):
    return [
        StreamPod("ex", "default", node, {JOB_LABEL: "ex", PE_LABEL: f"ex-{name[2:]}"})
        for name, node in nodes.items()
    ]


SQUARE = (apart(*"ab"), apart(*"cd"), apart(*"ac"), apart(*"bd"))


def test_a_square_on_two_nodes_is_steered_with_node_affinity():
    nodes = hosts("n1", "n2")
    pods = manifests(expect_plan(job(*SQUARE), nodes))
    assert final_states(pods, nodes) in ({("n1", "n1", "n2", "n2")}, {("n2", "n2", "n1", "n1")})
    assert not any("nodeName" in pod["spec"] for pod in pods)


def test_a_square_on_three_nodes_is_not_steered():
    pods = manifests(expect_plan(job(*SQUARE), hosts("n1", "n2", "n3")))
    assert not any("nodeAffinity" in pod["spec"]["affinity"] for pod in pods)


@pytest.mark.parametrize("survivor", ["n1", "n3"])
def test_after_a_node_is_lost_the_surviving_pods_stay(survivor):
    nodes = hosts("n1", "n3")
    other = "n3" if survivor == "n1" else "n1"
    plan = expect_plan(job(*SQUARE), nodes, running(pe0=survivor, pe1=survivor, pe2="lost", pe3="lost"))
    assert final_states(manifests(plan), nodes) == {(survivor, survivor, other, other)}
    assert not plan.misplaced


def test_one_pod_moves_if_the_survivors_form_a_dead_end():
    plan = expect_plan(job(*SQUARE), hosts("n1", "n2"), running(pe0="n1", pe1="n2", pe2="lost", pe3="lost"))
    assert plan.misplaced in ({0}, {1})


def test_colocated_pods_are_limited_to_their_common_nodes():
    operators = [[{"name": name, "placement": 'hostColocation("t")'}] for name in "AB"]
    pes = [
        {"id": 0, "operators": operators[0]},
        {"id": 1, "operators": operators[1], "template": {"spec": {"nodeSelector": {"disk": "ssd"}}}},
    ]
    nodes = [host("n1"), host("n2", {"disk": "ssd"})]
    plan = expect_plan(parse_job({"job": "ex", "pes": pes}, "job.yaml"), nodes)
    assert set(plan.steering) == {0}
    assert final_states(manifests(plan)[:1], nodes) == {("n2",)}


@pytest.mark.extended
def test_random_jobs_are_steered_exactly_if_they_have_a_dead_end():
    rng, steered = random.Random(0), 0
    for _ in range(150):
        nodes = hosts(*(f"n{number}" for number in range(rng.randint(2, 3))))
        extras = ['hostColocation("s")', 'hostColocation("t")', "hostIsolation", 'host("n0")', *[""] * 8]
        stream_job = job(
            *(
                ", ".join(filter(None, [apart(*rng.sample("abcdefg", rng.randint(0, 2))), rng.choice(extras)]))
                for _ in range(5)
            )
        )
        plan, valid = try_plan(stream_job, nodes), set(valid_placements(stream_job, nodes))
        assert isinstance(plan, Plan) == bool(valid)
        if isinstance(plan, Plan):
            unsteered = [build_manifest(stream_job, pe, without_steering(plan, pe.id)) for pe in stream_job.pes]
            assert bool(plan.steering) == (final_states(unsteered, nodes) != valid)
            assert final_states(manifests(plan), nodes) <= valid
            steered += bool(plan.steering)
    assert steered > 20


@pytest.mark.slow
@pytest.mark.parametrize("length", [3, 5])
def test_a_large_job_is_rejected_for_its_one_odd_cycle(length):
    even_ring = [apart(f"r{at}", f"r{(at + 1) % 296}") for at in range(296)]
    odd_ring = [apart(f"t{at}", f"t{(at + 1) % length}") for at in range(length)]
    conflict, too_many_pods = expect_conflicts(
        large_job([*even_ring[:100], *odd_ring, *even_ring[100:]]), hosts("n1", "n2")
    )
    assert "more pods" in too_many_pods.message
    assert conflict.pes == tuple(range(100, 100 + length))
    assert sorted(conflict.tokens) == [f"t{at}" for at in range(length)]


def test_requests_are_compared_with_allocatable_resources():
    template = {"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "3"}}}]}}
    together, nodes = ['hostColocation("t")'] * 2, [host("small", cpu=4), host("large", cpu=6)]
    assert final_states(manifests(expect_plan(job(*together, template=template), nodes)), nodes) == {
        ("large", "large")
    }
    [too_large] = expect_conflicts(job(*together, template=template), nodes[:1])
    assert (too_large.conflict, too_large.pes) == ("node-unusable", (0, 1))
    [too_many] = expect_conflicts(job(*[""] * 4, template=template), nodes)
    assert "more cpu" in too_many.message
