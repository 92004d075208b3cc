"""Compute and format the recommendation for one manifest, for ``colocate recommend`` and the demo."""

from dataclasses import replace
from datetime import datetime
from uuid import uuid4

from featurestore.snapshot import Snapshot
from jobs.disks import inputs
from jobs.disks.inputs import PodInput
from jobs.runtime.json_conversion import escape_unprintable
from jobs.runtime.manifest_pods import Manifest
from jobs.runtime.rule_runners import ThreadedRunner
from jobs.runtime.text_wrapping import format_list, wrap_text
from pipeline import objects
from rules.disks.volume_requests import PodVolumes
from rules.framework.score_scaling import format_score
from rules.hosts.pod_rules import HostRules, StreamJobRules
from rules.recommend import Evaluation, Recommendation, evaluate
from rules.request_builder import build_request
from rules.view.policy_settings import Policy
from rules.view.view import load_view


def evaluate_manifest(
    source: Manifest | PodInput,
    snapshot: Snapshot,
    policy: Policy,
    *,
    cluster: str,
    namespace: str | None,
    at: datetime,
    hosts: HostRules | None = None,
    symmetric: bool = False,
    static: bool = False,
) -> Evaluation:
    """Run the placement rules for the pod in a manifest.

    Args:
        source: The manifest, optionally with the volume claims and other objects from its file.
        snapshot: The cluster state and the model.
        policy: Thresholds and mode of the rules.
        cluster: Name of the cluster.
        namespace: Namespace that overrides the one in the manifest.
        at: The current time.
        hosts: Host constraints of the submitted stream jobs.
        symmetric: Whether to respect the disk anti-affinity of pods that are already running.
        static: Whether the terms go into the manifest, and so must not depend on free disks or the ranking of nodes.

    Raises:
        BadInput: If a field of the pod is malformed.
    """
    manifest = source.manifest if isinstance(source, PodInput) else source
    record = objects.pod_from_mapping(manifest.pod)
    labels = policy.function_labels
    prefix = policy.label_prefix
    view = load_view(
        snapshot,
        cluster,
        at,
        function_labels=labels,
        function_namespaces=policy.function_namespaces,
        label_prefix=prefix,
        overwritten=policy.overwrites_labels,
    )
    view = view.with_input(StreamJobRules(hosts or {}))
    pod_namespace = namespace or manifest.namespace
    request = build_request(manifest.pod, record, view, namespace=pod_namespace, cluster=cluster, policy=policy)
    if static:
        request = replace(request, static=True)
    elif len(snapshot["disks"]):
        volumes = (
            source.pod if isinstance(source, PodInput) else inputs.parse_pod_with_claims(manifest.pod, pod_namespace)
        )
        if volumes is not None and volumes.claims:
            disks = inputs.inventory_from_snapshot(
                snapshot, cluster, source.extra_objects if isinstance(source, PodInput) else ()
            )
            request = request.with_input(PodVolumes(volumes, disks, symmetric))
    return evaluate(request, view, policy, decision=str(uuid4()), at=at, runner=ThreadedRunner())


def explain_patch(evaluation: Evaluation) -> list[str]:
    """Return what the reader of a Kustomize patch should know: why it is missing, or what it leaves out."""
    rules = ("no_term", "stale", "skipped", "unsatisfiable", "autoscaler", "spreading", "preferred_only")
    notes = [reason.sentence for reason in evaluation.to_recommendation().reasons if reason.rule in rules]
    if evaluation.terms:
        return notes
    return [f"no patch: {note}" for note in notes or ["no other workload is known to interfere with it"]]


def format_recommendation(recommendation: Recommendation) -> str:
    """Format a recommendation as text: the outcome, the ranked nodes and the reasons."""
    sections = [wrap_text(_describe_outcome(recommendation))]
    if recommendation.nodes:
        width = max(len(node.name) for node in recommendation.nodes)
        lines = (
            wrap_text(
                "; ".join(node.reasons),
                f"  {escape_unprintable(node.name):<{width}}  {format_score(node.score):>5}  ",
            )
            for node in recommendation.nodes
        )
        sections.append("\n".join(["Nodes, best first (score from 0 to 100):", *lines]))
    if recommendation.reasons:
        reasons = format_list(f"{reason.rule}: {reason.sentence}" for reason in recommendation.reasons)
        sections.append(f"Reasons:\n{reasons}")
    return "\n\n".join(sections)


def _describe_outcome(recommendation: Recommendation) -> str:
    outcomes = {"patched": "would be patched", "unchanged": "would not be changed", "skipped": "is skipped"}
    pod = f"{recommendation.namespace}/{recommendation.pod}"
    text = f"Pod {pod} {outcomes[recommendation.outcome]} (mode {recommendation.mode})."
    if not recommendation.satisfiable:
        return f"{text} No node meets its requirements."
    return f"{text} Best node: {recommendation.nodes[0].name}." if recommendation.nodes else text
