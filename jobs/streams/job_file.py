"""Read a stream job with its processing elements (PEs), host constraints and consistent regions from a job file.

In the cluster, a job is a resource of kind Job. Its spec is the file without ``job`` and ``namespace``.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from jobs.streams.api_objects import owned_labels
from jobs.streams.pod_security import restrict_pod
from jobs.streams.regions.kubernetes_resources import validate_job_name
from jobs.streams.regions.submission import parse_operator_options, parse_regions
from pipeline import file_io
from pipeline.errors import BadInput
from pipeline.importers.json_yaml_reader import read_documents
from rules.framework.advice import Json
from rules.hosts.job_parser import parse_job
from rules.hosts.model import Conflict, Job, PeId, make_conflict
from rules.hosts.pod_manifests import build_manifest
from rules.hosts.pod_rules import PodRules
from rules.regions.model import RegionSpec
from rules.regions.resource_serialization import API_VERSION

_REGION_FIELDS: Final = ("consistentRegions", "consistentRegionOperator")


@dataclass(frozen=True, slots=True)
class JobDefinition:
    """A parsed stream job.

    Attributes:
        resource: The Job resource.
        job: Its PEs and host constraints. A job without PEs has only regions, whose PEs the user creates.
        regions: Its consistent regions by index.
        operator: The options of its region operator.
        problems: The reasons for a rejection that are evident without a cluster.
    """

    resource: Json
    job: Job
    regions: Mapping[int, RegionSpec]
    operator: Mapping[str, str]
    problems: tuple[Conflict, ...]

    def regions_of(self, pe: PeId) -> list[int]:
        """Return the indices of the consistent regions that contain a PE."""
        return sorted(index for index, region in self.regions.items() if pe in region.pes_in_region)


def read_job_file(
    file: Path, name: str | None = None, namespace: str | None = None, image: str | None = None
) -> Json:
    """Read a job file, or SPL source if the file name ends in ``.spl``. The file ``-`` is standard input.

    Args:
        file: The file.
        name: Overrides the job's name. SPL source is named after its file by default.
        namespace: Overrides the job's namespace.
        image: Container image of the PEs, for a job without a pod template.

    Raises:
        BadInput: If the file does not hold exactly one job.
    """
    if file.suffix.lower() != ".spl":
        documents = read_documents(file, file_io.read_stdin() if str(file) == "-" else None)
    elif image is not None:
        documents = [{"job": file.stem.lower().replace("_", "-"), "spl": file_io.read_text(file)}]
    else:
        raise BadInput(
            f"{file}: SPL source is not a job file; pass --image IMAGE, or wrap it in YAML with the fields"
            " `job: NAME`, `template: POD` and `spl: |` followed by the indented source"
        )
    if len(documents) != 1:
        raise BadInput(f"{file}: expected one job, found {len(documents)} documents")
    if not isinstance(documents[0], Mapping) or "kind" in documents[0]:
        raise BadInput(f"{file}: not a job file; expected the fields `job`, and `pes`, `spl` or `consistentRegions`")
    document = {**documents[0], **{key: value for key, value in (("job", name), ("namespace", namespace)) if value}}
    if image is not None:
        if "template" in document:
            raise BadInput(f"--image: {file} has a pod template; set the image there")
        document["template"] = {"spec": {"containers": [{"name": "pe", "image": image}]}}
    return document


def parse_host_constraints(document: Mapping[str, Any], source: str) -> Job:
    """Parse the PEs and host pools of a job file. Raises `BadInput`, prefixed with `source`, if they are invalid."""
    fields = {field: value for field, value in document.items() if field not in _REGION_FIELDS}
    if document.get("consistentRegions") and "spl" not in fields:
        fields.setdefault("pes", [])
    return parse_job(fields, source)


def parse_resource(resource: Mapping[str, Any]) -> JobDefinition:
    """Parse a Job resource. Its spec cannot override its name or namespace."""
    name = resource["metadata"]["name"]
    namespace = resource["metadata"]["namespace"]
    return parse_definition({**resource["spec"], "job": name, "namespace": namespace}, f"job {name}")


def parse_definition(document: Mapping[str, Any], source: str) -> JobDefinition:
    """Parse a job file. Raises `BadInput`, prefixed with `source`, if its name, PEs or pools are invalid."""
    try:  # The API server sorts keys. Doing the same here gives the same plan before and after submission.
        document = msgspec.json.decode(msgspec.json.encode(document, order="sorted"))
    except TypeError:
        raise BadInput(f"{source}: all keys must be strings; put numbers and booleans in quotes") from None
    job = parse_host_constraints(document, source)
    validate_job_name(job.name, f"{source}: job")
    listed = document.get("consistentRegions") or []
    if not isinstance(listed, list):
        raise BadInput(f"{source}: consistentRegions: not a list")
    if not job.pes and not listed:
        raise BadInput(f"{source}: pes: empty; a job needs at least one PE or one consistent region")
    regions, messages = parse_regions(listed)
    for index, region in regions.items():
        if job.pes and (unknown := sorted(set(region.pes_in_region) - {pe.id for pe in job.pes})):
            messages.append(f"region {index}: pesInRegion: the job has no PE {', '.join(map(str, unknown))}")
    operator = parse_operator_options(document.get("consistentRegionOperator"), f"{source}: consistentRegionOperator")
    resource = {
        "apiVersion": API_VERSION,
        "kind": "Job",
        "metadata": {"name": job.name, "namespace": job.namespace, "labels": owned_labels(job.name)},
        "spec": {field: value for field, value in document.items() if field not in ("job", "namespace")},
    }
    problems = (*_pe_problems(job), *(make_conflict("invalid-region", (), (), message) for message in messages))
    return JobDefinition(resource, job, regions, operator, problems)


def _pe_problems(job: Job) -> Iterator[Conflict]:
    if named := [pe for pe in job.pes if not isinstance(pe.id, int)]:
        yield make_conflict("invalid-pe", named, (), "the id of a PE must be a non-negative integer")
    if empty := [pe for pe in job.pes if not (pe.template.get("spec") or {}).get("containers")]:
        yield make_conflict("invalid-pe", empty, (), "template.spec.containers: missing; set it, or pass --image")
    for pe in job.pes:
        try:
            restrict_pod(build_manifest(job, pe, PodRules({})))
        except BadInput as error:
            yield make_conflict("invalid-pe", [pe], (), str(error))
