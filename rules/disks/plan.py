"""The plan of a pod's volumes: for each node that can hold them, which capacity each takes, and what was given up.

Every node is searched with all preferences first; then as few as possible are given up, in the order of
`annotations.PREFERENCES` on ties. Preferences never cost a node.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal

import numpy as np

from pipeline.disk_records import DiskPod
from pipeline.errors import BadInput
from rules.disks import filters, taints
from rules.disks.annotations import TYPES, Affinities, parse_affinities
from rules.disks.columns import Int64s, Mask
from rules.disks.filters import FILTERS
from rules.disks.fitting import MAX_ATTEMPTS, SearchBudget, fit_volumes
from rules.disks.inventory import Inventory
from rules.disks.offers import Offer, PlanRequest, initial_offer
from rules.disks.requests import VolumeRequests, volume_requests
from rules.disks.sizes import is_volume_group

#: Scores go from 0 to this, as the scheduler's extenders give them.
MAX_SCORE: Final = 10

Status = Literal["RESERVED", "REJECTED", "REQUEUE"]


@dataclass(frozen=True, slots=True)
class Plan:
    """The answer for one pod.

    *plan* names a capacity for each request, by node; *denied* says of nodes and capacities which rule removed them;
    *violated* the preferences given up; *taint* the capacities that are to be dedicated and their text; *scores* 0 to
    10; *failed* why a node cannot hold the volumes. *waits* says what a plan that is put off waits for.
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
    disks: Inventory,
    nodes: Iterable[str] | None = None,
    *,
    sequential: bool = False,
    symmetric: bool = False,
    max_attempts: int = MAX_ATTEMPTS,
) -> Plan:
    """Plan the volumes of *pod* on *nodes* (names; None: all that are known).

    *sequential* puts a pod off while another's reservation asks for the same class of group. *tries* bounds the
    search where first fit fails, on all nodes together: once with preferences, and once without. Raises `BadInput`
    for annotations that cannot be read or can never be met.
    """
    asked = volume_requests(pod, disks)
    affinities = parse_affinities(pod.annotations, pod.namespace)
    check_satisfiable(affinities, asked)
    question = PlanRequest(
        pod=pod,
        volumes=asked,
        affinities=affinities,
        inventory=disks,
        app_taint=(taints.require_app_taint(pod) if affinities.automatic else taints.app_taint(pod)) or "",
        reservation=_reservation_of_pod(pod, disks),
        avoided=filters.exclusions_by_labels(pod, affinities, disks),
        barred_by_others=filters.exclusions_by_other_pods(pod, disks) if symmetric else {},
        heavily_used=filters.exclusions_by_heavy_users(pod, disks) if affinities.quiet else {},
        relaxations=affinities.relaxations(),
    )
    waits = asked.missing or (tuple(_blocking_reservations(question)) if sequential else ())
    if waits:
        return Plan("REQUEUE", waits=waits)
    names = tuple(all_node_names(disks) if nodes is None else dict.fromkeys(nodes))
    return _plan_on_nodes(question, names, max_attempts) if names else Plan("REJECTED")


def _reservation_of_pod(pod: DiskPod, disks: Inventory) -> str:
    """Return the name of the pod's reservation, "" where another namespace's pod has one of that name.

    Namespace ``a``, pod ``b-c`` and namespace ``a-b``, pod ``c`` would have the same.
    """
    name = f"{pod.namespace}-{pod.name}"
    taken = any(each.name == name and each.namespace != pod.namespace for each in disks.objects.reservations)
    return "" if taken else name


def all_node_names(disks: Inventory) -> list[str]:
    """Return the names of all nodes, in order."""
    return sorted({*(node.name for node in disks.objects.nodes), *disks.capacities_by_node})


def check_satisfiable(affinities: Affinities, asked: VolumeRequests) -> None:
    """Raise `BadInput` for rules that these volumes can never meet."""
    classes = {request.storage_class for request in asked.requests}
    many = len(asked.requests) + len(asked.bound) > 1
    if (
        affinities.pod_bound == "required"
        and classes
        and many
        and (len(classes) > 1 or not is_volume_group(min(classes)))
    ):
        told = ", ".join(sorted(classes))
        raise BadInput(f"annotation {TYPES}: pod-bound-required: volumes of {told} cannot share one drive")


def _blocking_reservations(question: PlanRequest) -> Iterator[str]:
    classes = {each.storage_class for each in question.volumes.requests if is_volume_group(each.storage_class)}
    for other in question.inventory.objects.reservations:
        if other.status == "RESERVED" and other.name != question.reservation:
            held = {each.request.storage_class for each in other.requests} & classes
            if held:
                yield f"reservation {other.name} of {', '.join(sorted(held))}"


def _plan_on_nodes(question: PlanRequest, names: tuple[str, ...], tries: int) -> Plan:
    """Plan on the nodes *names*: all with all preferences, those that cannot with as few as possible given up."""
    asked = question.volumes.requests
    every, budget = initial_offer(names, question), SearchBudget(tries)
    found = np.full((len(asked), len(names)), -1, dtype=np.int64)
    given_up: dict[int, tuple[str, ...]] = {}
    denied: dict[str, dict[str, str]] = {}
    given = every
    for some in question.relaxations:
        if some == question.relaxations[-1]:  # what preferences cost takes nothing from what must be found
            budget = replace(budget, attempts=tries)
        weaker = question.without(some)
        left = given
        for rule in FILTERS:
            left = rule(left, weaker)
        chosen, left = fit_volumes(left, asked, budget)
        held = np.flatnonzero(left.feasible)
        found[:, held] = chosen[:, held]
        given_up |= dict.fromkeys(held.tolist(), some)
        last = some == question.relaxations[-1] or len(given_up) + len(every.reasons) == len(names)
        _record_denials(denied, left, given.feasible if last else left.feasible)
        if last:
            break
        given = replace(given, feasible=given.feasible & ~left.feasible)
    failed = {names[node]: why for node, why in sorted(left.reasons.items()) if node not in given_up}
    return _build_plan(question, every, found, given_up, denied, failed)


def _record_denials(denied: dict[str, dict[str, str]], left: Offer, nodes: Mask) -> None:
    """Write into *denied* what required rules removed on *nodes*, and why."""
    for each in left.removed:
        if each.required:
            at = left.node_of[each.capacities]
            shown = nodes[at]
            for node, number in zip(at[shown].tolist(), each.capacities[shown].tolist(), strict=True):
                name = left.columns.capacities[number].name
                denied.setdefault(left.node_names[node], {})[name] = each.explain(number)


def _build_plan(
    question: PlanRequest,
    given: Offer,
    found: Int64s,
    given_up: Mapping[int, tuple[str, ...]],
    denied: Mapping[str, Mapping[str, str]],
    failed: Mapping[str, str],
) -> Plan:
    names, columns = given.node_names, given.columns
    keys = [request.name for request in question.volumes.requests]
    fitting = sorted(given_up)
    called = columns.names[found[:, fitting]].T.tolist()
    to_be = {}
    if question.affinities.automatic:
        free = columns.taint.where(lambda text: not text)
        ours = [node for node in fitting if "dedicated" not in given_up[node]]
        chosen = found[:, ours].T.ravel()
        to_be = dict.fromkeys(columns.names[chosen[free[chosen]]].tolist(), question.app_taint)
    return Plan(
        status="RESERVED" if fitting else "REJECTED",
        plan={names[node]: dict(zip(keys, each, strict=True)) for node, each in zip(fitting, called, strict=True)},
        denied=denied,
        violated={names[node]: given_up[node] for node in fitting if given_up[node]},
        taint=to_be,
        scores=score_nodes(
            {names[node]: len(given_up[node]) for node in fitting}, question.inventory, len(question.relaxations[-1])
        ),
        failed={name: f"No available capacity found on the node {name}: {why}" for name, why in failed.items()},
    )


def score_nodes(violated: Mapping[str, int], disks: Inventory, preferences: int) -> Mapping[str, int]:
    """Return a score 0 to 10 by node: fewer of the *preferences* *violated* first, then less of it consumed.

    Each number of violations has as many of the points, which are dealt by the rank of the consumed share: without
    preferences eleven nodes can be told apart.
    """
    width = (MAX_SCORE + 1) // (preferences + 1)
    shares = {node: _used_fraction(node, disks) for node in violated}
    ranks: dict[int, set[float]] = {}
    for node, count in violated.items():
        ranks.setdefault(count, set()).add(shares[node])
    ordered = {count: {share: i for i, share in enumerate(sorted(held))} for count, held in ranks.items()}
    found = {}
    for node, count in violated.items():
        alike = ordered[count]
        found[node] = MAX_SCORE - width * count - width * alike[shares[node]] // len(alike)
    return found


def _used_fraction(node: str, disks: Inventory) -> float:
    consumed, free = disks.consumed.get(node, (0, 0))
    return consumed / (consumed + free) if consumed + free else 0.0
