"""Names the best nodes for a pod of a service or a Job, without making its workload less available.

kube-scheduler gives the most preferred node its full affinity score, which outweighs its own spreading. The webhook
also knows less than the scheduler: its view lags, and it does not see what its other replicas admit. So:

- A node that has its share of the replicas is not named.
- Unless every zone has a replica to spare, the best node of each zone gets nearly the same weight. The scheduler's
  spreading then chooses the zone.
- Once a few unbound pods were sent to the best node, the rest of the burst is left to the scheduler.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np

from featurestore.array_types import Floats, Ids, Mask
from rules.affinity.ranking_terms import Ranking, count_scored_nodes, prefer_node
from rules.affinity.replica_spreading import ZONE, Spreading
from rules.framework.request import Request
from rules.framework.result_combination import Combined, Indices
from rules.view.view import View

#: The weights of the best nodes, and the same for a cluster of which the scheduler scores only a sample.
_WEIGHTS: Final = (100, 40, 15)
_SAMPLED_WEIGHTS: Final = (*_WEIGHTS, 6, 2, 1)
#: No node is named unless the worst one adds this much more time than the best.
_MIN_GAIN: Final = 0.02
#: A node has its share of the replicas if it has one in this many.
_SHARE: Final = 5
#: With this many unbound pods on the best node, no node is named.
_MAX_UNBOUND: Final = 4
#: The weight by which a zone's node trails that of a better zone. One replica in a zone outweighs two such steps.
_ZONE_STEP: Final = 5
#: A new pod may replace one whose deletion the view lacks, so a zone with fewer replicas may be empty by now.
_MIN_IN_ZONE: Final = 2


def prefer_best_nodes(
    request: Request, view: View, combined: Combined, spreadings: Sequence[Spreading], is_suitable: Mask
) -> Ranking | None:
    """Return terms for the best nodes and the node on which the pod is expected, or None to name no node.

    Args:
        request: The pod.
        view: The cluster.
        combined: The ranked nodes. There must be at least one.
        spreadings: How the scheduler spreads the pod's replicas.
        is_suitable: The nodes that may be named, shape (n_nodes,).
    """
    order = combined.order
    if combined.sorted_scores[-1] * (1.0 + _MIN_GAIN) >= combined.sorted_scores[0]:
        return None
    bound = spreadings[0].count_replicas(request.pod, view) if spreadings else np.zeros(len(view.nodes))
    replicas = bound.astype(np.float64)
    unbound = np.zeros(len(view.nodes))
    for (workload, node), count in view.pods.assumed.items():
        unbound[node] += count
        replicas[node] += count * (workload == request.identity.function)
    if spreadings:
        is_suitable = is_suitable & (replicas < (replicas.sum() + 1) / min(_SHARE, len(order)))
    candidates = order[is_suitable[order]]
    if not len(candidates) or combined.scores[candidates[0]] <= combined.sorted_scores[-1]:
        return None

    is_sampled = count_scored_nodes(len(view.nodes)) < len(view.nodes)
    zones = view.nodes.domains(ZONE) + 1
    available = np.unique(zones[order])
    by_zone = next((spreading for spreading in spreadings if spreading.topology_key == ZONE), None)
    is_at_risk = by_zone is not None and len(available) > 1
    if by_zone is not None and not by_zone.declared:
        is_at_risk &= np.bincount(zones, bound)[available].min() < _MIN_IN_ZONE
    if is_at_risk:
        ranking = _prefer_each_zone(view, candidates, zones, len(available), replicas)
    else:
        best = zip(candidates.tolist(), _SAMPLED_WEIGHTS if is_sampled else _WEIGHTS, strict=False)
        ranking = Ranking(tuple(prefer_node(view.nodes.names[node], weight) for node, weight in best), candidates[:1])
    return None if ranking is None or unbound[ranking.top[0]] >= _MAX_UNBOUND else ranking


def _prefer_each_zone(view: View, candidates: Indices, zones: Ids, n_zones: int, replicas: Floats) -> Ranking | None:
    """Give nearly equal weights to the best node of each zone. Expect the pod in the zone with fewest replicas."""
    best = candidates[np.sort(np.unique(zones[candidates], return_index=True)[1])]
    # A scheduler that scores a sample could see the node of a full zone, and miss that of an empty one.
    if len(best) < n_zones or count_scored_nodes(len(view.nodes)) < len(view.nodes):
        return None
    in_zone = np.bincount(zones, replicas)
    best = best[np.argsort(in_zone[zones[best]] > 0, kind="stable")]  # Zones without a replica come first.
    weights = _WEIGHTS[0] - _ZONE_STEP * np.minimum(np.arange(len(best)), 2)
    names = (view.nodes.names[node] for node in best.tolist())
    return Ranking(tuple(map(prefer_node, names, weights.tolist())), best[[in_zone[zones[best]].argmin()]])
