"""Write the lists of candidate clusters that result from placing hardware intents.

The format, called a partition document, is `{app: {"replication-count": n, "allow" | "deny": [clusters]}}`. A
partition is one application's set of candidate clusters.

An allow list admits only the listed names, and a deny list admits all others.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from rules.framework.result_combination import Combined

REPLICATION_COUNT: Final = "replication-count"


@dataclass(frozen=True, slots=True, eq=False)
class Partition:
    """The candidate clusters of one application, and how many of them it needs."""

    app: str
    combined: Combined
    count: int = 1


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
