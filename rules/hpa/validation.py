"""The bodies of the intent API: their fields, the published spellings of them, and what is wrong with one.

A body is read in two steps: of a wrong JSON type is `Undecodable`; of the right type but not allowed is `BadInput`.
What comes out has one spelling and keeps the values as they were given.

The levels of the intent API, in one literal table: paths, bodies and what may not be changed beside what.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct

from pipeline.errors import BadInput
from rules.hpa import amounts, schema
from rules.hpa.amounts import WrongType
from rules.hpa.schema import (
    MAX_REPLICAS,
    NAME_PATTERN,
    CompositeApp,
    Consumer,
    Group,
    Intent,
    IntentSpec,
    Metadata,
    Object,
    Parent,
    Placement,
    Requirement,
    RequirementSpec,
)
from rules.view.labels import is_valid_label_key, is_valid_label_value

Body = dict[str, Any]
T = TypeVar("T", bound=Struct)

_NAME: Final = re.compile(NAME_PATTERN[1:-1])
_MAX_LENGTHS: Final = {"name": 128, "description": 1024, "userData1": 512, "userData2": 512}
_WEIGHTS: Final = range(1, 11)

#: Fields of a document around the body: where it belongs, and what other versions of the interface say there.
_ENVELOPE_FIELDS: Final = frozenset({"path", "resourceContext", "version", "apiVersion", "kind", "file"})


def validate_parent(given: object) -> Body:
    """Read a project, an application or a cluster."""
    body = _validate_envelope(given)
    _convert(body, Parent, "")
    return _build_body(body, body.get("spec"))


def validate_composite_app(given: object) -> Body:
    """Read a composite application."""
    body = _validate_envelope(given)
    spec = _resolve_aliases(_get_object(body, "spec"), "spec", {"version": "compositeAppVersion"})
    read = _convert({**body, "spec": spec}, CompositeApp, "")
    _check_name(read.spec.version, "spec.compositeAppVersion")
    return _build_body(body, spec)


def validate_group(given: object) -> Body:
    """Read a deployment intent group."""
    body = _validate_envelope(given)
    _reject_unknown_fields(
        _get_object(_get_object(body, "spec"), "placement", "spec.placement"), "spec.placement", Placement
    )
    read = _convert(body, Group, "")
    placement = read.spec.placement if read.spec else None
    if placement is not None:
        if (placement.any_of is None) == (placement.all_of is None):
            raise BadInput("spec.placement: needs either anyOf or allOf")
        for field, clusters in (("anyOf", placement.any_of), ("allOf", placement.all_of)):
            if clusters is not None and (not clusters or not all(clusters)):
                raise BadInput(f"spec.placement.{field}: needs at least one cluster, each with a name")
            if clusters is not None and len(set(clusters)) < len(clusters):
                raise BadInput(f"spec.placement.{field}: names a cluster twice")
    return _build_body(body, body.get("spec"))


def validate_intent(given: object) -> Body:
    """Read an intent; what was embedded by an earlier GET may only be empty."""
    body = _validate_envelope(given)
    spec = _resolve_aliases(_get_object(body, "spec"), "spec", {"app": "appName", "app-name": "appName"})
    if spec.pop("resourceConsumers", None):
        raise BadInput("spec.resourceConsumers: each consumer is posted under the intent")
    _reject_unknown_fields(spec, "spec", IntentSpec)
    read = _convert({**body, "spec": spec}, Intent, "")
    _check_name(read.spec.app_name, "spec.appName")
    return _build_body(body, spec)


_CONSUMER_ALIASES: Final = {
    "container": "container-name",
    "containerName": "container-name",
    "api-version": "apiVersion",
}


def validate_consumer(given: object) -> Body:
    """Read a resource consumer."""
    body = _validate_envelope(given)
    spec = _get_object(body, "spec")
    inner = _get_object(spec, "consumer", "spec.consumer")
    flat = {key: value for key, value in spec.items() if key != "consumer"}
    where = "spec.consumer" if inner or not flat else "spec"
    target = _merge_nested(
        _resolve_aliases(inner, "spec.consumer", _CONSUMER_ALIASES), _resolve_aliases(flat, "spec", _CONSUMER_ALIASES)
    )
    target = {key: value for key, value in target.items() if value is not None}
    _reject_unknown_fields(target, where, Object)
    read = _convert({**body, "spec": {"consumer": target}}, Consumer, "").spec.consumer
    texts = {"name": read.name, "kind": read.kind, "apiVersion": read.api_version}
    texts |= {"container-name": read.container, "namespace": read.namespace}
    for field, value in texts.items():
        if value is not None and (not value or len(value) > 253):
            raise BadInput(f"{where}.{field}: needs 1 to 253 characters")
    if read.replicas is not None and not 1 <= read.replicas <= MAX_REPLICAS:
        raise BadInput(f"{where}.replicas: {read.replicas} is less than 1 or more than {MAX_REPLICAS}")
    return _build_body(body, {"consumer": target})


def validate_requirement(given: object) -> Body:
    """Read a resource requirement."""
    body = _validate_envelope(given)
    spec = _get_object(body, "spec")
    nested = _get_object(spec, "resource", "spec.resource")
    if "resource" in spec:
        spec = _merge_nested(nested, {key: value for key, value in spec.items() if key != "resource"})
    spec = {key: value for key, value in spec.items() if value is not None}
    _reject_unknown_fields({key: value for key, value in spec.items() if key != "key"}, "spec", RequirementSpec)
    if spec.get("allocatable") is True and "key" in spec:
        raise BadInput("spec.key: not of an allocatable resource, whose name is name")
    spec = _resolve_aliases(spec, "spec", {"key": "name"})
    read = _convert({**body, "spec": spec}, Requirement, "").spec
    if read.weight is not None and read.weight not in _WEIGHTS:
        raise BadInput(f"spec.weight: {read.weight} is not from 1 to 10")
    if read.allocatable:
        _check_allocatable(read)
    else:
        _check_label(read)
    return _build_body(body, spec)


def _check_allocatable(read: RequirementSpec) -> None:
    if read.value is not None:
        raise BadInput("spec.value: not of an allocatable resource")
    if not _is_container_resource(read.name):
        raise BadInput(f"spec.name: {read.name!r} is no resource of a container, such as cpu or nvidia.com/gpu")
    page = amounts.huge_page_size(read.name)
    if read.requests is None and read.limits is None:
        raise BadInput("spec.requests: missing, and so is limits")
    amounts.unit_scale(read.name, read.units)
    found = {
        field: amounts.parse_amount(read.name, given, read.units, f"spec.{field}")
        for field, given in (("requests", read.requests), ("limits", read.limits))
        if given is not None
    }
    least, most = found.get("requests"), found.get("limits")
    if page and any(counted % page for counted in found.values()):
        raise BadInput(f"spec.{next(iter(found))}: no whole number of pages of {read.name}")
    if least is None or most is None:
        return
    if least > most:
        raise BadInput(f"spec.requests: {read.requests} is more than limits {read.limits}")
    if least != most and amounts.requires_equal_limit(read.name):
        raise BadInput(f"spec.limits: {read.limits} has to equal requests {read.requests} for {read.name}")


def _is_container_resource(name: str) -> bool:
    if "/" in name:
        domain = name.partition("/")[0]
        native = domain == "kubernetes.io" or domain.endswith(".kubernetes.io")
        return is_valid_label_key(name) and not native and not name.startswith("requests.")
    return name in ("cpu", "memory", "ephemeral-storage") or name.startswith("hugepages-")


def _check_label(read: RequirementSpec) -> None:
    for field in ("requests", "limits", "units"):
        if getattr(read, field) is not None:
            raise BadInput(f"spec.{field}: only of an allocatable resource")
    if read.value is None:
        raise BadInput("spec.value: missing")
    if not is_valid_label_key(read.name):
        raise BadInput(f"spec.name: {read.name!r} is no key of a label")
    if not is_valid_label_value(read.value):
        raise BadInput(f"spec.value: {read.value!r} is no value of a label")


def _validate_envelope(given: object) -> Body:
    """Check what all bodies have in common: an object of metadata and spec."""
    if given is None:
        raise BadInput("body: empty")
    if not isinstance(given, Mapping):
        raise WrongType("body: expected one object")
    body = {str(key): value for key, value in given.items() if key not in _ENVELOPE_FIELDS}
    for key in body:
        if key not in ("metadata", "spec"):
            raise BadInput(f"{key}: no such field; there are metadata and spec")
    if body.get("metadata") is None:
        raise BadInput("metadata: missing")
    metadata = _get_object(body, "metadata")
    _reject_unknown_fields(metadata, "metadata", Metadata)
    read = _convert({key: value for key, value in metadata.items() if value is not None}, Metadata, "metadata")
    _check_name(read.name, "metadata.name")
    for field, value in (
        ("description", read.description), ("userData1", read.user_data1), ("userData2", read.user_data2)
    ):  # fmt: skip
        if value is not None and len(value) > _MAX_LENGTHS[field]:
            raise BadInput(f"metadata.{field}: longer than {_MAX_LENGTHS[field]} characters")
    return body | {"metadata": msgspec.to_builtins(read)}


def _check_name(name: str, field: str) -> None:
    if len(name) > _MAX_LENGTHS["name"]:
        raise BadInput(f"{field}: longer than {_MAX_LENGTHS['name']} characters")
    if _NAME.fullmatch(name) is None:
        raise BadInput(f"{field}: {name!r} has to begin and end with a letter or digit, with only - _ . between")


def _get_object(given: Mapping[str, Any], key: str, where: str = "") -> Body:
    value = given.get(key)
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise WrongType(f"{where or key}: expected an object")
    return {str(name): item for name, item in value.items()}


def _resolve_aliases(given: Body, where: str, spellings: Mapping[str, str]) -> Body:
    """Bring every field to its one spelling; raises `BadInput` where two spellings of a field differ."""
    found: Body = {}
    for key, value in given.items():
        name = spellings.get(key, key)
        if name in found and found[name] != value:
            raise BadInput(f"{where}.{key}: differs from {name}, which it is another spelling of")
        found[name] = value
    return found


def _merge_nested(inner: Body, outer: Body) -> Body:
    """Put what stands in the spec itself beside what stands one level deeper."""
    for key, value in outer.items():
        if key in inner and inner[key] != value:
            raise BadInput(f"spec.{key}: given twice, with different values")
    return {**outer, **inner}


def _reject_unknown_fields(given: Iterable[str], where: str, kind: type[Struct]) -> None:
    known = [field.encode_name for field in msgspec.structs.fields(kind)]
    for key in given:
        if key not in known:
            raise BadInput(f"{where}.{key}: no such field; there are {', '.join(known)}")


def _convert(given: object, kind: type[T], where: str) -> T:
    try:
        return msgspec.convert(given, kind)
    except msgspec.ValidationError as error:
        message, _, path = str(error).partition(" - at `$")
        path = (where + path.rstrip("`")).lstrip(".")
        if (missing := re.fullmatch(r"Object missing required field `(.+)`", message)) is not None:
            raise BadInput(f"{'.'.join(filter(None, (path, missing[1])))}: missing") from None
        raise WrongType(f"{path or 'body'}: {message[:1].lower()}{message[1:]}") from None


def _build_body(body: Body, spec: Any) -> Body:
    found = {"metadata": body["metadata"]}
    if spec is not None:
        found["spec"] = spec
    return found


Validator = Callable[[object], Body]


@dataclass(frozen=True, slots=True)
class Level:
    """One kind of item.

    *above* is the level of its parent, "" for none. *parts* names what its own part of a path is made of. With
    *settled* an item cannot be replaced while it has children. *filter* names the query parameters that ask a
    collection for one item.
    """

    segment: str
    parent: str
    path_params: tuple[str, ...]
    validate: Validator
    schema: type[Struct]
    title: str
    immutable_with_children: bool = False
    filter_params: tuple[str, ...] = ()

    def item_name(self, body: Body) -> str:
        """Return what stands in a path for the item with this *body*."""
        name = str(body["metadata"]["name"])
        return f"{name}/{body['spec']['compositeAppVersion']}" if len(self.path_params) > 1 else name


#: By the name of the level.
LEVELS: Final[Mapping[str, Level]] = {
    "project": Level("projects", "", ("project",), validate_parent, schema.Parent, "project"),
    "composite_app": Level(
        "composite-apps", "project", ("composite_app", "version"), validate_composite_app, schema.CompositeApp,
        "composite application",
    ),
    "app": Level("apps", "composite_app", ("app",), validate_parent, schema.Parent, "application"),
    "group": Level(
        "deployment-intent-groups", "composite_app", ("group",), validate_group, schema.Group, "deployment intent group"
    ),
    "intent": Level(
        "hpa-intents", "group", ("intent",), validate_intent, schema.Intent, "HPA intent", True, ("intent",)
    ),
    "consumer": Level(
        "hpa-resource-consumers", "intent", ("consumer",), validate_consumer, schema.Consumer, "resource consumer",
        True, ("consumer",),
    ),
    "requirement": Level(
        "resource-requirements", "consumer", ("requirement",), validate_requirement, schema.Requirement,
        "resource requirement", False, ("requirement", "resource"),
    ),
    "cluster": Level("clusters", "", ("cluster",), validate_parent, schema.Parent, "cluster"),
}  # fmt: skip


def level_chain(name: str) -> Iterator[Level]:
    """Yield the levels from the topmost parent down to *name*."""
    level = LEVELS[name]
    if level.parent:
        yield from level_chain(level.parent)
    yield level


def collection_template(name: str) -> str:
    """Return the path of a collection with a ``{field}`` for each part that varies, without leading slash."""
    *above, level = level_chain(name)
    return "/".join([*(_item_segments(each) for each in above), level.segment])


def item_template(name: str) -> str:
    """Return the path of one item, as `template`."""
    return f"{collection_template(name)}/{'/'.join(map(_placeholder, LEVELS[name].path_params))}"


def _placeholder(part: str) -> str:
    return f"{{{part}}}"


def _item_segments(level: Level) -> str:
    return "/".join([level.segment, *map(_placeholder, level.path_params)])


def match_collection(path: str) -> tuple[str, dict[str, str]] | None:
    """Return the level of the collection at *path* and what stands for its varying parts; None for another path.

    A leading slash and ``v2`` may stand before it.
    """
    steps = path.strip().strip("/").split("/")
    if steps[0] == "v2":
        del steps[0]
    for name in LEVELS:
        found = _match_segments(collection_template(name).split("/"), steps)
        if found is not None:
            return name, found
    return None


def _match_segments(wanted: list[str], steps: list[str]) -> dict[str, str] | None:
    if len(wanted) != len(steps) or not all(steps):
        return None
    found: dict[str, str] = {}
    for want, step in zip(wanted, steps, strict=True):
        if want.startswith("{"):
            found[want[1:-1]] = step
        elif want != step:
            return None
    return found


def check_consumer(requirement: Mapping[str, Any], consumer: Mapping[str, Any]) -> str:
    """Return what is wrong with posting *requirement* under *consumer*, "" for nothing."""
    if requirement["spec"]["allocatable"] and not consumer["spec"]["consumer"].get("container-name"):
        return "spec.allocatable: the consumer names no container-name, which would be given the resource"
    return ""
