"""Assign a drive to each volume, using the driver's first fit and a backtracking search where that fails.

First fit handles all nodes at once. It places volume group requests first, then smaller volumes before larger ones.
The search handles one node at a time.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

import numpy as np

from featurestore.array_types import Mask
from pipeline.disk_records import CapacityRequest
from rules.disks.capacity_columns import CandidateList, Int64s
from rules.disks.drive_candidates import Offer
from rules.disks.sizes import allocated_size, format_size, is_volume_group

#: Pods with more volumes than this use first fit only.
MAX_SEARCH_VOLUMES: Final = 8
#: Total search attempts for one plan, over all nodes.
MAX_ATTEMPTS: Final = 200_000
#: Attempts per node in each round. The first round is short so that hard nodes cannot starve the others.
_ATTEMPTS_PER_ROUND: Final = (1_000, 50_000)

#: The (shared, whole) free bytes of one capacity.
_FreeBytes = tuple[int, int]
_NodeProblem = tuple[tuple[_FreeBytes, ...], tuple[tuple[int, ...], ...]]


@dataclass(slots=True)
class SearchBudget:
    """The search attempts left for one pod on all nodes, and a cache so that identical nodes are searched once."""

    attempts: int = MAX_ATTEMPTS
    solutions: dict[_NodeProblem, tuple[int, ...]] = field(default_factory=dict)

    def search(
        self, requests: Sequence[CapacityRequest], problem: _NodeProblem, max_attempts: int
    ) -> tuple[int, ...] | None:
        """Search for drives that hold all of a pod's volumes on one node, in at most `max_attempts` attempts.

        Returns:
            The index of the chosen drive in `problem` for each volume, () if the volumes do not fit, or None if the
            attempts ran out.
        """
        solution = self.solutions.get(problem)
        if solution is None:
            limit = min(max_attempts, self.attempts)
            solution, attempts = _depth_first_search(requests, *problem, limit)
            self.attempts -= attempts
            if not solution and attempts >= limit:
                return None
            self.solutions[problem] = solution
        return solution


@lru_cache(maxsize=64)
def allocation_order(requests: tuple[CapacityRequest, ...]) -> tuple[tuple[int, int], ...]:
    """Return (index, bytes to allocate) for each of a pod's volumes, in the order of assigning them to drives.

    Volumes in an LVM volume group come first, and then smaller volumes before larger ones. Ties keep the pod's order.
    """
    order = sorted(
        range(len(requests)), key=lambda i: (not is_volume_group(requests[i].storage_class), requests[i].size, i)
    )
    return tuple((i, allocated_size(requests[i].size, requests[i].storage_class)) for i in order)


def fit_volumes(offer: Offer, requests: tuple[CapacityRequest, ...], budget: SearchBudget) -> tuple[Int64s, Offer]:
    """Choose a drive for each of a pod's volumes, on every node that has not been rejected.

    Returns:
        Capacity indices of shape (n_requests, n_nodes) with -1 for none, and the offer with unfit nodes rejected.
    """
    node_count = len(offer.node_names)
    if offer.common_capacity is not None:
        return np.where(offer.feasible, offer.common_capacity, -1)[None, :].repeat(len(requests), axis=0), offer
    chosen = np.full((len(requests), node_count), -1, dtype=np.int64)
    used = np.zeros(len(offer.allowed), dtype=np.int64)
    full = np.zeros(len(offer.allowed), dtype=np.bool_)
    active = offer.feasible.copy()
    reasons: dict[int, str] = {}
    for i, need in allocation_order(requests):
        candidates = offer.candidates[i]
        shared = is_volume_group(requests[i].storage_class)
        remaining = offer.allowed[candidates.capacity] & active[candidates.node]
        free = _remaining_bytes(offer, used, full, candidates.capacity, shared)
        nodes, indices = offer.first_by_node(candidates, remaining & (free >= need))
        chosen[i, nodes] = indices
        missing = np.flatnonzero(active & (chosen[i] < 0))
        if len(missing):
            largest = np.zeros(node_count, dtype=np.int64)
            np.maximum.at(largest, candidates.node[remaining], free[remaining])
            request = requests[i]
            prefix = f"capacity: {request.name} needs {format_size(need)} of {request.storage_class}, largest usable "
            for node, usable in zip(missing.tolist(), largest[missing].tolist(), strict=True):
                reasons[node] = prefix + format_size(usable)
            active[missing] = False
        if shared:
            used[indices] += need
        else:
            full[indices] = True
    if reasons and 1 < len(requests) <= MAX_SEARCH_VOLUMES:
        reasons = _search_failed_nodes(offer, requests, reasons, chosen, budget)
    elif len(requests) > MAX_SEARCH_VOLUMES:
        reasons = {
            node: f"{reason} (only first fit is tried for more than {MAX_SEARCH_VOLUMES} volumes)"
            for node, reason in reasons.items()
        }
    chosen[:, list(reasons)] = -1
    return chosen, offer.reject_nodes(reasons)


def _remaining_bytes(offer: Offer, used: Int64s, full: Mask, indices: Int64s, shared: bool) -> Int64s:
    """Return the free bytes on drives after subtracting the pod's volumes that are already placed."""
    already_used = used[indices]
    remaining = (
        offer.shared_bytes[indices] - already_used
        if shared
        else np.where(already_used > 0, 0, offer.whole_bytes[indices])
    )
    free: Int64s = np.where(full[indices], 0, remaining)
    return free


def _search_failed_nodes(
    offer: Offer, requests: tuple[CapacityRequest, ...], reasons: dict[int, str], chosen: Int64s, budget: SearchBudget
) -> dict[int, str]:
    """Retry with a backtracking search the nodes on which first fit could not place the volumes.

    Solutions are written into `chosen`. The result maps each node that still fails to its reason.
    """
    possible = np.zeros(len(offer.node_names), dtype=np.bool_)
    possible[list(reasons)] = True
    for i, need in allocation_order(requests):  # Skip nodes on which some volume does not fit even alone.
        candidates = offer.candidates[i]
        free = offer.shared_bytes if is_volume_group(requests[i].storage_class) else offer.whole_bytes
        fits = offer.allowed[candidates.capacity] & (free[candidates.capacity] >= need)
        possible &= np.bincount(candidates.node[fits], minlength=len(offer.node_names)) > 0
    lists = {
        candidates: _capacities_by_node(offer, candidates, possible) for candidates in dict.fromkeys(offer.candidates)
    }
    failed = dict(reasons)
    pending = np.flatnonzero(possible).tolist()
    for max_attempts in _ATTEMPTS_PER_ROUND:
        undecided = []
        for node in pending:
            if budget.attempts <= 0:
                undecided.append(node)
                continue
            per_request = [lists[candidates][node] for candidates in offer.candidates]
            indices = list(dict.fromkeys(index for options in per_request for index in options))
            solution = budget.search(requests, _node_problem(offer, indices, per_request), max_attempts)
            if solution is None:
                undecided.append(node)
            elif solution:
                del failed[node]
                chosen[:, node] = [indices[position] for position in solution]
        pending = undecided
    return failed | {node: f"{reasons[node]} (undecided: the search reached its limit)" for node in pending}


def _node_problem(offer: Offer, indices: Sequence[int], per_request: Sequence[Sequence[int]]) -> _NodeProblem:
    """Describe one node for the search: the free bytes of its drives, and each volume's candidate drives."""
    position_of = {index: position for position, index in enumerate(indices)}
    free_space = tuple(
        zip(offer.shared_bytes[list(indices)].tolist(), offer.whole_bytes[list(indices)].tolist(), strict=True)
    )
    return free_space, tuple(tuple(position_of[index] for index in options) for options in per_request)


def _capacities_by_node(offer: Offer, candidates: CandidateList, selected: Mask) -> dict[int, list[int]]:
    """Return the drives that can still hold a volume on each selected node, in order of preference."""
    by_node: dict[int, list[int]] = {}
    remaining = offer.remaining(candidates) & selected[candidates.node]
    for node, index in zip(candidates.node[remaining].tolist(), candidates.capacity[remaining].tolist(), strict=True):
        by_node.setdefault(node, []).append(index)
    dedicated = offer.dedicated
    return (
        by_node
        if dedicated is None
        else {node: sorted(c, key=lambda i: not dedicated[i]) for node, c in by_node.items()}
    )


def _depth_first_search(
    requests: Sequence[CapacityRequest], free_space: Sequence[_FreeBytes], lists: Sequence[Sequence[int]], limit: int
) -> tuple[tuple[int, ...], int]:
    """Assign volumes to one node's drives by backtracking, most constrained and largest volume first.

    Returns:
        The chosen positions (empty if none were found) and the attempts used. The search stops at `limit`.
    """
    order = sorted(range(len(requests)), key=lambda i: (len(lists[i]), -requests[i].size, i))
    shared = [is_volume_group(request.storage_class) for request in requests]
    needs = [allocated_size(request.size, request.storage_class) for request in requests]
    universal = set.intersection(*map(set, lists))
    used = [0] * len(free_space)
    full = [False] * len(free_space)
    chosen: dict[int, int] = {}
    failed: set[object] = set()
    attempts = 0

    def place_from(depth: int) -> bool:
        nonlocal attempts
        if depth == len(order):
            return True
        key = (depth, tuple(used), tuple(full))
        if key in failed or attempts >= limit:
            return False
        i = order[depth]
        tried: set[tuple[int, int, int]] = set()
        for position in lists[i]:
            attempts += 1
            free = (
                0
                if full[position] or (used[position] and not shared[i])
                else free_space[position][not shared[i]] - used[position]
            )
            signature = (*free_space[position], free)
            if free < needs[i] or signature in tried:
                continue
            if position in universal:  # Equal capacities that every request may use are interchangeable.
                tried.add(signature)
            if shared[i]:
                used[position] += needs[i]
            else:
                full[position] = True
            chosen[i] = position
            if place_from(depth + 1):
                return True
            if shared[i]:
                used[position] -= needs[i]
            else:
                full[position] = False
        failed.add(key)
        return False

    solved = place_from(0)
    return tuple(chosen[i] for i in range(len(requests))) if solved else (), attempts
