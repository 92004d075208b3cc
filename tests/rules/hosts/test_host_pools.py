"""Host pools: choice and stability of members, node labels and taints, and release."""

import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from msgspec import structs

from pipeline.records import Taint
from rules.hosts import label_keys
from rules.hosts.node_bitsets import StreamPod
from rules.hosts.plan import node_actions, release_actions
from tests.support.requirements.stream_jobs import (
    apply_action,
    expect_conflicts,
    expect_plan,
    host,
    hosts,
    job,
    manifests,
)

SHARED = {"P": "createPool({size=2u}, Sys.Shared)"}
EXCLUSIVE_POOL = {"P": "createPool({size=2u}, Sys.Exclusive)"}
MEMBER = label_keys.member_key("ex", "P")
START = datetime(2026, 1, 1, tzinfo=UTC)


def after(plan, nodes):
    """Return the nodes after the plan's actions have been applied."""
    actions = {action.name: action for action in node_actions(plan, [host_node.node for host_node in nodes])}
    return [
        apply_action(host_node, actions[host_node.node.name].labels, actions[host_node.node.name].taints)
        if host_node.node.name in actions
        else host_node
        for host_node in nodes
    ]


def test_the_choice_does_not_depend_on_the_order_of_the_nodes():
    nodes = hosts(*(f"n{at}" for at in range(6)))
    expected = expect_plan(job("host(P)", hostPools=SHARED), nodes).pools
    random.Random(1).shuffle(nodes)
    assert expect_plan(job("host(P)", hostPools=SHARED), nodes).pools == expected == {"P": ("n0", "n1")}


def test_nodes_that_are_added_later_change_no_choice():
    """Members are kept through node labels, or else through node age."""
    stream_job = job("host(P[1])", "host(P)", hostPools=EXCLUSIVE_POOL)
    nodes = [replace(host_node, created=START) for host_node in hosts("m1", "m2", "m3")]
    before = expect_plan(stream_job, nodes)
    new = [replace(host_node, created=START + timedelta(days=1)) for host_node in hosts("a1", "a2")]
    assert expect_plan(stream_job, [*new, *nodes]).pools == before.pools
    unaged = [replace(host_node, created=None) for host_node in new]
    assert expect_plan(stream_job, [*unaged, *after(before, nodes)]).pools == before.pools
    assert expect_plan(stream_job, [*unaged, *nodes]).pools != before.pools, (
        "otherwise the checks above prove nothing"
    )


def test_a_node_that_is_gone_is_replaced_and_the_others_keep_their_index():
    stream_job = job("host(P[0])", "host(P[1])", hostPools=EXCLUSIVE_POOL)
    nodes = hosts("n1", "n2", "n3")
    before = expect_plan(stream_job, nodes)
    assert before.pools == {"P": ("n1", "n2")}
    [_, *left] = after(before, nodes)
    assert expect_plan(stream_job, left).pools == {"P": ("n3", "n2")}


def test_a_node_that_is_cordoned_is_replaced():
    stream_job = job("host(P)", hostPools=SHARED)
    nodes = after(expect_plan(stream_job, hosts("n1", "n2", "n3")), hosts("n1", "n2", "n3"))
    nodes[0] = replace(nodes[0], node=structs.replace(nodes[0].node, schedulable=False))
    plan = expect_plan(stream_job, nodes)
    assert plan.pools == {"P": ("n2", "n3")}
    stale = {action.name: action for action in node_actions(plan, [host_node.node for host_node in nodes])}["n1"]
    assert (stale.stale_labels, stale.labels) == ((MEMBER,), {})


def test_shared_pool_labels_its_nodes():
    plan = expect_plan(job("host(P[1])", "host(P)", hostPools=SHARED), hosts("n1", "n2", "n3"))
    first, second = node_actions(plan, [host_node.node for host_node in hosts("n1", "n2", "n3")])
    assert (first.name, first.labels, first.taints) == ("n1", {MEMBER: "ex"}, ())
    assert (second.name, second.labels) == ("n2", {MEMBER: "ex", label_keys.member_key("ex", "P", 1): "ex"})
    indexed, pooled = manifests(plan)
    for pod, key in ((indexed, label_keys.member_key("ex", "P", 1)), (pooled, MEMBER)):
        [term] = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"][
            "nodeSelectorTerms"
        ]
        assert term == {"matchExpressions": [{"key": key, "operator": "In", "values": ["ex"]}]}
        assert "tolerations" not in pod["spec"]


def test_keys_are_digests_of_job_pool_and_index():
    import hashlib

    digest = hashlib.sha1(b"ex/P/1").hexdigest().upper()
    assert label_keys.member_key("ex", "P", 1) == f"streams.ibm.com/hostpool-member.{digest}"
    assert f"streams.ibm.com/hostpool-member.{hashlib.sha1(b'ex/P').hexdigest().upper()}" == MEMBER


def test_an_exclusive_pool_taints_its_nodes_and_only_its_users_tolerate_it():
    plan = expect_plan(job("host(P)", "", hostPools=EXCLUSIVE_POOL), hosts("n1", "n2", "n3"))
    taint = {"key": "streams.ibm.com/exclusive", "value": "ex", "effect": "NoSchedule"}
    assert [action.taints for action in node_actions(plan, [host_node.node for host_node in hosts("n1", "n2")])] == [
        (taint,),
        (taint,),
    ]
    pooled, other = manifests(plan)
    wanted_toleration = {
        "key": "streams.ibm.com/exclusive",
        "operator": "Equal",
        "value": "ex",
        "effect": "NoSchedule",
    }
    assert pooled["spec"]["tolerations"] == [wanted_toleration]
    assert "tolerations" not in other["spec"]


def test_a_pod_that_tolerates_everything_is_kept_off_exclusive_nodes_by_their_label():
    tolerant = {"spec": {"tolerations": [{"operator": "Exists"}]}}
    plan = expect_plan(job("host(P)", "", hostPools=EXCLUSIVE_POOL, template=tolerant), hosts("n1", "n2", "n3"))
    _, other = manifests(plan)
    [term] = other["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"][
        "nodeSelectorTerms"
    ]
    assert term == {"matchExpressions": [{"key": MEMBER, "operator": "DoesNotExist"}]}


def test_exclusive_pool_avoids_nodes_used_by_other_jobs():
    nodes = [host("n1"), host("n2", {label_keys.member_key("other", "Q"): "other"}), *hosts("n3", "n4"), host("n5")]
    nodes[4] = host("n5", taints=[Taint(label_keys.EXCLUSIVE_TAINT, "NoSchedule", "other")])
    pods = [
        StreamPod("other", "default", "n1", {}),
        StreamPod("ex", "default", "n3", {}),
    ]
    assert expect_plan(job("host(P)", hostPools=EXCLUSIVE_POOL), nodes, pods).pools == {"P": ("n3", "n4")}
    assert expect_plan(job("host(P)", hostPools=SHARED), nodes, pods).pools == {"P": ("n1", "n2")}
    [conflict] = expect_conflicts(job("host(P)", hostPools=EXCLUSIVE_POOL), nodes[:3], pods)
    assert conflict.conflict == "pool-too-small"


def test_pod_that_bypasses_the_taint_takes_no_node_from_an_exclusive_pool():
    exclusive = job("host(P)", hostPools=EXCLUSIVE_POOL)
    nodes = hosts("n1", "n2", "n3")
    tainted = after(expect_plan(exclusive, nodes), nodes)
    intruder = StreamPod("other", "team", "n1", {})
    assert expect_plan(exclusive, tainted, [intruder]).pools == {"P": ("n1", "n2")}


def test_job_of_the_same_name_in_another_namespace_is_foreign():
    pods = [StreamPod("ex", "team", "n1", {})]
    assert expect_plan(job("host(P)", hostPools=EXCLUSIVE_POOL), hosts("n1", "n2", "n3"), pods).pools == {
        "P": ("n2", "n3")
    }


def test_exclusive_pool_avoids_pinned_nodes():
    plan = expect_plan(job("host(P)", 'host("n1")', hostPools=EXCLUSIVE_POOL), hosts("n1", "n2", "n3"))
    assert plan.pools == {"P": ("n2", "n3")}


def test_pool_members_keep_the_job_feasible():
    """Choosing n1 for the pool would put both exlocated PEs on one node."""
    pools = {"P": "createPool({size=1u}, Sys.Shared)"}
    plan = expect_plan(
        job('host(P), hostExlocation("x")', 'host("n1"), hostExlocation("x")', hostPools=pools), hosts("n1", "n2")
    )
    assert plan.pools == {"P": ("n2",)}


def test_pools_with_tags_take_only_tagged_nodes():
    pools = {"P": 'createPool({size=1u, tags=["ib", "blue"]}, Sys.Shared)'}
    both = {label_keys.tag_key("ib"): "", label_keys.tag_key("blue"): "x"}
    nodes = [host("n1", {label_keys.TAG_LABEL: "ib"}), host("n2", {label_keys.tag_key("ib"): ""}), host("n3", both)]
    assert expect_plan(job("host(P)", hostPools=pools), nodes).pools == {"P": ("n3",)}


def test_release_removes_only_the_jobs_labels_and_taints():
    theirs = Taint(label_keys.EXCLUSIVE_TAINT, "NoSchedule", "other")
    nodes = hosts("n1", "n2", "n3")
    labelled = after(expect_plan(job("host(P[0])", hostPools=EXCLUSIVE_POOL), nodes), nodes)
    labelled[2] = host(
        "n3", {label_keys.member_key("other", "Q"): "other", label_keys.TAG_LABEL: "blue"}, taints=[theirs]
    )
    actions = release_actions("ex", [host_node.node for host_node in labelled])
    assert [(action.name, set(action.stale_labels), action.remove_taint) for action in actions] == [
        ("n1", {MEMBER, label_keys.member_key("ex", "P", 0)}, True),
        ("n2", {MEMBER}, True),
    ]
    assert release_actions("ex", [host_node.node for host_node in nodes]) == []


def test_node_action_changes_a_node_only_once():
    nodes = hosts("n1", "n2")
    plan = expect_plan(job("host(P[0])", hostPools=EXCLUSIVE_POOL), nodes)
    [action, _] = node_actions(plan, [host_node.node for host_node in nodes])
    assert action.would_change(nodes[0].node)
    done = apply_action(nodes[0], action.labels, action.taints).node
    assert not action.would_change(done)
