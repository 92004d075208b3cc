"""Answer why one service was slow: split the time that it lost into causes, and rank the suspects."""

from datetime import datetime
from typing import NamedTuple

import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Ints, Mask
from featurestore.finding_records import Breakdown, Suspect
from featurestore.services.cluster_fit import ClusterFit
from featurestore.services.pair_table import BLAMED
from featurestore.services.types import CPU_LIMIT, OVERCOMMITTED, OWN_LOAD, RESOURCES, SHARED_BACKEND
from featurestore.verdicts import PairStatus, Signal, Verdict

#: A neighbour without an estimate is a suspect if its activity rose this much, and this closely with the latency.
_MIN_RISE, _MIN_CORRELATION = 0.2, 0.2
_MAX_SUSPECTS = 5


class Question(NamedTuple):
    """Asks why a workload was slow from `since` on or, without `since`, slower than at its best times."""

    workload: str
    since: datetime | None = None


def explain_latency(cluster: ClusterFit, pairs: pd.DataFrame, question: Question) -> Breakdown | None:
    """Compare a service's latency in a period with that before it, given the estimates of all pairs.

    Returns:
        The breakdown, or None if the service has no latency in the period or before it.
    """
    panel = cluster.panel
    code = panel.workloads.index(question.workload) if question.workload in panel.workloads else -1
    if code not in cluster.fits or (signal := cluster.candidates[code][0]) is None or signal.name != Signal.LATENCY:
        return None
    rows = signal.rows
    requests = panel.requests[rows].astype(np.float64)
    latency = panel.latency_sum[rows].astype(np.float64)
    if question.since is None:
        totals = pd.DataFrame({"latency": latency, "requests": requests}).groupby(panel.window[rows]).transform("sum")
        mean = (totals["latency"] / totals["requests"]).to_numpy()
        is_inside = np.ones(len(rows), bool)
        is_reference = mean <= np.quantile(mean, 0.25)
    else:
        is_inside = panel.window_start[panel.window[rows]] + panel.window_s / 2 >= question.since.timestamp()
        is_reference = ~is_inside
    if not is_inside.any() or not is_reference.any():
        return None

    def measure_loss(slowness: Floats) -> float:
        excess = slowness - np.average(slowness[is_reference], weights=requests[is_reference])
        return max(float(latency[is_inside] @ -np.expm1(-excess[is_inside])), 0.0)

    effects, suspects = _estimate_neighbours(cluster, pairs, rows, signal.response, is_inside, is_reference)
    suspects["lost_s"] = [measure_loss(np.log1p(effects[name].to_numpy())) for name in suspects.index]
    # An aggressor that was quieter than before must not cancel the loss to another one.
    effects = effects[suspects.index[suspects["lost_s"] > 0]]
    fitted = pd.DataFrame(cluster.fits[code].parts, cluster.signals[code].rows)
    # The fit left out the periods of slow nodes.
    fitted = fitted.reindex(rows).fillna(fitted.mean())
    losses = {
        "neighbours": measure_loss(np.log1p(effects.sum(axis=1).to_numpy())),
        "slow_node": measure_loss(cluster.slow_nodes[panel.node[rows], panel.window[rows]]),
        **{
            name: measure_loss(fitted[name].to_numpy())
            for name in (OVERCOMMITTED, CPU_LIMIT, OWN_LOAD, SHARED_BACKEND)
        },
    }
    usual_s, mean_s = (latency[mask].sum() / requests[mask].sum() for mask in (is_reference, is_inside))
    total = max((mean_s - usual_s) * requests[is_inside].sum(), 0.0)
    ranked = suspects[(suspects["lost_s"] > 0) | (suspects["score"] > 0)].sort_values(
        ["lost_s", "score"], ascending=False
    )
    return Breakdown(
        workload=question.workload,
        since=question.since,
        mean_latency_s=float(mean_s),
        usual_latency_s=float(usual_s),
        lost_s=losses | {"unexplained": float(max(total - sum(losses.values()), 0.0))},
        suspects=[
            Suspect(
                str(name),
                row["node"],
                row["rise"],
                row["lost_s"],
                None if np.isnan(row["probability"]) else row["probability"],
                Verdict(row["verdict"]),
            )
            for name, row in ranked.head(_MAX_SUSPECTS).iterrows()
        ],
    )


def _estimate_neighbours(
    cluster: ClusterFit, pairs: pd.DataFrame, rows: Ints, response: Floats, is_inside: Mask, is_reference: Mask
) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the slowdown by each likely aggressor in each row, and the evidence on each neighbour, both by name.

    The evidence is the `probability` of the pair, the `node` on which its activity rose most, that `rise`, and a
    `score` for how well the rise coincides with the latency.
    """
    panel = cluster.panel
    nearby = cluster.activity.measure_exposure(rows)
    names = [panel.workloads[code] for code in nearby.workload]
    own = pairs[pairs["victim"] == panel.workloads[panel.workload[rows[0]]]].set_index("aggressor").reindex(names)
    by_resource = nearby.to_dense(np.arange(len(names)))
    resource = own["resource"].map({name: index for index, name in enumerate(RESOURCES)}).fillna(0).to_numpy(np.int64)
    is_likely = own["verdict"].isin(BLAMED).to_numpy()
    activity = pd.DataFrame(
        np.where(is_likely, by_resource[:, np.arange(len(names)), resource], by_resource.max(axis=2)), columns=names
    )
    effects = activity * np.where(is_likely, own["slowdown"], 0.0)

    node = panel.node[rows]
    usual = activity[is_reference].groupby(node[is_reference]).mean()
    rise = (
        activity[is_inside]
        .groupby(node[is_inside])
        .mean()
        .sub(usual.reindex(np.unique(node[is_inside]), fill_value=0.0))
    )
    slowness = pd.Series(response)
    slowness -= slowness.groupby(panel.pod[rows]).transform("mean")
    # Only the nodes on which a neighbour became busier say anything about it.
    has_risen = rise.reindex(node).gt(_MIN_RISE).set_axis(activity.index)
    with np.errstate(invalid="ignore", divide="ignore"):
        correlation = activity.where(has_risen).corrwith(slowness).fillna(0.0)
    # Activity is relative to a workload's own usage, so the light users are ranked down.
    weight = np.sqrt(np.nan_to_num(panel.busy_usage[nearby.workload, 0], nan=1.0).clip(0.01, 1.0))
    evidence = {
        "probability": own["probability"],
        "verdict": own["verdict"].fillna(Verdict.UNKNOWN),
        "node": [panel.nodes[code] for code in rise.idxmax()],
        "rise": rise.max(),
        "score": correlation.where(correlation > _MIN_CORRELATION, 0.0) * weight,
    }
    return effects, pd.DataFrame(evidence)[own["status"].ne(PairStatus.RELATED)]
