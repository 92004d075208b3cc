"""CPU time of a routine ``colocate learn`` for 1,000 pods, with 28 days of windows stored against 7.

Both stores end with the same week. A routine run follows 15 minutes of new windows, in the middle of a day.
"""

import subprocess
import sys
import tempfile
from datetime import timedelta
from pathlib import Path

import pyarrow.compute as pc
import pyarrow.parquet as pq

from benchmarks.collection.scan import compare_times
from benchmarks.processes import run_in_subprocess, total_cpu_seconds
from benchmarks.reporting import Figure
from benchmarks.training.windows import write_windows


def run(scale: float = 1.0) -> list[Figure]:
    """Train on each store, add the next windows, and time the second training."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "windows.parquet")
        run_in_subprocess(write_windows, round(1000 * scale), 29, path)
        week_s = measure(path, 7)
        month_s = measure(path, 28)
    return [compare_times("CPU time with 28 days, against 7", month_s, week_s, 1.3)]


def measure(path: Path, days: int) -> float:
    """Return the CPU seconds of a routine run with the last days of a file of windows."""
    home = path.with_name(f"{days}-days")
    home.mkdir()
    end = pc.max(pq.read_table(path, columns=["time"])["time"]).as_py() - timedelta(hours=12)
    program = (sys.executable, "-m", "colocation_advisor.cli")
    for since, until in ((end - timedelta(days), end), (end, end + timedelta(minutes=15))):
        windows = pq.read_table(path, filters=[("time", ">=", since), ("time", "<", until)])
        pq.write_table(windows, home / "part.parquet")
        subprocess.run([*program, "import", "windows", "part.parquet", "--cluster", "c"], cwd=home, check=True)
        started_s = total_cpu_seconds()
        subprocess.run([*program, "learn"], cwd=home, check=True)
    return total_cpu_seconds() - started_s
