"""Disk plans, checked against an independent brute-force search on small clusters."""

from dataclasses import replace
from itertools import permutations, product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.disk_records import (
    Capacity,
    CapacityRequest,
    DiskPod,
    Reservation,
    ReservedRequest,
    StorageClass,
    Volume,
    VolumeClaim,
)
from rules.disks import filters
from rules.disks.annotations import ANTI_LABELS, ANTI_TYPES, DEDICATED, TOLERATIONS, TYPES, parse_affinities
from rules.disks.drive_candidates import PlanRequest, initial_offer
from rules.disks.inventory import DiskObjects, build_inventory
from rules.disks.plan import plan_volumes
from rules.disks.taints import NO_SCHEDULE, TAINT
from rules.disks.volume_requests import volume_requests

MIB = 2**20
CLASSES = ("HDDLVG", "SSDLVG", "HDD", "SSD")
OTHER = DiskPod("other-0", "default", {"app": "other"}, claims=("held",))
SIBLING = DiskPod("web-9", "default", {"app": "web"}, claims=("kept",))
IN_FLIGHT = DiskPod("fast-0", "default", {"app": "fast"})

#: Mostly HDD classes, so that volumes compete for drives.
kinds = st.sampled_from(["HDDLVG", "HDDLVG", "HDDLVG", "HDD", "HDD", "SSDLVG"])
sizes = st.integers(1, 5).map(lambda n: n * 2 * MIB - 17)
capacities = st.lists(
    st.tuples(
        kinds,
        st.integers(0, 10).map(lambda n: n * 2 * MIB),
        st.sampled_from(["", "", "", "", "pool", "app=web:default", "app=other:default", "suspended"]),
        st.sampled_from([None, None, OTHER, SIBLING, "unknown", "in flight"]),
    ),
    min_size=1,
    max_size=3,
)
volume_lists = st.lists(st.tuples(kinds, sizes), min_size=1, max_size=3)
annotations = st.fixed_dictionaries(
    {},
    optional={
        TYPES: st.sampled_from(
            [
                "pod-bound-required",
                "pod-bound-preferred",
                "dedicated-required",
                "pod-bound-preferred,dedicated-preferred",
            ]
        ),
        DEDICATED: st.sampled_from(["true", "preferred", "false"]),
        TOLERATIONS: st.just("pool"),
        ANTI_TYPES: st.sampled_from(["pod-label-required", "pod-label-preferred"]),
    },
)


def scenario(drives, volume_specs, pod_annotations, where=None):
    """Build pod web-0 with its claims, and the drives. `where` gives each drive's node and defaults to n1."""
    where = where or ["n1"] * len(drives)
    pod_annotations = dict(pod_annotations) | (
        {ANTI_LABELS: "app=other, app=fast"} if ANTI_TYPES in pod_annotations else {}
    )
    claims = tuple(VolumeClaim(f"c{i}", "default", kind, size) for i, (kind, size) in enumerate(volume_specs))
    pod = DiskPod("web-0", "default", {"app": "web"}, pod_annotations, claims=tuple(claim.name for claim in claims))
    capacity_records, volumes, bound, reservations = [], [], [], []
    for i, (kind, size, taint, user) in enumerate(drives):
        labels = {NO_SCHEDULE: "NoSchedule"} if taint == "suspended" else {TAINT: taint} if taint == "pool" else {}
        notes_of = {TAINT: taint} if "=" in taint else {}
        capacity_records.append(Capacity(f"ac-{i}", where[i], f"d{i}", kind, size, labels, notes_of))
        if isinstance(user, DiskPod) or user == "unknown":
            volumes.append(Volume(f"v{i}", "default", where[i], f"d{i}"))
            if user != "unknown":
                bound.append(VolumeClaim(f"{user.claims[0]}-{i}", "default", kind, 1, "Bound", f"v{i}"))
        if user == "in flight":
            booked = ReservedRequest(CapacityRequest("x", kind, 4 * MIB), (f"ac-{i}",))
            reservations.append(Reservation(f"default-fast-{i}", "default", "RESERVED", requests=(booked,)))
    others = [
        replace_claims(user, [claim.name for claim in bound if claim.name.startswith(user.claims[0])])
        for user in (OTHER, SIBLING)
    ]
    flying = [DiskPod(f"fast-{i}", "default", IN_FLIGHT.labels) for i in range(len(drives))]
    objects = DiskObjects(
        capacities=tuple(capacity_records),
        reservations=tuple(reservations),
        volumes=tuple(volumes),
        claims=(*claims, *bound),
        classes=tuple(StorageClass(class_name, "csi-baremetal", class_name) for class_name in CLASSES),
        pods=(pod, *others, *flying),
    )
    return pod, objects


def replace_claims(pod, claims):
    return DiskPod(pod.name, pod.namespace, pod.labels, claims=tuple(claims))


def remaining_candidates(offered):
    """Yield the remaining candidates of each request, dedicated ones first."""
    for candidates in offered.candidates:
        left = [int(number) for number in candidates.capacity[offered.remaining(candidates)]]
        yield sorted(left, key=lambda number: offered.dedicated is not None and not offered.dedicated[number])


def round_up(size, unit):
    return (size + unit - 1) // unit * unit


def overcommitted(chosen, volume_specs, drives):
    """Return whether an assignment of volumes to drives exceeds a drive's size under the driver's rules."""
    for i, (kind, size, _, user) in enumerate(drives):
        on_drive = [volume_specs[v] for v, place in enumerate(chosen) if place == i]
        if not on_drive:
            continue
        grouped = all(item.endswith("LVG") for item, _ in on_drive)
        flying = user == "in flight"
        if not grouped or (flying and not kind.endswith("LVG")):
            if len(on_drive) > 1 or flying or round_up(max(on_drive[0][1], 1), MIB) > size // MIB * MIB:
                return True
            continue
        room = size // (4 * MIB) * 4 * MIB
        if not kind.endswith("LVG") and size - room < MIB:
            room -= 4 * MIB
        if sum(round_up(item, 4 * MIB) for _, item in on_drive) + (4 * MIB if flying else 0) > room:
            return True
    return False


def allowed(chosen, volume_specs, drives):
    """Return whether the drives have the right classes and are not suspended."""
    for v, place in enumerate(chosen):
        kind, _, taint, _ = drives[place]
        if kind not in (volume_specs[v][0], volume_specs[v][0].removesuffix("LVG")) or taint == "suspended":
            return False
    return True


def violated_rules(chosen, drives, pod_annotations):
    """Return the rules that an assignment violates. "repelled" means that it uses another application's drive."""
    rules = set()
    tolerated = {"pool"} if TOLERATIONS in pod_annotations else set()
    free = {None, SIBLING.name}
    types = pod_annotations.get(TYPES, "")
    switch = pod_annotations.get(DEDICATED, "false") != "false"
    automatic = switch or ("dedicated" in types and not tolerated)
    for place in chosen:
        taint, user = drives[place][2], drives[place][3]
        name = user.name if isinstance(user, DiskPod) else user
        if taint not in ("", "app=web:default", *tolerated):
            rules.add("repelled")
        own = taint in tolerated or (automatic and (taint == "app=web:default" or (not taint and name in free)))
        if not own:
            rules.add("dedicated")
        if name in (OTHER.name, "in flight"):
            rules.add("pod-label")
    if len(set(chosen)) > 1:
        rules.add("pod-bound")
    return rules


def strengths(pod_annotations):
    types = pod_annotations.get(TYPES, "")
    by_rule = {}
    if "pod-bound" in types:
        by_rule["pod-bound"] = "required" if "pod-bound-required" in types else "preferred"
    switch = pod_annotations.get(DEDICATED, "false")
    if "dedicated-required" in types or switch == "true":
        by_rule["dedicated"] = "required"
    elif "dedicated-preferred" in types or switch == "preferred" or TOLERATIONS in pod_annotations:
        by_rule["dedicated"] = "preferred"
    if ANTI_TYPES in pod_annotations:
        by_rule["pod-label"] = "required" if "required" in pod_annotations[ANTI_TYPES] else "preferred"
    return by_rule


@settings(max_examples=80, deadline=None)
@given(st.lists(capacities, min_size=1, max_size=3), volume_lists, annotations)
def test_plan_exists_exactly_when_feasible_and_drops_fewest_preferences(nodes, volume_specs, pod_annotations):
    rule_strengths = strengths(pod_annotations)
    families = {kind for kind, _ in volume_specs}
    if (
        rule_strengths.get("pod-bound") == "required"
        and len(volume_specs) > 1
        and (len(families) > 1 or "HDD" in families)
    ):
        return  # an input error, which has its own test
    if rule_strengths.get("pod-bound") and len(volume_specs) > 1 and (len(families) > 1 or "HDD" in families):
        rule_strengths = {**rule_strengths, "pod-bound": "impossible"}
    where = [f"n{number}" for number, drives in enumerate(nodes, start=1) for _ in drives]
    pod, objects = scenario([drive for drives in nodes for drive in drives], volume_specs, pod_annotations, where)
    result = plan_volumes(pod, build_inventory(objects))
    before = 0
    for number, drives in enumerate(nodes, start=1):
        check_node(result, f"n{number}", before, drives, volume_specs, pod_annotations, rule_strengths)
        before += len(drives)
    assert (result.status == "RESERVED") == bool(result.plan)


def check_node(result, node, before, drives, volume_specs, pod_annotations, rule_strengths):
    """Try every assignment on one node. `before` is the index of its first drive."""
    costs = []
    for chosen in product(range(len(drives)), repeat=len(volume_specs)):
        if not allowed(chosen, volume_specs, drives) or overcommitted(chosen, volume_specs, drives):
            continue
        rules = violated_rules(chosen, drives, pod_annotations)
        if "repelled" in rules or any(rule_strengths.get(rule) == "required" for rule in rules):
            continue
        impossible = rule_strengths.get("pod-bound") == "impossible"
        costs.append(sum(rule_strengths.get(rule) == "preferred" for rule in rules) + impossible)
    assert (node in result.plan) == bool(costs) == (node not in result.failed)
    if costs:
        chosen = tuple(int(result.plan[node][f"c{v}"].removeprefix("ac-")) - before for v in range(len(volume_specs)))
        assert allowed(chosen, volume_specs, drives) and not overcommitted(chosen, volume_specs, drives)
        rules = violated_rules(chosen, drives, pod_annotations)
        assert "repelled" not in rules
        assert {rule for rule in rules if rule in rule_strengths} <= set(result.violated.get(node, ()))
        assert len(result.violated.get(node, ())) == min(costs)


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(capacities, volume_lists, annotations)
def test_preferences_never_make_a_pod_infeasible(drives, volume_specs, pod_annotations):
    pod_annotations = {
        key: value.replace("required", "preferred").replace("true", "preferred")
        for key, value in pod_annotations.items()
    }
    pod, objects = scenario(drives, volume_specs, pod_annotations)
    tolerant = {key: value for key, value in pod_annotations.items() if key == TOLERATIONS}
    plain = DiskPod(pod.name, pod.namespace, pod.labels, tolerant, claims=pod.claims)
    disks = build_inventory(objects)
    assert plan_volumes(pod, disks).status == plan_volumes(plain, disks).status


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(capacities, volume_lists, annotations)
def test_filters_of_single_capacities_commute(drives, volume_specs, pod_annotations):
    pod, objects = scenario(drives, volume_specs, pod_annotations)
    disks = build_inventory(objects)
    affinities = parse_affinities(pod.annotations, pod.namespace)
    plan_request = PlanRequest(
        pod=pod,
        volumes=volume_requests(pod, disks),
        affinities=affinities,
        inventory=disks,
        app_taint="app=web:default",
        reservation="default-web-0",
        avoided=filters.exclusions_by_labels(pod, affinities, disks),
    )
    single = (
        filters.filter_suspended,
        filters.filter_foreign_dedicated,
        filters.filter_dedicated,
        filters.filter_anti_affinity,
    )
    results = set()
    for order in permutations(single):
        left = initial_offer(("n1",), plan_request)
        for rule in order:
            left = rule(left, plan_request)
        results.add(
            (bool(left.feasible[0]), tuple(map(tuple, remaining_candidates(left))) if left.feasible[0] else ())
        )
    assert len(results) == 1


def first_fit(drives, volume_specs):
    """Imitate the driver: volume groups first, then small volumes, each on the first drive that fits."""
    chosen = {}
    turn = sorted(
        range(len(volume_specs)), key=lambda v: (not volume_specs[v][0].endswith("LVG"), volume_specs[v][1], v)
    )
    for v in turn:
        family = volume_specs[v][0]
        rank = {family: 0, family.removesuffix("LVG"): 1} if family.endswith("LVG") else {family: 0}
        places = [i for i, drive in enumerate(drives) if drive[0] in rank]
        for i in sorted(places, key=lambda i: (rank[drives[i][0]], drives[i][1], f"ac-{i}")):
            tried = [(place, volume_specs[u]) for u, place in chosen.items()] + [(i, volume_specs[v])]
            if not overcommitted([place for place, _ in tried], [item for _, item in tried], drives):
                chosen[v] = i
                break
        else:
            return None
    return {f"c{v}": f"ac-{i}" for v, i in chosen.items()}


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(capacities, st.lists(st.tuples(kinds, sizes), min_size=1, max_size=4))
def test_where_first_fit_works_the_plan_is_first_fit(drives, volume_specs):
    drives = [(kind, size, "", "in flight" if user == "in flight" else None) for kind, size, _, user in drives]
    expected = first_fit(drives, volume_specs)
    pod, objects = scenario(drives, volume_specs, {})
    result = plan_volumes(pod, build_inventory(objects))
    if expected is not None:
        assert result.plan == {"n1": expected}


def test_search_budget_is_shared_between_nodes():
    """Each of 300 different nodes needs a search. With no budget, all of them are undecided."""
    volume_specs = [("SSDLVG", 4 * MIB), ("SSDLVG", 8 * MIB), ("SSDLVG", 8 * MIB)]
    drives, where = [], []
    for number in range(300):
        drives += [("SSDLVG", 8 * MIB, "", None), ("SSDLVG", 12 * MIB, "", None), ("SSD", number * 1000, "", None)]
        where += [f"n{number}"] * 3
    pod, objects = scenario(drives, volume_specs, {}, where)
    disks = build_inventory(objects)
    assert len(plan_volumes(pod, disks).plan) == 300
    exhausted = plan_volumes(pod, disks, max_attempts=0)
    assert exhausted.status == "REJECTED"
    assert all("undecided" in why for why in exhausted.failed.values())


def test_search_succeeds_where_first_fit_fails():
    """With 4, 8 and 8 MiB volumes and 8 and 12 MiB groups, first fit leaves 4 + 4 for the last volume."""
    drives = [("SSDLVG", 8 * MIB, "", None), ("SSDLVG", 12 * MIB, "", None)]
    pod, objects = scenario(drives, [("SSDLVG", 4 * MIB), ("SSDLVG", 8 * MIB), ("SSDLVG", 8 * MIB)], {})
    result = plan_volumes(pod, build_inventory(objects)).plan["n1"]
    assert result["c0"] == "ac-1" and {result["c1"], result["c2"]} == {"ac-0", "ac-1"}


def test_a_search_moves_the_volume_that_has_a_choice():
    """The first volume can use any drive, but the second needs the only SSD."""
    drives = [("SSD", 10 * MIB, "", None), ("NVME", 20 * MIB, "", None)]
    pod, objects = scenario(drives, [("HDD", 8 * MIB), ("SSD", 9 * MIB)], {})
    classes = (StorageClass("HDD", "csi-baremetal", "whatever"), StorageClass("SSD", "csi-baremetal", "ssd"))
    assert plan_volumes(pod, build_inventory(replace(objects, classes=classes))).plan == {
        "n1": {"c0": "ac-1", "c1": "ac-0"}
    }
