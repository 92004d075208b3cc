"""Give an aggressor tainted nodes of its own or, if it cannot move, give them to its worst victim.

The workload prefers the new nodes and does not require them, so its pods never stay Pending for lack of them.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import cycle, islice
from typing import Final

from msgspec import structs

from featurestore.records.actions import ActionKind, Change
from featurestore.records.finding_parts import ContentionKind
from featurestore.records.findings import NoisyNeighbour
from featurestore.records.incidents import SharedResource
from featurestore.records.verdicts import Reason
from featurestore.schemas import WINDOW_MIN_EFFECT
from pipeline.formats import format_cores, format_number, format_share
from pipeline.records import Node, Taint
from pipeline.workload_names import WorkloadName
from remedies.drafts import Draft, Option
from remedies.edits import require_order, set_placement
from remedies.model.autoscalers import count_max_replicas
from remedies.model.cluster import POLICY, kind_of
from remedies.model.forecast import POOL_WEIGHT
from remedies.model.patches import read_mapping
from remedies.model.scores import PREFERRED
from remedies.safety import MIN_SPREAD
from remedies.state import (
    Blocked,
    PlanState,
    count_nodes,
    is_cpu_wait,
    is_disruptive,
    join_names,
    list_victims,
    lost_seconds,
    share_on_node,
    warrants_nodes,
)
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.replica_spreading import ZONE
from rules.framework.advice import Json
from rules.view.labels import label_value

#: The key of the new nodes' label and taint.
POOL_KEY: Final = f"{POLICY.label_prefix}/dedicated"
#: Up to this many nodes are added to the estimate, if the rollout needs them.
_MAX_EXTRA_NODES: Final = 3
#: A workload that uses less of each new node would leave even a node with one CPU 90 % idle.
_MIN_CORES_PER_NODE: Final = 0.1
#: A pool is large if it has more than two nodes, and more than this share of the cluster's nodes.
_LARGE_SHARE: Final = 0.2
#: The labels in which a provider puts the name of a node's pool. Nodes with another taint belong to another pool.
_POOL_LABELS: Final = frozenset(
    {
        "agentpool",
        "alpha.eksctl.io/nodegroup-name",
        "cloud.google.com/gke-nodepool",
        "doks.digitalocean.com/node-pool",
        "eks.amazonaws.com/nodegroup",
        "karpenter.sh/nodepool",
        "kops.k8s.io/instancegroup",
        "kubernetes.azure.com/agentpool",
    }
)
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Propose the fewest new nodes on which all pods of one side end up."""
    aggressor = findings[0].aggressor
    separable = _select_separable(findings)
    if not separable:
        return None
    if all(pair.reason == Reason.INCIDENT for pair in separable):
        raise Blocked("a single incident does not justify new nodes")
    try:
        return _dedicate(state, aggressor, list_victims(separable), separable)
    except Blocked:
        victim = separable[0].victim
        suffered = _select_separable(state.list_suffered_by(victim))
        if not all(map(state.has_left_culprit, suffered)):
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
        fewest = math.ceil(pods / per_node)
        if (missing := fewest - len(_list_pool(state, workload))) > 0:  # This can save the rollouts.
            _check_worth(state, workload, findings, missing)
        count, draft = _fit_pool(state, workload, avoid, examples, fewest)
        most = math.ceil(count_max_replicas(state.cluster, workload) / per_node)
        cpus = examples[0].capacity["cpu"]
        unit = "CPU" if cpus == 1 else "CPUs"
        cost = f"{count_nodes(count)} with {format_number(cpus)} {unit} each."
        if most > count:
            cost += f" At its autoscaler's maximum it needs {most:,}; pods that do not fit run on shared nodes."
    else:
        count = pods
        draft = _move_to_pool(state, workload, avoid)
        cost = f"Up to {count_nodes(count)}, one for each pod."

    missing = count - len(_list_pool(state, workload))
    if missing > 0:
        _check_worth(state, workload, findings, missing)
        changes = (_describe_new_nodes(state, workload, missing, examples), *draft.changes)
        draft = replace(draft, notes=(*draft.notes, *_list_savings(findings[0])))
        # The commands of later actions must not count on nodes that do not exist yet.
        draft = require_order(replace(draft, state=state, changes=changes))
    title = f"Give {workload} {count_nodes(count)} of its own."
    return Option(ActionKind.DEDICATE_NODES, title, draft, share_on_node(findings), cost=cost, nodes=max(missing, 0))


def _justifies_nodes(findings: Sequence[NoisyNeighbour]) -> bool:
    """Return whether a victim's loss would be a finding even if it were spread over the whole period."""
    losses = defaultdict[str, float](float)
    for finding in findings:
        losses[finding.victim] += _measure_mean_slowdown(finding)
    return max(losses.values()) >= WINDOW_MIN_EFFECT


def _check_worth(state: PlanState, workload: str, findings: Sequence[NoisyNeighbour], nodes: int) -> None:
    """Without kills or errors, new nodes need a loss that justifies them, and enough work."""
    if any(map(is_disruptive, findings)):
        return
    if not _justifies_nodes(findings):
        raise Blocked(
            f"no victim is {format_share(WINDOW_MIN_EFFECT)} slower over the whole period, which does not justify"
            f" {count_nodes(nodes)} more"
        )
    felt = [finding for finding in findings if warrants_nodes([finding])]
    if not felt or not _justifies_nodes(felt):
        raise Blocked("a finding with the severity info does not justify new nodes")
    is_large = nodes > max(_LARGE_SHARE * len(state.cluster.state.nodes), 2) and state.cluster.is_known
    if (state.load or is_large) and (account := state.findings.lost_time):
        # Each of many busy workloads would otherwise get nodes, where a few shared ones would help all services.
        is_minor = sum(map(lost_seconds, findings)) < account.cluster.total_s_per_day / 2
        if is_minor and all(finding.resource == SharedResource.CPU for finding in findings):
            raise Blocked("most of the services' delay has other causes, so shared nodes would help more")
    if usage := state.usage.get(workload):
        cores = usage.busy_cores * state.count_pods(workload)
        if cores < nodes * _MIN_CORES_PER_NODE:
            raise Blocked(f"{workload} uses only {format_cores(cores)} CPU, so new nodes would be almost idle")


def _measure_mean_slowdown(finding: NoisyNeighbour) -> float:
    """Return the slowdown over all of a victim's requests or time, including those without the aggressor."""
    harm = finding.harm
    if harm.has_loss:
        added_wait = (harm.wait or 0.0) - (harm.usual_wait or 0.0)
        return (harm.slowdown or added_wait) * (harm.request_share or harm.time_share or 1.0)
    if lost_seconds(finding) or finding.wait_s_per_day:
        return (finding.slowdown or 0.0) * (finding.affected_share or 1.0)
    return 0.0


def _list_savings(finding: NoisyNeighbour) -> Iterator[str]:
    """Yield what may cost less than the new nodes."""
    if finding.contention and finding.contention.kind is ContentionKind.UNKNOWN:
        yield (
            f"Before you add nodes, check the CPU pressure of {finding.victim}. Short bursts can fill a node that"
            " looks half idle, and a higher request may then be enough."
        )
    if finding.contention and is_cpu_wait(finding) and finding.contention.requests_cores is None:
        yield (
            f"The metrics do not show the earlier CPU requests. If you have just raised that of {finding.victim},"
            " wait for the result before you add nodes."
        )


def _name_pool(workload: str) -> str:
    namespace, _, name = WorkloadName.parse(workload)
    return label_value(f"{namespace}.{name}")


def _list_pool(state: PlanState, workload: str) -> list[Node]:
    """Return the nodes that already have the workload's label and taint."""
    taint = Taint(POOL_KEY, "NoSchedule", _name_pool(workload))
    tainted = [node for node in state.cluster.state.nodes if taint in node.taints]
    return [node for node in tainted if node.labels.get(POOL_KEY) == taint.value]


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
        labels = {**example.labels, HOSTNAME: name, POOL_KEY: pool}
        labels |= dict.fromkeys(_POOL_LABELS.intersection(labels), "new pool")
        taints = (Taint(POOL_KEY, "NoSchedule", pool),)
        nodes.append(structs.replace(example, name=name, labels=labels, taints=taints, schedulable=True, ready=True))
    return replace(state, cluster=state.cluster.with_nodes(nodes))


def _move_to_pool(state: PlanState, workload: str, avoid: Sequence[str]) -> Draft:
    pool = _name_pool(workload)
    placement = build_placement(state.next_pod(workload)["spec"], Taint(POOL_KEY, "NoSchedule", pool))
    summary = f"toleration and preferred node affinity for {POOL_KEY}={pool}"
    if _REQUIRED in placement["affinity"]["nodeAffinity"]:
        summary += ", and a required node affinity that allows both its present pool and the new nodes"
    draft = set_placement(Draft(state), workload, placement, avoid, summary)
    names = {node.name for node in _list_pool(state, workload)}
    if not names.issuperset(draft.state.cluster.nodes_of(workload)):
        raise Blocked(f"some pods of {workload} would not move to new nodes")
    return draft


def has_placement(spec: Json, taint: Taint) -> bool:
    """Return whether a pod's spec has the toleration and the preference that `build_placement` adds."""
    wanted = build_placement({}, taint)
    [toleration] = wanted["tolerations"]
    [term] = wanted["affinity"]["nodeAffinity"][PREFERRED]
    terms = read_mapping(spec, "affinity", "nodeAffinity").get(PREFERRED) or ()
    return toleration in (spec.get("tolerations") or ()) and term in terms


def build_placement(spec: Json, taint: Taint) -> Json:
    """Return the patch for a pod's spec that tolerates a pool's taint and prefers the label of the same name.

    New nodes are in another of the provider's node pools, so a pod that selects one is allowed both.
    """
    toleration = {"key": taint.key, "operator": "Equal", "value": taint.value, "effect": taint.effect}
    requirement = {"key": taint.key, "operator": "In", "values": [taint.value]}
    term = {"weight": POOL_WEIGHT, "preference": {"matchExpressions": [requirement]}}
    tolerations = _append_once(spec.get("tolerations"), toleration)
    node_affinity = read_mapping(spec, "affinity", "nodeAffinity")
    terms = _append_once(node_affinity.get(PREFERRED), term)
    placement: Json = {"tolerations": tolerations, "affinity": {"nodeAffinity": {PREFERRED: terms}}}
    if not _POOL_LABELS.isdisjoint(_list_selected_labels(spec)):
        placement["affinity"]["nodeAffinity"][_REQUIRED] = {"nodeSelectorTerms": _allow_both_pools(spec, requirement)}
    selector = read_mapping(spec, "nodeSelector")
    if removed := {key: None for key in selector if key in _POOL_LABELS}:
        placement["nodeSelector"] = None if len(removed) == len(selector) else removed
    return placement


def _list_required_terms(spec: Json) -> list[Json]:
    return read_mapping(spec, "affinity", "nodeAffinity", _REQUIRED).get("nodeSelectorTerms") or []


def _list_selected_labels(spec: Json) -> set[str]:
    keys = set(read_mapping(spec, "nodeSelector"))
    for term in _list_required_terms(spec):
        keys.update(expression["key"] for expression in term.get("matchExpressions") or ())
    return keys


def _allow_both_pools(spec: Json, in_new_pool: Json) -> list[Json]:
    """Return required terms that also replace the pool in the node selector, which cannot express alternatives."""
    selector = read_mapping(spec, "nodeSelector")
    in_old_pool = [
        {"key": key, "operator": "In", "values": [selector[key]]} for key in selector if key in _POOL_LABELS
    ]
    terms: list[Json] = []
    for term in _list_required_terms(spec) or [{}]:
        expressions = term.get("matchExpressions") or []
        others = [expression for expression in expressions if expression["key"] not in _POOL_LABELS]
        terms = _append_once(terms, term | {"matchExpressions": expressions + in_old_pool})
        terms = _append_once(terms, term | {"matchExpressions": _append_once(others, in_new_pool)})
    return terms


def _append_once(entries: list[Json] | None, entry: Json) -> list[Json]:
    others = [each for each in entries or () if each != entry]
    return [*others, entry]


def _describe_new_nodes(state: PlanState, workload: str, count: int, examples: Sequence[Node]) -> Change:
    label = f"{POOL_KEY}={_name_pool(workload)}"
    summary = f"add {count_nodes(count)}"
    if examples:
        summary += f" like {join_names(node.name for node in examples[:count])}"
    summary += f", with the label {label} and the taint {label}:NoSchedule"
    selected = _list_selected_labels(state.next_pod(workload)["spec"]) - _POOL_LABELS - {HOSTNAME, ZONE, POOL_KEY}
    for node in examples[:1]:
        if labels := [f"{key}={node.labels[key]}" for key in sorted(selected.intersection(node.labels))]:
            summary += f"; its pods also require {', '.join(labels)}"
    if len(examples) > 1:
        zones = Counter(node.labels.get(ZONE, "no zone") for node in islice(cycle(examples), count))
        summary += "; put " + ", ".join(f"{nodes} in {zone}" for zone, nodes in zones.items())
    return Change("nodes", summary, undo="Remove the nodes.")
