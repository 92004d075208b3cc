"""Where any load hurts, choose the terms that the webhook may add, by the plan's forecast.

The scheduler scales the score for anti-affinity to its full range, so a term of any weight overrules the balancing of
requests. A pod that avoids a culprit then joins other pods, whose load hurts as well.

- For a slowdown that follows the load, a term pays only if the requests hide much of the culprit's load. The culprits
  are ranked by this *hidden load*, and the forecast must show a gain for the terms against the first 1, 2, 4 or more.
- Any other slowdown, such as one through a disk, keeps its terms unless the forecast shows a loss.
- Kills, errors, other incidents and functions always keep their terms.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import numpy as np

from diagnosis.facts.cluster_load import ClusterLoad
from featurestore.array_types import Floats
from featurestore.records.findings import NoisyNeighbour
from featurestore.records.load_curves import TermChoice, follows_load
from featurestore.records.verdicts import Reason
from rules.affinity.pod_terms import harms_to_weights
from rules.remedies.model.cluster import POLICY
from rules.remedies.model.forecast import TermWeights, runs_on_every_node
from rules.remedies.options.rebalance import build_forecast
from rules.remedies.state import PlanState, is_disruptive
from rules.view.function_arrays import INCIDENT_WEIGHT

#: A gain counts after this many standard errors have been subtracted.
_STANDARD_ERRORS: Final = 2.0


def choose_terms(state: PlanState, load: ClusterLoad, functions: Collection[str] = ()) -> TermChoice:
    """Return the terms that are expected to help the cluster as a whole.

    The forecast assumes the default policy, with terms across all namespaces.
    """
    placed = {name for name in load.workloads if not runs_on_every_node(name)}
    pairs = [pair for pair in state.findings.supported if placed.issuperset(_name_sides(pair))]
    pairs = [pair for pair in pairs if _estimate_harm(pair) >= POLICY.min_slowdown]
    exempt = {_name_sides(pair) for pair in pairs if pair.victim in functions or _is_exempt(pair, load)}
    kept = [pair for pair in pairs if _name_sides(pair) in exempt]
    judged = [pair for pair in pairs if _name_sides(pair) not in exempt]
    if not judged:
        return TermChoice()
    of_load = [pair for pair in judged if _follows_load(pair, load)]
    of_others = [pair for pair in judged if not _follows_load(pair, load)]
    other_slowdowns = {_name_sides(pair): _estimate_harm(pair) for pair in of_others}
    forecast = build_forecast(state, load)

    def predict_gains(additions: Sequence[Sequence[NoisyNeighbour]]) -> Floats:
        """Return the gain of adding each group of pairs to the kept ones, shape (n_groups, n_orders)."""
        term_sets = [_weigh_terms([*kept, *added]) for added in ((), *additions)]
        slowdowns = forecast.predict_with_terms(term_sets, other_slowdowns)
        gains: Floats = slowdowns[0] - slowdowns[1:]
        return gains

    withheld: list[tuple[str, str]] = []
    if culprits := sorted({pair.aggressor for pair in of_others}):
        groups = [_select_pairs(of_others, [name]) for name in culprits]
        for group, gains in zip(groups, predict_gains(groups), strict=True):
            if _bound_from_below(-gains) > 0:
                withheld += map(_name_sides, group)
            else:
                kept += group

    avoided: list[str] = []
    if choices := _list_choices({pair.aggressor for pair in of_load}, load):
        groups = [_select_pairs(of_load, choice) for choice in choices]
        best_gain = 0.0
        for choice, gain in zip(choices, map(_bound_from_below, predict_gains(groups)), strict=True):
            # Terms that change no placement are kept. The sample of a large cluster may lack their pods.
            if gain >= best_gain:
                best_gain = gain
                avoided = choice
    return TermChoice(avoided_culprits=sorted(avoided), withheld_pairs=sorted(withheld))


def _bound_from_below(gains: Floats) -> float:
    """Return the gain on which one can count, given that of each order."""
    error = gains.std(ddof=1) / np.sqrt(len(gains))
    # If two workloads seldom meet, their terms win much in a few orders and lose in none.
    return float(max(gains.mean() - _STANDARD_ERRORS * error, gains.min()))


def _name_sides(pair: NoisyNeighbour) -> tuple[str, str]:
    return pair.victim, pair.aggressor


def _select_pairs(pairs: Iterable[NoisyNeighbour], culprits: Collection[str]) -> list[NoisyNeighbour]:
    return [pair for pair in pairs if pair.aggressor in culprits]


def _estimate_harm(pair: NoisyNeighbour) -> float:
    """Return the slowdown from which the rule ``interference`` derives the weight of a term."""
    if pair.reason == Reason.REPEATED_INCIDENTS:
        return INCIDENT_WEIGHT
    return (pair.slowdown or 0.0) * (pair.probability or 1.0)


def _follows_load(pair: NoisyNeighbour, load: ClusterLoad) -> bool:
    return follows_load(pair.victim, pair.signal, pair.resource, load.curves)


def _is_exempt(pair: NoisyNeighbour, load: ClusterLoad) -> bool:
    """Return whether a pair's harm is one that the forecast cannot weigh."""
    is_unmeasured = pair.reason == Reason.REPEATED_INCIDENTS and not _follows_load(pair, load)
    return is_disruptive(pair) or is_unmeasured


def _list_choices(culprits: Collection[str], load: ClusterLoad) -> list[list[str]]:
    """Return the 1, 2, 4 and so on with the most hidden load, and at last all of them."""
    ranked = _sort_by_hidden_load(culprits, load)
    counts = [2**power for power in range(len(ranked).bit_length())]
    return [ranked[:count] for count in sorted({*counts, len(ranked)}) if count]


def _sort_by_hidden_load(workloads: Collection[str], load: ClusterLoad) -> list[str]:
    """Sort by the cores that a pod uses beyond what pods with the same request typically use, the most first."""
    usage = np.bincount(load.workload, load.cores) / np.bincount(load.workload)
    requested = load.requests[load.workload].sum()
    usage_per_request = load.cores.sum() / requested if requested else 0.0
    hidden = dict(zip(load.workloads, usage - usage_per_request * load.requests, strict=True))
    return sorted(workloads, key=lambda name: (-hidden[name], name))


def _weigh_terms(pairs: Sequence[NoisyNeighbour]) -> TermWeights:
    """Give both sides of each pair a term, as the rule ``interference`` does."""
    pairs_of = defaultdict(list)
    for pair in sorted(pairs, key=_estimate_harm, reverse=True):
        pairs_of[pair.victim].append(pair)
        pairs_of[pair.aggressor].append(pair)
    return {name: harms_to_weights(_sum_harms(name, own[: POLICY.max_pairs])) for name, own in pairs_of.items()}


def _sum_harms(workload: str, pairs: Iterable[NoisyNeighbour]) -> dict[str, float]:
    harms = defaultdict[str, float](float)
    for pair in pairs:
        other = pair.aggressor if pair.victim == workload else pair.victim
        harms[other] += _estimate_harm(pair)
    return harms
