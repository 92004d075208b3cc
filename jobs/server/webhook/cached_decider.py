"""Decide how to patch a new pod: reuse a cached response, or else run the placement rules."""

from collections import OrderedDict, deque
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final

import msgspec

from featurestore.store.decisions import Decision
from featurestore.trial_records import Enrolment
from jobs.server.state.assumed_pods import AssumedPods
from jobs.server.state.snapshot_loader import StateLoader
from jobs.server.webhook.admission_review import AdmissionRequest, encode_patch
from jobs.server.webhook.advisor import Advisor
from jobs.server.webhook.handler import AdmissionResult
from jobs.server.webhook.response_cache import (
    DECISION_PLACEHOLDER,
    CachedResponse,
    CacheKey,
    CpuTimer,
    KeyNames,
    PodKeyFields,
    ResponseCache,
    build_cache_key,
    build_intent_key,
    decode_key_fields,
)
from jobs.server.webhook.trial_plan import TrialPlan, plan_trial
from rules.affinity.merge import still_has_applied_terms
from rules.affinity.patch_agreement import PodBurst
from rules.framework.trial_role import TrialRole
from rules.recommend import is_stale
from rules.view.labels import MAX_NAME_LENGTH, truncate
from rules.view.updates import Changes, apply_changes
from rules.view.view import View

#: Number of recent decision IDs that are remembered to recognise a reinvocation or a repeated request.
_MAX_RECENT_DECISIONS: Final = 4096

#: A burst is more patched pods than nodes, and at least this many, within the usual maximum age of a view.
_MIN_BURST_PODS: Final = 30
_BURST_WINDOW: Final = timedelta(seconds=StateLoader.MAX_INTERVAL_S)

_decode_pod = msgspec.json.Decoder(dict[str, Any]).decode


class Decider:
    """Decides how to patch each new pod, and caches responses until the cluster data changes. Not thread-safe."""

    def __init__(self, advisor: Advisor, assumed_pods: AssumedPods, timer: CpuTimer | None = None) -> None:
        """Create a decider.

        Args:
            advisor: Computes the responses that are not cached.
            assumed_pods: Receives each patched pod, so that later views count it before it is bound.
            timer: Measures the CPU time of cache misses.
        """
        self._advisor = advisor
        self._assumed_pods = assumed_pods
        self._timer = timer or CpuTimer()
        self._names = KeyNames.from_policy(advisor.policy)
        self.cache = ResponseCache(advisor.state.current.view, stale=False)
        self._recent_decisions: OrderedDict[str, Enrolment | None] = OrderedDict()
        self._recently_patched: deque[datetime] = deque()

    def decide(self, review: AdmissionRequest, at: datetime, *, dry_run: bool) -> AdmissionResult:
        """Decide how to patch a pod. The request's UID becomes the decision ID."""
        pod = decode_key_fields(review.object)
        view = self._advisor.state.current.view
        plan = plan_trial(self._advisor.trials(), self._advisor.policy, self._names, view.cluster, pod, review, at)
        earlier = (pod.metadata.annotations or {}).get(self._names.decision_annotation)
        if earlier is not None or plan.role.arm is not None:
            reinvoked = plan.role.arm is not None or earlier in self._recent_decisions
            return self._decide_again(review, view, plan, at, reinvoked=reinvoked)

        # Eligibility is settled before the draw, so that it cannot differ between the arms.
        role, enrolment = plan.role, None
        response = self._get_response(pod, review, view, plan.first_role, at)
        if response.eligible:
            role, enrolment = plan.enrol(review.uid, at, self._recent_decisions.get(review.uid))
        if role.arm != plan.first_role.arm:
            response = self._get_response(pod, review, view, plan.role_with_placeholders(role.arm), at)
        self._recent_decisions[review.uid] = enrolment
        if len(self._recent_decisions) > _MAX_RECENT_DECISIONS:
            self._recent_decisions.popitem(last=False)
        if not dry_run and (assumed := response.assume_pod(review.uid)) is not None:
            self._assumed_pods.add(assumed)
            self._recently_patched.append(at)
            self._forget_old_patches(at)
        decision = Decision(
            decision=review.uid,
            at=at,
            cluster=response.view.cluster,
            namespace=review.namespace,
            pod=truncate(pod.name, MAX_NAME_LENGTH),
            function=response.function,
            mode=response.mode,
            snapshot=response.view.version,
            satisfiable=response.satisfiable,
            outcome=response.outcome,
            document=None,
            trial=enrolment,
        )
        patch = response.patch_for(review.uid, role.signature)
        return AdmissionResult(decision, response.cause or "none", patch, cached=response, signature=role.signature)

    def _get_response(
        self, pod: PodKeyFields, review: AdmissionRequest, view: View, role: TrialRole, at: datetime
    ) -> CachedResponse:
        advisor = self._advisor
        stale = is_stale(view, advisor.policy, at)
        if view is not self.cache.view or stale != self.cache.stale:
            self.cache = ResponseCache(view, stale=stale)
        if advisor.volumes is not None and pod.has_claims:
            # Claims belong to one pod, and disks change more often than views.
            return self._compute_response(review, view, role, at)

        key: CacheKey = (role, *build_cache_key(pod, review.namespace, view, advisor.policy, self._names))
        if (intents := advisor.intents()).consumers:
            key += build_intent_key(pod, review.namespace, intents)
        response = self.cache.get(key)
        if response is not None:
            if not response.exhausted:
                return response
            # Count the pods that were sent to the best nodes, so that a burst moves on to other nodes.
            view = apply_changes(response.view, at, Changes(assumed=tuple(response.assumed_pods)))
        if self._is_burst(view, at):
            view = view.with_input(PodBurst())
        response = self._compute_response(review, view, role, at)
        if response.complete:
            self.cache.put(key, response)
        return response

    def _is_burst(self, view: View, at: datetime) -> bool:
        """Return whether pods are patched faster than the view can follow."""
        self._forget_old_patches(at)
        return len(self._recently_patched) >= max(len(view.nodes), _MIN_BURST_PODS)

    def _forget_old_patches(self, at: datetime) -> None:
        while self._recently_patched and at - self._recently_patched[0] > _BURST_WINDOW:
            self._recently_patched.popleft()

    def _compute_response(
        self, review: AdmissionRequest, view: View, role: TrialRole, at: datetime
    ) -> CachedResponse:
        with self._timer:
            pod = _decode_pod(review.object)
            evaluation = self._advisor.evaluate(
                pod, review.namespace, view, decision=DECISION_PLACEHOLDER, at=at, role=role
            )
            return CachedResponse(evaluation, self._timer)

    def _decide_again(
        self, review: AdmissionRequest, view: View, plan: TrialPlan, at: datetime, *, reinvoked: bool
    ) -> AdmissionResult:
        """Evaluate a pod that this webhook has already annotated, bypassing the cache and counting its load once.

        The API server reinvokes the webhook after other webhooks change a pod. If the affinity terms that this
        webhook added are intact, the pod stays as it is, even if other new pods have changed the node ranking since.
        A copy of an earlier pod has the annotations too. A trial treats it as a new pod.
        """
        advisor = self._advisor
        evaluate = partial(
            advisor.evaluate, _decode_pod(review.object), review.namespace, view, decision=review.uid, at=at
        )
        role, enrolment = plan.role, None
        if plan.enrolling is not None and evaluate(role=plan.first_role).has_learned_terms:
            role, enrolment = plan.enrol(review.uid, at, self._recent_decisions.get(review.uid))
        evaluation = evaluate(role=role)
        recommendation, pod = evaluation.to_recommendation(), evaluation.request.pod
        if (
            reinvoked
            and not role.withholds_learned_terms
            and still_has_applied_terms(
                pod.manifest, recommendation.affinity, recommendation.patch, advisor.policy.label_prefix
            )
        ):
            recommendation = replace(recommendation, affinity=pod.affinity, patch=(), outcome="unchanged")
        decision = Decision(
            decision=review.uid,
            at=at,
            cluster=view.cluster,
            namespace=review.namespace,
            pod=pod.name,
            function=recommendation.function,
            mode=recommendation.mode,
            snapshot=recommendation.snapshot,
            satisfiable=recommendation.satisfiable,
            outcome=recommendation.outcome,
            document=recommendation,
            trial=enrolment,
        )
        return AdmissionResult(decision, recommendation.cause or "none", encode_patch(recommendation.patch))
