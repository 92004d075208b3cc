"""Read from a fit why one service was slow: the part of its own causes, and the suspects."""

from datetime import datetime
from typing import NamedTuple

import msgspec
import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import to_records
from featurestore.records.finding_parts import Suspect
from featurestore.records.verdicts import PairStatus, Signal, Verdict
from featurestore.windows.cluster_fit import ClusterFit
from featurestore.windows.panel.panel import Panel
from featurestore.windows.panel.signals import SignalRows, read_latency
from featurestore.windows.pooling.pair_table import BLAMED
from featurestore.windows.types import RESOURCES, Part

#: A neighbour without an estimate is a suspect only on the nodes where its activity rose by this much.
_MIN_RISE = 0.2
#: Its activity there must have this correlation with the latency.
_MIN_CORRELATION = 0.2
#: The number of suspects that are listed.
_MAX_SUSPECTS = 5


class Question(NamedTuple):
    """Asks why a workload was slow from `since` on or, without `since`, slower than at its best times."""

    workload: str
    since: datetime | None = None


class LatencyRise(NamedTuple):
    """The parts of a `Breakdown` that need a fit.

    Attributes:
        own_s: The request time that it gives to the causes within the service, which the hourly loss lacks.
        suspects: The most likely culprits first.
    """

    own_s: dict[str, float]
    suspects: list[Suspect]


def measure_rise(cluster: ClusterFit, pairs: pd.DataFrame, question: Question) -> LatencyRise | None:
    """Compare a service's latency in a period with that before it, given the estimates of all pairs.

    Returns:
        The rise, or None if the service has no latency in the period or before it.
    """
    panel = cluster.panel
    if question.workload not in panel.workloads:
        return None
    code = panel.workloads.index(question.workload)
    signal = read_latency(panel, code)
    if signal is None or code not in cluster.fits:
        return None
    rows = signal.rows
    requests = panel.requests[rows].astype(np.float64)
    latency = panel.latency_sum[rows].astype(np.float64)
    is_inside, is_reference = _split_rows(panel, rows, question.since)
    if not is_inside.any() or not is_reference.any():
        return None

    def measure_loss(slowness: Floats) -> float:
        usual = np.average(slowness[is_reference], weights=requests[is_reference])
        lost_share = -np.expm1(usual - slowness[is_inside])
        return max(float(latency[is_inside] @ lost_share), 0.0)

    own_pairs = pairs[pairs["victim"] == question.workload].set_index("aggressor")
    activity, neighbours = _measure_neighbours(cluster, own_pairs, rows)
    neighbours = neighbours.join(_measure_coincidence(panel, signal, activity, is_inside, is_reference))
    effects = activity.to_numpy() * neighbours["slowdown"].to_numpy()
    neighbours["lost_s"] = [measure_loss(slowness) for slowness in np.log1p(effects.T)]

    fitted = pd.DataFrame(cluster.fits[code].parts, cluster.signals[code].rows)
    # The fit left out the periods of slow nodes and of some incidents.
    fitted = fitted.reindex(rows).fillna(fitted.mean())
    own_s = {part.value: measure_loss(fitted[part].to_numpy()) for part in (Part.OWN_LOAD, Part.SHARED_BACKEND)}
    return LatencyRise(own_s, _rank_suspects(neighbours))


def _split_rows(panel: Panel, rows: Ints, since: datetime | None) -> tuple[Mask, Mask]:
    """Flag the rows in question, and those of the reference: before `since`, or else the best quarter of the time."""
    window = panel.window[rows]
    if since is not None:
        middle = panel.window_start[window] + panel.window_s / 2
        is_inside = middle >= since.timestamp()
        return is_inside, ~is_inside
    latency = np.bincount(window, panel.latency_sum[rows])
    requests = np.bincount(window, panel.requests[rows])
    mean = latency[window] / requests[window]
    is_fast = mean <= np.quantile(mean, 0.25)
    return np.ones_like(is_fast), is_fast


def _measure_neighbours(cluster: ClusterFit, pairs: pd.DataFrame, rows: Ints) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return each neighbour's activity in each row, and its pair, whose slowdown is 0 unless it is blamed."""
    nearby = cluster.activity.measure_exposure(rows)
    names = [cluster.panel.workloads[code] for code in nearby.workload]
    neighbours = pairs.reindex(names)
    is_blamed = neighbours["verdict"].isin(BLAMED).to_numpy()
    neighbours["verdict"] = neighbours["verdict"].fillna(Verdict.UNKNOWN)
    is_latency = neighbours["signal"] == Signal.LATENCY
    neighbours["slowdown"] = neighbours["slowdown"].where(is_latency & is_blamed).fillna(0.0)
    neighbours["busy_cores"] = cluster.panel.busy_usage[nearby.workload, 0]

    columns = np.arange(len(names))
    by_resource = nearby.to_dense(columns)
    resource_codes = {name: code for code, name in enumerate(RESOURCES)}
    resource = [resource_codes.get(name, 0) for name in neighbours["resource"]]
    blamed_activity = by_resource[:, columns, resource]
    activity = np.where(is_blamed, blamed_activity, by_resource.max(axis=2))
    return pd.DataFrame(activity, columns=names), neighbours


def _measure_coincidence(
    panel: Panel, signal: SignalRows, activity: pd.DataFrame, is_inside: Mask, is_reference: Mask
) -> pd.DataFrame:
    """Return each neighbour's largest `usage_rise`, its `node`, and the `correlation` of activity and latency."""
    node = panel.node[signal.rows]
    usual = activity[is_reference].groupby(node[is_reference]).mean()
    current = activity[is_inside].groupby(node[is_inside]).mean()
    rise = current - usual.reindex(current.index, fill_value=0.0)
    slowness = pd.Series(signal.response)
    slowness -= slowness.groupby(panel.pod[signal.rows]).transform("mean")
    # Only the nodes on which a neighbour became busier say anything about it.
    has_risen = rise.reindex(node).set_axis(activity.index) > _MIN_RISE
    with np.errstate(invalid="ignore", divide="ignore"):
        correlation = activity.where(has_risen).corrwith(slowness)
    busiest_nodes = [panel.nodes[code] for code in rise.idxmax()]
    return pd.DataFrame({"node": busiest_nodes, "usage_rise": rise.max(), "correlation": correlation})


def _rank_suspects(neighbours: pd.DataFrame) -> list[Suspect]:
    """Rank the neighbours by the loss that they explain, and then by how well they coincide with the latency."""
    coincides = neighbours["correlation"] > _MIN_CORRELATION
    explains_loss = neighbours["lost_s"] > 0
    is_related = neighbours["status"] == PairStatus.RELATED
    # Activity is relative to a workload's own usage, so the light users are ranked down.
    cores = neighbours["busy_cores"].fillna(1.0).clip(0.01, 1.0)
    score = neighbours["correlation"].where(coincides, 0.0) * np.sqrt(cores)
    scored = neighbours.assign(workload=neighbours.index, score=score)
    suspects = scored[(explains_loss | coincides) & ~is_related]
    ranked = suspects.sort_values(["lost_s", "score"], ascending=False)
    return msgspec.convert(to_records(ranked.head(_MAX_SUSPECTS)), list[Suspect])
