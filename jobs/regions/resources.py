"""The resources of one job as the operator reads and writes them: whole statuses, held to a version.

Names and paths of what belongs to one stream job in the Kubernetes API.

Names of jobs and namespaces, checked before they become part of a path, a label or the name of a Service.
"""

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from pipeline.errors import JSON_ERRORS, BadInput, PermanentError, SourceError
from rules.regions.model import Region, RegionSpec, RegionStatus
from rules.regions.resource import (
    API_VERSION,
    GROUP,
    OPERATOR_KIND,
    OPERATOR_PLURAL,
    PE_PLURAL,
    REGION_KIND,
    REGION_PLURAL,
    VERSION,
    parse_region,
    to_wire_format,
)

_API_PREFIX = f"/apis/{GROUP}/{VERSION}"

#: Labels of the resources, processing elements and pods of a job.
JOB_LABEL, GENERATION_LABEL, REGION_LABEL = "streams.ibm.com/job", "streams.ibm.com/generation", "streams.ibm.com/cr"
PE_LABEL, LAUNCH_COUNT_LABEL = "streams.ibm.com/pe", "streams.ibm.com/launch-count"

ALL_REGIONS_PATH, ALL_OPERATORS_PATH = f"{_API_PREFIX}/{REGION_PLURAL}", f"{_API_PREFIX}/{OPERATOR_PLURAL}"


def regions_path(namespace: str) -> str:
    return f"{_API_PREFIX}/namespaces/{namespace}/{REGION_PLURAL}"


def operators_path(namespace: str) -> str:
    return f"{_API_PREFIX}/namespaces/{namespace}/{OPERATOR_PLURAL}"


def pes_path(namespace: str) -> str:
    return f"{_API_PREFIX}/namespaces/{namespace}/{PE_PLURAL}"


def jobs_path(namespace: str) -> str:
    return f"{_API_PREFIX}/namespaces/{namespace}/streamsjobs"


def pods_path(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/pods"


def services_path(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/services"


def deployments_path(namespace: str) -> str:
    return f"/apis/apps/v1/namespaces/{namespace}/deployments"


def leases_path(namespace: str) -> str:
    return f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"


def region_name(job: str, index: int) -> str:
    return f"{job}-cr{index}"


def operator_name(job: str) -> str:
    """The name of the operator's resource, its Deployment and its Lease."""
    return f"{job}-consistent-region-operator"


def service_name(job: str) -> str:
    return f"streams-{job}-consistentregion-api"


def pe_selector(job: str) -> str:
    """The selector of a job's processing elements that are in some region."""
    return f"{REGION_LABEL}=true,{JOB_LABEL}={job}"


def pod_selector(job: str) -> str:
    return f"app=streams,svc=pe,{pe_selector(job)}"


_DECODE_ERRORS: tuple[type[Exception], ...] = (*JSON_ERRORS, KeyError, TypeError)


class KubernetesApi(Protocol):
    """What is needed of `pipeline.clients.kubernetes.KubernetesClient`."""

    def get(self, path: str, **parameters: str) -> bytes: ...

    def send(self, method: str, path: str, body: bytes | None = None, content_type: str = ...) -> bytes: ...


class RegionResource(NamedTuple):
    """One region's resource at one version; *run_before* says that it has a status."""

    name: str
    version: str
    region: Region
    has_status: bool


class OperatorResource(NamedTuple):
    """What the operator's own resource says; *has_started*: an operator ran for the job before.

    *job_id* is the uid of the job, *generation* that of the job when it was applied; "" where it does not say.
    """

    regions: int
    has_started: bool
    version: str
    job_id: str = ""
    generation: str = ""


class Conflict(SourceError):
    """The resource is at another version than the one that was to be replaced."""


def parse_region_resource(raw: bytes | msgspec.Raw) -> RegionResource:
    """Read a region's resource; raises `BadInput` in one line where it is none that can be run."""
    try:
        body: dict[str, Any] = msgspec.json.decode(raw)
        meta = body["metadata"]
        name, version = str(meta["name"]), str(meta["resourceVersion"])
    except _DECODE_ERRORS:
        raise BadInput("a ConsistentRegion that is no object with a name and a version") from None
    region, run_before = parse_region(body, f"ConsistentRegion {name}")
    return RegionResource(name, version, region, run_before)


class JobResources:
    """Reads and writes the resources of *job* in *namespace*."""

    def __init__(self, api: KubernetesApi, namespace: str, job: str) -> None:
        self._api, self._namespace, self._job = api, namespace, job

    def read_region(self, name: str) -> RegionResource:
        """Read a region's resource as it is now."""
        return parse_region_resource(self._api.get(f"{regions_path(self._namespace)}/{name}"))

    def write_status(self, name: str, version: str, spec: RegionSpec, status: RegionStatus) -> str:
        """Replace the status of a region at *version*; return the new version.

        Raises `Conflict` where the resource is at another version, `SourceError` otherwise; after a `Temporary`
        nobody knows whether it was written.
        """
        path = f"{regions_path(self._namespace)}/{name}/status"
        parts = {"spec": to_wire_format(spec), "status": to_wire_format(status)}
        return _resource_version(self._replace(path, REGION_KIND, name, version, parts))

    def read_operator(self) -> OperatorResource:
        """Read the operator's own resource; raises `Permanent` (``status_404``) where the job has none."""
        path = f"{operators_path(self._namespace)}/{operator_name(self._job)}"
        try:
            body = _decode_object(self._api.get(path), path)
        except PermanentError as error:
            if error.reason != "status_404":
                raise
            where = f"job {self._job} in namespace {self._namespace}"
            message = f"{where} has no {OPERATOR_KIND}: apply its regions first"
            raise PermanentError(error.source, error.reason, message) from None
        spec, status = body.get("spec") or {}, body.get("status") or {}
        regions = spec.get("numRegions")
        if not isinstance(regions, int) or regions < 0:
            raise BadInput(f"{OPERATOR_KIND} {operator_name(self._job)}: spec.numRegions: {regions!r} is no number")
        meta = body["metadata"]
        return OperatorResource(
            regions,
            status.get("hasStarted") is True,
            str(meta["resourceVersion"]),
            str(spec.get("jobId") or ""),
            str((meta.get("labels") or {}).get(GENERATION_LABEL, "")),
        )

    def mark_started(self, started: OperatorResource) -> None:
        """Note that an operator runs: whatever runs after it starts again. Raises `Conflict`, `SourceError`."""
        name = operator_name(self._job)
        path = f"{operators_path(self._namespace)}/{name}/status"
        parts = {
            "spec": {"jobName": self._job, "numRegions": started.regions},
            "status": {"hasStarted": True},
        }
        self._replace(path, OPERATOR_KIND, name, started.version, parts)

    def _replace(self, path: str, kind: str, name: str, version: str, parts: Mapping[str, Any]) -> Mapping[str, Any]:
        meta = {"name": name, "namespace": self._namespace, "resourceVersion": version}
        body = {"apiVersion": API_VERSION, "kind": kind, "metadata": meta, **parts}
        try:
            return _decode_object(self._api.send("PUT", path, msgspec.json.encode(body)), path)
        except PermanentError as error:
            if error.reason == "status_409":
                raise Conflict(error.source, error.reason, str(error)) from None
            raise


def _resource_version(body: Mapping[str, Any]) -> str:
    return str(body["metadata"]["resourceVersion"])


def _decode_object(raw: bytes, path: str) -> dict[str, Any]:
    try:
        body = msgspec.json.decode(raw)
    except JSON_ERRORS:
        body = None
    if not isinstance(body, dict) or not isinstance(body.get("metadata"), dict):
        raise PermanentError("kubernetes", "not_json", f"{path}: the answer is no object")
    return body


#: The longest name of an object that DNS knows; that of the job's Service leaves less to the job.
_MAX_NAME_LENGTH: Final = 63
_MAX_JOB_NAME_LENGTH: Final = _MAX_NAME_LENGTH - len(service_name(""))
_DNS_LABEL: Final = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?")


def validate_job_name(name: object, where: str) -> str:
    """Return the name of a job; raises `BadInput` naming *where* if its objects could not be named after it."""
    return _validate_name(name, where, _MAX_JOB_NAME_LENGTH)


def validate_namespace(name: object, where: str) -> str:
    """Return the name of a namespace; raises `BadInput` naming *where* for what cannot be one."""
    return _validate_name(name, where, _MAX_NAME_LENGTH)


def _validate_name(name: object, where: str, most: int) -> str:
    if not isinstance(name, str):
        raise BadInput(f"{where}: {str(name)[:60]!r} is no text")
    if not _DNS_LABEL.fullmatch(name) or len(name) > most:
        raise BadInput(
            f"{where}: {name[:60]!r}: only a-z, 0-9 and - within, {most} characters at most"
            if name
            else f"{where}: empty"
        )
    return name
