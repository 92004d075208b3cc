"""Lower the CPU request of an aggressor whose owner has agreed to that. The safety rules check the consent."""

from collections.abc import Sequence
from typing import Final

from featurestore.records.actions import ActionKind
from featurestore.records.findings import NoisyNeighbour
from pipeline.formats import format_cores
from remedies.cpu_weights import build_model, predict_shares
from remedies.drafts import Draft, Option
from remedies.edits import set_request
from remedies.model.pod_cpu import ROUND_VALUES
from remedies.state import Blocked, PlanState

_TARGET_RELIEF: Final = 0.9
_COST: Final = (
    "It may become many times slower next to another busy pod. The scheduler can put more pods on its nodes, and a"
    " node autoscaler may remove nodes that it needs."
)


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Propose the smallest cut that removes nearly all of the worst victim's waiting."""
    worst = findings[0]
    aggressor = worst.aggressor
    model = build_model(state, worst)
    old = state.request_of(aggressor)
    lower = [value for value in ROUND_VALUES if value < old]
    if model is None or not lower:
        return None
    victim_request = state.request_of(worst.victim)
    enough = [value for value in lower if model.predict_relief(victim_request, value) >= _TARGET_RELIEF]
    draft = set_request(Draft(state), aggressor, max(enough, default=lower[0]))
    new = draft.state.request_of(aggressor)
    if new >= old:
        raise Blocked(f"other containers decide the request of {aggressor}")
    if not draft.is_checked:
        raise Blocked(f"it could not be checked whether anything depends on the request of {aggressor}")
    shares, doubt = predict_shares(state, draft.state, findings)
    title = f"Lower the CPU request of {aggressor} from {format_cores(old)} to {format_cores(new)}."
    losers = f"{aggressor}: CPU on full nodes"
    return Option(
        ActionKind.LOWER_REQUEST, title, draft, shares, is_predicted=not doubt, doubt=doubt, cost=_COST, losers=losers
    )
