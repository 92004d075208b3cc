"""Resource profiles and classes of workloads, measured from the usage in their pods' windows.

A workload's profile is the 90th percentile of one pod's usage. This is its typical busy usage, to which the slowdowns
that it causes also refer. Levels and the dominant resource follow the same rules as for functions
(`resource_profiles`).
"""

import numpy as np
import pyarrow as pa

from featurestore.array_types import Floats
from featurestore.arrow_conversion import dense_rank, from_floats, to_codes, to_floats, to_micros, unique_strings
from featurestore.numeric.quantiles import grouped_quantiles
from featurestore.profiles import function_profiles
from featurestore.profiles.function_profiles import AMOUNTS, RESOURCES
from featurestore.schemas import WORKLOAD_PROFILES

#: Quantile of a pod's usage that counts as its typical busy usage.
_BUSY_QUANTILE = 0.9
#: Lower bounds for the capacity of nodes without a specification, for each of `AMOUNTS`: 2 cores and 8 GiB.
_MIN_NODE_CAPACITY = np.array([2.0, 8.0 * 2**30, 0.0, 0.0])


def build_workload_profiles(windows: pa.Table, specs: pa.Table) -> pa.Table:
    """Measure and classify the resource usage of every workload.

    `windows` has the columns of `pipeline.schemas.WINDOWS`. If the node `specs` lack a capacity, the highest usage of
    any node stands in for it.

    Returns:
        A `WORKLOAD_PROFILES` table with one row per workload, sorted by name. An amount that was never measured is
        null, and its level is "".
    """
    names = unique_strings(windows["workload"])
    workload = to_codes(windows["workload"], names)
    node = to_codes(windows["node"], unique_strings(windows["node"])).astype(np.int64)
    n_times, time = dense_rank(to_micros(windows["time"]))
    _, node_and_time = dense_rank(node * n_times + time)

    busy, node_peak = np.empty((len(names), len(AMOUNTS))), np.empty(len(AMOUNTS))
    for column, amount in enumerate(AMOUNTS):
        usage = to_floats(windows[amount])
        measured = np.where(np.isfinite(usage), workload, -1)
        busy[:, column] = grouped_quantiles(measured, usage, len(names), (_BUSY_QUANTILE,))[:, 0]
        node_peak[column] = np.bincount(node_and_time, np.nan_to_num(usage)).max(initial=0.0)

    share = busy / _typical_capacity(specs, node_peak)
    thresholds = function_profiles.fit_level_thresholds(share)
    levels = [function_profiles.classify_levels(row, thresholds) for row in share]
    columns = {
        "workload": names,
        "dominant": [function_profiles.find_dominant_resource(row) for row in share],
        **{resource: [row[column] for row in levels] for column, resource in enumerate(RESOURCES)},
        **{amount: from_floats(busy[:, column]) for column, amount in enumerate(AMOUNTS)},
    }
    return pa.table(columns, schema=WORKLOAD_PROFILES)


def _typical_capacity(specs: pa.Table, node_peak: Floats) -> Floats:
    """Return the capacity of a typical node for each of `AMOUNTS`."""
    [reported] = function_profiles.node_capacity(specs, node_peak, pa.array([], pa.string()))
    capacity: Floats = np.where(np.isfinite(reported), reported, np.maximum(node_peak, _MIN_NODE_CAPACITY))
    return capacity
