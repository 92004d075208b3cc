"""Keep an aggressor off the nodes of its victims."""

from collections.abc import Sequence

from featurestore.records.finding_parts import ActionKind
from featurestore.records.findings import NoisyNeighbour
from featurestore.records.verdicts import Verdict
from rules.remedies.edits import keep_apart
from rules.remedies.options.move_victims import COST
from rules.remedies.state import Blocked, Draft, Option, PlanState, join_names, list_victims, share_on_node


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Move the aggressor, unless it would meet more replicas of a service for which it has not been cleared."""
    aggressor = findings[0].aggressor
    victims = list_victims(state.list_caused_by(aggressor))
    if not state.cluster.has_manifest(aggressor) or aggressor in victims:
        return None
    draft = keep_apart(Draft(state), aggressor, victims)
    at_risk = set(state.findings.latency_metrics) - {aggressor}
    for group in state.findings.neighbours:
        if group.verdict == Verdict.CLEARED and aggressor in group.workloads:
            at_risk.discard(group.victim)
    for service in sorted(at_risk, key=lambda name: (state.is_foreign(name), name)):
        before = state.cluster.find_shared_nodes(aggressor, [service])
        after = draft.state.cluster.find_shared_nodes(aggressor, [service])
        if len(after) > len(before):
            raise Blocked(f"{aggressor} would move next to {state.describe(service)}, which it may slow down too")
    title = f"Keep {aggressor} off the nodes of {join_names(victims)}."
    return Option(ActionKind.SEPARATE, title, draft, share_on_node(state.list_caused_by(aggressor)), cost=COST)
