"""Functions of one workflow together on a node, or apart, as their designer says.

Terms speak of the labels that the webhook itself puts on pods at creation; a required affinity names the pod's own
function too, so that the first pod satisfies it itself and is not left Pending. The scheduler looks for one pod that
meets all required affinity terms of a pod at once: beside a term of the pod's own, ours would ask for a pod that may
never be there, so it is preferred with the highest weight then.
"""

import numpy as np

from rules.affinity.pod_terms import anti_affinity_terms, function_label_values, openwhisk_affinity_terms
from rules.framework.advice import Advice, Expression, PodTerm, Reason, Term, empty_advice
from rules.framework.candidates import Candidates, Mask, Scores
from rules.framework.request import Request
from rules.framework.scoring import grades_to_scores
from rules.framework.workflows import ActionGroup
from rules.view.functions import action_of
from rules.view.labels import label_value
from rules.view.policy import Policy
from rules.view.view import View

NAME = "workflow"
_WEIGHT = 50
_MAX_WEIGHT = 100


def apply_workflow_groups(request: Request, view: View, policy: Policy) -> Advice:
    """Keep the pod with, or away from, the other functions of its groups: required where they must."""
    if not request.groups or not request.function_name:
        return empty_advice(NAME)
    allowed = np.ones(len(view.nodes), dtype=np.bool_)
    grades = np.zeros(len(view.nodes))
    terms: list[Term] = []
    reasons = []
    for group in _merge_required_groups(request.groups):
        there = _nodes_with_members(group, request, view, policy)
        firm = _is_enforced(group, request)
        verb = "must" if group.required else "should"
        others = ", ".join(each for each in group.actions if each != action_of(request.function_name))
        said = f"{verb} run {'apart from' if group.apart else 'together with'} {others}: {group.source}"
        if group.required and not firm:
            said += "; preferred only, since the pod has required affinity of its own"
        reasons.append(Reason(NAME, said))
        terms += (
            _anti_affinity_terms(group, request, view, policy)
            if group.apart
            else _affinity_terms(group, request, view, policy)
        )
        if not firm:
            grades += (~there if group.apart else there) / len(request.groups)
        elif group.apart:
            allowed &= ~there
        elif there.any():
            allowed &= there
    must = any(_is_enforced(group, request) for group in request.groups)
    scores: Scores | None = grades_to_scores("wishes", grades, share=0.4) if grades.any() else None
    return Advice(NAME, Candidates.from_mask(allowed) if must else None, scores, tuple(terms), lambda: reasons)


def _merge_required_groups(groups: tuple[ActionGroup, ...]) -> tuple[ActionGroup, ...]:
    """Return *groups* with those that must run together as one: the scheduler wants a pod that is in all of them.

    Wherever one of the others is, it is with its own, so that all come together on the way.
    """
    together = [group for group in groups if group.required and not group.apart]
    if len(together) < 2:
        return groups
    actions = tuple(sorted({action for group in together for action in group.actions}))
    because = "; ".join(dict.fromkeys(group.source for group in together))
    return (ActionGroup(False, True, actions, because), *(group for group in groups if group not in together))


def _is_enforced(group: ActionGroup, request: Request) -> bool:
    return group.required and (group.apart or not request.pod_affinity)


def _members(group: ActionGroup, request: Request, view: View, *, with_itself: bool) -> list[str]:
    """Return the full names of a group's functions, and bare ones of those that have no record yet."""
    itself = action_of(request.function_name)
    names = [request.function_name] if with_itself else []
    for action in group.actions:
        if action_of(action) != itself:
            names += [
                view.functions.names[number] for number in view.functions.find_by_action(action_of(action))
            ] or [action]
    return names


def _nodes_with_members(group: ActionGroup, request: Request, view: View, policy: Policy) -> Mask:
    """Return the nodes whose topology domain holds a pod of the group's other functions."""
    numbers = [view.functions.index.get(name, -1) for name in _members(group, request, view, with_itself=False)]
    entries = [view.running.for_function(number).node for number in numbers if number >= 0]
    there = np.zeros(len(view.nodes), dtype=np.bool_)
    for nodes in entries:
        there[nodes] = True
    return view.nodes.expand_to_domains(policy.topology_key, there)


def _same_workflow(request: Request, policy: Policy) -> tuple[Expression, ...]:
    return (Expression(policy.key("workflow"), "In", (label_value(request.workflow.rpartition("/")[2]),)),)


def _affinity_terms(group: ActionGroup, request: Request, view: View, policy: Policy) -> list[PodTerm]:
    values = function_label_values(_members(group, request, view, with_itself=True))
    expressions = (Expression(policy.key("function"), "In", values), *_same_workflow(request, policy))
    weight = None if _is_enforced(group, request) else _MAX_WEIGHT if group.required else _WEIGHT
    across = request.namespace in policy.across
    others = _members(group, request, view, with_itself=False)
    return [
        PodTerm(False, expressions, policy.topology_key, weight, across),
        *openwhisk_affinity_terms(
            others,
            policy,
            weight=weight or _WEIGHT,
            all_namespaces=across,
            function_exists=view.functions.index.__contains__,
        ),
    ]


def _anti_affinity_terms(group: ActionGroup, request: Request, view: View, policy: Policy) -> list[PodTerm]:
    return list(
        anti_affinity_terms(
            _members(group, request, view, with_itself=False),
            policy,
            weight=None if group.required else _WEIGHT,
            all_namespaces=request.namespace in policy.across,
            extra_expressions=_same_workflow(request, policy),
            function_exists=view.functions.index.__contains__,
        )
    )
