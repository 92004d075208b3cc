"""A few small queries that find out what a Prometheus server has, and the choice of the window length."""

import math
import statistics
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from pipeline.collectors.node_usage import strip_port
from pipeline.collectors.windows import kubeletstats
from pipeline.collectors.windows.cluster_selection import (
    OwnNodes,
    SeveralClusters,
    build_cluster_query,
    check_single_cluster,
    index_nodes,
)
from pipeline.collectors.windows.counters import MIN_SERVER_WINDOW_S, Floats, Grid, to_datetime, uses_raw_samples
from pipeline.collectors.windows.provenance import ScrapeTargets
from pipeline.collectors.workloads import ClusterObjects
from pipeline.errors import SourceError
from pipeline.monitoring.call_sources import CALL_SOURCES, LINKERD_INBOUND, CallSource, select_call_sources
from pipeline.monitoring.counted_resources import GPU_MEMORY
from pipeline.monitoring.inventory import EXPORTERS, Exporter, SeenMetrics, Span, join_spans
from pipeline.monitoring.latency_families import (
    LATENCY_FAMILIES,
    LatencyFamily,
    Tier,
    list_timers,
    names_time,
    refine_by_labels,
    select_by_name,
)
from pipeline.monitoring.monitoring_setups import recognise_setup
from pipeline.monitoring.promql import (
    Counter,
    build_selector,
    join_labels,
    join_matchers,
    match_any,
    quote_label,
    quote_string,
)
from pipeline.objects.workloads import is_valid_name
from pipeline.records import ClusterSelection, Labels
from pipeline.source_interfaces import MetricsSource

CPU: Final = "container_cpu_usage_seconds_total"
MEMORY: Final = "container_memory_working_set_bytes"
MEMORY_LIMIT: Final = "container_spec_memory_limit_bytes"
NETWORK: Final = ("container_network_receive_bytes_total", "container_network_transmit_bytes_total")
DISK: Final = ("container_fs_reads_bytes_total", "container_fs_writes_bytes_total")
THROTTLING: Final = ("container_cpu_cfs_throttled_periods_total", "container_cpu_cfs_periods_total")
PRESSURE: Final = "container_pressure_cpu_waiting_seconds_total"
FULL_PRESSURE: Final = "container_pressure_cpu_stalled_seconds_total"
MEMORY_PRESSURE: Final = "container_pressure_memory_waiting_seconds_total"
IO_PRESSURE: Final = "container_pressure_io_waiting_seconds_total"
_CADVISOR: Final = (CPU, MEMORY, *NETWORK, *DISK, *THROTTLING, PRESSURE)
#: The counters of the pods' CPU time, in order of preference.
CPU_METRICS: Final = (CPU, *kubeletstats.SPELLINGS)

OWNER_RULE: Final = "namespace_workload_pod:kube_pod_owner:relabel"
NODE_CPU: Final = "node_cpu_seconds_total"
RESTARTS: Final = "kube_pod_container_status_restarts_total"
PROBES: Final = "prober_probe_total"
DISK_OPERATIONS: Final = ("container_fs_reads_total", "container_fs_writes_total")
#: The metrics of the cluster's monitoring whose series are counted. Any pod may expose `_POD_METRICS`.
_CLUSTER_METRICS: Final = (
    *_CADVISOR,
    "kube_pod_info",
    "kube_pod_owner",
    "kube_replicaset_owner",
    "kube_job_owner",
    OWNER_RULE,
    "kube_pod_container_resource_requests",
    "kube_pod_container_resource_limits",
    "kube_pod_init_container_info",
    "kube_pod_init_container_resource_requests",
    "kube_pod_init_container_resource_limits",
    "container_spec_cpu_shares",
    "container_spec_cpu_quota",
    "container_spec_cpu_period",
    MEMORY_LIMIT,
    "kube_node_labels",
    "kube_node_status_capacity",
    "machine_cpu_cores",
    NODE_CPU,
    RESTARTS,
    PROBES,
    *DISK_OPERATIONS,
)
#: The labels that identify a scrape target.
_TARGET: Final = ("job", "instance")
#: A timer is sampled in each namespace of its targets, so that one tenant's series cannot displace another's.
_SAMPLE_GROUPS: Final = "job, namespace, kubernetes_namespace"
_POD_METRICS: Final = ("target_info", *LINKERD_INBOUND)

#: Labels that name an application's pod and its namespace. ``pod`` comes last, because it names the scraped pod,
#: which may be an agent that reports on other pods.
POD_LABELS: Final = ("k8s_pod_name", "exported_pod", "pod_name", "kubernetes_pod_name", "pod")
NAMESPACE_LABELS: Final = (
    "k8s_namespace_name",
    "exported_namespace",
    "namespace_name",
    "kubernetes_namespace",
    "namespace",
)
IDENTITY_LABELS: Final = (*POD_LABELS, *NAMESPACE_LABELS)

#: The errors with which a server declines one request, although it answers others.
_REFUSALS: Final = ("bad_query", "status_404", "status_405", "not_prometheus")
_UNLISTED_NOTE: Final = (
    "The server does not list its metric names, so only well-known latency metrics were searched for."
)
_NAMES_PER_QUERY: Final = 60
#: These limits keep one tenant from making a scan arbitrarily slow.
_MAX_TIMERS_PER_NAMESPACE: Final = 40
_MAX_SERIES_PER_POD: Final = 10_000
_MAX_EXCLUSIONS: Final = 20
#: A longer label value is not put into a query, because the server would reject its URL.
MAX_LABEL_LENGTH: Final = 253

#: How far a query looks back for a series' last sample, by default. Queries at this step miss no period with data.
_LOOKBACK_S: Final = 300
_MAX_PROBES: Final = 6
_DEFAULT_INTERVAL_S: Final = 15
_USUAL_INTERVALS_S: Final = (5, 10, 15, 20, 30, 45, 60, 120, 300)

#: Shorter holes in a cached period may go unnoticed. A block of Thanos covers two hours.
SERIES_COUNT_STEP_S: Final = 900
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


#: Matchers for cAdvisor's cgroups. The sandbox has an image. It holds the pod's network interfaces, but otherwise
#: only its own idle usage.
CONTAINERS: Final = 'container!~"|POD"'
WHOLE_POD: Final = 'container="",image=""'
POD_OR_SANDBOX: Final = 'container=~"|POD"'
#: A series with ``exported_pod`` was scraped from a pod, not from a kubelet.
FROM_KUBELET: Final = 'pod!="",exported_pod=""'


@dataclass(frozen=True, slots=True)
class QueryOptions:
    """Options that select the series to read from Prometheus.

    Attributes:
        match: Label matchers that select the series of one cluster.
        families: The user's latency metrics, which take precedence over the built-in ones.
        node_labels: Labels of cAdvisor's series that identify the node, in order of preference.
        replica_labels: Labels that differ between replicas of the server.
        queries: The user's replacements for usage queries, keyed like ``pod.cpu_cores``. An empty one is not sent.
        monitoring_namespaces: Further namespaces whose pods may report on others. See `provenance`.
        nodes: If not empty, only the latency of the pods on these nodes is read.
        selection: The part of `match` that `read_own_cluster` has added.
    """

    match: str = ""
    families: tuple[LatencyFamily, ...] = ()
    node_labels: tuple[str, ...] = ("node", "kubernetes_node", "instance")
    replica_labels: tuple[str, ...] = ("replica", "prometheus_replica", "__replica__")
    queries: Mapping[str, str] = field(default_factory=dict)
    monitoring_namespaces: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()
    selection: ClusterSelection | None = None

    def select(self, cluster: ClusterSelection) -> QueryOptions:
        """Return the options for one of the server's clusters."""
        selection = cluster
        if self.selection:
            both = join_matchers(self.selection.match, cluster.match)
            selection = ClusterSelection(both, self.selection.others + cluster.others)
        return replace(self, match=join_matchers(self.match, cluster.match), selection=selection)


@dataclass(frozen=True, slots=True)
class ApiHosts:
    """The nodes and the pods' addresses that the Kubernetes API lists. There are none if it is not available."""

    nodes: OwnNodes = field(default_factory=dict)
    pod_addresses: frozenset[str] = frozenset()


def index_hosts(nodes: pa.Table | None, objects: ClusterObjects) -> ApiHosts:
    """Combine the table for `index_nodes` with the current pods."""
    addresses = frozenset(entry.address for pod in objects.pods.values() for entry in pod.addresses)
    return ApiHosts(index_nodes(nodes), addresses)


@dataclass(frozen=True, slots=True)
class LatencySignal:
    """A latency metric that the server has.

    Attributes:
        family: The metric.
        series: Its number of series.
        interval_s: Typical time between two samples.
        has_buckets: Whether it is a classic histogram.
        pod_labels: Its labels that name a pod or namespace, other than `IDENTITY_LABELS`.
        names_pod_directly: Whether the label ``pod`` always names the serving pod.
        intervals_s: The time between two samples in each namespace.
    """

    family: LatencyFamily
    series: int
    interval_s: int
    has_buckets: bool = False
    pod_labels: tuple[str, ...] = ()
    names_pod_directly: bool = False
    intervals_s: Mapping[str, int] = field(default_factory=dict)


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
        steal_interval_s: Time between two samples of the nodes' steal time, or 0 if none is above zero.
        timers: All timers of the server, including those that do not measure requests.
        notes: What could not be read, in sentences.
        without_impostors: Matchers that exclude the tenants' pods that expose metrics of cAdvisor or the cluster.
        cpu_metric: The first of `CPU_METRICS` that the server has.
        names: The names of all metrics, or None if the server does not list them. Any tenant can add one.
        seen: The input of the inventory.
        calls: The metrics of calls, each with the typical time between two samples.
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
    has_bare_pods: bool = False
    steal_interval_s: int = 0
    timers: tuple[LatencyFamily, ...] = ()
    notes: frozenset[str] = frozenset()
    without_impostors: str = ""
    cpu_metric: str = CPU
    names: frozenset[str] | None = None
    seen: SeenMetrics = field(default_factory=SeenMetrics)
    calls: Mapping[CallSource, int] = field(default_factory=dict)

    @property
    def resolution_s(self) -> int:
        """The longer of the sampling intervals of cAdvisor and of the latency in a typical namespace."""
        intervals = {name: seconds for signal in self.latency[::-1] for name, seconds in signal.intervals_s.items()}
        return max(self.interval_s, _vote(intervals, self.interval_s))

    @property
    def samples_per_pod_second(self) -> float:
        """The rate at which raw samples of usage and latency accumulate for an average pod."""
        usage = sum(self.series.get(metric, 0) for metric in {*_CADVISOR, self.cpu_metric}) / self.interval_s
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
            samples_per_s(self.series.get(self.cpu_metric, 1), self.interval_s, precise=True),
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
        rows = pod_seconds / seconds
        samples = pod_seconds * samples_per_pod_second
        if seconds < MIN_SERVER_WINDOW_S:
            affordable = rows <= _MAX_SHORT_ROWS and samples <= _MAX_SHORT_SAMPLES
        else:
            raw = uses_raw_samples(seconds, round(resolution_s))
            affordable = rows <= _MAX_ROWS and (samples <= _MAX_RAW_SAMPLES or not raw)
        if affordable and seconds >= 0.6 * resolution_s:
            return seconds
    return WINDOW_LENGTHS_S[-1]


def order_cgroups(metric: str, *, prefers_pod: bool) -> tuple[str, str]:
    """Return the matchers of the cgroups from which to read a metric of cAdvisor. A pod counts in only one of them.

    Args:
        metric: Its name.
        prefers_pod: Whether the pod's own cgroup comes first if either would do. It outlives a killed container, so
            incidents need it. The windows prefer the containers, to which requests and limits apply, except for
            pressure, which does not add up.
    """
    if metric in NETWORK or ("_pressure_" in metric and not prefers_pod):
        return POD_OR_SANDBOX, CONTAINERS
    # Limits throttle containers, and cAdvisor counts only the sockets of a cgroup's own processes.
    is_of_containers = metric in (*THROTTLING, "container_sockets")
    if prefers_pod and not is_of_containers:
        return WHOLE_POD, CONTAINERS
    return CONTAINERS, WHOLE_POD


def read_own_cluster[T](read: Callable[[QueryOptions], T], options: QueryOptions) -> T:
    """Call a function that surveys a server. If it meets several clusters, repeat it for that of the API's nodes.

    Raises:
        SeveralClusters: If the nodes do not identify one.
    """
    try:
        return read(options)
    except SeveralClusters as error:
        if error.own is None or error.own.match in options.match:
            raise
        narrower = options.select(error.own)
    return read_own_cluster(read, narrower)


def survey_server(
    source: MetricsSource, since: float, until: float, options: QueryOptions, hosts: ApiHosts | None = None
) -> Survey:
    """Find out when a server has data between two times in epoch seconds, and which metrics it has.

    Raises:
        SourceError: If a query fails.
        SeveralClusters: If the series come from several clusters.
    """
    untrusted = None
    for cpu_metric in CPU_METRICS:
        survey = _survey_with(source, cpu_metric, since, until, options, hosts or ApiHosts())
        if survey and cpu_metric in survey.series:
            return survey
        untrusted = untrusted or survey  # Only tenants expose the metric. The notes name them.
    return untrusted or Survey(since, since)


def _survey_with(
    source: MetricsSource, cpu_metric: str, since: float, until: float, options: QueryOptions, hosts: ApiHosts
) -> Survey | None:
    """Survey the time in which pods have one of `CPU_METRICS`, or return None if there is none."""
    last_step = math.ceil(until / _LOOKBACK_S) * _LOOKBACK_S
    times, pods = _count_pods(source, cpu_metric, options.match, since, last_step)
    if not len(times):
        return None
    # The last step can be up to five minutes after the last sample, when only cAdvisor's series are still visible.
    positions = np.linspace(0, len(times) - 1, min(len(times), _MAX_PROBES - 1)).round().astype(int)
    probes = sorted({min(float(at), until) for at in (*times[positions], *times[-2:-1])})

    notes: set[str] = set()
    names = _list_names(source, since, until, options, notes)
    targets = {
        at: ScrapeTargets(source, options.match, at, _LOOKBACK_S, options.monitoring_namespaces) for at in probes
    }
    counted = dict.fromkeys((*_CLUSTER_METRICS, cpu_metric))
    exposed = _list_exposed(source, [name for name in counted | EXPORTERS if name in names], options.match, targets)
    confirmed = {each.metric for each in exposed if each.is_genuine}
    cluster_metrics = [name for name in counted if name in confirmed]
    without_impostors = _exclude_impostors(exposed)
    match = join_matchers(options.match, without_impostors)
    build_query = build_cluster_query if cpu_metric == CPU else kubeletstats.build_cluster_query
    scrapes = {at: _list_genuine(source, build_query(cpu_metric, match), at, targets) for at in probes}
    check_single_cluster(source, scrapes, select_pod_cpu(cpu_metric, match), match, targets, hosts.nodes)
    notes.update(note for each in targets.values() for note in each.list_notes())

    families = select_by_name(names, options.families)
    call_sources = select_call_sources(names)
    wanted = [*_POD_METRICS, *(each.count_series for each in call_sources)]
    wanted += [family.count_series for family in families]
    wanted += [family.metric for family in families if family.count_metric]
    wanted = [name for name in dict.fromkeys(wanted) if name in names]
    series: dict[str, int] = {}
    last_seen: dict[str, float] = {}
    per_container = set[str]()
    per_pod = set[str]()
    namespaces = defaultdict[str, set[str]](set)
    for at in probes:
        totals = defaultdict[str, int](int)
        for level, at_level in (('container=~"|POD"', per_pod), ('container!~"|POD"', per_container)):
            of_level = join_matchers(match, level)
            for name, labels, count in query_by_name(source, "count", _TARGET, cluster_metrics, of_level, at):
                totals[name] += int(count)  # Forged series add to the size of a query too.
                if targets[at].is_monitoring(labels, ""):
                    at_level.add(name)
                    last_seen[name] = at
        for name, labels, count in query_by_name(source, "count", ("namespace",), wanted, options.match, at):
            totals[name] += int(count)
            per_pod.add(name)
            namespaces[name].add(labels.get("namespace", ""))
            last_seen[name] = at
        for name, total in totals.items():
            series[name] = max(total, series.get(name, 0))

    usage = Counter(select_pod_cpu(cpu_metric, match))
    interval_s = _measure_genuine_interval(source, usage, last_seen.get(cpu_metric, probes[-1]), targets)
    signals = []
    timers_in = defaultdict[str, int](int)
    for family in families:
        exposing = namespaces[family.count_series]
        if family.count_metric:  # Any tenant can add counters of time whose names match another's counter.
            exposing = exposing & namespaces[family.metric]
        if family.tier > Tier.KNOWN and exposing and min(timers_in[n] for n in exposing) >= _MAX_TIMERS_PER_NAMESPACE:
            notes.add(
                f"Only the {_MAX_TIMERS_PER_NAMESPACE} most likely latency metrics of each namespace were read."
            )
            continue
        for namespace in exposing:
            timers_in[namespace] += 1
        if exposing:
            probe_times = [last_seen[family.count_series]]
        elif family.metric:
            probe_times = []
        else:
            probe_times = list(reversed(probes))
        with skip_if_refused(family, notes, too_large=True):
            for at in probe_times:
                if signal := _find_signal(source, family, options.match, at, targets[at], names, hosts, notes):
                    signals.append(replace(signal, interval_s=_vote(signal.intervals_s, interval_s)))
                    break
    # Labels for the path or the status allow health checks and failures to be excluded.
    signals.sort(
        key=lambda signal: (signal.family.tier, signal.family.tier > Tier.KNOWN and not signal.family.matchers)
    )

    calls = {}
    for metric in call_sources:
        if metric.count_series in last_seen:
            with skip_if_refused(metric.metric, notes, too_large=True):
                count_calls = metric.build_counters(options.match)[0]
                at = last_seen[metric.count_series]
                if not metric.is_native or _is_native_histogram(source, count_calls, at):
                    calls[metric] = _vote(_measure_namespace_intervals(source, count_calls, at), interval_s)

    steal, idle = (build_selector(NODE_CPU, match, f'mode="{mode}"') for mode in ("steal", "idle"))
    has_steal = NODE_CPU in last_seen and _has_genuine_value(source, steal, last_seen[NODE_CPU], targets)
    steal_interval_s = 0
    if has_steal:
        steal_interval_s = _measure_genuine_interval(source, Counter(idle), last_seen[NODE_CPU], targets)
    pressure = build_selector(PRESSURE, match, 'pod!=""')
    has_pressure = PRESSURE in last_seen and _has_genuine_value(source, pressure, last_seen[PRESSURE], targets)
    signs = [{"__name__": cpu_metric}, *(labels for rows in scrapes.values() for labels in rows)]
    signs += [each.target for each in exposed if each.is_genuine]
    # If the data ends within the period, the last probe may see only cAdvisor's series.
    checked = probes if times[-1] >= until else probes[:-1] or probes
    seen = SeenMetrics(
        checked=(checked[0], checked[-1]),
        metrics=_find_spans(exposed),
        has_pressure=has_pressure,
        untrusted=_find_untrusted(exposed, targets),
        setup=recognise_setup(signs),
        state_targets=_count_state_targets(exposed),
        selection=options.selection,
    )
    return Survey(
        since=max(since, times[0] - _LOOKBACK_S),
        until=min(until, times[-1] + _LOOKBACK_S),
        pod_seconds=float(pods.sum()) * _LOOKBACK_S,
        peak_pods=int(pods.max()),
        interval_s=interval_s,
        series=series,
        per_container=frozenset(per_container),
        per_pod=frozenset(per_pod),
        latency=tuple(signals),
        has_pressure=has_pressure,
        steal_interval_s=steal_interval_s,
        timers=tuple(timer for timer in list_timers(names) if not timer.is_native),
        notes=frozenset(notes),
        has_bare_pods=CPU in per_pod & per_container and _has_bare_pods(source, match, since, last_step),
        without_impostors=without_impostors,
        cpu_metric=cpu_metric,
        names=None if _UNLISTED_NOTE in notes else frozenset(names),
        seen=seen,
        calls=calls,
    )


def count_series(source: MetricsSource, since: float, until: float, options: QueryOptions) -> dict[int, int]:
    """Count the series of CPU usage and latency every `SERIES_COUNT_STEP_S`, by epoch second.

    Thanos answers without a warning while one of its stores is down. A later, higher count reveals that.

    Raises:
        SourceError: If a query fails. A metric that the server rejects counts as zero.
    """
    names = _list_names(source, since, until, options, set())
    metrics = {*CPU_METRICS, *(family.count_series for family in select_by_name(names, options.families))} & names
    counts = defaultdict[int, int](int)
    step = timedelta(seconds=SERIES_COUNT_STEP_S)

    def add_counts(selector: str) -> bool:
        refusals = set[str]()
        with skip_if_refused(selector, refusals, too_large=True):
            for series in source(f"count({selector})", to_datetime(since), to_datetime(until), step):
                is_finite = np.isfinite(series.times + series.values)
                for at, count in zip(series.times[is_finite], series.values[is_finite], strict=True):
                    counts[int(at)] += int(count)
        return not refusals

    ordered = sorted(metrics)
    for start in range(0, len(ordered), _NAMES_PER_QUERY):
        batch = ordered[start : start + _NAMES_PER_QUERY]
        if not add_counts(build_selector("", match_any("__name__", batch), options.match)):
            for metric in batch:  # The server needs exact names, or one of the metrics is too large.
                add_counts(build_selector(metric, options.match))
    return dict(counts)


def select_pod_cpu(cpu_metric: str, match: str) -> str:
    """Return a selector for the pods' series of one of `CPU_METRICS`."""
    _, pod_label = _name_pod_labels(cpu_metric)
    return build_selector(cpu_metric, match, f'{pod_label}!=""')


def _name_pod_labels(cpu_metric: str) -> tuple[str, str]:
    if cpu_metric == CPU:
        return "namespace", "pod"
    return kubeletstats.NAMESPACE, kubeletstats.POD


def _count_pods(
    source: MetricsSource, cpu_metric: str, match: str, since: float, until: float
) -> tuple[Floats, Floats]:
    """Return the times at which any pod has the metric, and the number of such pods."""
    labels = join_labels(_name_pod_labels(cpu_metric))
    promql = f"count(count by ({labels}) ({select_pod_cpu(cpu_metric, match)}))"
    result = source(promql, to_datetime(since), to_datetime(until), timedelta(seconds=_LOOKBACK_S))
    if not result:
        return np.empty(0), np.empty(0)
    counts = result[0]
    is_count = np.isfinite(counts.times) & (counts.values > 0) & (counts.values < 1e9)
    return counts.times[is_count], counts.values[is_count]


class _Exposed(NamedTuple):
    """The series of one metric that one target had at the time of a probe."""

    at: float
    metric: str
    target: Labels
    series: float
    is_genuine: bool


def _list_exposed(
    source: MetricsSource, metrics: Sequence[str], match: str, probes: Mapping[float, ScrapeTargets]
) -> list[_Exposed]:
    return [
        _Exposed(at, name, labels, count, targets.is_monitoring(labels, ""))
        for at, targets in probes.items()
        for name, labels, count in query_by_name(source, "count", _TARGET, metrics, match, at)
    ]


def _exclude_impostors(exposed: Sequence[_Exposed]) -> str:
    """Return matchers that keep the series of tenants out of responses."""
    genuine = {each.target.get("instance", "") for each in exposed if each.is_genuine}
    forged = defaultdict[tuple[str, str], float](float)
    for each in exposed:
        if (address := each.target.get("instance", "")) not in genuine:
            forged["instance", address] += each.series
    matchers, _ = _exclude_largest(forged)
    return matchers


def _find_spans(exposed: Sequence[_Exposed]) -> dict[str, Span]:
    spans: dict[str, Span] = {}
    for each in exposed:
        if each.is_genuine and each.metric in EXPORTERS:
            span = (each.at, each.at)
            spans[each.metric] = join_spans([span, spans.get(each.metric, span)])
    return spans


def _find_untrusted(exposed: Sequence[_Exposed], probes: Mapping[float, ScrapeTargets]) -> dict[Exporter, str]:
    """Return for each exporter the untrusted namespace that has the most of its metrics."""
    metrics = defaultdict[tuple[Exporter, str], set[str]](set)
    for each in exposed:
        if not each.is_genuine and each.metric in EXPORTERS:
            for namespace in filter(is_valid_name, probes[each.at].find_tenants(each.target)):
                metrics[EXPORTERS[each.metric], namespace].add(each.metric)
    return dict(sorted(metrics, key=lambda key: (len(metrics[key]), key)))


def _count_state_targets(exposed: Sequence[_Exposed]) -> int:
    """Count at the last probe that has any, because a replaced exporter would count twice over the period."""
    times = [each.at for each in exposed if each.is_genuine and each.metric == "kube_pod_info"]
    return times.count(max(times, default=0.0))


def list_largest(counts: Mapping[tuple[str, str], float]) -> list[tuple[str, str]]:
    """Return the labels and values with the most series, as many as one query can exclude."""
    usable = (key for key in counts if 0 < len(key[1]) <= MAX_LABEL_LENGTH)
    return sorted(usable, key=lambda key: (-counts[key], key))[:_MAX_EXCLUSIONS]


def _exclude_largest(counts: Mapping[tuple[str, str], float]) -> tuple[str, float]:
    """Return matchers against the labels and values with the most series, and the number of those series."""
    largest = list_largest(counts)
    matchers = (f"{quote_label(label)}!={quote_string(value)}" for label, value in largest)
    return ",".join(matchers), sum(counts[key] for key in largest)


def _vote(intervals_s: Mapping[str, int], cadvisor_s: int) -> int:
    """Return the median of the namespaces' scrape intervals, which often differ. That of cAdvisor breaks a tie."""
    return statistics.median_low([*intervals_s.values(), *[cadvisor_s] * (1 - len(intervals_s) % 2)])


@contextmanager
def skip_if_refused(metric: LatencyFamily | str, notes: set[str], *, too_large: bool = False) -> Iterator[None]:
    """Add a note instead of failing if the server rejects a query for a metric that the user did not name.

    A query that is too large fails, so that its period can be split, unless `too_large` is set.
    """
    name = metric if isinstance(metric, str) else metric.name
    try:
        yield
    except SourceError as error:
        if error.reason not in _REFUSALS and not (too_large and error.reason == "too_large"):
            raise
        if isinstance(metric, LatencyFamily) and metric.tier is Tier.CUSTOM:
            raise type(error)(error.source, error.reason, f"latency metric {name}: {error}") from None
        problem = "as too large" if error.reason == "too_large" else "as unsupported"
        notes.add(f"The metric {name} was not used, because the server rejected a query for it {problem}.")


def query_by_name(
    source: MetricsSource, operator: str, by: Sequence[str], names: Sequence[str], match: str, at: float
) -> Iterator[tuple[str, Labels, float]]:
    """Aggregate each of many metrics at one time, and yield the name, labels and value of each finite result.

    The services of Google Cloud and Azure need an exact name in each selector. If the server rejects even that, the
    metric gets one result with the value 0.
    """

    def query(selector: str, labels: Sequence[str]) -> list[tuple[Labels, float]] | None:
        try:
            return _query_values(source, f"{operator} by ({join_labels(labels)}) ({selector})", at)
        except SourceError as error:
            if error.reason not in (*_REFUSALS, "too_large"):
                raise
            return None

    for start in range(0, len(names), _NAMES_PER_QUERY):
        chunk = names[start : start + _NAMES_PER_QUERY]
        if (rows := query(build_selector("", match_any("__name__", chunk), match), ("__name__", *by))) is not None:
            spellings = {name.lower(): name for name in chunk} | {name: name for name in chunk}
            for labels, value in rows:
                if name := spellings.get(labels.get("__name__", "")):
                    yield name, labels, value
            continue
        for name in chunk:
            rows = query(build_selector(name, match), by)
            yield from ((name, labels, value) for labels, value in ([({}, 0.0)] if rows is None else rows))


def _list_names(
    source: MetricsSource, since: float, until: float, options: QueryOptions, notes: set[str]
) -> set[str]:
    """Return the names of the server's series, or all names that are known if it does not list them."""
    try:
        names = set(source.list_metric_names(to_datetime(since), to_datetime(until)))
    except SourceError as error:
        if error.reason not in (*_REFUSALS, "too_large", "status_403"):
            raise
    else:  # Azure's managed Prometheus can list a name in lower case, and ignores the case of a query.
        return names | {
            name for name in (*EXPORTERS, GPU_MEMORY.node_usage, GPU_MEMORY.node_free) if name.lower() in names
        }
    notes.add(_UNLISTED_NOTE)
    metrics = [family.metric for family in (*options.families, *LATENCY_FAMILIES) if family.metric]
    parts = ("", "_count", "_sum", "_bucket")
    timers = (name + part for name in metrics for part in parts)
    return {*_CLUSTER_METRICS, *EXPORTERS, *_POD_METRICS, *timers, *(each.count_series for each in CALL_SOURCES)}


def _has_bare_pods(source: MetricsSource, match: str, since: float, until: float) -> bool:
    """Return whether a pod has CPU usage but no container series, as on nodes that run cri-dockerd."""
    pods, containers = (
        f"count by (namespace, pod) ({build_selector(CPU, match, level)})"
        for level in ('pod!="",container="",image=""', 'pod!="",container!~"|POD"')
    )
    step = timedelta(seconds=_LOOKBACK_S)
    return bool(source(f"count({pods} unless {containers})", to_datetime(since), to_datetime(until), step))


def _find_signal(
    source: MetricsSource,
    family: LatencyFamily,
    match: str,
    at: float,
    scraped: ScrapeTargets,
    names: Collection[str],
    hosts: ApiHosts,
    notes: set[str],
) -> LatencySignal | None:
    """Inspect a timer's series at one time. Return None if they do not describe the requests of pods."""
    count, total = family.build_counters(match)
    if family.is_native and not _is_native_histogram(source, count, at):
        return None
    pod_labels = family.pod_labels
    if family.tier > Tier.KNOWN or "." in family.metric:
        # The counter of requests may have labels that the counter of time lacks.
        needs_total = not family.is_native and (family.count_metric or not names_time(family.metric))
        counter = total if needs_total else count
        sample = _query_values(source, f"topk by ({_SAMPLE_GROUPS}) (20, {counter.function}({counter.promql}))", at)
        dotted = sorted({label for labels, _ in sample for label in labels if quote_label(label) != label})
        if dotted and not _query_number(source, 'count by ("http.route") (vector(1))', at, optional=True):
            # The server stores such labels, but its query language cannot quote them.
            sample = [({k: v for k, v in row.items() if k not in dotted}, value) for row, value in sample]
            dotted = []
        pod_labels += tuple(label for label in dotted if label.replace(".", "_") in IDENTITY_LABELS)
        if family.tier is not Tier.CUSTOM:
            if (refined := refine_by_labels(family, sample)) is None:
                return None
            family = refined
            count = refined.build_counters(match)[0]
    by = (*pod_labels, *IDENTITY_LABELS, "exported_instance", "job", "instance")
    targets = _query_values(source, f"count by ({join_labels(by)}) ({count.function}({count.promql}))", at)
    # Series that were pushed name their pod in target_info. Those of kubelets and the API server have a namespace.
    if family.tier > Tier.KNOWN and not any(
        labels.keys() & {*POD_LABELS, *pod_labels}
        or ("namespace" not in labels and "target_info" in names)
        or strip_port(labels.get("instance", "")) in hosts.pod_addresses
        for labels, _ in targets
    ):
        return None
    if not targets and not (family.metric and family.tier <= Tier.KNOWN):
        return None
    floods = {} if family.tier is Tier.CUSTOM else find_floods(targets, pod_labels, scraped, _MAX_SERIES_PER_POD)
    exclusions, excluded = _exclude_largest(floods)
    if exclusions:
        notes.add(
            f"The metric {family.name} was not used where one pod has more than {_MAX_SERIES_PER_POD:,} series of"
            " it. Select some of them with --latency-metric 'NAME{MATCHERS}'."
        )
    family = replace(family, matchers=join_matchers(family.matchers, exclusions))
    is_direct = "target_info" not in names and all(
        labels.keys() - {"namespace", "job", "instance"} == {"pod"} for labels, _ in targets
    )
    intervals = _measure_namespace_intervals(source, family.build_counters(match)[0], at)
    has_buckets = f"{family.metric}_bucket" in names and not family.count_metric
    series = max(int(sum(number for _, number in targets) - excluded), 1)
    return LatencySignal(family, series, _DEFAULT_INTERVAL_S, has_buckets, pod_labels, is_direct, intervals)


def _is_native_histogram(source: MetricsSource, count: Counter, at: float) -> bool:
    """Return False for a gauge, and for the quantiles of a summary."""
    return bool(_query_number(source, f"count({count.function}({count.promql}))", at, optional=True))


def find_floods(
    counts: Sequence[tuple[Labels, float]], pod_labels: Sequence[str], scraped: ScrapeTargets, limit: int
) -> dict[tuple[str, str], float]:
    """Count the series of the pods that exceed a limit, by a label and value that no other namespace shares."""

    def find_first(labels: Labels, names: Sequence[str]) -> tuple[str, str]:
        return next(((name, labels[name]) for name in names if name in labels), ("", ""))

    names_pod = (*pod_labels[::-1], *POD_LABELS[:3], "exported_instance", "instance", *POD_LABELS[3:])
    names_namespace = (*pod_labels[:1], *NAMESPACE_LABELS)
    by_pod = defaultdict[tuple[str, str], defaultdict[tuple[str, str], float]](lambda: defaultdict(float))
    for labels, number in counts:
        if scraped.is_tenant(labels):  # It could spread its series over invented pods, or name another tenant's.
            pod = namespace = find_first(labels, ["instance"])
        else:
            pod = find_first(labels, names_pod)
            namespace = find_first(labels, names_namespace)
        by_pod[pod][namespace] += number
    floods = defaultdict[tuple[str, str], float](float)
    for pod, by_namespace in by_pod.items():
        for namespace, number in by_namespace.items():
            if number > limit:  # A selector cannot exclude a name in only one namespace.
                floods[pod if len(by_namespace) == 1 else namespace] += number
    return floods


def _list_genuine(
    source: MetricsSource, promql: str, at: float, probes: Mapping[float, ScrapeTargets]
) -> list[Labels]:
    """Return the results of the targets that may report on nodes, at the time of a probe."""
    return [labels for labels, _ in _query_values(source, promql, at) if probes[at].is_monitoring(labels, "")]


def _has_genuine_value(
    source: MetricsSource, selector: str, at: float, probes: Mapping[float, ScrapeTargets]
) -> bool:
    """Return whether a target that may report on nodes has a positive value, at the time of a probe."""
    by_target = _query_values(source, f"max by ({join_labels(_TARGET)}) ({selector})", at)
    return any(value > 0 and probes[at].is_monitoring(labels, "") for labels, value in by_target)


def _measure_genuine_interval(
    source: MetricsSource, counter: Counter, at: float, probes: Mapping[float, ScrapeTargets]
) -> int:
    """Return the median interval of the targets that may report on nodes, at the time of a probe."""
    by_target = _measure_intervals(source, counter, at, join_labels(_TARGET))
    genuine = [interval_s for labels, interval_s in by_target if probes[at].is_monitoring(labels, "")]
    return statistics.median_low(genuine or [_DEFAULT_INTERVAL_S])


def _measure_namespace_intervals(source: MetricsSource, counter: Counter, at: float) -> dict[str, int]:
    by_namespace = _measure_intervals(source, counter, at, "namespace")
    return {labels.get("namespace", ""): interval_s for labels, interval_s in by_namespace}


def _measure_intervals(source: MetricsSource, counter: Counter, at: float, by: str) -> list[tuple[Labels, int]]:
    """Estimate the seconds between two samples of a counter, for each value of the labels `by` at which it rises."""
    if counter.is_selector and not counter.function:
        # The last increase, divided by the last rate, is the time between the last two samples.
        samples = f"{counter.promql}[10m]"
        promql = f"quantile by ({by}) (0.5, (idelta({samples}) > 0) / irate({samples}))"
    else:
        promql = f"300 / (max by ({by}) (changes({counter.function}({counter.promql})[5m:5s])) > 3)"
    return [
        (labels, min(_USUAL_INTERVALS_S, key=lambda usual: abs(usual - measured)))
        for labels, measured in _query_values(source, promql, at)
    ]


def _query_values(source: MetricsSource, promql: str, at: float) -> list[tuple[Labels, float]]:
    """Return the labels and value of each finite result of an instant query."""
    result = source.instant(promql, to_datetime(at))
    return [(series.labels, float(series.values[-1])) for series in result if np.isfinite(series.values[-1])]


def _query_number(source: MetricsSource, promql: str, at: float, *, optional: bool = False) -> float:
    """Return the single value of a query, or 0 if there is none. An `optional` query may be unknown to the server."""
    try:
        result = _query_values(source, promql, at)
    except SourceError as error:
        if optional and error.reason == "bad_query":
            return 0.0
        raise
    return result[0][1] if result else 0.0
