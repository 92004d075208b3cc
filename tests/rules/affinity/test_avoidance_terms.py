"""The placement of services and Jobs by load, through terms that the scheduler's spreading outweighs."""

import math
import re
from collections import Counter
from dataclasses import replace
from datetime import timedelta

import msgspec
import numpy as np
import pytest

from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.webhook import admission_review
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from pipeline.records import Taint
from rules.recommend import Recommendation
from rules.view.policy_settings import Policy
from rules.view.running_pods import AssumedPod
from rules.view.updates import Changes, apply_changes
from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.scenarios import NOW, Scenario, node, pod, ranked_names, replica, running_pod, running_replica
from tests.support.scheduler_oracle import PREFERRED, node_weight
from tests.support.service import FixedState

HOST, ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"
WEB, HOG, REPORT = "shop/deployment/web", "data/deployment/hog", "data/cronjob/report"
OWN = {"labelSelector": {"matchLabels": {"app": "web"}}}


def cluster(hogs: list[int], *, zones: int = 1, web: tuple[str, ...] = (), **options) -> Scenario:
    """Return nodes of 8 cores with some pods of hog, which use one core each and request nothing."""
    names = [f"n{number}" for number in range(len(hogs))]
    counts = dict(zip(names, hogs, strict=True))
    pods = [running_replica(HOG, name, number) for name in names for number in range(counts[name])]
    pods += [running_replica(WEB, name, number) for number, name in enumerate(web)]
    usual = [
        {
            "workload": WEB,
            "cpu_cores": options.get("cores", 1.0),
            "windows": options.get("windows", 288),
            "start_cores": options.get("start_cores"),
        },
        {"workload": HOG, "cpu_cores": 1.0, "windows": 288},
        {"workload": REPORT, "cpu_cores": 1.0, "windows": 24},
    ]
    at = NOW - timedelta(minutes=options.get("minutes", 5))
    measured = [
        {"node": name, "workload": HOG, "pods": count, "cpu_cores": count, "measured_at": at}
        for name, count in counts.items()
        if name not in options.get("unmeasured", ())
    ]
    return Scenario(
        [node(name, {ZONE: f"z{number % zones}"}, kind=f"t{number}") for number, name in enumerate(names)],
        pods=pods,
        tables={"workload_cpu": usual, "node_cpu": measured, "node_paces": options.get("paces", [])},
    )


def denied(scenario: Scenario, manifest=None, **settings) -> dict[str, int]:
    """Return the scheduler's points that each node loses through the patch."""
    affinity = scenario.advise(manifest or replica(WEB), **settings).affinity
    return to_points(affinity, scenario.nodes)


def to_points(affinity, nodes) -> dict[str, int]:
    weights = {each.name: node_weight(affinity, each) for each in nodes}
    top = max(weights.values())
    return {name: 2 * (100 - 100 * weight // top) for name, weight in weights.items() if weight < top}


def explain(recommendation: Recommendation) -> str:
    return " ".join([recommendation.summary, *(reason.sentence for reason in recommendation.reasons)])


def job() -> dict:
    owner = {"kind": "Job", "name": "report-29000000", "controller": True}
    return pod(namespace="data", name="report-29000000-abcde", ownerReferences=[owner])


@pytest.mark.parametrize("manifest", [replica(WEB), job()], ids=["service", "job"])
def test_more_load_fewer_cores_or_a_slower_type_never_costs_less(manifest):
    """Node a is random, and each other node is worse in one way. Both services and Jobs make the load."""
    rng = np.random.default_rng(0)
    for _ in range(60):
        cores = int(rng.choice([2, 4, 16, 64]))
        used = rng.dirichlet([1, 1]) * cores * rng.uniform(0, 1.1)
        more = cores * rng.uniform(0.001, 0.2)
        nodes = {
            "a": (cores, "fast", used),
            "more-services": (cores, "fast", used + np.array([more, 0])),
            "more-batch": (cores, "fast", used + np.array([0, more])),
            "fewer-cores": (int(rng.integers(1, cores)), "fast", used),
            "slower": (cores, "slow", used),
        }
        work = rng.uniform(0.01, 2)
        usual = [{"workload": name, "cpu_cores": work, "windows": 288} for name in (WEB, HOG, REPORT)]
        measured = [
            {"node": name, "workload": workload, "pods": 0, "cpu_cores": amount, "measured_at": NOW}
            for name, (_, _, amounts) in nodes.items()
            for workload, amount in zip((HOG, ""), amounts, strict=True)
        ]
        inflation = rng.uniform(0, 1)
        paces = [{"node_type": "slow", "pace": rng.uniform(1, 1.5), "inflation": inflation}]
        scenario = Scenario(
            [node(name, kind=kind, cpu=size) for name, (size, kind, _) in nodes.items()],
            tables={"workload_cpu": usual, "node_cpu": measured, "node_paces": paces},
        )
        harm = scenario.advise(manifest).harm.nodes
        assert harm.get("a", 0) <= min(harm.get(name, 0) for name in nodes)


def test_a_service_avoids_busier_nodes_more_and_no_neighbour_is_named():
    scenario = cluster([7, 2, 4, 3], web=("n1", "n2", "n3", "n0"), cores=0.1)
    recommendation = scenario.advise(replica(WEB))
    points = denied(scenario)
    assert 0 < points["n3"] < points["n2"] <= points["n0"] <= 36 and "n1" not in points
    assert list(recommendation.affinity) == ["nodeAffinity"]
    assert "avoid n0" in recommendation.summary
    assert b"hog" not in msgspec.json.encode(recommendation)


def test_a_future_node_without_labels_matches_all_terms():
    affinity = cluster([7, 2, 4, 3]).advise(job()).affinity
    assert node_weight(affinity, msgspec.structs.replace(node("future"), labels={})) == 100


@pytest.mark.parametrize("mode", ["observe", "prefer"])
def test_the_parts_of_each_added_time_add_up(mode):
    paces = [{"node_type": "t0", "pace": 1.2, "inflation": 0.4}]
    recommendation = cluster([6, 3, 5, 0], paces=paces, unmeasured=("n3",)).advise(replica(WEB), mode)
    assert len(recommendation.nodes) == 4 and "avoid" in recommendation.summary
    for ranked in recommendation.nodes:
        total, *parts = (float(text) for text in re.findall(r"([\d.]+) %", ranked.reasons[0]))
        assert total == pytest.approx(sum(parts))
        assert total == pytest.approx(100 * recommendation.harm.nodes[ranked.name], abs=0.3)


def test_a_job_avoids_the_node_on_which_it_would_slow_services():
    assert denied(cluster([6, 2]), job()) == {"n0": 36}


def test_a_faster_node_type_wins_at_an_equal_load():
    paces = [{"node_type": "t0", "pace": 1.3, "inflation": 0.4}, {"node_type": "t1", "pace": 0.9, "inflation": 0.4}]
    assert list(denied(cluster([2, 2], paces=paces))) == ["n0"]


def test_no_node_is_named_in_an_idle_cluster():
    assert cluster([1, 0, 0]).advise(replica(WEB)).patch == ()


def test_pods_that_came_or_went_since_the_measurement_count():
    measured = cluster([5, 3])
    arrived = tuple(running_replica(HOG, "n1", number) for number in range(10, 14))
    assert ranked_names(replace(measured, pods=[*measured.pods, *arrived]).advise(replica(WEB)))[0] == "n0"
    assert ranked_names(replace(measured, pods=measured.pods[4:]).advise(replica(WEB)))[0] == "n0"

    assumed = (AssumedPod("d", "n0", WEB, {}), AssumedPod("e", "n1", "", {"cpu": 0.5}))
    changes = Changes(added=arrived, removed=tuple(measured.pods[:2]), assumed=assumed)
    updated = apply_changes(measured.view(), NOW, changes).pods
    rebuilt = replace(measured, pods=[*measured.pods[2:], *arrived], assumed_pods=assumed).view().pods
    assert updated.assumed == rebuilt.assumed
    for pods in (updated, rebuilt):  # An assumed pod counts twice, and an unknown one with its request.
        assert [*pods.cpu.service, *pods.cpu.batch] == pytest.approx([3 + 2, 7, 0, 1])


@pytest.mark.parametrize(
    ("options", "cause"), [({"windows": 1}, "has 1 of the 3 samples"), ({"minutes": 31}, "last measured at")]
)
def test_unknown_usage_or_stale_load_leaves_the_pod_unchanged(options, cause):
    recommendation = cluster([6, 0], **options).advise(replica(WEB))
    assert recommendation.patch == ()
    assert cause in explain(recommendation)


@pytest.mark.parametrize(("start_cores", "best"), [(0.1, "n1"), (2.0, "n0")])
def test_a_new_pod_counts_with_what_it_needs_to_start(start_cores, best):
    scenario = cluster([3, 0], cores=0.05, start_cores=start_cores)
    started = [msgspec.structs.replace(running_replica(WEB, "n1", number), created=NOW) for number in range(2)]
    assert ranked_names(replace(scenario, pods=[*scenario.pods, *started]).advise(job()))[0] == best


def test_a_node_without_metrics_is_at_best_a_median_node():
    scenario = cluster([1, 3, 5, 0, 7], unmeasured=("n3", "n4"))
    recommendation = scenario.advise(job())
    points = denied(scenario, job())
    assert points["n3"] == points["n1"] > 0 and points["n4"] >= points["n2"]
    assert "not measured on n3, n4" in explain(recommendation)


@pytest.mark.parametrize(("n_stuck", "best"), [(1, "n3"), (2, "n0")])
def test_a_node_that_starts_no_pods_is_a_median_node(n_stuck, best):
    scenario = cluster([1, 3, 5, 0], cores=0.01)
    stuck = [running_replica(WEB, "n3", number) for number in range(n_stuck)]
    created = NOW - timedelta(minutes=20)
    scenario.pods += [msgspec.structs.replace(each, phase="Pending", created=created) for each in stuck]
    assert ranked_names(scenario.advise(job()))[0] == best


def test_a_workload_without_pods_gives_up_no_node_for_a_small_gain():
    """The node that has its image is probably not the best."""
    assert denied(cluster([3, 2, 7], cores=0.1)).keys() == {"n2"}
    assert denied(cluster([3, 2, 7], cores=0.1, web=("n2",))).keys() == {"n0", "n2"}


def test_a_pod_that_fits_only_the_worst_node_is_not_kept_from_it():
    recommendation = cluster([7, 0]).advise(replica(WEB, {"nodeSelector": {HOST: "n0"}}))
    assert (ranked_names(recommendation), recommendation.patch) == (["n0"], ())


@pytest.mark.parametrize(
    "spec",
    [
        {"affinity": {"nodeAffinity": {PREFERRED: [{"weight": 1, "preference": {"matchExpressions": []}}]}}},
        {"affinity": {"podAffinity": {PREFERRED: [{"weight": 1, "podAffinityTerm": OWN | {"topologyKey": HOST}}]}}},
        {
            "affinity": {
                "podAntiAffinity": {PREFERRED: [{"weight": 1, "podAffinityTerm": OWN | {"topologyKey": HOST}}]}
            }
        },
        {
            "topologySpreadConstraints": [
                OWN | {"topologyKey": HOST, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
            ]
        },
    ],
)
def test_own_preferences_of_a_service_or_a_function_come_first(spec):
    service = cluster([6, 0]).advise(replica(WEB, spec))
    functions = Scenario([node("n0"), node("n1")], [running_pod("guest/b", "n0")], {("guest/a", "guest/b"): 0.03})
    assert "nodeAffinity" in functions.advise(pod("guest/a")).affinity
    for recommendation in (service, functions.advise(pod("guest/a", spec=spec))):
        assert recommendation.affinity.get("nodeAffinity") == spec.get("affinity", {}).get("nodeAffinity")
        assert "comes first" in explain(recommendation)


@pytest.mark.parametrize(("spec", "settings"), [({"schedulerName": "packing"}, {}), ({}, {"scheduler_packs": True})])
def test_a_scheduler_that_may_pack_gets_no_node_terms(spec, settings):
    functions = Scenario([node("n0"), node("n1")], [running_pod("guest/b", "n0")], {("guest/a", "guest/b"): 0.03})
    assert cluster([6, 0]).advise(replica(WEB, spec), **settings).patch == ()
    for name in ("guest/a", "guest/new"):
        assert functions.advise(pod(name, spec=spec), **settings).affinity == {}


def test_a_node_that_loses_through_its_requests_is_not_avoided_by_a_small_service():
    """Else the second replica would join the first, because the other zone trails by more than the spreading."""
    scenario = cluster([0, 6], zones=2, web=("n0",), cores=0.1)
    assert list(denied(scenario)) == ["n1"]
    scenario.pods.append(running_pod("", "n1", cpu=4))
    assert denied(scenario) == {}


def test_the_pod_of_an_operator_is_steered_only_if_a_service_makes_the_scheduler_spread_it():
    scenario = cluster([0, 6], cores=0.1)
    scenario.tables["workload_cpu"][0]["workload"] = "shop/broker/web"
    scenario.selectors = {"shop/broker/web": None}
    manifest = replica(WEB)
    manifest["metadata"]["ownerReferences"] = [{"kind": "Broker", "name": "web", "controller": True}]
    assert "spread the replicas" in scenario.advise(manifest).summary and denied(scenario, manifest) == {}
    scenario.services = {("shop", "web"): {"app": "web"}}
    assert 0 < denied(scenario, manifest)["n1"] <= 36


@pytest.mark.parametrize(("zones", "is_steered"), [(1, False), (2, True)])
def test_a_declared_spread_over_zones_replaces_the_default_spread_over_nodes(zones, is_steered):
    constraint = OWN | {"topologyKey": ZONE, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
    points = denied(cluster([0, 6, 1, 7], zones=zones), replica(WEB, {"topologySpreadConstraints": [constraint]}))
    assert bool(points) == is_steered


def test_a_tainted_node_is_no_reason_to_avoid_the_others():
    scenario = cluster([0, 5, 5])
    scenario.nodes[0] = node("n0", {ZONE: "z0"}, taints=[Taint("pool", "PreferNoSchedule")])
    assert denied(scenario, job()) == {}


def test_no_node_is_named_under_karpenter():
    scenario = cluster([6, 0])
    scenario.nodes[1] = node("n1", {ZONE: "z0", "karpenter.sh/nodepool": "default"})
    recommendation = scenario.advise(replica(WEB))
    assert recommendation.patch == ()
    assert "Karpenter" in recommendation.summary


def test_a_large_cluster_gets_a_small_patch_that_favours_the_best_usable_nodes():
    scenario = cluster([number % 8 for number in range(1000)], zones=3, cores=0.1)
    recommendation = scenario.advise(replica(WEB, {"nodeSelector": {ZONE: "z0"}}))
    points = to_points(recommendation.affinity, scenario.nodes)
    favoured = [number for number in range(1000) if f"n{number}" not in points]
    assert {number % 3 for number in favoured} == {0} and max(number % 8 for number in favoured) <= 1
    assert len(msgspec.json.encode(recommendation.patch)) < 4000


def test_two_webhook_replicas_turn_a_burst_away_from_the_node_that_it_fills():
    """No replica sees the other's pods, and the scheduler has bound none."""
    scenario = cluster([0, 4, 4, 4], cores=0.05, start_cores=1.0)
    state = FixedState(scenario)
    deciders = [Decider(Advisor(state, Policy(mode="prefer"), deadline=math.inf), AssumedPods()) for _ in range(2)]
    favoured = Counter()
    for number in range(40):
        body = encode_json(review(replica(WEB), uid=str(number), namespace="shop"))
        result = deciders[number % 2].decide(admission_review.decode_review(body).request, NOW, dry_run=False)
        affinity = msgspec.json.decode(result.decision.document, type=Recommendation).affinity
        favoured["n0"] += to_points(affinity, scenario.nodes).keys() == {"n1", "n2", "n3"}
    assert 0 < favoured["n0"] <= 12


@pytest.mark.parametrize(
    ("scenario", "sentence"),
    [
        (cluster([6]), "no node that the pod can use adds much more time"),
        (cluster([6, 0], unmeasured=("n0", "n1")), "the load of the nodes is not known"),
    ],
)
def test_the_decision_says_why_one_node_or_unmeasured_nodes_get_no_terms(scenario, sentence):
    recommendation = scenario.advise(replica(WEB))
    assert (recommendation.satisfiable, recommendation.patch) == (True, ())
    assert sentence in recommendation.summary


def test_500_pods_at_once_are_all_admitted_with_only_preferred_terms():
    decider = Decider(
        Advisor(FixedState(cluster([0, 2, 4, 6])), Policy(mode="prefer"), deadline=math.inf), AssumedPods()
    )
    for number in range(500):
        body = encode_json(review(replica(WEB), uid=str(number), namespace="shop"))
        result = decider.decide(admission_review.decode_review(body).request, NOW, dry_run=False)
        decision = msgspec.json.decode(result.decision.document, type=Recommendation)
        assert decision.satisfiable and not decision.skipped_rules
        assert set(decision.affinity.get("nodeAffinity", ())) <= {PREFERRED}
