"""Attribute the time for which a workload's pods waited for a CPU or for I/O, as the kernel's pressure measures it.

The wait for a CPU that another thread of the same pod holds is the pod's own. Of the rest, a neighbour whose usage
varies is charged with the waiting that rises with its usage. What then remains goes to the pod's own limit first.
The rest, as far as the node was busy enough to cause it, is shared among the steady neighbours and the work outside
pods, by their usage and CPU weight.

The *stretch* is the time spent running or waiting per CPU second.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from featurestore.array_types import Floats, Ints, Mask
from featurestore.numeric.queueing import has_many_idle_cpus, predict_full, predict_queue_wait
from featurestore.records.causes import Cause
from featurestore.records.hourly_loss import Claim, Remainder
from featurestore.records.verdicts import Signal
from featurestore.schemas import BUSY_UTILISATION
from interference.windows.least_squares import MIN_NOISE_SD, penalize_coincidence, summing
from interference.windows.panel.covariates import choose_block_length
from interference.windows.panel.exposure import Activity, NodeExposure
from interference.windows.panel.neighbour_choice import choose_neighbours
from interference.windows.panel.overlaps import WindowOverlaps, summarize_overlaps
from interference.windows.panel.panel import Panel
from interference.windows.panel.quiet_times import index_rows
from interference.windows.panel.signals import SignalRows
from interference.windows.ridge import fit_ridge
from interference.windows.types import QUIET_LOAD, RESOURCES, WindowOptions

#: The position in `RESOURCES` of the usage that causes each kind of waiting.
RESOURCE_OF = {Signal.CPU_PRESSURE: RESOURCES.index("cpu"), Signal.IO_PRESSURE: RESOURCES.index("disk")}

#: A neighbour is steady if its usage varies by less than this share of its root mean square. On a full node, such
#: changes show what the others left over, and not what it asked for.
_MIN_VARIATION = 0.3
#: Relative standard error of a steady neighbour's share, which is computed and not fitted.
SHARE_ERROR = 1 / 3
#: From this chance of finding all CPUs busy, short requests may wait for whole time slices.
_OFTEN_FULL = 0.2
#: A pod that uses fewer cores than this hardly waits for its own threads.
_TINY_CORES = 0.05
#: A pod on exclusive CPUs cannot exceed its limit, so it is throttled in a smaller share of the periods than this.
_MAX_PINNED_THROTTLING = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitEffects:
    """What A neighbours add to one kind of waiting. Shapes are (A,).

    Attributes:
        workload: Workload codes, ascending.
        varies: Whether the neighbour's usage varies.
        stretch_rise: The relative rise in the stretch next to one of its busy pods.
        stretch_rise_error: Its standard error.
        blocks: The effective number of periods in which the neighbour was busy.
        stretch: The stretch at those times without the neighbour.
        exposed_cpu_s: The victim's CPU seconds times the neighbour's busy pods.
        had_idle_cpus: Whether the victim waited for a CPU although many were idle while the neighbour was busy.
        may_be_pinned: Whether it waited for a CPU although it may have exclusive ones.
    """

    workload: Ints
    varies: Mask
    stretch_rise: Floats
    stretch_rise_error: Floats
    blocks: Floats
    stretch: Floats
    exposed_cpu_s: Floats
    had_idle_cpus: Mask
    may_be_pinned: Mask


@dataclass(frozen=True, slots=True)
class WaitFit:
    """One workload's waiting in the `rows` of the panel.

    `hourly_s` splits all of it by cause, for each of `Panel.hours`. Crowding is the part of all other pods.
    See `SignalRows` for `is_partial`.
    """

    rows: Ints
    overlaps: WindowOverlaps
    effects: Mapping[Signal, WaitEffects]
    hourly_s: Mapping[str, Floats]
    is_partial: bool


def fit_waiting(panel: Panel, activity: Activity, signal: SignalRows, options: WindowOptions) -> WaitFit:
    """Attribute one workload's waiting, given the result of `signals.read_pressure`."""
    rows = signal.rows
    nearby = activity.measure_exposure(rows)
    victim = _Victim(panel, activity, signal, nearby, options)
    some = panel.pressure[rows].astype(np.float64)
    full = np.fmin(some, panel.full_pressure[rows])
    victim.charge(Remainder.OWN_THREADS, some - full)
    effects = {Signal.CPU_PRESSURE: victim.attribute(Signal.CPU_PRESSURE, full)}
    io_wait = np.nan_to_num(panel.io_pressure[rows].astype(np.float64))
    if io_wait.any():
        effects[Signal.IO_PRESSURE] = victim.attribute(Signal.IO_PRESSURE, io_wait)
    victim.charge(Remainder.MEMORY, np.nan_to_num(panel.memory_pressure[rows].astype(np.float64)))
    return WaitFit(
        rows, summarize_overlaps(panel, activity, signal, nearby), effects, victim.hourly_s, signal.is_partial
    )


class _Victim:
    """One workload's n rows. A wait is a share of a row's time, and an exposure a number of busy pods."""

    def __init__(
        self, panel: Panel, activity: Activity, signal: SignalRows, nearby: NodeExposure, options: WindowOptions
    ) -> None:
        rows = signal.rows
        self.hourly_s: dict[str, Floats] = {}
        self._index = index_rows(panel, rows)
        self._panel = panel
        self._activity = activity
        self._nearby = nearby
        self._max_neighbours = options.max_neighbours
        self._signal = signal
        self._rows = rows
        self._priority = activity.measure_priority(nearby, panel.workload[rows[0]])
        self._pod = self._index.pod
        self._block = panel.window[rows].astype(np.int64) // choose_block_length(panel)
        self._cpu = panel.usage[rows, 0].astype(np.float64)
        self._stretch = np.exp(signal.response)
        self._weight = 1 / signal.noise
        self._throttled = np.nan_to_num(panel.throttled[rows].astype(np.float64))
        self._capacity = panel.node_cores[panel.node[rows]]
        self._pod_cores = panel.look_up(activity.node_cores, rows)
        unaccounted = panel.node_busy[rows] * self._capacity - self._pod_cores
        stolen = panel.steal[rows] * self._capacity
        self._outside_cores = np.fmax(np.fmax(unaccounted, stolen), 0.0)
        self._seconds = panel.presence[rows].astype(np.float64) * panel.window_s

    def charge(self, part: str, wait: Floats) -> None:
        wait_s = self._seconds * wait * self._panel.is_unclaimed(self._rows, Claim.WAITING)
        self.hourly_s[part] = self.hourly_s.get(part, 0.0) + self._index.sum_by_hour(wait_s)

    def attribute(self, kind: Signal, wait: Floats) -> WaitEffects:
        """Split one kind of waiting among the neighbours, and add it to `hourly_s`."""
        resource = RESOURCE_OF[kind]
        workload, usage = self._measure_neighbours(resource)
        exposure = usage / self._panel.busy_usage[workload, resource]
        # varies = sd(exposure within pods) > MIN_VARIATION * rms(exposure)
        squares = self._weight @ exposure**2
        varies = self._weight @ self._centre(exposure) ** 2 > _MIN_VARIATION**2 * squares
        added = np.zeros(len(workload))
        error = np.zeros_like(added)
        added[varies], error[varies] = self._regress(wait, exposure[:, varies], workload[varies], resource)

        # caused[row, neighbour] = added * exposure * cpu, scaled down in the rows in which the sum exceeds the wait
        exposed_cpu = exposure * self._cpu[:, None]
        caused = exposed_cpu * np.where(added > 2 * error, added, 0.0)
        fitted = caused.sum(axis=1)
        explained = np.minimum(fitted, wait)
        caused *= _divide(explained, fitted)[:, None]
        rest = wait - explained
        is_cpu = kind == Signal.CPU_PRESSURE
        is_idle = has_many_idle_cpus(self._pod_cores + self._outside_cores, self._capacity) & is_cpu
        is_pinned = self._flag_pinned() & is_cpu
        from_pods = explained
        if is_cpu:
            shares, shared, from_limit = self._share_out(rest, workload, usage, is_charged=caused.any(axis=0))
            caused[:, ~varies] = shares[:, ~varies]
            self.charge(Cause.CPU_LIMIT, from_limit)
            wait = wait - from_limit
            from_pods = explained + shared
        from_pods = from_pods * ~(is_idle | is_pinned)
        self.charge(Cause.CROWDING, from_pods)
        self.charge(Cause.UNEXPLAINED, wait - from_pods)
        exposed_wait = exposure**2 * wait[:, None]

        # blocks = sum(x) ** 2 / sum(x ** 2), where x is a block's squared exposure (Kish's effective sample size)
        by_block = summing(self._block, self._weight) @ exposure**2
        blocks = _divide(squares**2, np.sum(by_block**2, axis=0))
        # For a steady neighbour, added = sum(caused) / sum(exposure * cpu)
        exposed_total = exposed_cpu.sum(axis=0)
        added = np.where(varies, added, _divide(caused.sum(axis=0), exposed_total))
        error = np.where(varies, error * np.sqrt(penalize_coincidence(blocks)), SHARE_ERROR * added)
        # stretch = sum(exposure * (cpu + wait - caused)) / sum(exposure * cpu)
        remaining = self._stretch @ exposed_cpu - np.sum(caused * exposure, axis=0)
        # A steady neighbour shares only the wait without the others' bursts, so it is compared with that.
        remaining -= (explained @ exposure) * ~varies
        stretch = np.maximum(_divide(remaining, exposed_total), 1.0)
        return WaitEffects(
            workload=workload,
            varies=varies,
            stretch_rise=added / stretch,
            stretch_rise_error=np.maximum(error / stretch, MIN_NOISE_SD),
            blocks=blocks,
            stretch=stretch,
            exposed_cpu_s=self._seconds @ exposed_cpu,
            had_idle_cpus=is_idle @ exposed_wait > ~is_idle @ exposed_wait,
            may_be_pinned=is_pinned @ exposed_wait > ~is_pinned @ exposed_wait,
        )

    def _flag_pinned(self) -> Mask:
        """Flag the rows that the kubelet's static CPU policy would give exclusive CPUs."""
        request = self._panel.pod_request[self._rows]
        is_whole = (request >= 1) & (request % 1 == 0)
        is_guaranteed = request == self._panel.pod_limit[self._rows]
        return np.asarray(is_whole & is_guaranteed & (self._throttled.mean() < _MAX_PINNED_THROTTLING))

    def _measure_neighbours(self, resource: int) -> tuple[Ints, Floats]:
        """Return the chosen users of a resource, and their usage next to each row, shape (n, A)."""
        usage = self._nearby.sum_pods(self._activity.usage[:, resource])
        chosen = choose_neighbours(self._panel, [self._signal], usage, usage.sum(axis=0), self._max_neighbours)
        busy_usage = self._panel.busy_usage[self._nearby.workload, resource]
        chosen = chosen[busy_usage[chosen] > 0]
        return self._nearby.workload[chosen], usage[:, chosen].toarray().astype(np.float64)

    def _centre(self, columns: Floats) -> Floats:
        share_of_pod = self._weight / np.bincount(self._pod, self._weight)[self._pod]
        means = summing(self._pod, share_of_pod) @ columns
        return np.asarray(columns - means[self._pod])

    def _regress(self, wait: Floats, exposure: Floats, workload: Ints, resource: int) -> tuple[Floats, Floats]:
        """Return the wait per CPU second that each exposure adds within pods, and its standard error."""
        # wait / cpu = exposure @ added + covariates @ effects + pod + noise
        own_usage = self._activity.per_row[self._rows, resource]
        throttling = self._throttled[:, None] ** [1, 2] / self._cpu[:, None]
        outside_load = np.nan_to_num(self._outside_cores / self._capacity)
        elsewhere = self._measure_wait_elsewhere(wait, resource)
        columns = np.column_stack([exposure, own_usage, throttling, outside_load, elsewhere, wait / self._cpu])
        columns = self._centre(columns) * np.sqrt(self._weight[:, None])
        x = columns[:, :-1]
        count = exposure.shape[1]
        prior_sd = np.full(x.shape[1], np.average(self._stretch, weights=self._weight))
        if RESOURCES[resource] == "cpu":
            # Otherwise a small pod that happens to arrive when a large node fills up is charged with all the waiting.
            capacity = np.median(self._activity.capacity[self._panel.node[self._rows]])
            share_of_node = self._panel.busy_usage[workload, resource] / capacity
            prior_sd[:count] *= np.minimum(share_of_node / BUSY_UTILISATION, 1.0)
            # A pod of low weight gets the time that the others leave, so its usage mirrors theirs.
            prior_sd[:count] *= np.minimum(self._priority[workload], 1.0)
        fit = fit_ridge(x, columns[:, -1], prior_sd, self._block, n_signed=count, n_removed=self._pod[-1] + 1)
        return fit.effects[:count], fit.measure_errors(np.eye(count, x.shape[1]))

    def _measure_wait_elsewhere(self, wait: Floats, resource: int) -> Floats:
        """Return the wait per CPU second on other nodes that their load cannot explain. It reveals a common cause."""
        if RESOURCES[resource] == "cpu":
            queue_wait = predict_queue_wait(self._pod_cores + self._outside_cores, self._capacity)
            wait = np.maximum(wait - self._cpu * queue_wait, 0.0)
        window = self._panel.window[self._rows]
        _, cell = np.unique(self._panel.cells(self._rows), return_inverse=True)

        def sum_other_nodes(values: Floats) -> Floats:
            return np.asarray(np.bincount(window, values)[window] - np.bincount(cell, values)[cell], np.float64)

        return _divide(sum_other_nodes(wait), sum_other_nodes(self._cpu))

    def _share_out(
        self, wait: Floats, workload: Ints, cores: Floats, is_charged: Mask
    ) -> tuple[Floats, Floats, Floats]:
        """Split the wait for a CPU that follows no neighbour's usage.

        Returns:
            The part of each neighbour, shape (n, A), that of all other pods, and that of the limit, shape (n,).
        """
        priority = self._priority[workload]
        yielding_cores = cores @ np.maximum(1 - priority, 0.0)
        competing_cores = np.maximum(self._pod_cores + self._outside_cores - yielding_cores, 0.0)
        possible = self._cpu * predict_queue_wait(competing_cores, self._capacity)
        # A short request waits for a neighbour's whole time slice, so only the time with all CPUs busy bounds that.
        excludes_own = np.isfinite(self._panel.full_pressure[self._rows])
        full_share = predict_full(competing_cores, self._capacity)
        waits_for_slices = (excludes_own | (self._cpu < _TINY_CORES)) & (full_share >= _OFTEN_FULL)
        possible = np.where(waits_for_slices, np.maximum(possible, full_share), possible)

        # The quietest nodes and times show what the workload does to itself.
        other_load = np.nan_to_num((competing_cores - self._cpu) / self._capacity)
        is_quiet = other_load <= np.quantile(other_load, QUIET_LOAD)
        from_limit = self._estimate_throttled_wait(wait, is_quiet)
        beyond_queue = np.maximum(wait - from_limit - possible, 0.0)
        usual_wait = self._cpu * np.median(beyond_queue[is_quiet] / self._cpu[is_quiet])
        queued = np.clip(wait - from_limit - usual_wait, 0.0, possible)

        # A pod's part = queued * claim / sum(claims), where claim = cores * priority
        claims = cores * priority * ~is_charged
        small_pods = np.maximum(self._pod_cores - self._cpu - cores.sum(axis=1), 0.0)
        all_pods = claims.sum(axis=1) + small_pods
        # The pod's own threads keep a claim, which stays unexplained, unless the kernel has measured their part.
        per_claim = queued / np.maximum(all_pods + self._cpu * ~excludes_own + self._outside_cores, self._cpu)
        cores_without = np.maximum(competing_cores[:, None] - cores * np.minimum(priority, 1.0), 0.0)
        is_control = is_quiet[:, None] & (cores == 0)
        avoidable = self._estimate_avoidable_wait(wait - from_limit, cores_without, is_control)
        shares = np.minimum(claims * per_claim[:, None], avoidable)
        return shares, all_pods * per_claim, from_limit

    def _estimate_avoidable_wait(self, wait: Floats, cores_without: Floats, is_control: Mask) -> Floats:
        """Return the most waiting that removing each neighbour could save, shape (n, A).

        The pod would still wait as long as in the quiet rows without that neighbour, if there are any, or less if its
        node would be less busy than theirs.
        """
        control_cpu = self._cpu @ is_control
        control_wait = _divide(wait @ is_control, control_cpu)
        queue = predict_queue_wait(cores_without, self._capacity[:, None])
        control_queue = _divide(self._cpu @ (queue * is_control), control_cpu)
        relative_queue = np.minimum(_divide(queue, control_queue), 1.0)
        unavoidable = self._cpu[:, None] * control_wait * relative_queue
        return np.asarray(np.maximum(wait[:, None] - unavoidable, 0.0))

    def _estimate_throttled_wait(self, wait: Floats, is_quiet: Mask) -> Floats:
        """Estimate the throttled time, which is rarely kept, from the share of throttled periods."""
        upper_bound = np.minimum(wait, self._throttled)
        # A period can explain a wait of its whole length, unless quiet rows with as much throttling wait less.
        is_reference = is_quiet & (self._throttled >= self._throttled.mean()) & (self._throttled > 0)
        if not is_reference.any():
            return upper_bound
        share_of_period = np.max(upper_bound[is_reference] / self._throttled[is_reference])
        return np.asarray(np.minimum(wait, share_of_period * self._throttled))


def _divide(numerator: Floats, denominator: Floats) -> Floats:
    return numerator / np.maximum(denominator, 1e-30)
