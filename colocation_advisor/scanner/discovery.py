"""Finds Prometheus among a cluster's Services, and connects to it through the API server's service proxy.

Any tenant can create a Service named ``prometheus``. One outside the monitoring namespaces is therefore only named,
and never queried.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors.windows.provenance import MONITORING_NAMESPACES
from pipeline.collectors.windows.survey import CPU_METRICS
from pipeline.errors import JSON_ERRORS, BadInput, SourceError
from pipeline.formats import join_names
from pipeline.objects.api_structs import Meta
from pipeline.retry import MAX_ATTEMPTS
from pipeline.source_interfaces import ListObjects

#: Patterns for a Service's name or application label, in order of preference, with the path of the query API.
_SERVERS: Final = (
    (re.compile(r"(.*-)?prometheus(-(server|k8s|operated))?"), ""),
    (re.compile(r"(.*-)?thanos-quer(y|ier)(-frontend)?"), ""),
    (re.compile(r"vmsingle(-.*)?|(.*-)?victoria-metrics-single(-server)?"), ""),
    (re.compile(r"vmselect(-.*)?|.*-vmselect"), "/select/0/prometheus"),
    (re.compile(r"(.*-)?mimir-query-frontend"), "/prometheus"),
)
#: Charts give their application label to these other components too.
_OTHER_COMPONENTS: Final = re.compile("exporter|alertmanager|pushgateway|operator$|state-metrics|adapter|grafana")
_PORT_NAMES: Final = ("http-web", "web", "http", "http-metrics", "https")
_MAX_CANDIDATES: Final = 8
#: The namespace in the guides of VictoriaMetrics' operator. It is trusted only if its server is chosen.
_VICTORIA_NAMESPACE: Final = "vm"
_OPENSHIFT_QUERIER: Final = "openshift-monitoring/thanos-querier"
#: Explanations of errors from the API server's service proxy, by `SourceError.reason`.
_PROXY_PROBLEMS: Final = {
    "status_403": "permission to get services/proxy is missing",
    "status_404": "HTTP 404: the Service has no pods behind it, or they serve no Prometheus API at this path",
    "status_503": "HTTP 503: the Service has no ready pods behind it, or the API server cannot reach them",
}


class _Port(msgspec.Struct):
    port: int
    name: str = ""


class _Spec(msgspec.Struct):
    ports: list[_Port] | None = None
    host: str = ""  # of an OpenShift Route


class _Service(msgspec.Struct):
    metadata: Meta
    spec: _Spec | None = None


class Candidate(NamedTuple):
    """A Service that may offer the Prometheus query API, and its path on the API server. A low `rank` is better."""

    rank: int
    name: str
    proxy_path: str

    @property
    def namespace(self) -> str:
        """The namespace of the Service."""
        return self.name.partition("/")[0]


def list_candidates(list_objects: ListObjects) -> Iterator[Candidate]:
    """Yield the Services whose name or labels suggest a Prometheus server. Raises `SourceError` if the list fails."""
    for item in list_objects(api_paths.SERVICES.path()).items:
        try:
            service = msgspec.json.decode(item, type=_Service)
        except JSON_ERRORS:
            continue
        meta = service.metadata
        ports = (service.spec or _Spec()).ports
        name = meta.name or ""
        labels = meta.labels or {}
        if not ports or _OTHER_COMPONENTS.search(name):
            continue
        names = (name, labels.get("app.kubernetes.io/name", ""), labels.get("app", ""))
        port = next((port for wanted in _PORT_NAMES for port in ports if port.name == wanted), None)
        port = port or next((port for port in ports if port.port == 9090), ports[0])
        target = f"{'https:' if port.name == 'https' else ''}{name}:{port.port}"
        for rank, (pattern, prefix) in enumerate(_SERVERS):
            if any(map(pattern.fullmatch, names)):
                path = api_paths.SERVICES.path(meta.namespace, target, "proxy") + prefix
                yield Candidate(rank, f"{meta.namespace}/{name}", path)
                break


def discover_prometheus(
    kubernetes: KubernetesClient,
    headers: dict[str, str],
    at: datetime,
    trusted: Sequence[str],
    ca_file: Path | None,
    ignore_warnings: Sequence[str] = (),
) -> tuple[PrometheusClient, str, list[str]]:
    """Connect to the first Prometheus in the cluster that has the usage of pods, or else to the first that answers.

    Args:
        kubernetes: The cluster's API server.
        headers: Additional request headers.
        at: Time at which to look for the metrics.
        trusted: Namespaces that are searched before `MONITORING_NAMESPACES`.
        ca_file: CA certificates for OpenShift's router.
        ignore_warnings: See `PrometheusClient`.

    Returns:
        The client, the Service as ``namespace/name``, and a note on the choice if it was not obvious.

    Raises:
        BadInput: If no Service is found, none answers, or none can be preferred.
    """
    advice = "pass its address with --prometheus URL"
    try:
        everywhere = sorted(list_candidates(kubernetes.list))
    except SourceError as error:
        raise BadInput(f"cannot search for Prometheus: {error}; {advice}") from None
    if not everywhere:
        raise BadInput(f"no Service at {kubernetes.host} looks like Prometheus; {advice}")
    order = [*trusted, *MONITORING_NAMESPACES, _VICTORIA_NAMESPACE]
    usual = [candidate for candidate in everywhere if candidate.namespace in order]
    usual.sort(key=lambda candidate: (order.index(candidate.namespace), candidate.name != _OPENSHIFT_QUERIER))
    if not usual:
        names = join_names([each.name for each in everywhere], 5)
        namespaces = {each.namespace for each in everywhere}
        namespace = namespaces.pop() if len(namespaces) == 1 else "NAMESPACE"
        raise BadInput(
            f"no monitoring namespace has a Prometheus, and any tenant could have created {names}; if that is your"
            f" server, add --monitoring-namespace {namespace}, or {advice}"
        )
    answering: list[Candidate] = []
    failures: list[str] = []
    connect = _proxy_connector(kubernetes, headers, ca_file, ignore_warnings)
    for candidate in usual[:_MAX_CANDIDATES]:
        try:
            with closing(connect(candidate, 1)) as client:
                has_usage = any(client.instant(f"count({metric})", at) for metric in CPU_METRICS)
        except SourceError as error:
            is_proxied = candidate.name != _OPENSHIFT_QUERIER
            failures.append(f"{candidate.name}: {_PROXY_PROBLEMS.get(error.reason, error) if is_proxied else error}")
            continue
        answering.insert(0 if has_usage else len(answering), candidate)
        if has_usage:
            break
    if not answering:
        raise BadInput(
            f"cannot reach Prometheus through the API server ({failures[0]}); {advice}, for example after"
            " kubectl port-forward"
        )
    chosen = answering[0]
    others = [candidate.name for candidate in everywhere if candidate.namespace != chosen.namespace]
    note = (
        f"The history was read from the Service {chosen.name}, not from {join_names(others, 3)}. Choose another with"
        " --prometheus URL."
    )
    return connect(chosen, MAX_ATTEMPTS), chosen.name, [note] if others else []


def _find_route(list_objects: ListObjects, service: str) -> str:
    """Return the host of the OpenShift Route that is named like a Service, or "" if there is none."""
    namespace, _, name = service.partition("/")
    for item in list_objects(api_paths.ROUTES.path(namespace)).items:
        with suppress(*JSON_ERRORS):
            route = msgspec.json.decode(item, type=_Service)
            if route.metadata.name == name and route.spec:
                return route.spec.host
    return ""


def _proxy_connector(
    kubernetes: KubernetesClient, headers: dict[str, str], ca_file: Path | None, ignore_warnings: Sequence[str]
) -> Callable[[Candidate, int], PrometheusClient]:
    """Return a function that connects to a Service with the credentials of the kubeconfig."""
    login = kubernetes.login

    def connect(candidate: Candidate, attempts: int) -> PrometheusClient:
        create = partial(PrometheusClient, headers=headers, ignore_warnings=ignore_warnings, attempts=attempts)
        # OpenShift's querier needs the user's token, which the service proxy removes.
        if candidate.name == _OPENSHIFT_QUERIER and (host := _find_route(kubernetes.list, candidate.name)):
            if login.impersonation:
                raise BadInput(
                    f"{candidate.name} ignores the impersonation (as) in your kubeconfig; use another context,"
                    f" or pass --prometheus https://{host} and --token-file"
                )
            return create(f"https://{host}", token=kubernetes.read_token, ca_file=ca_file, proxy=login.proxy_url)
        return create(login.host + candidate.proxy_path, forward=kubernetes.forward)

    return connect
