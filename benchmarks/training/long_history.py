"""Peak memory of training on a history that is too long for a single fit.

The simulated history has 1,000 functions on 100 nodes and a million activations per day. Each day is imported from a
Parquet file. Training runs in a separate process, so the peak is that of training and its worker processes.
"""

import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow.parquet as pq

from benchmarks.processes import peak_memory_mib, run_with_peak_memory, total_cpu_seconds
from benchmarks.reporting import Figure
from jobs.config import LearnSettings, Settings, StoreSettings
from jobs.history import importing, learn
from pipeline.process.heap import limit_heap_growth
from testbed.simulation import histories

ACTIVATIONS_PER_DAY = 1_000_000
#: History lengths in days.
LENGTHS, SOAK_DAYS = (1, 4), 100
MAX_MEMORY_MIB, MAX_GROWTH = 2048, 1.2

_START = datetime(2024, 3, 1, tzinfo=UTC)
_DAY = timedelta(days=1)


def run(scale: float = 1.0) -> list[Figure]:
    """Measure the peak memory of training on one and on four days of ``1,000,000 * scale`` activations each."""
    functions = max(50, round(histories.FUNCTIONS * min(10 * scale, 1.0)))
    short, long = (_measure(days, scale, functions, daily=False) for days in LENGTHS)
    return [short, long, compare_memory("peak memory for four times the history", long.value, short.value, scale)]


def compare_memory(name: str, long_mib: float, short_mib: float, scale: float) -> Figure:
    """Return the figure for the growth of memory with the history. Its goal applies at full scale."""
    ratio = long_mib / short_mib
    met = ratio <= MAX_GROWTH if scale >= 1 else None
    return Figure(name, long_mib, "MiB", short_mib, ratio, goal=f"ratio <= {MAX_GROWTH}", met=met)


def soak(scale: float = 1.0) -> list[Figure]:
    """Train after each of ``100 * scale`` days.

    The size of a day shrinks with the square of the scale, so a scale of 0.1 gives ten days of 10,000 activations.
    """
    days, size = max(3, round(SOAK_DAYS * scale)), scale * scale
    return [_measure(days, size, max(20, round(histories.FUNCTIONS * size)), daily=True)]


def _measure(days: int, scale: float, functions: int, *, daily: bool) -> Figure:
    """Import a history, then train after every day or once at the end."""
    with tempfile.TemporaryDirectory(prefix="long-history-") as directory:
        settings = _settings(Path(directory), scale)
        ends = [_START + number * _DAY for number in range(1, days + 1)]
        count, nodes = round(days * ACTIVATIONS_PER_DAY * scale), max(5, functions // 10)
        tables = histories.generate_history(count, ends[-1], days=days, functions=functions, nodes=nodes)
        for at, rows in zip(ends, tables, strict=True):
            file = Path(directory, "day.parquet")
            pq.write_table(rows, file)
            importing.import_files(settings, "activations", [file], cluster="bench", now=lambda at=at: at)  # type: ignore[misc]
        cpu_seconds, peak = run_with_peak_memory(_train, Path(directory), scale, ends if daily else ends[-1:])
    return Figure(
        f"peak memory of training on {count:,} activations{' day by day' if daily else ''}",
        peak,
        "MiB",
        goal="< 2 GiB",
        met=peak < MAX_MEMORY_MIB,
        note=f"days: {days}; CPU {cpu_seconds:,.0f} s",
    )


def _settings(directory: Path, scale: float) -> Settings:
    """Return the default settings, with slices that shrink with the scale."""
    learning = LearnSettings(activations=max(1000, round(LearnSettings().activations * scale)))
    return Settings(store=StoreSettings(path=directory / "history.duckdb"), learn=learning)


def _train(directory: Path, scale: float, ends: list[datetime]) -> float:
    """Train at each of the times, and return the CPU seconds."""
    limit_heap_growth()
    settings = _settings(directory, scale)
    for end in ends:
        started = total_cpu_seconds()
        report = learn.run_training(settings, "bench", now=lambda at=end: at)  # type: ignore[misc]
        seconds, peak = total_cpu_seconds() - started, peak_memory_mib()
        print(f"{end:%m-%d}: {report.activations:,} activations, CPU {seconds:.0f} s, {peak:,.0f} MiB", flush=True)
    return total_cpu_seconds()
