"""Resource profiles and classes of workloads, measured from the usage in their pods' windows.

A workload's profile is the 90th percentile of one pod's usage. This is its typical busy usage, to which the slowdowns
that it causes also refer. Levels and the dominant resource follow the same rules as for functions
(`function_profiles`).
"""

import pyarrow as pa

from featurestore.arrow_conversion import from_frame
from featurestore.schemas import WORKLOAD_PROFILES
from interference.profiles import function_profiles
from interference.profiles.function_profiles import AMOUNTS, RESOURCES

#: Quantile of a pod's usage that counts as its typical busy usage.
_BUSY_QUANTILE = 0.9


def build_workload_profiles(windows: pa.Table, specs: pa.Table) -> pa.Table:
    """Measure and classify the resource usage of every workload.

    `windows` has the columns of `pipeline.schemas.WINDOWS`. If the node `specs` lack a capacity, the highest usage of
    any node stands in for it.

    Returns:
        A `WORKLOAD_PROFILES` table with one row per workload, sorted by name. An amount that was never measured is
        null, and its level is "".
    """
    usage = windows.select(["workload", "node", "time", *AMOUNTS]).to_pandas()
    busy = usage.groupby("workload", observed=True)[list(AMOUNTS)].quantile(_BUSY_QUANTILE)
    busy = busy.set_axis(busy.index.astype(str)).sort_index()
    node_peak = usage.groupby(["node", "time"], observed=True)[list(AMOUNTS)].sum().max().fillna(0.0)

    [capacity] = function_profiles.node_capacity(specs, node_peak.to_numpy(), pa.array([], pa.string()))
    share = busy.to_numpy() / capacity
    thresholds = function_profiles.fit_level_thresholds(share)
    share = function_profiles.drop_small_amounts(share, busy.to_numpy())
    busy[list(RESOURCES)] = [function_profiles.classify_levels(row, thresholds) for row in share] or ""
    busy["dominant"] = [function_profiles.find_dominant_resource(row) for row in share] or ""
    return from_frame(busy.reset_index(), WORKLOAD_PROFILES)
