"""Run the regressions of all victims in a cluster."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from featurestore.services import nodes
from featurestore.services.design import Overlaps, build_design
from featurestore.services.exposure import Activity
from featurestore.services.panel import Panel
from featurestore.services.regression import add_other_slowdowns, fit_window_victim
from featurestore.services.shared_slowness import SharedSlowness
from featurestore.services.signals import SignalRows, choose_signal, read_slow_requests
from featurestore.services.types import NEIGHBOURS, OVERCOMMITTED, POD_SD, WindowDesign, WindowFit, WindowOptions
from featurestore.verdicts import Signal

#: If only one victim is of interest, the others serve as controls, and are adjusted for this many neighbours.
_CONTROL_NEIGHBOURS = 12


class ClusterFit:
    """The regressions of all victims in a panel.

    Each victim is fitted twice. The residuals of the first fit show when a node or a shared backend was slow. The
    second fit adjusts for that, and leaves out the periods of slow nodes. The neighbours of a quiet victim (see
    `regression`) are tested only once.

    Attributes:
        panel: The windows.
        activity: The activity of all workloads.
        candidates: Each workload's best signal, and whether there is enough of it for a fit.
        signals: The rows that the second fit used, by workload code.
        overlaps: Each victim's overlaps with its neighbours.
        first_fits: Each victim's first fit.
        fits: Its final fit, of the mean latency or the CPU pressure.
        tail_fits: The fit of its slow requests.
        slow_nodes: The result of `nodes.find_slow_periods`.
    """

    def __init__(
        self, panel: Panel, options: WindowOptions, progress: Callable[[int, int], None], victim: str | None = None
    ) -> None:
        """Fit all victims, or finish only the named `victim`. `progress` receives the fits done, and their total."""
        self._options = options
        self._victim = victim
        self.panel = panel
        self.activity = Activity(panel)
        self.candidates = [choose_signal(panel, code, options) for code in range(len(panel.workloads))]
        self.signals = {code: signal for code, (signal, enough) in enumerate(self.candidates) if signal and enough}
        self._services = [code for code, signal in self.signals.items() if signal.name == Signal.LATENCY]
        self.slow_nodes = self._crowding = np.zeros((len(panel.nodes), panel.n_windows))
        self._pod_sd = POD_SD
        if self._services:
            self._peers = nodes.compare_with_peers(panel, (self.signals[code] for code in self._services))
            self._crowding = nodes.estimate_crowding(panel, self.activity, self._peers)
            self._pod_sd = nodes.estimate_pod_sd(self._peers)
        self.overlaps: dict[int, Overlaps] = {}
        wanted = [code for code in self.signals if victim in (None, panel.workloads[code])]
        self.first_fits: dict[int, WindowFit] = {}
        quiet: dict[int, WindowDesign] = {}
        for done, (code, signal) in enumerate(self.signals.items()):
            progress(done, len(self.signals) + len(wanted))
            self.first_fits[code] = self._fit(design := self._build_design(signal))
            if self.first_fits[code].is_quiet:
                quiet[code] = design.select(design.neighbours.workload < 0, design.placebo_workload < 0)
        residuals = {code: (self.signals[code].rows, self.first_fits[code].residual) for code in self._services}
        shared = SharedSlowness(panel, self.activity, residuals)
        self._exclude_slow_nodes(shared)
        self.fits: dict[int, WindowFit] = {}
        self.tail_fits: dict[int, WindowFit] = {}
        for done, code in enumerate(wanted, len(self.signals)):
            progress(done, len(self.signals) + len(wanted))
            signal = self.signals[code]
            first = self.first_fits[code]
            if signal.name == Signal.LATENCY and (tail := read_slow_requests(panel, signal)):
                self.tail_fits[code] = self._fit(self._build_design(tail, shared))
            if first.is_quiet and len(first.residual) == len(signal.rows):
                peers = shared.find_peers(code, [])[np.unique(quiet[code].window)]
                self.fits[code] = add_other_slowdowns(first, replace(quiet[code], peers=peers))
                continue
            design = self._build_design(signal, shared)
            is_same = np.array_equal(first.neighbours.workload, design.neighbours.workload)
            design = replace(design, needs_levels=True, start=first.slowdown if is_same else None)
            self.fits[code] = fit = fit_window_victim(design, may_be_quiet=first.is_quiet)
            if fit.is_quiet:
                self.fits[code] = add_other_slowdowns(fit, design)
        progress(1, 1)

    def describe_nodes(self) -> list[dict[str, Any]]:
        """Return the rows of `NODE_CAUSES`."""
        if not (services := [code for code in self._services if code in self.fits]):
            return []
        effects = ((self.signals[code].rows, self.fits[code].parts[OVERCOMMITTED]) for code in services)
        return [
            *nodes.describe_periods(self.panel, "slow_node", self.slow_nodes),
            *nodes.describe_periods(self.panel, OVERCOMMITTED, nodes.find_overcommitted_periods(self.panel, effects)),
            *nodes.describe_slow_replicas(self.panel, self.activity, self._peers),
        ]

    def _fit(self, design: WindowDesign) -> WindowFit:
        return fit_window_victim(design, may_be_quiet=self.panel.workloads[design.victim] != self._victim)

    def _build_design(self, signal: SignalRows, shared: SharedSlowness | None = None) -> WindowDesign:
        is_wanted = self._victim in (None, self.panel.workloads[self.panel.workload[signal.rows[0]]])
        options = self._options if is_wanted else replace(self._options, max_neighbours=_CONTROL_NEIGHBOURS)
        design, overlaps = build_design(self.panel, self.activity, signal, self._crowding, options, shared)
        if signal.name != Signal.SLOW_REQUESTS:
            self.overlaps[design.victim] = overlaps
        return replace(design, pod_sd=self._pod_sd) if signal.name == Signal.LATENCY else design

    def _exclude_slow_nodes(self, shared: SharedSlowness) -> None:
        unexplained = {}
        for code in self._services:
            rows = self.signals[code].rows
            parts = self.first_fits[code].parts
            unexplained[code] = rows, shared.local[rows], parts[NEIGHBOURS] + parts[OVERCOMMITTED]
        if unexplained:
            self.slow_nodes = nodes.find_slow_periods(self.panel, unexplained)
        for code, signal in self.signals.items():
            is_healthy = self.slow_nodes[self.panel.node[signal.rows], self.panel.window[signal.rows]] == 0
            if is_healthy.mean() > 0.5:
                self.signals[code] = signal.select(is_healthy)
