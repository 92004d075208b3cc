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
from jobs.regions.resources import Api
from pipeline.errors import BadInput, Permanent, SourceError
from pipeline.objects import yaml_io
from pipeline.records import Listing
from rules.regions.model import RegionSpec
from rules.regions.resource import API_VERSION, OPERATOR, REGION, spec_of, wire

#: Words for the trigger that files use, and that of the resource.
_TRIGGERS = {"operatorDriven": "operator driven"}

#: What a job may say of its operator: the first value where it says nothing, and all values; none: any text.
_OPERATOR: Mapping[str, tuple[str, ...]] = {
    "imagePullPolicy": ("Always", "IfNotPresent", "Never"),
    "logLevel": ("info", "debug", "warn", "error"),
    "imagePullSecret": (),
}


@dataclass(frozen=True, slots=True)
class Job:
    """One job: *document* is the file's own, for the cluster; *regions* by index; *operator* for its resource."""

    name: str
    namespace: str | None
    document: Mapping[str, Any]
    regions: Mapping[int, RegionSpec]
    operator: Mapping[str, str]


def read(file: Path) -> Job:
    """Read the one Job of *file*; raises `BadInput` naming the file and the field."""
    found = [each for each in yaml_io.read(file) if isinstance(each, Mapping) and each.get("kind") == "Job"]
    if len(found) != 1:
        raise BadInput(f"{file}: {len(found)} documents of kind Job; one is needed")
    [document] = found
    if document.get("apiVersion") != API_VERSION:
        raise BadInput(f"{file}: apiVersion: {document.get('apiVersion')!r}; {API_VERSION} is needed")
    metadata = document.get("metadata")
    if not isinstance(metadata, Mapping) or metadata.get("name") is None:
        raise BadInput(f"{file}: metadata.name: missing")
    name = resources.job(metadata["name"], f"{file}: metadata.name")
    namespace = metadata.get("namespace")
    if namespace is not None:
        namespace = resources.namespace(namespace, f"{file}: metadata.namespace")
    spec = document.get("spec")
    listed = spec.get("consistentRegions") if isinstance(spec, Mapping) else None
    if not isinstance(spec, Mapping) or not isinstance(listed, list) or not listed:
        raise BadInput(f"{file}: spec.consistentRegions: missing or empty")
    regions: dict[int, RegionSpec] = {}
    for number, each in enumerate(listed):
        where = f"{file}: spec.consistentRegions[{number}]"
        if not isinstance(each, Mapping):
            raise BadInput(f"{where}: not a mapping")
        one = _region(each, where)
        index = one.region_index
        regions[index] = _merged(regions[index], one, where) if index in regions else one
    operator = _operator(spec.get("consistentRegionOperator"), f"{file}: spec.consistentRegionOperator")
    return Job(name, namespace, document, regions, operator)


def _operator(given: object, where: str) -> Mapping[str, str]:
    """Read what the job says of its operator, with what holds where it says nothing."""
    found = {key: values[0] for key, values in _OPERATOR.items() if values}
    if given is None:
        return found
    if not isinstance(given, Mapping):
        raise BadInput(f"{where}: not a mapping")
    for key, value in given.items():
        if key not in _OPERATOR:
            raise BadInput(f"{where}.{key}: unknown; there are {', '.join(_OPERATOR)}")
        if not isinstance(value, str) or (_OPERATOR[key] and value not in _OPERATOR[key]):
            raise BadInput(f"{where}.{key}: {value!r}; {' or '.join(_OPERATOR[key]) or 'text'} is needed")
        found[key] = value
    return found


def _region(given: Mapping[str, Any], where: str) -> RegionSpec:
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
        known["trigger"] = _TRIGGERS.get(trigger, trigger)
    spec = spec_of(known, where)
    if not spec.periodic and spec.num_start_operators != 1:
        raise BadInput(f"{where}.numStartOperators: {spec.num_start_operators}; an operator-driven region has one")
    if not spec.periodic and not any(spec.operators_to_trigger_map.values()):
        raise BadInput(f"{where}.operatorsToTriggerMap: no operator that triggers an operator-driven region")
    return spec


def _merged(one: RegionSpec, other: RegionSpec, where: str) -> RegionSpec:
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
_TRIES = 10


class Cluster(Api, Protocol):
    """What is needed of `pipeline.clients.kubernetes.KubernetesClient`."""

    def list(self, path: str, *, label_selector: str = "", field_selector: str = "") -> Listing: ...


class Applied(NamedTuple):
    """What became of one object: created, changed, unchanged or deleted."""

    kind: str
    name: str
    namespace: str
    outcome: str


def apply(cluster: Cluster, job: Job, namespace: str) -> Iterator[Applied]:
    """Bring the regions of *job* into *namespace*; raises `SourceError` where the API server refuses."""
    owner = _retried(lambda: _owner(cluster, job, namespace))
    if owner["created"]:
        yield Applied("Job", job.name, namespace, "created")
    wanted = {}
    for index, region in sorted(job.regions.items()):
        name = resources.region_name(job.name, index)
        wanted[name] = _object(REGION, name, owner, job, wire(region), {resources.REGION: name})
    path = resources.regions(namespace)
    for name, body in wanted.items():
        yield Applied(REGION, name, namespace, _put(cluster, path, body))
    for raw in cluster.list(path, label_selector=f"{resources.JOB}={job.name}").items:
        name = msgspec.json.decode(raw)["metadata"]["name"]
        if name not in wanted:
            cluster.send("DELETE", f"{path}/{name}")
            yield Applied(REGION, name, namespace, "deleted")
    spec = {"jobName": job.name, "numRegions": len(wanted), "jobId": owner["uid"], **job.operator}
    operator = _object(OPERATOR, resources.operator_name(job.name), owner, job, spec, {})
    outcome = _put(cluster, resources.operators(namespace), operator)
    yield Applied(OPERATOR, resources.operator_name(job.name), namespace, outcome)


def _retried(work: Callable[[], _T]) -> _T:
    """Do *work*, and again where another changed the object between its reading and its writing."""
    for _ in range(_TRIES - 1):
        try:
            return work()
        except Permanent as error:
            if error.reason != "status_409":
                raise
    return work()


def _owner(cluster: Cluster, job: Job, namespace: str) -> dict[str, Any]:
    """The job as the cluster has it; one that it does not have is created as the file says."""
    path = resources.jobs(namespace)
    created = False
    try:
        raw = cluster.get(f"{path}/{job.name}")
    except SourceError as error:
        if error.reason != "status_404":
            raise
        meta = {**job.document["metadata"], "namespace": namespace}
        try:
            raw = cluster.send("POST", path, msgspec.json.encode({**job.document, "metadata": meta}))
        except Permanent as refused:
            if refused.reason == "status_404":
                message = "the cluster does not know stream jobs: apply deploy/regions/crds.yaml first"
                raise Permanent(refused.source, refused.reason, message) from None
            raise
        created = True
    meta = msgspec.json.decode(raw)["metadata"]
    return {"uid": meta["uid"], "generation": str(meta.get("generation", 1)), "created": created}


def _object(
    kind: str,
    name: str,
    owner: Mapping[str, Any],
    job: Job,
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
            "labels": {resources.JOB: job.name, resources.GENERATION: owner["generation"], **labels},
            "ownerReferences": [reference],
        },
        "spec": spec,
    }


def _put(cluster: Cluster, path: str, body: dict[str, Any]) -> str:
    """Bring the object to the cluster; say what became of it."""
    return _retried(lambda: _put_once(cluster, path, body))


def _put_once(cluster: Cluster, path: str, body: dict[str, Any]) -> str:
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
