"""Parse the consistent regions in a job file, and write them to a cluster.

A job owns one ConsistentRegion per region and one ConsistentRegionOperator.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from jobs.streams.api_objects import delete_object, list_owned, owned_metadata, put_object
from jobs.streams.regions import kubernetes_resources
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput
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


def parse_regions(entries: Sequence[object]) -> tuple[dict[int, RegionSpec], list[str]]:
    """Return the valid entries of ``consistentRegions``, merged by index, and an error message for each other one."""
    regions: dict[int, RegionSpec] = {}
    messages = []
    for number, entry in enumerate(entries):
        where = f"consistentRegions[{number}]"
        try:
            region = _parse_region(entry, where)
            index = region.region_index
            regions[index] = _merge_regions(regions[index], region, where) if index in regions else region
        except BadInput as error:
            messages.append(str(error))
    return regions, messages


def parse_operator_options(section: object, where: str) -> Mapping[str, str]:
    """Validate the options of a job's ConsistentRegionOperator, and fill in the defaults."""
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


def _parse_region(section: object, where: str) -> RegionSpec:
    """Parse one entry of a job file's ``consistentRegions``, with the defaults of the IBM Streams compiler."""
    if not isinstance(section, Mapping):
        raise BadInput(f"{where}: not a mapping")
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


def apply_regions(
    client: KubernetesClient, owner: Mapping[str, Any], regions: Mapping[int, RegionSpec], options: Mapping[str, str]
) -> None:
    """Create, update and delete the region resources of a Job resource. Regions that remain keep their status."""
    job = owner["metadata"]["name"]
    namespace = owner["metadata"]["namespace"]
    labels = {kubernetes_resources.GENERATION_LABEL: str(owner["metadata"].get("generation", 1))}
    by_name = {kubernetes_resources.region_name(job, index): region for index, region in sorted(regions.items())}
    for name, region in by_name.items():
        metadata = owned_metadata(owner, name, {**labels, kubernetes_resources.REGION_LABEL: name})
        manifest = {"apiVersion": API_VERSION, "kind": REGION_KIND, "metadata": metadata}
        put_object(client, api_paths.REGIONS, {**manifest, "spec": to_wire_format(region)})
    for item in list_owned(client, api_paths.REGIONS, namespace, job):
        if item["metadata"]["name"] not in by_name:
            delete_object(client, api_paths.REGIONS, item)
    metadata = owned_metadata(owner, kubernetes_resources.operator_name(job), labels)
    spec = {"jobName": job, "numRegions": len(regions), "jobId": owner["metadata"]["uid"], **options}
    manifest = {"apiVersion": API_VERSION, "kind": OPERATOR_KIND, "metadata": metadata}
    put_object(client, api_paths.REGION_OPERATORS, {**manifest, "spec": spec})
