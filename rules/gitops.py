"""Builds Kustomize patches, which put the advisor's terms into a workload's manifest instead of each new pod."""

from collections.abc import Mapping
from typing import Any

from pipeline.records import POD_TEMPLATE_PATHS
from rules.affinity.merge import collect_additions, merge_into_pod
from rules.framework.advice import Json
from rules.recommend import Evaluation


def build_manifest_patch(
    target: Mapping[str, Any], evaluation: Evaluation, affinity: Json | None = None
) -> Json | None:
    """Build the patch for a manifest from the result of the rules, or return None if they add no term.

    Kubernetes replaces lists of affinity terms and tolerations as a whole, so the patch repeats the manifest's own.

    Args:
        target: The manifest's ``apiVersion``, ``kind``, and the name and namespace in its ``metadata``.
        evaluation: The result of the rules for the manifest's pod, requested with `Request.static`.
        affinity: Takes the place of the manifest's own affinity.
    """
    if not evaluation.terms:
        return None
    request = evaluation.request
    own = {name: value for name in ("affinity", "tolerations") if (value := request.pod.spec.get(name))}
    if affinity:
        own["affinity"] = affinity
    labels = {key: value for key, value in request.advisor_labels(evaluation.policy).items() if value}
    template = merge_into_pod({"spec": own}, collect_additions(evaluation.terms, {**labels}), prefix=None)
    if template["spec"].get("tolerations") == own.get("tolerations"):
        template["spec"].pop("tolerations", None)
    return wrap_template(target, template)


def wrap_template(target: Mapping[str, Any], template: Json) -> Json:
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
