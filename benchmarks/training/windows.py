"""CPU time and memory of the window model on up to a week of five-minute windows, fitted day by day."""

import math
import tempfile
import time
from datetime import timedelta
from pathlib import Path

import pyarrow.compute as pc
import pyarrow.parquet as pq

from benchmarks.processes import peak_memory_mib, run_in_subprocess
from benchmarks.reporting import Figure
from benchmarks.simulation.services import Scenario, simulate_services
from featurestore.windows.analysis import fit_slice, pool_slices

PODS = 5_000
_PODS_PER_NODE = 20


def run(scale: float = 1.0) -> list[Figure]:
    """Analyse two days and seven days of a cluster of 5,000 pods times the scale."""
    pods = round(PODS * scale)
    (small_rows, small_s, _), (rows, cpu_s, peak_mib) = _measure(pods, 2), _measure(pods, 7)
    allowed_s = small_s * rows * math.log(rows) / (small_rows * math.log(small_rows))
    return [
        Figure(f"CPU time for 2 days of {pods} pods", small_s, "s", note=f"{small_rows:,} windows"),
        Figure(
            f"CPU time for 7 days of {pods} pods",
            cpu_s,
            "s",
            baseline=allowed_s,
            ratio=cpu_s / allowed_s,
            goal=f"no more than n log n growth; aim 600 s for {PODS} pods",
            met=cpu_s <= allowed_s,
            note=f"{rows:,} windows",
        ),
        Figure(f"Peak memory for 7 days of {pods} pods", peak_mib, "MiB", goal=f"aim 4096 MiB for {PODS} pods"),
    ]


def _measure(pods: int, days: int) -> tuple[int, float, float]:
    """Return the number of windows, the CPU seconds and the peak memory in MiB."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "windows.parquet")
        run_in_subprocess(write_windows, pods, days, path)
        return run_in_subprocess(_analyze, path)


def write_windows(pods: int, days: int, path: Path) -> None:
    """Save the five-minute windows of a simulated cluster as Parquet."""
    services = max(pods // 5, 1)
    scenario = Scenario(
        nodes=max(pods // _PODS_PER_NODE, 2),
        services=services,
        max_replicas=8,
        workers=pods // 25,
        jobs=pods // 100,
        daemon_sets=1,
        duration_s=days * 86_400,
        window_s=300,
        step_s=300,
        moves_per_day=0.3,
        harmful_share=0.1,
        scale_to_zero_share=0.0,
    )
    pq.write_table(simulate_services(scenario).windows, path)


def _analyze(path: Path) -> tuple[int, float, float]:
    times = pq.read_table(path, columns=["time"])["time"]
    days, start = pc.floor_temporal(times, unit="day").unique().sort().to_pylist(), time.process_time()
    windows = (pq.read_table(path, filters=[("time", ">=", day), ("time", "<", day + timedelta(1))]) for day in days)
    pool_slices(list(filter(None, map(fit_slice, windows))))
    return len(times), time.process_time() - start, peak_memory_mib()
