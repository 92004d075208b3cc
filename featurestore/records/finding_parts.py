"""The parts of the findings that the reports show: why a service was slow, the plan, and the check of a fix."""

import math
from datetime import date, datetime, timedelta
from enum import StrEnum
from typing import Any, ClassVar

import msgspec

from featurestore.records.causes import Cause
from featurestore.records.incidents import IncidentConsumer, IncidentVictim, ResourceKind
from featurestore.records.proofs import FixVerdict, Receipt
from featurestore.records.verdicts import Signal


class ContentionKind(StrEnum):
    """Whether a victim waits for a CPU, or competes for something that CPU weights do not affect."""

    CPU_WAIT = "cpu_wait"
    OTHER = "other"
    UNKNOWN = "unknown"


class FactKind(StrEnum):
    """A way in which a workload can differ from its usual state. Those that say most come first."""

    EXITS = "exits"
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

    A loss of replicas, or a rise in their request rate, also has the `replicas`.
    """

    kind: FactKind
    text: str
    replicas: Replicas | None = None


class ActionKind(StrEnum):
    """What an action of the plan does."""

    RAISE_REQUEST = "raise_request"
    LOWER_REQUEST = "lower_request"
    CORRECT_REQUESTS = "correct_requests"
    RAISE_LIMIT = "raise_limit"
    SEPARATE = "separate"
    DEDICATE_NODES = "dedicate_nodes"
    ADD_NODES = "add_nodes"
    BATCH_POOL = "batch_pool"
    DRAIN_NODE = "drain_node"
    #: Advice to the culprit's owner, which may have `Action.proposals`, but never has a command.
    RESTRAIN = "restrain"
    RELAX_PROBE = "relax_probe"
    BALANCE_TRAFFIC = "balance_traffic"
    REDUCE_USAGE = "reduce_usage"
    MOVE_REPLICA = "move_replica"
    ADD_REPLICAS = "add_replicas"
    CHECK_BACKEND = "check_backend"
    REVIEW_ROLLOUT = "review_rollout"
    EXAMINE_NODE = "examine_node"
    EXAMINE_WORKLOAD = "examine_workload"
    REVIEW_PRIORITY = "review_priority"
    ENABLE_WEBHOOK = "enable_webhook"
    USE_WEBHOOK = "use_webhook"
    LEAVE_PREWARMED_PODS = "leave_prewarmed_pods"
    #: Stands for the actions that a plan did not reach.
    PLAN_AGAIN = "plan_again"
    #: Stands for any action that a team may not see.
    ASK_PLATFORM_TEAM = "ask_platform_team"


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


class StepKind(StrEnum):
    """A part of the time of a request."""

    #: Everything but the calls that were timed.
    ITSELF = "itself"
    CALLS = "calls"
    #: Calls beyond the usual number, at their usual duration.
    MORE_CALLS = "more_calls"
    #: The part of a call that the callee's timer does not cover, such as the network or a queue in front of it.
    NOT_MEASURED = "not_measured"


class TimeStep(msgspec.Struct, frozen=True):
    """One row of the table of where the time went. The steps of a workload add up to the calls that lead to it.

    Attributes:
        kind: What the time was spent on.
        workload: The workload or backend that spent it, or that was called.
        depth: The number of calls between the workload in question and the one whose time this step divides.
        usual_s: The usual time for each request of the workload in question.
        actual_s: The same in the range.
    """

    kind: StepKind
    workload: str
    depth: int
    usual_s: float
    actual_s: float


class CauseShare(msgspec.Struct, frozen=True):
    """A cause as a phrase, and its part of a range's delay in request seconds."""

    name: str
    lost_s: float


class TimeChart(msgspec.Struct, frozen=True):
    """The time of a request before and in a range.

    Attributes:
        times: The start of each point, in epoch seconds.
        layers: The mean seconds that the workload spent in itself, and in the calls to each of its main callees.
            Further callees are summed under "". None is a missing value.
    """

    times: list[float]
    layers: dict[str, list[float | None]]


class Breakdown(msgspec.Struct, frozen=True, kw_only=True):
    """The answer about one service in a range: its harm, where the time went, what changed there, and the causes.

    Attributes:
        workload: The service.
        summary: Its kills and failed requests, how slow it was, and the main cause, in one sentence.
        since: Start of the first window that was used or, without any, of the range.
        until: End of the last one.
        mean_latency_s: Its mean latency in that time, or None if it was not measured.
        usual_latency_s: Its usual latency. See `diagnosis.harm.usual_level`.
        steps: Where the time went. It is empty if no calls were timed.
        chart: The same over time, if the latency was measured.
        place: The deepest workload or backend in which most of the added time was spent, if there is one.
        facts: What changed there. None if the place has no measurements, as an external backend.
        main_cause: The key of `lost_s` for the largest of the `shares`, or None if nothing notable was lost. A steady
            cost is a part of the usual latency, so it does not count in a range that was slower than that.
        lost_s: The request seconds that were lost, divided among ``neighbours``, ``slow_node``,
            ``slow_replica``, ``overcommitted_node``, ``cpu_limit``, ``outside_pods``, ``rollout``, ``dependency``,
            ``own_load`` and ``unexplained``.
        shares: The same time by single causes, the largest first.
        steady_costs: Sentences on the causes that slow it or the place down at other times too.
        suspects: Those of the problems that harmed it, the most urgent problem first.
        notes: Sentences on what limits the answer.
    """

    workload: str
    summary: str = ""
    since: datetime | None
    until: datetime | None = None
    mean_latency_s: float | None
    usual_latency_s: float | None
    steps: list[TimeStep] = []
    chart: TimeChart | None = None
    place: str | None = None
    facts: list[Fact] | None = None
    main_cause: str | None = None
    lost_s: dict[str, float]
    shares: list[CauseShare] = []
    steady_costs: list[str] = []
    suspects: list[Suspect]
    notes: list[str] = []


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
    """

    seconds: float | None
    latency_s: tuple[float, float] | None
    remark: str = ""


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


class HelmValues(msgspec.Struct, frozen=True):
    """Values for the Helm release ``namespace/name``, to be passed after its own values files.

    Attributes:
        is_proven: Whether ``helm template`` has shown that they change the intended fields and no others. Otherwise
            their keys are the conventional ones, which the chart may ignore.
        check_command: For values that are not proven, the command that finds and proves the keys.
    """

    release: str
    values: dict[str, Any]
    is_proven: bool = False
    check_command: str = ""


class Edit(msgspec.Struct, frozen=True):
    """One field that a change sets, in words for a reader.

    Attributes:
        workload: The workload or its autoscaler, as ``namespace/kind/name``, or a function.
        field: Such as "CPU request". It names the container if the pod has several.
        old: The value after the earlier actions of the plan, or "none".
        new: The value after the change.
    """

    workload: str
    field: str
    old: str
    new: str


class Change(msgspec.Struct, frozen=True):
    """One change to an object.

    Attributes:
        target: A workload or an autoscaler as ``namespace/kind/name``, or a node.
        summary: What changes. If there is no command, it also says where to make the change.
        command: The shell command that applies it, or "".
        patch: The same change as a strategic merge patch for Kustomize, or None. For the containers of an Argo
            Rollout, it is a JSON patch.
        undo: The command or the instruction that reverts it.
        manager: What would revert a command, such as "the Helm release shop/web", or "". Such a change has a patch
            to put there, and no command.
        helm: The same change as Helm values, if Helm renders the workload. They include its autoscaler's change.
        pod_resources: The totals of a pod that change, such as ``cpu_request`` in cores or ``memory_limit`` in bytes.
        manifest: A new object to review and create, such as a NodePool of Karpenter.
        edits: The fields that it sets. A restart or a change to nodes has none.
    """

    target: str
    summary: str
    command: str = ""
    patch: dict[str, Any] | list[dict[str, Any]] | None = None
    undo: str = ""
    manager: str = ""
    helm: HelmValues | None = None
    pod_resources: dict[str, float] = {}
    manifest: dict[str, Any] | None = None
    edits: list[Edit] = []


class Alternative(msgspec.Struct, frozen=True):
    """An action in the plan of a `namespace` or, if that is "", in the cluster's plan."""

    id: str
    namespace: str
    #: Whether to prefer it to the action that lists it.
    is_recommended: bool = False


class ComparedOption(msgspec.Struct, frozen=True, kw_only=True):
    """One of the options among which an action was chosen. A gain is None if it is not predicted.

    Attributes:
        title: What to do, in one sentence.
        gain_share: The share of the lost time that it wins back.
        gain_s_per_day: The request time that it wins back, for the victims and their callers.
        gain_range_s_per_day: A low and a high estimate of that time.
        latency_gain: The share by which the mean latency of all services falls. Only the forecast predicts it.
        nodes: The number of nodes that it adds, less those that it removes.
        reserved_cores: The change in the CPU that the cluster reserves.
        restarted_pods: The number of pods that restart.
        losers: Who loses what, as a phrase, or "".
    """

    title: str
    gain_share: float | None = None
    gain_s_per_day: float | None = None
    gain_range_s_per_day: tuple[float, float] | None = None
    latency_gain: float | None = None
    nodes: int = 0
    reserved_cores: float = 0.0
    restarted_pods: int = 0
    losers: str = ""


DOING_NOTHING = ComparedOption(title="Do nothing.", gain_share=0.0, losers="The victims, as today")


class Action(msgspec.Struct, frozen=True, kw_only=True):
    """One step of the plan.

    Attributes:
        rank: Position in the plan, from 1.
        id: Identifies the action from one plan to the next, as long as its cause and its kind stay the same.
        requires: The ranks of the earlier actions that must be applied first.
        kind: The remedy.
        title: What to do, in one sentence.
        reason: Why this is the remedy.
        mechanism: Why its changes work, in one sentence, or "".
        victims: The workloads that gain.
        findings: The ranks of the noisy neighbours that it resolves.
        finding_ids: The ids of all findings that it resolves, including other causes.
        alternatives: The actions of other plans that resolve some of the same findings with other changes.
        is_inseparable: Whether moving the victims and moving the aggressor were both tried and rejected.
        is_dead_end: Whether it only says that no safe change was found.
        gain_s_per_day: The request time that it is expected to recover, or None if that is unknown.
        wait_gain_s_per_day: The same for waiting. The two overlap, and must not be added.
        gain_share: That time as a share of the whole harm of its problem, or None if no share is predicted.
        gain_note: Why no gain is predicted, in a sentence, or "".
        cost: What it costs besides the `restarts`, or why that is unknown.
        reserved_cores: The change in the CPU that the cluster reserves.
        restarts: The workloads whose pods restart.
        changes: The changes, in the order in which to apply them.
        proposals: The changes that a workload's owner is asked to review: a restraint, or a higher limit whose
            restart is not safe. They have no command, and the rest of the plan does not count on them.
        try_first: An in-place resize of one pod, which tests the remedy without a restart.
        options: The options that were compared, this action's first. It is empty for most advice.
        risks: What can go wrong after the changes.
        notes: Other things to know.
        rejected: Why other remedies were not chosen.
    """

    rank: int = 0
    id: str = ""
    requires: list[int] = []
    kind: ActionKind
    title: str
    reason: str
    mechanism: str = ""
    victims: list[str]
    findings: list[int] = []
    finding_ids: list[str] = []
    alternatives: list[Alternative] = []
    is_inseparable: bool = False
    is_dead_end: bool = False
    gain_s_per_day: float | None = None
    wait_gain_s_per_day: float | None = None
    gain_share: float | None = None
    gain_note: str = ""
    cost: str = ""
    reserved_cores: float = 0.0
    restarts: list[str] = []
    changes: list[Change] = []
    proposals: list[Change] = []
    try_first: Change | None = None
    options: list[ComparedOption] = []
    risks: list[str] = []
    notes: list[str] = []
    rejected: list[str] = []

    @property
    def is_fix(self) -> bool:
        """Whether it says what to change, and not merely what to look into."""
        return bool(self.changes or self.proposals) or self.kind is ActionKind.RESTRAIN

    def list_edits(self) -> list[Edit]:
        """Return the fields that its changes or its proposals set, in order. Mere advice has none."""
        return [edit for change in (*self.changes, *self.proposals) for edit in change.edits]


class ChosenFix(msgspec.Struct, frozen=True, kw_only=True):
    """A fix of the service's last plan, with what is needed to propose it again.

    Attributes:
        team: The namespace in whose plan it was, or "" for the cluster's plan.
        action: The action before it was linked to those of other plans.
        remedy: The name of the remedy that proposed it, or "".
        share: The share of its problem's harm that it removed when it was first chosen.
        stalls: Whether later rollouts were expected to stall.
        room_cores: For a restraint of CPU, the room on the node from which its numbers follow.
    """

    team: str = ""
    action: Action
    remedy: str = ""
    share: float = 0.0
    stalls: bool = False
    room_cores: float | None = None


class FindingOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """What became of a finding of an earlier scan. The fields up to `kind` identify it.

    Attributes:
        verdict: Whether it is fixed.
        reason: Why, in one sentence.
        change: Change in the victim's mean latency while the trigger is present: -0.5 means half.
        low: Lower end of its 90 % interval.
        high: Upper end of that interval.
        signal: What was measured. For pressure, the change is that of the time spent waiting.
        receipt: The proof, if it is fixed.
    """

    id: str
    cause: Cause
    victim: str
    aggressor: str
    node: str
    kind: ResourceKind
    verdict: FixVerdict
    reason: str
    change: float | None = None
    low: float | None = None
    high: float | None = None
    signal: str = Signal.LATENCY
    receipt: Receipt | None = None


class SideEffect(msgspec.Struct, frozen=True):
    """What happened to another workload since an earlier scan.

    Attributes:
        workload: An aggressor, or a service that became slower.
        measure: What was compared.
        before: Its value in the earlier scan.
        after: Its value since then.
        description: The change in one sentence, without the workload's name.
    """

    workload: str
    measure: str
    before: float
    after: float
    description: str


class BaselineCheck(msgspec.Struct, frozen=True):
    """The result of ``scan --baseline``: the end of the earlier scan, its findings, and the ranks of the new ones."""

    since: datetime
    outcomes: list[FindingOutcome]
    new_findings: list[int]
    side_effects: list[SideEffect] = []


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
