"""Notices that a server holds the series of several clusters, and finds the one that the Kubernetes API describes."""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

import pyarrow as pa

from pipeline.collectors.node_usage import strip_port
from pipeline.collectors.windows.counters import to_datetime
from pipeline.collectors.windows.provenance import ScrapeTargets
from pipeline.errors import PermanentError
from pipeline.monitoring.promql import build_selector, join_labels, quote_label, quote_string
from pipeline.records import ClusterSelection, Labels
from pipeline.source_interfaces import MetricsSource

_CONTAINER_LABELS: Final = "id, name, image, container, pod, namespace, cpu, uid"
_CLUSTER_LABEL: Final = re.compile(r"(.*[._])?cluster([._]?(name|id|uid|arn))?", re.IGNORECASE)
#: Labels that name a node, or that cAdvisor copies from a tenant's container.
_IGNORED_LABEL: Final = re.compile("node$|node_?name|host|instance$|^container_(label|env)_")
#: Labels that differ between two scrapes of the same node.
_SCRAPE_LABEL: Final = re.compile("replica|prometheus|shard|receive|^(job|service|endpoint|metrics_path)$")
_NODE_LABELS: Final = ("node", "kubernetes_io_hostname", "k8s_node_name", "instance")
_MAX_LISTED: Final = 5

#: For each name and address of a node in the Kubernetes API, the values of that node's labels.
OwnNodes = Mapping[str, frozenset[str]]
#: The nodes that have each value of one label.
_NodesByValue = Mapping[str, set[str]]


class SeveralClusters(PermanentError):
    """The series come from several clusters. `own` selects the one with the API's nodes, if only one has them."""

    REASON: Final = "several_clusters"

    def __init__(self, label: str, nodes: _NodesByValue, own_nodes: OwnNodes) -> None:
        quoted = {value: quote_string(value[:100]) for value in sorted(nodes)[:_MAX_LISTED]}
        example = next(text for value, text in quoted.items() if value)
        match = f"{quote_label(label)}={example}"
        super().__init__(
            "prometheus",
            self.REASON,
            f"Prometheus holds several clusters (label {label}: {', '.join(quoted.values())}), and the kubeconfig's"
            f" nodes do not identify one; select it with --match '{match}' for a scan, or with"
            f" prometheus.match = '{match}' in the cluster's settings",
        )
        self.own = None
        if (own_value := _find_own_value(nodes, own_nodes)) is not None:
            others = tuple(text for value, text in quoted.items() if value != own_value)
            self.own = ClusterSelection(f"{quote_label(label)}={quote_string(own_value)}", others)


def index_nodes(nodes: pa.Table | None) -> OwnNodes:
    """Index the columns `node`, `addresses` and `labels` of `pipeline.schemas.NODES`."""
    index = {}
    for row in nodes.select(["node", "addresses", "labels"]).to_pylist() if nodes else ():
        label_values = frozenset(json.loads(row["labels"]).values())
        for host in (row["node"], *json.loads(row["addresses"]).values()):
            index[host] = label_values
    return index


def build_cluster_query(cpu_metric: str, match: str) -> str:
    """Return a query for those labels of a cAdvisor metric that might tell clusters apart."""
    cpu = build_selector(cpu_metric, match, 'pod!=""', 'exported_pod=""')
    return f"count without ({_CONTAINER_LABELS}) ({cpu})"


def check_single_cluster(
    source: MetricsSource,
    scrapes: Mapping[float, Sequence[Labels]],
    cpu_selector: str,
    match: str,
    probes: Mapping[float, ScrapeTargets],
    own_nodes: OwnNodes,
) -> None:
    """Raise `SeveralClusters` if the series come from several clusters at two or more of the times `probes`.

    A label separates clusters if it is named like that, if one node name occurs with several of its values, if
    kube-state-metrics, of which a cluster has one, reports several of its values, or if it separates the API's nodes
    from others. Two servers may scrape the same node, so the label ``prometheus`` counts only if they see different
    pods there.

    Args:
        source: The server.
        scrapes: The trusted results of `build_cluster_query` at each time.
        cpu_selector: Selects the CPU usage of pods.
        match: The matchers of all queries.
        probes: The targets at each time.
        own_nodes: The nodes of the Kubernetes API, if they are known.
    """
    votes = Counter[str]()
    seen = defaultdict[str, defaultdict[str, set[str]]](lambda: defaultdict(set))
    for at, targets in probes.items():
        groups = _group_nodes(scrapes[at])
        if not groups:
            continue
        promql = f"count by ({join_labels((*groups, 'job', 'instance'))}) ({build_selector('kube_pod_info', match)})"
        infos = [series.labels for series in source.instant(promql, to_datetime(at))]
        for label, nodes in groups.items():
            reported = {labels.get(label) for labels in infos if targets.is_monitoring(labels, "")}
            if _CLUSTER_LABEL.fullmatch(label):
                is_split = len(nodes.keys() - {""}) > 1 or _identifies_own_nodes(nodes, own_nodes)
            elif not _shares_nodes(nodes):
                is_split = len(reported & nodes.keys()) > 1 or _separates_own_nodes(label, nodes, own_nodes)
            elif label == "prometheus":
                is_split = _have_different_pods(source, cpu_selector, label, at, targets)
            else:
                is_split = not _SCRAPE_LABEL.search(label)
            votes[label] += is_split
            for value, names in nodes.items():
                seen[label][value] |= names
    if mixed := [label for label, count in votes.items() if count >= min(2, len(probes))]:
        label = min(mixed, key=lambda label: (not _CLUSTER_LABEL.fullmatch(label), -len(seen[label]), label))
        raise SeveralClusters(label, seen[label], own_nodes)


def _shares_nodes(nodes: _NodesByValue) -> bool:
    return sum(map(len, nodes.values())) > len(set[str]().union(*nodes.values()))


def _find_own_value(nodes: _NodesByValue, own_nodes: OwnNodes) -> str | None:
    """Return the value of a label that the API's nodes have, or None if they have none or several."""
    values = [value for value, names in nodes.items() if any(strip_port(name) in own_nodes for name in names)]
    return values[0] if len(values) == 1 else None


def _identifies_own_nodes(nodes: _NodesByValue, own_nodes: OwnNodes) -> bool:
    """Return whether the API's nodes have one value of a label, and it was not copied from their own labels.

    A copied label may be that of a pool or a zone, which can lose all its nodes.
    """
    value = _find_own_value(nodes, own_nodes)
    if value is None:
        return False
    return not value or not any(value in own_nodes.get(strip_port(name), ()) for name in nodes[value])


def _separates_own_nodes(label: str, nodes: _NodesByValue, own_nodes: OwnNodes) -> bool:
    """Return whether the nodes that the API lacks belong to another cluster, and were not merely deleted since."""
    is_of_scrape = label != "prometheus" and _SCRAPE_LABEL.search(label)
    differs_for_each_node = all(len(names) < 2 for names in nodes.values())
    return not is_of_scrape and not differs_for_each_node and _identifies_own_nodes(nodes, own_nodes)


def _have_different_pods(
    source: MetricsSource, cpu_selector: str, label: str, at: float, targets: ScrapeTargets
) -> bool:
    """Return whether, on at least half of the shared nodes, no value of a label has all the pods.

    Two scrapes of one cluster differ in this way only where a pod has just been replaced.
    """
    pods = defaultdict[str, dict[str, set[str]]](dict)
    for series in source.instant(
        f"count without (id, name, image, container, cpu) ({cpu_selector})", to_datetime(at)
    ):
        labels = series.labels
        if label in labels and not targets.is_tenant(labels):
            pods[_find_node(labels)].setdefault(labels[label], set()).add(labels.get("pod", ""))
    shared = [list(by_value.values()) for by_value in pods.values() if len(by_value) > 1]
    differing = sum(set[str]().union(*sets) not in sets for sets in shared)
    return differing > 0 and 2 * differing >= len(shared)


def _find_node(labels: Labels) -> str:
    return next(filter(None, map(labels.get, _NODE_LABELS)), "")


def _group_nodes(rows: Sequence[Labels]) -> dict[str, dict[str, set[str]]]:
    """Return the nodes that have each value of each label, for the labels that have several values.

    A server may label only the series that it receives from other clusters, so "" is a value of a cluster's label.
    """
    names = {label for labels in rows for label in labels if not _IGNORED_LABEL.search(label)}
    groups = {}
    for label in sorted(names):
        nodes: dict[str, set[str]] = {}
        for labels in rows:
            node = _find_node(labels)
            if label in labels or (node and _CLUSTER_LABEL.fullmatch(label)):
                nodes.setdefault(labels.get(label, ""), set()).update([node] if node else [])
        if len(nodes) > 1:
            groups[label] = nodes
    return groups
