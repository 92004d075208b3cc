"""A function without records: alone if possible, so that it can be measured; else beside its complements.

A node with other functions is graded .99 / (1 + clash): the clash sums over its functions, by how busy they are, the
product of both profiles (low 0, medium .5, high 1; not known .5) over CPU, memory, network and disk. A declared
profile comes before a predicted one.
"""

import numpy as np
import numpy.typing as npt

from rules.framework.advice import Advice, Expression, NodeMetric, PodTerm, Reason, Term
from rules.framework.candidates import Scores
from rules.framework.request import Request
from rules.framework.scoring import grades_to_scores
from rules.view.functions import RESOURCES, Functions
from rules.view.policy import Policy
from rules.view.view import View

NAME = "unknown"
_WEIGHT = 50


def has_history(function: int, view: View) -> bool:
    """Whether anything was learned of how *function* behaves."""
    if function < 0:
        return False
    lived = view.latencies.rows_of(function)
    if view.functions.activations[function] > 0 or lived.stop > lived.start:
        return True
    rows = np.concatenate((view.pairs.rows_as_victim(function), view.pairs.rows_as_aggressor(function)))
    return bool(view.pairs.usable[rows].any())


def score_no_history(request: Request, view: View, policy: Policy) -> Advice:
    """Prefer empty nodes, then those whose functions want other resources than this one."""
    if has_history(request.function, view):
        return Advice(NAME)
    demand, declared = _demand(request, view)
    pods, scores = view.memo.get_or_compute((NAME, *demand.tolist()), lambda: _score_nodes(view, demand))
    who = request.function_name or "the pod's function"
    said = f"nothing is known yet of {who}: best alone, nodes without functions come first"
    if declared:
        profile = ", ".join(f"{name} {level}" for name, level in declared.items())
        said += f", then those whose functions complement its profile ({profile})"
    return Advice(
        NAME,
        scores=scores,
        terms=_isolation_terms(request, policy),
        reasons=lambda: (Reason(NAME, said),),
        node_metrics=lambda nodes: (_pod_count_metric(pods[nodes]),),
    )


def _pod_count_metric(pods: Scores) -> NodeMetric:
    return NodeMetric(
        lambda count: f"{count:.0f} {'pod' if count == 1 else 'pods'} of functions there",
        np.where(pods > 0, pods, np.nan),
    )


def _score_nodes(view: View, demand: Scores) -> tuple[Scores, Scores]:
    """Return the number of functions' pods on each node, and its score."""
    function, entries = view.running.flatten()
    pods = np.bincount(entries.node, entries.pods, len(view.nodes)).astype(np.float64)
    clash = np.bincount(
        entries.node, entries.busy * (_demands_of(view.functions)[function] @ demand), len(view.nodes)
    )
    return pods, grades_to_scores("company", np.where(pods == 0, 1.0, 0.99 / (1.0 + clash)))


def _demand(request: Request, view: View) -> tuple[npt.NDArray[np.float64], dict[str, str]]:
    levels = {name: level / 2.0 for name, level in request.profile.items()}
    if not levels and request.function >= 0:
        learned = view.functions.levels[request.function]
        levels = {name: level / 2.0 for name, level in zip(RESOURCES, learned.tolist(), strict=True) if level >= 0}
    words = {0.0: "low", 0.5: "medium", 1.0: "high"}
    declared: dict[str, str] = {name: words[levels[name]] for name in RESOURCES if name in levels}
    return np.array([levels.get(name, 0.5) for name in RESOURCES]), declared


def _demands_of(functions: Functions) -> npt.NDArray[np.float64]:
    """Return float64[m, 4] in 0..1; where only the dominant resource is known, it is high and the others low."""
    levels = functions.levels
    known = levels >= 0
    appetites = np.where(known, levels / 2.0, 0.5)
    told = np.flatnonzero(~known.any(axis=1) & (functions.dominant >= 0))
    appetites[told] = np.eye(len(RESOURCES))[functions.dominant[told]]
    return appetites


def _isolation_terms(request: Request, policy: Policy) -> tuple[Term, ...]:
    key, across = policy.key("function"), request.namespace in policy.across
    action = policy.function_labels[1]
    return (
        PodTerm(True, (Expression(key, "Exists"),), policy.topology_key, _WEIGHT, across),
        PodTerm(
            True,
            (Expression(action, "Exists"), Expression(key, "DoesNotExist")),
            policy.topology_key,
            _WEIGHT,
            across,
        ),
    )
