"""The placement of services, Jobs and functions by the time that they add, and the guards for their availability."""

import math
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
from rules.plugins.cpu_contention import estimate_added_time
from rules.recommend import Recommendation
from rules.view.policy_settings import Policy
from rules.view.running_pods import AssumedPod
from rules.view.updates import Changes, apply_changes
from tests.support.scenarios import NOW, Scenario, node, pod, ranked_names, replica, running_pod, running_replica
from tests.support.scheduler_oracle import PREFERRED
from tests.support.service import FixedState, encode_json, review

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
        {"workload": WEB, "cpu_cores": options.get("cores", 1.0), "windows": options.get("windows", 288)},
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


def weights(recommendation: Recommendation) -> dict[str, int]:
    terms = recommendation.affinity.get("nodeAffinity", {}).get(PREFERRED, ())
    named = (term for term in terms if "matchFields" in term["preference"])
    return {term["preference"]["matchFields"][0]["values"][0]: term["weight"] for term in named}


def explain(recommendation: Recommendation) -> str:
    return " ".join(reason.sentence for reason in recommendation.reasons)


def test_added_time_of_a_worked_case():
    """Without inflation, a request takes 1 + 2 * load^6, averaged over 0.85, 1 and 1.15 times the load."""

    def duration(load: float) -> float:
        return np.mean([1 + 2 * (swing * load) ** 6 for swing in (0.85, 1, 1.15)])

    view = cluster([5, 0]).view()
    added = estimate_added_time(view.functions.index[WEB], view.pods.cpu)
    assert added.own == pytest.approx([duration(6 / 8), duration(1 / 8)])
    assert added.neighbours == pytest.approx([5 * (duration(6 / 8) - duration(5 / 8)), 0])


def test_a_service_prefers_the_three_least_loaded_nodes_and_no_neighbour_is_named():
    recommendation = cluster([6, 3, 5, 4]).advise(replica(WEB))
    assert weights(recommendation) == {"n1": 100, "n3": 40, "n2": 15}
    assert list(recommendation.affinity) == ["nodeAffinity"]
    assert "for its neighbours" in recommendation.nodes[0].reasons[0]
    assert b"hog" not in msgspec.json.encode(recommendation)


def test_a_job_avoids_the_node_on_which_it_would_slow_services():
    owner = {"kind": "Job", "name": "report-29000000", "controller": True}
    job = pod(namespace="data", name="report-29000000-abcde", ownerReferences=[owner])
    assert ranked_names(cluster([6, 2]).advise(job)) == ["n1", "n0"]
    assert weights(cluster([6, 2]).advise(job))["n1"] == 100


def test_a_faster_node_type_wins_at_an_equal_load():
    paces = [{"node_type": "t0", "pace": 1.2, "inflation": 0.4}, {"node_type": "t1", "pace": 0.9, "inflation": 0.4}]
    assert weights(cluster([2, 2], paces=paces).advise(replica(WEB))) == {"n1": 100, "n0": 40}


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


def test_a_node_without_metrics_is_judged_by_its_pods():
    recommendation = cluster([4, 7, 0], unmeasured=("n1", "n2")).advise(replica(WEB))
    assert ranked_names(recommendation) == ["n2", "n0", "n1"]
    assert "n1, n2 was not measured" in explain(recommendation)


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
    assert weights(functions.advise(pod("guest/a")))
    for recommendation in (service, functions.advise(pod("guest/a", spec=spec))):
        assert not weights(recommendation)
        assert "comes first" in explain(recommendation)


@pytest.mark.parametrize("web", [(), ("n0",), ("n0", "n1", "n2")], ids=["first", "second", "replacement"])
def test_the_scheduler_chooses_the_zone_until_each_has_a_spare_replica(web):
    named = weights(cluster([0, 6, 6, 1, 4, 5], zones=3, web=web, cores=0.1).advise(replica(WEB)))
    assert sorted(int(name[1]) % 3 for name in named) == [0, 1, 2]
    assert {"n4", "n5"} < named.keys() and min(named.values()) >= 90


def test_a_declared_spread_over_zones_always_chooses_the_zone():
    scenario = cluster([0, 6, 1, 5, 3, 6], zones=2, web=("n1", "n2", "n4", "n5"), cores=0.1)
    assert weights(scenario.advise(replica(WEB))) == {"n0": 100, "n3": 40}
    constraint = OWN | {"topologyKey": ZONE, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
    named = weights(scenario.advise(replica(WEB, {"topologySpreadConstraints": [constraint]})))
    assert named.keys() == {"n0", "n3"} and min(named.values()) >= 90


def test_a_node_with_its_share_of_the_replicas_is_not_named():
    recommendation = cluster([0, 4, 6], web=("n0",)).advise(replica(WEB))
    assert weights(recommendation) == {"n1": 100, "n2": 40}
    assert ranked_names(recommendation)[0] == "n1"
    assert cluster([0, 6], web=("n0",)).advise(replica(WEB)).patch == ()


def test_a_discouraged_node_is_not_named():
    scenario = cluster([0, 4, 6])
    scenario.nodes[0] = node("n0", {ZONE: "z0"}, taints=[Taint("pool", "PreferNoSchedule")])
    assert list(weights(scenario.advise(replica(WEB)))) == ["n1", "n2"]


def test_no_node_is_named_under_karpenter():
    scenario = cluster([6, 0])
    scenario.nodes[1] = node("n1", {ZONE: "z0", "karpenter.sh/nodepool": "default"})
    recommendation = scenario.advise(replica(WEB))
    assert recommendation.patch == ()
    assert "little gain" in explain(recommendation)


def test_a_found_pair_keeps_its_anti_affinity_and_the_node_terms_agree_with_it():
    batch = "shop/deployment/backup"
    scenario = cluster([0, 4, 6])
    scenario.pods.append(running_replica(batch, "n0"))
    scenario.slowdowns[WEB, batch] = 0.1
    scenario.selectors = {name: {"matchLabels": {"app": name.split("/")[2]}} for name in (WEB, batch)}
    recommendation = scenario.advise(replica(WEB))
    assert recommendation.avoided == (batch,)
    assert list(weights(recommendation)) == ["n1", "n2"]


def test_two_webhook_replicas_send_few_pods_of_a_burst_to_one_node():
    """The pods are too small to change the load, and no replica sees the other's pods."""
    scenario = cluster([0, 5, 6, 6], cores=0.001)
    state = FixedState(scenario)
    deciders = [Decider(Advisor(state, Policy(mode="prefer"), deadline=math.inf), AssumedPods()) for _ in range(2)]
    first_choices = Counter()
    for number in range(500):
        body = encode_json(review(replica(WEB), uid=str(number), namespace="shop"))
        result = deciders[number % 2].decide(admission_review.decode_review(body).request, NOW, dry_run=False)
        named = weights(msgspec.json.decode(result.decision.document, type=Recommendation))
        first_choices.update(name for name, weight in named.items() if weight == 100)
    assert 0 < first_choices["n0"] <= 8 and max(first_choices.values()) <= 8


def functions_with_factors(**changes) -> Scenario:
    factors = {
        "guest/f": (0.1, 2.0),
        "guest/noisy": (0.0, 3.0),
        "guest/frail": (0.05, 0.0),
        "guest/rare": (None, None),
    }
    return Scenario(
        [node(name) for name in "ABCD"],
        pods=[running_pod("guest/noisy", "A"), running_pod("guest/frail", "B"), running_pod("guest/rare", "C")],
        functions=tuple(factors),
        summaries={name: {"sensitivity": first, "pressure": second} for name, (first, second) in factors.items()},
        **changes,
    )


def relative_times(scenario: Scenario) -> dict[str, float]:
    return {ranked.name: 100 / ranked.score for ranked in scenario.advise(pod("guest/f")).nodes}


def test_functions_that_never_met_cost_sensitivity_times_pressure():
    """The function rare has the mean sensitivity of 0.05 and the mean pressure of 1."""
    expected = {"A": 1 + 0.1 * 3, "B": 1 + 0.05 * 2, "C": 1 + 0.1 * 1 + 0.05 * 2, "D": 1}
    assert relative_times(functions_with_factors()) == pytest.approx(expected, abs=0.003)
    recommendation = functions_with_factors().advise(pod("guest/f"))
    assert not recommendation.avoided
    assert "adds 1.3 times its time alone on the fastest node type" in recommendation.nodes[-1].reasons


@pytest.mark.parametrize(
    ("imported", "expected"),
    [
        ("noisy", 1 + 0.1 * 3 + 0.01 * 0.5),
        ("sensitive", 1 + 0.1 * 0.25 + 0.1 * 0.5),
        ("both", 1 + 0.1 * 3 + 0.1 * 0.5),
        ("neutral", 1 + 0.1 * 0.25 + 0.01 * 0.5),
    ],
)
def test_a_neighbour_with_an_imported_class_counts_like_the_measured_ones(imported, expected):
    measured = {
        "guest/f": ("sensitive", 0.1, 0.5),
        "guest/noisy": ("noisy", 0.02, 3.0),
        "guest/calm": ("neutral", 0, 0),
    }
    summaries = {
        name: {"class_source": "measured", "interference_class": kind, "sensitivity": first, "pressure": second}
        for name, (kind, first, second) in measured.items()
    }
    summaries["guest/rare"] = {"class_source": "imported", "interference_class": imported}
    pods = [running_pod("guest/rare", "A")]
    scenario = Scenario([node("A"), node("B")], pods=pods, functions=tuple(summaries), summaries=summaries)
    assert relative_times(scenario) == pytest.approx({"A": expected, "B": 1}, abs=0.003)


def test_the_estimate_of_a_pair_replaces_the_product_of_its_factors():
    slowdowns = {("guest/f", "guest/noisy"): {"slowdown": 0.15, "probability": 1.0}}
    assert relative_times(functions_with_factors(slowdowns=slowdowns))["A"] == pytest.approx(1.15, abs=0.003)


def test_an_unlikely_pair_gets_the_mean_of_its_estimate_and_its_factors():
    slowdowns = {("guest/f", "guest/noisy"): {"slowdown": 0.02, "probability": 0.1}}
    assert relative_times(functions_with_factors(slowdowns=slowdowns))["A"] == pytest.approx(1.16, abs=0.003)


def test_a_victim_counts_with_its_duration_alone_and_not_with_its_slowed_median():
    """One activation of f lasts as long as four of frail."""
    medians = {("guest/f", ""): 100.0, ("guest/frail", ""): 100.0}
    scenario = functions_with_factors(medians=medians, baselines={("guest/frail", "t1"): 25.0})
    assert relative_times(scenario)["B"] == pytest.approx(1 + 4 * 0.05 * 2, abs=0.003)
