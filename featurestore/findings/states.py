"""Decide whether a finding is fixed. The scan, ``--baseline``, the service and the plan all use `judge_state`.

It weighs three kinds of evidence: the `Course` of the harm, a `KnownChange`, and the `Retest` of the time since then.
Every call starts from the evidence, so harm that returns undoes any earlier proof.
"""

from msgspec.structs import replace

from featurestore.findings.course import Course
from featurestore.findings.fixes import Retest
from featurestore.records.finding_parts import FixVerdict, KnownChange, Receipt
from featurestore.records.findings import FindingState, SomeFinding


def judge_state(
    finding: SomeFinding,
    course: Course,
    change: KnownChange | None = None,
    retest: Retest | None = None,
    obstacle: str = "",
) -> SomeFinding:
    """Return a finding with its state, its receipt, and whether it needs an action.

    Args:
        finding: The finding.
        course: When it did harm.
        change: What has been changed against it.
        retest: What the windows show since that change, or since an earlier scan.
        obstacle: Why nothing is left to change, such as a deleted aggressor.
    """
    has_failed = retest is not None and retest.verdict is FixVerdict.STILL_THERE
    is_changed = change is not None and not course.has_clear_harm_after(change.at)
    is_untested = is_changed and not has_failed and not (change and course.has_harmful_hour_after(change.at))
    is_remedied = is_untested and change is not None and change.is_remedy

    def accept(receipt: Receipt | None) -> Receipt | None:
        # A slowdown shows in every burst, but it is luck whether a burst kills.
        may_be_luck = finding.disruptions > 0 and not is_changed
        if receipt is None or may_be_luck or course.has_clear_harm_after(receipt.at):
            return None
        return receipt

    # The hour of a change mixes the times before and after it, so the windows give the better receipt.
    fix = accept(retest.fix if retest else None) or accept(course.fix)
    planned_separation = accept(retest.separation if retest else None)
    receipt = fix or planned_separation or accept(course.separation)
    is_calm = course.is_calm and not (has_failed and course.is_inherited)

    # The first state that applies, and since when.
    rules = {
        FindingState.NOT_MEASURED: (course.is_outdated, course.known_until),
        FindingState.FIXED: (fix is not None, fix.at if fix else None),
        FindingState.APART: (receipt is not None, receipt.at if receipt else None),
        FindingState.CHANGED: (is_untested, change.at if change else None),
        FindingState.QUIET: (is_calm, course.last_seen or course.since),
        FindingState.ACTIVE: (True, course.since),
    }
    state, since = next((state, since) for state, (applies, since) in rules.items() if applies)
    is_forgotten = is_calm and course.is_forgotten
    return replace(
        finding,
        state=state,
        since=since,
        first_seen=course.first_seen,
        last_seen=course.find_last_harm(fix.at) if fix else course.last_seen,
        needs_action=not (fix or planned_separation or is_remedied or is_forgotten or obstacle),
        obstacle=obstacle,
        may_alert=course.is_running and not (receipt or is_remedied or is_calm),
        change=change,
        receipt=receipt,
    )
