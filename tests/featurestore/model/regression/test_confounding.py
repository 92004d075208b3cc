"""How loaded a node is in itself is held constant, and not what a run was beside: histories, worked out run by run,
in which these are easily mixed up."""

from dataclasses import replace

import numpy as np
import pytest

from featurestore.model.pairs.classify import estimate_pairs
from featurestore.model.regression.covariates_jit import LOAD, PACE, SERIES, Runs, laid_out
from featurestore.model.regression.victim import fit_victim
from tests.support.exact_histories import NODES, SPAN_S, build_designs, sequential_activations, slowed_durations


def test_who_takes_longer_by_itself_is_not_slowed_by_all_that_it_meets():
    """Runs of 4 to 12 s, whatever they meet, beside eight functions of .4 s: the longer one takes, the nearer to the
    mean is what it meets."""
    draw, runs = np.random.default_rng(7), []
    for node in range(NODES):
        runs.append((0, node, *sequential_activations(draw, lambda n: draw.uniform(4, 12, n), (20, 120))))
        runs += [
            (f, node, *sequential_activations(draw, lambda n: draw.normal(0.4, 0.03, n), (5, 40)))
            for f in range(1, 9)
        ]
    made = build_designs(runs)
    fits = [fit_victim(each) for each in made]
    assert fits[0].rows > 8_000

    table = estimate_pairs(fits)

    mine = (table.victim == 0) & np.isfinite(table.probability)
    assert mine.sum() >= 8
    assert table.probability[mine].max() < 0.5
    assert np.nanmax(fits[0].slowdown / fits[0].se) < 3


def test_one_neighbour_that_is_all_of_the_load_is_told():
    """Runs of .4 s make progress at 1 / 1.6 while one of 8 s runs, a tenth of the time; hardly anybody else does."""
    draw, runs = np.random.default_rng(8), []
    for node in range(NODES):
        begun, ended = sequential_activations(draw, lambda n: draw.normal(8, 0.4, n), (20, 120))
        start, _ = sequential_activations(draw, lambda n: np.full(n, 0.4), (5, 30))
        work = draw.normal(0.4, 0.03, len(start))
        took = slowed_durations(start, work, begun, ended, 1.6)
        runs += [(0, node, start, start + took), (1, node, begun, ended)]
        runs.append((2, node, *sequential_activations(draw, lambda n: draw.normal(0.2, 0.02, n), (30, 90))))

    found = fit_victim(build_designs(runs)[0])

    assert found.slowdown[1] == pytest.approx(0.6, abs=0.02)
    assert found.se[1] < 0.01
    assert abs(found.slowdown[2]) < 4 * found.se[2]


def laid(start, end, node, load, time):
    nothing, one = np.zeros(0, np.int64), np.zeros(len(start), np.int64)
    return laid_out(
        Runs(start, node, one, one > 0, nothing, np.zeros((len(start), 0)), load, np.zeros(0), end, time), 24, 0
    )


def test_the_load_is_that_of_the_runs_before_and_after_on_the_node():
    """Whatever the order of the runs, and none that overlaps; what exceeds the upper levels has a column each."""
    draw, n = np.random.default_rng(3), 300
    start, node, load = draw.permutation(n) * 60.0, draw.integers(0, 3, n), draw.uniform(0, 2, n)
    end = start + draw.exponential(90.0, n)
    around = []
    for row in range(n):
        before = [other for other in range(n) if node[other] == node[row] and end[other] <= start[row]]
        after = [other for other in range(n) if node[other] == node[row] and start[other] >= end[row]]
        two = [max(before, key=lambda other: end[other])] if before else []
        two += [min(after, key=lambda other: start[other])] if after else []
        around.append(load[two].mean() if two else load.mean())
    knots = np.quantile(around, [0.6, 0.85, 0.95])

    made = laid(start, end, node, load, np.zeros(n))

    assert (made.sizes[SERIES], made.sizes[PACE], made.sizes[LOAD]) == (0, 0, 3)
    np.testing.assert_allclose(made.columns.dense, np.maximum(np.array(around)[:, None] - knots, 0), atol=1e-6)


def test_the_pace_is_that_of_others_near_in_time_that_do_not_overlap():
    """Faded by five minutes, six believed to be as usual, none more than three standard deviations away."""
    draw, n = np.random.default_rng(4), 200
    start, node = draw.permutation(n) * 60.0, draw.integers(0, 2, n)
    end, time = start + draw.exponential(90.0, n), draw.standard_t(2, n)
    above = time - time.mean()
    above = np.clip(above, -3 * np.sqrt(np.mean(above**2)), 3 * np.sqrt(np.mean(above**2)))
    found = np.empty(n)
    for row in range(n):
        gap = np.maximum(start[row] - end, start - end[row])  # of runs that overlap it is negative
        weight = np.where((node == node[row]) & (gap >= 0), np.exp(-gap / 300.0), 0.0)
        found[row] = weight @ above / (weight.sum() + 6.0)

    made = laid(start, end, node, np.ones(n), time)

    assert (made.sizes[SERIES], made.sizes[PACE], made.sizes[LOAD]) == (0, 1, 0)
    np.testing.assert_allclose(made.columns.dense[:, 0], found - found.mean(), atol=1e-6)


def test_runs_of_no_length_and_at_once_have_their_columns():
    same = np.full(60, 7.0)
    made = laid(same, same, np.arange(60) % 3, np.arange(60) % 5 * 1.0, np.arange(60) % 7 * 1.0)
    assert np.isfinite(made.columns.dense).all()


@pytest.mark.parametrize("known", [True, False], ids=["ends known", "ends not known"])
def test_two_that_always_start_together_do_not_make_others_guilty(known):
    """The longer one takes, the less of it is beside the other, which ends first: no effect is told, or, by times
    alone, one below none, which no neighbour has. No other is to make up for it."""
    draw, runs = np.random.default_rng(9), []
    for node in range(NODES):
        begun, ended = sequential_activations(draw, lambda n: 3 * np.exp(draw.normal(0, 0.25, n)), (10, 60))
        runs.append((0, node, begun, ended))
        runs.append((1, node, begun, begun + 2 * np.exp(draw.normal(0, 0.25, len(begun)))))
        runs += [
            (f, node, *sequential_activations(draw, lambda n: draw.normal(2, 0.2, n), (5, 40))) for f in (2, 3, 4)
        ]

    table = estimate_pairs(
        [fit_victim(each if known else replace(each, ending=None)) for each in build_designs(runs)]
    )

    of = {
        (victim, aggressor): k
        for k, (victim, aggressor) in enumerate(zip(table.victim, table.aggressor, strict=True))
    }
    assert table.status[of[0, 1]] == ("observed" if known else "unknown")
    harmless = [of[0, aggressor] for aggressor in ((1, 2, 3, 4) if known else (2, 3, 4))]
    assert {table.status[k] for k in harmless} == {"observed"}
    assert (table.probability[harmless] < 0.5).all()
    assert (table.slowdown[harmless] < 0.05).all()


def test_a_function_of_two_sizes_that_slows_itself_is_told_to():
    """A third of its runs take twelve times as long: the load of those beside one follows how long it takes."""
    draw, runs = np.random.default_rng(10), []
    for node in range(NODES):
        start = np.sort(draw.uniform(0, SPAN_S, 6_000))
        work = np.where(draw.random(6_000) < 0.3, 36.0, 3.0) * np.exp(draw.normal(0, 0.2, 6_000))
        runs.append((0, node, start, start + slowing_each_other(start, work, 0.15)))
        runs.append((1, node, *sequential_activations(draw, lambda n: draw.normal(0.4, 0.03, n), (5, 40))))

    table = estimate_pairs([fit_victim(each) for each in build_designs(runs)])

    [own] = np.flatnonzero((table.victim == 0) & (table.aggressor == 0))
    assert table.status[own] == "observed"
    assert table.probability[own] > 0.9


def slowing_each_other(start, work, by):
    """Return how long each of *work* takes that begins at *start* and makes progress at 1 / (1 + *by* others)."""
    ended, left, now, at = np.zeros(len(start)), {}, 0.0, 0
    while at < len(start) or left:
        pace = 1.0 + by * max(len(left) - 1, 0)
        first = min(left, key=left.get) if left else -1
        until = min(now + left[first] * pace if left else np.inf, start[at] if at < len(start) else np.inf)
        left = {run: rest - (until - now) / pace for run, rest in left.items()}
        now = until
        if at < len(start) and start[at] <= now:
            left[at] = work[at]
            at += 1
        elif left:
            ended[first] = now
            del left[first]
    return ended - start


@pytest.mark.parametrize(("share", "slows"), [(1.0, 0.0), (0.95, 0.0), (1.0, 0.5)])
def test_one_that_starts_with_nearly_every_run_is_told_and_so_are_the_others(share, slows):
    """Beside it the victim has its own kind and one that slows it by .3; of nothing the times alone tell a half."""
    draw, runs = np.random.default_rng(11), []
    for node in range(NODES):
        start = np.sort(draw.uniform(0, SPAN_S, 4_000))
        with_it = draw.random(4_000) < share
        begun = start + draw.uniform(0, 0.03, 4_000)
        ended = np.where(with_it, begun + 2.5 * np.exp(draw.normal(0, 0.1, 4_000)), begun)
        other, until = sequential_activations(draw, lambda n: 4 * np.exp(draw.normal(0, 0.15, n)), (5, 60))
        work = 2.5 * np.exp(draw.normal(0, 0.15, 4_000))
        end = start + beside(start, work, [(begun[with_it], ended[with_it], slows), (other, until, 0.3)])
        runs += [(0, node, start, end), (1, node, begun[with_it], ended[with_it]), (2, node, other, until)]

    fits = [fit_victim(each) for each in build_designs(runs)]
    table = estimate_pairs(fits)

    assert fits[0].base[0] == pytest.approx(2.5, rel=0.03 + 0.05 * slows)  # a weak belief that none slows
    of = {aggressor: k for k, aggressor in enumerate(table.aggressor) if table.victim[k] == 0}
    assert {table.status[k] for k in of.values()} == {"observed"}
    assert table.slowdown[of[0]] == pytest.approx(0.0, abs=0.05)
    assert table.slowdown[of[1]] == pytest.approx(slows, abs=0.05)
    # Mean concurrency stands for what goes on within a run: the more, the more slows it by fits and starts.
    assert table.slowdown[of[2]] == pytest.approx(0.3, abs=0.04 + 0.05 * slows)
    assert table.probability[of[0]] < 0.5 < table.probability[of[2]]
    assert (table.probability[of[1]] > 0.5) == (slows > 0)


def beside(start, work, others):
    """Return how long each of *work* takes that begins at *start*, slowed by every run of *others* (begins, ends, by
    how much) that goes on beside it."""
    found = np.empty(len(start))
    edges = np.concatenate([each for begun, ended, _ in others for each in (begun, ended)])
    steps = np.concatenate([np.repeat([by, -by], len(begun)) for begun, _, by in others])
    order = np.argsort(edges)
    edges, slower = edges[order], np.cumsum(steps[order])
    for k, (now, left) in enumerate(zip(start, work, strict=True)):
        at = np.searchsorted(edges, now, side="right")
        while True:
            pace = 1.0 + (slower[at - 1] if at else 0.0)
            until = edges[at] if at < len(edges) else np.inf
            if now + left * pace <= until:
                found[k] = now + left * pace - start[k]
                break
            left -= (until - now) / pace
            now, at = until, at + 1
    return found
