"""Divides the harm of one shortage among its causes.

One shortage can have several culprits: a burst slows one service for ten minutes, and a backup then slows another
for an hour. The growth is therefore measured for each victim by itself, while it suffered and against its requests.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence

from diagnosis.incidents.culprits.accounting import UsageGrowth, UsageLedger
from diagnosis.incidents.culprits.blame import SUSPECT_SHARE, exclude_consumers, list_accusable, list_consumers
from diagnosis.incidents.victims import Episode, PodHarm

MeasureGrowth = Callable[[Episode, UsageLedger, Sequence[PodHarm]], tuple[UsageLedger, UsageGrowth]]


def group_harms(
    episode: Episode, ledger: UsageLedger, harms: Sequence[PodHarm], measure_growth: MeasureGrowth
) -> list[list[PodHarm]]:
    """Group the harm of the victims for which the same workloads took the resource, alone and together.

    A victim that took the resource itself is left out, unless there is no other. If the others only waited, its
    replicas that answered more slowly are a group of their own, because that may be most of the harm.
    """
    by_workload = defaultdict(list)
    for harm in harms:
        workload = episode.timeline.pods[harm.row].workload
        by_workload[workload].append(harm)
    if len(by_workload) <= 1:
        return list(by_workload.values())

    def find_accusable(group: Sequence[PodHarm]) -> frozenset[str] | None:
        own_episode = episode.for_victims(group)
        own_ledger, growth = measure_growth(own_episode, ledger, group)
        consumers = list_consumers(own_episode, own_ledger, growth, SUSPECT_SHARE)
        victims = exclude_consumers(own_episode, group, consumers)
        return list_accusable(own_episode, victims, consumers) if victims else None

    agreeing = defaultdict(list)
    takers = []
    for of_workload in by_workload.values():
        accusable = find_accusable(of_workload)
        if accusable is not None:
            agreeing[accusable].append(of_workload)
        elif sum(harm.is_linked and harm.slow.any() for harm in of_workload) > 1:
            takers.append(of_workload)
    groups = []
    for accusable in sorted(agreeing, key=len):
        joined = [harm for of_workload in agreeing[accusable] for harm in of_workload]
        groups += [joined] if find_accusable(joined) == accusable else agreeing[accusable]
    if not groups:
        return [list(harms)]
    have_only_waited = not any(
        harm.casualties or (harm.slow | harm.failing).any() for each in groups for harm in each
    )
    return groups + takers if have_only_waited else groups
