"""Estimate the resources that each activation used, from the usage samples of its pod.

A sample is a pod's usage over one step. It is divided among the pod's activations in proportion to how long each ran
in that step, so the shares add up to the pod's usage, including its idle usage.

An activation whose node is certain but whose pod is not may have run in any pod of its pool, which means the pods of
its function on that node. In the steps that it touches, the usage of the whole pool is divided among all activations
of the pool. This assumes that all pods are sampled on the same time grid, as they are by one range query.

Memory is a level, not a rate: an activation gets the mean working set of its pod, or of an average pod of its pool.
A metric is unknown if its samples do not cover the whole activation. So are the rates of a warm activation in a step
that is dominated by its pod's start.
"""

from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Floats, Ints, Mask
from featurestore.arrow_conversion import from_floats, to_codes, to_floats, to_mask, to_micros, unique_strings
from featurestore.numeric.grouping import expand_ranges, join_as_of, search_in_groups
from featurestore.schemas import RESOURCE_USAGE
from interference.functions.attribution.pod_usage_samples import PodSamples, build_pod_samples
from interference.profiles.function_profiles import AMOUNT_METRICS, MIN_BUSY_S_PER_START

#: The key in `AMOUNT_METRICS` from which each output column is computed.
_COLUMN_SOURCES: Mapping[str, str] = {
    "cpu_seconds": "cpu_cores",
    "memory_bytes": "memory_bytes",
    "network_bytes": "network_bytes_per_s",
    "disk_bytes": "disk_bytes_per_s",
}


class _Intervals(NamedTuple):
    """Each activation's pod, pool, start and end. An unknown pod or pool is -1."""

    pod: Ints
    pool: Ints
    start: Ints
    end: Ints


class _Overlaps(NamedTuple):
    """The time that each activation shares with each usage sample, as (activation, sample, micros) entries.

    `covered` says for each activation whether samples span its whole duration.
    """

    activation: Ints
    sample: Ints
    micros: Ints
    covered: Mask


def measure_usage(
    activations: pa.Table,
    attributed: pa.Table,
    placements: pa.Table,
    usage: pa.Table,
    *,
    step_us: int,
) -> pa.Table:
    """Compute the resource usage and limits of activations.

    Args:
        activations: Rows of the store's activations table.
        attributed: The result of `attribution.attribute_activations` for the same rows.
        placements: Rows of the store's placements table.
        usage: Pod samples with the columns namespace, name, metric, at and value.
        step_us: Interval between samples.

    Returns:
        A `RESOURCE_USAGE` table in the order of the input, without composites and triggers. The latency excludes
        initialisation. The memory limit is that of the pod, or that of the action if the pod has none.
    """
    start = to_micros(activations["start"])
    end = to_micros(activations["end"])
    last_seen = np.maximum(start, end)
    np.copyto(last_seen, start, where=end == OPEN_END)
    needed = ~to_mask(activations["composite"])
    if not needed.all():
        activations = activations.filter(pa.array(needed))
        attributed = attributed.filter(pa.array(needed))
        start = start[needed]
        end = end[needed]
        last_seen = last_seen[needed]

    pods = placements.filter(pc.is_valid(placements["function"]))
    amounts: dict[str, Floats | None] = {}
    if len(pods):
        intervals, pool_of_pod = _locate(activations, attributed, pods, start, last_seen)
        is_cold = to_floats(activations["init_ms"]) > 0
        amounts = _measure_pods(intervals, end != OPEN_END, is_cold, pool_of_pod, pods, usage, step_us)
    amounts["latency_ms"] = _latency_ms(activations, start, end)
    amounts["memory_limit_bytes"] = _memory_limit(activations, amounts.get("memory_limit_bytes"))

    columns = dict.fromkeys(RESOURCE_USAGE.names, pa.nulls(len(activations), pa.float64()))
    columns |= {name: activations[name] for name in ("activation_id", "start", "end", "function")}
    columns |= {name: attributed[name] for name in ("node", "pod", "method")}
    columns |= {name: from_floats(values) for name, values in amounts.items() if values is not None}
    return pa.table(columns).cast(RESOURCE_USAGE)


def _locate(
    activations: pa.Table, attributed: pa.Table, pods: pa.Table, start: Ints, end: Ints
) -> tuple[_Intervals, Ints]:
    """Find each activation's row in `pods` and its pool. Also return the pool of each pod."""
    nodes, names, functions = (unique_strings(pods[column]) for column in ("node", "pod", "function"))
    pod_node, node = (to_codes(table["node"], nodes).astype(np.int64) for table in (pods, attributed))

    # A pod name can be reused, so choose the placement that started most recently.
    name = to_codes(attributed["pod"], names)
    started = to_micros(pods["started"])
    name_key = np.where((node >= 0) & (name >= 0), node * len(names) + name, -1)
    pod = join_as_of(pod_node * len(names) + to_codes(pods["pod"], names), started, name_key, end)

    pools, pool_of_pod = np.unique(
        pod_node * len(functions) + to_codes(pods["function"], functions), return_inverse=True
    )
    function = to_codes(activations["function"], functions)
    pool_key = np.where((node >= 0) & (function >= 0), node * len(functions) + function, -1)
    pool = np.minimum(np.searchsorted(pools, pool_key), len(pools) - 1)
    pool = np.where(pod >= 0, pool_of_pod[pod], np.where(pools[pool] == pool_key, pool, -1))

    # With clock skew, an activation can seem to start before its pod.
    start = np.where(pod >= 0, np.clip(started[pod], start, end), start)
    return _Intervals(pod, pool, start, end), pool_of_pod


def _measure_pods(
    intervals: _Intervals,
    has_ended: Mask,
    is_cold: Mask,
    pool_of_pod: Ints,
    pods: pa.Table,
    usage: pa.Table,
    step_us: int,
) -> dict[str, Floats | None]:
    """Return the activations' limits and usage by output column, with None for a column without any data."""
    columns = {
        "vcores": _pod_limit(to_floats(pods["cpu_limit_cores"]), intervals, pool_of_pod),
        "memory_limit_bytes": _pod_limit(to_floats(pods["memory_limit_bytes"]), intervals, pool_of_pod),
    }
    finished = intervals._replace(
        pod=np.where(has_ended, intervals.pod, -1), pool=np.where(has_ended, intervals.pool, -1)
    )
    for column, source in _COLUMN_SOURCES.items():
        rows = usage.filter(pc.is_in(usage["metric"], value_set=pa.array(AMOUNT_METRICS[source])))
        samples = build_pod_samples(pods, rows, step_us)
        measure = _mean_level if column == "memory_bytes" else partial(_share_without_start, is_cold=is_cold)
        columns[column] = measure(finished, samples, pool_of_pod) if len(samples.value) else None
    return columns


def _mean_level(intervals: _Intervals, samples: PodSamples, pool_of_pod: Ints) -> Floats:
    """Return the time-weighted mean of a gauge metric, such as pod memory, during each activation."""

    def mean(series: PodSamples, owner: Ints) -> Floats:
        overlaps = _find_overlaps(series, owner, intervals)
        length = (intervals.end - intervals.start)[overlaps.activation]
        weight = np.where(length > 0, overlaps.micros / np.maximum(length, 1), 1.0)
        return _sum_by_activation(overlaps, series.value[overlaps.sample] * weight)

    pool_samples, pool_sample = _sum_by_pool(samples, pool_of_pod)
    average_pod = pool_samples._replace(value=pool_samples.value / np.bincount(pool_sample))
    uncertain_pool = np.where(intervals.pod < 0, intervals.pool, -1)
    return np.where(intervals.pod >= 0, mean(samples, intervals.pod), mean(average_pod, uncertain_pool))


def _share_without_start(intervals: _Intervals, samples: PodSamples, pool_of_pod: Ints, is_cold: Mask) -> Floats:
    """Return `_share_of_rate`, or NaN for a warm activation that would mostly be charged for its pod's start."""
    shares = _share_of_rate(intervals, samples, pool_of_pod)
    overlaps = _find_overlaps(samples, intervals.pod, intervals)
    busy_s = np.bincount(overlaps.sample, overlaps.micros) / 1e6
    starts = np.bincount(overlaps.sample, is_cold[overlaps.activation])
    is_dominated = busy_s < MIN_BUSY_S_PER_START * starts
    shares[overlaps.activation[is_dominated[overlaps.sample] & ~is_cold[overlaps.activation]]] = np.nan
    return shares


def _share_of_rate(intervals: _Intervals, samples: PodSamples, pool_of_pod: Ints) -> Floats:
    """Return each activation's part of a rate metric as a total, for example in CPU seconds."""

    def share(series: PodSamples, owner: Ints, included: Mask) -> Floats:
        overlaps = _find_overlaps(series, owner, intervals)
        busy = np.bincount(overlaps.sample, overlaps.micros, len(series.value))
        amount = np.where(included, series.value, 0.0) * ((series.end - series.begin) / 1e6)
        return _sum_by_activation(
            overlaps, amount[overlaps.sample] * (overlaps.micros / np.maximum(busy, 1)[overlaps.sample])
        )

    uncertain_pool = np.where(intervals.pod < 0, intervals.pool, -1)
    if (uncertain_pool < 0).all():
        return share(samples, intervals.pod, np.ones(len(samples.value), bool))
    pool_samples, pool_sample = _sum_by_pool(samples, pool_of_pod)
    uncertain = _find_overlaps(pool_samples, uncertain_pool, intervals)
    is_pooled = np.bincount(uncertain.sample, uncertain.micros, len(pool_samples.value)) > 0
    from_pod = share(samples, intervals.pod, ~is_pooled[pool_sample])
    return share(pool_samples, intervals.pool, is_pooled) + np.where(intervals.pod >= 0, from_pod, 0.0)


def _find_overlaps(samples: PodSamples, owner: Ints, intervals: _Intervals) -> _Overlaps:
    """Overlap each activation with its time series in `samples`, which `owner` selects (-1 for none)."""
    rows = np.flatnonzero(owner >= 0)
    series = owner[rows]
    start = intervals.start[rows]
    end = intervals.end[rows]
    sample_series = np.repeat(np.arange(len(samples.offsets) - 1), np.diff(samples.offsets))
    first = search_in_groups(sample_series, samples.end, series, start, "right")
    last = np.maximum(first, search_in_groups(sample_series, samples.end, series, end, "left"))
    stop = samples.offsets[series + 1]

    covered = np.zeros(len(owner), bool)
    inside = np.flatnonzero(last < stop)
    gaps = np.concatenate([[0], np.cumsum(samples.begin[1:] > samples.end[:-1])])
    covered[rows[inside]] = (samples.begin[first[inside]] <= start[inside]) & (
        gaps[first[inside]] == gaps[last[inside]]
    )

    counts = np.minimum(last + 1, stop) - first
    activation = np.repeat(rows, counts)
    sample = expand_ranges(first, counts)
    micros = np.minimum(intervals.end[activation], samples.end[sample])
    micros -= np.maximum(intervals.start[activation], samples.begin[sample])
    return _Overlaps(activation, sample, np.maximum(micros, 0), covered)


def _sum_by_activation(overlaps: _Overlaps, values: Floats) -> Floats:
    return np.where(overlaps.covered, np.bincount(overlaps.activation, values, len(overlaps.covered)), np.nan)


def _sum_by_pool(samples: PodSamples, pool_of_pod: Ints) -> tuple[PodSamples, Ints]:
    """Add up the simultaneous samples of each pool. Also return the index of the sum that each sample went into."""
    pool = np.repeat(pool_of_pod, np.diff(samples.offsets))
    order = np.lexsort((samples.end, pool))
    is_first = (np.diff(pool[order], prepend=-1) != 0) | (np.diff(samples.end[order], prepend=0) != 0)
    first = np.flatnonzero(is_first)
    pool_sample = np.empty(len(pool), np.int64)
    pool_sample[order] = np.cumsum(is_first) - 1
    sums = PodSamples(
        offsets=np.searchsorted(pool[order][first], np.arange(pool_of_pod.max() + 2)),
        begin=np.minimum.reduceat(samples.begin[order], first),
        end=samples.end[order][first],
        value=np.add.reduceat(samples.value[order], first),
    )
    return sums, pool_sample


def _pod_limit(limit: Floats, intervals: _Intervals, pool_of_pod: Ints) -> Floats | None:
    """Return the limit of each activation's pod. If the pod is uncertain, it is NaN unless the whole pool agrees."""
    if not np.isfinite(limit).any():
        return None
    lowest = np.full(pool_of_pod.max() + 1, np.inf)
    highest = np.full(pool_of_pod.max() + 1, -np.inf)
    with np.errstate(invalid="ignore"):  # A pod without a limit (NaN) leaves its pool without one.
        np.minimum.at(lowest, pool_of_pod, limit)
        np.maximum.at(highest, pool_of_pod, limit)
    pool_limit = np.append(np.where(lowest == highest, lowest, np.nan), np.nan)
    return np.where(intervals.pod >= 0, limit[intervals.pod], pool_limit[intervals.pool])


def _latency_ms(activations: pa.Table, start: Ints, end: Ints) -> Floats:
    """Return the duration without initialisation, or NaN if it is unknown."""
    latency = to_floats(activations["duration_ms"])
    missing = np.flatnonzero(~np.isfinite(latency))
    start = start[missing]
    end = end[missing]
    latency[missing] = np.where(end != OPEN_END, (np.maximum(start, end) - start) / 1000, np.nan)
    init_ms = activations["init_ms"]
    latency[to_mask(init_ms.is_valid())] -= np.nan_to_num(to_floats(init_ms.drop_null()))
    return latency


def _memory_limit(activations: pa.Table, pod_limit: Floats | None) -> Floats:
    """Return the pod's memory limit in bytes, or the action's limit if the pod has none."""
    limit = to_floats(activations["memory_mb"])
    limit *= 2.0**20
    if pod_limit is not None:
        np.copyto(limit, pod_limit, where=np.isfinite(pod_limit))
    return limit
