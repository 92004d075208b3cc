"""Rules ``least_loaded`` and ``most_free``: break ties by measured utilisation, and then by free resources."""

from collections.abc import Callable
from typing import Final

import numpy as np

from featurestore.array_types import Floats
from pipeline.formats import format_number
from rules.framework.advice import Advice, NodeMetric
from rules.framework.request import Request
from rules.framework.score_scaling import grades_to_scores
from rules.view.node_arrays import Nodes
from rules.view.policy_settings import Policy
from rules.view.view import View

LEAST_LOADED = "least_loaded"
MOST_FREE = "most_free"

#: Each resource, the description of its free amount, and the unit of that description.
_RESOURCE_FORMATS: Final[tuple[tuple[str, Callable[[float], str], float], ...]] = (
    ("cpu", lambda cores: f"{format_number(cores)} CPU unrequested", 1.0),
    ("memory", lambda gibibytes: f"{format_number(gibibytes)} GiB unrequested", 2.0**30),
)


def score_least_loaded(request: Request, view: View, policy: Policy) -> Advice:
    """Score each node by its load, in steps of five percent. A node without measurements gets the median load."""
    return view.nodes.memo.get_or_compute(LEAST_LOADED, lambda: _least_loaded(view.nodes.load))


def _least_loaded(load: Floats) -> Advice:
    if np.isnan(load).all():
        return Advice(LEAST_LOADED)
    filled = np.where(np.isnan(load), np.nanmedian(load), load)
    return Advice(
        LEAST_LOADED,
        scores=grades_to_scores("load", 1.0 - filled, step=0.05),
        node_metrics=lambda nodes: (NodeMetric(lambda value: f"load {100 * value:.0f} %", load[nodes]),),
    )


def score_most_free(request: Request, view: View, policy: Policy) -> Advice:
    """Score each node by the mean of its free CPU and free memory, each relative to the maximum of all nodes."""
    return view.memo.get_or_compute(MOST_FREE, lambda: _most_free(view.nodes))


def _most_free(nodes: Nodes) -> Advice:
    grades = np.zeros(len(nodes))
    metrics = []
    for resource, describe, unit in _RESOURCE_FORMATS:
        free = np.maximum(nodes.free.get(resource, np.zeros(len(nodes))), 0.0)
        maximum = float(free.max(initial=0.0))
        if maximum > 0:
            grades += free / maximum / 2.0
        metrics.append((describe, free / unit))
    return Advice(
        MOST_FREE,
        scores=grades_to_scores("free", grades),
        node_metrics=lambda selected: [NodeMetric(describe, free[selected]) for describe, free in metrics],
    )
