"""Nodes with room: what is allocatable and not requested yet holds the pod."""

import numpy as np

from rules.framework.advice import Advice, Reason, empty_advice
from rules.framework.candidates import Candidates
from rules.framework.request import Request
from rules.view.nodes import Nodes
from rules.view.policy import Policy
from rules.view.view import View

_EPSILON = 1e-6  # sums of tenths of cores do not come out even


def filter_resources(request: Request, view: View, policy: Policy) -> Advice:
    """Allow the nodes whose free amounts hold every request; nothing is written into the pod, the scheduler knows."""
    asked = tuple(sorted(request.requests.items()))
    return view.memo.get_or_compute(("capacity", asked), lambda: _evaluate(asked, view.nodes))


def _evaluate(asked: tuple[tuple[str, float], ...], nodes: Nodes) -> Advice:
    fits = np.ones(len(nodes), dtype=np.bool_)
    lacking = []
    for resource, amount in asked:
        free = nodes.free.get(resource)
        if free is None and resource == "pods":
            continue
        holds = np.zeros(len(nodes), dtype=np.bool_) if free is None else free >= amount - _EPSILON
        if not holds.all():
            lacking.append(resource)
        fits &= holds
    if not lacking:
        return empty_advice("capacity")
    said = f"{np.count_nonzero(~fits)} of {len(nodes)} nodes lack free {', '.join(lacking)} for the pod"
    return Advice("capacity", Candidates.from_mask(fits), reasons=lambda: (Reason("capacity", said),))
