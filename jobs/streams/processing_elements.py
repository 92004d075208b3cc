"""Create the ProcessingElements of a stream job, and keep one pod running for each.

A processing element (PE) counts its launches. Each launch has its own pod, which is created before the count is
raised. Pod names are deterministic and updates are conditional, so several controllers can do this at the same time.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec
import structlog

from jobs.runtime.periodic import PeriodicTask
from jobs.streams.api_objects import (
    delete_object,
    ensure_object,
    list_objects,
    owned_metadata,
    owner_reference,
    write_object,
)
from jobs.streams.pod_security import restrict_pod
from jobs.streams.regions.kubernetes_resources import JOB_LABEL, LAUNCH_COUNT_LABEL, PE_LABEL, REGION_LABEL
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import SourceError
from rules.framework.advice import Json
from rules.hosts.model import PeId
from rules.regions.resource_serialization import API_VERSION, PE_KIND

#: Annotation of a ProcessingElement that holds the manifest of its pod. PEs without it are managed by someone else.
POD_ANNOTATION: Final = "streams.ibm.com/pod"

#: A failed pod is replaced only at this age, so that a pod that fails at once is not launched in a tight loop.
_MIN_AGE_OF_FAILED_POD: Final = timedelta(seconds=30)
_POLL_INTERVAL_S: Final = 2.0
_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Element:
    """A ProcessingElement resource, and the pods of all its launches that still exist."""

    resource: Mapping[str, Any]
    pods: Sequence[Mapping[str, Any]] = ()

    @property
    def launch(self) -> int:
        """The number of the current launch, or 0 before the first."""
        return int(self.resource["spec"].get("launchCount", 0))

    @property
    def pod(self) -> Mapping[str, Any] | None:
        """The pod of the current launch, unless it is gone or terminating."""
        current = (pod for pod in self.pods if _launch_of(pod) == self.launch)
        return next((pod for pod in current if not pod["metadata"].get("deletionTimestamp")), None)

    @property
    def connectivity(self) -> str:
        """Full, Partial or None, or "" if it has not been reported for the current launch."""
        return str((self.resource.get("status") or {}).get("connectivity") or "")

    @property
    def manifest(self) -> Json | None:
        """The stored manifest of the PE's pod, or None if the advisor does not manage the PE."""
        try:
            text = (self.resource["metadata"].get("annotations") or {}).get(POD_ANNOTATION, "")
            return msgspec.json.decode(text, type=dict[str, Any])
        except msgspec.DecodeError:
            return None

    def path(self, *subresource: str) -> str:
        """Return the API path of the resource or of a subresource."""
        metadata = self.resource["metadata"]
        return api_paths.PES.path(metadata["namespace"], metadata["name"], *subresource)


def list_elements(client: KubernetesClient, namespace: str, job: str) -> dict[int, Element]:
    """Return a job's PEs with their pods, by PE id."""
    selector = f"{JOB_LABEL}={job}"
    resources = list_objects(client, api_paths.PES, namespace, label_selector=selector)
    pods: dict[str, list[Json]] = {}
    for pod in list_objects(client, api_paths.PODS, namespace, label_selector=selector):
        for owner in pod["metadata"].get("ownerReferences") or ():
            pods.setdefault(owner["uid"], []).append(pod)
    return {item["spec"]["peId"]: Element(item, pods.get(item["metadata"]["uid"], ())) for item in resources}


def build_element(owner: Json, pe: int, regions: Sequence[int], pod: Json) -> Json:
    """Build a Job resource's ProcessingElement before its launch. `pod` is the manifest with its host constraints."""
    job = owner["metadata"]["name"]
    metadata = owned_metadata(owner, f"{job}-{pe}", {REGION_LABEL: "true"} if regions else {})
    labels = {
        **pod["metadata"]["labels"],
        **metadata["labels"],
        "svc": "pe",
        **({"app": "streams"} if regions else {}),
    }
    manifest = {**pod, "metadata": {**pod["metadata"], "labels": labels}}
    metadata["annotations"] = {POD_ANNOTATION: msgspec.json.encode(manifest, order="sorted").decode()}
    spec = {"jobName": job, "peId": pe, "consistentRegionIndices": list(regions), "launchCount": 0}
    return {"apiVersion": API_VERSION, "kind": PE_KIND, "metadata": metadata, "spec": spec}


def build_service(owner: Json, pe: PeId) -> Json:
    """Build the headless Service whose name the region operator uses to send notifications to a PE."""
    job = owner["metadata"]["name"]
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": owned_metadata(owner, f"{job}-{pe}", {"app": "streams", "svc": "pe"}),
        "spec": {
            "clusterIP": "None",
            "publishNotReadyAddresses": True,
            "selector": {JOB_LABEL: job, PE_LABEL: f"{job}-{pe}"},
        },
    }


def store_manifest(client: KubernetesClient, element: Element, desired: Json) -> Element:
    """Update the pod manifest that later launches use to the one in the `desired` ProcessingElement."""
    if Element(desired).manifest == element.manifest:
        return element
    patch = {"metadata": {"annotations": desired["metadata"]["annotations"]}}
    return Element(write_object(client, "PATCH", element.path(), patch), element.pods)


def launch(client: KubernetesClient, element: Element) -> None:
    """Create the pod of a PE's next launch, and then raise its launch count.

    The new pod makes the PE's consistent regions unhealthy until it runs, after which they are reset.

    Raises:
        BadInput: If the stored manifest, which a tenant can edit, is not that of a restricted pod.
    """
    assert element.manifest is not None
    manifest = restrict_pod(element.manifest)
    count = element.launch + 1
    resource = element.resource
    metadata = manifest["metadata"]
    metadata["name"] += "" if count == 1 else f"-r{count}"
    metadata["namespace"] = resource["metadata"]["namespace"]
    metadata["labels"][LAUNCH_COUNT_LABEL] = str(count)
    metadata["ownerReferences"] = [owner_reference(resource, PE_KIND)]
    pod = None
    try:
        if element.connectivity:
            resource = _patch(client, element.path("status"), resource, {"status": {"connectivity": None}})
        pod = ensure_object(client, api_paths.PODS, manifest)
        _patch(client, element.path(), resource, {"spec": {"launchCount": count}})
    except SourceError as error:
        if error.reason == "status_404" and pod is not None:  # The job was cancelled meanwhile.
            delete_object(client, api_paths.PODS, pod, 0)
        elif error.reason not in ("status_404", "status_409"):  # After a conflict, the next pass tries again.
            raise


def _patch(client: KubernetesClient, path: str, resource: Mapping[str, Any], change: Json) -> Json:
    """Apply a merge patch, which fails with status 409 if the object is no longer at the version of `resource`."""
    patch = {"metadata": {"resourceVersion": resource["metadata"]["resourceVersion"]}, **change}
    return write_object(client, "PATCH", path, patch)


def maintain(client: KubernetesClient, element: Element, now: datetime) -> bool:
    """Launch a PE whose pod is gone or has failed, and mark a PE whose pod is Ready as connected.

    A connectivity that the PE has reported itself is never overwritten.

    Returns:
        Whether a pod was launched.
    """
    pod = element.pod
    if element.manifest is None:
        return False
    if pod is not None:
        status = pod.get("status") or {}
        age = now - datetime.fromisoformat(pod["metadata"]["creationTimestamp"])
        if status.get("phase") != "Failed" or age < _MIN_AGE_OF_FAILED_POD:
            conditions = {item["type"]: item["status"] for item in status.get("conditions") or ()}
            if not element.connectivity and conditions.get("Ready") == "True":
                _report_connected(client, element)
            return False
        delete_object(client, api_paths.PODS, pod)
    launch(client, element)
    return True


def _report_connected(client: KubernetesClient, element: Element) -> None:
    try:
        _patch(client, element.path("status"), element.resource, {"status": {"connectivity": "Full"}})
    except SourceError as error:
        if error.reason not in ("status_404", "status_409"):
            raise


def _launch_of(pod: Mapping[str, Any]) -> int:
    with suppress(ValueError):
        return int((pod["metadata"].get("labels") or {}).get(LAUNCH_COUNT_LABEL, ""))
    return -1


def create_launcher(client: KubernetesClient, namespace: str, job: str) -> PeriodicTask:
    """Create the background task with which a job's region operator calls `maintain` for each PE."""

    def maintain_all() -> None:
        for pe, element in list_elements(client, namespace, job).items():
            # The first launch is left to the submission, which creates the most constrained pods first.
            if element.launch and maintain(client, element, datetime.now(UTC)):
                _log.info("launched a new pod", pe=pe, launch=element.launch + 1)

    return PeriodicTask("pe-launcher", _POLL_INTERVAL_S, maintain_all)
