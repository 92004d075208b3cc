"""One victim's fit, on data that follows the model."""

from dataclasses import replace

import numpy as np
import pytest
import statsmodels.api as sm
from scipy import signal as filters
from scipy import stats

from interference.windows.analysis import analyze_windows
from interference.windows.latency.regression import fit_window_victim
from interference.windows.latency.screening import screen_neighbours, screen_placebos
from interference.windows.types import Part
from tests.support.window_model import (
    cpu_users,
    make_design,
    pod,
    service,
    to_windows,
)


def simulate(seed, slowdowns, pods=3, windows=60, sd=0.03):
    rng = np.random.default_rng(seed)
    exposure = 1.0 * (rng.random((pods * windows // 4, len(slowdowns))) < 0.4).repeat(4, axis=0)
    return np.log1p(exposure @ slowdowns) + rng.normal(0, sd, len(exposure)), exposure


def test_large_slowdowns_agree_with_a_gamma_regression():
    response, exposure = simulate(0, [1.5, 0.4, 0.0])
    fit = fit_window_victim(make_design(3, response - 3, exposure, needs_levels=True), may_be_quiet=False)
    with pytest.warns(Warning, match="domain"):
        model = sm.GLM(np.exp(response), sm.add_constant(exposure), sm.families.Gamma(sm.families.links.Identity()))
    baseline, *effects = model.fit().params
    for evidence in (fit.changes, fit.levels):
        assert (evidence.shift / evidence.information)[:, 0] == pytest.approx(effects / baseline, abs=0.03)
    assert fit.residual.std() == pytest.approx(0.03, rel=0.15)
    assert fit.baseline_latency_s == pytest.approx(np.exp(-3), rel=0.02)
    assert fit.exposed_s[:, 0] == pytest.approx(np.exp(-3) * exposure.sum(axis=0), rel=0.02)
    # The 90th percentile of the noise adds 1.28 x 3 % of the latency.

    assert (fit.pods.repeated == 1).all()


def test_other_causes_are_told_apart():
    response, exposure = simulate(1, [0.3], pods=1, windows=200)
    load, throttled, backend, remote, idle = np.random.default_rng(2).integers(2, size=(5, 200, 1)).astype(float)
    response += (0.2 * load + 0.1 * throttled + 0.3 * backend + 0.15 * remote + 0.03 * idle).ravel()
    design = make_design(
        1,
        response,
        exposure,
        covariates={Part.OWN_LOAD: 1 + load, Part.CPU_LIMIT: 1 + throttled},
        peers=backend,
        placebos=np.hstack([remote, idle]),
        placebo_workload=np.array([7, 8]),
        placebo_sd=np.full(2, 0.2),
    )
    fit = fit_window_victim(design, may_be_quiet=False)
    expected = {"own_load": np.expm1(0.2), "cpu_limit": np.expm1(2 * 0.1)}
    assert fit.other_slowdowns == pytest.approx(expected, abs=0.025)
    assert fit.remote_slowdowns == pytest.approx({7: np.expm1(0.15)}, abs=0.02)
    assert fit.parts[Part.CPU_LIMIT] == pytest.approx(0.1 + 0.1 * throttled.ravel(), abs=0.025)


def test_a_steady_neighbour_is_measured_between_pods():
    response, bursts = simulate(3, [0.0], pods=12, windows=20)
    steady = np.repeat([1.0, 0.0], 120)
    neighbours = replace(cpu_users(2), varies=np.array([[True, False, False], [False] * 3]))
    design = make_design(
        12,
        response + np.log1p(0.6 * steady),
        np.column_stack([bursts, steady]),
        neighbours=neighbours,
        needs_levels=True,
    )
    fit = fit_window_victim(design, may_be_quiet=False)
    assert fit.pods.shift[1, 0] / fit.pods.information[1, 0] == pytest.approx(0.6, abs=0.03)
    assert fit.slowdown[:, 0] == pytest.approx([0, 0], abs=0.02)
    assert fit.baseline_latency_s[1] == pytest.approx(1, abs=0.1)


def test_screening_selects_the_aggressor_and_the_placebo_that_matter():
    response, exposure = simulate(4, [0.1, 0.0], pods=4, windows=100)
    placebos = np.random.default_rng(5).random((100, 2))
    response += 0.05 * np.tile(placebos[:, 1], 4)
    design = make_design(4, response, exposure, placebos=placebos, placebo_workload=np.arange(2))
    screening = screen_neighbours(design)
    assert screening.is_candidate.tolist() == [True, False]
    assert screen_placebos(design).tolist() == [False, True]
    changes = screening.evidence[0]
    error = changes.information[:, 0] ** -0.5
    assert changes.shift[:, 0] * error**2 == pytest.approx([0.095, 0], abs=0.015)
    assert screening.z_score[0] == pytest.approx(0.095 / error[0], abs=2)
    assert changes.repeated[:, 0] * error**2 == pytest.approx(0.008**2)


@pytest.mark.parametrize(("pods", "may_be_quiet", "is_quiet"), [(4, True, True), (4, False, False), (2, True, False)])
def test_only_a_victim_with_controls_can_be_quiet(pods, may_be_quiet, is_quiet):
    design = make_design(pods, *simulate(6, [0.0], pods, 400 // pods))
    assert fit_window_victim(design, may_be_quiet=may_be_quiet).is_quiet == is_quiet


@pytest.mark.extended
def test_intervals_cover_the_true_slowdown_despite_drift():
    rng = np.random.default_rng(7)
    covered = []
    for seed, slowdown in enumerate(rng.uniform(0.1, 0.5, 60)):
        response, exposure = simulate(seed, [slowdown], pods=1, windows=120, sd=0.1)
        response += filters.lfilter([0.05], [1, -0.8], rng.normal(size=120))
        windows = to_windows(service("web", "a", response), pod("hog", "a", cpu_cores=exposure[:, 0]))
        [pair] = analyze_windows(windows).pairs.to_pylist()
        covered.append(pair["low"] is not None and pair["low"] <= slowdown <= pair["high"])
    assert sum(covered) >= stats.binom.ppf(0.01, 60, 0.9)
