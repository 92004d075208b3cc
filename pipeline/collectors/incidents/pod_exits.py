"""Reads the exits of a period from Prometheus, and merges them with those that the Kubernetes API showed.

A first query finds the few pods that have any.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final

import numpy as np

from pipeline.collectors.incidents.cluster_series import ClusterSeries, ContainerName
from pipeline.collectors.windows.counters import LATE_S, Grid
from pipeline.collectors.windows.pod_history import CONTAINER_LABELS, pod_from_cluster_labels
from pipeline.collectors.windows.survey import CPU, PROBES, RESTARTS
from pipeline.collectors.workloads import PodName
from pipeline.node_timeline import PROBE_DELAY_S, ExitReport, PodExit, ReportedStatus
from pipeline.records import Series
from pipeline.workload_names import WorkloadName

#: The prefixes of kube-state-metrics. A native sidecar is an init container.
_STATUS: Final = "kube_pod_container_status_"
_INIT_STATUS: Final = "kube_pod_init_container_status_"
_OOM_KILLED: Final = 'reason="OOMKilled"'
#: The kubelet restarts a container at most five minutes after its exit, and a scrape sees that a little later.
_MAX_BACKOFF_S: Final = 400
#: Two sources date one exit at most this far apart, apart from that back-off.
_TOLERANCE_S: Final = 75
#: The kubelet reports the end of a pod within this time after it has stopped the containers.
_STOP_S: Final = 5
#: The pods of these kinds never finish by themselves.
_SERVICE_KINDS: Final = ("deployment", "statefulset", "daemonset", "replicaset", "rollout")

_ContainerExits = Iterator[tuple[ContainerName, PodExit]]


def read_exits(cluster: ClusterSeries) -> dict[PodName, list[PodExit]]:
    """Return the exits of the pods that had any usage, in time order. Raises `SourceError` if a query fails."""
    grid = cluster.grid
    has_state = RESTARTS in cluster.survey.series
    restarts = list(_read_restarts(cluster) if has_state else _read_new_containers(cluster))
    restarted = {container for container, _ in restarts}
    restarts += [(container, kill) for container, kill in _read_final_kills(cluster) if container not in restarted]
    measured = defaultdict[PodName, list[PodExit]](list)
    for (pod, container), pod_exit in (*restarts, *_read_finished_pods(cluster)):
        measured[pod].append(pod_exit._replace(container=container))
    reports = defaultdict[PodName, set[ExitReport]](set)
    for node, locations in cluster.locations.items():
        for pod in {location.pod for location in locations}:
            reports[pod] |= {report for report in cluster.history.list_exit_reports(pod) if report.node == node}
    failures = _read_liveness_failures(cluster, {pod for pod, _ in restarted})
    exits = defaultdict[PodName, list[PodExit]](list)
    for pod in sorted(reports):
        for pod_exit in merge_exits("/".join(pod), measured[pod], reports[pod], grid.seconds):
            if grid.start <= pod_exit.at < grid.end:
                limit = _find_limit(cluster, pod, pod_exit, reports[pod])
                failed_at = failures.get((pod, pod_exit.container), ())
                has_failed = any(-PROBE_DELAY_S <= at - pod_exit.at <= grid.seconds for at in failed_at)
                exits[pod].append(pod_exit._replace(memory_limit=limit, failed_liveness=has_failed))
    return exits


def _read_liveness_failures(cluster: ClusterSeries, pods: Collection[PodName]) -> dict[ContainerName, list[float]]:
    """Return the scrapes that showed new failures. The kubelet has no counter before the first one."""
    if PROBES not in cluster.survey.series:
        return {}
    grid = cluster.grid
    containers = cluster.read_containers("{0}", PROBES, pods, 'result="failed",probe_type="Liveness"', grid=grid)
    failures = {}
    for container, counters in containers.items():
        new = [each.times[0] for each in counters if each.values[0] > 0 and each.times[0] > grid.start + LATE_S]
        failures[container] = [*new, *(at for each in counters for at in each.times[1:][np.diff(each.values) > 0])]
    return failures


def _find_limit(cluster: ClusterSeries, pod: PodName, pod_exit: PodExit, reports: Iterable[ExitReport]) -> float:
    """Prefer the limit in Prometheus, which shows resizes. A container that dies at once has none there."""
    if pod_exit.status.ends_pod:
        return math.nan
    limits, no_limit = cluster.read_memory_limits()
    if pod_exit.container in limits.get(pod, {}):
        # A step has the value at its end, which may already be the response to this exit.
        step_before = max(int(pod_exit.at - cluster.grid.start) // cluster.grid.seconds - 1, 0)
        limit = float(limits[pod][pod_exit.container][step_before])
        if math.isfinite(limit):
            return limit
    runs = [each for each in reports if each.container == pod_exit.container and not each.status.ends_pod]
    return min((run.memory_limit or math.inf for run in runs), default=no_limit)


def merge_exits(pod: str, measured: Sequence[PodExit], reports: Iterable[ExitReport], step_s: float) -> list[PodExit]:
    """Return one record for each exit of a pod, in time order. The API's account replaces that of Prometheus."""
    reported = _convert_reports(pod, reports)
    exits = list(measured)
    for pod_exit in reported:
        matches = [
            (abs(each.at - pod_exit.at), index) for index, each in enumerate(exits) if _may_match(pod_exit, each)
        ]
        if matches:
            del exits[min(matches)[1]]
    exits += reported
    exits += list(_infer_restarts(exits))
    ends = [each for each in exits if each.status.ends_pod and each.status is not ReportedStatus.COMPLETED]
    distinct = [each for each in exits if not any(_is_part_of_end(each, end, step_s) for end in ends)]
    return sorted(distinct, key=lambda pod_exit: pod_exit.at)


def _convert_reports(pod: str, reports: Iterable[ExitReport]) -> list[PodExit]:
    """Convert each exit once, although successive statuses describe it with other times or limits."""
    ends: list[PodExit] = []
    runs: dict[tuple[str, int], PodExit] = {}
    for report in sorted(reports):
        pod_exit = PodExit(pod, report.at, report.status, container=report.container, report=report)
        if not report.status.ends_pod:
            runs.setdefault((report.container, report.at), pod_exit._replace(code=report.code))
        elif not ends or report.at - ends[-1].at > _TOLERANCE_S:
            ends.append(pod_exit)
    return [*runs.values(), *ends]


def _may_match(reported: PodExit, measured: PodExit) -> bool:
    if not -_TOLERANCE_S <= measured.at - reported.at <= _MAX_BACKOFF_S:
        return False
    if reported.status.ends_pod:
        return measured.status.ends_pod
    return measured.container == reported.container


def _infer_restarts(exits: Sequence[PodExit]) -> Iterator[PodExit]:
    """Yield the exit before a reported run if no source has it, as when a container dies twice between scrapes."""
    for pod_exit in exits:
        if pod_exit.report and (at := pod_exit.report.restarted_at):
            others = (each for each in exits if each.container == pod_exit.container and each is not pod_exit)
            if not any(-_MAX_BACKOFF_S <= each.at - at <= _TOLERANCE_S for each in others):
                yield PodExit(
                    pod_exit.pod, min(at, pod_exit.at - 1), ReportedStatus.RESTARTED, container=pod_exit.container
                )


def _is_part_of_end(pod_exit: PodExit, end: PodExit, step_s: float) -> bool:
    """Return whether a container exited only because the kubelet stopped its pod."""
    lead_s = _STOP_S if pod_exit.status is ReportedStatus.OOM_KILLED else 2 * step_s
    return not pod_exit.status.ends_pod and -lead_s <= pod_exit.at - end.at <= 2 * step_s


def _find_pods(cluster: ClusterSeries, template: str, metric: str, matcher: str = "") -> dict[PodName, float]:
    """Return a query's value for each pod that ran. A node under pressure also rejects pods, which never run."""
    running = {location.pod for locations in cluster.locations.values() for location in locations}
    values = {}
    for series in cluster.read_period(template, metric, matcher, grid=cluster.grid):
        pod = pod_from_cluster_labels(series.labels)
        if pod and pod in running:
            values[pod] = float(series.values[-1])
    return values


def _read_restarts(cluster: ClusterSeries) -> _ContainerExits:
    yield from _read_statuses(cluster, _STATUS)
    if sidecars := cluster.history.sidecars:
        for (pod, container), pod_exit in _read_statuses(cluster, _INIT_STATUS):
            if container in sidecars.get(pod, ()):  # Other init containers often fail until a dependency is ready.
                yield (pod, container), pod_exit


def _read_statuses(cluster: ClusterSeries, prefix: str) -> _ContainerExits:
    pods = _find_pods(cluster, "changes({0}) > 0", f"{prefix}restarts_total")

    def read(suffix: str, matcher: str = "") -> dict[ContainerName, list[Series]]:
        return cluster.read_containers("{0}", prefix + suffix, pods, matcher, grid=cluster.grid)

    reasons = read("last_terminated_reason", _OOM_KILLED)
    codes = read("last_terminated_exitcode")
    end_times = read("last_terminated_timestamp")
    for container, counters in read("restarts_total").items():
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
