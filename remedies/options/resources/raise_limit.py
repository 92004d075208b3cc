"""Raise the CPU limit that throttles a workload."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from featurestore.records.actions import ActionKind
from featurestore.records.findings import CpuLimit
from pipeline.objects.cluster_state import Throttling
from remedies.drafts import Draft, Option
from remedies.edits import set_cpu
from remedies.model.pod_cpu import (
    ROUND_VALUES,
    WHOLE_POD,
    Amounts,
    Qos,
    classify_qos,
    list_containers,
    read_settings,
    round_up,
)
from remedies.options.resources.own_limit import change_or_propose
from remedies.state import Blocked, PlanState, describe_step, join_names

#: A container counts as throttled from this part of the worst container's share of throttled periods.
_MIN_RELATIVE_THROTTLING: Final = 0.25
#: A smaller rise of a limit is not worth a restart.
MIN_RISE: Final = 1.2
#: Some throttling remains with any limit.
_MAX_SHARE: Final = 0.95
_REASON: Final = (
    "Its latency rises while its limit throttles it. The real gain can be larger, because its latency metric omits"
    " the time that requests wait to be accepted."
)


def propose(state: PlanState, findings: Sequence[CpuLimit]) -> Option:
    """Propose a generous limit for each throttled container, or else the highest that the safety rules allow."""
    [finding] = findings
    workload = finding.victim
    limits = find_throttling_limits(state, workload)
    if not limits:
        raise Blocked(
            "the metrics do not show which container is throttled; compare"
            " container_cpu_cfs_throttled_periods_total by container"
        )
    old = max(limits.values())
    busy_cores = old
    if usage := state.usage.get(workload):
        busy_cores = min(usage.busy_cores, old)
    # A limit applies to each 100 ms, in which one thread can use a whole core however low its mean usage is.
    wanted = round_up(max(1, 2 * old, 3 * busy_cores))
    smaller = [value for value in ROUND_VALUES if MIN_RISE * old <= value < wanted]
    rejected = []
    for new in (wanted, *reversed(smaller)):
        try:
            option = change_or_propose(state, workload, partial(_build_option, finding, limits, new))
        except Blocked as reason:
            rejected.append(str(reason))
            continue
        share = (1 - old / new) / (1 - old / wanted)
        return replace(option, shares={finding.subject: min(share, _MAX_SHARE)}, rejected=rejected[:1])
    raise Blocked(rejected[0])


def _build_option(finding: CpuLimit, limits: Mapping[str, float], new: float, draft: Draft) -> Option:
    state = draft.state
    workload = finding.victim
    step = describe_step(max(limits.values()), new)
    return Option(
        ActionKind.RAISE_LIMIT,
        f"Raise the CPU limit of {_name_subject(state, workload, limits)}: {step}.",
        set_cpu(draft, workload, _raise_limits(state, workload, limits, new)),
        shares={},
        cost="It can take more CPU from its node in a peak.",
        reason=_REASON,
    )


def read_throttling(state: PlanState, workload: str) -> dict[str, Throttling]:
    """Return the throttling by container, without the init containers that end before a pod serves requests."""
    spec = state.next_pod(workload)["spec"]
    names = {container["name"] for container in list_containers(spec)}
    ended = names.difference(read_settings(spec))
    measured = state.cluster.state.throttling.get(workload, {})
    return {name: each for name, each in measured.items() if name not in ended}


def find_throttling_limits(state: PlanState, workload: str) -> dict[str, float]:
    """Return the current value of each limit that throttled a workload, by container name or `WHOLE_POD`."""
    settings = read_settings(state.next_pod(workload)["spec"])
    limits = {name: cpu.limit for name, cpu in settings.items() if cpu.limit}
    measured = read_throttling(state, workload)
    worst = max((each.share for each in measured.values()), default=0.0)
    if worst and state.cluster.has_manifest(workload):
        names = [name for name, each in measured.items() if each.share >= _MIN_RELATIVE_THROTTLING * worst]
        # A container without a limit of its own inherits that of the pod.
        owners = [name if name in limits else WHOLE_POD for name in names]
        return {name: limits[name] for name in owners if name in limits}
    if len(limits) == 1:
        return limits
    return {}


def _raise_limits(state: PlanState, workload: str, limits: Mapping[str, float], new: float) -> dict[str, Amounts]:
    """Return the new settings. The requests that make a pod Guaranteed rise with their limits."""
    spec = state.next_pod(workload)["spec"]
    settings = read_settings(spec)
    factor = new / max(limits.values())
    new_limits = {}
    for name, old in limits.items():  # A small sidecar does not need the limit of the main container.
        new_limits[name] = min(new, math.ceil(factor * old))
    pod_limit = settings.get(WHOLE_POD, Amounts()).limit
    if pod_limit and WHOLE_POD not in limits:
        added = sum(new_limits.values()) - sum(limits.values())
        new_limits[WHOLE_POD] = round(pod_limit + added, 3)
    is_guaranteed = classify_qos(spec) is Qos.GUARANTEED
    raised = {}
    for name, limit in new_limits.items():
        request = settings[name].request
        decides_class = name == WHOLE_POD or WHOLE_POD not in settings
        if is_guaranteed and decides_class:
            request = limit
        raised[name] = Amounts(request, limit)
    return raised


def _name_subject(state: PlanState, workload: str, limits: Mapping[str, float]) -> str:
    settings = read_settings(state.next_pod(workload)["spec"])
    if len(settings) == 1 or WHOLE_POD in limits:
        return workload
    return f"{join_names(limits)} in {workload}"
