"""Find the pods that use so much more memory than they request that the scheduler may overfill their nodes."""

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.snapshot import iter_rows, will_run_again

#: A pod is a risk if its peak exceeds its request by this share of its node's allocatable memory.
MIN_SHARE: Final = 0.25
#: Each pod costs a query, so only this many pods of a workload are examined, those with the largest excess.
_MAX_PODS: Final = 5
#: A workload still runs if its last window is this close to the end of the data.
_RECENT: Final = timedelta(minutes=5)


class MemoryExcess(NamedTuple):
    """A pod's peak and its last request, in bytes. The peak `may_include_cache` if only the working set is known."""

    pod: str
    node: str
    peak: float
    request: float
    may_include_cache: bool = True


def find_memory_excess(
    peaks: pa.Table, allocatable: Mapping[str, float], read_held_peak: Callable[[str], float | None]
) -> dict[str, list[MemoryExcess]]:
    """Return the pods that are a risk, by workload. The largest excess comes first.

    Args:
        peaks: One cluster's rows of the table ``peaks`` in `featurestore.snapshot`.
        allocatable: The memory of each node. Pods on other nodes are ignored.
        read_held_peak: Returns a pod's peak without reclaimable cache, or None if that is unknown.
    """

    def is_risk(pod: MemoryExcess) -> bool:
        return pod.peak - pod.request >= MIN_SHARE * allocatable.get(pod.node, 0.0) > 0

    risks: dict[str, list[MemoryExcess]] = {}
    smallest = min(filter(None, allocatable.values()), default=0.0)
    if not smallest:
        return risks
    for workload, pods in _list_large_pods(peaks, MIN_SHARE * smallest).items():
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


def _list_large_pods(peaks: pa.Table, min_excess: float) -> dict[str, list[MemoryExcess]]:
    """Return the peaks with that excess of the workloads that still run or will run again."""
    if not len(peaks):
        return {}
    end = pc.max(peaks["last_seen"]).as_py()
    running = set(peaks.filter(pc.field("last_seen") >= end - _RECENT)["workload"].to_pylist())
    is_large = pc.field("memory_peak_bytes") - pc.field("memory_request_bytes") >= min_excess
    pods: dict[str, list[MemoryExcess]] = {}
    for row in iter_rows(peaks.filter(is_large)):
        if row["workload"] in running or will_run_again(row):
            pod = MemoryExcess(row["pod"], row["node"], row["memory_peak_bytes"], row["memory_request_bytes"])
            pods.setdefault(row["workload"], []).append(pod)
    return pods
