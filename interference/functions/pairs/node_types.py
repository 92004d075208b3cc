"""Estimate how much more, or less, any neighbour costs on each type of node.

A *cell* is the slowdown of a victim v by an aggressor a on a node type t. Its expectation is modelled as::

    log(slowdown) = mean + type[t] + victim_on_type[v, t] + victim[v] + aggressor[a] + pair[v, a]

All terms are random effects. The first two after the mean give the victim's *multiplier* on the type. It is scaled to
an average of 1 over the victim's own nodes, so a victim that ran on one type keeps its estimates.

References:
    Breslow and Clayton, J. Am. Statist. Assoc. 88 (1993) 9, for penalised quasi-likelihood. MacKay, Neural
    Computation 4 (1992) 415, for the variances.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import scipy

from featurestore.array_types import Floats, Ints
from featurestore.arrow_conversion import factorize_rows
from interference.functions.thresholds import MODEL

#: A victim's multiplier by node type code. It is empty if the type is not known to matter.
Multipliers = Mapping[int, float]

#: Cells with a larger standard error add nothing but time.
_MAX_ERROR = 0.2
#: The model describes a cell only up to this relative error.
_RELATIVE_ERROR = 0.15
#: The first guess of each term's standard deviation, in the order of the formula. It counts as much as one effect.
_PRIOR_SD = np.array([10.0, 0.3, 0.1, 1.0, 1.0, 0.7])
_MEAN, _TYPE, _VICTIM_ON_TYPE, _VICTIM, _AGGRESSOR, _PAIR = range(6)
_ITERATIONS = 8
#: Node types matter if an effect differs from the others by this many standard errors.
_SIGNIFICANT_SE = 3.5


class Cells(NamedTuple):
    """Estimates of log(1 + slowdown), each of the pair in one `row` of the records on one node type."""

    row: Ints
    victim: Ints
    aggressor: Ints
    node_type: Ints
    estimate: Floats
    precision: Floats


def fit_multipliers(cells: Cells, nodes: Sequence[Mapping[int, int]]) -> list[Multipliers]:
    """Return each victim's multipliers. `nodes` has the number of its nodes of each type."""
    variance = 1.0 / cells.precision + MODEL.systematic_error**2
    is_usable = cells.precision > _MAX_ERROR**-2
    # A victim without any clear slowdown says nothing about the types.
    is_usable &= np.isin(cells.victim, cells.victim[is_usable & (cells.estimate > MODEL.clear_se * variance**0.5)])
    victim, aggressor, node_type = cells.victim[is_usable], cells.aggressor[is_usable], cells.node_type[is_usable]
    if len(np.unique(node_type)) < 2:
        return [{} for _ in nodes]
    keys = (np.zeros_like(victim),), (node_type,), (victim, node_type), (victim,), (aggressor,), (victim, aggressor)
    levels, codes = zip(*(factorize_rows(*key) for key in keys), strict=True)
    estimate = cells.estimate[is_usable]
    variance = variance[is_usable]
    growth = np.exp(2.0 * np.maximum(estimate, 0.0))
    effects, is_significant = _fit_effects(np.column_stack(codes), np.expm1(estimate), variance * growth)
    # The log of a harmless cell is hardly determined, so a large difference can fail that test.
    pair = codes[_PAIR]
    difference = estimate - (np.bincount(pair, estimate) / np.bincount(pair))[pair]
    if not is_significant and np.all(difference**2 < _SIGNIFICANT_SE**2 * variance):
        return [{} for _ in nodes]

    of_type = dict(zip(levels[_TYPE][:, 0].tolist(), effects[_TYPE], strict=True))
    of_victim = dict(zip(map(tuple, levels[_VICTIM_ON_TYPE].tolist()), effects[_VICTIM_ON_TYPE], strict=True))
    multipliers: list[Multipliers] = []
    for function, counts in enumerate(nodes):
        values = np.exp([of_type.get(code, 0.0) + of_victim.get((function, code), 0.0) for code in counts])
        if counts:
            values /= np.average(values, weights=list(counts.values()))
        multipliers.append(dict(zip(counts, values.tolist(), strict=True)))
    return multipliers


def _fit_effects(codes: Ints, slowdown: Floats, variance: Floats) -> tuple[list[Floats], bool]:
    """Return the effects of each term, and whether node types matter. `codes` has shape (n_cells, n_terms)."""
    n_cells, n_terms = codes.shape
    sizes = codes.max(axis=0) + 1
    offsets = np.append(0, np.cumsum(sizes))
    term = np.repeat(np.arange(n_terms), sizes)
    indices = (codes + offsets[:-1]).ravel()
    design = scipy.sparse.csr_array((np.ones(codes.size), indices, np.arange(n_cells + 1) * n_terms))
    type_columns = np.eye(len(term), sizes[_TYPE], -offsets[_TYPE])
    prior_variance = _PRIOR_SD**2
    log_mean = np.log(np.maximum(slowdown, np.sqrt(variance)))
    for _ in range(_ITERATIONS):
        mean = np.exp(log_mean)
        weight = 1.0 / (variance / mean**2 + _RELATIVE_ERROR**2)
        # A step is limited, because it is far too long if the mean is much smaller than the slowdown.
        response = log_mean + np.minimum(slowdown / mean - 1.0, 2.0 + 2.0 / np.sqrt(weight))
        gram = design.T @ (design * weight[:, None]) + scipy.sparse.diags_array(1.0 / prior_variance[term])
        solver = scipy.sparse.linalg.splu(
            gram.tocsc(), permc_spec="MMD_AT_PLUS_A", diag_pivot_thresh=0.0, options={"SymmetricMode": True}
        )
        effects = solver.solve(design.T @ (weight * response))
        log_mean = design @ effects

        # Only the types get exact errors. For the other terms, the errors of the pairs are what matters most.
        pair_weight = np.bincount(codes[:, _PAIR], weight)[codes[:, _PAIR]] + 1.0 / prior_variance[_PAIR]
        information = design.T @ (weight - weight**2 / pair_weight)
        information[term == _PAIR] = np.bincount(codes[:, _PAIR], weight)
        posterior_variance = 1.0 / (information + 1.0 / prior_variance[term])
        covariance = solver.solve(type_columns)[term == _TYPE]
        posterior_variance[term == _TYPE] = covariance.diagonal()
        n_determined = np.bincount(term, 1.0 - posterior_variance / prior_variance[term])
        prior_variance = (np.bincount(term, effects**2) + _PRIOR_SD**2) / (n_determined + 1.0)

    # The mean of the types' effects is not determined, so only their differences from it are tested.
    posterior_variance[term == _TYPE] += covariance.mean() - 2.0 * covariance.mean(axis=1)
    is_clear = effects**2 > _SIGNIFICANT_SE**2 * posterior_variance
    return np.split(effects, offsets[1:-1]), bool(is_clear[np.isin(term, [_TYPE, _VICTIM_ON_TYPE])].any())
