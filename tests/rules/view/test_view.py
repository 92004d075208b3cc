"""Building a view from a snapshot, the watched cluster and assumed pods."""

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
from rules.view.policy_settings import Policy
from rules.view.running_pods import IDLE_CONCURRENCY
from rules.view.view import AssumedPod, load_view
from testbed.fakes.scenarios import GIB, NOW, Scenario, node, pod, ranked_names, running_pod


def concurrency_of(view):
    functions, entries = view.pods.running.flatten()
    return {
        (view.nodes.names[n], view.functions.names[f]): float(b)
        for n, f, b in zip(entries.node, functions, entries.concurrency, strict=True)
    }


def test_free_is_allocatable_minus_requests():
    pods = [running_pod("f", "A", i, cpu=0.1, memory=GIB) for i in range(3)]
    view = Scenario([node("A", cpu=1, memory=8 * GIB), node("B")], pods=pods).view()
    assert view.nodes.free["cpu"].tolist() == pytest.approx([0.7, 8.0])
    assert view.nodes.free["memory"].tolist() == [5 * GIB, 16 * GIB]
    assert view.nodes.free["pods"].tolist() == [107, 110]


def test_tenths_of_a_core_fill_a_core():
    scenario = Scenario(
        [node("A", cpu=1)], pods=[running_pod("f", "A", i, cpu=0.1) for i in range(9)], functions=("f",)
    )
    assert scenario.advise(pod("f", requests={"cpu": "100m"})).satisfiable
    assert not scenario.advise(pod("f", requests={"cpu": "101m"})).satisfiable


def test_extended_resources_count():
    gpu = node("A", **{"nvidia.com/gpu": 1.0})
    scenario = Scenario([gpu, node("B")], functions=("f",))
    manifest = pod("f", requests={"nvidia.com/gpu": "1"})
    assert ranked_names(scenario.advise(manifest)) == ["A"]
    gpu_user = running_pod("f", "A")
    gpu_user = type(gpu_user)(
        **{**{f: getattr(gpu_user, f) for f in gpu_user.__struct_fields__}, "requests": {"nvidia.com/gpu": 1.0}}
    )
    assert not replace(scenario, pods=[gpu_user]).advise(manifest).satisfiable


def test_snapshot_pods_are_identified_by_the_advisor_label():
    """A workflow's pod has only the advisor's label until OpenWhisk initialises it."""
    key = "colocation.internal/function"
    long_name = "guest/" + "long" * 20  # Its label value is a hash.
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
            ("B", {key: label_value(long_name)}),
            ("C", {key: "h-" + 40 * "0"}),  # The hash of an unknown function.
            ("D", {key: "forged", "openwhisk/action": "hello"}),
            ("E", {"app": "web"}),
        )
    ]
    scenario = Scenario([node(name) for name in "ABCDE"], pods=pods, functions=("hello", long_name))
    from_snapshot = load_view(scenario.snapshot(), "c1", NOW)
    expected = {("A", "newcomer"): 1.0, ("B", long_name): 1.0, ("D", "hello"): 1.0}
    assert concurrency_of(from_snapshot) == concurrency_of(scenario.view()) == expected


def test_advisor_label_is_trusted_only_where_it_is_overwritten():
    """In observed and excluded namespaces, the pod's creator may have set the label."""
    policy = Policy(mode="observe", namespaces={"trusted": "prefer", "kube-system": "prefer"})
    decided = {"colocation.internal/decision": "d"}
    with_mode = {"colocation.internal/mode": "prefer", **decided}
    forged = {"colocation.internal/function": "tool"}
    places = [("A", "ow", decided, {}), ("B", "trusted", decided, {}), ("C", "kube-system", decided, {}),
              ("D", "ow", with_mode, {}), ("E", "ow", {}, {"openwhisk/action": "hello"})]  # fmt: skip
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
    scenario = Scenario([node(name) for name in "ABCDE"], pods=pods, functions=("hello", "tool"))
    live = load_view(scenario.snapshot(), "c1", NOW, pods=pods, overwritten=policy.overwrites_labels)
    assert concurrency_of(live) == {("B", "tool"): 1.0, ("D", "tool"): 1.0, ("E", "hello"): 1.0}
    # The snapshot has no pod annotations, so it does not show a pod's own mode.
    from_snapshot = load_view(scenario.snapshot(), "c1", NOW, overwritten=policy.overwrites_labels)
    assert concurrency_of(from_snapshot) == {("B", "tool"): 1.0, ("E", "hello"): 1.0}


@pytest.mark.parametrize(
    ("annotations", "owner", "labels", "function"),
    [
        ({"colocation.internal/decision": "d"}, "ReplicaSet", {}, "tool"),
        ({}, "ReplicaSet", {}, ""),  # Admitted while the webhook was down.
        ({}, "DaemonSet", {}, ""),
        # The webhook skips DaemonSets, so the decision ID is forged too.
        ({"colocation.internal/decision": "d"}, "DaemonSet", {}, ""),
        ({"colocation.internal/decision": "d"}, "Node", {}, ""),
        ({"colocation.internal/decision": "d"}, "ReplicaSet", {"colocation.internal/ignore": ""}, ""),
        ({"colocation.internal/decision": "d"}, "ReplicaSet", {"app.kubernetes.io/name": "colocation-advisor"}, ""),
    ],
)
def test_advisor_label_is_not_trusted_without_a_decision(annotations, owner, labels, function):
    """The patch that overwrites the label also adds the decision ID."""
    record = msgspec.structs.replace(
        running_pod("x", "A"),
        name="p",
        labels={"colocation.internal/function": "tool", **labels},
        annotations=annotations,
        owner_kind=owner,
        owner_name="o",
    )
    view = load_view(Scenario([node("A")], functions=("tool",)).snapshot(), "c1", NOW, pods=[record])
    assert concurrency_of(view) == ({("A", function): 1.0} if function else {})


def test_snapshot_gives_the_same_view_as_the_watched_cluster():
    record = running_pod("guest/x", "A", 1)
    using_gpu = msgspec.structs.replace(record, requests={**record.requests, "nvidia.com/gpu": 1.0})
    scenario = Scenario(
        [
            node("A", {"disktype": "ssd"}, **{"nvidia.com/gpu": 2.0}),
            node("B", ready=False),
            node("C", schedulable=False),
        ],
        pods=[running_pod("guest/x", "A", cpu=2.0, memory=GIB), using_gpu],
        slowdowns={("guest/y", "guest/x"): 0.3},
        load={"A": 0.3},
    )
    from_snapshot = load_view(scenario.snapshot(), "c1", NOW)
    live = scenario.view()
    assert list(from_snapshot.nodes.names) == list(live.nodes.names)
    for column in ("ready", "schedulable", "load", "type_of"):
        np.testing.assert_array_equal(getattr(from_snapshot.nodes, column), getattr(live.nodes, column))
    for resource in ("cpu", "memory", "pods", "nvidia.com/gpu"):
        assert from_snapshot.nodes.free[resource].tolist() == live.nodes.free[resource].tolist()
    assert from_snapshot.nodes.free["nvidia.com/gpu"].tolist()[0] == 1.0
    assert concurrency_of(from_snapshot) == concurrency_of(live)
    assert from_snapshot.nodes.label("disktype", 0) == "ssd"


def test_other_clusters_are_excluded():
    view = load_view(Scenario([node("A")], slowdowns={("a", "b"): 0.3}).snapshot(), "c2", NOW)
    assert (len(view.nodes), len(view.functions), len(view.pairs)) == (0, 0, 0)


def test_empty_snapshot_gives_a_recommendation():
    view = load_view(empty_snapshot(NOW), "c1", NOW)
    policy = Policy(mode="prefer")
    manifest = pod("f")
    request = build_request(manifest, pod_from_mapping(manifest), view, namespace="ow", cluster="c1", policy=policy)
    recommendation = recommend(request, view, policy, decision="d")
    assert recommendation.satisfiable and not recommendation.nodes
    assert any("no data about the cluster's nodes" in reason.sentence for reason in recommendation.reasons)


def test_concurrency_falls_back_from_node_to_function_to_idle():
    pods = [running_pod("f", "A"), running_pod("f", "A", 1), running_pod("f", "B"), running_pod("g", "B")]
    nodes = [node("A"), node("B")]
    assert concurrency_of(Scenario(nodes, pods=pods).view()) == {("A", "f"): 2.0, ("B", "f"): 1.0, ("B", "g"): 1.0}
    measured = Scenario(nodes, pods=pods, concurrency={("A", "f"): 0.6, ("B", "x"): 1.0})
    assert concurrency_of(measured.view()) == pytest.approx(
        {("A", "f"): 0.6, ("B", "f"): 0.3, ("B", "g"): IDLE_CONCURRENCY}
    )


def test_concurrency_of_deleted_pods_is_ignored():
    view = Scenario([node("A")], pods=[running_pod("g", "A")], concurrency={("A", "f"): 5.0}).view()
    assert set(concurrency_of(view)) == {("A", "g")}


def test_new_pod_gets_the_mean_concurrency_of_its_function():
    """The new pod on A gets the mean of all five measured pods, although the two on A are idle."""
    measured = [
        *(running_pod("f", "A", i) for i in range(2)),
        *(running_pod("f", "B", i) for i in range(3)),
    ]
    new_pod = running_pod("f", "A", 2, age=timedelta(minutes=1))
    scenario = Scenario(
        [node("A"), node("B")], pods=[*measured, new_pod], concurrency={("A", "f"): 0.0, ("B", "f"): 1.5}
    )
    assert concurrency_of(scenario.view()) == pytest.approx({("A", "f"): 0.3, ("B", "f"): 1.5})
    assert concurrency_of(
        replace(
            scenario,
            pods=[*measured, new_pod, running_pod("f", "C", age=timedelta(0))],
            nodes=[*scenario.nodes, node("C")],
        ).view()
    ) == pytest.approx({("A", "f"): 0.3, ("B", "f"): 1.5, ("C", "f"): 0.3})


def test_first_new_pod_gets_the_concurrency_from_former_nodes():
    """An older pod without measurements is idle, whatever was measured on other nodes."""
    new_pod = running_pod("f", "A", age=timedelta(minutes=1))
    scenario = Scenario(
        [node("A"), node("B"), node("C")], pods=[new_pod], concurrency={("B", "f"): 0.8, ("C", "f"): 0.4}
    )
    assert concurrency_of(scenario.view()) == pytest.approx({("A", "f"): 0.6})
    assert concurrency_of(replace(scenario, pods=[running_pod("f", "A")]).view()) == pytest.approx(
        {("A", "f"): IDLE_CONCURRENCY}
    )


def test_concurrency_is_divided_by_the_pod_lifetime():
    """An hourly mean of 0.1 in a pod that existed for ten minutes is 0.6, before shrinkage.

    On B, one pod existed for the whole hour. On C there were two, and one has been deleted.
    """
    pods = [running_pod("f", "A"), running_pod("g", "B"), running_pod("h", "C")]
    scenario = Scenario(
        [node("A"), node("B"), node("C")],
        pods=pods,
        concurrency={("A", "f"): 0.1, ("B", "g"): 0.3, ("C", "h"): 0.8},
        mean_pods={("A", "f"): 1 / 6, ("B", "g"): 1.0, ("C", "h"): 2.0},
    )
    assert concurrency_of(scenario.view()) == pytest.approx(
        {("A", "f"): 0.6, ("B", "g"): 0.3, ("C", "h"): 0.4}, rel=0.02
    )


def test_new_pod_concurrency_is_weighted_by_pod_lifetime():
    """Half an hour at 0.4 on B and ten minutes at 0.8 on A give a mean of 0.5."""
    new_pod = running_pod("f", "C", age=timedelta(minutes=1))
    scenario = Scenario(
        [node("A"), node("B"), node("C")],
        pods=[running_pod("f", "A"), new_pod],
        concurrency={("A", "f"): 0.8 / 6, ("B", "f"): 0.2},
        mean_pods={("A", "f"): 1 / 6, ("B", "f"): 0.5},
    )
    assert concurrency_of(scenario.view()) == pytest.approx({("A", "f"): 0.8, ("C", "f"): 0.5}, rel=0.05)
    only_new = replace(scenario, pods=[new_pod])
    assert concurrency_of(only_new.view()) == pytest.approx({("C", "f"): 0.5}, rel=0.05)


def test_short_observation_is_shrunk_towards_the_function_mean():
    """The pod on A was busy for all of its three seconds, while an hour on B gives 0.1."""
    scenario = Scenario(
        [node("A"), node("B")],
        pods=[running_pod("f", "A"), running_pod("f", "B")],
        concurrency={("A", "f"): 3 / 3600, ("B", "f"): 0.1},
        mean_pods={("A", "f"): 3 / 3600, ("B", "f"): 1.0},
    )
    # (3 s + .1 of a minute) / (3 s + a minute) = 9 / 63
    assert concurrency_of(scenario.view())["A", "f"] == pytest.approx(9 / 63, rel=0.01)


def test_assumed_pods_add_concurrency_and_requests():
    assumed = tuple(AssumedPod(f"d{i}", "A", "f", {"cpu": 1.0, "pods": 1.0}) for i in range(2))
    scenario = Scenario(
        [node("A")], pods=[running_pod("f", "A")], concurrency={("A", "f"): 0.5}, assumed_pods=assumed
    )
    view = scenario.view()
    assert concurrency_of(view) == pytest.approx({("A", "f"): 1.5})
    assert view.nodes.free["cpu"].tolist() == [6.0]
    assert view.nodes.free["pods"].tolist() == [107]


def test_running_pod_is_identified_by_labels_or_name():
    def live(name, **labels):
        base = running_pod("f", "A")
        fields = {item: getattr(base, item) for item in base.__struct_fields__}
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
    scenario = Scenario([node("A")], functions=("guest/pack/tool", "guest/hello"))
    view = load_view(scenario.snapshot(), "c1", NOW, pods=pods)
    assert concurrency_of(view) == {("A", "guest/pack/tool"): 3.0, ("A", "guest/hello"): 1.0, ("A", "newcomer"): 1.0}


def test_load_is_utilisation_and_nan_without_measurements():
    view = Scenario([node("A"), node("B")], load={"A": 0.25}).view()
    assert view.nodes.load[0] == pytest.approx(0.25)
    assert np.isnan(view.nodes.load[1])
