"""Plan a pod's volumes: on each node that can hold them, choose a drive for every volume.

Each node is first tried with all preferences, and then with as few as possible dropped. A preference therefore never
makes a node infeasible.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal

import numpy as np

from featurestore.array_types import Mask
from pipeline.disk_records import DiskPod
from pipeline.errors import BadInput
from rules.disks import filters, taints
from rules.disks.annotations import TYPES, Affinities, parse_affinities
from rules.disks.capacity_columns import Int64s
from rules.disks.drive_assignment import MAX_ATTEMPTS, SearchBudget, fit_volumes
from rules.disks.drive_candidates import Offer, PlanRequest, initial_offer
from rules.disks.filters import FILTERS
from rules.disks.inventory import DiskIndex
from rules.disks.sizes import is_volume_group
from rules.disks.volume_requests import VolumeRequests, volume_requests

#: Highest node score that a scheduler extender may return.
MAX_SCORE: Final = 10

Status = Literal["RESERVED", "REJECTED", "REQUEUE"]


@dataclass(frozen=True, slots=True)
class DrivePlan:
    """The drives chosen for one pod's volumes on each node.

    The field names are published as JSON.

    Attributes:
        status: RESERVED if some node fits, REJECTED if none does, or REQUEUE if planning must wait.
        plan: For each node that fits, the name of the capacity chosen for each volume claim.
        denied: Why a required rule removed a capacity, by node and capacity name.
        violated: Dropped preferences by node.
        taint: Taints to add, by capacity name.
        scores: Score from 0 to 10 by node.
        failed: Why the volumes do not fit, by node.
        waits: Descriptions of the objects that a REQUEUE plan is waiting for, such as a missing claim.
    """

    status: Status
    plan: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    denied: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    violated: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    taint: Mapping[str, str] = field(default_factory=dict)
    scores: Mapping[str, int] = field(default_factory=dict)
    failed: Mapping[str, str] = field(default_factory=dict)
    waits: tuple[str, ...] = ()


def plan_volumes(
    pod: DiskPod,
    inventory: DiskIndex,
    nodes: Iterable[str] | None = None,
    *,
    sequential: bool = False,
    symmetric: bool = False,
    max_attempts: int = MAX_ATTEMPTS,
) -> DrivePlan:
    """Choose a drive for each of a pod's volumes, on every node where they all fit.

    Args:
        pod: The pod.
        inventory: The cluster's disks.
        nodes: Names of the nodes to consider. Defaults to all nodes.
        sequential: Wait while another pod has a reservation for the same volume group class.
        symmetric: Also enforce the required anti-affinity of the namespace's pods that already use a drive.
        max_attempts: Search budget over all nodes, granted once with preferences and once without.

    Raises:
        BadInput: If the pod's annotations are invalid or can never be satisfied.
    """
    volumes = volume_requests(pod, inventory)
    affinities = parse_affinities(pod.annotations, pod.namespace)
    check_satisfiable(affinities, volumes)
    plan_request = PlanRequest(
        pod=pod,
        volumes=volumes,
        affinities=affinities,
        inventory=inventory,
        app_taint=(taints.require_app_taint(pod) if affinities.automatic else taints.app_taint(pod)) or "",
        reservation=_reservation_of_pod(pod, inventory),
        avoided=filters.exclusions_by_labels(pod, affinities, inventory),
        barred_by_others=filters.exclusions_by_other_pods(pod, inventory) if symmetric else {},
        heavily_used=filters.exclusions_by_heavy_users(pod, inventory) if affinities.avoid_heavy_users else {},
        relaxations=affinities.relaxations(),
    )
    waits = volumes.missing or (tuple(_blocking_reservations(plan_request)) if sequential else ())
    if waits:
        return DrivePlan("REQUEUE", waits=waits)
    names = tuple(all_node_names(inventory) if nodes is None else dict.fromkeys(nodes))
    return _plan_on_nodes(plan_request, names, max_attempts) if names else DrivePlan("REJECTED")


def _reservation_of_pod(pod: DiskPod, inventory: DiskIndex) -> str:
    """Return the name of the pod's reservation, or "" if a pod in another namespace has that name.

    Names can collide: pod `b-c` in namespace `a` and pod `c` in namespace `a-b` both map to `a-b-c`.
    """
    name = f"{pod.namespace}-{pod.name}"
    collides = any(
        reservation.name == name and reservation.namespace != pod.namespace
        for reservation in inventory.objects.reservations
    )
    return "" if collides else name


def all_node_names(inventory: DiskIndex) -> list[str]:
    """Return the sorted names of all nodes in the inventory."""
    return sorted({*(node.name for node in inventory.objects.nodes), *inventory.capacities_by_node})


def check_satisfiable(affinities: Affinities, volumes: VolumeRequests) -> None:
    """Raise `BadInput` if `pod-bound-required` is set for volumes that can never share a drive."""
    classes = {request.storage_class for request in volumes.requests}
    several = len(volumes.requests) + len(volumes.bound) > 1
    if (
        affinities.pod_bound == "required"
        and classes
        and several
        and (len(classes) > 1 or not is_volume_group(min(classes)))
    ):
        names = ", ".join(sorted(classes))
        raise BadInput(f"annotation {TYPES}: pod-bound-required: volumes of {names} cannot share one drive")


def _blocking_reservations(plan_request: PlanRequest) -> Iterator[str]:
    classes = {
        request.storage_class for request in plan_request.volumes.requests if is_volume_group(request.storage_class)
    }
    for other in plan_request.inventory.objects.reservations:
        if other.status == "RESERVED" and other.name != plan_request.reservation:
            common = {reserved.request.storage_class for reserved in other.requests} & classes
            if common:
                name = other.name if other.namespace == plan_request.pod.namespace else "(in another namespace)"
                yield f"reservation {name} of {', '.join(sorted(common))}"


def _plan_on_nodes(plan_request: PlanRequest, names: tuple[str, ...], max_attempts: int) -> DrivePlan:
    """Fit the volumes on each node, dropping more of the pod's preferred disk rules until they fit."""
    requests = plan_request.volumes.requests
    initial = initial_offer(names, plan_request)
    budget = SearchBudget(max_attempts)
    assignment = np.full((len(requests), len(names)), -1, dtype=np.int64)
    dropped: dict[int, tuple[str, ...]] = {}
    denied: dict[str, dict[str, str]] = {}
    pending = initial
    for relaxation in plan_request.relaxations:
        if relaxation == plan_request.relaxations[-1]:  # Preferences must not use up the budget for required rules.
            budget = replace(budget, attempts=max_attempts)
        relaxed = plan_request.without(relaxation)
        offer = pending
        for rule in FILTERS:
            offer = rule(offer, relaxed)
        chosen, offer = fit_volumes(offer, requests, budget)
        solved = np.flatnonzero(offer.feasible)
        assignment[:, solved] = chosen[:, solved]
        dropped |= dict.fromkeys(solved.tolist(), relaxation)
        last = relaxation == plan_request.relaxations[-1] or len(dropped) + len(initial.reasons) == len(names)
        _record_denials(denied, offer, pending.feasible if last else offer.feasible)
        if last:
            break
        pending = replace(pending, feasible=pending.feasible & ~offer.feasible)
    failed = {names[node]: reason for node, reason in sorted(offer.reasons.items()) if node not in dropped}
    return _build_plan(plan_request, initial, assignment, dropped, denied, failed)


def _record_denials(denied: dict[str, dict[str, str]], offer: Offer, nodes: Mask) -> None:
    """Record in `denied` which drives the required disk rules removed on the selected nodes, and why."""
    for removal in offer.removed:
        if removal.required:
            node_indices = offer.node_of[removal.capacities]
            selected = nodes[node_indices]
            for node, index in zip(
                node_indices[selected].tolist(), removal.capacities[selected].tolist(), strict=True
            ):
                name = offer.columns.capacities[index].name
                denied.setdefault(offer.node_names[node], {})[name] = removal.explain(index)


def _build_plan(
    plan_request: PlanRequest,
    offer: Offer,
    assignment: Int64s,
    dropped: Mapping[int, tuple[str, ...]],
    denied: Mapping[str, Mapping[str, str]],
    failed: Mapping[str, str],
) -> DrivePlan:
    names = offer.node_names
    columns = offer.columns
    keys = [request.name for request in plan_request.volumes.requests]
    fitting = sorted(dropped)
    capacity_names = columns.names[assignment[:, fitting]].T.tolist()
    new_taints = {}
    if plan_request.affinities.automatic:
        untainted = columns.taint.where(lambda taint: not taint)
        dedicating = [node for node in fitting if "dedicated" not in dropped[node]]
        chosen = assignment[:, dedicating].T.ravel()
        new_taints = dict.fromkeys(columns.names[chosen[untainted[chosen]]].tolist(), plan_request.app_taint)
    return DrivePlan(
        status="RESERVED" if fitting else "REJECTED",
        plan={
            names[node]: dict(zip(keys, row, strict=True)) for node, row in zip(fitting, capacity_names, strict=True)
        },
        denied=denied,
        violated={names[node]: dropped[node] for node in fitting if dropped[node]},
        taint=new_taints,
        scores=score_nodes(
            {names[node]: len(dropped[node]) for node in fitting},
            plan_request.inventory,
            len(plan_request.relaxations[-1]),
        ),
        failed={name: f"No available capacity found on the node {name}: {reason}" for name, reason in failed.items()},
    )


def score_nodes(violated: Mapping[str, int], inventory: DiskIndex, preferences: int) -> Mapping[str, int]:
    """Score nodes from 0 to 10: fewer violated preferences first, then a smaller used fraction of disk space.

    `violated` holds, by node, how many of the pod's `preferences` are violated. The score range is split into one
    band per number of violations. Within a band, nodes are ranked by used fraction.
    """
    width = (MAX_SCORE + 1) // (preferences + 1)
    shares = {node: _used_fraction(node, inventory) for node in violated}
    ranks: dict[int, set[float]] = {}
    for node, count in violated.items():
        ranks.setdefault(count, set()).add(shares[node])
    ordered = {count: {share: i for i, share in enumerate(sorted(values))} for count, values in ranks.items()}
    scores = {}
    for node, count in violated.items():
        rank_of = ordered[count]
        scores[node] = MAX_SCORE - width * count - width * rank_of[shares[node]] // len(rank_of)
    return scores


def _used_fraction(node: str, inventory: DiskIndex) -> float:
    consumed, free = inventory.consumed.get(node, (0, 0))
    return consumed / (consumed + free) if consumed + free else 0.0
