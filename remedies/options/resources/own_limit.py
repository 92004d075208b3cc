"""Leave a higher limit to the workload's owner if the value is safe, but the restart is not."""

from collections.abc import Callable
from dataclasses import replace

from pipeline.formats import count_noun
from remedies.delivery.commands import without_command
from remedies.drafts import Draft, Option
from remedies.model.cluster import kind_of
from remedies.safety import UnsafeRestart
from remedies.state import PlanState


def change_or_propose(state: PlanState, workload: str, build: Callable[[Draft], Option]) -> Option:
    """Return the option that `build` makes from an empty draft or, if only its restart is unsafe, a proposal.

    Raises:
        Blocked: If any other safety rule forbids the new value.
    """
    try:
        return build(Draft(state))
    except UnsafeRestart as obstacle:
        note = f"No command is given, because {obstacle}."
    option = build(Draft(state, is_proposal=True))
    draft = option.draft
    pods = state.count_pods(workload)
    unavailable = draft.transitions[-1].unavailable_pods
    if pods == 1 and unavailable:
        restart = "its only replica is down while it restarts"
    elif kind_of(workload) == "DaemonSet":
        restart = f"that restarts its pod on {count_noun(pods, 'node')}"
    elif unavailable:
        restart = f"the restart stops {unavailable:,} of its {pods:,} pods at a time"
    else:
        restart = f"that restarts {count_noun(pods, 'pod')} whose next nodes cannot be predicted"
    return replace(
        option,
        title=f"{option.title.removesuffix('.')}; {restart}.",
        draft=Draft(state, notes=(note, *draft.notes), is_checked=draft.is_checked),
        proposals=[without_command(change) for change in draft.changes],
        proposed_restarts=pods,
    )
