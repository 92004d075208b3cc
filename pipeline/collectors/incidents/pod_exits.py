"""Reads the restarts and evictions of a period. A first query finds the few pods that have any."""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

import numpy as np

from pipeline.collectors.incidents.cluster_series import ClusterSeries, ContainerName
from pipeline.collectors.windows.counters import LATE_S, Grid
from pipeline.collectors.windows.pod_history import CONTAINER_LABELS, pod_from_labels
from pipeline.collectors.windows.survey import CPU
from pipeline.collectors.workloads import PodName
from pipeline.node_timeline import PodExit, ReportedStatus
from pipeline.records import Series
from pipeline.workload_names import WorkloadName

RESTARTS: Final = "kube_pod_container_status_restarts_total"
_LAST_EXIT: Final = "kube_pod_container_status_last_terminated_"
_OOM_KILLED: Final = 'reason="OOMKilled"'
#: The kubelet restarts a container at most five minutes after its exit, and a scrape sees that a little later.
_MAX_BACKOFF_S: Final = 400
#: The pods of these kinds never finish by themselves.
_SERVICE_KINDS: Final = ("deployment", "statefulset", "daemonset", "replicaset", "rollout")

_ContainerExits = Iterator[tuple[ContainerName, PodExit]]


def read_exits(cluster: ClusterSeries) -> dict[PodName, list[PodExit]]:
    """Return the exits of the pods that had any usage, in time order. Raises `SourceError` if a query fails."""
    grid = cluster.grid
    # The server's names include those that the user's matchers exclude.
    has_state = cluster.has(RESTARTS) and any(name.startswith("kube_pod_") for name in cluster.survey.series)
    restarts = list(_read_restarts(cluster) if has_state else _read_new_containers(cluster))
    restarted = {container for container, _ in restarts}
    restarts += [(container, kill) for container, kill in _read_final_kills(cluster) if container not in restarted]
    limits, no_limit = cluster.read_memory_limits() if restarts else ({}, math.nan)
    exits = defaultdict[PodName, list[PodExit]](list)
    for (pod, container), pod_exit in (*restarts, *_read_finished_pods(cluster)):
        if grid.start <= pod_exit.at < grid.end:
            limit = no_limit
            if container in limits.get(pod, {}):
                # A step has the value at its end, which may already be the response to this exit.
                step_before = max(int(pod_exit.at - grid.start) // grid.seconds - 1, 0)
                limit = float(limits[pod][container][step_before])
            exits[pod].append(pod_exit._replace(memory_limit=limit, container=container))
    return {pod: merge_exits(of_pod, grid.seconds) for pod, of_pod in exits.items()}


def merge_exits(exits: Sequence[PodExit], step_s: float) -> list[PodExit]:
    """Sort one pod's exits, without the restart that the kubelet counts when it removes an evicted container."""
    evictions = [pod_exit.at for pod_exit in exits if pod_exit.status is ReportedStatus.EVICTED]
    distinct = []
    for pod_exit in sorted(exits, key=lambda pod_exit: pod_exit.at):
        is_at_eviction = any(abs(pod_exit.at - evicted_at) <= 2 * step_s for evicted_at in evictions)
        if not (pod_exit.status is ReportedStatus.RESTARTED and is_at_eviction):
            distinct.append(pod_exit)
    return distinct


def _find_pods(cluster: ClusterSeries, template: str, metric: str, matcher: str = "") -> dict[PodName, float]:
    """Return a query's value for each pod that ran. A node under pressure also rejects pods, which never run."""
    running = {location.pod for locations in cluster.locations.values() for location in locations}
    values = {}
    for series in cluster.read_period(template, metric, matcher, grid=cluster.grid):
        pod = pod_from_labels(series.labels)
        if pod and pod in running:
            values[pod] = float(series.values[-1])
    return values


def _read_restarts(cluster: ClusterSeries) -> _ContainerExits:
    pods = _find_pods(cluster, "changes({0}) > 0", RESTARTS)

    def read(metric: str, matcher: str = "") -> dict[ContainerName, list[Series]]:
        return cluster.read_containers("{0}", metric, pods, matcher, grid=cluster.grid)

    reasons = read(f"{_LAST_EXIT}reason", _OOM_KILLED)
    codes = read(f"{_LAST_EXIT}exitcode")
    end_times = read(f"{_LAST_EXIT}timestamp")
    for container, counters in read(RESTARTS).items():
        for seen in _find_increases(counters):
            ended = _read_at(end_times.get(container, ()), seen, cluster.grid)
            is_killed = _read_at(reasons.get(container, ()), seen, cluster.grid) == 1
            status = ReportedStatus.OOM_KILLED if is_killed else ReportedStatus.RESTARTED
            at = ended if 0 <= seen - ended <= _MAX_BACKOFF_S else seen - cluster.grid.seconds / 2
            code = _read_at(codes.get(container, ()), seen, cluster.grid)
            yield container, PodExit("/".join(container[0]), at, status, code)


def _find_increases(counters: Sequence[Series]) -> list[float]:
    """Return when a container's counter first showed each new value, however many jobs scrape it."""
    first_seen: dict[tuple[str, float], float] = {}
    for series in counters:
        for index in np.flatnonzero(np.diff(series.values) > 0) + 1:
            key = (series.labels.get("uid", ""), float(series.values[index]))
            first_seen[key] = min(float(series.times[index]), first_seen.get(key, math.inf))
    return sorted(first_seen.values())


def _read_at(candidates: Sequence[Series], at: float, grid: Grid) -> float:
    """Return the value of the scrape at a time or of the next one, or NaN."""
    for series in candidates:
        index = np.searchsorted(series.times, at)
        if index < len(series.times) and series.times[index] <= at + grid.seconds:
            return float(series.values[index])
    return math.nan


def _read_new_containers(cluster: ClusterSeries) -> _ContainerExits:
    """Find restarts without kube-state-metrics: a container gets a new cgroup inside the same cgroup of its pod."""
    matcher = 'container!~"|POD",id!="",cpu=~"|total"'
    pods = _find_pods(cluster, f"count by ({CONTAINER_LABELS}) (last_over_time({{0}})) > 1", CPU, matcher)
    for container, runs in cluster.read_containers("{0}", CPU, pods, matcher, grid=cluster.grid).items():
        by_cgroup = {series.labels["id"]: series for series in runs}
        in_order = sorted(by_cgroup.values(), key=lambda series: series.times[0])
        for old, new in pairwise(in_order):
            if old.labels["id"].rpartition("/")[0] == new.labels["id"].rpartition("/")[0]:
                at = min(old.times[-1] + cluster.grid.seconds, new.times[0])
                yield container, PodExit("/".join(container[0]), float(at), ReportedStatus.RESTARTED)


def _read_onsets(cluster: ClusterSeries, metric: str, matcher: str) -> Iterator[tuple[ContainerName, float]]:
    """Yield when a status was first reported for each container."""
    pods = _find_pods(cluster, "max_over_time({0}) > 0", metric, matcher)
    for container, statuses in cluster.read_containers("{0}", metric, pods, matcher, grid=cluster.grid).items():
        first = min(series.times[series.values > 0].min(initial=math.inf) for series in statuses)
        yield container, float(first) - cluster.grid.seconds / 2


def _read_final_kills(cluster: ClusterSeries) -> _ContainerExits:
    """Find the killed containers that are not restarted, such as those of Jobs."""
    for container, at in _read_onsets(cluster, "kube_pod_container_status_terminated_reason", _OOM_KILLED):
        yield container, PodExit("/".join(container[0]), at, ReportedStatus.OOM_KILLED)


def _read_finished_pods(cluster: ClusterSeries) -> _ContainerExits:
    """Find the pods that may have been evicted. One that exits cleanly on SIGTERM never gets that reason."""
    # In a rollout, a finished pod is deleted within seconds.
    lingering = "last_over_time({0}) and count_over_time({0}) > 1"
    completions = _find_pods(cluster, lingering, "kube_pod_completion_time")
    evicted = {pod: at for (pod, _), at in _read_onsets(cluster, "kube_pod_status_reason", 'reason="Evicted"')}
    services = [pod for pod in completions if _is_service(cluster, pod)]
    for pod, last_work in _read_last_work(cluster, [*services, *(evicted.keys() & completions.keys())]).items():
        if last_work > completions[pod] + LATE_S:  # That was the time of an earlier exit of its container.
            completions[pod] = evicted.get(pod, last_work)
    for pod, at in (evicted | completions).items():
        if pod in evicted:
            yield (pod, ""), PodExit("/".join(pod), at, ReportedStatus.EVICTED)
        elif _is_service(cluster, pod):
            yield (pod, ""), PodExit("/".join(pod), at, ReportedStatus.COMPLETED)


def _is_service(cluster: ClusterSeries, pod: PodName) -> bool:
    return WorkloadName.parse(cluster.history.find_workload(pod)).kind in _SERVICE_KINDS


def _read_last_work(cluster: ClusterSeries, pods: Sequence[PodName]) -> dict[PodName, float]:
    """Return when each pod last used CPU time. A StatefulSet reuses its pods' names, so those are left out."""
    unique = [pod for pod in pods if WorkloadName.parse(cluster.history.find_workload(pod)).kind != "statefulset"]
    last_work = defaultdict[PodName, float](float)
    for (pod, _), runs in cluster.read_containers("{0}", CPU, unique, grid=cluster.grid).items():
        for series in runs:
            worked_at = series.times[1:][np.diff(series.values) > 0]
            last_work[pod] = float(worked_at.max(initial=last_work[pod]))
    return last_work
