"""The request that every rule receives: a new pod, its identity and the constraints of its workflow."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

from msgspec import structs

from pipeline.function_names import ALL_NAMESPACES, is_prewarm_pod
from pipeline.records import Labels, Pod, PodSelection, SpreadConstraint, Workflow, WorkflowAction
from pipeline.workload_names import WorkloadName
from rules.framework.function_identity import Identity, identify
from rules.framework.pod_schema import validate_pod_schema
from rules.framework.scheduler_model import find_unmodelled_constraints, is_in_gang
from rules.framework.trial_role import NO_TRIAL, TrialRole
from rules.framework.workflow_annotations import ActionGroup, find_action_groups
from rules.view.function_arrays import (
    HIGH,
    IMPORTANCE,
    LEVELS,
    MEDIUM,
    PERFORMANCE,
    RESOURCES,
    action_of,
    declared_goal,
    declared_importance,
    parse_importance,
    workflow_annotation_values,
)
from rules.view.labels import (
    ADVISOR_APP_NAME,
    APP_NAME_LABEL,
    label_value,
    quote_truncated,
)
from rules.view.plugin_inputs import PluginInputs
from rules.view.policy_settings import ADVISING_MODES, MODES, Mode, Policy
from rules.view.view import View

Scalar = bool | int | float | str

#: Why the webhook does not change a pod. The empty string means that the pod is not skipped.
SkipReason = Literal["", "daemonset", "mirror", "pinned", "namespace", "prewarm", "ignored", "own"]

#: Why a pod gets no preferred learned terms, or the empty string.
Withheld = Literal["", "gang", "probe", "refused"]

MIRROR_ANNOTATION: Final = "kubernetes.io/config.mirror"

#: Maps the keys of a performance profile, reduced to lower-case letters, to resources.
_RESOURCE_ALIASES: Mapping[str, str] = {
    "cpu": "cpu", "processor": "cpu", "memory": "memory", "mem": "memory", "ram": "memory",
    "network": "network", "networktransmitted": "network", "networkreceived": "network", "net": "network",
    "networkio": "network", "bandwidth": "network", "disk": "disk", "io": "disk", "diskio": "disk",
    "diskread": "disk", "diskwritten": "disk", "diskwrite": "disk", "storage": "disk",
}  # fmt: skip

_SKIP_MESSAGES: Mapping[str, str] = {
    "daemonset": "skipped: the pod belongs to a DaemonSet, which chooses its node",
    "mirror": "skipped: the pod mirrors a static pod that already runs on its node",
    "pinned": "skipped: the pod's specification pins it to a node",
    "namespace": "skipped: namespace {namespace} is excluded (advice.excluded_namespaces)",
    "ignored": "skipped: the pod has the ignore label",
    "own": "skipped: the pod belongs to Co-location Advisor itself",
    "prewarm": "skipped: this is an OpenWhisk prewarm pod, whose function is not chosen yet",
}
_WITHHELD_REASONS: Mapping[Withheld, str] = {
    "": "",
    "gang": "a gang scheduler needs the same affinity in all pods of a group",
    "probe": "it has not appeared after several attempts with the advisor's terms",
    "refused": "the API server has refused pods with the advisor's terms in this namespace",
}


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class PendingPod:
    """The pod to place.

    Attributes:
        manifest: The pod as JSON.
        name: The pod's name, or its ``generateName`` prefix.
        namespace: The namespace in which the pod is created.
        requests: The resources that the scheduler counts for the pod, including ``pods``.
        memory_limit: The limit of all containers together in bytes, or None.
        pod_affinity: The pod's required affinity to other pods.
        pod_anti_affinity: The pod's required anti-affinity to other pods.
        spread: The pod's hard topology spread constraints.
        owner_kind: The kind of the pod's controller, or an empty string.
        owner_name: The name of the pod's controller, or an empty string.
        unmodelled: Descriptions of the pod's constraints that may exclude nodes without the advisor's knowledge.
    """

    manifest: Mapping[str, Any]
    name: str
    namespace: str
    requests: Mapping[str, float]
    memory_limit: float | None
    labels: Labels
    tolerations: tuple[Mapping[str, object], ...]
    pod_affinity: tuple[PodSelection, ...]
    pod_anti_affinity: tuple[PodSelection, ...]
    spread: tuple[SpreadConstraint, ...]
    owner_kind: str
    owner_name: str
    unmodelled: tuple[str, ...]

    @property
    def spec(self) -> Mapping[str, Any]:
        """The manifest's ``spec``, or an empty mapping."""
        return self.manifest.get("spec") or {}

    @property
    def annotations(self) -> Mapping[str, str]:
        """The pod's annotations."""
        return (self.manifest.get("metadata") or {}).get("annotations") or {}

    @property
    def affinity(self) -> Mapping[str, Any]:
        """The manifest's ``spec.affinity``, or an empty mapping."""
        return self.spec.get("affinity") or {}


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Constraints:
    """The constraints that a workflow declares for the pod's action.

    Attributes:
        goal: The optimization goal, in lower case.
        importance: `HIGH`, `MEDIUM` or `LOW`.
        required_resources: The action's ``extraResources``.
        preferred_resources: The action's ``preferredResources``.
        profile: The declared usage level by resource, from 0 (low) to 2 (high).
        groups: Groups of actions that run together or apart.
        services: Names of the services that the action uses.
        other_cluster: The workflow's target cluster, if that is not the served cluster.
    """

    goal: str = ""
    importance: int = MEDIUM
    required_resources: Mapping[str, Scalar] = field(default_factory=dict)
    preferred_resources: Mapping[str, Scalar] = field(default_factory=dict)
    profile: Mapping[str, int] = field(default_factory=dict)
    groups: tuple[ActionGroup, ...] = ()
    services: tuple[str, ...] = ()
    other_cluster: str = ""

    @property
    def strict(self) -> bool:
        """Whether the goal is Performance and the importance High, which permits required learned anti-affinity."""
        return self.goal == PERFORMANCE and self.importance == HIGH


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Request:
    """A request to place one pod.

    Attributes:
        cluster: Name of the served cluster.
        skip_reason: Why no rule applies to the pod, or an empty string.
        invalid_values: One warning for each invalid value in the pod's or the workflow's annotations.
        add_labels: Whether the patch adds the advisor's function and workflow labels.
        static: Whether the result goes into a manifest. Its terms must then stay valid while nodes and pods change.
        withheld: Why the pod gets no preferred learned terms, apart from its mode and the trials.
        trial: How trials change the pod's patch.
        inputs: Data that only one plugin reads, such as the pod's volumes.
    """

    pod: PendingPod
    identity: Identity
    constraints: Constraints
    cluster: str
    mode: Mode
    skip_reason: SkipReason = ""
    invalid_values: tuple[str, ...] = ()
    add_labels: bool = True
    static: bool = False
    withheld: Withheld = ""
    trial: TrialRole = NO_TRIAL
    inputs: PluginInputs = field(default_factory=PluginInputs)

    @property
    def is_bare_function(self) -> bool:
        """Whether the pod runs a function and has no controller, as in OpenWhisk. Such a pod has no replicas."""
        return self.identity.is_function and not self.pod.owner_kind

    @property
    def withheld_reason(self) -> str:
        """`withheld` as a clause. A manifest gives all pods of a gang the same terms, so it may have them."""
        return "" if self.static else _WITHHELD_REASONS[self.withheld]

    def with_input(self, value: object) -> Request:
        """Return a copy of the request with extra data for one rule, such as the pod's volumes."""
        return replace(self, inputs=self.inputs.with_value(value))

    def with_trial(self, role: TrialRole) -> Request:
        """Return a copy of the request with a role in the trials. An enrolled pod has at least the mode prefer."""
        is_raised = role.arm is not None and self.mode not in ADVISING_MODES
        return replace(self, trial=role, mode="prefer" if is_raised else self.mode)

    def advisor_labels(self, policy: Policy) -> dict[str, str | None]:
        """Return the labels that the webhook sets on the pod to record its function, workflow and trial arm.

        A label mapped to None is removed from the pod, so that the pod's author cannot forge it.
        """
        function = self.identity.name if self.identity.is_function else ""
        workflow = WorkloadName.parse(self.identity.workflow_name).name
        identity_labels = {
            policy.key(key): label_value(name) if name and self.add_labels else None
            for key, name in (("function", function), ("workflow", workflow))
        }
        return identity_labels | self.trial.labels(policy)

    def skip_message(self) -> str:
        """Return the sentence that tells the user why the webhook does not change this pod."""
        return _SKIP_MESSAGES[self.skip_reason].format(namespace=self.pod.namespace)


def parse_request(
    manifest: Mapping[str, Any], record: Pod, view: View, *, namespace: str, cluster: str, policy: Policy
) -> Request:
    """Build the rules' input for a pod, without its stream job constraints or hardware intents.

    Callers normally use `rules.request_builder.build_request`, which adds those.

    Raises:
        BadInput: If a field that the patch may change has the wrong type.
    """
    validate_pod_schema(manifest, record.name or "without a name")
    identity = identify(record, view, namespace, policy)
    return Request(
        pod=PendingPod(
            manifest=manifest,
            name=record.name,
            namespace=namespace,
            requests={"pods": 1.0, **{name: amount for name, amount in record.requests.items() if amount > 0}},
            memory_limit=record.limits.get("memory"),
            labels=record.labels,
            tolerations=record.tolerations,
            pod_affinity=_rebase_namespace(record.affinity, record.namespace, namespace),
            pod_anti_affinity=_rebase_namespace(record.anti_affinity, record.namespace, namespace),
            spread=record.spread,
            owner_kind=record.owner_kind,
            owner_name=record.owner_name,
            unmodelled=find_unmodelled_constraints(manifest, policy.label_prefix),
        ),
        identity=identity,
        constraints=_workflow_constraints(identity, cluster),
        cluster=cluster,
        mode=policy.mode_of(namespace, record.annotations.get(policy.key("mode"))),
        skip_reason=_skip_reason(manifest, record, namespace, policy),
        withheld="gang" if is_in_gang(manifest) else "",
        invalid_values=tuple(_find_invalid_values(record.annotations, identity, policy)),
    )


def services_used_by(workflow: Workflow, action: WorkflowAction) -> tuple[str, ...]:
    """Return the services that an action, or its whole workflow, declares that it uses (``usesService``)."""
    shared = (name for value in workflow_annotation_values(workflow, "usesService") for name in _parse_names(value))
    return tuple(dict.fromkeys((*action.uses_service, *shared)))


def _rebase_namespace(terms: tuple[PodSelection, ...], declared: str, actual: str) -> tuple[PodSelection, ...]:
    """Make pod affinity terms refer to the namespace in which the pod is really created.

    A term without namespaces was parsed with the manifest's namespace (`declared`), which may differ from `actual`.
    """
    if declared == actual:
        return terms
    return tuple(
        structs.replace(term, namespaces=(actual,))
        if term.namespaces == (declared,) and term.namespace_requirements is None
        else term
        for term in terms
    )


def _workflow_constraints(identity: Identity, cluster: str) -> Constraints:
    workflow = identity.workflow
    action = identity.action
    if workflow is None:
        return Constraints()
    other_cluster = "" if workflow.cluster == cluster else workflow.cluster
    if action is None:
        return Constraints(other_cluster=other_cluster)
    return Constraints(
        goal=declared_goal(workflow, action),
        importance=parse_importance(declared_importance(workflow, action)),
        required_resources=action.extra_resources,
        preferred_resources=action.preferred_resources,
        profile=_parse_profile(action.performance_profile),
        groups=find_action_groups(workflow, action),
        services=services_used_by(workflow, action),
        other_cluster=other_cluster,
    )


def _parse_names(value: object) -> list[str]:
    """Parse a list of names or a comma-separated string."""
    items = []
    if isinstance(value, str):
        items = value.split(",")
    elif isinstance(value, (list, tuple)):
        items = list(value)
    return [name for item in items if (name := str(item).strip())]


def _parse_profile(declared: Mapping[str, str]) -> dict[str, int]:
    """Convert a declared performance profile to a usage level from 0 (low) to 2 (high) per resource.

    If several keys refer to one resource, the highest level wins.
    """
    levels: dict[str, int] = {}
    for key, level in declared.items():
        resource = _RESOURCE_ALIASES.get("".join(filter(str.isalpha, key)).lower())
        if resource in RESOURCES and level in LEVELS:
            levels[resource] = max(levels.get(resource, 0), LEVELS.index(level))
    return levels


def _skip_reason(manifest: Mapping[str, Any], record: Pod, namespace: str, policy: Policy) -> SkipReason:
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
    if record.node or _is_pinned(manifest.get("spec") or {}):
        return "pinned"
    runs_functions = namespace in policy.function_namespaces or ALL_NAMESPACES in policy.function_namespaces
    if runs_functions and is_prewarm_pod(record.name) and policy.function_labels[1] not in record.labels:
        return "prewarm"
    return ""


def _is_pinned(spec: Mapping[str, Any]) -> bool:
    """Return whether a pod's required node affinity ties it to nodes by name, as for a DaemonSet's pods."""
    node_affinity = (spec.get("affinity") or {}).get("nodeAffinity") or {}
    required = node_affinity.get("requiredDuringSchedulingIgnoredDuringExecution") or {}
    terms = required.get("nodeSelectorTerms") or []
    return bool(terms) and all(
        any(
            requirement.get("key") == "metadata.name" and requirement.get("operator") == "In"
            for requirement in (term or {}).get("matchFields") or []
        )
        for term in terms
    )


def _find_invalid_values(annotations: Labels, identity: Identity, policy: Policy) -> Iterator[str]:
    """Yield a warning for each invalid mode, goal, importance or action name."""
    mode_key = policy.key("mode")
    workflow = identity.workflow
    action = identity.action
    if (mode := annotations.get(mode_key)) is not None and mode not in MODES:
        yield f"annotation {mode_key}: unknown mode {quote_truncated(mode)} is ignored; use one of {', '.join(MODES)}"
    if workflow is None:
        return
    where = f"workflow {workflow.name}"
    if mode_key in workflow.annotations or (action is not None and mode_key in action.annotations):
        yield f"{where}: annotation {mode_key} is ignored on a workflow; set it on the pod, or use advice.namespaces"
    if action is not None:
        goal = declared_goal(workflow, action)
        if goal and goal != PERFORMANCE:
            yield f"{where}: optimizationGoal {quote_truncated(goal)} is ignored; only {PERFORMANCE} is supported"
        level = declared_importance(workflow, action)
        if level and level not in IMPORTANCE:
            valid = ", ".join(IMPORTANCE)
            yield f"{where}: unknown importance {quote_truncated(level)} is treated as medium; use one of {valid}"
    elif workflow.actions:
        problem = "has several actions and the pod names none"
        if identity.name:
            problem = f"has no action {quote_truncated(action_of(identity.name))}"
        yield f"{where} {problem}, so its constraints are ignored; set the annotation {policy.key('action')}"
