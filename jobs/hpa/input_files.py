"""Read hardware intents, nodes and manifests from files, so that `colocate hpa` needs no server or database."""

import io
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError
from ruamel.yaml.scalarstring import DoubleQuotedScalarString

from pipeline import file_io, objects
from pipeline.errors import BadInput
from pipeline.importers.json_yaml_reader import read_documents
from pipeline.objects.yaml_loader import check_yaml_limits, describe_error
from pipeline.records import POD_TEMPLATE_PATHS, Node, Pod
from rules.framework.pod_schema import validate_pod_schema
from rules.hpa import model, validation
from rules.hpa.manifest_mutation import iter_objects
from rules.hpa.model import Intents
from rules.hpa.validation import LEVELS

#: Written values are quoted, because YAML 1.1 parsers do not read `yes` or `1e9` as strings.
quote_scalar = DoubleQuotedScalarString


@dataclass(frozen=True, slots=True)
class IntentFiles:
    """The intents in some files. `ignored` counts other documents, by the resource type in their API path."""

    intents: Intents
    ignored: Mapping[str, int]


def read_intents(paths: Sequence[Path]) -> IntentFiles:
    """Read hardware intents from JSON or YAML files, whose documents may be in any order.

    Each document has `path` (or `resourceContext.anchor`), `metadata` and `spec`. The parents of an intent may be
    omitted.

    Raises:
        BadInput: If a document is invalid. The message names the file and the field.
    """
    items: dict[str, Any] = {}
    from_file: dict[str, str] = {}
    ignored: dict[str, int] = {}
    for source, document in _iter_documents(paths):
        path = _document_path(source, document)
        located = validation.match_collection(path)
        if located is None:
            last = path.rstrip("/").rpartition("/")[2]
            ignored[last] = ignored.get(last, 0) + 1
            continue
        name, params = located
        try:
            body = LEVELS[name].validate(document)
        except BadInput as error:
            raise BadInput(f"{source}: {error}") from None
        item = f"{validation.collection_template(name).format_map(params)}/{LEVELS[name].item_name(body)}"
        if item in items:
            raise BadInput(f"{source}: metadata.name: {item} is already defined in {from_file[item]}")
        items[item] = body
        from_file[item] = source
    for item, body in items.items():
        _check_parent(item, body, items, from_file[item])
    return IntentFiles(model.build_intents(sorted(items.items())), ignored)


def _iter_documents(paths: Iterable[Path]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    for file in paths:
        entries = [
            entry for value in read_documents(file) for entry in (value if isinstance(value, list) else [value])
        ]
        for number, document in enumerate(entries, start=1):
            source = f"{file}: document {number}" if len(entries) > 1 else str(file)
            if not isinstance(document, Mapping):
                raise BadInput(f"{source}: expected an object with path, metadata and spec")
            yield source, document


def _document_path(source: str, document: Mapping[str, Any]) -> str:
    context = document.get("resourceContext")
    path = document.get("path")
    if path is None and isinstance(context, Mapping):
        path = context.get("anchor")
    if not isinstance(path, str) or not path.strip("/"):
        raise BadInput(f"{source}: path: missing; set path or resourceContext.anchor")
    return path


def _check_parent(item: str, body: Mapping[str, Any], items: Mapping[str, Any], source: str) -> None:
    """Reject a requirement or consumer whose parent is missing or unsuitable, as the REST API does."""
    collection, _, _ = item.rpartition("/")
    parent, _, segment = collection.rpartition("/")
    if segment in (LEVELS["consumer"].segment, LEVELS["requirement"].segment) and parent not in items:
        raise BadInput(f"{source}: path: {parent} does not exist")
    if segment == LEVELS["requirement"].segment and (problem := validation.check_consumer(body, items[parent])):
        raise BadInput(f"{source}: {problem}")


def read_nodes(file: Path) -> tuple[list[Node], list[Pod]]:
    """Read the Nodes and Pods in a file, skipping other kinds. Raises `BadInput` naming the file and the object."""
    nodes: list[Node] = []
    pods: list[Pod] = []
    others: list[Mapping[str, Any]] = []
    for document in read_documents(file):
        for manifest in iter_objects(document):
            kind = manifest.get("kind")
            try:
                if kind == "Pod" or (kind is None and "containers" in (manifest.get("spec") or {})):
                    pods.append(objects.pod_from_mapping(manifest))
                elif kind in ("Node", None):
                    nodes.append(objects.node_from_mapping(manifest))
                else:
                    others.append(manifest)
            except BadInput as error:
                raise BadInput(f"{file}: {error}") from None
    if others and not nodes:
        raise BadInput(f"{file}: kind {others[0].get('kind')!r}: neither a Node nor a Pod")
    return nodes, pods


@dataclass(frozen=True, slots=True, eq=False)
class ManifestFile:
    """The documents of one file, and the YAML style in which to write them back."""

    file: Path
    documents: tuple[Any, ...]
    explicit_start: bool
    indent: tuple[int, int, int]

    def dump(self, changed: Sequence[Any]) -> str:
        """Serialise documents as YAML, preserving the comments and formatting of unchanged parts."""
        stream = io.StringIO()
        _round_trip_yaml(self.indent, self.explicit_start).dump_all(list(changed), stream)
        return stream.getvalue()


def read_manifests(file: Path) -> ManifestFile:
    """Read a manifest file. Raises `BadInput` naming the file and the line or object."""
    text = file_io.read_text(file)
    try:
        check_yaml_limits(text)
        parsed = tuple(_round_trip_yaml((2, 2, 0), False).load_all(text))
    except (yaml.YAMLError, YAMLError, ArithmeticError, AttributeError, LookupError, ValueError) as error:  # bad tags
        raise BadInput(describe_error(file, text, error)) from None
    for document in parsed:
        for manifest in iter_objects(document):
            _check_pod_template(file, manifest)
    return ManifestFile(file, parsed, text.lstrip().startswith("---"), _detect_indent(text))


def _check_pod_template(file: Path, manifest: Mapping[str, Any]) -> None:
    """Reject a malformed pod or pod template before anything is modified."""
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
        validate_pod_schema(to_builtins(pod), name)
    except BadInput as error:
        raise BadInput(f"{file}: {kind} {name}: {error}") from None


def to_builtins(value: Any) -> Any:
    """Convert round-trip YAML values to plain JSON types. Timestamps become strings."""
    if isinstance(value, Mapping):
        return {str(key): to_builtins(item) for key, item in value.items()}
    if isinstance(value, list):
        return [to_builtins(item) for item in value]
    if value is None or type(value) is bool:
        return value
    for kind in (str, int, float):
        if isinstance(value, kind):
            return kind(value)
    return str(value)


def _detect_indent(text: str) -> tuple[int, int, int]:
    """Detect the (mapping, sequence, dash offset) indentation of a YAML text."""
    mapping = 0
    dash = -1
    opening: int | None = None  # indentation of the previous line, if it opens a block
    for line in text.splitlines():
        depth = len(line) - len(line.lstrip(" "))
        content = line.strip()
        if not content or content.startswith("#"):
            continue
        if opening is not None and depth >= opening:
            if content.startswith("- "):
                dash = depth - opening if dash < 0 else dash
            elif depth > opening:
                mapping = mapping or depth - opening
        opens = content.split(" #")[0].rstrip().endswith(":")
        key_depth = depth + 2 if content.startswith("- ") else depth
        opening = key_depth if opens else None
    dash = max(dash, 0)
    return mapping or 2, 2 + dash, dash


def _round_trip_yaml(indent: tuple[int, int, int], explicit_start: bool) -> YAML:
    yaml = YAML(typ="rt")
    yaml.preserve_quotes = True
    yaml.width = 2**20
    yaml.explicit_start = explicit_start
    yaml.indent(mapping=indent[0], sequence=indent[1], offset=indent[2])
    return yaml
