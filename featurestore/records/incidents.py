"""The record of an incident: what ran short on one node at one time, who took it, and who was hurt.

Usage is in cores for the CPU, in bytes for memory and disk space, in its own unit for a counted resource, and for a
disk in bytes per second, to which each operation adds 64 KiB.
"""

import hashlib
import math
from collections.abc import Iterable
from datetime import datetime, timedelta
from enum import StrEnum, auto

import msgspec

from featurestore.records.causes import CAUSES, LONE_EXITS, Cause, IncidentCause, find_general_cause
from pipeline.monitoring.counted_resources import COUNTED_RESOURCES

#: The layers of a plot that are no single workload.
OTHER_PODS = "other pods"
NO_POD = "not attributed"
#: The ``origin`` of a busy disk whose culprit lacks memory.
REREADING = "rereading its files at its own memory limit"
#: The ``origin`` of a shortage whose culprit used the resource only while new pods started, or after each exit.
STARTING = "starting new pods"
CRASH_LOOP = "restarting in a crash loop"
#: A shortage of this length is no passing burst.
LASTING = timedelta(minutes=30)
#: From this many runs of a CronJob at once, they have piled up. Two may only meet as one ends and the next begins.
PILED_UP_RUNS = 3


class SharedResource(StrEnum):
    """What the pods of a node compete for."""

    MEMORY = auto()
    DISK_SPACE = auto()
    CONNTRACK = auto()
    PROCESS_IDS = auto()
    GPU_MEMORY = auto()
    DISK = auto()
    CPU = auto()

    @property
    def label(self) -> str:
        """Its name in a sentence."""
        if self.value in COUNTED_RESOURCES:
            return COUNTED_RESOURCES[self.value].label
        labels = {"disk_space": "disk space", "disk": "disk I/O", "cpu": "CPU"}
        return labels.get(self.value, self.value)


class ResourceKind(StrEnum):
    """The resources whose shortages are one problem.

    A busy CPU, disk or network slows pods down, and a fit can mistake one for another. The others run out.
    """

    COMPUTE = auto()
    MEMORY = auto()
    DISK_SPACE = auto()
    CONNTRACK = auto()
    PROCESS_IDS = auto()
    GPU_MEMORY = auto()
    #: Pods failed, and no resource is known to have run short.
    UNKNOWN = auto()


class HarmKind(StrEnum):
    """What happened to a victim, the worst first. Errors include failed probes."""

    OOM_KILL = auto()
    EVICTION = auto()
    UNAVAILABLE = auto()
    ERRORS = auto()
    RESTART = auto()
    LATENCY = auto()
    WAITING = auto()


class IncidentConsumer(msgspec.Struct, frozen=True):
    """A workload whose usage on the node grew.

    Attributes:
        workload: Its name.
        share: Its share of the growth of all usage, or of the usage itself if the start was not seen.
        before: Its usage before it grew, or None if no growth of the usage itself was seen.
        after: Its usage during the incident, or None if only a related measurement grew.
        request: What its pods on the node requested together, or None if that is unknown or does not apply.
        pods: The number of those pods.
        runs: For a CronJob, the most runs to which its pods on the node belonged at once.
        growth_s: For an amount such as memory, how long it grew.
        is_new: Whether all those pods had just started.
        was_rising: Whether the amount kept rising until a pod was killed or evicted.
        has_levelled_off: Whether that growth had slowed down or ended, as that of a cache does.
        container: The one whose memory grew, if its pod has several.
        process_memory: The memory of its processes, if most of its usage was files or shared memory.
        bytes_per_s: For a busy disk, the plain bytes that it read and wrote during the saturation.
        rereading_limit: For a culprit of a busy disk, the memory limit of a pod that kept rereading its files.
    """

    workload: str
    share: float
    before: float | None = None
    after: float | None = None
    request: float | None = None
    pods: int = 1
    growth_s: float | None = None
    is_new: bool = False
    was_rising: bool = False
    container: str = ""
    process_memory: float | None = None
    bytes_per_s: float | None = None
    rereading_limit: float | None = None
    has_levelled_off: bool = False
    runs: int = 1

    @property
    def excess(self) -> float:
        """Its usage above its request, or 0 if either is unknown."""
        if self.after is None or self.request is None:
            return 0.0
        return max(self.after - self.request, 0.0)


class Disruption(msgspec.Struct, frozen=True, order=True):
    """A kill, eviction or restart of one pod, or the loss of its node."""

    at: datetime
    harm: HarmKind
    pod: str


class IncidentVictim(msgspec.Struct, frozen=True, kw_only=True):
    """A workload that was hurt. Measurements are None if they show no harm.

    Attributes:
        workload: Its name.
        harm: The kinds of harm, the worst first.
        disruptions: Its kills, evictions and restarts, in time order.
        containers: Those that were killed or restarted, if their pods are known to have several.
        failed_liveness: Whether all its `disruptions` are restarts after failed liveness probes.
        latency_s: Its mean latency before and during the incident.
        error_share: The same for the share of its requests that failed.
        wait_share: The same for the share of the time in which it waited for the resource.
        lost_cache: Whether it had to read its files again for lack of memory.
        slow_requests: The number of requests behind `latency_s` during the incident.
        delay_by_minute: The time in seconds that those requests lost in each minute, by its start in epoch seconds.
        failed_requests: The additional requests that failed, as far as the pod itself counted them.
        failed_probes: The liveness and readiness probes that failed.
        wait_s: The additional time that its pods waited.
        usage: The most that one of its pods used, if that is known. For disk space, it is all that the pod wrote.
        request: That pod's request, if it is known.
        memory_limit: The limit of the container that was killed last, if it reached that limit and that is known.
    """

    workload: str
    harm: list[HarmKind]
    disruptions: list[Disruption] = []
    containers: list[str] = []
    failed_liveness: bool = False
    latency_s: tuple[float, float] | None = None
    error_share: tuple[float, float] | None = None
    wait_share: tuple[float, float] | None = None
    lost_cache: bool = False
    slow_requests: float = 0.0
    delay_by_minute: dict[int, float] = {}
    failed_requests: int = 0
    failed_probes: int = 0
    wait_s: float = 0.0
    usage: float | None = None
    request: float | None = None
    memory_limit: float | None = None

    def count(self, harm: HarmKind) -> int:
        """Return the number of disruptions of one kind."""
        return sum(disruption.harm is harm for disruption in self.disruptions)

    @property
    def request_s(self) -> float:
        """The additional time that its requests took."""
        before, during = self.latency_s or (0.0, 0.0)
        return self.slow_requests * (during - before)


class HarmLine(msgspec.Struct, frozen=True):
    """A victim's latency in seconds, or its share of failures or of waiting, at the times of a plot."""

    workload: str
    measure: str
    values: list[float | None]


class IncidentPlot(msgspec.Struct, frozen=True):
    """The node's usage by workload, from the bottom of the stack to its top, at `times` in epoch seconds."""

    times: list[int]
    usage: dict[str, list[float]]
    capacity: float | None
    harm: list[HarmLine]

    def sum_pods(self, point: int) -> float:
        """Return the usage of all pods at one of the times."""
        return sum(values[point] for name, values in self.usage.items() if name != NO_POD)

    def find_peak(self, since: float = -math.inf, until: float = math.inf) -> int | None:
        """Return the point at which the pods used most, or None if no time is in the range.

        Every picture of the incident shows this peak. Windows overstate it, because they add up the peaks of pods.
        """
        points = [point for point, at in enumerate(self.times) if since <= at < until]
        return max(points, key=self.sum_pods, default=None)


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """One occurrence of harm on one node. A crash loop is one occurrence.

    Attributes:
        id: A digest of its node, resource and start. It confirms no guess at a workload of another namespace.
        node: The node's name.
        resource: What ran short, or None.
        start: Start of the harm.
        end: Its end, or None while it lasts.
        last_seen: Its end, or the end of the data while it lasts.
        cause: Who is responsible.
        reason: The evidence for that, in a sentence.
        culprits: The neighbours whose growth accounts for the shortage, the largest first.
        suspects: Those that grew, if the evidence is too weak to accuse them.
        crowd: For crowding, the largest of the workloads that filled the node together. None of them is accused.
        above_request: For memory, the workloads that exceeded their requests most.
        usable_memory: What all pods could hold when the node ran out, if that is clearly below its capacity.
        specific_cause: The result of the rule that applied. Read it through `diagnosis`.
        origin: A more exact name of that cause, such as "the system service backup.service", or "".
        steal: The share of the CPU time that the hypervisor took, if that is the reason.
        is_provisional: Whether the next samples may show that a kill was due to the container's own limit.
        victims: Those that were hurt, the worst first.
        not_cleared: If the usage does not add up, all workloads on the node.
        caveats: What makes the answer less certain, such as missing series.
        plot: The data of its plot. A report keeps it only for the worst occurrence of each kind.
        part: Numbers the incidents that began together in one shortage, but have different victims and causes.
    """

    id: str = ""
    node: str
    resource: SharedResource | None
    start: datetime
    end: datetime | None
    last_seen: datetime
    cause: IncidentCause
    reason: str
    culprits: list[IncidentConsumer] = []
    suspects: list[IncidentConsumer] = []
    crowd: list[IncidentConsumer] = []
    above_request: list[IncidentConsumer] = []
    usable_memory: float | None = None
    specific_cause: Cause | None = None
    origin: str = ""
    steal: float | None = None
    is_provisional: bool = False
    victims: list[IncidentVictim]
    not_cleared: list[str] = []
    caveats: list[str] = []
    plot: IncidentPlot | None = None
    part: int = 0

    def __post_init__(self) -> None:
        text = f"{self.node} {self.resource} {self.start.timestamp()}"
        if len(self.victims) == 1 and not self.is_explained:  # Two pods can exit in the same second.
            text += f" {self.victims[0].workload}"
        if self.part:
            text += f" {self.part}"
        msgspec.structs.force_setattr(self, "id", hashlib.sha256(text.encode()).hexdigest()[:16])

    @property
    def kind(self) -> ResourceKind:
        """The kind of its resource."""
        return classify_resource(self.resource) if self.resource else ResourceKind.UNKNOWN

    @property
    def diagnosis(self) -> Cause:
        """Its row in the table of causes."""
        return self.specific_cause or find_general_cause(self.cause)

    @property
    def source(self) -> str:
        """The `origin` of work outside pods, which stays the same from one incident to the next, or ""."""
        return self.origin if self.diagnosis is Cause.OUTSIDE_PODS else ""

    @property
    def is_explained(self) -> bool:
        """Whether a shortage is known to have come from a neighbour, from crowding or from the node."""
        return self.resource is not None and self.cause not in (IncidentCause.OWN, IncidentCause.UNKNOWN)

    @property
    def is_occurrence(self) -> bool:
        """Whether it belongs to a finding, which then owns what its victims lost."""
        if self.diagnosis is not Cause.UNKNOWN:
            return CAUSES[self.diagnosis].is_listed
        # Mere waiting for a CPU is left to the regression, which can divide it among steady neighbours.
        has_only_waited = self.resource is SharedResource.CPU and self.worst_harm is HarmKind.WAITING
        return not (has_only_waited or self.may_be_coincidence)

    @property
    def concerns_one_pod(self) -> bool:
        """Whether nothing suggests that another workload or the node had a part in it."""
        return self.cause is IncidentCause.OWN or self.diagnosis in LONE_EXITS

    @property
    def workloads(self) -> set[str]:
        """The workloads that its story and its plot name."""
        names = {consumer.workload for consumer in self.culprits + self.suspects + self.crowd + self.above_request}
        names.update(victim.workload for victim in self.victims)
        return names.union(self.plot.usage if self.plot else ()) - {OTHER_PODS, NO_POD}

    def involves(self, workload: str) -> bool:
        """Return whether a workload is one of its victims or culprits."""
        return any(victim.workload == workload for victim in self.victims) or any(
            each.workload == workload for each in self.culprits
        )

    @property
    def may_be_coincidence(self) -> bool:
        """Whether no pod ended, and nothing but the time links the harm to the shortage."""
        return (
            self.cause is IncidentCause.UNKNOWN
            and not self.not_cleared
            and not any(victim.disruptions for victim in self.victims)
        )

    @property
    def worst_harm(self) -> HarmKind:
        """The worst harm to any victim."""
        return self.victims[0].harm[0]


def rank_harm(harm: HarmKind) -> int:
    """Return a sort key that puts the worst harm first."""
    return list(HarmKind).index(harm)


def classify_resource(resource: str | None) -> ResourceKind:
    """Return the kind of a `SharedResource`, or of the resource that a fit names."""
    if resource in (SharedResource.MEMORY, SharedResource.DISK_SPACE, *COUNTED_RESOURCES):
        return ResourceKind(str(resource))
    return ResourceKind.COMPUTE


def sort_victims(victims: Iterable[IncidentVictim]) -> list[IncidentVictim]:
    """Put the worst harm first."""
    return sorted(
        victims, key=lambda victim: (rank_harm(victim.harm[0]), -len(victim.disruptions), -victim.request_s)
    )
