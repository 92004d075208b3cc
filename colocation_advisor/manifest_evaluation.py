"""Evaluate manifests against the published model, for ``colocate recommend`` and the Python API."""

from collections.abc import Callable, Sequence
from datetime import datetime

from colocation_advisor.report.recommendation import evaluate_manifest, is_always_patched
from featurestore.snapshot import Snapshot
from featurestore.store.control_store import ControlStore
from jobs.config import Settings, client_factories
from jobs.disks.inputs import PodInput
from jobs.streams.hosts.job_service import load_host_rules
from jobs.trial.assignment import TrialIndex
from jobs.trial.lifecycle import describe_halt
from jobs.trial.trial_store import list_trials
from rules.outlook.answer import recommend_with_outlook
from rules.recommend import Evaluation, Recommendation
from rules.view.policy_settings import Mode


def evaluate_pods(
    pods: Sequence[PodInput],
    settings: Settings,
    snapshot: Snapshot,
    *,
    cluster: str,
    namespace: str | None,
    mode: Mode,
    at: datetime,
    warn: Callable[[str], None],
    static: bool = False,
) -> list[Evaluation]:
    """Apply `evaluate_manifest` to each pod, and `warn` if a trial has shown that such advice does harm."""
    policy = client_factories.build_policy(settings, cluster, mode=mode)
    control = ControlStore(settings.store.control, settings.store.deadline)
    hosts = load_host_rules(control, cluster)
    evaluations = [
        evaluate_manifest(
            pod,
            snapshot,
            policy,
            cluster=cluster,
            namespace=namespace,
            at=at,
            hosts=hosts,
            symmetric=settings.disks.symmetric,
            static=static,
        )
        for pod in pods
    ]
    trials = TrialIndex(list_trials(control))
    for halted in dict.fromkeys(trials.halted(cluster, result.request.pod.namespace) for result in evaluations):
        if halted is not None:
            warn(f"this recommendation may do harm, because {describe_halt(halted)}")
    return evaluations


def recommend_pods(
    pods: Sequence[PodInput], evaluations: Sequence[Evaluation], settings: Settings, cluster: str, at: datetime
) -> list[Recommendation]:
    """Render the results of `evaluate_pods`, each with the outlook under the webhook's configured mode."""
    policy = client_factories.build_policy(settings, cluster)
    trials = TrialIndex(list_trials(ControlStore(settings.store.control, settings.store.deadline)))
    return [
        recommend_with_outlook(
            evaluation, pod.manifest.owner_spec, at, is_patched=is_always_patched(evaluation.request, policy, trials)
        )
        for pod, evaluation in zip(pods, evaluations, strict=True)
    ]
