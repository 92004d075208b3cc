"""Placement of applications on clusters, against the worked cases. Node resources are the free amounts."""

from collections.abc import Iterable
from typing import Any

import pytest

from pipeline.objects import pod_from_mapping
from pipeline.records import Node, Pod, Taint
from rules.framework.advice import Advice
from rules.hpa.cluster_placement import PlacementResult, place_applications
from rules.hpa.fleet_capacity import Fleet, fleet_from_records
from rules.hpa.model import PodConsumer
from tests.support.requirements.fleets import G, fleet, intents, node, to_mask
from tests.support.requirements.intents import allocatable, consumer, label


def allowed(placed: PlacementResult, app: str = "app") -> list[str]:
    """Return an application's candidate clusters, best first, from either an allow or a deny list."""
    assert not placed.unsatisfied, placed.unsatisfied
    entry = placed.candidates()[app]
    if "allow" in entry:
        return list(entry["allow"])
    return [name for name in placed.fleet.clusters if name not in entry["deny"]]


def placed(clusters: Fleet, *specs: dict[str, Any], **more: Any) -> list[str]:
    return allowed(place_applications(intents(consumer(*specs, **more)), clusters))


def refused(result: PlacementResult) -> dict[str, set[str]]:
    """Return the rejected clusters by application."""
    rejected: dict[str, set[str]] = {}
    for reason in result.unsatisfied:
        rejected.setdefault(reason.app, set()).update(reason.clusters)
    return rejected


GPU = {"mandatory": False, "weight": 9, "allocatable": True, "name": "nvidia.com/gpu", "limits": 1}
FWALL = (allocatable("cpu", 4, 4), allocatable("memory", 1000, 1000, units="MB"), GPU)


def test_case_1_optional_requirements_rank_and_mandatory_ones_filter() -> None:
    clusters = fleet(
        A=[node("n1", cpu=6, mem=8 * G)],
        B=[node("n1", cpu=6, mem=8 * G, gpu=1)],
        C=[node("n1", cpu=3, mem=8 * G, gpu=2)],
    )
    result = place_applications(intents(consumer(*FWALL, app="fwall"), any_of=["C", "B", "A"]), clusters)
    assert result.candidates() == {"fwall": {"replication-count": 1, "allow": ["B", "A"]}}
    assert result.scores() == {"fwall": {"B": 9, "A": 0}}
    assert [r.name for _, r in result.granted_requirements("B")["fwall"]] == ["r2"]
    assert result.granted_requirements("A")["fwall"] == []


def test_case_2_the_total_of_a_cluster_is_not_enough() -> None:
    clusters = fleet(A=[node("n1", cpu=3), node("n2", cpu=3)], B=[node("n1", cpu=1), node("n2", cpu=5)])
    assert placed(clusters, allocatable("cpu", 4)) == ["B"]


@pytest.mark.parametrize("amount", ["500m", 0.5])
def test_case_4_a_fraction_of_a_core(amount: object) -> None:
    assert placed(fleet(A=[node("n1", cpu=0.6)], B=[node("n1", cpu=0.4)]), allocatable("cpu", amount)) == ["A"]


@pytest.mark.parametrize(("units", "expected"), [("MB", ["A", "C"]), (None, ["A", "C"]), ("Mi", ["C"])])
def test_case_5_units_of_memory(units: str | None, expected: list[str]) -> None:
    sizes = {"A": 1_000_000_000, "B": 999_999_999, "C": 1_048_576_000}
    clusters = fleet(**{name: [node("n1", mem=size)] for name, size in sizes.items()})
    assert placed(clusters, allocatable("memory", 1000, **({"units": units} if units else {}))) == expected


def test_case_6_limit_implies_request() -> None:
    assert placed(fleet(A=[node("n1", cpu=1)], B=[node("n1", cpu=2)]), allocatable("cpu", limits=2)) == ["B"]


def test_case_7_label_value_must_match_exactly() -> None:
    key = "feature.node.kubernetes.io/cpu-cpuid.AVX512F"
    labels_by_cluster = {"A": {key: "true"}, "B": {key: "false"}, "C": {}, "D": {key: "True"}}
    clusters = fleet(**{name: [node("n1", labels, cpu=1)] for name, labels in labels_by_cluster.items()})
    assert placed(clusters, label(key, "true"), container=None) == ["A"]


@pytest.mark.parametrize("order", [1, -1])
def test_case_11_order_of_requirements_is_irrelevant(order: int) -> None:
    clusters = fleet(A=[node("n1", cpu=8)], B=[node("n1", cpu=8, gpu=1)])
    needs = [allocatable("cpu", 2), allocatable("nvidia.com/gpu", 1)]
    assert placed(clusters, *needs[::order]) == ["B"]


def test_case_12_a_consumer_without_requirements_is_no_constraint() -> None:
    assert placed(fleet(A=[node("n1", cpu=8)])) == ["A"]
    written = place_applications(intents(consumer()), fleet(A=[node("n1", cpu=8)])).candidates()
    assert written == {"app": {"replication-count": 1, "allow": ["A"]}}


def _denying(rule: str, clusters: Fleet, *names: str) -> Advice:
    numbers = (clusters.clusters.index(name) for name in names)
    return Advice(rule, to_mask(False, numbers, len(clusters)))


def test_case_16_controllers_are_combined() -> None:
    clusters = fleet(A=[node("n", cpu=8)], B=[node("n", cpu=8)], C=[node("n", cpu=1)])
    wanted = intents(consumer(allocatable("cpu", 2)), any_of=["C", "A", "B"])
    assert allowed(place_applications(wanted, clusters, {"app": [_denying("latency", clusters, "B")]})) == ["A"]
    nowhere = place_applications(wanted, clusters, {"app": [_denying("latency", clusters, "A", "B")]})
    assert any("hpa, latency" in reason.message for reason in nowhere.unsatisfied)


def test_case_16_all_of_is_all_or_nothing() -> None:
    clusters = fleet(A=[node("n", cpu=8)], B=[node("n", cpu=8)], C=[node("n", cpu=1)])
    [reason] = place_applications(intents(consumer(allocatable("cpu", 2)), all_of=["A", "C"]), clusters).unsatisfied
    assert (reason.consumer, reason.requirement, reason.clusters) == ("c1", "r0", ("C",))
    both = place_applications(intents(consumer(allocatable("cpu", 2)), all_of=["B", "A"]), clusters)
    assert allowed(both) == ["A", "B"]
    assert both.candidates()["app"]["replication-count"] == 2
    [unknown] = place_applications(intents(consumer(allocatable("cpu", 2)), all_of=["A", "Z"]), clusters).unsatisfied
    assert unknown.clusters == ("Z",)


def test_labels_and_amounts_have_to_be_on_one_node() -> None:
    clusters = fleet(
        A=[node("n1", {"fast": "yes"}, cpu=1), node("n2", cpu=8)], B=[node("n1", {"fast": "yes"}, cpu=2)]
    )
    assert placed(clusters, label("fast", "yes"), allocatable("cpu", 2)) == ["B"]


def test_replicas_are_packed_together_with_other_consumers() -> None:
    """Three 2-core pods and one 3-core pod fit on nodes of 6 and 4 cores, but not on two of 4."""
    both = (consumer(allocatable("cpu", 2), replicas=3), consumer(allocatable("cpu", 3), name="c2", object="other"))
    clusters = fleet(A=[node("n1", cpu=4), node("n2", cpu=6)], B=[node("n1", cpu=4), node("n2", cpu=4)])
    assert allowed(place_applications(intents(*both), clusters)) == ["A"]


def test_containers_of_one_pod_need_one_node() -> None:
    both = (consumer(allocatable("cpu", 2)), consumer(allocatable("cpu", 3), name="c2", container="side"))
    clusters = fleet(A=[node("n1", cpu=4), node("n2", cpu=4)], B=[node("n1", cpu=5)])
    assert allowed(place_applications(intents(*both), clusters)) == ["B"]


def _cluster(nodes: Iterable[Node], *pods: Pod) -> Fleet:
    return fleet_from_records({"A": (nodes, pods)})


def _pod(phase: str, cpu: str, where: str = "n1") -> Pod:
    container = {"name": "c", "resources": {"requests": {"cpu": cpu}}}
    spec = {"nodeName": where, "containers": [container]}
    return pod_from_mapping({"metadata": {"name": f"{phase}-{cpu}"}, "spec": spec, "status": {"phase": phase}})


def test_free_is_allocatable_minus_requests_of_non_terminal_pods() -> None:
    nodes = [node("n1", cpu=4)]
    pods = (_pod("Running", "1500m"), _pod("Succeeded", "4"), _pod("Failed", "4"), _pod("Pending", "500m"))
    assert placed(_cluster(nodes, *pods), allocatable("cpu", 2)) == ["A"]
    assert place_applications(intents(consumer(allocatable("cpu", "2001m"))), _cluster(nodes, *pods)).unsatisfied


@pytest.mark.parametrize(
    "wrong",
    [
        {"ready": False},
        {"schedulable": False},
        {"taints": (Taint("a", "NoSchedule"),)},
        {"taints": (Taint("a", "NoExecute"),)},
    ],
)
def test_nodes_that_take_no_pods_do_not_count(wrong: dict[str, Any]) -> None:
    assert place_applications(
        intents(consumer(allocatable("cpu", 1))), _cluster([node("n1", cpu=4, **wrong)])
    ).unsatisfied
    soft = node("n1", cpu=4, taints=(Taint("a", "PreferNoSchedule"),))
    assert placed(_cluster([soft]), allocatable("cpu", 1)) == ["A"]


def test_node_without_pod_slots_is_rejected() -> None:
    [reason] = place_applications(
        intents(consumer(allocatable("cpu", 1))), _cluster([node("n1", cpu=4, pods=0)])
    ).unsatisfied
    assert (reason.requirement, reason.message) == ("", "its nodes have no free slots for another pod")
    many = intents(consumer(allocatable("cpu", 1), replicas=3))
    [reason] = place_applications(many, fleet(A=[node("n1", cpu=4, pods=2)], B=[node("n1", cpu=2)])).unsatisfied[:1]
    assert (reason.clusters, reason.message) == (("A",), "its nodes have no free slots for 3 more pods")


def _apps(*cpus: float) -> list[PodConsumer]:
    return [
        consumer(allocatable("cpu", cpu), app=f"app{number}", object=f"web{number}")
        for number, cpu in enumerate(cpus)
    ]


def test_applications_that_contend_get_disjoint_clusters() -> None:
    clusters = fleet(A=[node("n", cpu=6)], B=[node("n", cpu=6)])
    result = place_applications(intents(*_apps(4, 4)), clusters)
    assert sorted([allowed(result, "app0"), allowed(result, "app1")]) == [["A"], ["B"]]
    together = place_applications(intents(*_apps(4, 2)), clusters)
    assert allowed(together, "app0") == allowed(together, "app1") == ["A", "B"]
    assert set(refused(place_applications(intents(*_apps(4, 4, 4)), clusters))) == {"app0", "app1", "app2"}


def test_application_with_one_option_gets_it() -> None:
    clusters = fleet(A=[node("n", cpu=6)], B=[node("n", {"k": "v"}, cpu=6)])
    picky = consumer(allocatable("cpu", 4), label("k", "v"), app="zz", object="z")
    result = place_applications(intents(*_apps(4), picky), clusters)
    assert (allowed(result, "app0"), allowed(result, "zz")) == (["A"], ["B"])


def test_three_that_fit_in_pairs_do_not_share_one_cluster() -> None:
    clusters = fleet(A=[node("n", cpu=6)], B=[node("n", cpu=6)], C=[node("n", cpu=6)])
    result = place_applications(intents(*_apps(2.5, 2.5, 2.5)), clusters)
    for name in clusters.clusters:
        assert sum(name in allowed(result, f"app{n}") for n in range(3)) == 2
    assert all(allowed(result, f"app{n}") for n in range(3))


def test_rejection_names_the_requirement_the_consumer_or_the_packing() -> None:
    clusters = fleet(A=[node("n1", cpu=8)], B=[node("n1", {"fast": "yes"}, cpu=1)])
    needs = (allocatable("cpu", 2), label("fast", "yes"))
    result = place_applications(intents(consumer(*needs)), clusters).unsatisfied
    assert {(outcome.consumer, outcome.requirement, outcome.clusters) for outcome in result} == {
        ("c1", "r0", ("B",)), ("c1", "r1", ("A",)),
    }  # fmt: skip
    apart = fleet(A=[node("n1", cpu=8), node("n2", {"fast": "yes"}, cpu=1)])
    [reason] = place_applications(intents(consumer(*needs)), apart).unsatisfied
    assert (reason.consumer, reason.requirement) == ("c1", "")
    assert "no single node has all of cpu 2, fast=yes" in reason.message
    [packed] = place_applications(intents(*(consumer(allocatable("cpu", 3), object=n, name=n) for n in "ab")),
                     fleet(A=[node("n1", cpu=5)])).unsatisfied  # fmt: skip
    assert "do not fit together" in packed.message


def test_problem_beyond_the_exact_limit_is_undecided() -> None:
    """Each 5-core node holds one 3-core pod, so eleven do not fit on ten nodes despite enough total cores."""
    consumers = [consumer(allocatable("cpu", 3), object=f"o{n}", name=f"c{n}") for n in range(11)]
    hopeless = fleet(A=[node(f"n{n}", cpu=5) for n in range(10)])
    [reason] = place_applications(intents(*consumers), hopeless).unsatisfied
    assert reason.message.startswith("undecided")
    exact = place_applications(intents(*consumers[:9]), fleet(A=[node(f"n{n}", cpu=5) for n in range(8)]))
    assert "do not fit together" in exact.unsatisfied[0].message


def test_score_uses_the_best_combination_of_optional_requirements() -> None:
    """On A, two compatible requirements of weight 5 outweigh the one of weight 8 that excludes them."""

    def optional(weight: int, spec: dict[str, Any]) -> dict[str, Any]:
        return {**spec, "mandatory": False, "weight": weight}

    owner = consumer(
        optional(8, label("kind", "x")), optional(5, label("kind", "y")), optional(5, allocatable("cpu", 4))
    )
    clusters = fleet(
        A=[node("n1", {"kind": "x"}, cpu=1), node("n2", {"kind": "y"}, cpu=4)],
        B=[node("n1", {"kind": "x"}, cpu=1)],
        C=[node("n1", {"kind": "x"}, cpu=4)],
    )
    assert place_applications(intents(owner), clusters).scores() == {"app": {"C": 13, "A": 10, "B": 8}}


def test_huge_amounts_do_not_overflow() -> None:
    boundless = node("n", cpu=1e300, gpu=1e30, mem=2.0**80)
    large = consumer(allocatable("cpu", 1000), allocatable("memory", "1T"), allocatable("nvidia.com/gpu", 8))
    assert allowed(place_applications(intents(large), fleet(A=[boundless], B=[node("n", cpu=1)]))) == ["A"]
    full = _cluster([node("n1", cpu=8)], _pod("Running", "1e12"))
    assert place_applications(intents(consumer(allocatable("cpu", 1))), full).unsatisfied
    # kube-scheduler's integers overflow at such a request, and it keeps using the node.
    free = _cluster([node("n1", cpu=8)], _pod("Running", "1e300"))
    assert not place_applications(intents(consumer(allocatable("cpu", 1))), free).unsatisfied


def test_shorter_list_is_used_if_all_scores_are_equal() -> None:
    clusters = fleet(**{f"c{n}": [node("n", cpu=1 if n == 3 else 4)] for n in range(6)})
    assert place_applications(intents(consumer(allocatable("cpu", 2))), clusters).candidates() == {
        "app": {"replication-count": 1, "deny": ["c3"]}
    }


@pytest.mark.parametrize("n_small", [8, 9, 12])
def test_each_further_optional_requirement_that_fits_raises_the_score(n_small: int) -> None:
    small = {f"feature-{number}": "y" for number in range(n_small)}
    clusters = fleet(A=[node("n1", {"gpu": "y", **small}), node("n2", {"fpga": "y", "rare": "y", **small})])
    weights = {"gpu": 10, "fpga": 8, **dict.fromkeys(small, 5), "rare": 1}
    wishes = [label(name, "y", mandatory=False, weight=weight) for name, weight in weights.items()]
    assert place_applications(intents(consumer(*wishes)), clusters).scores() == {"app": {"A": 10 + 5 * n_small}}
