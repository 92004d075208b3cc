"""Builds Kustomize patches, which put the advisor's terms into a workload's manifest instead of each new pod."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from pipeline.objects.workloads import Workload
from pipeline.records import POD_TEMPLATE_PATHS
from rules.affinity.merge import collect_additions, merge_into_pod
from rules.affinity.pod_terms import anti_affinity_terms, explain_missing_selector, harms_to_weights, workload_term
from rules.affinity.replica_spreading import default_spreading, spreading_terms, static_weights
from rules.framework.advice import Json, PodTerm
from rules.recommend import Evaluation
from rules.view.policy_settings import Policy
from rules.view.workloads import KINDS, LabelSelector, parse_workload_name

#: The API version of each kind for which a patch can be written without its manifest.
_API_VERSIONS: Final[Mapping[str, str]] = {
    **dict.fromkeys(("Deployment", "StatefulSet", "ReplicaSet"), "apps/v1"),
    **dict.fromkeys(("Job", "CronJob"), "batch/v1"),
    "ReplicationController": "v1",
    "Service": "serving.knative.dev/v1",
    "Rollout": "argoproj.io/v1alpha1",
}
_DEFAULT_POLICY: Final = Policy()


@dataclass(frozen=True, slots=True)
class WorkloadPatch:
    """A Kustomize patch for one workload.

    Attributes:
        document: The strategic merge patch, or None if there is none.
        avoided: The aggressors that the patch avoids.
        notes: Why there is no patch, or why an aggressor is not in it.
    """

    document: Json | None
    avoided: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def build_workload_patch(
    victim: str,
    slowdowns: Mapping[str, float],
    selectors: Mapping[str, str | None],
    *,
    functions: frozenset[str] = frozenset(),
    n_nodes: int | None = None,
    policy: Policy = _DEFAULT_POLICY,
) -> WorkloadPatch:
    """Build the patch that keeps a workload's pods away from its aggressors, without reading its manifest.

    The scheduler also applies the terms to the aggressors' new pods, so the aggressors need no patch. Kubernetes
    replaces lists of affinity terms as a whole, so the patch replaces any preferred anti-affinity in the manifest.

    Args:
        victim: The workload to patch, as ``namespace/kind/name``.
        slowdowns: The slowdown that each aggressor causes, as a fraction.
        selectors: Each workload's label selector as JSON, or None if it is unknown.
        functions: The aggressors that are OpenWhisk functions, which are selected by their function labels.
        n_nodes: The number of nodes in the cluster, if it is known.
        policy: Provides the topology key and the label keys.
    """
    workload = parse_workload_name(victim)
    if workload is None or workload.kind not in _API_VERSIONS:
        return WorkloadPatch(None, notes=(_explain_unsupported(victim, workload),))
    terms: list[PodTerm] = []
    avoided, notes = [], []
    weights = harms_to_weights(slowdowns)
    for aggressor in sorted(slowdowns, key=lambda name: (-slowdowns[name], name)):
        weight = weights[aggressor]
        if aggressor in functions:
            terms += anti_affinity_terms(
                [aggressor], policy, weight=weight, all_namespaces=True, function_exists=functions.__contains__
            )
        elif selector := LabelSelector.parse(selectors.get(aggressor)):
            terms.append(workload_term(aggressor, selector, workload.namespace, weight, policy))
        else:
            notes.append(explain_missing_selector(aggressor))
            continue
        avoided.append(aggressor)
    if not terms:
        return WorkloadPatch(None, notes=tuple(notes) or (f"no workload is known to slow {victim} down",))
    spreadings = default_spreading(workload.kind, LabelSelector.parse(selectors.get(victim)))
    terms += spreading_terms(spreadings, static_weights(spreadings, max(term.weight or 0 for term in terms), n_nodes))
    template = merge_into_pod({}, collect_additions(terms, {}), prefix=None)
    target = {"apiVersion": _API_VERSIONS[workload.kind], "kind": workload.kind}
    metadata = {"name": workload.name, "namespace": workload.namespace}
    return WorkloadPatch(_wrap_template({**target, "metadata": metadata}, template), tuple(avoided), tuple(notes))


def build_manifest_patch(target: Mapping[str, Any], evaluation: Evaluation) -> Json | None:
    """Build the patch for a manifest from the result of the rules, or return None if they add no term.

    Kubernetes replaces lists of affinity terms and tolerations as a whole, so the patch repeats the manifest's own.

    Args:
        target: The manifest's ``apiVersion``, ``kind``, and the name and namespace in its ``metadata``.
        evaluation: The result of the rules for the manifest's pod, requested with `Request.static`.
    """
    if not evaluation.terms:
        return None
    request = evaluation.request
    own = {name: value for name in ("affinity", "tolerations") if (value := request.pod.spec.get(name))}
    labels = {key: value for key, value in request.advisor_labels(evaluation.policy).items() if value}
    template = merge_into_pod({"spec": own}, collect_additions(evaluation.terms, {**labels}), prefix=None)
    if template["spec"].get("tolerations") == own.get("tolerations"):
        template["spec"].pop("tolerations", None)
    return _wrap_template(target, template)


def _wrap_template(target: Mapping[str, Any], template: Json) -> Json:
    """Return a strategic merge patch that applies `template` to the pod template of an object, or to a Pod.

    Args:
        target: The object's ``apiVersion``, ``kind`` and ``metadata``.
        template: The changed parts of the pod's ``metadata`` and ``spec``.
    """
    if target["kind"] == "Pod":
        return {**target, **template, "metadata": {**target["metadata"], **template.get("metadata", {})}}
    for step in reversed(POD_TEMPLATE_PATHS.get(target["kind"], ("spec", "template"))):
        template = {step: template}
    return {**target, **template}


def _explain_unsupported(victim: str, workload: Workload | None) -> str:
    if workload is not None and workload.kind == "DaemonSet":
        return f"{victim} is a DaemonSet, whose pods cannot move; move its aggressor instead"
    if workload is not None and workload.kind in KINDS.values():
        return f"{victim} has no controller, so there is no pod template to patch"
    return f"the pod template of {victim} is unknown; use the webhook, or colocate recommend -o kustomize"
