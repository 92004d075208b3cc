"""Brute-force oracles for host constraints: valid placements, and placements that a scheduler can produce.

Both follow the meaning of the constraints and the Kubernetes documentation, independently of the code under test.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import permutations, product
from typing import Any

from rules.hosts.model import Job, Pe, Pool
from rules.hosts.node_bitsets import HostNode

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PoolMembers = Mapping[str, tuple[str, ...]]
Placement = tuple[str, ...]


def valid_placements(job: Job, nodes: Sequence[HostNode], chosen: PoolMembers | None = None) -> Iterator[Placement]:
    """Yield every assignment of PEs to nodes that satisfies the job, for `chosen` or any pool members."""
    for choice in [chosen] if chosen is not None else _pool_choices(job, nodes):
        for assignment in product(*(_allowed_nodes(job, nodes, choice, pe) for pe in job.pes)):
            if _satisfies(job, choice, assignment):
                yield assignment


def _pool_choices(job: Job, nodes: Sequence[HostNode]) -> Iterator[PoolMembers]:
    for pool in job.pools.values():
        existing = [host for host in pool.hosts if any(node.node.name == host for node in nodes)]
        if existing != list(dict.fromkeys(pool.hosts)) or len(existing) != len(pool.hosts):
            return
        if pool.exclusive and pool.size is None:
            return
    sized = [pool for pool in job.pools.values() if pool.size is not None]
    clean = [entry.node for entry in nodes if entry.node.ready and not entry.node.taints]
    options = [permutations([n.name for n in clean if _has_tags(n.labels, pool)], pool.size) for pool in sized]
    for choice in product(*options):
        clash = any(
            (first.exclusive or other.exclusive) and set(first_nodes) & set(other_nodes)
            for index, (first, first_nodes) in enumerate(zip(sized, choice, strict=True))
            for other, other_nodes in list(zip(sized, choice, strict=True))[index + 1 :]
        )
        if not clash:
            yield {pool.name: first_nodes for pool, first_nodes in zip(sized, choice, strict=True)}


def _has_tags(labels: Mapping[str, str], pool: Pool) -> bool:
    if len(pool.tags) == 1:
        return labels.get("streams.ibm.com/hostpool") == pool.tags[0]
    return all(f"streams.ibm.com/hostpool.{tag}" in labels for tag in pool.tags)


def _allowed_nodes(job: Job, nodes: Sequence[HostNode], chosen: PoolMembers, pe: Pe) -> list[str]:
    """Return the nodes that one PE could use, ignoring the other PEs."""
    allowed = {entry.node.name for entry in nodes if entry.node.ready and not entry.node.taints}
    for operator in pe.operators:
        exlocations = [token for entry in pe.operators for token in entry.placement.exlocations]
        if len(operator.placement.hosts) > 1 or len(exlocations) != len(set(exlocations)):
            return []
        for host in operator.placement.hosts:
            pool = job.pools.get(host.pool)
            ordered = () if pool is None else pool.hosts or chosen.get(pool.name, ())
            if pool is None:
                allowed &= {host.name}
            elif host.index is not None:
                allowed &= {ordered[host.index]} if host.index < len(ordered) else set()
            else:
                allowed &= set(ordered) or {entry.node.name for entry in nodes if _has_tags(entry.node.labels, pool)}
    return sorted(allowed)


def _satisfies(job: Job, chosen: PoolMembers, assignment: Placement) -> bool:
    """Return whether an assignment satisfies the constraints between PEs."""
    group = _groups(job.pes)
    for index, (pe, name) in enumerate(zip(job.pes, assignment, strict=True)):
        for other, other_node in list(zip(job.pes, assignment, strict=True))[index + 1 :]:
            if name != other_node and set(pe.colocations) & set(other.colocations):
                return False
            if name == other_node and (pe.isolated or other.isolated or set(pe.exlocations) & set(other.exlocations)):
                return False
        for pool in job.pools.values():
            users = {
                group[position]
                for position, pe in enumerate(job.pes)
                if any(host.pool == pool.name for host in pe.hosts)
            }
            if pool.exclusive and name in chosen[pool.name] and group[index] not in users:
                return False
    return True


def _groups(pes: Sequence[Pe]) -> list[int]:
    """Return the transitive colocation group of each PE."""
    number = list(range(len(pes)))
    for _ in pes:
        for index, first in enumerate(pes):
            for other_index, other in enumerate(pes):
                if set(first.colocations) & set(other.colocations):
                    number[index] = number[other_index] = min(number[index], number[other_index])
    return number


def schedulable_placements(pods: Sequence[Mapping[str, Any]], nodes: Sequence[HostNode]) -> set[Placement]:
    """Return every placement that results from binding the pods one at a time in any order."""
    return {state for state in final_states(pods, nodes) if all(state)}


def final_states(pods: Sequence[Mapping[str, Any]], nodes: Sequence[HostNode]) -> set[Placement]:
    """Return every state in which the scheduler can bind no further pod. A dead end has "" for some pod."""
    final = set()
    start: tuple[str, ...] = ("",) * len(pods)
    seen, stack = {start}, [start]
    while stack:
        state = stack.pop()
        final.add(state)
        for number, pod in enumerate(pods):
            if state[number]:
                continue
            for node in nodes:
                after = (*state[:number], node.node.name, *state[number + 1 :])
                if _can_bind(pods, number, pod, node, state):
                    final.discard(state)
                    if after not in seen:
                        seen.add(after)
                        stack.append(after)
    return final


def _can_bind(pods: Sequence[Any], number: int, pod: Mapping[str, Any], node: HostNode, state: Placement) -> bool:
    spec = pod["spec"]
    if spec.get("nodeName"):
        return bool(spec["nodeName"] == node.node.name)  # bypasses the scheduler
    if not node.node.ready or not all(_tolerated(spec, taint) for taint in node.node.taints):
        return False
    affinity = spec.get("affinity", {})
    terms = affinity.get("nodeAffinity", {}).get(REQUIRED, {}).get("nodeSelectorTerms")
    if terms is not None and not any(_node_matches(term, node) for term in terms):
        return False
    others = [(pods[index], bound_to) for index, bound_to in enumerate(state) if bound_to and index != number]
    on_node = [other for other, bound_to in others if bound_to == node.node.name]
    together = affinity.get("podAffinity", {}).get(REQUIRED, [])
    if together and not any(all(_selects(term, other) for term in together) for other in on_node):
        anywhere = any(all(_selects(term, other) for term in together) for other, _ in others)
        if anywhere or not all(_selects(term, pod) for term in together):
            return False
    if any(_selects(term, other) for term in _anti_affinity_terms(pod) for other in on_node):
        return False
    return not any(_selects(term, pod) for other in on_node for term in _anti_affinity_terms(other))


def _anti_affinity_terms(pod: Mapping[str, Any]) -> list[Any]:
    terms: list[Any] = pod["spec"].get("affinity", {}).get("podAntiAffinity", {}).get(REQUIRED, [])
    return terms


def _tolerated(spec: Mapping[str, Any], taint: Any) -> bool:
    wanted = {"key": taint.key, "operator": "Equal", "value": taint.value, "effect": taint.effect}
    return wanted in spec.get("tolerations", [])


def _selects(term: Mapping[str, Any], pod: Mapping[str, Any]) -> bool:
    return all(
        _expression_matches(expression, pod["metadata"]["labels"])
        for expression in term["labelSelector"]["matchExpressions"]
    )


def _node_matches(term: Mapping[str, Any], node: HostNode) -> bool:
    named = {"metadata.name": node.node.name}
    return all(
        _expression_matches(expression, node.node.labels) for expression in term.get("matchExpressions", [])
    ) and all(_expression_matches(expression, named) for expression in term.get("matchFields", []))


def _expression_matches(expression: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    value = labels.get(expression["key"])
    return {
        "In": value in expression.get("values", []),
        "NotIn": value not in expression.get("values", []),
        "Exists": value is not None,
        "DoesNotExist": value is None,
    }[str(expression["operator"])]
