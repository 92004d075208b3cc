"""Six hours of a service on two nodes, each of whose replicas answers 600 requests a minute in 20 ms.

From 12:00 to 12:12 UTC, a Job makes one replica five times slower. At 15:02, a rollout doubles the latency of both.
"""

from pathlib import Path

import numpy as np
import pandas as pd

from benchmarks.accuracy.inputs import run_command
from jobs.config import StoreSettings

CART = "shop/deployment/cart"
START = pd.Timestamp("2026-01-05 10:00", tz="UTC")


def build_windows() -> pd.DataFrame:
    """Return the windows."""
    minute = np.arange(360)
    times = pd.DataFrame({"time": START + pd.to_timedelta(minute, unit="min"), "node_cpu_cores": 4.0})
    has_job = (minute >= 120) & (minute < 132)
    is_new = minute >= 302
    parts = [times[has_job].assign(workload="ml/job/reindex", pod="reindex-x7k2p", node="b", cpu_cores=3.7)]
    for node in "bc":
        is_starved = has_job & (node == "b")
        pod = np.where(is_new, f"cart-5c6b7f9d88-xxxx{node}", f"cart-7d9f8c6b54-xxxx{node}")
        rows = times.assign(workload=CART, pod=pod, node=node, cpu_cores=0.3, cpu_pressure=0.004 + 0.6 * is_starved)
        parts.append(rows.assign(requests=600, latency_sum_s=12.0 * (1 + 4 * is_starved + is_new)))
    return pd.concat(parts, ignore_index=True)


def train(directory: Path) -> StoreSettings:
    """Import the windows into a new store, and learn from them."""
    file = directory / "windows.parquet"
    build_windows().to_parquet(file)
    run_command(directory, "import", "windows", str(file), "--cluster", "c1")
    run_command(directory, "learn")
    return StoreSettings(path=directory / "store.duckdb")
