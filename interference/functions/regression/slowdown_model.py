"""The nonlinear part of the regression: how exposures and slowdowns determine the duration of an activation.

The duration of activation i, relative to its duration without interference, is::

    factor_i = 1 + sum_b g(E_ib, S_b)
    g(E, S) = S E / (1 + S max(0, 1 - E))

E_ib is the exposure: the mean number of activations of aggressor b on the node while i ran. S_b is the slowdown. The
denominator is the exposure correction. It is needed because a slowdown lengthens the interval over which the exposure
is averaged. g equals S E at E = 1, and to first order in S.

On a full node, S is multiplied by a *strength* of at most 1. See the dilution in `features.saturation`.
"""

from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
from scipy.sparse import csr_array

from featurestore.array_types import Floats, Ints, Mask
from interference.functions.types import VictimDesign

#: Lower bound of a slowdown. Noise can make an estimate negative.
MIN_SLOWDOWN = -0.5
#: Lower bound of the duration factor, which keeps its logarithm finite.
MIN_FACTOR = 0.2


@dataclass(frozen=True)
class Exposures:
    """The exposures of a victim's activations to the aggressors in its regression.

    Attributes:
        matrix: Exposures with 64-bit indices, shape (n, m).
        end_counts: For each stored entry, the number of the aggressor's activations that were running just before the
            activation ended. None if unknown.
        strength: The mean strength during the activation, for each stored entry.
        end_strength: The strength just before the activation ended, likewise.
    """

    matrix: csr_array
    end_counts: Floats | None = None
    strength: Floats | float = 1.0
    end_strength: Floats | float = 1.0

    @cached_property
    def entry_rows(self) -> Ints:
        """The row index of each stored entry of the sparse matrix."""
        return np.repeat(np.arange(self.matrix.shape[0]), np.diff(self.matrix.indptr))

    def sum_rows(self, entries: Floats) -> Floats:
        """Sum `entries` per activation. It has one number per stored element of the activation-by-function matrix."""
        return _sum_by_index(self.entry_rows, entries, self.matrix.shape[0])

    def with_entries(self, entries: Floats) -> csr_array:
        """Return a copy of the sparse activation-by-function overlap matrix with `entries` as its stored values."""
        matrix = copy(self.matrix)  # A shallow copy skips the slow validation in the constructor.
        matrix.data = entries
        return matrix


@dataclass(frozen=True, slots=True)
class SlowdownTerms:
    """The factor by which co-runners lengthen each activation, and its derivatives, for given slowdowns.

    Attributes:
        factor: Duration relative to the duration without interference, shape (n,).
        jacobian: Derivative of the log factor with respect to the slowdowns, shape (n, m).
        slowdown: S times the strength, for each stored exposure.
        corrected_slowdown: S for each stored exposure to which the exposure correction applies, otherwise 0.
        correction: 1 / (1 + S max(0, 1 - E)) for each stored exposure.
    """

    factor: Floats
    jacobian: csr_array
    slowdown: Floats
    corrected_slowdown: Floats
    correction: Floats


def evaluate_slowdowns(exposures: Exposures, slowdowns: Floats, *, correct_exposure: bool) -> SlowdownTerms:
    """Compute each activation's factor and its derivatives for `slowdowns` of shape (m,)."""
    exposure = exposures.matrix.data
    slowdown = slowdowns[exposures.matrix.indices] * exposures.strength
    corrected_slowdown = slowdown * (exposure < 1.0) if correct_exposure else np.zeros(len(exposure))
    correction = 1.0 / (1.0 + corrected_slowdown * (1.0 - exposure))
    factor = np.maximum(1.0 + exposures.sum_rows(slowdown * exposure * correction), MIN_FACTOR)
    jacobian = exposures.with_entries(exposures.strength * exposure * correction**2 / factor[exposures.entry_rows])
    return SlowdownTerms(factor, jacobian, slowdown, corrected_slowdown, correction)


def count_overlaps(design: VictimDesign) -> tuple[Floats, Ints]:
    """Return, per function, the victim's summed exposure to it and the number of activations that overlapped it."""
    effective_overlaps = _sum_by_index(design.indices, design.values, design.functions)
    return effective_overlaps, np.bincount(design.indices[design.values > 0], minlength=design.functions)


def select_aggressors(effective_overlaps: Floats, min_overlaps: float, max_count: int) -> Ints:
    """Return the sorted codes of the co-runners that get their own coefficient, preferring the most overlap."""
    aggressors = np.flatnonzero(effective_overlaps >= min_overlaps)
    return np.sort(aggressors[np.argsort(-effective_overlaps[aggressors], kind="stable")[:max_count]])


def select_exposures(design: VictimDesign, rows: Ints, aggressors: Ints, *, pool_others: bool) -> Exposures:
    """Select the exposures of the activations `rows` (ascending) to the functions with the codes `aggressors`.

    `pool_others` adds a last column with the total exposure to all other functions, if that varies.
    """
    n = len(rows)
    m = len(aggressors)
    entry_rows = _positions(rows, len(design.execution)).repeat(np.diff(design.indptr))
    entry_columns = _positions(aggressors, design.functions)[design.indices]
    selected: Mask = (entry_rows >= 0) & (entry_columns >= 0)
    all_counts = np.zeros(len(design.values)) if design.end_counts is None else design.end_counts.astype(np.float64)
    row = entry_rows[selected]
    column = entry_columns[selected]
    exposure = design.values[selected]
    end_counts = all_counts[selected]

    if pool_others:
        others = np.flatnonzero((entry_rows >= 0) & (entry_columns < 0))
        pooled = _sum_by_index(entry_rows[others], design.values[others], n)
        if np.ptp(pooled) > 1e-9:
            exposed = np.flatnonzero(pooled)
            row_ends = np.searchsorted(row, exposed, side="right")
            pooled_counts = _sum_by_index(entry_rows[others], all_counts[others], n)
            row = np.insert(row, row_ends, exposed)
            column = np.insert(column, row_ends, m)
            exposure = np.insert(exposure, row_ends, pooled[exposed])
            end_counts = np.insert(end_counts, row_ends, pooled_counts[exposed])
            m += 1

    indptr = np.concatenate([[0], np.cumsum(np.bincount(row, minlength=n))])
    matrix = csr_array((exposure, column, indptr), shape=(n, m))
    exposures = Exposures(matrix, None if design.end_counts is None else end_counts)
    if design.saturation is None:
        return exposures
    strength, end_strength = measure_strength(design.saturation[rows], design.dilution)
    return replace(exposures, strength=strength[row], end_strength=end_strength[row])


def measure_strength(saturation: Floats, dilution: float) -> tuple[Floats, Floats]:
    """Return the mean and the final strength of each activation. The arguments are as in `VictimDesign`."""
    log_factor, derivative = saturation.T
    strength = np.exp(-dilution * log_factor)
    return strength, strength * (1.0 - derivative) ** dilution


def sum_design_rows(design: VictimDesign, entries: Floats) -> Floats:
    """Sum `entries`, which has one value per stored exposure of `design`, for each activation."""
    n = len(design.execution)
    return _sum_by_index(np.repeat(np.arange(n), np.diff(design.indptr)), entries, n)


def _sum_by_index(index: Ints, values: Floats, size: int) -> Floats:
    return np.bincount(index, values, size).astype(np.float64, copy=False)  # Empty input gives integers.


def _positions(selected: Ints, size: int) -> Ints:
    """Invert an index array: for each integer below `size`, return its position in `selected`, or -1 if absent."""
    positions = np.full(size, -1)
    positions[selected] = np.arange(len(selected))
    return positions
