"""The action on one pod as it is created: whose consumer it is, and what the stored intents make of it.

The intents' say on the nodes of one cluster: those that have what a pod's consumers ask for at all.
"""

import copy
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from rules.affinity.json_patch import json_patch
from rules.affinity.selectors import selector_mask
from rules.framework.advice import Advice, Reason, empty_advice
from rules.framework.candidates import Candidates, Mask
from rules.framework.request import IntentInput, Request
from rules.hpa import mutate
from rules.hpa.amounts import Contradiction
from rules.hpa.model import DEFAULT_NAMESPACE, Consumer, Intents
from rules.hpa.requirements import ConsumerRequirement, PodRequirements, build_workload, merge_requirements
from rules.hpa.scoring import subsets_by_weight
from rules.plugins.node_affinity import filter_node_affinity
from rules.plugins.schedulable import filter_schedulable
from rules.view.policy import Policy
from rules.view.running_pods import scale_to_units, to_scheduler_units
from rules.view.view import View

#: What a Deployment adds to its ReplicaSet's name, and a CronJob to its Job's.
_REPLICA_SET_NAME: Final = re.compile(r"(.+)-[bcdfghjklmnpqrstvwxz2456789]{5,10}")
_CRON_JOB_NAME: Final = re.compile(r"(.+)-[0-9]{6,}")
_HASH_LABEL: Final = "pod-template-hash"


@dataclass(frozen=True, slots=True, eq=False)
class ConsumerIndex:
    """The consumers that pods of one cluster may be, by namespace, kind and name; *version* tells two apart."""

    consumers: tuple[Consumer, ...] = ()
    version: int = 0
    by_object: Mapping[tuple[str, str, str], tuple[int, ...]] = field(default_factory=dict)

    def matching(
        self,
        namespace: str,
        name: str,
        owner: tuple[str, str],
        labels: Mapping[str, str],
        containers: Iterable[str | None],
    ) -> tuple[int, ...]:
        """Return the numbers of the consumers that a pod is, by its top *owner* (kind, name) and its *containers*."""
        if not self.consumers:
            return ()
        for kind, object_ in candidate_owners(owner, name, labels):
            found = self.by_object.get((namespace, kind, object_))
            if found:
                names = set(containers)
                return tuple(n for n in found if not (one := self.consumers[n].container) or one in names)
        return ()


def build_index(intents: Intents, cluster: str, version: int) -> ConsumerIndex:
    """Index the consumers of those groups that may go to *cluster*."""
    consumers = [
        each
        for each in intents.consumers
        if (named := intents.groups[intents.group_of(each)].clusters) is None or cluster in named
    ]
    found: dict[tuple[str, str, str], list[int]] = {}
    for number, each in enumerate(consumers):
        if each.requirements:
            found.setdefault((each.namespace or DEFAULT_NAMESPACE, each.kind, each.object), []).append(number)
    return ConsumerIndex(tuple(consumers), version, {key: tuple(numbers) for key, numbers in found.items()})


def candidate_owners(owner: tuple[str, str], name: str, labels: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield what may stand at the top of a pod's owners, the surest first."""
    kind, owned_by = owner
    if not kind:
        yield "Pod", name
        return
    if kind == "ReplicaSet" and (stamp := labels.get(_HASH_LABEL)) and owned_by.endswith(f"-{stamp}"):
        yield "Deployment", owned_by.removesuffix(f"-{stamp}")
    yield kind, owned_by
    pattern = {"ReplicaSet": _REPLICA_SET_NAME, "Job": _CRON_JOB_NAME}.get(kind)
    found = pattern.fullmatch(owned_by) if pattern else None
    if found:
        yield {"ReplicaSet": "Deployment", "Job": "CronJob"}[kind], found[1]


def resolve_intents(
    request: Request, consumers: Sequence[Consumer], view: View, policy: Policy
) -> tuple[IntentInput, Mapping[str, Any]]:
    """Return what *consumers* ask of the pod of *request*, and the pod as it becomes.

    A conflict leaves the pod as it is. Wishes are granted where some node that the pod may use has them free.
    """
    first = consumers[0]
    apps = ", ".join(sorted({each.app for each in consumers}))
    load = build_workload(apps, first.kind, first.namespace, first.object, consumers)
    names = tuple(sorted({f"{each.intent_path}/{each.name}" for each in consumers}))
    what = f"{first.kind} {first.object}"
    pod = copy.deepcopy(dict(request.pod))
    try:
        granted = _grant_optional(request, load.mandatory, load.optional, view, policy)
        wanted = merge_requirements((*load.mandatory, *granted))
        spec = pod.setdefault("spec", {})
        mutate.check_pod_spec(spec, wanted, what)
    except Contradiction as error:
        return IntentInput(names, conflict=str(error)), request.pod
    mutate.mutate_pod_spec(spec, wanted)
    return (
        IntentInput(
            consumers=names,
            wanted=tuple(str(requirement) for _, requirement in (*load.mandatory, *granted)),
            amounts=wanted.total_requests(),
            labels=wanted.labels,
            withheld=tuple(str(each[1]) for each in load.optional if each not in granted),
            warnings=tuple(mutate.pod_warnings(spec, wanted, what)),
            operations=tuple(_patch_operations(request.pod.get("spec") or {}, spec)),
        ),
        pod,
    )


def _patch_operations(before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the patch of what the action changes, container by container."""
    for number, (old, new) in enumerate(zip(before.get("containers") or (), after["containers"], strict=True)):
        yield from json_patch(_pick(old, "resources"), _pick(new, "resources"), f"/spec/containers/{number}")
    yield from json_patch(_pick(before, "nodeSelector"), _pick(after, "nodeSelector"), "/spec")


def _pick(given: Mapping[str, Any], key: str) -> dict[str, Any]:
    return {key: given[key]} if key in given else {}


def _grant_optional(
    request: Request,
    mandatory: Sequence[ConsumerRequirement],
    optional: Sequence[ConsumerRequirement],
    view: View,
    policy: Policy,
) -> tuple[ConsumerRequirement, ...]:
    """Return the heaviest wishes that one node which the pod may use has free beside what it needs."""
    if not optional:
        return ()
    nodes = view.nodes
    open_: Mask = np.ones(len(nodes), dtype=np.bool_)
    for advice in (filter_schedulable(request, view, policy), filter_node_affinity(request, view, policy)):
        if advice.candidates is not None:
            open_ &= advice.candidates.mask()

    def there(bits: int) -> bool:
        chosen = [stated for number, stated in enumerate(optional) if bits >> number & 1]
        try:
            wanted = merge_requirements((*mandatory, *chosen))
            mutate.check_pod_spec(request.spec, wanted, "")
        except Contradiction:
            return False
        mask = open_ & selector_mask(nodes, wanted.labels)
        for resource, amount in _effective_requests(request, wanted).items():
            free = nodes.free.get(resource)
            if free is None and resource == "pods":
                continue
            if free is None:
                return False
            mask &= scale_to_units(resource, free) >= amount - 1e-6
        return bool(mask.any())

    possible = sum(1 << number for number in range(len(optional)) if there(1 << number))
    for bits in subsets_by_weight(possible, [requirement.weight for _, requirement in optional]):
        if there(bits):
            return tuple(stated for number, stated in enumerate(optional) if bits >> number & 1)
    return ()


def _effective_requests(request: Request, wanted: PodRequirements) -> dict[str, float]:
    """Return what the scheduler would count for the pod once *wanted* stands in it."""
    total = {name: to_scheduler_units(name, amount) for name, amount in request.requests.items()}
    for container in mutate.iter_containers(request.spec):
        standing = {
            **mutate.container_resources(container, "limits"),
            **mutate.container_resources(container, "requests"),
        }
        for resource, (least, _) in wanted.containers.get(str(container.get("name")), {}).items():
            total[resource] = total.get(resource, 0.0) + least - standing.get(resource, 0)
    return total


def hpa(request: Request, view: View, policy: Policy) -> Advice:
    """Allow the nodes with the labels and the amounts that intents ask of the pod.

    What is free of them is the scheduler's knowledge (`rules.plugins.resources`); the pod itself carries requests and
    nodeSelector, so that there are no terms to add.
    """
    asked = request.hpa
    if asked is None or asked.conflict:
        return empty_advice("hpa")
    nodes = view.nodes
    mask = selector_mask(nodes, asked.labels)
    for resource, amount in asked.amounts.items():
        there = nodes.allocatable.get(resource)
        mask &= scale_to_units(resource, there) >= amount - 1e-6 if there is not None else False
    have = int(np.count_nonzero(mask))
    return Advice("hpa", Candidates.from_mask(mask), reasons=lambda: list(_explain(asked, have, len(nodes))))


def _explain(asked: IntentInput, have: int, nodes: int) -> Iterator[Reason]:
    names = ", ".join(name.rpartition("/")[2] for name in asked.consumers)
    wanted = ", ".join(asked.wanted) or "nothing that is there"
    yield Reason("hpa", f"intents ask for {wanted} (consumer {names}): {have} of {nodes} nodes have it")
    for wish in asked.withheld:
        yield Reason("hpa", f"would like {wish}, which no node that the pod may use has free: left out")
    for warning in asked.warnings:
        yield Reason("hpa", warning)
