"""Properties of placement on small random clusters, and the packing checked against brute force."""

import random
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.records import Node
from rules.hpa.bin_packing import NO, UNDECIDED, YES, PackItem, pack
from rules.hpa.cluster_placement import PlacementResult, place_applications
from rules.hpa.fleet_capacity import fleet_from_records
from rules.hpa.model import PodConsumer
from rules.hpa.requirement_merging import merge_requirements
from rules.hpa.resource_quantities import Contradiction
from tests.support.requirements.fleets import fits_by_brute_force, fleet, intents, node, parse_candidates
from tests.support.requirements.intents import allocatable, consumer, label

pytestmark = pytest.mark.slow

_AMOUNT = st.integers(1, 6)
_NODES = st.builds(
    lambda cpu, gpu, kind: {"cpu": cpu, "gpu": gpu, "kind": kind},
    st.integers(0, 8),
    st.integers(0, 2),
    st.sampled_from("xy"),
)
_CLUSTERS = st.lists(st.lists(_NODES, min_size=1, max_size=4), min_size=1, max_size=4)
_SPECS = st.one_of(
    st.builds(lambda amount: allocatable("cpu", amount), _AMOUNT),
    st.builds(lambda amount: allocatable("nvidia.com/gpu", limits=amount), st.integers(1, 2)),
    st.builds(lambda kind: label("kind", kind), st.sampled_from("xy")),
)
_WEIGHTED = st.builds(lambda spec, weight: {**spec, "mandatory": False, "weight": weight}, _SPECS, st.integers(1, 10))
_CONSUMER = st.tuples(st.lists(st.one_of(_SPECS, _WEIGHTED), max_size=3), st.integers(1, 2))
_APPS = st.lists(st.tuples(st.integers(0, 1), _CONSUMER), min_size=1, max_size=3)


def _nodes(drawn: Sequence[Mapping[str, Any]]) -> list[Node]:
    return [
        node(f"n{number}", {"kind": item["kind"]}, cpu=item["cpu"], gpu=item["gpu"])
        for number, item in enumerate(drawn)
    ]


def _clusters(drawn: Sequence[Sequence[Mapping[str, Any]]]) -> dict[str, list[Node]]:
    return {f"c{number}": _nodes(nodes) for number, nodes in enumerate(drawn)}


def _consumers(drawn: Sequence[tuple[int, tuple[list[dict[str, Any]], int]]]) -> list[PodConsumer]:
    return [
        consumer(*specs, app=f"app{app}", name=f"c{number}", object=f"web{number}", replicas=replicas)
        for number, (app, (specs, replicas)) in enumerate(drawn)
    ]


def _allowed(result: PlacementResult) -> dict[str, set[str]]:
    """Return the clusters that each application's intents allow in isolation."""
    return {
        application.key: {
            name for name, on in zip(result.fleet.clusters, application.scored.verdicts == YES, strict=True) if on
        }
        for application in result.applications
    }


@settings(max_examples=25, deadline=None)
@given(_CLUSTERS, _APPS, _NODES, st.integers(0, 3))
def test_adding_a_node_never_removes_a_cluster(drawn: Any, apps: Any, more: Any, where: int) -> None:
    wanted = intents(*_consumers(apps))
    before = place_applications(wanted, fleet(**_clusters(drawn)))
    drawn[where % len(drawn)].append(more)
    after = place_applications(wanted, fleet(**_clusters(drawn)))
    assert all(names <= _allowed(after)[app] for app, names in _allowed(before).items())
    for one, other in zip(before.applications, after.applications, strict=True):
        still = one.scored.verdicts == YES
        assert (other.scored.scores[still] >= one.scored.scores[still]).all()


@settings(max_examples=25, deadline=None)
@given(_CLUSTERS, _APPS, _SPECS)
def test_adding_a_mandatory_requirement_never_adds_a_cluster(drawn: Any, apps: Any, more: Any) -> None:
    clusters = fleet(**_clusters(drawn))
    before = _allowed(place_applications(intents(*_consumers(apps)), clusters))
    apps[0][1][0].append(more)
    after = _allowed(place_applications(intents(*_consumers(apps)), clusters))
    assert all(names <= before[app] for app, names in after.items())


@settings(max_examples=25, deadline=None)
@given(_CLUSTERS, _APPS)
def test_allow_and_deny_lists_denote_the_same_set(drawn: Any, apps: Any) -> None:
    result = place_applications(intents(*_consumers(apps)), fleet(**_clusters(drawn)))
    names = result.fleet.clusters
    read = parse_candidates(result.candidates(), names)
    for partition in result.partitions:
        count, candidates = read[partition.app]
        assert count == partition.count
        assert (candidates == partition.combined.allowed).all()
        for form, on in (("allow", True), ("deny", False)):
            listed = [name for name, left in zip(names, partition.combined.allowed, strict=True) if left == on]
            again = parse_candidates({partition.app: {form: listed}}, names)[partition.app][1]
            assert (again == partition.combined.allowed).all()


@settings(max_examples=25, deadline=None)
@given(_CLUSTERS, _APPS, st.randoms(use_true_random=False))
def test_result_does_not_depend_on_input_order(drawn: Any, apps: Any, rng: random.Random) -> None:
    clusters, consumers = _clusters(drawn), _consumers(apps)
    expected = place_applications(intents(*consumers), fleet(**clusters))
    names = list(clusters)
    rng.shuffle(names)
    rng.shuffle(consumers)
    shuffled = {name: rng.sample(clusters[name], len(clusters[name])) for name in names}
    result = place_applications(
        intents(*consumers), fleet_from_records({name: (nodes, ()) for name, nodes in shuffled.items()})
    )
    assert result.candidates() == expected.candidates()
    assert result.scores() == expected.scores()
    assert sorted(map(str, result.unsatisfied)) == sorted(map(str, expected.unsatisfied))


def _brute(nodes: Sequence[Node], consumers: Sequence[PodConsumer], with_optional: bool = False) -> bool:
    """Return whether the consumers' requirements fit on the nodes, by trying every assignment."""
    free = [{"cpu": int(n.allocatable["cpu"] * 1000), "nvidia.com/gpu": int(n.allocatable.get("nvidia.com/gpu", 0))}
            for n in nodes]  # fmt: skip
    items = []
    for member in consumers:
        chosen = [(member, need) for need in member.requirements if need.mandatory or with_optional]
        try:
            wanted = merge_requirements(chosen)
        except Contradiction:
            return False
        able = frozenset(
            number for number, n in enumerate(nodes)
            if all(n.labels.get(key) == value for key, value in wanted.labels.items())
        )  # fmt: skip
        items += [(wanted.total_requests(), able)] * (member.replicas if chosen else 0)
    return fits_by_brute_force(free, items)


@settings(max_examples=30, deadline=None)
@given(st.lists(_NODES, min_size=1, max_size=4), st.lists(_CONSUMER, min_size=1, max_size=3))
def test_packing_agrees_with_brute_force(drawn: Any, wanted: Any) -> None:
    consumers = _consumers([(0, spec) for spec in wanted])
    result = place_applications(intents(*consumers), fleet(A=_nodes(drawn)))
    [application] = result.applications
    assert (application.scored.verdicts[0] == YES) == _brute(_nodes(drawn), consumers)
    if application.scored.verdicts[0] == YES:
        everything = sum(need.weight for member in consumers for need in member.requirements if not need.mandatory)
        assert (application.scored.scores[0] == everything) == _brute(_nodes(drawn), consumers, with_optional=True)


@settings(max_examples=25, deadline=None)
@given(_CLUSTERS, _APPS)
def test_applications_on_a_shared_cluster_fit_there_together(drawn: Any, apps: Any) -> None:
    clusters, consumers = _clusters(drawn), _consumers(apps)
    result = place_applications(intents(*consumers), fleet(**clusters))
    if result.unsatisfied:
        return
    for number, name in enumerate(result.fleet.clusters):
        there = {partition.app for partition in result.partitions if partition.combined.allowed[number]}
        assert _brute(clusters[name], [member for member in consumers if member.app in there])


@settings(max_examples=25, deadline=None)
@given(st.integers(0, 2**32 - 1))
def test_larger_packings_are_never_wrong_and_undecided_only_beyond_the_exact_size(seed: int) -> None:
    """Instances that are feasible by construction are never rejected."""
    rng = np.random.default_rng(seed)
    nodes, amounts = [], []
    for number in range(int(rng.integers(2, 6))):
        cuts = np.sort(rng.integers(1, 8000, int(rng.integers(1, 6))))
        parts = np.diff(np.concatenate(([0], cuts, [8000])))
        nodes.append(node(f"n{number}", cpu=8))
        amounts += [int(size) for size in parts if size]
    clusters = fleet_from_records({"A": (nodes, ())})
    everywhere = np.ones(len(nodes), dtype=np.bool_)
    wanted = [PackItem(1, {"cpu": amount}, everywhere) for amount in amounts]
    [answer] = pack(clusters, wanted).tolist()
    assert answer == YES or (answer == UNDECIDED and 2 ** len(wanted) > 1024)
    one_more = [*wanted, PackItem(1, {"cpu": 1}, everywhere)]
    assert pack(clusters, one_more).tolist() == [NO]
