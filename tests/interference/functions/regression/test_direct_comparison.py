"""Test the comparison of runs on a culprit's node with runs elsewhere, and what it does to a verdict."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from scipy.sparse import csr_array

from interference.functions.regression.direct_comparison import compare_directly
from interference.functions.regression.slowdown_model import Exposures
from interference.functions.regression.victim_fit import fit_victim
from interference.functions.types import ClusterConcurrency, PartialEstimates, TailEffects
from testbed.simulation.pair_matrices import estimate_pairs
from tests.interference.functions.pairs.test_classify import make_fit
from tests.support.functions.exact_histories import NODES, build_designs
from tests.support.functions.victim_designs import make_design

SHARED_CAUSES = {
    "none": np.zeros_like,
    "any run": lambda running: 0.5 * (running > 0),
    "a queue": lambda running: 0.1 * running**2,
}


def compare_runs(log_duration, local, anywhere, slowdown, modes=None):
    codes = np.array([7])
    concurrency = ClusterConcurrency(anywhere, codes, anywhere[:, None].astype(float))
    design = make_design(np.exp(log_duration), np.outer(local, np.arange(8) == 7), concurrency=concurrency)
    estimate = SimpleNamespace(residual=log_duration, factor=1.0, slowdown=np.array([slowdown]))
    exposures = Exposures(csr_array(local[:, None]))
    return compare_directly(design, np.arange(len(local)), exposures, estimate, codes, stretch=True, modes=modes)


def compare(slowdown, shared_cause, share_local=1 / 3):
    """Up to four runs of the culprit are active, each on the victim's node with some probability."""
    rng = np.random.default_rng(0)
    anywhere = rng.binomial(4, 0.2, 4000)
    local = rng.binomial(anywhere, share_local).astype(float)
    log_duration = shared_cause(anywhere) + np.log1p(slowdown * local) + rng.normal(0, 0.2, len(local))
    return compare_runs(log_duration, local, anywhere, 0.3)


@pytest.mark.parametrize("shared_cause", SHARED_CAUSES.values(), ids=SHARED_CAUSES)
@pytest.mark.parametrize("slowdown", [0.0, 0.3])
def test_only_the_local_effect_is_measured(slowdown, shared_cause):
    result = compare(slowdown, shared_cause)
    assert result.aggressors.tolist() == [7]
    assert result.precision**-0.5 < 0.02
    assert result.estimate == pytest.approx(np.log1p(slowdown), abs=0.03)


def test_a_culprit_that_never_ran_elsewhere_cannot_be_compared():
    assert not len(compare(0.3, np.zeros_like, share_local=1.0).aggressors)


@pytest.mark.parametrize(
    ("estimate", "error", "reason"),
    [
        (0.25, 0.03, "clear_effect"),
        (0.02, 0.03, "shared_cause"),
        (0.18, 0.1, "unconfirmed"),
        (0.02, 0.3, "clear_effect"),
    ],
    ids=["confirmed", "refuted", "undecided", "too imprecise to tell"],
)
def test_a_clear_effect_is_found_unless_the_comparison_fails_to_show_it(estimate, error, reason):
    direct = PartialEstimates(
        aggressors=np.array([1]),
        node_types=np.array([-1]),
        estimate=np.array([estimate]),
        precision=np.array([error**-2]),
    )
    overlaps = np.array([0.0, 200.0])
    victim = make_fit(0, np.array([np.nan, 0.3]), np.array([np.nan, 0.02]), overlaps)
    other = make_fit(1, np.full(2, np.nan), np.full(2, np.nan), np.zeros(2))
    assert estimate_pairs([replace(victim, direct=direct), other]).reason == [reason]


@pytest.mark.parametrize(("of_slow_runs", "reason"), [(0.2, "clear_effect"), (0.02, "shared_cause")])
def test_a_tail_effect_must_show_in_the_slowest_runs(of_slow_runs, reason):
    def measure(estimate):
        columns = {"aggressors": 1, "node_types": -1, "estimate": estimate, "precision": 0.03**-2}
        return PartialEstimates(**{name: np.array([value]) for name, value in columns.items()})

    tail = TailEffects(np.array([1]), np.array([[30.0, np.log(0.4), 0.4, 0.5]]))
    victim = make_fit(0, np.array([np.nan, 0.0]), np.array([np.nan, 0.02]), np.array([0.0, 200.0]))
    victim = replace(victim, tail=tail, direct=measure(0.0), direct_tail=measure(of_slow_runs))
    other = make_fit(1, np.full(2, np.nan), np.full(2, np.nan), np.zeros(2))
    pairs = estimate_pairs([victim, other])
    assert pairs.reason == [reason]
    assert pairs.slowdown[0] == pytest.approx(0.0 if reason == "shared_cause" else 0.4, rel=0.2, abs=0.02)


@pytest.mark.parametrize(("of_slow_runs", "is_found"), [(0.2, True), (0.0, False)])
def test_the_slowest_runs_decide_a_tail_effect_if_the_mean_cannot(of_slow_runs, is_found):
    direct, direct_tail = (
        PartialEstimates(
            aggressors=np.array([0]),
            node_types=np.array([-1]),
            estimate=np.array([size]),
            precision=np.array([error**-2]),
        )
        for size, error in ((-0.1, 0.25), (of_slow_runs, 0.04))
    )
    tail = TailEffects(np.array([0]), np.array([[30.0, np.log(0.2), 0.4, 0.2]]))
    victim = replace(make_fit(0, [0.03], [0.01], [10_000.0]), tail=tail, direct=direct, direct_tail=direct_tail)
    assert (estimate_pairs([victim]).reason == ["clear_effect"]) == is_found


@pytest.mark.parametrize("is_local", [True, False])
def test_slow_runs_confirm_only_outliers_next_to_the_culprit(is_local):
    """One in twelve runs takes six times as long while the culprit runs on the same node, or on any node."""
    rng = np.random.default_rng(0)
    anywhere = rng.binomial(1, 0.3, 2000)
    local = rng.binomial(anywhere, 1 / 3).astype(float)
    is_slow = (local if is_local else anywhere) * (rng.random(2000) < 1 / 12)
    log_duration = np.log(6) * is_slow + rng.normal(0, 0.4, 2000)
    result = compare_runs(log_duration, local, anywhere, 0.0, modes=np.zeros(2000))
    assert (result.estimate[0] * result.precision[0] ** 0.5 > 2) == is_local


@pytest.mark.parametrize(("gap_s", "spread"), [(0.3, 0.3), (0.4, 0.45)])
def test_pods_that_take_turns_do_not_slow_each_other(gap_s, spread):
    """Requests of about a second go to the nodes in turn, so only the long ones meet the next on their node."""
    rng = np.random.default_rng(3)
    start = np.cumsum(rng.gamma(4, gap_s / 4, 20_000))
    end = start + rng.lognormal(0, spread, len(start))
    [design] = build_designs([(0, node, start[node::NODES], end[node::NODES]) for node in range(NODES)])
    fit = fit_victim(design)
    assert fit.slowdown[0] > 0.15
    pairs = estimate_pairs([fit])
    assert pairs.verdict != ["found"]
    assert pairs.slowdown[0] < 0.05


@pytest.mark.parametrize(("direct_estimate", "is_found"), [(0.24, True), (0.05, False)])
def test_an_effect_on_itself_is_no_larger_than_the_comparison_shows(direct_estimate, is_found):
    direct = PartialEstimates(
        aggressors=np.array([0]),
        node_types=np.array([-1]),
        estimate=np.array([direct_estimate]),
        precision=np.array([0.01**-2]),
    )
    victim = replace(make_fit(0, [0.3], [0.01], [5_000.0]), direct=direct)
    assert (estimate_pairs([victim]).reason == ["clear_effect"]) == is_found
