"""Run the regressions of all victims in a cluster."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import count
from typing import Any

import numpy as np

from featurestore.services import nodes
from featurestore.services.design import Overlaps, build_design
from featurestore.services.estimator import MapVictims, WindowModel
from featurestore.services.exposure import Activity
from featurestore.services.panel import Panel
from featurestore.services.shared_slowness import SharedSlowness
from featurestore.services.signals import (
    LATENCY,
    SLOW_REQUESTS,
    Signal,
    choose_signal,
    read_slow_requests,
)
from featurestore.services.types import (
    NEIGHBOURS,
    OVERCOMMITTED,
    WindowDesign,
    WindowOptions,
)


class ClusterFit:
    """The regressions of all victims in a panel.

    Each victim is fitted twice. The residuals of the first fit show when a node or a shared backend was slow. The
    second fit adjusts for that, and leaves out the periods of slow nodes.

    Attributes:
        panel: The windows.
        activity: The activity of all workloads.
        candidates: Each workload's best signal, and whether there is enough of it for a fit.
        signals: The rows that the second fit used, by workload code.
        overlaps: Each victim's overlaps with its neighbours.
        first_fits: Each victim's first fit.
        fits: Its second fit.
        mean: The model of the mean latency or CPU pressure.
        tail: The model of the slow requests.
        slow_nodes: The result of `nodes.find_slow_periods`.
    """

    def __init__(
        self, panel: Panel, options: WindowOptions, map_victims: MapVictims, progress: Callable[[int, int], None]
    ) -> None:
        self.panel, self.activity = panel, Activity(panel)
        self.candidates = [choose_signal(panel, code, options) for code in range(len(panel.workloads))]
        self.signals = {code: signal for code, (signal, enough) in enumerate(self.candidates) if signal and enough}
        self._services = [code for code, signal in self.signals.items() if signal.name == LATENCY]
        self.slow_nodes = self._crowding = np.zeros((len(panel.nodes), panel.n_windows))
        if self._services:
            self._peers = nodes.compare_with_peers(panel, (self.signals[code] for code in self._services))
            self._crowding = nodes.estimate_crowding(panel, self.activity, self._peers)
        self.overlaps: dict[int, Overlaps] = {}
        n_tails = sum(bool(read_slow_requests(panel, self.signals[code])) for code in self._services)
        n_done = count(1)

        def map_with_progress(fit: Callable[[Any], Any], designs: Iterable[Any]) -> Iterator[Any]:
            for result in map_victims(fit, designs):
                progress(next(n_done), 2 * len(self.signals) + n_tails)
                yield result

        self.mean, self.tail = (WindowModel(options, map_victims=map_with_progress) for _ in range(2))
        self.first_fits = {fit.victim: fit for fit in self.mean.fit(self._build_designs(self.signals)).fits_}
        residuals = {code: (self.signals[code].rows, self.first_fits[code].residual) for code in self._services}
        shared = SharedSlowness(panel, self.activity, residuals)
        self._exclude_slow_nodes(shared)
        tails = {code: tail for code in self._services if (tail := read_slow_requests(panel, self.signals[code]))}
        self.tail.fit(self._build_designs(tails, shared))
        designs = self._build_designs(self.signals, shared)
        self.fits = {fit.victim: fit for fit in self.mean.fit(designs).fits_}

    def describe_nodes(self) -> list[dict[str, Any]]:
        """Return the rows of `NODE_CAUSES`."""
        if not self._services:
            return []
        effects = ((self.signals[code].rows, self.fits[code].parts[OVERCOMMITTED]) for code in self._services)
        return [
            *nodes.describe_periods(self.panel, "slow_node", self.slow_nodes),
            *nodes.describe_periods(self.panel, OVERCOMMITTED, nodes.find_overcommitted_periods(self.panel, effects)),
            *nodes.describe_slow_replicas(self.panel, self.activity, self._peers),
        ]

    def _build_designs(
        self, signals: Mapping[int, Signal], shared: SharedSlowness | None = None
    ) -> Iterator[WindowDesign]:
        for code, signal in signals.items():
            design, self.overlaps[code] = build_design(
                self.panel, self.activity, signal, self._crowding, self.mean.options, shared
            )
            is_final = shared is not None and signal.name != SLOW_REQUESTS
            first = self.first_fits[code] if is_final else None
            is_same = first and np.array_equal(first.changes.neighbours.workload, design.neighbours.workload)
            yield replace(design, needs_levels=is_final, start=first.slowdown if first and is_same else None)

    def _exclude_slow_nodes(self, shared: SharedSlowness) -> None:
        unexplained = {}
        for code in self._services:
            rows, parts = self.signals[code].rows, self.first_fits[code].parts
            unexplained[code] = rows, shared.local[rows], parts[NEIGHBOURS] + parts[OVERCOMMITTED]
        if unexplained:
            self.slow_nodes = nodes.find_slow_periods(self.panel, unexplained)
        for code, signal in self.signals.items():
            is_healthy = self.slow_nodes[self.panel.node[signal.rows], self.panel.window[signal.rows]] == 0
            if is_healthy.mean() > 0.5:
                self.signals[code] = signal.select(is_healthy)
