"""Find rollouts from the names and lifetimes of pods.

A pod of a ReplicaSet is named after its owner, whose name ends with the hash of the pod template. That hash is the
*revision*. The pods of a StatefulSet or a DaemonSet have none in their names, so their rollouts are not found.
"""

from collections.abc import Iterable
from typing import NamedTuple

from pipeline.objects.workloads import read_template_hash


class Rollout(NamedTuple):
    """The start of a new revision's first pod in epoch seconds, and the revision that ran until then."""

    start_s: float
    revision: str
    previous: str


def list_rollouts(pods: Iterable[tuple[str, float, float]]) -> list[Rollout]:
    """Return a workload's rollouts and rollbacks in time order, given each pod's name, start and end."""
    ordered = sorted(pods, key=lambda pod: pod[1])
    rollouts = []
    ends: dict[str, float] = {}
    for name, start_s, end_s in ordered:
        revision = read_template_hash(name)
        if not revision:
            continue
        previous = max(ends, key=ends.__getitem__, default=revision)
        # The pods that exist at the start of the history may have any age.
        is_running = start_s <= ends.get(revision, ordered[0][1])
        if revision != previous and not is_running:
            rollouts.append(Rollout(start_s, revision, previous))
        ends[revision] = max(end_s, ends.get(revision, end_s))
    return rollouts
