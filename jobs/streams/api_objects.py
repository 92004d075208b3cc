"""Read, write and delete the Kubernetes objects of stream jobs.

Everything that the advisor creates for a job has the labels of `owned_labels`.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from pipeline.clients.api_paths import Resource
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput, SourceError
from rules.framework.advice import Json
from rules.hosts.label_keys import JOB_LABEL
from rules.regions.resource_serialization import API_VERSION

MANAGED_BY_LABEL: Final = "app.kubernetes.io/managed-by"
MANAGER_NAME: Final = "colocation-advisor"
_MAX_PUT_ATTEMPTS: Final = 10


def owned_labels(job: str) -> dict[str, str]:
    """Return the labels that allow the advisor to update and delete an object of a job."""
    return {JOB_LABEL: job, MANAGED_BY_LABEL: MANAGER_NAME}


def owner_reference(owner: Mapping[str, Any], kind: str) -> Json:
    """Return the owner reference that makes Kubernetes delete an object together with `owner`."""
    name = owner["metadata"]["name"]
    uid = owner["metadata"]["uid"]
    return {"apiVersion": API_VERSION, "kind": kind, "name": name, "uid": uid, "controller": True}


def owned_metadata(job: Mapping[str, Any], name: str, labels: Mapping[str, str] | None = None) -> Json:
    """Return the metadata of an object that belongs to a Job resource."""
    return {
        "name": name,
        "namespace": job["metadata"]["namespace"],
        "labels": {**(labels or {}), **owned_labels(job["metadata"]["name"])},
        "ownerReferences": [owner_reference(job, "Job")],
    }


def list_objects(client: KubernetesClient, resource: Resource, namespace: str | None, **selectors: str) -> list[Json]:
    """List the objects in one namespace or in all. There are none if their resource definition is not installed."""
    try:
        return [msgspec.json.decode(raw) for raw in client.list(resource.path(namespace), **selectors).items]
    except SourceError as error:
        if error.reason != "status_404":
            raise
        return []


def list_owned(client: KubernetesClient, resource: Resource, namespace: str, job: str) -> list[Json]:
    """List the objects that the advisor has created for a job."""
    selector = ",".join(f"{key}={value}" for key, value in owned_labels(job).items())
    return list_objects(client, resource, namespace, label_selector=selector)


def list_visible(client: KubernetesClient, resource: Resource, namespace: str, **selectors: str) -> list[Json]:
    """List the objects in all namespaces, or only in `namespace` if that is forbidden."""
    try:
        return list_objects(client, resource, None, **selectors)
    except SourceError as error:
        if error.reason != "status_403":
            raise
        return list_objects(client, resource, namespace, **selectors)


def get_object(client: KubernetesClient, resource: Resource, namespace: str, name: str) -> Json | None:
    """Return an object, or None if it does not exist."""
    try:
        return msgspec.json.decode(client.get(resource.path(namespace, name)), type=dict[str, Any])
    except SourceError as error:
        if error.reason != "status_404":
            raise
        return None


def write_object(client: KubernetesClient, method: str, path: str, body: Mapping[str, Any]) -> Json:
    """Send a POST, a PUT or a merge PATCH, and return the object as stored."""
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    return msgspec.json.decode(
        client.send(method, path, msgspec.json.encode(body), content_type), type=dict[str, Any]
    )


def ensure_object(client: KubernetesClient, resource: Resource, manifest: Json) -> Json:
    """Create an object unless it exists, and return it. Raises `BadInput` if it exists and has another owner."""
    metadata = manifest["metadata"]
    try:
        return write_object(client, "POST", resource.path(metadata["namespace"]), manifest)
    except SourceError as error:
        if error.reason != "status_409":
            raise
    existing: Json = msgspec.json.decode(client.get(resource.path(metadata["namespace"], metadata["name"])))
    if existing["metadata"].get("ownerReferences") != metadata["ownerReferences"]:
        raise BadInput(f"{manifest['kind']} {metadata['name']} already exists and has another owner; delete it")
    return existing


def put_object(client: KubernetesClient, resource: Resource, manifest: Json) -> Json:
    """Create or update an object, and return it. Raises `BadInput` if it exists and is not the advisor's."""
    for _ in range(_MAX_PUT_ATTEMPTS - 1):
        try:
            return _put_once(client, resource, manifest)
        except SourceError as error:
            if error.reason != "status_409":
                raise
    return _put_once(client, resource, manifest)


def _put_once(client: KubernetesClient, resource: Resource, manifest: Json) -> Json:
    desired = msgspec.json.decode(msgspec.json.encode(manifest))
    namespace = desired["metadata"]["namespace"]
    name = desired["metadata"]["name"]
    existing = get_object(client, resource, namespace, name)
    if existing is None:
        return write_object(client, "POST", resource.path(namespace), desired)
    labels = existing["metadata"].get("labels") or {}
    if labels.get(MANAGED_BY_LABEL) != MANAGER_NAME:
        raise BadInput(f"{desired['kind']} {name} already exists and has another owner; delete it")
    metadata = {**existing["metadata"], **desired["metadata"], "labels": labels | desired["metadata"]["labels"]}
    updated = {**existing, **desired, "metadata": metadata}
    return existing if updated == existing else write_object(client, "PUT", resource.path(namespace, name), updated)


def delete_object(
    client: KubernetesClient, resource: Resource, item: Mapping[str, Any], grace_seconds: int | None = None
) -> bool:
    """Delete an object that was read from the API server, and return whether it still existed.

    Another object that has since taken its name is not deleted. `grace_seconds` overrides a pod's grace period.
    """
    metadata = item["metadata"]
    options: Json = {"propagationPolicy": "Background", "preconditions": {"uid": metadata["uid"]}}
    if grace_seconds is not None:
        options["gracePeriodSeconds"] = grace_seconds
    try:
        client.send("DELETE", resource.path(metadata["namespace"], metadata["name"]), msgspec.json.encode(options))
    except SourceError as error:
        if error.reason not in ("status_404", "status_409"):
            raise
        return False
    return True
