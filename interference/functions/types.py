"""The inputs, options and results of the interference model.

Functions, nodes and node types are identified by integer codes. Times are in seconds, and slowdowns are fractions:
0.25 means 25 % longer. In shapes, n is the number of activations and F the number of functions in the cluster.
"""

from collections.abc import Mapping, Set
from dataclasses import dataclass, field, fields, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from featurestore.array_types import Counts, Floats, Ids, Ints, Mask

#: An estimate mostly reflects the prior if its standard error exceeds this fraction of the prior's. For two
#: aggressors that always run together, the fraction is about 0.8.
_MAX_SE_FRACTION = 0.5
#: A Newton step from few rows can overshoot towards a slowdown of -1, where every standard error looks small.
_MIN_INFORMATIVE = -0.9
#: A speed-up is implausible if it exceeds both this fraction and this many standard errors.
_MAX_SPEEDUP = 0.1
_MAX_SPEEDUP_SE = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class EstimatorOptions:
    """Hyperparameters of the regression and of the pair classification. The defaults suit any cluster.

    Attributes:
        min_rows: A victim with fewer successful activations is not fitted.
        max_rows: A victim with more activations is subsampled evenly, which bounds time and memory.
        min_overlaps: Effective overlaps that a pair needs before its own data can decide its status.
        min_effect: Smallest slowdown that counts as interference.
        false_discovery: Benjamini-Hochberg level for interference.
        placebo_level: False discovery rate of the placebo test.
        interval: Probability mass of the reported interval.
        column_overlaps: Co-runners with fewer effective overlaps share one pooled column.
        placebo_overlaps: A co-runner gets a placebo column if its effective overlaps times the victim's number of
            nodes reach this value. With fewer overlaps in the whole cluster, the placebo's prior holds it near zero.
        max_columns: Maximum number of co-runners with their own column.
        huber: Residuals beyond this many standard deviations are down-weighted.
        prior_sd: Standard deviation of the weak normal prior on log(1 + slowdown).
        stretch: Whether to correct for the fact that a slowdown stretches the activation, and with it the interval
            over which overlaps are averaged. See the exposure correction in `regression.slowdown_model`.
        pseudo: Weight, in coefficients, of the prior guess of a random effect's variance.
        common_sd: Standard deviation of an error that all slowdowns of one victim share.
        blocks: Number of time blocks for cluster-robust errors.
        iterations: Maximum number of IRLS iterations.
        pooled: Whether the fit will be pooled with those of other slices of time.
        samples_rows: Whether a frequent victim is fitted on the rows that `regression.row_sampling` chooses.
        valley_se: Standard errors by which the density between two modes of the duration must fall.
        tolerance: The iterations stop when every step is below this fraction of its standard error. It can be large,
            because `coefficient_estimation` takes another Newton step.
    """

    min_rows: int = 20
    max_rows: int = 200_000
    min_overlaps: float = 30.0
    min_effect: float = 0.05
    false_discovery: float = 0.10
    placebo_level: float = 0.01
    interval: float = 0.90
    column_overlaps: float = 2.0
    placebo_overlaps: float = 30.0
    max_columns: int = 400
    huber: float = 2.0
    prior_sd: float = 1.0
    stretch: bool = True
    pseudo: float = 4.0
    common_sd: float = 0.015
    blocks: int = 24
    iterations: int = 25
    pooled: bool = False
    samples_rows: bool = False
    valley_se: float = 2.5
    tolerance: float = 0.5

    def for_pooling(self) -> EstimatorOptions:
        """Return the options for one of several slices.

        They admit less data, because it adds up over the slices. The solver stops earlier.
        """
        return replace(
            self,
            pooled=True,
            min_rows=self.min_rows // 2,
            column_overlaps=self.column_overlaps / 3,
            placebo_overlaps=self.placebo_overlaps / 3,
            valley_se=1.5,
            tolerance=1.0,
        )


def slowdown_prior_precision(slowdown: Floats, prior_sd: float) -> Floats:
    """Return the ridge penalty on each slowdown that pulls on it like a normal prior on log(1 + slowdown).

    A fixed penalty would shrink large slowdowns, because the data determines only their logarithm well.
    """
    size = np.maximum(slowdown, 1e-9)
    return np.log1p(size) / (size * (1.0 + size) * prior_sd**2)


def is_informative(slowdown: Floats, se: Floats, options: EstimatorOptions) -> Mask:
    """Return a mask of the slowdown estimates that are precise enough to use.

    Their standard error must be small compared with the prior's standard deviation.
    """
    is_precise = se**2 * slowdown_prior_precision(slowdown, options.prior_sd) < _MAX_SE_FRACTION**2
    return np.asarray(is_precise & (slowdown > _MIN_INFORMATIVE), np.bool_)


def is_implausible_speedup(estimate: Floats, error: Floats) -> Mask:
    """Flag the estimates of log(1 + slowdown) that claim an implausibly large speed-up from sharing a node.

    Such an estimate shows that the model does not apply, for example when one function invokes the other and waits.
    """
    return np.asarray(estimate < -np.maximum(_MAX_SPEEDUP, _MAX_SPEEDUP_SE * error), np.bool_)


@dataclass(frozen=True, slots=True)
class ClusterConcurrency:
    """The mean number of activations that ran anywhere in the cluster during each of a victim's activations.

    Attributes:
        total: Mean over all functions together, shape (n,).
        columns: Codes of the functions in `per_function`, ascending, shape (c,).
        per_function: Mean for each of these functions, shape (n, c).
    """

    total: Floats
    columns: Ints
    per_function: NDArray[np.floating[Any]]


@dataclass(frozen=True, slots=True, kw_only=True)
class VictimDesign:
    """The regression input for one function (the victim): its durations and its overlaps with other functions.

    The rows are its successful activations on known nodes.

    Exposures count all co-runners on the node, including failed ones. The exposure to the victim's own function
    counts its other activations.

    Attributes:
        victim: Function code of the victim.
        functions: Number of functions, F.
        execution: Duration without initialisation and without waits for callees, shape (n,).
        start: Start time since the epoch, shape (n,).
        end: End time since the epoch, shape (n,).
        cold: Whether each activation was a cold start, shape (n,).
        node: Node code, shape (n,).
        node_type: Node type code, shape (n,).
        indptr: Row offsets of the exposure matrix, which has shape (n, F) and CSR format.
        indices: Function code of each stored exposure.
        values: The stored exposures.
        throttled: CPU throttling between 0 and 1, NaN where unknown, shape (n,).
        pressure: Memory pressure between 0 and 1, NaN where unknown, shape (n,).
        startups: Mean number of runtimes that were starting on the node, shape (n,).
        version: Code of the version, image and limits, shape (n,). None if there is only one.
        concurrency: Cluster-wide concurrency. Without it there is no placebo test.
        end_counts: For each stored exposure, the number of the function's activations that were running just before
            the activation ended. Without it there is no end-of-run correction.
        saturation: Log of the factor by which a full node lengthened each activation, and its derivative with respect
            to the log duration, shape (n, 2). None if nodes are never full.
        node_draws: Equally likely nodes of each activation, shape (n, n_draws). None if `node` is certain.
        dilution: See `features.saturation.NodeCapacity`.
        input_size: Log size of each input as the rest of its request shows it, or NaN, shape (n,).
        meets_own_request: See `features.exposure.Exposure`, shape (n,). Both are None without recorded parents.
        work_share: The share of its duration in which each function does not wait for a callee, shape (F,).
            Exposures count only that time, but fitted slowdowns refer to one running activation.
    """

    victim: int
    functions: int
    execution: Floats
    start: Floats
    end: Floats
    cold: Mask
    node: Ints
    node_type: Ints
    indptr: Ints
    indices: Ints
    values: Floats
    throttled: Floats | None = None
    pressure: Floats | None = None
    startups: Floats | None = None
    version: Ints | None = None
    concurrency: ClusterConcurrency | None = None
    end_counts: Counts | Floats | None = None
    saturation: Floats | None = None
    node_draws: Ids | None = None
    dilution: float = 0.0
    input_size: Floats | None = None
    meets_own_request: Mask | None = None
    work_share: Floats | float = 1.0

    def work_share_of(self, functions: Ints) -> Floats:
        """Return the `work_share` of the given function codes."""
        return np.broadcast_to(self.work_share, self.functions)[functions]


@dataclass(frozen=True, slots=True)
class TailEffects:
    """The evidence that aggressors slow down only a share of a function's activations.

    Attributes:
        aggressors: Function codes, shape (m,).
        values: Shape (m, 4). The first column is the log likelihood ratio of such an effect. The others assume that
            it exists: the mean and standard deviation of the log of the mean slowdown that it adds, and the increase
            of the log of the 95th percentile of the duration.
        log_likelihood: The log likelihood ratio on the grid of `tail_effects`, shape (m, n_slowdowns, n_shares).
        p95_shifts: The increase of the log of the 95th percentile at each point of that grid.
    """

    aggressors: Ints = field(default_factory=lambda: np.zeros(0, np.int64))
    values: Floats = field(default_factory=lambda: np.zeros((0, 4)))
    log_likelihood: Floats = field(default_factory=lambda: np.zeros(0))
    p95_shifts: Floats = field(default_factory=lambda: np.zeros(0))

    def select(self, rows: Mask) -> TailEffects:
        """Return the evidence on some of the aggressors."""
        return TailEffects(self.aggressors[rows], self.values[rows], self.log_likelihood[rows], self.p95_shifts)


@dataclass(frozen=True, slots=True, kw_only=True)
class PartialEstimates:
    """Estimates of one victim's log(1 + slowdown), each from a part of its activations. All shapes are (e,).

    Attributes:
        aggressors: Function codes.
        node_types: The code of the node type, or -1 if it is unknown or the estimate is not limited to one.
        estimate: The estimates.
        precision: Their inverse variances.
    """

    aggressors: Ints = field(default_factory=lambda: np.zeros(0, np.int64))
    node_types: Ints = field(default_factory=lambda: np.zeros(0, np.int64))
    estimate: Floats = field(default_factory=lambda: np.zeros(0))
    precision: Floats = field(default_factory=lambda: np.zeros(0))

    def select(self, rows: Mask) -> PartialEstimates:
        """Return some of the estimates."""
        return PartialEstimates(**{spec.name: getattr(self, spec.name)[rows] for spec in fields(self)})


@dataclass(frozen=True, slots=True, kw_only=True)
class _SlowdownFit:
    """The estimated slowdowns of one function (the victim) by other functions (aggressors). Unknown values are NaN.

    Arrays of shape (a,) have one entry per aggressor: all functions in a `VictimFit`, and only the co-runners in a
    `SparseFit`. Arrays of shape (m,) cover the aggressors that had their own column in the regression.
    Durations with several modes are scaled to the main mode.

    Attributes:
        victim: Function code of the victim.
        rows: Number of activations with a known duration, before subsampling.
        reason: Why the regression with its controls was not fitted. Empty if it was. The columns of such a victim
            only inform predictions.
        slowdown: Estimated slowdown before empirical Bayes shrinkage, shape (a,).
        se: Its standard error, shape (a,).
        placebo: Effect on the log duration of one more activation of the aggressor on any node, shape (a,).
        placebo_se: Its standard error, shape (a,).
        effective_overlaps: Sum of the exposures, shape (a,).
        activations: Number of exposed activations, shape (a,).
        inflation: Factor by which clustered errors increased the variance, shape (a,).
        columns: Function codes of the regression's columns, shape (m,).
        log_slowdown: Their log(1 + slowdown), including uninformative estimates, shape (m,). The likelihood is
            closest to normal on this scale.
        precision: Inverse covariance of these values with the covariates marginalised, shape (m, m).
        prior_precision: The part of its diagonal that comes from the weak prior on the slowdowns, shape (m,).
        rare: The co-runners that met the victim too rarely for a column.
        baselines: Duration without interference, by node type code.
        noise: Standard deviation of the log duration.
        drift: Mean residual of the newest time block, divided by its standard error.
        covariate_effects: Standard deviation of each covariate group's contribution to the log duration.
        end_corrected: Whether the end-of-run correction was applied.
        tail: Effects on a share of the activations, which `slowdown` does not include.
        node_doubt: Share of the draws of the activations' nodes that differ from the most likely node.
        nodes_by_type: Number of the nodes on which the victim ran, by node type code.
        direct: The result of `regression.direct_comparison` for the durations without their slow modes.
        direct_tail: The same for the slowest runs, with their modes. It can show a tail effect.
        by_node_type: The slowdowns on each node type. Empty if the victim ran on only one.
    """

    victim: int
    rows: int
    reason: str
    slowdown: Floats
    se: Floats
    placebo: Floats
    placebo_se: Floats
    effective_overlaps: Floats
    activations: Ints
    inflation: Floats
    columns: Ints
    log_slowdown: Floats
    precision: Floats
    prior_precision: Floats = field(default_factory=lambda: np.zeros(0))
    rare: PartialEstimates = field(default_factory=PartialEstimates)
    baselines: Mapping[int, float] = field(default_factory=dict)
    noise: float = float("nan")
    drift: float = float("nan")
    covariate_effects: Mapping[str, float] = field(default_factory=dict)
    end_corrected: bool = False
    tail: TailEffects = field(default_factory=TailEffects)
    node_doubt: float = 0.0
    nodes_by_type: Mapping[int, int] = field(default_factory=dict)
    direct: PartialEstimates = field(default_factory=PartialEstimates)
    direct_tail: PartialEstimates = field(default_factory=PartialEstimates)
    by_node_type: PartialEstimates = field(default_factory=PartialEstimates)


@dataclass(frozen=True, slots=True, kw_only=True)
class VictimFit(_SlowdownFit):
    """One function's regression result, with an array element for every function in the cluster.

    The per-aggressor arrays are indexed by function code, shape (F,).
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class SparseFit(_SlowdownFit):
    """One function's regression result, with array elements only for the functions that it overlapped with.

    Compared with `VictimFit`, this saves memory in large clusters.

    Attributes:
        functions: Number of functions, F.
        co_runners: Function codes of the co-runners, ascending, shape (a,).
    """

    functions: int
    co_runners: Ints


#: The per-aggressor fields of a fit, with their values for a function that never overlapped with the victim.
PER_AGGRESSOR_DEFAULTS: Mapping[str, float] = {
    **dict.fromkeys(("slowdown", "se", "placebo", "placebo_se"), float("nan")),
    "effective_overlaps": 0.0,
    "activations": 0,
    "inflation": 1.0,
}
_PER_VICTIM_FIELDS = tuple(spec.name for spec in fields(VictimFit) if spec.name not in PER_AGGRESSOR_DEFAULTS)


def to_sparse_fit(fit: VictimFit | SparseFit) -> SparseFit:
    """Convert a regression result to a `SparseFit` by dropping the functions about which it has no data."""
    if isinstance(fit, SparseFit):
        return fit
    has_data = (fit.effective_overlaps > 0) | (fit.activations > 0)
    for estimates in (fit.slowdown, fit.se, fit.placebo, fit.placebo_se):
        has_data |= np.isfinite(estimates)
    has_data[fit.columns] = True
    co_runners = np.flatnonzero(has_data)
    values: dict[str, Any] = {name: getattr(fit, name) for name in _PER_VICTIM_FIELDS}
    values |= {name: getattr(fit, name)[co_runners] for name in PER_AGGRESSOR_DEFAULTS}
    return SparseFit(functions=len(fit.slowdown), co_runners=co_runners, **values)


@dataclass(frozen=True, slots=True)
class RelatedPairs:
    """The functions that work on the same requests.

    Attributes:
        pairs: Pairs of function codes that only timing relates, in both orders. None of their overlaps is evidence.
        calls: The (caller, callee) pairs among them.
        linked: The pairs that recorded parents relate. Their overlaps across requests are evidence.
    """

    pairs: Set[tuple[int, int]] = frozenset()
    calls: Set[tuple[int, int]] = frozenset()
    linked: Set[tuple[int, int]] = frozenset()


NO_RELATED_PAIRS = RelatedPairs()
