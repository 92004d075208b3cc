"""Say what to look into, for the causes that have no remedy or whose remedies are all blocked."""

from collections.abc import Sequence
from typing import Final

from featurestore.records.finding_parts import ActionKind, Cause
from featurestore.records.findings import Finding, NodeFinding, OvercommittedNode
from featurestore.records.incidents import ResourceKind, SharedResource
from rules.remedies.options import drain_node
from rules.remedies.state import Draft, Option, PlanState, join_names, list_victims

#: The kind, the title and the reason, by cause.
_ADVICE: Final = {
    Cause.NEIGHBOUR: (
        ActionKind.REDUCE_USAGE,
        "Ask the owner of {aggressor} to spread its work or to move it; no safe change was found for {victims}.",
        "",
    ),
    Cause.CPU_LIMIT: (
        ActionKind.RAISE_LIMIT,
        "Review the CPU limits of {victims}; no safe change was found.",
        "Its latency rises while a limit throttles it.",
    ),
    Cause.SLOW_NODE: (ActionKind.DRAIN_NODE, "Examine {nodes}, but do not drain it yet.", drain_node.REASON),
    Cause.OVERCOMMITTED_NODE: (
        ActionKind.CORRECT_REQUESTS,
        "Move pods off {nodes}, or add nodes.",
        "Latency rises with the load that many pods cause together.",
    ),
    Cause.SLOW_REPLICA: (
        ActionKind.MOVE_REPLICA,
        "Move the slow replicas of {victims} to other nodes.",
        "If they become faster there, the cause is the node or a steady neighbour on it.",
    ),
    Cause.OWN_LOAD: (
        ActionKind.ADD_REPLICAS,
        "Add replicas to {victims}, or scale up earlier.",
        "Latency rises with the request rate.",
    ),
    Cause.SHARED_BACKEND: (
        ActionKind.CHECK_BACKEND,
        "Check the databases and services behind {victims}.",
        "Latency rises together with that of other services, and no neighbour explains it.",
    ),
    Cause.SHARED_CAUSE: (
        ActionKind.CHECK_BACKEND,
        "Look for a disk, network link or backend that {victims} shares with other workloads.",
        "Latency rises while another workload is busy on any node, so moving pods will not help.",
    ),
}


def propose(state: PlanState, findings: Sequence[Finding]) -> Option:
    """Return an option without changes, which is always possible."""
    worst = findings[0]
    if isinstance(worst, OvercommittedNode) and worst.is_joint_start and worst.kind is ResourceKind.COMPUTE:
        starters = [member.workload for member in worst.crowd if not state.is_foreign(member.workload)]
        if starters:
            title = f"Stagger the starts of {join_names(starters)}, or raise their requests so that they spread out."
            reason = f"{worst.node} ran short of {SharedResource(worst.resource).label}: {worst.detail}."
            return Option(ActionKind.REDUCE_USAGE, title, Draft(state), {worst.subject: 1.0}, False, reason=reason)
    subjects = [finding.subject for finding in findings]
    kind, title, reason = _ADVICE[subjects[0].cause]
    if subjects[0].aggressor and state.is_foreign(subjects[0].aggressor):
        title = "Ask the platform team to protect {victims}; no safe change was found in this namespace."
    elif state.team and kind in (ActionKind.DRAIN_NODE, ActionKind.CORRECT_REQUESTS):
        title = "Ask the platform team to examine {nodes}."
    if isinstance(findings[0], NodeFinding) and findings[0].slowdown is None:
        reason = (
            f"{findings[0].node} ran short of {SharedResource(findings[0].resource).label}: {findings[0].detail}."
        )
    victims = join_names(sorted(list_victims(findings)))
    nodes = join_names(subject.node for subject in subjects)
    title = title.format(victims=victims, nodes=nodes, aggressor=subjects[0].aggressor)
    return Option(kind, title, Draft(state), dict.fromkeys(subjects, 1.0), is_predicted=False, reason=reason)
