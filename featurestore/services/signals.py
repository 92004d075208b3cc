"""Choose what to measure on each victim: its mean latency and slow requests or, as a fallback, its CPU pressure."""

from dataclasses import dataclass

import numpy as np
from scipy import optimize

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.services.panel import Panel
from featurestore.services.types import WindowOptions
from featurestore.verdicts import Signal

#: The share of slow requests rises this many times as much as their response. With that scale, the smallest slowdown
#: that counts, 5 %, means a quarter more slow requests.
TAIL_SCALE = 5.0

#: A single window whose latency is off by this factor is a measurement error, such as a counter reset.
_SPIKE_FACTOR = 20.0
#: The tail is assessed only with this many slow requests.
_MIN_SLOW_REQUESTS = 100
#: It also needs this many rows beyond the first of each pod.
_MIN_TAIL_ROWS = 15
#: CPU pressure says nothing about a pod that uses fewer cores than this.
_MIN_CPU_CORES = 0.005
#: Pressure that never reaches this share of the time is no signal. Some kernels always report zero.
_MIN_PRESSURE = 1e-4


@dataclass(frozen=True, slots=True)
class SignalRows:
    """The response of one victim's regression.

    Attributes:
        name: What was measured.
        rows: The panel rows that have a response, ascending, shape (n,).
        response: Log of the mean latency, or log of the factor by which waiting stretches the CPU time, shape (n,).
        noise: Relative variance of its measurement noise, shape (n,).
    """

    name: Signal
    rows: Ints
    response: Floats
    noise: Floats

    def measure_work(self, panel: Panel) -> Singles:
        """Return the requests in each row or, if they are not counted, the pod's presence, shape (n,)."""
        if self.name == Signal.CPU_PRESSURE:
            return panel.presence[self.rows]
        return panel.requests[self.rows]

    def select(self, kept: Mask) -> "SignalRows":
        """Return the signal with only some of its rows."""
        return SignalRows(self.name, self.rows[kept], self.response[kept], self.noise[kept])


def choose_signal(panel: Panel, workload: int, options: WindowOptions) -> tuple[SignalRows | None, bool]:
    """Return a workload's best signal, or None if it has none, and whether there is enough of it for a fit."""
    rows = panel.rows_of(workload)
    signals = [signal for signal in (_read_latency(panel, rows), _read_pressure(panel, rows)) if signal]
    for signal in signals:
        # A pod's first row only determines its own baseline.
        is_comparable = np.diff(panel.pod[signal.rows], prepend=-1) == 0
        comparable = signal.rows[is_comparable]
        if len(np.unique(panel.window[comparable])) + 1 >= options.min_windows:
            return _limit_rows(panel, signal, options.max_rows), True
    if signals:
        return signals[0], False
    return None, False


def read_slow_requests(panel: Panel, latency: SignalRows) -> SignalRows | None:
    """Return the share of slow requests in the rows of a latency signal, or None if there are too few of them."""
    latency = latency.select(np.isfinite(panel.slow_requests[latency.rows]))
    rows = latency.rows
    slow = panel.slow_requests[rows].astype(np.float64)
    requests = panel.requests[rows].astype(np.float64)
    n_pods = len(np.unique(panel.pod[rows]))
    if slow.sum() < _MIN_SLOW_REQUESTS or len(slow) < n_pods + _MIN_TAIL_ROWS:
        return None
    share = np.minimum(slow / requests, 1.0)
    cap = np.quantile(share, 0.75) or 1.0
    usual = np.average(np.minimum(share, cap), weights=requests)
    response = np.log(share / usual + TAIL_SCALE - 1)
    return SignalRows(Signal.SLOW_REQUESTS, rows, response, latency.noise)


def _read_latency(panel: Panel, rows: Ints) -> SignalRows | None:
    if not len(rows) or not panel.total_requests[panel.workload[rows[0]]]:
        return None
    rows = rows[panel.requests[rows] > 0]
    mean_latency = panel.latency_sum[rows] / panel.requests[rows]
    is_spike = _is_spike(np.log(mean_latency, dtype=np.float64))
    rows = rows[~is_spike]
    requests = panel.requests[rows].astype(np.float64)
    typical = np.median(requests) if len(rows) else 1.0
    # Half of the noise is assumed to be sampling noise, which falls with the number of requests.
    noise = (1 + typical / requests) / 2
    response = np.log(panel.latency_sum[rows] / requests)
    return SignalRows(Signal.LATENCY, rows, response, noise)


def _is_spike(log_latency: Floats) -> Mask:
    """Flag the values that are far above or far below both the previous and the next one."""
    rise = log_latency - np.roll(log_latency, 1)
    fall = log_latency - np.roll(log_latency, -1)
    is_extremum = rise * fall > 0
    height = np.minimum(np.abs(rise), np.abs(fall))
    is_spike: Mask = is_extremum & (height > np.log(_SPIKE_FACTOR))
    return is_spike


def _read_pressure(panel: Panel, rows: Ints) -> SignalRows | None:
    """Convert CPU pressure into a slowdown: a task that waits w seconds per CPU second takes 1 + w times as long."""
    has_pressure = np.isfinite(panel.pressure[rows])
    uses_cpu = panel.usage[rows, 0] >= _MIN_CPU_CORES
    rows = rows[has_pressure & uses_cpu]
    if not len(rows) or panel.pressure[rows].max() < _MIN_PRESSURE:
        return None
    pressure = panel.pressure[rows].astype(np.float64)
    waiting = -np.log1p(-np.minimum(pressure, 0.99))
    running = np.minimum(panel.usage[rows, 0].astype(np.float64), 1.0)
    throttled = np.nan_to_num(panel.throttled[rows].astype(np.float64))
    # Pressure includes the time for which the pod's own CPU limit stops it.
    causes = np.column_stack([running, throttled])
    effects, _ = optimize.nnls(causes, waiting)
    own_waiting = throttled * effects[1]
    stretch = np.maximum(1 + (waiting - own_waiting) / running, 0.5)
    sampling_noise = (1 + np.median(running) / running) / 2
    throttling_noise = 1 + (own_waiting / running / 0.1) ** 2
    noise = sampling_noise * throttling_noise
    return SignalRows(Signal.CPU_PRESSURE, rows, np.log(stretch), noise / np.median(noise))


def _limit_rows(panel: Panel, signal: SignalRows, max_rows: int) -> SignalRows:
    """Keep the rows on as many nodes as fit into `max_rows`, and at least those on two nodes."""
    node = panel.node[signal.rows]
    nodes, counts = np.unique(node, return_counts=True)
    order = np.argsort(-counts, kind="stable")
    n_fitting = np.sum(np.cumsum(counts[order]) <= max_rows)
    n_kept = max(int(n_fitting), 2)
    return signal.select(np.isin(node, nodes[order[:n_kept]]))
