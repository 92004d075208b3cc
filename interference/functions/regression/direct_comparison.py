"""Compare a victim's runs on an aggressor's node with its runs elsewhere, at equal overlap in the whole cluster.

The regression's placebo is linear and has a narrow prior, so a strong shared cause can leak into a slowdown. This
comparison assumes no form for the shared cause, because it only compares runs within a *stratum*: those during which
about equally many activations of the aggressor ran on any node.

The victim's own runs count only if they were running at its start. If requests go to the pods in turn, only the long
runs meet the next one, which would look like a slowdown however many runs there are.

References:
    Cochran, Biometrics 24 (1968) 295, for stratification. Robinson, Econometrica 56 (1988) 931, for the estimate.
"""

import numpy as np

from featurestore.array_types import Floats, Ints
from interference.functions.regression.coefficient_estimation import RegressionEstimate
from interference.functions.regression.slowdown_model import Exposures, evaluate_slowdowns
from interference.functions.types import PartialEstimates, VictimDesign

#: Strata are this wide, in activations. The last one has no upper end.
_STRATUM_WIDTH = 0.25
_STRATA = 64
#: A stratum with fewer runs cannot show their noise.
_MIN_STRATUM_ROWS = 8
#: The differences in exposure must amount to this many full overlaps.
_MIN_CONTRAST = 2.0
#: The smallest slowdown from which the shape of an aggressor's effect is computed.
_MIN_SLOWDOWN = 1e-3
#: A run above this quantile of the residuals is slow.
_SLOW_QUANTILE = 0.9


def compare_directly(
    design: VictimDesign,
    rows: Ints,
    exposures: Exposures,
    estimate: RegressionEstimate,
    aggressors: Ints,
    *,
    stretch: bool,
    modes: Floats | None = None,
) -> PartialEstimates:
    """Estimate log(1 + slowdown) for each aggressor that ran both next to the victim and elsewhere.

    Args:
        design: The victim's data, with the cluster-wide concurrency.
        rows: The n rows of the regression.
        exposures: Its exposures, shape (n, m).
        estimate: Its result, with which the other aggressors' effects are removed.
        aggressors: The function codes of the first columns.
        stretch: See `EstimatorOptions`.
        modes: Each run's distance from the main mode. With it, only the slowest runs are compared, for a tail effect.
    """
    assert design.concurrency is not None
    slowdown = np.maximum(estimate.slowdown, _MIN_SLOWDOWN)
    terms = evaluate_slowdowns(exposures, slowdown, correct_exposure=stretch)
    added = terms.slowdown * exposures.matrix.data * terms.correction
    own_effects = exposures.with_entries(-np.log1p(-added / terms.factor[exposures.entry_rows]))
    tested, columns, in_cluster = np.intersect1d(aggressors, design.concurrency.columns, True, return_indices=True)
    concurrency = design.concurrency.per_function[np.ix_(rows, in_cluster)]
    is_own = tested == design.victim
    running_anywhere, running_nearby = _count_running(design, rows) if is_own.any() else np.zeros((2, len(rows)))
    concurrency[:, is_own] = 1.0 + running_anywhere[:, None]
    row, pair = np.nonzero(concurrency > 0)
    if not len(row):
        return PartialEstimates()

    anywhere = concurrency[row, pair].astype(np.float64)
    level = np.minimum(np.ceil(anywhere / _STRATUM_WIDTH - 0.01), _STRATA - 1).astype(np.int64)
    stratum = pair * _STRATA + level
    size = np.bincount(stratum)[stratum]
    anywhere -= np.bincount(stratum, anywhere)[stratum] / size
    spread = np.bincount(stratum, anywhere**2)[stratum] + 1e-6

    def adjust(values: Floats) -> Floats:
        """Remove a straight line in the cluster-wide concurrency from the values of each stratum."""
        mean = np.bincount(stratum, values)[stratum] / size
        slope = np.bincount(stratum, values * anywhere)[stratum] / spread
        return np.asarray(values - mean - slope * anywhere)

    own_effect = own_effects[row, columns[pair]]
    nearby = np.where(is_own[pair], running_nearby[row], exposures.matrix[row, columns[pair]])
    contrast = adjust(nearby) * (size >= _MIN_STRATUM_ROWS)
    residual = estimate.residual + np.log(estimate.factor / terms.factor) + (0.0 if modes is None else modes)
    outcome = residual[row] + own_effect
    if modes is not None:
        outcome = np.maximum(outcome - np.quantile(residual, _SLOW_QUANTILE), 0.0)
    outcome = adjust(outcome)
    score = contrast * outcome
    # A few outliers would inflate their own variance, so they get that of their stratum.
    square = outcome**2 if modes is None else np.bincount(stratum, outcome**2)[stratum] / size
    response = np.bincount(pair, contrast * own_effect, len(tested)) / np.log1p(slowdown[columns])
    variance = np.bincount(pair, contrast**2 * square, len(tested))
    is_usable = (np.bincount(pair, contrast**2, len(tested)) >= _MIN_CONTRAST) & (response > 0) & (variance > 0)
    share = design.work_share_of(tested[is_usable])
    return PartialEstimates(
        aggressors=tested[is_usable],
        node_types=np.full(is_usable.sum(), -1),
        estimate=np.bincount(pair, score, len(tested))[is_usable] / response[is_usable] * share,
        precision=(response[is_usable] / share) ** 2 / variance[is_usable],
    )


def _count_running(design: VictimDesign, rows: Ints) -> Floats:
    """Count the victim's other runs at the start of some runs, in the cluster and on their node. Shape (2, n)."""
    counts = []
    for place in (0, design.node):
        offset = place * (design.end.max() - design.start.min() + 1.0) - design.start.min()
        start, end = design.start + offset, design.end + offset
        n_started, n_ended = (np.searchsorted(np.sort(times), start[rows], "right") for times in (start, end))
        counts.append(n_started - n_ended - (end > start)[rows])
    return np.array(counts, np.float64)
