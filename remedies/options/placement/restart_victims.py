"""Restart the victims whose running pods are older than the webhook's term against their culprit."""

from collections.abc import Sequence
from typing import Final

from featurestore.records.actions import ActionKind
from featurestore.records.findings import NoisyNeighbour
from pipeline.objects.workloads import is_batch
from remedies.drafts import Draft, Option
from remedies.model.patches import read_mapping
from remedies.options.placement.drain_node import restart_pods
from remedies.state import Blocked, PlanState, join_names, list_victims, share_on_node

_MECHANISM: Final = "The webhook gives new pods anti-affinity to the culprit, but it moves no running pod."
_COST: Final = "The pods restart. No manifest changes."


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Restart each victim that the scheduler would then keep away from its culprit."""
    draft = Draft(state)
    separated = []
    rejected = []
    for finding in findings:
        if not _lacks_term(state, finding):
            continue
        try:
            draft = restart_pods(draft, finding.victim, avoid=[finding.aggressor])
        except Blocked as reason:
            rejected.append(str(reason))
        else:
            separated.append(finding)
    if not (separated or rejected):
        return None
    victims = join_names(list_victims(separated))
    culprits = join_names([each.aggressor for each in separated])
    title = f"Restart {victims}, so that the webhook keeps the new pods off the nodes of {culprits}."
    shares = share_on_node(separated)
    return Option(ActionKind.SEPARATE, title, draft, shares, cost=_COST, mechanism=_MECHANISM, rejected=rejected)


def _lacks_term(state: PlanState, finding: NoisyNeighbour) -> bool:
    """Return whether a victim's running pods can meet the culprit, and only its next pods would get a term."""
    victim = finding.victim
    aggressor = finding.aggressor
    if (victim, aggressor) not in state.webhook.avoided or victim == aggressor or is_batch(victim):
        return False
    if state.is_foreign(aggressor) or not state.cluster.pods_of(victim) or state.has_left_culprit(finding):
        return False
    # The webhook adds no term against a service that gets no advice.
    if _is_exempt(state, victim) or (_is_exempt(state, aggressor) and not is_batch(aggressor)):
        return False
    return not state.cluster.is_kept_apart(victim, aggressor)


def _is_exempt(state: PlanState, workload: str) -> bool:
    metadata = read_mapping(state.next_pod(workload), "metadata")
    prefix = state.webhook.label_prefix
    mode = read_mapping(metadata, "annotations").get(f"{prefix}/mode")
    return f"{prefix}/ignore" in read_mapping(metadata, "labels") or mode in ("observe", "declared")
