"""Test the hold-out split, the predictive score and the comparison of two models."""

import numpy as np
import pytest
from scipy import sparse, stats

from featurestore.evaluation import holdout
from featurestore.evaluation.holdout import Holdout, compare_slowdowns, paired_test
from featurestore.holdout_split import HOLDOUT_BLOCK_US, hash_nodes, is_holdout

HOUR = HOLDOUT_BLOCK_US


def test_one_block_in_sixteen_is_held_out():
    names = [f"node-{k}" for k in range(200)]
    hours = np.arange(475_000, 475_200)
    key, at = (grid.ravel() for grid in np.meshgrid(hash_nodes(names), hours * HOUR, indexing="ij"))
    chosen = is_holdout(key, at)
    n = len(chosen)
    assert stats.binom.ppf(1e-4, n, 1 / 16) <= chosen.sum() <= stats.binom.ppf(1 - 1e-4, n, 1 / 16)
    # Evenly over nodes and over hours (chi-square, each at a level of one in ten thousand).
    for axis in (0, 1):
        counts = chosen.reshape(200, 200).sum(axis=axis)
        assert stats.chisquare(counts).pvalue > 1e-4
    assert np.array_equal(chosen, is_holdout(key, at + HOUR - 1))
    other = is_holdout(key, at + HOUR)
    assert not np.array_equal(chosen, other)


def test_split_uses_splitmix64():
    """Compare with the published algorithm in Python integers."""
    [key] = hash_nodes(["n1"])
    mask = 2**64 - 1
    for hour in range(400_000, 400_040):
        z = (int(key) + hour * 0x9E3779B97F4A7C15) & mask
        z = ((z ^ z >> 30) * 0xBF58476D1CE4E5B9) & mask
        z = ((z ^ z >> 27) * 0x94D049BB133111EB) & mask
        expected = (z ^ z >> 31) % 16 == 0
        assert is_holdout(np.array([key]), np.array([hour * HOUR + 5]))[0] == expected


def make_holdout(blocks, per_block, slowdown, *, seed=1, noise=0.1, functions=3, change=None):
    """Simulate activations of function 0. `change` maps blocks to other true slowdowns."""
    rng = np.random.default_rng(seed)
    n = blocks * per_block
    block = np.repeat(np.arange(blocks), per_block)
    exposure = np.where(rng.random((n, functions)) < 0.5, rng.uniform(0.2, 1.0, (n, functions)), 0.0)
    truth = np.tile(np.asarray(slowdown, float), (n, 1))
    for which, other in (change or {}).items():
        truth[block == which] = other
    total = 1 + (exposure * truth / (1 + truth * (1 - np.minimum(exposure, 1)))).sum(axis=1)
    return Holdout(
        victim=np.zeros(n, np.int64),
        node=block % 3,
        block=block,
        hour=block,
        cold=np.zeros(n, bool),
        execution=2.0 * total * np.exp(rng.normal(0, noise, n)),
        exposure=sparse.csr_matrix(exposure),
    )


def model(*slowdowns):
    return sparse.csr_matrix(np.array([slowdowns, (0, 0, 0), (0, 0, 0)], float))


TRUTH = (0.0, 0.6, 0.0)


def test_score_is_the_log_density_of_the_residuals():
    """One victim on one node: centred by the median, scaled by the quartile of |t| with four degrees of freedom."""
    sample = make_holdout(9, 41, TRUTH)
    sample = Holdout(sample.victim, np.zeros(len(sample.victim), np.int64), *(getattr(sample, f) for f in
                 ("block", "hour", "cold", "execution", "exposure")))  # fmt: skip
    result = compare_slowdowns(sample, model(*TRUTH), model(0.0, 0.3, 0.0))
    e = sample.exposure.toarray()[:, 1]
    logs = np.log(sample.execution)
    scale = np.median(np.abs(logs - np.median(logs))) / stats.t.ppf(0.75, 4)

    def score(s):
        residual = logs - np.log1p(e * s / (1 + s * (1 - e)))
        return stats.t.logpdf(residual - np.median(residual), 4, scale=scale)

    assert result.candidate == pytest.approx(score(0.6).mean())
    assert result.before == pytest.approx(score(0.3).mean())
    assert result.constant == pytest.approx(score(0.0).mean())
    assert result.difference == pytest.approx((score(0.6) - score(0.3)).mean())
    sums = [(score(0.6) - score(0.3) - result.difference)[sample.block == b].sum() for b in range(9)]
    assert result.error == pytest.approx(np.sqrt(np.sum(np.square(sums)) * 9 / 8) / len(logs))
    assert (result.blocks, result.runs) == (9, 369)


def test_constant_blocks_give_the_standard_error_of_their_means():
    values = np.array([0.1, 0.4, -0.2, 0.3, 0.0, 0.6])
    mean, error, p_value = paired_test(np.repeat(values, 50), np.repeat(np.arange(6), 50))
    assert mean == pytest.approx(values.mean())
    assert error == pytest.approx(values.std(ddof=1) / np.sqrt(6))
    assert p_value == pytest.approx(stats.t.cdf(values.mean() / error, 5))


@pytest.mark.parametrize(
    ("candidate", "before", "verdict"),
    [
        (TRUTH, (0.0, 0.0, 0.0), "better"),
        ((0.0, 0.0, 0.0), TRUTH, "worse"),
        ((0.0, 0.6, 1.5), TRUTH, "worse"),
        (TRUTH, TRUTH, "level"),
        ((0.0, 0.605, 0.0), TRUTH, "level"),  # within the margin
        ((0.0, float("nan"), 0.0), TRUTH, "worse"),  # NaN counts as zero
    ],
)
def test_verdicts(candidate, before, verdict):
    assert compare_slowdowns(make_holdout(12, 60, TRUTH), model(*candidate), model(*before)).verdict == verdict


def test_candidate_that_is_better_recently_indicates_a_change():
    newest = dict.fromkeys(range(15, 20), (0.0, 0.0, 0.9))
    sample = make_holdout(20, 60, TRUTH, change=newest)
    assert compare_slowdowns(sample, model(0.0, 0.0, 0.9), model(*TRUTH)).verdict == "changed"
    assert compare_slowdowns(sample, model(0.9, 0.0, 0.0), model(*TRUTH)).verdict == "worse"


@pytest.mark.slow
def test_equally_good_models_are_rarely_called_worse():
    """The false alarm rate stays within the significance level."""
    trials, worse = 200, 0
    for seed in range(trials):
        sample = make_holdout(10, 40, TRUTH, seed=seed, noise=0.3)
        rng = np.random.default_rng([7, seed])
        first, second = (model(0.0, 0.6 + rng.normal(0, 0.05), rng.normal(0.02, 0.02)) for _ in range(2))
        worse += compare_slowdowns(sample, first, second).verdict == "worse"
    assert worse <= stats.binom.ppf(0.999, trials, 0.05)


@pytest.mark.parametrize(("blocks", "per_block"), [(5, 100), (12, 10), (0, 0)])
def test_small_holdout_is_not_compared(blocks, per_block):
    result = compare_slowdowns(make_holdout(blocks, per_block, TRUTH), model(0.0, 0.0, 0.0), model(*TRUTH))
    assert result.verdict == holdout.NOT_COMPARED
    assert np.isnan(result.difference)
