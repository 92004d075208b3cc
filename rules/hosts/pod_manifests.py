"""Build the labels, affinity terms, tolerations and manifest of each pod of a stream job.

A pod with `nodeName` bypasses the scheduler, so its affinity terms are never checked. To make the constraints hold
in any start order, the other pods get explicit node affinity: members of its colocation group are sent to that node,
and pods that must be separated from it avoid that node.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from pipeline.records import Taint
from rules.affinity.merge import collect_additions, merge_into_pod
from rules.framework.advice import Expression, Json, PodTerm, RequiredNodeTerm
from rules.hosts.label_keys import (
    EXCLUSIVE_TAINT,
    HOSTNAME_LABEL,
    JOB_LABEL,
    PE_LABEL,
    colocation_key,
    exlocation_key,
    group_key,
    isolation_key,
    isolation_value,
    member_key,
    pod_name,
)
from rules.hosts.model import Job, Pe, PeId
from rules.hosts.node_bitsets import JobNodes, NodeSet, iter_nodes, tag_expressions
from rules.hosts.placement_units import ResolvedHost, Unit, allowed_by_other_jobs
from rules.hosts.pod_rules import PodRules
from rules.hosts.steering import Steering
from rules.plugins.schedulable import untolerated_taints

_NAME_FIELD: Final = "metadata.name"
_PREFERRED_WEIGHT: Final = 100


def build_pod_labels(job: Job, units: Sequence[Unit]) -> dict[PeId, dict[str, str]]:
    """Return the labels of each PE's pod. The affinity terms of other pods select these labels."""
    isolated = [(isolation_key(name), isolation_value(name), unit.number) for unit in units for name in unit.isolated]
    labels_by_pe = {}
    for unit in units:
        isolation_labels = {key: value for key, value, owner in isolated if owner != unit.number}
        group_labels = {group_key(unit.tokens): unit.tokens[0]} if _uses_group_label(job, unit) else {}
        for pe in unit.pes:
            pe_labels = {JOB_LABEL: job.name, PE_LABEL: f"{job.name}-{pe.id}"}
            pe_labels |= {colocation_key(token): token for token in pe.colocations}
            pe_labels |= {exlocation_key(token): token for token in pe.exlocations}
            labels_by_pe[pe.id] = {**pe_labels, **isolation_labels, **group_labels}
    return labels_by_pe


def _uses_group_label(job: Job, unit: Unit) -> bool:
    """Return whether co-located pods select each other by one shared label instead of one per token."""
    return not job.prefer_colocation and unit.needs_group_label


def build_manifest(job: Job, pe: Pe, rules: PodRules) -> Json:
    """Return the manifest of one pod of a stream job: its template plus the planned labels and affinity."""
    metadata = dict(pe.template.get("metadata") or {})
    spec = dict(pe.template.get("spec") or {})
    metadata.setdefault("name", pod_name(job.name, pe.id))
    metadata["namespace"] = job.namespace
    metadata["labels"] = {"app": "streams", **(metadata.get("labels") or {})}
    spec.setdefault("containers", [])
    pod = {"apiVersion": "v1", "kind": "Pod", **pe.template, "metadata": metadata, "spec": spec}
    return merge_into_pod(pod, collect_additions(rules.additions(), {}), prefix=None)


def build_pod_rules(
    job: Job, cluster: JobNodes, units: Sequence[Unit], labels: Mapping[PeId, Mapping[str, str]]
) -> dict[PeId, PodRules]:
    """Return the labels, tolerations and affinity of each pod of a stream job, in the order of `job.pes`."""
    pins = _pinned_nodes(cluster, units)
    rules = {}
    for unit in units:
        avoided = _nodes_to_avoid(unit, pins)
        for position, pe in enumerate(unit.pes):
            rules[pe.id] = _rules_for_pe(job, cluster, unit, position, labels[pe.id], avoided)
    return {pe.id: rules[pe.id] for pe in job.pes}


def build_steering_terms(
    job: Job, cluster: JobNodes, units: Sequence[Unit], labels: Mapping[PeId, Mapping[str, str]], steering: Steering
) -> dict[PeId, RequiredNodeTerm]:
    """Return the node affinity of the pods that could otherwise lead the scheduler into a dead end."""
    terms = {}
    for unit in units:
        if any(target.pinned for target in unit.hosts):
            continue
        nodes = steering.after[unit.number]
        for pe in unit.pes:
            excluded = steering.before[unit.number] & ~nodes
            if len(unit.pes) > 1:  # The first pod must not choose a node that another pod of the unit cannot use.
                reachable = cluster.usable(pe.template) & allowed_by_other_jobs(job, cluster, unit, pe, labels[pe.id])
                excluded |= reachable & unit.host_nodes & ~unit.nodes
            if excluded:
                terms[pe.id] = _shorter_term(cluster, nodes, excluded)
    return terms


def _shorter_term(cluster: JobNodes, nodes: NodeSet, excluded: NodeSet) -> RequiredNodeTerm:
    """Name the allowed nodes or the excluded ones, whichever are fewer. A field selector takes only one value."""
    if nodes.bit_count() <= excluded.bit_count():
        names = [cluster.names[node] for node in iter_nodes(nodes)]
        return RequiredNodeTerm(tuple((Expression(_NAME_FIELD, "In", (name,), field=True),) for name in names))
    names = [cluster.names[node] for node in iter_nodes(excluded)]
    return RequiredNodeTerm((tuple(Expression(_NAME_FIELD, "NotIn", (name,), field=True) for name in names),))


def _rules_for_pe(
    job: Job, cluster: JobNodes, unit: Unit, position: int, labels: Mapping[str, str], avoided: Sequence[str]
) -> PodRules:
    pe = unit.pes[position]
    hosts = unit.hosts_by_pe[position]
    node = next((cluster.names[_single_node(target)] for target in hosts if target.pinned), "")
    exclusive = any(job.pools[name].exclusive for name in unit.pools)
    return PodRules(
        labels=labels,
        node=node,
        tolerations=(_exclusive_toleration(job.name),) if exclusive else (),
        needs=tuple(_node_terms(job, cluster, pe, hosts if node else unit.hosts, () if node else avoided, exclusive)),
        terms=tuple(_pod_terms(job, unit, pe)),
        freedom=(int(not node), int(not unit.isolated), unit.nodes.bit_count(), -len(unit.exlocations)),
    )


def _pod_terms(job: Job, unit: Unit, pe: Pe) -> Iterator[PodTerm]:
    together = (
        [(group_key(unit.tokens), unit.tokens[0])]
        if _uses_group_label(job, unit)
        else [(colocation_key(token), token) for token in pe.colocations]
    )
    apart = [(exlocation_key(token), token) for token in pe.exlocations]
    apart += [(isolation_key(name), isolation_value(name)) for name in pe.isolated]
    same_job = () if job.token_scope else (Expression(JOB_LABEL, "In", (job.name,)),)
    for key, value in together:
        selected = (Expression(key, "In", (value,)), *same_job)
        yield PodTerm(False, selected, HOSTNAME_LABEL, _PREFERRED_WEIGHT if job.prefer_colocation else None)
    for key, value in apart:
        yield PodTerm(True, (Expression(key, "In", (value,)), *same_job), HOSTNAME_LABEL, None)


def _node_terms(
    job: Job, cluster: JobNodes, pe: Pe, hosts: Sequence[ResolvedHost], avoided: Sequence[str], exclusive: bool
) -> Iterator[RequiredNodeTerm]:
    bound = False
    for target in hosts:
        term = _node_term(job, cluster, target, declared_by_pe=target.host in pe.hosts)
        if term is not None:
            bound = bound or (len(term.alternatives) == 1 and term.alternatives[0][0].field)
            yield term
    if avoided and not bound:
        yield RequiredNodeTerm((tuple(Expression(_NAME_FIELD, "NotIn", (name,), field=True) for name in avoided),))
    if not exclusive and not untolerated_taints(
        (Taint(EXCLUSIVE_TAINT, "NoSchedule", job.name),), _template_tolerations(pe)
    ):
        exclusive_pools = [pool.name for pool in job.pools.values() if pool.sized and pool.exclusive]
        if exclusive_pools:
            yield RequiredNodeTerm(
                (tuple(Expression(member_key(job.name, name), "DoesNotExist") for name in exclusive_pools),)
            )


def _node_term(job: Job, cluster: JobNodes, target: ResolvedHost, declared_by_pe: bool) -> RequiredNodeTerm | None:
    """Return the node affinity that enforces a stream job's `host()` constraint, or None if none is needed."""
    if target.pinned and declared_by_pe:
        return None
    if target.pool:
        return RequiredNodeTerm(((Expression(member_key(job.name, target.pool, target.index), "In", (job.name,)),),))
    pool = job.pools.get(target.host.pool)
    if pool is not None and not pool.literal:
        return RequiredNodeTerm((tag_expressions(pool.tags),)) if pool.tags else None
    if pool is None and not target.pinned:
        return None  # the default pool
    indices = (
        [_single_node(target)]
        if pool is None or target.host.index is not None
        else map(cluster.find_node, pool.hosts)
    )
    names = [cluster.names[index] for index in indices if index is not None]
    return RequiredNodeTerm(tuple((Expression(_NAME_FIELD, "In", (name,), field=True),) for name in names))


def _single_node(target: ResolvedHost) -> int:
    return next(iter_nodes(target.nodes))


def _pinned_nodes(cluster: JobNodes, units: Sequence[Unit]) -> list[tuple[str, Unit]]:
    """Return (node name, group of co-located pods) for each `host()` constraint that pins a pod to a named node."""
    return [(cluster.names[_single_node(target)], unit) for unit in units for target in unit.hosts if target.pinned]


def _nodes_to_avoid(unit: Unit, pins: Sequence[tuple[str, Unit]]) -> list[str]:
    """Return the nodes that these PEs must avoid, because a pod that must run apart is pinned there."""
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
    return {"key": EXCLUSIVE_TAINT, "operator": "Equal", "value": job, "effect": "NoSchedule"}


def _template_tolerations(pe: Pe) -> tuple[Mapping[str, Any], ...]:
    return tuple((pe.template.get("spec") or {}).get("tolerations") or ())
