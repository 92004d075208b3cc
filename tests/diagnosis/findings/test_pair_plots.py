"""Plot data has a bounded size and still shows short bursts."""

import numpy as np

from diagnosis.findings.pair_plots import PlottedRuns, build_activation_plot, build_plot

WEEK = np.arange(7 * 1440) * 60.0


def test_one_minute_bursts_survive_in_a_week() -> None:
    usage = np.full(len(WEEK), 0.1)
    usage[[1234, 5000, 9876]] = [2.9, 3.0, 2.8]
    plot = build_plot("latency", "cpu", WEEK, 0.01 * (1 + usage), np.full(len(WEEK), 0.01), usage)
    assert plot is not None
    assert [(level.usage, level.together[1], level.elsewhere[1]) for level in plot.levels] == [
        (0.1, 0.011, 0.01),
        (2.9, 0.039, 0.01),
    ]
    assert set(np.diff(plot.timeline.times)) == {60.0}
    assert plot.timeline.usage.index(3.0) in (59, 60)


def test_points_are_not_selected_by_latency() -> None:
    rng = np.random.default_rng(0)
    usage, first, second = rng.random((3, len(WEEK)))
    one, other = (build_plot("latency", "cpu", WEEK, latency, latency, usage) for latency in (first, second))
    assert one and other
    assert one.timeline.times == other.timeline.times


def test_short_history_is_shown_in_full_with_its_gaps() -> None:
    values = np.array([1.0, np.nan, 3.0])
    plot = build_plot("latency", "cpu", WEEK[:3], values, values, values)
    assert plot is not None
    assert (plot.timeline.together, plot.levels) == ([1.0, None, 3.0], [])
    assert build_plot("latency", "cpu", WEEK[:1], values[:1], values[:1], values[:1]) is None


def test_activations_count_as_together_only_if_they_overlap_on_one_node() -> None:
    """The victim runs every second on node 0. The aggressor runs there from 12 s to 24 s, and always on node 1."""
    start = np.arange(36.0)
    latency = np.where((start >= 12) & (start < 24), 0.5, 0.25)
    victim = PlottedRuns(start, start + latency, np.zeros(36, np.int64), latency)
    aggressor = PlottedRuns(np.array([12.0, 0.0]), np.array([24.0, 36.0]), np.array([0, 1]), np.array([12.0, 36.0]))
    plot = build_activation_plot(victim, aggressor)
    assert plot is not None
    series = plot.timeline
    assert (series.together, series.elsewhere, series.usage) == ([None, 0.5, None], [0.25, None, 0.25], [0, 1, 0])
    alone = build_activation_plot(victim, victim, same=True)
    assert alone is not None and alone.timeline.usage == [0, 0, 0]


def test_levels_are_quartiles_and_start_from_the_latency_without_the_job() -> None:
    usage = np.repeat([np.nan, 1, 2, 3, 4, 5], 3)
    plot = build_plot("latency", "cpu", WEEK[:18], 10 * usage + np.tile([0, 2, 4], 6), np.full(18, 7.0), usage)
    assert [level.usage for level in plot.levels] == [0, 1, 2, 3, 4, 5]
    assert [level.together for level in plot.levels[:2]] == [[7, 7, 7], [11, 12, 13]]
    assert plot.timeline.max_gap_s == 150


def test_two_activations_and_an_aggressor_are_needed() -> None:
    start = np.array([11.5, 13.5])
    two = PlottedRuns(start, start + 1, np.zeros(2, np.int64), np.ones(2))
    none = PlottedRuns(*(column[:0] for column in two))
    assert build_activation_plot(two, two).timeline.times == [0, 12]
    assert build_activation_plot(two, none) is build_activation_plot(none, two) is None
