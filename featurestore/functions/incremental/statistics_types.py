"""Data classes that let training update each function's slowdown regression without rereading old activations.

`SufficientStats` holds the regression's normal equations. The regression is nonlinear, so they are computed from a
linear approximation around previously fitted parameters, the `LinearizationPoint`.

The equations cover only the functions that ran concurrently on the same node. Their parameters are absolute values,
not offsets from the linearisation point, so they remain a valid Gaussian approximation after that point moves.
"""

from dataclasses import dataclass, field, replace

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.functions.regression.covariates import PLACEBO, PRIOR_SD
from featurestore.functions.types import DurationModes, EstimatorOptions, TailEffects, slowdown_prior_precision

#: Standard deviation of the mean log duration between ordinary days. Drift is measured against it.
_DAILY_LEVEL_SD = 0.1
#: Prior standard deviations of a log baseline and a slowdown. They matter only for parameters without data.
_BASELINE_SD, _SLOWDOWN_SD = 10.0, EstimatorOptions().prior_sd

NO_CODES: Ints = np.zeros(0, np.int64)


@dataclass(frozen=True, slots=True, kw_only=True)
class LinearizationPoint:
    """The fitted parameters of one function, around which incremental training linearises the regression.

    A full fit provides them. The function is the victim, and the functions that slow it down are its aggressors.

    Attributes:
        victim: Function code of the victim.
        types: Node type codes, ascending.
        log_baselines: Log of the baseline duration in seconds on each node type.
        columns: Aggressor codes, ascending. The slowdown by any other function is 0.
        slowdown: Slowdown by each aggressor.
        se_factors: Ratio of the full fit's standard error to the incremental one, for each aggressor.
        noise: Standard deviation of the log duration.
        default_se_factor: The standard error ratio for all other functions.
        cluster_load_effect: Effect of the cluster load; see `covariates.cluster_load_effect`.
        end_corrected: Whether partitions are summarised with the end-of-run correction.
        modes: The modes of the duration, by which partitions scale their durations.
        tail: The full fit's effects on a share of the activations. Incremental training does not update them.
        node_doubt: How uncertain the nodes were in the full fit; see `VictimFit`.
    """

    victim: int
    types: Ints = field(default_factory=NO_CODES.copy)
    log_baselines: Floats = field(default_factory=lambda: np.zeros(0))
    columns: Ints = field(default_factory=NO_CODES.copy)
    slowdown: Floats = field(default_factory=lambda: np.zeros(0))
    se_factors: Floats = field(default_factory=lambda: np.zeros(0))
    noise: float
    default_se_factor: float = 1.0
    cluster_load_effect: Floats = field(default_factory=lambda: np.zeros(3))
    end_corrected: bool = False
    modes: DurationModes = field(default_factory=DurationModes)
    tail: TailEffects = field(default_factory=TailEffects)
    node_doubt: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class SufficientStats:
    """The normal equations (X'WX and X'Wy) of one function's regression, for one period or summed over many.

    The p = T + 2 m parameters are T log baselines, m slowdowns and m placebo effects, in that order.

    Attributes:
        types: Node type codes, ascending, shape (T,).
        columns: Aggressor codes, ascending, shape (m,).
        gram: Gram matrix, scaled to be a precision, shape (p, p).
        rhs: Right-hand side, shape (p,).
        rows: Number of activations.
        co_runners: Codes of all functions that overlapped with the victim, ascending, shape (k,).
        overlaps: Sum of the exposures to each co-runner, shape (k,).
        activations: Number of activations exposed to each co-runner, shape (k,).
        version: The victim's most recent version and resource limits.
        residual_sum: Weighted sum of the residuals of warm starts in the newest partition.
        residual_weight: Sum of the weights in `residual_sum`.
        os_kernels: Operating system releases on which the activations ran, sorted.
        kernel_information: The part of `information` from each of them. The rest is from unknown or retired kernels.
    """

    types: Ints = field(default_factory=NO_CODES.copy)
    columns: Ints = field(default_factory=NO_CODES.copy)
    gram: Floats = field(default_factory=lambda: np.zeros((0, 0)))
    rhs: Floats = field(default_factory=lambda: np.zeros(0))
    rows: float = 0.0
    co_runners: Ints = field(default_factory=NO_CODES.copy)
    overlaps: Floats = field(default_factory=lambda: np.zeros(0))
    activations: Floats = field(default_factory=lambda: np.zeros(0))
    version: str = ""
    residual_sum: float = 0.0
    residual_weight: float = 0.0
    os_kernels: tuple[str, ...] = ()
    kernel_information: Floats = field(default_factory=lambda: np.zeros(0))

    @property
    def slowdowns(self) -> slice:
        """The slice of the parameter vector that holds the slowdown caused by each aggressor function."""
        return slice(len(self.types), len(self.types) + len(self.columns))

    @property
    def placebos(self) -> slice:
        """The slice of the parameter vector that holds the placebo effects.

        A placebo effect is that of an aggressor's activity anywhere in the cluster. It reveals shared causes.
        """
        return slice(len(self.types) + len(self.columns), None)

    @property
    def information(self) -> float:
        """How precisely the data determines this function's slowdowns, as one number that grows with more data.

        It is the sum of the diagonal entries of X'WX that belong to the slowdown coefficients.
        """
        return float(self.gram.diagonal()[self.slowdowns].sum())

    @property
    def prior_precision(self) -> Floats:
        """The inverse variance of each parameter's normal prior, which acts as a ridge penalty, shape (p,)."""
        prior_sd = np.array([_BASELINE_SD, _SLOWDOWN_SD, PRIOR_SD[PLACEBO]])
        return np.repeat(prior_sd**-2.0, [len(self.types), len(self.columns), len(self.columns)])

    def prior_precision_at(self, point: LinearizationPoint) -> Floats:
        """Return `prior_precision` with the weaker penalties that apply to the large slowdowns of `point`."""
        precision, slowdown = self.prior_precision, lookup_by_code(point.columns, point.slowdown, self.columns, 0.0)
        precision[self.slowdowns] = slowdown_prior_precision(slowdown, _SLOWDOWN_SD)
        return precision

    @property
    def drift(self) -> float:
        """How far the function's latest durations deviate from the regression's predictions, or NaN without data.

        This is the mean residual of the newest training period, in standard deviations of the usual day-to-day
        variation.
        """
        if self.residual_weight <= 0:
            return float("nan")
        return float(
            self.residual_sum / self.residual_weight / np.sqrt(1 / self.residual_weight + _DAILY_LEVEL_SD**2)
        )


def parameter_indices(type_indices: Ints, column_indices: Ints, n_types: int, n_columns: int) -> Ints:
    """Return the positions in a regression's coefficient vector that belong to the given node types and aggressors.

    An aggressor is a function that may slow down the modelled one. The vector holds one baseline duration per node
    type (`n_types`), then one slowdown per aggressor (`n_columns`), then one control (placebo) coefficient per
    aggressor.
    """
    return np.concatenate([type_indices, n_types + column_indices, n_types + n_columns + column_indices])


def remap_codes(stats: SufficientStats, functions: Ints, types: Ints) -> SufficientStats:
    """Renumber the functions and node types in regression statistics.

    Function f becomes ``functions[f]``, and node type t becomes ``types[t]``.
    """
    type_order, column_order = np.argsort(types[stats.types]), np.argsort(functions[stats.columns])
    co_runner_order = np.argsort(functions[stats.co_runners])
    order = parameter_indices(type_order, column_order, len(stats.types), len(stats.columns))
    return replace(
        stats,
        types=types[stats.types][type_order],
        columns=functions[stats.columns][column_order],
        gram=stats.gram[np.ix_(order, order)],
        rhs=stats.rhs[order],
        co_runners=functions[stats.co_runners][co_runner_order],
        overlaps=stats.overlaps[co_runner_order],
        activations=stats.activations[co_runner_order],
    )


def lookup_by_code(codes: Ints, values: Floats, wanted: Ints, missing: float) -> Floats:
    """Return the value for each key in `wanted`, given sorted keys `codes` and their `values`.

    A key that is not in `codes` gets the value `missing`.
    """
    if not len(codes):
        return np.full(len(wanted), missing)
    index = np.minimum(np.searchsorted(codes, wanted), len(codes) - 1)
    return np.where(codes[index] == wanted, values[index], missing)
