"""Changes in a cluster that are made whole or not at all: tried dry first, and taken back where a later one fails.

``HostPool`` objects: what the pools of a job are and which nodes are theirs, for people and other programs.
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
from rules.hosts import labels
from rules.hosts.plan import NodeAction, Plan

_MERGE_PATCH: Final = "application/merge-patch+json"
#: Objects to what is sent, and what is answered to objects.
encode_json: Final = msgspec.json.encode
decode_json: Final = msgspec.json.decode
_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Change:
    """One change: *do* makes it (or, dry, only asks whether it could be made), *undo* takes it back."""

    description: str
    apply: Callable[[bool], object]
    undo: Callable[[], object]


@dataclass(slots=True)
class Transaction:
    """Changes that were made, to be taken back newest first."""

    applied: list[Change] = field(default_factory=list)

    def apply(self, changes: Sequence[Change]) -> None:
        """Ask the server about all of *changes*, then make them; on any failure everything made is taken back."""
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
        """Undo what was made; what cannot be undone is logged."""
        for change in reversed(self.applied):
            try:
                change.undo()
            except ColocationError as error:
                _log.error("not taken back", what=change.description, error=str(error))
        self.applied.clear()


def _dry_run_params(dry: bool) -> dict[str, str]:
    """Return the parameters of a request that, *dry*, only asks whether it could be done."""
    return {"dryRun": "All"} if dry else {}


def node_changes(client: KubernetesClient, actions: Iterable[NodeAction], seen: ClusterState) -> list[Change]:
    """Return the changes of nodes as they were *seen*."""
    records = {each.node.name: each.node for each in seen.nodes}
    return [_node_change(client, each, records[each.name], seen.raw[each.name]) for each in actions]


def _node_change(client: KubernetesClient, action: NodeAction, seen: Node, raw: Mapping[str, Any]) -> Change:
    """Return the change of the node that was *seen*, *raw* as the API server gave it.

    Raises (when made) `Temporary` with the reason ``changed`` where another has changed the node since.
    """
    path = f"{NODES_PATH}/{action.name}"

    def do(dry: bool) -> None:
        _send_patch(client, path, _node_patch(action, raw, guarded=True), dry)

    def undo() -> None:
        now = decode_json(client.get(path))
        _send_patch(client, path, _node_patch(action.inverse(seen), now, guarded=False), False)

    return Change(f"node {action.name}", do, undo)


def _node_patch(action: NodeAction, raw: Mapping[str, Any], *, guarded: bool) -> Json:
    """Return a merge patch; it replaces taints as a whole, so that those of others stand in it as they are."""
    metadata: Json = {"labels": {**dict.fromkeys(action.stale_labels), **action.labels}}
    if guarded:
        metadata["resourceVersion"] = raw["metadata"]["resourceVersion"]
    patch: Json = {"metadata": metadata}
    if action.taints or action.remove_taint:
        standing = (raw.get("spec") or {}).get("taints") or []
        others = [each for each in standing if each.get("key") != labels.EXCLUSIVE_TAINT]
        patch["spec"] = {"taints": [*others, *action.taints] or None}
    return patch


def _send_patch(client: KubernetesClient, path: str, patch: Json, dry: bool) -> None:
    try:
        client.send("PATCH", path, encode_json(patch), _MERGE_PATCH, **_dry_run_params(dry))
    except SourceError as error:
        if error.reason == "status_409":
            raise TemporaryError("kubernetes", "changed", f"{path}: changed meanwhile, try again") from None
        raise


def create_pod_change(client: KubernetesClient, manifest: Json) -> Change:
    """Return the creation of a pod."""
    metadata = manifest["metadata"]
    path = pods_path(metadata["namespace"])
    return Change(
        f"pod {metadata['name']}",
        lambda dry: client.send("POST", path, encode_json(manifest), **_dry_run_params(dry)),
        lambda: client.send("DELETE", f"{path}/{metadata['name']}", encode_json({"gracePeriodSeconds": 0})),
    )


def pods_path(namespace: str) -> str:
    """Return the path of the pods of *namespace*."""
    return f"/api/v1/namespaces/{namespace}/pods"


def _upsert_change(client: KubernetesClient, path: str, wanted: Json, standing: Mapping[str, Any] | None) -> Change:
    """Return the creation of *wanted* under *path*, or the change that makes it of what is *standing* there."""
    name = wanted["metadata"]["name"]
    what = f"{wanted['kind']} {name}"
    if standing is None:
        return Change(
            what,
            lambda dry: client.send("POST", path, encode_json(wanted), **_dry_run_params(dry)),
            lambda: client.send("DELETE", f"{path}/{name}"),
        )
    before = {part: standing.get(part) for part in ("spec", "status")}
    after = {part: wanted.get(part) for part in ("spec", "status")}
    return Change(
        what,
        lambda dry: client.send("PATCH", f"{path}/{name}", encode_json(after), _MERGE_PATCH, **_dry_run_params(dry)),
        lambda: client.send("PATCH", f"{path}/{name}", encode_json(before), _MERGE_PATCH),
    )


API_VERSION: Final = "streams.ibm.com/v1alpha1"
#: Marks those that are ours to change and remove.
MANAGED_BY_LABEL: Final = "app.kubernetes.io/managed-by"
MANAGER_NAME: Final = "colocation-advisor"


def host_pools_path(namespace: str) -> str:
    """Return the path of the HostPools of *namespace*."""
    return f"/apis/{API_VERSION}/namespaces/{namespace}/hostpools"


def desired_host_pools(plan: Plan) -> list[Json]:
    """Return the object of each pool of *plan*, named by the pool's place in the job."""
    job = plan.job
    found = []
    for index, pool in enumerate(job.pools.values()):
        described: Json = {
            "name": pool.name,
            "index": index,
            "membershipMode": "exclusive" if pool.exclusive else "shared",
            "hosts": list(pool.hosts),
            "tags": list(pool.tags),
        }
        if pool.size is not None:
            described["size"] = pool.size
        metadata = {
            "name": labels.pod_name(job.name, index),
            "namespace": job.namespace,
            "labels": {labels.JOB_LABEL: job.name, MANAGED_BY_LABEL: MANAGER_NAME},
        }
        found.append(
            {
                "apiVersion": API_VERSION,
                "kind": "HostPool",
                "metadata": metadata,
                "spec": {"job": job.name, "hostpool": described},
                "status": {"nodes": list(plan.pools.get(pool.name, ()))},
            }
        )
    return found


def list_host_pools(
    client: KubernetesClient, namespace: str, job: str | None = None
) -> dict[str, Mapping[str, Any]] | None:
    """Return our HostPools of *namespace* (of one *job*) by name, None where the cluster does not know the kind."""
    selector = f"{MANAGED_BY_LABEL}={MANAGER_NAME}" + (f",{labels.JOB_LABEL}={job}" if job is not None else "")
    try:
        items = client.list(host_pools_path(namespace), label_selector=selector).items
    except SourceError as error:
        if error.reason == "status_404":
            return None
        raise
    found = [msgspec.json.decode(raw) for raw in items]
    return {each["metadata"]["name"]: each for each in found}


def host_pool_changes(client: KubernetesClient, plan: Plan) -> list[Change] | None:
    """Return what makes the HostPools as *plan* wants them; None where the cluster does not know the kind."""
    namespace = plan.job.namespace
    there = list_host_pools(client, namespace, plan.job.name)
    if there is None:
        return None
    objects = desired_host_pools(plan)
    found = [
        _upsert_change(client, host_pools_path(namespace), each, there.get(each["metadata"]["name"]))
        for each in objects
        if not _is_up_to_date(each, there.get(each["metadata"]["name"]))
    ]
    names = {each["metadata"]["name"] for each in objects}
    return [
        *found,
        *(delete_host_pool_change(client, namespace, each) for name, each in there.items() if name not in names),
    ]


def delete_host_pool_change(client: KubernetesClient, namespace: str, given: Mapping[str, Any]) -> Change:
    """Return the removal of one HostPool."""
    where = f"{host_pools_path(namespace)}/{given['metadata']['name']}"
    metadata = {key: given["metadata"][key] for key in ("name", "namespace", "labels")}
    again = {**given, "metadata": metadata}
    return Change(
        f"HostPool {metadata['name']}",
        lambda dry: client.send("DELETE", where, None, **_dry_run_params(dry)),
        lambda: client.send("POST", host_pools_path(namespace), encode_json(again)),
    )


def _is_up_to_date(wanted: Json, there: Mapping[str, Any] | None) -> bool:
    return there is not None and all(there.get(part) == wanted[part] for part in ("spec", "status"))
