"""Values as JSON can say them, and text as one line of a terminal."""

import math
from typing import Any

import msgspec


def to_jsonable(value: object) -> Any:
    """Turn *value* into what JSON can say: structs to mappings, times to RFC 3339, NaN and infinities to null."""
    return _replace_non_finite(msgspec.to_builtins(value))


def _replace_non_finite(value: Any) -> Any:
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, dict):
        return {key: _replace_non_finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_non_finite(item) for item in value]
    return value


def escape_unprintable(text: str) -> str:
    """Make *text* one line that a terminal only shows: names of others can hold line ends and control sequences."""
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)
