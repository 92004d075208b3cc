"""The output of a remedy: the `Draft` of its changes, and the `Option` that it proposes."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from featurestore.records.actions import ActionKind, Change, ComparedOption
from featurestore.records.findings import Finding, Subject
from pipeline.objects.workloads import is_batch
from remedies.model.rollout import stalls_rollout
from remedies.state import MIN_SHARE, UNCERTAIN_GAIN, PlanState, importance, list_victims
from remedies.transition import Transition


@dataclass(frozen=True)
class Draft:
    """The changes of one action so far. `remedies.edits` adds to it.

    Attributes:
        state: The state after the changes.
        changes: The changes, in the order in which to apply them.
        restarts: The workloads whose pods restart.
        notes: Things to know.
        is_checked: Whether every safety rule could be checked.
        added_cores: The rise in the request of one pod, by workload.
        transitions: What the safety rules have judged.
        is_proposal: Whether the changes are left to the workload's owner. See `Transition`.
    """

    state: PlanState
    changes: tuple[Change, ...] = ()
    restarts: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    is_checked: bool = True
    added_cores: Mapping[str, float] = field(default_factory=dict)
    transitions: tuple[Transition, ...] = ()
    is_proposal: bool = False

    @property
    def reserved_cores(self) -> float:
        """The rise in the requests of all pods."""
        return sum(cores * self.state.count_pods(name) for name, cores in self.added_cores.items())

    @property
    def changed_workloads(self) -> set[str]:
        """The workloads that are edited or restarted."""
        return {change.workload for change in self.transitions}

    @cached_property
    def stalled_workloads(self) -> list[str]:
        """Those with a higher request whose later rollouts find no room for an additional pod."""
        raised = dict.fromkeys(each.workload for each in self.transitions if each.added_cores > 0 or each.request)
        return [name for name in raised if stalls_rollout(self.transitions[0].cluster, self.state.cluster, name)]

    @property
    def has_avoidable_stall(self) -> bool:
        """Whether CPU requests stall rollouts. A request for the peak of memory cannot be lower."""
        return any(self.added_cores.get(name, 0.0) > 0 for name in self.stalled_workloads)

    @property
    def restarted_pods(self) -> int:
        """The number of pods that are replaced."""
        count = 0
        for change in self.transitions:
            if change.evicted_from:
                count += change.cluster.nodes_of(change.workload).count(change.evicted_from)
            elif not is_batch(change.workload):
                count += change.state.count_pods(change.workload)
        return count


@dataclass(frozen=True)
class Option:
    """A possible action. `featurestore.records.actions.Action` describes the attributes that are not listed.

    Attributes:
        draft: The changes.
        shares: The share of each finding's slowdown that it removes.
        is_predicted: Whether the shares are a prediction. Otherwise they only rank the options, and are not shown.
        doubt: Why they are no prediction, as a clause, if there is a particular reason.
        cost: What it costs besides reserved CPU.
        reason: Why this is the remedy. For a noisy neighbour, the planner words it from the contention.
        mechanism: Why it works, if the usual sentence for its kind does not fit.
        remedy: The name of the remedy that proposed it. The planner fills it in.
        room_cores: See `ChosenFix`.
        nodes: The number of nodes that it adds.
        proposed_restarts: The number of pods that the `proposals` replace.
        losers: Who loses what, as a phrase.
        compared: See `Action.options`. The first one supplies the gain. The planner fills it in if it is empty.
        topic: For advice, what it points to besides its victims. The plan lists advice of the same kind, topic and
            victims once. Advice without a topic is never merged.
    """

    kind: ActionKind
    title: str
    draft: Draft
    shares: Mapping[Subject, float]
    is_predicted: bool = True
    cost: str = ""
    reason: str = ""
    doubt: str = ""
    mechanism: str = ""
    remedy: str = ""
    room_cores: float | None = None
    nodes: int = 0
    losers: str = ""
    compared: Sequence[ComparedOption] = ()
    risks: Sequence[str] = ()
    try_first: Change | None = None
    rejected: Sequence[str] = ()
    is_inseparable: bool = False
    is_dead_end: bool = False
    proposals: Sequence[Change] = ()
    proposed_restarts: int = 0
    topic: tuple[str, ...] = ()

    def with_note(self, note: str) -> Option:
        """Return a copy with one more note."""
        return replace(self, draft=replace(self.draft, notes=(*self.draft.notes, note)))

    def list_resolved(self, findings: Iterable[Finding]) -> list[Finding]:
        """Return those of the findings that this option resolves."""
        return [each for each in findings if self.shares.get(each.subject, 0.0) >= MIN_SHARE]

    def sum_gain(self, findings: Iterable[Finding]) -> float:
        """Return how much of the findings' `importance` this option removes."""
        return sum(importance(each) * self.shares[each.subject] for each in self.list_resolved(findings))

    def measure_share(self, findings: Sequence[Finding]) -> float:
        """Return `sum_gain` as a share of the findings' `importance`."""
        return self.sum_gain(findings) / sum(map(importance, findings)) if findings else 0.0

    def removes_most(self, findings: Sequence[Finding]) -> bool:
        """Return whether it removes more than half of the findings' `importance`."""
        certainty = 1.0 if self.is_predicted else UNCERTAIN_GAIN
        resolved = self.list_resolved(findings)
        gain = sum(importance(each) * min(self.shares[each.subject] / certainty, 1.0) for each in resolved)
        return gain > sum(map(importance, findings)) / 2


def list_exposed(findings: Iterable[Finding], options: Sequence[Option]) -> list[str]:
    """Return the victims of the findings that none of the options resolves."""
    return list_victims(each for each in findings if not any(option.list_resolved([each]) for option in options))
