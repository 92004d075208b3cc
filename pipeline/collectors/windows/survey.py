"""A few small queries that find out what a Prometheus server has, and the choice of the window length."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

import numpy as np

from pipeline.collectors.windows.counters import (
    MIN_SERVER_WINDOW_S,
    Grid,
    to_datetime,
    uses_raw_samples,
)
from pipeline.errors import SourceError
from pipeline.latency_families import LATENCY_FAMILIES, LatencyFamily
from pipeline.promql import Counter, build_selector
from pipeline.source_interfaces import MetricsSource

CPU: Final = "container_cpu_usage_seconds_total"
MEMORY: Final = "container_memory_working_set_bytes"
NETWORK: Final = ("container_network_receive_bytes_total", "container_network_transmit_bytes_total")
DISK: Final = ("container_fs_reads_bytes_total", "container_fs_writes_bytes_total")
THROTTLING: Final = ("container_cpu_cfs_throttled_periods_total", "container_cpu_cfs_periods_total")
PRESSURE: Final = "container_pressure_cpu_waiting_seconds_total"
MEMORY_PRESSURE: Final = "container_pressure_memory_waiting_seconds_total"
_CADVISOR: Final = (CPU, MEMORY, *NETWORK, *DISK, *THROTTLING, PRESSURE)

OWNER_RULE: Final = "namespace_workload_pod:kube_pod_owner:relabel"
ISTIO_CALLS: Final = ("istio_requests_total", "istio_request_duration_milliseconds_count")
LINKERD_CALLS: Final = ("response_total", "response_latency_ms_count")
_METADATA: Final = (
    *("kube_pod_info", "kube_pod_owner", "kube_replicaset_owner", "kube_job_owner", OWNER_RULE, "target_info"),
    *ISTIO_CALLS,
    *LINKERD_CALLS,
)

#: How far a query looks back for a series' last sample, by default. Queries at this step miss no period with data.
_LOOKBACK_S: Final = 300
_MAX_PROBES: Final = 6
_DEFAULT_INTERVAL_S: Final = 15
_USUAL_INTERVALS_S: Final = (5, 10, 15, 20, 30, 45, 60, 120, 300)

#: Possible window lengths in seconds.
WINDOW_LENGTHS_S: Final = (15, 30, 60, 120, 300)
#: Windows shorter than a minute are used up to this number of rows and of raw samples.
_MAX_SHORT_ROWS: Final = 1_000_000
_MAX_SHORT_SAMPLES: Final = 40_000_000
#: Windows become longer than a minute only above this number of rows, or of raw samples if those are needed.
_MAX_ROWS: Final = 5_000_000
_MAX_RAW_SAMPLES: Final = 200_000_000
#: Limits for one query. The default limit of Prometheus is 50 million samples.
_MAX_QUERY_SAMPLES: Final = 2_000_000
_MAX_QUERY_S: Final = 86_400


@dataclass(frozen=True, slots=True)
class QueryOptions:
    """Options that select the series to read from Prometheus.

    Attributes:
        match: Label matchers that select the series of one cluster.
        families: The user's latency metrics, which take precedence over the built-in ones.
        node_labels: Labels of cAdvisor's series that identify the node, in order of preference.
        replica_labels: Labels that differ between replicas of the server.
        queries: The user's replacements for usage queries, keyed like ``pod.cpu_cores``. An empty one is not sent.
        memory_pressure: Whether to read memory pressure, which only the model of functions uses.
    """

    match: str = ""
    families: tuple[LatencyFamily, ...] = ()
    node_labels: tuple[str, ...] = ("node", "kubernetes_node", "instance")
    replica_labels: tuple[str, ...] = ("replica", "prometheus_replica", "__replica__")
    queries: Mapping[str, str] = field(default_factory=dict)
    memory_pressure: bool = False


@dataclass(frozen=True, slots=True)
class LatencySignal:
    """A latency metric that the server has, with its number of series and the seconds between two samples."""

    family: LatencyFamily
    count: Counter
    total: Counter
    series: int
    interval_s: int


@dataclass(frozen=True, slots=True)
class Survey:
    """The metrics that a Prometheus server has for a period.

    Attributes:
        since: Approximate start of the data in epoch seconds. It equals `until` if there is no CPU usage of pods.
        until: Approximate end of the data.
        pod_seconds: Sum of the lifetimes of all pods in the period.
        peak_pods: Largest number of pods at one time.
        interval_s: Typical time between two samples of cAdvisor.
        series: Number of series of each relevant metric that exists.
        per_container: The cAdvisor metrics that have series for single containers.
        per_pod: The cAdvisor metrics that have series for whole pods or their sandboxes.
        latency: The latency metrics, in order of preference.
        has_pressure: Whether any CPU pressure is above zero. On cgroup v1 the series exist and are always zero.
        has_bare_pods: Whether some pods have only the series of their own cgroup while others have containers.
        clusters: The values of the label ``cluster``.
    """

    since: float
    until: float
    pod_seconds: float = 0.0
    peak_pods: int = 0
    interval_s: int = _DEFAULT_INTERVAL_S
    series: Mapping[str, int] = field(default_factory=dict)
    per_container: frozenset[str] = frozenset()
    per_pod: frozenset[str] = frozenset()
    latency: tuple[LatencySignal, ...] = ()
    has_pressure: bool = False
    clusters: frozenset[str] = frozenset()
    has_bare_pods: bool = False

    @property
    def resolution_s(self) -> int:
        """The longer of the sampling intervals of cAdvisor and of the most widely used latency metric."""
        main = max(self.latency, key=lambda signal: signal.series, default=None)
        return max(self.interval_s, main.interval_s if main else 0)

    @property
    def samples_per_pod_second(self) -> float:
        """The rate at which raw samples of usage and latency accumulate for an average pod."""
        usage = sum(self.series.get(metric, 0) for metric in _CADVISOR) / self.interval_s
        latency = sum(2 * signal.series / signal.interval_s for signal in self.latency)
        return (usage + latency) / max(self.peak_pods, 1)

    def split_for_queries(self, grid: Grid) -> list[Grid]:
        """Limit a grid to the time with data, and split it so that no query loads too many samples."""

        def samples_per_s(series: int, interval_s: int, *, precise: bool = False) -> float:
            raw = uses_raw_samples(grid.seconds, interval_s, precise=precise)
            return series / (interval_s if raw else grid.seconds)

        if not self.peak_pods:
            return []
        busiest = max(
            samples_per_s(max(self.series.get(metric, 1) for metric in _CADVISOR), self.interval_s),
            *(samples_per_s(signal.series, signal.interval_s) for signal in self.latency),
            samples_per_s(self.series.get(CPU, 1), self.interval_s, precise=True),
        )
        with_data = Grid.within(max(grid.start, self.since), min(grid.end, self.until), grid.seconds)
        return list(with_data.split(min(_MAX_QUERY_S, _MAX_QUERY_SAMPLES / busiest)))


def choose_window_length(pod_seconds: float, resolution_s: float, samples_per_pod_second: float) -> int:
    """Choose the shortest window, in seconds, that the sampling interval and the amount of data allow.

    Bursts of usage often last only 10 to 40 s, and a longer window blurs them. A long history makes up for that.

    Args:
        pod_seconds: Sum of the lifetimes of all pods in the period that will be analysed.
        resolution_s: Time between two samples.
        samples_per_pod_second: See `Survey.samples_per_pod_second`.
    """
    for seconds in WINDOW_LENGTHS_S:
        rows, samples = pod_seconds / seconds, pod_seconds * samples_per_pod_second
        if seconds < MIN_SERVER_WINDOW_S:
            affordable = rows <= _MAX_SHORT_ROWS and samples <= _MAX_SHORT_SAMPLES
        else:
            raw = uses_raw_samples(seconds, round(resolution_s))
            affordable = rows <= _MAX_ROWS and (samples <= _MAX_RAW_SAMPLES or not raw)
        if affordable and seconds >= 0.6 * resolution_s:
            return seconds
    return WINDOW_LENGTHS_S[-1]


def survey_server(source: MetricsSource, since: float, until: float, options: QueryOptions) -> Survey:
    """Find out when a server has data between two times in epoch seconds, and which metrics it has.

    Raises:
        SourceError: If a query fails.
    """
    cpu = build_selector(CPU, options.match, 'pod!=""')
    last_step = math.ceil(until / _LOOKBACK_S) * _LOOKBACK_S
    counts = source(
        f"count(count by (namespace, pod) ({cpu}))",
        to_datetime(since),
        to_datetime(last_step),
        timedelta(seconds=_LOOKBACK_S),
    )
    if not counts:
        return Survey(since, since)
    times, pods = counts[0].times, counts[0].values
    # The last step can be up to five minutes after the last sample, when only cAdvisor's series are still visible.
    positions = np.linspace(0, len(times) - 1, min(len(times), _MAX_PROBES - 1)).round().astype(int)
    probes = sorted({min(float(at), until) for at in (*times[positions], *times[-2:-1])})

    families = (*options.families, *LATENCY_FAMILIES)
    histograms = [f"{family.metric}{suffix}" for family in families if family.metric for suffix in ("_count", "")]
    names = "|".join(dict.fromkeys((*_CADVISOR, *_METADATA, *histograms)))
    everything = build_selector("", f'__name__=~"{names}"', options.match)
    series: dict[str, int] = {}
    last_seen: dict[str, float] = {}
    per_container, per_pod, clusters = set[str](), set[str](), set[str]()
    for at in probes:
        totals = defaultdict[str, int](int)
        for entry in source.instant(f"count by (__name__, container, cluster) ({everything})", to_datetime(at)):
            name = entry.labels.get("__name__", "")
            totals[name] += int(entry.values[-1])
            (per_pod if entry.labels.get("container", "") in ("", "POD") else per_container).add(name)
            if name == CPU and "cluster" in entry.labels:
                clusters.add(entry.labels["cluster"])
        for name, total in totals.items():
            series[name], last_seen[name] = max(total, series.get(name, 0)), at

    signals = [
        signal
        for family in families
        for signal in _find_signals(source, family, options.match, series, last_seen, probes)
    ]
    pressure = build_selector(PRESSURE, options.match, 'pod!=""')
    return Survey(
        since=max(since, times[0] - _LOOKBACK_S),
        until=min(until, times[-1] + _LOOKBACK_S),
        pod_seconds=float(pods.sum()) * _LOOKBACK_S,
        peak_pods=int(pods.max()),
        interval_s=_measure_interval(source, Counter(cpu), last_seen.get(CPU, until)),
        series=series,
        per_container=frozenset(per_container),
        per_pod=frozenset(per_pod),
        latency=tuple(signals),
        has_pressure=PRESSURE in series and _query_number(source, f"max({pressure})", last_seen[PRESSURE]) > 0,
        clusters=frozenset(clusters),
        has_bare_pods=CPU in per_pod & per_container and _has_bare_pods(source, options.match, since, last_step),
    )


def _has_bare_pods(source: MetricsSource, match: str, since: float, until: float) -> bool:
    """Return whether a pod has CPU usage but no container series, as on nodes that run cri-dockerd."""
    pods, containers = (
        f"count by (namespace, pod) ({build_selector(CPU, match, level)})"
        for level in ('pod!="",container="",image=""', 'pod!="",container!~"|POD"')
    )
    step = timedelta(seconds=_LOOKBACK_S)
    return bool(source(f"count({pods} unless {containers})", to_datetime(since), to_datetime(until), step))


def _find_signals(
    source: MetricsSource,
    family: LatencyFamily,
    match: str,
    series: Mapping[str, int],
    last_seen: Mapping[str, float],
    probes: Sequence[float],
) -> list[LatencySignal]:
    """Return the classic and the native form of a family, as far as they exist."""
    signals = []
    try:
        for name, native in ((f"{family.metric}_count", False), (family.metric, True)):
            count, total = family.build_counters(match, native=native)
            if family.metric and name not in series:
                continue
            # Summaries have series with the name of a native histogram, for which histogram_count returns nothing.
            promql = f"count({count.function}({count.promql}))"
            for at in [last_seen[name]] if family.metric else reversed(probes):
                found = int(_query_number(source, promql, at, optional=native))
                if found or (family.metric and not native):
                    interval_s = _measure_interval(source, count, at)
                    signals.append(LatencySignal(family, count, total, max(found, 1), interval_s))
                    break
            if not family.metric:
                break
    except SourceError as error:
        if error.reason != "bad_query":
            raise
        raise type(error)(error.source, error.reason, f"latency metric {family.name}: {error}") from None
    return signals


def _measure_interval(source: MetricsSource, counter: Counter, at: float) -> int:
    """Estimate the seconds between two samples of a counter."""
    if counter.is_selector and not counter.function:
        # The last increase, divided by the last rate, is the time between the last two samples.
        samples = f"{counter.promql}[10m]"
        promql = f"quantile(0.5, (idelta({samples}) > 0) / irate({samples}))"
    else:
        promql = f"300 / (max(changes({counter.function}({counter.promql})[5m:5s])) > 3)"
    measured = _query_number(source, promql, at) or _DEFAULT_INTERVAL_S
    return min(_USUAL_INTERVALS_S, key=lambda usual: abs(usual - measured))


def _query_number(source: MetricsSource, promql: str, at: float, *, optional: bool = False) -> float:
    """Return the single value of a query, or 0 if there is none. An `optional` query may be unknown to the server."""
    try:
        result = source.instant(promql, to_datetime(at))
    except SourceError as error:
        if optional and error.reason == "bad_query":
            return 0.0
        raise
    return float(result[0].values[-1]) if result and np.isfinite(result[0].values[-1]) else 0.0
