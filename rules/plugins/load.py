"""The least loaded nodes: the larger used fraction of CPU and memory, in steps of five percent.

The nodes with most free: allocatable minus requested CPU and memory, beside the most that any node has.
"""

from collections.abc import Callable
from typing import Final

import numpy as np

from rules.framework.advice import Advice, NodeMetric, empty_advice
from rules.framework.messages import format_number
from rules.framework.request import Request
from rules.framework.scoring import grades_to_scores
from rules.view.nodes import Floats, Nodes
from rules.view.policy import Policy
from rules.view.view import View

LEAST_LOADED = "least_loaded"


def score_least_loaded(request: Request, view: View, policy: Policy) -> Advice:
    """Grade a node by what is not in use; where use is not known, as the middle of the nodes where it is."""
    return view.nodes.memo.get_or_compute(LEAST_LOADED, lambda: _least_loaded(view.nodes.load))


def _least_loaded(load: Floats) -> Advice:
    if np.isnan(load).all():
        return empty_advice(LEAST_LOADED)
    filled = np.where(np.isnan(load), np.nanmedian(load), load)
    return Advice(
        LEAST_LOADED,
        scores=grades_to_scores("load", 1.0 - filled, step=0.05),
        node_metrics=lambda nodes: (NodeMetric(lambda used: f"load {used:.0%}", load[nodes]),),
    )


MOST_FREE = "most_free"
_GIB = 2.0**30
_RESOURCE_FORMATS: Final[tuple[tuple[str, Callable[[float], str], float], ...]] = (
    ("cpu", lambda cores: f"{format_number(cores)} cores free", 1.0),
    ("memory", lambda amount: f"{format_number(amount)} GiB free", _GIB),
)


def score_most_free(request: Request, view: View, policy: Policy) -> Advice:
    """Grade a node by the mean of its free CPU and free memory, each over the largest of all nodes."""
    return view.memo.get_or_compute(MOST_FREE, lambda: _most_free(view.nodes))


def _most_free(nodes: Nodes) -> Advice:
    grades, shown = np.zeros(len(nodes)), []
    for resource, sentence, unit in _RESOURCE_FORMATS:
        free = np.maximum(nodes.free.get(resource, np.zeros(len(nodes))), 0.0)
        most = float(free.max(initial=0.0))
        if most > 0:
            grades += free / most / 2.0
        shown.append((sentence, free / unit))
    return Advice(
        MOST_FREE,
        scores=grades_to_scores("free", grades),
        node_metrics=lambda nodes: [NodeMetric(sentence, free[nodes]) for sentence, free in shown],
    )
