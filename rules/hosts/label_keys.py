"""Keys of the labels and taints that enforce a stream job's host constraints.

Operator names and tokens can be too long for a label key, so keys contain their hash and values contain the name.
"""

import hashlib
import re
from typing import Final

LABEL_PREFIX: Final = "streams.ibm.com/"
JOB_LABEL: Final = f"{LABEL_PREFIX}job"
PE_LABEL: Final = f"{LABEL_PREFIX}pe"
#: Set by administrators. The value is the node's tag; pools with several tags use `tag_key` instead.
TAG_LABEL: Final = f"{LABEL_PREFIX}hostpool"
#: Administrators set this label to "true" on the nodes that pools with a size may take.
OFFERED_LABEL: Final = f"{LABEL_PREFIX}offered"
EXCLUSIVE_TAINT: Final = f"{LABEL_PREFIX}exclusive"
MEMBER_PREFIX: Final = f"{LABEL_PREFIX}hostpool-member."
HOSTNAME_LABEL: Final = "kubernetes.io/hostname"

_MAX_VALUE_LENGTH: Final = 63
_INVALID_VALUE_CHARS: Final = re.compile(r"[^A-Za-z0-9_.-]")
_INVALID_NAME_CHARS: Final = re.compile(r"[^a-z0-9.-]+")
_END_PADDING: Final = {"_": "u", ".": "d", "-": "d"}


def digest(value: str) -> str:
    """Return the SHA-1 of a UTF-8 string as 40 upper-case hex digits."""
    return hashlib.sha1(value.encode(), usedforsecurity=False).hexdigest().upper()


def colocation_key(token: str) -> str:
    """Return the label key of the pods that must share a node because they all declare `hostColocation(token)`."""
    return f"{LABEL_PREFIX}hostcolocation.{digest(token)}"


def exlocation_key(token: str) -> str:
    """Return the label key of the pods that must run apart because they all declare `hostExlocation(token)`."""
    return f"{LABEL_PREFIX}hostexlocation.{digest(token)}"


def isolation_key(operator: str) -> str:
    """Return the label key of the pods that must not share a node with this `hostIsolation` stream operator."""
    return f"{LABEL_PREFIX}hostisolation.{digest(operator)}"


def group_key(tokens: tuple[str, ...]) -> str:
    """Return the label key shared by all pods that a chain of `hostColocation` tokens puts on one node."""
    return f"{LABEL_PREFIX}hostcolocation-group.{digest(chr(0).join(tokens))}"


def member_key(job: str, pool: str, index: int | None = None) -> str:
    """Return the label key that marks the nodes of a stream job's host pool, or only its node at position `index`."""
    return f"{MEMBER_PREFIX}{digest(f'{job}/{pool}' if index is None else f'{job}/{pool}/{index}')}"


def tag_key(name: str) -> str:
    """Return the key of the node label that marks one host tag, for host pools that select nodes by several tags."""
    return f"{TAG_LABEL}.{name}"


def isolation_value(operator: str) -> str:
    """Convert an operator name to a valid label value of at most 63 characters.

    `::` becomes `.`, and other invalid characters become `-`. A label value must start and end with a letter or
    digit, so a `_` at either end is padded with `u`, and a `.` or `-` with `d`.
    """
    value = _INVALID_VALUE_CHARS.sub("-", operator.replace("::", "."))[:_MAX_VALUE_LENGTH]
    first = _END_PADDING.get(value[:1], "")
    last = _END_PADDING.get(value[-1:], "")
    return f"{first}{value[: _MAX_VALUE_LENGTH - len(first) - len(last)]}{last}"


def pod_name(job: str, pe: int | str) -> str:
    """Return the deterministic, valid name of the pod that runs one PE."""
    return _INVALID_NAME_CHARS.sub("-", f"{job}-{pe}".lower()).strip("-.")
