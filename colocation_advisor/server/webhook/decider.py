"""The path of a new pod through the webhook: decode, decide, spread, patch and record.

The API server reinvokes the webhook, with a new UID, after another webhook has changed the pod. That call can reach
any replica, so the first one leaves a *mark* on the pod: its time, and hashes of the decision ID and of the resulting
pod. The mark is not signed, because forging it only opts a pod out, which its owner may do anyway.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from hashlib import blake2b
from typing import Any, Final

import msgspec

from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.state.fair_buffer import FairBuffer
from colocation_advisor.server.state.refusals import RefusalTracker, Submission, digest_pod, name_origin
from colocation_advisor.server.webhook.admission_review import AdmissionRequest, encode_patch
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.burst_spreading import BurstSpreader
from colocation_advisor.server.webhook.handler import AdmissionResult
from colocation_advisor.server.webhook.trial_plan import TrialPlan, plan_trial
from featurestore.records.trials import Enrolment
from featurestore.store.tables.decisions import Decision
from rules.affinity.json_patch import Operation, apply_patch, json_patch
from rules.affinity.merge import still_has_applied_terms
from rules.framework.advice import RuleReason
from rules.framework.request import Request
from rules.recommend import Evaluation, Recommendation, change_trial_role
from rules.view.view import View

#: Name of the annotation with the mark, without the prefix.
MARK_ANNOTATION: Final = "admitted"
_MARK: Final = re.compile(r"([0-9]{1,12}):(\w+):(\w+)")
#: Memory for the enrolments that are remembered in case a request is repeated, and for each one.
_MAX_RECENT_BYTES = 16 << 20
_RECENT_ENROLMENT_BYTES = 1024
#: Limit on the recommendation that is stored with a decision.
MAX_DOCUMENT_BYTES: Final = 64 * 1024
#: The API server's timeout for a whole request. A pod that returns later is a copy.
_MAX_REINVOCATION_DELAY: Final = timedelta(minutes=1)

_decode_pod = msgspec.json.Decoder(dict[str, Any]).decode


class Decider:
    """Decides how to patch each new pod. Not thread-safe."""

    def __init__(self, advisor: Advisor, assumed_pods: AssumedPods, refusals: RefusalTracker | None = None) -> None:
        self._advisor = advisor
        self._refusals = refusals or RefusalTracker(advisor.policy)
        self._spreader = BurstSpreader(assumed_pods)
        self._recent: FairBuffer[tuple[datetime, Enrolment]] = FairBuffer(_MAX_RECENT_BYTES)

    def decide(self, review: AdmissionRequest, at: datetime, *, dry_run: bool) -> AdmissionResult:
        """Decide how to patch a pod. The request's UID becomes the decision ID.

        A pod that this webhook has just patched stays as it is, whatever the rules now say. If another webhook has
        changed it since, it is patched again only if it has lost terms or needs other requirements.

        Raises:
            BadInput: If the pod is malformed.
        """
        advisor = self._advisor
        pod = _decode_pod(review.object)
        view = self._spreader.current_view(advisor.state.current.view, at)
        request = advisor.build_request(pod, review.namespace, view)
        earlier_id = request.pod.annotations.get(advisor.policy.key("decision"), "")
        self._recent.pop_oldest(lambda recent: at - recent[0] > _MAX_REINVOCATION_DELAY)
        is_marked, is_own_result = self._check_mark(pod, request.pod.annotations, review, at)
        submission = self._describe_submission(pod, request, review)
        probe = None if is_marked or dry_run else self._refusals.start_probe(submission, pod)
        if self._refusals.is_paused(review.namespace):
            request = replace(request, withheld="refused")
            probe = None
        elif probe or (is_marked and self._refusals.annotation in request.pod.annotations):
            request = replace(request, withheld="probe")

        plan = plan_trial(advisor.trials(), advisor.policy, request, review, at)
        evaluation, enrolment = self._evaluate(
            request, view, TrialPlan(plan.role) if is_own_result else plan, review, at
        )
        recommendation = evaluation.to_recommendation()
        is_reinvocation = is_marked or plan.role.arm is not None
        keeps_terms = is_own_result or (
            is_reinvocation
            and not evaluation.request.trial.withholds_learned_terms
            and still_has_applied_terms(
                request.pod.manifest, recommendation.affinity, recommendation.patch, advisor.policy.label_prefix
            )
        )
        if keeps_terms:
            recommendation = replace(recommendation, affinity=request.pod.affinity, patch=(), outcome="unchanged")

        is_changed = recommendation.outcome in ("patched", "held_out")
        if is_changed and not dry_run:
            self._spreader.assume(evaluation, at, replaces=earlier_id if is_reinvocation else "")
            if not is_reinvocation and evaluation.has_optional_terms:
                self._refusals.record_attempt(submission, pod)

        patch = list(recommendation.patch)
        # A pod that got no terms because a rule was late must not get them in a reinvocation either.
        was_late = evaluation.skipped_rules and evaluation.mode != "observe" and not keeps_terms
        if probe or (is_changed and not is_marked and self._refusals.annotation in request.pod.annotations):
            patch += _annotate(apply_patch(pod, patch), self._refusals.annotation, probe or "")
        if is_changed or was_late or probe:
            patch += self._add_mark(apply_patch(pod, patch), review, at)
        if enrolment is not None:
            self._recent.put(review.namespace, review.uid, (at, enrolment), _RECENT_ENROLMENT_BYTES)
        decision = Decision(
            decision=review.uid,
            at=at,
            cluster=view.cluster,
            namespace=review.namespace,
            pod=recommendation.pod,
            function=recommendation.function,
            mode=recommendation.mode,
            snapshot=recommendation.snapshot,
            satisfiable=recommendation.satisfiable,
            outcome=recommendation.outcome,
            document=_encode_document(recommendation),
            trial=enrolment,
        )
        reason = recommendation.cause or "none"
        return AdmissionResult(decision, reason, encode_patch(patch), evaluation.list_warnings(), is_reinvocation)

    def _describe_submission(self, pod: dict[str, Any], request: Request, review: AdmissionRequest) -> Submission:
        policy = self._advisor.policy
        function_label = request.advisor_labels(policy)[policy.key("function")]
        origin = name_origin(request.pod.owner_name, function_label, request.pod.name)
        return Submission(review.namespace, origin, digest_pod(pod, origin, request.pod.name))

    def _compute_mark(self, pod: dict[str, Any], review: AdmissionRequest, epoch_s: int) -> tuple[str, str, str]:
        """Return the parts of a pod's mark. The order of fields and any existing mark are ignored."""
        key = self._advisor.policy.key
        metadata = pod.get("metadata") or {}
        annotations = {**(metadata.get("annotations") or {}), key(MARK_ANNOTATION): ""}
        content = {**pod, "metadata": {**metadata, "annotations": annotations}}
        decision = (review.namespace, annotations.get(key("decision")))
        return str(epoch_s), _hash(decision), _hash((content, review.user_info, bool(review.dry_run)))

    def _add_mark(self, pod: dict[str, Any], review: AdmissionRequest, at: datetime) -> list[Operation]:
        """Return the operations that mark a patched pod."""
        mark = ":".join(self._compute_mark(pod, review, int(at.timestamp())))
        return _annotate(pod, self._advisor.policy.key(MARK_ANNOTATION), mark)

    def _check_mark(
        self, pod: dict[str, Any], annotations: Mapping[str, str], review: AdmissionRequest, at: datetime
    ) -> tuple[bool, bool]:
        """Return whether the webhook has just admitted this pod, and whether nothing has changed it since."""
        mark = _MARK.fullmatch(annotations.get(self._advisor.policy.key(MARK_ANNOTATION), ""))
        if mark is None or abs(at.timestamp() - int(mark[1])) > _MAX_REINVOCATION_DELAY.total_seconds():
            return False, False
        expected = self._compute_mark(pod, review, int(mark[1]))
        return mark[2] == expected[1], mark.groups() == expected

    def _evaluate(
        self, request: Request, view: View, plan: TrialPlan, review: AdmissionRequest, at: datetime
    ) -> tuple[Evaluation, Enrolment | None]:
        """Run the rules once, and enrol the pod in the plan's trial if it would get learned terms."""
        if plan.enrolling is None:
            return self._advisor.evaluate(request.with_trial(plan.role), view, decision=review.uid, at=at), None
        repeated = self._recent.get(review.namespace, review.uid)
        role, enrolment = plan.draw(review.uid, at, repeated[1] if repeated else None)
        # Every pod is evaluated as an advised one, so that eligibility cannot differ between the arms.
        as_advised = request.with_trial(role._replace(arm="advised"))
        evaluation = self._advisor.evaluate(as_advised, view, decision=review.uid, at=at)
        if not evaluation.has_learned_terms:
            return change_trial_role(evaluation, request.with_trial(plan.role)), None
        if role.arm == "held-out":
            return change_trial_role(evaluation, request.with_trial(role)), enrolment
        return evaluation, enrolment


def _annotate(pod: dict[str, Any], key: str, value: str) -> list[Operation]:
    metadata = pod.get("metadata") or {}
    annotations = {**(metadata.get("annotations") or {}), key: value}
    return json_patch(pod, {**pod, "metadata": {**metadata, "annotations": annotations}})


def _encode_document(recommendation: Recommendation) -> msgspec.Raw:
    """Encode a recommendation. If it is too large, omit all parts that can quote the pod."""
    document = msgspec.json.encode(recommendation)
    if len(document) > MAX_DOCUMENT_BYTES:
        reason = RuleReason(
            "size", f"terms and reasons are not stored, because they exceed {MAX_DOCUMENT_BYTES} bytes"
        )
        nodes = tuple(msgspec.structs.replace(node, reasons=()) for node in recommendation.nodes)
        document = msgspec.json.encode(
            replace(
                recommendation,
                affinity={},
                patch=(),
                nodes=nodes,
                reasons=(reason,),
                hpa=None,
                hosts=None,
                disks=None,
            )
        )
    return msgspec.Raw(document)


def _hash(value: object) -> str:
    return blake2b(msgspec.json.encode(value, order="sorted"), digest_size=8).hexdigest()
