"""Judge whether one workload fits and whether it is safe, and combine both into yes, risky, no or unknown."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from msgspec import structs

from featurestore.records.interference_classes import describe_profile
from featurestore.records.risks import Answer, Outlook, Risk, RiskKind
from pipeline.formats import format_bytes
from pipeline.workload_names import may_be_same
from remedies.outlook.admission import describe_pod_security, list_unchecked_keys, list_unread_objects
from remedies.outlook.cluster import read_table, with_state, with_tables
from remedies.outlook.node_risks import name_risk
from remedies.outlook.replicas import ReplicaPlacement, count_new_nodes, list_obstacles, may_preempt
from remedies.outlook.turn import Turn
from remedies.outlook.validity import find_rejection, list_omissions
from remedies.state import count_nodes, join_names
from rules.affinity.recommendation_warnings import list_autoscalers
from rules.plugins.no_history import has_history
from rules.recommend import RankedNode


class _Fit(NamedTuple):
    """Whether all pods would start, or None if that is unknown, and why."""

    fits: bool | None
    reason: str
    unchecked: Sequence[str] = ()
    new_nodes: int = 0


def judge_turn(turn: Turn, missing_history: str) -> Outlook:
    """Return the outlook without its advice. `missing_history` is a clause on why safety cannot be judged, or ""."""
    placement = turn.placement
    fit = _judge_fit(turn)
    if doubts := [*turn.member.doubts, *list_omissions(turn)]:
        fit = fit._replace(unchecked=[*doubts, *fit.unchecked])
        if fit.fits is not False:
            fit = fit._replace(fits=None, reason=doubts[0])
    risks = turn.risks
    is_crowded_out = fit.fits is False and turn.member.is_transient and _fits_alone(turn)
    if rejection := find_rejection(turn):
        fit = fit._replace(fits=False, reason=f"The API server would reject it: {rejection}.")
        is_crowded_out = False
    if is_crowded_out:
        text = f"Beside the other pods, it may have to wait or fail. {fit.reason}"
        risks = [Risk(RiskKind.CAPACITY, turn.replicas.workload, [], text), *risks]
    blind_spot = _find_blind_spot(turn, missing_history)
    subject = "Further risks were" if risks else "Safety was"
    unchecked = [*fit.unchecked, *([f"{subject} not checked, because {blind_spot}."] if blind_spot else [])]

    if fit.fits is False and not is_crowded_out:
        answer = Answer.NO
        reason = fit.reason
    elif risks:
        answer = Answer.RISKY
        reason = risks[0].text
    elif fit.fits is None:
        answer = Answer.UNKNOWN
        reason = fit.reason
    elif blind_spot:
        answer = Answer.UNKNOWN
        reason = unchecked[-1]
    else:
        answer = Answer.YES
        reason = f"{fit.reason} No risk is known on the nodes that the scheduler would choose."
    if keys := list_unchecked_keys(turn.replicas, turn.cluster):
        unchecked.append(f"The namespace's quota on {join_names(keys)} was not checked.")
    if placement.wanted:
        unchecked += list_unread_objects(turn.replicas, turn.before)
    if answer is Answer.RISKY and fit.fits is None and fit.reason not in unchecked:
        unchecked.insert(0, fit.reason)

    is_safe = None
    if risks:
        is_safe = False
    elif not blind_spot and not placement.pending and not rejection:
        is_safe = True
    names = turn.cluster.view.nodes.names
    return Outlook(
        workload=turn.replicas.workload,
        answer=answer,
        reason=reason,
        fits=fit.fits,
        is_safe=is_safe,
        replicas=placement.wanted,
        placed=0 if rejection else placement.placed,
        nodes=[] if rejection else [names[node] for node in np.flatnonzero(placement.counts).tolist()],
        new_nodes=fit.new_nodes,
        risks=risks,
        unchecked=unchecked,
        notes=list(_list_notes(turn)),
    )


def _judge_fit(turn: Turn) -> _Fit:
    """The first case that applies decides."""
    cluster = turn.cluster
    placement = turn.placement
    if not len(cluster.view.nodes):
        return _Fit(None, "No node is known; run colocate collect and colocate learn.")
    if not placement.wanted:
        return _Fit(True, "It would start no pod.")
    summary = _describe_fit(placement)
    if turn.admission.pods < placement.wanted:
        return _Fit(False, f"{summary}: {turn.admission.obstacle}.")
    unchecked = list(turn.list_unmodelled())
    if pod_security := describe_pod_security(turn.replicas, turn.before):
        unchecked.insert(0, pod_security)
    if other_rules := list(turn.list_other_rules()):
        return _Fit(None, other_rules[0], [*other_rules, *unchecked])
    if not placement.pending:
        return _Fit(None, unchecked[0], unchecked) if unchecked else _Fit(True, f"{summary}.")
    if may_preempt(turn.replicas, cluster):
        return _Fit(None, f"{summary}, unless the scheduler preempts pods of a lower priority.", unchecked)
    if autoscaler := " or ".join(list_autoscalers(cluster.view)):
        if count := count_new_nodes(turn.replicas, cluster, placement.pending):
            reason = f"{summary} now, and {autoscaler} would add about {count_nodes(count)} if its limits allow."
            return _Fit(None, reason, unchecked, count)
        unchecked.append(f"It was not checked whether {autoscaler} can add another type of node.")
    obstacles = "; ".join(list_obstacles(turn.replicas, cluster, placement))
    return _Fit(False, f"{summary}: {obstacles}.", unchecked)


def _describe_fit(placement: ReplicaPlacement) -> str:
    if placement.wanted == 1:
        return "The pod does not fit" if placement.pending else "The pod fits"
    if placement.pending:
        return f"{placement.placed:,} of {placement.wanted:,} replicas fit"
    return f"All {placement.wanted:,} replicas fit"


def _fits_alone(turn: Turn) -> bool:
    """Return whether the pods would start if the cluster had no others."""
    empty = with_tables(turn.before, placements=read_table(turn.before, "placements").slice(0, 0))
    return not replace(turn, before=with_state(empty, pods={})).placement.pending


def _find_blind_spot(turn: Turn, missing_history: str) -> str:
    """Return a clause on what could hide a risk, or ""."""
    if not turn.placement.wanted:
        return ""
    if missing_history:
        return missing_history
    workload = turn.replicas.workload
    if workload not in turn.usage.memory_peaks:
        for other in turn.usage.memory_peaks:
            if may_be_same(workload, other):
                return f"its history may be that of {other!r}; import that history under the workload's full name"
    if not _is_measured(turn):
        return "the workload has no history and no imported profile"
    if conflicts := turn.node_risks.find_predicted_conflicts(turn.placement.most):
        return f"a class is only predicted: {conflicts[0].text.removesuffix('.')}"
    unmeasured = np.flatnonzero((turn.placement.most > 0) & ~turn.usage.is_measured)
    if len(unmeasured):
        names = join_names(turn.cluster.view.nodes.names[node] for node in unmeasured.tolist())
        return f"the recent memory usage on {names} is not known; run colocate doctor"
    return ""


def _is_measured(turn: Turn) -> bool:
    """Return whether the workload has usage, runs, pairs or a class."""
    identity = turn.member.evaluation.request.identity
    view = turn.member.evaluation.view
    if turn.replicas.workload in turn.usage.cpu or has_history(identity.function, view):
        return True
    with_usage = view.snapshot.tables["workload_cpu"]["workload"].to_pylist()
    return identity.name in view.snapshot.profiles or not {identity.name, turn.replicas.workload}.isdisjoint(
        with_usage
    )


def _list_notes(turn: Turn) -> Iterator[str]:
    identity = turn.member.evaluation.request.identity
    if identity.is_function:
        yield f"The pod runs the function {identity.name}."
    if profile := turn.node_risks.profile:
        yield f"Its class is {describe_profile(profile)}."
    has_nodes = len(turn.cluster.view.nodes) > 0
    if turn.replicas.count is None and has_nodes and not turn.placement.wanted:
        yield "The DaemonSet matches no node, so it would run nowhere; check its node selector and its tolerations."
    most = turn.placement.most
    if not most.any():
        return
    yield from turn.node_risks.list_notes(most)
    pod = turn.replicas.pod.record
    missing = [name for resource, name in (("cpu", "CPU"), ("memory", "memory")) if not pod.requests.get(resource)]
    if missing:
        yield f"The pod requests no {' or '.join(missing)}, so the scheduler reserves none for it."
    limit = pod.limits.get("memory", 0.0)
    can_overfill = (most > 0) & (limit > turn.node_risks.needs) & (most * limit > turn.node_risks.room)
    if can_overfill.any():
        yield f"A node could run out of memory if the pods grow to their limit of {format_bytes(limit)}."


def describe_nodes(turn: Turn, ranked: Sequence[RankedNode], *, is_stale: bool) -> Iterator[RankedNode]:
    """Add each node's present capacity, and the risks for its replicas or else a single one."""
    nodes = turn.member.evaluation.view.nodes
    is_ranked = np.isin(turn.cluster.view.nodes.names, [node.name for node in ranked])
    counts = np.where(is_ranked, np.maximum(turn.placement.most, 1), 0)
    risks = turn.node_risks.find(counts)
    for node in ranked:
        index = nodes.index[node.name]
        resources = [resource for resource in ("cpu", "memory") if resource in nodes.free]
        unrequested = {resource: max(float(nodes.free[resource][index]), 0.0) for resource in resources}
        unused = {} if is_stale else turn.usage.measure_unused(node.name)
        names = tuple(name_risk(risk) for risk in risks if node.name in risk.nodes)
        yield structs.replace(node, unrequested=unrequested, unused=unused, risks=names)
