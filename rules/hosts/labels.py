"""Keys and values of labels and taints: hashes where a name may be too long, the name itself as the value."""

import hashlib
import re
from typing import Final

LABEL_PREFIX: Final = "streams.ibm.com/"
JOB_LABEL: Final = f"{LABEL_PREFIX}job"
PE_LABEL: Final = f"{LABEL_PREFIX}pe"
#: Tags are the administrator's: this key with the tag as value, or, for pools of several tags, a key for each.
TAG_LABEL: Final = f"{LABEL_PREFIX}hostpool"
EXCLUSIVE_TAINT: Final = f"{LABEL_PREFIX}exclusive"
MEMBER_PREFIX: Final = f"{LABEL_PREFIX}hostpool-member."
HOSTNAME_LABEL: Final = "kubernetes.io/hostname"

_MAX_VALUE_LENGTH: Final = 63
_INVALID_VALUE_CHARS: Final = re.compile(r"[^A-Za-z0-9_.-]")
_INVALID_NAME_CHARS: Final = re.compile(r"[^a-z0-9.-]+")
_END_PADDING: Final = {"_": "u", ".": "d", "-": "d"}


def digest(value: str) -> str:
    """Return the SHA-1 of the bare value in UTF-8: 40 hex digits, upper case."""
    return hashlib.sha1(value.encode(), usedforsecurity=False).hexdigest().upper()


def colocation_key(token: str) -> str:
    """Return the key of pods that say ``hostColocation(token)``."""
    return f"{LABEL_PREFIX}hostcolocation.{digest(token)}"


def exlocation_key(token: str) -> str:
    """Return the key of pods that say ``hostExlocation(token)``."""
    return f"{LABEL_PREFIX}hostexlocation.{digest(token)}"


def isolation_key(operator: str) -> str:
    """Return the key of the pods that the isolated *operator* keeps away from."""
    return f"{LABEL_PREFIX}hostisolation.{digest(operator)}"


def group_key(tokens: tuple[str, ...]) -> str:
    """Return the key of the members of a transitive colocation group, which its sorted *tokens* name."""
    return f"{LABEL_PREFIX}hostcolocation-group.{digest(chr(0).join(tokens))}"


def member_key(job: str, pool: str, index: int | None = None) -> str:
    """Return the key of a pool's nodes, or of the one that is its host *index*."""
    return f"{MEMBER_PREFIX}{digest(f'{job}/{pool}' if index is None else f'{job}/{pool}/{index}')}"


def tag_key(name: str) -> str:
    """Return the key of a node's tag where a pool has several."""
    return f"{TAG_LABEL}.{name}"


def isolation_value(operator: str) -> str:
    """Return the label value for an isolated operator: cut to 63, then its ends mended within them.

    Brackets become ``-`` and ``::`` a dot; at either end ``_`` is mended by ``u``, ``.`` and ``-`` by ``d``.
    """
    value = _INVALID_VALUE_CHARS.sub("-", operator.replace("::", "."))[:_MAX_VALUE_LENGTH]
    first, last = _END_PADDING.get(value[:1], ""), _END_PADDING.get(value[-1:], "")
    return f"{first}{value[: _MAX_VALUE_LENGTH - len(first) - len(last)]}{last}"


def pod_name(job: str, pe: int | str) -> str:
    """Return the name of the pod of *pe*, the same each time, in the letters that names have."""
    return _INVALID_NAME_CHARS.sub("-", f"{job}-{pe}".lower()).strip("-.")
