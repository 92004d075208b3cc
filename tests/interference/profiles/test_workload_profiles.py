"""Resource profiles and classes of workloads."""

import pytest

from interference.profiles.workload_profiles import build_workload_profiles
from tests.support.functions.stores import NOON, minutes, rows

GIB = 2.0**30


def test_profile_is_the_90th_percentile_and_classes_are_relative_to_the_node():
    usage = {
        "batch": [{"cpu_cores": float(cores), "memory_bytes": GIB} for cores in range(11)],
        "cache": [{"cpu_cores": 0.1, "memory_bytes": 16 * GIB}, {"cpu_cores": None, "memory_bytes": 16 * GIB}],
        "unmeasured": [{"requests": 5.0}],
    }
    windows = [
        {"time": NOON + minutes(minute), "workload": name, "pod": name, "node": "n1", **values}
        for name, series in usage.items()
        for minute, values in enumerate(series)
    ]
    specs = rows("nodes", {"node": "n1", "node_type": "t", "cpu_cores": 16.0, "memory_bytes": 64 * GIB})
    batch, cache, unmeasured = build_workload_profiles(rows("windows", *windows), specs).to_pylist()
    # Shares of the node: batch 9/16 of the CPU and 1/64 of the memory, cache 1/160 and 1/4.
    assert (batch["cpu_cores"], batch["dominant"], batch["cpu"], batch["memory"]) == (
        pytest.approx(9),
        "cpu",
        "high",
        "low",
    )
    assert (cache["cpu_cores"], cache["dominant"], cache["cpu"], cache["memory"]) == (0.1, "memory", "low", "medium")
    assert (unmeasured["cpu_cores"], unmeasured["dominant"], unmeasured["cpu"]) == (None, "", "")
