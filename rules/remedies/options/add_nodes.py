"""Add ordinary nodes to a cluster in which any load hurts, and which is busy as a whole.

Moving pods there only shifts the load to other busy nodes.
"""

import math
from typing import Final

from featurestore.records.finding_parts import ActionKind, Change
from featurestore.records.findings import NoisyNeighbour
from featurestore.records.verdicts import Reason
from featurestore.schemas import BUSY_UTILISATION
from pipeline.formats import format_cores, format_share
from rules.remedies.options.dedicate_nodes import justifies_nodes
from rules.remedies.state import Draft, Option, PlanState, count_nodes, is_disruptive

#: The share by which the capacity grows. Latency is convex in the load, so the first nodes gain most.
_GROWTH: Final = 0.1
_NOTES: Final = (
    "Pods move to the new nodes only as they are replaced. Measure again after that, before you add more.",
    "A node autoscaler removes nodes that no request needs, so raise its minimum.",
)


def propose(state: PlanState) -> Option | None:
    """Resolve the findings that rest on load, whatever their aggressors. The gain is not predicted."""
    load = state.findings.cluster_load
    if state.team or load is None:
        return None
    pairs = [each for each in state.unresolved if isinstance(each, NoisyNeighbour) and not is_disruptive(each)]
    pairs = [each for each in pairs if each.reason == Reason.HEAVY_LOAD]
    if not pairs or not justifies_nodes(pairs):
        return None
    utilisation = load.used_cores / load.capacity_cores
    added_since = max(load.present_cores - load.capacity_cores, 0.0)
    count = math.ceil(round((_GROWTH * load.capacity_cores - added_since) / load.node_cores, 3))
    if utilisation < BUSY_UTILISATION or count <= 0:
        return None
    nodes = f"{count_nodes(count)} of {format_cores(load.node_cores)} CPUs"
    change = Change("nodes", f"add {nodes} to the busy node pools", undo="Drain and remove the nodes.")
    return Option(
        ActionKind.ADD_NODES,
        f"Add {nodes}.",
        Draft(state, changes=(change,), notes=_NOTES),
        {pair.subject: 1.0 for pair in pairs},
        is_predicted=False,
        cost=f"{format_share(count * load.node_cores / load.capacity_cores)} more CPUs.",
        reason=(
            f"At busy times, the cluster uses {format_share(utilisation)} of its CPUs, and any pod's load slows these"
            " services down. Moving pods would only shift that load."
        ),
    )
