"""Prometheus metrics of the region operator. Gauge names match those of the IBM Streams operator."""

from collections.abc import Callable, Iterable, Mapping

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from rules.regions.model import RegionStatus

#: Name, help text and value function of each gauge.
GAUGES: tuple[tuple[str, str, Callable[[RegionStatus], int]], ...] = (
    (
        "average_drain_time_milliseconds",
        "Mean duration of the last ten drains",
        lambda status: status.avg_drain_time_metric,
    ),
    (
        "average_reset_time_milliseconds",
        "Mean duration of the last ten resets",
        lambda status: status.avg_reset_time_metric,
    ),
    (
        "last_consistent_state_time_milliseconds",
        "Completion time of the last drain, in epoch milliseconds",
        lambda status: status.last_consistent_state_time,
    ),
    (
        "last_reset_time_milliseconds",
        "Completion time of the last reset, in epoch milliseconds",
        lambda status: status.last_reset_time,
    ),
    (
        "last_completed_drain_seq_id",
        "Sequence ID of the last completed drain, -1 before the first",
        lambda status: status.last_completed_drain,
    ),
    (
        "last_completed_reset_seq_id",
        "Sequence ID of the last completed reset, -1 before the first",
        lambda status: status.last_completed_reset,
    ),
    (
        "state",
        "Region state: 0 started, 1 processing, 2 unhealthy, 3 draining, 4 resetting, "
        "5 out of attempts, 6 checkpoint pending",
        lambda status: status.state.ordinal,
    ),
    (
        "n_current_reset_attempts",
        "Resets since the last completed drain",
        lambda status: status.current_reset_attempt,
    ),
    (
        "last_completed_seq_id",
        "Sequence ID of the last completed checkpoint",
        lambda status: status.last_completed_seq_id,
    ),
)

LABEL = "ConsistentRegion"

#: Help text of each counter, by name.
COUNTERS = {
    "events": "Events that changed a region",
    "ignored_events": "Events that matched no transition",
    "datagrams": "Notifications sent",
    "datagrams_failed": "Notifications that could not be sent",
}


def region_gauges(statuses: Mapping[int, RegionStatus]) -> Iterable[Metric]:
    """Yield gauges for each consistent region's state and its checkpoint (drain) and restore (reset) times."""
    for name, text, value in GAUGES:
        family = GaugeMetricFamily(name, text, labels=(LABEL,))
        for index, status in sorted(statuses.items()):
            family.add_metric((f"{LABEL}_{index}",), value(status))
        yield family


def operator_counters(counts: Mapping[str, int]) -> Iterable[Metric]:
    """Yield a Prometheus counter for each of the region operator's totals, such as notifications sent.

    The keys of `counts` must be in `COUNTERS`, which holds the help texts.
    """
    for name, count in counts.items():
        family = CounterMetricFamily(f"colocation_region_operator_{name}", COUNTERS[name])
        family.add_metric((), count)
        yield family


class OperatorMetrics(Collector):
    """Collects the region gauges, the operator's counters and the process metrics."""

    def __init__(
        self, statuses: Callable[[], Mapping[int, RegionStatus]], counts: Callable[[], Mapping[str, int]]
    ) -> None:
        self._statuses = statuses
        self._counts = counts
        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(registry=self._registry)
        PlatformCollector(registry=self._registry)
        GCCollector(registry=self._registry)

    def collect(self) -> Iterable[Metric]:
        """Yield the region gauges and the operator's counters."""
        yield from region_gauges(self._statuses())
        yield from operator_counters(self._counts())

    def render(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        return generate_latest(self._registry)
