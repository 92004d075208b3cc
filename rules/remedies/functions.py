"""The remedy for functions. Their pods have no manifest to patch, so only the webhook can keep them apart."""

from collections.abc import Collection, Sequence
from typing import Final

from msgspec.structs import replace

from featurestore.finding_records import Action, ActionKind, Change
from featurestore.findings.records import NoisyNeighbour
from rules.view.policy_settings import Mode

_ENABLE: Final = Change(
    target="advice.mode",
    summary=(
        "set it to prefer (the Helm chart's value mode), or set that mode for the namespace of the function pods in"
        " advice.namespaces"
    ),
    undo="Set the mode to observe again.",
)
_SERVE: Final = Change(
    target="serve.cluster", summary="run a server in which it names this cluster", undo="Stop that server."
)
_TRIAL_NOTE: Final = "The mode applies to all new pods in its scope. To measure the gain, run colocate trial start."
_WORKLOAD_NOTE: Final = (
    "An aggressor that is no function is avoided only if its selector is known and, if it runs in another namespace,"
    " advice.across_namespaces lists that of the function pods."
)


def propose(findings: Sequence[NoisyNeighbour], functions: Collection[str], mode: Mode | None) -> list[Action]:
    """Say what the webhook will do, or how to enable it. No gain is predicted, as the scheduler has the last word.

    Args:
        findings: The findings whose victim is a function, the most costly first.
        functions: The names of all functions.
        mode: The webhook's mode for their pods, or None if it serves another cluster.
    """
    if not findings:
        return []
    effect = _describe_effect(findings)
    victims = dict.fromkeys(finding.victim for finding in findings)
    notes = []
    if any(finding.aggressor not in functions for finding in findings):
        notes.append(_WORKLOAD_NOTE)
    action = Action(
        kind=ActionKind.USE_WEBHOOK,
        title=f"The webhook will ask the scheduler to {effect}.",
        reason=(
            f"In mode {mode}, colocate serve adds anti-affinity to new pods, unless a trial withholds it or the model"
            " is stale. Running pods are not moved. colocate decisions shows what it did."
        ),
        victims=list(victims),
        findings=[finding.rank for finding in findings],
        notes=notes,
    )
    if mode in (None, "observe"):
        action = replace(
            action,
            kind=ActionKind.ENABLE_WEBHOOK,
            title=f"Enable the webhook, to {effect}.",
            reason="Function pods have no manifest to patch, and in mode observe the webhook changes nothing.",
            cost="Pods spread over more nodes, so a node autoscaler may keep more of them.",
            changes=[_ENABLE],
            notes=[_TRIAL_NOTE, *notes],
        )
    if mode is None:
        reason = "Function pods have no manifest to patch, and the configured webhook serves another cluster."
        action = replace(action, reason=reason, changes=[_SERVE, _ENABLE])
    return [action]


def _describe_effect(findings: Sequence[NoisyNeighbour]) -> str:
    first, *others = findings
    if others:
        return f"separate the new pods of the {len(findings):,} pairs in which a function is slowed down"
    if first.victim == first.aggressor:
        return f"spread the new pods of {first.victim} over the nodes"
    return f"keep the new pods of {first.victim} away from {first.aggressor}"
