"""Check a release against what is known about a cluster, for the command, the web UI and the Python API."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import lru_cache, partial
from typing import Final

import pyarrow.compute as pc

from colocation_advisor.report.recommendation import evaluate_manifest, is_always_patched
from featurestore.snapshot import Snapshot
from featurestore.store.engine.control_store import ControlStore
from jobs.config import Settings, client_factories
from jobs.hpa.stored_intents import load_intents
from jobs.release_input import ReleaseInput
from jobs.streams.hosts.job_service import load_host_rules
from jobs.trial.assignment import TrialIndex
from jobs.trial.lifecycle import describe_halt
from jobs.trial.trial_store import list_trials
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.collectors import workloads
from pipeline.collectors.cluster_state import read_release_state
from pipeline.errors import BadInput, ColocationError
from pipeline.objects.cluster_state import ClusterState
from pipeline.records import KubeContext
from remedies.outlook.cluster import refresh_snapshot
from remedies.outlook.release import Release, check_release
from remedies.outlook.turn import Member
from rules.hpa.plugin import build_index
from rules.recommend import Evaluation, Recommendation
from rules.view.policy_settings import Mode, Policy

#: The snapshot can take the API's place, so an API that does not respond must not hold up the answer for long.
_MAX_TIMEOUT: Final = timedelta(seconds=15)
#: The timeout of a first small request, which tells an API that hangs from a long list.
_PROBE_TIMEOUT: Final = timedelta(seconds=2.5)


@dataclass(frozen=True)
class ReleaseTarget:
    """The cluster that a release is checked against. `Release` describes the last three attributes."""

    name: str
    snapshot: Snapshot
    state: ClusterState = field(default_factory=ClusterState)
    missing_state: str = ""
    missing_history: str = ""


def load_cluster(settings: Settings, snapshot: Snapshot, name: str) -> ReleaseTarget:
    """Combine the published snapshot with the cluster's current objects, if its API is configured and responds.

    Raises:
        BadInput: If neither has a node.
    """
    api = next((entry.kubernetes for entry in settings.clusters if entry.name == name), None)
    missing_state = "no connection to the Kubernetes API is configured"
    if api is not None:
        try:
            connect = partial(KubernetesClient, kubeconfig=api.kubeconfig, context=api.context)
            connect(timeout=min(api.timeout, _PROBE_TIMEOUT), attempts=1).get(api_paths.NODES.path(), limit="1")
            client = connect(timeout=min(api.timeout, _MAX_TIMEOUT), attempts=2)
            list_objects = lru_cache(client.list)
            objects = workloads.read_objects(list_objects, function_labels=api.function_labels)
            state = read_release_state(list_objects, objects, KubeContext())
        except ColocationError as error:
            missing_state = f"the Kubernetes API could not be read ({error})"
        else:
            if state.nodes:
                return ReleaseTarget(name, refresh_snapshot(snapshot, name, state), state)
            missing_state = "the Kubernetes API lists no node"
    if not len(snapshot["nodes"].filter(pc.field("cluster") == name)):
        raise BadInput(
            f"no node of the cluster {name} is known, and {missing_state}; pass --context, or collect or import the"
            " nodes and run colocate learn"
        )
    return ReleaseTarget(name, snapshot, missing_state=missing_state)


def recommend_release(
    release: ReleaseInput,
    cluster: ReleaseTarget,
    settings: Settings | None,
    *,
    namespace: str | None,
    mode: Mode,
    at: datetime,
    warn: Callable[[str], None],
    static: bool = False,
) -> list[tuple[Evaluation, Recommendation]]:
    """Apply `evaluate_manifest` to each workload, and add the outlooks under the webhook's configured mode.

    Without `settings`, no webhook, trial, stream job or hardware intent is assumed. `warn` is called if a trial has
    shown that such advice does harm.
    """
    policy = Policy(mode=mode)
    webhook_policy = Policy(mode="observe")
    hosts = None
    intents = None
    trials = TrialIndex([])
    if settings is not None:
        policy = client_factories.build_policy(settings, cluster.name, mode=mode)
        webhook_policy = client_factories.build_policy(settings, cluster.name)
        control = ControlStore(settings.store.control, settings.store.deadline)
        hosts = load_host_rules(control, cluster.name)
        intents = None if static else build_index(load_intents(control), cluster.name, version=0)
        trials = TrialIndex(list_trials(control))

    members = []
    for workload in release.workloads:
        source = workload.source
        evaluation = evaluate_manifest(
            source,
            cluster.snapshot,
            policy,
            cluster=cluster.name,
            namespace=namespace,
            at=at,
            hosts=hosts,
            intents=intents,
            symmetric=settings is not None and settings.disks.symmetric,
            static=static,
        )
        is_patched = settings is not None and is_always_patched(evaluation.request, webhook_policy, trials)
        manifest = source.manifest
        doubts = release.list_doubts(workload)
        members.append(Member(evaluation, manifest.target, manifest.owner_spec, workload.is_hook, is_patched, doubts))
    evaluations = [member.evaluation for member in members]
    for halted in dict.fromkeys(trials.halted(cluster.name, each.request.pod.namespace) for each in evaluations):
        if halted is not None:
            warn(f"this recommendation may do harm, because {describe_halt(halted)}")
    checked = Release(members, release.objects, cluster.state, cluster.missing_state, cluster.missing_history)
    recommendations = check_release(checked, at)
    if settings is None:
        recommendations = list(map(_drop_identity, recommendations))
    return list(zip(evaluations, recommendations, strict=True))


def _drop_identity(recommendation: Recommendation) -> Recommendation:
    """Without a published model, the rules would wrongly call every workload harmless."""
    return replace(recommendation, reasons=tuple(each for each in recommendation.reasons if each.rule != "identity"))
