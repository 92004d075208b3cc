"""The data behind the plot of a victim and an aggressor, reduced to a bounded size.

The plot shows the victim's latency against the aggressor's usage, next to the aggressor and elsewhere. A true effect
makes only the first line rise, whereas a shared cause raises both. A timeline shows some consecutive windows.
They are selected by the aggressor's usage and never by the latency, so they cannot feign a slowdown.
"""

import math
from typing import Final, NamedTuple

import msgspec
import numpy as np

from featurestore.array_types import Floats, Ints, Mask

#: Number of windows in a timeline.
TIMELINE_POINTS: Final = 120
#: The usage is divided into this many equal steps.
_USAGE_STEPS: Final = 6
#: A step needs this many windows to be shown.
_MIN_STEP_WINDOWS: Final = 3
#: Activations are averaged over windows that hold about this many of the victim's activations.
_ACTIVATIONS_PER_WINDOW: Final = 12


class TimelinePoints(msgspec.Struct, frozen=True):
    """The points of a timeline. All lists have the same length, and None is a missing value.

    Attributes:
        times: Start of each window, in epoch seconds.
        together: The victim's signal on nodes where the aggressor ran.
        elsewhere: The victim's signal on all other nodes.
        usage: The aggressor's mean usage on the nodes that it shared with the victim.
        max_gap_s: Points that are further apart than this have missing data between them.
    """

    times: list[float]
    together: list[float | None]
    elsewhere: list[float | None]
    usage: list[float | None]
    max_gap_s: float


class UsageLevel(msgspec.Struct, frozen=True):
    """The three quartiles of the victim's signal at about the same usage, or [] if there are too few windows."""

    usage: float
    together: list[float | None]
    elsewhere: list[float | None]


class PairPlot(msgspec.Struct, frozen=True):
    """The plot data of one pair.

    Attributes:
        signal: ``latency`` (mean, in seconds), ``slow_requests`` (a fraction), or ``cpu_pressure`` and
            ``io_pressure`` (seconds of waiting per CPU second).
        resource: ``cpu`` (cores), ``network`` or ``disk`` (bytes per second), or ``activations`` (running at once).
        levels: The whole period, by ascending usage.
        timeline: The excerpt in which the usage varies most.
    """

    signal: str
    resource: str
    levels: list[UsageLevel]
    timeline: TimelinePoints


class PlottedRuns(NamedTuple):
    """The activations of one function. Times are in epoch seconds, and nodes are integer codes."""

    start: Floats
    end: Floats
    node: Ints
    latency_s: Floats


def build_plot(
    signal: str, resource: str, times: Floats, together: Floats, elsewhere: Floats, usage: Floats
) -> PairPlot | None:
    """Reduce the windows of a pair to a plot, or return None if there are fewer than two.

    Args:
        signal: See `PairPlot`.
        resource: See `PairPlot`.
        times: Window starts in epoch seconds, ascending, shape (n_windows,).
        together: See `TimelinePoints`; same shape, NaN if missing.
        elsewhere: Likewise.
        usage: Likewise.
    """
    if len(times) < 2:
        return None
    spacing_s = np.quantile(np.diff(times), 0.9, method="lower")
    usage_or_zero = np.nan_to_num(usage)
    shared_usage = np.where(np.isfinite(together), usage_or_zero, 0.0)
    rows = _most_varied_rows(shared_usage)
    timeline = TimelinePoints(
        times=times[rows].tolist(),
        together=_round(together[rows]),
        elsewhere=_round(elsewhere[rows]),
        usage=_round(usage[rows]),
        max_gap_s=2.5 * float(spacing_s),
    )
    levels = _group_by_usage(together, elsewhere, usage_or_zero)
    return PairPlot(signal, resource, levels, timeline)


def _group_by_usage(together: Floats, elsewhere: Floats, usage: Floats) -> list[UsageLevel]:
    # While a job does not run, all replicas show the level from which its neighbours start.
    is_absent = (usage == 0) & np.isnan(together)
    together = np.where(is_absent, elsewhere, together)
    peaks = np.sort(usage)[-_MIN_STEP_WINDOWS:]
    highest = peaks[0] or 1.0
    shares = np.minimum(usage / highest, 1)
    steps = np.rint(shares * (_USAGE_STEPS - 1))
    levels = []
    for step in np.unique(steps):
        rows = steps == step
        if quartiles := _find_quartiles(together[rows]):
            mean_usage = float(f"{usage[rows].mean():.3g}")
            levels.append(UsageLevel(mean_usage, quartiles, _find_quartiles(elsewhere[rows])))
    return levels


def _find_quartiles(values: Floats) -> list[float | None]:
    values = values[np.isfinite(values)]
    if len(values) < _MIN_STEP_WINDOWS:
        return []
    return _round(np.quantile(values, (0.25, 0.5, 0.75)))


def build_activation_plot(victim: PlottedRuns, aggressor: PlottedRuns, *, same: bool = False) -> PairPlot | None:
    """Build the plot of two functions. An activation counts as together if it overlapped with the aggressor's.

    The usage is the mean number of overlapping activations of the aggressor, among all of the victim's activations
    in a window. `same` says that both are the same function, so that an activation does not count itself.
    """
    if len(victim.start) < 2 or not len(aggressor.start):
        return None
    overlaps = np.maximum(_count_overlaps(victim, aggressor) - same, 0)
    spacing_s = np.ptp(victim.start) / len(victim.start)
    step_s = max(1, math.ceil(spacing_s * _ACTIVATIONS_PER_WINDOW))
    window_starts = victim.start // step_s * step_s
    times, window = np.unique(window_starts, return_inverse=True)

    def mean(values: Floats, is_counted: Mask) -> Floats:
        counts = np.bincount(window, is_counted)
        totals = np.bincount(window, values * is_counted)
        return totals / np.where(counts > 0, counts, np.nan)

    is_exposed = overlaps > 0
    together = mean(victim.latency_s, is_exposed)
    elsewhere = mean(victim.latency_s, ~is_exposed)
    usage = mean(overlaps, np.ones_like(is_exposed))
    return build_plot("latency", "activations", times, together, elsewhere, usage)


def _count_overlaps(victim: PlottedRuns, aggressor: PlottedRuns) -> Floats:
    """Count the aggressor's activations that overlap with each of the victim's on its node."""
    overlaps = np.zeros(len(victim.start))
    for node in np.intersect1d(victim.node, aggressor.node):
        own = victim.node == node
        others = aggressor.node == node
        starts = np.sort(aggressor.start[others])
        ends = np.sort(aggressor.end[others])
        started = starts.searchsorted(victim.end[own], "left")
        ended = ends.searchsorted(victim.start[own], "right")
        overlaps[own] = started - ended
    return overlaps


def _most_varied_rows(usage: Floats) -> Ints:
    """Return the `TIMELINE_POINTS` consecutive rows in which the usage has the largest variance."""
    if len(usage) <= TIMELINE_POINTS:
        return np.arange(len(usage))
    variance = np.lib.stride_tricks.sliding_window_view(usage, TIMELINE_POINTS).var(axis=1)
    # All excerpts that contain a whole burst are nearly equal. The middle one has the burst in its centre.
    is_nearly_best = variance >= 0.98 * variance.max()
    edges = np.flatnonzero(np.diff(is_nearly_best, prepend=False, append=False))
    stretches = edges.reshape(-1, 2)
    start, end = stretches[np.diff(stretches).argmax()]
    middle = int(start + end - 1) // 2
    return middle + np.arange(TIMELINE_POINTS)


def _round(values: Floats) -> list[float | None]:
    return [float(f"{value:.3g}") if math.isfinite(value) else None for value in values.tolist()]
