"""Test that the controls correct a pair's evidence before anything is estimated from it."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from colocation_advisor import FunctionInterferenceModel
from interference.functions.estimator import InterferenceModel
from interference.functions.pairs.mixture import GRID, fit_error_scale
from interference.functions.types import PartialEstimates, to_sparse_fit
from tests.interference.functions.pairs.test_classify import NAN, make_fit, row


def fit_with_comparison(estimate, error, placebo=NAN):
    """By the regressions, functions 6 and 7 slow 0 to 4 by 30 %. 7 has a direct comparison, and never met 4."""
    direct = PartialEstimates(
        aggressors=np.array([7]),
        node_types=np.array([-1]),
        estimate=np.array([estimate]),
        precision=np.array([error**-2]),
    )
    fits = []
    for victim in range(8):
        has_met = (np.arange(8) != victim) & ((np.arange(8) != 7) | (victim != 4))
        slowdown = np.where(has_met, 0.3 * (np.arange(8) >= 6) * (victim <= 4), NAN)
        placebos = np.where(np.arange(8) == 7, placebo, NAN)
        fit = make_fit(victim, slowdown, 0.02 + 0 * slowdown, 200 * has_met, placebos, 0.005 + 0 * placebos)
        fits.append(to_sparse_fit(replace(fit, direct=direct) if victim < 4 else fit))
    return InterferenceModel().combine(fits)


def test_refuted_pairs_predict_no_harm():
    model = fit_with_comparison(0.0, 0.02)
    table = model.predict()
    assert table.status[row(table, 0, 7)] == "shared_cause"
    assert model.factors_.multiply(np.array([4]), np.array([7])) < 0.05
    assert not model.caused_.is_high[7]


def test_a_comparison_that_cannot_decide_accuses_nobody_but_keeps_the_pair_harmful():
    table = fit_with_comparison(0.15, 0.1, placebo=0.05).predict()
    doubtful, certain = row(table, 0, 7), row(table, 0, 6)
    assert (table.verdict[doubtful], table.status[doubtful]) == ("suspected", "observed")
    assert table.slowdown[doubtful] > 0.15
    assert table.high[doubtful] - table.low[doubtful] > table.high[certain] - table.low[certain]


def test_a_confirmed_pair_is_found_despite_a_placebo_effect():
    table = fit_with_comparison(0.26, 0.02, placebo=0.05).predict()
    assert table.verdict[row(table, 0, 7)] == "found"


def simulate(slowdowns, functions=("hog", "web", "api"), seed=0):
    """Each node has a type and the slowdown that one run of ``hog`` causes there."""
    rng = np.random.default_rng(seed)
    parts = []
    for node, (node_type, slowdown) in slowdowns.items():
        hogs = rng.uniform(0, 7200, 150 * ("hog" in functions))
        for function in functions:
            start = hogs if function == "hog" else rng.uniform(0, 7200, 400)
            n_hogs = ((hogs <= start[:, None]) & (start[:, None] < hogs + 10)).sum(axis=1)
            duration = 10 if function == "hog" else 0.5 * (1 + slowdown * n_hogs)
            end = start + duration * rng.lognormal(0, 0.03, len(start))
            parts.append(
                pd.DataFrame({"function": function, "node": node, "node_type": node_type, "start": start, "end": end})
            )
    return pd.concat(parts, ignore_index=True)


def judge_hog(runs):
    runs = runs.reset_index(drop=True)
    times = {
        name: pd.to_datetime(1.79e9 + runs[name], unit="s", utc=True).dt.floor("ms") for name in ("start", "end")
    }
    model = FunctionInterferenceModel().fit(runs.assign(activation_id=runs.index.astype(str), **times))
    pair = {"victim": "web", "aggressor": "hog"}
    verdict = model.pairs_.set_index(list(pair)).loc[("web", "hog"), "verdict"]
    return verdict, model.predict(pd.DataFrame({**pair, "node_type": ["small", "large"]}))


@pytest.mark.extended_cases
@pytest.mark.slow
@pytest.mark.parametrize(("small", "large"), [(0.5, 0.02), (1.5, 0.3), (0.0, 0.4)])
def test_each_node_type_gets_its_own_slowdown(small, large):
    verdict, slowdowns = judge_hog(simulate({"a": ("small", small), "b": ("small", small), "c": ("large", large)}))
    assert verdict == "found"
    assert slowdowns == pytest.approx([small, large], rel=0.2, abs=0.04)


@pytest.mark.slow
def test_harm_on_a_rare_node_type_is_not_cleared():
    verdict, (small, large) = judge_hog(simulate({"a": ("small", 0.25)} | dict.fromkeys("bcdefgh", ("large", 0.0))))
    assert verdict == "suspected"
    assert large < 0.02 < 0.08 < small


@pytest.mark.extended
def test_a_pair_does_not_depend_on_functions_on_other_nodes():
    runs = simulate({"a": ("small", 0.2), "b": ("large", 0.03)})
    strangers = simulate(dict.fromkeys("stuvwxyz", ("large", 0.0)), ["other"], seed=1)
    (before, slowdowns), (after, with_strangers) = judge_hog(runs), judge_hog(pd.concat([runs, strangers]))
    assert before == after == "found"
    assert with_strangers == pytest.approx(slowdowns, abs=0.02)


def test_understated_errors_are_widened():
    """No pair is harmful, and the estimates scatter by 0.08 although the regressions state 0.05."""
    rng = np.random.default_rng(3)
    slowdowns = np.expm1(rng.normal(0, 0.08, (40, 40)))
    fits = [make_fit(victim, own, 0.05 * (1 + own), np.full(40, 200)) for victim, own in enumerate(slowdowns)]
    model = InterferenceModel().combine(list(map(to_sparse_fit, fits)))
    harmless = np.tile(GRID == 0, (slowdowns.size, 1))
    scale = fit_error_scale(np.log1p(slowdowns).ravel(), np.full(slowdowns.size, 0.05), harmless)
    assert 0.05 * scale == pytest.approx(0.08, abs=0.01)
    assert "found" not in model.predict().verdict
