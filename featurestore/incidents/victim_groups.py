"""Divides the harm of one shortage among its causes.

The growth is measured while the victims suffered, and weighed against their requests. Each namespace is therefore
examined by itself, so that one tenant's pods do not decide who has harmed another's.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence

from featurestore.incidents.accounting import UsageGrowth, UsageLedger
from featurestore.incidents.blame import SUSPECT_SHARE, exclude_takers, list_candidates, list_growers
from featurestore.incidents.victims import Episode, PodHarm
from pipeline.workload_names import WorkloadName

MeasureGrowth = Callable[[Episode, UsageLedger, Sequence[PodHarm]], tuple[UsageLedger, UsageGrowth]]


def group_harms(
    episode: Episode, ledger: UsageLedger, harms: Sequence[PodHarm], measure_growth: MeasureGrowth
) -> list[list[PodHarm]]:
    """Group the harm of the namespaces for which the same workloads took the resource, alone and together.

    A namespace in which only those workloads suffered is left out, unless there is no other.
    """
    by_namespace = defaultdict(list)
    for harm in harms:
        workload = episode.timeline.pods[harm.row].workload
        by_namespace[WorkloadName.parse(workload).namespace].append(harm)
    if len(by_namespace) <= 1:
        return list(by_namespace.values())

    def find_candidates(group: Sequence[PodHarm]) -> frozenset[str] | None:
        own_episode = episode.for_victims(group)
        own_ledger, growth = measure_growth(own_episode, ledger, group)
        growers = list_growers(own_episode, own_ledger, growth, SUSPECT_SHARE)
        victims = exclude_takers(own_episode, group, growers)
        return list_candidates(own_episode, victims, growers) if victims else None

    agreeing = defaultdict(list)
    for of_namespace in by_namespace.values():
        candidates = find_candidates(of_namespace)
        if candidates is not None:
            agreeing[candidates].append(of_namespace)
    groups = []
    for candidates in sorted(agreeing, key=len):
        joined = [harm for of_namespace in agreeing[candidates] for harm in of_namespace]
        groups += [joined] if find_candidates(joined) == candidates else agreeing[candidates]
    return groups or [list(harms)]
