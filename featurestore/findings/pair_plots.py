"""The time series behind the plot of a victim and an aggressor, reduced to a bounded size.

Averaging a week into a few hundred points would erase bursts that last a minute. The overview therefore keeps, from
each stretch of time, the windows with the highest and the lowest usage of the aggressor (min-max decimation), and a
close-up shows consecutive windows. Both select by the aggressor's usage and never by the victim's latency, so the
selection cannot create the appearance of a slowdown.
"""

import math
from typing import Final, NamedTuple

import msgspec
import numpy as np

from featurestore.array_types import Floats, Ints

#: Most points in an overview.
MAX_POINTS: Final = 200
#: Number of windows in a close-up.
CLOSE_UP_POINTS: Final = 120
#: Activations are averaged over windows that hold about this many of the victim's activations.
_ACTIVATIONS_PER_WINDOW: Final = 12


class Series(msgspec.Struct, frozen=True):
    """The points of one plot. All lists have the same length, and None is a missing value.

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


class PairPlot(msgspec.Struct, frozen=True):
    """The plot data of one pair.

    Attributes:
        signal: ``latency`` (mean, in seconds) or ``cpu_pressure`` (a fraction).
        resource: ``cpu`` (cores), ``network`` or ``disk`` (bytes per second), or ``activations`` (running at once).
        overview: The whole period.
        close_up: An excerpt at full resolution, or None if the overview already shows every window.
    """

    signal: str
    resource: str
    overview: Series
    close_up: Series | None = None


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

    def select(rows: Ints, gap_s: float) -> Series:
        values = (_round(column[rows]) for column in (together, elsewhere, usage))
        return Series(times[rows].tolist(), next(values), next(values), next(values), gap_s)

    if len(times) <= MAX_POINTS:
        return PairPlot(signal, resource, select(np.arange(len(times)), max_gap_s))
    visible_usage = np.where(np.isfinite(together), np.nan_to_num(usage), 0.0)
    bucket_s = float(times[-1] - times[0]) / (MAX_POINTS // 2)
    overview = select(_extreme_rows(times, visible_usage, bucket_s), max(max_gap_s, 2 * bucket_s))
    return PairPlot(signal, resource, overview, select(_most_varied_rows(visible_usage), max_gap_s))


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
    together, elsewhere = mean(victim.latency_s, exposed), mean(victim.latency_s, 1 - exposed)
    return build_plot("latency", "activations", times, together, elsewhere, mean(overlaps, np.ones(len(overlaps))))


def _extreme_rows(times: Floats, usage: Floats, bucket_s: float) -> Ints:
    """Return the rows with the lowest and the highest usage of each time bucket, in order of time."""
    bucket = np.minimum((times - times[0]) // bucket_s, MAX_POINTS // 2 - 1)
    order = np.lexsort((usage, bucket))
    first = np.flatnonzero(np.diff(bucket[order], prepend=-1))
    return np.union1d(order[first], order[np.append(first[1:], len(order)) - 1])


def _most_varied_rows(usage: Floats) -> Ints:
    """Return the `CLOSE_UP_POINTS` consecutive rows in which the usage has the largest variance."""
    variance = np.lib.stride_tricks.sliding_window_view(usage, CLOSE_UP_POINTS).var(axis=1)
    # All excerpts that contain a whole burst are nearly equal. The middle one has the burst in its centre.
    starts, ends = (
        np.flatnonzero(np.diff(variance >= 0.98 * variance.max(), prepend=False, append=False)).reshape(-1, 2).T
    )
    longest = np.argmax(ends - starts)
    return np.arange(CLOSE_UP_POINTS) + int(starts[longest] + ends[longest] - 1) // 2


def _round(values: Floats) -> list[float | None]:
    return [float(f"{value:.3g}") if math.isfinite(value) else None for value in values.tolist()]
