"""Convert between the two layouts of a stream job file, so that every command accepts both.

The flat layout has ``job``, ``namespace`` and the job's fields at the top level. The resource layout is a Kubernetes
object of kind Job, with the same fields in ``spec``.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from pipeline.errors import BadInput
from rules.regions.resource_serialization import API_VERSION

#: The fields that describe consistent regions. All others describe processing elements and their hosts.
REGION_FIELDS: Final = ("consistentRegions", "consistentRegionOperator")


def reject_spl_source(file: Path) -> None:
    """Raise `BadInput` with a hint if a file holds plain Streams Processing Language (SPL) source."""
    if file.suffix.lower() == ".spl":
        raise BadInput(
            f"{file}: SPL source is not a job file; wrap it in YAML with the fields `job: NAME`, `template: POD` and"
            f" `spl: |` followed by the indented source, or run colocate streams submit -f {file} --image IMAGE"
        )


def to_resource(document: Any) -> Any:
    """Return a job in the resource layout. Anything that is not a job in the flat layout is returned unchanged."""
    if not isinstance(document, Mapping) or "job" not in document or "kind" in document:
        return document
    spec = dict(document)
    metadata = {"name": spec.pop("job")} | ({"namespace": spec.pop("namespace")} if "namespace" in spec else {})
    return {"apiVersion": API_VERSION, "kind": "Job", "metadata": metadata, "spec": spec}


def to_host_document(document: Any) -> Any:
    """Return a job in the flat layout, without its consistent regions. Anything else is returned unchanged."""
    if not isinstance(document, Mapping):
        return document
    metadata, spec = document.get("metadata"), document.get("spec")
    if document.get("apiVersion") == API_VERSION and isinstance(metadata, Mapping) and isinstance(spec, Mapping):
        document = {**spec, "job": metadata.get("name"), "namespace": metadata.get("namespace") or "default"}
    return {field: value for field, value in document.items() if field not in REGION_FIELDS}
