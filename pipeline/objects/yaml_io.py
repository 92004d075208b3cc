"""YAML documents, those included whose indentation was lost on the way through a formatter.

Single values of YAML: numbers as Kubernetes reads them, and in a time that grows with their length.

PyYAML reads 1:30:00 as a number to base 60, as YAML 1.1 says, in a time that grows with the square of the length;
Kubernetes' own reader (go-yaml) takes it for text, and 1e3, 08 and 0o17 for numbers, as YAML 1.2 does. And what does
not fit its own tag, such as ``!!bool x``, ends PyYAML in errors of Python's.

The documents of a JSON or YAML file, and one line that says what is wrong with one that is neither.
"""

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import yaml

from pipeline import files
from pipeline.errors import BadInput

_TAG: Final = "tag:yaml.org,2002:"
#: Plain numbers; what is of both kinds is an integer. Source: go-yaml v2.4, resolve.go
_NUMBER_PATTERNS: Final = {
    f"{_TAG}int": re.compile(r"^[-+]?(?:0b[01_]+|0o?[0-7_]+|0x[0-9a-fA-F_]+|0|[1-9][0-9_]*)$"),
    f"{_TAG}float": re.compile(
        r"^(?:[-+]?(?:\.[0-9][0-9_]*|[0-9][0-9_]*(?:\.[0-9_]*)?)(?:[eE][-+]?[0-9]+)?"
        r"|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN))$"
    ),
}
_SCALAR_TYPES: Final = ("bool", "int", "float", "binary", "timestamp")
_INFINITIES: Final = (float("inf"), float("-inf"))
#: So much of a wrong value is told.
_MAX_QUOTED_CHARS: Final = 40

LoaderClass = type[yaml.SafeLoader] | type[yaml.CSafeLoader]


def use_kubernetes_scalars(loader: LoaderClass) -> None:
    """Let *loader* read single values so; one that its tag does not allow is a `ConstructorError` at its place."""
    order = list(_NUMBER_PATTERNS)
    loader.yaml_implicit_resolvers = {
        first: sorted(
            ((tag, _NUMBER_PATTERNS.get(tag, pattern)) for tag, pattern in resolvers),
            key=lambda each: order.index(each[0]) if each[0] in order else -1,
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
            found = construct(loader, node)
            return node.value if found in _INFINITIES and "inf" not in node.value.lower() else found  # beyond 1e308
        except (ArithmeticError, AttributeError, LookupError, ValueError):
            said = f"{node.value[:_MAX_QUOTED_CHARS]!r} cannot be read as {kind}"
            raise yaml.constructor.ConstructorError(None, None, said, node.start_mark) from None

    return value


_FIRST_KEY = re.compile(r"(?P<indent> *)- (?P<key>[A-Za-z][\w.-]*:.*)")
_BLOCK = re.compile(r"(?P<indent> *)(?:- +)?[A-Za-z][\w.-]*:\s*[|>][+-]?\s*")
_KEY = re.compile(r"(?P<indent> *)(?:- +)?[A-Za-z][\w.-]*:(?:\s|$)")


class _WorkflowLoader(yaml.SafeLoader):
    """YAML's safe loader that refuses a key given twice."""


def _construct_unique_mapping(loader: _WorkflowLoader, node: yaml.MappingNode) -> dict[Any, Any]:
    loader.flatten_mapping(node)
    found: dict[Any, Any] = {}
    for key_node, value_node in node.value:
        key = loader.construct_object(key_node, deep=True)
        if isinstance(key, (list, dict)):
            raise yaml.constructor.ConstructorError(None, None, "a key is no single value", key_node.start_mark)
        if key in found:
            raise yaml.constructor.ConstructorError(None, None, f"key {key} stands twice", key_node.start_mark)
        found[key] = loader.construct_object(value_node, deep=True)
    return found


use_kubernetes_scalars(_WorkflowLoader)
_WorkflowLoader.add_constructor(yaml.resolver.BaseResolver.DEFAULT_MAPPING_TAG, _construct_unique_mapping)


def parse_flattened_yaml(text: str, where: str) -> Iterator[dict[str, Any]]:
    """Yield the mappings of *text*; if it is no YAML, of the text with `mended` indentation.

    Raises `BadInput` in one line naming *where* and the line.
    """
    try:
        found = list(yaml.load_all(text, _WorkflowLoader))
    except yaml.YAMLError as first:
        try:
            found = list(yaml.load_all(repair_indentation(text), _WorkflowLoader))
        except (yaml.YAMLError, RecursionError):
            raise BadInput(f"{where}: {_describe_error(first)}") from None
    except RecursionError:
        raise BadInput(f"{where}: nested too deep") from None
    for document in found:
        if isinstance(document, dict):
            yield document
        elif document is not None:
            raise BadInput(f"{where}: a document is no object")


def repair_indentation(text: str) -> str:
    """Indent again what only indentation makes unreadable; other lines stay.

    ``- name: x`` above fields that stand deeper becomes the first of these fields. Lines below ``key: |`` that do not
    stand deeper belong to the block as far as the next line of that depth that begins like a field.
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
    """Return for each of *lines* the next one below it that is not empty."""
    found: list[str] = []
    following = ""
    for line in reversed(lines):
        found.append(following)
        following = line if line.strip() else following
    return found[::-1]


def _describe_error(error: yaml.YAMLError) -> str:
    mark = getattr(error, "problem_mark", None)
    problem = str(getattr(error, "problem", None) or error).split("\n")[0]
    return f"line {mark.line + 1}: {problem}" if mark else problem


#: What a file may hold once its aliases are written out: a few lines of them can stand for more than a memory.
_MAX_EXPANDED_VALUES: Final = 20_000_000
#: So many names of tags a file may have, which nobody needs.
_MAX_TAG_DIRECTIVES: Final = 100


class StrictLoader(yaml.CSafeLoader):
    """YAML whose keys are texts, none of which stands twice in a mapping, since one of the two would be lost."""

    def __init__(self, stream: str) -> None:
        super().__init__(stream)
        self._merged: dict[
            int, yaml.MappingNode
        ] = {}  # those in which merged keys may stand beside the same of theirs

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        if id(node) not in self._merged:
            self._check_keys(node)
        super().flatten_mapping(node)

    def _check_keys(self, node: yaml.MappingNode) -> None:
        seen: set[str] = set()
        for key, _ in node.value:
            if key.tag == "tag:yaml.org,2002:merge":
                self._merged[id(node)] = node
            elif isinstance(key, yaml.ScalarNode):
                if key.tag != "tag:yaml.org,2002:str":  # such as on, yes and 1
                    said = f"the key {key.value} is no text; put it in quotes"
                    raise yaml.constructor.ConstructorError(None, None, said, key.start_mark)
                if key.value in seen:
                    raise yaml.constructor.ConstructorError(None, None, f"{key.value!r} stands twice", key.start_mark)
                seen.add(key.value)


use_kubernetes_scalars(StrictLoader)


def check_directives(text: str | bytes) -> None:
    """Raise `YAMLError` where *text* names so many tags that reading them takes long: each is compared with all."""
    found = text.count("%TAG") if isinstance(text, str) else text.replace(b"\0", b"").count(b"%TAG")
    if found > _MAX_TAG_DIRECTIVES:
        raise yaml.YAMLError(f"more than {_MAX_TAG_DIRECTIVES} %TAG")


def read_documents(file: Path) -> list[Any]:
    """Return the documents of *file*; raises `BadInput` naming the file, and the line where one is at fault."""
    return parse_documents(file, files.read_text(file))


def parse_documents(file: Path, text: str) -> list[Any]:
    """Return the documents of *text*, which *file* names in errors; JSON is tried first, which is much faster."""
    try:
        try:
            found = [msgspec.json.decode(text)]
        except (msgspec.MsgspecError, RecursionError):  # YAML, or neither
            check_directives(text)
            found = list(yaml.load_all(text, StrictLoader))
            if "*" in text:  # aliases
                _count_expanded_values(found, {})
    except yaml.MarkedYAMLError as error:
        line = f", line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise BadInput(f"{file}{line}: not YAML or JSON: {error.problem}") from None
    except (yaml.YAMLError, RecursionError, ValueError) as error:
        raise BadInput(f"{file}: not YAML or JSON: {str(error).splitlines()[0]}") from None
    found = [document for document in found if document is not None]
    if not found:
        raise BadInput(f"{file}: empty")
    return found


def _count_expanded_values(part: object, sizes: dict[int, int]) -> int:
    """Return how many values *part* holds with its aliases written out; *sizes* are those known, by identity.

    Raises `ValueError` where it is too many, or where an alias stands within what it names.
    """
    if not isinstance(part, dict | list):
        return 1
    size = sizes.get(id(part))
    if size is None:
        sizes[id(part)] = _MAX_EXPANDED_VALUES  # until it is known: what holds itself is too large
        size = 1 + sum(
            _count_expanded_values(each, sizes) for each in (part.values() if isinstance(part, dict) else part)
        )
        sizes[id(part)] = size
    if size >= _MAX_EXPANDED_VALUES:
        raise ValueError("aliases that stand within themselves, or for too much")
    return size
