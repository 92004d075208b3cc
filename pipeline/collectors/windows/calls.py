"""Reads who calls whom in each window, and how long the calls take.

A call excuses a slowdown, so it matters who reports it. The *witnesses* of a series are the namespaces for which it
speaks. A call is *confirmed* if the namespaces of both workloads are witnesses. It is ignored unless the caller's is.

A *relay* is an ingress controller or a collector. Its series are ignored unless it is a witness for the callee. Some
reporters see all requests that a workload serves. Those that no confirmed call accounts for become calls without a
caller, so that the rows of a callee can be added up.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, reduce
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from pipeline.collectors.node_usage import strip_port
from pipeline.collectors.windows.addresses import AddressBook, Upstream, parse_host, parse_upstream, qualify_host
from pipeline.collectors.windows.counters import (
    Aggregation,
    Floats,
    Grid,
    LabelKey,
    WindowReader,
    WindowValues,
    add_observed,
    read_concurrently,
    read_in_parts,
    to_datetime,
)
from pipeline.collectors.windows.latency import TARGET_LABELS
from pipeline.collectors.windows.pod_history import MARGIN_S, PROCESS_LABELS, PodHistory, pod_from_labels
from pipeline.collectors.windows.provenance import INGRESS_NAMESPACES, ORIGIN_LABELS
from pipeline.collectors.windows.survey import (
    IDENTITY_LABELS,
    QueryOptions,
    Survey,
    find_floods,
    list_largest,
    skip_if_refused,
)
from pipeline.collectors.workloads import ClusterObjects, PodName
from pipeline.monitoring.call_sources import LINKERD_INBOUND, NOT_DENIED, CallSource, Reporter
from pipeline.monitoring.latency_families import find_rounding_loss
from pipeline.monitoring.promql import Counter, join_labels, join_matchers, match_any, quote_label, quote_string
from pipeline.objects.workloads import is_valid_name
from pipeline.records import Labels
from pipeline.schemas import CALLS, TIME
from pipeline.source_interfaces import MetricsSource
from pipeline.workload_names import WorkloadName

#: Each caller keeps this many workloads and backends: those in which it spent the most time.
MAX_WORKLOADS: Final = 100
MAX_BACKENDS: Final = 20
#: Of a pod with more series of one metric, only a few addresses are read. Each may have a tenth of that number.
_MAX_SERIES_PER_POD: Final = 2000
#: Of a relay with more series of one metric, only the busiest callees are read, with this many series in total.
_MAX_SERIES_PER_RELAY: Final = 10_000
#: Only such a label value is repeated in a query, where it could be logged. It cannot hold a password.
_PLAIN_VALUE: Final = re.compile(r"[\w./-]{0,253}(:\d{1,5}|@kubernetes\w*)?", re.ASCII)

_POD_LABELS: Final = (*IDENTITY_LABELS, *PROCESS_LABELS, *ORIGIN_LABELS)
_LINKERD_OWNERS: Final = ("deployment", "statefulset", "daemonset", "cronjob")
#: The labels with which a reporter names the two ends of a call, in addition to its pod and the address.
_END_LABELS: Final = {
    Reporter.CLIENT: (),
    Reporter.INGRESS: (),
    Reporter.COLLECTOR: ("reporter",),  # Hubble can see a request at both ends.
    Reporter.ISTIO: (
        "reporter",
        "source_workload",
        "source_workload_namespace",
        "destination_workload",
        "destination_workload_namespace",
    ),
    Reporter.LINKERD: (
        "dst_namespace",
        "dst_service",
        *_LINKERD_OWNERS,
        *(f"dst_{kind}" for kind in _LINKERD_OWNERS),
    ),
}

_BOUNDED_NOTE: Final = "Some workloads call very many addresses. Only those that took the most time were kept."
_ONE_SIDED_NOTE: Final = (
    "Some calls between namespaces are reported by only one side. Among these workloads, a busy callee can look like"
    " a culprit."
)


class _Call(NamedTuple):
    """A workload, the namespace of its pods, and the workload or backend that it calls.

    Without a caller, it stands for all requests that the callee serves, and has the callee's namespace.
    """

    caller: str
    namespace: str
    callee: str

    @property
    def is_to_backend(self) -> bool:
        return "/" not in self.callee


class _Viewpoint(NamedTuple):
    """One way to measure all calls from a caller to a callee. Its `rank` orders several, the best first."""

    metric: str
    lacks_durations: bool
    is_at_callee: bool = False
    is_relayed: bool = False
    is_mesh: bool = False
    reporter: str = ""
    is_ingress: bool = False

    @property
    def rank(self) -> tuple[bool, ...]:
        return self.lacks_durations, self.is_at_callee, self.is_relayed, self.is_mesh


class _Reading(NamedTuple):
    """The calls to one address according to one scrape `target` of one `pod`.

    `totals` holds their number and their seconds, shape (2, n_windows).
    """

    call: _Call
    address: str
    witnesses: Collection[str]
    viewpoint: _Viewpoint
    pod: Hashable
    target: tuple[str, ...]
    totals: Floats


class CallReader:
    """Reads the calls of one period. `running` holds the pods of the whole cluster that have usage.

    Limitations are added to the notes of `history`.

    Attributes:
        sources: For each workload whose confirmed calls `read` has timed, the metric that counted most of them.
    """

    def __init__(
        self,
        source: MetricsSource,
        grid: Grid,
        options: QueryOptions,
        history: PodHistory,
        running: Collection[PodName],
        objects: ClusterObjects,
    ) -> None:
        self._source = source
        self._grid = grid
        self._options = options
        self._history = history
        self._workloads = {pod: history.find_workload(pod) for pod in running}
        self._addresses = AddressBook(history.workloads.values(), self._workloads, objects)
        self._namespaces = defaultdict[str, list[str]](list)
        for namespace, name in running:
            self._namespaces[name].append(namespace)
        self._notes = history.notes
        self.sources: dict[str, str] = {}

    def read(self, survey: Survey) -> pa.Table:
        """Return the rows of `CALLS`. Raises `SourceError` if a query fails, unless the server only rejects it."""
        readings = defaultdict[_Call, list[_Reading]](list)
        for metric, interval_s in survey.calls.items():
            with skip_if_refused(metric.metric, self._notes, too_large=True):
                for reading in self._read_metric(metric, interval_s):
                    readings[reading.call].append(reading)

        # The mesh knows which workloads answered for a Service that a client library knows only by its host.
        resolved_by_mesh = {
            call._replace(callee=qualify_host(reading.address, call.namespace))
            for call, of_call in readings.items()
            for reading in of_call
            if reading.address and not call.is_to_backend and reading.viewpoint.is_mesh
        }
        totals = {}
        confirmed = set()
        for call, of_call in readings.items():
            witnesses = {namespace for reading in of_call for namespace in reading.witnesses}
            if call.namespace in witnesses and call not in resolved_by_mesh:
                totals[call] = _count_once(of_call)
            if call.is_to_backend:
                continue
            if self._is_confirmed(call, witnesses):
                confirmed.add(call)
            else:
                self._notes.add(_ONE_SIDED_NOTE)
        kept = {call: totals[call] for call in self._keep_largest(totals, readings)}
        kept = _subtract_named_callers(kept, confirmed)
        for call in sorted(confirmed & kept.keys(), key=lambda call: (np.nansum(kept[call][0]), call)):
            if np.nansum(kept[call][1]) > 0:
                self.sources[call.callee] = min(readings[call], key=_order_readings).viewpoint.metric
        tables = [
            _build_rows(self._grid, call, _choose_address(readings[call]), of_call, call in confirmed)
            for call, of_call in kept.items()
        ]
        return pa.concat_tables([CALLS.empty_table(), *tables])

    def _is_confirmed(self, call: _Call, witnesses: Collection[str]) -> bool:
        if call.namespace not in witnesses:
            return False
        callee_namespace = WorkloadName.parse(call.callee).namespace
        return callee_namespace in witnesses or (call.namespace, call.callee) in self._linkerd_clients

    @cached_property
    def _linkerd_clients(self) -> set[tuple[str, str]]:
        """Each namespace with the workloads whose inbound proxies report calls from it."""
        inbound = join_matchers('direction!="outbound",client_id!=""', NOT_DENIED)
        clients = set()
        for labels, _ in self._history.read_last_values(LINKERD_INBOUND, (*IDENTITY_LABELS, "client_id"), inbound):
            # The proxy knows only the caller's identity, ``ACCOUNT.NAMESPACE.serviceaccount.DOMAIN``.
            namespace = labels.get("client_id", "").partition(".serviceaccount.")[0].rpartition(".")[2]
            if pod := self._find_proxy_pod(labels):
                clients.add((namespace, self._history.find_workload(pod)))
        return clients

    def _keep_largest(self, totals: dict[_Call, Floats], readings: Mapping[_Call, list[_Reading]]) -> Iterator[_Call]:
        """Yield the calls that are within each caller's limits, by their time and then their number.

        An ingress controller has no limit, because it may be all that measures any number of services.
        """
        counts = defaultdict[tuple[str, bool], int](int)
        for call in sorted(totals, key=lambda call: (*_order_by_size(totals[call]), call)):
            counts[call.caller, call.is_to_backend] += 1
            limit = MAX_BACKENDS if call.is_to_backend else MAX_WORKLOADS
            is_unlimited = not call.caller or any(reading.viewpoint.is_ingress for reading in readings[call])
            if is_unlimited or counts[call.caller, call.is_to_backend] <= limit:
                yield call
            else:
                self._notes.add(_BOUNDED_NOTE)

    def _read_metric(self, metric: CallSource, interval_s: int) -> Iterator[_Reading]:
        """If the server needs shorter periods, only the queries for this metric are split."""
        grid = self._grid
        series = defaultdict[LabelKey, Floats](lambda: np.full((2, len(grid)), np.nan))
        for part, of_part in read_in_parts([grid], lambda part: (part, self._read_totals(metric, interval_s, part))):
            first = (part.start - grid.start) // grid.seconds
            for key, totals in of_part.items():
                series[key][:, first : first + len(part)] = totals
        interpret = {
            Reporter.CLIENT: self._interpret_client,
            Reporter.ISTIO: self._interpret_proxy,
            Reporter.LINKERD: self._interpret_proxy,
            Reporter.INGRESS: self._interpret_ingress,
            Reporter.COLLECTOR: self._interpret_collector,
        }[metric.reporter]
        labelled = [(_remove_dots(dict(key)), totals) for key, totals in sorted(series.items())]
        if metric.reporter is Reporter.INGRESS:
            labelled = _drop_branching_routes(metric, labelled)
        for labels, totals in labelled:
            for reading in interpret(metric, labels, totals):
                if reading.call.caller != reading.call.callee and np.isfinite(reading.totals).any():
                    yield reading

    def _read_totals(self, metric: CallSource, interval_s: int, grid: Grid) -> WindowValues:
        """Return the calls and their seconds for each scrape of a pod and each callee, shape (2, n_windows)."""
        by = (*_POD_LABELS, *TARGET_LABELS, *self._options.replica_labels, *_list_peer_labels(metric))
        sums = [Aggregation("sum", _add_dotted(metric, by))]
        reader = WindowReader(self._source, grid, interval_s)
        series: WindowValues = {}
        for match in self._split_matchers(metric, grid):
            counters = metric.build_counters(match)
            counts, *times = read_concurrently(lambda counter: reader.read_rates([counter], sums), counters)
            for key, rates in counts.items():
                calls = rates * grid.seconds
                seconds = np.full(len(grid), np.nan)
                is_observed = np.isfinite(calls)
                if metric.unit_s is not None and key in times[0]:
                    seconds = np.where(calls == 0, 0.0, times[0][key] * grid.seconds * metric.unit_s)
                    is_observed &= np.isfinite(seconds)
                    seconds[is_observed] += calls[is_observed] * find_rounding_loss(metric.metric)
                series[key] = np.where(is_observed, [calls, seconds], np.nan)
        return series

    def _split_matchers(self, metric: CallSource, grid: Grid) -> list[str]:
        """Return the matchers of each query: one for all ordinary pods, and one for each with too many series."""
        others = self._options.match
        series = _over_period("last_over_time", metric.build_counters(others)[0], grid)
        sizes = self._query_period(f"count by ({join_labels(_POD_LABELS)}) ({series})", grid)
        matchers = []
        limit = _MAX_SERIES_PER_RELAY if metric.reporter.is_relay else _MAX_SERIES_PER_POD
        for label, value in list_largest(find_floods(sizes, (), self._history.targets, limit)):
            self._notes.add(_BOUNDED_NOTE)
            of_pod = join_matchers(others, f"{quote_label(label)}={quote_string(value)}")
            others = join_matchers(others, f"{quote_label(label)}!={quote_string(value)}")
            if peers := self._match_largest_peers(metric, of_pod, grid):
                matchers.append(join_matchers(of_pod, peers))
        return [others, *matchers] if sizes else []

    def _match_largest_peers(self, metric: CallSource, match: str, grid: Grid) -> str:
        """Return matchers for the callees that took the most time among some series, or "" if there are none."""
        counter = metric.build_counters(match)[-1]
        names = _add_dotted(metric, _list_peer_labels(metric))
        by = join_labels(names)
        increase = f"sum by ({by}) ({counter.function}({_over_period('increase', counter, grid)}))"
        size = f"count by ({by}) ({_over_period('last_over_time', counter, grid)})"
        largest: list[Labels] = []
        with skip_if_refused(metric.metric, self._notes, too_large=True):
            if metric.reporter.is_relay:
                largest = self._list_busiest_workloads(metric, increase, size, grid)
            else:
                promql = f"topk({MAX_BACKENDS}, {increase} and {size} <= {_MAX_SERIES_PER_POD // 10})"
                largest = [labels for labels, _ in self._query_period(promql, grid)]
        peers = [labels for labels in largest if all(map(_PLAIN_VALUE.fullmatch, labels.values()))]
        if not peers:
            return ""
        return join_matchers(*(match_any(name, {labels.get(name, "") for labels in peers}) for name in names))

    def _list_busiest_workloads(self, metric: CallSource, increase: str, size: str, grid: Grid) -> list[Labels]:
        """Return the labels of a relay's busiest callees. Routes that lead to no workload must not displace them."""
        times = self._query_period(f"topk({2 * _MAX_SERIES_PER_RELAY}, {increase})", grid)
        large = self._query_period(f"topk({_MAX_SERIES_PER_RELAY}, {size} > 1)", grid)
        sizes = {frozenset(labels.items()): count for labels, count in large}
        if metric.reporter is Reporter.INGRESS:
            times = _drop_branching_routes(metric, times)
        busiest = []
        remaining = float(_MAX_SERIES_PER_RELAY)
        for labels, _ in sorted(times, key=lambda row: (-row[1], sorted(row[0].items()))):
            count = sizes.get(frozenset(labels.items()), 1)
            if count <= remaining and self._may_name_workload(metric, _remove_dots(labels)):
                busiest.append(labels)
                remaining -= count
        return busiest[:MAX_WORKLOADS]

    def _may_name_workload(self, metric: CallSource, labels: Labels) -> bool:
        """A collector's series can state the namespace in labels that these lack."""
        return metric.reporter is Reporter.COLLECTOR or self._find_ingress_callee(metric, labels) is not None

    def _query_period(self, promql: str, grid: Grid) -> list[tuple[Labels, float]]:
        result = self._source.instant(promql, to_datetime(grid.end + MARGIN_S))
        return [(series.labels, float(series.values[-1])) for series in result]

    def _interpret_client(self, metric: CallSource, labels: Labels, totals: Floats) -> Iterator[_Reading]:
        """Assign a client library's series to its pod, or to the pods that had its address. It speaks for those."""
        history = self._history
        host = _find_host(metric, labels)
        if not host:
            return
        named = history.find_reporting_pod(labels, self._namespaces, relayed="exported_job" in labels)
        if named is None:
            pods = history.find_pods_by_address(labels, self._workloads, self._grid)
        else:
            pods = {named: np.ones(len(self._grid), bool)} if named in self._workloads else {}
        for pod, windows in pods.items():
            trust = history.targets.judge(labels, pod)
            if trust == "forged":
                continue
            is_own = trust == "own" or (named is None and history.targets.is_scraped(labels))
            call = _Call(self._workloads[pod], pod[0], self._addresses.resolve(host, pod[0]))
            viewpoint = _Viewpoint(metric.metric, _lacks_durations(totals), is_relayed=not is_own)
            of_pod = np.where(windows, totals, np.nan)
            yield _Reading(call, host, {pod[0]}, viewpoint, pod, self._identify_target(labels), of_pod)

    def _interpret_proxy(self, metric: CallSource, labels: Labels, totals: Floats) -> Iterator[_Reading]:
        """Read both ends from the labels of a mesh. The series speaks for the side from which it was scraped."""
        host = _find_host(metric, labels)
        if metric.reporter is Reporter.ISTIO:
            namespace, caller, callee = self._find_istio_ends(labels)
        else:
            namespace, caller, callee = self._find_linkerd_ends(labels)
            if not host and "dst_service" in labels:
                host = parse_host(f"{labels['dst_service']}.{labels.get('dst_namespace', '')}")
        reporter = labels.get("reporter", "source")
        also_trusted = INGRESS_NAMESPACES if metric.reporter is Reporter.ISTIO else ()
        if reporter == "waypoint" and metric.unit_s is not None:
            served = callee or self._addresses.resolve(host, "")
            yield from self._read_served(metric, labels, served, totals, also_trusted)
        if not caller or not (callee or (host and reporter != "destination")):
            return
        # A host can come from a header of the request, so it is only the caller's word.
        parties = {namespace, WorkloadName.parse(callee).namespace} if callee else {namespace}
        witnesses = self._history.targets.find_witnesses(labels, parties, also_trusted)
        if not witnesses:
            return
        is_at_callee = reporter != "source" or namespace not in witnesses
        viewpoint = _Viewpoint(metric.metric, _lacks_durations(totals), is_at_callee, is_mesh=True, reporter=reporter)
        call = _Call(caller, namespace, callee or self._addresses.resolve(host, namespace))
        address = host if namespace in witnesses else ""
        pod = pod_from_labels(labels) or strip_port(labels.get("instance", ""))
        yield _Reading(call, address, witnesses, viewpoint, pod, self._identify_target(labels), totals)

    def _interpret_ingress(self, metric: CallSource, labels: Labels, totals: Floats) -> Iterator[_Reading]:
        """The caller is the proxy that exposes the series. It is unknown if a collector has passed them on."""
        targets = self._history.targets
        found = self._find_ingress_callee(metric, labels)
        if found is None:
            return
        callee, address = found
        namespace = WorkloadName.parse(callee).namespace
        if not targets.find_witnesses(labels, {namespace}, INGRESS_NAMESPACES):
            return
        call = _Call("", namespace, callee)
        proxy = None if "exported_job" in labels else targets.find_exposing_pod(labels)
        if proxy and proxy in self._workloads:
            call = _Call(self._workloads[proxy], proxy[0], callee)
        viewpoint = _Viewpoint(metric.metric, _lacks_durations(totals), is_ingress=True)
        witnesses = {call.namespace, namespace}
        yield _Reading(call, address, witnesses, viewpoint, *self._identify_relay(metric, labels), totals)

    def _find_ingress_callee(self, metric: CallSource, labels: Labels) -> tuple[str, str] | None:
        """Return the workload to which a proxy forwards, and the host of its Service."""
        name = _find_first(labels, metric.address_labels)
        service = None
        if metric.namespace_labels:
            service = (_find_first(labels, metric.namespace_labels), name)
        elif upstream := parse_upstream(name):
            service = self._addresses.find_service(upstream)
        if service and (callee := self._addresses.find_server(*service)):
            return callee, f"{service[1]}.{service[0]}"
        return None

    def _interpret_collector(self, metric: CallSource, labels: Labels, totals: Floats) -> Iterator[_Reading]:
        """Read both ends from the labels. The collector is neither of them."""
        callee = self._find_named(labels, metric.address_labels, metric.namespace_labels)
        is_untimed = np.nansum(totals[0]) > 0 and not np.nansum(totals[1])  # A service graph lacks the server's span.
        if callee is None or is_untimed:
            return
        caller = self._find_named(labels, metric.caller_labels, metric.caller_namespace_labels)
        for served in self._read_served(metric, labels, callee, totals):
            yield served
            if caller:
                namespace = WorkloadName.parse(caller).namespace
                witnesses = self._history.targets.find_witnesses(labels, {namespace, served.call.namespace})
                yield served._replace(call=_Call(caller, namespace, callee), witnesses=witnesses)

    def _find_named(self, labels: Labels, name_labels: Sequence[str], namespace_labels: Sequence[str]) -> str | None:
        """Return the workload that a collector names. OpenTelemetry's namespace need not be one of Kubernetes."""
        name = _find_first(labels, name_labels)
        stated = _find_first(labels, [label for label in namespace_labels if not label.endswith("service_namespace")])
        prefix, _, service = _find_first(labels, ("exported_job", "job")).rpartition("/")
        hints = [_find_first(labels, namespace_labels)]
        if service in map(labels.get, name_labels):  # The job is ``NAMESPACE/SERVICE``.
            hints.append(prefix)
        hints += sorted(self._history.targets.find_tenants(labels))
        hinted = next((hint for hint in hints if hint in self._addresses.namespaces), "")
        return self._addresses.find_by_name(stated or hinted, name)

    def _read_served(
        self, metric: CallSource, labels: Labels, callee: str, totals: Floats, also_trusted: Collection[str] = ()
    ) -> Iterator[_Reading]:
        """Count a series among all requests that a workload served, if it is believed about that workload."""
        call = _Call("", WorkloadName.parse(callee).namespace, callee)
        if call.is_to_backend:
            return
        if witnesses := self._history.targets.find_witnesses(labels, {call.namespace}, also_trusted):
            reporter = labels.get("reporter", "")
            viewpoint = _Viewpoint(metric.metric, _lacks_durations(totals), True, is_relayed=True, reporter=reporter)
            yield _Reading(call, "", witnesses, viewpoint, *self._identify_relay(metric, labels), totals)

    def _identify_relay(self, metric: CallSource, labels: Labels) -> tuple[Hashable, tuple[str, ...]]:
        """Return the replica of a relay and its scrape target. The labels that name the callee identify neither."""
        own = dict(labels)
        if "service" in metric.address_labels and "exported_service" not in labels:
            own.pop("service", None)
        replica = (labels.get("pod", ""), strip_port(labels.get("instance", "")))
        return replica, self._identify_target(own)

    def _find_istio_ends(self, labels: Labels) -> tuple[str, str | None, str | None]:
        """Return the caller's namespace, the caller and the callee."""
        caller, callee = (
            self._addresses.find_workload(labels.get(f"{end}_namespace", ""), labels.get(end, ""))
            for end in ("source_workload", "destination_workload")
        )
        return labels.get("source_workload_namespace", ""), caller, callee

    def _find_linkerd_ends(self, labels: Labels) -> tuple[str, str | None, str | None]:
        """Return the caller's namespace, the caller and the callee."""

        def find(prefix: str) -> str | None:
            name = next((labels[prefix + kind] for kind in _LINKERD_OWNERS if prefix + kind in labels), "")
            return self._addresses.find_workload(labels.get(f"{prefix}namespace", ""), name)

        if pod := self._find_proxy_pod(labels):
            return pod[0], self._history.find_workload(pod), find("dst_")
        return labels.get("namespace", ""), find(""), find("dst_")

    def _find_proxy_pod(self, labels: Labels) -> PodName | None:
        pod = pod_from_labels(labels)
        if pod and all(map(is_valid_name, pod)) and self._history.targets.judge(labels, pod) != "forged":
            return pod
        return None

    def _identify_target(self, labels: Labels) -> tuple[str, ...]:
        return tuple(labels.get(name, "") for name in (*TARGET_LABELS, *self._options.replica_labels))


def _over_period(function: str, counter: Counter, grid: Grid) -> str:
    return f"{function}({counter.promql}[{grid.end - grid.start + 2 * MARGIN_S}s])"


def _list_peer_labels(metric: CallSource) -> tuple[str, ...]:
    ends = (*metric.namespace_labels, *metric.caller_labels, *metric.caller_namespace_labels)
    return *metric.address_labels, *ends, *_END_LABELS[metric.reporter]


def _add_dotted(metric: CallSource, labels: Sequence[str]) -> tuple[str, ...]:
    """A server that keeps the dots in the name of a metric also keeps them in OpenTelemetry's labels."""
    if "." not in metric.metric:
        return tuple(labels)
    named = (*metric.address_labels, *metric.namespace_labels)
    attributes = [label for label in labels if label in named or label.startswith("k8s_")]
    return *labels, *(label.replace("_", ".") for label in attributes)


def _remove_dots(labels: Labels) -> Labels:
    return {label.replace(".", "_"): value for label, value in labels.items()}


def _find_first(labels: Labels, names: Iterable[str]) -> str:
    return next(filter(None, map(labels.get, names)), "")


def _find_host(metric: CallSource, labels: Labels) -> str:
    return parse_host(_find_first(labels, metric.address_labels))


def _drop_branching_routes[T](metric: CallSource, series: Sequence[tuple[Labels, T]]) -> list[tuple[Labels, T]]:
    """Leave out the routes with several rules, which may lead to other Services than the one of the route's name."""
    upstreams = [parse_upstream(_find_first(labels, metric.address_labels)) or Upstream("") for labels, _ in series]
    rules = defaultdict[str, set[str]](set)
    for upstream in upstreams:
        rules[upstream.name].add(upstream.rule)
    return [row for row, each in zip(series, upstreams, strict=True) if not each.rule or len(rules[each.name]) == 1]


def _lacks_durations(totals: Floats) -> bool:
    return bool(np.isnan(totals[1]).all())


def _order_by_size(totals: Floats) -> tuple[float, float]:
    """Return a key that sorts the most time first, and then the most calls."""
    calls, seconds = np.nansum(totals, axis=1)
    return -seconds, -calls


def _count_once(readings: Iterable[_Reading]) -> Floats:
    """Add up the pods. A second scrape of a pod, or a second viewpoint, only fills the gaps of the first."""
    grouped: dict[_Viewpoint, dict[Hashable, dict[tuple[str, ...], Floats]]] = {}
    for reading in readings:
        by_target = grouped.setdefault(reading.viewpoint, {}).setdefault(reading.pod, {})
        earlier = by_target.get(reading.target)
        by_target[reading.target] = reading.totals if earlier is None else add_observed(earlier, reading.totals)
    totals = {}
    for viewpoint, by_pod in grouped.items():
        pods = (reduce(_fill_gaps, sorted(by_target.values(), key=_order_by_size)) for by_target in by_pod.values())
        totals[viewpoint] = reduce(add_observed, pods)
    best_first = sorted(totals, key=lambda viewpoint: (viewpoint.rank, _order_by_size(totals[viewpoint])))
    return reduce(_fill_gaps, map(totals.__getitem__, best_first))


def _fill_gaps(first: Floats, second: Floats) -> Floats:
    """Use the second totals where the first are missing, or where only the second have timed any call."""
    is_gap = np.isnan(first[0]) | ((first[0] == 0) & (second[1] > 0))
    return np.where(is_gap, second, first)


def _subtract_named_callers(totals: Mapping[_Call, Floats], confirmed: Collection[_Call]) -> dict[_Call, Floats]:
    """Reduce all requests of a workload to those that its confirmed callers have not timed.

    For example, if span metrics count 100 requests of 40 ms and an ingress has timed 70, then 30 of 40 ms remain.
    Subtracting the times would not work, because a caller also measures the network.
    """
    timed = defaultdict[str, list[Floats]](list)
    for call, (calls, seconds) in totals.items():
        if call.caller and call in confirmed:
            timed[call.callee].append(np.where(np.isfinite(seconds), calls, 0.0))
    result = dict(totals)
    for call, served in totals.items():
        if not call.caller and call.callee in timed:
            remaining = (served[0] - np.sum(timed[call.callee], axis=0)).round(3).clip(min=0.0)
            result[call] = served * (remaining / np.where(served[0] > 0, served[0], 1.0))
            if not np.nansum(remaining):
                del result[call]
    return result


def _order_readings(reading: _Reading) -> tuple[tuple[bool, ...], tuple[float, float], str]:
    return reading.viewpoint.rank, _order_by_size(reading.totals), reading.address


def _choose_address(readings: Iterable[_Reading]) -> str:
    """Return the address that the best viewpoint has used most."""
    addressed = [reading for reading in readings if reading.address]
    return min(addressed, key=_order_readings).address if addressed else ""


def _build_rows(grid: Grid, call: _Call, address: str, totals: Floats, is_confirmed: bool) -> pa.Table:
    windows = np.flatnonzero(np.isfinite(totals[0]))
    calls, seconds = totals[:, windows]
    columns = {
        "time": pa.array((grid.start + windows.astype(np.int64) * grid.seconds) * 1_000_000, TIME),
        "seconds": pa.repeat(float(grid.seconds), len(windows)),
        "caller": pa.repeat(call.caller, len(windows)),
        "callee": pa.repeat(call.callee, len(windows)),
        "address": pa.repeat(address, len(windows)),
        "calls": pa.array(calls),
        "duration_s": pa.array(seconds, mask=~np.isfinite(seconds)),
        "is_confirmed": pa.repeat(is_confirmed, len(windows)),
    }
    return pa.table(columns, schema=CALLS)
