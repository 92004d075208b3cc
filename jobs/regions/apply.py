"""A job's regions into the cluster: one ConsistentRegion each and one ConsistentRegionOperator, owned by the job.

Applying again changes what differs, and deletes regions that the job no longer has; what a region did so far stays.

The file of a stream job: its regions as they are asked for, and what becomes of them when they are merged.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from jobs.regions import resources
from jobs.regions.resources import KubernetesApi
from pipeline.errors import BadInput, PermanentError, SourceError
from pipeline.objects import yaml_io
from pipeline.records import Listing
from rules.regions.model import RegionSpec
from rules.regions.resource import API_VERSION, OPERATOR_KIND, REGION_KIND, parse_region_spec, to_wire_format

#: Words for the trigger that files use, and that of the resource.
_TRIGGER_ALIASES = {"operatorDriven": "operator driven"}

#: What a job may say of its operator: the first value where it says nothing, and all values; none: any text.
_OPERATOR_OPTIONS: Mapping[str, tuple[str, ...]] = {
    "imagePullPolicy": ("Always", "IfNotPresent", "Never"),
    "logLevel": ("info", "debug", "warn", "error"),
    "imagePullSecret": (),
}


@dataclass(frozen=True, slots=True)
class StreamJob:
    """One job: *document* is the file's own, for the cluster; *regions* by index; *operator* for its resource."""

    name: str
    namespace: str | None
    document: Mapping[str, Any]
    regions: Mapping[int, RegionSpec]
    operator: Mapping[str, str]


def read_job_file(file: Path) -> StreamJob:
    """Read the one Job of *file*; raises `BadInput` naming the file and the field."""
    found = [each for each in yaml_io.read_documents(file) if isinstance(each, Mapping) and each.get("kind") == "Job"]
    if len(found) != 1:
        raise BadInput(f"{file}: {len(found)} documents of kind Job; one is needed")
    [document] = found
    if document.get("apiVersion") != API_VERSION:
        raise BadInput(f"{file}: apiVersion: {document.get('apiVersion')!r}; {API_VERSION} is needed")
    metadata = document.get("metadata")
    if not isinstance(metadata, Mapping) or metadata.get("name") is None:
        raise BadInput(f"{file}: metadata.name: missing")
    name = resources.validate_job_name(metadata["name"], f"{file}: metadata.name")
    namespace = metadata.get("namespace")
    if namespace is not None:
        namespace = resources.validate_namespace(namespace, f"{file}: metadata.namespace")
    spec = document.get("spec")
    listed = spec.get("consistentRegions") if isinstance(spec, Mapping) else None
    if not isinstance(spec, Mapping) or not isinstance(listed, list) or not listed:
        raise BadInput(f"{file}: spec.consistentRegions: missing or empty")
    regions: dict[int, RegionSpec] = {}
    for number, each in enumerate(listed):
        where = f"{file}: spec.consistentRegions[{number}]"
        if not isinstance(each, Mapping):
            raise BadInput(f"{where}: not a mapping")
        one = _parse_region(each, where)
        index = one.region_index
        regions[index] = _merge_regions(regions[index], one, where) if index in regions else one
    operator = _parse_operator_options(spec.get("consistentRegionOperator"), f"{file}: spec.consistentRegionOperator")
    return StreamJob(name, namespace, document, regions, operator)


def _parse_operator_options(given: object, where: str) -> Mapping[str, str]:
    """Read what the job says of its operator, with what holds where it says nothing."""
    found = {key: values[0] for key, values in _OPERATOR_OPTIONS.items() if values}
    if given is None:
        return found
    if not isinstance(given, Mapping):
        raise BadInput(f"{where}: not a mapping")
    for key, value in given.items():
        if key not in _OPERATOR_OPTIONS:
            raise BadInput(f"{where}.{key}: unknown; there are {', '.join(_OPERATOR_OPTIONS)}")
        if not isinstance(value, str) or (_OPERATOR_OPTIONS[key] and value not in _OPERATOR_OPTIONS[key]):
            raise BadInput(f"{where}.{key}: {value!r}; {' or '.join(_OPERATOR_OPTIONS[key]) or 'text'} is needed")
        found[key] = value
    return found


def _parse_region(given: Mapping[str, Any], where: str) -> RegionSpec:
    """Read one region, with what the compiler assumes where nothing is said."""
    trigger = given.get("trigger")
    starts = given.get("operatorsToStartRegionMap")
    for key in given:
        if key not in RegionSpec.__struct_encode_fields__:
            raise BadInput(f"{where}.{key}: unknown; there are {', '.join(RegionSpec.__struct_encode_fields__)}")
    index = given.get("regionIndex")
    known = {
        **({"logicalIndex": index} if type(index) is int else {}),
        "numStartOperators": len(starts) if isinstance(starts, Mapping) and starts else 1,
        **given,
    }
    if isinstance(trigger, str):
        known["trigger"] = _TRIGGER_ALIASES.get(trigger, trigger)
    spec = parse_region_spec(known, where)
    if not spec.periodic and spec.num_start_operators != 1:
        raise BadInput(f"{where}.numStartOperators: {spec.num_start_operators}; an operator-driven region has one")
    if not spec.periodic and not any(spec.operators_to_trigger_map.values()):
        raise BadInput(f"{where}.operatorsToTriggerMap: no operator that triggers an operator-driven region")
    return spec


def _merge_regions(one: RegionSpec, other: RegionSpec, where: str) -> RegionSpec:
    """Two regions with one index are one: the larger of each number, the PEs and operators of both."""
    if not (one.periodic and other.periodic):
        raise BadInput(f"{where}.regionIndex: {one.region_index} twice; operator-driven regions cannot be merged")
    starts = {**one.operators_to_start_region_map, **other.operators_to_start_region_map}
    return replace(
        one,
        period=max(one.period or 0.0, other.period or 0.0),
        drain_timeout=max(one.drain_timeout, other.drain_timeout),
        reset_timeout=max(one.reset_timeout, other.reset_timeout),
        max_consecutive_reset_attempts=max(one.max_consecutive_reset_attempts, other.max_consecutive_reset_attempts),
        pes_in_region=tuple(sorted({*one.pes_in_region, *other.pes_in_region})),
        num_start_operators=max(len(starts), one.num_start_operators, other.num_start_operators),
        operators_to_start_region_map=starts,
        operators_to_trigger_map={**one.operators_to_trigger_map, **other.operators_to_trigger_map},
    )


_T = TypeVar("_T")

#: Times that an object is tried which others change at the same time.
_MAX_CONFLICT_ATTEMPTS = 10


class ClusterApi(KubernetesApi, Protocol):
    """What is needed of `pipeline.clients.kubernetes.KubernetesClient`."""

    def list(self, path: str, *, label_selector: str = "", field_selector: str = "") -> Listing: ...


class ApplyResult(NamedTuple):
    """What became of one object: created, changed, unchanged or deleted."""

    kind: str
    name: str
    namespace: str
    outcome: str


def apply_job(cluster: ClusterApi, job: StreamJob, namespace: str) -> Iterator[ApplyResult]:
    """Bring the regions of *job* into *namespace*; raises `SourceError` where the API server refuses."""
    owner = _retry_on_conflict(lambda: _get_or_create_job(cluster, job, namespace))
    if owner["created"]:
        yield ApplyResult("Job", job.name, namespace, "created")
    wanted = {}
    for index, region in sorted(job.regions.items()):
        name = resources.region_name(job.name, index)
        wanted[name] = _build_object(
            REGION_KIND, name, owner, job, to_wire_format(region), {resources.REGION_LABEL: name}
        )
    path = resources.regions_path(namespace)
    for name, body in wanted.items():
        yield ApplyResult(REGION_KIND, name, namespace, _put(cluster, path, body))
    for raw in cluster.list(path, label_selector=f"{resources.JOB_LABEL}={job.name}").items:
        name = msgspec.json.decode(raw)["metadata"]["name"]
        if name not in wanted:
            cluster.send("DELETE", f"{path}/{name}")
            yield ApplyResult(REGION_KIND, name, namespace, "deleted")
    spec = {"jobName": job.name, "numRegions": len(wanted), "jobId": owner["uid"], **job.operator}
    operator = _build_object(OPERATOR_KIND, resources.operator_name(job.name), owner, job, spec, {})
    outcome = _put(cluster, resources.operators_path(namespace), operator)
    yield ApplyResult(OPERATOR_KIND, resources.operator_name(job.name), namespace, outcome)


def _retry_on_conflict(work: Callable[[], _T]) -> _T:
    """Do *work*, and again where another changed the object between its reading and its writing."""
    for _ in range(_MAX_CONFLICT_ATTEMPTS - 1):
        try:
            return work()
        except PermanentError as error:
            if error.reason != "status_409":
                raise
    return work()


def _get_or_create_job(cluster: ClusterApi, job: StreamJob, namespace: str) -> dict[str, Any]:
    """The job as the cluster has it; one that it does not have is created as the file says."""
    path = resources.jobs_path(namespace)
    created = False
    try:
        raw = cluster.get(f"{path}/{job.name}")
    except SourceError as error:
        if error.reason != "status_404":
            raise
        meta = {**job.document["metadata"], "namespace": namespace}
        try:
            raw = cluster.send("POST", path, msgspec.json.encode({**job.document, "metadata": meta}))
        except PermanentError as refused:
            if refused.reason == "status_404":
                message = "the cluster does not know stream jobs: apply deploy/regions/crds.yaml first"
                raise PermanentError(refused.source, refused.reason, message) from None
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
            "labels": {resources.JOB_LABEL: job.name, resources.GENERATION_LABEL: owner["generation"], **labels},
            "ownerReferences": [reference],
        },
        "spec": spec,
    }


def _put(cluster: ClusterApi, path: str, body: dict[str, Any]) -> str:
    """Bring the object to the cluster; say what became of it."""
    return _retry_on_conflict(lambda: _put_once(cluster, path, body))


def _put_once(cluster: ClusterApi, path: str, body: dict[str, Any]) -> str:
    """Create the object, or change what differs of its labels, owners and spec; say which."""
    name = body["metadata"]["name"]
    try:
        found = msgspec.json.decode(cluster.get(f"{path}/{name}"))
    except SourceError as error:
        if error.reason != "status_404":
            raise
        cluster.send("POST", path, msgspec.json.encode(body))
        return "created"
    wanted = msgspec.json.decode(msgspec.json.encode(body))
    meta = found["metadata"]
    labels = {**(meta.get("labels") or {}), **wanted["metadata"]["labels"]}
    owners = wanted["metadata"]["ownerReferences"]
    same = (found.get("spec"), meta.get("labels"), meta.get("ownerReferences")) == (wanted["spec"], labels, owners)
    if same:
        return "unchanged"
    changed = {**found, "spec": wanted["spec"], "metadata": {**meta, "labels": labels, "ownerReferences": owners}}
    cluster.send("PUT", f"{path}/{name}", msgspec.json.encode(changed))
    return "changed"
