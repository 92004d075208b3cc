"""How the latency of services rises with the CPU load of their nodes, in a cluster where any load hurts.

The *load* is the share of a node's CPUs that other pods use. `interference.windows.load.curve` fits the curves.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from featurestore.array_types import Floats
from featurestore.records.verdicts import Signal


class LoadCurve(NamedTuple):
    """The curve of one service.

    Attributes:
        coefficients: The log latency is the sum of these times the load to the powers 1, 2, 4 and so on.
        cpu_inflation: The rise in the log CPU time of a request for the load of a whole node.
    """

    coefficients: tuple[float, ...]
    cpu_inflation: float


def read_curves(assessments: Iterable[Mapping[str, Any]]) -> dict[str, LoadCurve]:
    """Return the curves in rows of `featurestore.schemas.WORKLOAD_ASSESSMENTS`, by workload."""
    return {
        row["workload"]: LoadCurve(tuple(row["load_curve"]), row["cpu_inflation"])
        for row in assessments
        if row.get("load_curve") is not None
    }


def predict_latency(coefficients: Floats, load: Floats) -> Floats:
    """Return the latency as a multiple of that on an empty node.

    Args:
        coefficients: The curve for each of n loads, shape (n_terms, n).
        load: The loads, shape (n,). Those above 1 count as 1.

    Examples:
        >>> predict_latency(np.array([[0.2], [0.4]]), np.array([0.5])).round(3).tolist()  # exp(0.1 + 0.1)
        [1.221]
    """
    power = np.clip(load, 0, 1)
    log_latency = np.zeros(len(load))
    for coefficient in coefficients:
        log_latency += coefficient * power
        power = power * power
    return np.exp(log_latency)


def follows_load(victim: str, signal: str, resource: str, curves: Collection[str]) -> bool:
    """Return whether the load of the victim's node explains a slowdown, whichever pod causes that load.

    Waiting for a CPU and shortages of CPU have no curve of their own. They count if the cluster's services have some.
    """
    if resource != "cpu" or not curves:
        return False
    return signal != Signal.LATENCY or victim in curves
