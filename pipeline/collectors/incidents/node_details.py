"""Reads the raw samples of one node's pods around a possible incident."""

import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from pipeline.collectors.incidents.cluster_series import ClusterSeries, resample_gauge
from pipeline.collectors.incidents.overview import PHYSICAL_DISKS, RATE, ClusterOverview
from pipeline.collectors.usage_query_runner import VIRTUAL_INTERFACES
from pipeline.collectors.windows import kubeletstats
from pipeline.collectors.windows import survey as metrics
from pipeline.collectors.windows.collector import find_custom_query, identify_usage
from pipeline.collectors.windows.counters import (
    Floats,
    Grid,
    WindowReader,
    add_observed,
    add_origin,
    find_max_gap,
    interpolate_rates,
)
from pipeline.collectors.windows.latency import LatencyReader
from pipeline.collectors.windows.pod_history import LIMITS, pod_from_cluster_labels
from pipeline.collectors.windows.survey import CONTAINERS, FROM_KUBELET, WHOLE_POD, LatencySignal
from pipeline.collectors.workloads import PodName
from pipeline.monitoring.counted_resources import COUNTED_RESOURCES, FULL_SHARE, CountedResource
from pipeline.monitoring.promql import join_matchers, match_any
from pipeline.node_timeline import (
    OPERATION_BYTES,
    SATURATED_DISK_QUEUE,
    SATURATED_DISK_SHARE,
    NodeKey,
    NodeSeries,
    NodeTimeline,
    PodKey,
    PodResize,
    PodSeries,
    TimelinePod,
)
from pipeline.objects.workloads import is_valid_name
from pipeline.records import Labels, LatencySource, Series

_AMOUNTS: Final = {
    PodSeries.WORKING_SET: metrics.MEMORY,
    PodSeries.RSS: "container_memory_rss",
    PodSeries.CACHE: "container_memory_cache",
    PodSeries.ACTIVE_FILES: "container_memory_total_active_file_bytes",
}
_PRESSURES: Final = {PodSeries.CPU_WAIT: "cpu", PodSeries.IO_WAIT: "io", PodSeries.MEMORY_WAIT: "memory"}
_PROBES: Final = {PodSeries.FAILED_LIVENESS: "liveness", PodSeries.FAILED_READINESS: "readiness"}
#: The parts of a disk's work: the metric of a pod, that of the node, and their weight in bytes.
_DISK_WORK: Final = (
    (metrics.DISK[0], "node_disk_read_bytes_total", 1),
    (metrics.DISK[1], "node_disk_written_bytes_total", 1),
    (metrics.DISK_OPERATIONS[0], "node_disk_reads_completed_total", OPERATION_BYTES),
    (metrics.DISK_OPERATIONS[1], "node_disk_writes_completed_total", OPERATION_BYTES),
)
_SERVICE_USAGE: Final = {
    PodSeries.CPU: (metrics.CPU,),
    PodSeries.WORKING_SET: (metrics.MEMORY,),
    PodSeries.DISK_WORK: metrics.DISK,
}
_SYSTEM_SERVICE: Final = "/system.slice/[a-zA-Z0-9_.@-]{1,100}"
_WAITING: Final = "kube_pod_container_status_waiting_reason"
_CREATING: Final = 'reason=~"ContainerCreating|PodInitializing"'
_EARLIER_S: Final = 86_400
_EARLIER_STEP_S: Final = 300

_PARTITION: Final = re.compile(r"((?:s|h|v|xv)d[a-z]+)\d+|(.*\d)p\d+")

_ByPod = dict[PodName, Floats]


class _Disks(NamedTuple):
    """The disks that ran short, and all disks, as node-exporter names them."""

    short: set[str]
    known: set[str]

    def match(self, devices: set[str]) -> set[str] | None:
        """Return those of cAdvisor's devices that ran short, or None if the names do not tell."""
        if not self.short:
            return devices - self.known
        if self.short <= devices or self.short | devices <= self.known:
            return self.short
        is_unambiguous = self.short == self.known or max(len(self.known), len(devices)) <= 1
        return devices if is_unambiguous else None


class NodeDetailReader:
    """Adds the pods' measurements to the timelines of an overview. Methods raise `SourceError` if a query fails."""

    def __init__(
        self, cluster: ClusterSeries, overview: ClusterOverview, latency_sources: Mapping[str, LatencySource]
    ) -> None:
        self._cluster = cluster
        self._overview = overview
        self._latency_sources = latency_sources
        self._latency_labels: dict[str, dict[PodName, list[Labels]]] = {}

    def read(self, node: str, steps: slice) -> NodeTimeline:
        """Read some steps of a node's timeline in the overview."""
        whole = self._overview.timelines[node]
        step_s = self._cluster.grid.seconds
        times = whole.times[steps]
        grid = Grid(int(times[0]), int(times[-1]) + step_s, step_s)
        node_series = {series: values[steps] for series, values in whole.node_series.items()}
        exits = [pod_exit for pod_exit in whole.exits if grid.start <= pod_exit.at < grid.end]

        kubelet = _KubeletReader(self._cluster, node, grid)
        measured = kubelet.read_usage()
        for resource in _list_short_counts(node_series):
            measured[resource.of_pods] = kubelet.read_count(resource)
        exited = {pod_exit.pod for pod_exit in exits}
        pods = {*measured[PodSeries.CPU], *measured[PodSeries.WORKING_SET]}
        pods.update(each.pod for each in self._cluster.locations[node] if "/".join(each.pod) in exited)
        measured |= kubelet.read_probes(pods)
        measured |= self._read_requests(node, pods, grid)
        if (whole[NodeSeries.OOM_KILLS][steps] > 0).any():
            measured[PodSeries.LIMIT_HITS] = kubelet.read_limit_hits()

        exporter = _ExporterReader(self._cluster, self._overview.exporters[node], grid)
        is_disk_calm = whole[NodeSeries.DISK_BUSY][steps] < SATURATED_DISK_SHARE
        busy = None
        if not is_disk_calm.all() or (whole[NodeSeries.DISK_QUEUE][steps] >= SATURATED_DISK_QUEUE).any():
            busy = exporter.find_busy_disks()
            node_series[NodeSeries.DISK_WORK] = exporter.read_disk_work(busy.known - busy.short)
        fullest = _Disks(set(), set())
        if exits or whole.has(NodeSeries.SPACE_EVICTIONS) or whole.has(NodeSeries.DISK_PRESSURE):
            space, fullest = exporter.read_space()
            node_series |= space
        disk_series, unmatched_disks = kubelet.read_disks(busy, fullest)
        measured |= disk_series

        rows = sorted(pods)
        described, resizes = self._describe_pods(rows, grid, steps, measured[PodSeries.WORKING_SET])
        return replace(
            whole,
            start=grid.start,
            n_steps=len(grid),
            pods=described,
            pod_series=_stack(measured, rows, grid),
            node_series=node_series,
            exits=exits,
            resizes=resizes,
            container_rss=kubelet.read_container_rss() if exits else {},
            unmatched_disks=unmatched_disks,
        )

    def read_earlier(self, timeline: NodeTimeline) -> NodeTimeline:
        """Return a timeline with `NodeTimeline.earlier`."""
        grid = Grid.within(timeline.start - _EARLIER_S, timeline.start, _EARLIER_STEP_S)
        kubelet = _KubeletReader(self._cluster, timeline.node, grid)
        counts = [resource for resource in _list_short_counts(timeline.node_series) if resource.pod_usage]
        measured = kubelet.read_memory() | {resource.of_pods: kubelet.read_count(resource) for resource in counts}
        rows = sorted(measured[PodSeries.WORKING_SET])
        pods = [TimelinePod("/".join(pod), self._cluster.history.find_workload(pod)) for pod in rows]
        exporter = _ExporterReader(self._cluster, self._overview.exporters[timeline.node], grid)
        node_series = exporter.read_amounts(counts)
        pod_series = _stack(measured, rows, grid)
        earlier = NodeTimeline(timeline.node, grid.start, grid.seconds, len(grid), pods, pod_series, node_series)
        return replace(timeline, earlier=earlier)

    def read_outside_pods(self, timeline: NodeTimeline) -> NodeTimeline:
        """Return a timeline with `NodeTimeline.system_services` and `NodeTimeline.creating`."""
        cluster = self._cluster
        grid = Grid(
            int(timeline.start), int(timeline.start + timeline.n_steps * timeline.step_s), cluster.grid.seconds
        )
        pods = {location.pod for location in cluster.locations[timeline.node]}
        creating = defaultdict[str, npt.NDArray[np.bool_]](lambda: np.zeros(len(grid), bool))
        for (pod, _), statuses in cluster.read_containers("{0}", _WAITING, pods, _CREATING, grid=grid).items():
            for series in statuses:
                creating[cluster.history.find_workload(pod)] |= resample_gauge(series, grid, grid.seconds) > 0
        services = _KubeletReader(cluster, timeline.node, grid).read_system_services()
        return replace(timeline, system_services=services, creating=dict(creating))

    def _describe_pods(
        self, pods: list[PodName], grid: Grid, steps: slice, working_sets: _ByPod
    ) -> tuple[list[TimelinePod], list[PodResize]]:
        """Return the pods with their requests and limits in the first of some steps, and the later changes."""
        history = self._cluster.history
        memory_limits = self._read_memory_limits(pods, grid)
        cpu_limits = history.read_settings(LIMITS, 'resource="cpu"')
        cpu_limits = cpu_limits or history.read_settings("container_spec_cpu_quota", CONTAINERS)
        described = []
        resizes = []
        for row, pod in enumerate(pods):
            cpu_request, cpu_limit = history.find_cpu_settings(pod)
            has_cpu_limit = pod in cpu_limits or bool(np.isfinite(cpu_limit).any())
            memory_request, _ = history.find_memory_settings(pod)
            settings = np.column_stack([cpu_request, memory_request, memory_limits[pod]])[steps]
            if pod in working_sets:  # The API has no settings from before the pod's creation, which is no resize.
                first = np.isfinite(working_sets[pod]).argmax()
                settings[:first] = settings[first]
            is_unchanged = np.isclose(settings[1:], settings[:-1], equal_nan=True).all(axis=1)
            for step in np.flatnonzero(np.r_[True, ~is_unchanged]).tolist():
                cpu, memory, limit = settings[step].tolist()
                record = TimelinePod("/".join(pod), history.find_workload(pod), cpu, memory, limit, has_cpu_limit)
                if step:
                    resizes.append(PodResize(grid.start + step * grid.seconds, row, record))
                else:
                    described.append(record)
        return described, sorted(resizes)

    def _read_memory_limits(self, pods: list[PodName], grid: Grid) -> _ByPod:
        """Add up each pod's limits. It has none if most of its memory is in containers without one."""
        cluster = self._cluster
        limits, no_limit = cluster.read_memory_limits()
        with_limit = limits.keys() & pods
        sizes = cluster.read_containers("max_over_time({0})", metrics.MEMORY, with_limit, CONTAINERS, grid=grid)
        limited_bytes = defaultdict[PodName, float](float)
        unlimited_bytes = defaultdict[PodName, float](float)
        for (pod, container), runs in sizes.items():
            held = limited_bytes if container in limits[pod] else unlimited_bytes
            held[pod] += max(series.values.max() for series in runs)
        totals: _ByPod = dict.fromkeys(pods, np.full(len(cluster.grid), no_limit))
        for pod in set(pods) - with_limit:
            in_api = cluster.history.find_in_api(pod, "memory_limit")
            totals[pod] = np.where(np.isnan(in_api), no_limit, in_api)
        for pod in with_limit:
            if limited_bytes[pod] >= unlimited_bytes[pod]:
                total = np.nansum(list(limits[pod].values()), axis=0)
                totals[pod] = np.where(total > 0, total, no_limit)
        return totals

    def _read_requests(self, node: str, pods: Collection[PodName], grid: Grid) -> dict[PodKey, _ByPod]:
        """Read the successful and the failed requests from the metrics that the windows use."""
        cluster = self._cluster
        sources = self._latency_sources
        workloads = {cluster.history.find_workload(pod) for pod in pods}
        in_use = {sources[workload].metric for workload in workloads & sources.keys()}
        signals = [self._narrow(signal, pods) for signal in cluster.survey.latency if signal.family.name in in_use]
        reader = LatencyReader(cluster.source, grid, replace(cluster.options, nodes=(node,)), cluster.history, pods)

        measured = defaultdict[PodKey, _ByPod](dict)
        for pod, columns in reader.read(signals, sources, with_slow_requests=False).items():
            failed = columns.get("failed_requests", 0 * columns["requests"])
            measured[PodSeries.REQUESTS][pod] = columns["requests"] / grid.seconds
            measured[PodSeries.REQUEST_TIME][pod] = columns["latency_sum_s"] / grid.seconds
            measured[PodSeries.FAILED_REQUESTS][pod] = failed / grid.seconds
        return measured

    def _narrow(self, signal: LatencySignal, pods: Collection[PodName]) -> LatencySignal:
        """Limit a metric that has no plain label ``pod`` to the series of some pods."""
        if signal.names_pod_directly:
            return signal
        cluster = self._cluster
        family = signal.family
        if family.name not in self._latency_labels:
            running = {location.pod for locations in cluster.locations.values() for location in locations}
            reader = LatencyReader(cluster.source, cluster.grid, cluster.options, cluster.history, running)
            self._latency_labels[family.name] = reader.list_labels(signal)
        series = [labels for pod in pods for labels in self._latency_labels[family.name].get(pod, ())]
        matchers = [family.matchers]
        for label in (*signal.pod_labels, *metrics.POD_LABELS, "exported_instance", "instance"):
            values = {labels.get(label, "") for labels in series}
            if any(values) and len("".join(values)) <= 8 * metrics.MAX_LABEL_LENGTH:
                matchers.append(match_any(label, values))
        return replace(signal, family=replace(family, matchers=join_matchers(*matchers)))


class _KubeletReader:
    """Reads the series of one node's cAdvisor and probes."""

    def __init__(self, cluster: ClusterSeries, node: str, grid: Grid) -> None:
        self._cluster = cluster
        self._grid = grid
        locations = cluster.locations[node]
        self._node = node
        label = locations[0].label
        self._on_node = match_any(label, {location.host for location in locations if location.label == label})
        # An address can pass to another node, or belong to a proxy for all nodes.
        self._elsewhere = set[PodName]()
        if label == "instance":
            everywhere = {location.pod for of_node in cluster.locations.values() for location in of_node}
            self._elsewhere = everywhere - {location.pod for location in locations}
        self._scraped_since = math.inf
        self._lacks_pod_cgroups = False

    def read_memory(self) -> dict[PodKey, _ByPod]:
        """Read the amounts of memory."""
        return {series: self._read(metric) for series, metric in _AMOUNTS.items()}

    def read_count(self, resource: CountedResource) -> _ByPod:
        """Read `CountedResource.of_pods`."""
        if resource.pod_usage:
            return self._read(resource.pod_usage)
        cluster = self._cluster
        on_node = {location.pod for location in cluster.locations[self._node]}
        devices = defaultdict[str, _ByPod](dict)
        for labels, values in cluster.read_steps("{0}", resource.node_usage, grid=self._grid):
            if (pod := pod_from_cluster_labels(labels)) and pod in on_node:
                device = labels.get(resource.device_label) or labels.get(resource.device_label.lower(), "")
                devices[device][pod] = values
        usage: _ByPod = {}
        for of_device in devices.values():
            for pod, values in of_device.items():
                workload = cluster.history.find_workload(pod)
                others = [
                    each for other, each in of_device.items() if cluster.history.find_workload(other) != workload
                ]
                shared = np.where(np.isfinite(others).any(axis=0), values, np.nan)
                usage[pod] = np.fmax(usage.get(pod, shared), shared)
        return usage

    def read_system_services(self) -> dict[PodSeries | None, dict[str, Floats]]:
        """Return `NodeTimeline.system_services`. Many set-ups drop these series."""
        matchers = (self._on_node, f'id=~"{_SYSTEM_SERVICE}"', 'pod=""')
        services = defaultdict[PodSeries | None, dict[str, Floats]](dict)
        for key, names in _SERVICE_USAGE.items():
            for metric in names:
                for series in self._cluster.read_period("{0}", metric, *matchers, grid=self._grid):
                    name = series.labels["id"].rpartition("/")[2]
                    values = self._resample(metric, series)
                    services[key][name] = add_observed(services[key].get(name, 0 * values), values)
        return dict(services)

    def read_usage(self) -> dict[PodKey, _ByPod]:
        """Read everything except counted resources, disks and probes."""
        measured = self.read_memory()
        measured[PodSeries.CPU] = self._read(metrics.CPU, 'cpu=~"|total"') or self._read(metrics.CPU)
        measured[PodSeries.PEAK_MEMORY] = self._read("container_memory_max_usage_bytes", levels=(WHOLE_POD,))
        measured[PodSeries.MAJOR_FAULTS] = self._read("container_memory_failures_total", 'failure_type="pgmajfault"')
        sent = self._read(metrics.NETWORK[1], f'interface!~"{VIRTUAL_INTERFACES}"')
        measured[PodSeries.SENT_BYTES] = {pod: sent[pod] for pod in sent.keys() - self._cluster.history.host_network}
        throttled, periods = (self._read(metric) for metric in metrics.THROTTLING)
        limited = throttled.keys() & periods.keys()
        measured[PodSeries.THROTTLED] = {pod: throttled[pod] / periods[pod].clip(min=1e-9) for pod in limited}
        if self._is_replaced(metrics.THROTTLING[0]):  # The user's query gives the ratio.
            measured[PodSeries.THROTTLED] = throttled
        return measured | self._read_pressure()

    def read_probes(self, pods: Iterable[PodName]) -> dict[PodKey, _ByPod]:
        """Read the failed probes, or nothing if the server has no probes."""
        metric = metrics.PROBES
        if metric not in self._cluster.survey.series:
            return {}
        containers = self._cluster.read_containers("{0}", metric, pods, 'result="failed"', grid=self._grid)
        failures = [series for of_container in containers.values() for series in of_container]
        measured: dict[PodKey, _ByPod] = {}
        for name, probe in _PROBES.items():
            of_probe = [each for each in failures if each.labels.get("probe_type", "").lower() == probe]
            rates = self._combine(metric, of_probe)
            measured[name] = {pod: np.nan_to_num(rates.get(pod, np.zeros(len(self._grid)))) for pod in pods}
        return measured

    def read_limit_hits(self) -> _ByPod:
        """Read `PodSeries.LIMIT_HITS`. The kernel counts a hit either for the pod or for the container."""
        hits: _ByPod = {}
        # The first counter is always zero on cgroup v2. Only recent versions of cAdvisor have the second.
        for metric in ("container_memory_failcnt", "container_memory_events_max_total"):
            samples = [series for level in (WHOLE_POD, CONTAINERS) for series in self._query(metric, "", (level,))]
            for pod, rates in self._combine(metric, samples).items():
                hits[pod] = np.fmax(hits.get(pod, rates), rates)
        return hits

    def read_container_rss(self) -> dict[str, dict[str, Floats]]:
        """Return `NodeTimeline.container_rss`."""
        metric = _AMOUNTS[PodSeries.RSS]
        by_container = defaultdict[str, list[Series]](list)
        for series in self._query(metric, "", (CONTAINERS,)):
            by_container[series.labels["container"]].append(series)
        by_pod = defaultdict[str, dict[str, Floats]](dict)
        for container in filter(is_valid_name, by_container):
            for pod, values in self._combine(metric, by_container[container]).items():
                by_pod["/".join(pod)][container] = values
        return dict(by_pod)

    def read_disks(self, busy: _Disks | None, fullest: _Disks) -> tuple[dict[PodKey, _ByPod], frozenset[PodSeries]]:
        """Return the series of the disks, and `NodeTimeline.unmatched_disks`. If all were idle, `busy` is None."""
        parts = _DISK_WORK if busy else _DISK_WORK[:2]
        custom = {metric: self._read(metric) for metric in metrics.DISK if self._is_replaced(metric)}
        samples = {metric: [] if custom else self._query(metric, PHYSICAL_DISKS) for metric, _, _ in parts}
        devices = {_name_disk(series.labels) for of_metric in samples.values() for series in of_metric}

        def add_up(metric: str, disks: set[str]) -> _ByPod:
            on_disks = [series for series in samples[metric] if _name_disk(series.labels) in disks]
            return custom.get(metric) or self._combine(metric, on_disks)

        unmatched = set()
        work: _ByPod = {}
        if busy:
            busy_devices = busy.match(devices)
            if busy_devices is None:
                unmatched.add(PodSeries.DISK_WORK)
                busy_devices = devices - (busy.known - busy.short)
            for metric, _, weight in parts:
                for pod, rates in add_up(metric, busy_devices).items():
                    work[pod] = add_observed(work[pod], weight * rates) if pod in work else weight * rates
        reads, writes = metrics.DISK
        written = add_up(writes, devices)
        full_devices = fullest.match(devices)
        if full_devices is None:
            unmatched.add(PodSeries.WRITTEN_BYTES)
        else:
            written = {pod: 0 * rates for pod, rates in written.items()} | add_up(writes, full_devices)
        measured: dict[PodKey, _ByPod] = {
            PodSeries.READ_BYTES: add_up(reads, devices),
            PodSeries.WRITTEN_BYTES: written,
            PodSeries.DISK_WORK: work,
            PodSeries.LIFETIME_WRITES: self._combine("lifetime_writes", samples[writes]),
        }
        return measured, frozenset(unmatched)

    def _read_pressure(self) -> dict[PodKey, _ByPod]:
        """Prefer the time in which all of a pod's tasks waited, because its own threads cannot cause that."""
        measured: dict[PodKey, _ByPod] = {}
        for series, resource in _PRESSURES.items():
            names = [f"container_pressure_{resource}_{kind}_seconds_total" for kind in ("stalled", "waiting")]
            replaced = [metric for metric in names if self._is_replaced(metric)]
            for metric in replaced or names:
                measured[series] = self._read(metric)
                if _has_positive(measured[series]):
                    break
        # With cgroup v1, the series exist and are always zero.
        return measured if any(map(_has_positive, measured.values())) else {}

    def _read(self, metric: str, matcher: str = "", levels: tuple[str, ...] = ()) -> _ByPod:
        promql = find_custom_query(metric, self._cluster.options)
        if promql is None:
            return self._combine(metric, self._query(metric, matcher, levels))
        return self._read_custom(promql) if promql else {}

    def _is_replaced(self, metric: str) -> bool:
        return find_custom_query(metric, self._cluster.options) is not None

    def _read_custom(self, promql: str) -> _ByPod:
        """Evaluate a user's query, which may drop the node's label, and keep the pods of this node."""
        cluster = self._cluster
        reader = WindowReader(cluster.source, self._grid, cluster.survey.interval_s)
        match = join_matchers(cluster.options.match, cluster.survey.without_impostors)
        on_node = {location.pod for location in cluster.locations[self._node]}
        by_pod: _ByPod = {}
        for key, values in reader.read_expression(promql, match).items():
            labels = dict(key)
            subject = identify_usage(labels, cluster.options, cluster.history)
            if subject and subject[0] in on_node and cluster.find_node(labels) in ("", self._node):
                by_pod[subject[0]] = np.fmax(by_pod.get(subject[0], values), values)
        return by_pod

    def _query(self, metric: str, matcher: str, levels: tuple[str, ...] = ()) -> list[Series]:
        """Return the raw samples of the first level that has any, for each pod if their levels differ."""
        levels = levels or metrics.order_cgroups(metric, prefers_pod=True)
        if self._cluster.survey.cpu_metric != metrics.CPU:
            return self._query_kubeletstats(metric) if WHOLE_POD in levels else []
        if self._lacks_pod_cgroups:
            levels = tuple(sorted(levels, key=lambda level: level == WHOLE_POD))
        samples: list[Series] = []
        for level in levels:
            matchers = (self._on_node, FROM_KUBELET, level, matcher)
            if result := self._cluster.read_period("{0}", metric, *matchers, grid=self._grid):
                self._scraped_since = min(self._scraped_since, *(series.times[0] for series in result))
                self._lacks_pod_cgroups |= metric == metrics.MEMORY and level == CONTAINERS and not samples
                measured = {pod_from_cluster_labels(series.labels) for series in samples}
                samples += [series for series in result if pod_from_cluster_labels(series.labels) not in measured]
                if not self._cluster.survey.has_bare_pods:
                    break
        return samples

    def _query_kubeletstats(self, metric: str) -> list[Series]:
        cluster = self._cluster
        name = kubeletstats.translate_metric(metric, cluster.survey.cpu_metric)
        if not name:
            return []
        names_node = cluster.locations[self._node][0].label == kubeletstats.NODE
        matcher = self._on_node if names_node else kubeletstats.OF_PODS
        samples = cluster.read_period("{0}", name, matcher, grid=self._grid)
        self._scraped_since = min([self._scraped_since, *(series.times[0] for series in samples)])
        return list(map(kubeletstats.translate_series, samples))

    def _combine(self, metric: str, samples: Iterable[Series]) -> _ByPod:
        """Add up the parts of each pod. The maximum counts a part once if it was restarted or is scraped twice."""
        parts: dict[tuple[PodName, tuple[str, ...]], Floats] = {}
        for series in samples:
            pod = (series.labels.get("namespace", ""), series.labels.get("pod", ""))
            if pod in self._elsewhere or not all(map(is_valid_name, pod)):
                continue
            values = self._resample(metric, series)
            part = tuple(series.labels.get(label, "") for label in ("container", "device", "interface", "cpu"))
            parts[pod, part] = np.fmax(parts.get((pod, part), values), values)
        add = np.fmax if "_pressure_" in metric else add_observed
        totals: _ByPod = {}
        for (pod, _), values in parts.items():
            totals[pod] = add(totals[pod], values) if pod in totals else values
        return totals

    def _resample(self, metric: str, series: Series) -> Floats:
        """Return a counter's rate, or a gauge's value, in each step."""
        interval_s = self._cluster.survey.interval_s
        if metric.endswith(("_total", "_failcnt")):
            counter = add_origin(series, self._grid, scraped_since=self._scraped_since)
            return interpolate_rates(counter, self._grid, find_max_gap(interval_s))
        return resample_gauge(series, self._grid, interval_s)


class _ExporterReader:
    """Reads the series of one node's node-exporter that the overview lacks."""

    def __init__(self, cluster: ClusterSeries, instances: Collection[str], grid: Grid) -> None:
        self._cluster = cluster
        self._instances = instances
        self._grid = grid

    def find_busy_disks(self) -> _Disks:
        """Return the disks that were saturated at any time."""
        shares = self._read(RATE, "node_disk_io_time_seconds_total", PHYSICAL_DISKS)
        queues = self._read(RATE, "node_disk_io_time_weighted_seconds_total", PHYSICAL_DISKS)
        busy = {disk for disk, share in shares.items() if (share >= SATURATED_DISK_SHARE).any()}
        busy |= {disk for disk, queue in queues.items() if (queue >= SATURATED_DISK_QUEUE).any()}
        return _Disks(busy, set(shares))

    def read_disk_work(self, idle_disks: Collection[str]) -> Floats:
        """Return `NodeSeries.DISK_WORK`, from those parts that are also known for pods."""
        work: Floats = np.full(len(self._grid), np.nan)
        for pod_metric, metric, weight in _DISK_WORK:
            if pod_metric in metrics.DISK or pod_metric in self._cluster.survey.series:
                for disk, rates in self._read(RATE, metric, PHYSICAL_DISKS).items():
                    if disk not in idle_disks:
                        work = add_observed(work, weight * rates)
        return work

    def read_space(self) -> tuple[dict[NodeKey, Floats], _Disks]:
        """Read the fullest file system whose usage changes, and name its disk."""
        on_disk = 'fstype!~"tmpfs|ramfs|overlay|squashfs|nfs.*",mountpoint!~".*/(pods|plugins)/.*"'
        available = self._read("{0}", "node_filesystem_avail_bytes", on_disk)
        sizes = self._read("{0} > 0", "node_filesystem_size_bytes", on_disk)
        written = [disk for disk in sizes if disk in available and (np.diff(available[disk]) < 0).any()]
        if not written:
            return {}, _Disks(set(), set())
        fullest = min(written, key=lambda disk: np.fmin.reduce(available[disk] / sizes[disk]))
        space: dict[NodeKey, Floats] = {
            NodeSeries.SPACE_USED: sizes[fullest] - available[fullest],
            NodeSeries.SPACE_TOTAL: sizes[fullest],
        }
        partition = _PARTITION.fullmatch(fullest)
        disk = partition.expand(r"\1\2") if partition else fullest
        return space, _Disks({disk}, set(self._read(RATE, "node_disk_io_time_seconds_total", PHYSICAL_DISKS)))

    def read_amounts(self, counts: Iterable[CountedResource]) -> dict[NodeKey, Floats]:
        """Read memory and some counted resources."""
        names: dict[NodeKey, str] = {
            NodeSeries.MEMORY_TOTAL: "node_memory_MemTotal_bytes",
            NodeSeries.MEMORY_AVAILABLE: "node_memory_MemAvailable_bytes",
        }
        names |= {resource.used: resource.node_usage for resource in counts}
        return {series: values for series, metric in names.items() for values in self._read("{0}", metric).values()}

    def _read(self, template: str, metric: str, matcher: str = "") -> dict[str, Floats]:
        """Return the values by device."""
        devices: dict[str, Floats] = {}
        if any(self._instances):
            of_node = match_any("instance", self._instances)
            for labels, values in self._cluster.read_steps(template, metric, of_node, matcher, grid=self._grid):
                disk = _name_disk(labels)
                devices[disk] = np.fmax(devices.get(disk, values), values)
        return devices


def _list_short_counts(node_series: Mapping[NodeKey, Floats]) -> list[CountedResource]:
    """Return the counted resources that were short at any time. The pods' usage of the others is not read."""
    measured = [resource for resource in COUNTED_RESOURCES.values() if resource.used in node_series]
    return [each for each in measured if (node_series[each.used] >= FULL_SHARE * node_series[each.limit]).any()]


def _name_disk(labels: Labels) -> str:
    return labels.get("device", "").removeprefix("/dev/")


def _has_positive(by_pod: _ByPod) -> bool:
    return any((values > 0).any() for values in by_pod.values())


def _stack(measured: Mapping[PodKey, _ByPod], pods: list[PodName], grid: Grid) -> dict[PodKey, Floats]:
    missing = np.full(len(grid), np.nan)
    return {
        series: np.stack([by_pod.get(pod, missing) for pod in pods])
        for series, by_pod in measured.items()
        if by_pod and pods
    }
