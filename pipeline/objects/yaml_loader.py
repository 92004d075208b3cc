"""Loading of JSON and YAML documents, with Kubernetes-compatible scalars and limits for untrusted input.

`parse_documents` loads ordinary files. `parse_flattened_yaml` also repairs workflows whose
indentation was removed by a formatter.
"""

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import yaml

from pipeline.errors import BadInput

_TAG: Final = "tag:yaml.org,2002:"
#: Patterns for unquoted numbers, from go-yaml v2.4, resolve.go. A value that matches both is an integer.
_NUMBER_PATTERNS: Final = {
    f"{_TAG}int": re.compile(r"^[-+]?(?:0b[01_]+|0o?[0-7_]+|0x[0-9a-fA-F_]+|0|[1-9][0-9_]*)$"),
    f"{_TAG}float": re.compile(
        r"^(?:[-+]?(?:\.[0-9][0-9_]*|[0-9][0-9_]*(?:\.[0-9_]*)?)(?:[eE][-+]?[0-9]+)?"
        r"|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN))$"
    ),
}
_SCALAR_TYPES: Final = ("bool", "int", "float", "binary", "timestamp")
_INFINITIES: Final = (float("inf"), float("-inf"))
#: Maximum length of an invalid value that is quoted in a message.
_MAX_QUOTED_CHARS: Final = 40

LoaderClass = type[yaml.SafeLoader] | type[yaml.CSafeLoader]


def use_kubernetes_scalars(loader: LoaderClass) -> None:
    """Make a loader class parse scalars as Kubernetes (go-yaml) does.

    PyYAML follows YAML 1.1 and reads ``1:30:00`` as a base-60 number, in quadratic time. Kubernetes reads it as a
    string, and reads ``1e3``, ``08`` and ``0o17`` as numbers. In addition, a value that does not match its tag, such
    as ``!!bool x``, raises a `ConstructorError` with its position instead of an arbitrary Python exception.
    """
    order = list(_NUMBER_PATTERNS)
    loader.yaml_implicit_resolvers = {
        first: sorted(
            ((tag, _NUMBER_PATTERNS.get(tag, pattern)) for tag, pattern in resolvers),
            key=lambda resolver: order.index(resolver[0]) if resolver[0] in order else -1,
        )
        for first, resolvers in loader.yaml_implicit_resolvers.items()
    }
    for kind in _SCALAR_TYPES:
        loader.add_constructor(f"{_TAG}{kind}", _checked_constructor(kind, loader.yaml_constructors[f"{_TAG}{kind}"]))


def _checked_constructor(kind: str, construct: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    numeric = f"{_TAG}{kind}" in _NUMBER_PATTERNS

    def value(loader: Any, node: yaml.ScalarNode) -> Any:
        try:
            if numeric and ":" in node.value:
                raise ValueError(kind)
            parsed = construct(loader, node)
            # overflow stays a string
            return node.value if parsed in _INFINITIES and "inf" not in node.value.lower() else parsed
        except (ArithmeticError, AttributeError, LookupError, ValueError):
            problem = f"{node.value[:_MAX_QUOTED_CHARS]!r} cannot be read as {kind}"
            raise yaml.constructor.ConstructorError(None, None, problem, node.start_mark) from None

    return value


#: Limit on the number of values after alias expansion. A few lines of nested aliases could exhaust memory.
_MAX_EXPANDED_VALUES: Final = 20_000_000
#: Limit on %TAG directives, which take quadratic time to parse.
_MAX_TAG_DIRECTIVES: Final = 100


_FREE_FORM_KINDS = ("ConfigMap", "Secret", "CustomResourceDefinition")


class StrictLoader(yaml.CSafeLoader):
    """Safe YAML loader that requires keys to be unique strings."""

    def __init__(self, stream: str) -> None:
        super().__init__(stream)
        # Mappings with a merge key. Once flattened, they may legitimately repeat a key.
        self._merged: dict[int, yaml.MappingNode] = {}
        self._convert_keys = False

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Check the keys of a mapping, then resolve its merge keys."""
        if id(node) not in self._merged:
            self._check_keys(node)
        super().flatten_mapping(node)

    def construct_document(self, node: yaml.Node) -> Any:
        """Build a document. As in kubectl, keys such as port numbers become strings in kinds with free-form data."""
        pairs = node.value if isinstance(node, yaml.MappingNode) else ()
        self._convert_keys = any(key.value == "kind" and kind.value in _FREE_FORM_KINDS for key, kind in pairs)
        try:
            return super().construct_document(node)
        except yaml.constructor.ConstructorError as error:
            if any(
                key.value == "kind" and kind.value == "Secret" for key, kind in pairs
            ):  # The problem may quote it.
                error.problem = "a Secret has an invalid value or a repeated key; put its values in quotes"
            raise

    def _check_keys(self, node: yaml.MappingNode) -> None:
        seen: set[str] = set()
        for key, _ in node.value:
            if key.tag == "tag:yaml.org,2002:merge":
                self._merged[id(node)] = node
            elif isinstance(key, yaml.ScalarNode):
                if self._convert_keys:
                    key.tag = "tag:yaml.org,2002:str"
                if key.tag != "tag:yaml.org,2002:str":  # such as on, yes and 1
                    problem = f"the key {key.value} must be a string; put it in quotes"
                    raise yaml.constructor.ConstructorError(None, None, problem, key.start_mark)
                if key.value in seen:
                    raise yaml.constructor.ConstructorError(
                        None, None, f"duplicate key {key.value!r}", key.start_mark
                    )
                seen.add(key.value)


use_kubernetes_scalars(StrictLoader)
# PyYAML has no constructor for a bare "=", which occurs in the enumerations of widely used CRDs.
StrictLoader.add_constructor("tag:yaml.org,2002:value", lambda _, node: node.value)


class LenientLoader(StrictLoader):
    """Accepts what Helm does: any scalar is a key, and the last of a repeated key counts.

    A key may not repeat at the top of a document. That means a missing ``---``, and would drop a whole object.
    """

    def construct_document(self, node: yaml.Node) -> Any:
        """Build a document."""
        self._root = node
        return super().construct_document(node)

    def _check_keys(self, node: yaml.MappingNode) -> None:
        if node is self._root:
            super()._check_keys(node)
        for key, _ in node.value:
            if isinstance(key, yaml.ScalarNode) and key.tag != f"{_TAG}merge":
                key.tag = f"{_TAG}str"


def check_directives(text: str | bytes) -> None:
    """Raise `YAMLError` if the text has enough %TAG directives to make parsing slow."""
    count = text.count("%TAG") if isinstance(text, str) else text.replace(b"\0", b"").count(b"%TAG")
    if count > _MAX_TAG_DIRECTIVES:
        raise yaml.YAMLError(f"more than {_MAX_TAG_DIRECTIVES} %TAG directives")


def parse_documents(file: Path, text: str, *, lenient: bool = False) -> list[Any]:
    """Parse the documents in a JSON or YAML text. JSON is tried first because it is much faster.

    With `lenient`, the text may be empty, and is read with `LenientLoader`.

    Raises:
        BadInput: If the text is invalid or empty. The message names `file`.
    """
    try:
        try:
            documents = [msgspec.json.decode(text)]
        except (msgspec.MsgspecError, RecursionError):  # YAML, or neither
            check_directives(text)
            documents = list(yaml.load_all(text, LenientLoader if lenient else StrictLoader))
            if "*" in text:  # aliases
                _count_expanded_values(documents, {})
    except yaml.MarkedYAMLError as error:
        line = f", line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise BadInput(f"{file}{line}: not YAML or JSON: {error.problem}") from None
    except (yaml.YAMLError, RecursionError, ValueError) as error:
        raise BadInput(f"{file}: not YAML or JSON: {str(error).splitlines()[0]}") from None
    documents = [document for document in documents if document is not None]
    if not documents and not lenient:
        raise BadInput(f"{file}: empty")
    return documents


def _count_expanded_values(part: object, sizes: dict[int, int]) -> int:
    """Count the values in `part` after alias expansion, caching the counts in `sizes` by object ID.

    Raises:
        ValueError: If there are too many values or an alias is recursive.
    """
    if not isinstance(part, dict | list):
        return 1
    size = sizes.get(id(part))
    if size is None:
        sizes[id(part)] = _MAX_EXPANDED_VALUES  # placeholder that makes a recursive alias exceed the limit
        size = 1 + sum(
            _count_expanded_values(child, sizes) for child in (part.values() if isinstance(part, dict) else part)
        )
        sizes[id(part)] = size
    if size >= _MAX_EXPANDED_VALUES:
        raise ValueError("aliases are recursive or expand to too many values")
    return size


_FIRST_KEY = re.compile(r"(?P<indent> *)- (?P<key>[A-Za-z][\w.-]*:.*)")
_BLOCK = re.compile(r"(?P<indent> *)(?:- +)?[A-Za-z][\w.-]*:\s*[|>][+-]?\s*")
_KEY = re.compile(r"(?P<indent> *)(?:- +)?[A-Za-z][\w.-]*:(?:\s|$)")


class _WorkflowLoader(yaml.SafeLoader):
    """Safe YAML loader that rejects duplicate keys."""


def _construct_unique_mapping(loader: _WorkflowLoader, node: yaml.MappingNode) -> dict[Any, Any]:
    loader.flatten_mapping(node)
    mapping: dict[Any, Any] = {}
    for key_node, value_node in node.value:
        key = loader.construct_object(key_node, deep=True)
        if isinstance(key, (list, dict)):
            raise yaml.constructor.ConstructorError(None, None, "a key must be a scalar", key_node.start_mark)
        if key in mapping:
            raise yaml.constructor.ConstructorError(None, None, f"duplicate key {key}", key_node.start_mark)
        mapping[key] = loader.construct_object(value_node, deep=True)
    return mapping


use_kubernetes_scalars(_WorkflowLoader)
_WorkflowLoader.add_constructor(yaml.resolver.BaseResolver.DEFAULT_MAPPING_TAG, _construct_unique_mapping)


def parse_flattened_yaml(text: str, where: str) -> Iterator[dict[str, Any]]:
    """Yield the mappings in a YAML text. If it is invalid, retry with `repair_indentation`.

    Raises:
        BadInput: If the text cannot be parsed. The message names `where` and the line.
    """
    try:
        documents = list(yaml.load_all(text, _WorkflowLoader))
    except yaml.YAMLError as first:
        try:
            documents = list(yaml.load_all(repair_indentation(text), _WorkflowLoader))
        except (yaml.YAMLError, RecursionError):
            raise BadInput(f"{where}: {_describe_error(first)}") from None
    except RecursionError:
        raise BadInput(f"{where}: nested too deeply") from None
    for document in documents:
        if isinstance(document, dict):
            yield document
        elif document is not None:
            raise BadInput(f"{where}: each document must be an object")


def repair_indentation(text: str) -> str:
    """Restore the indentation that is needed for a flattened text to parse.

    A ``- name: x`` line is aligned with the more deeply indented fields that follow it. The lines after ``key: |``
    are indented into the block, up to the next line at the key's depth that looks like a field.
    """
    lines = text.splitlines()
    result: list[str] = []
    block: int | None = None
    below = _next_nonblank_lines(lines)
    for line, following in zip(lines, below, strict=True):
        depth = len(line) - len(line.lstrip(" "))
        if block is not None:
            key = _KEY.match(line)
            if line.strip() and key and depth <= block:
                block = None
            else:
                result.append(line if depth > block or not line.strip() else f"  {line}")
                continue
        item = _FIRST_KEY.fullmatch(line)
        deeper = _KEY.match(following)
        if item and deeper and len(deeper["indent"]) > depth + 2:
            line = f"{item['indent']}-{' ' * (len(deeper['indent']) - depth - 1)}{item['key']}"
        start = _BLOCK.fullmatch(line)
        if start:
            block = len(line) - len(line.lstrip(" -"))
        result.append(line)
    return "\n".join(result)


def _next_nonblank_lines(lines: list[str]) -> list[str]:
    """Return, for each line, the next line that is not blank."""
    result: list[str] = []
    following = ""
    for line in reversed(lines):
        result.append(following)
        following = line if line.strip() else following
    return result[::-1]


def _describe_error(error: yaml.YAMLError) -> str:
    mark = getattr(error, "problem_mark", None)
    problem = str(getattr(error, "problem", None) or error).split("\n")[0]
    return f"line {mark.line + 1}: {problem}" if mark else problem
