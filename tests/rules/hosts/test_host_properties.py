"""Property test on small clusters: planning is exact, and the scheduler always reaches a valid placement."""

import pytest
from hypothesis import HealthCheck, event, given, settings
from hypothesis import strategies as st

from pipeline.records import Taint
from rules.hosts.plan import Plan, node_actions
from rules.hosts.pod_manifests import build_manifest
from tests.support.requirements.placement_oracle import final_states, valid_placements
from tests.support.requirements.stream_jobs import apply_action, host, job, manifests, try_plan, without_steering

TAG = "streams.ibm.com/hostpool"
NAMES = ["n0", "n1", "n2", "n3"]
POOLS = {
    "L": ['["n0", "n1"]', '["n1"]', '["n2", "n0", "n3"]', '["n1", "n1"]'],
    "T": ['createPool({tags=["blue"]}, Sys.Shared)'],
    "S": [f"createPool({{size={size}u}}, Sys.Shared)" for size in (1, 2)]
    + ['createPool({size=1u, tags=["blue"]}, Sys.Shared)'],
    "E": [f"createPool({{size={size}u}}, Sys.Exclusive)" for size in (1, 2)]
    + ['createPool({size=1u, tags=["blue"]}, Sys.Exclusive)'],
}
TOKENS = ['hostColocation("a")', 'hostColocation("b")', 'hostExlocation("x")', 'hostExlocation("y")', "hostIsolation"]
HOSTS = [
    *['host("n0")', 'host("n1")', "host(L)", "host(L[0])", "host(L[1])", "host(T)", "host(S)", "host(S[0])"],
    *["host(S[1])", "host(E)", "host(E[0])"],
]

nodes = st.lists(
    st.tuples(st.sampled_from(["", "", "blue"]), st.sampled_from(["up"] * 8 + ["tainted", "down"])),
    min_size=1,
    max_size=4,
)


@st.composite
def jobs(draw):
    pools = {name: draw(st.sampled_from(forms)) for name, forms in POOLS.items() if draw(st.integers(0, 2)) == 0}
    named = [clause for clause in HOSTS if clause[5] == '"' or clause[5] in pools]
    # few distinct hosts make collisions likely
    named = draw(st.lists(st.sampled_from(named), min_size=1, max_size=2))
    tokens = st.lists(st.sampled_from(TOKENS), max_size=2, unique=True)
    hosts = st.sampled_from([[], [], []] + [[clause] for clause in named] + [named])
    placement = st.tuples(tokens, hosts).map(lambda parts: ", ".join([*parts[0], *parts[1]]))
    return job(*draw(st.lists(placement, min_size=2, max_size=4)), hostPools=pools)


def cluster(drawn):
    return [
        host(
            NAMES[number],
            {TAG: tag} if tag else {},
            ready=state != "down",
            taints=[Taint("dedicated", "NoSchedule", "other")] if state == "tainted" else [],
        )
        for number, (tag, state) in enumerate(drawn)
    ]


@pytest.mark.slow
@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(jobs(), nodes)
def test_planning_is_exact_and_pods_are_steered_only_around_dead_ends(stream_job, drawn):
    cluster_nodes = cluster(drawn)
    result = try_plan(stream_job, cluster_nodes)
    possible = next(valid_placements(stream_job, cluster_nodes), None)
    if not isinstance(result, Plan):
        event("refused: " + ", ".join(sorted({conflict.conflict for conflict in result.conflicts})))
        assert possible is None, result
        assert "undecided" not in {conflict.conflict for conflict in result.conflicts}
        return
    event("accepted")
    assert possible is not None
    actions = {
        action.name: action for action in node_actions(result, [host_node.node for host_node in cluster_nodes])
    }
    prepared = [
        apply_action(host_node, actions[host_node.node.name].labels, actions[host_node.node.name].taints)
        if host_node.node.name in actions
        else host_node
        for host_node in cluster_nodes
    ]
    valid = set(valid_placements(stream_job, cluster_nodes, result.pools))
    unsteered = final_states(
        [build_manifest(stream_job, pe, without_steering(result, pe.id)) for pe in stream_job.pes], prepared
    )
    assert {state for state in unsteered if all(state)} == valid
    assert bool(result.steering) == (unsteered != valid), "pods are steered exactly if there is a dead end"
    assert final_states(manifests(result), prepared) <= valid
    again = try_plan(stream_job, prepared)
    assert isinstance(again, Plan)
    assert again.pools == result.pools
    assert manifests(again) == manifests(result)
