"""Works out what the trials of a cluster mean for the pod in an admission request, before the rules run."""

from datetime import datetime
from typing import NamedTuple

from colocation_advisor.server.webhook.admission_review import AdmissionRequest
from featurestore.records.trials import Arm, Enrolment
from jobs.trial.assignment import PodOrigin, TrialIndex, draw_enrolment, sign_enrolment, verify_enrolment
from jobs.trial.trial_store import StoredTrial
from rules.framework.request import Request
from rules.framework.trial_role import NO_TRIAL, SIGNATURE_ANNOTATION, TrialRole
from rules.view.policy_settings import Policy


class TrialPlan(NamedTuple):
    """The role of a pod in the trials, and the trial that may still enrol it.

    Attributes:
        role: The pod's role unless it is enrolled now. It has an arm in a reinvocation for an enrolled pod.
        enrolling: The trial that enrols the pod if it would get learned terms, and the request's origin.
    """

    role: TrialRole
    enrolling: tuple[StoredTrial, PodOrigin] | None = None

    def draw(self, request_uid: str, at: datetime, earlier: Enrolment | None) -> tuple[TrialRole, Enrolment]:
        """Draw the pod's arm. Return the role and the enrolment that it gets if it is eligible.

        A repeated request keeps its `earlier` enrolment, even if the share or the switchback period has changed.
        """
        assert self.enrolling is not None
        stored, origin = self.enrolling
        enrolment = earlier
        if enrolment is None or enrolment.trial != stored.trial.id:
            enrolment = draw_enrolment(stored, request_uid, at)
        signature = sign_enrolment(stored, enrolment.id, enrolment.arm, origin, at)
        return _enrolled_role(enrolment.arm, enrolment.id, signature), enrolment


def _enrolled_role(arm: Arm, enrolment: str, signature: str) -> TrialRole:
    return TrialRole(arm, enrolment, signature, spares_held_out=True)


def plan_trial(
    trials: TrialIndex,
    policy: Policy,
    request: Request,
    review: AdmissionRequest,
    at: datetime,
) -> TrialPlan:
    """Return how the trials affect a new pod. Only a valid signature counts as an arm, never the pod's labels."""
    cluster = request.cluster
    pod = request.pod
    if not trials.has_trial(cluster) and not trials.is_unreadable:
        return TrialPlan(NO_TRIAL)
    namespace = review.namespace
    annotations = pod.annotations
    mode_annotation = annotations.get(policy.key("mode"))
    observes = request.mode == "observe"
    stored = trials.in_effect(cluster, namespace)
    if trials.is_unreadable or (stored is not None and stored.trial.state == "halted"):
        # These modes add no learned terms anyway, and their decisions keep showing the advice.
        if request.mode == "declared":
            return TrialPlan(TrialRole(removes_marks=True))
        role = NO_TRIAL if observes else TrialRole(halted=True, removes_marks=True, is_unknown=trials.is_unreadable)
        return TrialPlan(role)

    user = review.user_info and review.user_info.username
    phase = (pod.manifest.get("status") or {}).get("phase")
    origin = PodOrigin(namespace, pod.name, user or "", phase or "", bool(review.dry_run))
    if signature := annotations.get(policy.key(SIGNATURE_ANNOTATION)):
        for candidate in trials.covering(cluster, namespace):
            if (claim := verify_enrolment(candidate, signature, origin, at)) is not None:
                enrolment, arm = claim
                role = _enrolled_role(arm, enrolment, signature)
                return TrialPlan(role)

    if stored is not None and mode_annotation not in ("observe", "declared"):
        # A dry run would reveal an arm without recording it, and the owner of a gated pod decides when it starts.
        can_enrol = not review.dry_run and not pod.spec.get("schedulingGates")
        return TrialPlan(TrialRole(spares_held_out=True, removes_marks=True), (stored, origin) if can_enrol else None)
    reaches_trial = policy.may_cross_namespaces(namespace) and trials.has_running_trial(cluster)
    role = TrialRole(spares_held_out=reaches_trial, removes_marks=not observes)
    return TrialPlan(role)
