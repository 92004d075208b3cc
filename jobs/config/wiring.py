"""The composition root: settings in, clients and collectors out; the only place where they meet.

Clusters by name: those that the settings name, and those of which history was imported.
"""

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
from pipeline.clients.openwhisk import MAX_ATTEMPTS, OpenWhiskClient, read_key
from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors import activations, disks, node_usage, nodes, placements, pod_usage, regions, workflows
from pipeline.errors import BadInput
from pipeline.function_names import FunctionIndex
from pipeline.records import Batch, Window
from rules.view.policy import Mode, Policy

Collector = Callable[[Window, Path], Batch]


@dataclass(frozen=True, slots=True)
class Source:
    """One thing to collect from one cluster: *client* opens the connection and gives the collector.

    *slice* is how much time one transaction covers at most; None where the answer is the present and not a history.
    *idle* says why nothing is asked, "" where something is.
    """

    name: str
    scope: str
    slice: timedelta | None
    open_collector: Callable[[], AbstractContextManager[Collector]]
    skip_reason: str = ""


#: Every source that ``colocate collect`` knows, in the order in which a first collection profits most.
SOURCES = ("nodes", "workflows", "placements", "disks", "regions", "usage", "activations")

#: History that one transaction covers at most.
_USAGE_SLICE = timedelta(hours=6)
_ACTIVATIONS_SLICE = timedelta(hours=1)


def configured_sources(settings: Settings, cluster: ClusterSettings, store: Store) -> Iterator[Source]:
    """Yield what is configured to be collected from *cluster*, in the order of `SOURCES`.

    Nothing but the store is asked before a source's *client* is entered.
    """
    if cluster.kubernetes is not None:
        off = {"disks": not settings.disks.collect, "regions": not settings.regions.follow}
        for name, collector in _KUBERNETES_COLLECTORS.items():
            if off.get(name):
                continue
            client = partial(_kubernetes_source, cluster.kubernetes, collector, store, cluster.name)
            yield Source(name, "", None, client)
    if cluster.prometheus is not None:
        drives = store.read(lambda con: queries.has_drives(con, cluster.name))
        for scope, usage in _USAGE_COLLECTORS.items():
            if scope == "drive" and not drives:  # nothing would read it
                yield Source(
                    "usage", scope, None, _empty_drive_source, "not asked: the cluster has no drive that is known"
                )
                continue
            opened = partial(_usage_source, cluster.prometheus, settings, usage, store, cluster.name)
            yield Source("usage", scope, _USAGE_SLICE, opened)
    if cluster.openwhisk is not None:
        for namespace in cluster.openwhisk.namespaces:
            pages = partial(_activations_source, cluster.openwhisk, namespace)
            yield Source("activations", namespace.name, _ACTIVATIONS_SLICE, pages)


def connect_kubernetes(settings: KubernetesSettings) -> KubernetesClient:
    """Connect to a cluster's API server."""
    return KubernetesClient(
        kubeconfig=settings.kubeconfig, context=settings.context, page=settings.page, timeout=settings.timeout
    )


def connect_cluster(settings: Settings, cluster: str) -> KubernetesClient:
    """Connect to the API server of *cluster*: as it is configured, and as usual where no cluster is."""
    given = next((each for each in settings.clusters if each.name == cluster), None)
    if given is None and settings.clusters:
        names = ", ".join(each.name for each in settings.clusters)
        raise BadInput(f"--cluster: {cluster!r} is not one of {names}")
    found = given.kubernetes if given is not None else KubernetesSettings()
    if found is None:
        raise BadInput(f"clusters.kubernetes: cluster {cluster} has none")
    return connect_kubernetes(found)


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
    """Return the rules' limits for *cluster*; *mode* stands for the configured ones, everywhere."""
    advice = settings.advice
    given = next((each.kubernetes for each in settings.clusters if each.name == cluster), None)
    return Policy(
        mode=mode or advice.mode,
        namespaces={} if mode else advice.namespaces,
        probability=advice.probability,
        min_overlaps=settings.learn.min_overlaps,
        min_slowdown=settings.learn.min_effect,
        topology_key=advice.topology_key,
        label_prefix=advice.label_prefix,
        function_labels=(given or KubernetesSettings()).function_labels,
        stale_after=advice.stale_after,
        excluded_namespaces=advice.excluded_namespaces,
        across=frozenset(advice.across_namespaces),
    )


_KubernetesCollector = Callable[[KubernetesClient, KubernetesSettings, datetime, Store, str], Batch]


def _collect_nodes(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    return nodes.collect(client.list, at, bandwidth_label=settings.bandwidth_label, disk_label=settings.disk_label)


def _collect_placements(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    known = FunctionIndex(store.read(lambda con: queries.list_functions(con, cluster)))
    return placements.collect(client.list, at, function_labels=settings.function_labels, functions=known)


def _collect_workflows(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    return workflows.collect(client.list, at)


def _collect_disks(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    return disks.collect(client.list, at)


def _collect_regions(
    client: KubernetesClient, settings: KubernetesSettings, at: datetime, store: Store, cluster: str
) -> Batch:
    return regions.collect(client.list, at)


#: One line a collector that lists Kubernetes objects.
_KUBERNETES_COLLECTORS: Mapping[str, _KubernetesCollector] = {
    "nodes": _collect_nodes,
    "workflows": _collect_workflows,
    "placements": _collect_placements,
    "disks": _collect_disks,
    "regions": _collect_regions,
}


@contextmanager
def _kubernetes_source(
    settings: KubernetesSettings, collect: _KubernetesCollector, store: Store, cluster: str
) -> Iterator[Collector]:
    client = connect_kubernetes(settings)
    yield lambda window, spool: collect(client, settings, window.until, store, cluster)


_UsageCollector = Callable[[PrometheusClient, PrometheusSettings, Window, timedelta, Mapping[str, str]], Batch]


def _with_node_addresses(collect: Callable[..., Batch]) -> _UsageCollector:
    """Hand a collector of node_exporter's series what names their nodes."""

    def usage(
        client: PrometheusClient,
        settings: PrometheusSettings,
        window: Window,
        step: timedelta,
        addresses: Mapping[str, str],
    ) -> Batch:
        return collect(
            client,
            window,
            step=step,
            queries=settings.queries,
            match=settings.match,
            addresses=addresses,
            node_labels=settings.node_label,
        )

    return usage


def _collect_pod_usage(
    client: PrometheusClient,
    settings: PrometheusSettings,
    window: Window,
    step: timedelta,
    addresses: Mapping[str, str],
) -> Batch:
    return pod_usage.collect_pod_usage(client, window, step=step, queries=settings.queries, match=settings.match)


#: One line a collector of usage, by the scope of its rows.
_USAGE_COLLECTORS: Mapping[str, _UsageCollector] = {
    "node": _with_node_addresses(node_usage.collect_node_usage),
    "pod": _collect_pod_usage,
    "drive": _with_node_addresses(node_usage.collect_drive_usage),
}


@contextmanager
def _usage_source(
    settings: PrometheusSettings, everything: Settings, collect: _UsageCollector, store: Store, cluster: str
) -> Iterator[Collector]:
    client = connect_prometheus(settings)
    try:
        addresses = store.read(lambda con: queries.read_node_addresses(con, cluster))
        step = everything.schedule.step

        def collector(window: Window, spool: Path) -> Batch:
            batch = collect(client, settings, window, step, addresses)
            return replace(batch, rejected=batch.rejected + client.pop_rejections())

        yield collector
    finally:
        client.close()


@contextmanager
def _empty_drive_source() -> Iterator[Collector]:
    """Stand for the usage of drives where none of the cluster is known: up to now there is nothing to be had."""
    yield lambda window, spool: Batch("usage", watermark=window.until, scope="drive")


@contextmanager
def _activations_source(settings: OpenWhiskSettings, namespace: OpenWhiskNamespace) -> Iterator[Collector]:
    with connect_openwhisk(settings, namespace) as client:
        yield lambda window, spool: activations.collect(client, window, spool, scope=namespace.name)


def _secret_value(secret: SecretStr | None) -> str | None:
    return None if secret is None else secret.get_secret_value()


@dataclass(frozen=True, slots=True)
class ServedCluster:
    """Which cluster's pods are admitted, and which is meant where nobody says one: that of a *name*, or, where the
    settings have not *named* any, the only one that is known."""

    name: str
    explicit: bool = True

    @classmethod
    def from_settings(cls, settings: Settings) -> "ServedCluster":
        """Return what *settings* say; raises `BadInput` where they leave it open."""
        return cls(served_cluster_name(settings), bool(configured_clusters(settings)))

    def resolve(self, known: Sequence[str]) -> str | None:
        """Return the cluster that is meant among those *known*; None where it may be any of several."""
        if self.explicit or not known or self.name in known:
            return self.name
        return known[0] if len(known) == 1 else None

    def __call__(self, snapshot: Snapshot) -> str:
        """Return the cluster whose pods are advised from *snapshot*; the one of the name where it is not clear."""
        return self.resolve(snapshot.clusters) or self.name


def validate_cluster_name(name: str) -> str:
    """Return the *name* that ``--cluster`` was given; raises `BadInput` where no setting could name one so."""
    if not name:
        raise BadInput("--cluster: names no cluster")
    if not re.fullmatch(CLUSTER_NAME_PATTERN, name):
        raise BadInput(f"--cluster {name[:60]!r}: a name holds no control characters")
    return name


def configured_clusters(settings: Settings) -> tuple[str, ...]:
    """Return the names of the clusters that *settings* name, that which is served among them."""
    served = (settings.serve.cluster,) if settings.serve.cluster is not None else ()
    return tuple(dict.fromkeys((*(cluster.name for cluster in settings.clusters), *served)))


def require_known_cluster(name: str, configured: Iterable[str], imported: Iterable[str]) -> str:
    """Return the *name* of a cluster; raises `BadInput` where it is none of those known, if any is."""
    names = tuple(dict.fromkeys((*configured, *imported)))
    if names and name not in names:
        raise BadInput(f"cluster {name!r}: neither configured nor imported; there are {', '.join(names)}")
    return name
