"""The records of the service's last plan, from which `rules.remedies.kept_fixes` repeats each problem's fix."""

import msgspec

from featurestore.records.finding_parts import Action, Severity


class KeptAction(msgspec.Struct, frozen=True, kw_only=True):
    """An action, and what is needed to propose it again.

    Attributes:
        action: The action before it was linked to those of other plans. Its rank is 0 if it is postponed advice.
        remedy: The name of the remedy that proposed it, or "".
        share: The share of its problem's harm that it removed when it was first chosen.
        stalls: Whether later rollouts were expected to stall.
        topic: For advice, what it points to. The plan lists the same advice once.
        room_cores: For a restraint of CPU, the room on the node from which its numbers follow.
    """

    action: Action
    remedy: str = ""
    share: float = 0.0
    stalls: bool = False
    topic: tuple[str, ...] = ()
    room_cores: float | None = None


class PlanEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The result of planning for one problem, or for all that the forecast answers.

    Attributes:
        actions: Its actions. A problem may have got none.
        finding_ids: The findings that needed no further action afterwards.
        groups: The problems that needed none, so that the entry also stands for their new findings.
        severity: The highest severity of those findings.
        disruptions: The sum of their disruptions.
        delay_s: The sum of their delay in the reported period.
        digest: A digest of the objects that the actions concern.
    """

    actions: list[KeptAction]
    finding_ids: list[str]
    groups: list[str]
    severity: Severity
    disruptions: int
    delay_s: float
    digest: str

    @property
    def has_changes(self) -> bool:
        """Whether it has changes or proposals, which build on those of the earlier entries."""
        return any(each.action.changes or each.action.proposals for each in self.actions)
