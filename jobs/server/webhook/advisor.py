"""Where the rules are asked: for a pod under admission, and for a person who wants to know."""

import uuid
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import msgspec

from featurestore.store.decisions import Decision
from jobs.config.wiring import ServedCluster
from jobs.runtime.deadlines import ADMISSION_DEADLINE_S, OnRuleSkipped, SequentialRunner, ThreadedRunner
from jobs.server.bodies import RecommendationRequest
from jobs.server.state.assumed_pods import AssumedPods
from jobs.server.state.loader import StateLoader
from jobs.server.webhook import cache
from jobs.server.webhook.ahead import Ahead
from jobs.server.webhook.cache import DECISION_PLACEHOLDER, CachedResponse, CpuTimer
from jobs.server.webhook.handler import AdmissionResult
from jobs.server.webhook.renewing import Answers, Renewing, alike, stands
from jobs.server.webhook.review import AdmissionRequest, encode_patch
from pipeline import objects
from pipeline.errors import BadInput
from rules.affinity.merge import still_has_applied_terms
from rules.disks.requests import PodVolumes
from rules.framework.candidates import SparseScores
from rules.framework.request import Request, build_request, of_another
from rules.framework.scoring import to_display_score
from rules.hpa import plugin
from rules.hpa.plugin import ConsumerIndex
from rules.plugins.interference import score_interference
from rules.recommend import Recommendation, evaluate, is_stale, recommend
from rules.view.labels import MAX_NAME_LENGTH, truncate
from rules.view.policy import Policy
from rules.view.updates import Changes, apply_changes
from rules.view.view import View

#: A person waits so long for claims that are being made, in seconds.
_PATIENCE = 1.0
#: So many shapes of pods have their answers kept; beyond, all are forgotten.
_ROOM = 4096
#: So many decisions are known again when their pods are asked about once more.
_LATELY: Final = 4096
#: What a pod of a namespace mounts; claims that are not there yet are waited for, so many seconds.
VolumeLookup = Callable[[Mapping[str, Any], str, float], PodVolumes | None]
_OBJECT = msgspec.json.Decoder(dict[str, Any])


class Advisor:
    """Answers from the current view of *state* under *policy*; `decide` is for one thread, the server's, `renew` for
    another.

    *volumes* says what a pod mounts, None where disks are not looked at. *retire* gets the answers of a former view;
    with *renewing* they stand until it has worked them out anew. *ahead* keeps answers that nobody has asked for yet,
    which `prepare_ahead` works out, in a thread of its own. *served* says which cluster a person means who names
    none (None: that of *state*, always).

    *left_out* is told of each rule that took an admission longer than *deadline* seconds, or failed.

    An answer that a rule was left out of is for its own pod alone: the next one may fare better.
    """

    def __init__(
        self,
        state: StateLoader[View],
        policy: Policy,
        reservations: AssumedPods,
        spent: CpuTimer | None = None,
        left_out: OnRuleSkipped = lambda rule, cause: None,
        deadline: float = ADMISSION_DEADLINE_S,
        intents: Callable[[], ConsumerIndex] = ConsumerIndex,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
        volumes: VolumeLookup | None = None,
        retire: Callable[[dict[Any, Any]], None] = lambda former: None,
        renewing: Renewing | None = None,
        ahead: Ahead | None = None,
        served: ServedCluster | None = None,
    ) -> None:
        self._state = state
        self._policy = policy
        self._reservations = reservations
        self._spent = spent or CpuTimer()
        self._intents = intents
        self._now = now
        self._volumes = volumes
        self._retire = retire
        self._in_turn, self._beside = SequentialRunner(left_out, deadline), ThreadedRunner(left_out)
        self._names = cache.KeyNames.of(policy)
        self._view: View | None = None
        self._old = False
        self._lately: OrderedDict[str, None] = OrderedDict()  # a dict takes long to find its first
        self._prepared: Answers = {}
        self._former: Answers = {}
        self._shapes: tuple[View | None, dict[object, Request]] = (None, {})
        self._renewing = renewing
        self._ahead = ahead
        self._served = served or ServedCluster(state.cluster)

    def decide(self, review: AdmissionRequest, at: datetime, *, dry_run: bool) -> AdmissionResult:
        """Decide about the pod of *review*; the decision bears the review's uid.

        Pods that are alike get one answer until the view changes, or until as many as it has best nodes were sent.
        """
        pod = cache.decode_key_fields(review.object)
        if (earlier := (pod.metadata.annotations or {}).get(self._names.decision)) is not None:
            return self._alone(review, at, repeated=earlier in self._lately)
        prepared = self._prepared_for(pod, review, at)
        if not prepared.sound:
            return self._alone(review, at)
        self._lately[review.uid] = None
        if len(self._lately) > _LATELY:
            self._lately.popitem(last=False)
        if not dry_run and (reservation := prepared.reserve(review.uid)) is not None:
            self._reservations.add(reservation)
        name = pod.name
        kept = _kept(review, at, prepared.cluster, name, prepared.function, prepared, prepared)
        return AdmissionResult(kept, prepared.reason, prepared=prepared)

    def _prepared_for(self, pod: cache.PodKeyFields, review: AdmissionRequest, at: datetime) -> CachedResponse:
        view = self._state.current.view
        old = is_stale(view, self._policy, at)
        if view is not self._view or old is not self._old or len(self._prepared) >= _ROOM:
            self._turn_to(view, old)
        if self._volumes is not None and pod.claims:  # its own, and disks change faster than views
            return self._prepare(None, review, view, at)
        key = cache.build_cache_key(pod, review.namespace, view, self._policy, self._names)
        if (intents := self._intents()).consumers:
            key += cache.build_intent_key(pod, review.namespace, intents)
        prepared = self._prepared.get(key)
        if prepared is None and (found := self._ready(key, view, at, old)) is not None:
            ready, until = found
            prepared = self._prepared[key] = ready
            if ready.view is not view and self._renewing is not None:
                self._renewing.later(key, review, view, until)
        if prepared is None or prepared.spent:
            if prepared is not None and prepared.view.at >= view.at:
                view = apply_changes(prepared.view, at, Changes(assumed=tuple(prepared.reserved)))
            prepared = self._prepare(key, review, view, at)
            if not prepared.left_out:
                self._prepared[key] = prepared
        return prepared

    def _ready(
        self, key: cache.CacheKey, view: View, at: datetime, old: bool
    ) -> tuple[CachedResponse, datetime | None] | None:
        """Return the answer that stands for a pod nobody asked for yet in *view*: of a former one, or made ahead.

        And until when it was up to date, where that is known: what is made ahead stands by when its view ended, and
        where nothing changed that is long after it was made.
        """
        former, ahead = self._former.get(key), None
        if self._renewing is None or not stands(former, view):
            former = None
        if self._ahead is not None and not old:
            ahead = self._ahead.take(key, view, at)
        if self._ahead is not None and ahead is not None and (former is None or ahead.view.at >= former.view.at):
            return ahead, self._ahead.until(ahead)
        return None if former is None else (former, None)

    def _turn_to(self, view: View, old: bool) -> None:
        """Answer from *view* from now on; answers of the former one may stand for a while where it is much alike."""
        before, done = self._former, self._prepared
        current = not old and not self._old and view is not self._view
        self._former = done if current and self._renewing is not None and alike(self._view, view) else {}
        for answers in (before, done):
            if answers and answers is not self._former:
                self._retire(answers)
        self._view, self._old, self._prepared = view, old, {}
        self._shapes = (view, {})
        if self._renewing is not None:
            self._renewing.follow(self._prepared)

    def renew(self) -> None:
        """Work out anew what was answered from a former view; for a thread of its own."""
        if self._renewing is not None:
            self._renewing.work(lambda key, review, view: self._prepare(key, review, view, self._now()))

    def prepare_ahead(self) -> None:
        """Work out answers that nobody has asked for yet; for a thread of its own."""
        at = self._now()
        if self._ahead is not None and not is_stale(self._state.current.view, self._policy, at):
            self._ahead.work(lambda request, view, spent: self._answered(request, view, self._now(), spent), at)

    def _prepare(
        self, key: cache.CacheKey | None, review: AdmissionRequest, view: View, at: datetime
    ) -> CachedResponse:
        with self._spent:
            return self._answered(self._read(key, review, view), view, at, self._spent)

    def _answered(self, request: Request, view: View, at: datetime, spent: CpuTimer) -> CachedResponse:
        made = evaluate(request, view, self._policy, decision=DECISION_PLACEHOLDER, at=at, runner=self._in_turn)
        return CachedResponse(made, spent)

    def _read(self, key: cache.CacheKey | None, review: AdmissionRequest, view: View) -> Request:
        """Read the request, from that of a pod that differed in its function alone where there was one in *view*."""
        of, shapes = self._shapes
        rest, known = (None, None) if key is None or of is not view else cache.apart(key)
        if known is not None and (like := shapes.get(rest)) is not None:
            if self._ahead is not None and rest is not None:
                self._ahead.asked(rest, like, view)
            return of_another(like, *known)
        request = self._request(_OBJECT.decode(review.object), view, review.namespace)
        if known is not None and request.hpa is None and request.hosts is None and self._volumes is None:
            shapes[rest] = request
        return request

    def _alone(self, review: AdmissionRequest, at: datetime, *, repeated: bool = False) -> AdmissionResult:
        """Decide about a pod that is asked about again, and carries its first decision, by itself.

        That decision counts already: nothing is reserved for it. Where it was made here lately (*repeated*), and what
        it gave is all there, the pod stays as it is: in a burst others were sent to its best nodes meanwhile.
        """
        view = self._state.current.view
        request = self._request(_OBJECT.decode(review.object), view, review.namespace)
        told = recommend(request, view, self._policy, decision=review.uid, at=at, runner=self._in_turn)
        if repeated and still_has_applied_terms(request.pod, told.affinity, told.patch, self._policy.label_prefix):
            told = replace(told, affinity=request.affinity, patch=(), outcome="unchanged")
        kept = _kept(review, at, request.cluster, request.name, request.function_name, told, told)
        return AdmissionResult(kept, told.cause or "none", encode_patch(told.patch))

    def recommend(self, asked: RecommendationRequest) -> Recommendation:
        """Answer a person: as for admission, but what `observe` would only record is shown as `prefer`.

        Raises `BadInput` where the pod cannot be read.
        """
        cluster = asked.cluster or self._meant()
        known = tuple(dict.fromkeys((self._state.cluster, *self._state.current.snapshot.clusters)))
        if cluster not in known:
            raise BadInput(f"cluster: {cluster!r} is not known here; there are {', '.join(known)}")
        view = self._state.view_of(cluster)
        metadata = asked.pod.get("metadata") or {}
        namespace = metadata.get("namespace") if isinstance(metadata, dict) else None
        request = self._request(asked.pod, view, namespace or "default", patience=_PATIENCE)
        mode = asked.mode or ("prefer" if request.mode == "observe" else request.mode)
        request = replace(request, mode=mode)
        decision = str(uuid.uuid4())
        return recommend(request, view, self._policy, decision=decision, at=self._now(), runner=self._beside)

    def _meant(self) -> str:
        """Return the cluster that is served; raises `BadInput` where the settings name none and several are known."""
        known = self._state.current.snapshot.clusters
        if (found := self._served.resolve(known)) is None:
            raise BadInput(f"cluster: say which of {', '.join(known)}")
        return found

    def interference_scores(self, pod: dict[str, Any]) -> Mapping[str, float]:
        """Return how good the company on each node is for *pod*, 0 to 1; empty where nothing is known of it.

        Raises `BadInput` where the pod cannot be read.
        """
        view = self._state.current.view
        if is_stale(view, self._policy, self._now()):
            return {}
        metadata = pod.get("metadata") or {}
        request = self._intended(pod, view, str(metadata.get("namespace") or "default"))
        found = score_interference(request, view, self._policy).scores
        if found is None:
            return {}
        dense = found.dense(len(view.nodes)) if isinstance(found, SparseScores) else found
        return dict(zip(view.nodes.names, (to_display_score(dense) / 100.0).tolist(), strict=True))

    def _request(self, pod: dict[str, Any], view: View, namespace: str, patience: float = 0.0) -> Request:
        """Read what is asked for *pod*, which waits for its claims for at most *patience* seconds."""
        request = self._intended(pod, view, namespace)
        if self._volumes is None or request.skip_reason or view.cluster != self._state.cluster:
            return request
        return replace(request, disks=self._volumes(request.pod, namespace, patience))

    def _intended(self, pod: dict[str, Any], view: View, namespace: str) -> Request:
        record = objects.pod_from_mapping(pod)
        read = partial(build_request, view=view, namespace=namespace, cluster=view.cluster, policy=self._policy)
        request = read(pod, record)
        known = self._intents()
        if request.skip_reason or not known.consumers:
            return request
        containers = [each.get("name") for each in request.spec.get("containers") or ()]
        owner = (record.owner_kind, record.owner_name)
        found = known.matching(namespace, record.name, owner, record.labels, containers)
        if not found:
            return request
        asked, changed = plugin.resolve_intents(
            request, [known.consumers[number] for number in found], view, self._policy
        )
        return replace(request if asked.conflict else read(changed, objects.pod_from_mapping(changed)), hpa=asked)


def _kept(
    review: AdmissionRequest,
    at: datetime,
    cluster: str,
    pod: str,
    function: str,
    told: CachedResponse | Recommendation,
    document: Recommendation | CachedResponse,
) -> Decision:
    """Return what the history keeps of an admission; a prepared *document* is rendered when it is written."""
    return Decision(
        decision=review.uid,
        at=at,
        cluster=cluster,
        namespace=review.namespace,
        pod=truncate(pod, MAX_NAME_LENGTH),
        function=function,
        mode=told.mode,
        snapshot=told.snapshot,
        satisfiable=told.satisfiable,
        outcome=told.outcome,
        document=document,
    )
