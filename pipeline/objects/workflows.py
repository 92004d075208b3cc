"""Workflow objects (``wp5.physics-faas.eu/v1alpha1``) to one normal form.

Two forms are met. In the indented one every field lies where the resource definition puts it. In the flat one the
indentation was lost: a heading (``metadata``, ``spec``, an action's ``annotations``, ``resources``,
``extraResources``, ``performanceProfile``) is null and what belonged under it stands beside it. A field is looked
for under its heading first, then beside it; only a heading that is there and null claims neighbours that are no
field of the action: levels (``low``, ``medium``, ``high``) go to the profile, the rest to the extra resources.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from pipeline.errors import JSON_ERRORS, BadInput
from pipeline.function_names import normalize_key
from pipeline.objects import quantity, yaml_io
from pipeline.objects.wire import describe_error, object_name
from pipeline.records import Action, Workflow

Scalar = bool | int | float | str

_LEVELS = ("low", "medium", "high")
#: The whole object once more, its code too, as kubectl notes it for itself.
_LAST_APPLIED_ANNOTATION = "kubectl.kubernetes.io/last-applied-configuration"
_MEGABYTE = 2**20  # OpenWhisk's MB, which it hands to Kubernetes as Mi
_HEADINGS = ("annotations", "resources", "limits", "requests", "extraResources", "preferredResources",
             "performanceProfile")  # fmt: skip
#: Annotations of an action that say where it runs relative to others; flat, they stand beside their heading.
_RELATIONS = ("together", "apart", "affinity", "antiAffinity")
#: Fields that hold words: one that reads like a level is no part of the profile.
_TEXT_FIELDS = frozenset(
    (*_HEADINGS, *_RELATIONS, "name", "description", "id", "version", "runtime", "code", "optimizationGoal",
     "importance", "usesService")
)  # fmt: skip
_ACTION_FIELDS = _TEXT_FIELDS | {"cpu", "memory"}
#: What is found in any spelling.
_HINT_KEYS = ("optimizationGoal", "importance", "usesService")
_NORMALIZED_RELATIONS = frozenset(map(normalize_key, _RELATIONS))
_NORMALIZED_KEYS = _NORMALIZED_RELATIONS.union(map(normalize_key, _HINT_KEYS))


def parse_workflow(raw: bytes | msgspec.Raw) -> Workflow:
    """Read one workflow object of a list or a watch event."""
    try:
        given = msgspec.json.decode(raw)
    except JSON_ERRORS as error:
        raise BadInput(f"workflow {object_name(raw)}: {describe_error(error)}") from None
    return workflow_from_mapping(given)


def parse_workflow_yaml(text: str, where: str) -> Iterator[Workflow]:
    """Read every workflow of a YAML text, flat or not; *where* names the file in errors.

    A key that stands twice in one mapping is refused: which of the two was meant is lost.
    """
    for document in yaml_io.parse_flattened_yaml(text, where):
        kind = document.get("kind")
        for each in _get_list(document, "items") if kind in ("List", "WorkflowList") else [document]:
            yield workflow_from_mapping(each)


def workflow_from_mapping(given: Any) -> Workflow:
    """Read one workflow that is decoded already, in either form."""
    if not isinstance(given, Mapping):
        raise BadInput("workflow without a name: is no object")
    meta = _get_mapping(given, "metadata", "workflow")
    name = _get_string({**given, **meta}, "name", "workflow without a name")
    if not name:
        raise BadInput("workflow without a name: metadata.name is missing")
    what = f"workflow {name}"
    annotations = {**_get_mapping(given, "annotations", what), **_get_mapping(meta, "annotations", what)}
    annotations.pop(_LAST_APPLIED_ANNOTATION, None)
    whole = {**given, **_get_mapping(given, "spec", what)}
    return Workflow(
        namespace=_get_string({**given, **meta}, "namespace", what),
        name=name,
        id=_get_string(annotations, "id", what),
        cluster=_get_string(annotations, "cluster", what),
        execution=_get_string(whole, "execution", what),
        native=_parse_bool(whole.get("native"), f"{what}: native"),
        platform=_get_string(whole, "platform", what),
        order=tuple(_action_ids(_get_list(whole, "listOfActions", what), what)),
        actions=tuple(
            _parse_action(each, f"{what}: actions[{i}]") for i, each in enumerate(_get_list(whole, "actions", what))
        ),
        annotations=annotations,
    )


def _action_ids(items: Iterable[Any], what: str) -> Iterator[str]:
    for item in items:
        yield _get_string(item, "id", what) if isinstance(item, Mapping) else str(item)


def _parse_action(given: Any, what: str) -> Action:
    if not isinstance(given, Mapping):
        raise BadInput(f"{what} is no object")
    name = _get_string(given, "name", what)
    if not name:
        raise BadInput(f"{what}.name is missing")
    annotations = _get_mapping(given, "annotations", what)
    goal, importance, service = (_find_value((annotations, given), key) for key in _HINT_KEYS)
    relations = {key: value for key, value in given.items() if normalize_key(key) in _NORMALIZED_RELATIONS}
    profile = _get_mapping(given, "performanceProfile", what)
    extra = _get_mapping(given, "extraResources", what)
    preferred = _get_mapping(extra, "preferredResources", f"{what}.extraResources")
    preferred |= _get_mapping(given, "preferredResources", what)
    extra.pop("preferredResources", None)
    if _is_empty_heading(given, "performanceProfile"):
        profile = {
            key: value for key, value in given.items() if not _is_field(key, _TEXT_FIELDS) and _is_level(value)
        }
    if _is_empty_heading(given, "extraResources"):
        extra = {key: value for key, value in given.items() if _is_extra_resource(key, value)}
    resources = _get_mapping(given, "resources", what)
    amounts = {side: _parse_amounts(given, resources, side, what) for side in ("requests", "limits")}
    return Action(
        name=name,
        id=_get_string(given, "id", what),
        version=_get_string(given, "version", what),
        runtime=_get_string(given, "runtime", what),
        optimization_goal=_get_string({"optimizationGoal": goal}, "optimizationGoal", what).strip().lower(),
        importance=_get_string({"importance": importance}, "importance", what).strip().lower(),
        cpu_request=amounts["requests"].get("cpu"),
        cpu_limit=amounts["limits"].get("cpu"),
        memory_request=amounts["requests"].get("memory"),
        memory_limit=amounts["limits"].get("memory"),
        extra_resources=_check_scalars(extra, f"{what}.extraResources"),
        preferred_resources=_check_scalars(preferred, f"{what}.preferredResources"),
        performance_profile={
            key: _parse_level(value, f"{what}.performanceProfile.{key}") for key, value in profile.items()
        },
        uses_service=_parse_names(service, f"{what}.usesService"),
        annotations={**relations, **annotations},
    )


def _find_value(places: Iterable[Mapping[str, Any]], key: str) -> Any:
    """Return the first value that one of *places* has for *key*, None where all are null: under *key* itself, else in
    any case, with ``-`` or ``_`` in it, or with a prefix."""
    word = normalize_key(key)
    for given in places:
        for value in (given.get(key), *(value for each, value in given.items() if normalize_key(each) == word)):
            if value is not None:
                return value
    return None


def _is_field(key: object, fields: frozenset[str]) -> bool:
    """Whether *key* is one of an action's *fields*, as it may be spelled."""
    return key in fields or normalize_key(key) in _NORMALIZED_KEYS


def _parse_amounts(given: Mapping[str, Any], resources: Mapping[str, Any], side: str, what: str) -> dict[str, float]:
    """Cores and bytes of *side* (requests or limits); a bare memory number is in MB."""
    found = resources.get(side) or given.get(side)
    if not found and _is_empty_heading(given, side):
        found = {key: given[key] for key in ("cpu", "memory") if not _is_level(given.get(key, "low"))}
    if not found:
        return {}
    if not isinstance(found, Mapping):
        raise BadInput(f"{what}.{side} is no object")
    amounts = {}
    for key, value in found.items():
        if key in ("cpu", "memory") and value is not None:
            bare = isinstance(value, (int, float)) or (isinstance(value, str) and value.isdecimal())
            unit = _MEGABYTE if key == "memory" and bare else 1
            amounts[key] = quantity.parse_amount(f"{what}.{side}.{key}", value) * unit
    return amounts


def _is_extra_resource(key: str, value: object) -> bool:
    """Whether a field beside a lost heading is no other field of an action."""
    return not _is_field(key, _ACTION_FIELDS) and isinstance(value, (str, int, float)) and not _is_level(value)


def _is_empty_heading(given: Mapping[str, Any], heading: str) -> bool:
    """Whether *heading* is there with nothing under it."""
    return heading in given and given[heading] is None


def _is_level(value: object) -> bool:
    return isinstance(value, str) and value.lower() in _LEVELS


def _parse_level(value: object, field: str) -> str:
    if not isinstance(value, str) or not _is_level(value):
        raise BadInput(f"{field}: {value!r} is none of {', '.join(_LEVELS)}")
    return value.lower()


def _get_mapping(given: Mapping[str, Any], key: str, what: str) -> dict[str, Any]:
    value = given.get(key)
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise BadInput(f"{what}: {key} is no object")
    return dict(value)


def _get_list(given: Mapping[str, Any], key: str, what: str = "workflow list") -> list[Any]:
    value = given.get(key)
    if value is None:
        return []
    if not isinstance(value, list):
        raise BadInput(f"{what}: {key} is no list")
    return value


def _get_string(given: Mapping[str, Any], key: str, what: str) -> str:
    value = given.get(key)
    if value is None:
        return ""
    if isinstance(value, (str, int, float)):
        return str(value)
    raise BadInput(f"{what}: {key} is no text")


def _parse_bool(value: object, field: str) -> bool:
    if value is None or isinstance(value, bool):
        return bool(value)
    if isinstance(value, str) and value.lower() in ("true", "false"):
        return value.lower() == "true"
    raise BadInput(f"{field}: {value!r} is neither true nor false")


def _check_scalars(given: Mapping[str, Any], field: str) -> dict[str, Scalar]:
    for key, value in given.items():
        if value is not None and not isinstance(value, (str, int, float)):
            raise BadInput(f"{field}.{key} is no single value")
    return {key: value for key, value in given.items() if value is not None}


def _parse_names(value: object, field: str) -> tuple[str, ...]:
    if value is None:
        return ()
    if isinstance(value, str):
        return tuple(part for part in (each.strip() for each in value.split(",")) if part)
    if isinstance(value, list) and all(isinstance(each, str) for each in value):
        return tuple(value)
    raise BadInput(f"{field} is neither a name nor a list of names")
