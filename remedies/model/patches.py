"""Apply and invert the strategic merge patches of the plan.

Containers and their variables are merged by name. All other lists that the plan changes are replaced as a whole.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from remedies.model.pod_cpu import CONTAINER_LISTS
from rules.framework.advice import Json

_NAMED_LISTS: Final = (*CONTAINER_LISTS, "env")


def read_mapping(document: Mapping[str, Any], *path: str) -> Json:
    """Return the mapping at a path of keys, or an empty one."""
    for key in path:
        child = document.get(key)
        if not isinstance(child, Mapping):
            return {}
        document = child
    return dict(document)


def apply_patch(document: Json, patch: Json) -> Json:
    """Return a patched copy of a document. The patch may name only containers and variables that exist."""
    result = dict(document)
    for key, value in patch.items():
        if key in _NAMED_LISTS:
            changes = _index_by_name(value)
            result[key] = [apply_patch(each, changes.get(each["name"], {})) for each in document[key]]
        elif isinstance(value, dict):
            result[key] = apply_patch(read_mapping(document, key), value)
        elif value is None:
            result.pop(key, None)
        else:
            result[key] = value
    return result


def invert_patch(document: Json, patch: Json) -> Json:
    """Return the patch that restores the fields of `document` that `patch` sets, and touches no others."""
    inverse: Json = {}
    for key, value in patch.items():
        if key in _NAMED_LISTS:
            originals = _index_by_name(document[key])
            inverse[key] = [invert_patch(originals[each["name"]], each) for each in value]
        elif isinstance(value, dict):
            inverse[key] = invert_patch(read_mapping(document, key), value)
        else:
            inverse[key] = document.get(key)
    return inverse


def list_container_operations(spec: Json, patch: Json) -> Iterator[Json]:
    """Yield a JSON patch (RFC 6902) for a custom resource, in which a merge patch would replace all containers.

    Args:
        spec: The spec of the pod template, with the values that it should have.
        patch: A patch for that spec, which says whose resources, probes or variables to write.
    """
    root = "/spec/template/spec"
    if "resources" in patch:
        yield {"op": "add", "path": f"{root}/resources", "value": read_mapping(spec, "resources")}
    for key in CONTAINER_LISTS:
        changed = _index_by_name(patch.get(key, []))
        for position, container in enumerate(spec.get(key) or ()):
            if container["name"] in changed:
                path = f"{root}/{key}/{position}"
                yield {"op": "test", "path": f"{path}/name", "value": container["name"]}
                yield from _list_field_operations(path, container, changed[container["name"]])


def _list_field_operations(path: str, container: Json, patch: Json) -> Iterator[Json]:
    if "resources" in patch:
        yield {"op": "add", "path": f"{path}/resources", "value": read_mapping(container, "resources")}
    if "livenessProbe" in patch:
        yield {"op": "add", "path": f"{path}/livenessProbe", "value": read_mapping(container, "livenessProbe")}
    changed = _index_by_name(patch.get("env", []))
    for position, variable in enumerate(container.get("env") or ()):
        if variable["name"] in changed:
            yield {"op": "test", "path": f"{path}/env/{position}/name", "value": variable["name"]}
            yield {"op": "replace", "path": f"{path}/env/{position}/value", "value": variable["value"]}


def _index_by_name(containers: list[Json]) -> dict[str, Json]:
    return {container["name"]: container for container in containers}
