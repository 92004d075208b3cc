"""Raise the memory limit at which a container is killed, together with its request."""

import math
from collections.abc import Sequence
from typing import Final

from featurestore.records.finding_parts import ActionKind
from featurestore.records.findings import MemoryLimit
from rules.remedies import edits
from rules.remedies.model.pod_cpu import Amounts, list_containers, read_amounts
from rules.remedies.model.reservations import MEMORY, format_quantity, round_up_bytes
from rules.remedies.state import Blocked, Draft, Option, PlanState

#: A killed container has not shown how much it needs, so its limit is multiplied by this.
_FACTOR: Final = 1.5
_MECHANISM: Final = (
    "The kernel kills a container at its memory limit, even if the node has memory left. The higher request makes"
    " the scheduler reserve what the container has used."
)


def propose(state: PlanState, findings: Sequence[MemoryLimit]) -> Option:
    """Raise the limit by half, and request the old limit. A request that equals the limit continues to do so."""
    [finding] = findings
    workload = finding.victim
    if finding.limit is None or not state.cluster.has_manifest(workload):
        raise Blocked(f"the limits of the containers of {workload} are not known")
    killed = [(name, memory) for name, memory in _read_memory(state, finding).items() if _has_limit(memory, finding)]
    if len(killed) != 1:
        raise Blocked(f"the metrics do not show which of the present containers of {workload} was killed")
    [(container, old)] = killed
    limit = round_up_bytes(_FACTOR * old.limit)
    request = limit if old.request == old.limit else old.limit
    draft = edits.raise_memory_limit(Draft(state), workload, container, Amounts(request, limit))

    has_several = len(list_containers(state.next_pod(workload)["spec"])) > 1
    subject = f"the container {container} of {workload}" if has_several else workload
    step = f"{format_quantity(old.limit)} → {format_quantity(limit)}"
    reserved = format_quantity((request - old.request) * state.count_pods(workload))
    return Option(
        ActionKind.RAISE_LIMIT,
        f"Raise the memory limit of {subject}: {step}, with a request of {format_quantity(request)}.",
        draft,
        {finding.subject: 1.0},
        is_predicted=False,
        cost=f"Reserves {reserved} more memory. If other pods then no longer fit, a node autoscaler may add nodes.",
        reason=explain(finding),
        mechanism=_MECHANISM,
        risks=["The container was killed before it showed how much it needs, so this limit may still be too low."],
    )


def explain(finding: MemoryLimit) -> str:
    """Say why the limit should rise, and whether that is likely to last."""
    reason = "It is killed repeatedly at its own memory limit."
    if finding.grew_steadily:
        reason += " Its memory grew steadily, so a higher limit may only delay the next kill. Look for a leak."
    return reason


def has_been_raised(state: PlanState, finding: MemoryLimit) -> bool:
    """Return whether the limit of the killed container has since been raised or removed."""
    if finding.limit is None or not state.cluster.has_manifest(finding.victim):
        return False
    settings = _read_memory(state, finding).values()
    is_higher = any(not memory.limit or memory.limit > finding.limit for memory in settings)
    return is_higher and not any(_has_limit(memory, finding) for memory in settings)


def _read_memory(state: PlanState, finding: MemoryLimit) -> dict[str, Amounts]:
    """Return the present settings of the containers that may have been killed, by name."""
    containers = list_containers(state.next_pod(finding.victim)["spec"])
    memory = {container["name"]: read_amounts(container, MEMORY) for container in containers}
    return {name: memory[name] for name in finding.containers or memory if name in memory}


def _has_limit(memory: Amounts, finding: MemoryLimit) -> bool:
    """The kernel rounds a limit down to whole pages."""
    return math.isclose(memory.limit, finding.limit or 0.0, rel_tol=0.01)
