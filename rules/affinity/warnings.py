"""What is to be said of a whole answer, beside what each rule says.

Node autoscalers, by what they leave in a cluster: a preferred rule that no node meets can make them add nodes.

Karpenter puts labels of its domain on the nodes that it makes and at first takes preferred terms for required ones
(https://karpenter.sh/docs/concepts/scheduling/). The cluster-autoscaler taints nodes that it is about to remove. Both
run as pods with their names in the usual labels.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from featurestore.snapshot import NEVER
from pipeline.timestamps import format_minute
from rules.framework.advice import Reason
from rules.framework.candidates import Combined
from rules.framework.request import Request
from rules.runner import SkipCause
from rules.view.view import View

#: What gives each away: prefixes of node label keys, keys of taints, and the names that its pods go by.
_AUTOSCALER_SIGNATURES: Final[Mapping[str, tuple[tuple[str, ...], tuple[str, ...], str]]] = {
    "Karpenter": (
        ("karpenter.sh/", "karpenter.k8s.", "karpenter.azure.com/"),
        ("karpenter.sh/disrupted",),
        "karpenter",
    ),
    "cluster-autoscaler": (
        ("cluster-autoscaler.kubernetes.io/",),
        ("ToBeDeletedByClusterAutoscaler", "DeletionCandidateOfClusterAutoscaler"),
        "cluster-autoscaler",
    ),
}
#: Pod labels that name the program.
_APP_LABELS: Final = ("app.kubernetes.io/name", "k8s-app", "app")

AUTOSCALER_WARNING: Final = (
    "where no node meets a preferred rule it may add one: start in mode observe, and switch on by namespace"
)


def detect_autoscalers(
    node_labels: Iterable[str], taints: Iterable[str], pod_labels: Iterable[Mapping[str, str]]
) -> tuple[str, ...]:
    """Return the autoscalers that the keys of node labels and of taints, and the labels of pods, speak of."""
    keys, tainted = tuple(node_labels), frozenset(taints)
    programs = {labels[name] for labels in pod_labels for name in _APP_LABELS if name in labels}
    return tuple(
        name
        for name, (prefixes, own_taints, program) in _AUTOSCALER_SIGNATURES.items()
        if any(key.startswith(prefixes) for key in keys)
        or not tainted.isdisjoint(own_taints)
        or any(program in each for each in programs)
    )


_WORKFLOW_HINT: Final = "it is not there, or cannot be read (colocate doctor names those)"
_SKIP_DESCRIPTIONS: Final[Mapping[SkipCause, str]] = {"deadline": "missed its deadline", "error": "failed"}


def general_reasons(request: Request, view: View, combined: Combined, stale: bool) -> Iterator[Reason]:
    """Yield what is to be said of the whole answer."""
    if request.function_name:
        yield Reason("identity", f"function {request.function_name}, by its {request.named_by}")
    if request.ambiguous:
        yield Reason("identity", f"could be {' or '.join(request.ambiguous)}: not guessed")
    if not request.add_labels:
        said = "pods that run would not have a pod with the product's own labels beside them: it goes without these"
        yield Reason("unlabelled", said)
    if request.workflow_missing:
        yield Reason("identity", f"workflow {request.workflow} is not known here: {_WORKFLOW_HINT}")
    for said in request.invalid_values:
        yield Reason("unknown_value", said)
    if request.mode == "observe":
        yield Reason("mode", "observe: the pod is not changed, this is what would have been advised")
    if request.other_cluster:
        said = f"workflow {request.workflow} is meant for cluster {request.other_cluster}, this is {request.cluster}"
        yield Reason("cluster", f"{said}: no interference rules")
    if request.mode != "observe" and (autoscalers := _autoscalers(view)):
        verb = "adds" if len(autoscalers) == 1 else "add"
        yield Reason("autoscaler", f"{' and '.join(autoscalers)} {verb} nodes here; {AUTOSCALER_WARNING}")
    if stale and view.created == NEVER:
        yield Reason("stale", "the snapshot cannot be read: stated needs only")
    elif stale:
        yield Reason("stale", f"what is known is of {format_minute(view.created)} UTC, too old: stated needs only")
    if not len(view.nodes):
        yield Reason("nodes", "no nodes are known")
    elif combined.emptied_by:
        yield Reason("unsatisfiable", f"no node is left now by: {', '.join(combined.emptied_by)}")
    elif combined.relaxed:
        rules = ", ".join(combined.relaxed)
        yield Reason("too_few", f"too few nodes would remain under {rules}: preferred, not required")


def skipped_rule_reasons(left_out: Mapping[str, SkipCause]) -> Iterator[Reason]:
    """Yield which rules the answer does without."""
    for name, cause in left_out.items():
        yield Reason("left_out", f"rule {name} {_SKIP_DESCRIPTIONS[cause]}: this answer does without it")


def _autoscalers(view: View) -> tuple[str, ...]:
    kinds, nodes = view.pod_groups.groups, view.nodes
    taints = {taint.key for taints in nodes.taints for taint in taints}
    return kinds.memo.get_or_compute(
        ("autoscalers", tuple(nodes.labels), frozenset(taints)),
        lambda: detect_autoscalers(nodes.labels, taints, kinds.labels),
    )
