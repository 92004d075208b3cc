"""Let an aggressor and its victims request what they use, so that the scheduler no longer overfills their nodes."""

from collections.abc import Sequence
from typing import Final

from featurestore.records.actions import ActionKind
from featurestore.records.findings import NoisyNeighbour
from remedies.drafts import Draft, Option
from remedies.edits import require_order, set_request
from remedies.options.resources.correct_requests import describe_correction
from remedies.state import PlanState, is_cpu_wait, list_victims

#: The aggressor must use at least this multiple of its request.
_MIN_EXCESS: Final = 2


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Raise the victims first, because the aggressor's new weight would otherwise starve them during the rollout."""
    aggressor = findings[0].aggressor
    usage = state.usage.get(aggressor)
    waiting = [each for each in findings if is_cpu_wait(each)]
    if not waiting or usage is None or not usage.other_cores:
        return None
    if usage.busy_cores < _MIN_EXCESS * state.request_of(aggressor):
        return None
    draft = Draft(state)
    for workload in (*list_victims(waiting), aggressor):
        if workload in state.usage and state.usage[workload].busy_cores > draft.state.request_of(workload):
            draft = set_request(draft, workload, state.round_up_cpu_usage(workload))
    title = describe_correction(draft)
    shares = {each.subject: each.contention.wait_share for each in waiting if each.contention}
    return Option(ActionKind.CORRECT_REQUESTS, title, require_order(draft), shares, is_predicted=False)
