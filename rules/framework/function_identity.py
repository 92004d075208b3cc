"""Identifies the function of a new pod from its workflow, labels, name or owner, or else its workload."""

import re
from dataclasses import dataclass, replace

from featurestore.records.subjects import has_platform_label
from featurestore.snapshot import iter_rows
from pipeline.function_names import mangle, spell_in_pod_name
from pipeline.records import Pod, Workflow, WorkflowAction
from pipeline.workload_names import WorkloadName
from rules.view.function_arrays import Functions, action_of, namespace_of
from rules.view.labels import MAX_FUNCTION_LENGTH, MAX_NAME_LENGTH, truncate
from rules.view.policy_settings import Policy
from rules.view.view import View

#: The suffix that a Deployment adds to its ReplicaSets, or a CronJob to its Jobs.
_OWNER_SUFFIX = re.compile(r"-(?:[bcdfghjklmnpqrstvwxz2456789]{5,10}|[0-9]{6,})")
_OPENWHISK_POD_NAME = re.compile(r".+-[0-9]+-[a-z0-9]+-([-a-z0-9]+)")
#: OpenWhisk sets this label when it creates a pod. It adds the action's name only after the pod is scheduled.
OPENWHISK_POD_LABEL = "user-action-pod"


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The function and the workflow that a pod belongs to.

    Attributes:
        function: The function's index in the view, or -1 if the view does not contain it.
        name: The name of the function or other workload, or empty if it is unknown.
        is_function: Whether the pod is selected by a function's name, as in OpenWhisk, even if that is not known.
        is_function_workload: Whether it is a workload's pod that a platform's label or an imported profile marks as
            a function's.
        named_by: Source of the name: ``workflow``, ``annotation``, ``labels``, ``name`` or ``owner``.
        ambiguous: The matching functions, if there are several. None of them is chosen.
        workflow_name: Value of the pod's ``workflow`` annotation.
        workflow: The workflow, if it exists.
        action: The workflow's action that the pod runs.
    """

    function: int = -1
    name: str = ""
    is_function: bool = True
    is_function_workload: bool = False
    named_by: str = ""
    ambiguous: tuple[str, ...] = ()
    workflow_name: str = ""
    workflow: Workflow | None = None
    action: WorkflowAction | None = None

    @property
    def workflow_missing(self) -> bool:
        """Whether the pod names a workflow that does not exist."""
        return bool(self.workflow_name) and self.workflow is None


def identify(pod: Pod, view: View, namespace: str, policy: Policy) -> Identity:
    """Return the function, workflow and action of a pod."""
    workflow_name = truncate(pod.annotations.get("workflow", ""), 2 * MAX_NAME_LENGTH)
    workflow = _find_workflow(workflow_name, view, namespace, policy)
    annotated_action = pod.annotations.get(policy.key("action"), "")
    action = None
    if workflow is not None:
        action = _find_action(workflow, annotated_action or pod.labels.get(policy.function_labels[1], ""), pod.name)

    runs_functions = view.functions.name_index.covers(namespace)
    if action is None and not runs_functions:
        owned = _identify_by_owner(pod, namespace, view.functions)
        workload = owned if owned and not owned.is_function else _identify_workload(pod, namespace, view)
        identity = workload or Identity(is_function=False)
    elif action is not None and not runs_functions:
        identity = _identify_declared_action(pod, action, view, namespace, policy)
    elif action_name := (action.name if action else annotated_action):
        identity = _identify_by_action(pod, action_name, view.functions, policy)
        identity = replace(identity, named_by="workflow" if action else "annotation")
        if action is None and identity.function < 0:
            # As in OpenWhisk's labels, an unknown function has no package. It then cannot name a workload.
            identity = replace(identity, name=WorkloadName.parse(identity.name).without_kind)
    else:
        identity = (
            _identify_action_pod(pod, view.functions, policy)
            or _identify_by_owner(pod, namespace, view.functions)
            or _identify_workload(pod, namespace, view)
            or Identity(is_function=workflow is not None or _is_openwhisk_pod(pod))
        )
        action = None
    if _is_foreign_workload(identity.name, namespace, view.functions):
        identity = Identity(is_function=False)
    if identity.name and not identity.is_function and _is_function_workload(identity.name, pod, view):
        identity = replace(identity, is_function_workload=True)
    if not workflow_name:
        return identity
    if workflow is not None and action is None and identity.name and identity.is_function:
        bare_name = action_of(identity.name)
        action = next((other for other in workflow.actions if action_of(other.name) == bare_name), None)
    return replace(identity, workflow_name=workflow_name, workflow=workflow, action=action)


def _is_function_workload(name: str, pod: Pod, view: View) -> bool:
    workloads = view.snapshot.workloads
    if has_platform_label(pod.labels) or name in workloads.declared:
        return True
    return name in workloads.subjects.workloads and not view.functions.activations[view.functions.index[name]]


def _is_foreign_workload(name: str, namespace: str, functions: Functions) -> bool:
    """Return whether a pod's owner reference or annotation has named a workload of another namespace."""
    is_workload = name in functions.index and functions.is_workload[functions.index[name]]
    return bool(is_workload) and namespace_of(name) not in ("", namespace)


def _identify_declared_action(
    pod: Pod, action: WorkflowAction, view: View, namespace: str, policy: Policy
) -> Identity:
    """Identify a workflow's pod outside the namespaces of functions. It can claim only its namespace's own."""
    identity = _identify_by_action(pod, action.name, view.functions, policy)
    origins = iter_rows(view.snapshot.tables["function_origins"], ("function", "namespace"))
    homes = {row["function"]: row["namespace"] for row in origins}
    claimed = [name for name in (identity.name, *identity.ambiguous) if name in view.functions.index]
    if all((homes.get(name) or namespace_of(name)) == namespace for name in claimed):
        return replace(identity, named_by="workflow")
    name = f"{namespace}/{action_of(action.name)}"
    return Identity(name="" if name in view.functions.index else name, named_by="workflow")


def _identify_by_action(pod: Pod, action: str, functions: Functions, policy: Policy) -> Identity:
    namespace = pod.labels.get(policy.function_labels[0], "")
    matches = functions.find_by_action(action_of(action), namespace)
    if len(matches) > 1:
        by_pod_name = functions.name_index.candidates(pod.name)
        matches = tuple(match for match in matches if functions.names[match] in by_pod_name) or matches
    return _from_matches(matches, functions, "", fallback_name=f"{namespace}/{action}" if namespace else action)


def _identify_action_pod(pod: Pod, functions: Functions, policy: Policy) -> Identity | None:
    """Ask the `FunctionIndex`, and then look for an imported function whose name has no namespace."""
    names = functions.name_index.list_matches(pod.name, pod.labels, policy.function_labels)
    matches = tuple(sorted(functions.index[name] for name in names if name in functions.index))
    namespace, action = (pod.labels.get(key, "") for key in policy.function_labels)
    if action:
        matches = matches or functions.find_by_action(action, namespace)
        labelled_name = f"{namespace}/{action}" if namespace else action
        return _from_matches(matches, functions, "labels", fallback_name=labelled_name)
    if not matches and (parsed := _OPENWHISK_POD_NAME.fullmatch(pod.name)):
        matches = functions.by_pod_suffix.get(mangle(parsed[1]), ())
    return _from_matches(matches, functions, "name") if matches else None


def _identify_by_owner(pod: Pod, namespace: str, functions: Functions) -> Identity | None:
    if not pod.owner_name or pod.owner_kind in ("Node", "DaemonSet"):
        return None
    parent = _OWNER_SUFFIX.sub("", pod.owner_name) if pod.owner_kind in ("ReplicaSet", "Job") else pod.owner_name
    for name in (f"{namespace}/{pod.owner_name}", f"{namespace}/{parent}", pod.owner_name, parent):
        if name in functions.index and not _is_foreign_workload(name, namespace, functions):
            index = functions.index[name]
            return Identity(function=index, name=name, is_function=not functions.is_workload[index], named_by="owner")
    return None


def _identify_workload(pod: Pod, namespace: str, view: View) -> Identity | None:
    name = view.snapshot.workloads.find(namespace, pod.name, pod.labels, pod.owner_kind, pod.owner_name)
    if not name:
        return None
    source = "owner" if pod.owner_kind else "labels"
    return Identity(function=view.functions.index.get(name, -1), name=name, is_function=False, named_by=source)


def _is_openwhisk_pod(pod: Pod) -> bool:
    """Return whether a pod has OpenWhisk's label, or a name of the form that its invoker generates."""
    if OPENWHISK_POD_LABEL in pod.labels:
        return True
    return pod.name.startswith("wsk") and _OPENWHISK_POD_NAME.fullmatch(pod.name) is not None


def _from_matches(matches: tuple[int, ...], functions: Functions, named_by: str, fallback_name: str = "") -> Identity:
    """Build a pod's identity. Unless exactly one function matches, it has the fallback name and no function index."""
    if len(matches) == 1:
        return Identity(function=matches[0], name=functions.names[matches[0]], named_by=named_by)
    ambiguous = tuple(functions.names[match] for match in matches)
    return Identity(name=truncate(fallback_name, MAX_FUNCTION_LENGTH), named_by=named_by, ambiguous=ambiguous)


def _find_workflow(reference: str, view: View, namespace: str, policy: Policy) -> Workflow | None:
    """Look up ``namespace/name`` or a plain name, in the pod's namespace and then in those that the policy lists."""
    if not reference:
        return None
    prefix, slash, name = reference.partition("/")
    if slash:
        is_allowed = prefix == namespace or prefix in policy.workflow_namespaces
        return view.workflows.get((prefix, name)) if is_allowed else None
    if own := view.workflows.get((namespace, reference)):
        return own
    keys = [(listed, reference) for listed in policy.workflow_namespaces]
    matches = [view.workflows[key] for key in keys if key in view.workflows]
    return matches[0] if len(matches) == 1 else None


def _find_action(workflow: Workflow, reference: str, pod_name: str) -> WorkflowAction | None:
    """Return the action (function) of a workflow that a pod runs, or None.

    `reference` is the action's name or ID. If it is empty, use the action whose name ends the pod's name, or else the
    workflow's only action.
    """
    actions = workflow.actions
    if reference:
        return next((a for a in actions if reference in (a.name, a.id, action_of(a.name))), None)
    matches = [action for action in actions if pod_name.endswith(_pod_name_endings(action))]
    if len(matches) == 1:
        return matches[0]
    return actions[0] if len(actions) == 1 else None


def _pod_name_endings(action: WorkflowAction) -> tuple[str, str]:
    name = action_of(action.name)
    return f"-{spell_in_pod_name(name)}", f"-{mangle(name)}"
