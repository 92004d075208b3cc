"""Say what to look into, for the causes that have no remedy or whose remedies are all blocked."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final, TypeGuard

from diagnosis.incidents.shortage_wording import SHORTAGE_WORDING
from diagnosis.problems.titles import advise_on_part, advise_on_place, advise_on_service
from diagnosis.proofs.changes import REVISION
from featurestore.numeric.coincidence import happens_only_during, to_periods
from featurestore.records.actions import ActionKind
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import Fact, FactKind, Replicas
from featurestore.records.findings import (
    Dependency,
    Finding,
    MemoryLimit,
    NodeFinding,
    NoisyNeighbour,
    OvercommittedNode,
    OwnLoad,
    OwnMemory,
    SlowReplica,
    SlowRollout,
    Subject,
    Unexplained,
    UnknownCause,
    WorkOutsidePods,
    show_path,
)
from featurestore.records.incidents import ResourceKind, SharedResource
from pipeline.formats import format_bytes, format_duration
from pipeline.times import format_time
from pipeline.workload_names import FOREIGN_WORKLOAD
from remedies.drafts import Draft, Option
from remedies.model import autoscalers
from remedies.model.cluster import kind_of
from remedies.options import exit_advice
from remedies.options.placement import drain_node
from remedies.options.resources import raise_memory_limit, reserve
from remedies.state import PlanState, join_names, list_victims, lost_seconds

#: The kind, the title and the reason, by cause.
_ADVICE: Final = {
    Cause.NEIGHBOUR: (
        ActionKind.REDUCE_USAGE,
        "Ask the owner of {aggressor} to spread its work or to move it; no safe change was found for {victims}.",
        "",
    ),
    Cause.CPU_LIMIT: (
        ActionKind.RAISE_LIMIT,
        "Review the CPU limits of {victims}; no safe change was found.",
        "Its latency rises while a limit throttles it.",
    ),
    Cause.SLOW_NODE: (ActionKind.DRAIN_NODE, "Examine {nodes}, but do not drain anything yet.", drain_node.REASON),
    Cause.OVERCOMMITTED_NODE: (
        ActionKind.CORRECT_REQUESTS,
        "Move pods off {nodes}, or add nodes.",
        "Latency rises with the load that many pods cause together.",
    ),
    Cause.CROWDING: (
        ActionKind.REDUCE_USAGE,
        "Lower the CPU load of the nodes: run less batch work at once, or try more nodes and measure again.",
        "Latency rises with the load that many pods cause together.",
    ),
    Cause.UNEXPLAINED: (
        ActionKind.CHECK_BACKEND,
        "Look for what {victims} share, such as a backend whose calls are not measured, or a change at those times.",
        "The data does not show that a neighbour, node, limit, rollout or load caused the slowdown.",
    ),
    Cause.SLOW_REPLICA: (
        ActionKind.MOVE_REPLICA,
        "Move the slow replicas of {victims} to other nodes.",
        "If they become faster there, the cause is the node or a steady neighbour on it.",
    ),
    Cause.ROLLOUT: (
        ActionKind.REVIEW_ROLLOUT,
        "Undo the rollout of {victims}, or repair what it changed.",
        "After its warm-up, the new revision was slower than the old one on comparable nodes at a similar load.",
    ),
}
#: The kind and the reason, for the causes that are a part of a request's time.
_PARTS: Final = {
    Cause.QUEUE: (ActionKind.RAISE_CONCURRENCY, "Its runs waited before they began, which no placement changes."),
    Cause.COLD_STARTS: (ActionKind.KEEP_WARM, "It lost more time to cold starts than is usual at that time of day."),
    Cause.OWN_WORK: (
        ActionKind.EXAMINE_WORKLOAD,
        "Each request needed more CPU time, and no neighbour explains that.",
    ),
}


def propose(state: PlanState, findings: Sequence[Finding]) -> Option:
    """Return an option without changes, which is always possible."""
    worst = findings[0]
    subjects = [finding.subject for finding in findings]
    if isinstance(worst, WorkOutsidePods | UnknownCause):
        return _advise_examination(state, worst, [each for each in findings if isinstance(each, NodeFinding)])
    if worst.cause in exit_advice.ADVICE:
        return exit_advice.propose(state, findings)
    if isinstance(worst, Dependency):
        return _advise_on_callee(state, worst, findings)
    findings = [each for each in findings if not isinstance(each, Dependency)]  # Callers have nothing to change.
    if worst.cause in _PARTS:
        kind, reason = _PARTS[worst.cause]
        shares = dict.fromkeys(subjects, 1.0)
        return Option(kind, advise_on_part(worst, worst.victim), Draft(state), shares, False, reason=reason)
    if isinstance(worst, Unexplained) and (replicas := _read_lost_replicas(worst.fact)):
        return _advise_replicas(state, worst.victim, replicas, dict.fromkeys(subjects, 1.0))
    if isinstance(worst, Unexplained):  # Its callers would get the same advice again.
        return replace(_advise_by_cause(state, findings), shares=dict.fromkeys(subjects, 1.0))
    if isinstance(worst, OwnLoad):
        return _advise_balancing(state, worst) if worst.origin else _advise_on_load(state, worst)
    if isinstance(worst, OwnMemory):
        return _advise_memory_request(state, worst)
    if isinstance(worst, MemoryLimit):
        healthy = worst.healthy_memory or 0.0
        above = f" to more than {format_bytes(healthy)}" if healthy > (worst.limit or 0.0) else ""
        title = f"Raise the memory limit and the request of {worst.victim}{above}, or find out why it needs more."
        reason = raise_memory_limit.explain(worst)
        return Option(ActionKind.RAISE_LIMIT, title, Draft(state), {worst.subject: 1.0}, False, reason=reason)
    if isinstance(worst, OvercommittedNode) and worst.is_joint_start and worst.kind is ResourceKind.COMPUTE:
        starters = [member.workload for member in worst.crowd if not state.is_foreign(member.workload)]
        if starters:
            title = f"Stagger the starts of {join_names(starters)}, or raise their requests so that they spread out."
            reason = f"{worst.node} ran short of {SharedResource(worst.resource).label}: {worst.detail}."
            return Option(
                ActionKind.REDUCE_USAGE, title, Draft(state), dict.fromkeys(subjects, 1.0), False, reason=reason
            )
    return _advise_by_cause(state, findings)


def is_within_pod(finding: Finding) -> TypeGuard[NoisyNeighbour]:
    """Return whether runs harm each other within one pod, so that no change of placement or requests helps."""
    return isinstance(finding, NoisyNeighbour) and finding.within_pod is not None


def propose_split(state: PlanState, finding: NoisyNeighbour) -> Option:
    """Advise to keep the runs apart that harm each other within one pod."""
    conflict = finding.within_pod
    assert conflict is not None
    title = f"Give {finding.victim} more workers or replicas, so that each handles fewer runs at once."
    if conflict.victims:
        title = (
            f"Give {conflict.culprit} workers of its own, or a Deployment of its own, so that it shares no pod with"
            f" {join_names(conflict.victims)}."
        )
    reason = "The runs are slow while they share a pod, so moving the pods does not help."
    return Option(ActionKind.SPLIT_WORK, title, Draft(state), {finding.subject: 1.0}, False, reason=reason)


def _advise_by_cause(state: PlanState, findings: Sequence[Finding]) -> Option:
    """Use the advice in `_ADVICE`, unless more is known or the reader is a team that cannot follow it."""
    worst = findings[0]
    subjects = [finding.subject for finding in findings]
    cause = subjects[0].cause
    aggressor = subjects[0].aggressor
    nodes = [subject.node for subject in subjects]
    kind, title, reason = _ADVICE[cause]
    topic: tuple[str, ...] = (cause,)
    is_dead_end = False
    named = (name for each in findings if isinstance(each, SlowReplica | Unexplained) for name in each.suspects)
    suspects = [name for name in dict.fromkeys(named) if not state.is_foreign(name)]
    if suspects and isinstance(worst, Unexplained):
        title = f"Check whether {_join_suspects(suspects)} loads a backend of {{victims}}."
        reason = "Its runs began and ended with the slow times. Shift its schedule, and see whether they follow."
        topic += tuple(suspects)
    elif suspects and isinstance(worst, SlowReplica):
        kind = ActionKind.EXAMINE_NODE
        title = f"Check whether {_join_suspects(suspects)} slows down {{victims}} on {{nodes}}."
        reason = "Its usage grew while the replica was slow. Pause or move it, and see whether the replica recovers."
        topic += (*suspects, *nodes)
    elif isinstance(worst, Unexplained) and worst.fact:
        title = advise_on_place(worst.victim, worst.fact)
        reason = "That changed at the time of the harm, but the data does not prove that it was the cause."
        topic += (worst.victim,)
    elif isinstance(worst, Unexplained) and len(list_victims(findings)) == 1:
        title = advise_on_service(worst.victim, None)
    elif isinstance(worst, SlowRollout) and worst.revisions:
        title = _advise_rollback(state, worst)
    elif isinstance(worst, SlowReplica) and worst.origin and not state.team:
        title = (
            f"Move the replicas of {{victims}} off {{nodes}}, where {_escape(worst.origin)}, or replace those nodes."
        )
        reason = "No fast replica runs on such a node. If the moved ones become faster, that difference is the cause."
    elif aggressor and list_victims(findings) == [aggressor]:
        title = "Spread the replicas of {victims} over more nodes, or run fewer at once."
        if state.cluster.is_spread(aggressor):
            title = "Run fewer replicas of {victims} at once, or add nodes."
    elif aggressor and state.is_foreign(aggressor):
        title = "Ask the platform team to protect {victims}; no safe change was found in this namespace."
        topic += (FOREIGN_WORKLOAD,)
        is_dead_end = True
    elif kind in (ActionKind.DRAIN_NODE, ActionKind.CORRECT_REQUESTS):
        topic += tuple(dict.fromkeys(nodes))
        if state.team:
            title = "Ask the platform team to examine {nodes}."
    elif cause in (Cause.NEIGHBOUR, Cause.CPU_LIMIT):
        topic += (aggressor,)
        is_dead_end = True
    if isinstance(worst, NodeFinding) and worst.slowdown is None and worst.resource:
        reason = f"{worst.node} ran short of {SharedResource(worst.resource).label}: {worst.detail}."
    others = [name for name in list_victims(findings) if name != aggressor]
    victims = join_names(others or list_victims(findings))
    title = title.format(victims=victims, nodes=join_names(nodes), aggressor=aggressor)
    shares = dict.fromkeys(subjects, 1.0)
    return Option(
        kind, title, Draft(state), shares, is_predicted=False, reason=reason, is_dead_end=is_dead_end, topic=topic
    )


def _advise_rollback(state: PlanState, finding: SlowRollout) -> str:
    """Give no command, because only the owner knows whether the old revision can still read the data."""
    slow = finding.revisions[-1]
    steps = [each.values.get(REVISION) for each in state.findings.changes if each.target == finding.victim]
    earlier = [old for old, new in filter(None, steps) if new == slow.revision]
    target = f" to the revision {earlier[-1]}" if earlier else ""
    return f"Roll back {{victims}}{target}, or repair what the rollout at {format_time(slow.start)} changed."


def _join_suspects(names: Sequence[str]) -> str:
    """Join names for a verb in the singular."""
    return " or ".join(names)


def _escape(text: str) -> str:
    """Protect a node's own text from `str.format`."""
    return text.replace("{", "{{").replace("}", "}}")


def describe_remainder(state: PlanState, rollouts: float) -> Option:
    """Stand in for the actions that the plan did not reach within its number of rollouts."""
    count = len(state.unresolved)
    findings = "1 finding has" if count == 1 else f"{count:,} findings have"
    title = f"{findings} no action yet, for {join_names(list_victims(state.unresolved))}."
    reason = (
        f"The plan stopped after {rollouts:,.0f} simulated rollouts. Its other actions are complete. Apply them, and"
        " the next plan continues here, or scan with --namespace or --workload."
    )
    shares = {finding.subject: 1.0 for finding in state.unresolved}
    return Option(ActionKind.PLAN_AGAIN, title, Draft(state), shares, is_predicted=False, reason=reason)


def _advise_examination(
    state: PlanState, worst: WorkOutsidePods | UnknownCause, findings: Sequence[NodeFinding]
) -> Option:
    """Name the next thing to look at. No pod is proven guilty, so nothing is changed."""
    nodes = join_names(sorted(finding.node for finding in findings))
    suspects = _join_suspects([name for name in worst.suspects if not state.is_foreign(name)])
    wording = SHORTAGE_WORDING.get(worst.resource)
    reason = f"{worst.detail[:1].upper()}{worst.detail[1:]}."
    if wording:
        reason = f"{worst.node} {wording.shortage}. {reason}"
    if state.team:
        title = f"Ask the platform team to examine {nodes}."
    elif isinstance(worst, WorkOutsidePods) and suspects:
        title = f"Make the image of {suspects} smaller, limit parallel image pulls, or give {nodes} faster disks."
    elif worst.origin:
        title = f"Limit {worst.origin} on {nodes}, or run it at a quieter time."
    elif wording and suspects:
        title = f"Check whether {suspects} takes the {SharedResource(worst.resource).label} on {nodes}."
        reason += f" {wording.next_step}"
    elif wording:
        title = f"Find what takes the {SharedResource(worst.resource).label} on {nodes}. {wording.next_step}"
    else:
        victims = sorted({finding.victim for finding in findings})
        title = f"Compare the logs of {join_names(victims)} from just before they exited."
    shares = {finding.subject: 1.0 for finding in findings}
    topic = (nodes,) if state.team else ()
    return Option(
        ActionKind.EXAMINE_NODE, title, Draft(state), shares, is_predicted=False, reason=reason, topic=topic
    )


def _advise_on_callee(state: PlanState, worst: Dependency, findings: Sequence[Finding]) -> Option:
    """Point to the origin of inherited delay. A team learns nothing about one that is not its own."""
    *callers, origin = show_path(worst.path, worst.address, lambda name: not state.is_foreign(name))
    fact = worst.fact if origin == worst.path[-1] else None
    shares = {finding.subject: 1.0 for finding in findings}
    if replicas := _read_lost_replicas(fact):
        return _advise_replicas(state, origin, replicas, shares)
    title = advise_on_place(origin, fact)
    reason = f"The calls of {callers[-1]} to it took longer. More replicas of the callers would only wait as well."
    topic = (worst.cause, origin)
    return Option(
        ActionKind.CHECK_BACKEND, title, Draft(state), shares, is_predicted=False, reason=reason, topic=topic
    )


def _read_lost_replicas(fact: Fact | None) -> Replicas | None:
    return fact.replicas if fact and fact.kind is FactKind.REPLICAS else None


def _advise_on_load(state: PlanState, finding: OwnLoad) -> Option:
    """Advise more replicas, unless the workload lost more time in its calls while it was slow."""
    shares = {finding.subject: 1.0}
    for calls in state.findings.other_causes:
        if not isinstance(calls, Dependency) or calls.victim != finding.victim:
            continue
        periods = to_periods(finding.periods)
        if lost_seconds(calls) > lost_seconds(finding) and happens_only_during(periods, to_periods(calls.periods)):
            callee = show_path(calls.path, calls.address, lambda name: not state.is_foreign(name))[1]
            title = f"Fix the slow calls of {finding.victim} to {callee} before you add replicas."
            reason = "It lost more time in those calls, and more replicas would send even more of them at once."
            return Option(ActionKind.CHECK_BACKEND, title, Draft(state), shares, False, reason=reason)
    return _advise_replicas(state, finding.victim, finding.replicas, shares)


def _advise_replicas(
    state: PlanState, workload: str, replicas: Replicas | None, shares: Mapping[Subject, float]
) -> Option:
    """Name the number of replicas, and the object that decides it."""
    amount = f"{replicas.needed:,} replicas" if replicas else "more replicas"
    target = f"{amount} of {workload} instead of {replicas.actual:,}" if replicas else f"{amount} of {workload}"
    title = f"Run {target} at such times."
    if autoscaler := next(iter(autoscalers.list_horizontal(state.cluster, workload)), None):
        most = autoscaler["spec"].get("maxReplicas", 0)
        is_at_maximum = replicas is not None and replicas.needed > most
        means = (
            f"raise its maxReplicas from {most}" if is_at_maximum else "lower its target, or raise its minReplicas"
        )
        title = f"Let the autoscaler {autoscaler['metadata']['name']} run {target} at such times: {means}."
    elif kind_of(workload) in ("StatefulSet", "DaemonSet"):
        title = f"Send fewer requests to {workload} or, if further replicas can share its work, run {amount}."
    return Option(
        ActionKind.ADD_REPLICAS,
        title,
        Draft(state),
        shares,
        is_predicted=False,
        doubt="the data shows only that each replica would have its usual load again",
        cost="Each further replica reserves its requests.",
        reason="It was slow while each replica had more requests than usual.",
        risks=["If it waits for a backend whose calls are not measured, more replicas can make that backend slower."],
        topic=(workload,),
    )


def _advise_balancing(state: PlanState, finding: OwnLoad) -> Option:
    title = f"Balance the requests of {finding.victim} over its replicas, for example by a maximum connection age."
    reason = (
        f"It is slow because of {finding.origin}, so more replicas would stay idle. A Service balances connections,"
        " not requests: look for gRPC or keep-alive clients, session affinity, or one busy key."
    )
    return Option(ActionKind.BALANCE_TRAFFIC, title, Draft(state), {finding.subject: 1.0}, False, reason=reason)


def _advise_memory_request(state: PlanState, finding: OwnMemory) -> Option:
    """Give no command, because the pod may leak, or no safe request was found."""
    usage = finding.usage
    assert usage is not None and usage.after is not None
    if reserve.is_leak(finding):
        title = f"Fix the memory leak of {finding.victim}, and until then set a memory limit above its usual usage."
        reason = f"It kept growing for {format_duration(usage.growth_s or 0.0)}, so no request would be enough."
        return Option(ActionKind.REDUCE_USAGE, title, Draft(state), {finding.subject: 1.0}, False, reason=reason)
    peak = format_bytes(max(usage.after / usage.pods, state.memory_peaks.get(finding.victim, 0.0)))
    title = f"Raise the memory request of {finding.victim} to more than {peak}, or find out why it grows."
    reason = "It needs more memory than its node has left, and the scheduler counts only its request."
    return Option(ActionKind.RAISE_REQUEST, title, Draft(state), {finding.subject: 1.0}, False, reason=reason)
