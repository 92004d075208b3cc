"""Find the rollout or the change of resources that came just before a finding's harm, so that a fix can undo it."""

import math
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from msgspec import structs

from diagnosis.proofs import changes
from featurestore.records.findings import CpuLimit, Finding, MemoryLimit, NoisyNeighbour, OwnMemory
from featurestore.records.incidents import ResourceKind
from featurestore.records.proofs import KnownChange, Value
from pipeline.node_timeline import SETTLED_S
from pipeline.times import format_time
from remedies.drafts import Option
from remedies.state import PlanState

#: A change came just before harm that began within this time, or whose growth did.
_JUST_BEFORE: Final = timedelta(hours=1)
#: The settings that bear on each kind of resource: the request, and those that cap the usage.
_SETTINGS: Final = {
    ResourceKind.COMPUTE: ("request", ("limit", changes.PARALLELISM)),
    ResourceKind.MEMORY: ("memory_request", ("memory_limit",)),
}


def find_preceding_change(state: PlanState, finding: Finding, workload: str) -> KnownChange | None:
    """Return a workload's last change before some harm, with only the values that can have led to it and remain."""
    start = _find_start(finding)
    if start is None or state.is_foreign(workload):
        return None
    own = [each for each in state.findings.changes if each.target == workload]
    # A change is dated by the last pod that got it, and the first one may already have done harm.
    latest = (finding.since or start) + timedelta(seconds=SETTLED_S)
    recent = [each for each in own if start - _JUST_BEFORE <= each.at <= latest]
    values: dict[str, tuple[Value, Value]] = {}
    at = None
    for change in recent:
        later = {name for each in own if each.at > change.at for name in each.values}
        for name, (old, new) in change.values.items():
            if name not in later and _may_harm(finding, workload, name, old, new):
                values[name] = (old, new)
                at = change.at
    return structs.replace(recent[-1], at=at, values=values) if at else None


def name_change(change: KnownChange) -> str:
    """Return "the rollout at 03:40 UTC", or the same for a change without a new revision."""
    noun = "rollout" if changes.REVISION in change.values else "change"
    return f"the {noun} at {format_time(change.at)}"


def offer_undo(state: PlanState, findings: Sequence[Finding], option: Option) -> Option:
    """Name the change that preceded a problem in the title of its first fix, with the earlier values."""
    worst = findings[0]
    for workload in filter(None, (worst.subject.aggressor, worst.victim)):
        change = find_preceding_change(state, worst, workload)
        if change is None or name_change(change) in option.title:
            continue
        # A new revision comes with each new setting, which says more.
        values = {name: both for name, both in change.values.items() if name != changes.REVISION} or change.values
        steps = "; ".join(changes.describe_setting(name, new, old) for name, (old, new) in values.items())
        title = f"{option.title} Or undo {name_change(change)} of {workload}, just before the harm ({steps})."
        compared = [structs.replace(each, title=title) for each in option.compared[:1]]
        return replace(option, title=title, compared=[*compared, *option.compared[1:]])
    return option


def _find_start(finding: Finding) -> datetime | None:
    """Return when the latest series of harm began or, for an amount such as memory, the growth that led to it."""
    consumer = finding.usage if isinstance(finding, OwnMemory) else None
    if isinstance(finding, NoisyNeighbour) and finding.worst:
        consumer = finding.worst.culprit
    if finding.since is None or finding.change:  # The state then dates from an attempt to fix it.
        return None
    return finding.since - timedelta(seconds=(consumer and consumer.growth_s) or 0.0)


def _may_harm(finding: Finding, workload: str, setting: str, old: Value, new: Value) -> bool:
    is_culprit = workload == finding.subject.aggressor or isinstance(finding, OwnMemory)
    if setting in (changes.REVISION, changes.THREADS):
        return is_culprit or isinstance(finding, CpuLimit | MemoryLimit)
    request, caps = _SETTINGS.get(finding.kind, ("", ()))
    if setting == request:
        return float(new) < float(old)
    if setting not in caps:
        return False
    old_cap, new_cap = (float(value or 0) or math.inf for value in (old, new))
    return new_cap > old_cap if is_culprit else new_cap < old_cap and isinstance(finding, CpuLimit | MemoryLimit)
