"""Compare a candidate model with the previous one on held-out activations that neither was trained on.

Only the slowdowns are compared. Each victim's baseline duration (by node, and cold or warm) and its noise are
estimated from the hold-out itself, in the same way for both models. An activation's score is its log predictive
density under Student's t distribution, which tolerates outliers. Scores are compared in pairs, with standard errors
clustered by node-hour.

References:
    Gneiting and Raftery, J. Am. Statist. Assoc. 102 (2007) 359 (the score).
    Lange, Little and Taylor, J. Am. Statist. Assoc. 84 (1989) 881 (the t distribution).
    Diebold and Mariano, J. Bus. Econ. Statist. 13 (1995) 253 (the paired comparison).
"""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from scipy import sparse, special, stats

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import (
    CHUNK_ROWS,
    factorize_rows,
    to_codes,
    to_floats,
    to_ints,
    to_mask,
    to_micros,
    unique_strings,
)
from featurestore.features.activation_arrays import Activations
from featurestore.features.exposure import sweep_exposure
from featurestore.holdout_split import HOLDOUT_BLOCK_US, hash_nodes, is_holdout
from featurestore.numeric.quantiles import grouped_quantiles

BETTER, EQUIVALENT, WORSE, CHANGED, NOT_COMPARED = "better", "level", "worse", "changed", "none"

#: With a smaller hold-out, the models are not compared.
MIN_BLOCKS, MIN_ACTIVATIONS = 6, 200
#: One-sided significance level for calling a candidate better or worse.
SIGNIFICANCE_LEVEL = 0.01
#: A worse candidate must also lose this share of the previous model's gain over assuming no interference, and at
#: least this much log density.
_RELATIVE_MARGIN, _MIN_MARGIN = 0.05, 0.001
#: If a worse candidate is better in this most recent share of the hold-out, at this level, the cluster has changed.
_RECENT_SHARE, _CHANGE_SIGNIFICANCE_LEVEL = 0.25, 0.05
#: Minimum number of activations from which a baseline duration is estimated.
_MIN_GROUP_SIZE = 5
_DEGREES_OF_FREEDOM = 4.0
_MIN_SCALE = 0.01


@dataclass(frozen=True, slots=True)
class Holdout:
    """Held-out activations, with one element or row per activation.

    Attributes:
        victim: Function code.
        node: Node code.
        block: Code of the node-hour.
        hour: Hours since the epoch.
        cold: Whether the activation was a cold start.
        execution: Duration in seconds, greater than zero.
        exposure: Exposure to each function.
    """

    victim: Ints
    node: Ints
    block: Ints
    hour: Ints
    cold: Mask
    execution: Floats
    exposure: sparse.csr_matrix


@dataclass(frozen=True, slots=True)
class HoldoutResult:
    """The result of comparing two models. The numeric fields are stored in the model's record under these names.

    Attributes:
        verdict: `BETTER`, `EQUIVALENT`, `WORSE`, `CHANGED` (worse overall, but better recently) or
            `NOT_COMPARED`.
        blocks: Number of node-hours.
        runs: Number of activations.
        candidate: Mean log density of the candidate.
        before: Mean log density of the previous model.
        constant: Mean log density if no interference is assumed.
        difference: `candidate` minus `before`.
        error: Standard error of the difference.
    """

    verdict: str
    blocks: int = 0
    runs: int = 0
    candidate: float = float("nan")
    before: float = float("nan")
    constant: float = float("nan")
    difference: float = float("nan")
    error: float = float("nan")


def holdout_mask(activations: Activations) -> Mask:
    """Return which activations ended in a node-hour that is kept out of training to compare models."""
    held_out = np.zeros(len(activations), bool)
    node_hash = np.append(hash_nodes(activations.nodes.to_pylist()), np.uint64(0))
    for first in range(0, len(activations), CHUNK_ROWS):
        rows = slice(first, first + CHUNK_ROWS)
        node = activations.node[rows]
        held_out[rows] = is_holdout(node_hash[node], activations.end[rows]) & (node >= 0)
    return held_out


def compare_models(activations: pa.Table, candidate: pa.Table, previous: pa.Table) -> HoldoutResult:
    """Test whether a new model predicts the durations of held-out activations better than the previous one.

    Args:
        activations: All activations that touch a held-out block, as read from the store. The successful ones that lie
            entirely within their block are scored, and the others count as co-runners.
        candidate: Pair table of the new model.
        previous: Pair table of the model that it would replace.
    """
    functions = unique_strings(activations["function"])
    holdout = _build_holdout(activations, functions)
    return compare_slowdowns(holdout, _slowdown_matrix(candidate, functions), _slowdown_matrix(previous, functions))


def compare_slowdowns(holdout: Holdout, candidate: sparse.csr_matrix, previous: sparse.csr_matrix) -> HoldoutResult:
    """Test which of two victim-by-aggressor slowdown matrices predicts the held-out durations better.

    Missing and NaN entries count as zero.
    """
    _, group = factorize_rows(holdout.victim, holdout.node, holdout.cold.astype(np.int64))
    usable = np.bincount(group)[group] >= _MIN_GROUP_SIZE
    block, hour = holdout.block[usable], holdout.hour[usable]
    n_activations, n_blocks = int(usable.sum()), len(np.unique(block))
    if n_blocks < MIN_BLOCKS or n_activations < MIN_ACTIVATIONS:
        return HoldoutResult(NOT_COMPARED, n_blocks, n_activations)

    def residuals(log_factor: Floats | float) -> Floats:
        log_baseline = (np.log(holdout.execution) - log_factor)[usable]
        return log_baseline - _group_median(log_baseline, group[usable])

    # For a t distribution, the median absolute residual is the scale times the 75 % quantile.
    spread = _group_median(np.abs(residuals(0.0)), holdout.victim[usable])
    scale = np.fmax(spread / special.stdtrit(_DEGREES_OF_FREEDOM, 0.75), _MIN_SCALE)
    candidate_score, previous_score, constant_score = (
        stats.t.logpdf(residuals(log_factor), _DEGREES_OF_FREEDOM, scale=scale)
        for log_factor in (_log_factor(holdout, candidate), _log_factor(holdout, previous), 0.0)
    )

    gain = candidate_score - previous_score
    difference, error, p_value = paired_test(gain, block)
    margin = max(_MIN_MARGIN, _RELATIVE_MARGIN * float(np.mean(previous_score - constant_score)))
    verdict = EQUIVALENT
    if difference < -margin and p_value < SIGNIFICANCE_LEVEL:
        recent = hour >= np.quantile(np.unique(hour), 1 - _RECENT_SHARE)
        _, _, recent_p_value = paired_test(gain[recent], block[recent])
        verdict = CHANGED if 1 - recent_p_value < _CHANGE_SIGNIFICANCE_LEVEL else WORSE
    elif difference > 0 and 1 - p_value < SIGNIFICANCE_LEVEL:
        verdict = BETTER
    return HoldoutResult(
        verdict,
        blocks=n_blocks,
        runs=n_activations,
        candidate=float(candidate_score.mean()),
        before=float(previous_score.mean()),
        constant=float(constant_score.mean()),
        difference=difference,
        error=error,
    )


def paired_test(differences: Floats, block: Ints) -> tuple[float, float, float]:
    """Test whether the differences between two models' per-activation scores have a negative mean.

    Activations with the same `block` (one node in one hour) are correlated, so the standard error is clustered by it.

    Returns:
        The mean, its standard error, and the one-sided p-value. With fewer than three blocks, the error is NaN and
        the p-value is 0.5.
    """
    if len(differences) == 0:
        return float("nan"), float("nan"), 0.5
    blocks, code = np.unique(block, return_inverse=True)
    mean, n_blocks = float(np.mean(differences)), len(blocks)
    if n_blocks < 3:
        return mean, float("nan"), 0.5
    sums = np.bincount(code, weights=differences - mean)
    error = float(np.sqrt(np.sum(sums**2) * n_blocks / (n_blocks - 1)) / len(differences))
    if error == 0:
        return mean, 0.0, 0.5 if mean == 0 else float(mean > 0)
    return mean, error, float(stats.t.cdf(mean / error, n_blocks - 1))


def _log_factor(holdout: Holdout, slowdowns: sparse.csr_matrix) -> Floats:
    """Return the log of the factor by which a model expects co-runners to lengthen each activation."""
    row = np.repeat(np.arange(len(holdout.victim)), np.diff(holdout.exposure.indptr))
    slowdown = np.nan_to_num(np.asarray(slowdowns[holdout.victim[row], holdout.exposure.indices]).ravel())
    exposure = holdout.exposure.data
    effect = slowdown * exposure / (1.0 + slowdown * np.maximum(0.0, 1.0 - exposure))
    log_factor: Floats = np.log(np.maximum(1.0 + np.bincount(row, effect, len(holdout.victim)), 0.2))
    return log_factor


def _group_median(values: Floats, group: Ints) -> Floats:
    """Return, for each element of `values`, the median of all elements that have the same `group` label."""
    medians: Floats = grouped_quantiles(group, values, int(group.max()) + 1, (0.5,))[group, 0]
    return medians


def _build_holdout(activations: pa.Table, functions: pa.Array) -> Holdout:
    node = to_codes(activations["node"], unique_strings(activations["node"])).astype(np.int64)
    hour, function = to_ints(activations["hour"], -1), to_codes(activations["function"], functions)
    start, end = to_micros(activations["start"]), to_micros(activations["end"])
    seconds = to_floats(activations["latency_ms"]) / 1000
    _, block = factorize_rows(node, hour)
    exposure = sweep_exposure(block.astype(np.int32), start, end, function, functions=len(functions))
    matrix = sparse.csr_matrix((exposure.values, exposure.indices, exposure.indptr), (len(start), len(functions)))

    within_block = (start // HOLDOUT_BLOCK_US == hour) & (end // HOLDOUT_BLOCK_US == hour)
    is_scored = to_mask(activations["success"]) & within_block & (seconds > 0)
    matrix_rows = np.flatnonzero(is_scored[exposure.rows])
    rows = exposure.rows[matrix_rows]
    return Holdout(
        victim=function[rows].astype(np.int64),
        node=node[rows],
        block=block[rows],
        hour=hour[rows],
        cold=to_mask(activations["cold"])[rows],
        execution=seconds[rows],
        exposure=matrix[matrix_rows],
    )


def _slowdown_matrix(pairs: pa.Table, functions: pa.Array) -> sparse.csr_matrix:
    """Convert a model's table of slowdowns to a sparse victim-by-aggressor matrix.

    Only the rows that apply to all node types are used.
    """
    pairs = pairs.filter(pc.equal(pairs["node_type"].cast(pa.string()), ""))
    victim, aggressor = to_codes(pairs["victim"], functions), to_codes(pairs["aggressor"], functions)
    slowdown = to_floats(pairs["slowdown"])
    valid = (victim >= 0) & (aggressor >= 0) & np.isfinite(slowdown)
    return sparse.csr_matrix((slowdown[valid], (victim[valid], aggressor[valid])), (len(functions), len(functions)))
