"""Keep an aggressor off the nodes of its victims."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from featurestore.records.actions import ActionKind
from featurestore.records.findings import NoisyNeighbour
from featurestore.records.verdicts import Verdict
from remedies.drafts import Draft, Option
from remedies.edits import keep_apart
from remedies.options.placement.move_victims import COST
from remedies.state import Blocked, PlanState, join_names, list_victims, share_on_node

#: If it cannot avoid all its victims, it tries to avoid up to this many.
_MAX_WORST: Final = 3


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Move the aggressor away from all the victims that it can avoid, or else from the worst ones."""
    aggressor = findings[0].aggressor
    pairs = [each for each in state.list_caused_by(aggressor) if each.victim != aggressor]
    if not state.cluster.has_manifest(aggressor) or not pairs:
        return None
    pairs = [each for each in pairs if not state.cluster.runs_everywhere(each.victim)] or pairs
    try:
        return _move(state, aggressor, pairs)
    except Blocked:
        worst = [each for each in findings if each.victim in list_victims(pairs)]
        for count in range(min(len(worst), len(pairs) - 1, _MAX_WORST), 0, -1):
            with suppress(Blocked):
                return _move(state, aggressor, worst[:count])
        raise


def _move(state: PlanState, aggressor: str, pairs: Sequence[NoisyNeighbour]) -> Option:
    """Move the aggressor, unless it would meet more replicas of a service for which it has not been cleared."""
    victims = list_victims(pairs)
    draft = keep_apart(Draft(state), aggressor, victims)
    at_risk = {*state.findings.latency_metrics, *list_victims(state.list_caused_by(aggressor))}
    at_risk = {name for name in at_risk if name != aggressor and not state.cluster.runs_everywhere(name)}
    for group in state.findings.neighbours:
        if group.verdict == Verdict.CLEARED and aggressor in group.workloads:
            at_risk.discard(group.victim)
    for service in sorted(at_risk, key=lambda name: (state.is_foreign(name), name)):
        before = state.cluster.find_shared_nodes(aggressor, [service])
        after = draft.state.cluster.find_shared_nodes(aggressor, [service])
        if len(after) > len(before):
            raise Blocked(f"{aggressor} would move next to {state.describe(service)}, which it may slow down too")
    title = f"Keep {aggressor} off the nodes of {join_names(victims)}."
    return Option(
        ActionKind.SEPARATE,
        title,
        draft,
        share_on_node(pairs),
        cost=COST,
        losers="Its new neighbours, if they are sensitive",
    )
