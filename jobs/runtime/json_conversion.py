"""Convert values to JSON-compatible types, and escape text for terminals."""

import math
from typing import Any

import msgspec


def to_jsonable(value: object) -> Any:
    """Convert a value to JSON-compatible Python types.

    Structs become dictionaries, timestamps become RFC 3339 strings, and NaN and infinity become None.
    """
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
    """Escape line breaks and control characters, so that untrusted text prints as one harmless line."""
    if text.isprintable():
        return str(text)
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
