"""Hardware intents, nodes and manifests out of files: what `colocate hpa` works on without a server or a database."""

import io
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError
from ruamel.yaml.scalarstring import DoubleQuotedScalarString

from pipeline import files, objects
from pipeline.errors import BadInput
from pipeline.objects import yaml_io
from pipeline.records import POD_TEMPLATE_PATHS, Node, Pod
from rules.framework import request
from rules.hpa import model, validation
from rules.hpa.model import Intents
from rules.hpa.mutate import iter_objects
from rules.hpa.validation import LEVELS

#: How values that are written look: in quotes, since older readers of YAML take yes and 1e9 for no text.
quote_scalar = DoubleQuotedScalarString


@dataclass(frozen=True, slots=True)
class IntentFiles:
    """The intents of some files; *ignored* counts documents of other things by the last part of their path."""

    intents: Intents
    ignored: Mapping[str, int]


def read_intents(files: Sequence[Path]) -> IntentFiles:
    """Read documents of `path` (or ``resourceContext.anchor``), metadata and spec; their order does not matter.

    What lies above an intent need not be there. Raises `BadInput` naming the file and the field.
    """
    items: dict[str, Any] = {}
    from_file: dict[str, str] = {}
    ignored: dict[str, int] = {}
    for where, document in _iter_documents(files):
        path = _document_path(where, document)
        located = validation.match_collection(path)
        if located is None:
            last = path.rstrip("/").rpartition("/")[2]
            ignored[last] = ignored.get(last, 0) + 1
            continue
        name, fields = located
        try:
            body = LEVELS[name].validate(document)
        except BadInput as error:
            raise BadInput(f"{where}: {error}") from None
        item = f"{validation.collection_template(name).format_map(fields)}/{LEVELS[name].item_name(body)}"
        if item in items:
            raise BadInput(f"{where}: metadata.name: {item} stands in {from_file[item]} already")
        items[item], from_file[item] = body, where
    for item, body in items.items():
        _check_parent(item, body, items, from_file[item])
    return IntentFiles(model.build_intents(sorted(items.items())), ignored)


def _iter_documents(files: Iterable[Path]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    for file in files:
        listed = [each for one in yaml_io.read_documents(file) for each in (one if isinstance(one, list) else [one])]
        for number, document in enumerate(listed, start=1):
            where = f"{file}: document {number}" if len(listed) > 1 else str(file)
            if not isinstance(document, Mapping):
                raise BadInput(f"{where}: expected an object with path, metadata and spec")
            yield where, document


def _document_path(where: str, document: Mapping[str, Any]) -> str:
    context = document.get("resourceContext")
    path = document.get("path")
    if path is None and isinstance(context, Mapping):
        path = context.get("anchor")
    if not isinstance(path, str) or not path.strip("/"):
        raise BadInput(f"{where}: path: missing, and so is resourceContext.anchor")
    return path


def _check_parent(item: str, body: Mapping[str, Any], items: Mapping[str, Any], where: str) -> None:
    """Refuse what the API would: a consumer or requirement without what is above it."""
    above, segment, _ = item.rsplit("/", 2)
    if segment in (LEVELS["consumer"].segment, LEVELS["requirement"].segment) and above not in items:
        raise BadInput(f"{where}: path: {above} does not exist")
    if segment == LEVELS["requirement"].segment and (wrong := validation.check_consumer(body, items[above])):
        raise BadInput(f"{where}: {wrong}")


def read_nodes(file: Path) -> tuple[list[Node], list[Pod]]:
    """Read Node objects, and the Pod objects that use them; raises `BadInput` naming the file and the object."""
    found: tuple[list[Node], list[Pod]] = ([], [])
    for document in yaml_io.read_documents(file):
        for each in iter_objects(document):
            kind = each.get("kind")
            try:
                if kind == "Pod" or (kind is None and "containers" in (each.get("spec") or {})):
                    found[1].append(objects.pod_from_mapping(each))
                elif kind in ("Node", None):
                    found[0].append(objects.node_from_mapping(each))
                else:
                    raise BadInput(f"kind {kind!r}: neither a Node nor a Pod")
            except BadInput as error:
                raise BadInput(f"{file}: {error}") from None
    return found


@dataclass(frozen=True, slots=True, eq=False)
class ManifestFile:
    """The documents of one file, and how they are written again: what is not changed keeps its words and comments."""

    file: Path
    documents: tuple[Any, ...]
    explicit_start: bool
    indent: tuple[int, int, int]

    def dump(self, changed: Sequence[Any]) -> str:
        """Return *changed* documents as YAML."""
        stream = io.StringIO()
        _round_trip_yaml(self.indent, self.explicit_start).dump_all(list(changed), stream)
        return stream.getvalue()


def read_manifests(file: Path) -> ManifestFile:
    """Read a file of manifests; raises `BadInput` naming the file, the line and the object."""
    given = files.read_text(file)
    try:
        found = tuple(_round_trip_yaml((2, 2, 0), False).load_all(given))
    except YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        line = f", line {mark.line + 1}" if mark else ""
        problem = getattr(error, "problem", None) or str(error).splitlines()[0]
        raise BadInput(f"{file}{line}: not YAML or JSON: {problem}") from None
    except (ArithmeticError, AttributeError, LookupError, RecursionError, ValueError) as error:  # of odd tags
        raise BadInput(f"{file}: not YAML or JSON: {(str(error).splitlines() or ['?'])[0]}") from None
    for document in found:
        for each in iter_objects(document):
            _check_pod_template(file, each)
    return ManifestFile(file, found, given.lstrip().startswith("---"), _detect_indent(given))


def _check_pod_template(file: Path, manifest: Mapping[str, Any]) -> None:
    """Refuse a pod whose shape is not that of the API, before anything is changed in it."""
    kind = str(manifest.get("kind"))
    if kind != "Pod" and kind not in POD_TEMPLATE_PATHS:
        return
    pod: Any = manifest
    for step in POD_TEMPLATE_PATHS.get(kind, ()):
        pod = pod.get(step) if isinstance(pod, Mapping) else None
    if not isinstance(pod, Mapping):
        return
    metadata = manifest.get("metadata")
    name = str(metadata.get("name")) if isinstance(metadata, Mapping) else "without a name"
    try:
        objects.pod_from_mapping(to_builtins(pod))
        request.validate_pod_schema(to_builtins(pod), name)
    except BadInput as error:
        raise BadInput(f"{file}: {kind} {name}: {error}") from None


def to_builtins(value: Any) -> Any:
    """Return a document in the plain kinds that JSON knows; times as they were written."""
    if isinstance(value, Mapping):
        return {str(key): to_builtins(each) for key, each in value.items()}
    if isinstance(value, list):
        return [to_builtins(each) for each in value]
    if value is None or type(value) is bool:
        return value
    for kind in (str, int, float):
        if isinstance(value, kind):
            return kind(value)
    return str(value)


def _detect_indent(given: str) -> tuple[int, int, int]:
    """Return how mappings, lists and the dashes of lists are indented, as in the text where it shows."""
    mapping, dash = 0, -1
    opening: int | None = None  # the depth of the line above, where it opens something
    for line in given.splitlines():
        depth, words = len(line) - len(line.lstrip(" ")), line.strip()
        if not words or words.startswith("#"):
            continue
        if opening is not None and depth >= opening:
            if words.startswith("- "):
                dash = depth - opening if dash < 0 else dash
            elif depth > opening:
                mapping = mapping or depth - opening
        opens = words.split(" #")[0].rstrip().endswith(":")
        opening = (depth + 2 if words.startswith("- ") else depth) if opens else None
    dash = max(dash, 0)
    return mapping or 2, 2 + dash, dash


def _round_trip_yaml(indent: tuple[int, int, int], marked: bool) -> YAML:
    yaml = YAML(typ="rt")
    yaml.preserve_quotes = True
    yaml.width = 2**20
    yaml.explicit_start = marked
    yaml.indent(mapping=indent[0], sequence=indent[1], offset=indent[2])
    return yaml
