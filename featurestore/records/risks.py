"""Records of harm that has not happened yet: a risk, and the outlook for the pods of a manifest."""

from enum import StrEnum
from typing import Any

import msgspec

from featurestore.records.actions import Action


class RiskKind(StrEnum):
    """The source of a risk."""

    #: Pods use memory that they do not request, so the scheduler can overfill the node.
    MEMORY = "memory"
    #: The culprit of an open problem runs on the node. The workload is that culprit or its victim, or it kills pods.
    CULPRIT = "culprit"
    #: The node has an open problem without a culprit, which harms the workload or kills pods.
    NODE = "node"
    #: A sensitive and a noisy function would share the node, and neither class is only predicted.
    NEIGHBOUR = "neighbour"
    #: A limit is below the workload's peak of memory or its usual CPU usage.
    LIMIT = "limit"
    #: A rolling update has no room for its additional pod.
    ROLLOUT = "rollout"
    #: A CronJob or a hook does not fit together with the rest of its release.
    CAPACITY = "capacity"


class Risk(msgspec.Struct, frozen=True):
    """A reason to expect harm on some nodes. It never alerts, and is not a part of the plan.

    Attributes:
        workload: The workload that causes the risk, or "" if no single one does.
        text: The risk in words.
        action: The memory request that removes the risk, or advice without changes if that request is not safe.
            For a culprit or a node, it is the plan's action.
    """

    kind: RiskKind
    workload: str
    nodes: list[str]
    text: str
    action: Action | None = None


class Answer(StrEnum):
    """Whether it is safe to apply a manifest. The answers are listed from the worst to the best."""

    NO = "no"
    RISKY = "risky"
    UNKNOWN = "unknown"
    YES = "yes"

    @property
    def rank(self) -> int:
        """The position in that order, so that the worst answer is the minimum."""
        return list(Answer).index(self)


class Outlook(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted result of applying one workload of a release.

    Attributes:
        workload: The workload, as ``namespace/kind/name``.
        reason: The reason for the answer.
        fits: Whether all pods would start, or None if that is unknown.
        is_safe: False if a risk is known, and None if none is known but one could be hidden, as for a workload that
            has never run.
        replicas: The number of pods that would run at the same time.
        placed: How many of them fit on the present nodes.
        nodes: The predicted nodes of those pods. The scheduler breaks ties at random, so it may choose others.
        new_nodes: About how many nodes a node autoscaler would add for the others.
        risks: The risks of the workload, and those on the nodes that the scheduler may choose.
        advice: What to do about the risks of the release, or "".
        affinity: A replacement for the pod's ``spec.affinity`` that avoids the risks and the open problems, if there
            is a safe one.
        patch: All changes to this workload that `advice` proposes, as a strategic merge patch for Kustomize.
        action: The change to another workload or a node that `advice` proposes.
        unchecked: What could not be checked, in sentences.
        notes: Other things to know, which do not change the answer.
    """

    workload: str
    answer: Answer
    reason: str
    fits: bool | None = None
    is_safe: bool | None = None
    replicas: int
    placed: int
    nodes: list[str] = []
    new_nodes: int = 0
    risks: list[Risk] = []
    advice: str = ""
    affinity: dict[str, Any] | None = None
    patch: dict[str, Any] | None = None
    action: Action | None = None
    unchecked: list[str] = []
    notes: list[str] = []
