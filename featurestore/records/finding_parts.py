"""The parts of a finding: its state, its harm and its measured circumstances."""

import math
from datetime import date, datetime, timedelta
from enum import StrEnum
from typing import ClassVar

import msgspec

from featurestore.records.incidents import IncidentConsumer, IncidentVictim, ResourceKind


class ContentionKind(StrEnum):
    """Whether a victim waits for a CPU, or competes for something that CPU weights do not affect."""

    CPU_WAIT = "cpu_wait"
    OTHER = "other"
    UNKNOWN = "unknown"


class FactKind(StrEnum):
    """A way in which a workload can differ from its usual state. Those that say most come first."""

    EXITS = "exits"
    CONCURRENCY = "concurrency"
    COLD_STARTS = "cold_starts"
    ROLLOUT = "rollout"
    REPLICAS = "replicas"
    THROTTLING = "throttling"
    CPU_LIMIT = "cpu_limit"
    MEMORY_LIMIT = "memory_limit"
    SLOW_REPLICAS = "slow_replicas"
    WAITING = "waiting"
    NODE_LOAD = "node_load"
    REQUEST_RATE = "request_rate"
    CALLS = "calls"
    CPU_TIME = "cpu_time"


class Replicas(msgspec.Struct, frozen=True):
    """The `actual` replicas of a workload, and the larger number that was `needed` to keep the usual load on each."""

    actual: int
    needed: int


class Fact(msgspec.Struct, frozen=True):
    """A measured change. Its `text` has the usual and the actual value, and names no workload.

    A loss of replicas, or a rise in their request rate, also has the `replicas`. A rollout began `at` a time.
    """

    kind: FactKind
    text: str
    replicas: Replicas | None = None
    at: datetime | None = None


class PodConflict(msgspec.Struct, frozen=True):
    """Harm between the runs of one pod.

    Attributes:
        culprit: The function that causes it.
        victims: The pod's other functions that it slows down. Without any, its own runs slow each other down.
        latency_s: The mean latency of the first of them without and with the culprit in its pod, in the model's data.
    """

    culprit: str
    victims: list[str]
    latency_s: tuple[float, float] | None = None


class Severity(StrEnum):
    """The severity of a finding, the worst first. `diagnosis.findings.status` decides it."""

    CRITICAL = "critical"
    WARNING = "warning"
    INFO = "info"

    @property
    def level(self) -> int:
        """A number that is larger for a worse severity."""
        return -list(Severity).index(self)


class FindingState(StrEnum):
    """The state of a finding at the end of the data. `diagnosis.findings.status` decides it."""

    ACTIVE = "active"
    #: Changed, not yet tested.
    CHANGED = "changed"
    PARTLY_FIXED = "partly_fixed"
    QUIET = "quiet"
    FIXED = "fixed"
    APART = "apart"
    NOT_MEASURED = "not_measured"
    #: The service reported it, but its newer evidence does not support it.
    WITHDRAWN = "withdrawn"

    @property
    def is_open(self) -> bool:
        """Whether the harm may be going on."""
        return not self.is_proven and self not in (FindingState.QUIET, FindingState.WITHDRAWN)

    @property
    def is_proven(self) -> bool:
        """Whether a receipt shows that the harm has ended."""
        return self in (FindingState.FIXED, FindingState.APART)

    @property
    def label(self) -> str:
        """Its name in a sentence."""
        return "changed, not yet tested" if self is FindingState.CHANGED else self.value.replace("_", " ")


def count_spare_cpus(capacity: float) -> float:
    """Return the CPUs that a node with `capacity` cores must leave idle so that its tasks rarely wait.

    The reserve that a queue needs grows with the square root of its servers (Halfin and Whitt, 1981).
    """
    return min(math.sqrt(capacity) / 2, capacity / 3)


def has_idle_cpus(demand: float, capacity: float) -> bool:
    """Return whether a node has more idle CPUs than `count_spare_cpus`. Both arguments are in cores."""
    return capacity - demand > count_spare_cpus(capacity)


class Suspect(msgspec.Struct, frozen=True):
    """A `workload` that may be to blame for a `problem`, given by its ID, that harmed a service in a range."""

    workload: str
    problem: str


class SlowRevision(msgspec.Struct, frozen=True):
    """A revision of a workload that is slower than the one that it replaced.

    Attributes:
        revision: The hash of its pod template.
        start: When its first pod served requests.
        end: When it or an equally slow successor was last seen, at most `BLAMED` later.
        old_latency_s: The typical latency of the old revision.
        latency_s: Its own, under the same conditions.
    """

    #: The revisions are compared for this long before and after the rollout.
    COMPARED: ClassVar[timedelta] = timedelta(hours=2)
    #: After this time, the new latency is the usual one.
    BLAMED: ClassVar[timedelta] = timedelta(days=1)

    workload: str
    revision: str
    start: datetime
    end: datetime
    old_latency_s: float
    latency_s: float

    @property
    def added_s(self) -> float:
        """The latency that it adds to a request."""
        return self.latency_s - self.old_latency_s


class Harm(msgspec.Struct, frozen=True, kw_only=True):
    """A finding's cost in a period. `featurestore.records.hourly_loss` defines the terms. None is unknown.

    Attributes:
        last_seen: The end of the last harm in the period.
        request_s: Extra latency, summed over all requests.
        wait_s: Waiting, summed over all pods.
        seconds: For how long the slowdown was at least half as large as in its worst hour, if minutes are known.
        usual_latency_s: The usual latency of the requests that were affected in that time.
        latency_s: Their mean latency with this cause.
        request_share: Their share of the victim's requests in the period.
        latency_share: `request_s` as a share of the latency of all requests.
        usual_wait: The share of the time for which the affected pods would have waited.
        wait: That share with this cause.
        time_share: The share of the pods' time that was affected.
        slowdown: The rise in the latency or, if none was seen, in the time spent running or waiting.
    """

    last_seen: datetime | None = None
    request_s: float | None = None
    wait_s: float | None = None
    errors: float | None = None
    kills: float | None = None
    evictions: float | None = None
    restarts: float | None = None
    node_losses: float | None = None
    seconds: float | None = None
    usual_latency_s: float | None = None
    latency_s: float | None = None
    request_share: float | None = None
    latency_share: float | None = None
    usual_wait: float | None = None
    wait: float | None = None
    time_share: float | None = None
    slowdown: float | None = None

    @property
    def is_disruptive(self) -> bool:
        """Whether pods were lost or requests failed."""
        return any((self.kills, self.evictions, self.restarts, self.node_losses, self.errors))

    @property
    def has_loss(self) -> bool:
        """Whether anything was lost."""
        return self.is_disruptive or any((self.request_s, self.wait_s, self.last_seen))


class WorstTimes(msgspec.Struct, frozen=True, kw_only=True):
    """The slowdown of a victim by all findings of one problem, measured as that of one finding's `Harm` is.

    Attributes:
        seconds: For how long it lasted, or None if the loss is known only by the hour.
        latency_s: The usual and the slowed latency of the affected requests. None for waiting.
        remark: A clause on what set the severity if the size of the delay did not, or on the affected share, or "".
        share: The finding's share of the delay of all those findings.
    """

    seconds: float | None
    latency_s: tuple[float, float] | None
    remark: str = ""
    share: float = 1.0


class WorstOccurrence(msgspec.Struct, frozen=True, kw_only=True):
    """The incident from which a remedy is sized.

    Attributes:
        node: Its node.
        culprit: The aggressor's part in it.
        injury: The victim's part in it.
        capacity: How much of the resource the node had, if that is known.
        usable_memory: See `Incident`.
        above_request: See `Incident`.
    """

    node: str
    culprit: IncidentConsumer
    injury: IncidentVictim
    capacity: float | None = None
    usable_memory: float | None = None
    above_request: list[IncidentConsumer] = []


class LostTime(msgspec.Struct, frozen=True):
    """The seconds per day that were lost in a period, by cause.

    Attributes:
        total_s_per_day: The sum of the next two.
        aggressors: The part of each aggressor that was found, and of each workload that has a share of the load.
            Such a share follows from its CPU usage, and makes it no culprit. The largest part comes first.
        crowding_s_per_day: The part that the load of all other pods together explains.
        unexplained_s_per_day: Request time that no pod explains, such as that on slow nodes. It is not in the total.
        excluded: Waiting that is not in the total: for a pod's own ``cpu_limit`` (an upper bound), for its
            ``own_threads``, for ``memory``, and the ``unexplained`` rest. For request time, that of a ``cpu_limit``,
            and the ``dependency`` that a caller inherited.
    """

    total_s_per_day: float
    aggressors: dict[str, float]
    crowding_s_per_day: float
    unexplained_s_per_day: float
    excluded: dict[str, float] = {}


class Account(msgspec.Struct, frozen=True):
    """The lost time of the `cluster`, which is the sum over its `victims`. The worst victim comes first."""

    cluster: LostTime
    victims: dict[str, LostTime]


class CpuUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The CPU usage of one pod of a workload, against its current request and limit. Amounts are in cores.

    Attributes:
        workload: Its name.
        pods: The number of its pods when it last ran.
        mean_cores: The mean usage.
        busy_cores: The usage of a busy pod.
        request_cores: The request, which is 0 if there is none. None if it is unknown.
        limit_cores: The limit, or None if there is none or it is unknown.
        run_s: The mean length of a batch pod's run or of another pod's burst, if any was observed in full.
        other_cores: For an aggressor, what all other workloads use on each node.
        unrequested_cores: The CPU that no pod requested on the fullest of its nodes when it last ran, if known.
    """

    workload: str
    pods: int
    mean_cores: float
    busy_cores: float
    request_cores: float | None
    limit_cores: float | None
    run_s: float | None = None
    other_cores: dict[str, float] = {}
    unrequested_cores: float | None = None


class Contention(msgspec.Struct, frozen=True, kw_only=True):
    """How an aggressor slows its victim down.

    Attributes:
        kind: What the victim competes for.
        wait_share: Share of the slowdown that is spent waiting for a CPU. It is 0 without evidence of waiting.
        evidence: The measurements that decided it, as a phrase.
        nodes: The nodes on which the victim ran next to the busy aggressor.
        requests_cores: The CPU requests of the victim and of the aggressor at those times, if they are known.
        bytes_per_s: For the network or a disk, the traffic of one busy pod of the aggressor, if a fit found it.
    """

    kind: ContentionKind
    wait_share: float
    evidence: str
    nodes: list[str] = []
    requests_cores: tuple[float, float] | None = None
    bytes_per_s: float | None = None


class Latency(msgspec.Struct, frozen=True, kw_only=True):
    """A workload's latency in some windows, for comparison with a later scan.

    Attributes:
        latency_s: Geometric mean of the latency.
        margin: Half the width of the 90 % interval of its logarithm.
        request_rate: Geometric mean of a pod's requests per second.
        load_slope: Slope of the log latency in the log request rate.
    """

    latency_s: float
    margin: float
    request_rate: float
    load_slope: float


class PodStarts(msgspec.Struct, frozen=True, kw_only=True):
    """How a function gets its pods.

    Attributes:
        own_share: The share of its activations in pods that were created for it, which the webhook can reach.
        prewarmed_share: The share in prewarmed pods. For the rest, no pod is known.
        memory_mb: Its memory size.
        unshared_memory_mb: A slightly larger size that no prewarmed pod has, or None if OpenWhisk may allow none.
        saved_s_per_day: The time that prewarmed pods save its cold starts, or None if that was not measured.
    """

    own_share: float
    prewarmed_share: float
    memory_mb: int
    unshared_memory_mb: int | None
    saved_s_per_day: float | None


class Acceptance(msgspec.Struct, frozen=True):
    """Harm that its victim can accept as known. See `diagnosis.findings.acceptance`.

    Attributes:
        id: The ID for the annotation.
        aggressor: The neighbour, or "" for incidents without a culprit.
        kind: The kind of resource. Accepting a slowdown does not accept a kill.
        until: The last day that the annotation names, which may have passed, or None if it lacks this ID.
    """

    id: str
    victim: str
    aggressor: str
    kind: ResourceKind
    until: date | None = None


class AcceptedAnnotation(msgspec.Struct, frozen=True):
    """The valid entries of a workload's annotation by ID, and a clause on why another one is not applied."""

    dates: dict[str, date] = {}
    problem: str = ""
