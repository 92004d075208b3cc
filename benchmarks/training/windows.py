"""CPU time and memory of ``colocate learn``, with its plan, for one day of five-minute windows.

A node has 25 pods. Nine in ten belong to services of six replicas, and the others to workers of four, which are busy
in a fifth of all ten-minute periods. The windows have latency and usage, but neither pressure nor slow requests.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd

from benchmarks.processes import run_in_subprocess, total_cpu_seconds, wait_for_peak_memory_mib
from benchmarks.reporting import Figure

#: For each number of pods, one in so many services is slowed down by all workers.
_SIZES = {1_000: 10, 5_000: 10, 20_000: 50}
_WINDOW_S = 300
_WINDOWS = 86_400 // _WINDOW_S


def run(scale: float = 1.0) -> list[Figure]:
    """Import and learn a day of each size, times the scale."""
    program = (sys.executable, "-m", "colocation_advisor.cli")
    figures = []
    for size, every in _SIZES.items():
        pods = round(size * scale)
        with tempfile.TemporaryDirectory() as home:
            run_in_subprocess(write_windows, Path(home, "day.parquet"), pods, every)
            subprocess.run([*program, "import", "windows", "day.parquet", "--cluster", "c"], cwd=home, check=True)
            started_s = total_cpu_seconds()
            peak_mib = wait_for_peak_memory_mib(subprocess.Popen([*program, "learn"], cwd=home))
        figures.append(Figure(f"CPU time for {pods:,} pods", total_cpu_seconds() - started_s, "s"))
        figures.append(
            Figure(f"peak memory for {pods:,} pods", peak_mib, "MiB", goal="<= 3.5 GiB", met=peak_mib <= 3584)
        )
    return figures


def write_windows(path: Path, pods: int, every: int) -> None:
    """Save the windows as Parquet."""
    rng = np.random.default_rng(7)
    serving = pods * 9 // 10 // 6 * 6
    names = [f"team{pod // 6 % 12}/deployment/service{pod // 6}" for pod in range(serving)]
    names += [f"batch/deployment/worker{pod // 4}" for pod in range(pods - serving)]
    pod, window = np.divmod(np.arange(pods * _WINDOWS), _WINDOWS)
    node = rng.integers(pods // 25, size=pods)[pod]
    is_service = pod < serving
    is_busy = (rng.random((pods, _WINDOWS // 2)) < 0.2)[pod, window // 2] & ~is_service
    cell = node * _WINDOWS + window
    slowdown = 0.4 * np.bincount(cell, is_busy)[cell] * (pod // 6 % every == 0)
    load = 1 + 0.4 * np.sin(2 * np.pi * window / _WINDOWS)
    requests = np.where(is_service, rng.poisson(60 * _WINDOW_S * load), np.nan)
    cores = np.where(is_service, 0.003 * requests / _WINDOW_S, 2 * is_busy + 0.007)
    cores *= rng.lognormal(0, 0.025, len(pod))
    columns = {
        "time": pd.Timestamp("2026-03-02", tz="UTC") + pd.to_timedelta(window * _WINDOW_S, unit="s"),
        "workload": pd.Categorical(names)[pod],
        "pod": pd.Categorical(pod).rename_categories("pod-{}".format),
        "node": pd.Categorical(node).rename_categories("node-{}".format),
        "requests": requests,
        "latency_sum_s": 0.04 * requests * (1 + slowdown) * rng.lognormal(0, 0.03, len(pod)),
        "cpu_cores": cores,
        "memory_bytes": 2e8,
        "network_bytes_per_s": 2e5 * cores,
        "disk_bytes_per_s": 1e4 * cores,
    }
    pd.DataFrame(columns).to_parquet(path)
