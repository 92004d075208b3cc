"""What each pod of a job gets: labels, affinity terms, tolerations, a node; and the manifests that hold it.

Pods that name their node pass by the scheduler, which then checks neither their terms nor taints. So that constraints
hold in whatever order pods start, the others are told of such nodes: those of the same group go there, those that
must be apart stay away.

The labels of each pod of a job: by these the terms of the others find it.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from pipeline.records import Taint
from rules.affinity.merge import collect_additions, merge_into_pod
from rules.framework.advice import Expression, Json, PodTerm, RequiredNodeTerm
from rules.hosts import labels as hosts_labels
from rules.hosts.model import Job, Pe, PeId
from rules.hosts.nodes import Cluster, iter_nodes, tag_expressions
from rules.hosts.pod_rules import PodRules
from rules.hosts.units import ResolvedHost, Unit
from rules.plugins.schedulable import untolerated_taints


def build_pod_labels(job: Job, units: Sequence[Unit]) -> dict[PeId, dict[str, str]]:
    """Return the labels that each PE's pod gets."""
    isolated = [
        (hosts_labels.isolation_key(name), hosts_labels.isolation_value(name), unit.number)
        for unit in units
        for name in unit.isolated
    ]
    found = {}
    for unit in units:
        from_others = {key: value for key, value, of in isolated if of != unit.number}
        of_group = {hosts_labels.group_key(unit.tokens): unit.tokens[0]} if _uses_group_label(job, unit) else {}
        for pe in unit.pes:
            mine = {hosts_labels.JOB_LABEL: job.name, hosts_labels.PE_LABEL: f"{job.name}-{pe.id}"}
            mine |= {hosts_labels.colocation_key(token): token for token in pe.colocations}
            mine |= {hosts_labels.exlocation_key(token): token for token in pe.exlocations}
            found[pe.id] = {**mine, **from_others, **of_group}
    return found


def _uses_group_label(job: Job, unit: Unit) -> bool:
    """Whether the members of *unit* find each other by the label of the group instead of by tokens."""
    return not job.prefer_colocation and unit.needs_group_label


_NAME_FIELD: Final = "metadata.name"
_PREFERRED_WEIGHT: Final = 100


def build_manifest(job: Job, pe: Pe, rules: PodRules) -> Json:
    """Return the pod of *pe*: its template with *rules* merged into it."""
    metadata, spec = dict(pe.template.get("metadata") or {}), dict(pe.template.get("spec") or {})
    metadata.setdefault("name", hosts_labels.pod_name(job.name, pe.id))
    metadata["namespace"] = job.namespace
    metadata["labels"] = {"app": "streams", **(metadata.get("labels") or {})}
    spec.setdefault("containers", [])
    pod = {"apiVersion": "v1", "kind": "Pod", **pe.template, "metadata": metadata, "spec": spec}
    return merge_into_pod(pod, collect_additions(rules.additions(), {}), prefix=None)


def build_pod_rules(
    job: Job, cluster: Cluster, units: Sequence[Unit], labels: Mapping[PeId, Mapping[str, str]]
) -> dict[PeId, PodRules]:
    """Return what each pod gets beside its *labels*, in the order of the job's PEs."""
    pins = _pinned_nodes(cluster, units)
    found = {}
    for unit in units:
        away = _nodes_to_avoid(unit, pins)
        for number, pe in enumerate(unit.pes):
            found[pe.id] = _rules_for_pe(job, cluster, unit, number, labels[pe.id], away)
    return {pe.id: found[pe.id] for pe in job.pes}


def _rules_for_pe(
    job: Job, cluster: Cluster, unit: Unit, number: int, labels: Mapping[str, str], away: Sequence[str]
) -> PodRules:
    pe, mine = unit.pes[number], unit.hosts_by_pe[number]
    node = next((cluster.names[_single_node(spot)] for spot in mine if spot.pinned), "")
    exclusive = any(job.pools[name].exclusive for name in unit.pools)
    return PodRules(
        labels=labels,
        node=node,
        tolerations=(_exclusive_toleration(job.name),) if exclusive else (),
        needs=tuple(_node_terms(job, cluster, pe, mine if node else unit.hosts, () if node else away, exclusive)),
        terms=tuple(_pod_terms(job, unit, pe)),
        freedom=(int(not node), int(not unit.isolated), unit.nodes.bit_count(), -len(unit.exlocations)),
    )


def _pod_terms(job: Job, unit: Unit, pe: Pe) -> Iterator[PodTerm]:
    together = (
        [(hosts_labels.group_key(unit.tokens), unit.tokens[0])]
        if _uses_group_label(job, unit)
        else [(hosts_labels.colocation_key(token), token) for token in pe.colocations]
    )
    apart = [(hosts_labels.exlocation_key(token), token) for token in pe.exlocations]
    apart += [(hosts_labels.isolation_key(name), hosts_labels.isolation_value(name)) for name in pe.isolated]
    inside = () if job.token_scope else (Expression(hosts_labels.JOB_LABEL, "In", (job.name,)),)
    for key, value in together:
        selected = (Expression(key, "In", (value,)), *inside)
        yield PodTerm(
            False, selected, hosts_labels.HOSTNAME_LABEL, _PREFERRED_WEIGHT if job.prefer_colocation else None
        )
    for key, value in apart:
        yield PodTerm(True, (Expression(key, "In", (value,)), *inside), hosts_labels.HOSTNAME_LABEL, None)


def _node_terms(
    job: Job, cluster: Cluster, pe: Pe, spots: Sequence[ResolvedHost], away: Sequence[str], exclusive: bool
) -> Iterator[RequiredNodeTerm]:
    bound = False
    for spot in spots:
        if (need := _node_term(job, cluster, spot, pinned=any(spot.host == each for each in pe.hosts))) is not None:
            bound = bound or (len(need.alternatives) == 1 and need.alternatives[0][0].field)
            yield need
    if away and not bound:
        yield RequiredNodeTerm((tuple(Expression(_NAME_FIELD, "NotIn", (name,), field=True) for name in away),))
    if not exclusive and not untolerated_taints(
        (Taint(hosts_labels.EXCLUSIVE_TAINT, "NoSchedule", job.name),), _template_tolerations(pe)
    ):
        closed = [pool.name for pool in job.pools.values() if pool.sized and pool.exclusive]
        if closed:
            yield RequiredNodeTerm(
                (tuple(Expression(hosts_labels.member_key(job.name, name), "DoesNotExist") for name in closed),)
            )


def _node_term(job: Job, cluster: Cluster, spot: ResolvedHost, pinned: bool) -> RequiredNodeTerm | None:
    """Return what puts a pod in *spot*; None where its own ``nodeName`` does, or nothing has to."""
    if spot.pinned and pinned:
        return None
    if spot.pool:
        return RequiredNodeTerm(
            ((Expression(hosts_labels.member_key(job.name, spot.pool, spot.index), "In", (job.name,)),),)
        )
    pool = job.pools.get(spot.host.pool)
    if pool is not None and not pool.literal:
        return RequiredNodeTerm((tag_expressions(pool.tags),)) if pool.tags else None
    if pool is None and not spot.pinned:
        return None  # the default pool
    numbers = (
        [_single_node(spot)] if pool is None or spot.host.index is not None else map(cluster.find_node, pool.hosts)
    )
    names = [cluster.names[number] for number in numbers if number is not None]
    return RequiredNodeTerm(tuple((Expression(_NAME_FIELD, "In", (name,), field=True),) for name in names))


def _single_node(spot: ResolvedHost) -> int:
    return next(iter_nodes(spot.nodes))


def _pinned_nodes(cluster: Cluster, units: Sequence[Unit]) -> list[tuple[str, Unit]]:
    """Return the nodes that pods name themselves, with whose they are."""
    return [(cluster.names[_single_node(spot)], unit) for unit in units for spot in unit.hosts if spot.pinned]


def _nodes_to_avoid(unit: Unit, pins: Sequence[tuple[str, Unit]]) -> list[str]:
    """Return the nodes of *pins* that *unit* must stay off."""
    tokens = set(unit.exlocations)
    return list(
        dict.fromkeys(
            name
            for name, other in pins
            if other.number != unit.number
            and (unit.isolated or other.isolated or not tokens.isdisjoint(other.exlocations))
        )
    )


def _exclusive_toleration(job: str) -> Json:
    return {"key": hosts_labels.EXCLUSIVE_TAINT, "operator": "Equal", "value": job, "effect": "NoSchedule"}


def _template_tolerations(pe: Pe) -> tuple[Mapping[str, Any], ...]:
    return tuple((pe.template.get("spec") or {}).get("tolerations") or ())
