"""Keep the victims off the nodes of their aggressors."""

from collections.abc import Sequence
from typing import Final

from featurestore.records.actions import ActionKind
from featurestore.records.findings import NoisyNeighbour
from featurestore.records.verdicts import Reason
from remedies.drafts import Draft, Option
from remedies.edits import keep_apart
from remedies.model.cluster import kind_of
from remedies.state import Blocked, PlanState, join_names, list_victims, share_on_node

COST: Final = "The scheduler has fewer nodes to choose from. Karpenter may add or keep nodes to honour the rule."


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option:
    """Move each victim that can get away from its aggressor. Load is on every node, so nobody avoids it."""
    draft = Draft(state)
    separated = []
    rejected = []
    for finding in findings:
        if finding.reason == Reason.HEAVY_LOAD:
            rejected.append(f"the load of any other pod would slow {finding.victim} down as much")
            continue
        if finding.victim != finding.aggressor and state.has_left_culprit(finding):
            rejected.append(f"{finding.victim} has already left the nodes of {state.describe(finding.aggressor)}")
            continue
        pairs = [each for each in state.list_suffered_by(finding.victim) if each.reason != Reason.HEAVY_LOAD]
        pairs = [each for each in pairs if each is finding or kind_of(each.aggressor) != "DaemonSet"]
        pairs = [each for each in pairs if each is finding or not state.is_foreign(each.aggressor)]
        try:
            _check_node_count(state, finding.victim)
            draft, pairs = _move(draft, finding, pairs)
        except Blocked as reason:
            rejected.append(str(reason))
        else:
            separated += pairs
    victims = list_victims(separated)
    aggressors = [each.aggressor for each in separated]
    title = f"Keep {join_names(victims)} off the nodes of {join_names(aggressors)}."
    if aggressors == victims:
        title = f"Spread the replicas of {join_names(victims)}."
    shares = share_on_node(separated)
    return Option(ActionKind.SEPARATE, title, draft, shares, draft.is_checked, COST, rejected=rejected)


def _move(draft: Draft, finding: NoisyNeighbour, pairs: list[NoisyNeighbour]) -> tuple[Draft, list[NoisyNeighbour]]:
    """Avoid the aggressors of all pairs in one restart, or else only this one. Also return the separated pairs."""
    victim = finding.victim
    aggressors = list(dict.fromkeys(each.aggressor for each in pairs))
    try:
        return keep_apart(draft, victim, aggressors), pairs
    except Blocked:
        if aggressors == [finding.aggressor]:
            raise
    moved = keep_apart(draft, victim, [finding.aggressor])
    for other in aggressors:
        nodes = set(draft.state.cluster.nodes_of(other))
        before, after = (
            sum(node in nodes for node in each.state.cluster.nodes_of(victim)) for each in (draft, moved)
        )
        if other != finding.aggressor and after > before:
            raise Blocked(f"{victim} would move next to {draft.state.describe(other)}, which slows it down too")
    return moved, [finding]


def _check_node_count(state: PlanState, victim: str) -> None:
    """Without the Kubernetes API, the windows still show a cluster that is too small."""
    needed = min(state.count_pods(victim), 2) + 1
    if not state.cluster.is_known and 0 < len(state.findings.nodes) < needed:
        raise Blocked("the cluster has too few nodes")
