"""Matching extra resources to nodes, and describing sets of nodes with expressions."""

import jsonpatch
import numpy as np
import pytest
from msgspec import structs

from rules.affinity.node_terms import describe_nodes
from testbed.fakes.scenarios import GIB, Scenario, make_workflow, node, ranked_names, workflow_pod
from tests.support import scheduler_oracle
from tests.support.scheduler_oracle import REQUIRED

NODES = [
    node("yes", {"gpu": "yes"}),
    node("true", {"GPU": "true"}),
    node("present", {"gpu": "present"}),
    node("no", {"gpu": "no", "dms/KeyDB": "true"}),
    node("amount", {"pool": "accelerated"}, **{"nvidia.com/gpu": 2.0}),
    node("zero", **{"nvidia.com/gpu": 0.0}),
    node("none"),
]


def advise(extra, nodes=NODES):
    scenario = Scenario(nodes, workflows=[make_workflow({"name": "f", "extraResources": extra})])
    return scenario, scenario.advise(workflow_pod("f"))


def nodes_matching_terms(scenario, recommendation):
    """Return the nodes that the required terms allow, according to the scheduler oracle."""
    return {
        candidate.name for candidate in scenario.nodes if scheduler_oracle.admits(recommendation.affinity, candidate)
    }


@pytest.mark.parametrize(
    ("extra", "expected"),
    [
        ({"gpu": True}, {"yes", "true", "present", "amount"}),
        ({"gpu": "true"}, {"yes", "true", "present", "amount"}),
        ({"gpu": "yes"}, {"yes", "true", "present", "amount"}),
        ({"gpu": False}, {"no", "zero", "none"}),
        ({"gpu": 2}, {"amount"}),
        ({"gpu": 3}, set()),
        ({"nvidia.com/gpu": 1}, {"amount"}),
        ({"Pool": "ACCELERATED"}, {"amount"}),
        ({"DMS/keydb": "true"}, {"no"}),
        ({"dms/keydb": False}, {"yes", "true", "present", "amount", "zero", "none"}),
        ({"gpu": True, "pool": "accelerated"}, {"amount"}),
        ({"pool": "accelerated", "gpu": False}, set()),
    ],
)
def test_matching_nodes(extra, expected):
    scenario, recommendation = advise(extra)
    assert set(ranked_names(recommendation)) == expected
    assert nodes_matching_terms(scenario, recommendation) == expected
    assert recommendation.satisfiable is bool(expected)


def test_term_uses_the_spelling_of_the_node_label():
    _, recommendation = advise({"diskType": "SSD"}, [node("A", {"disktype": "ssd"}), node("B", {"disktype": "hdd"})])
    [term] = recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert term["matchExpressions"] == [{"key": "disktype", "operator": "In", "values": ["ssd"]}]


def test_number_matches_a_label_value():
    _, recommendation = advise({"generation": 7}, [node("A", {"generation": "7"}), node("B", {"generation": "8"})])
    assert ranked_names(recommendation) == ["A"]


#: SHA-256 of the key "no such key!" and of the value "no value / at all", as `sha256sum` prints it, cut at 40.
KEY, VALUE = "h-e041211a9d33c36ec40741ecbafc44250b568adf", "h-af266bf5fa1080539ac0ca4c568208591e60539e"


@pytest.mark.parametrize(
    ("extra", "label", "value"),
    [
        ({"no such key!": True}, f"colocation.internal/{KEY}", "true"),
        ({"disktype": "no value / at all"}, "disktype", VALUE),
        ({"no such key!": "no value / at all"}, f"colocation.internal/{KEY}", VALUE),
    ],
)
def test_invalid_key_or_value_is_required_by_its_hash(extra, label, value):
    _, recommendation = advise(extra)
    assert not recommendation.satisfiable
    [term] = recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert term == {"matchExpressions": [{"key": label, "operator": "In", "values": [value]}]}
    scenario, recommendation = advise(extra, [*NODES, node("labelled", {label: value})])
    assert ranked_names(recommendation) == ["labelled"]
    assert nodes_matching_terms(scenario, recommendation) == {"labelled"}


@pytest.mark.parametrize(
    ("extra", "expected"),
    [
        ({"gpu": "2"}, {"two"}),
        ({"gpu": 2.0}, {"two"}),
        ({"gpu": "3"}, set()),
        ({"gpu": 0}, {"none", "zero"}),
        ({"gpu": "0"}, {"none", "zero"}),
        ({"memory": "32Gi"}, {"two"}),
        ({"memory": 32768}, {"two"}),  # MB, as everywhere in a workflow
        ({"memory": 32769}, set()),
        ({"cpu": "8500m"}, {"one"}),
        ({"cpu": 8}, {"one", "two", "none", "zero"}),
        ({"hugepages-2Mi": "1Gi"}, {"zero"}),
    ],
)
def test_amount_may_be_any_quantity(extra, expected):
    nodes = [
        node("one", cpu=9, **{"nvidia.com/gpu": 1.0}),
        node("two", memory=32 * GIB, **{"nvidia.com/gpu": 2.0}),
        node("none"),
        node("zero", **{"nvidia.com/gpu": 0.0, "hugepages-2Mi": GIB}),
    ]
    scenario, recommendation = advise(extra, nodes)
    assert set(ranked_names(recommendation)) == expected
    assert nodes_matching_terms(scenario, recommendation) == expected


def test_zero_matches_a_label_value_of_zero():
    _, recommendation = advise({"numa": 0}, [node("A", {"numa": "0"}), node("B", {"numa": "1"})])
    assert ranked_names(recommendation) == ["A"]


def test_preferred_hardware_is_not_required():
    nodes = [node("A", {"disktype": "hdd"}), node("B", {"disktype": "ssd"})]
    scenario = Scenario(
        nodes, functions=("f",), workflows=[make_workflow({"name": "f", "preferredResources": {"diskType": "ssd"}})],
        load={"A": 0.1, "B": 0.9},
    )  # fmt: skip
    recommendation = scenario.advise(workflow_pod("f"))
    assert ranked_names(recommendation) == ["B", "A"]
    assert nodes_matching_terms(scenario, recommendation) == {"A", "B"}
    weights = [scheduler_oracle.node_weight(recommendation.affinity, candidate) for candidate in nodes]
    assert weights[1] > weights[0]


# -- describing a set of nodes


def described(nodes, wanted, *, care=None, limit=50, deny=True):
    indexed = Scenario(nodes).view().nodes
    everyone = np.ones(len(nodes), dtype=bool)
    chosen = np.array([candidate.name in wanted for candidate in nodes])
    relevant = everyone if care is None else np.array([candidate.name in care for candidate in nodes])
    expressions = describe_nodes(indexed, chosen, relevant, limit, deny=deny)
    return (
        None
        if expressions is None
        else [(expression.key, expression.operator, expression.values) for expression in expressions]
    )


TYPED_NODES = [
    node("a", {"type": "m", "zone": "1"}),
    node("b", {"type": "m", "zone": "2"}),
    node("c", {"type": "l", "zone": "1"}),
    node("d", {"zone": "2"}),
]


def test_label_is_preferred_to_node_names():
    assert described(TYPED_NODES, {"a", "b"}) == [("type", "In", ("m",))]
    assert described(TYPED_NODES, {"a", "b", "d"}) == [("type", "NotIn", ("l",))]
    assert described(TYPED_NODES, {"a", "b", "d"}, deny=False) == [("kubernetes.io/hostname", "In", ("a", "b", "d"))]
    assert described(TYPED_NODES, {"a", "d"}) == [("kubernetes.io/hostname", "In", ("a", "d"))]
    assert described(TYPED_NODES, {"a"}, care={"a", "d"}) == [("type", "In", ("m",))]


def test_shorter_name_list_is_used_within_the_limit():
    nodes = [node(f"n{i}") for i in range(10)]
    assert described(nodes, {f"n{i}" for i in range(9)}) == [("kubernetes.io/hostname", "NotIn", ("n9",))]
    assert described(nodes, {f"n{i}" for i in range(5)}, limit=4) is None
    assert described(nodes, {"n1", "n2"}, limit=2) == [("kubernetes.io/hostname", "In", ("n1", "n2"))]
    assert described(nodes, set()) is None


def test_hostname_label_is_used_if_it_differs_from_the_name():
    aliased = [node("a", {"kubernetes.io/hostname": "alias"}), node("b")]
    assert described(aliased, {"a"}) == [("kubernetes.io/hostname", "In", ("alias",))]


def test_large_clusters_get_few_short_terms():
    nodes = [node(f"n{i}", {"node.kubernetes.io/instance-type": f"t{i % 4}"}, kind=f"t{i % 4}") for i in range(400)]
    scenario = Scenario(
        nodes, functions=("f",), medians={("f", f"t{i}"): 100.0 + 50 * i for i in range(4)},
        load={candidate.name: (number % 90) / 100 for number, candidate in enumerate(nodes)},
    )  # fmt: skip
    manifest = workflow_pod("f")
    recommendation = scenario.advise(manifest)
    terms = recommendation.affinity["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert 1 <= len(terms) <= 5
    for term in terms:
        for expression in term["preference"]["matchExpressions"]:
            assert len(expression.get("values", [])) <= 50
    weights = {
        candidate.name: scheduler_oracle.node_weight(recommendation.affinity, candidate) for candidate in nodes
    }
    best = max(weights.values())
    assert all(nodes[int(name[1:])].node_type == "t0" for name, weight in weights.items() if weight == best)


def gpu_nodes(n_with_gpu, n_nodes, **more):
    """Return nodes of which the first ones have a GPU but no label that shows it."""
    return [node(f"n{i:03d}", **{"nvidia.com/gpu": float(i < n_with_gpu)}, **more) for i in range(n_nodes)]


def named_nodes(recommendation):
    """Return the host names in the only expression of the required node affinity."""
    [term] = recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    [expression] = term["matchExpressions"]
    assert (expression["key"], expression["operator"]) == ("kubernetes.io/hostname", "In")
    return expression["values"]


def loaded_scenario(nodes, extra, light=range(100, 150), **action):
    """Return a scenario in which a few nodes have a low load and therefore rank first."""
    return Scenario(
        nodes, functions=("f",), workflows=[make_workflow({"name": "f", "extraResources": extra, **action})],
        load={candidate.name: 0.1 if number in light else 0.9 for number, candidate in enumerate(nodes)},
    )  # fmt: skip


def test_few_unlabelled_nodes_are_all_named():
    scenario, recommendation = advise({"gpu": True}, gpu_nodes(200, 300))
    assert named_nodes(recommendation) == [candidate.name for candidate in scenario.nodes[:200]]


@pytest.mark.parametrize("mode", ["prefer", "require"])
def test_best_of_many_unlabelled_nodes_are_named(mode):
    """201 of 401 nodes have a GPU. The term must not match any other node, even a future one."""
    nodes = gpu_nodes(201, 401)
    scenario = loaded_scenario(nodes, {"gpu": True}, light=[*range(100, 150), *range(300, 350)])
    manifest = workflow_pod("f")
    recommendation = scenario.advise(manifest, mode)
    assert recommendation.satisfiable
    assert named_nodes(recommendation) == [f"n{i}" for i in range(100, 150)]
    [sentence] = [reason.sentence for reason in recommendation.reasons if reason.rule == "hardware"]
    assert (
        sentence
        == "f needs gpu: 201 of 401 nodes have it; no label identifies them, so at most the best 50 are named"
    )
    # A second evaluation keeps the term, even if other nodes are now the best.
    result = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    again = loaded_scenario(nodes, {"gpu": True}, light=range(50)).advise(result, mode)
    assert again.affinity["nodeAffinity"][REQUIRED] == recommendation.affinity["nodeAffinity"][REQUIRED]
    assert (
        loaded_scenario(nodes, {"gpu": True}, light=[*range(100, 150), *range(300, 350)]).advise(result, mode).patch
        == ()
    )


def test_named_nodes_meet_the_other_constraints():
    nodes = [
        node(f"n{i:03d}", {"zone": "a" if i < 300 else "b"}, **{"nvidia.com/gpu": float(i % 2)}) for i in range(600)
    ]
    scenario = loaded_scenario(nodes, {"gpu": True, "zone": "b"}, light=range(301, 400))
    recommendation = scenario.advise(workflow_pod("f"))
    [term] = recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert {"key": "zone", "operator": "In", "values": ["b"]} in term["matchExpressions"]
    assert nodes_matching_terms(scenario, recommendation) == {f"n{i}" for i in range(301, 400, 2)}
    # If no node is available, the pod waits for nodes on which it could run.
    full = loaded_scenario(
        [structs.replace(candidate, ready=False) for candidate in nodes], {"gpu": True, "zone": "b"}
    )
    recommendation = full.advise(workflow_pod("f"))
    assert not recommendation.satisfiable
    waits_for = nodes_matching_terms(full, recommendation)
    assert len(waits_for) == 50
    assert waits_for <= {f"n{i}" for i in range(301, 600, 2)}


def test_user_label_selector_does_not_replace_the_requirement():
    """All nodes of zone a have a GPU, but one without may join. Only a list of node names is safe."""
    nodes = [
        node(f"n{i:03d}", {"zone": "a" if i < 150 else f"z{i}"}, **{"nvidia.com/gpu": float(i < 250)})
        for i in range(500)
    ]
    scenario = loaded_scenario(nodes, {"gpu": True})
    zoned, by_name = (
        {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [
            {"matchExpressions": [{"key": key, "operator": "In", "values": values}]}]}}}
        for key, values in (("zone", ["a"]), ("kubernetes.io/hostname", ["n007", "n008"]))
    )  # fmt: skip
    recommendation = scenario.advise(workflow_pod("f", spec={"affinity": zoned}))
    newcomer = node("new", {"zone": "a"})
    assert not scheduler_oracle.admits(recommendation.affinity, newcomer)
    assert nodes_matching_terms(scenario, recommendation) == {f"n{i}" for i in range(100, 150)}
    recommendation = scenario.advise(workflow_pod("f", spec={"affinity": by_name}))
    assert recommendation.affinity["nodeAffinity"][REQUIRED] == by_name["nodeAffinity"][REQUIRED]


@pytest.mark.parametrize("count", [6, 7, 40])
def test_too_many_combinations_are_replaced_by_node_names(count):
    """Each requirement has two alternatives, because half of the nodes use an upper-case label."""
    keys = [f"need{i}" for i in range(count)]
    nodes = [
        node(f"n{i:03d}", {key.upper() if i % 2 else key: "yes" for key in keys} if i < 100 else {})
        for i in range(200)
    ]
    scenario = loaded_scenario(nodes, dict.fromkeys(keys, True), light=[*range(40), *range(100, 140)])
    recommendation = scenario.advise(workflow_pod("f"))
    terms = recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    if count <= 6:
        assert len(terms) == 2**count
        assert nodes_matching_terms(scenario, recommendation) == {candidate.name for candidate in nodes[:100]}
    else:
        assert named_nodes(recommendation) == sorted(candidate.name for candidate in nodes[:50])
    # If no node meets all requirements, the number of terms is still bounded.
    conflicting = [
        structs.replace(candidate, labels={**candidate.labels, keys[0]: "no", keys[0].upper(): "no"})
        for candidate in nodes
    ]
    recommendation = loaded_scenario(
        [*conflicting, node("other", {keys[0]: "yes"})], dict.fromkeys(keys, True)
    ).advise(workflow_pod("f"))
    assert not recommendation.satisfiable
    assert len(recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]) <= 64


def test_labelled_and_named_nodes_are_combined():
    nodes = [node("labelled", {"gpu": "yes"}), *gpu_nodes(250, 500)]
    scenario, recommendation = advise({"gpu": True}, nodes)
    admitted = nodes_matching_terms(scenario, recommendation)
    assert "labelled" in admitted
    assert admitted - {"labelled"} <= {candidate.name for candidate in nodes[1:251]}
    # If no unlabelled node is available, only the label is required.
    closed = [structs.replace(candidate, ready=False) for candidate in nodes[1:]]
    scenario, recommendation = advise({"gpu": True}, [nodes[0], *closed])
    assert nodes_matching_terms(scenario, recommendation) == {"labelled"}


def test_several_labels_cover_the_nodes():
    """Half of the GPU nodes are identified by their machine type and half by their rack."""
    gpu = {"nvidia.com/gpu": 1.0}
    nodes = [
        *(node(f"a{i}", {"machine": "g4"}, **gpu) for i in range(250)),
        *(node(f"b{i}", {"machine": "m5", "rack": "r9"}, **gpu) for i in range(250)),
        *(node(f"c{i}", {"machine": "m5", "rack": "r1"}) for i in range(250)),
    ]
    scenario, recommendation = advise({"gpu": True}, nodes)
    assert recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"] == [
        {"matchExpressions": [{"key": "machine", "operator": "In", "values": ["g4"]}]},
        {"matchExpressions": [{"key": "rack", "operator": "In", "values": ["r9"]}]},
    ]
    assert nodes_matching_terms(scenario, recommendation) == {candidate.name for candidate in nodes[:500]}


@pytest.mark.parametrize("n_with_gpu", [100, 300])
def test_resource_request_makes_node_names_unnecessary(n_with_gpu):
    """The scheduler already restricts the pod to nodes that can meet its requests."""
    scenario = loaded_scenario(gpu_nodes(n_with_gpu, 600), {"gpu": 2})
    scenario.nodes = [
        structs.replace(
            candidate,
            allocatable={**candidate.allocatable, "nvidia.com/gpu": 4 * candidate.allocatable["nvidia.com/gpu"]},
        )
        for candidate in scenario.nodes
    ]
    enough = workflow_pod("f", requests={"nvidia.com/gpu": "2"})
    recommendation = scenario.advise(enough)
    assert REQUIRED not in recommendation.affinity.get("nodeAffinity", {})
    assert set(ranked_names(recommendation)) <= {candidate.name for candidate in scenario.nodes[:n_with_gpu]}
    assert any("the pod requests it" in reason.sentence for reason in recommendation.reasons)
    for requests in ({"nvidia.com/gpu": "1"}, {"cpu": "2"}, {}):
        recommendation = scenario.advise(workflow_pod("f", requests=requests))
        assert set(named_nodes(recommendation)) <= {candidate.name for candidate in scenario.nodes[:n_with_gpu]}


def test_label_stays_required_despite_a_resource_request():
    nodes = [node("A", {"gpu": "yes"}, **{"nvidia.com/gpu": 1.0}), node("B", **{"nvidia.com/gpu": 0.0})]
    scenario = Scenario(nodes, workflows=[make_workflow({"name": "f", "extraResources": {"gpu": True}})])
    recommendation = scenario.advise(workflow_pod("f", requests={"nvidia.com/gpu": "1"}))
    assert nodes_matching_terms(scenario, recommendation) == {"A"}


def test_nodes_without_a_hostname_label_are_named_in_fields():
    nodes = [structs.replace(candidate, labels={}) for candidate in gpu_nodes(3, 6)]
    scenario, recommendation = advise({"gpu": True}, nodes)
    assert recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"] == [
        {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [candidate.name]}]}
        for candidate in nodes[:3]
    ]
    assert nodes_matching_terms(scenario, recommendation) == {"n000", "n001", "n002"}


@pytest.mark.parametrize("lacking", [250, 350])
def test_absence_on_many_nodes_names_the_best_ones(lacking):
    nodes = [node(f"n{i:03d}", **{"nvidia.com/gpu": float(i >= lacking)}) for i in range(600)]
    scenario = loaded_scenario(nodes, {"gpu": False}, light=[*range(100, 150), *range(500, 550)])
    recommendation = scenario.advise(workflow_pod("f"))
    assert nodes_matching_terms(scenario, recommendation) == {f"n{i}" for i in range(100, 150)}


def test_absence_names_the_shorter_list_of_nodes():
    for lacking, max_names in ((200, 200), (250, 50), (40, 40)):
        nodes = [node(f"n{i:03d}", **{"nvidia.com/gpu": float(i >= lacking)}) for i in range(300)]
        scenario, recommendation = advise({"gpu": False}, nodes)
        assert set(ranked_names(recommendation)) <= {candidate.name for candidate in nodes[:lacking]}
        [term] = recommendation.affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
        [expression] = term["matchExpressions"]
        assert len(expression["values"]) == min(lacking, 300 - lacking) <= max_names
        assert nodes_matching_terms(scenario, recommendation) == {candidate.name for candidate in nodes[:lacking]}
