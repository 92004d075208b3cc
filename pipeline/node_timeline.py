"""The measurements of one node and its pods in steps of equal length. Incidents are found in these records.

Times are epoch seconds, amounts are bytes or cores, and rates are per second. NaN means not measured, never zero.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

_Floats = npt.NDArray[np.float64]


class PodSeries(Enum):
    """A measurement of each pod."""

    CPU = auto()
    #: The share of the CPU periods in which the pod reached its limit.
    THROTTLED = auto()
    #: The share of the time in which the pod waited, from the kernel's pressure.
    CPU_WAIT = auto()
    IO_WAIT = auto()
    MEMORY_WAIT = auto()
    WORKING_SET = auto()
    RSS = auto()
    CACHE = auto()
    ACTIVE_FILES = auto()
    #: The most memory, including cache, that the pod has ever held.
    PEAK_MEMORY = auto()
    #: How often the pod or one of its containers was at its memory limit. It stays 0 with cgroup v2.
    LIMIT_HITS = auto()
    MAJOR_FAULTS = auto()
    READ_BYTES = auto()
    #: The writes to the disk of `NodeSeries.SPACE_USED` or, if that is unknown, to all disks.
    WRITTEN_BYTES = auto()
    #: All bytes that the pod has ever written, which bounds the disk space that it uses.
    LIFETIME_WRITES = auto()
    #: Bytes read and written on the node's busy disks, plus `OPERATION_BYTES` for each operation.
    DISK_WORK = auto()
    SENT_BYTES = auto()
    #: The rate of successful requests, and of the seconds that they took.
    REQUESTS = auto()
    REQUEST_TIME = auto()
    FAILED_REQUESTS = auto()
    FAILED_LIVENESS = auto()
    FAILED_READINESS = auto()
    #: The latency of the workload's replicas on other nodes that were not short, as a multiple of their usual one.
    LATENCY_ELSEWHERE = auto()
    #: Their latency in seconds, as far as they have the same node type and a similar rate of requests.
    PEER_LATENCY = auto()


class NodeSeries(Enum):
    """A measurement of the whole node. Conditions are 0 or 1."""

    CORES = auto()
    #: Shares of the CPU time. Steal counts as busy, and waiting for I/O as idle.
    CPU_BUSY = auto()
    CPU_STEAL = auto()
    #: The memory that all pods together may use.
    ALLOCATABLE = auto()
    MEMORY_TOTAL = auto()
    MEMORY_AVAILABLE = auto()
    #: The share of the time in which the busiest disk worked, and the longest mean queue of a disk.
    DISK_BUSY = auto()
    DISK_QUEUE = auto()
    DISK_WORK = auto()
    #: The fullest file system that is written to.
    SPACE_USED = auto()
    SPACE_TOTAL = auto()
    MEMORY_PRESSURE = auto()
    DISK_PRESSURE = auto()
    READY = auto()
    #: Whether the scrape of the kubelet's cAdvisor succeeded.
    SCRAPED = auto()
    #: Numbers of events in each step. Other evictions are those for inodes or process IDs.
    OOM_KILLS = auto()
    MEMORY_EVICTIONS = auto()
    SPACE_EVICTIONS = auto()
    OTHER_EVICTIONS = auto()


class NodeCount(NamedTuple):
    """The node's usage or limit of a row of `pipeline.monitoring.counted_resources`."""

    resource: str
    is_limit: bool = False


class PodCount(NamedTuple):
    """Each pod's usage of such a resource."""

    resource: str


#: The keys of the measurements of a timeline.
PodKey = PodSeries | PodCount
NodeKey = NodeSeries | NodeCount

#: Disks limit both bytes and operations. One operation costs about as much as this many bytes.
OPERATION_BYTES = 65_536
#: A disk is saturated above this share of the time, or above this mean length of its queue.
SATURATED_DISK_SHARE = 0.8
SATURATED_DISK_QUEUE = 10
#: The exit code of a killed process.
SIGKILL_CODE = 137
#: Exits of one pod that are at most this many seconds apart are one crash loop.
LOOP_GAP_S = 1800
#: A pod that has run for longer than the kubelet's longest back-off is neither in a crash loop nor in a rollout.
SETTLED_S = 360


class TimelinePod(NamedTuple):
    """A pod, named ``namespace/name``. Without a request it has 0, and without a limit infinity."""

    name: str
    workload: str
    cpu_request: float = math.nan
    memory_request: float = math.nan
    memory_limit: float = math.nan
    has_cpu_limit: bool = False


class PodResize(NamedTuple):
    """The requests and limits of the pod in one row from a time on."""

    at: float
    row: int
    pod: TimelinePod


class ReportedStatus(StrEnum):
    """The reports of Kubernetes about an exit. Each can mislead; see `diagnosis.incidents.lifecycle.exits`."""

    RESTARTED = auto()
    OOM_KILLED = auto()
    EVICTED = auto()
    #: The pod of a service has finished, and was not deleted.
    COMPLETED = auto()
    #: Only the API reports the following. A failed container is one that is not restarted, as in a Job.
    FAILED = auto()
    OVER_STORAGE_LIMIT = auto()
    PREEMPTED = auto()
    DRAINED = auto()
    #: Kubernetes ended the pod for any other reason.
    STOPPED = auto()

    @property
    def ends_pod(self) -> bool:
        """Whether it describes the whole pod instead of one container."""
        return self not in (ReportedStatus.RESTARTED, ReportedStatus.OOM_KILLED, ReportedStatus.FAILED)


class ExitReport(msgspec.Struct, frozen=True, order=True, omit_defaults=True):
    """An exit as the Kubernetes API showed it. Fields that do not apply are empty or 0.

    Attributes:
        at: Its time.
        node: The pod's node.
        status: What happened.
        container: The container that exited, or exceeded its storage limit.
        code: Its exit code.
        memory_limit: Its limit when the status was read.
        restarted_at: When it had started, if that was a restart.
        resource: What the node lacked at an eviction, in the kubelet's terms.
        volume: The ``emptyDir`` that exceeded its limit.
    """

    at: int
    node: str
    status: ReportedStatus
    container: str = ""
    code: int = 0
    memory_limit: float = 0.0
    restarted_at: int = 0
    resource: str = ""
    volume: str = ""


#: Three failed probes and the grace period take about this long.
PROBE_DELAY_S: Final = 120


class PodExit(NamedTuple):
    """The end of a pod or of one of its containers, with that container's exit code, memory limit and name."""

    pod: str
    at: float
    status: ReportedStatus
    code: float = math.nan
    memory_limit: float = math.nan
    container: str = ""
    #: None if only Prometheus shows the exit.
    report: ExitReport | None = None
    #: Whether the container's liveness probe had just failed.
    failed_liveness: bool = False


@dataclass(frozen=True, slots=True)
class NodeTimeline:
    """The measurements of one node.

    Attributes:
        node: Its name.
        start: Start of the first step.
        step_s: Length of a step.
        n_steps: Number of steps.
        pods: The pods, in the order of the rows.
        pod_series: Arrays of shape (n_pods, n_steps).
        node_series: Arrays of shape (n_steps,).
        exits: The exits of `pods` in the period.
        earlier: The memory and the counted resources of the day before, in longer steps. It shows slow leaks.
        resizes: The changes to `pods` after the first step, in time order.
        container_rss: The process memory by pod and container, shape (n_steps,). It is read only if a pod exited.
        restarts_elsewhere: When the containers of each workload restarted on other nodes.
        first_restarts: The time and workload of each restart in the whole cluster that hit a settled pod and
            continued no crash loop, in time order.
        system_services: The usage of the node's system services by name, shape (n_steps,). Like `creating`, it is
            read only if the pods do not account for a shortage.
        creating: When a pod of each workload was being created, shape (n_steps,).
        unmatched_disks: The series that include other disks than the one that ran short, whose name was not found.
    """

    node: str
    start: float
    step_s: float
    n_steps: int
    pods: Sequence[TimelinePod] = ()
    pod_series: Mapping[PodKey, _Floats] = field(default_factory=dict)
    node_series: Mapping[NodeKey, _Floats] = field(default_factory=dict)
    exits: Sequence[PodExit] = ()
    earlier: NodeTimeline | None = None
    resizes: Sequence[PodResize] = ()
    container_rss: Mapping[str, Mapping[str, _Floats]] = field(default_factory=dict)
    restarts_elsewhere: Mapping[str, _Floats] = field(default_factory=dict)
    first_restarts: Sequence[tuple[float, str]] = ()
    system_services: Mapping[PodSeries | None, Mapping[str, _Floats]] = field(default_factory=dict)
    creating: Mapping[str, npt.NDArray[np.bool_]] = field(default_factory=dict)
    unmatched_disks: frozenset[PodSeries] = frozenset()

    def __getitem__(self, series: PodKey | NodeKey) -> _Floats:
        """Return a measurement, which is all NaN if it is missing."""
        if isinstance(series, PodKey):
            return self.pod_series.get(series, np.broadcast_to(np.nan, (len(self.pods), self.n_steps)))
        return self.node_series.get(series, np.broadcast_to(np.nan, self.n_steps))

    def as_of(self, at: float) -> NodeTimeline:
        """Return the timeline with the requests and limits that its pods had at a time."""
        resized = {resize.row: resize.pod for resize in self.resizes if resize.at <= at}
        return replace(self, pods=[resized.get(row, pod) for row, pod in enumerate(self.pods)])

    def has(self, series: PodKey | NodeKey) -> bool:
        """Return whether a measurement has any value."""
        return bool(np.isfinite(self[series]).any())

    @property
    def times(self) -> _Floats:
        """The start of each step."""
        return self.start + self.step_s * np.arange(self.n_steps, dtype=np.float64)

    def count_steps(self, seconds: float) -> int:
        """Return the number of steps that cover a duration."""
        return math.ceil(seconds / self.step_s)

    def find_step(self, at: float) -> int:
        """Return the step that contains a time, or the nearest one."""
        step = int((at - self.start) // self.step_s)
        return min(max(step, 0), self.n_steps - 1)

    def around(self, at: float, before_s: float, after_s: float) -> slice:
        """Return the steps from `before_s` seconds before a time to `after_s` seconds after it."""
        step = self.find_step(at)
        return slice(max(step - self.count_steps(before_s), 0), step + self.count_steps(after_s) + 1)
