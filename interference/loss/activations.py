"""Measure the hourly loss of functions in the activations of one slice of time.

A victim's total comes first: how much longer its runs took than at quiet times, on the same kind of node. Its causes
get shares of that total. They are its found aggressors, the *crowd* of all its other neighbours, and full nodes.

A *run* is an activation, or a window of a pod that is no function. Its `level` is 1, or the pod's CPU usage relative
to its busy usage.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore.array_types import Floats
from featurestore.numeric.minutes import encode_minutes
from featurestore.records.causes import Cause, Crowd
from featurestore.records.hourly_loss import Remainder, join_rows
from featurestore.records.impact import IMPACT
from interference.loss.attribution import (
    KnownCause,
    LossSplit,
    describe_latency_loss,
    describe_slowdown,
    group_causes,
    split_loss,
    sum_hours,
)
from interference.windows.least_squares import divide
from interference.windows.panel.quiet_times import VictimRows, remove_noise
from interference.windows.types import BUSY_ACTIVITY

#: A victim with more activations is measured on an even sample of them.
_MAX_ROWS = 50_000
#: Activations that start within this many seconds are compared with each other.
_WINDOW_S = 60
#: The activity of a `Crowd` is its predicted slowdown in this unit, so that it is busy from `IMPACT.info` on.
_CROWD_UNIT = IMPACT.info / BUSY_ACTIVITY
#: A crowd's activity is measured from this quantile, because some runs are needed as the reference.
_IDLE_QUANTILE = 0.1


@dataclass(frozen=True, slots=True)
class RunSample:
    """An even sample of a victim's runs, sorted by node and time. Times are in seconds.

    Attributes:
        nodes: The sorted names that `node` refers to.
        weight: The number of runs that each stands for.
        activity: The activity of each cause during each run, shape (n, C).
        cause_weights: The result of `_Neighbourhood.read_weights`.
    """

    nodes: tuple[str, ...]
    node: np.ndarray
    start: np.ndarray
    end: np.ndarray
    latency_s: np.ndarray
    baseline_s: np.ndarray
    weight: np.ndarray
    activity: np.ndarray
    cause_weights: np.ndarray


def measure_activations(runs: pd.DataFrame, causes: Sequence[KnownCause]) -> pa.Table:
    """Return a slice's rows of `HOURLY_LOSS`.

    Args:
        runs: The `workload`, `node`, `level` and `latency_s` of each run, with `start` and `end` in epoch seconds.
            The model adds the workload's `sensitivity` and `pressure`, its `baseline_s` on that kind of node, and the
            `node_share` that a run demands. An optional `weight` is the number of runs that a sampled one stands for.
            An optional `is_harmless` marks the runs that do not count as their workload's activity.
        causes: The pairs that the function model has found, and the crowds that it expects to matter.
    """
    return measure_samples([sample_victims(runs, causes, -math.inf, math.inf, _MAX_ROWS)], causes)


def sample_victims(
    runs: pd.DataFrame, causes: Sequence[KnownCause], since: float, until: float, max_rows: int
) -> dict[str, RunSample]:
    """Sample each victim's runs that started between two times. The input is that of `measure_activations`."""
    neighbourhood = _Neighbourhood(runs)
    return {
        victim: sample
        for victim, own_causes in group_causes(causes).items()
        if (sample := _sample_victim(neighbourhood, own_causes, since, until, max_rows))
    }


def measure_samples(parts: Sequence[Mapping[str, RunSample]], causes: Sequence[KnownCause]) -> pa.Table:
    """Return a slice's rows of `HOURLY_LOSS` from the results of `sample_victims` for its parts, in time order."""
    starts = [sample.start for part in parts for sample in part.values()]
    hours = np.unique(np.concatenate([np.zeros(0), *starts]) // 3600 * 3600)
    rows: list[dict[str, Any]] = []
    for victim, own_causes in group_causes(causes).items():
        if samples := [part[victim] for part in parts if victim in part]:
            rows += _measure_victim(_join_samples(samples), own_causes, hours)
    columns = {name: [row.get(name) for row in rows] for name in {name for row in rows for name in row}}
    table = pd.DataFrame({name: _join_hours(values, len(hours)) for name, values in columns.items()})
    return join_rows([table[table["requests"] > 0]] if rows else [], "activations")


def _join_hours(parts: Sequence[Any], n_hours: int) -> list[Any]:
    """Concatenate one column of several causes. A single value applies to all hours."""
    return [value for part in parts for value in (part if isinstance(part, np.ndarray | list) else [part] * n_hours)]


class _Load:
    """The integral along the time axis of how far the summed levels of some runs exceed a `limit`."""

    def __init__(self, rows: pd.DataFrame, levels: Floats, limit: float = 0.0) -> None:
        position = rows["position"].to_numpy()
        edges = np.concatenate([[-1.0], position, position + rows["length"].to_numpy()])
        order = np.argsort(edges, kind="stable")
        self._edges = edges[order]
        load = np.cumsum(np.concatenate([[0.0], levels, -levels])[order])
        areas = np.maximum(load[:-1] - limit, 0.0) * np.diff(self._edges)
        self._integral = np.append(0.0, np.cumsum(areas))

    def average(self, position: Floats, length: Floats) -> Floats:
        before, after = np.interp([position, position + length], self._edges, self._integral)
        return np.asarray((after - before) / length)


class _Neighbourhood:
    """All runs, and the load that they put on their nodes."""

    def __init__(self, runs: pd.DataFrame) -> None:
        # One time axis on which the nodes follow each other.
        elapsed = runs["start"] - runs["start"].min()
        length = runs["end"] - runs["start"]
        node, nodes = pd.factorize(runs["node"], sort=True)
        self.nodes = tuple(nodes)
        position = elapsed + node * (elapsed.max() + 2 * length.max() + 1)
        activity = runs["level"].mask(runs["is_harmless"], 0.0) if "is_harmless" in runs else runs["level"]
        weight = runs.get("weight", 1.0)
        runs = runs.assign(node=node, position=position, length=length, weight=weight, activity=activity)
        order = np.lexsort((length, position))
        self._runs = runs.select_dtypes("number").take(order)
        runs = self._runs.assign(workload=runs["workload"].array.take(order))
        self._is_timed = runs["latency_s"].notna().to_numpy()
        self._rows: Mapping[Any, Any] = runs.groupby("workload", observed=True).indices
        self._loads: dict[str, tuple[_Load, float]] = {}
        self._pressure = _Load(runs, (runs["level"] * runs["pressure"]).to_numpy())
        demanding = runs.loc[runs["node_share"] > 0, ["position", "length", "node_share"]]
        self._overload = _Load(demanding, demanding["node_share"].to_numpy(), limit=1.0)

    def sample(self, workload: str, since: float, until: float, max_rows: int) -> tuple[pd.DataFrame, int]:
        """Return every n-th of a workload's runs that have a latency and started between two times, and n."""
        rows = self._rows.get(workload, np.zeros(0, np.int64))
        start = self._runs["start"].to_numpy()[rows]
        rows = rows[self._is_timed[rows] & (start >= since) & (start < until)]
        stride = max(1, math.ceil(len(rows) / max_rows))
        return self._runs.take(rows[::stride]), stride

    def _select(self, workload: str, columns: list[str]) -> pd.DataFrame:
        return self._runs[columns].take(self._rows.get(workload, np.zeros(0, np.int64)))

    def measure(self, sample: pd.DataFrame, length: Floats, causes: Sequence[KnownCause]) -> Floats:
        """Return the activity of each cause during some runs of one victim, shape (n, C)."""
        victim = causes[0].victim
        position = sample["position"].to_numpy()
        named = dict.fromkeys([victim, *(cause.aggressor for cause in causes if cause.aggressor)])
        running = {name: self._load(name)[0].average(position, length) for name in named}
        # A function's effect on itself is no part of its pressure.
        pressure = self._pressure.average(position, length) - sum(
            running[name] * self._load(name)[1] for name in named
        )
        running[victim] -= sample["activity"].to_numpy() * np.minimum(sample["length"].to_numpy() / length, 1.0)
        crowds: dict[str, Floats] = {
            Crowd.NEIGHBOURS: sample["sensitivity"].to_numpy() * np.maximum(pressure, 0.0) / _CROWD_UNIT,
            Crowd.FULL_NODES: self._overload.average(position, length) / _CROWD_UNIT,
        }
        return np.column_stack(
            [running[each.aggressor] if each.aggressor else crowds[each.origin] for each in causes]
        )

    def read_weights(self, causes: Sequence[KnownCause]) -> Floats:
        """Return the mean weight of each cause's runs, shape (C,). A crowd has that of all runs."""
        runs = [self._select(cause.aggressor, ["weight"]) if cause.aggressor else self._runs for cause in causes]
        return np.nan_to_num(np.array([rows["weight"].mean() for rows in runs], dtype=np.float64), nan=1.0)

    def _load(self, workload: str) -> tuple[_Load, float]:
        """Return the number of a workload's runs over time, and its pressure."""
        if workload not in self._loads:
            rows = self._select(workload, ["position", "length", "activity", "pressure"])
            self._loads[workload] = (
                _Load(rows, rows["activity"].to_numpy()),
                rows["pressure"].to_numpy().max(initial=0.0),
            )
        return self._loads[workload]


def _sample_victim(
    neighbourhood: _Neighbourhood, causes: Sequence[KnownCause], since: float, until: float, max_rows: int
) -> RunSample | None:
    sample, stride = neighbourhood.sample(causes[0].victim, since, until, max_rows)
    if sample.empty:
        return None
    slowness = _compute_slowness(sample["baseline_s"].to_numpy())
    # A long run meets more neighbours, whatever made it long. So the activity is that during a run of usual length.
    length = slowness * max(float(np.median(sample["length"].to_numpy() / slowness)), 1e-3)
    return RunSample(
        nodes=neighbourhood.nodes,
        **{name: sample[name].to_numpy() for name in ("node", "start", "end", "latency_s", "baseline_s")},
        weight=sample["weight"].to_numpy() * stride,
        activity=neighbourhood.measure(sample, length, causes),
        cause_weights=neighbourhood.read_weights(causes),
    )


def _join_samples(samples: Sequence[RunSample]) -> RunSample:
    """Join the samples of consecutive parts."""
    nodes = pd.Index(sorted({name for sample in samples for name in sample.nodes}))
    node = np.concatenate([nodes.get_indexer(pd.Index(sample.nodes))[sample.node] for sample in samples])
    order = np.argsort(node, kind="stable")
    columns = ("start", "end", "latency_s", "baseline_s", "weight", "activity")
    return RunSample(
        nodes=tuple(nodes),
        node=node[order],
        **{name: np.concatenate([getattr(sample, name) for sample in samples])[order] for name in columns},
        cause_weights=np.mean([sample.cause_weights for sample in samples], axis=0),
    )


def _compute_slowness(baseline_s: Floats) -> Floats:
    """Return how much longer than on an average node each run takes on its kind of node."""
    baselines = pd.Series(baseline_s)
    return np.asarray((baselines / baselines.mean()).fillna(1.0).to_numpy())


def _measure_victim(sample: RunSample, causes: Sequence[KnownCause], hours: Floats) -> Iterator[dict[str, Any]]:
    """Yield the columns of each cause and of the victim's traffic, with one value or one for each hour."""
    victim = causes[0].victim
    start = sample.start
    activity = sample.activity
    window, _ = pd.factorize(start // _WINDOW_S)
    minute = (start % 3600 // 60).astype(np.int64)
    rows = VictimRows(sample.node, window, np.searchsorted(hours, start // 3600 * 3600), len(hours), minute)
    slowness = _compute_slowness(sample.baseline_s)
    is_crowd = np.array([cause.cause is Cause.CROWDING for cause in causes])
    idle = np.quantile(activity, _IDLE_QUANTILE, axis=0) * is_crowd

    requests = sample.weight
    latency_s = sample.latency_s * requests
    varying = np.maximum(activity - idle, 0.0)
    split = split_loss(rows, latency_s / slowness, requests, np.zeros((len(start), 0)), varying, varying)
    split = split.scale(slowness)
    has_loss = _share_total(rows, split).sum(axis=0) > 0
    split = _add_steady_part(split, idle * has_loss * _CROWD_UNIT)
    losses = _share_total(rows, split)
    losses = _add_hidden_runs(losses, sample.cause_weights, rows.sum_by_hour(latency_s))

    totals: dict[str, Any] = {"victim": victim, "hour": hours}
    totals |= {"requests": rows.sum_by_hour(requests), "latency_s": rows.sum_by_hour(latency_s)}
    for number, cause in enumerate(causes):
        if is_crowd[number] and not has_loss[number]:
            continue
        sums = sum_hours(rows, split, number, activity[:, number], share=losses[:, number])
        is_affected = activity[:, number] >= BUSY_ACTIVITY
        columns = totals | describe_latency_loss(sums)
        if is_crowd[number]:
            sums = sums._replace(slowdown=divide(sums.total - sums.usual, sums.usual))
        columns |= describe_slowdown(rows, sums, is_affected, sample.end)
        columns["is_measured"] = np.isfinite(sums.loss)
        yield columns | {"cause": cause.cause.value, "aggressor": cause.aggressor, "origin": cause.origin}
    if has_loss.any() or not is_crowd.all():
        usual_s = totals["latency_s"] - losses.sum(axis=1)
        minutes = encode_minutes(rows.sum_by_minute(requests))
        yield totals | {"cause": Remainder.TRAFFIC.value, "usual_latency_s": usual_s, "minutes": minutes}


def _share_total(rows: VictimRows, split: LossSplit) -> Floats:
    """Return each cause's share of the victim's loss, shape (n_hours, C). Only the total must exceed the noise."""
    excess = np.column_stack([rows.sum_by_hour(column) for column in np.nan_to_num(split.excess).T])
    total = remove_noise(excess.sum(axis=1), rows.sum_by_hour(split.variance.max(axis=1)))
    positive = np.maximum(excess, 0.0)
    return np.asarray(positive * divide(total, positive.sum(axis=1))[:, None])


def _add_hidden_runs(losses: Floats, weights: Floats, latency_s: Floats) -> Floats:
    """Scale the loss to each cause, shape (n_hours, C), from its sampled runs to all.

    The hidden runs also lengthened the runs that seemed alone, so the visible loss is what the sampled ones add on
    top. The result stays below half of the victim's latency, unless the visible loss exceeds that.
    """
    hidden = losses * (weights - 1.0)
    room = np.maximum(latency_s / 2 - losses.sum(axis=1), 0.0)
    hidden_s = hidden.sum(axis=1)
    return np.asarray(losses + hidden * divide(np.minimum(room, hidden_s), hidden_s)[:, None])


def _add_steady_part(split: LossSplit, slowdown: Floats) -> LossSplit:
    """Add the slowdown, shape (C,), that the model gives each crowd even in the victim's quietest runs."""
    alone = split.usual / (1.0 + slowdown.sum())
    return replace(split, usual=alone, excess=split.excess + alone * slowdown)
