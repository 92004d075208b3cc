"""Every kind of conflict, the PEs that it names, and that all conflicts of a job are reported together."""

import pytest

from pipeline.errors import BadInput
from pipeline.records import PodSelection, SelectorRequirement, Taint
from rules.hosts.job_parser import parse_job
from rules.hosts.node_bitsets import StreamPod
from tests.support.requirements.stream_jobs import (
    expect_conflicts,
    expect_plan,
    host,
    hosts,
    job,
    manifests,
    try_plan,
)

BLUE = {"streams.ibm.com/hostpool": "blue"}


def kinds(*args, **more):
    return [(conflict.conflict, conflict.pes) for conflict in expect_conflicts(*args, **more)]


def test_all_conflicts_are_reported_together():
    conflicts = expect_conflicts(
        job(
            'hostColocation("two words")',
            'host("nowhere")',
            'hostIsolation, hostColocation("t")',
            'hostColocation("t")',
            "host(Small[7])",
            "host(Loose[0])",
            hostPools={
                "Small": "createPool({size=2u}, Sys.Shared)",
                "Loose": "createPool(Sys.Shared)",
                "Own": "createPool(Sys.Exclusive)",
                "Twice": '["n1", "n1"]',
                "Huge": "createPool({size=9u}, Sys.Shared)",
            },
        ),
        hosts("n1", "n2"),
    )
    assert sorted((conflict.conflict, conflict.pes) for conflict in conflicts) == [
        ("duplicate-host", ()),
        ("illegal-token", (0,)),
        ("index-out-of-range", (4,)),
        ("isolation-and-colocation", (2, 3)),
        ("no-such-node", (1,)),
        ("pool-too-small", ()),
        ("unsized-exclusive-pool", ()),
        ("unsized-pool-indexed", (5,)),
    ]


@pytest.mark.parametrize(
    ("placements", "expected"),
    [
        (
            [f'host("{name}"), hostColocation("t"), hostExlocation("x")' for name in ("nowhere", "nor here")],
            [("no-such-node", (0,)), ("no-such-node", (1,)), ("colocated-and-exlocated", (0, 1))],
        ),
        (
            ['host("nowhere"), hostColocation("t"), hostIsolation', 'host("nor here"), hostColocation("t")'],
            [("no-such-node", (0,)), ("no-such-node", (1,)), ("isolation-and-colocation", (0, 1))],
        ),
        (
            [f'host("{name}"), hostColocation("t"), hostExlocation("not {name}")' for name in ("n1", "n2")],
            [("illegal-token", (0,)), ("illegal-token", (1,)), ("several-hosts", (0, 1))],
        ),
        (
            ['hostIsolation, host("n1")', 'host("n1")', *['hostExlocation("x")'] * 3],
            [("isolation-and-shared-host", (0, 1)), ("exlocation-exceeds-nodes", (2, 3, 4))],
        ),
        (
            [*['host("n1"), hostExlocation("x")'] * 2, *['hostExlocation("x")'] * 2],
            [("colocated-and-exlocated", (0, 1)), ("exlocation-exceeds-nodes", (0, 2, 3))],
        ),
        (
            ['hostIsolation, host("n1")', 'host("n1")', "hostIsolation", "hostIsolation"],
            [("isolation-and-shared-host", (0, 1)), ("infeasible", (0, 2, 3))],
        ),
        # Consequences of a conflict are not reported separately.
        (
            ['host("n1"), hostExlocation("x")', 'host("n1"), hostExlocation("x")', 'hostExlocation("x")'],
            [("colocated-and-exlocated", (0, 1))],
        ),
        (
            ['host("nowhere"), hostColocation("t")', 'host("nor here"), hostColocation("t")'],
            [("no-such-node", (0,)), ("no-such-node", (1,))],
        ),
    ],
)
def test_no_conflict_hides_another(placements, expected):
    assert kinds(job(*placements), hosts("n1", "n2")) == expected


@pytest.mark.parametrize("index", [0, 1])
def test_indices_of_a_literal_pool(index):
    plan = expect_plan(job(f"host(P[{index}])", hostPools={"P": ["n2", "n1"]}), hosts("n1", "n2"))
    [pod] = manifests(plan)
    terms = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    named = {"key": "metadata.name", "operator": "In", "values": [["n2", "n1"][index]]}
    assert terms == {"nodeSelectorTerms": [{"matchFields": [named]}]}
    assert kinds(job("host(P[2])", hostPools={"P": ["n2", "n1"]}), hosts("n1", "n2")) == [
        ("index-out-of-range", (0,))
    ]


def test_a_name_and_an_address_of_one_node_are_a_duplicate():
    nodes = [host("n1", None, "10.0.0.1")]
    [conflict] = expect_conflicts(job("host(P)", hostPools={"P": ["n1", "10.0.0.1"]}), nodes)
    assert (conflict.conflict, conflict.pes) == ("duplicate-host", (0,))
    assert "10.0.0.1" in conflict.message
    assert kinds(job("", hostPools={"P": ["nowhere", "n1"]}), nodes) == [("no-such-node", ())]
    assert kinds(job("", hostPools={"P": ["n1", "n1"]}), nodes) == [("duplicate-host", ())]


def test_conflicts_span_transitive_groups():
    stream_job = job(
        'host("n1"), hostColocation("a")',
        'hostColocation("a"), hostColocation("b")',
        'hostColocation("b"), host("n2")',
    )
    [conflict] = expect_conflicts(stream_job, hosts("n1", "n2"))
    assert (conflict.conflict, conflict.pes, conflict.tokens) == ("several-hosts", (0, 2), ("a", "b"))


def test_exlocation_over_a_transitive_group():
    stream_job = job(
        'hostExlocation("x"), hostColocation("a")',
        'hostColocation("a"), hostColocation("b")',
        'hostColocation("b"), hostExlocation("x")',
    )
    [conflict] = expect_conflicts(stream_job, hosts("n1", "n2"))
    assert (conflict.conflict, conflict.pes) == ("colocated-and-exlocated", (0, 2))
    assert conflict.tokens == ("a", "b", "x")


def test_exlocation_within_one_pe():
    operators = [{"name": name, "placement": 'hostExlocation("x")'} for name in ("A", "B")]
    [conflict] = expect_conflicts(job(pes=[{"id": 0, "operators": operators}]), hosts("n1", "n2"))
    assert (conflict.conflict, conflict.operators, conflict.tokens) == ("colocated-and-exlocated", ("A", "B"), ("x",))


def test_one_host_named_by_pes_that_must_be_apart():
    assert kinds(job(*['host("n1"), hostExlocation("x")'] * 2), hosts("n1", "n2")) == [
        ("colocated-and-exlocated", (0, 1))
    ]
    assert kinds(job('host("n1"), hostIsolation', 'host("n1")'), hosts("n1", "n2")) == [
        ("isolation-and-shared-host", (0, 1))
    ]
    pool = {"P": "createPool({size=2u}, Sys.Shared)"}
    stream_job = job("host(P[1]), hostIsolation", "", "host(P[1])", hostPools=pool)
    assert kinds(stream_job, hosts("n1", "n2", "n3")) == [("isolation-and-shared-host", (0, 2))]


def test_more_exlocated_pes_than_nodes():
    [conflict] = expect_conflicts(job(*['hostExlocation("x")'] * 3), hosts("n1", "n2"))
    assert (conflict.conflict, conflict.pes, conflict.tokens) == ("exlocation-exceeds-nodes", (0, 1, 2), ("x",))


def test_only_exlocated_pes_with_too_few_nodes_are_named():
    in_pool = 'host(P), hostExlocation("x")'
    stream_job = job(in_pool, 'hostExlocation("x")', in_pool, in_pool, hostPools={"P": ["n1", "n2"]})
    assert kinds(stream_job, hosts("n1", "n2", "n3", "n4")) == [("exlocation-exceeds-nodes", (0, 2, 3))]
    sized = job(in_pool, 'hostExlocation("x")', in_pool, hostPools={"P": "createPool({size=1u}, Sys.Shared)"})
    assert kinds(sized, hosts("n1", "n2", "n3", "n4")) == [("exlocation-exceeds-nodes", (0, 2))]


def test_isolation_that_leaves_no_node_for_the_others():
    [conflict] = expect_conflicts(job("hostIsolation", "", "hostIsolation"), hosts("n1", "n2"))
    assert (conflict.conflict, conflict.pes) == ("infeasible", (0, 2, 1))
    expect_plan(job("hostIsolation", "", "hostIsolation", ""), hosts("n1", "n2", "n3"))


def test_overlapping_tokens_are_a_colouring():
    """Five units in a ring of five tokens need three nodes, though no token needs more than two."""
    ring = [f'hostExlocation("t{at}"), hostExlocation("t{(at + 1) % 5}")' for at in range(5)]
    [conflict] = expect_conflicts(job(*ring, ""), hosts("n1", "n2"))
    assert (conflict.conflict, conflict.pes) == ("infeasible", (0, 1, 2, 3, 4))
    assert sorted(conflict.tokens) == ["t0", "t1", "t2", "t3", "t4"]
    expect_plan(job(*ring, ""), hosts("n1", "n2", "n3"))


def test_unrelated_tokens_are_not_blamed():
    ring = [f'hostExlocation("t{at}"), hostExlocation("t{(at + 1) % 3}")' for at in range(3)]
    [conflict] = expect_conflicts(job(*ring, *['hostExlocation("other")'] * 2), hosts("n1", "n2"))
    assert (conflict.conflict, conflict.pes) == ("infeasible", (0, 1, 2))


def test_timeout_is_reported_as_undecided():
    from datetime import timedelta

    from jobs.streams.hosts.cp_sat_solver import make_solver
    from rules.hosts.node_bitsets import JobNodes
    from rules.hosts.plan import PlacementRefusal, plan_job

    ring = [f'hostExlocation("t{at}"), hostExlocation("t{(at + 1) % 5}")' for at in range(5)]
    stream_job = job(*ring)
    clock = iter([0.0, 10.0])
    result = plan_job(
        stream_job,
        JobNodes(hosts("n1", "n2"), (), "ex", "default"),
        make_solver(timedelta(seconds=1), lambda: next(clock)),
    )
    assert isinstance(result, PlacementRefusal)
    [conflict] = result.conflicts
    assert (conflict.conflict, conflict.pes) == ("undecided", (0, 1, 2, 3, 4))


@pytest.mark.parametrize(
    ("state", "template", "expected"),
    [
        ({"ready": False}, {}, "not Ready"),
        ({"schedulable": False}, {}, "cordoned"),
        ({"taints": [Taint("gpu", "NoSchedule", "yes")]}, {}, "gpu=yes:NoSchedule"),
        ({"taints": [Taint("gone", "NoExecute")]}, {}, "gone:NoExecute"),
        ({}, {"nodeSelector": {"disk": "ssd"}}, "nodeSelector"),
    ],
)
def test_a_named_node_that_the_pod_cannot_use(state, template, expected):
    stream_job = job('host("n1")', template={"spec": template})
    [conflict] = expect_conflicts(stream_job, [host("n1", **state), host("n2", {"disk": "ssd"})])
    assert (conflict.conflict, conflict.operators) == ("node-unusable", ("A",))
    assert expected in conflict.message
    assert "n1" in conflict.message


def test_job_taint_with_another_effect_is_not_ignored():
    state = {"taints": [Taint("streams.ibm.com/exclusive", "NoExecute", "ex")]}
    assert kinds(job('host("n1")'), [host("n1", **state), host("n2")]) == [("node-unusable", (0,))]
    state = {"taints": [Taint("streams.ibm.com/exclusive", "NoSchedule", "ex")]}
    expect_plan(job('host("n1")'), [host("n1", **state), host("n2")])


def test_a_template_that_tolerates_the_taint_can_use_the_node():
    tolerations = [{"key": "gpu", "operator": "Exists"}]
    stream_job = job('host("n1")', template={"spec": {"tolerations": tolerations}})
    [pod] = manifests(expect_plan(stream_job, [host("n1", taints=[Taint("gpu", "NoSchedule", "yes")])]))
    assert pod["spec"]["nodeName"] == "n1"
    assert tolerations[0] in pod["spec"]["tolerations"]


def test_a_template_that_names_another_node():
    template = {"spec": {"nodeName": "n2"}}
    assert kinds(job('host("n1")', template=template), hosts("n1", "n2")) == [("several-hosts", (0,))]


def test_two_exclusive_pools_with_too_few_nodes_for_both():
    pools = dict.fromkeys(("P", "Q"), 'createPool({size=2u, tags=["blue"]}, Sys.Exclusive)')
    nodes = [*(host(f"n{at}", BLUE) for at in range(3)), *hosts("m1", "m2")]
    [conflict] = expect_conflicts(job("host(P)", "host(Q)", hostPools=pools), nodes)
    assert (conflict.conflict, conflict.pes) == ("pool-too-small", (0, 1))


def test_partitions_that_contradict_each_other():
    def operator(name, clauses):
        return f'() as {name} = Op() {{ config placement: partitionColocation("p"), {clauses}; }}'

    spl = operator("A", 'partitionExlocation("q")') + operator("B", 'partitionExlocation("q")')
    [conflict] = expect_conflicts(parse_job({"job": "ex", "spl": spl}, "job"), hosts("n1"))
    assert (conflict.conflict, conflict.operators, conflict.tokens) == (
        "colocated-and-exlocated", ("A", "B"), ("p", "q"),
    )  # fmt: skip
    spl = operator("A", "partitionIsolation") + operator("B", "hostIsolation")
    [conflict] = expect_conflicts(parse_job({"job": "ex", "spl": spl}, "job"), hosts("n1"))
    assert conflict.conflict == "isolation-and-colocation"


def test_an_operator_that_names_several_hosts():
    [conflict] = expect_conflicts(job('host("n1"), host("n2")'), hosts("n1", "n2"))
    assert (conflict.conflict, conflict.operators) == ("several-hosts", ("A",))


def test_a_preferred_colocation_contradicts_nothing():
    both = 'hostColocation("t"), hostExlocation("x")'
    pods = manifests(expect_plan(job(both, both, colocation="preferred"), hosts("n1", "n2")))
    for pod in pods:
        [preferred] = pod["spec"]["affinity"]["podAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
        assert preferred["weight"] == 100
        assert "requiredDuringSchedulingIgnoredDuringExecution" not in pod["spec"]["affinity"]["podAffinity"]


def test_tokens_of_other_jobs_count_in_scope_token_only():
    key = "streams.ibm.com/hostexlocation.B76ADE163D874CC5BC0F408D70CFC165667EEC5F"
    other = StreamPod("other", "default", "n1", {"streams.ibm.com/job": "other", key: "apart"})
    expect_plan(job('hostExlocation("apart")'), hosts("n1"), [other])
    assert [kind for kind, _ in kinds(job('hostExlocation("apart")', scope="token"), hosts("n1"), [other])] == [
        "exlocation-exceeds-nodes"
    ]
    elsewhere = StreamPod("other", "team", "n1", other.labels)
    expect_plan(job('hostExlocation("apart")', scope="token"), hosts("n1"), [elsewhere])


def test_anti_affinity_of_other_jobs_excludes_nodes():
    """An anti-affinity term with token scope matches the pods of any job."""
    key = "streams.ibm.com/hostexlocation.B76ADE163D874CC5BC0F408D70CFC165667EEC5F"
    term = PodSelection((SelectorRequirement(key, "In", ("apart",)),), "kubernetes.io/hostname", ("default",))
    other = StreamPod("other", "default", "n1", {"streams.ibm.com/job": "other"}, (term,))
    plan = expect_plan(job("host(P)", 'hostExlocation("apart")', hostPools={"P": ["n1"]}), hosts("n1", "n2"), [other])
    assert plan.rules[1].freedom[2] == 1, "n2 alone"
    [(kind, pes)] = kinds(job('hostExlocation("apart")'), hosts("n1"), [other])
    assert (kind, pes) == ("exlocation-exceeds-nodes", (0,))
    expect_plan(job('hostExlocation("apart")', namespace="team"), hosts("n1"), [other])


def test_anti_affinity_of_other_jobs_moves_no_running_pod():
    term = PodSelection((), "kubernetes.io/hostname", ("default",))
    intruder = StreamPod("other", "team", "n1", {}, (term,))
    running = StreamPod("ex", "default", "n1", {"streams.ibm.com/pe": "ex-0"})
    plan = expect_plan(job("", ""), hosts("n1", "n2"), [intruder, running])
    assert not plan.misplaced
    assert plan.rules[1].freedom[2] == 1, "n2 alone"


def test_cluster_without_nodes_rejects_the_job():
    result = try_plan(job("", ""), [])
    assert [conflict.conflict for conflict in result.conflicts] == ["node-unusable", "node-unusable"]


def test_a_job_without_pes_is_placed():
    assert manifests(expect_plan(job(), hosts("n1"))) == []


def test_empty_literal_pool_is_an_error():
    with pytest.raises(BadInput, match=r"hostPools\.P: a pool must list at least one host"):
        job("", hostPools={"P": []})
