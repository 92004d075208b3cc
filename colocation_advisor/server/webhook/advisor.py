"""The advisor, which runs the placement rules for a pod to decide on which nodes it should run."""

import uuid
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final

from colocation_advisor.by_name.query import NameQuery, recommend_by_name
from colocation_advisor.by_name.reply import NamedRecommendation
from colocation_advisor.report.recommendation import is_always_patched
from colocation_advisor.server.schemas import RecommendationRequest
from colocation_advisor.server.state.snapshot_loader import StateLoader
from featurestore.records.trials import ARM_LABEL
from jobs.config.client_factories import ServedCluster
from jobs.disks.inputs import PodInput
from jobs.manifest_fields import describe_unknown_field, find_unknown_fields
from jobs.release_input import ReleaseInput
from jobs.runtime.rule_runners import ADMISSION_DEADLINE_S, OnRuleSkipped, SequentialRunner, ThreadedRunner
from jobs.trial.assignment import TrialIndex
from jobs.trial.lifecycle import describe_halt
from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from remedies.outlook.release import Release, check_release
from remedies.outlook.turn import Member
from rules.disks.volume_requests import PodVolumes
from rules.framework.advice import RuleReason
from rules.framework.request import Request
from rules.framework.score_scaling import to_display_score
from rules.hpa.plugin import ConsumerIndex
from rules.plugins.added_time import score_added_time
from rules.recommend import Evaluation, Recommendation, evaluate, is_stale
from rules.request_builder import build_request
from rules.view.policy_settings import Mode, Policy
from rules.view.view import View

#: Timeout of an API request for volume claims that are still being created. Admission never waits.
_CLAIM_TIMEOUT_S: Final = 1.0

#: Returns the volumes of a pod, given its manifest, its namespace and a timeout in seconds for missing claims.
VolumeLookup = Callable[[Mapping[str, Any], str, float], PodVolumes | None]


class Advisor:
    """Runs the rules for the webhook, the HTTP API and the scheduler extender.

    It keeps no state between calls, so any thread may use it.
    """

    def __init__(
        self,
        state: StateLoader[View],
        policy: Policy,
        *,
        intents: Callable[[], ConsumerIndex] = ConsumerIndex,
        trials: Callable[[], TrialIndex] = TrialIndex,
        volumes: VolumeLookup | None = None,
        served: ServedCluster | None = None,
        deadline: float = ADMISSION_DEADLINE_S,
        on_rule_skipped: OnRuleSkipped = lambda rule, cause: None,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        """Create an advisor.

        Args:
            state: Source of the current view.
            policy: Limits and modes of the rules.
            intents: Returns the current hardware intents.
            trials: Returns the current trials.
            volumes: Looks up a pod's volumes. None disables the disk rule.
            served: Selects the cluster if an API request names none. The default is the state's cluster.
            deadline: Seconds after which an admission skips the remaining optional rules.
            on_rule_skipped: Called for each rule that missed its deadline or failed.
            now: Returns the current time.
        """
        self.state = state
        self.policy = policy
        self.intents = intents
        self.trials = trials
        self.volumes = volumes
        self._served = served or ServedCluster(state.cluster)
        self._admission_runner = SequentialRunner(on_rule_skipped, deadline)
        self._api_runner = ThreadedRunner(on_rule_skipped)
        self._now = now

    def build_request(self, pod: dict[str, Any], namespace: str, view: View, claim_timeout: float = 0.0) -> Request:
        """Build the rules' input for a pod, waiting up to `claim_timeout` seconds for missing volume claims.

        Raises:
            BadInput: If the pod is malformed.
        """
        request = self._parse_request(pod, namespace, view)
        if self.volumes is None or request.skip_reason or request.cluster != self.state.cluster:
            return request
        volumes = self.volumes(request.pod.manifest, request.pod.namespace, claim_timeout)
        return request if volumes is None else request.with_input(volumes)

    def evaluate(self, request: Request, view: View, *, decision: str, at: datetime) -> Evaluation:
        """Run the rules within the webhook's deadline."""
        return evaluate(request, view, self.policy, decision=decision, at=at, runner=self._admission_runner)

    def recommend(self, body: RecommendationRequest) -> Recommendation:
        """Recommend nodes for the pod in a ``POST /v1/recommendations`` request.

        Mode ``observe`` never changes a pod. Unless the request names a mode, such a pod is evaluated in mode
        ``prefer`` (preferred affinity), so that the caller sees the patch. If a trial has switched off learned
        terms in the pod's namespace, the first reason warns of that.

        Raises:
            BadInput: If the pod is malformed, or the cluster is unknown or ambiguous.
        """
        view = self.state.view_of(self.select_cluster(body.cluster))
        member = self._evaluate_member(body.pod, body.mode, view, None)
        paths = find_unknown_fields(body.pod)[:1]
        doubts = [f"The pod could not be checked: {describe_unknown_field(path)}." for path in paths]
        return self._check_release(Release([replace(member, doubts=doubts)]))[0]

    def recommend_release(
        self,
        body: RecommendationRequest,
        release: ReleaseInput,
        find_volumes: Callable[[PodInput], PodVolumes | None],
    ) -> list[Recommendation]:
        """Like `recommend`, for the workloads of a body. `find_volumes` includes claims that do not exist yet."""
        view = self.state.view_of(self.select_cluster(body.cluster))
        members = []
        for workload in release.workloads:
            manifest = workload.source.manifest
            member = self._evaluate_member(dict(manifest.pod), body.mode, view, find_volumes(workload.source))
            member = replace(member, target=manifest.target, owner_spec=manifest.owner_spec)
            members.append(replace(member, is_hook=workload.is_hook, doubts=release.list_doubts(workload)))
        return self._check_release(Release(members, release.objects))

    def recommend_by_name(self, query: NameQuery, cluster: str | None) -> NamedRecommendation:
        """Answer ``GET /v1/recommendations/{name}``. A team gets only the served cluster, which has its RoleBinding.

        Raises:
            BadInput: As `colocation_advisor.by_name.query.recommend_by_name` does, or if the cluster is unknown.
            PermissionError: If a team names another cluster.
        """
        if query.is_restricted:
            if cluster not in (None, self._served.name):
                raise PermissionError("a RoleBinding grants access only to the cluster that has it")
            cluster = self._served.name
        else:
            cluster = self.select_cluster(cluster)
        current = self.state.current
        view = current.view if cluster == current.view.cluster else self.state.view_of(cluster)
        intents = self.intents() if cluster == self.state.cluster else ConsumerIndex()
        return recommend_by_name(query, current.snapshot, view, self.policy, intents, self.trials(), self._now())

    def _evaluate_member(
        self, pod: dict[str, Any], mode: Mode | None, view: View, volumes: PodVolumes | None
    ) -> Member:
        metadata = pod.get("metadata") or {}
        namespace = metadata.get("namespace") if isinstance(metadata, dict) else None
        if volumes is None:
            request = self.build_request(pod, namespace or "default", view, _CLAIM_TIMEOUT_S)
        else:
            request = self._parse_request(pod, namespace or "default", view).with_input(volumes)
        request = replace(request, mode=mode or ("prefer" if request.mode == "observe" else request.mode))
        decision = str(uuid.uuid4())
        evaluation = evaluate(request, view, self.policy, decision=decision, at=self._now(), runner=self._api_runner)
        is_patched = view.cluster == self.state.cluster and is_always_patched(request, self.policy, self.trials())
        target = {"apiVersion": pod.get("apiVersion", "v1"), "kind": "Pod", "metadata": {"name": request.pod.name}}
        return Member(evaluation, target, {}, is_patched=is_patched)

    def _check_release(self, release: Release) -> list[Recommendation]:
        cluster = release.members[0].evaluation.view.cluster
        results = check_release(release, self._now())
        for position, result in enumerate(results):
            if (halted := self.trials().halted(cluster, result.namespace)) is not None:
                results[position] = replace(
                    result, reasons=(RuleReason("trial", describe_halt(halted)), *result.reasons)
                )
        return results

    def interference_scores(self, pod: dict[str, Any]) -> Mapping[str, float]:
        """Score each node for a pod by the expected interference there, from 0 (worst) to 1 (none).

        The result is empty if the snapshot is stale or has no slowdown estimates for the pod's function, or if a
        trial withholds learned advice from the pod.

        Raises:
            BadInput: If the pod is malformed.
        """
        view = self.state.current.view
        if is_stale(view, self.policy, self._now()):
            return {}
        namespace = str((pod.get("metadata") or {}).get("namespace") or "default")
        request = self._parse_request(pod, namespace, view)
        trials = self.trials()
        held_out = trials.has_trial(view.cluster) and request.pod.labels.get(self.policy.key(ARM_LABEL)) == "held-out"
        if held_out or trials.is_unreadable or trials.halted(view.cluster, namespace) is not None:
            return {}
        scores = score_added_time(request, replace(view, at=self._now()), self.policy).scores
        if scores is None:
            return {}
        return dict(zip(view.nodes.names, (to_display_score(scores) / 100.0).tolist(), strict=True))

    def select_cluster(self, requested: str | None) -> str:
        """Return the requested cluster, or else the served one. Raise `BadInput` if it is unknown or ambiguous."""
        in_snapshot = self.state.current.snapshot.clusters
        cluster = requested or self._served.resolve(in_snapshot)
        if cluster is None:
            raise BadInput(f"cluster: the snapshot has several clusters; specify one of {', '.join(in_snapshot)}")
        available = tuple(dict.fromkeys((self.state.cluster, *in_snapshot)))
        if cluster not in available:
            raise BadInput(f"cluster: unknown cluster {cluster!r}; specify one of {', '.join(available)}")
        return cluster

    def _parse_request(self, pod: dict[str, Any], namespace: str, view: View) -> Request:
        return build_request(
            pod, pod_from_mapping(pod), view, namespace=namespace, cluster=view.cluster, policy=self.policy,
            intents=self.intents(),
        )  # fmt: skip
