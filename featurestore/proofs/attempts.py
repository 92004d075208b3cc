"""Remember what the plan promised for a finding, and compare it with what was measured after a change.

A change that has failed is no `KnownChange` any more, because the newest harm has the new settings. The service
therefore carries the `Attempt` from one assessment to the next.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from featurestore.proofs.course import Course
from featurestore.proofs.relief import LoadTest
from featurestore.records.finding_parts import ActionKind, Attempt, ChangeKind, KnownChange, Promise
from featurestore.records.findings import Finding, Findings

_SEPARATIONS: Final = (ActionKind.SEPARATE, ActionKind.DEDICATE_NODES, ActionKind.BATCH_POOL, ActionKind.DRAIN_NODE)
#: The kinds of actions that change each setting.
_KINDS: Final = {
    "aggressor_limit": (ActionKind.RESTRAIN,),
    "aggressor_request": (ActionKind.LOWER_REQUEST, ActionKind.CORRECT_REQUESTS),
    "victim_request": (ActionKind.RAISE_REQUEST, ActionKind.CORRECT_REQUESTS),
    "victim_limit": (ActionKind.RAISE_LIMIT,),
}


def list_promises(result: Findings) -> dict[str, list[Promise]]:
    """Return the last promise of each kind by the ID of each finding, given an earlier result with its plan."""
    problems = {finding.id: finding.problem_id for finding in result.all_causes}
    promises = {each.id: {promise.kind: promise for promise in each.promises} for each in result.all_causes}
    for action in reversed(result.plan):
        ids = [name for name in action.finding_ids if name in problems]
        if not (action.is_fix and action.gain_share):
            continue
        for name in ids:
            # The share is that of the first finding's problem, although the action may help with others too.
            if problems[name] == problems[ids[0]]:
                promises[name][action.kind] = Promise(action.kind, action.title, action.gain_share)
    return {name: list(by_kind.values()) for name, by_kind in promises.items()}


def find_attempt(
    finding: Finding, change: KnownChange | None, course: Course, earlier: Finding | None
) -> Attempt | None:
    """Return the last attempt to fix a finding that has its `settings` and `promises`, unless it was rolled back."""
    attempt = earlier.attempt if earlier else None
    if change is None or change.at is None or course.has_clear_harm_after(change.at):
        return attempt if attempt and course.has_clear_harm_after(attempt.at) else None
    if attempt is None or attempt.at != change.at:
        attempt = Attempt(change.at)
    kinds = _list_kinds(finding, change)
    promise = next((each for each in finding.promises if each.kind in kinds), None)
    return replace(attempt, promise=attempt.promise or promise)


def add_result(attempt: Attempt, test: LoadTest) -> Attempt:
    """Record what was measured since an attempt, once the load has returned for long enough."""
    return replace(attempt, relief=test.relief) if test.is_long_enough and test.relief else attempt


def _list_kinds(finding: Finding, change: KnownChange) -> Sequence[ActionKind]:
    """Return the kinds of actions of which a change may be the result."""
    if change.kind is ChangeKind.SEPARATION:
        return _SEPARATIONS
    if change.is_restraint:
        return [ActionKind.RESTRAIN]
    changed = [name for name, value in change.settings.items() if finding.settings.get(name, value) != value]
    return [kind for name in changed for kind in _KINDS.get(name, ())]
