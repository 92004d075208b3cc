"""Run the regressions of all victims in a cluster."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pandas as pd

from featurestore.array_types import Floats
from featurestore.records.causes import Cause
from featurestore.records.hourly_loss import Claim
from featurestore.records.load_curves import LoadCurve
from featurestore.records.verdicts import Signal
from featurestore.windows.latency.design import build_design, build_own_design
from featurestore.windows.latency.regression import add_other_slowdowns, fit_window_victim
from featurestore.windows.latency.shared_slowness import SharedSlowness
from featurestore.windows.load import node_causes
from featurestore.windows.load.breadth import MIN_SERVICES, find_load_victims
from featurestore.windows.load.cpu_inflation import estimate_cpu_inflation
from featurestore.windows.load.curve import LoadFit, fit_load
from featurestore.windows.panel.exposure import Activity
from featurestore.windows.panel.overlaps import Overlaps
from featurestore.windows.panel.panel import Panel
from featurestore.windows.panel.signals import (
    SignalRows,
    read_latency,
    read_pressure,
    read_slow_requests,
    select_for_fit,
)
from featurestore.windows.types import POD_SD, Part, WindowDesign, WindowFit, WindowOptions
from featurestore.windows.waiting.attribution import WaitFit, fit_waiting

#: If only one victim is of interest, the others serve as controls, and are adjusted for this many neighbours.
_CONTROL_NEIGHBOURS = 12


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
        peers: The result of `node_causes.compare_with_peers`. It is empty if no workload has latency.
    """

    panel: Panel
    activity: Activity
    latencies: Mapping[int, SignalRows]
    signals: Mapping[int, SignalRows]
    overlaps: Mapping[int, Overlaps]
    first_fits: Mapping[int, WindowFit]
    fits: Mapping[int, WindowFit]
    tail_fits: Mapping[int, WindowFit]
    load_fits: Mapping[int, LoadFit]
    load_victims: set[int]
    is_load_tested: bool
    wait_fits: Mapping[int, WaitFit]
    slow_nodes: Floats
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
        causes = list(node_causes.describe_periods(self.panel, Cause.SLOW_NODE, self.slow_nodes))
        causes += node_causes.describe_periods(self.panel, Cause.OVERCOMMITTED_NODE, overcommitted)
        causes += node_causes.describe_slow_replicas(self.panel, self.activity, self.peers)
        return causes


def fit_cluster(
    panel: Panel,
    options: WindowOptions,
    progress: Callable[[int, int], None] = lambda done, total: None,
    victim: str | None = None,
) -> ClusterFit:
    """Fit each service twice, then its load curve, and the waiting of all workloads.

    The residuals of the first fit show when a node or a shared backend was slow. The second fit adjusts for that,
    and leaves out the periods of slow nodes.

    Args:
        panel: The windows.
        options: Hyperparameters.
        progress: Called with the number of fits that are done, and their total.
        victim: If given, only this workload gets a second fit.
    """
    activity = Activity(panel, estimate_cpu_inflation(panel))
    services = _read_signals(panel, read_latency, options)

    peers = pd.DataFrame()
    crowding = node_causes.measure_crowding(panel, activity)
    fitter = _VictimFitter(panel, activity, options, crowding, victim)
    if services:
        peers = node_causes.compare_with_peers(panel, services.values())
        fitter.pod_sd = node_causes.estimate_pod_sd(peers)
    wanted = [code for code in services if fitter.is_wanted(code)]
    n_fits = len(services) + len(wanted)

    first_fits = {}
    for done, (code, signal) in enumerate(services.items()):
        progress(done, n_fits)
        first_fits[code] = fitter.fit_first(signal)

    residuals = {code: (signal.rows, first_fits[code].residual) for code, signal in services.items()}
    shared = SharedSlowness(panel, activity, residuals)
    slow_nodes = _find_slow_nodes(panel, activity, services, first_fits, shared)
    signals = {code: _without_slow_nodes(panel, signal, slow_nodes) for code, signal in services.items()}

    fits = {}
    tail_fits = {}
    for done, code in enumerate(wanted, len(services)):
        progress(done, n_fits)
        fits[code] = fitter.fit_second(signals[code], first_fits[code], shared)
        if tail := read_slow_requests(panel, signals[code]):
            tail_fits[code] = fitter.fit_tail(tail, shared)

    load_fits = {}
    for code, signal in signals.items():
        # The services that are not wanted take part only in the cluster's test.
        is_exposed = fits[code].is_exposed if code in fits else np.ones(len(signal.rows), bool)
        if load_fit := fit_load(panel, activity, signal, options, is_exposed):
            load_fits[code] = load_fit
    breadths = {code: fit.breadth for code, fit in load_fits.items() if fit.breadth}

    wait_fits = {}
    for code, signal in _read_signals(panel, read_pressure, options).items():
        if fitter.is_wanted(code):
            wait_fits[code] = fit_waiting(panel, activity, _without_slow_nodes(panel, signal, slow_nodes), options)
    progress(1, 1)
    return ClusterFit(
        panel=panel,
        activity=activity,
        latencies=services,
        signals=signals,
        overlaps=fitter.overlaps,
        first_fits=first_fits,
        fits=fits,
        tail_fits=tail_fits,
        load_fits=load_fits,
        load_victims=find_load_victims(breadths),
        is_load_tested=len(breadths) >= MIN_SERVICES,
        wait_fits=wait_fits,
        slow_nodes=slow_nodes,
        peers=peers,
    )


@dataclass(slots=True)
class _VictimFitter:
    """Fits one victim at a time, and keeps its overlaps."""

    panel: Panel
    activity: Activity
    options: WindowOptions
    crowding: Floats
    only_victim: str | None
    pod_sd: float = POD_SD
    overlaps: dict[int, Overlaps] = field(default_factory=dict)

    def is_wanted(self, code: int) -> bool:
        return self.only_victim in (None, self.panel.workloads[code])

    def fit_first(self, signal: SignalRows) -> WindowFit:
        return self._fit(self._build_design(signal))

    def fit_second(self, signal: SignalRows, first: WindowFit, shared: SharedSlowness) -> WindowFit:
        """Refit a victim. The neighbours of a quiet one (see `regression`) are tested again only if it lost rows."""
        if first.is_quiet and len(first.residual) == len(signal.rows):
            design = build_own_design(self.panel, self.activity, signal, self.crowding)
            windows = np.unique(design.window)
            peers = shared.find_peers(first.victim, [])[windows]
            design = replace(design, peers=peers)
            return self._recheck_own_causes(add_other_slowdowns(first, design), signal, design)
        design = replace(self._build_design(signal, shared), needs_levels=True)
        if np.array_equal(first.neighbours.workload, design.neighbours.workload):
            design = replace(design, start=first.slowdown)
        fit = fit_window_victim(design, may_be_quiet=first.is_quiet)
        if fit.is_quiet:
            fit = add_other_slowdowns(fit, design)
        return self._recheck_own_causes(fit, signal, design)

    def _find_own_causes(self, fit: WindowFit, signal: SignalRows, design: WindowDesign) -> Mapping[Part, float]:
        """Return the clear slowdowns without neighbours, in a `signal` that has some of the rows of a design."""
        usable = select_for_fit(self.panel, signal, self.options)
        if not usable:
            return {}
        own_design = build_own_design(self.panel, self.activity, usable, self.crowding)
        peers = design.peers[np.isin(np.unique(design.window), own_design.window)]
        return add_other_slowdowns(fit, replace(own_design, peers=peers)).other_slowdowns

    def _recheck_own_causes(self, fit: WindowFit, signal: SignalRows, design: WindowDesign) -> WindowFit:
        """Keep own load and a shared backend only if they also show outside incidents.

        Throttling is measured, so it counts if either fit shows it. The noise of incidents can hide it.
        """
        is_calm = self.panel.is_unclaimed(signal.rows, Claim.INCIDENT)
        is_throttled = design.covariates[Part.CPU_LIMIT].any()
        if is_calm.all() or not (fit.other_slowdowns or is_throttled):
            return fit
        adjusted = replace(signal, response=signal.response - fit.parts[Part.NEIGHBOURS])
        outside = self._find_own_causes(fit, adjusted.select(is_calm), design)
        slowdowns = {part: size for part, size in outside.items() if part in fit.other_slowdowns}
        # Services with the same aggressors share the errors of their fits, so the measured latency must show it too.
        backend = Part.SHARED_BACKEND
        if backend in slowdowns and backend not in self._find_own_causes(fit, signal.select(is_calm), design):
            del slowdowns[backend]
        if throttling := fit.other_slowdowns.get(Part.CPU_LIMIT) or outside.get(Part.CPU_LIMIT):
            slowdowns[Part.CPU_LIMIT] = throttling
        return replace(fit, other_slowdowns=slowdowns)

    def fit_tail(self, signal: SignalRows, shared: SharedSlowness) -> WindowFit:
        return self._fit(self._build_design(signal, shared))

    def _fit(self, design: WindowDesign) -> WindowFit:
        name = self.panel.workloads[design.victim]
        return fit_window_victim(design, may_be_quiet=name != self.only_victim)

    def _build_design(self, signal: SignalRows, shared: SharedSlowness | None = None) -> WindowDesign:
        options = self.options
        if not self.is_wanted(self.panel.workload[signal.rows[0]]):
            options = replace(options, max_neighbours=min(options.max_neighbours, _CONTROL_NEIGHBOURS))
        design, overlaps = build_design(self.panel, self.activity, signal, self.crowding, options, shared)
        if signal.name == Signal.LATENCY:
            self.overlaps[design.victim] = overlaps
            return replace(design, pod_sd=self.pod_sd)
        return design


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
