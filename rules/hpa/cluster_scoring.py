"""Filter and score clusters by how well they meet the hardware intents of one application.

A cluster passes if all mandatory requirements fit. Its score is the largest total weight of optional requirements
that fit in addition. Every combination of the `MAX_EXACT_OPTIONAL` heaviest ones is tried. Each of the others is
then added if it still fits, the heaviest first.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Final

import numpy as np

from featurestore.array_types import Mask
from rules.framework.result_combination import Scores
from rules.hpa.bin_packing import NO, YES, PackItem, Verdicts, pack
from rules.hpa.fleet_capacity import Fleet
from rules.hpa.requirement_merging import ConsumerRequirement, MergedWorkload, merge_requirements
from rules.hpa.resource_quantities import Contradiction

#: Up to this many optional requirements, every combination is tried.
MAX_EXACT_OPTIONAL: Final = 10


@dataclass(frozen=True, slots=True, eq=False)
class ClusterScores:
    """The result of scoring every cluster for one application.

    Attributes:
        verdicts: Whether the mandatory requirements fit on each cluster; see `rules.hpa.bin_packing`.
        scores: Total weight of the granted optional requirements on each cluster.
        optional: The application's optional requirements.
        granted: For each cluster, a bit mask over `optional`.
    """

    verdicts: Verdicts
    scores: Scores
    optional: tuple[tuple[MergedWorkload, ConsumerRequirement], ...]
    granted: np.ndarray[tuple[int], np.dtype[np.int64]]

    def granted_requirements(self, cluster: int) -> list[ConsumerRequirement]:
        """Return the optional requirements that count towards a cluster's score."""
        bits = int(self.granted[cluster])
        return [requirement for index, (_, requirement) in enumerate(self.optional) if bits >> index & 1]


def build_pack_item(fleet: Fleet, workload: MergedWorkload, optional: Sequence[ConsumerRequirement] = ()) -> PackItem:
    """Describe a workload for bin packing: its replicas, the requests of each, and the eligible nodes.

    The result includes the mandatory requirements and those in `optional`.

    Raises:
        Contradiction: If the requirements are incompatible.
    """
    merged = merge_requirements((*workload.mandatory, *optional))
    eligible = np.ones(fleet.node_count, dtype=np.bool_)
    for key, value in merged.labels.items():
        eligible &= fleet.has_label(key, value)
    return PackItem(workload.replicas, {"pods": 1, **merged.total_requests()}, eligible)


def score_clusters(fleet: Fleet, workloads: Sequence[MergedWorkload]) -> ClusterScores:
    """Score every cluster for one application. Workloads without requirements are ignored."""
    constrained = [workload for workload in workloads if workload.mandatory or workload.optional]
    optional = tuple((owner, pair) for owner in constrained for pair in owner.optional)
    weights = [requirement.weight for _, (_, requirement) in optional]
    verdicts = _pack_workloads(fleet, [workload for workload in constrained if workload.mandatory], {})
    scored = ClusterScores(verdicts, np.zeros(len(fleet)), optional, np.zeros(len(fleet), dtype=np.int64))
    if optional:
        _grant_optional(fleet, constrained, scored, weights)
    return scored


def _grant_optional(
    fleet: Fleet, workloads: Sequence[MergedWorkload], scored: ClusterScores, weights: Sequence[int]
) -> None:
    """Find the optional requirements of highest total weight that fit on each cluster, and update `scored`.

    Clusters on which the same requirements fit individually are processed together.
    """
    cache: dict[int, Verdicts] = {}

    def pack_with(bits: int) -> Verdicts:
        if bits not in cache:
            cache[bits] = _pack_with_optional(fleet, workloads, scored, bits)
        return cache[bits]

    possible = np.zeros(len(fleet), dtype=np.int64)
    feasible = scored.verdicts == YES
    for index in range(len(weights)):
        alone = pack_with(1 << index)
        possible |= np.where(feasible & (alone == YES), 1 << index, 0)
    by_weight = sorted(range(len(weights)), key=lambda index: -weights[index])
    for pattern in np.unique(possible).tolist():
        members = [index for index in by_weight if pattern >> index & 1]
        in_group: Mask = feasible & (possible == pattern)
        pending = in_group.copy()
        for bits in subsets_by_weight(sorted(members[:MAX_EXACT_OPTIONAL]), weights):
            if not pending.any():
                break
            fits = pending & (pack_with(bits) == YES)
            scored.granted[fits] = bits
            pending &= ~fits
        for index in members[MAX_EXACT_OPTIONAL:]:
            for bits in np.unique(scored.granted[in_group]).tolist():
                extended = bits | 1 << index
                fits = in_group & (scored.granted == bits) & (pack_with(extended) == YES)
                scored.granted[fits] = extended
    for index, weight in enumerate(weights):
        scored.scores[scored.granted >> index & 1 == 1] += weight


def subsets_by_weight(members: Sequence[int], weights: Sequence[int]) -> Iterator[int]:
    """Yield the bit mask of each non-empty subset of `members`, highest total weight first."""
    subsets = [subset for count in range(len(members), 0, -1) for subset in combinations(members, count)]
    subsets.sort(key=lambda subset: -sum(weights[index] for index in subset))
    for subset in subsets:
        yield sum(1 << index for index in subset)


def _pack_with_optional(
    fleet: Fleet, workloads: Sequence[MergedWorkload], scored: ClusterScores, bits: int
) -> Verdicts:
    selected: dict[int, list[ConsumerRequirement]] = {}
    for index, (owner, requirement) in enumerate(scored.optional):
        if bits >> index & 1:
            selected.setdefault(id(owner), []).append(requirement)
    return _pack_workloads(
        fleet, [workload for workload in workloads if workload.mandatory or id(workload) in selected], selected
    )


def _pack_workloads(
    fleet: Fleet, workloads: Sequence[MergedWorkload], optional: dict[int, list[ConsumerRequirement]]
) -> Verdicts:
    try:
        return pack(
            fleet, [build_pack_item(fleet, workload, optional.get(id(workload), ())) for workload in workloads]
        )
    except Contradiction:
        return np.full(len(fleet), NO, dtype=np.int8)
