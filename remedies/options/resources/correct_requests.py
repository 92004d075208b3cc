"""Raise the requests that are too low on overcommitted nodes, so that the scheduler spreads the load."""

import math
from collections.abc import Sequence
from statistics import median

from featurestore.records.actions import ActionKind, Change
from featurestore.records.findings import OvercommittedNode
from pipeline.formats import format_number
from remedies.drafts import Draft, Option
from remedies.edits import require_order, set_request
from remedies.state import Blocked, PlanState, count_nodes, describe_step, join_names, warrants_nodes


def propose(state: PlanState, findings: Sequence[OvercommittedNode]) -> Option | None:
    """Raise the services first. If one of them cannot be raised, nothing else gets more weight against it."""
    findings = [finding for finding in findings if not finding.is_joint_start]  # A restart would repeat it.
    names = dict.fromkeys(name for finding in findings for name in finding.underrequested)
    too_low = [name for name in names if _exceeds_request(state, name)]
    if not too_low:
        return None
    if more_nodes := _make_room(state, findings, too_low):
        return more_nodes
    services = [name for name in too_low if name in state.findings.latency_metrics]
    others = [name for name in too_low if name not in services]
    draft = Draft(state)
    rejected = []
    for group in (services, others):
        for name in group:
            try:
                draft = set_request(draft, name, state.round_up_cpu_usage(name))
            except Blocked as blocked:
                rejected.append(str(blocked))
        if rejected:
            break
    if not draft.changes:
        raise Blocked(rejected[0])
    title = describe_correction(draft)
    nodes = join_names(finding.node for finding in findings)
    reason = f"Many pods together fill {nodes}, because the scheduler counts only their requests."
    share = len(draft.added_cores) / len(too_low)
    shares = {finding.subject: share for finding in findings}
    draft = require_order(draft)
    return Option(ActionKind.CORRECT_REQUESTS, title, draft, shares, False, reason=reason, rejected=rejected)


def _make_room(state: PlanState, findings: Sequence[OvercommittedNode], too_low: Sequence[str]) -> Option | None:
    """Add nodes if the raised requests cannot all fit. Raising only some would starve the others."""
    cluster = state.cluster
    in_use = {node for name in too_low for node in cluster.nodes_of(name)}
    usable = {
        node.name: node.allocatable.get("cpu", 0.0)
        for node in cluster.state.nodes
        if node.schedulable and (node.name in in_use or not node.taints)
    }
    sizes = list(usable.values())
    if state.team or not any(sizes):
        return None
    records = (pod.record for pods in cluster.state.pods.values() for pod in pods)
    cores = sum(record.requests.get("cpu", 0.0) for record in records if record.node in usable)
    for name in too_low:
        cores += state.count_pods(name) * (state.round_up_cpu_usage(name) - state.request_of(name))
    size = median(filter(None, sizes))
    count = math.ceil(round((cores - sum(sizes)) / size, 3))
    if count <= 0:
        return None
    if not warrants_nodes(findings):
        raise Blocked(f"the requests would need {count_nodes(count)} more, which the severity info does not justify")
    nodes = f"{count_nodes(count)} of {format_number(size)} CPUs"
    change = Change("nodes", f"add {nodes}", undo="Drain and remove the nodes.")
    notes = (
        "No pod moves to the new nodes until its request is raised. The next plan has those commands.",
        "A node autoscaler removes empty nodes, so raise its minimum until then.",
    )
    return Option(
        ActionKind.ADD_NODES,
        f"Add {nodes}, so that {join_names(too_low)} can request what they use.",
        Draft(state, changes=(change,), notes=notes),
        {finding.subject: 1.0 for finding in findings},
        is_predicted=False,
        nodes=count,
        reason=f"With such requests, the pods need {cores:.0f} CPUs. The nodes have {sum(sizes):.0f}.",
    )


def _exceeds_request(state: PlanState, workload: str) -> bool:
    usage = state.usage.get(workload)
    return usage is not None and usage.busy_cores > state.request_of(workload)


def describe_correction(draft: Draft) -> str:
    """Return the title of a draft that raises CPU requests to the usage."""
    workloads = join_names(draft.added_cores)
    if len(draft.added_cores) == 1:
        new = draft.state.request_of(workloads)
        step = describe_step(new - draft.added_cores[workloads], new)
        return f"Raise the CPU request of {workloads} to its usage: {step}."
    return f"Raise the CPU requests of {workloads} to their usage, in this order."
