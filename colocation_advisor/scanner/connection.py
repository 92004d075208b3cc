"""A scan's connections to Prometheus and the Kubernetes API."""

from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Final, NamedTuple

from colocation_advisor.scanner.discovery import discover_prometheus
from colocation_advisor.scanner.options import ScanSettings, parse_headers
from pipeline.clients.kubeconfig import resolve_context
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors import nodes, workloads
from pipeline.collectors.cluster_state import read_cluster_state
from pipeline.collectors.windows.provenance import list_trusted_namespaces
from pipeline.collectors.windows.survey import ApiHosts, QueryOptions, index_hosts
from pipeline.errors import BadInput, ColocationError
from pipeline.objects.cluster_state import ClusterState
from pipeline.records import Batch, KubeContext
from pipeline.source_interfaces import ListObjects

_KUBERNETES_TIMEOUT: Final = timedelta(seconds=15)


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The objects read from the Kubernetes API. If there are none, `problem` says why."""

    objects: workloads.ClusterObjects = field(default_factory=workloads.ClusterObjects)
    nodes: Batch | None = None
    problem: str = ""
    list_objects: ListObjects | None = None
    context: KubeContext = field(default_factory=KubeContext)

    @property
    def hosts(self) -> ApiHosts:
        """What a survey of Prometheus needs to know."""
        return index_hosts(self.nodes.rows if self.nodes else None, self.objects)

    @property
    def node_memory(self) -> dict[str, float | None]:
        """The allocatable memory of each node, in bytes."""
        rows = self.nodes.rows.to_pylist() if self.nodes and self.nodes.rows else []
        return {row["node"]: row["memory_bytes"] for row in rows}

    def read_state(self) -> ClusterState:
        """Read the objects that a plan needs. Raises `BadInput` if the API is not available."""
        if self.list_objects is None:
            raise BadInput(self.problem)
        return read_cluster_state(self.list_objects, self.objects, self.context)


class Connection(NamedTuple):
    """A client for Prometheus.

    Attributes:
        client: The client, which the caller must close.
        source: The URL or the name of the Service, without credentials.
        queries: The options of the queries, which trust the namespace of that Service.
        notes: Sentences on the choice of the Service, if it was not obvious.
    """

    client: PrometheusClient
    source: str
    queries: QueryOptions
    notes: list[str]


def connect_prometheus(options: ScanSettings, queries: QueryOptions, at: datetime) -> Connection:
    """Connect to the URL in the options, or else find the server that has data at a time. Raises `BadInput`."""
    headers = parse_headers(options)
    if options.url is None:
        client, source, notes = _connect_through_cluster(options, headers, at)
    else:
        client = connect_to_url(options.url, options, headers)
        source = client.url
        notes = []
    trusted = list_trusted_namespaces(client.url, queries.monitoring_namespaces)
    return Connection(client, source, replace(queries, monitoring_namespaces=trusted), notes)


def connect_to_url(url: str, options: ScanSettings, headers: dict[str, str]) -> PrometheusClient:
    """Create a client for the Prometheus at `url`, with the login that the options name."""
    certificate = None
    if options.cert_file:
        certificate = (str(options.cert_file), str(options.key_file or options.cert_file))
    return PrometheusClient(
        url,
        token_file=options.token_file,
        username=options.username,
        password_file=options.password_file,
        cloud=options.auth,
        client_certificate=certificate,
        ca_file=options.ca_file,
        insecure=options.insecure,
        headers=headers,
        ignore_warnings=options.ignore_warnings,
    )


def _connect_through_cluster(
    options: ScanSettings, headers: dict[str, str], at: datetime
) -> tuple[PrometheusClient, str, list[str]]:
    """Find Prometheus through the Kubernetes API. Return a client, the name of the Service, and notes."""
    try:
        kubernetes = _connect_kubernetes(options)
    except BadInput as error:
        problem = str(error).partition(" (set ")[0]
        raise BadInput(f"{problem}; pass --prometheus URL, or set KUBECONFIG to find Prometheus") from None
    trusted = options.monitoring_namespaces
    return discover_prometheus(kubernetes, headers, at, trusted, options.ca_file, options.ignore_warnings)


def _connect_kubernetes(options: ScanSettings) -> KubernetesClient:
    return KubernetesClient(
        kubeconfig=options.kubeconfig, context=options.context, timeout=_KUBERNETES_TIMEOUT, attempts=2
    )


def read_cluster(options: ScanSettings, now: datetime) -> ClusterView:
    """Read owners, pods, Services and nodes. Only a kubeconfig or context that the user named has to work."""
    try:
        client = _connect_kubernetes(options)
    except BadInput as error:
        if options.kubeconfig or options.context:
            raise
        return ClusterView(problem="no usable kubeconfig was found" if "not found" in str(error) else str(error))
    context = resolve_context(options.kubeconfig, options.context)
    list_objects = lru_cache(client.list)  # The plan needs the same lists again.
    try:
        objects = workloads.read_objects(list_objects, with_services=True)
        view = ClusterView(objects, list_objects=list_objects, context=context)
    except ColocationError as error:
        return ClusterView(problem=str(error))
    try:
        return replace(view, nodes=nodes.collect(client.list, now))
    except ColocationError:  # Prometheus usually has their capacities.
        return view
