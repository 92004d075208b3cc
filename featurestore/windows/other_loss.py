"""Split each workload's hourly loss in one slice of time, before it is known which pairs will be found.

`featurestore.loss` later takes the part of those pairs out of these rows. Until then, the loss next to the slice's
likely aggressors has the cause ``neighbour`` and no aggressor.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Ints, Mask
from featurestore.records.finding_parts import Cause
from featurestore.records.hourly_loss import SUBJECT, Claim, Remainder
from featurestore.windows.cluster_fit import ClusterFit
from featurestore.windows.panel.covariates import build_own_covariates
from featurestore.windows.panel.panel import Panel
from featurestore.windows.panel.quiet_times import expect_quiet, index_rows, remove_noise
from featurestore.windows.types import QUIET_LOAD

#: Less waiting than this in an hour gets no row.
_MIN_WAIT_S = 1.0

_NodeCause = Mapping[str, Any]


def measure_other_loss(cluster: ClusterFit, node_causes: Sequence[_NodeCause]) -> pd.DataFrame:
    """Return the `hour`, `SUBJECT`, `last_seen` and lost seconds of `HOURLY_LOSS`. Times are in epoch seconds."""
    panel = cluster.panel
    rows = []
    for code in cluster.fits:
        victim = panel.workloads[code]
        own_causes = [cause for cause in node_causes if victim in cause["victims"]]
        for cause, node, lost_s in _split_latency(cluster, code, own_causes):
            subject = (str(cause), victim, "", node)
            rows += [(panel.hours[hour], *subject, lost_s[hour], np.nan) for hour in np.flatnonzero(lost_s)]
    for code, fit in cluster.wait_fits.items():
        for cause, wait_s in fit.hourly_s.items():
            subject = (str(cause), panel.workloads[code], "", "")
            hours = np.flatnonzero(wait_s >= _MIN_WAIT_S)
            rows += [(panel.hours[hour], *subject, np.nan, wait_s[hour]) for hour in hours]
    loss = pd.DataFrame(rows, columns=["hour", *SUBJECT, "request_s", "wait_s"])
    loss = loss.astype({"hour": float, "request_s": float, "wait_s": float})
    loss = loss.groupby(["hour", *SUBJECT], as_index=False).first()
    end = np.minimum(loss["hour"] + 3600, np.nanmax(panel.window_start) + panel.window_s)
    return loss.assign(last_seen=np.where(loss["request_s"] > 0, end, np.nan))


def _split_latency(
    cluster: ClusterFit, code: int, node_causes: Sequence[_NodeCause]
) -> Iterator[tuple[str, str, Floats]]:
    """Yield the cause, its node and its loss in each hour, for a service whose latency depends on its node."""
    panel = cluster.panel
    load_fit = cluster.load_fits.get(code)
    if not load_fit and not node_causes:
        return
    rows = cluster.latencies[code].rows
    is_fitted = np.isin(rows, cluster.signals[code].rows)
    owner = np.full(len(rows), -1)
    for number, cause in enumerate(node_causes):
        owner[(owner < 0) & _is_within(panel, rows, cause)] = number
    is_exposed = np.isin(rows, rows[is_fitted][cluster.fits[code].is_exposed])
    is_free = (owner < 0) & ~is_exposed
    is_quiet = is_free & panel.is_unclaimed(rows, Claim.EXPLAINED)
    if load_fit and is_quiet.any():
        activity = cluster.activity
        cores = panel.look_up(activity.node_cores, rows) - activity.usage[rows, 0]
        load = cores / activity.capacity[panel.node[rows]]
        is_quiet &= load <= np.quantile(load[is_quiet], QUIET_LOAD)

    index = index_rows(panel, rows)
    latency = panel.latency_sum[rows].astype(np.float64)
    requests = panel.requests[rows].astype(np.float64)
    own = build_own_covariates(panel, rows, np.zeros((len(rows), 0), np.float32))
    expected = expect_quiet(index, latency, requests, np.hstack(list(own.values())), is_quiet, is_local=False)
    if expected is None:
        return

    def measure(is_selected: Mask) -> Floats:
        is_counted = is_selected & panel.is_unclaimed(rows, Claim.REQUEST_TIME)
        excess = index.sum_by_hour((latency - expected.total) * is_counted)
        return remove_noise(excess, index.sum_by_hour(expected.variance * is_counted))

    for number, cause in enumerate(node_causes):
        yield cause["cause"], cause["node"], measure(owner == number)
    yield Cause.NEIGHBOUR, "", measure((owner < 0) & is_exposed)
    if load_fit:
        crowded_share = np.zeros(len(rows))
        crowded_share[is_fitted] = -np.expm1(-load_fit.crowding)
        observed = measure(is_free)
        crowding = np.minimum(index.sum_by_hour(latency * crowded_share * is_free), observed)
        yield Remainder.CROWDING, "", crowding
        yield Remainder.UNEXPLAINED, "", observed - crowding


def _is_within(panel: Panel, rows: Ints, cause: _NodeCause) -> Mask:
    is_node = np.isin(panel.nodes, cause["node"].split(", "))
    edges_passed = np.searchsorted(np.ravel(cause["periods"]), panel.window_start[panel.window[rows]], "right")
    return np.asarray(is_node[panel.node[rows]] & (edges_passed % 2 == 1))
