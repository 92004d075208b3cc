"""What is asked: one new pod, the function and workflow that it belongs to, and everything they demand.

Whether the parts of a pod that are changed have the shape that Kubernetes gives them.

What a pod and its workflow state with words of which there are few: those that are none of them are told.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

import msgspec
from msgspec import structs

from pipeline.errors import BadInput
from pipeline.records import Action, Labels, Pod, PodSelection, SpreadConstraint, Workflow
from rules.disks.requests import PodVolumes
from rules.framework import workflows
from rules.framework.identity import Identity, identify
from rules.hosts.pod_rules import PodRules, rules_for_pod
from rules.view import functions
from rules.view.functions import HIGH, IMPORTANCE, LEVELS, MEDIUM, PERFORMANCE, RESOURCES, action_of, parse_importance
from rules.view.labels import (
    ADVISOR_APP_NAME,
    APP_NAME_LABEL,
    MAX_NAME_LENGTH,
    is_prewarm_pod,
    label_value,
    quote_truncated,
    truncate,
)
from rules.view.policy import MODES, Mode, Policy
from rules.view.view import View


class _Schema(msgspec.Struct, rename="camel", gc=False):
    """Only what is read or changed; other fields are left as they are."""


class _Requirement(_Schema):
    key: str
    operator: str
    values: list[str] | None = None


class _NodeTerm(_Schema):
    match_expressions: list[_Requirement] | None = None
    match_fields: list[_Requirement] | None = None


class _NodeRequired(_Schema):
    node_selector_terms: list[_NodeTerm | None] | None = None


class _NodePreference(_Schema):
    weight: int
    preference: _NodeTerm


class _NodeAffinity(_Schema):
    required_during_scheduling_ignored_during_execution: _NodeRequired | None = None
    preferred_during_scheduling_ignored_during_execution: list[_NodePreference] | None = None


class _PodAffinity(_Schema):
    required_during_scheduling_ignored_during_execution: list[dict[str, Any]] | None = None
    preferred_during_scheduling_ignored_during_execution: list[dict[str, Any]] | None = None


class _Affinity(_Schema):
    node_affinity: _NodeAffinity | None = None
    pod_affinity: _PodAffinity | None = None
    pod_anti_affinity: _PodAffinity | None = None


class _Toleration(_Schema):
    key: str | None = None
    operator: str | None = None
    value: str | None = None
    effect: str | None = None


class _Spec(_Schema):
    affinity: _Affinity | None = None
    node_selector: dict[str, str] | None = None
    node_name: str | None = None
    tolerations: list[_Toleration] | None = None


class _Metadata(_Schema):
    name: str | None = None
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = None


class _Pod(_Schema):
    metadata: _Metadata | None = None
    spec: _Spec | None = None


def validate_pod_schema(pod: Mapping[str, Any], name: str) -> None:
    """Raise `BadInput` naming the field where *pod* has another shape."""
    try:
        msgspec.convert(pod, _Pod)
    except msgspec.ValidationError as error:
        raise BadInput(f"pod {name}: {str(error).replace('`$.', '`')}") from None


def find_invalid_values(annotations: Labels, who: Identity, policy: Policy) -> Iterator[str]:
    """Yield a sentence for each value that says nothing: where it stands, the value, and those that there are.

    An action that the workflow of the pod does not have is one of these: nothing that it states counts then. So is a
    mode that stands with the workflow or its action.
    """
    key, workflow, action = policy.key("mode"), who.workflow, who.action
    if (mode := annotations.get(key)) is not None and mode not in MODES:
        yield f"annotation {key}: {quote_truncated(mode)} is none of {', '.join(MODES)}: it changes nothing"
    if workflow is None:
        return
    if key in workflow.annotations or (action is not None and key in action.annotations):
        what = f"{key} counts on pods, and for whole namespaces as advice.namespaces"
        yield f"workflow {workflow.name}: annotation {what}: it changes nothing there"
    if action is not None:
        goal = functions.declared_goal(workflow, action)
        if goal and goal != PERFORMANCE:
            what = f"optimizationGoal {quote_truncated(goal)} is not {PERFORMANCE}, the only one that is known"
            yield f"workflow {workflow.name}: {what}: it changes nothing"
        level = functions.declared_importance(workflow, action)
        if level and level not in IMPORTANCE:
            known = ", ".join(IMPORTANCE)
            yield f"workflow {workflow.name}: importance {quote_truncated(level)} is none of {known}: taken for medium"
    elif workflow.actions:
        what = (
            f"has no action {quote_truncated(action_of(who.name))}"
            if who.name
            else "has several actions, and none is named"
        )
        yield f"workflow {workflow.name} {what}: nothing that it states counts (annotation {policy.key('action')})"


Scalar = bool | int | float | str
SkipReason = Literal["", "daemonset", "mirror", "pinned", "namespace", "prewarm", "ignored", "own"]

MIRROR_ANNOTATION: Final = "kubernetes.io/config.mirror"
#: What a performance profile calls the resources, in lower-case letters only.
_RESOURCE_ALIASES: Mapping[str, str] = {
    "cpu": "cpu", "processor": "cpu", "memory": "memory", "mem": "memory", "ram": "memory",
    "network": "network", "networktransmitted": "network", "networkreceived": "network", "net": "network",
    "networkio": "network", "bandwidth": "network", "disk": "disk", "io": "disk", "diskio": "disk",
    "diskread": "disk", "diskwritten": "disk", "diskwrite": "disk", "storage": "disk",
}  # fmt: skip

_SKIP_MESSAGES: Mapping[str, str] = {
    "daemonset": "a DaemonSet's pod has its node already: left alone",
    "mirror": "a mirror of a static pod, which its node has started already: left alone",
    "pinned": "pinned to a node by its own specification: left alone",
    "namespace": "pods of namespace {namespace} are left alone",
    "ignored": "labelled to be left alone",
    "own": "a pod of this product itself: left alone",
    "prewarm": "a pod started ahead of any function: nothing is known of what it will run",
}


@dataclass(frozen=True, slots=True, eq=False)
class IntentInput:
    """What stored intents ask of the pod, as the *consumers* with these paths.

    *wanted* and *withheld* name the requirements that hold and the wishes that do not; *amounts* is what a node needs
    for it, in whole millicores, bytes and items, *labels* what it has to carry. *operations* is the JSON Patch of the
    pod's resources and nodeSelector. With *conflict*, which says why, nothing is changed.
    """

    consumers: tuple[str, ...]
    wanted: tuple[str, ...] = ()
    amounts: Mapping[str, int] = field(default_factory=dict)
    labels: Labels = field(default_factory=dict)
    withheld: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    operations: tuple[Mapping[str, Any], ...] = ()
    conflict: str = ""

    @property
    def summary(self) -> dict[str, Any]:
        """What a recommendation shows of it."""
        names = ("consumers", "wanted", "withheld", "warnings", "conflict")
        return {name: value for name in names if (value := getattr(self, name))}


@dataclass(frozen=True, slots=True, eq=False)
class Request:
    """One pod to be placed.

    *pod* is the object as given, *requests* what the scheduler counts for it. *function* is its number in the view,
    -1 where it has no record, *function_name* its name, "" unknown. *importance* is 3, 2 or 1. *needs* and *wishes*
    are the workflow's extra resources. *profile* holds the declared level (0..2) by resource. *elsewhere* names the
    other cluster that the workflow is meant for, *left_alone* why the pod gets no rules at all. *beside*, *apart* and
    *spread* are its own required rules about other pods. Without *labelled* it gets none of one's own labels.
    *misread* has a sentence for each stated value that says nothing. *hpa* is what intents ask of it; *pod* and
    *requests* are then what they make of it. *hosts* is what it gets as a PE of a stream job, *disks* the volumes
    that it mounts, where disks are looked at.
    """

    pod: Mapping[str, Any]
    name: str
    namespace: str
    cluster: str
    mode: Mode
    requests: Mapping[str, float]
    tolerations: tuple[Mapping[str, object], ...] = ()
    labels: Labels = field(default_factory=dict)
    function: int = -1
    function_name: str = ""
    named_by: str = ""
    ambiguous: tuple[str, ...] = ()
    workflow: str = ""
    workflow_missing: bool = False
    goal: str = ""
    importance: int = MEDIUM
    required_resources: Mapping[str, Scalar] = field(default_factory=dict)
    preferred_resources: Mapping[str, Scalar] = field(default_factory=dict)
    profile: Mapping[str, int] = field(default_factory=dict)
    groups: tuple[workflows.ActionGroup, ...] = ()
    services: tuple[str, ...] = ()
    other_cluster: str = ""
    skip_reason: SkipReason = ""
    pod_affinity: tuple[PodSelection, ...] = ()
    pod_anti_affinity: tuple[PodSelection, ...] = ()
    spread: tuple[SpreadConstraint, ...] = ()
    add_labels: bool = True
    invalid_values: tuple[str, ...] = ()
    hpa: IntentInput | None = None
    hosts: PodRules | None = None
    disks: PodVolumes | None = None

    @property
    def strict(self) -> bool:
        """Whether its designer asked for performance, and held it highly important."""
        return self.goal == PERFORMANCE and self.importance == HIGH

    @property
    def spec(self) -> Mapping[str, Any]:
        return self.pod.get("spec") or {}

    @property
    def affinity(self) -> Mapping[str, Any]:
        return self.spec.get("affinity") or {}

    def advisor_labels(self, policy: Policy) -> dict[str, str | None]:
        """Return one's own labels of the pod, None to remove; what it brought under these keys is never trusted."""
        workflow = self.workflow.rpartition("/")[2]
        return {
            policy.key(key): label_value(name) if name and self.add_labels else None
            for key, name in (("function", self.function_name), ("workflow", workflow))
        }

    def skip_message(self) -> str:
        """Return the sentence for *left_alone*."""
        return _SKIP_MESSAGES[self.skip_reason].format(namespace=self.namespace)


def build_request(
    pod: Mapping[str, Any], record: Pod, view: View, *, namespace: str, cluster: str, policy: Policy
) -> Request:
    """Read what is asked for *pod*, of which *record* holds the quantities.

    *namespace* is the one that the pod is created in (the object itself may not say), *cluster* the one served.
    Raises `BadInput` where the pod's own affinity has no shape that could be read.
    """
    validate_pod_schema(pod, record.name or "without a name")
    if (placed := rules_for_pod(view.hosts, namespace, record.labels)) is not None:
        record = placed.apply_to(record)
    identity = identify(record, view, namespace, policy)
    workflow, action = identity.workflow, identity.action
    elsewhere = workflow.cluster if workflow and workflow.cluster not in ("", cluster) else ""
    return Request(
        pod=pod,
        name=truncate(record.name, MAX_NAME_LENGTH),
        namespace=namespace,
        cluster=cluster,
        mode=policy.mode_of(namespace, record.annotations.get(policy.key("mode"))),
        requests={"pods": 1.0, **{name: amount for name, amount in record.requests.items() if amount > 0}},
        tolerations=record.tolerations,
        labels=record.labels,
        function=identity.function,
        function_name=identity.name,
        named_by=identity.named_by,
        ambiguous=identity.ambiguous,
        workflow=identity.workflow_name,
        workflow_missing=bool(identity.workflow_name) and workflow is None,
        skip_reason=_skip_reason(pod, record, namespace, policy),
        pod_affinity=_rebase_namespace(record.affinity, record.namespace, namespace),
        pod_anti_affinity=_rebase_namespace(record.anti_affinity, record.namespace, namespace),
        spread=record.spread,
        other_cluster=elsewhere,
        invalid_values=tuple(find_invalid_values(record.annotations, identity, policy)),
        hosts=placed,
        **(_workflow_constraints(workflow, action, identity) if workflow and action else {}),
    )


def of_another(request: Request, function: int, name: str, named_by: str, ambiguous: tuple[str, ...] = ()) -> Request:
    """Return *request* for a pod that differs in its function, as `Identity` tells it; neither has a workflow.

    What names the pod itself stays that of the one that was read.
    """
    return replace(request, function=function, function_name=name, named_by=named_by, ambiguous=ambiguous)


def _rebase_namespace(terms: tuple[PodSelection, ...], said: str, namespace: str) -> tuple[PodSelection, ...]:
    """Return *terms* of a pod that is created in *namespace*, whatever it *said* itself."""
    if said == namespace:
        return terms
    return tuple(
        structs.replace(each, namespaces=(namespace,))
        if each.namespaces == (said,) and each.namespace_requirements is None
        else each
        for each in terms
    )


def _workflow_constraints(workflow: Workflow, action: Action, identity: Identity) -> dict[str, Any]:
    """Return what *action* of *workflow* states; importance and goal may stand on the whole workflow."""
    return {
        "goal": functions.declared_goal(workflow, action),
        "importance": parse_importance(functions.declared_importance(workflow, action)),
        "needs": action.extra_resources,
        "wishes": action.preferred_resources,
        "profile": _parse_profile(action.performance_profile),
        "groups": workflows.find_action_groups(workflow, action),
        "services": services_used_by(workflow, action),
    }


def services_used_by(workflow: Workflow, action: Action) -> tuple[str, ...]:
    """Return the services that *action* uses, and those that all of *workflow* do."""
    whole = (
        name
        for value in functions.workflow_annotation_values(workflow, "usesService")
        for name in _parse_names(value)
    )
    return tuple(dict.fromkeys((*action.uses_service, *whole)))


def _parse_names(given: object) -> list[str]:
    """Read names from a list, or from a text with commas between them."""
    listed = given.split(",") if isinstance(given, str) else given if isinstance(given, (list, tuple)) else ()
    return [name for each in listed if (name := str(each).strip())]


def _parse_profile(declared: Mapping[str, str]) -> dict[str, int]:
    """Map each declared level to the resource that it speaks of, the highest where several speak of one."""
    levels: dict[str, int] = {}
    for word, level in declared.items():
        resource = _RESOURCE_ALIASES.get("".join(filter(str.isalpha, word)).lower())
        if resource in RESOURCES and level in LEVELS:
            levels[resource] = max(levels.get(resource, 0), LEVELS.index(level))
    return levels


def _skip_reason(pod: Mapping[str, Any], record: Pod, namespace: str, policy: Policy) -> SkipReason:
    if namespace in policy.excluded_namespaces:
        return "namespace"
    if policy.key("ignore") in record.labels:
        return "ignored"
    if record.labels.get(APP_NAME_LABEL) == ADVISOR_APP_NAME:
        return "own"
    if MIRROR_ANNOTATION in record.annotations or record.owner_kind == "Node":
        return "mirror"
    if record.owner_kind == "DaemonSet":
        return "daemonset"
    if record.node or _is_pinned(pod.get("spec") or {}):
        return "pinned"
    if is_prewarm_pod(record.name) and policy.function_labels[1] not in record.labels:
        return "prewarm"
    return ""


def _is_pinned(spec: Mapping[str, Any]) -> bool:
    """Whether every alternative of the required node affinity names one node."""
    node = (spec.get("affinity") or {}).get("nodeAffinity") or {}
    required = node.get("requiredDuringSchedulingIgnoredDuringExecution") or {}
    terms = required.get("nodeSelectorTerms") or []
    return bool(terms) and all(
        any(
            each.get("key") == "metadata.name" and each.get("operator") == "In"
            for each in (term or {}).get("matchFields") or []
        )
        for term in terms
    )
