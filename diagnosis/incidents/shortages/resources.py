"""The resources that an incident can be about. Memory and the CPU have further rules in `procedure` and `blame`."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter, itemgetter
from typing import Final

import numpy as np

from diagnosis.incidents.lifecycle.exits import Casualty
from diagnosis.incidents.shortages import detection, memory
from featurestore.array_types import Floats
from featurestore.records.incidents import SharedResource
from pipeline.monitoring.counted_resources import COUNTED_RESOURCES, CountedResource
from pipeline.node_timeline import NodeKey, NodeSeries, NodeTimeline, PodKey, PodSeries, TimelinePod

_Measure = Callable[[NodeTimeline], Floats]


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceModel:
    """How one resource runs short, and how its usage is measured.

    Attributes:
        name: The resource.
        find_shortage: Finds when the node lacked it, given the exits, after which pods warm up.
        usage: Each pod's usage, shape (n_pods, n_steps).
        total: The usage of the whole node, including that outside pods, shape (n_steps,).
        limits_node: Whether `total`, and not a limit on all pods together, is what ran short in some steps.
        capacity: What the node has, shape (n_steps,).
        min_growth: Less growth than this explains nothing.
        is_amount: Whether usage builds up, like memory. Otherwise it is a rate.
        is_cumulative: Whether `usage` is only what was added since the start of the timeline.
        is_reserved: Whether a pod takes an amount at its start, for which the scheduler counts its request.
        can_delay: Whether its lack can slow a pod down. Otherwise, the pod only fails.
        is_per_device: Whether only the usage of whole devices is known, and not that of the pods that share one.
        of_services: The key of the system services' usage in `NodeTimeline.system_services`.
        on_disk: The series behind `usage`, if it depends on the name of a disk.
        wait: The time that a pod waits for it, if the kernel measures that.
        own_limit: The share of the time in which a pod's own limit makes it wait.
        request: A pod's request for it.
        related_usage: What makes a pod a suspect if `usage` does not explain the shortage.
        blind_spot: The usage by pods that `usage` can miss. Without one, the rest is work outside pods.
        metrics: The series that the answer rests on, with the names of their metrics.
    """

    name: SharedResource
    find_shortage: Callable[[NodeTimeline, Sequence[Casualty]], detection.Shortage]
    usage: _Measure
    total: _Measure
    limits_node: Callable[[NodeTimeline, slice], bool] = lambda timeline, steps: True
    capacity: _Measure = lambda timeline: np.full(timeline.n_steps, np.nan)
    min_growth: float
    is_amount: bool = False
    is_cumulative: bool = False
    is_reserved: bool = False
    can_delay: bool = True
    is_per_device: bool = False
    of_services: PodSeries | None = None
    on_disk: PodSeries | None = None
    wait: PodSeries | None = None
    own_limit: PodSeries | None = None
    request: Callable[[TimelinePod], float] = lambda pod: math.nan
    related_usage: _Measure | None = None
    blind_spot: Callable[[NodeTimeline], str] = lambda timeline: ""
    metrics: Mapping[PodKey | NodeKey, str]


def _describe_uncounted_io(timeline: NodeTimeline) -> str:
    has_cgroup_v2 = timeline.has(PodSeries.IO_WAIT)
    return "" if has_cgroup_v2 else "with cgroup v1, buffered writes are charged to no pod"


def _model_counted(resource: CountedResource) -> ResourceModel:
    def measure_nothing(timeline: NodeTimeline) -> Floats:
        return np.full((len(timeline.pods), timeline.n_steps), np.nan)

    return ResourceModel(
        name=SharedResource(resource.name),
        find_shortage=partial(detection.find_count_shortage, resource),
        usage=itemgetter(resource.of_pods) if resource.pod_usage else measure_nothing,
        can_delay=not resource.ends_processes,
        is_per_device=not resource.pod_usage,
        total=itemgetter(resource.used),
        capacity=itemgetter(resource.limit),
        min_growth=resource.min_growth,
        is_amount=True,
        related_usage=itemgetter(resource.related_usage) if resource.related_usage else None,
        blind_spot=lambda timeline: resource.blind_spot,
        metrics={resource.of_pods: resource.pod_usage} if resource.pod_usage else {},
    )


#: A shortage can cause those below it: a pod that loses its cache reads from the disk, and a restart takes CPU time.
RESOURCES: Final = (
    ResourceModel(
        name=SharedResource.MEMORY,
        find_shortage=memory.find_memory_shortage,
        usage=memory.measure_held,
        total=memory.measure_machine,
        limits_node=memory.is_machine_full,
        capacity=memory.measure_capacity,
        min_growth=32 * 2**20,
        is_amount=True,
        is_reserved=True,
        of_services=PodSeries.WORKING_SET,
        wait=PodSeries.MEMORY_WAIT,
        request=attrgetter("memory_request"),
        related_usage=memory.measure_charged,
        metrics={
            PodSeries.WORKING_SET: "container_memory_working_set_bytes",
            NodeSeries.ALLOCATABLE: "kube_node_status_allocatable",
            NodeSeries.MEMORY_AVAILABLE: "node_memory_MemAvailable_bytes",
        },
    ),
    ResourceModel(
        name=SharedResource.DISK_SPACE,
        find_shortage=detection.find_space_shortage,
        usage=detection.estimate_space,
        total=itemgetter(NodeSeries.SPACE_USED),
        capacity=itemgetter(NodeSeries.SPACE_TOTAL),
        min_growth=32 * 2**20,
        is_amount=True,
        is_cumulative=True,
        on_disk=PodSeries.WRITTEN_BYTES,
        related_usage=lambda timeline: np.nancumsum(timeline[PodSeries.WRITTEN_BYTES], axis=1),
        blind_spot=lambda timeline: "logs, images and writes that may replace data are not counted for any pod",
        metrics={
            PodSeries.WRITTEN_BYTES: "container_fs_writes_bytes_total",
            NodeSeries.SPACE_USED: "node_filesystem_avail_bytes",
        },
    ),
    *map(_model_counted, COUNTED_RESOURCES.values()),
    ResourceModel(
        name=SharedResource.DISK,
        find_shortage=detection.find_disk_shortage,
        usage=lambda timeline: detection.measure_io(timeline, PodSeries.DISK_WORK),
        total=itemgetter(NodeSeries.DISK_WORK),
        min_growth=2**20,
        of_services=PodSeries.DISK_WORK,
        on_disk=PodSeries.DISK_WORK,
        wait=PodSeries.IO_WAIT,
        related_usage=itemgetter(PodSeries.CACHE),
        blind_spot=_describe_uncounted_io,
        metrics={
            PodSeries.DISK_WORK: "container_fs_writes_bytes_total",
            PodSeries.IO_WAIT: "container_pressure_io_stalled_seconds_total",
            NodeSeries.DISK_BUSY: "node_disk_io_time_seconds_total",
        },
    ),
    ResourceModel(
        name=SharedResource.CPU,
        find_shortage=detection.find_cpu_shortage,
        usage=itemgetter(PodSeries.CPU),
        total=lambda timeline: timeline[NodeSeries.CPU_BUSY] * timeline[NodeSeries.CORES],
        capacity=itemgetter(NodeSeries.CORES),
        min_growth=0.1,
        of_services=PodSeries.CPU,
        wait=PodSeries.CPU_WAIT,
        own_limit=PodSeries.THROTTLED,
        request=attrgetter("cpu_request"),
        metrics={
            PodSeries.CPU_WAIT: "container_pressure_cpu_stalled_seconds_total",
            NodeSeries.CPU_BUSY: "node_cpu_seconds_total",
        },
    ),
)
