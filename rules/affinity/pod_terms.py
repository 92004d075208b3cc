"""Builds pod affinity and anti-affinity terms that select the pods of given functions or other workloads.

The webhook adds its function label when a pod is created. OpenWhisk adds ``openwhisk/action`` only after it has
initialised the pod. Each constraint therefore needs a term for each label. The preferred term for OpenWhisk's label
excludes pods that have the advisor's label, so that no pod counts twice.

The scheduler compares every term with every pod. Preferred terms for several OpenWhisk namespaces are therefore
merged, as long as the merged term selects no other existing function.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final

from pipeline.objects.workloads import KINDS, is_batch
from pipeline.workload_names import WorkloadName
from rules.framework.advice import Expression, PodTerm
from rules.view.function_arrays import action_of, namespace_of
from rules.view.labels import is_valid_label_value, label_value
from rules.view.policy_settings import Policy
from rules.view.workloads import LabelSelector, Workloads, parse_workload_name

_MAX_WEIGHT: Final = 100
#: A sum above `_MAX_WEIGHT` takes several terms. Equal terms would be merged, so each has another weight.
_SPLIT_WEIGHTS: Final = range(_MAX_WEIGHT, _MAX_WEIGHT - 6, -1)
MAX_TOTAL_WEIGHT: Final = sum(_SPLIT_WEIGHTS)
#: The weight of a slowdown of 100 %.
_WEIGHT_PER_HARM: Final = 50.0
#: Slowdowns that differ by this factor never get the same weight.
DISTINCT_HARM_RATIO: Final = 1.25

#: OpenWhisk namespaces, and the actions to select in them.
_NamespaceActions = tuple[tuple[str, ...], set[str]]


def harms_to_weights[K](harms: Mapping[K, float]) -> dict[K, int]:
    """Convert the slowdowns that one pod should avoid, as fractions, to the weights of preferred terms.

    The scheduler adds a term's weight once for each matching pod, so weights are proportional to the slowdowns: 9 for
    18 % and 50 for 100 %. If a slowdown exceeds 200 %, all are scaled down so that it gets the limit of 100. A weight
    is raised if rounding would give it to a clearly smaller slowdown too.
    """
    scale = _MAX_WEIGHT / max((_MAX_WEIGHT / _WEIGHT_PER_HARM, *harms.values()))
    weights: dict[K, int] = {}
    weight = 0
    lowest_harm = 0.0  # The lowest harm that has the last weight.
    for key, harm in sorted(harms.items(), key=lambda item: item[1]):
        if round(scale * harm) > weight or harm >= DISTINCT_HARM_RATIO * lowest_harm:
            weight = max(round(scale * harm), weight + 1)
            lowest_harm = harm
        weights[key] = min(weight, _MAX_WEIGHT)
    return weights


def split_weight(total: int) -> Iterator[int]:
    """Yield distinct weights of at most 100 that add up to `total`, or to `MAX_TOTAL_WEIGHT` if that is less."""
    for limit in _SPLIT_WEIGHTS:
        if total > 0:
            yield min(total, limit)
        total -= limit


def workload_term(workload: str, selector: LabelSelector, pod_namespace: str, weight: int, policy: Policy) -> PodTerm:
    """Return preferred anti-affinity to the pods of a workload, naming its namespace if that is another one."""
    namespace = namespace_of(workload)
    other_namespace = "" if namespace == pod_namespace else namespace
    return PodTerm.avoiding(selector, policy.topology_key, weight, namespace=other_namespace)


def find_term_obstacle(
    namespace: str,
    other: str,
    other_namespaces: Collection[str],
    workloads: Workloads,
    policy: Policy,
    *,
    is_applied: bool = True,
) -> tuple[str, str]:
    """Decide whether a pod can get a term against a workload. The webhook, the plan and the pages all ask this.

    Args:
        namespace: The pod's namespace, or "" for a function whose namespace is unknown.
        other: The workload or function to avoid.
        other_namespaces: The namespaces of its pods.
        workloads: The selectors.
        policy: The webhook's settings.
        is_applied: False for a term that someone reviews, and commits to a manifest.

    Returns:
        A clause that says why not, and the setting that would help. Both are empty if nothing prevents the term.
    """
    if other in workloads.names and other not in workloads.selectors:
        return explain_missing_selector(other), ""
    if namespace not in other_namespaces and not policy.may_cross_namespaces(namespace):
        problem = f"no term avoids {other}, because it is in another namespace"
        if not policy.quota_namespaces.isdisjoint((namespace, "*")):
            return f"{problem}, and a quota on cross-namespace affinity may reject the pod", ""
        setting = "advice.across_namespaces"
        return f"{problem}; add {namespace or 'the namespace of the function pods'} to {setting}", setting
    home = namespace_of(other)
    if is_applied and home != namespace and has_replicas(other, workloads) and not policy.advises(home):
        clause = explain_unprotected(other)
        if home in policy.excluded_namespaces:
            return clause, ""
        return f"{clause}; set the mode of {home} to prefer in advice.namespaces", "advice.namespaces"
    return "", ""


def has_replicas(name: str, workloads: Workloads) -> bool:
    """Return whether a name is that of a workload whose pods the scheduler places, and which should stay spread."""
    return name in workloads.names and not is_batch(name) and WorkloadName.parse(name).kind != "daemonset"


def explain_unprotected(workload: str) -> str:
    """Explain why no term avoids a workload whose pods get no advice. A running pod's term acts on them too."""
    return f"no term avoids {workload}, because its pods get no advice, and the term could push them onto one node"


def explain_missing_selector(workload: str) -> str:
    """Explain why no term avoids a workload whose selector is unknown."""
    parsed = parse_workload_name(workload)
    problem = f"no term avoids {workload}, because no label selector is known for it"
    if parsed is not None and parsed.kind == "CronJob":
        return (
            f"{problem}; the labels that Kubernetes adds change with each run, so give the CronJob's pod template a"
            " label of its own, and check that the advisor may list CronJobs"
        )
    if parsed is not None and parsed.kind == "Pod":
        return f"{problem}; a pod without a controller has none, so run it from a Job or Deployment"
    if parsed is not None and parsed.kind not in (*KINDS.values(), "controller"):
        return f"{problem}; selectors of custom resources are not read, so write the anti-affinity term by hand"
    return f"{problem}; the advisor reads it from the Kubernetes API, and needs the permission to list the workload"


def function_label_values(functions: Iterable[str]) -> tuple[str, ...]:
    """Return the values that the advisor's function label can have on the pods of the given functions.

    These are the full name, and the bare action name for a pod whose OpenWhisk namespace was unknown at admission.
    """
    return tuple(sorted({label_value(name) for function in functions for name in (function, action_of(function))}))


def bare_action_values(functions: Iterable[str]) -> tuple[str, ...]:
    """Return the function label values that hold only an action name, without its OpenWhisk namespace."""
    names = set(functions)
    return tuple(sorted({label_value(action_of(name)) for name in names} - {label_value(name) for name in names}))


def anti_affinity_terms(
    functions: Iterable[str],
    policy: Policy,
    *,
    weight: int | None,
    all_namespaces: bool,
    extra_expressions: tuple[Expression, ...] = (),
    function_exists: Callable[[str], bool],
    split_bare: bool = False,
) -> tuple[PodTerm, ...]:
    """Return anti-affinity terms against the pods of the functions.

    Args:
        functions: The function names.
        policy: Provides the label keys and the topology key.
        weight: The weight of preferred terms, or None for required terms.
        all_namespaces: Whether the terms match pods in all Kubernetes namespaces.
        extra_expressions: Further requirements for the terms on the advisor's label.
        function_exists: Returns whether there is a function with the given name.
        split_bare: Whether bare actions get a separate term, which the caller can drop.
    """
    names = sorted(set(functions))
    if not names:
        return ()
    key = policy.key("function")
    bare = bare_action_values(names) if split_bare else ()
    full = tuple(item for item in function_label_values(names) if item not in bare)
    selected = [(Expression(key, "In", values), *extra_expressions) for values in (full, bare) if values]
    openwhisk = _openwhisk_selectors(names, policy, None if weight is None else function_exists)
    return tuple(PodTerm(True, item, policy.topology_key, weight, all_namespaces) for item in (*selected, *openwhisk))


def openwhisk_affinity_terms(
    functions: Iterable[str],
    policy: Policy,
    *,
    weight: int,
    all_namespaces: bool,
    function_exists: Callable[[str], bool],
) -> tuple[PodTerm, ...]:
    """Return preferred pod affinity terms that select the functions' pods by the labels that OpenWhisk sets."""
    selectors = _openwhisk_selectors(sorted(set(functions)), policy, function_exists)
    return tuple(PodTerm(False, selector, policy.topology_key, weight, all_namespaces) for selector in selectors)


def _openwhisk_selectors(
    functions: Iterable[str], policy: Policy, function_exists: Callable[[str], bool] | None
) -> Iterator[tuple[Expression, ...]]:
    """Yield label selectors that match the functions' pods by the action and namespace labels of OpenWhisk.

    For required affinity terms, pass None as `function_exists` to get one selector per OpenWhisk namespace. Otherwise
    namespaces are merged where possible, and pods that have the advisor's own function label are excluded.
    """
    by_namespace: dict[str, set[str]] = {}
    for function in functions:
        if is_valid_label_value(action_of(function)) and is_valid_label_value(namespace_of(function)):
            by_namespace.setdefault(namespace_of(function), set()).add(action_of(function))
    groups = [((namespace,), actions) for namespace, actions in sorted(by_namespace.items())]
    namespace_key, action_key = policy.function_labels
    for namespaces, actions in groups if function_exists is None else _merge_namespaces(groups, function_exists):
        expressions = [Expression(action_key, "In", tuple(sorted(actions)))]
        if namespaces != ("",):
            expressions.append(Expression(namespace_key, "In", namespaces))
        if function_exists is not None:
            expressions.append(Expression(policy.key("function"), "DoesNotExist"))
        yield tuple(expressions)


def _merge_namespaces(
    groups: Iterable[_NamespaceActions], function_exists: Callable[[str], bool]
) -> list[_NamespaceActions]:
    """Merge groups of (OpenWhisk namespaces, action names), so that fewer label selectors are needed.

    A selector matches every combination of its namespaces and actions. Groups are therefore merged only if no new
    combination is an existing function that was not requested. A group with an unknown namespace is never merged.
    """
    merged: list[_NamespaceActions] = []
    wanted: dict[str, set[str]] = {}
    for (namespace,), actions in groups:
        wanted[namespace] = actions
        for position, (namespaces, others) in enumerate(merged):
            if "" in (namespace, *namespaces):
                continue
            combined = (*namespaces, namespace)
            if not any(
                action not in wanted[member] and function_exists(f"{member}/{action}")
                for member in combined
                for action in others | actions
            ):
                merged[position] = (combined, others | actions)
                break
        else:
            merged.append(((namespace,), actions))
    return merged
