"""The remedy for functions. Their pods have no manifest to patch, so only the webhook can keep them apart."""

import json
import shlex
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeGuard

from msgspec.structs import replace

from diagnosis.findings.short_names import omit_kinds
from diagnosis.problems.titles import describe_capacity
from featurestore.records.actions import Action, ActionKind, Change, Edit
from featurestore.records.causes import Crowd
from featurestore.records.finding_parts import PodStarts
from featurestore.records.findings import MANY_NEIGHBOURS, Crowding, Finding, NoisyNeighbour
from pipeline.formats import format_duration, format_share
from remedies.actions import identify_action
from remedies.state import join_names, list_victims
from rules.view.policy_settings import ADVISING_MODES, Mode
from rules.webhook_status import BEST_NODE_NOTE

_ENABLE: Final = Change(
    target="advice.mode",
    summary=(
        "set it to prefer (the Helm chart's value mode), or set that mode for the namespace of the function pods in"
        " advice.namespaces"
    ),
    undo="Set the mode to observe again.",
    settings=["[advice]", 'mode = "prefer"'],
)
_SERVE: Final = Change(
    target="serve.cluster",
    summary="start another colocate serve, with this setting set to the name of this cluster",
    undo="Stop that server.",
)
_TRIAL_NOTE: Final = "The mode applies to all new pods in its scope. To measure the gain, run colocate trial start."
_RESIZE_NOTE: Final = (
    "The update replaces the action's warm pods. Put the size into the action's manifest too, or the next deployment"
    " reverts it."
)
_UNKNOWN_REACH: Final = "Not predicted, because it is unknown how many activations run in pods that the webhook sees."
_GAIN_NOTE: Final = "The gain assumes that a node without the culprit has room."


@dataclass(frozen=True, slots=True)
class WebhookReach:
    """What the webhook can do for functions once it is enabled.

    Attributes:
        starts: How each function gets its pods, if that is known.
        obstacles: By victim and aggressor, why a pod that is created for the victim would get no term.
    """

    starts: Mapping[str, PodStarts] = field(default_factory=dict)
    obstacles: Mapping[tuple[str, str], str] = field(default_factory=dict)


def is_crowd(finding: Finding) -> TypeGuard[Crowding]:
    """Return whether a function lost time to many neighbours together, or to full nodes."""
    return isinstance(finding, Crowding) and bool(finding.source)


def propose(
    findings: Sequence[NoisyNeighbour],
    mode: Mode | None,
    reach: WebhookReach | None = None,
    crowds: Sequence[Crowding] = (),
    cluster: str = "",
) -> list[Action]:
    """Say what the webhook will do, or how to enable it, and how to bring prewarmed functions within its reach.

    Args:
        findings: The findings whose victim is a function, the most costly first.
        mode: The webhook's mode for their pods, or None if it serves another cluster.
        reach: Without it, no gain is predicted.
        crowds: The findings for which `is_crowd` holds.
        cluster: The name of their cluster, if it is known.
    """
    reach = reach or WebhookReach()
    avoidable = []
    by_aggressor = defaultdict(list)
    for finding in findings:
        if (finding.victim, finding.aggressor) in reach.obstacles:
            by_aggressor[finding.aggressor].append(finding)
        else:
            avoidable.append(finding)
    helped: list[NoisyNeighbour | Crowding] = [
        *avoidable,
        *(each for each in crowds if each.source == Crowd.NEIGHBOURS),
    ]
    actions = _add_reach(_use_webhook(helped, mode, cluster), avoidable, reach) if helped else []
    if on_full_nodes := [each for each in crowds if each.source == Crowd.FULL_NODES]:
        actions.append(_add_capacity(on_full_nodes))
    return actions + [_describe_obstacle(group, reach) for group in by_aggressor.values()]


def _add_capacity(findings: Sequence[Crowding]) -> Action:
    full_at = findings[0].full_at
    return Action(
        id=identify_action(ActionKind.ADD_NODES, "functions"),
        kind=ActionKind.ADD_NODES,
        title="Add a node for functions, or spread their bursts over a longer time.",
        reason=(
            f"A node is full at {describe_capacity(full_at) if full_at else 'busy times'}, and all its runs then take"
            " longer. No single neighbour is to blame."
        ),
        victims=list_victims(findings),
        finding_ids=[finding.id for finding in findings],
    )


def _describe_obstacle(findings: Sequence[NoisyNeighbour], reach: WebhookReach) -> Action:
    aggressor = findings[0].aggressor
    victims = list_victims(findings)
    name = omit_kinds({aggressor, *victims})[aggressor]
    return Action(
        id=identify_action(ActionKind.REDUCE_USAGE, f"functions {aggressor}"),
        kind=ActionKind.REDUCE_USAGE,
        title=f"Run {name} on other nodes: the webhook does not keep {join_names(victims)} away from it.",
        reason=reach.obstacles[victims[0], aggressor],
        victims=victims,
        findings=[finding.rank for finding in findings],
        finding_ids=[finding.subject.id for finding in findings],
    )


def _use_webhook(findings: Sequence[NoisyNeighbour | Crowding], mode: Mode | None, cluster: str) -> Action:
    effect = _describe_effect(findings)
    action = Action(
        id=identify_action(ActionKind.USE_WEBHOOK, ""),
        kind=ActionKind.USE_WEBHOOK,
        title=f"The webhook will ask the scheduler to {effect}.",
        reason=(
            f"In mode {mode}, colocate serve adds anti-affinity to new pods, unless a trial withholds it or the model"
            " is stale. Running pods are not moved. colocate decisions shows what it did."
        ),
        victims=list_victims(findings),
        findings=[finding.rank for finding in findings if isinstance(finding, NoisyNeighbour)],
        finding_ids=[finding.subject.id for finding in findings],
        notes=[BEST_NODE_NOTE],
    )
    if mode not in ADVISING_MODES:
        action = replace(
            action,
            kind=ActionKind.ENABLE_WEBHOOK,
            title=f"Enable the webhook, to {effect}.",
            reason=f"Function pods have no manifest to patch, and in mode {mode} the webhook applies no advice.",
            cost="Pods spread over more nodes, so a node autoscaler may keep more of them.",
            changes=[_ENABLE],
            notes=[_TRIAL_NOTE, *action.notes],
        )
    if mode is None:
        reason = "Function pods have no manifest to patch, and the configured webhook serves another cluster."
        serve = (
            replace(_SERVE, settings=["[serve]", f"cluster = {json.dumps(cluster, ensure_ascii=False)}"])
            if cluster
            else _SERVE
        )
        action = replace(action, reason=reason, changes=[serve, _ENABLE])
    return action


def _add_reach(action: Action, findings: Sequence[NoisyNeighbour], reach: WebhookReach) -> list[Action]:
    """Scale the webhook's gain by the activations that it reaches, and append the resizes that pay off."""
    victims = [victim for victim in action.victims if victim in reach.starts]
    if not victims:
        return [replace(action, gain_note=_UNKNOWN_REACH)]
    gain = 0.0
    notes = []
    resizes = []
    for victim in victims:
        starts = reach.starts[victim]
        avoidable = [each for each in findings if each.victim == victim]
        gain += starts.own_share * _total_cost(avoidable)
        note = f"The webhook can reach {format_share(starts.own_share)} of the activations of {victim}."
        if starts.prewarmed_share:
            note += f" {format_share(starts.prewarmed_share)} ran in prewarmed pods, which bypass it."
            if objection := _object_to_resize(starts, avoidable, is_enabled=action.kind is ActionKind.USE_WEBHOOK):
                note += f" Another memory size would avoid them, but {objection}."
            else:
                resizes.append(_resize(victim, starts, avoidable))
        notes.append(note)
    action = replace(action, notes=[*notes, *action.notes])
    if total := _total_cost(findings):
        action = replace(action, gain_s_per_day=gain, gain_share=gain / total, notes=[*action.notes, _GAIN_NOTE])
    return [action, *resizes]


def _total_cost(findings: Sequence[NoisyNeighbour]) -> float:
    return sum(finding.latency_cost_s_per_day or 0.0 for finding in findings)


def _object_to_resize(starts: PodStarts, avoidable: Sequence[NoisyNeighbour], *, is_enabled: bool) -> str:
    if all(finding.is_background for finding in avoidable):
        return "its harm is too small for a step of its own"
    if starts.unshared_memory_mb is None:
        return "OpenWhisk may not allow a larger one"
    if starts.saved_s_per_day is None:
        return "the cost of the slower starts has not been measured"
    if starts.prewarmed_share * _total_cost(avoidable) <= starts.saved_s_per_day:
        return "the slower starts would cost more than it gains"
    return "" if is_enabled else "that helps only once the webhook is enabled"


def _resize(function: str, starts: PodStarts, avoidable: Sequence[NoisyNeighbour]) -> Action:
    assert starts.saved_s_per_day is not None
    gain = starts.prewarmed_share * _total_cost(avoidable) - starts.saved_s_per_day
    update = f"wsk action update {shlex.quote(f'/{function}')} --memory"
    change = Change(
        target=function,
        summary=f"raise the memory from {starts.memory_mb} to {starts.unshared_memory_mb} MB",
        command=f"{update} {starts.unshared_memory_mb}",
        undo=f"{update} {starts.memory_mb}",
        edits=[Edit(function, "memory", f"{starts.memory_mb} MB", f"{starts.unshared_memory_mb} MB")],
    )
    return Action(
        id=identify_action(ActionKind.LEAVE_PREWARMED_PODS, function),
        kind=ActionKind.LEAVE_PREWARMED_PODS,
        title=(
            f"Change the memory size of {function} from {starts.memory_mb} to {starts.unshared_memory_mb} MB, so that"
            " it gets pods of its own, which the webhook can place."
        ),
        reason="It needs no more memory. Prewarmed pods bypass the webhook, and none of them has the new size.",
        victims=[function],
        findings=[finding.rank for finding in avoidable],
        finding_ids=[finding.subject.id for finding in avoidable],
        gain_s_per_day=gain,
        gain_share=gain / _total_cost(avoidable),
        cost=f"Slower cold starts take {format_duration(starts.saved_s_per_day)} a day, which the gain allows for.",
        restarts=[function],
        changes=[change],
        notes=[_RESIZE_NOTE, _GAIN_NOTE],
    )


def _describe_effect(findings: Sequence[Finding]) -> str:
    victims = join_names(list_victims(findings))
    if any(finding.problem_subject == MANY_NEIGHBOURS for finding in findings):
        return f"place the new pods of {victims} where their neighbours slow them down least"
    if all(finding.victim == finding.subject.aggressor for finding in findings):
        return f"spread the new pods of {victims} over the nodes"
    aggressors = join_names(finding.subject.aggressor for finding in findings)
    if len(list_victims(findings)) > 1:
        return f"keep the new pods of {victims} away from their culprits ({aggressors})"
    return f"keep the new pods of {victims} away from {aggressors}"
