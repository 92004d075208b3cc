"""Parse Workflow resources (``wp5.physics-faas.eu/v1alpha1``), which list functions and the resources they need.

Workflows occur in two forms. In the indented form, each field is where the resource definition puts it. In the flat
form, the indentation has been lost: a heading such as ``metadata``, ``spec`` or ``extraResources`` is null, and its
children appear as its siblings.

Each field is looked up under its heading first, and then among the heading's siblings. Unknown siblings are assigned
to a heading only if that heading is present and null. Levels (``low``, ``medium``, ``high``) go to the performance
profile, and other values go to the extra resources.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from pipeline.errors import JSON_ERRORS, BadInput
from pipeline.function_names import normalize_key
from pipeline.objects import quantity
from pipeline.objects.api_structs import describe_error, object_name
from pipeline.records import Workflow, WorkflowAction

Scalar = bool | int | float | str

_LEVELS = ("low", "medium", "high")
#: kubectl stores a full copy of the object, including its code, in this annotation.
_LAST_APPLIED_ANNOTATION = "kubectl.kubernetes.io/last-applied-configuration"
_MEGABYTE = 2**20  # OpenWhisk passes its "MB" to Kubernetes as Mi
_HEADINGS = ("annotations", "resources", "limits", "requests", "extraResources", "preferredResources",
             "performanceProfile")  # fmt: skip
#: Annotations that place an action relative to other actions.
_RELATIONS = ("together", "apart", "affinity", "antiAffinity")
#: Text fields. A value such as "high" in one of them is not a profile level.
_TEXT_FIELDS = frozenset(
    (*_HEADINGS, *_RELATIONS, "name", "description", "id", "version", "runtime", "code", "optimizationGoal",
     "importance", "usesService")
)  # fmt: skip
_ACTION_FIELDS = _TEXT_FIELDS | {"cpu", "memory"}
#: Keys that are recognised in any spelling (see `normalize_key`).
_HINT_KEYS = ("optimizationGoal", "importance", "usesService")
_NORMALIZED_RELATIONS = frozenset(map(normalize_key, _RELATIONS))
_NORMALIZED_KEYS = _NORMALIZED_RELATIONS.union(map(normalize_key, _HINT_KEYS))


def parse_workflow(raw: bytes | msgspec.Raw) -> Workflow:
    """Parse a workflow from JSON. Raises `BadInput` if it is malformed."""
    try:
        mapping = msgspec.json.decode(raw)
    except JSON_ERRORS as error:
        raise BadInput(f"workflow {object_name(raw)}: {describe_error(error)}") from None
    return workflow_from_mapping(mapping)


def workflow_from_mapping(mapping: Any) -> Workflow:
    """Parse a workflow from a nested or flattened mapping. Raises `BadInput` if it is malformed."""
    if not isinstance(mapping, Mapping):
        raise BadInput("workflow without a name: must be an object")
    meta = _get_mapping(mapping, "metadata", "workflow")
    name = _get_string({**mapping, **meta}, "name", "workflow without a name")
    if not name:
        raise BadInput("workflow without a name: metadata.name is missing")
    context = f"workflow {name}"
    annotations = {**_get_mapping(mapping, "annotations", context), **_get_mapping(meta, "annotations", context)}
    annotations.pop(_LAST_APPLIED_ANNOTATION, None)
    spec = {**mapping, **_get_mapping(mapping, "spec", context)}
    return Workflow(
        namespace=_get_string({**mapping, **meta}, "namespace", context),
        name=name,
        id=_get_string(annotations, "id", context),
        cluster=_get_string(annotations, "cluster", context),
        execution=_get_string(spec, "execution", context),
        native=_parse_bool(spec.get("native"), f"{context}: native"),
        platform=_get_string(spec, "platform", context),
        order=tuple(_action_ids(_get_list(spec, "listOfActions", context), context)),
        actions=tuple(
            _parse_action(action, f"{context}: actions[{i}]")
            for i, action in enumerate(_get_list(spec, "actions", context))
        ),
        annotations=annotations,
    )


def _action_ids(items: Iterable[Any], context: str) -> Iterator[str]:
    for item in items:
        yield _get_string(item, "id", context) if isinstance(item, Mapping) else str(item)


def _parse_action(mapping: Any, context: str) -> WorkflowAction:
    if not isinstance(mapping, Mapping):
        raise BadInput(f"{context} must be an object")
    name = _get_string(mapping, "name", context)
    if not name:
        raise BadInput(f"{context}.name is missing")
    annotations = _get_mapping(mapping, "annotations", context)
    goal, importance, service = (_find_value((annotations, mapping), key) for key in _HINT_KEYS)
    relations = {key: value for key, value in mapping.items() if normalize_key(key) in _NORMALIZED_RELATIONS}
    profile = _get_mapping(mapping, "performanceProfile", context)
    extra = _get_mapping(mapping, "extraResources", context)
    preferred = _get_mapping(extra, "preferredResources", f"{context}.extraResources")
    preferred |= _get_mapping(mapping, "preferredResources", context)
    extra.pop("preferredResources", None)
    if _is_empty_heading(mapping, "performanceProfile"):
        profile = {
            key: value for key, value in mapping.items() if not _is_field(key, _TEXT_FIELDS) and _is_level(value)
        }
    if _is_empty_heading(mapping, "extraResources"):
        extra = {key: value for key, value in mapping.items() if _is_extra_resource(key, value)}
    resources = _get_mapping(mapping, "resources", context)
    amounts = {side: _parse_amounts(mapping, resources, side, context) for side in ("requests", "limits")}
    return WorkflowAction(
        name=name,
        id=_get_string(mapping, "id", context),
        version=_get_string(mapping, "version", context),
        runtime=_get_string(mapping, "runtime", context),
        optimization_goal=_get_string({"optimizationGoal": goal}, "optimizationGoal", context).strip().lower(),
        importance=_get_string({"importance": importance}, "importance", context).strip().lower(),
        cpu_request=amounts["requests"].get("cpu"),
        cpu_limit=amounts["limits"].get("cpu"),
        memory_request=amounts["requests"].get("memory"),
        memory_limit=amounts["limits"].get("memory"),
        extra_resources=_check_scalars(extra, f"{context}.extraResources"),
        preferred_resources=_check_scalars(preferred, f"{context}.preferredResources"),
        performance_profile={
            key: _parse_level(value, f"{context}.performanceProfile.{key}") for key, value in profile.items()
        },
        uses_service=_parse_names(service, f"{context}.usesService"),
        annotations={**relations, **annotations},
    )


def _find_value(mappings: Iterable[Mapping[str, Any]], key: str) -> Any:
    """Return the first non-null value of a workflow field, searching several YAML mappings in order.

    In each mapping, the exact key is tried first, and then spellings that differ in case, punctuation or ``prefix/``.
    """
    normalized = normalize_key(key)
    for mapping in mappings:
        for value in (
            mapping.get(key),
            *(value for candidate, value in mapping.items() if normalize_key(candidate) == normalized),
        ):
            if value is not None:
                return value
    return None


def _is_field(key: object, fields: frozenset[str]) -> bool:
    """Return whether a key in a workflow's YAML is in `fields`, or is a known field name in any spelling."""
    return key in fields or normalize_key(key) in _NORMALIZED_KEYS


def _parse_amounts(
    mapping: Mapping[str, Any], resources: Mapping[str, Any], side: str, context: str
) -> dict[str, float]:
    """Parse the requests or limits into cores and bytes. Memory without a unit is in MiB."""
    quantities = resources.get(side) or mapping.get(side)
    if not quantities and _is_empty_heading(mapping, side):
        quantities = {key: mapping[key] for key in ("cpu", "memory") if not _is_level(mapping.get(key, "low"))}
    if not quantities:
        return {}
    if not isinstance(quantities, Mapping):
        raise BadInput(f"{context}.{side} must be an object")
    amounts = {}
    for key, value in quantities.items():
        if key in ("cpu", "memory") and value is not None:
            bare = isinstance(value, (int, float)) or (isinstance(value, str) and value.isdecimal())
            unit = _MEGABYTE if key == "memory" and bare else 1
            amounts[key] = quantity.parse_amount(f"{context}.{side}.{key}", value) * unit
    return amounts


def _is_extra_resource(key: str, value: object) -> bool:
    """Return whether a field of an action whose YAML lost its indentation belongs under ``extraResources``."""
    return not _is_field(key, _ACTION_FIELDS) and isinstance(value, (str, int, float)) and not _is_level(value)


def _is_empty_heading(mapping: Mapping[str, Any], heading: str) -> bool:
    """Return whether a key is present with a null value, as happens when YAML loses its indentation."""
    return heading in mapping and mapping[heading] is None


def _is_level(value: object) -> bool:
    return isinstance(value, str) and value.lower() in _LEVELS


def _parse_level(value: object, field: str) -> str:
    if not isinstance(value, str) or not _is_level(value):
        raise BadInput(f"{field}: {value!r} must be one of {', '.join(_LEVELS)}")
    return value.lower()


def _get_mapping(mapping: Mapping[str, Any], key: str, context: str) -> dict[str, Any]:
    value = mapping.get(key)
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise BadInput(f"{context}: {key} must be an object")
    return dict(value)


def _get_list(mapping: Mapping[str, Any], key: str, context: str = "workflow list") -> list[Any]:
    value = mapping.get(key)
    if value is None:
        return []
    if not isinstance(value, list):
        raise BadInput(f"{context}: {key} must be a list")
    return value


def _get_string(mapping: Mapping[str, Any], key: str, context: str) -> str:
    value = mapping.get(key)
    if value is None:
        return ""
    if isinstance(value, (str, int, float)):
        return str(value)
    raise BadInput(f"{context}: {key} must be a string")


def _parse_bool(value: object, field: str) -> bool:
    if value is None or isinstance(value, bool):
        return bool(value)
    if isinstance(value, str) and value.lower() in ("true", "false"):
        return value.lower() == "true"
    raise BadInput(f"{field}: {value!r} must be true or false")


def _check_scalars(mapping: Mapping[str, Any], field: str) -> dict[str, Scalar]:
    for key, value in mapping.items():
        if value is not None and not isinstance(value, (str, int, float)):
            raise BadInput(f"{field}.{key} must be a scalar")
    return {key: value for key, value in mapping.items() if value is not None}


def _parse_names(value: object, field: str) -> tuple[str, ...]:
    if value is None:
        return ()
    if isinstance(value, str):
        return tuple(part for part in (name.strip() for name in value.split(",")) if part)
    if isinstance(value, list) and all(isinstance(name, str) for name in value):
        return tuple(value)
    raise BadInput(f"{field} must be a name or a list of names")
