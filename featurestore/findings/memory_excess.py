"""Find the pods that use so much more memory than they request that the scheduler may overfill their nodes."""

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from pipeline.records import Period
from pipeline.workload_names import WorkloadName

#: A pod is a risk if its peak exceeds its request by this share of its node's allocatable memory.
MIN_SHARE: Final = 0.25
#: Each pod costs a query, so only this many pods of a workload are examined, those with the largest excess.
_MAX_PODS: Final = 5
#: A pod still runs if its last window is this close to the end of the data.
_RECENT: Final = timedelta(minutes=5)


class MemoryExcess(NamedTuple):
    """A pod's peak and its last request, in bytes. The peak `may_include_cache` if only the working set is known."""

    pod: str
    node: str
    peak: float
    request: float
    may_include_cache: bool = True


def find_memory_excess(
    windows: pa.Table, period: Period, allocatable: Mapping[str, float], read_held_peak: Callable[[str], float | None]
) -> dict[str, list[MemoryExcess]]:
    """Return the pods that are a risk, by workload. The largest excess comes first.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS`.
        period: The time in which the peaks count.
        allocatable: The memory of each node. Pods on other nodes are ignored.
        read_held_peak: Returns a pod's peak without reclaimable cache, or None if that is unknown.
    """

    def is_risk(pod: MemoryExcess) -> bool:
        return pod.peak - pod.request >= MIN_SHARE * allocatable.get(pod.node, 0.0) > 0

    risks: dict[str, list[MemoryExcess]] = {}
    smallest = min(filter(None, allocatable.values()), default=0.0)
    if not smallest:
        return risks
    for workload, pods in _list_large_pods(windows, period, MIN_SHARE * smallest).items():
        for pod in sorted(filter(is_risk, pods), key=_rank)[:_MAX_PODS]:
            peak = read_held_peak(pod.pod)
            measured = pod if peak is None else pod._replace(peak=min(peak, pod.peak), may_include_cache=False)
            if is_risk(measured):
                risks.setdefault(workload, []).append(measured)
    for pods in risks.values():
        pods.sort(key=_rank)
    return dict(sorted(risks.items(), key=lambda item: _rank(item[1][0])))


def _rank(pod: MemoryExcess) -> tuple[float, str]:
    return pod.request - pod.peak, pod.pod


def _list_large_pods(windows: pa.Table, period: Period, min_excess: float) -> dict[str, list[MemoryExcess]]:
    """Return the pods whose working set ever had that excess, and that still run or will run again."""
    rows = windows.select(["time", "workload", "pod", "node", "memory_bytes", "memory_request_bytes"])
    is_large = pc.field("memory_bytes") - pc.field("memory_request_bytes") >= min_excess
    large = rows.filter(is_large)["pod"].cast(pa.string()).unique()
    in_period = (pc.field("time") >= period.since) & pc.is_finite(pc.field("memory_bytes"))
    frame = rows.filter(pc.field("pod").isin(large) & in_period).to_pandas().sort_values("time")
    end = pc.max(rows["time"]).as_py()
    pods: dict[str, list[MemoryExcess]] = {}
    for (workload, pod, node), own in frame.groupby(["workload", "pod", "node"], observed=True):
        if WorkloadName.parse(workload).kind == "cronjob" or own["time"].iloc[-1] >= end - _RECENT:
            request = float(own["memory_request_bytes"].ffill().iloc[-1])
            pods.setdefault(workload, []).append(MemoryExcess(pod, node, float(own["memory_bytes"].max()), request))
    return pods
