"""A comment line that shows whether a generated YAML or TOML file has been edited since it was written."""

import hashlib
import re
from typing import Final

_LABEL: Final = "# Checksum of the generated text: "
_LINE: Final = re.compile(rf"^{_LABEL}(\w*)\n?", re.MULTILINE)


def add_checksum(comments: str, body: str) -> str:
    """Join the leading comment lines and the body of a file, with the checksum of both between them."""
    return f"{comments}{_LABEL}{_digest(comments + body)}\n{body}"


def is_edited(text: str) -> bool:
    """Return whether a text has a checksum that does not match it."""
    match = _LINE.search(text)
    return match is not None and match[1] != _digest(_LINE.sub("", text, count=1))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
