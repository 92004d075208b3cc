"""Apply changes to nodes, pods and HostPool objects as one all-or-nothing transaction.

HostPool objects publish each pool's definition and members for users and other programs.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
import structlog

from jobs.hosts.inputs import NODES_PATH, ClusterState
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import ColocationError, SourceError, TemporaryError
from pipeline.records import Node
from rules.framework.advice import Json
from rules.hosts import label_keys
from rules.hosts.plan import NodeAction, Plan

_MERGE_PATCH: Final = "application/merge-patch+json"
API_VERSION: Final = "streams.ibm.com/v1alpha1"
ALL_HOST_POOLS_PATH: Final = f"/apis/{API_VERSION}/hostpools"
#: Label that marks the HostPools that this program may update and delete.
MANAGED_BY_LABEL: Final = "app.kubernetes.io/managed-by"
MANAGER_NAME: Final = "colocation-advisor"
encode_json: Final = msgspec.json.encode
decode_json: Final = msgspec.json.decode
_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Change:
    """One reversible write, such as patching a node. `apply` takes a flag that requests a server-side dry run."""

    description: str
    apply: Callable[[bool], object]
    undo: Callable[[], object]


@dataclass(slots=True)
class Transaction:
    """Applies changes and remembers them for rollback."""

    applied: list[Change] = field(default_factory=list)

    def apply(self, changes: Sequence[Change]) -> None:
        """Dry-run all changes, then apply them. If one fails, roll back those already applied."""
        for change in changes:
            change.apply(True)
        try:
            for change in changes:
                change.apply(False)
                self.applied.append(change)
        except BaseException:
            self.roll_back()
            raise

    def roll_back(self) -> None:
        """Undo the applied changes in reverse order, logging any that cannot be undone."""
        for change in reversed(self.applied):
            try:
                change.undo()
            except ColocationError as error:
                _log.error("could not roll back a change", what=change.description, error=str(error))
        self.applied.clear()


def _dry_run_params(dry_run: bool) -> dict[str, str]:
    return {"dryRun": "All"} if dry_run else {}


def node_changes(client: KubernetesClient, actions: Iterable[NodeAction], state: ClusterState) -> list[Change]:
    """Turn planned label and taint updates into reversible patches of Kubernetes nodes.

    Applying a change raises `TemporaryError` with reason `changed` if the node was modified after `state` was read.
    """
    records = {host.node.name: host.node for host in state.nodes}
    return [_node_change(client, action, records[action.name], state.raw[action.name]) for action in actions]


def _node_change(client: KubernetesClient, action: NodeAction, original: Node, raw: Mapping[str, Any]) -> Change:
    path = f"{NODES_PATH}/{action.name}"

    def apply(dry_run: bool) -> None:
        _send_patch(client, path, _node_patch(action, raw, guarded=True), dry_run)

    def undo() -> None:
        current = decode_json(client.get(path))
        _send_patch(client, path, _node_patch(action.inverse(original), current, guarded=False), False)

    return Change(f"node {action.name}", apply, undo)


def _node_patch(action: NodeAction, raw: Mapping[str, Any], *, guarded: bool) -> Json:
    """Build the JSON merge patch that updates a node's labels and taints for a stream job.

    A merge patch replaces the whole taint list, so the node's unrelated taints are copied into it.
    """
    metadata: Json = {"labels": {**dict.fromkeys(action.stale_labels), **action.labels}}
    if guarded:
        metadata["resourceVersion"] = raw["metadata"]["resourceVersion"]
    patch: Json = {"metadata": metadata}
    if action.taints or action.remove_taint:
        current = (raw.get("spec") or {}).get("taints") or []
        others = [taint for taint in current if taint.get("key") != label_keys.EXCLUSIVE_TAINT]
        patch["spec"] = {"taints": [*others, *action.taints] or None}
    return patch


def _send_patch(client: KubernetesClient, path: str, patch: Json, dry_run: bool) -> None:
    try:
        client.send("PATCH", path, encode_json(patch), _MERGE_PATCH, **_dry_run_params(dry_run))
    except SourceError as error:
        if error.reason == "status_409":
            raise TemporaryError("kubernetes", "changed", f"{path} was modified concurrently; try again") from None
        raise


def create_pod_change(client: KubernetesClient, manifest: Json) -> Change:
    """Return a reversible operation that creates a pod, and deletes it again on rollback."""
    metadata = manifest["metadata"]
    path = pods_path(metadata["namespace"])
    return Change(
        f"pod {metadata['name']}",
        lambda dry_run: client.send("POST", path, encode_json(manifest), **_dry_run_params(dry_run)),
        lambda: client.send("DELETE", f"{path}/{metadata['name']}", encode_json({"gracePeriodSeconds": 0})),
    )


def replace_pod_change(client: KubernetesClient, manifest: Json) -> Change:
    """Return an operation that deletes a pod at once and creates it again. A rollback keeps the new pod."""
    creation = create_pod_change(client, manifest)

    def apply(dry_run: bool) -> None:
        if not dry_run:  # A dry run would fail, because the old pod still has the name.
            creation.undo()
            creation.apply(False)

    return Change(creation.description, apply, lambda: None)


def pods_path(namespace: str) -> str:
    """Return the API path of a namespace's pods."""
    return f"/api/v1/namespaces/{namespace}/pods"


def _upsert_change(client: KubernetesClient, path: str, desired: Json, existing: Mapping[str, Any] | None) -> Change:
    """Return a change that creates an object, or updates its spec and status if it exists."""
    name = desired["metadata"]["name"]
    description = f"{desired['kind']} {name}"
    if existing is None:
        return Change(
            description,
            lambda dry_run: client.send("POST", path, encode_json(desired), **_dry_run_params(dry_run)),
            lambda: client.send("DELETE", f"{path}/{name}"),
        )
    before = {part: existing.get(part) for part in ("spec", "status")}
    after = {part: desired.get(part) for part in ("spec", "status")}
    return Change(
        description,
        lambda dry_run: client.send(
            "PATCH", f"{path}/{name}", encode_json(after), _MERGE_PATCH, **_dry_run_params(dry_run)
        ),
        lambda: client.send("PATCH", f"{path}/{name}", encode_json(before), _MERGE_PATCH),
    )


def host_pools_path(namespace: str) -> str:
    """Return the API path of a namespace's HostPools."""
    return f"/apis/{API_VERSION}/namespaces/{namespace}/hostpools"


def desired_host_pools(plan: Plan) -> list[Json]:
    """Build a HostPool custom resource for each group of nodes (pool) that was chosen for a stream job.

    Each is named after the job and the pool's position.
    """
    job = plan.job
    objects = []
    for index, pool in enumerate(job.pools.values()):
        definition: Json = {
            "name": pool.name,
            "index": index,
            "membershipMode": "exclusive" if pool.exclusive else "shared",
            "hosts": list(pool.hosts),
            "tags": list(pool.tags),
        }
        if pool.size is not None:
            definition["size"] = pool.size
        metadata = {
            "name": label_keys.pod_name(job.name, index),
            "namespace": job.namespace,
            "labels": {label_keys.JOB_LABEL: job.name, MANAGED_BY_LABEL: MANAGER_NAME},
        }
        objects.append(
            {
                "apiVersion": API_VERSION,
                "kind": "HostPool",
                "metadata": metadata,
                "spec": {"job": job.name, "hostpool": definition},
                "status": {"nodes": list(plan.pools.get(pool.name, ()))},
            }
        )
    return objects


def list_host_pools(
    client: KubernetesClient, namespace: str, job: str | None = None
) -> dict[str, Mapping[str, Any]] | None:
    """Return the HostPools that this program manages, by name, or None if the CRD is not installed."""
    selector = f"{MANAGED_BY_LABEL}={MANAGER_NAME}" + (f",{label_keys.JOB_LABEL}={job}" if job is not None else "")
    try:
        items = client.list(host_pools_path(namespace), label_selector=selector).items
    except SourceError as error:
        if error.reason == "status_404":
            return None
        raise
    pools = [msgspec.json.decode(raw) for raw in items]
    return {pool["metadata"]["name"]: pool for pool in pools}


def host_pool_changes(client: KubernetesClient, plan: Plan) -> list[Change] | None:
    """Return the creations, updates and deletions that make a job's HostPool resources match its chosen nodes.

    Returns None if the CRD is not installed.
    """
    namespace = plan.job.namespace
    existing = list_host_pools(client, namespace, plan.job.name)
    if existing is None:
        return None
    objects = desired_host_pools(plan)
    upserts = [
        _upsert_change(client, host_pools_path(namespace), pool, existing.get(pool["metadata"]["name"]))
        for pool in objects
        if not _is_up_to_date(pool, existing.get(pool["metadata"]["name"]))
    ]
    names = {pool["metadata"]["name"] for pool in objects}
    return [
        *upserts,
        *(delete_host_pool_change(client, namespace, pool) for name, pool in existing.items() if name not in names),
    ]


def delete_host_pool_change(client: KubernetesClient, namespace: str, pool: Mapping[str, Any]) -> Change:
    """Return a reversible operation that deletes a HostPool custom resource, and recreates it on rollback."""
    path = f"{host_pools_path(namespace)}/{pool['metadata']['name']}"
    metadata = {key: pool["metadata"][key] for key in ("name", "namespace", "labels")}
    recreated = {**pool, "metadata": metadata}
    return Change(
        f"HostPool {metadata['name']}",
        lambda dry_run: client.send("DELETE", path, None, **_dry_run_params(dry_run)),
        lambda: client.send("POST", host_pools_path(namespace), encode_json(recreated)),
    )


def _is_up_to_date(desired: Json, existing: Mapping[str, Any] | None) -> bool:
    return existing is not None and all(existing.get(part) == desired[part] for part in ("spec", "status"))
