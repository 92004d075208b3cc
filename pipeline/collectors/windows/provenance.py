"""Decides whether a series can be believed.

A pod can expose any series with any labels. Prometheus adds ``job`` and ``instance``, and its own series ``up`` says
which pod that target is. A series is believed about the namespace that it was scraped from. Only targets in the
*monitoring namespaces*, and targets that are not pods, may report on other namespaces and on nodes.
"""

import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from datetime import datetime, timedelta
from functools import cached_property
from typing import Final, Literal
from urllib.parse import urlsplit

from pipeline.collectors.node_usage import strip_port
from pipeline.collectors.windows.counters import to_datetime
from pipeline.collectors.workloads import PodName
from pipeline.errors import PermanentError
from pipeline.monitoring.promql import build_selector, join_labels
from pipeline.objects.workloads import is_valid_name
from pipeline.records import Labels, Rejection, Series
from pipeline.source_interfaces import MetricsSource

#: Where monitoring stacks, collectors and meshes are usually installed. Prometheus is searched in this order.
MONITORING_NAMESPACES: Final = (
    "monitoring",
    "openshift-monitoring",
    "cattle-monitoring-system",
    "kube-prometheus-stack",
    "prometheus",
    "observability",
    "victoria-metrics",
    "thanos",
    "mimir",
    "grafana",
    "alloy",
    "beyla",
    "telemetry",
    "opentelemetry",
    "opentelemetry-collector",
    "opentelemetry-operator-system",
    "otel",
    "otel-collector",
    "kube-system",
    "kube-state-metrics",
    "prometheus-node-exporter",
    "gmp-system",
    "gmp-public",
    "gke-managed-cim",
    "amazon-cloudwatch",
    "istio-system",
    "linkerd",
    "linkerd-viz",
    "knative-serving",
    "cilium",
)
#: Where ingress controllers and gateways are usually installed. Only their metrics of calls are believed.
INGRESS_NAMESPACES: Final = (
    "ingress",
    "ingress-nginx",
    "nginx-ingress",
    "app-routing-system",
    "traefik",
    "traefik-system",
    "projectcontour",
    "envoy-gateway-system",
    "istio-ingress",
    "istio-gateway",
)

#: The addresses of a Service: through the API server, as ``NAME.NAMESPACE.svc`` in any domain, or ``NAME.NAMESPACE``.
_SERVICE_PROXY: Final = re.compile(r"/api/v1/namespaces/([^/]+)/services/[^/]+/proxy")
_SERVICE_HOST: Final = re.compile(r"(?:[\w-]+\.){1,2}([\w-]+)\.svc(?:\..*)?|[\w-]+\.([\w-]+)")

#: The labels in which scrape configurations name the target's namespace and pod.
_TARGET_PODS: Final = (("namespace", "pod"), ("kubernetes_namespace", "kubernetes_pod_name"))
#: `ScrapeTargets` needs these labels of a series.
ORIGIN_LABELS: Final = ("job", "instance", *_TARGET_PODS[0], *_TARGET_PODS[1])

#: A target can date its samples up to ten minutes ahead and an hour back, to a time at which it was not scraped.
_POSTDATING_S = 900
_BACKDATING_S = 3900

#: ``own``: scraped from the pod that it describes. ``relayed``: pushed, or passed on by a collector.
Trust = Literal["own", "relayed", "forged"]
#: The pods behind each ``job`` and ``instance``.
_Targets = dict[tuple[str, str], set[PodName]]


def list_trusted_namespaces(url: str, configured: Iterable[str]) -> tuple[str, ...]:
    """Return the namespaces that every command trusts in addition to `MONITORING_NAMESPACES`.

    These are the `configured` ones, and that of the server's Service if its `url` names one. Whoever runs the server
    can forge all series anyway.
    """
    parts = urlsplit(url)
    service = _SERVICE_PROXY.search(parts.path) or _SERVICE_HOST.fullmatch(parts.hostname or "")
    if service is None:
        return tuple(configured)
    return *configured, service[service.lastindex or 0]


class ScrapeTargets:
    """The pods that Prometheus scraped during the `span_s` seconds up to `until`, in epoch seconds.

    Attributes:
        trusted: The namespaces whose pods may report on others.
        distrusted: The namespaces from which a series was rejected.

    Raises:
        SourceError: If a query fails, also in a method.
    """

    def __init__(
        self, source: MetricsSource, match: str, until: float, span_s: int, trusted: Collection[str]
    ) -> None:
        self.distrusted: set[str] = set()
        self.trusted = {"", *MONITORING_NAMESPACES, *trusted}
        up = build_selector("up", match, 'metrics_path!="/metrics/cadvisor"')
        span_s += _POSTDATING_S + _BACKDATING_S
        promql = f"count by ({join_labels(ORIGIN_LABELS)}, service) (last_over_time({up}[{span_s}s]))"
        end = to_datetime(until + _BACKDATING_S)
        self._targets = _index_targets(series.labels for series in source.instant(promql, end))
        self._is_list_refused = False
        self._source = source
        self._series_request = (up, end - timedelta(seconds=span_s), end)

    def judge(self, labels: Labels, pod: PodName) -> Trust:
        """Return how far a series about a pod can be believed."""
        origins, is_scraped = self._find_origins(labels)
        if (is_scraped or not self._targets) and origins and origins <= {pod, (pod[0], "")}:
            return "own"
        return "relayed" if self._accept(namespace for namespace, _ in origins if namespace != pod[0]) else "forged"

    def is_monitoring(self, labels: Labels, namespace: str) -> bool:
        """Return whether a series of cAdvisor, kube-state-metrics or node-exporter about a namespace is genuine."""
        origins, is_scraped = self._find_origins(labels)
        return self._accept(origin for origin, _ in origins if is_scraped or origin != namespace)

    def is_scraped(self, labels: Labels) -> bool:
        """Return whether the ``job`` and ``instance`` of a series are those of a scrape target."""
        return self._find_origins(labels)[1]

    def is_tenant(self, labels: Labels) -> bool:
        """Return whether a series was scraped from a pod outside the monitoring namespaces."""
        return bool(self.find_tenants(labels))

    def find_tenants(self, labels: Labels) -> set[str]:
        """Return the namespaces of the tenants from which a series may have been scraped."""
        origins, is_scraped = self._find_origins(labels)
        return {namespace for namespace, _ in origins if is_scraped} - self.trusted

    def list_tenant_addresses(self) -> set[str]:
        """Return the values of ``instance`` that only the targets of tenants have."""
        addresses = {True: set[str](), False: set[str]()}
        for job, instance in self._targets | self._listed_targets:
            addresses[self.is_tenant({"job": job, "instance": instance})].add(instance)
        return addresses[True] - addresses[False]

    def find_witnesses(self, labels: Labels, parties: set[str], also_trusted: Collection[str] = ()) -> set[str]:
        """Return the namespaces among `parties` for which a series about all of them speaks."""
        namespaces = {namespace for namespace, _ in self._find_origins(labels)[0]}
        if namespaces <= self.trusted.union(also_trusted):
            return parties
        witnesses = namespaces & parties
        if not self._accept(namespaces - parties) or len(witnesses) > 1:  # One pod never speaks for both sides.
            return set()
        return witnesses or parties

    def find_exposing_pod(self, labels: Labels) -> PodName | None:
        """Return the only pod from which a series can have been scraped, whatever pod it describes."""
        origins, _ = self._find_origins(labels)
        return next(iter(origins)) if len(origins) == 1 else None

    def list_notes(self) -> Iterator[str]:
        """Say which series were rejected, and what could not be checked."""
        for namespace in filter(is_valid_name, sorted(self.distrusted)):
            yield (
                f"Pods in the namespace {namespace} expose series about other namespaces or the cluster, which were"
                f" ignored. If it runs your collectors, list it with --monitoring-namespace {namespace}, or in"
                " prometheus.monitoring_namespaces."
            )
        if self._is_list_refused:
            yield (
                "The server refused to list its series, so the targets of tenants were recognised only by their"
                " series up."
            )

    def _find_origins(self, labels: Labels) -> tuple[set[PodName], bool]:
        """Return the pods from which a series may come, and whether ``up`` confirms them."""
        named = {
            (labels[namespace], labels[pod]) for namespace, pod in _TARGET_PODS if labels.keys() >= {namespace, pod}
        }
        target = (labels.get("job", ""), labels.get("instance", ""))
        scraped = self._targets.get(target)
        if not scraped and all(target):
            scraped = self._listed_targets.get(target)
        return (named & scraped or scraped, True) if scraped else (named, False)

    @cached_property
    def _listed_targets(self) -> _Targets:
        """The targets in the server's index, which is less exact in time than a query.

        A target can hide from every query by exposing ``up`` with a staleness marker as its value.
        """
        if not self._targets:  # The server scrapes nothing.
            return {}
        try:
            return _index_targets(self._source.list_series(*self._series_request))
        except PermanentError:  # Not every server offers the list.
            self._is_list_refused = True
            return {}

    def _accept(self, namespaces: Iterable[str]) -> bool:
        distrusted = set(namespaces) - self.trusted
        self.distrusted |= distrusted
        return not distrusted


def _index_targets(series: Iterable[Labels]) -> _Targets:
    targets = defaultdict[tuple[str, str], set[PodName]](set)
    ambiguous = defaultdict[tuple[str, str], set[PodName]](set)
    for labels in series:
        pods = {(labels[namespace], labels.get(pod, "")) for namespace, pod in _TARGET_PODS if namespace in labels}
        target = (labels.get("job", ""), labels.get("instance", ""))
        if pods == {("default", "")} and labels.get("service") == "kubernetes":  # The API server is no pod there.
            pods = set()
        if len(pods) < 2:
            targets[target] |= pods or {("", "")}
        else:  # The target exposes a series named ``up``, or Prometheus has copied a label from it.
            ambiguous[target] |= {(namespace, "") for namespace, _ in pods}
    return {**ambiguous, **targets}


class NodeSeriesFilter:
    """A range query for node-exporter's metrics that drops the series of tenants' pods.

    A target at one of the `hosts`, which are the nodes' names and addresses, is believed in any namespace. Without
    `hosts`, all targets are.

    Attributes:
        rejected: The targets whose series were dropped.
    """

    def __init__(self, source: MetricsSource, match: str, hosts: Collection[str], trusted: Collection[str]) -> None:
        self._source = source
        self._match = match
        self._hosts = hosts
        self._trusted = trusted
        self.rejected: set[Rejection] = set()

    def __call__(self, promql: str, since: datetime, until: datetime, step: timedelta) -> list[Series]:
        """Evaluate a query whose results have the label ``instance``. Raises `SourceError` if it fails."""
        result = self._source(promql, since, until, step)
        addresses = {series.labels.get("instance", "") for series in result} - {""}
        forged = {address for address in addresses if self._hosts and strip_port(address) not in self._hosts}
        if forged:
            span_s = math.ceil((until - since + step).total_seconds())
            targets = ScrapeTargets(self._source, self._match, until.timestamp(), span_s, self._trusted)
            forged &= targets.list_tenant_addresses()
        reason = "comes from a tenant's pod; if not, add its namespace to prometheus.monitoring_namespaces"
        self.rejected.update(Rejection(f"node usage series of {address}", reason) for address in forged)
        return [series for series in result if series.labels.get("instance") not in forged]
