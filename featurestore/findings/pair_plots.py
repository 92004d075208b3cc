"""The data behind the plot of a victim and an aggressor, reduced to a bounded size.

The plot shows the victim's latency against the aggressor's usage, next to the aggressor and elsewhere. A true effect
makes only the first line rise, whereas a shared cause raises both. A timeline shows some consecutive windows.
They are selected by the aggressor's usage and never by the latency, so they cannot feign a slowdown.
"""

import math
from typing import Final, NamedTuple

import msgspec
import numpy as np

from featurestore.array_types import Floats, Ints

#: Number of windows in a timeline.
TIMELINE_POINTS: Final = 120
#: The usage is divided into this many equal steps. A step needs this many windows to be shown.
_USAGE_STEPS, _MIN_STEP_WINDOWS = 6, 3
#: Activations are averaged over windows that hold about this many of the victim's activations.
_ACTIVATIONS_PER_WINDOW: Final = 12


class Series(msgspec.Struct, frozen=True):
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
        signal: ``latency`` (mean, in seconds), or the fractions ``slow_requests`` and ``cpu_pressure``.
        resource: ``cpu`` (cores), ``network`` or ``disk`` (bytes per second), or ``activations`` (running at once).
        levels: The whole period, by ascending usage.
        timeline: The excerpt in which the usage varies most.
    """

    signal: str
    resource: str
    levels: list[UsageLevel]
    timeline: Series


class Activations(NamedTuple):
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
        together: See `Series`; same shape, NaN if missing.
        elsewhere: Likewise.
        usage: Likewise.
    """
    if len(times) < 2:
        return None
    max_gap_s = 2.5 * float(np.quantile(np.diff(times), 0.9, method="lower"))
    rows = _most_varied_rows(np.where(np.isfinite(together), np.nan_to_num(usage), 0.0))
    timeline = Series(
        times[rows].tolist(), _round(together[rows]), _round(elsewhere[rows]), _round(usage[rows]), max_gap_s
    )
    return PairPlot(signal, resource, _group_by_usage(together, elsewhere, np.nan_to_num(usage)), timeline)


def _group_by_usage(together: Floats, elsewhere: Floats, usage: Floats) -> list[UsageLevel]:
    def find_quartiles(values: Floats) -> list[float | None]:
        values = values[np.isfinite(values)]
        return _round(np.quantile(values, (0.25, 0.5, 0.75))) if len(values) >= _MIN_STEP_WINDOWS else []

    # While a job does not run, all replicas show the level from which its neighbours start.
    together = np.where((usage == 0) & np.isnan(together), elsewhere, together)
    highest = np.sort(usage)[-min(_MIN_STEP_WINDOWS, len(usage))] or 1.0
    step = np.rint(np.minimum(usage / highest, 1) * (_USAGE_STEPS - 1))
    levels = (
        UsageLevel(
            float(f"{usage[rows].mean():.3g}"), find_quartiles(together[rows]), find_quartiles(elsewhere[rows])
        )
        for rows in (step == number for number in np.unique(step))
    )
    return [level for level in levels if level.together]


def build_activation_plot(victim: Activations, aggressor: Activations, *, same: bool = False) -> PairPlot | None:
    """Build the plot of two functions. An activation counts as together if it overlapped with the aggressor's.

    The usage is the mean number of overlapping activations of the aggressor, among all of the victim's activations
    in a window. `same` says that both are the same function, so that an activation does not count itself.
    """
    if len(victim.start) < 2 or not len(aggressor.start):
        return None
    # Give each node its own stretch of the time axis, so that one search covers all nodes.
    first = min(victim.start.min(), aggressor.start.min())
    span = math.ceil(max(victim.end.max(), aggressor.end.max()) - first) + 1
    _, node = np.unique(np.concatenate([victim.node, aggressor.node]), return_inverse=True)
    shift, other_shift = np.split(node * span - first, [len(victim.node)])
    started = np.searchsorted(np.sort(aggressor.start + other_shift), victim.end + shift, "left")
    ended = np.searchsorted(np.sort(aggressor.end + other_shift), victim.start + shift, "right")
    overlaps = np.maximum(started - ended - same, 0).astype(np.float64)
    step_s = max(1, math.ceil(np.ptp(victim.start) * _ACTIVATIONS_PER_WINDOW / len(victim.start)))
    times, window = np.unique(victim.start // step_s * step_s, return_inverse=True)

    def mean(values: Floats, weights: Floats) -> Floats:
        total = np.bincount(window, weights)
        return np.bincount(window, values * weights) / np.where(total > 0, total, np.nan)

    exposed = (overlaps > 0).astype(np.float64)
    together = mean(victim.latency_s, exposed)
    elsewhere = mean(victim.latency_s, 1 - exposed)
    return build_plot("latency", "activations", times, together, elsewhere, mean(overlaps, np.ones(len(overlaps))))


def _most_varied_rows(usage: Floats) -> Ints:
    """Return the `TIMELINE_POINTS` consecutive rows in which the usage has the largest variance."""
    if len(usage) <= TIMELINE_POINTS:
        return np.arange(len(usage))
    variance = np.lib.stride_tricks.sliding_window_view(usage, TIMELINE_POINTS).var(axis=1)
    # All excerpts that contain a whole burst are nearly equal. The middle one has the burst in its centre.
    starts, ends = (
        np.flatnonzero(np.diff(variance >= 0.98 * variance.max(), prepend=False, append=False)).reshape(-1, 2).T
    )
    longest = np.argmax(ends - starts)
    return np.arange(TIMELINE_POINTS) + int(starts[longest] + ends[longest] - 1) // 2


def _round(values: Floats) -> list[float | None]:
    return [float(f"{value:.3g}") if math.isfinite(value) else None for value in values.tolist()]
