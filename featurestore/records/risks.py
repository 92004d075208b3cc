"""Records of harm that has not happened yet: a risk, and the outlook for the pods of a manifest."""

from enum import StrEnum
from typing import Any

import msgspec

from featurestore.records.finding_parts import Action


class RiskKind(StrEnum):
    """The source of a risk."""

    #: Pods use memory that they do not request, so the scheduler can overfill the node.
    MEMORY = "memory"
    #: The culprit of an open problem runs on the node.
    CULPRIT = "culprit"


class Risk(msgspec.Struct, frozen=True):
    """A reason to expect harm on some nodes. It never alerts, and is not a part of the plan.

    Attributes:
        workload: The workload that causes the risk, or "" if no single one does.
        text: The risk in words.
        action: The memory request that removes the risk, or advice without changes if that request is not safe.
    """

    kind: RiskKind
    workload: str
    nodes: list[str]
    text: str
    action: Action | None = None


class Answer(StrEnum):
    """Whether it is safe to apply a manifest."""

    YES = "yes"
    RISKY = "risky"
    NO = "no"
    UNKNOWN = "unknown"


class Outlook(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted result of applying a manifest.

    Attributes:
        reason: The reason for the answer, in one sentence.
        replicas: The number of pods that would run at the same time.
        placed: How many of them fit on the present nodes.
        new_nodes: About how many nodes a node autoscaler would add for the others.
        risks: The risks on the nodes that the scheduler may choose.
        advice: What to do about the risks, or "".
        affinity: A replacement for the pod's ``spec.affinity`` that avoids the risks, if there is a safe one.
        unchecked: What could not be checked, in sentences.
    """

    answer: Answer
    reason: str
    replicas: int
    placed: int
    new_nodes: int = 0
    risks: list[Risk] = []
    advice: str = ""
    affinity: dict[str, Any] | None = None
    unchecked: list[str] = []

    @property
    def action(self) -> Action | None:
        """The first higher request that removes one of the risks."""
        return next((risk.action for risk in self.risks if risk.action and risk.action.changes), None)
