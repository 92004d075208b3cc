"""Give an aggressor tainted nodes of its own or, if it cannot move, give them to its worst victim.

The workload prefers the new nodes and does not require them, so its pods never stay Pending for lack of them.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from msgspec import structs

from featurestore.finding_records import ActionKind, Change
from featurestore.findings.records import IncidentPair, NoisyNeighbour
from pipeline.formats import format_cores
from pipeline.records import Node, Taint
from pipeline.workload_names import WorkloadName
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.replica_spreading import ZONE
from rules.framework.advice import Json
from rules.remedies.autoscalers import count_max_replicas
from rules.remedies.cluster import POLICY, kind_of
from rules.remedies.edits import require_order, set_placement
from rules.remedies.patches import read_mapping
from rules.remedies.rollout import PREFERRED
from rules.remedies.safety import MIN_SPREAD
from rules.remedies.state import (
    Blocked,
    Draft,
    Option,
    PlanState,
    count_nodes,
    importance,
    join_names,
    list_victims,
    share_on_node,
)
from rules.view.labels import label_value

#: The key of the new nodes' label and taint.
_KEY: Final = f"{POLICY.label_prefix}/dedicated"
#: Up to this many nodes are added to the estimate, if the rollout needs them.
_MAX_EXTRA_NODES: Final = 3
#: A new node must recover this many seconds of request time or waiting in a day, or end kills or errors.
_MIN_GAIN_S: Final = 60


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Propose the fewest new nodes on which all pods of one side end up."""
    aggressor = findings[0].aggressor
    separable = _select_separable(findings)
    if not separable:
        return None
    if all(isinstance(pair, IncidentPair) and len(pair.times) == 1 and not pair.rank for pair in separable):
        raise Blocked("a single incident does not justify new nodes")
    try:
        return _dedicate(state, aggressor, list_victims(separable), separable)
    except Blocked:
        victim = separable[0].victim
        suffered = _select_separable(state.list_suffered_by(victim))
        with suppress(Blocked):
            return _dedicate(state, victim, [each.aggressor for each in suffered], suffered)
        raise


def _select_separable(findings: Sequence[NoisyNeighbour]) -> list[NoisyNeighbour]:
    """Leave out the pairs that would meet on the new nodes too."""
    distinct = [each for each in findings if each.victim != each.aggressor]
    return [each for each in distinct if "DaemonSet" not in (kind_of(each.victim), kind_of(each.aggressor))]


def _dedicate(state: PlanState, workload: str, avoid: Sequence[str], findings: Sequence[NoisyNeighbour]) -> Option:
    """Find the number of nodes by playing the rollout."""
    pods = state.count_pods(workload)
    examples = _list_example_nodes(state, workload, findings[0])
    if examples:
        per_node = _count_pods_per_node(state, workload, examples[0])
        count, draft = _fit_pool(state, workload, avoid, examples, math.ceil(pods / per_node))
        most = math.ceil(count_max_replicas(state.cluster, workload) / per_node)
        cpus = examples[0].capacity["cpu"]
        unit = "CPU" if cpus == 1 else "CPUs"
        cost = f"{count_nodes(count)} with {format_cores(cpus)} {unit} each."
        if most > count:
            cost += f" At its autoscaler's maximum it needs {most:,}; pods that do not fit run on shared nodes."
    else:
        count = pods
        draft = _move_to_pool(state, workload, avoid)
        cost = f"Up to {count_nodes(count)}, one for each pod."

    missing = count - len(_list_pool(state, workload))
    if missing > 0:
        if sum(map(importance, findings)) < missing * _MIN_GAIN_S:
            raise Blocked(f"the measured loss does not justify {count_nodes(missing)} more")
        changes = (_describe_new_nodes(workload, missing, examples), *draft.changes)
        draft = replace(draft, notes=(*_warn_of_selectors(state, workload), *draft.notes))
        # The commands of later actions must not count on nodes that do not exist yet.
        draft = require_order(replace(draft, state=state, changes=changes))
    title = f"Give {workload} {count_nodes(count)} of its own."
    return Option(ActionKind.DEDICATE_NODES, title, draft, share_on_node(findings), cost=cost)


def _warn_of_selectors(state: PlanState, workload: str) -> Iterator[str]:
    spec = state.next_pod(workload)["spec"]
    selectors = [f"the nodeSelector {key}={value}" for key, value in read_mapping(spec, "nodeSelector").items()]
    if read_mapping(spec, "affinity", "nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution"):
        selectors.append("the required node affinity")
    for selector in selectors:
        yield f"Unless the new nodes match {selector} of {workload}, it must be changed too, or they stay empty."


def _name_pool(workload: str) -> str:
    namespace, _, name = WorkloadName.parse(workload)
    return label_value(f"{namespace}-{name}")


def _list_pool(state: PlanState, workload: str) -> list[Node]:
    """Return the nodes that already have the workload's label and taint."""
    taint = Taint(_KEY, "NoSchedule", _name_pool(workload))
    tainted = [node for node in state.cluster.state.nodes if taint in node.taints]
    return [node for node in tainted if node.labels.get(_KEY) == taint.value]


def _list_example_nodes(state: PlanState, workload: str, finding: NoisyNeighbour) -> list[Node]:
    """Return one of the workload's nodes for each of its zones, as a pattern for the new ones."""
    if not state.cluster.has_manifest(workload):
        return []
    names = state.cluster.nodes_of(workload)
    if not names and finding.contention:
        names = finding.contention.nodes
    nodes = state.cluster.state.nodes
    used = [node for node in nodes if node.name in names]
    by_zone: dict[str | None, Node] = {}
    for node in used or nodes:
        by_zone.setdefault(node.labels.get(ZONE), node)
    return list(by_zone.values())


def _count_pods_per_node(state: PlanState, workload: str, node: Node) -> int:
    cores = max(state.request_of(workload), 0.001)
    if usage := state.usage.get(workload):
        cores = max(cores, usage.busy_cores)
    return max(math.floor(node.allocatable["cpu"] / cores), 1)


def _fit_pool(
    state: PlanState, workload: str, avoid: Sequence[str], examples: Sequence[Node], estimate: int
) -> tuple[int, Draft]:
    """Return the smallest number of nodes from the estimate upwards with which the rollout works, and its draft."""
    current_nodes, _ = state.cluster.count_spread(workload)
    fewest = max(estimate, math.ceil(MIN_SPREAD * current_nodes), 1)
    most = fewest + _MAX_EXTRA_NODES
    for count in range(fewest, most):
        with suppress(Blocked):
            return count, _move_to_pool(_add_nodes(state, workload, examples, count), workload, avoid)
    return most, _move_to_pool(_add_nodes(state, workload, examples, most), workload, avoid)


def _add_nodes(state: PlanState, workload: str, examples: Sequence[Node], count: int) -> PlanState:
    pool = _name_pool(workload)
    nodes = list(state.cluster.state.nodes)
    for number in range(len(_list_pool(state, workload)), count):
        example = examples[number % len(examples)]
        name = f"new node {number}"
        labels = {**example.labels, HOSTNAME: name, _KEY: pool}
        taints = (Taint(_KEY, "NoSchedule", pool),)
        nodes.append(structs.replace(example, name=name, labels=labels, taints=taints, schedulable=True, ready=True))
    return replace(state, cluster=state.cluster.with_nodes(nodes))


def _move_to_pool(state: PlanState, workload: str, avoid: Sequence[str]) -> Draft:
    pool = _name_pool(workload)
    placement = _build_placement(state.next_pod(workload)["spec"], pool)
    summary = f"toleration and preferred node affinity for {_KEY}={pool}"
    draft = set_placement(Draft(state), workload, placement, avoid, summary)
    names = {node.name for node in _list_pool(state, workload)}
    if not names.issuperset(draft.state.cluster.nodes_of(workload)):
        raise Blocked(f"some pods of {workload} would not move to new nodes")
    return draft


def _build_placement(spec: Json, pool: str) -> Json:
    toleration = {"key": _KEY, "operator": "Equal", "value": pool, "effect": "NoSchedule"}
    requirement = {"key": _KEY, "operator": "In", "values": [pool]}
    term = {"weight": 100, "preference": {"matchExpressions": [requirement]}}
    tolerations = _append_once(spec.get("tolerations"), toleration)
    node_affinity = read_mapping(spec, "affinity", "nodeAffinity")
    terms = _append_once(node_affinity.get(PREFERRED), term)
    return {"tolerations": tolerations, "affinity": {"nodeAffinity": {PREFERRED: terms}}}


def _append_once(entries: list[Json] | None, entry: Json) -> list[Json]:
    others = [each for each in entries or () if each != entry]
    return [*others, entry]


def _describe_new_nodes(workload: str, count: int, examples: Sequence[Node]) -> Change:
    label = f"{_KEY}={_name_pool(workload)}"
    summary = f"add {count_nodes(count)}"
    if examples:
        summary += f" like {join_names(node.name for node in examples[:count])}"
    summary += f", with the label {label} and the taint {label}:NoSchedule"
    return Change("nodes", summary, undo="Remove the nodes.")
