"""Run the regressions of all victims in a cluster."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pandas as pd

from featurestore.array_types import Floats
from featurestore.finding_records import Cause
from featurestore.services import nodes
from featurestore.services.cpu_inflation import estimate_cpu_inflation
from featurestore.services.design import Overlaps, build_design
from featurestore.services.exposure import Activity
from featurestore.services.panel import Panel
from featurestore.services.regression import add_other_slowdowns, fit_window_victim
from featurestore.services.shared_slowness import SharedSlowness
from featurestore.services.signals import SignalRows, choose_signal, read_slow_requests
from featurestore.services.types import POD_SD, Part, WindowDesign, WindowFit, WindowOptions
from featurestore.verdicts import Signal

#: If only one victim is of interest, the others serve as controls, and are adjusted for this many neighbours.
_CONTROL_NEIGHBOURS = 12


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterFit:
    """The regressions of all victims in a panel. Mappings are keyed by workload code.

    Attributes:
        panel: The windows.
        activity: The activity of all workloads.
        best_signals: The best signal of each workload that has one, even if it is too short for a fit.
        signals: The rows that each victim's second fit used.
        overlaps: Each victim's overlaps with its neighbours.
        first_fits: Each victim's first fit.
        fits: Its final fit, of the mean latency or the CPU pressure.
        tail_fits: The fit of its slow requests.
        slow_nodes: The result of `nodes.find_slow_periods`.
        peers: The result of `nodes.compare_with_peers`. It is empty if no workload has latency.
    """

    panel: Panel
    activity: Activity
    best_signals: Mapping[int, SignalRows]
    signals: Mapping[int, SignalRows]
    overlaps: Mapping[int, Overlaps]
    first_fits: Mapping[int, WindowFit]
    fits: Mapping[int, WindowFit]
    tail_fits: Mapping[int, WindowFit]
    slow_nodes: Floats
    peers: pd.DataFrame

    def describe_nodes(self) -> list[dict[str, Any]]:
        """Return the rows of `NODE_CAUSES`."""
        crowding_effects = []
        for code, fit in self.fits.items():
            signal = self.signals[code]
            if signal.name == Signal.LATENCY:
                crowding_effects.append((signal.rows, fit.parts[Part.OVERCOMMITTED]))
        if not crowding_effects:
            return []
        overcommitted = nodes.find_overcommitted_periods(self.panel, crowding_effects)
        causes = list(nodes.describe_periods(self.panel, Cause.SLOW_NODE, self.slow_nodes))
        causes += nodes.describe_periods(self.panel, Cause.OVERCOMMITTED_NODE, overcommitted)
        causes += nodes.describe_slow_replicas(self.panel, self.activity, self.peers)
        return causes


def fit_cluster(
    panel: Panel,
    options: WindowOptions,
    progress: Callable[[int, int], None] = lambda done, total: None,
    victim: str | None = None,
) -> ClusterFit:
    """Fit each victim twice.

    The residuals of the first fit show when a node or a shared backend was slow. The second fit adjusts for that,
    and leaves out the periods of slow nodes.

    Args:
        panel: The windows.
        options: Hyperparameters.
        progress: Called with the number of fits that are done, and their total.
        victim: If given, only this workload gets a second fit.
    """
    activity = Activity(panel, estimate_cpu_inflation(panel))
    best_signals = {}
    signals = {}
    for code in range(len(panel.workloads)):
        signal, is_enough = choose_signal(panel, code, options)
        if signal:
            best_signals[code] = signal
            if is_enough:
                signals[code] = signal
    services = {code: signal for code, signal in signals.items() if signal.name == Signal.LATENCY}

    peers = pd.DataFrame()
    crowding = np.zeros((len(panel.nodes), panel.n_windows))
    pod_sd = POD_SD
    if services:
        peers = nodes.compare_with_peers(panel, services.values())
        crowding = nodes.estimate_crowding(panel, activity, peers)
        pod_sd = nodes.estimate_pod_sd(peers)
    fitter = _VictimFitter(panel, activity, options, crowding, pod_sd, victim)
    wanted = [code for code in signals if fitter.is_wanted(code)]
    n_fits = len(signals) + len(wanted)

    first_fits = {}
    for done, (code, signal) in enumerate(signals.items()):
        progress(done, n_fits)
        first_fits[code] = fitter.fit_first(signal)

    residuals = {code: (signal.rows, first_fits[code].residual) for code, signal in services.items()}
    shared = SharedSlowness(panel, activity, residuals)
    slow_nodes = _find_slow_nodes(panel, services, first_fits, shared)
    signals = {code: _without_slow_nodes(panel, signal, slow_nodes) for code, signal in signals.items()}

    fits = {}
    tail_fits = {}
    for done, code in enumerate(wanted, len(signals)):
        progress(done, n_fits)
        fits[code] = fitter.fit_second(signals[code], first_fits[code], shared)
        if code in services and (tail := read_slow_requests(panel, signals[code])):
            tail_fits[code] = fitter.fit_tail(tail, shared)
    progress(1, 1)
    return ClusterFit(
        panel=panel,
        activity=activity,
        best_signals=best_signals,
        signals=signals,
        overlaps=fitter.overlaps,
        first_fits=first_fits,
        fits=fits,
        tail_fits=tail_fits,
        slow_nodes=slow_nodes,
        peers=peers,
    )


@dataclass(slots=True)
class _VictimFitter:
    """Fits one victim at a time, and keeps the small parts of its design that are needed later."""

    panel: Panel
    activity: Activity
    options: WindowOptions
    crowding: Floats
    pod_sd: float
    only_victim: str | None
    overlaps: dict[int, Overlaps] = field(default_factory=dict)
    quiet_designs: dict[int, WindowDesign] = field(default_factory=dict)

    def is_wanted(self, code: int) -> bool:
        return self.only_victim in (None, self.panel.workloads[code])

    def fit_first(self, signal: SignalRows) -> WindowFit:
        design = self._build_design(signal)
        fit = self._fit(design)
        if fit.is_quiet:
            no_neighbours = np.zeros_like(design.neighbours.workload, bool)
            no_placebos = np.zeros_like(design.placebo_workload, bool)
            self.quiet_designs[fit.victim] = design.select(no_neighbours, no_placebos)
        return fit

    def fit_second(self, signal: SignalRows, first: WindowFit, shared: SharedSlowness) -> WindowFit:
        """Refit a victim. The neighbours of a quiet one (see `regression`) are tested again only if it lost rows."""
        if first.is_quiet and len(first.residual) == len(signal.rows):
            design = self.quiet_designs[first.victim]
            windows = np.unique(design.window)
            peers = shared.find_peers(first.victim, [])[windows]
            return add_other_slowdowns(first, replace(design, peers=peers))
        design = replace(self._build_design(signal, shared), needs_levels=True)
        if np.array_equal(first.neighbours.workload, design.neighbours.workload):
            design = replace(design, start=first.slowdown)
        fit = fit_window_victim(design, may_be_quiet=first.is_quiet)
        if fit.is_quiet:
            return add_other_slowdowns(fit, design)
        return fit

    def fit_tail(self, signal: SignalRows, shared: SharedSlowness) -> WindowFit:
        return self._fit(self._build_design(signal, shared))

    def _fit(self, design: WindowDesign) -> WindowFit:
        name = self.panel.workloads[design.victim]
        return fit_window_victim(design, may_be_quiet=name != self.only_victim)

    def _build_design(self, signal: SignalRows, shared: SharedSlowness | None = None) -> WindowDesign:
        options = self.options
        if not self.is_wanted(self.panel.workload[signal.rows[0]]):
            options = replace(options, max_neighbours=_CONTROL_NEIGHBOURS)
        design, overlaps = build_design(self.panel, self.activity, signal, self.crowding, options, shared)
        if signal.name != Signal.SLOW_REQUESTS:
            self.overlaps[design.victim] = overlaps
        if signal.name == Signal.LATENCY:
            return replace(design, pod_sd=self.pod_sd)
        return design


def _find_slow_nodes(
    panel: Panel, services: Mapping[int, SignalRows], fits: Mapping[int, WindowFit], shared: SharedSlowness
) -> Floats:
    if not services:
        return np.zeros((len(panel.nodes), panel.n_windows))
    unexplained = {}
    for code, signal in services.items():
        parts = fits[code].parts
        explained = parts[Part.NEIGHBOURS] + parts[Part.OVERCOMMITTED]
        unexplained[code] = signal.rows, shared.local[signal.rows], explained
    return nodes.find_slow_periods(panel, unexplained)


def _without_slow_nodes(panel: Panel, signal: SignalRows, slow_nodes: Floats) -> SignalRows:
    """Drop the rows on slow nodes, unless they are half of the signal or more."""
    is_healthy = panel.look_up(slow_nodes, signal.rows) == 0
    if is_healthy.mean() > 0.5:
        return signal.select(is_healthy)
    return signal
