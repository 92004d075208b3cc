"""Explanations and warnings about a recommendation as a whole, as opposed to those of one rule."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from featurestore.snapshot import NEVER
from pipeline.formats import format_minute
from rules.framework.advice import RuleReason
from rules.framework.request import Request
from rules.framework.result_combination import Combined
from rules.runner_interface import SkipCause
from rules.view.node_arrays import Nodes
from rules.view.policy_settings import ADVISING_MODES
from rules.view.view import View


class _Signature(NamedTuple):
    """The node label prefixes, node taints and application name by which a node autoscaler is recognized."""

    label_prefixes: tuple[str, ...]
    taints: tuple[str, ...]
    app_name: str


#: Karpenter treats preferred terms as required at first (https://karpenter.sh/docs/concepts/scheduling/), so a
#: preferred term that no node matches can make it add a node.
_AUTOSCALER_SIGNATURES: Final[Mapping[str, _Signature]] = {
    "Karpenter": _Signature(
        label_prefixes=("karpenter.sh/", "karpenter.k8s.", "karpenter.azure.com/"),
        taints=("karpenter.sh/disrupted",),
        app_name="karpenter",
    ),
    "cluster-autoscaler": _Signature(
        label_prefixes=("cluster-autoscaler.kubernetes.io/",),
        taints=("ToBeDeletedByClusterAutoscaler", "DeletionCandidateOfClusterAutoscaler"),
        app_name="cluster-autoscaler",
    ),
}

#: Pod labels that conventionally hold the application's name.
_APP_LABELS: Final = ("app.kubernetes.io/name", "k8s-app", "app")

#: cluster-autoscaler ignores preferred terms, says its FAQ.
KARPENTER_WARNING: Final = (
    "Karpenter may add a node when no node matches a preferred term, so start in mode observe and enable one "
    "namespace at a time"
)

_SKIP_DESCRIPTIONS: Final[Mapping[SkipCause, str]] = {"deadline": "missed its deadline", "error": "failed"}


def general_reasons(request: Request, view: View, combined: Combined, stale: bool) -> Iterator[RuleReason]:
    """Yield general remarks, such as the pod's function, that the advisor only observes, or that data is stale."""
    identity = request.identity
    workflow = f"workflow {identity.workflow_name}"
    if identity.name:
        kind = "function" if identity.is_function or identity.is_function_workload else "workload"
        yield RuleReason("identity", f"{kind} {identity.name}, identified by the pod's {identity.named_by}")
    elif not identity.is_function:
        yield RuleReason("identity", "the pod's workload is not known to slow another one down or to be slowed down")
    if identity.ambiguous:
        yield RuleReason("identity", f"the function is ambiguous: it could be {' or '.join(identity.ambiguous)}")
    if not request.add_labels:
        message = "the advisor's labels are not added, because the anti-affinity of running pods could leave no node"
        yield RuleReason("unlabelled", message)
    if identity.workflow_missing:
        message = (
            f"{workflow} was not found or cannot be read; run colocate doctor to list unreadable workflows, and if it"
            " is in another namespace, add that to advice.workflow_namespaces"
        )
        yield RuleReason("identity", message)
    for message in request.invalid_values:
        yield RuleReason("unknown_value", message)
    if request.mode == "observe":
        yield RuleReason("mode", "the mode is observe, so this recommendation is not applied to the pod")
    if request.mode == "declared":
        yield RuleReason("mode", "the mode is declared, so only declared requirements are applied to the pod")
    if other_cluster := request.constraints.other_cluster:
        message = f"{workflow} targets cluster {other_cluster}, not {request.cluster}, so interference is ignored"
        yield RuleReason("cluster", message)
    if request.mode in ADVISING_MODES and "Karpenter" in list_autoscalers(view):
        yield RuleReason("autoscaler", KARPENTER_WARNING)
    if stale:
        problem = "cannot be read" if view.created == NEVER else f"from {format_minute(view.created)} UTC is too old"
        yield RuleReason("stale", f"the snapshot {problem}, so only user-specified requirements are applied")
    if not len(view.nodes):
        yield RuleReason("nodes", "the advisor has no data about the cluster's nodes")
    elif combined.emptied_by:
        yield RuleReason("unsatisfiable", f"no node satisfies these rules now: {', '.join(combined.emptied_by)}")
    elif combined.relaxed:
        rules = ", ".join(combined.relaxed)
        yield RuleReason("too_few", f"requiring {rules} would leave too few nodes, so it is only preferred")


def named_node_reasons(view: View) -> Iterator[RuleReason]:
    """Warn that an autoscaler, if the cluster has one, cannot help a pod whose required terms name nodes."""
    if autoscalers := list_autoscalers(view):
        message = (
            f"a required term lists nodes by name, so {' and '.join(autoscalers)} will not add a node for this pod; "
            "give the suitable nodes a common label in their node pool, or request the resource in the pod"
        )
        yield RuleReason("autoscaler", message)


def uses_karpenter(nodes: Nodes) -> bool:
    """Return whether Karpenter manages any of the nodes."""
    return "Karpenter" in detect_autoscalers(nodes.labels, (), ())


def skipped_rule_reasons(skipped: Mapping[str, SkipCause]) -> Iterator[RuleReason]:
    """Yield a message for each placement rule that was left out of a recommendation, with the cause."""
    for name, cause in skipped.items():
        yield RuleReason("skipped_rule", f"rule {name} {_SKIP_DESCRIPTIONS[cause]} and was skipped")


def detect_autoscalers(
    node_labels: Iterable[str], taints: Iterable[str], pod_labels: Iterable[Mapping[str, str]]
) -> tuple[str, ...]:
    """Return the node autoscalers that the keys of node labels, the keys of taints or the pods' labels reveal."""
    label_keys = tuple(node_labels)
    taint_keys = frozenset(taints)
    apps = {labels[key] for labels in pod_labels for key in _APP_LABELS if key in labels}
    return tuple(
        name
        for name, signature in _AUTOSCALER_SIGNATURES.items()
        if any(key.startswith(signature.label_prefixes) for key in label_keys)
        or not taint_keys.isdisjoint(signature.taints)
        or any(signature.app_name in app for app in apps)
    )


def list_autoscalers(view: View) -> tuple[str, ...]:
    """Apply `detect_autoscalers` to the nodes and pods of a view."""
    groups = view.pods.groups.index
    nodes = view.nodes
    taints = frozenset(taint.key for taints in nodes.taints for taint in taints)
    return groups.memo.get_or_compute(
        ("autoscalers", tuple(nodes.labels), taints), lambda: detect_autoscalers(nodes.labels, taints, groups.labels)
    )
