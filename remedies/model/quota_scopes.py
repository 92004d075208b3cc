"""Decide which pods a ResourceQuota counts."""

from remedies.model.patches import read_mapping
from remedies.model.pod_cpu import Qos, classify_qos
from rules.framework.advice import Json


def is_in_scope(quota: Json, spec: Json) -> bool:
    """Return whether a pod's spec matches all scopes of a quota."""
    expressions = list(read_mapping(quota, "spec", "scopeSelector").get("matchExpressions") or ())
    for scope in read_mapping(quota, "spec").get("scopes") or ():
        expressions += [{"scopeName": scope, "operator": "Exists"}]
    return all(_matches(expression, spec) for expression in expressions)


def _matches(expression: Json, spec: Json) -> bool:
    priority_class = spec.get("priorityClassName")
    is_listed = priority_class in (expression.get("values") or ())
    by_operator = {
        "In": is_listed,
        "NotIn": not is_listed,
        "Exists": bool(priority_class),
        "DoesNotExist": not priority_class,
    }
    is_best_effort = classify_qos(spec) is Qos.BEST_EFFORT
    by_scope = {
        "PriorityClass": by_operator[expression["operator"]],
        "BestEffort": is_best_effort,
        "NotBestEffort": not is_best_effort,
        "Terminating": "activeDeadlineSeconds" in spec,
        "NotTerminating": "activeDeadlineSeconds" not in spec,
        "CrossNamespacePodAffinity": _crosses_namespaces(spec),
    }
    return by_scope.get(expression["scopeName"], True)


def _crosses_namespaces(spec: Json) -> bool:
    terms = []
    for kind in ("podAffinity", "podAntiAffinity"):
        for entries in read_mapping(spec, "affinity", kind).values():
            terms += [entry.get("podAffinityTerm", entry) for entry in entries or ()]
    return any(term.get("namespaces") or "namespaceSelector" in term for term in terms)
