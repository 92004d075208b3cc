"""Say in words where the pods of a stream job may run, for the demo and the web UI."""

from collections.abc import Iterator, Mapping

from pipeline.formats import join_names
from rules.framework.advice import Expression, PodTerm
from rules.hosts.pod_rules import PodRules

_MAX_NAMES = 8


def describe_pod_rules(pe: str, job: Mapping[str, PodRules]) -> str:
    """Describe one processing element, given the rules of its whole job: "on node-1; with PE 1"."""
    rules = job[pe]
    parts = [f"on {rules.node}"] if rules.node else []
    for need in rules.needs:
        alternatives = [" and ".join(map(_describe_node, expressions)) for expressions in need.alternatives]
        parts.append(join_names(alternatives, _MAX_NAMES, " or "))
    for term in rules.terms:
        others = [other for other in _select_pes(term, job) if other != pe]
        if others:
            relation = "apart from" if term.anti else "with"
            strength = "" if term.weight is None else "preferably "
            parts.append(f"{strength}{relation} PE {join_names(others, _MAX_NAMES)}")
    return "; ".join(dict.fromkeys(parts)) or "on any node"


def _describe_node(expression: Expression) -> str:
    relation = "on" if expression.operator in ("In", "Exists") else "not on"
    values = join_names(expression.values, _MAX_NAMES)
    if expression.field:
        return f"{relation} {values}"
    return f"{relation} nodes labelled {expression.key} {values}".rstrip()


def _select_pes(term: PodTerm, job: Mapping[str, PodRules]) -> Iterator[str]:
    for pe, rules in job.items():
        if all(_matches(expression, rules.labels) for expression in term.expressions):
            yield pe


def _matches(expression: Expression, labels: Mapping[str, str]) -> bool:
    is_present = labels.get(expression.key) in expression.values if expression.values else expression.key in labels
    return is_present == (expression.operator in ("In", "Exists"))
