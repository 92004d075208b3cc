"""The parts of the replication protocol that the writer and its replicas share.

Every download carries the SHA-256 of its content as an ETag and as ``Repr-Digest`` (RFC 9530). Replicas use it to
skip unchanged downloads and to detect corrupted ones.
"""

import base64
import hashlib
from collections.abc import Mapping
from io import BufferedReader
from pathlib import Path
from typing import Final

from pipeline.errors import BadInput

#: The replica token is valid only for paths with this prefix.
REPLICATION_PREFIX: Final = "/v1/replication/"


def sha256_bytes(content: bytes) -> str:
    """Return the hexadecimal SHA-256 of the content."""
    return hashlib.sha256(content).hexdigest()


def sha256_file(file: BufferedReader) -> str:
    """Return the hexadecimal SHA-256 of an open file, from its current position."""
    return hashlib.file_digest(file, "sha256").hexdigest()


def sha256_path(path: Path) -> str:
    """Return the hexadecimal SHA-256 of a file, or an empty string if it cannot be read."""
    try:
        with path.open("rb") as file:
            return sha256_file(file)
    except OSError:
        return ""


def digest_headers(digest: str) -> dict[str, str]:
    """Return the ETag, Repr-Digest and Cache-Control headers for a download with the given SHA-256."""
    encoded = base64.b64encode(bytes.fromhex(digest)).decode()
    return {"ETag": f'"{digest}"', "Repr-Digest": f"sha-256=:{encoded}:", "Cache-Control": "no-cache"}


def etag_matches(if_none_match: str, digest: str) -> bool:
    """Return whether an If-None-Match header matches the digest, by weak comparison (RFC 9110, 13.1.2)."""
    tags = {tag.strip().removeprefix("W/") for tag in if_none_match.split(",")}
    return "*" in tags or f'"{digest}"' in tags


def parse_digest(headers: Mapping[str, str]) -> str:
    """Return the hexadecimal SHA-256 from a ``Repr-Digest`` header, or raise `BadInput`."""
    try:
        for part in headers.get("repr-digest", "").split(","):
            name, _, value = part.strip().partition("=")
            if name.lower() == "sha-256":
                return base64.b64decode(value.strip(":"), validate=True).hex()
    except ValueError:
        pass
    raise BadInput("the response has no valid SHA-256 in its Repr-Digest header")
