"""Raise the requests that are too low on overcommitted nodes, so that the scheduler spreads the load."""

from collections.abc import Sequence

from featurestore.records.finding_parts import ActionKind
from featurestore.records.findings import OvercommittedNode
from rules.remedies.edits import require_order, set_request
from rules.remedies.model.pod_cpu import round_up
from rules.remedies.state import Blocked, Draft, Option, PlanState, join_names


def propose(state: PlanState, findings: Sequence[OvercommittedNode]) -> Option | None:
    """Raise the services first. If one of them cannot be raised, nothing else gets more weight against it."""
    findings = [finding for finding in findings if not finding.is_joint_start]  # A restart would repeat it.
    names = dict.fromkeys(name for finding in findings for name in finding.underrequested)
    too_low = [name for name in names if _exceeds_request(state, name)]
    if not too_low:
        return None
    services = [name for name in too_low if name in state.findings.latency_metrics]
    others = [name for name in too_low if name not in services]
    draft = Draft(state)
    rejected = []
    for group in (services, others):
        for name in group:
            try:
                draft = set_request(draft, name, round_up(state.usage[name].busy_cores))
            except Blocked as blocked:
                rejected.append(str(blocked))
        if rejected:
            break
    if not draft.changes:
        raise Blocked(rejected[0])
    title = f"Raise the CPU requests of {join_names(draft.added_cores)} to their usage, in this order."
    nodes = join_names(finding.node for finding in findings)
    reason = f"Many pods together fill {nodes}, because the scheduler counts only their requests."
    share = len(draft.added_cores) / len(too_low)
    shares = {finding.subject: share for finding in findings}
    draft = require_order(draft)
    return Option(ActionKind.CORRECT_REQUESTS, title, draft, shares, False, reason=reason, rejected=rejected)


def _exceeds_request(state: PlanState, workload: str) -> bool:
    usage = state.usage.get(workload)
    return usage is not None and usage.busy_cores > state.request_of(workload)
