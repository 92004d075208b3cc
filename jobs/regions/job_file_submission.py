"""Read a stream job's file and apply its consistent regions to a cluster.

The job owns one ConsistentRegion per region and one ConsistentRegionOperator. Applying the file again updates changed
objects, deletes removed regions, and preserves the status of the others.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from jobs.regions import kubernetes_resources
from jobs.runtime.stream_job_files import reject_spl_source, to_resource
from pipeline.clients.kubernetes import KubernetesApi
from pipeline.errors import BadInput, PermanentError, SourceError
from pipeline.importers.json_yaml_reader import read_documents
from pipeline.records import Listing
from rules.regions.model import RegionSpec
from rules.regions.resource_serialization import (
    API_VERSION,
    OPERATOR_KIND,
    REGION_KIND,
    parse_region_spec,
    to_wire_format,
)

#: Trigger names in job files that are spelled differently in the resource.
_TRIGGER_ALIASES = {"operatorDriven": "operator driven"}

#: Allowed values of each operator option. The first is the default; an empty tuple allows any string.
_OPERATOR_OPTIONS: Mapping[str, tuple[str, ...]] = {
    "imagePullPolicy": ("Always", "IfNotPresent", "Never"),
    "logLevel": ("info", "debug", "warn", "error"),
    "imagePullSecret": (),
}


@dataclass(frozen=True, slots=True)
class StreamJob:
    """A stream processing job, parsed from the manifest that is passed to ``colocate regions apply``.

    Attributes:
        name: Name of the job.
        namespace: Namespace from the file, if it specifies one.
        document: The original Job document.
        regions: Region specs by index.
        operator: Options for the ConsistentRegionOperator resource.
    """

    name: str
    namespace: str | None
    document: Mapping[str, Any]
    regions: Mapping[int, RegionSpec]
    operator: Mapping[str, str]


def read_job_file(file: Path) -> StreamJob:
    """Read the single Job document in a file, merging regions that have the same index.

    Raises:
        BadInput: If the file is invalid. The message names the file and the field.
    """
    reject_spl_source(file)
    documents = map(to_resource, read_documents(file))
    job_documents = [item for item in documents if isinstance(item, Mapping) and item.get("kind") == "Job"]
    if len(job_documents) != 1:
        raise BadInput(f"{file}: {len(job_documents)} documents of kind Job; expected exactly one")
    return parse_job_resource(job_documents[0], str(file))


def parse_job_resource(document: Mapping[str, Any], file: str) -> StreamJob:
    """Parse the consistent regions of a Job document. Raises `BadInput`, prefixed with `file`, if it is invalid."""
    if document.get("apiVersion") != API_VERSION:
        raise BadInput(f"{file}: apiVersion: {document.get('apiVersion')!r}; expected {API_VERSION}")
    metadata = document.get("metadata")
    if not isinstance(metadata, Mapping) or metadata.get("name") is None:
        raise BadInput(f"{file}: metadata.name: missing")
    name = kubernetes_resources.validate_job_name(metadata["name"], f"{file}: metadata.name")
    namespace = metadata.get("namespace")
    if namespace is not None:
        namespace = kubernetes_resources.validate_namespace(namespace, f"{file}: metadata.namespace")
    spec = document.get("spec")
    listed = spec.get("consistentRegions") if isinstance(spec, Mapping) else None
    if not isinstance(spec, Mapping) or not isinstance(listed, list) or not listed:
        raise BadInput(f"{file}: spec.consistentRegions: missing or empty")
    regions = parse_regions({f"{file}: spec.consistentRegions[{number}]": item for number, item in enumerate(listed)})
    operator = _parse_operator_options(spec.get("consistentRegionOperator"), f"{file}: spec.consistentRegionOperator")
    return StreamJob(name, namespace, document, regions, operator)


def parse_regions(entries: Mapping[str, object]) -> dict[int, RegionSpec]:
    """Parse entries of ``consistentRegions``, keyed by their location for error messages, into regions by index."""
    regions: dict[int, RegionSpec] = {}
    for where, item in entries.items():
        if not isinstance(item, Mapping):
            raise BadInput(f"{where}: not a mapping")
        region = _parse_region(item, where)
        index = region.region_index
        regions[index] = _merge_regions(regions[index], region, where) if index in regions else region
    return regions


def _parse_operator_options(section: object, where: str) -> Mapping[str, str]:
    """Validate a stream job manifest's options for its ConsistentRegionOperator, and fill in the defaults."""
    options = {key: values[0] for key, values in _OPERATOR_OPTIONS.items() if values}
    if section is None:
        return options
    if not isinstance(section, Mapping):
        raise BadInput(f"{where}: not a mapping")
    for key, value in section.items():
        if key not in _OPERATOR_OPTIONS:
            raise BadInput(f"{where}.{key}: unknown field; expected one of {', '.join(_OPERATOR_OPTIONS)}")
        if not isinstance(value, str) or (_OPERATOR_OPTIONS[key] and value not in _OPERATOR_OPTIONS[key]):
            raise BadInput(f"{where}.{key}: {value!r}; expected {' or '.join(_OPERATOR_OPTIONS[key]) or 'a string'}")
        options[key] = value
    return options


def _parse_region(section: Mapping[str, Any], where: str) -> RegionSpec:
    """Parse one entry of a job file's ``consistentRegions``, with the defaults of the IBM Streams compiler."""
    trigger = section.get("trigger")
    starts = section.get("operatorsToStartRegionMap")
    for key in section:
        if key not in RegionSpec.__struct_encode_fields__:
            raise BadInput(
                f"{where}.{key}: unknown field; expected one of {', '.join(RegionSpec.__struct_encode_fields__)}"
            )
    index = section.get("regionIndex")
    fields = {
        **({"logicalIndex": index} if type(index) is int else {}),
        "numStartOperators": len(starts) if isinstance(starts, Mapping) and starts else 1,
        **section,
    }
    if isinstance(trigger, str):
        fields["trigger"] = _TRIGGER_ALIASES.get(trigger, trigger)
    spec = parse_region_spec(fields, where)
    if not spec.periodic and spec.num_start_operators != 1:
        raise BadInput(
            f"{where}.numStartOperators: {spec.num_start_operators}; must be 1 in an operator-driven region"
        )
    if not spec.periodic and not any(spec.operators_to_trigger_map.values()):
        raise BadInput(f"{where}.operatorsToTriggerMap: an operator-driven region needs a trigger operator")
    return spec


def _merge_regions(first: RegionSpec, second: RegionSpec, where: str) -> RegionSpec:
    """Merge two definitions of a periodically checkpointed region that have the same index.

    The result has the larger of each period, timeout and limit, and the processing elements and operators of both.
    """
    if not (first.periodic and second.periodic):
        raise BadInput(
            f"{where}.regionIndex: {first.region_index} is used twice; operator-driven regions cannot be merged"
        )
    starts = {**first.operators_to_start_region_map, **second.operators_to_start_region_map}
    return replace(
        first,
        period=max(first.period or 0.0, second.period or 0.0),
        drain_timeout=max(first.drain_timeout, second.drain_timeout),
        reset_timeout=max(first.reset_timeout, second.reset_timeout),
        max_consecutive_reset_attempts=max(
            first.max_consecutive_reset_attempts, second.max_consecutive_reset_attempts
        ),
        pes_in_region=tuple(sorted({*first.pes_in_region, *second.pes_in_region})),
        num_start_operators=max(len(starts), first.num_start_operators, second.num_start_operators),
        operators_to_start_region_map=starts,
        operators_to_trigger_map={**first.operators_to_trigger_map, **second.operators_to_trigger_map},
    )


_T = TypeVar("_T")

#: Number of attempts when an update conflicts with another change.
_MAX_CONFLICT_ATTEMPTS = 10


class ClusterApi(KubernetesApi, Protocol):
    """The part of the Kubernetes client that is needed to read, write and list objects."""

    def list(self, path: str, *, label_selector: str = "", field_selector: str = "") -> Listing:
        """List the objects at an API path."""
        ...


class ApplyResult(NamedTuple):
    """What ``regions apply`` did to one Kubernetes object. `outcome` is created, changed, unchanged or deleted."""

    kind: str
    name: str
    namespace: str
    outcome: str


def apply_job(cluster: ClusterApi, job: StreamJob, namespace: str) -> Iterator[ApplyResult]:
    """Create, update and delete a job's region resources, yielding the result for each object.

    Raises:
        SourceError: If a request to the API server fails.
    """
    owner = _retry_on_conflict(lambda: _get_or_create_job(cluster, job, namespace))
    if owner["created"]:
        yield ApplyResult("Job", job.name, namespace, "created")
    wanted = {}
    for index, region in sorted(job.regions.items()):
        name = kubernetes_resources.region_name(job.name, index)
        wanted[name] = _build_object(
            REGION_KIND, name, owner, job, to_wire_format(region), {kubernetes_resources.REGION_LABEL: name}
        )
    path = kubernetes_resources.regions_path(namespace)
    for name, body in wanted.items():
        yield ApplyResult(REGION_KIND, name, namespace, _put(cluster, path, body))
    for raw in cluster.list(path, label_selector=f"{kubernetes_resources.JOB_LABEL}={job.name}").items:
        name = msgspec.json.decode(raw)["metadata"]["name"]
        if name not in wanted:
            cluster.send("DELETE", f"{path}/{name}")
            yield ApplyResult(REGION_KIND, name, namespace, "deleted")
    spec = {"jobName": job.name, "numRegions": len(wanted), "jobId": owner["uid"], **job.operator}
    operator = _build_object(OPERATOR_KIND, kubernetes_resources.operator_name(job.name), owner, job, spec, {})
    outcome = _put(cluster, kubernetes_resources.operators_path(namespace), operator)
    yield ApplyResult(OPERATOR_KIND, kubernetes_resources.operator_name(job.name), namespace, outcome)


def _retry_on_conflict(work: Callable[[], _T]) -> _T:
    for _ in range(_MAX_CONFLICT_ATTEMPTS - 1):
        try:
            return work()
        except PermanentError as error:
            if error.reason != "status_409":
                raise
    return work()


def _get_or_create_job(cluster: ClusterApi, job: StreamJob, namespace: str) -> dict[str, Any]:
    """Return the UID and generation of a stream job's Kubernetes resource, creating it if it does not exist."""
    path = kubernetes_resources.jobs_path(namespace)
    created = False
    try:
        raw = cluster.get(f"{path}/{job.name}")
    except SourceError as error:
        if error.reason != "status_404":
            raise
        meta = {**job.document["metadata"], "namespace": namespace}
        try:
            raw = cluster.send("POST", path, msgspec.json.encode({**job.document, "metadata": meta}))
        except PermanentError as create_error:
            if create_error.reason == "status_404":
                message = "the stream job CRDs are not installed; apply deploy/regions/crds.yaml first"
                raise PermanentError(create_error.source, create_error.reason, message) from None
            raise
        created = True
    meta = msgspec.json.decode(raw)["metadata"]
    return {"uid": meta["uid"], "generation": str(meta.get("generation", 1)), "created": created}


def _build_object(
    kind: str,
    name: str,
    owner: Mapping[str, Any],
    job: StreamJob,
    spec: Mapping[str, Any],
    labels: Mapping[str, str],
) -> dict[str, Any]:
    reference = {
        "apiVersion": API_VERSION,
        "kind": "Job",
        "name": job.name,
        "uid": owner["uid"],
        "controller": True,
        "blockOwnerDeletion": True,
    }
    return {
        "apiVersion": API_VERSION,
        "kind": kind,
        "metadata": {
            "name": name,
            "labels": {
                kubernetes_resources.JOB_LABEL: job.name,
                kubernetes_resources.GENERATION_LABEL: owner["generation"],
                **labels,
            },
            "ownerReferences": [reference],
        },
        "spec": spec,
    }


def _put(cluster: ClusterApi, path: str, body: dict[str, Any]) -> str:
    return _retry_on_conflict(lambda: _put_once(cluster, path, body))


def _put_once(cluster: ClusterApi, path: str, body: dict[str, Any]) -> str:
    """Create a Kubernetes object or update its labels, owners and spec. Return created, changed or unchanged."""
    name = body["metadata"]["name"]
    try:
        existing = msgspec.json.decode(cluster.get(f"{path}/{name}"))
    except SourceError as error:
        if error.reason != "status_404":
            raise
        cluster.send("POST", path, msgspec.json.encode(body))
        return "created"
    wanted = msgspec.json.decode(msgspec.json.encode(body))
    meta = existing["metadata"]
    labels = {**(meta.get("labels") or {}), **wanted["metadata"]["labels"]}
    owners = wanted["metadata"]["ownerReferences"]
    same = (existing.get("spec"), meta.get("labels"), meta.get("ownerReferences")) == (wanted["spec"], labels, owners)
    if same:
        return "unchanged"
    changed = {**existing, "spec": wanted["spec"], "metadata": {**meta, "labels": labels, "ownerReferences": owners}}
    cluster.send("PUT", f"{path}/{name}", msgspec.json.encode(changed))
    return "changed"
