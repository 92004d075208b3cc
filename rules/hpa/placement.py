"""The placement of applications on clusters: one rule over clusters, combined with others, told as candidates."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from rules.framework.advice import Advice
from rules.framework.candidates import Candidates, Mask, RuleResult, combine
from rules.hpa import sharing
from rules.hpa.fleet import Fleet
from rules.hpa.model import Group, Intents
from rules.hpa.packing import YES
from rules.hpa.partitions import Partition, SharingRule, render_partition
from rules.hpa.reasons import Unsatisfied, explain_rejection
from rules.hpa.requirements import ConsumerRequirement, Workload, iter_workloads
from rules.hpa.scoring import ClusterScores, build_pack_item, score_clusters

RULE: Final = "hpa"
GROUP: Final = "group"


@dataclass(frozen=True, slots=True, eq=False)
class Application:
    """One application of the answer: *key* names it, *opinion* is what its intents alone say of the clusters."""

    key: str
    name: str
    group: Group
    workloads: tuple[Workload, ...]
    scored: ClusterScores
    advice: Advice


@dataclass(frozen=True, slots=True, eq=False)
class PlacementResult:
    """Where applications may go, in order of their names; *unsatisfied* says why some may go nowhere."""

    fleet: Fleet
    applications: tuple[Application, ...]
    partitions: tuple[Partition, ...]
    unsatisfied: tuple[Unsatisfied, ...]

    def candidates(self) -> dict[str, Any]:
        """Return ``{app: {"replication-count": n, "allow" | "deny": [clusters]}}``."""
        return {each.app: render_partition(each, self.fleet.clusters) for each in self.partitions}

    def scores(self) -> dict[str, dict[str, int]]:
        """Return the score of each cluster that is left to each application."""
        return {
            each.app: {self.fleet.clusters[n]: int(each.combined.scores[n]) for n in each.combined.order.tolist()}
            for each in self.partitions
        }

    def granted_requirements(self, cluster: str) -> dict[str, list[ConsumerRequirement]]:
        """Return the wishes that *cluster* grants to each application."""
        number = self.fleet.clusters.index(cluster)
        return {each.key: each.scored.granted_requirements(number) for each in self.applications}


def evaluate_applications(intents: Intents, fleet: Fleet) -> tuple[Application, ...]:
    """Return what the intents of each application say of the clusters, whatever others say."""
    several = {app for group, app in intents.apps if sum(name == app for _, name in intents.apps) > 1}
    found = []
    for group, app in intents.apps:
        loads = tuple(iter_workloads(intents, group, app))
        scored = score_clusters(fleet, loads)
        mask: Mask = scored.verdicts == YES
        opinion = Advice(RULE, Candidates.from_mask(mask), scored.scores if scored.optional else None)
        key = f"{group}/{app}" if app in several else app
        found.append(Application(key, app, intents.groups[group], loads, scored, opinion))
    return tuple(sorted(found, key=lambda each: each.key))


def place_applications(
    intents: Intents,
    fleet: Fleet,
    other_results: Mapping[str, Sequence[RuleResult]] | None = None,
    sharing_rules: Iterable[SharingRule] = (),
) -> PlacementResult:
    """Place every application of *intents*; *others* are the opinions of further rules over the clusters, by its key.

    *company* says which applications may share a cluster at all. Sets intersect, scores add up; an application whose
    group names clusters needs one of them, or all.
    """
    applications = evaluate_applications(intents, fleet)
    partitions: list[Partition] = []
    unsatisfied: list[Unsatisfied] = []
    for each in applications:
        combined = combine(
            [each.advice, *_group_advice(each.group, fleet), *(other_results or {}).get(each.key, ())], len(fleet)
        )
        count = len(each.group.clusters) if each.group.all_of and each.group.clusters else 1
        partitions.append(Partition(each.key, combined, count))
        if len(combined.order) < count:
            unsatisfied += explain_rejection(each.key, each.workloads, fleet, each.scored, each.group, combined)
    refused = {each.app for each in unsatisfied}
    parted = sharing.separate_apps([each for each in partitions if each.app not in refused], sharing_rules)
    for apart in parted.unplaced:
        said = "undecided: " if apart.undecided else ""
        unsatisfied += [
            Unsatisfied(app, "", "", fleet.clusters, f"{said}no clusters for {', '.join(apart.apps)} apart")
            for app in apart.apps
        ]
    refused = {each.app for each in unsatisfied}
    shared = _resolve_capacity(fleet, applications, [each for each in parted.partitions if each.app not in refused])
    for app in shared.unplaced:
        said = "undecided: " if shared.undecided else ""
        others_ = ", ".join(other for other in shared.unplaced if other != app) or "others"
        unsatisfied.append(
            Unsatisfied(app, "", "", fleet.clusters, f"{said}contends with {others_} for clusters that hold one")
        )
    left = tuple(
        _narrow_partition(each, shared.allowed.get(each.app, each.combined.allowed)) for each in parted.partitions
    )
    return PlacementResult(fleet, applications, left, tuple(unsatisfied))


def _group_advice(group: Group, fleet: Fleet) -> list[Advice]:
    if group.clusters is None:
        return []
    index = {name: number for number, name in enumerate(fleet.clusters)}
    named = (index[name] for name in group.clusters if name in index)
    return [Advice(GROUP, Candidates.from_ids(True, named, len(fleet)))]


def _resolve_capacity(
    fleet: Fleet, applications: Iterable[Application], partitions: Sequence[Partition]
) -> sharing.SharingResult:
    found = {each.key: each for each in applications}
    return sharing.share_clusters(
        fleet,
        [
            sharing.Demand(
                each.app,
                tuple(build_pack_item(fleet, load) for load in found[each.app].workloads if load.mandatory),
                each.combined.allowed,
                each.combined.order.tolist(),
                each.count,
            )
            for each in partitions
        ],
    )


def _narrow_partition(partition: Partition, mask: Mask) -> Partition:
    combined = partition.combined
    if mask is combined.allowed:
        return partition
    return replace(partition, combined=replace(combined, allowed=mask, order=combined.order[mask[combined.order]]))
