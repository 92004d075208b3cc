"""Recommendations for workloads that are not functions, and the spreading of replicas."""

from dataclasses import replace

import jsonpatch
import msgspec
import pytest

from pipeline.objects import pod_from_mapping
from pipeline.records import Pod
from rules.recommend import Recommendation, recommend
from rules.view.policy_settings import CrossNamespaceQuotas, Policy
from rules.view.updates import Changes, apply_changes
from rules.view.view import load_view
from testbed.fakes.scenarios import (
    NOW,
    Scenario,
    critical_action,
    make_workflow,
    node,
    pod,
    ranked_names,
    replica,
    running_pod,
    running_replica,
    workflow_pod,
)
from tests.support.pod_validation import assert_valid_pod
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

HOST, ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"
WEB, HOG, ETL = "shop/deployment/web", "shop/deployment/hog", "data/deployment/etl"
SELECTORS = {name: {"matchLabels": {"app": name.rpartition("/")[2]}} for name in (WEB, HOG, ETL)}


def cluster(n_nodes: int = 4, n_zones: int = 2, **fields) -> Scenario:
    """Return a cluster in which hog runs on n0 and slows web by 80 %."""
    nodes = [node(f"n{number}", {ZONE: f"z{number % n_zones}"}) for number in range(n_nodes)]
    defaults = {"pods": [running_replica(HOG, "n0")], "slowdowns": {(WEB, HOG): 0.8}, "selectors": SELECTORS}
    return Scenario(nodes, **(defaults | fields))


def preferred(recommendation: Recommendation) -> list[dict]:
    return (recommendation.affinity.get("podAntiAffinity") or {}).get(PREFERRED) or []


def avoiding(app: str, weight: int, **fields) -> dict:
    advised = [{"key": "colocation.internal/ignore", "operator": "DoesNotExist"}]
    term = {
        "labelSelector": {"matchLabels": {"app": app}, "matchExpressions": advised},
        "topologyKey": HOST,
        **fields,
    }
    return {"weight": weight, "podAffinityTerm": term}


@pytest.mark.parametrize("mode", ["prefer", "require"])
@pytest.mark.parametrize("manifest", [replica("shop/deployment/plain"), pod()], ids=["replica", "bare pod"])
def test_pod_about_which_nothing_is_known_is_not_changed(manifest, mode):
    scenario = cluster(pods=[running_pod("guest/hello", "n0")], load={"n0": 0.1, "n1": 0.9})
    assert scenario.advise(manifest, mode).patch == ()


def test_new_openwhisk_pod_without_function_labels_still_runs_alone():
    scenario = cluster(2, pods=[running_pod("guest/hello", "n0")])
    recommendation = scenario.advise(pod(name="wskowdev-invoker-00-7-guest-fresh"))
    assert ranked_names(recommendation) == ["n1", "n0"]
    assert preferred(recommendation)


def test_ranking_never_selects_nodes_by_zone():
    scenario = cluster(2, pods=[running_pod("guest/hello", "n0")])
    node_affinity = scenario.advise(pod("guest/fresh")).affinity["nodeAffinity"]
    assert "n1" in str(node_affinity)
    assert ZONE not in str(node_affinity)


@pytest.mark.parametrize("mode", ["prefer", "require"])
def test_victim_and_aggressor_avoid_each_other(mode):
    """The weight is 50 times the expected slowdown: 50 * 0.8 * 0.99 = 40."""
    victim, aggressor = (cluster().advise(replica(name), mode) for name in (WEB, HOG))
    assert preferred(victim) == [avoiding("hog", 40)]
    assert aggressor.affinity == {"podAntiAffinity": {PREFERRED: [avoiding("web", 40)]}}
    assert ranked_names(victim)[-1] == "n0"
    patched = jsonpatch.apply_patch(replica(WEB), list(victim.patch))
    assert patched["metadata"]["labels"] == replica(WEB)["metadata"]["labels"]


def test_weights_follow_the_harm():
    slowdowns = {
        (WEB, HOG): {"slowdown": 5.71, "probability": 1.0},
        (WEB, ETL): {"slowdown": 0.18, "probability": 1.0},
    }
    recommendation = cluster(slowdowns=slowdowns).advise(replica(WEB), across_namespaces=frozenset({"shop"}))
    assert preferred(recommendation) == [avoiding("hog", 100), avoiding("etl", 3, namespaces=["data"])]


@pytest.mark.parametrize(
    ("fields", "hint"),
    [
        ({"slowdowns": {(WEB, ETL): 0.8}}, "advice.across_namespaces"),
        ({"selectors": {WEB: SELECTORS[WEB], HOG: None}}, "no label selector"),
        ({"selectors": {**SELECTORS, HOG: {}}}, "no label selector"),
        ({"selectors": {}}, "no label selector"),
    ],
)
def test_aggressor_that_cannot_be_selected_gives_a_reason_and_no_pod_term(fields, hint):
    recommendation = cluster(2, **fields).advise(replica(WEB))
    assert not recommendation.avoided
    [reason] = [reason for reason in recommendation.reasons if reason.rule == "no_term"]
    assert hint in reason.sentence


def opted_out(**metadata) -> list[Pod]:
    running = running_replica(WEB, "n1")
    return [
        msgspec.structs.replace(running, **{name: getattr(running, name) | more for name, more in metadata.items()})
    ]


@pytest.mark.parametrize(
    ("culprit", "pods", "settings"),
    [
        (ETL, [], {"namespaces": {"shop": "observe"}}),
        (ETL, [], {"excluded_namespaces": ("shop",)}),
        (HOG, opted_out(labels={"colocation.internal/ignore": ""}), {}),
        (HOG, opted_out(annotations={"colocation.internal/mode": "observe"}), {}),
    ],
)
def test_no_term_repels_the_replicas_of_a_service_that_gets_no_advice(culprit, pods, settings):
    scenario = cluster(2, slowdowns={(WEB, culprit): 0.8}, pods=pods)
    recommendation = scenario.advise(replica(culprit), across_namespaces=frozenset("*"), **settings)
    assert not recommendation.avoided
    assert any("get no advice" in reason.sentence for reason in recommendation.reasons)


def test_a_pod_that_opts_in_alone_does_not_repel_its_neighbours_replicas():
    manifest = replica(WEB)
    manifest["metadata"]["annotations"] = {"colocation.internal/mode": "prefer"}
    assert not preferred(cluster().advise(manifest, "observe"))
    assert preferred(cluster().advise(manifest, "prefer"))


def test_replicas_are_protected_from_the_terms_of_a_namespace_that_they_may_not_name():
    scenario = cluster(2, slowdowns={(WEB, ETL): 0.8}, pods=[running_replica(WEB, "n0")])
    [term] = preferred(scenario.advise(replica(ETL), across_namespaces=frozenset({"shop"})))[:1]
    assert term["podAffinityTerm"]["labelSelector"] == SELECTORS[ETL]
    assert not preferred(scenario.advise(replica(ETL)))


@pytest.mark.parametrize("limited", ["shop", "*"])
def test_no_term_reaches_another_namespace_under_a_quota_on_such_terms(limited):
    scenario = cluster(slowdowns={(WEB, ETL): 0.8, (WEB, HOG): 0.5})
    policy = Policy(mode="prefer", across_namespaces=frozenset("*"))
    view = scenario.view().with_input(CrossNamespaceQuotas(frozenset({limited})))
    recommendation = recommend(scenario.request(replica(WEB), policy, view), view, policy, decision="d")
    assert recommendation.avoided == (HOG,)
    assert "namespace" not in str(recommendation.affinity)


@pytest.mark.parametrize("status", ["related", "unknown"])
def test_related_and_unknown_pairs_give_no_terms(status):
    scenario = cluster(slowdowns={(WEB, HOG): {"slowdown": 0.8, "status": status}})
    assert [scenario.advise(replica(name)).patch for name in (WEB, HOG)] == [(), ()]


@pytest.mark.parametrize(
    ("aggressor", "fields", "required"),
    [
        ("guest/train", {"signal": "latency"}, True),
        ("guest/train", {"signal": "cpu_pressure"}, False),
        (HOG, {}, False),
    ],
)
def test_only_observed_latency_between_functions_gives_required_terms(aggressor, fields, required):
    scenario = cluster(
        slowdowns={("hello", aggressor): {"slowdown": 0.8, **fields}},
        functions=("hello", "guest/train"),
        workflows=[make_workflow(critical_action("hello"))],
    )
    manifest = workflow_pod("hello", namespace="shop")
    anti_affinity = scenario.advise(manifest, "require", workflow_namespaces=frozenset({"ow"})).affinity[
        "podAntiAffinity"
    ]
    assert list(anti_affinity) == [REQUIRED if required else PREFERRED]


def test_workload_is_not_mistaken_for_an_action_of_the_same_name():
    recommendation = cluster().advise(pod("shop/web"))
    assert recommendation.function == "shop/web"
    assert not any(reason.evidence for reason in recommendation.reasons)


def test_workload_of_a_custom_controller_is_found_by_its_selector():
    custom = "shop/cloneset/web"
    scenario = cluster(slowdowns={(custom, HOG): 0.8}, selectors={custom: SELECTORS[WEB], HOG: SELECTORS[HOG]})
    assert scenario.advise(replica(WEB)).function == custom


def test_pods_of_a_workload_count_fully_although_they_have_no_activations():
    scenario = cluster(pods=[], concurrency={("n1", "guest/hello"): 0.5})
    hog = running_replica(HOG, "n2")
    for view in (replace(scenario, pods=[hog]).view(), apply_changes(scenario.view(), NOW, Changes(added=(hog,)))):
        pods = view.pods.running.for_function(view.functions.index[HOG])
        assert (pods.node.tolist(), pods.concurrency.tolist()) == ([2], [1.0])


def place_replicas(scenario: Scenario, manifest: dict, count: int, *, spreads: bool = True) -> list[int]:
    """Place replicas by inter-pod affinity in both directions, and return their counts.

    A tie goes to the node with the fewest replicas if the scheduler `spreads` them, and otherwise to the first node.
    """
    counts = dict.fromkeys((candidate.name for candidate in scenario.nodes), 0)
    labels = {candidate.name: candidate.labels for candidate in scenario.nodes}
    recommendation = scenario.advise(manifest)
    patched = jsonpatch.apply_patch(manifest, list(recommendation.patch))
    assert_valid_pod(patched)
    assert scenario.advise(patched).patch == ()
    running: list[Pod] = list(scenario.pods)

    def cost(name: str) -> int:
        return sum(
            entry["weight"] * (2 if other.labels["app"] == "web" else 1)
            for entry in preferred(recommendation)
            for term in [entry["podAffinityTerm"]]
            for other in running
            if other.labels["app"] == term["labelSelector"]["matchLabels"]["app"]
            and labels[other.node][term["topologyKey"]] == labels[name][term["topologyKey"]]
        )

    for number in range(count):
        chosen = min(counts, key=lambda name: (cost(name), spreads and counts[name]))
        counts[chosen] += 1
        running.append(running_replica(WEB, chosen, number))
    return list(counts.values())


def spread_over(key: str, max_skew: int = 1) -> dict:
    constraint = {"topologyKey": key, "maxSkew": max_skew, "whenUnsatisfiable": "ScheduleAnyway"}
    return {"topologySpreadConstraints": [{**constraint, "labelSelector": SELECTORS[WEB]}]}


@pytest.mark.parametrize(
    ("n_nodes", "spec", "replicas", "expected"),
    [
        (2, {}, 1, [0, 1]),
        (2, {}, 6, [3, 3]),
        (4, {}, 6, [0, 2, 2, 2]),
        (3, spread_over(HOST), 6, [2, 2, 2]),
        (3, spread_over(HOST), 2, [0, 1, 1]),
        (3, {"affinity": {"podAntiAffinity": {PREFERRED: [avoiding("web", 1)]}}}, 6, [2, 2, 2]),
    ],
)
def test_replicas_stay_spread(n_nodes, spec, replicas, expected):
    assert place_replicas(cluster(n_nodes), replica(WEB, spec), replicas) == expected


@pytest.mark.parametrize(
    ("n_nodes", "slowdown", "replicas", "expected"),
    [(4, 0.8, 2, [0, 1, 1, 0]), (4, 0.2, 6, [0, 2, 2, 2]), (9, 2.0, 8, [0, *[1] * 8])],
)
def test_replicas_of_an_operator_without_a_service_do_not_gather_on_one_favoured_node(
    n_nodes, slowdown, replicas, expected
):
    broker = "shop/broker/web"
    scenario = cluster(n_nodes, 1, slowdowns={(broker, HOG): slowdown}, selectors={**SELECTORS, broker: None})
    manifest = replica(WEB)
    manifest["metadata"]["ownerReferences"] = [
        {"apiVersion": "example.org/v1", "kind": "Broker", "name": "web", "uid": "u", "controller": True}
    ]
    assert place_replicas(scenario, manifest, replicas, spreads=False) == expected


@pytest.mark.parametrize(("replicas", "expected"), [(6, [0, 3, 3]), (11, [1, 5, 5])])
def test_zone_of_the_aggressor_is_used_once_the_default_skew_of_five_is_reached(replicas, expected):
    assert place_replicas(cluster(3, n_zones=3), replica(WEB), replicas) == expected


@pytest.mark.parametrize("spec", [{}, spread_over(ZONE)], ids=["default", "declared"])
def test_replicas_use_both_zones_if_the_aggressor_fills_one(spec):
    scenario = cluster(pods=[running_replica(HOG, "n0"), running_replica(HOG, "n2")])
    counts = place_replicas(scenario, replica(WEB, spec), 6)
    assert (counts[0] + counts[2], counts[1] + counts[3]) == (3, 3)


def test_replicas_of_a_function_get_no_node_ranking():
    manifest = replica("ow/deployment/hello")
    manifest["metadata"]["labels"]["openwhisk/action"] = "hello"
    recommendation = cluster(functions=("hello",), load={"n0": 0.9, "n1": 0.1}).advise(manifest)
    assert pod_from_mapping(manifest).owner_kind == "ReplicaSet"
    assert recommendation.function == "hello"
    assert recommendation.affinity == {}


def test_affinity_to_a_service_does_not_put_all_replicas_on_its_node():
    manifest = replica("shop/deployment/hello")
    manifest["metadata"]["annotations"] = {"workflow": "w"}
    workflow = make_workflow({"name": "hello"}, usesService="hog")
    workflow["metadata"]["namespace"] = "shop"
    scenario = cluster(
        n_zones=1, functions=("hello",), workflows=[workflow], services={("shop", "hog"): {"app": "hog"}}
    )
    recommendation = scenario.advise(manifest)
    [attraction] = recommendation.affinity["podAffinity"][PREFERRED]
    assert sum(term["weight"] for term in preferred(recommendation)) > attraction["weight"]


@pytest.mark.parametrize("owner_recorded", [True, False])
def test_snapshot_alone_shows_where_a_workload_runs(owner_recorded):
    snapshot = cluster().snapshot()
    if owner_recorded:
        placements = snapshot["placements"]
        rows = [{**row, "labels": "{}", "workload": HOG} for row in placements.to_pylist()]
        snapshot = replace(
            snapshot, tables={**snapshot.tables, "placements": placements.from_pylist(rows, placements.schema)}
        )
    view = load_view(snapshot, "c1", NOW)
    assert view.pods.running.for_function(view.functions.index[HOG]).node.tolist() == [0]


@pytest.mark.parametrize("reference", ["w", "other/w"])
def test_a_workflow_of_another_namespace_applies_only_if_that_is_listed(reference):
    workflow = make_workflow({"name": "f", "extraResources": {"fpga": True}})
    workflow["metadata"]["namespace"] = "other"
    scenario = cluster(workflows=[workflow])
    manifest = workflow_pod("f", reference)
    assert "fpga" not in str(scenario.advise(manifest).patch)
    assert "fpga" in str(scenario.advise(manifest, workflow_namespaces=frozenset({"other"})).patch)
