"""Parser for the SPL `placement` clause of an operator and the `hostPool` clause of a job.

placement  := clause {"," clause}
clause     := "host" "(" (string | pool ["[" number "]"]) ")"
            | ("hostColocation" | "hostExlocation" | "partitionColocation" | "partitionExlocation") "(" string ")"
            | "hostIsolation" | "partitionIsolation"
hostPool   := name "=" pool {"," name "=" pool}
pool       := "[" string {"," string} "]" | "createPool" "(" ["{" property {"," property} "}" ","] sharing ")"
property   := "size" "=" number | "tags" "=" "[" string {"," string} "]"
sharing    := "Sys" "." ("Shared" | "Exclusive")
"""

import re
from typing import Final

from rules.hosts.label_keys import tag_key
from rules.hosts.model import Host, OperatorPlacement, Pool
from rules.hosts.spl_lexer import Cursor

_TOKEN_CLAUSES: Final = {
    "hostColocation": "colocations",
    "hostExlocation": "exlocations",
    "partitionColocation": "partition_colocations",
    "partitionExlocation": "partition_exlocations",
}
_FLAG_CLAUSES: Final = {"hostIsolation": "isolated", "partitionIsolation": "partition_isolated"}
_CLAUSE_NAMES: Final = ", ".join(("host", *_TOKEN_CLAUSES, *_FLAG_CLAUSES))
_NUMBER: Final = re.compile(r"(\d{1,9})(u|l|ul|i|[us]?(8|16|32|64))?")
_TAG: Final = re.compile(r"[A-Za-z][A-Za-z0-9_]*")
#: A label name has at most 63 characters, including the `hostpool.` prefix.
_MAX_TAG_LENGTH: Final = 63 - (len(tag_key("")) - tag_key("").index("/") - 1)


def parse_placement(text: str, source: str) -> OperatorPlacement:
    """Parse the text of a `placement` clause. Empty text means no constraints.

    Raises:
        BadInput: On a syntax error, with line and column.
    """
    cursor = Cursor(text, source)
    if cursor.at("config"):
        cursor.take()
    if cursor.at("placement") and cursor.peek().value == ":":
        cursor.take(), cursor.take()
    placement = OperatorPlacement() if cursor.next.kind == "end" else read_placement(cursor)
    cursor.accept(";")
    if cursor.next.kind != "end":
        cursor.fail(f"expected ',' or the end, not {cursor.next}")
    return placement


def parse_pool(name: str, text: str, source: str) -> Pool:
    """Parse one host pool: the part after `NAME =`."""
    cursor = Cursor(text, source)
    pool = read_pool(cursor, name)
    cursor.accept(";")
    if cursor.next.kind != "end":
        cursor.fail(f"expected the end, not {cursor.next}")
    return pool


def read_placement(cursor: Cursor) -> OperatorPlacement:
    """Parse a stream operator's comma-separated placement constraints, such as `host(...)`, at the cursor."""
    hosts: list[Host] = []
    tokens: dict[str, list[str]] = {field: [] for field in _TOKEN_CLAUSES.values()}
    flags = dict.fromkeys(_FLAG_CLAUSES.values(), False)
    while True:
        word = cursor.expect_kind("name", f"one of {_CLAUSE_NAMES}")
        if word.value == "host":
            hosts.append(_read_host(cursor))
        elif word.value in _TOKEN_CLAUSES:
            cursor.expect("(")
            tokens[_TOKEN_CLAUSES[word.value]].append(cursor.expect_kind("text", "a string").value)
            cursor.expect(")")
        elif word.value in _FLAG_CLAUSES:
            flags[_FLAG_CLAUSES[word.value]] = True
        else:
            cursor.fail(f"expected one of {_CLAUSE_NAMES}, not {word}", word)
        if not cursor.accept(","):
            lists = {field: tuple(dict.fromkeys(values)) for field, values in tokens.items()}
            return OperatorPlacement(hosts=tuple(hosts), **lists, **flags)  # type: ignore[arg-type]  # mixed value types


def read_pools(cursor: Cursor) -> dict[str, Pool]:
    """Parse a stream job's comma-separated host pool definitions (`NAME = POOL`) at the cursor."""
    pools: dict[str, Pool] = {}
    while True:
        name = cursor.expect_kind("name", "the name of a pool")
        if name.value in pools:
            cursor.fail(f"pool {name.value} is defined twice", name)
        cursor.expect("=")
        pools[name.value] = read_pool(cursor, name.value)
        if not cursor.accept(","):
            return pools


def read_pool(cursor: Cursor, name: str) -> Pool:
    """Read one pool definition: a list of hosts or a `createPool` call."""
    if cursor.at("["):
        start = cursor.next
        hosts = _read_strings(cursor)
        return Pool(name, hosts=hosts) if hosts else cursor.fail("a pool must list at least one host", start)
    cursor.expect("createPool")
    cursor.expect("(")
    size: int | None = None
    tags: tuple[str, ...] = ()
    if cursor.at("{"):
        size, tags = _read_properties(cursor)
        cursor.expect(",")
    cursor.expect("Sys")
    cursor.expect(".")
    sharing = cursor.expect_kind("name", "Shared or Exclusive")
    if sharing.value not in ("Shared", "Exclusive"):
        cursor.fail(f"expected Shared or Exclusive, not {sharing}", sharing)
    cursor.expect(")")
    return Pool(name, size=size, tags=tags, exclusive=sharing.value == "Exclusive")


def _read_host(cursor: Cursor) -> Host:
    cursor.expect("(")
    if cursor.next.kind == "text":
        host = Host(name=cursor.take().value)
    else:
        sign = "$" if cursor.accept("$") else ""  # as in $default
        name = sign + cursor.expect_kind("name", "a string or the name of a pool").value
        index = None
        if cursor.accept("["):
            index = _read_number(cursor)
            cursor.expect("]")
        host = Host(pool=name, index=index)
    cursor.expect(")")
    return host


def _read_properties(cursor: Cursor) -> tuple[int | None, tuple[str, ...]]:
    size: int | None = None
    tags: tuple[str, ...] = ()
    seen: set[str] = set()
    cursor.expect("{")
    while True:
        word = cursor.expect_kind("name", "size or tags")
        if word.value in seen or word.value not in ("size", "tags"):
            cursor.fail(
                f"{word.value} is set twice" if word.value in seen else f"expected size or tags, not {word}", word
            )
        seen.add(word.value)
        cursor.expect("=")
        if word.value == "size":
            start = cursor.next
            size = _read_number(cursor)
            if not size:
                cursor.fail("the pool size must be at least 1", start)
        else:
            tags = _read_tags(cursor)
        if not cursor.accept(","):
            cursor.expect("}")
            return size, tags


def _read_tags(cursor: Cursor) -> tuple[str, ...]:
    start = cursor.next
    tags = _read_strings(cursor)
    for tag in tags:
        if _TAG.fullmatch(tag) is None:
            cursor.fail(f"tag {tag!r}: must be a letter followed by letters, digits or underscores", start)
        if len(tag) > _MAX_TAG_LENGTH:
            cursor.fail(f"tag {tag!r}: longer than {_MAX_TAG_LENGTH} characters", start)
        if tag.endswith("_"):
            cursor.fail(f"tag {tag!r}: must not end with an underscore", start)
    return tuple(dict.fromkeys(tags))


def _read_strings(cursor: Cursor) -> tuple[str, ...]:
    cursor.expect("[")
    strings: list[str] = []
    if not cursor.at("]"):
        strings.append(cursor.expect_kind("text", "a string").value)
        while cursor.accept(","):
            strings.append(cursor.expect_kind("text", "a string").value)
    cursor.expect("]")
    return tuple(strings)


def _read_number(cursor: Cursor) -> int:
    token = cursor.expect_kind("number", "a whole number")
    match = _NUMBER.fullmatch(token.value)
    return int(match[1]) if match else cursor.fail(f"expected a whole number, not {token}", token)
