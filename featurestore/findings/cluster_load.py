"""Measure how full a cluster's CPUs are as a whole."""

from typing import Final

import pyarrow as pa

from featurestore.arrow_conversion import to_frame
from featurestore.records.finding_parts import ClusterLoad

#: The busy times are those from this quantile of the cluster's usage on.
_BUSY_QUANTILE: Final = 0.75


def measure_cluster_load(windows: pa.Table) -> ClusterLoad | None:
    """Sum rows of `pipeline.schemas.WINDOWS` over the nodes of known size. Return None if there is no such node."""
    if "node_cpu_cores" not in windows.column_names:
        return None
    rows = windows.select(["time", "node", "cpu_cores", "node_cpu_cores"]).drop_null().unify_dictionaries()
    if not len(rows):
        return None
    nodes = to_frame(rows.group_by(["time", "node"]).aggregate([("cpu_cores", "sum"), ("node_cpu_cores", "max")]))
    totals = nodes.groupby("time").agg(used=("cpu_cores_sum", "sum"), capacity=("node_cpu_cores_max", "sum"))
    busy = totals[totals["used"] >= totals["used"].quantile(_BUSY_QUANTILE)]
    return ClusterLoad(
        used_cores=float(busy["used"].median()),
        capacity_cores=float(busy["capacity"].median()),
        present_cores=float(totals["capacity"].iloc[-1]),
        node_cores=float(nodes["node_cpu_cores_max"].quantile(0.5, interpolation="higher")),
    )
