"""Read a stream job with its processing elements (PEs), host constraints and consistent regions from one file."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from jobs.regions import kubernetes_resources
from jobs.regions.job_file_submission import StreamJob, parse_job_resource, parse_regions
from jobs.runtime.stream_job_files import reject_spl_source, to_host_document, to_resource
from pipeline import file_io
from pipeline.errors import BadInput
from pipeline.importers.json_yaml_reader import read_documents
from rules.hosts.job_parser import parse_job
from rules.hosts.model import Conflict, Job, make_conflict
from rules.regions.resource_serialization import API_VERSION


@dataclass(frozen=True, slots=True)
class JobDefinition:
    """A parsed stream job.

    Attributes:
        resource: The job as a Kubernetes object of kind Job.
        job: Its PEs and host constraints.
        regions: Its consistent regions, or None if it has none or they are invalid.
        problems: The reasons for a rejection that are evident without a cluster.
    """

    resource: Mapping[str, Any]
    job: Job
    regions: StreamJob | None
    problems: tuple[Conflict, ...]

    def regions_of(self, pe: int) -> list[int]:
        """Return the indices of the consistent regions that contain a PE."""
        regions = {} if self.regions is None else self.regions.regions
        return sorted(index for index, region in regions.items() if pe in region.pes_in_region)


def read_definition(
    file: Path, *, name: str | None, namespace: str | None, image: str | None, warn: Callable[[str], None]
) -> JobDefinition:
    """Read a job file, or SPL source if the file name ends in ``.spl``. The file ``-`` is standard input.

    Args:
        file: The file.
        name: Overrides the job's name. SPL source is named after its file by default.
        namespace: Overrides the job's namespace.
        image: Container image of the PEs, for a job without a pod template.
        warn: Receives a message about parts of the file that are ignored.

    Raises:
        BadInput: If the file cannot be parsed.
    """
    if file.suffix.lower() == ".spl" and image is not None:
        documents: list[Any] = [{"job": file.stem.lower().replace("_", "-"), "spl": file_io.read_text(file)}]
    else:
        reject_spl_source(file)
        documents = read_documents(file, file_io.read_stdin() if str(file) == "-" else None)
    if len(documents) != 1:
        raise BadInput(f"{file}: expected one job, found {len(documents)} documents")
    resource = to_resource(documents[0])
    if not (
        isinstance(resource, Mapping)
        and (resource.get("apiVersion"), resource.get("kind")) == (API_VERSION, "Job")
        and all(isinstance(resource.get(part), Mapping) for part in ("metadata", "spec"))
    ):
        raise BadInput(f"{file}: not a stream job; expected the field `job`, or a {API_VERSION} Job with a spec")
    metadata, spec = resource["metadata"], dict(resource["spec"])
    metadata = {
        **{field: metadata[field] for field in ("labels", "annotations") if field in metadata},
        "name": name or metadata.get("name"),
        "namespace": namespace or metadata.get("namespace") or "default",
    }
    if image is not None:
        if "template" in spec:
            raise BadInput(f"--image: {file} has a pod template; set the image there")
        spec["template"] = {"spec": {"containers": [{"name": "pe", "image": image}]}}
    if "@consistent" in str(spec.get("spl")) and not spec.get("consistentRegions"):
        warn(f"{file}: @consistent is ignored; list the regions and their PEs under consistentRegions in a job file")
    return parse_definition({"apiVersion": API_VERSION, "kind": "Job", "metadata": metadata, "spec": spec}, str(file))


def parse_definition(resource: Mapping[str, Any], source: str) -> JobDefinition:
    """Parse a Job resource. Raises `BadInput`, prefixed with `source`, if its PEs or pools cannot be parsed."""
    try:  # The API server sorts keys. Doing the same here gives the same plan before and after submission.
        resource = msgspec.json.decode(msgspec.json.encode(resource, order="sorted"))
    except TypeError:
        raise BadInput(f"{source}: all keys must be strings; put numbers and booleans in quotes") from None
    kubernetes_resources.validate_job_name(resource["metadata"]["name"], f"{source}: job name")
    job = parse_job(to_host_document(resource), source)
    if not job.pes:
        raise BadInput(f"{source}: pes: empty; a job needs at least one PE")
    messages, regions = [], None
    if listed := resource["spec"].get("consistentRegions"):
        messages = list(_region_problems(listed, job))
        try:
            regions = None if messages else parse_job_resource(resource, source)
        except BadInput as error:
            messages.append(str(error))
    problems = (*_pe_problems(job), *(make_conflict("invalid-region", (), (), message) for message in messages))
    return JobDefinition(resource, job, regions, problems)


def _pe_problems(job: Job) -> Iterator[Conflict]:
    if named := [pe for pe in job.pes if not isinstance(pe.id, int)]:
        yield make_conflict("invalid-pe", named, (), "the id of a PE must be a non-negative integer")
    if empty := [pe for pe in job.pes if not (pe.template.get("spec") or {}).get("containers")]:
        yield make_conflict("invalid-pe", empty, (), "template.spec.containers: missing; set it, or pass --image")


def _region_problems(listed: object, job: Job) -> Iterator[str]:
    """Check each region on its own, so that one invalid region does not hide another."""
    ids = {pe.id for pe in job.pes}
    for number, entry in enumerate(listed if isinstance(listed, list) else ()):
        where = f"consistentRegions[{number}]"
        try:
            [region] = parse_regions({where: entry}).values()
        except BadInput as error:
            yield str(error)
            continue
        if unknown := [str(pe) for pe in region.pes_in_region if pe not in ids]:
            yield f"{where}.pesInRegion: the job has no PE {', '.join(unknown)}"
