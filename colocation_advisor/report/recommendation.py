"""Compute and format the recommendation for one manifest, for ``colocate recommend`` and the demo."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final
from uuid import uuid4

import msgspec

from colocation_advisor.report.wording import build_shortener
from featurestore.snapshot import Snapshot
from jobs.disks import inputs
from jobs.disks.inputs import PodInput
from jobs.runtime.json_conversion import escape_unprintable
from jobs.runtime.manifest_pods import Manifest
from jobs.runtime.rule_runners import ThreadedRunner
from jobs.runtime.text_wrapping import format_list, wrap_text
from jobs.trial.assignment import TrialIndex
from pipeline import objects
from pipeline.formats import format_bytes, format_minute, format_number, join_names
from rules.disks.volume_requests import PodVolumes
from rules.framework.advice import RuleReason
from rules.framework.message_formatting import summarize_evidence
from rules.framework.request import Request
from rules.framework.score_scaling import format_score
from rules.hosts.pod_rules import HostRules, StreamJobRules
from rules.hpa.plugin import ConsumerIndex
from rules.recommend import Evaluation, RankedNode, Recommendation, evaluate
from rules.request_builder import build_request
from rules.view.policy_settings import ADVISING_MODES, Policy
from rules.view.view import View, load_view

_MAX_NAMES: Final = 3


class _Explanation(msgspec.Struct):
    """The fields of a stored `Recommendation` that explain it."""

    summary: str = ""
    nodes: tuple[RankedNode, ...] = ()
    reasons: tuple[RuleReason, ...] = ()


def evaluate_manifest(
    source: Manifest | PodInput,
    snapshot: Snapshot,
    policy: Policy,
    *,
    cluster: str,
    namespace: str | None,
    at: datetime,
    hosts: HostRules | None = None,
    intents: ConsumerIndex | None = None,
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
        intents: The stored hardware intents.
        symmetric: Whether to respect the disk anti-affinity of pods that are already running.
        static: Whether the terms go into the manifest, and so must not depend on free disks or the ranking of nodes.

    Raises:
        BadInput: If a field of the pod is malformed.
    """
    manifest = source.manifest if isinstance(source, PodInput) else source
    record = objects.pod_from_mapping(manifest.pod)
    view = load_policy_view(snapshot, cluster, policy, at, hosts)
    pod_namespace = namespace or manifest.namespace
    request = build_request(
        manifest.pod, record, view, namespace=pod_namespace, cluster=cluster, policy=policy, intents=intents
    )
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


def load_policy_view(snapshot: Snapshot, cluster: str, policy: Policy, at: datetime, hosts: HostRules | None) -> View:
    """Build a cluster's view from the snapshot, with the policy's labels and the stream jobs' host constraints."""
    view = load_view(
        snapshot,
        cluster,
        at,
        function_labels=policy.function_labels,
        function_namespaces=policy.function_namespaces,
        label_prefix=policy.label_prefix,
        overwritten=policy.overwrites_labels,
    )
    return view.with_input(StreamJobRules(hosts or {}))


def is_always_patched(request: Request, policy: Policy, trials: TrialIndex) -> bool:
    """Return whether a webhook with this policy gives every such pod its learned terms. A trial withholds some."""
    mode = policy.mode_of(request.pod.namespace, request.pod.annotations.get(policy.key("mode")))
    is_halted = trials.halted(request.cluster, request.pod.namespace) is not None
    return policy.is_served and mode in ADVISING_MODES and not is_halted and not trials.has_trial(request.cluster)


def explain_patch(evaluation: Evaluation) -> list[str]:
    """Return what the reader of a Kustomize patch should know: why it is missing, or what it leaves out."""
    rules = ("no_term", "stale", "skipped", "unsatisfiable", "autoscaler", "spreading", "preferred_only")
    notes = [reason.sentence for reason in evaluation.to_recommendation().reasons if reason.rule in rules]
    if evaluation.terms:
        return notes
    return [f"no patch: {note}" for note in notes or ["no other workload is known to interfere with it"]]


def format_recommendation(recommendation: Recommendation | _Explanation) -> str:
    """Format the ranked nodes and the webhook's terms, with the main reasons. JSON has all of them."""
    nodes = [f"{node.name}: {node.reasons[0]}" for node in recommendation.nodes if node.reasons]
    reasons = [_summarize_reason(reason) for reason in recommendation.reasons]
    shorten = build_shortener([*nodes, *reasons, recommendation.summary])
    sections = [
        "\n".join(_format_nodes(recommendation.nodes, shorten)),
        format_list(map(shorten, nodes)),
        f"{wrap_text(shorten(f'{recommendation.summary} Reasons:'.lstrip()))}\n{format_list(map(shorten, reasons))}",
    ]
    return "\n\n".join(filter(None, sections))


def format_decision(decision: Mapping[str, Any]) -> str:
    """Format a stored decision like a recommendation. One that exceeded its namespace's quota has no reasons."""
    pod = escape_unprintable(f"{decision['namespace']}/{decision['pod']}")
    heading = f"{pod} at {format_minute(decision['at'])} UTC, mode {decision['mode']}"
    heading += f"\n{wrap_text(describe_outcome(decision))}"
    return f"{heading}\n\n{format_recommendation(msgspec.json.decode(decision['document'], type=_Explanation))}"


def describe_outcome(decision: Mapping[str, Any]) -> str:
    """Say where the pod of a stored decision ran, and how fast."""
    if not decision.get("node"):
        return "The pod's node is not known yet. The next training looks for it."
    if decision.get("p50_ms") is None:
        return f"The pod ran on {decision['node']}. Its latency was not measured."
    usual = f" (usually {format_number(decision['usual_ms'])} ms)" if decision.get("usual_ms") else ""
    return (
        f"The pod ran on {decision['node']}, with a median latency of {format_number(decision['p50_ms'])} ms{usual}."
    )


def _summarize_reason(reason: RuleReason) -> str:
    return summarize_evidence(reason.evidence) if reason.evidence else reason.sentence


def tabulate_nodes(nodes: Sequence[RankedNode], max_risks: int = _MAX_NAMES) -> dict[str, list[str]]:
    """Return the columns that describe the nodes, by header. Empty columns and equal scores are left out."""
    scores = [format_score(node.score) for node in nodes]
    columns = {
        "Score": scores if len(set(scores)) > 1 else [],
        "Unrequested": [_format_capacity(node.unrequested) for node in nodes],
        "Unused": [_format_capacity(node.unused) for node in nodes],
        "Risks": [join_names(node.risks, max_risks) if node.risks else "" for node in nodes],
    }
    return {header: [cell or "-" for cell in cells] for header, cells in columns.items() if any(cells)}


def _format_capacity(amounts: Mapping[str, float] | None) -> str:
    formats = {"cpu": lambda cores: f"{format_number(round(cores, 1))} CPU", "memory": format_bytes}
    return ", ".join(formats[resource](amount) for resource, amount in (amounts or {}).items())


def _format_nodes(nodes: Sequence[RankedNode], shorten: Callable[[str], str]) -> list[str]:
    if not nodes:
        return []
    table = {"Best nodes": [node.name for node in nodes], **tabulate_nodes(nodes, max_risks=1)}
    columns = [[header, *map(escape_unprintable, map(shorten, cells))] for header, cells in table.items()]
    padded = [[cell.ljust(max(map(len, column)) + 2) for cell in column] for column in columns]
    return [f"  {''.join(row)}".rstrip() for row in zip(*padded, strict=True)]


def describe_node(node: RankedNode) -> str:
    """Return all that is known about a ranked node, in one line."""
    unused = [f"{_format_capacity(node.unused)} unused"] if node.unused else []
    return "; ".join([*node.reasons, *unused, *(f"risk: {risk}" for risk in node.risks or ())])
