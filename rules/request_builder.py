"""Builds the input of the placement rules for a new pod, including its stream job's plan and hardware intents."""

from collections.abc import Mapping
from typing import Any, Final

from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from pipeline.objects.pods import MAX_CONDITIONS
from pipeline.records import Pod
from rules.framework.request import Request, parse_request
from rules.hosts.pod_rules import StreamJobRules, rules_for_pod
from rules.hpa.plugin import ConsumerIndex, resolve_intents
from rules.view.labels import MAX_NAME_LENGTH, quote_truncated
from rules.view.policy_settings import Policy
from rules.view.view import View

_SCHEDULING_FIELDS: Final = ("affinity", "nodeSelector", "tolerations", "topologySpreadConstraints")
_MAX_LABEL_VALUE_LENGTH: Final = 63


def build_request(
    manifest: Mapping[str, Any],
    record: Pod,
    view: View,
    *,
    namespace: str,
    cluster: str,
    policy: Policy,
    intents: ConsumerIndex | None = None,
) -> Request:
    """Build the input of the placement rules for a new pod.

    Stream jobs and hardware intents change the pod. The request describes the changed pod, so that the other rules
    see what the scheduler will see.

    Args:
        manifest: The pod as JSON.
        record: The same pod, parsed.
        view: The cluster's nodes, pods and interference model.
        namespace: The namespace in which the pod is created. The manifest may omit it.
        cluster: Name of the served cluster.
        policy: Modes and label keys.
        intents: The stored hardware intents, if any.

    Raises:
        BadInput: If the pod is malformed, or has too many scheduling rules.
    """
    _check_names(record)
    _check_size(manifest.get("spec") or {})
    request = _with_stream_job(manifest, record, view, namespace, cluster, policy)
    if intents is None or not intents.consumers or request.skip_reason:
        return request
    containers = [container.get("name") for container in request.pod.spec.get("containers") or ()]
    owner = (record.owner_kind, record.owner_name)
    matches = intents.matching(namespace, record.name, owner, record.labels, containers)
    if not matches:
        return request
    intent_input, mutated = resolve_intents(request, [intents.consumers[match] for match in matches], view, policy)
    if not intent_input.conflict:
        request = _with_stream_job(mutated, pod_from_mapping(mutated), view, namespace, cluster, policy)
    return request.with_input(intent_input)


def _check_names(pod: Pod) -> None:
    """Apply Kubernetes' length limits, because the API server validates a pod only after the webhook has seen it."""
    if len(pod.name) > MAX_NAME_LENGTH:
        raise BadInput(f"metadata.name: more than {MAX_NAME_LENGTH} characters; shorten it")
    for key, value in pod.labels.items():
        if len(value) > _MAX_LABEL_VALUE_LENGTH:
            field = f"metadata.labels[{quote_truncated(key)}]"
            raise BadInput(f"{field}: more than {_MAX_LABEL_VALUE_LENGTH} characters; shorten it")


def _check_size(spec: Mapping[str, Any]) -> None:
    for name in _SCHEDULING_FIELDS:
        if name in spec and _count_fields(spec[name]) > MAX_CONDITIONS:
            raise BadInput(f"spec.{name}: more than {MAX_CONDITIONS} fields; use fewer terms and expressions")


def _count_fields(value: object) -> int:
    if isinstance(value, dict):
        return max(len(value), 1) + _count_fields(list(value.values()))
    return sum(map(_count_fields, value)) if isinstance(value, list) else 0


def _with_stream_job(
    manifest: Mapping[str, Any], record: Pod, view: View, namespace: str, cluster: str, policy: Policy
) -> Request:
    """Build the rules' input for a pod, with the labels, tolerations and affinity planned for its stream job."""
    jobs = view.inputs.get(StreamJobRules)
    pod_rules = None if jobs is None else rules_for_pod(jobs.by_job, namespace, record.labels)
    if pod_rules is not None:
        record = pod_rules.apply_to(record)
    request = parse_request(manifest, record, view, namespace=namespace, cluster=cluster, policy=policy)
    return request if pod_rules is None else request.with_input(pod_rules)
