"""Find out whether the advised pods of a hold-out push the held-out pods onto worse nodes.

If they do, the held-out pods are slower than pods are without a trial, and the difference between the arms is more
than the advice wins. Latency cannot show that, because it also changes with the traffic and with each release. So
this module compares *places*: a pod's place is its node, and the workloads that ran there when the pod started.

A ridge regression learns from the trial's scores how slow each place is. Without displacement, the pods from before
the trial have had places as slow as those of the held-out pods.
"""

from dataclasses import dataclass
from datetime import datetime
from math import sqrt
from typing import Final

import numpy as np
from duckdb import DuckDBPyConnection
from scipy.sparse import csr_array
from scipy.sparse.linalg import lsqr

from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import to_floats, to_ints
from featurestore.records.trials import Trial
from featurestore.store.tables.queries import query_arrow
from interference.trial.confidence_sequence import POD_TUNING


@dataclass(frozen=True, slots=True)
class _Method:
    """The numbers of the method.

    Attributes:
        max_pods: The number of latest pods that are read from the trial, and from before it.
        folds: Each pod of the trial is rated by a regression on the other folds, which does not know its score.
        penalty: The ridge penalty. A feature needs about this many pods to get half of its weight.
        even_spread_pods: An even spread over the nodes counts like this many pods from before the trial.
        separation_z: Standard errors by which the arms' places must differ. Otherwise, they do not explain the gain.
        min_loss: Displacement counts if it takes this share of the gain. Less is usually chance.
        margin_z: Standard errors that are taken off the lower limit. The margin is small, because a scheduler that
            displaces pods also spreads them much more evenly than the independent draws that the error assumes.
    """

    max_pods: int = 2000
    folds: int = 5
    penalty: float = 5.0
    even_spread_pods: int = 20
    separation_z: float = 1.0
    min_loss: float = 0.25
    margin_z: float = 0.5


_METHOD: Final = _Method()


@dataclass(frozen=True, slots=True)
class Displacement:
    """How much of the difference between the arms the held-out pods have lost, and how much is a gain.

    With half of the pods held out, a `share` of 0.5 means that they lost all that the advised pods won.

    Attributes:
        share: The part of the difference by which held-out pods are worse off than pods without a trial, up to 1.
        expected: The part that advising all pods would win, if the gain grows with the share of advised pods.
        proven: A lower limit of the part that both arms together have won already. The good nodes may be full.
    """

    share: float
    expected: float
    proven: float


_STAYS_FROM_PLACEMENTS = """
SELECT enrolment, workload, p.node, p.started, coalesce(p.ended, 'infinity') AS ended,
    p.decision IS NOT NULL AS is_patched
FROM (SELECT uid, coalesce(function, workload) AS workload, node, started, ended, decision FROM placements
    WHERE cluster = $cluster) AS p
LEFT JOIN (SELECT uid, enrolment FROM trial_pods WHERE trial = $trial) AS e USING (uid)
"""

# Windows may be imported without placements.
_STAYS_FROM_WINDOWS = """
SELECT enrolment, w.workload, w.node, w.started, w.ended, false AS is_patched FROM (
    SELECT pod, workload, node, min("time") AS started, max("time" + to_seconds(seconds)) AS ended FROM windows
    WHERE cluster = $cluster GROUP BY ALL
) AS w LEFT JOIN (
    SELECT DISTINCT enrolment, unnest([pod, e.namespace || '/' || pod]) AS pod
    FROM trial_enrolments AS e JOIN decisions ON decision = enrolment WHERE trial = $trial
) AS e USING (pod)
"""

# The role `even` is a copy of a pod of the trial. The copies take the nodes that their workload has used in turn.
_PLACES = """
WITH stays AS MATERIALIZED (FROM ({stays}) WHERE started <= $now AND workload IS NOT NULL), inside AS (
    SELECT arm AS role, workload, node, started, score FROM stays JOIN trial_scores ON unit = enrolment
    WHERE trial = $trial AND score IS NOT NULL AND "at" <= $now ORDER BY started DESC, unit LIMIT $max_pods
), earlier AS (
    SELECT 'earlier' AS role, workload, node, started, 0 FROM stays SEMI JOIN inside USING (workload)
    WHERE started < $started AND enrolment IS NULL AND NOT is_patched
    ORDER BY started DESC, workload, node LIMIT $max_pods
), used AS (
    SELECT workload, list(DISTINCT node ORDER BY node) AS nodes FROM (FROM inside UNION ALL FROM earlier) GROUP BY 1
), even AS (
    SELECT 'even' AS role, workload,
        nodes[1 + row_number() OVER (PARTITION BY workload ORDER BY started) % len(nodes)] AS node, started, 0
    FROM inside JOIN used USING (workload)
), pods AS MATERIALIZED (
    SELECT *, row_number() OVER (ORDER BY started, workload, node, role, score) - 1 AS pod
    FROM (FROM inside UNION ALL FROM earlier UNION ALL FROM even)
), neighbours AS (
    SELECT DISTINCT pod, p.workload, s.workload AS neighbour FROM pods AS p JOIN stays AS s USING (node)
    WHERE s.started <= p.started AND s.ended > p.started AND s.workload <> p.workload
), features AS (
    SELECT pod, unnest([['node', node], ['node', node, workload]]) AS name FROM pods
    UNION ALL
    SELECT pod, unnest([['beside', neighbour], ['beside', neighbour, workload]]) FROM neighbours
)
SELECT pod, role, score, dense_rank() OVER (ORDER BY name) - 1 AS feature FROM features JOIN pods USING (pod)
"""


def measure_displacement(con: DuckDBPyConnection, trial: Trial, now: datetime) -> Displacement | None:
    """Return the displacement among the pods that a hold-out has scored until `now`, or None if none is seen."""
    [[has_placements]] = con.execute("SELECT EXISTS (FROM trial_pods WHERE trial = ?)", [trial.id]).fetchall()
    query = _PLACES.format(stays=_STAYS_FROM_PLACEMENTS if has_placements else _STAYS_FROM_WINDOWS)
    values = {"trial": trial.id, "cluster": trial.cluster, "started": trial.started, "now": now}
    rows = query_arrow(con, query, values | {"max_pods": _METHOD.max_pods})
    pod = to_ints(rows["pod"], 0)
    _, first_rows = np.unique(pod, return_index=True)
    roles = rows["role"].to_numpy()[first_rows]
    is_held_out = roles == "held-out"
    is_advised = roles == "advised"
    if min(is_held_out.sum(), is_advised.sum()) < POD_TUNING.min_per_arm:
        return None
    places = csr_array((np.ones(len(pod)), (pod, to_ints(rows["feature"], 0))))
    slowness = _rate_places(places, to_floats(rows["score"])[first_rows], is_held_out | is_advised)
    return _compare(*(slowness[roles == role] for role in ("advised", "held-out", "earlier", "even")))


def _rate_places(places: csr_array, scores: Floats, is_scored: Mask) -> Floats:
    """Predict each pod's score from its place, with a regression that did not see the pod."""
    fold = np.cumsum(is_scored) % _METHOD.folds
    slowness = np.empty(len(fold))
    for number in range(_METHOD.folds):
        is_training = is_scored & (fold != number)
        target = scores[is_training] - scores[is_training].mean()
        weights = lsqr(places[is_training], target, damp=sqrt(_METHOD.penalty))[0]
        slowness[fold == number] = places[fold == number] @ weights
    return slowness


def _compare(advised: Floats, held_out: Floats, earlier: Floats, even: Floats) -> Displacement | None:
    """Compare the slowness of the places of the arms with that of the places without a trial."""
    gap = float(held_out.mean() - advised.mean())
    if gap <= _METHOD.separation_z * sqrt(held_out.var() / len(held_out) + advised.var() / len(advised)):
        return None
    n_outside = len(earlier) + _METHOD.even_spread_pods
    outside = (earlier.sum() + _METHOD.even_spread_pods * even.mean()) / n_outside
    share = float(held_out.mean() - outside) / gap
    advised_share = len(advised) / (len(advised) + len(held_out))
    if share < _METHOD.min_loss * advised_share:
        return None
    won = advised_share - share
    standard_error = sqrt(held_out.var() / len(held_out) + even.var() / n_outside) / gap
    return Displacement(
        share=min(share, 1.0),
        expected=max(won / advised_share, 0.0),
        proven=max(won - _METHOD.margin_z * standard_error, 0.0),
    )
