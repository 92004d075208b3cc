"""Find the earlier actions that an action depends on, by playing its changes without the others."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from featurestore.records.actions import Change
from remedies.drafts import Draft
from remedies.model.errors import ErrorBoundary
from remedies.safety import check_safety
from remedies.state import Blocked, PlanState


class PlannedStep(NamedTuple):
    """The changes of a planned action, and the ranks of the action and of its prerequisites."""

    draft: Draft
    rank: int
    requires: Sequence[int]


def find_prerequisites(initial: PlanState, earlier: Sequence[PlannedStep], draft: Draft) -> list[int]:
    """Return the ranks of the steps to apply before a draft, which was planned on the result of all `earlier` ones.

    It needs those that change the same workloads, because its patches build on theirs. If it is not safe after these
    alone, it also needs those that move the workloads it avoids, or else all.
    """
    changed = draft.changed_workloads
    avoided = {name for transition in draft.transitions for name in transition.avoid}
    for workloads in (changed, changed | avoided):
        steps = _select_steps(earlier, workloads)
        if len(steps) == len(earlier) or _is_safe(initial, [*(step.draft for step in steps), draft]):
            return [step.rank for step in steps]
    return [step.rank for step in earlier]


def find_repeated_steps(earlier: Sequence[PlannedStep], proposals: Sequence[Change]) -> list[int]:
    """Return the ranks of the steps that resize the same workloads. A proposed limit repeats their requests."""
    resized = {change.target for change in proposals if change.pod_resources}
    return [
        step.rank
        for step in earlier
        if any(change.pod_resources and change.target in resized for change in step.draft.changes)
    ]


def _select_steps(steps: Sequence[PlannedStep], workloads: Collection[str]) -> list[PlannedStep]:
    """Return the steps that change any of the workloads, and their prerequisites."""
    ranks = set()
    for step in steps:
        if not step.draft.changed_workloads.isdisjoint(workloads):
            ranks |= {step.rank, *step.requires}
    return [step for step in steps if step.rank in ranks]


def _is_safe(state: PlanState, drafts: Sequence[Draft]) -> bool:
    cluster = state.cluster
    for draft in drafts:
        for planned in draft.transitions:
            nodes = planned.cluster.state.nodes
            if nodes is not cluster.state.nodes:  # The plan adds or cordons nodes.
                cluster = cluster.with_nodes(nodes)
            transition = replace(planned, state=replace(state, cluster=cluster))
            try:
                with ErrorBoundary() as failure:
                    check_safety(transition)
            except Blocked:
                return False
            if failure.reason:
                return False
            cluster = transition.results[0]
    return True
