"""Read nodes and the pods of stream jobs from files or from the Kubernetes API."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import structlog
from msgspec import structs

from jobs.runtime.manifest_pods import describe_kinds
from jobs.streams.api_objects import list_objects, list_visible
from pipeline import objects
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput, SourceError
from pipeline.importers.json_yaml_reader import read_documents
from pipeline.objects import api_structs
from rules.hosts import label_keys
from rules.hosts.node_bitsets import HostNode, StreamPod

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class HostState:
    """A cluster's nodes and stream job pods. `raw` holds the nodes' API objects by name."""

    nodes: tuple[HostNode, ...]
    pods: tuple[StreamPod, ...] = ()
    raw: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)


def read_cluster_state(file: Path) -> HostState:
    """Read nodes and pods from a file of Kubernetes objects or lists."""
    return parse_cluster_state(iter_objects(read_documents(file)), str(file))


def parse_cluster_state(manifests: Iterable[Mapping[str, Any]], source: str) -> HostState:
    """Convert Node and Pod manifests to the `HostState` in which stream jobs are placed.

    Raises `BadInput`, prefixed with `source`, for a malformed manifest.
    """
    nodes: list[HostNode] = []
    pods: list[StreamPod] = []
    others: list[Mapping[str, Any]] = []
    try:
        for manifest in manifests:
            if _is_pod(manifest):
                pods += _parse_stream_pod(manifest)
            elif manifest.get("kind") in (None, "Node"):
                nodes.append(_parse_node(manifest))
            else:
                others.append(manifest)
        if others and not nodes:
            raise BadInput(f"no Node in it, only {describe_kinds(others)}")
    except BadInput as error:
        raise BadInput(f"{source}: {error}") from None
    counts = Counter(host.node.name for host in nodes)
    if duplicate := next((name for name, count in counts.items() if count > 1), None):
        raise BadInput(f"{source}: node {duplicate} is listed twice")
    return HostState(tuple(nodes), tuple(pods))


def fetch_cluster_state(client: KubernetesClient, namespace: str) -> HostState:
    """List the nodes and stream job pods on the API server, for a job in `namespace`.

    Malformed objects are skipped. Only the nodes that an administrator has offered can join a pool with a size.
    Any tenant can give a pod the label of a job, so a pod of another namespace counts only if its job exists.
    """
    nodes: list[HostNode] = []
    raw: dict[str, Mapping[str, Any]] = {}
    for manifest in list_objects(client, api_paths.NODES, None):
        try:
            node = _parse_node(manifest)
        except BadInput as error:
            _log.warning("skipped a malformed node", error=str(error))
            continue
        nodes.append(replace(node, offered=node.node.labels.get(label_keys.OFFERED_LABEL) == "true"))
        raw[node.node.name] = manifest
    pods: list[StreamPod] = []
    for manifest in list_visible(client, api_paths.PODS, namespace, label_selector=label_keys.JOB_LABEL):
        try:
            pods += _parse_stream_pod(manifest)
        except BadInput as error:  # One tenant's pod must not block the jobs of the others.
            _log.warning("skipped a malformed pod", error=str(error))
    jobs = {other: _list_job_names(client, other) for other in {pod.namespace for pod in pods} - {namespace}}
    genuine = (pod for pod in pods if pod.namespace == namespace or pod.job in jobs[pod.namespace])
    return HostState(tuple(nodes), tuple(genuine), raw)


def _list_job_names(client: KubernetesClient, namespace: str) -> set[str]:
    """Return the names of a namespace's stream jobs. The writer may list them only in ``streams.namespaces``."""
    try:
        return {job["metadata"]["name"] for job in list_objects(client, api_paths.STREAM_JOBS, namespace)}
    except SourceError as error:
        if error.reason != "status_403":
            raise
        return set()


def iter_objects(values: Iterable[object]) -> Iterator[Mapping[str, Any]]:
    """Yield nodes and pods, expanding lists. Raises `BadInput` for any other value."""
    for value in values:
        if isinstance(value, list):
            yield from iter_objects(value)
        elif not isinstance(value, Mapping):
            raise BadInput(f"expected a Kubernetes object, found {type(value).__name__}")
        elif isinstance(value.get("items"), list):
            yield from iter_objects(value["items"])
        elif value.get("kind") in (None, "Node", "Pod"):
            yield value
        else:
            raise BadInput(f"kind {value['kind']}: expected Node or Pod")


def _parse_node(manifest: Mapping[str, Any]) -> HostNode:
    """Convert a Node manifest to a `HostNode` record. A node without a Ready condition counts as Ready."""
    record = objects.node_from_mapping(manifest)
    if "Ready" not in record.conditions:
        record = structs.replace(record, ready=True)
    api_node = api_structs.convert(api_structs.WireNode, "node", manifest)
    status = api_node.status or api_structs.NodeStatus()
    meta = api_node.metadata or api_structs.Meta()
    addresses = tuple(entry.address for entry in status.addresses or () if entry.address)
    return HostNode(record, addresses, api_structs.to_utc(meta.creation_timestamp))


def _is_pod(manifest: Mapping[str, Any]) -> bool:
    spec = manifest.get("spec")
    return manifest.get("kind") == "Pod" or (
        manifest.get("kind") is None and isinstance(spec, Mapping) and "containers" in spec
    )


def _parse_stream_pod(manifest: Mapping[str, Any]) -> Iterator[StreamPod]:
    """Yield the pod if it belongs to a stream job, is bound and has not terminated."""
    pod = objects.pod_from_mapping(manifest)
    if (
        label_keys.JOB_LABEL in pod.labels
        and pod.labels.get("svc") != "consistent-region-operator"
        and pod.node
        and not pod.terminal
    ):
        yield StreamPod(
            pod.labels[label_keys.JOB_LABEL], pod.namespace or "default", pod.node, pod.labels, pod.anti_affinity
        )
