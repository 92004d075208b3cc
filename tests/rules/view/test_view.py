"""The view: what the snapshot, the live cluster and own reservations come to."""

from dataclasses import replace
from datetime import timedelta

import msgspec
import numpy as np
import pytest

from featurestore.snapshot import empty_snapshot
from pipeline.objects import pod_from_mapping
from rules.recommend import recommend
from rules.request_builder import build_request
from rules.view.labels import label_value
from rules.view.policy import Policy
from rules.view.running_pods import IDLE_CONCURRENCY
from rules.view.view import AssumedPod, load_view
from tests.support.scenarios import GIB, NOW, Scenario, node, pod, ranked_names, running_pod


def busy(view):
    functions, entries = view.pods.running.flatten()
    return {
        (view.nodes.names[n], view.functions.names[f]): float(b)
        for n, f, b in zip(entries.node, functions, entries.concurrency, strict=True)
    }


def test_free_is_allocatable_minus_what_live_pods_ask_for():
    pods = [running_pod("f", "A", each, cpu=0.1, memory=GIB) for each in range(3)]
    view = Scenario([node("A", cpu=1, memory=8 * GIB), node("B")], pods=pods).view()
    assert view.nodes.free["cpu"].tolist() == pytest.approx([0.7, 8.0])
    assert view.nodes.free["memory"].tolist() == [5 * GIB, 16 * GIB]
    assert view.nodes.free["pods"].tolist() == [107, 110]


def test_tenths_of_a_core_fill_a_core():
    world = Scenario(
        [node("A", cpu=1)], pods=[running_pod("f", "A", each, cpu=0.1) for each in range(9)], functions=("f",)
    )
    assert world.advise(pod("f", requests={"cpu": "100m"})).satisfiable
    assert not world.advise(pod("f", requests={"cpu": "101m"})).satisfiable


def test_extended_resources_count():
    gpu = node("A", **{"nvidia.com/gpu": 1.0})
    world = Scenario([gpu, node("B")], functions=("f",))
    manifest = pod("f", requests={"nvidia.com/gpu": "1"})
    assert ranked_names(world.advise(manifest)) == ["A"]
    taken = running_pod("f", "A")
    taken = type(taken)(
        **{**{f: getattr(taken, f) for f in taken.__struct_fields__}, "requests": {"nvidia.com/gpu": 1.0}}
    )
    assert not replace(world, pods=[taken]).advise(manifest).satisfiable


def test_a_snapshot_alone_knows_functions_by_our_own_labels_too():
    """Such as pods of a workflow whose name tells nothing, before OpenWhisk labels them."""
    key = "colocation.internal/function"
    odd = "guest/" + "long" * 20  # stands as its digest
    pods = [
        msgspec.structs.replace(
            running_pod("x", where),
            labels=labels,
            name=f"p{where}",
            uid=where,
            annotations={"colocation.internal/decision": "d"},
        )
        for where, labels in (
            ("A", {key: "newcomer"}),
            ("B", {key: label_value(odd)}),
            ("C", {key: "h-" + 40 * "0"}),  # of a function that nobody knows
            ("D", {key: "forged", "openwhisk/action": "hello"}),
            ("E", {"app": "web"}),
        )
    ]
    world = Scenario([node(name) for name in "ABCDE"], pods=pods, functions=("hello", odd))
    alone = load_view(world.snapshot(), "c1", NOW)
    expected = {("A", "newcomer"): 1.0, ("B", odd): 1.0, ("D", "hello"): 1.0}
    assert busy(alone) == busy(world.view()) == expected


def test_an_own_label_is_believed_only_where_it_is_overwritten():
    """Where pods are only observed, and in namespaces left alone, whoever makes a pod may have written it."""
    policy = Policy(mode="observe", namespaces={"trusted": "prefer", "kube-system": "prefer"})
    decided = {"colocation.internal/decision": "d"}
    stated = {"colocation.internal/mode": "prefer", **decided}
    forged = {"colocation.internal/function": "tool"}
    places = [("A", "ow", decided, {}), ("B", "trusted", decided, {}), ("C", "kube-system", decided, {}),
              ("D", "ow", stated, {}), ("E", "ow", {}, {"openwhisk/action": "hello"})]  # fmt: skip
    pods = [
        msgspec.structs.replace(
            running_pod("x", where),
            namespace=namespace,
            annotations=annotations,
            labels=forged | labels,
            name=f"p{where}",
        )
        for where, namespace, annotations, labels in places
    ]
    world = Scenario([node(name) for name in "ABCDE"], pods=pods, functions=("hello", "tool"))
    live = load_view(world.snapshot(), "c1", NOW, pods=pods, overwritten=policy.overwrites_labels)
    assert busy(live) == {("B", "tool"): 1.0, ("D", "tool"): 1.0, ("E", "hello"): 1.0}
    # What the history keeps of a pod has no annotations: a mode that the pod states itself is not known.
    alone = load_view(world.snapshot(), "c1", NOW, overwritten=policy.overwrites_labels)
    assert busy(alone) == {("B", "tool"): 1.0, ("E", "hello"): 1.0}


@pytest.mark.parametrize(
    ("annotations", "owner", "labels", "function"),
    [
        ({"colocation.internal/decision": "d"}, "ReplicaSet", {}, "tool"),
        ({}, "ReplicaSet", {}, ""),  # admitted while nobody answered
        ({}, "DaemonSet", {}, ""),
        ({"colocation.internal/decision": "d"}, "DaemonSet", {}, ""),  # never given one: it brought that, too
        ({"colocation.internal/decision": "d"}, "Node", {}, ""),
        ({"colocation.internal/decision": "d"}, "ReplicaSet", {"colocation.internal/ignore": ""}, ""),
        ({"colocation.internal/decision": "d"}, "ReplicaSet", {"app.kubernetes.io/name": "colocation-advisor"}, ""),
    ],
)
def test_an_own_label_without_our_decision_is_not_believed(annotations, owner, labels, function):
    """Not even where own labels are overwritten: what overwrites them names its decision in the same patch."""
    one = msgspec.structs.replace(
        running_pod("x", "A"),
        name="p",
        labels={"colocation.internal/function": "tool", **labels},
        annotations=annotations,
        owner_kind=owner,
        owner_name="o",
    )
    view = load_view(Scenario([node("A")], functions=("tool",)).snapshot(), "c1", NOW, pods=[one])
    assert busy(view) == ({("A", function): 1.0} if function else {})


def test_a_snapshot_alone_answers_as_the_live_cluster_does():
    one = running_pod("guest/x", "A", 1)
    using_gpu = msgspec.structs.replace(one, requests={**one.requests, "nvidia.com/gpu": 1.0})
    world = Scenario(
        [
            node("A", {"disktype": "ssd"}, **{"nvidia.com/gpu": 2.0}),
            node("B", ready=False),
            node("C", schedulable=False),
        ],
        pods=[running_pod("guest/x", "A", cpu=2.0, memory=GIB), using_gpu],
        slowdowns={("guest/y", "guest/x"): 0.3},
        load={"A": 0.3},
    )
    alone = load_view(world.snapshot(), "c1", NOW)
    live = world.view()
    assert list(alone.nodes.names) == list(live.nodes.names)
    for column in ("ready", "schedulable", "load", "type_of"):
        np.testing.assert_array_equal(getattr(alone.nodes, column), getattr(live.nodes, column))
    for resource in ("cpu", "memory", "pods", "nvidia.com/gpu"):
        assert alone.nodes.free[resource].tolist() == live.nodes.free[resource].tolist()
    assert alone.nodes.free["nvidia.com/gpu"].tolist()[0] == 1.0
    assert busy(alone) == busy(live)
    assert alone.nodes.label("disktype", 0) == "ssd"


def test_other_clusters_do_not_show():
    view = load_view(Scenario([node("A")], slowdowns={("a", "b"): 0.3}).snapshot(), "c2", NOW)
    assert (len(view.nodes), len(view.functions), len(view.pairs)) == (0, 0, 0)


def test_an_empty_snapshot_answers():
    view = load_view(empty_snapshot(NOW), "c1", NOW)
    policy = Policy(mode="prefer")
    manifest = pod("f")
    request = build_request(manifest, pod_from_mapping(manifest), view, namespace="ow", cluster="c1", policy=policy)
    answer = recommend(request, view, policy, decision="d")
    assert answer.satisfiable and not answer.nodes
    assert any("no data about the cluster's nodes" in each.sentence for each in answer.reasons)


def test_busyness_measured_on_the_node_then_of_the_functions_other_pods_then_idle():
    pods = [running_pod("f", "A"), running_pod("f", "A", 1), running_pod("f", "B"), running_pod("g", "B")]
    nodes = [node("A"), node("B")]
    assert busy(Scenario(nodes, pods=pods).view()) == {("A", "f"): 2.0, ("B", "f"): 1.0, ("B", "g"): 1.0}
    measured = Scenario(nodes, pods=pods, concurrency={("A", "f"): 0.6, ("B", "x"): 1.0})
    assert busy(measured.view()) == pytest.approx({("A", "f"): 0.6, ("B", "f"): 0.3, ("B", "g"): IDLE_CONCURRENCY})


def test_busyness_of_pods_that_are_gone_does_not_count():
    view = Scenario([node("A")], pods=[running_pod("g", "A")], concurrency={("A", "f"): 5.0}).view()
    assert set(busy(view)) == {("A", "g")}


def test_pods_that_came_after_the_measurement_are_as_busy_as_the_others():
    """The third on A, beside two that did nothing, is taken for what all five that were measured are on average."""
    measured = [
        *(running_pod("f", "A", each) for each in range(2)),
        *(running_pod("f", "B", each) for each in range(3)),
    ]
    came = running_pod("f", "A", 2, age=timedelta(minutes=1))
    world = Scenario([node("A"), node("B")], pods=[*measured, came], concurrency={("A", "f"): 0.0, ("B", "f"): 1.5})
    assert busy(world.view()) == pytest.approx({("A", "f"): 0.3, ("B", "f"): 1.5})
    assert busy(
        replace(
            world, pods=[*measured, came, running_pod("f", "C", age=timedelta(0))], nodes=[*world.nodes, node("C")]
        ).view()
    ) == pytest.approx({("A", "f"): 0.3, ("B", "f"): 1.5, ("C", "f"): 0.3})


def test_the_first_pod_that_comes_again_is_as_busy_as_its_function_was_where_it_left():
    """One that was there all along and was not called is idle, however busy those were that left."""
    came = running_pod("f", "A", age=timedelta(minutes=1))
    world = Scenario([node("A"), node("B"), node("C")], pods=[came], concurrency={("B", "f"): 0.8, ("C", "f"): 0.4})
    assert busy(world.view()) == pytest.approx({("A", "f"): 0.6})
    assert busy(replace(world, pods=[running_pod("f", "A")]).view()) == pytest.approx({("A", "f"): IDLE_CONCURRENCY})


def test_what_ran_in_ten_minutes_is_said_of_ten_minutes():
    """.1 at once over the hour in a pod that was there for a sixth of it are .6; a minute of belief is let in.

    Where a pod took the place of another one, both together were there all the time; of the two on C, one left.
    """
    pods = [running_pod("f", "A"), running_pod("g", "B"), running_pod("h", "C")]
    world = Scenario(
        [node("A"), node("B"), node("C")],
        pods=pods,
        concurrency={("A", "f"): 0.1, ("B", "g"): 0.3, ("C", "h"): 0.8},
        mean_pods={("A", "f"): 1 / 6, ("B", "g"): 1.0, ("C", "h"): 2.0},
    )
    assert busy(world.view()) == pytest.approx({("A", "f"): 0.6, ("B", "g"): 0.3, ("C", "h"): 0.4}, rel=0.02)


def test_a_pod_that_comes_is_as_busy_as_its_functions_pods_were_wherever_they_stood():
    """Half an hour at .4 on B, which none is on any more, and ten minutes at .8 on A: .5 on average."""
    came = running_pod("f", "C", age=timedelta(minutes=1))
    world = Scenario(
        [node("A"), node("B"), node("C")],
        pods=[running_pod("f", "A"), came],
        concurrency={("A", "f"): 0.8 / 6, ("B", "f"): 0.2},
        mean_pods={("A", "f"): 1 / 6, ("B", "f"): 0.5},
    )
    assert busy(world.view()) == pytest.approx({("A", "f"): 0.8, ("C", "f"): 0.5}, rel=0.05)
    nobody = replace(world, pods=[came])
    assert busy(nobody.view()) == pytest.approx({("C", "f"): 0.5}, rel=0.05)


def test_a_pod_seen_for_a_moment_is_taken_for_what_the_function_usually_is():
    """Busy for all of its three seconds, where an hour elsewhere says .1."""
    world = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("f", "A"), running_pod("f", "B")],
        concurrency={("A", "f"): 3 / 3600, ("B", "f"): 0.1},
        mean_pods={("A", "f"): 3 / 3600, ("B", "f"): 1.0},
    )
    # (3 s + .1 of a minute) / (3 s + a minute) = 9 / 63
    assert busy(world.view())["A", "f"] == pytest.approx(9 / 63, rel=0.01)


def test_reserved_pods_are_as_busy_as_the_others_and_hold_room():
    reserved = tuple(AssumedPod(f"d{each}", "A", "f", {"cpu": 1.0, "pods": 1.0}) for each in range(2))
    world = Scenario([node("A")], pods=[running_pod("f", "A")], concurrency={("A", "f"): 0.5}, assumed_pods=reserved)
    view = world.view()
    assert busy(view) == pytest.approx({("A", "f"): 1.5})
    assert view.nodes.free["cpu"].tolist() == [6.0]
    assert view.nodes.free["pods"].tolist() == [107]


def test_a_live_pod_is_its_functions_by_labels_own_label_or_name():
    def live(name, **labels):
        base = running_pod("f", "A")
        fields = {each: getattr(base, each) for each in base.__struct_fields__}
        return type(base)(
            **{
                **fields,
                "name": name,
                "uid": name,
                "labels": {k.replace("__", "/"): v for k, v in labels.items()},
                "annotations": {"colocation.internal/decision": name},
            }
        )

    pods = [
        live("p1", openwhisk__action="tool", openwhisk__namespace="guest"),
        live("p2", **{"colocation.internal/function": "h-cde346edbc694efb29082e63244f1f2ab129daa3"}),
        live("x-inv-0-1-guest-tool"),
        live("p3", **{"colocation.internal/function": "newcomer"}),
        live("p4", app="redis"),
        live("p5", **{"colocation.internal/function": "tool"}),
    ]
    world = Scenario([node("A")], functions=("guest/pack/tool", "guest/hello"))
    view = load_view(world.snapshot(), "c1", NOW, pods=pods)
    assert busy(view) == {("A", "guest/pack/tool"): 3.0, ("A", "guest/hello"): 1.0, ("A", "newcomer"): 1.0}


def test_load_is_the_larger_of_cpu_and_memory_and_unknown_without_use():
    view = Scenario([node("A"), node("B")], load={"A": 0.25}).view()
    assert view.nodes.load[0] == pytest.approx(0.25)
    assert np.isnan(view.nodes.load[1])
