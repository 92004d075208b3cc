"""Build clients, collectors and the rule policy from the settings, and resolve cluster names."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

from pydantic import SecretStr

from featurestore.snapshot import Snapshot
from featurestore.store import queries
from featurestore.store.database import Store
from jobs.config import (
    ClusterSettings,
    KubernetesSettings,
    OpenWhiskNamespace,
    OpenWhiskSettings,
    PrometheusSettings,
    Settings,
    served_cluster_name,
)
from jobs.config.sources import CLUSTER_NAME_PATTERN
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.openwhisk import OpenWhiskClient, read_key
from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors import (
    activations,
    disks,
    invoker_logs,
    node_usage,
    nodes,
    placements,
    regions,
    workflows,
    workloads,
)
from pipeline.errors import BadInput
from pipeline.function_names import FunctionIndex
from pipeline.records import Batch, Period
from pipeline.retry import MAX_ATTEMPTS
from rules.view.policy_settings import Mode, Policy

Collector = Callable[[Period, Path], Batch]


@dataclass(frozen=True, slots=True)
class Source:
    """One kind of data to collect from one cluster.

    Attributes:
        name: Name of the source, one of `SOURCES`.
        scope: Part of the source whose collection progress is tracked separately, such as an OpenWhisk namespace.
        slice: Maximum time range per transaction, or None if the source reports only the current state.
        open_collector: Returns a context manager that connects and yields the collector.
        skip_reason: Why the source is not queried, or "" if it is.
    """

    name: str
    scope: str
    slice: timedelta | None
    open_collector: Callable[[], AbstractContextManager[Collector]]
    skip_reason: str = ""


#: All sources of ``colocate collect``. They run concurrently, and some read what others stored earlier.
SOURCES = (
    "nodes",
    "workflows",
    "placements",
    "workloads",
    "disks",
    "regions",
    "usage",
    "activations",
    "invoker-logs",
    "windows",
)

#: Maximum time range per transaction.
_USAGE_SLICE = timedelta(hours=6)
_ACTIVATIONS_SLICE = timedelta(hours=1)
#: A log can only be read up to its end, so it is not divided into slices.
_LOG_SLICE = timedelta(days=3650)


def configured_sources(settings: Settings, cluster: ClusterSettings, store: Store) -> Iterator[Source]:
    """Yield a cluster's configured sources in the order of `SOURCES`, except ``windows``.

    No server is contacted until a source's `open_collector` is entered.
    """
    if cluster.kubernetes is not None:
        disabled = {"disks": not settings.disks.collect, "regions": not settings.streams.collect}
        for name, collector in _KUBERNETES_COLLECTORS.items():
            if disabled.get(name):
                continue
            client = partial(_kubernetes_source, cluster.kubernetes, collector, store, cluster.name)
            yield Source(name, "", None, client)
    if cluster.prometheus is not None:
        drives = store.read(lambda con: queries.has_drives(con, cluster.name))
        for scope, usage in _USAGE_COLLECTORS.items():
            if scope == "drive" and not drives:  # drive usage is useless without drives
                yield Source(
                    "usage",
                    scope,
                    None,
                    _empty_drive_source,
                    "skipped: no drives have been collected for this cluster",
                )
                continue
            opened = partial(_usage_source, cluster.prometheus, settings.schedule.step, usage, store, cluster.name)
            yield Source("usage", scope, _USAGE_SLICE, opened)
    if cluster.openwhisk is not None:
        for namespace in cluster.openwhisk.namespaces:
            pages = partial(_activations_source, cluster.openwhisk, namespace)
            yield Source("activations", namespace.name, _ACTIVATIONS_SLICE, pages)
    if cluster.kubernetes is not None and cluster.invoker_namespace:
        logs = partial(_invoker_log_source, cluster.kubernetes, cluster.invoker_namespace, settings.schedule.overlap)
        yield Source("invoker-logs", "", _LOG_SLICE, logs)


def connect_kubernetes(settings: KubernetesSettings) -> KubernetesClient:
    """Connect to a cluster's API server."""
    return KubernetesClient(
        kubeconfig=settings.kubeconfig, context=settings.context, page=settings.page, timeout=settings.timeout
    )


def connect_cluster(settings: Settings, cluster: str, timeout: timedelta | None = None) -> KubernetesClient:
    """Connect to the named cluster's API server, or to the default one if no clusters are configured.

    Raises:
        BadInput: If the cluster is unknown or has no Kubernetes settings.
    """
    cluster_settings = next((entry for entry in settings.clusters if entry.name == cluster), None)
    if cluster_settings is None and settings.clusters:
        names = ", ".join(entry.name for entry in settings.clusters)
        raise BadInput(f"--cluster: {cluster!r} is not one of {names}")
    api_settings = cluster_settings.kubernetes if cluster_settings is not None else KubernetesSettings()
    if api_settings is None:
        raise BadInput(f"cluster {cluster} has no Kubernetes settings; add [clusters.kubernetes]")
    return connect_kubernetes(api_settings.model_copy(update={"timeout": timeout or api_settings.timeout}))


def connect_prometheus(settings: PrometheusSettings) -> PrometheusClient:
    """Connect to a Prometheus server."""
    return PrometheusClient(
        settings.url,
        token=_secret_value(settings.token),
        token_file=settings.token_file,
        username=settings.username,
        password=_secret_value(settings.password),
        ca_file=settings.ca_file,
        insecure=settings.insecure,
        headers={name: value.get_secret_value() for name, value in settings.headers.items()},
        replica_labels=settings.replica_labels,
        ignore_warnings=settings.ignore_warnings,
        timeout=settings.timeout,
    )


def connect_openwhisk(
    settings: OpenWhiskSettings, namespace: OpenWhiskNamespace, *, attempts: int = MAX_ATTEMPTS
) -> OpenWhiskClient:
    """Connect to one namespace of an OpenWhisk API host."""
    return OpenWhiskClient(
        settings.url,
        namespace.name,
        read_key(key=_secret_value(namespace.key), file=namespace.key_file, variable=namespace.key_env),
        page=settings.page,
        ca_file=settings.ca_file,
        insecure=settings.insecure,
        timeout=settings.timeout,
        attempts=attempts,
    )


def build_policy(settings: Settings, cluster: str, mode: Mode | None = None) -> Policy:
    """Build the `Policy`, the thresholds and modes that the placement rules use, from the settings.

    If `mode` is given, it overrides the configured mode in all namespaces.
    """
    advice = settings.advice
    api_settings = next((entry.kubernetes for entry in settings.clusters if entry.name == cluster), None)
    return Policy(
        mode=mode or advice.mode,
        namespaces={} if mode else advice.namespaces,
        probability=advice.probability,
        min_overlaps=settings.learn.min_overlaps,
        min_slowdown=settings.learn.min_effect,
        topology_key=advice.topology_key,
        label_prefix=advice.label_prefix,
        function_labels=(api_settings or KubernetesSettings()).function_labels,
        stale_after=advice.stale_after,
        excluded_namespaces=advice.excluded_namespaces,
        across_namespaces=frozenset(advice.across_namespaces),
    )


_KubernetesCollector = Callable[[KubernetesClient, KubernetesSettings, datetime, Store, str], Batch]


def _collect_nodes(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    return nodes.collect(client.list, at, bandwidth_label=settings.bandwidth_label, disk_label=settings.disk_label)


def _collect_placements(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    functions = FunctionIndex(store.read(lambda con: queries.list_functions(con, cluster)))
    return placements.collect(client.list, at, function_labels=settings.function_labels, functions=functions)


def _collect_workflows(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    return workflows.collect(client.list, at)


def _collect_workloads(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    return workloads.collect(client.list, at)


def _collect_disks(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    return disks.collect(client.list, at)


def _collect_regions(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    return regions.collect(client.list, at)


#: Collectors that list Kubernetes objects, by source name.
_KUBERNETES_COLLECTORS: Mapping[str, _KubernetesCollector] = {
    "nodes": _collect_nodes,
    "workflows": _collect_workflows,
    "placements": _collect_placements,
    "workloads": _collect_workloads,
    "disks": _collect_disks,
    "regions": _collect_regions,
}


@contextmanager
def _kubernetes_source(
    settings: KubernetesSettings, collect: _KubernetesCollector, store: Store, cluster: str
) -> Iterator[Collector]:
    client = connect_kubernetes(settings)
    yield lambda window, spool: collect(client, settings, window.until, store, cluster)


@contextmanager
def _invoker_log_source(settings: KubernetesSettings, namespace: str, overlap: timedelta) -> Iterator[Collector]:
    client = connect_kubernetes(settings)
    yield lambda window, spool: invoker_logs.collect(
        client.list, client.get, window, namespace=namespace, overlap=overlap
    )


def expects_usage_of_all_pods(settings: PrometheusSettings) -> bool:
    """Return False if the settings disable the CPU usage of pods, or restrict it to some namespaces or pods."""
    restricted = re.search(r"\b(namespace|pod|container)\s*[=!]", settings.match)
    return not restricted and bool(settings.queries.get("pod.cpu_cores", "built-in").strip())


#: Usage collectors by scope.
_USAGE_COLLECTORS: Mapping[str, Callable[..., Batch]] = {
    "node": node_usage.collect_node_usage,
    "drive": node_usage.collect_drive_usage,
}


@contextmanager
def _usage_source(
    settings: PrometheusSettings, step: timedelta, collect: Callable[..., Batch], store: Store, cluster: str
) -> Iterator[Collector]:
    client = connect_prometheus(settings)
    try:

        def collector(window: Period, spool: Path) -> Batch:
            # Each sample belongs to the node that had its name or address at the time.
            history = store.read(lambda con: queries.read_address_history(con, cluster, window.since))
            batch = collect(
                node_usage.resolve_addresses(client, history, settings.node_label),
                window,
                step=step,
                queries=settings.queries,
                match=settings.match,
                addresses={entry.node: entry.node for entry in history},
                node_labels=settings.node_label,
            )
            return replace(batch, rejected=batch.rejected + client.pop_rejections())

        yield collector
    finally:
        client.close()


@contextmanager
def _empty_drive_source() -> Iterator[Collector]:
    """Yield a drive usage collector for clusters without drives. It marks the period as collected, with no rows."""
    yield lambda window, spool: Batch("usage", watermark=window.until, scope="drive")


@contextmanager
def _activations_source(settings: OpenWhiskSettings, namespace: OpenWhiskNamespace) -> Iterator[Collector]:
    with connect_openwhisk(settings, namespace) as client:
        yield lambda window, spool: activations.collect(client, window, spool, scope=namespace.name)


def _secret_value(secret: SecretStr | None) -> str | None:
    return None if secret is None else secret.get_secret_value()


@dataclass(frozen=True, slots=True)
class ServedCluster:
    """The cluster that the webhook serves and that API requests use by default.

    Attributes:
        name: Name of the cluster.
        explicit: Whether the settings name any cluster. If not, the snapshot's only cluster takes precedence.
    """

    name: str
    explicit: bool = True

    @classmethod
    def from_settings(cls, settings: Settings) -> "ServedCluster":
        """Read from the settings which cluster the webhook serves, or raise `BadInput` if that is ambiguous."""
        return cls(served_cluster_name(settings), bool(configured_clusters(settings)))

    def resolve(self, available: Sequence[str]) -> str | None:
        """Return the name of the cluster that the webhook should serve, given the clusters that have data.

        A cluster named in the settings takes precedence. The result is None if there are several candidates.
        """
        if self.explicit or not available or self.name in available:
            return self.name
        return available[0] if len(available) == 1 else None

    def __call__(self, snapshot: Snapshot) -> str:
        """Return the cluster for which the webhook gives recommendations, given the published data of all clusters.

        Falls back to this object's default `name` if the choice is ambiguous.
        """
        return self.resolve(snapshot.clusters) or self.name


def validate_cluster_name(name: str) -> str:
    """Return the value of ``--cluster``, or raise `BadInput` if it is not a valid cluster name."""
    if not name:
        raise BadInput("--cluster: must not be empty")
    if not re.fullmatch(CLUSTER_NAME_PATTERN, name):
        raise BadInput(f"--cluster {name[:60]!r}: must not contain control characters")
    return name


def configured_clusters(settings: Settings) -> tuple[str, ...]:
    """Return the names of all clusters in the settings, including `serve.cluster`."""
    served = (settings.serve.cluster,) if settings.serve.cluster is not None else ()
    return tuple(dict.fromkeys((*(cluster.name for cluster in settings.clusters), *served)))


def require_known_cluster(name: str, configured: Iterable[str], imported: Iterable[str]) -> str:
    """Return `name`, or raise `BadInput` if other clusters exist but this one does not."""
    names = tuple(dict.fromkeys((*configured, *imported)))
    if names and name not in names:
        raise BadInput(f"cluster {name!r}: neither configured nor imported; available clusters: {', '.join(names)}")
    return name
