"""The resources of one job as the operator reads and writes them: whole statuses, held to a version.

Names and paths of what belongs to one stream job in the Kubernetes API.

Names of jobs and namespaces, checked before they become part of a path, a label or the name of a Service.
"""

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from pipeline.errors import NOT_JSON, BadInput, Permanent, SourceError
from rules.regions.model import Region, RegionSpec, RegionStatus
from rules.regions.resource import (
    API_VERSION,
    ELEMENTS,
    GROUP,
    OPERATOR,
    OPERATORS,
    REGIONS,
    VERSION,
    region_of,
    wire,
)
from rules.regions.resource import REGION as REGION_RESOURCE

_API = f"/apis/{GROUP}/{VERSION}"

#: Labels of the resources, processing elements and pods of a job.
JOB, GENERATION, REGION = "streams.ibm.com/job", "streams.ibm.com/generation", "streams.ibm.com/cr"
ELEMENT, LAUNCH = "streams.ibm.com/pe", "streams.ibm.com/launch-count"

ALL_REGIONS, ALL_OPERATORS = f"{_API}/{REGIONS}", f"{_API}/{OPERATORS}"


def regions(namespace: str) -> str:
    return f"{_API}/namespaces/{namespace}/{REGIONS}"


def operators(namespace: str) -> str:
    return f"{_API}/namespaces/{namespace}/{OPERATORS}"


def elements(namespace: str) -> str:
    return f"{_API}/namespaces/{namespace}/{ELEMENTS}"


def jobs(namespace: str) -> str:
    return f"{_API}/namespaces/{namespace}/streamsjobs"


def pods(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/pods"


def services(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/services"


def deployments(namespace: str) -> str:
    return f"/apis/apps/v1/namespaces/{namespace}/deployments"


def leases(namespace: str) -> str:
    return f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"


def region_name(job: str, index: int) -> str:
    return f"{job}-cr{index}"


def operator_name(job: str) -> str:
    """The name of the operator's resource, its Deployment and its Lease."""
    return f"{job}-consistent-region-operator"


def service_name(job: str) -> str:
    return f"streams-{job}-consistentregion-api"


def elements_of(job: str) -> str:
    """The selector of a job's processing elements that are in some region."""
    return f"{REGION}=true,{JOB}={job}"


def pods_of(job: str) -> str:
    return f"app=streams,svc=pe,{elements_of(job)}"


_UNREADABLE: tuple[type[Exception], ...] = (*NOT_JSON, KeyError, TypeError)


class Api(Protocol):
    """What is needed of `pipeline.clients.kubernetes.KubernetesClient`."""

    def get(self, path: str, **parameters: str) -> bytes: ...

    def send(self, method: str, path: str, body: bytes | None = None, kind: str = ...) -> bytes: ...


class Resource(NamedTuple):
    """One region's resource at one version; *run_before* says that it has a status."""

    name: str
    version: str
    region: Region
    run_before: bool


class Started(NamedTuple):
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


def read(raw: bytes | msgspec.Raw) -> Resource:
    """Read a region's resource; raises `BadInput` in one line where it is none that can be run."""
    try:
        body: dict[str, Any] = msgspec.json.decode(raw)
        meta = body["metadata"]
        name, version = str(meta["name"]), str(meta["resourceVersion"])
    except _UNREADABLE:
        raise BadInput("a ConsistentRegion that is no object with a name and a version") from None
    region, run_before = region_of(body, f"ConsistentRegion {name}")
    return Resource(name, version, region, run_before)


class Resources:
    """Reads and writes the resources of *job* in *namespace*."""

    def __init__(self, api: Api, namespace: str, job: str) -> None:
        self._api, self._namespace, self._job = api, namespace, job

    def region(self, name: str) -> Resource:
        """Read a region's resource as it is now."""
        return read(self._api.get(f"{regions(self._namespace)}/{name}"))

    def write(self, name: str, version: str, spec: RegionSpec, status: RegionStatus) -> str:
        """Replace the status of a region at *version*; return the new version.

        Raises `Conflict` where the resource is at another version, `SourceError` otherwise; after a `Temporary`
        nobody knows whether it was written.
        """
        path = f"{regions(self._namespace)}/{name}/status"
        parts = {"spec": wire(spec), "status": wire(status)}
        return _version(self._replace(path, REGION_RESOURCE, name, version, parts))

    def operator(self) -> Started:
        """Read the operator's own resource; raises `Permanent` (``status_404``) where the job has none."""
        path = f"{operators(self._namespace)}/{operator_name(self._job)}"
        try:
            body = _decoded(self._api.get(path), path)
        except Permanent as error:
            if error.reason != "status_404":
                raise
            where = f"job {self._job} in namespace {self._namespace}"
            message = f"{where} has no {OPERATOR}: apply its regions first"
            raise Permanent(error.source, error.reason, message) from None
        spec, status = body.get("spec") or {}, body.get("status") or {}
        regions = spec.get("numRegions")
        if not isinstance(regions, int) or regions < 0:
            raise BadInput(f"{OPERATOR} {operator_name(self._job)}: spec.numRegions: {regions!r} is no number")
        meta = body["metadata"]
        return Started(
            regions,
            status.get("hasStarted") is True,
            str(meta["resourceVersion"]),
            str(spec.get("jobId") or ""),
            str((meta.get("labels") or {}).get(GENERATION, "")),
        )

    def mark_started(self, started: Started) -> None:
        """Note that an operator runs: whatever runs after it starts again. Raises `Conflict`, `SourceError`."""
        name = operator_name(self._job)
        path = f"{operators(self._namespace)}/{name}/status"
        parts = {
            "spec": {"jobName": self._job, "numRegions": started.regions},
            "status": {"hasStarted": True},
        }
        self._replace(path, OPERATOR, name, started.version, parts)

    def _replace(self, path: str, kind: str, name: str, version: str, parts: Mapping[str, Any]) -> Mapping[str, Any]:
        meta = {"name": name, "namespace": self._namespace, "resourceVersion": version}
        body = {"apiVersion": API_VERSION, "kind": kind, "metadata": meta, **parts}
        try:
            return _decoded(self._api.send("PUT", path, msgspec.json.encode(body)), path)
        except Permanent as error:
            if error.reason == "status_409":
                raise Conflict(error.source, error.reason, str(error)) from None
            raise


def _version(body: Mapping[str, Any]) -> str:
    return str(body["metadata"]["resourceVersion"])


def _decoded(raw: bytes, path: str) -> dict[str, Any]:
    try:
        body = msgspec.json.decode(raw)
    except NOT_JSON:
        body = None
    if not isinstance(body, dict) or not isinstance(body.get("metadata"), dict):
        raise Permanent("kubernetes", "not_json", f"{path}: the answer is no object")
    return body


#: The longest name of an object that DNS knows; that of the job's Service leaves less to the job.
_MOST: Final = 63
_MOST_OF_JOB: Final = _MOST - len(service_name(""))
_LABEL: Final = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?")


def job(name: object, where: str) -> str:
    """Return the name of a job; raises `BadInput` naming *where* if its objects could not be named after it."""
    return _checked(name, where, _MOST_OF_JOB)


def namespace(name: object, where: str) -> str:
    """Return the name of a namespace; raises `BadInput` naming *where* for what cannot be one."""
    return _checked(name, where, _MOST)


def _checked(name: object, where: str, most: int) -> str:
    if not isinstance(name, str):
        raise BadInput(f"{where}: {str(name)[:60]!r} is no text")
    if not _LABEL.fullmatch(name) or len(name) > most:
        raise BadInput(
            f"{where}: {name[:60]!r}: only a-z, 0-9 and - within, {most} characters at most"
            if name
            else f"{where}: empty"
        )
    return name
