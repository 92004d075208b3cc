"""Word the chosen option as an action of the plan: its reason, gain, cost and warnings."""

import hashlib
import math
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from statistics import median
from typing import Final

from msgspec.structs import replace

from featurestore.records.actions import Action, ActionKind, Change, ComparedOption
from featurestore.records.finding_parts import ContentionKind, FindingState
from featurestore.records.findings import Finding, NoisyNeighbour
from featurestore.records.incidents import SharedResource
from featurestore.records.verdicts import Signal
from pipeline.formats import format_change, format_cores, format_duration_change
from pipeline.workload_names import FOREIGN_WORKLOAD, replace_names
from remedies.cpu_weights import build_model
from remedies.drafts import Draft, Option
from remedies.model.autoscalers import count_max_replicas
from remedies.options.resources.reserve import list_memory_notes
from remedies.options.restraint_table import RESTRAINTS
from remedies.state import PlanState, count_nodes, is_disruptive, join_names, list_victims

_REASONS: Final = {
    ContentionKind.CPU_WAIT: "{victim} waits for a CPU: {evidence}.",
    ContentionKind.OTHER: "{victim} does not mainly wait for a CPU, so requests would not help: {evidence}.",
    ContentionKind.UNKNOWN: "The data cannot tell whether {victim} waits for a CPU: {evidence}.",
}
_MECHANISMS: Final = {
    ActionKind.RAISE_REQUEST: (
        "A CPU request is also a weight: on a full node, pods get CPU in proportion to their requests, so a request"
        " above the usage shortens the wait."
    ),
    ActionKind.LOWER_REQUEST: "A CPU request is also a weight: on a full node, a pod with a lower one gives way.",
    ActionKind.CORRECT_REQUESTS: "The scheduler counts only requests, and overfills a node if they are too low.",
    ActionKind.RAISE_LIMIT: "A container that reaches its CPU limit has to pause, even if its node has idle CPUs.",
    ActionKind.SEPARATE: "Pods on different nodes share no CPUs, caches, memory or local disks.",
    ActionKind.DEDICATE_NODES: "A taint keeps other pods off the new nodes, and an affinity sends it there.",
    ActionKind.ADD_NODES: "With more nodes, all pods can request the CPU that they use.",
    ActionKind.DRAIN_NODE: "The slowness belongs to the node, so it ends for the pods that leave.",
}
_UNKNOWN_COST: Final = "Unknown, because the owner chooses the change."
_NO_COST: Final = "No running pod restarts."
#: A sizing tool's request for an aggressor earns a warning if it adds this share to the victim's wait.
_HARMFUL_WAIT: Final = 0.5


def identify_action(kind: ActionKind, subject: str, taken: Collection[str] = ()) -> str:
    """Return the id of an action. A later one of the same kind and subject gets an id that is not `taken`."""
    digest = hashlib.sha256(f"{kind}\n{subject}".encode()).hexdigest()[:16]
    if digest in taken:
        return identify_action(kind, digest, taken)
    return digest


def build_action(state: PlanState, option: Option, action_id: str) -> Action:
    """Describe an option that was proposed in `state`. The caller adds its place in the plan."""
    shorten = partial(_shorten_names, state)
    draft = option.draft
    resolved = option.list_resolved(state.unresolved)
    neighbours = [each for each in resolved if isinstance(each, NoisyNeighbour)]
    chosen = option.compared[0] if option.compared else ComparedOption(title=option.title)
    wait_gain_s = None
    incidents = [each for each in neighbours if each.slowdown is None]
    if option.is_predicted and not incidents:
        wait_gain_s = sum(option.shares[each.subject] * (each.wait_s_per_day or 0.0) for each in neighbours)
    reason = option.reason
    risks = [*_warn_of_stalls(draft), *option.risks]
    notes = list(draft.notes)
    if neighbours:
        reason = option.reason or _explain(state, neighbours)
    if neighbours and option.kind not in (ActionKind.BATCH_POOL, ActionKind.ADD_NODES, ActionKind.RESTRAIN):
        notes += _list_warnings(state, option, neighbours)
    ends_usage = option.kind in (ActionKind.RESTRAIN, ActionKind.RAISE_LIMIT, ActionKind.RELAX_PROBE)
    for finding in () if ends_usage else incidents:
        if finding.resource != SharedResource.CPU and (restraint := RESTRAINTS.get(finding.resource)):
            notes.append(
                f"The owner of {state.describe(finding.aggressor)} could also {restraint.task}. {restraint.cost}"
            )
    notes += [note for each in incidents for note in list_memory_notes(state, each)]
    costs = [*_list_reservation_costs(draft), option.cost]
    mechanism = option.mechanism or _MECHANISMS.get(option.kind, "")
    changes = list(draft.changes)
    if option.kind is ActionKind.SEPARATE:  # Only these name other workloads.
        changes = [_shorten_change(state, change) for change in changes]
    action = Action(
        id=action_id,
        kind=option.kind,
        title=shorten(option.title),
        reason=shorten(reason),
        mechanism=mechanism if changes else option.mechanism,
        victims=list_victims(resolved),
        findings=[each.rank for each in neighbours if each.rank],
        finding_ids=[each.subject.id for each in resolved],
        is_inseparable=option.is_inseparable,
        is_dead_end=option.is_dead_end,
        gain_s_per_day=chosen.gain_s_per_day,
        wait_gain_s_per_day=wait_gain_s or None,
        gain_share=chosen.gain_share,
        cost=shorten(" ".join(costs).strip()),
        reserved_cores=round(draft.reserved_cores, 3),
        restarts=list(dict.fromkeys(draft.restarts)),
        changes=changes,
        proposals=list(option.proposals),
        try_first=option.try_first,
        options=[replace(each, title=shorten(each.title), losers=shorten(each.losers)) for each in option.compared],
        risks=list(map(shorten, risks)),
        notes=list(map(shorten, dict.fromkeys(notes))),
        rejected=list(map(shorten, dict.fromkeys(option.rejected))),
    )
    if action.gain_share is None:
        action = replace(action, gain_note=shorten(_explain_missing_gain(action, option, resolved)))
    if option.nodes and not action.cost:
        action = replace(action, cost=f"The price of {count_nodes(option.nodes)}.")
    if action.is_fix and not (action.cost or action.restarts):
        action = replace(action, cost=_UNKNOWN_COST if action.kind is ActionKind.RESTRAIN else _NO_COST)
    return action


def _explain_missing_gain(action: Action, option: Option, resolved: Sequence[Finding]) -> str:
    if option.doubt:
        return f"Not predicted, because {option.doubt}."
    if not action.is_fix:
        return "Unknown, as is the cost, because this step is advice and not a specific change."
    if any(map(is_disruptive, resolved)):
        return "It aims to end the kills or failures. How many more would occur without it cannot be predicted."
    return "Not predicted, because the data does not show how much of the harm this change would leave."


def _shorten_change(state: PlanState, change: Change) -> Change:
    edits = [replace(edit, new=_shorten_names(state, edit.new)) for edit in change.edits]
    return replace(change, summary=_shorten_names(state, change.summary), edits=edits)


def _shorten_names(state: PlanState, text: str) -> str:
    def shorten(name: str) -> str:
        if state.is_foreign(name):  # A team can write a guess into its objects, and must not learn that it exists.
            return name
        return state.short_names.get(name, name)

    return replace_names(text, shorten)


def _explain(state: PlanState, findings: Sequence[NoisyNeighbour]) -> str:
    worst = findings[0]
    if state.is_foreign(worst.aggressor) and worst.slowdown is None:  # The evidence names the culprit.
        resource = SharedResource(worst.resource).label
        return f"A node of {worst.victim} ran short of {resource} as {FOREIGN_WORKLOAD} used more."
    if worst.slowdown is None and worst.contention:
        return f"{worst.contention.evidence}."
    if contention := worst.contention:
        evidence = contention.evidence
        harm = worst.harm
        # The problem's title gives the latency if an incident has measured it, although the model read pressure.
        if worst.signal == Signal.CPU_PRESSURE and harm.usual_latency_s and harm.latency_s:
            latency = format_duration_change(harm.usual_latency_s, harm.latency_s)
            evidence = f"its CPU pressure rose together with its latency ({latency})"
        return _REASONS[contention.kind].format(victim=worst.victim, evidence=evidence)
    return f"The slowdown of {join_names(list_victims(findings))} comes from {state.describe(worst.aggressor)}."


def _list_reservation_costs(draft: Draft) -> Iterator[str]:
    """Yield the CPU that is reserved now and after scaling out, and the nodes that this amounts to."""
    reserved = draft.reserved_cores
    if reserved <= 0:
        return
    state = draft.state
    at_maximum = 0.0
    for workload, cores in draft.added_cores.items():
        pods = max(count_max_replicas(state.cluster, workload), state.count_pods(workload))
        at_maximum += pods * cores
    if at_maximum > reserved:
        yield f"Reserves {format_cores(reserved)} more CPU, and {format_cores(at_maximum)} at the most replicas."
    else:
        yield f"Reserves {format_cores(reserved)} more CPU."
    sizes = [node.allocatable.get("cpu", 0.0) for node in state.cluster.state.nodes]
    if any(sizes):
        nodes = round(at_maximum, 3) / median(filter(None, sizes))
        yield f"If other pods then no longer fit, a node autoscaler may add {count_nodes(math.ceil(nodes))}."
    else:
        yield "If other pods then no longer fit, a node autoscaler may add nodes."


def _warn_of_stalls(draft: Draft) -> Iterator[str]:
    if stalled := draft.stalled_workloads:
        yield (
            f"Later rollouts of {join_names(stalled)} will stall, because no node has room for an additional pod."
            " Add a node, or set maxUnavailable to at least 1."
        )


def _list_warnings(state: PlanState, option: Option, findings: Sequence[NoisyNeighbour]) -> Iterator[str]:
    """Yield what limits the gain, or would reverse it."""
    worst = findings[0]
    model = build_model(state, worst)
    if model and option.kind is ActionKind.RAISE_REQUEST and not state.is_foreign(worst.aggressor):
        relief = model.predict_relief(model.victim.request, model.aggressor.usage)
        if -relief >= _HARMFUL_WAIT:
            yield (
                f"Do not raise the request of {worst.aggressor}, even if a sizing tool says so. It would get more of"
                " a full node, and slow its neighbours further."
            )
    if remote := max(each.remote_slowdown or 0.0 for each in findings):
        yield (
            f"Replicas on other nodes also slow down, by {format_change(remote)}. That part will remain: look for"
            " a disk, network link or backend that the nodes share."
        )
    if worst.state is not FindingState.ACTIVE and worst.last_seen:
        yield f"The harm to {worst.victim} was last seen on {worst.last_seen:%Y-%m-%d}."
    if all(each.is_from_pressure and not each.harm.latency_s for each in findings):
        yield "This rests on pressure, which is weaker evidence than latency."
