"""Measure the hourly loss in the windows of one slice of time."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.arrow_conversion import to_codes, to_floats, to_micros
from featurestore.numeric.minutes import encode_minutes
from featurestore.records.causes import Cause
from featurestore.records.hourly_loss import SUBJECT, Claim, join_rows
from featurestore.records.verdicts import PRESSURES, Signal
from interference.loss.attribution import (
    HourlySums,
    KnownCause,
    LossSplit,
    describe_latency_loss,
    describe_slowdown,
    group_causes,
    split_loss,
    sum_hours,
)
from interference.windows.least_squares import divide
from interference.windows.panel.covariates import build_own_covariates
from interference.windows.panel.panel import Panel, build_panel
from interference.windows.panel.quiet_times import index_rows
from interference.windows.panel.signals import read_latency
from interference.windows.pooling.evidence import join_columns
from interference.windows.pooling.slices import SliceEstimates
from interference.windows.types import BUSY_ACTIVITY, MAX_ACTIVITY, RESOURCES, Part

#: In windows up to this length, sampling moves a part of a burst's effect into the adjacent ones.
_MAX_BLURRED_S = 60.0
#: The activity that this gives them, relative to that of the burst.
_BLUR = 0.25
#: A CPU limit has an activity of 1 at its worst times, but not below this share of throttled periods.
_BUSY_THROTTLING = 0.1


def measure_windows(windows: pa.Table, estimates: SliceEstimates, causes: Sequence[KnownCause]) -> pa.Table:
    """Return a slice's rows of `HOURLY_LOSS`, given its rows of `pipeline.schemas.WINDOWS` and their fit."""
    involved = pa.array({name for cause in causes for name in (cause.victim, cause.aggressor)}, pa.string())
    panel = build_panel(windows.filter(pc.is_in(windows["workload"], involved)), lengthen=False)
    parts = []
    if panel is not None:
        node_cores = _sum_node_cores(windows, panel)
        is_slow = _flag_slow_nodes(estimates.node_causes, panel)
        for victim, own_causes in group_causes(causes).items():
            if len(rows := _find_rows(panel, victim)):
                parts += _VictimLoss(panel, rows, own_causes, node_cores, is_slow).describe(estimates)
    rest = estimates.other_loss
    named = pd.DataFrame(join_columns(parts))
    if parts:
        named, rest = _take_load_shares(named, rest)
        rest = _resolve_overlaps(rest, named)
    # A CPU limit has its request time in one table, and its waiting in the other.
    groups = pd.concat([named, rest]).groupby(["hour", *SUBJECT])
    merged = groups.first().assign(request_s=groups["request_s"].sum(min_count=1))
    return join_rows([merged.reset_index()], "windows")


def _take_load_shares(named: pd.DataFrame, other_loss: pd.DataFrame) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Replace the found pairs' shares of the load in `other_loss` with their own rows.

    For the CPU, that share is the pair's request time. Steady load has no quiet times to compare with.
    """
    pair = ["victim", "aggressor"]
    named_pairs = pd.MultiIndex.from_frame(named[pair])
    is_share = other_loss["cause"].eq(Cause.CROWDING) & other_loss["aggressor"].ne("")
    is_taken = is_share & pd.MultiIndex.from_frame(other_loss[pair]).isin(named_pairs)
    key = [*pair, "hour"]
    shares = named[key].merge(other_loss[is_taken], "left", key)
    from_load_s = shares["request_s"].fillna(0.0)
    has_share = named_pairs.isin(pd.MultiIndex.from_frame(other_loss.loc[is_taken, pair]))
    request_s = from_load_s.where(named["resource"] == "cpu", from_load_s.clip(lower=named["request_s"]))
    takes_share = has_share & (named["requests"] > 0)
    is_only_evidence = ~named["is_measured"] & (from_load_s > 0)
    named = named.assign(
        request_s=named["request_s"].mask(takes_share, request_s),
        minutes=named["minutes"].mask(takes_share & (request_s == from_load_s) & (request_s > 0), shares["minutes"]),
        is_measured=named["is_measured"] | is_only_evidence,
        last_seen=named["last_seen"].mask(is_only_evidence, shares["last_seen"]),
    )
    return named, other_loss[~is_taken]


def _resolve_overlaps(other_loss: pd.DataFrame, named: pd.DataFrame) -> pd.DataFrame:
    """Remove what the found pairs have in common with `other_loss`.

    Their waiting is a part of the waiting for all other pods. And a replica is not slow by itself in an hour in which
    they explain most of its delay.
    """
    key = ["victim", "hour"]
    of_pairs = other_loss[key].join(named.groupby(key)[["request_s", "wait_s"]].sum(), on=key).fillna(0.0)
    is_crowding = other_loss["cause"].eq(Cause.CROWDING)
    wait_s = (other_loss["wait_s"] - of_pairs["wait_s"] * is_crowding).clip(lower=0.0)
    is_explained = other_loss["cause"].eq(Cause.SLOW_REPLICA) & (2 * of_pairs["request_s"] > other_loss["request_s"])
    is_empty = wait_s.eq(0.0) & other_loss["request_s"].isna()
    return other_loss.assign(wait_s=wait_s)[~is_explained & ~is_empty]


def _find_rows(panel: Panel, workload: str) -> Ints:
    if workload not in panel.workloads:
        return np.zeros(0, np.int64)
    return panel.rows_of(panel.workloads.index(workload))


def _sum_node_cores(windows: pa.Table, panel: Panel) -> Floats:
    """Return the CPU usage of all pods, including those outside the panel, or NaN, shape (n_nodes, n_windows)."""
    seconds = to_floats(windows["seconds"])
    middle = to_micros(windows["time"], missing=-1) / 1e6 + seconds / 2
    numbers = np.flatnonzero(np.isfinite(panel.window_start))
    position = pd.Index(panel.window_start[numbers]).get_indexer(pd.Index(middle // panel.window_s * panel.window_s))
    node = to_codes(windows["node"], pa.array(panel.nodes))
    cores = np.full(len(windows), np.nan)
    if "cpu_cores" in windows.column_names:
        cores = to_floats(windows["cpu_cores"]) * seconds / panel.window_s
    is_used = (position >= 0) & (node >= 0) & np.isfinite(cores)
    cell = node[is_used].astype(np.int64) * panel.n_windows + numbers[position[is_used]]
    size = len(panel.nodes) * panel.n_windows
    sums = np.where(np.bincount(cell, minlength=size), np.bincount(cell, cores[is_used], size), np.nan)
    return sums.reshape(-1, panel.n_windows)


def _flag_slow_nodes(node_causes: pd.DataFrame, panel: Panel) -> Floats:
    """Return 1 while a node was slow by itself, shape (n_nodes, n_windows)."""
    is_slow = np.zeros((len(panel.nodes), panel.n_windows))
    slow = node_causes[node_causes["cause"].eq(Cause.SLOW_NODE) & node_causes["node"].isin(panel.nodes)]
    for node, periods in zip(slow["node"], slow["periods"], strict=True):
        for start, end in periods:
            is_slow[panel.nodes.index(node), (panel.window_start >= start) & (panel.window_start < end)] = 1
    is_slow[is_slow.mean(axis=1) > 0.9] = 0  # A node that is always slow is its pods' usual state.
    return is_slow


class _VictimLoss:
    """The loss of one victim to its known causes."""

    def __init__(
        self, panel: Panel, rows: Ints, causes: Sequence[KnownCause], node_cores: Floats, is_slow: Floats
    ) -> None:
        self._panel = panel
        self._rows = rows
        self._causes = causes
        self._index = index_rows(panel, rows)
        self._seconds = panel.presence[rows].astype(np.float64) * panel.window_s
        self._node_cores = panel.look_up(node_cores, rows)
        activity = np.column_stack([self._measure_activity(cause) for cause in causes])
        self._is_usable = np.isfinite(activity).all(axis=1) & (panel.look_up(is_slow, rows) == 0)
        self._is_usable &= panel.is_unclaimed(rows, Claim.NO_EVIDENCE | Claim.CROWDED)
        self._activity = np.nan_to_num(activity)
        self._covariates = self._build_covariates()

    def describe(self, estimates: SliceEstimates) -> list[dict[str, Any]]:
        """Return the columns of `HOURLY_LOSS` for each cause. Times are in epoch seconds."""
        panel = self._panel
        rows = self._rows
        index = self._index
        signal = read_latency(panel, panel.workload[rows[0]])
        requests = panel.requests[rows] * np.isin(rows, signal.rows if signal else [])
        has_latency = (requests > 0) | (panel.request_rate[rows] == 0)
        has_pressure = np.isfinite(panel.pressure[rows])
        latency = self._split(panel.latency_sum[rows], requests)
        waiting = self._split_waiting(estimates)
        pod_s = index.sum_by_hour(self._seconds)
        end_s = panel.window_start[index.window] + panel.window_s
        totals = {
            "hour": panel.hours,
            "pod_s": pod_s,
            "requests": index.sum_by_hour(requests),
            "latency_s": index.sum_by_hour(panel.latency_sum[rows] * (requests > 0)),
        }
        # Claimed rows show whether a pair still does harm, but their loss has been written already.
        unclaimed_latency = latency.select(panel.is_unclaimed(rows, Claim.REQUEST_TIME))
        counts_waiting = panel.is_unclaimed(rows, Claim.WAITING)
        unclaimed_waiting = waiting.select(counts_waiting)
        parts = []
        for number, cause in enumerate(self._causes):
            slower = self._sum(unclaimed_latency, number, has_latency)
            waits = self._sum(unclaimed_waiting, number, has_pressure & bool(cause.aggressor))
            if cause.signal == Signal.SLOW_REQUESTS:
                decisive = self._sum(self._split(panel.slow_requests[rows], requests), number, has_latency)
            elif cause.signal in PRESSURES:
                decisive = self._sum(waiting, number, has_pressure, base=waiting.work)
            else:
                decisive = self._sum(latency, number, has_latency)
            is_affected = (self._activity[:, number] >= BUSY_ACTIVITY) & self._is_usable
            columns: dict[str, Any] = totals | describe_latency_loss(slower)
            columns |= {"wait_s": waits.loss, "affected_wait_s": waits.total, "usual_wait_s": waits.usual}
            columns["minutes"] = np.where(slower.loss > 0, columns["minutes"], encode_minutes(waits.by_minute))
            columns |= describe_slowdown(index, decisive, is_affected, end_s)
            columns["slowdown_weight"] = index.sum_by_hour(self._seconds * is_affected)
            columns["affected_pod_s"] = index.sum_by_hour(self._seconds * is_affected * counts_waiting)
            columns["is_measured"] = np.isfinite(decisive.loss)
            columns |= {"cause": cause.cause.value, "victim": cause.victim, "aggressor": cause.aggressor}
            columns |= {"node": "", "resource": cause.resource}
            parts.append({name: np.broadcast_to(values, pod_s.shape)[pod_s > 0] for name, values in columns.items()})
        return parts

    def _read_usage(self, cause: KnownCause, rows: Ints) -> Singles:
        """Return the usage in an aggressor's rows over its busy usage, or 1 if it has never been measured."""
        if not cause.resource or not cause.busy_usage:
            return np.ones(len(rows), np.float32)
        usage = self._panel.usage[rows, RESOURCES.index(cause.resource)]
        return np.asarray(np.minimum(usage / cause.busy_usage, MAX_ACTIVITY), np.float32)

    def _sum_nearby(self, others: Ints, values: Singles) -> Floats:
        """Sum a value of one workload's rows over the other pods on the node of each of the victim's rows."""
        panel = self._panel
        values = values * panel.presence[others]
        sums = np.bincount(panel.cells(others), values, len(panel.nodes) * panel.n_windows)
        nearby = sums[panel.cells(self._rows)].astype(np.float64)
        return nearby - values if np.array_equal(others, self._rows) else nearby

    def _measure_activity(self, cause: KnownCause) -> Floats:
        """Return a cause's activity in each row, or NaN if its usage is missing."""
        if not cause.aggressor:
            throttled = np.nan_to_num(self._panel.throttled[self._rows].astype(np.float64))
            return np.minimum(throttled / max(float(np.quantile(throttled, 0.95)), _BUSY_THROTTLING), 1.0)
        others = _find_rows(self._panel, cause.aggressor)
        activity = self._sum_nearby(others, self._read_usage(cause, others))
        # While a node reports no usage, the aggressor has no rows there although it may be running. That cannot be
        # told from its absence if the data never has the victim's usage.
        has_usage = np.isfinite(self._panel.usage[self._rows, 0]).any()
        may_be_absent = cause.resource == "cpu" and not len(others)
        if cause.resource and (has_usage or may_be_absent):
            activity[np.isnan(self._node_cores)] = np.nan
        return activity

    def _build_covariates(self) -> Floats:
        """Return curves in the victim's request rate, in the load by all other pods, and in its throttling."""
        panel = self._panel
        own = build_own_covariates(panel, self._rows, np.zeros((len(self._rows), 0), np.float32))
        cores = self._node_cores - np.nan_to_num(panel.usage[self._rows, 0])
        for cause in self._causes:
            others = _find_rows(panel, cause.aggressor)
            cores = cores - self._sum_nearby(others, np.nan_to_num(panel.usage[others, 0]))
        load = np.fmax(cores, 0.0) / np.fmax.reduce(self._node_cores, initial=1e-3)
        if not all(cause.aggressor for cause in self._causes):
            del own[Part.CPU_LIMIT]
        return np.column_stack([*own.values(), load, load**4])

    def _split(self, total: Floats | Singles, work: Floats | Singles) -> LossSplit:
        is_known = self._is_usable & np.isfinite(total) & (work > 0)
        reach = self._activity.copy()
        if self._panel.window_s <= _MAX_BLURRED_S:
            blur = _BLUR * (np.diff(self._index.pod) == 0)[:, None]
            reach[1:] = np.maximum(reach[1:], blur * self._activity[:-1])
            reach[:-1] = np.maximum(reach[:-1], blur * self._activity[1:])
        known_total, known_work = np.where(is_known, [total, work], 0.0).astype(np.float64)
        return split_loss(self._index, known_total, known_work, self._covariates, self._activity, reach)

    def _split_waiting(self, estimates: SliceEstimates) -> LossSplit:
        """Split the waiting. A neighbour that is always busy gets the share that this slice computed for it."""
        panel = self._panel
        rows = self._rows
        pressure = np.fmin(panel.pressure[rows], panel.full_pressure[rows]) + np.nan_to_num(panel.io_pressure[rows])
        wait_s = pressure * self._seconds
        split = self._split(wait_s, panel.usage[rows, 0] * self._seconds)
        is_computed = np.isnan(split.excess) & np.array(
            [cause.signal == Signal.CPU_PRESSURE for cause in self._causes]
        )
        if not is_computed.any() or estimates.waiting.empty:
            return split
        added_wait, from_pods_s = self._read_computed_shares(estimates)
        is_computed &= np.isfinite(added_wait)
        left = np.nan_to_num(wait_s - np.nansum(np.maximum(split.excess, 0.0), axis=1))[:, None]
        predicted = np.nan_to_num(added_wait) * self._activity * split.work[:, None] * is_computed
        total = predicted.sum(axis=1, keepdims=True)
        shares = predicted * divide(np.minimum(left, total), total)
        hourly_s = self._index.sum_by_hour(shares.sum(axis=1))
        shares *= divide(np.minimum(from_pods_s, hourly_s), hourly_s)[self._index.hour, None]
        usual = np.where(is_computed, left - shares, split.usual)
        return replace(split, usual=usual, excess=np.where(is_computed, shares, split.excess))

    def _read_computed_shares(self, estimates: SliceEstimates) -> tuple[Floats, Floats]:
        """Return each cause's wait per CPU second, or NaN, and the waiting that the pods' load explains by hour."""
        victim = self._causes[0].victim
        evidence = estimates.waiting[estimates.waiting["victim"] == victim]
        evidence = evidence[evidence["signal"] == Signal.CPU_PRESSURE].set_index("aggressor")
        added_wait = (evidence["stretch_rise"] * evidence["stretch"]).clip(lower=0.0)
        added_wait = added_wait.where(evidence["is_fitted"]).reindex([cause.aggressor for cause in self._causes])
        other = estimates.other_loss
        from_pods = other[other["victim"].eq(victim) & other["cause"].eq(Cause.CROWDING)]
        hourly_s = from_pods.groupby("hour")["wait_s"].sum().reindex(self._panel.hours).fillna(0.0)
        return added_wait.to_numpy(np.float64), hourly_s.to_numpy(np.float64)

    def _sum(self, split: LossSplit, number: int, is_measured: Mask, base: Floats | float = 0.0) -> HourlySums:
        """Apply `sum_hours`. An hour without a loss is unknown unless most of its rows that matter were measured."""
        activity = self._activity[:, number]
        sums = sum_hours(self._index, split, number, activity, base)
        votes = np.where(is_measured & self._is_usable, 1.0, -1.0)
        lacks_data = self._index.sum_by_hour(votes) <= 0
        lacks_data |= self._index.sum_by_hour(votes * (activity >= BUSY_ACTIVITY)) < 0
        sums.loss[lacks_data & (sums.loss == 0)] = np.nan
        if not is_measured.any():
            sums.loss[:] = np.nan
        return sums
