"""Test whether CPU load slows the services of a cluster down, whoever causes it.

A service's *breadth* is the harm from all neighbours but its three main ones, over the harm that its load curve
predicts for them. It is 1 if all cores hurt alike, and 0 if the curve only reflects a few aggressors.
"""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats, Ints

_MAIN_NEIGHBOURS = 3
#: The cluster's breadth must exceed this by two standard errors.
_MIN_BREADTH = 0.4
#: The true breadths of services differ by this much, so that none decides alone.
_BETWEEN_SERVICES_SD = 0.2
#: The test needs this many services.
MIN_SERVICES = 3


class Breadth(NamedTuple):
    """A service's breadth and its standard error."""

    value: float
    error: float


def measure_breadth(loads: Floats, squares: Floats, response: Floats, fitted: Floats, block: Ints) -> Breadth | None:
    """Return one service's breadth, or None without varying load by further neighbours.

    All inputs are weighted, and are free of fixed effects and covariates.

    Args:
        loads: The load of each neighbour, shape (n, N).
        squares: Its square, in the same shape.
        response: The log latency, shape (n,).
        fitted: The curve's part of it.
        block: Errors may be correlated among the rows with the same number.
    """
    main = np.argsort(response @ loads)[-_MAIN_NEIGHBOURS:]
    controls = np.hstack([loads[:, main], squares[:, main]])
    columns = np.column_stack([np.delete(loads, main, axis=1).sum(axis=1), response, fitted])
    others, response, fitted = remove_controls(columns, controls).T
    expected = others @ fitted
    if expected < 1e-9:
        return None
    value = others @ response / expected
    residual = response - np.clip(value, 0, 1) * fitted
    scores = np.bincount(block, others * residual)
    variance = max(scores @ scores, residual.var() * (others @ others))
    return Breadth(float(value), float(np.sqrt(variance) / expected))


def remove_controls(columns: Floats, controls: Floats) -> Floats:
    """Return the residuals of a least squares fit of each column."""
    return np.asarray(columns - controls @ (np.linalg.pinv(controls, 1e-6) @ columns))


def find_load_victims(breadths: Mapping[int, Breadth]) -> set[int]:
    """Return the services that any load hurts: if the cluster passes the test, all whose data does not object."""
    if len(breadths) < MIN_SERVICES:
        return set()
    values, errors = np.array(list(breadths.values())).T
    weight = 1 / (errors**2 + _BETWEEN_SERVICES_SD**2)
    lower_bound = np.average(values, weights=weight) - 2 / np.sqrt(weight.sum())
    if lower_bound <= _MIN_BREADTH:
        return set()
    return {code for code, breadth in breadths.items() if breadth.value + 2 * breadth.error > _MIN_BREADTH}
