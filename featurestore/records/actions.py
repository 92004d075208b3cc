"""The actions of the plan, and their changes."""

from enum import StrEnum
from typing import Any

import msgspec


class ActionKind(StrEnum):
    """The kind of an action of the plan."""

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
    SPLIT_WORK = "split_work"
    RAISE_CONCURRENCY = "raise_concurrency"
    KEEP_WARM = "keep_warm"
    REVIEW_PRIORITY = "review_priority"
    ENABLE_WEBHOOK = "enable_webhook"
    USE_WEBHOOK = "use_webhook"
    LEAVE_PREWARMED_PODS = "leave_prewarmed_pods"
    #: Stands for the actions that a plan did not reach.
    PLAN_AGAIN = "plan_again"
    #: Stands for any action that a team may not see.
    ASK_PLATFORM_TEAM = "ask_platform_team"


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


#: Begins the note of an `Action` that says why its advice has no patch.
NO_PATCH = "No patch is given"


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
        settings: For a change to the advisor itself, the lines of its TOML file.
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
    settings: list[str] = []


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
