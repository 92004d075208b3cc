"""Advise on the exits of a workload for which no neighbour is to blame, from one row for each cause."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from featurestore.records.actions import ActionKind
from featurestore.records.causes import Cause
from featurestore.records.findings import Finding
from remedies import edits
from remedies.drafts import Draft, Option
from remedies.model.pod_cpu import Amounts, read_amounts
from remedies.model.reservations import STORAGE, format_quantity
from remedies.options.restrain import add_proposal
from remedies.options.restraint_table import RESTRAINTS
from remedies.state import PlanState, join_names, list_victims

#: The eviction cuts the usage off, so the first new limit can only be a guess.
_STORAGE_FACTOR: Final = 2


class _Advice(NamedTuple):
    """An action's kind, its title, and what the reader should know besides the reason of the last exit."""

    kind: ActionKind
    title: str
    remark: str


ADVICE: Final[Mapping[Cause, _Advice]] = {
    Cause.STORAGE_LIMIT: _Advice(
        ActionKind.RAISE_LIMIT,
        "Let {victims} use more local storage: raise {limit}, or keep its files on a persistent volume.",
        "The kubelet evicts a pod at that limit even if the node's disk has room.",
    ),
    Cause.OWN_USAGE: _Advice(
        ActionKind.REDUCE_USAGE,
        "Ask the owner of {victims} to {restraint}.",
        "On another node, it would run short in the same way.",
    ),
    Cause.PREEMPTION: _Advice(
        ActionKind.REVIEW_PRIORITY,
        "Give {victims} a higher PriorityClass, or set preemptionPolicy: Never for the pods that preempt.",
        "The scheduler preempts only if no node has room, so more nodes or smaller requests also help.",
    ),
    Cause.CRASH: _Advice(
        ActionKind.EXAMINE_WORKLOAD,
        "Find out why {victims} crashes: read the log of its last container with kubectl logs --previous.",
        "Its node lacked nothing, so moving it would not help.",
    ),
    Cause.FAILED_PROBE: _Advice(
        ActionKind.RELAX_PROBE,
        "Find out why {victims} fails its liveness probe. If it is only slow or still starting, make the probe more"
        " patient, or add a startup probe.",
        "A more patient probe restarts a container that really hangs later.",
    ),
    Cause.UNEXPLAINED_EXIT: _Advice(
        ActionKind.EXAMINE_WORKLOAD,
        "Find out why the pods of {victims} end: read their status, and their logs with kubectl logs --previous.",
        "Nothing links that to another workload.",
    ),
    Cause.LOST_NODE: _Advice(
        ActionKind.EXAMINE_NODE,
        "Find out why {nodes} stopped reporting, and keep replicas of {victims} on other nodes.",
        "Read the node's kernel log and the provider's events. Drain a spot node when its notice arrives.",
    ),
}


def propose(state: PlanState, findings: Sequence[Finding]) -> Option:
    """Return the advice for the cause of the first finding, which must be in `ADVICE`."""
    worst = findings[0]
    own = [each for each in findings if each.cause is worst.cause]
    advice = ADVICE[worst.cause]
    restraint = RESTRAINTS.get(worst.resource)
    title = advice.title.format(
        victims=join_names(list_victims(own)),
        nodes=join_names(sorted({each.subject.node for each in own})),
        limit=worst.origin or f"its {STORAGE} limit",
        restraint=restraint.task if restraint else "",
    )
    reasons = [each.reason for each in state.findings.incidents if each.id in worst.incidents]
    reason = " ".join([*reasons[-1:], advice.remark])
    shares = {each.subject: 1.0 for each in findings}
    option = Option(advice.kind, title, Draft(state), shares, is_predicted=False, reason=reason)
    is_limit_of_container = worst.cause is Cause.STORAGE_LIMIT and not worst.origin
    return _add_storage_limit(option, worst.victim) if is_limit_of_container else option


def _add_storage_limit(option: Option, workload: str) -> Option:
    """Propose a higher limit if only one container has any. A request that equals the limit continues to do so."""
    state = option.draft.state
    spec = state.next_pod(workload)["spec"]
    limited = [each for each in spec["containers"] if read_amounts(each, STORAGE).limit]
    if len(limited) != 1:
        return option
    old = read_amounts(limited[0], STORAGE)
    limit = _STORAGE_FACTOR * old.limit
    new = Amounts(limit if old.request == old.limit else old.request, limit)
    proposed = add_proposal(option, partial(edits.propose_storage, state, workload, limited[0]["name"], new))
    if not proposed.proposals:
        return proposed
    title = (
        f"Raise the {STORAGE} limit of {workload} from {format_quantity(old.limit)}, at first to"
        f" {format_quantity(limit)}, or keep its files on a persistent volume."
    )
    risk = "Its need is not known. If it never deletes its files, a higher limit only delays the eviction."
    return replace(proposed, title=title, risks=[*proposed.risks, risk])
