"""Explain why a cluster does not meet an application's hardware intents, or how it was scored.

Explanations are computed only on request.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np

from featurestore.array_types import Mask
from rules.framework.result_combination import Combined
from rules.hpa.bin_packing import MAX_STATES, NO, UNDECIDED, YES, pack
from rules.hpa.cluster_scoring import ClusterScores, build_pack_item
from rules.hpa.fleet_capacity import Fleet
from rules.hpa.model import IntentGroup, Label
from rules.hpa.requirement_merging import ConsumerRequirement, MergedWorkload, merge_requirements
from rules.hpa.resource_quantities import Contradiction


class Unsatisfied(msgspec.Struct, frozen=True):
    """Why an application cannot use some clusters.

    `consumer` names the workload or container, and `requirement` its hardware requirement, that cannot be met.
    They are empty if no single one is the cause.
    """

    app: str
    consumer: str
    requirement: str
    clusters: tuple[str, ...]
    message: str


def explain_rejection(
    app: str,
    workloads: Sequence[MergedWorkload],
    fleet: Fleet,
    scored: ClusterScores,
    group: IntentGroup,
    combined: Combined,
) -> Iterator[Unsatisfied]:
    """Yield the reasons why an application has too few clusters, one reason per cluster."""
    names = set(fleet.clusters)
    explained = False
    targets = [name for name in group.clusters or fleet.clusters if name in names]
    if unknown := tuple(name for name in group.clusters or () if name not in names):
        yield Unsatisfied(app, "", "", unknown, "these clusters are unknown")
        explained = True
    index = {name: position for position, name in enumerate(fleet.clusters)}
    among = np.zeros(len(fleet), dtype=np.bool_)
    among[[index[name] for name in targets]] = True
    for reason in explain_unfit_clusters(app, workloads, fleet, scored, among):
        explained = True
        yield reason
    if not explained or (combined.emptied_by and combined.emptied_by != ("hpa",)):
        rules = ", ".join(combined.emptied_by)
        yield Unsatisfied(
            app,
            "",
            "",
            tuple(targets),
            f"no cluster passes all of these rules: {rules}" if rules else "there are no clusters",
        )


def explain_unfit_clusters(
    app: str, workloads: Sequence[MergedWorkload], fleet: Fleet, scored: ClusterScores, among: Mask
) -> Iterator[Unsatisfied]:
    """Yield the most specific reason why the intents do not fit on each cluster in `among`.

    The checks are, in order: free pod slots, single requirements, single workloads, and all workloads together.
    """
    unexplained = among & (scored.verdicts != YES)
    has_nodes = fleet.sum_by_cluster(np.ones(fleet.node_count, dtype=np.bool_)) > 0
    for workload in workloads:
        if workload.mandatory and (full := unexplained & has_nodes & (_pack_alone(fleet, workload, ()) == NO)).any():
            pods = "another pod" if workload.replicas == 1 else f"{workload.replicas} more pods"
            yield Unsatisfied(
                app,
                workload.consumer_names,
                "",
                _cluster_names(fleet, full),
                f"its nodes have no free slots for {pods}",
            )
            unexplained &= ~full
    for workload in workloads:
        for pair in workload.mandatory:
            consumer, requirement = pair
            alone = _pack_alone(fleet, workload, [pair])
            if (rejected := unexplained & (alone == NO)).any():
                what = "this label" if isinstance(requirement.need, Label) else "this much free"
                problem = (
                    f"no node has {what}"
                    if workload.replicas == 1
                    else f"too few nodes have {what} for {workload.replicas} replicas"
                )
                yield Unsatisfied(
                    app, consumer.name, requirement.name, _cluster_names(fleet, rejected), f"{requirement}: {problem}"
                )
                unexplained &= ~rejected
    for workload in workloads:
        try:
            merge_requirements(workload.mandatory)
        except Contradiction as error:
            yield Unsatisfied(app, workload.consumer_names, "", _cluster_names(fleet, unexplained), str(error))
            return
        if (rejected := unexplained & (_pack_alone(fleet, workload, workload.mandatory) == NO)).any():
            summary = ", ".join(str(requirement) for _, requirement in workload.mandatory)
            suffix = "" if workload.replicas == 1 else f" for {workload.replicas} replicas"
            yield Unsatisfied(
                app,
                workload.consumer_names,
                "",
                _cluster_names(fleet, rejected),
                f"no single node has all of {summary}{suffix}",
            )
            unexplained &= ~rejected
    if (rejected := unexplained & (scored.verdicts == NO)).any():
        yield Unsatisfied(
            app, "", "", _cluster_names(fleet, rejected), "its consumers do not fit together on the nodes"
        )
    if (undecided := unexplained & (scored.verdicts == UNDECIDED)).any():
        message = f"undecided: no packing was found, and an exact search needs more than {MAX_STATES} states"
        yield Unsatisfied(app, "", "", _cluster_names(fleet, undecided), message)


def _pack_alone(fleet: Fleet, workload: MergedWorkload, requirements: Sequence[ConsumerRequirement]) -> Any:
    reduced = MergedWorkload(
        workload.app, workload.kind, workload.namespace, workload.name, workload.replicas, tuple(requirements), ()
    )
    return pack(fleet, [build_pack_item(fleet, reduced)])


def _cluster_names(fleet: Fleet, mask: Mask) -> tuple[str, ...]:
    return tuple(fleet.clusters[position] for position in np.flatnonzero(mask).tolist())


def explain_clusters(
    app: str, workloads: Sequence[MergedWorkload], fleet: Fleet, scored: ClusterScores, combined: Combined
) -> Mapping[str, list[str]]:
    """Return explanations by cluster: the optional requirements it grants, or why it was rejected."""
    sentences: dict[str, list[str]] = {name: [] for name in fleet.clusters}
    for rejection in explain_unfit_clusters(app, workloads, fleet, scored, np.ones(len(fleet), dtype=np.bool_)):
        for name in rejection.clusters:
            location = ": ".join(filter(None, (rejection.consumer, rejection.requirement)))
            sentences[name].append(f"rejected: {f'{location}: ' if location else ''}{rejection.message}")
    for position, name in enumerate(fleet.clusters):
        if combined.allowed[position]:
            granted = scored.granted_requirements(position)
            sentences[name] += [
                f"{consumer.name}: {requirement}: granted, weight {requirement.weight}"
                for consumer, requirement in granted
            ]
            sentences[name] += [
                f"{consumer.name}: {requirement}: not available, skipped"
                for _, (consumer, requirement) in scored.optional
                if (consumer, requirement) not in granted
            ]
            if not sentences[name]:
                sentences[name].append("meets all requirements")
        elif scored.verdicts[position] == YES:
            sentences[name].append("meets the requirements, but is excluded by other rules or applications")
    return sentences
