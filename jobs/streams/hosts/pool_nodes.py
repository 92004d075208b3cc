"""Label and taint the nodes of a job's host pools, and publish the pools as HostPool resources.

Labels and taints name a job without its namespace. An annotation on each node records the namespace, so that a job of
the same name in another namespace cannot take over or release the node.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from jobs.streams.api_objects import owned_metadata, put_object, write_object
from jobs.streams.hosts.inputs import HostState
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import SourceError, TemporaryError
from rules.framework.advice import Json
from rules.hosts import label_keys
from rules.hosts.plan import NodeAction, Plan


def _owner_key(job: str) -> str:
    return f"{label_keys.LABEL_PREFIX}namespace.{job}"


def node_owners(state: HostState, job: str) -> dict[str, str]:
    """Return, for each node in a pool of a job of this name, the namespace of that job."""
    annotations = {name: node["metadata"].get("annotations") or {} for name, node in state.raw.items()}
    return {name: values[_owner_key(job)] for name, values in annotations.items() if _owner_key(job) in values}


def change_nodes(
    client: KubernetesClient, actions: Iterable[NodeAction], state: HostState, job: str, namespace: str
) -> None:
    """Apply a job's label and taint changes.

    Raises:
        TemporaryError: With the reason ``changed``, if a node was modified after `state` was read.
    """
    for action in actions:
        node = state.raw[action.name]
        patch: Json = {
            "metadata": {
                "resourceVersion": node["metadata"]["resourceVersion"],
                "labels": {**dict.fromkeys(action.stale_labels), **action.labels},
                "annotations": {_owner_key(job): namespace if action.labels else None},
            }
        }
        if action.taints or action.remove_taint:  # A merge patch replaces the whole list.
            current = (node.get("spec") or {}).get("taints") or []
            others = [taint for taint in current if taint.get("key") != label_keys.EXCLUSIVE_TAINT]
            patch["spec"] = {"taints": [*others, *action.taints] or None}
        try:
            write_object(client, "PATCH", api_paths.NODES.path(None, action.name), patch)
        except SourceError as error:
            if error.reason != "status_409":
                raise
            message = f"node {action.name} was modified concurrently; try again"
            raise TemporaryError("kubernetes", "changed", message) from None


def publish_host_pools(client: KubernetesClient, plan: Plan, owner: Mapping[str, Any]) -> None:
    """Write the definition and members of each pool to a HostPool, unless that resource is not installed."""
    for index, pool in enumerate(plan.job.pools.values()):
        definition = {
            "name": pool.name,
            "index": index,
            "membershipMode": "exclusive" if pool.exclusive else "shared",
            "hosts": pool.hosts,
            "tags": pool.tags,
            **({} if pool.size is None else {"size": pool.size}),
        }
        manifest = {
            "apiVersion": api_paths.HOST_POOLS.api_version,
            "kind": "HostPool",
            "metadata": owned_metadata(owner, label_keys.pod_name(plan.job.name, index)),
            "spec": {"job": plan.job.name, "hostpool": definition},
            "status": {"nodes": plan.pools.get(pool.name, ())},
        }
        try:
            put_object(client, api_paths.HOST_POOLS, manifest)
        except SourceError as error:
            if error.reason != "status_404":
                raise
