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
    """Group the harm of the namespaces for which the same workloads took the resource.

    A namespace in which only those workloads suffered is left out, unless there is no other.
    """
    by_namespace = defaultdict(list)
    for harm in harms:
        workload = episode.timeline.pods[harm.row].workload
        by_namespace[WorkloadName.parse(workload).namespace].append(harm)
    if len(by_namespace) <= 1:
        return list(by_namespace.values())
    groups = defaultdict[frozenset[str], list[PodHarm]](list)
    for of_namespace in by_namespace.values():
        own_episode = episode.for_victims(of_namespace)
        own_ledger, growth = measure_growth(own_episode, ledger, of_namespace)
        growers = list_growers(own_episode, own_ledger, growth, SUSPECT_SHARE)
        if victims := exclude_takers(own_episode, of_namespace, growers):
            groups[list_candidates(own_episode, victims, growers)] += of_namespace
    return [groups[candidates] for candidates in sorted(groups, key=len)] or [list(harms)]
