"""Split each workload's hourly loss in one slice of time, before it is known which pairs will be found.

`featurestore.loss` later takes the part of those pairs out of these rows. Until then, the loss next to the slice's
likely aggressors has the cause ``neighbour`` and no aggressor. If any load hurts a service, its rows of ``crowding``
name the workloads that caused the load.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Ints, Mask
from featurestore.records.causes import Cause
from featurestore.records.hourly_loss import SUBJECT, Claim, Remainder
from featurestore.windows.cluster_fit import ClusterFit
from featurestore.windows.least_squares import summing
from featurestore.windows.panel.covariates import build_own_covariates
from featurestore.windows.panel.panel import Panel
from featurestore.windows.panel.quiet_times import expect_quiet, index_rows, remove_noise
from featurestore.windows.types import QUIET_LOAD

#: Less waiting than this in an hour gets no row.
_MIN_WAIT_S = 1.0
#: A neighbour with a smaller share of a service's loss from load is not named, which bounds the number of rows.
_MIN_LOAD_SHARE = 0.01

_NodeCause = Mapping[str, Any]


def measure_other_loss(cluster: ClusterFit, node_causes: Sequence[_NodeCause]) -> pd.DataFrame:
    """Return the `hour`, `SUBJECT`, `last_seen` and lost seconds of `HOURLY_LOSS`. Times are in epoch seconds."""
    panel = cluster.panel
    rows = []
    for code in cluster.fits:
        victim = panel.workloads[code]
        own_causes = [cause for cause in node_causes if victim in cause["victims"]]
        for cause, aggressor, node, lost_s in _split_latency(cluster, code, own_causes):
            subject = (str(cause), victim, aggressor, node)
            rows += [(panel.hours[hour], *subject, lost_s[hour], np.nan) for hour in np.flatnonzero(lost_s)]
    for code, fit in cluster.wait_fits.items():
        for cause, wait_s in fit.hourly_s.items():
            subject = (str(cause), panel.workloads[code], "", "")
            hours = np.flatnonzero(wait_s >= _MIN_WAIT_S)
            rows += [(panel.hours[hour], *subject, np.nan, wait_s[hour]) for hour in hours]
    loss = pd.DataFrame(rows, columns=["hour", *SUBJECT, "request_s", "wait_s"])
    loss = loss.astype({"hour": float, "request_s": float, "wait_s": float})
    loss = loss.groupby(["hour", *SUBJECT], as_index=False).first()
    is_weight = loss["cause"] == Remainder.NODE_LOAD
    loss["slowdown_weight"] = loss["request_s"].where(is_weight)
    loss["request_s"] = loss["request_s"].mask(is_weight)
    end = np.minimum(loss["hour"] + 3600, np.nanmax(panel.window_start) + panel.window_s)
    return loss.assign(last_seen=np.where(loss["request_s"] > 0, end, np.nan))


def _split_latency(
    cluster: ClusterFit, code: int, node_causes: Sequence[_NodeCause]
) -> Iterator[tuple[str, str, str, Floats]]:
    """Yield each cause, aggressor, node and hourly loss, for a service whose latency depends on its node."""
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
        yield cause["cause"], "", cause["node"], measure(owner == number)
    if code in cluster.load_victims:
        is_shared = (owner < 0) & panel.is_unclaimed(rows, Claim.REQUEST_TIME)
        load_shares = _LoadShares(cluster, code)
        shares = load_shares.sum_hours(is_shared[is_fitted])
        for aggressor, lost_s in shares.items():
            yield Remainder.CROWDING, aggressor, "", lost_s
        yield Remainder.UNEXPLAINED, "", "", np.maximum(measure(owner < 0) - sum(shares.values()), 0.0)
        for node, is_overcommitted in _flag_overcommitted(panel, rows[is_fitted], node_causes).items():
            for aggressor, weight in load_shares.sum_hours(is_overcommitted).items():
                yield Remainder.NODE_LOAD, aggressor, node, weight
        return
    yield Cause.NEIGHBOUR, "", "", measure((owner < 0) & is_exposed)
    if load_fit:
        crowded_share = np.zeros(len(rows))
        crowded_share[is_fitted] = -np.expm1(-load_fit.crowding)
        observed = measure(is_free)
        crowding = np.minimum(index.sum_by_hour(latency * crowded_share * is_free), observed)
        yield Remainder.CROWDING, "", "", crowding
        yield Remainder.UNEXPLAINED, "", "", observed - crowding


class _LoadShares:
    """Shares what load cost one service among its neighbours, by their usage."""

    def __init__(self, cluster: ClusterFit, code: int) -> None:
        panel = cluster.panel
        rows = cluster.signals[code].rows
        nearby = cluster.activity.measure_exposure(rows)
        self._fit = cluster.load_fits[code]
        self._index = index_rows(panel, rows)
        self._names = np.array(panel.workloads, object)[nearby.workload]
        self._may_be_named = self._fit.has_settings & (nearby.workload != code)
        self._cores = nearby.sum_pods(cluster.activity.usage[:, 0])
        lost_s = panel.latency_sum[rows] * -np.expm1(-self._fit.slowness)
        self._lost_s_per_core = lost_s / np.maximum(self._cores @ self._fit.harmfulness, 1e-9)

    def sum_hours(self, is_counted: Mask) -> dict[str, Floats]:
        """Return each neighbour's part of the hourly loss in some fitted rows. The smallest ones are summed as ""."""
        by_hour = summing(self._index.hour, self._lost_s_per_core * is_counted) @ self._cores
        by_hour.resize(self._index.n_hours, len(self._names))
        lost_s = (by_hour.toarray() * self._fit.harmfulness).T
        is_notable = self._fit.is_heavy | (lost_s.sum(axis=1) > _MIN_LOAD_SHARE * lost_s.sum())
        is_named = is_notable & self._may_be_named
        named = dict(zip(self._names[is_named], lost_s[is_named], strict=True))
        return named | {"": lost_s[~is_named].sum(axis=0)}


def _flag_overcommitted(panel: Panel, rows: Ints, node_causes: Sequence[_NodeCause]) -> dict[str, Mask]:
    """Flag the rows whose lost request time belongs to the finding of each overcommitted node."""
    is_owned = ~panel.is_unclaimed(rows, Claim.CROWDED) & ~panel.is_unclaimed(rows, Claim.REQUEST_TIME)
    for cause in node_causes:
        if cause["cause"] == Cause.OVERCOMMITTED_NODE:
            is_owned |= _is_within(panel, rows, cause) & panel.is_unclaimed(rows, Claim.REQUEST_TIME)
    node = panel.node[rows]
    return {panel.nodes[code]: is_owned & (node == code) for code in np.unique(node[is_owned])}


def _is_within(panel: Panel, rows: Ints, cause: _NodeCause) -> Mask:
    is_node = np.isin(panel.nodes, cause["node"].split(", "))
    edges_passed = np.searchsorted(np.ravel(cause["periods"]), panel.window_start[panel.window[rows]], "right")
    return np.asarray(is_node[panel.node[rows]] & (edges_passed % 2 == 1))
