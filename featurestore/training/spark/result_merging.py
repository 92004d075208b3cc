"""Merge, on the Spark driver, the results of the tasks that find each activation's node and measure usage."""

import heapq
from collections.abc import Sequence
from dataclasses import fields
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Ints
from featurestore.functions.features.saturation import Executions
from featurestore.numeric.grouping import group_by_code
from featurestore.profiles import function_profiles
from featurestore.schemas import ATTRIBUTION_METHODS
from featurestore.training.spark.worker import AttributionSummary

#: Fixed cost of fitting one function, expressed as a number of rows.
_ROWS_PER_FUNCTION_OVERHEAD = 500


def merge_profiles(
    summaries: Sequence[AttributionSummary],
) -> tuple[function_profiles.Profiles, np.ndarray[Any, Any]]:
    """Merge the CPU, memory, network and disk usage that the Spark tasks measured for their functions.

    Also return the highest observed usage of each resource. The rows are ordered as in a run without Spark.
    """
    combined = _concat_profiles([summary.measured for summary in summaries])
    order = np.lexsort((combined.node_type, combined.function, combined.node_type >= 0))
    ordered = function_profiles.Profiles(*(getattr(combined, field.name)[order] for field in fields(combined)))
    return ordered, np.max([summary.peak_usage for summary in summaries], axis=0, initial=0.0)


def _concat_profiles(parts: Sequence[function_profiles.Profiles]) -> function_profiles.Profiles:
    names = [field.name for field in fields(function_profiles.Profiles)]
    return function_profiles.Profiles(*(np.concatenate([getattr(part, name) for part in parts]) for name in names))


def merge_classifier_features(summaries: Sequence[AttributionSummary], functions: int) -> np.ndarray[Any, Any]:
    """Merge the Spark tasks' features for the resource usage classifier into one matrix, by function code."""
    features = np.full((functions, summaries[0].classifier_features.shape[1]), np.nan)
    for summary in summaries:
        features[summary.functions] = summary.classifier_features
    return features


def merge_executions(summaries: Sequence[AttributionSummary]) -> Executions:
    """Return all activations, ordered by function and start time."""
    parts = [summary.executions for summary in summaries]
    merged = Executions(
        *(np.concatenate([getattr(part, column.name) for part in parts]) for column in fields(Executions))
    )
    return merged.take(group_by_code(merged.function)[0])


def merge_hourly_counts(summaries: Sequence[AttributionSummary]) -> tuple[Ints, Ints, Ints]:
    """Merge the Spark tasks' counts of training activations per hour.

    Return the hours in which activations ended, the count per hour, and the earliest start per hour.
    """
    unique_hours, hour = np.unique(np.concatenate([summary.hours for summary in summaries]), return_inverse=True)
    count, first_start = np.zeros(len(unique_hours), np.int64), np.full(len(unique_hours), OPEN_END)
    np.add.at(count, hour, np.concatenate([summary.hourly_counts for summary in summaries]))
    np.minimum.at(first_start, hour, np.concatenate([summary.hourly_first_start for summary in summaries]))
    return unique_hours, count, first_start


def balance_groups(counts: Ints, n_groups: int) -> Ints:
    """Assign each function to one of `n_groups` Spark tasks so that the tasks get similar numbers of activations."""
    assignment, loads = np.zeros(len(counts), np.int64), [(0, group) for group in range(n_groups)]
    for code in np.argsort(-counts, kind="stable").tolist():
        load, assignment[code] = heapq.heappop(loads)
        heapq.heappush(loads, (load + int(counts[code]) + _ROWS_PER_FUNCTION_OVERHEAD, int(assignment[code])))
    return assignment


def concat_sorted(parts: Sequence[pa.Table], by: Sequence[str]) -> pa.Table:
    """Concatenate tables and sort them by the string values of the given columns."""
    combined = pa.concat_tables(parts).unify_dictionaries().combine_chunks()
    keys = pa.table({name: combined[name].cast(pa.string()) for name in by})
    return combined.take(pc.sort_indices(keys, [(name, "ascending") for name in by]))


def merge_attribution_counts(summaries: Sequence[AttributionSummary]) -> dict[str, float]:
    """Add up the Spark tasks' counts of activations by the method that found their node.

    The result also reports the clock skew, like that of `summarize_attribution`.
    """
    skew = np.concatenate([summary.skew for summary in summaries]) / 1000
    counts = {name: sum(summary.methods[name] for summary in summaries) for name in (*ATTRIBUTION_METHODS, "usable")}
    median = float(np.median(skew)) if len(skew) else 0.0
    return {**counts, "skew_max_ms": float(skew.max(initial=0.0)), "skew_median_ms": median}
