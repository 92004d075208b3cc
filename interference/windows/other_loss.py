"""Estimate what nodes and their load cost each workload in one slice of time, before any pair has its verdict.

If any load hurts a service, its rows of ``crowding`` name the workloads that caused the load, and
`interference.loss.windows` replaces those of the found pairs.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Ints, Mask
from featurestore.numeric.minutes import encode_minutes
from featurestore.records.causes import Cause
from featurestore.records.hourly_loss import SUBJECT, Claim, Remainder
from interference.windows.cluster_fit import ClusterFit
from interference.windows.least_squares import divide
from interference.windows.panel.covariates import build_own_covariates
from interference.windows.panel.panel import Panel
from interference.windows.panel.quiet_times import expect_quiet, index_rows, remove_noise
from interference.windows.types import QUIET_LOAD

#: Less waiting than this in an hour gets no row.
_MIN_WAIT_S = 1.0
#: A neighbour with a smaller share of a service's loss from load is not named, which bounds the number of rows.
_MIN_LOAD_SHARE = 0.01
#: Load slows down at most this multiple of a service's typical request time.
_MAX_UNDISTURBED = 2.0
_NUMBERS = ["request_s", "wait_s", "last_seen", "affected_requests", "affected_latency_s", "usual_latency_s"]

_NodeCause = Mapping[str, Any]
_Columns = dict[str, Any]
#: A cause, an aggressor, a node, and the columns of each hour.
_Loss = tuple[str, str, str, _Columns]


def measure_other_loss(cluster: ClusterFit, node_causes: Sequence[_NodeCause]) -> pd.DataFrame:
    """Return the columns of `HOURLY_LOSS` that say what was lost, and when. Times are in epoch seconds."""
    panel = cluster.panel
    parts = []
    for code in cluster.fits:
        victim = panel.workloads[code]
        own_causes = [cause for cause in node_causes if victim in cause["victims"]]
        for cause, aggressor, node, columns in _split_latency(cluster, code, own_causes):
            names = dict(zip(SUBJECT, (str(cause), victim, aggressor, node), strict=True))
            parts.append(_select_hours(panel, names, columns, columns["request_s"] > 0))
    for code, fit in cluster.wait_fits.items():
        for cause, wait_s in fit.hourly_s.items():
            names = dict(zip(SUBJECT, (str(cause), panel.workloads[code], "", ""), strict=True))
            parts.append(_select_hours(panel, names, {"wait_s": wait_s}, wait_s >= _MIN_WAIT_S))
    order = ["hour", *SUBJECT, "minutes", *_NUMBERS]
    loss = pd.DataFrame(
        {name: np.concatenate([part[name] for part in parts]) for name in order if parts}, columns=order
    )
    loss = loss.astype(dict.fromkeys(["hour", *_NUMBERS], float))
    loss = loss.groupby(["hour", *SUBJECT], as_index=False).first()
    is_weight = loss["cause"] == Remainder.NODE_LOAD
    loss["slowdown_weight"] = loss["request_s"].where(is_weight)
    return loss.assign(request_s=loss["request_s"].mask(is_weight), last_seen=loss["last_seen"].mask(is_weight))


def _select_hours(panel: Panel, names: Mapping[str, str], columns: _Columns, is_selected: Mask) -> _Columns:
    """Return all columns for some hours. The ``minutes`` that are passed in are amounts, shape (n_hours, 60)."""
    hours = panel.hours[is_selected]
    rows = {name: np.full(len(hours), value, object) for name, value in {**names, "minutes": None}.items()}
    rows |= {name: np.full(len(hours), np.nan) for name in _NUMBERS}
    rows |= {name: values[is_selected] for name, values in columns.items()}
    if "minutes" in columns:
        minutes_after = np.argmax(rows["minutes"][:, ::-1] > 0, axis=1)
        end = np.nanmax(panel.window_start) + panel.window_s
        rows["last_seen"] = np.minimum(hours + 3600 - 60 * minutes_after, end)
        rows["minutes"] = encode_minutes(rows["minutes"])
    return rows | {"hour": hours}


def _describe_minutes(lost_s: Floats) -> _Columns:
    return {"request_s": lost_s.sum(axis=1), "minutes": lost_s}


def _split_latency(cluster: ClusterFit, code: int, node_causes: Sequence[_NodeCause]) -> Iterator[_Loss]:
    """Yield the loss of a service whose latency depends on its node."""
    panel = cluster.panel
    load_fit = cluster.load_fits.get(code)
    if code not in cluster.load_victims and not node_causes:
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
    is_unclaimed = panel.is_unclaimed(rows, Claim.REQUEST_TIME)

    def measure(is_selected: Mask) -> _Columns:
        is_counted = is_selected & is_unclaimed
        excess = index.sum_by_minute((latency - expected.total) * is_counted)
        lost_s = remove_noise(excess.sum(axis=1), index.sum_by_hour(expected.variance * is_counted))
        return {"request_s": lost_s, "minutes": excess}

    for number, cause in enumerate(node_causes):
        is_affected = (owner == number) & is_unclaimed & (~is_exposed | (cause["cause"] == Cause.SLOW_NODE))
        affected = {"affected_requests": requests, "affected_latency_s": latency, "usual_latency_s": expected.total}
        sums = {name: index.sum_by_hour(values * is_affected) for name, values in affected.items()}
        yield cause["cause"], "", cause["node"], measure(is_affected) | sums
    if code in cluster.load_victims:
        load_shares = _LoadShares(cluster, code)
        shares = load_shares.sum_minutes(((owner < 0) & is_unclaimed)[is_fitted])
        for aggressor, lost_s in shares.items():
            yield Cause.CROWDING, aggressor, "", _describe_minutes(lost_s)
        excess_s = np.maximum(latency - expected.total, 0.0)
        for aggressor, weight in load_shares.divide_by_usage(excess_s[is_fitted]).items():
            yield Remainder.NODE_LOAD, aggressor, "", {"request_s": weight}


def _convert_slowness(panel: Panel, rows: Ints, slowness: Floats) -> Floats:
    """Return the request time that load cost in each row. It does not multiply the wait for a stalled backend."""
    requests = panel.requests[rows].astype(np.float64)
    undisturbed_s = panel.latency_sum[rows].astype(np.float64) * np.exp(-slowness)
    limit_s = _MAX_UNDISTURBED * requests * np.median(divide(undisturbed_s, requests))
    return np.asarray(np.minimum(undisturbed_s, limit_s) * np.expm1(slowness))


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
        self._node_cores = panel.look_up(cluster.activity.node_cores, rows)
        lost_s = _convert_slowness(panel, rows, self._fit.slowness)
        self._lost_s_per_core = lost_s / np.maximum(self._cores @ self._fit.harmfulness, 1e-9)

    def sum_minutes(self, is_counted: Mask) -> dict[str, Floats]:
        """Return each neighbour's part of the loss in some fitted rows, shape (n_hours, 60).

        The smallest parts are summed under the name "".
        """
        index = self._index
        weights = self._lost_s_per_core * is_counted
        totals = (weights @ self._cores) * self._fit.harmfulness
        is_named = (self._fit.is_heavy | (totals > _MIN_LOAD_SHARE * totals.sum())) & self._may_be_named
        members = {self._names[number]: np.arange(len(totals)) == number for number in np.flatnonzero(is_named)}
        return {
            name: index.sum_by_minute(weights * (self._cores @ (self._fit.harmfulness * is_member)))
            for name, is_member in (members | {"": ~is_named}).items()
        }

    def divide_by_usage(self, lost_s: Floats) -> dict[str, Floats]:
        """Divide a loss of each fitted row by the CPU usage on its node, shape (n_hours,). Small parts go to ""."""
        per_core = divide(lost_s, self._node_cores)
        is_named = (per_core @ self._cores > _MIN_LOAD_SHARE * lost_s.sum()) & self._may_be_named
        is_named &= self._fit.harmfulness > 0
        parts = {}
        for number in np.flatnonzero(is_named):
            cores = self._cores @ (np.arange(len(is_named)) == number)
            parts[self._names[number]] = self._index.sum_by_hour(per_core * cores)
        return parts | {"": self._index.sum_by_hour(lost_s) - sum(parts.values())}


def _is_within(panel: Panel, rows: Ints, cause: _NodeCause) -> Mask:
    is_node = np.isin(panel.nodes, cause["node"])
    edges_passed = np.searchsorted(np.ravel(cause["periods"]), panel.window_start[panel.window[rows]], "right")
    return np.asarray(is_node[panel.node[rows]] & (edges_passed % 2 == 1))
