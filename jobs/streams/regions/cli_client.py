"""List consistent regions, read one, and send requests to a region operator."""

from collections.abc import Iterator, Mapping
from typing import Any

import httpx
import msgspec

from jobs.streams.api_objects import get_object
from jobs.streams.regions import kubernetes_resources
from jobs.streams.regions.kubernetes_resources import parse_region_resource
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput, PermanentError, SourceError, TemporaryError
from rules.regions.model import Region

#: Prefix of all paths in the operator's REST API.
BASE_PATH = "/api/consistentregion"

#: Columns of ``colocate streams regions``, in display order.
COLUMNS = (
    "job",
    "region",
    "trigger",
    "state",
    "healthy",
    "current_seq_id",
    "last_completed_seq_id",
    "reset_attempts",
    "max_reset_attempts",
    "average_drain_ms",
    "average_reset_ms",
    "pes",
    "namespace",
)


def list_regions(cluster: KubernetesClient, namespace: str | None, job: str | None) -> Iterator[dict[str, Any]]:
    """Yield a table row for each ConsistentRegion resource, optionally filtered by namespace and stream job.

    If a resource is invalid, its ``state`` column holds the error message.
    """
    selector = f"{kubernetes_resources.JOB_LABEL}={job}" if job else ""
    for raw in cluster.list(api_paths.REGIONS.path(namespace), label_selector=selector).items:
        meta = msgspec.json.decode(raw)["metadata"]
        identity = {
            "job": (meta.get("labels") or {}).get(kubernetes_resources.JOB_LABEL, ""),
            "namespace": meta.get("namespace", ""),
        }
        try:
            region = parse_region_resource(raw).region
        except BadInput as error:
            yield {**dict.fromkeys(COLUMNS), **identity, "region": meta["name"], "state": str(error)}
            continue
        yield {**_summarize(region), **identity}


def _summarize(region: Region) -> dict[str, Any]:
    spec, status = region
    return {
        "region": spec.region_index,
        "trigger": spec.trigger.value,
        "state": status.state.value,
        "healthy": status.region_healthy,
        "current_seq_id": status.current_seq_id,
        "last_completed_seq_id": status.last_completed_seq_id,
        "reset_attempts": status.current_reset_attempt,
        "max_reset_attempts": status.current_max_reset_attempts,
        "average_drain_ms": status.avg_drain_time_metric,
        "average_reset_ms": status.avg_reset_time_metric,
        "pes": len(spec.pes_in_region),
    }


def get_region(cluster: KubernetesClient, namespace: str, job: str, index: int) -> dict[str, Any]:
    """Fetch a stream job's ConsistentRegion resource from Kubernetes, or raise `BadInput` if it does not exist."""
    resource = get_object(cluster, api_paths.REGIONS, namespace, kubernetes_resources.region_name(job, index))
    if resource is None:
        raise BadInput(f"region {index} of job {job} in namespace {namespace}: no such region")
    return resource


def send_operator_request(
    cluster: KubernetesClient, url: str | None, namespace: str, job: str, request: str, body: Mapping[str, Any]
) -> None:
    """Send a PUT request to a job's operator.

    Args:
        cluster: Kubernetes client.
        url: Base URL of the operator. If None, the request goes through the API server's service proxy.
        namespace: Namespace of the job.
        job: Name of the job.
        request: Path relative to the operator's API, such as ``region/0/reset``.
        body: JSON body.

    Raises:
        SourceError: If the operator is unreachable or rejects the request.
    """
    encoded = msgspec.json.encode(body)
    if url is None:
        service = f"{kubernetes_resources.service_name(job)}:sys-api"
        path = api_paths.SERVICES.path(namespace, service, *f"proxy{BASE_PATH}/{request}".split("/"))
        try:
            cluster.send("PUT", path, encoded)
        except SourceError as error:
            if error.reason not in ("status_404", "status_503"):
                raise
            message = (
                f"cannot reach the operator of job {job} in namespace {namespace} ({error.reason}); is it running?"
            )
            raise TemporaryError("operator", error.reason, message) from None
        return
    try:
        response = httpx.put(
            f"{url.rstrip('/')}{BASE_PATH}/{request}",
            content=encoded,
            headers={"Content-Type": "application/json"},
            timeout=10.0,
            trust_env=False,
        )
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise TemporaryError("operator", "connection", f"{url}: {type(error).__name__}: no response") from None
    if response.status_code != 204:
        raise PermanentError("operator", f"status_{response.status_code}", f"{url}: status {response.status_code}")
