"""Propose to spread a culprit whose own pods have clumped on a node. Unlike a limit, that does not slow it down."""

import math
from collections import Counter
from typing import NamedTuple

from remedies import edits
from remedies.model.cluster import NODE_FILTERS
from remedies.state import Blocked, PlanState


class SpreadProposal(NamedTuple):
    """The `proposal`, and the most `pods` that a node has afterwards."""

    proposal: edits.Proposal
    pods: int


def propose_spreading(state: PlanState, culprit: str, clumped: int, tolerated: int) -> SpreadProposal | None:
    """Return the rule that leaves at most `tolerated` pods on a node that had `clumped`, if the scheduler would."""
    cluster = state.cluster
    if not 0 < tolerated < clumped or not cluster.has_manifest(culprit) or cluster.is_kept_apart(culprit, culprit):
        return None
    usage = state.usage.get(culprit)
    # The model starts one run, but the Jobs of a series can overlap.
    total = max(clumped, state.count_pods(culprit), usage.pods if usage else 0)
    fewest = math.ceil(total / max(int(cluster.find_next_nodes(culprit, NODE_FILTERS).sum()), 1))
    if fewest > tolerated:
        return None
    try:
        proposal, results = edits.propose_spreading(state, culprit)
    except Blocked:
        return None
    counts = [count for result in results for count in Counter(result.nodes_of(culprit)).values()]
    pods = max([fewest, *counts])
    return SpreadProposal(proposal, pods) if results and pods <= tolerated else None
