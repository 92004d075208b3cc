"""Keep the steps of a plan in the order of the problems, and numbered without gaps."""

import heapq
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from featurestore.records.actions import Action
from featurestore.records.findings import Findings


def insert_steps(findings: Findings, actions: Iterable[Action]) -> list[Action]:
    """Return the plan with further actions, each at the turn of its first problem. They depend on no other step."""
    positions = {name: position for position, problem in enumerate(findings.problems) for name in problem.findings}

    def find_turn(action: Action) -> int:
        return min((positions[name] for name in action.finding_ids if name in positions), default=len(positions))

    return _renumber(list(heapq.merge(findings.plan, sorted(actions, key=find_turn), key=find_turn)))


def select_steps(plan: Sequence[Action], wanted: Iterable[Action]) -> list[Action]:
    """Return some steps of a plan in the given order, each after the steps that it requires."""
    by_rank = {action.rank: action for action in plan}
    selected: dict[int, Action] = {}

    def select(action: Action) -> None:
        if action.rank not in selected:
            for rank in action.requires:
                select(by_rank[rank])
            selected[action.rank] = action

    for action in wanted:
        select(action)
    return _renumber(list(selected.values()))


def _renumber(steps: Sequence[Action]) -> list[Action]:
    new_ranks = {step.rank: rank for rank, step in enumerate(steps, 1)}
    return [
        replace(step, rank=rank, requires=sorted(new_ranks[each] for each in step.requires))
        for rank, step in enumerate(steps, 1)
    ]
