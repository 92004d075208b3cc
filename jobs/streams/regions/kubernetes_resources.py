"""Names and labels of a stream job's Kubernetes objects, and access to its region resources."""

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesApi
from pipeline.errors import JSON_ERRORS, BadInput, PermanentError, SourceError
from rules.regions.model import Region, RegionSpec, RegionStatus
from rules.regions.resource_serialization import (
    API_VERSION,
    OPERATOR_KIND,
    REGION_KIND,
    parse_region,
    to_wire_format,
)

#: Labels on a job's regions, processing elements and pods.
JOB_LABEL = "streams.ibm.com/job"
GENERATION_LABEL = "streams.ibm.com/generation"
REGION_LABEL = "streams.ibm.com/cr"
PE_LABEL = "streams.ibm.com/pe"
LAUNCH_COUNT_LABEL = "streams.ibm.com/launch-count"


def region_name(job: str, index: int) -> str:
    """Return the name of a region's resource."""
    return f"{job}-cr{index}"


def operator_name(job: str) -> str:
    """Return the name shared by the operator's resource, Deployment and Lease."""
    return f"{job}-consistent-region-operator"


def service_name(job: str) -> str:
    """Return the name of the operator's Service."""
    return f"streams-{job}-consistentregion-api"


def pe_selector(job: str) -> str:
    """Return the label selector for a job's processing elements that belong to a consistent region."""
    return f"{REGION_LABEL}=true,{JOB_LABEL}={job}"


def pod_selector(job: str) -> str:
    """Return the label selector for the pods of a job's processing elements that belong to a consistent region."""
    return f"app=streams,svc=pe,{pe_selector(job)}"


#: Maximum length of a DNS label. A job's name must be shorter, because it is part of the Service name.
_MAX_NAME_LENGTH: Final = 63
_MAX_JOB_NAME_LENGTH: Final = _MAX_NAME_LENGTH - len(service_name(""))
_DNS_LABEL: Final = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?")


def validate_job_name(name: object, where: str) -> str:
    """Return a job name, or raise `BadInput` if the job's objects cannot be named after it."""
    return _validate_name(name, where, _MAX_JOB_NAME_LENGTH)


def validate_namespace(name: object, where: str) -> str:
    """Return a namespace name, or raise `BadInput` if it is invalid."""
    return _validate_name(name, where, _MAX_NAME_LENGTH)


def _validate_name(name: object, where: str, max_length: int) -> str:
    if not isinstance(name, str):
        raise BadInput(f"{where}: {str(name)[:60]!r} is not a string")
    if not _DNS_LABEL.fullmatch(name) or len(name) > max_length:
        raise BadInput(
            f"{where}: {name[:60]!r}: only a-z, 0-9 and inner hyphens are allowed, at most {max_length} characters"
            if name
            else f"{where}: must not be empty"
        )
    return name


_DECODE_ERRORS: tuple[type[Exception], ...] = (*JSON_ERRORS, KeyError, TypeError)


class RegionResource(NamedTuple):
    """A parsed ConsistentRegion resource at one resource version."""

    name: str
    version: str
    region: Region
    has_status: bool


class OperatorResource(NamedTuple):
    """Fields of a ConsistentRegionOperator resource that the operator reads at startup.

    Attributes:
        regions: Number of regions in the job.
        has_started: Whether an operator has run for this job before.
        version: Resource version.
        job_id: UID of the job, or "" if not set.
        generation: Generation of the job when it was applied, or "" if not set.
    """

    regions: int
    has_started: bool
    version: str
    job_id: str = ""
    generation: str = ""


class VersionConflict(SourceError):
    """A write failed because the resource version is out of date."""


def parse_region_resource(raw: bytes | msgspec.Raw) -> RegionResource:
    """Parse a ConsistentRegion from JSON, or raise `BadInput` if it is invalid."""
    try:
        body: dict[str, Any] = msgspec.json.decode(raw)
        meta = body["metadata"]
        name = str(meta["name"])
        version = str(meta["resourceVersion"])
    except _DECODE_ERRORS:
        raise BadInput("invalid ConsistentRegion: expected an object with a name and a resourceVersion") from None
    region, has_status = parse_region(body, f"ConsistentRegion {name}")
    return RegionResource(name, version, region, has_status)


class JobResources:
    """Reads and writes the custom resources of one job."""

    def __init__(self, api: KubernetesApi, namespace: str, job: str) -> None:
        self._api = api
        self._namespace = namespace
        self._job = job

    def read_region(self, name: str) -> RegionResource:
        """Read a region's resource."""
        return parse_region_resource(self._api.get(api_paths.REGIONS.path(self._namespace, name)))

    def write_status(self, name: str, version: str, spec: RegionSpec, status: RegionStatus) -> str:
        """Replace the status of a ConsistentRegion at resourceVersion `version`, and return the new version.

        Raises:
            Conflict: If the resource has a different version.
            SourceError: If the request fails. After a `TemporaryError`, the write may still have succeeded.
        """
        path = api_paths.REGIONS.path(self._namespace, name, "status")
        parts = {"spec": to_wire_format(spec), "status": to_wire_format(status)}
        return _resource_version(self._replace(path, REGION_KIND, name, version, parts))

    def read_operator(self) -> OperatorResource:
        """Read the job's ConsistentRegionOperator. Raises `PermanentError` (``status_404``) if it is missing."""
        path = api_paths.REGION_OPERATORS.path(self._namespace, operator_name(self._job))
        try:
            body = _decode_object(self._api.get(path), path)
        except PermanentError as error:
            if error.reason != "status_404":
                raise
            where = f"job {self._job} in namespace {self._namespace}"
            message = f"{where} has no {OPERATOR_KIND}; run colocate streams submit first"
            raise PermanentError(error.source, error.reason, message) from None
        spec = body.get("spec") or {}
        status = body.get("status") or {}
        regions = spec.get("numRegions")
        if not isinstance(regions, int) or regions < 0:
            raise BadInput(f"{OPERATOR_KIND} {operator_name(self._job)}: spec.numRegions: {regions!r} is invalid")
        meta = body["metadata"]
        return OperatorResource(
            regions,
            status.get("hasStarted") is True,
            str(meta["resourceVersion"]),
            str(spec.get("jobId") or ""),
            str((meta.get("labels") or {}).get(GENERATION_LABEL, "")),
        )

    def mark_started(self, resource: OperatorResource) -> None:
        """Set ``status.hasStarted`` on the operator's resource, so that a later process can detect a restart.

        Raises:
            Conflict: If the resource has changed since it was read.
            SourceError: If the request fails.
        """
        name = operator_name(self._job)
        path = api_paths.REGION_OPERATORS.path(self._namespace, name, "status")
        parts = {
            "spec": {"jobName": self._job, "numRegions": resource.regions},
            "status": {"hasStarted": True},
        }
        self._replace(path, OPERATOR_KIND, name, resource.version, parts)

    def _replace(self, path: str, kind: str, name: str, version: str, parts: Mapping[str, Any]) -> Mapping[str, Any]:
        meta = {"name": name, "namespace": self._namespace, "resourceVersion": version}
        body = {"apiVersion": API_VERSION, "kind": kind, "metadata": meta, **parts}
        try:
            return _decode_object(self._api.send("PUT", path, msgspec.json.encode(body)), path)
        except PermanentError as error:
            if error.reason == "status_409":
                raise VersionConflict(error.source, error.reason, str(error)) from None
            raise


def _resource_version(body: Mapping[str, Any]) -> str:
    return str(body["metadata"]["resourceVersion"])


def _decode_object(raw: bytes, path: str) -> dict[str, Any]:
    try:
        body = msgspec.json.decode(raw)
    except JSON_ERRORS:
        body = None
    if not isinstance(body, dict) or not isinstance(body.get("metadata"), dict):
        raise PermanentError("kubernetes", "not_json", f"{path}: the response is not a Kubernetes object")
    return body
