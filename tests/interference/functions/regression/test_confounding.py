"""Histories in which node load or synchronised starts could be mistaken for interference."""

from dataclasses import replace

import numpy as np
import pytest

from interference.functions.regression.victim_fit import fit_victim
from testbed.simulation.pair_matrices import estimate_pairs
from tests.interference.functions.pairs.test_posterior import make_prior, marginalize
from tests.support.functions.exact_histories import (
    NODES,
    SPAN_S,
    build_designs,
    sequential_activations,
    slowed_durations,
)
from tests.support.functions.victim_designs import make_design

pytestmark = pytest.mark.slow


def test_variable_duration_is_not_blamed_on_co_runners():
    """The victim takes 4 to 12 s regardless of its eight short co-runners."""
    rng, series = np.random.default_rng(7), []
    for node in range(NODES):
        series.append((0, node, *sequential_activations(rng, lambda n: rng.uniform(4, 12, n), (20, 120))))
        series += [
            (f, node, *sequential_activations(rng, lambda n: rng.normal(0.4, 0.03, n), (5, 40))) for f in range(1, 9)
        ]
    designs = build_designs(series)
    fits = [fit_victim(design) for design in designs]
    assert fits[0].rows > 8_000

    table = estimate_pairs(fits)

    victim_rows = (table.victim == 0) & np.isfinite(table.probability)
    assert victim_rows.sum() >= 8
    assert table.probability[victim_rows].max() < 0.5
    assert np.nanmax(fits[0].slowdown / fits[0].se) < 3


def test_aggressor_that_causes_all_the_node_load_is_found():
    """An 8 s aggressor runs a tenth of the time and slows a 0.4 s victim by 60 %. Little else runs."""
    rng, series = np.random.default_rng(8), []
    for node in range(NODES):
        aggressor_start, aggressor_end = sequential_activations(rng, lambda n: rng.normal(8, 0.4, n), (20, 120))
        start, _ = sequential_activations(rng, lambda n: np.full(n, 0.4), (5, 30))
        work = rng.normal(0.4, 0.03, len(start))
        durations = slowed_durations(start, work, aggressor_start, aggressor_end, 1.6)
        series += [(0, node, start, start + durations), (1, node, aggressor_start, aggressor_end)]
        series.append((2, node, *sequential_activations(rng, lambda n: rng.normal(0.2, 0.02, n), (30, 90))))

    fit = fit_victim(build_designs(series)[0])

    assert fit.slowdown[1] == pytest.approx(0.6, abs=0.02)
    assert fit.se[1] < 0.01
    assert abs(fit.slowdown[2]) < 4 * fit.se[2]


@pytest.mark.parametrize("has_end_counts", [True, False])
def test_synchronized_partner_does_not_implicate_other_functions(has_end_counts):
    """The partner ends first, so long activations have a lower exposure to it.

    Without end counts this looks like a speed-up, which must not be offset by blaming other functions.
    """
    rng, series = np.random.default_rng(9), []
    for node in range(NODES):
        start, end = sequential_activations(rng, lambda n: 3 * np.exp(rng.normal(0, 0.25, n)), (10, 60))
        series.append((0, node, start, end))
        series.append((1, node, start, start + 2 * np.exp(rng.normal(0, 0.25, len(start)))))
        series += [
            (f, node, *sequential_activations(rng, lambda n: rng.normal(2, 0.2, n), (5, 40))) for f in (2, 3, 4)
        ]

    table = estimate_pairs(
        [
            fit_victim(design if has_end_counts else replace(design, end_counts=None))
            for design in build_designs(series)
        ]
    )

    row_of = {
        (victim, aggressor): k
        for k, (victim, aggressor) in enumerate(zip(table.victim, table.aggressor, strict=True))
    }
    assert table.status[row_of[0, 1]] == ("observed" if has_end_counts else "unknown")
    harmless = [row_of[0, aggressor] for aggressor in ((1, 2, 3, 4) if has_end_counts else (2, 3, 4))]
    assert {table.status[k] for k in harmless} == {"observed"}
    assert (table.probability[harmless] < 0.5).all()
    assert (table.slowdown[harmless] < 0.05).all()


def test_self_interference_is_found_with_bimodal_durations():
    """A third of the activations take twelve times as long as the others."""
    rng, series = np.random.default_rng(10), []
    for node in range(NODES):
        start = np.sort(rng.uniform(0, SPAN_S, 6_000))
        work = np.where(rng.random(6_000) < 0.3, 36.0, 3.0) * np.exp(rng.normal(0, 0.2, 6_000))
        series.append((0, node, start, start + self_interfering_durations(start, work, 0.15)))
        series.append((1, node, *sequential_activations(rng, lambda n: rng.normal(0.4, 0.03, n), (5, 40))))

    table = estimate_pairs([fit_victim(design) for design in build_designs(series)])

    [row] = np.flatnonzero((table.victim == 0) & (table.aggressor == 0))
    assert table.status[row] == "observed"
    assert table.probability[row] > 0.9


def self_interfering_durations(start, work, slowdown):
    """Return the durations of activations that advance at 1 / (1 + slowdown * number of others)."""
    end, remaining, now, next_row = np.zeros(len(start)), {}, 0.0, 0
    while next_row < len(start) or remaining:
        factor = 1.0 + slowdown * max(len(remaining) - 1, 0)
        first = min(remaining, key=remaining.get) if remaining else -1
        until = min(
            now + remaining[first] * factor if remaining else np.inf,
            start[next_row] if next_row < len(start) else np.inf,
        )
        remaining = {row: rest - (until - now) / factor for row, rest in remaining.items()}
        now = until
        if next_row < len(start) and start[next_row] <= now:
            remaining[next_row] = work[next_row]
            next_row += 1
        elif remaining:
            end[first] = now
            del remaining[first]
    return end - start


@pytest.mark.parametrize(("partner_fraction", "partner_slowdown"), [(1.0, 0.0), (0.95, 0.0), (1.0, 0.5)])
def test_partner_that_starts_with_almost_every_activation_is_estimated(partner_fraction, partner_slowdown):
    """The victim overlaps with itself, with the partner, and with an aggressor that slows it by 30 %."""
    rng, series = np.random.default_rng(11), []
    for node in range(NODES):
        start = np.sort(rng.uniform(0, SPAN_S, 4_000))
        has_partner = rng.random(4_000) < partner_fraction
        partner_start = start + rng.uniform(0, 0.03, 4_000)
        partner_end = np.where(has_partner, partner_start + 2.5 * np.exp(rng.normal(0, 0.1, 4_000)), partner_start)
        aggressor_start, aggressor_end = sequential_activations(
            rng, lambda n: 4 * np.exp(rng.normal(0, 0.15, n)), (5, 60)
        )
        work = 2.5 * np.exp(rng.normal(0, 0.15, 4_000))
        end = start + durations_with_aggressors(
            start,
            work,
            [
                (partner_start[has_partner], partner_end[has_partner], partner_slowdown),
                (aggressor_start, aggressor_end, 0.3),
            ],
        )
        series += [
            (0, node, start, end),
            (1, node, partner_start[has_partner], partner_end[has_partner]),
            (2, node, aggressor_start, aggressor_end),
        ]

    fits = [fit_victim(design) for design in build_designs(series)]
    table = estimate_pairs(fits)

    assert fits[0].baselines[0] == pytest.approx(
        2.5, rel=0.03 + 0.05 * partner_slowdown
    )  # The prior shrinks the slowdown slightly.
    row_of = {aggressor: k for k, aggressor in enumerate(table.aggressor) if table.victim[k] == 0}
    assert {table.status[k] for k in row_of.values()} == {"observed"}
    assert table.slowdown[row_of[0]] == pytest.approx(0.0, abs=0.05)
    assert table.slowdown[row_of[1]] == pytest.approx(partner_slowdown, abs=0.05)
    # The mean exposure only approximates intermittent overlaps, so the tolerance grows with the slowdown.
    assert table.slowdown[row_of[2]] == pytest.approx(0.3, abs=0.04 + 0.05 * partner_slowdown)
    assert table.probability[row_of[0]] < 0.5 < table.probability[row_of[2]]
    assert (table.probability[row_of[1]] > 0.5) == (partner_slowdown > 0)


def durations_with_aggressors(start, work, aggressors):
    """Return the durations of activations slowed by aggressors, given as (starts, ends, slowdown)."""
    durations = np.empty(len(start))
    edges = np.concatenate([times for other_start, other_end, _ in aggressors for times in (other_start, other_end)])
    steps = np.concatenate(
        [np.repeat([slowdown, -slowdown], len(other_start)) for other_start, _, slowdown in aggressors]
    )
    order = np.argsort(edges)
    edges, total_slowdown = edges[order], np.cumsum(steps[order])
    for k, (now, remaining) in enumerate(zip(start, work, strict=True)):
        at = np.searchsorted(edges, now, side="right")
        while True:
            factor = 1.0 + (total_slowdown[at - 1] if at else 0.0)
            until = edges[at] if at < len(edges) else np.inf
            if now + remaining * factor <= until:
                durations[k] = now + remaining * factor - start[k]
                break
            remaining -= (until - now) / factor
            now, at = until, at + 1
    return durations


def test_many_timers_that_start_together_do_not_distort_the_errors():
    """A noisy timer runs 288 times, next to 90 harmless timers with periods of up to an hour, in 8 clusters."""
    rng = np.random.default_rng(10)
    z_scores = []
    for _ in range(8):
        is_due = np.arange(288)[:, None] % rng.choice([1, 2, 3, 6, 12], 90) == 0
        is_near = np.repeat(rng.random((48, 90)) < 1 / 3, 6, axis=0)  # Pods move every half hour.
        exposure = is_due * is_near * rng.uniform(0.2, 1.0, (288, 90))
        fit = fit_victim(make_design(rng.lognormal(0, 0.6, 288), exposure))
        prior = make_prior(np.full(len(fit.columns), 0.05))
        estimate, error = marginalize(fit.log_slowdown, fit.precision, prior, 0.015)
        z_scores += list(estimate / error)
    assert np.std(z_scores) == pytest.approx(1, abs=0.15)
