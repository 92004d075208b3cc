"""Reads from a pod's status how it or its containers ended.

No free text leaves this module. A container's termination message may hold secrets, and is never decoded. The
kubelet's message yields only a known resource, and the names of containers and volumes that the pod has.
"""

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Annotated, Final

import msgspec

from pipeline.errors import JSON_ERRORS, BadInput
from pipeline.node_timeline import SIGKILL_CODE, ExitReport, ReportedStatus
from pipeline.objects.api_structs import Container, Resources, parse_amounts
from pipeline.objects.workloads import is_valid_name

_END_REASONS: Final = {
    "Evicted": ReportedStatus.EVICTED,
    "PreemptionByScheduler": ReportedStatus.PREEMPTED,
    "Preempting": ReportedStatus.PREEMPTED,  # by the kubelet, for a critical pod
    "EvictionByEvictionAPI": ReportedStatus.DRAINED,
}
_BY_KUBELET: Final = "TerminationByKubelet"
_MALFORMED: Final[tuple[type[Exception], ...]] = (*JSON_ERRORS, BadInput)
_SHORTAGE: Final = re.compile(r"The node was low on resource: (memory|ephemeral-storage|inodes|pids)\.")
_STORAGE_LIMIT: Final = re.compile(
    r'Usage of EmptyDir volume "(?P<volume>[^"]*)" exceeds'
    r"|Container (?P<container>\S*) exceeded its local ephemeral storage limit"
    r"|Pod ephemeral local storage usage exceeds"
)

_Time = Annotated[datetime, msgspec.Meta(tz=True)]


class _Wire(msgspec.Struct, frozen=True, rename="camel", gc=False):
    pass


class _EndedRun(_Wire, frozen=True):
    exit_code: int = 0
    reason: str = ""
    started_at: _Time | None = None
    finished_at: _Time | None = None


class _ContainerState(_Wire, frozen=True):
    waiting: _Wire | None = None
    terminated: _EndedRun | None = None


class _ContainerStatus(_Wire, frozen=True):
    name: str = ""
    restart_count: int = 0
    state: _ContainerState = _ContainerState()
    last_state: _ContainerState = _ContainerState()


class _Condition(_Wire, frozen=True):
    type: str = ""
    status: str = ""
    reason: str = ""
    message: str = ""
    last_transition_time: _Time | None = None


class _Status(_Wire, frozen=True):
    phase: str = ""
    reason: str = ""
    message: str = ""
    conditions: tuple[_Condition, ...] = ()
    container_statuses: tuple[_ContainerStatus, ...] = ()
    init_container_statuses: tuple[_ContainerStatus, ...] = ()


class _Volume(_Wire, frozen=True):
    name: str = ""


class _Spec(_Wire, frozen=True):
    node_name: str = ""
    restart_policy: str = "Always"
    resources: Resources | None = None
    containers: tuple[Container, ...] = ()
    init_containers: tuple[Container, ...] = ()
    volumes: tuple[_Volume, ...] = ()


class _Meta(_Wire, frozen=True):
    deletion_timestamp: str | None = None


class _Pod(_Wire, frozen=True):
    metadata: _Meta = _Meta()
    spec: _Spec = _Spec()
    status: _Status = _Status()


_POD_DECODER: Final = msgspec.json.Decoder(_Pod)
_REPORT_DECODER: Final = msgspec.json.Decoder(ExitReport)


def parse_exits(raw: bytes | msgspec.Raw) -> tuple[ExitReport, ...]:
    """Return the exits that a pod's JSON shows. A malformed status shows none."""
    try:
        pod = _POD_DECODER.decode(raw)
        end = _read_end(pod)
        exits = tuple(_read_container_exits(pod, is_stopped=end is not None))
    except _MALFORMED:
        return ()
    return (*exits, end) if end else exits


def encode_exits(reports: Iterable[ExitReport]) -> str | None:
    """Return the column ``exits`` of a placement. Its lines sort by time."""
    return "\n".join(msgspec.json.encode(report).decode() for report in reports) or None


def decode_exits(lines: str) -> list[ExitReport]:
    """Reverse `encode_exits`."""
    return _REPORT_DECODER.decode_lines(lines)


def _read_end(pod: _Pod) -> ExitReport | None:
    """Return how Kubernetes ended a running pod, unless it was simply deleted, as in a rollout."""
    status = pod.status
    has_finished = status.phase in ("Succeeded", "Failed")
    if not (has_finished or pod.metadata.deletion_timestamp):  # A disruption can still be called off.
        return None
    targets = (each for each in status.conditions if each.type == "DisruptionTarget" and each.status == "True")
    target = next(targets, _Condition())
    runs = [each.state.terminated for each in status.container_statuses if each.state.terminated]
    changes = [each.last_transition_time for each in status.conditions if each is not target]
    finished = max(filter(None, (run.finished_at for run in runs)), default=None)
    last_change = max(filter(None, changes), default=None)
    at = target.last_transition_time
    if status.reason and target.reason != _BY_KUBELET:  # Any disruption came after the kubelet had ended it.
        at = max(filter(None, (finished, last_change)), default=None)
    elif target.reason != _BY_KUBELET and at and finished and finished < at and pod.spec.restart_policy != "Always":
        return None  # A drain also removes the pods of finished Jobs.
    if at is None or not status.container_statuses:  # The kubelet rejected it, so it never ran.
        return None
    return _describe_end(
        pod.spec, int(at.timestamp()), status.reason or target.reason, status.message or target.message
    )


def _describe_end(spec: _Spec, at: int, reason: str, message: str) -> ExitReport:
    if reason in ("Evicted", _BY_KUBELET):
        if shortage := _SHORTAGE.match(message):
            return ExitReport(at, spec.node_name, ReportedStatus.EVICTED, resource=shortage[1])
        if limit := _STORAGE_LIMIT.match(message):
            container = _confirm_name(limit["container"], (*spec.containers, *spec.init_containers))
            volume = _confirm_name(limit["volume"], spec.volumes)
            return ExitReport(at, spec.node_name, ReportedStatus.OVER_STORAGE_LIMIT, container, volume=volume)
    return ExitReport(at, spec.node_name, _END_REASONS.get(reason, ReportedStatus.STOPPED))


def _confirm_name(name: str | None, parts: Iterable[Container | _Volume]) -> str:
    return name if name and is_valid_name(name) and any(part.name == name for part in parts) else ""


def _read_container_exits(pod: _Pod, *, is_stopped: bool) -> Iterator[ExitReport]:
    """Yield the last two exits of each container, except those that the end of the pod caused."""
    if pod.metadata.deletion_timestamp:
        return
    spec = pod.spec
    statuses = {each.name: each for each in (*pod.status.container_statuses, *pod.status.init_container_statuses)}
    regular_names = {container.name for container in spec.containers}
    pod_limit = _read_memory_limit(spec.resources)
    for container in (*spec.containers, *spec.init_containers):
        status = statuses.get(container.name or "")
        if status is None:
            continue
        is_sidecar = container.restart_policy == "Always"  # The kubelet stops it when a Job has finished.
        never_finishes = is_sidecar or (spec.restart_policy == "Always" and container.name in regular_names)
        # The count rises when the next run starts.
        restarts_before = status.restart_count if status.state.waiting else status.restart_count - 1
        runs = [(status.last_state.terminated, restarts_before)]
        if not (is_stopped or is_sidecar or pod.status.phase == "Succeeded"):
            runs.append((status.state.terminated, status.restart_count))
        for run, restarts in runs:
            if run and run.finished_at and (run.exit_code or never_finishes) and is_valid_name(status.name):
                yield ExitReport(
                    at=int(run.finished_at.timestamp()),
                    node=spec.node_name,
                    status=_classify_run(run, is_restarted=is_sidecar or spec.restart_policy != "Never"),
                    container=status.name,
                    code=run.exit_code,
                    memory_limit=_read_memory_limit(container.resources) or pod_limit,
                    restarted_at=int(run.started_at.timestamp()) if restarts > 0 and run.started_at else 0,
                )


def _classify_run(run: _EndedRun, *, is_restarted: bool) -> ReportedStatus:
    """Require both signs of a kill. The reason can be left over from another kill, and a program chooses its code."""
    if run.reason == "OOMKilled" and run.exit_code == SIGKILL_CODE:
        return ReportedStatus.OOM_KILLED
    return ReportedStatus.RESTARTED if is_restarted else ReportedStatus.FAILED


def _read_memory_limit(resources: Resources | None) -> float:
    return parse_amounts("limits", resources.limits).get("memory", 0.0) if resources else 0.0
