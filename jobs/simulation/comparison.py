"""The difference in latency between two simulated policies, with a confidence interval.

The interval covers two sources of noise. The scheduler breaks ties at random, which is repeated with several seeds.
The replayed period is only a sample of the cluster's load, which a jackknife over time blocks accounts for (Künsch,
1989). Both policies see the same seeds and blocks, so the differences are paired. The interval does not cover errors
in the slowdowns that the replay assumes.
"""

import math
from dataclasses import dataclass
from typing import Final, Literal

import numpy as np
from scipy import stats

from featurestore.array_types import Floats

Statistic = Literal["mean", "p95"]
Verdict = Literal["faster", "slower", "within_noise", "not_comparable"]

STATISTICS: Final[tuple[Statistic, ...]] = ("mean", "p95")
CONFIDENCE: Final = 0.95
_BLOCKS: Final = 10
#: A smaller difference is a rounding error.
_TOLERANCE: Final = 1e-6


@dataclass(frozen=True, slots=True)
class Comparison:
    """The relative latency of the policy ``advised`` minus that of another policy.

    Attributes:
        policy: The other policy.
        statistic: The statistic of the relative latency that is compared.
        difference: The mean difference over the seeds. It is negative if ``advised`` is faster.
        low: Lower end of the 95 % confidence interval.
        high: Upper end of the interval.
        verdict: Whether ``advised`` is faster or slower. It is ``within_noise`` if the interval contains zero, and
            ``not_comparable`` if too few activations were served to compute the statistic.
    """

    policy: str
    statistic: Statistic
    difference: float
    low: float
    high: float
    verdict: Verdict


def jackknife_latency(latency: Floats) -> Floats:
    """Compute the `STATISTICS` of one replay, first from all activations and then without each time block.

    Args:
        latency: Relative latency of each activation in order of arrival, infinite if it was never served. The mean
            excludes those activations.

    Returns:
        The statistics, shape (n_statistics, 1 + n_blocks). They are not finite if too few activations were served.
    """
    edges = np.linspace(0, len(latency), min(_BLOCKS, len(latency)) + 1).astype(np.int64)
    result = np.full((len(STATISTICS), len(edges)), np.nan)
    for column, omitted in enumerate((slice(0), *map(slice, edges[:-1], edges[1:]))):
        sample = np.delete(latency, omitted)
        if (served := np.isfinite(sample)).any():
            result[:, column] = sample[served].mean(), np.quantile(sample, 0.95, method="higher")
    return result


def compare_policies(policy: str, advised: Floats, other: Floats) -> list[Comparison]:
    """Compare the policy ``advised`` with another one in each of the `STATISTICS`.

    Args:
        policy: Name of the other policy.
        advised: The results of `jackknife_latency` for two or more seeds, shape (n_seeds, n_statistics,
            1 + n_blocks).
        other: The other policy's results for the same seeds.
    """
    comparisons = []
    for index, statistic in enumerate(STATISTICS):
        if not (np.isfinite(advised[:, index]).all() and np.isfinite(other[:, index]).all()):
            comparisons.append(Comparison(policy, statistic, math.nan, math.nan, math.nan, "not_comparable"))
            continue
        differences = advised[:, index] - other[:, index]
        difference, margin = float(differences[:, 0].mean()), _compute_margin(differences)
        verdict: Verdict = "within_noise"
        if abs(difference) > margin + _TOLERANCE:
            verdict = "faster" if difference < 0 else "slower"
        comparisons.append(
            Comparison(policy, statistic, difference, difference - margin, difference + margin, verdict)
        )
    return comparisons


def _compute_margin(differences: Floats) -> float:
    """Return half the width of a t interval, with the degrees of freedom from the Welch-Satterthwaite equation."""
    by_seed, by_block = differences[:, 0], differences[:, 1:].mean(axis=0)
    degrees = np.array([len(by_seed), len(by_block)]) - 1
    variances = np.array([by_seed.var(ddof=1) / len(by_seed), by_block.var() * (len(by_block) - 1)])
    error = math.sqrt(variances.sum())
    if error < _TOLERANCE:
        return 0.0
    return error * float(stats.t.ppf((1.0 + CONFIDENCE) / 2.0, error**4 / (variances**2 / degrees).sum()))
