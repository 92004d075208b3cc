"""The parts of a workload's name."""

import re
from collections.abc import Callable
from typing import Final, NamedTuple, Self

#: What a team sees instead of a name that it may not know.
FOREIGN_WORKLOAD: Final = "a workload of another namespace"
#: Prefix of a consistent region's name. It cannot clash with a function, because namespaces contain no colon.
REGION_PREFIX: Final = "regions:"
#: The last part of the name that stands for the action pods whose function is unknown.
UNIDENTIFIED_ACTIONS: Final = "(unidentified-actions)"
#: Matches a name with a namespace in a sentence.
NAME_IN_TEXT: Final = re.compile(r"(?<![\w.-])[\w.-]++(?:/[\w.-]*\w){1,2}")
#: What controllers add to their name: an ordinal, or hashes without vowels.
_GENERATED_SUFFIX: Final = r"(-\d+|(-[b-df-hj-np-tv-z2-9]{5,10}){0,2})"
#: The kinds that own pods, with the short names that kubectl accepts for them.
_SHORT_KINDS: Final = {
    "deployment": "deploy",
    "statefulset": "sts",
    "daemonset": "ds",
    "replicaset": "rs",
    "replicationcontroller": "rc",
    "cronjob": "cj",
    "job": "job",
    "pod": "po",
    "rollout": "ro",
    "service": "ksvc",
}
#: Each of those kinds by its singular, its plural and its short name.
KIND_SPELLINGS: Final = {each: kind for kind, short in _SHORT_KINDS.items() for each in (kind, f"{kind}s", short)}


class WorkloadName(NamedTuple):
    """A name of the form ``namespace/kind/name``, ``namespace/name`` or ``name``. Missing parts are empty.

    Collectors write the kind in lower case. For an OpenWhisk function, the package takes the place of the kind.
    """

    namespace: str
    kind: str
    name: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Split a name. Any text is accepted, because imported workloads can have any name."""
        prefix, _, name = text.rpartition("/")
        namespace, _, kind = prefix.partition("/")
        return cls(namespace, kind, name)

    @property
    def without_kind(self) -> str:
        """The short spelling, such as ``shop/checkout``."""
        return str(self._replace(kind=""))

    def __str__(self) -> str:
        return "/".join(part for part in self if part)


def respell_kind(kind: str) -> str:
    """Spell a kind as collectors do: ``Deployment``, ``deploy`` and ``deployments.v1.apps`` are ``deployment``."""
    return KIND_SPELLINGS.get(kind.lower().partition(".")[0], kind.lower())


def respell_name(name: str) -> str:
    """Apply `respell_kind` to ``namespace/kind/name``. Other names are returned unchanged."""
    parts = WorkloadName.parse(name)
    if not parts.kind:
        return name
    return str(parts._replace(kind="pods" if parts.name == UNIDENTIFIED_ACTIONS else respell_kind(parts.kind)))


def may_be_same(workload: str, imported: str) -> bool:
    """Return whether an imported name, such as ``Cart`` or ``deploy/cart``, may mean ``shop/deployment/cart``.

    A name of another namespace, or of another known kind, does not. A ReplicaSet's or a pod's stands for its owner's.
    """
    own = WorkloadName.parse(workload)
    other = WorkloadName.parse(imported.lower())
    kind = respell_kind(other.kind)
    if not kind and respell_kind(other.namespace) == own.kind:  # as kubectl get -o name prints it
        return other.name == own.name
    if other.namespace not in ("", own.namespace):
        return False
    if kind in ("replicaset", "pod") and own.kind != "pod":
        return re.fullmatch(rf"{re.escape(own.name)}{_GENERATED_SUFFIX}", other.name) is not None
    return other.name == own.name and (kind == own.kind or kind not in _SHORT_KINDS)


def replace_names(text: str, rename: Callable[[str], str]) -> str:
    """Apply a function to each workload's name in a sentence."""
    return NAME_IN_TEXT.sub(lambda match: rename(match[0]), text)


def region_function_name(namespace: str, stream_job: str, region: int) -> str:
    """Return the name under which the interference model treats a stream job's consistent region as a function."""
    return f"{REGION_PREFIX}{namespace}/{stream_job}/{region}"


def name_run(pod: str) -> str:
    """Return the scheduled minute in the name of a CronJob's pod, which all pods of one run share, or ""."""
    minutes = re.findall(r"-([0-9]{8})(?=-)", pod)
    return minutes[-1] if minutes else ""
