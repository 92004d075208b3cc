"""The effect of trials on one pod. A trial compares pods that get learned terms with pods that are held out."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from featurestore.records.trials import ARM_LABEL, ENROLMENT_LABEL, Arm
from rules.framework.advice import Expression, RuleReason
from rules.view.policy_settings import Policy

#: Name of the annotation that proves an enrolment when the API server reinvokes the webhook, without the prefix.
SIGNATURE_ANNOTATION: Final = "trial-signature"


class TrialRole(NamedTuple):
    """The changes that trials make to the patch of one pod. The default changes nothing.

    Attributes:
        arm: The pod's arm, or None if the pod is not enrolled.
        enrolment: The ID of the enrolment.
        signature: The value of `SIGNATURE_ANNOTATION`.
        halted: Whether the guardrail has switched off placement advice in the pod's namespace.
        spares_held_out: Whether the pod's terms against its victims must not select held-out pods. The scheduler
            applies the terms of running pods to new pods too, which would protect the held-out pods.
        removes_marks: Whether to remove a trial's labels and annotation if the pod has them and is not enrolled.
        is_unknown: Whether `halted` is only a precaution, because the stored trials cannot be read.
    """

    arm: Arm | None = None
    enrolment: str = ""
    signature: str = ""
    halted: bool = False
    spares_held_out: bool = False
    removes_marks: bool = False
    is_unknown: bool = False

    @property
    def withholds_learned_terms(self) -> bool:
        """Whether the pod gets only the terms that its declared requirements and preferences need."""
        return self.halted or self.arm == "held-out"

    def labels(self, policy: Policy) -> dict[str, str | None]:
        """Return the trial's labels for the pod. A label that maps to None is removed."""
        if self.arm is None and not self.removes_marks:
            return {}
        return {policy.key(ARM_LABEL): self.arm, policy.key(ENROLMENT_LABEL): self.enrolment or None}

    def annotations(self, policy: Policy) -> dict[str, str | None]:
        """Return the trial's annotations for the pod. An annotation that maps to None is removed."""
        if self.arm is None and not self.removes_marks:
            return {}
        return {policy.key(SIGNATURE_ANNOTATION): self.signature or None}

    def find_invalid_marks(self, pod: Mapping[str, Any], policy: Policy) -> list[tuple[str, str]]:
        """Return the metadata field and key of each label or annotation of a trial that the pod must lose."""
        metadata = pod.get("metadata") or {}
        return [
            (field, key)
            for field, wanted in (("labels", self.labels(policy)), ("annotations", self.annotations(policy)))
            for key, value in wanted.items()
            if value is None and key in (metadata.get(field) or ())
        ]

    def reasons(self) -> tuple[RuleReason, ...]:
        """Explain the role, if it changes which terms the pod gets."""
        if self.is_unknown:
            message = "no placement advice, because the unreadable control store may hold a halt; run colocate doctor"
        elif self.halted:
            message = "no placement advice, because a trial found that it does harm; see colocate trial status"
        elif self.arm == "held-out":
            message = "no placement advice, because a trial holds this pod out to compare it with advised pods"
        elif self.arm == "advised":
            message = "a trial compares this advised pod with held-out pods, which get no placement advice"
        else:
            return ()
        return (RuleReason("trial", message),)


NO_TRIAL: Final = TrialRole()


def not_held_out(policy: Policy) -> Expression:
    """Return the selector requirement that matches all pods except those that a trial holds out."""
    return Expression(policy.key(ARM_LABEL), "NotIn", ("held-out",))
