"""Run the regressions of all victims in a cluster."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from featurestore.array_types import Floats
from featurestore.records.causes import Cause
from featurestore.records.hourly_loss import Claim
from featurestore.records.load_curves import LoadCurve
from featurestore.records.verdicts import Signal
from interference.windows.latency.design import build_design, build_own_design
from interference.windows.latency.regression import add_other_slowdowns, fit_window_victim
from interference.windows.latency.shared_slowness import SharedSlowness
from interference.windows.load import node_causes
from interference.windows.load.breadth import MIN_SERVICES, find_load_victims
from interference.windows.load.cpu_inflation import estimate_cpu_inflation
from interference.windows.load.curve import LoadFit, fit_load
from interference.windows.panel.exposure import Activity
from interference.windows.panel.overlaps import WindowOverlaps
from interference.windows.panel.panel import Panel
from interference.windows.panel.signals import (
    SignalRows,
    read_latency,
    read_pressure,
    read_slow_requests,
    select_for_fit,
)
from interference.windows.types import POD_SD, Part, WindowDesign, WindowFit, WindowOptions
from interference.windows.victim_tasks import MapVictims, map_serially
from interference.windows.waiting.attribution import WaitFit, fit_waiting


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterFit:
    """The regressions of all victims in a panel. Mappings are keyed by workload code.

    Attributes:
        panel: The windows.
        activity: The activity of all workloads.
        latencies: The latency of each service that has enough of it for a fit.
        signals: The rows that each victim's second fit used.
        overlaps: Each victim's overlaps with its neighbours.
        first_fits: Each victim's first fit.
        fits: Its final fit of the mean latency.
        tail_fits: The fit of its slow requests.
        load_fits: Its load curve, if it has a clear one.
        load_victims: The services that any load slows down, by the test in `breadth`.
        is_load_tested: Whether there were enough services for that test.
        wait_fits: The waiting of each workload that has enough pressure for a fit.
        slow_nodes: The result of `node_causes.find_slow_periods`.
        always_slow_nodes: The result of `node_causes.find_always_slow_nodes`. Their rows remain in the fits.
        peers: The result of `node_causes.compare_with_peers`. It is empty if no workload has latency.
    """

    panel: Panel
    activity: Activity
    latencies: Mapping[int, SignalRows]
    signals: Mapping[int, SignalRows]
    overlaps: Mapping[int, WindowOverlaps]
    first_fits: Mapping[int, WindowFit]
    fits: Mapping[int, WindowFit]
    tail_fits: Mapping[int, WindowFit]
    load_fits: Mapping[int, LoadFit]
    load_victims: set[int]
    is_load_tested: bool
    wait_fits: Mapping[int, WaitFit]
    slow_nodes: Floats
    always_slow_nodes: Floats
    peers: pd.DataFrame

    def measure_work(self, code: int) -> float:
        """Return a workload's fitted requests or, without any, its fitted windows."""
        if signal := self.signals.get(code):
            return float(self.panel.requests[signal.rows].sum())
        if fit := self.wait_fits.get(code):
            return float(self.panel.presence[fit.rows].sum())
        return 0.0

    def find_curve(self, code: int) -> LoadCurve | None:
        """Return a service's load curve if it holds for any load. A single replica cannot object to the cluster."""
        fit = self.load_fits.get(code)
        if fit is None or not self.load_victims:
            return None
        return fit.curve if code in self.load_victims or fit.breadth is None else None

    def describe_nodes(self) -> list[dict[str, Any]]:
        """Return the rows of `NODE_CAUSES`."""
        crowding_effects = []
        for code, fit in self.fits.items():
            rows = self.signals[code].rows
            slowness = fit.parts[Part.OVERCOMMITTED] * self.panel.is_unclaimed(rows, Claim.EXPLAINED)
            crowding_effects.append((rows, slowness))
        if not crowding_effects:
            return []
        overcommitted = node_causes.find_overcommitted_periods(self.panel, crowding_effects)
        slow_nodes = self.slow_nodes + self.always_slow_nodes
        causes = list(node_causes.describe_periods(self.panel, Cause.SLOW_NODE, slow_nodes))
        causes += node_causes.describe_periods(self.panel, Cause.OVERCOMMITTED_NODE, overcommitted)
        is_elsewhere = self.panel.look_up(self.always_slow_nodes, self.peers.index.to_numpy()) == 0
        causes += node_causes.describe_slow_replicas(self.panel, self.activity, self._adjust_peers()[is_elsewhere])
        return causes

    def _adjust_peers(self) -> pd.DataFrame:
        """Return `peers` without the slowness that the load of each replica's node explains."""
        slowness = self.peers["slowness"].copy()
        for code, fit in self.load_fits.items():
            of_load = node_causes.compare_load(self.panel, self.signals[code], fit.slowness)
            slowness.loc[pd.Index(self.signals[code].rows)] -= np.maximum(of_load, 0.0)
        return self.peers.assign(slowness=slowness)


def fit_cluster(
    panel: Panel,
    options: WindowOptions,
    progress: Callable[[int, int], None] = lambda done, total: None,
    map_victims: MapVictims = map_serially,
) -> ClusterFit:
    """Fit each service twice, then its load curve, and the waiting of all workloads.

    The residuals of the first fit show when a node or a shared backend was slow. The second fit adjusts for that,
    and leaves out the periods of slow nodes.

    Args:
        panel: The windows.
        options: Hyperparameters.
        progress: Called with the number of fits that are done, and their total.
        map_victims: Runs the first fits, and then all other fits.
    """
    activity = Activity(panel, estimate_cpu_inflation(panel))
    services = _read_signals(panel, read_latency, options)

    peers = pd.DataFrame()
    crowding = node_causes.measure_crowding(panel, activity)
    fitter = _VictimFitter(panel, activity, options, crowding)
    if services:
        peers = node_causes.compare_with_peers(panel, services.values())
        fitter.pod_sd = node_causes.estimate_pod_sd(peers)
    pressures = _read_signals(panel, read_pressure, options)
    codes = sorted(services.keys() | pressures.keys())
    n_fits = len(services) + len(codes)
    n_rows = len(panel.pod)

    first_fits = {}
    overlaps = {}
    progress(0, n_fits)
    for first_fit, first_overlaps in map_victims(fitter.fit_first, list(services.values()), n_rows):
        first_fits[first_fit.victim] = first_fit
        overlaps[first_fit.victim] = first_overlaps
        progress(len(first_fits), n_fits)

    residuals = {code: (signal.rows, first_fits[code].residual) for code, signal in services.items()}
    shared = SharedSlowness(panel, activity, residuals)
    slow_nodes = _find_slow_nodes(panel, activity, services, first_fits, shared)
    signals = {code: _without_slow_nodes(panel, signal, slow_nodes) for code, signal in services.items()}
    pressures = {code: _without_slow_nodes(panel, signal, slow_nodes) for code, signal in pressures.items()}

    victims = [_VictimInputs(signals.get(code), first_fits.get(code), pressures.get(code)) for code in codes]
    results = {}
    for code, result in zip(codes, map_victims(partial(fitter.fit_final, shared), victims, n_rows), strict=True):
        results[code] = result
        progress(len(services) + len(results), n_fits)

    overlaps |= {code: result.overlaps for code, result in results.items() if result.overlaps}
    load_fits = {code: result.load for code, result in results.items() if result.load}
    breadths = {code: fit.breadth for code, fit in load_fits.items() if fit.breadth}
    fits = {code: result.mean for code, result in results.items() if result.mean}
    always_slow_nodes = np.zeros_like(slow_nodes)
    if fits:
        exposed_rows = np.concatenate([signals[code].rows[fit.is_exposed] for code, fit in fits.items()])
        always_slow_nodes = node_causes.find_always_slow_nodes(panel, activity, peers, exposed_rows)
    return ClusterFit(
        panel=panel,
        activity=activity,
        latencies=services,
        signals=signals,
        overlaps=overlaps,
        first_fits=first_fits,
        fits=fits,
        tail_fits={code: result.tail for code, result in results.items() if result.tail},
        load_fits=load_fits,
        load_victims=find_load_victims(breadths),
        is_load_tested=len(breadths) >= MIN_SERVICES,
        wait_fits={code: result.waiting for code, result in results.items() if result.waiting},
        slow_nodes=slow_nodes,
        always_slow_nodes=always_slow_nodes,
        peers=peers,
    )


class _VictimInputs(NamedTuple):
    """The input of a workload's final fits. It has a latency with its first fit, pressure, or both."""

    latency: SignalRows | None
    first_fit: WindowFit | None
    pressure: SignalRows | None


@dataclass(slots=True)
class _FinalFits:
    """A workload's final fits. `overlaps` is None if those of the first fit still apply."""

    mean: WindowFit | None = None
    overlaps: WindowOverlaps | None = None
    tail: WindowFit | None = None
    load: LoadFit | None = None
    waiting: WaitFit | None = None


@dataclass(slots=True)
class _VictimFitter:
    """Fits one victim at a time. A fit must not change the fitter, because it may run on a copy."""

    panel: Panel
    activity: Activity
    options: WindowOptions
    crowding: Floats
    pod_sd: float = POD_SD

    def fit_first(self, signal: SignalRows) -> tuple[WindowFit, WindowOverlaps]:
        design, overlaps = self._build_design(signal)
        return fit_window_victim(design, may_be_quiet=True), overlaps

    def fit_final(self, shared: SharedSlowness, victim: _VictimInputs) -> _FinalFits:
        fits = _FinalFits()
        latency, first_fit, pressure = victim
        if latency and first_fit:
            fits.mean, fits.overlaps = self._fit_second(latency, first_fit, shared)
            fits.tail = self._fit_tail(latency, shared)
            fits.load = fit_load(self.panel, self.activity, latency, self.options)
        if pressure:
            fits.waiting = fit_waiting(self.panel, self.activity, pressure, self.options)
        return fits

    def _fit_second(
        self, signal: SignalRows, first: WindowFit, shared: SharedSlowness
    ) -> tuple[WindowFit, WindowOverlaps | None]:
        """Refit a victim. The neighbours of a quiet one (see `regression`) are tested again only if it lost rows."""
        if first.is_quiet and len(first.residual) == len(signal.rows):
            design = build_own_design(self.panel, self.activity, signal, self.crowding)
            windows = np.unique(design.window)
            peers = shared.find_peers(first.victim, [])[windows]
            design = replace(design, peers=peers)
            return self._recheck_own_causes(add_other_slowdowns(first, design), signal, design), None
        design, overlaps = self._build_design(signal, shared)
        design = replace(design, needs_levels=True)
        if np.array_equal(first.neighbours.workload, design.neighbours.workload):
            design = replace(design, start=first.slowdown)
        fit = fit_window_victim(design, may_be_quiet=first.is_quiet)
        if fit.is_quiet:
            fit = add_other_slowdowns(fit, design)
        return self._recheck_own_causes(fit, signal, design), overlaps

    def _find_own_causes(self, fit: WindowFit, signal: SignalRows, design: WindowDesign) -> Mapping[Part, float]:
        """Return the clear slowdowns without neighbours, in a `signal` that has some of the rows of a design."""
        usable = select_for_fit(self.panel, signal, self.options)
        if not usable:
            return {}
        own_design = build_own_design(self.panel, self.activity, usable, self.crowding)
        peers = design.peers[np.isin(np.unique(design.window), own_design.window)]
        return add_other_slowdowns(fit, replace(own_design, peers=peers)).other_slowdowns

    def _recheck_own_causes(self, fit: WindowFit, signal: SignalRows, design: WindowDesign) -> WindowFit:
        """Keep own load only if it also shows outside incidents.

        Throttling is measured, so it counts if either fit shows it. The noise of incidents can hide it.
        """
        is_calm = self.panel.is_unclaimed(signal.rows, Claim.INCIDENT)
        is_throttled = design.covariates[Part.CPU_LIMIT].any()
        if is_calm.all() or not (fit.other_slowdowns or is_throttled):
            return fit
        adjusted = replace(signal, response=signal.response - fit.parts[Part.NEIGHBOURS])
        outside = self._find_own_causes(fit, adjusted.select(is_calm), design)
        slowdowns = {part: size for part, size in outside.items() if part in fit.other_slowdowns}
        if throttling := fit.other_slowdowns.get(Part.CPU_LIMIT) or outside.get(Part.CPU_LIMIT):
            slowdowns[Part.CPU_LIMIT] = throttling
        return replace(fit, other_slowdowns=slowdowns)

    def _fit_tail(self, latency: SignalRows, shared: SharedSlowness) -> WindowFit | None:
        slow_requests = read_slow_requests(self.panel, latency)
        if not slow_requests:
            return None
        design, _ = self._build_design(slow_requests, shared)
        return fit_window_victim(design, may_be_quiet=True)

    def _build_design(
        self, signal: SignalRows, shared: SharedSlowness | None = None
    ) -> tuple[WindowDesign, WindowOverlaps]:
        design, overlaps = build_design(self.panel, self.activity, signal, self.crowding, self.options, shared)
        if signal.name == Signal.LATENCY:
            design = replace(design, pod_sd=self.pod_sd)
        return design, overlaps


def _read_signals(
    panel: Panel, read: Callable[[Panel, int], SignalRows | None], options: WindowOptions
) -> dict[int, SignalRows]:
    signals = {}
    for code in range(len(panel.workloads)):
        signal = read(panel, code)
        if signal is None:
            continue
        evidence = signal.select(panel.is_unclaimed(signal.rows, Claim.NO_EVIDENCE))
        if selected := select_for_fit(panel, evidence, options):
            signals[code] = selected
    return signals


def _find_slow_nodes(
    panel: Panel,
    activity: Activity,
    services: Mapping[int, SignalRows],
    fits: Mapping[int, WindowFit],
    shared: SharedSlowness,
) -> Floats:
    if not services:
        return np.zeros((len(panel.nodes), panel.n_windows))
    unexplained = {}
    for code, signal in services.items():
        parts = fits[code].parts
        explained = parts[Part.NEIGHBOURS] + parts[Part.OVERCOMMITTED]
        slowness = shared.local[signal.rows] * panel.is_unclaimed(signal.rows, Claim.INCIDENT)
        unexplained[code] = signal.rows, slowness, explained
    return node_causes.find_slow_periods(panel, activity, unexplained)


def _without_slow_nodes(panel: Panel, signal: SignalRows, slow_nodes: Floats) -> SignalRows:
    """Drop the rows on slow nodes, unless they are half of the signal or more."""
    is_healthy = panel.look_up(slow_nodes, signal.rows) == 0
    if 0.5 < is_healthy.mean() < 1:
        return signal.select(is_healthy)
    return signal
