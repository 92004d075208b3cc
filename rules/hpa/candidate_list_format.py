"""Read and write the lists of candidate clusters that result from placing hardware intents.

The format, called a partition document, is `{app: {"replication-count": n, "allow" | "deny": [clusters]}}`. A
partition is one application's set of candidate clusters.

An allow list admits only the listed names, and a deny list admits all others. With application names in the lists and
no count, the same format describes which applications may share a cluster.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

import numpy as np

from pipeline.errors import BadInput
from rules.framework.result_combination import Candidates, Combined

REPLICATION_COUNT: Final = "replication-count"
ListKind = Literal["allow", "deny"]
_LIST_KINDS: Final[tuple[ListKind, ...]] = ("allow", "deny")


@dataclass(frozen=True, slots=True, eq=False)
class Partition:
    """The candidate clusters of one application, and how many of them it needs."""

    app: str
    combined: Combined
    count: int = 1


@dataclass(frozen=True, slots=True)
class SharingRule:
    """An allow or deny list of the other applications that `app` may share a cluster with."""

    app: str
    allow: bool
    apps: frozenset[str]

    def admits(self, other: str) -> bool:
        """Return whether this rule lets `app` share a cluster with `other`."""
        return (other in self.apps) is self.allow


def render_partition(partition: Partition, clusters: Sequence[str]) -> dict[str, Any]:
    """Format an application's candidate clusters as a JSON allow list or deny list.

    If scores differ, the result is an allow list with the best cluster first. Otherwise it is the shorter of the two
    lists, or the allow list on a tie. An empty deny list counts as one name, so a single cluster is listed
    explicitly.
    """
    best = partition.combined.order
    scores = partition.combined.scores[best]
    rendered: dict[str, Any] = {REPLICATION_COUNT: partition.count}
    if (scores == scores[:1]).all() and max(1, len(clusters) - len(best)) < len(best):
        rest = np.ones(len(clusters), dtype=np.bool_)
        rest[best] = False
        rendered["deny"] = [clusters[number] for number in np.flatnonzero(rest).tolist()]
    else:
        rendered["allow"] = [clusters[number] for number in best.tolist()]
    return rendered


def parse_candidates(document: Mapping[str, Any], clusters: Sequence[str]) -> dict[str, tuple[int, Candidates]]:
    """Parse each application's replication count and cluster set. Unknown cluster names are ignored.

    Raises:
        BadInput: If an entry is malformed.
    """
    index = {name: position for position, name in enumerate(clusters)}
    result = {}
    for app, entry in document.items():
        list_kind, names = _parse_name_list(app, entry, (REPLICATION_COUNT,))
        count = entry.get(REPLICATION_COUNT, 1)
        if not isinstance(count, int) or isinstance(count, bool) or count < 1:
            raise BadInput(f"{app}: {REPLICATION_COUNT}: {count!r} is not a positive integer")
        ids = (index[name] for name in names if name in index)
        result[app] = (count, Candidates.from_ids(list_kind == "allow", ids, len(clusters)))
    return result


def parse_sharing_rules(document: Mapping[str, Any]) -> tuple[SharingRule, ...]:
    """Parse which applications may share a cluster. Raises `BadInput` for a malformed entry."""
    parsed = ((app, *_parse_name_list(app, entry, ())) for app, entry in document.items())
    return tuple(SharingRule(app, list_kind == "allow", frozenset(names)) for app, list_kind, names in parsed)


def _parse_name_list(app: str, entry: Any, extra_fields: tuple[str, ...]) -> tuple[ListKind, list[str]]:
    if not isinstance(entry, Mapping):
        raise BadInput(f"{app}: must be an object with allow or deny")
    for field in entry:
        if field not in (*_LIST_KINDS, *extra_fields):
            raise BadInput(f"{app}: {field}: no such field")
    present = [list_kind for list_kind in _LIST_KINDS if list_kind in entry]
    if len(present) != 1:
        raise BadInput(f"{app}: set exactly one of allow and deny")
    names = entry[present[0]]
    if not isinstance(names, (list, tuple)) or not all(isinstance(name, str) for name in names):
        raise BadInput(f"{app}: {present[0]}: must be a list of names")
    return present[0], list(names)
