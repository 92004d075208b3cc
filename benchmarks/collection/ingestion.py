"""Ingestion of OpenWhisk JSON pages into the store, compared with DuckDB reading the same files."""

import gc
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.collection.activation_pages import NEWEST, write_pages
from benchmarks.collection.crash_recovery import kill_repeatedly
from benchmarks.processes import peak_memory_mib, run_in_subprocess
from benchmarks.reporting import ROUNDS, Figure, summarize
from featurestore.store.engine.database import Store, staging_connection
from featurestore.store.writes import ingest
from pipeline.records import Batch

RECORDS = 1_000_000
#: OpenWhisk's default maximum page size.
PAGE_SIZE = 200
#: The required ingestion rate, as a fraction of the baseline's rate.
MIN_RATIO = 0.60
KILLS = 500

#: Reads the fields that ingestion needs, without validating, deduplicating or storing them.
_BASELINE_QUERY = """
CREATE OR REPLACE TEMP TABLE pages AS
SELECT activationId, namespace, name, version, "start", "end", duration, response, annotations FROM read_json(?)
"""


def run(scale: float = 1.0, rounds: int = ROUNDS) -> list[Figure]:
    """Measure the rate and the peak memory of ingesting ``1,000,000 * scale`` records."""
    count = max(PAGE_SIZE, int(RECORDS * scale))
    seconds, baseline_seconds = [], []
    with tempfile.TemporaryDirectory(prefix="ingestion-") as name:
        directory = Path(name)
        files = tuple(write_pages(directory / "pages", count, page=PAGE_SIZE))
        paths = [str(file) for file in files]
        with staging_connection(directory / "spill") as con:
            for number in range(rounds + 1):
                store = Store(directory / f"{number}.duckdb")
                store.read(lambda _: None)  # Create the schema before timing.
                seconds.append(_time_call(_ingest, store, files))
                baseline_seconds.append(_time_call(con.execute, _BASELINE_QUERY, [paths]))
                if (rows := _count_rows(store)) != count:
                    raise AssertionError(f"{store.path} has {rows} rows, expected {count}")
        duplicates = _ingest(store, files).rows
        memory = run_in_subprocess(_measure_ingestion_memory, directory, files)
        baseline_memory = run_in_subprocess(_measure_baseline_memory, directory, paths)
    del seconds[0], baseline_seconds[0]  # The first round is a warm-up.
    duration = summarize(seconds)
    # A ratio per round cancels out changes in the speed of the machine.
    ratio = summarize([baseline / ours for baseline, ours in zip(baseline_seconds, seconds, strict=True)]).median
    return [
        Figure(
            "ingestion",
            count / duration.median,
            "records/s",
            count / summarize(baseline_seconds).median,
            ratio,
            duration.spread,
            goal=f"ratio >= {MIN_RATIO:.2f}",
            met=ratio >= MIN_RATIO,
            note=f"{count:,} records in {len(files):,} files; baseline: DuckDB's read_json",
        ),
        Figure("ingesting the same records again", duplicates, "rows added", goal="0", met=duplicates == 0),
        Figure("peak memory", memory, "MiB", baseline_memory, memory / baseline_memory),
    ]


def soak(scale: float = 1.0) -> list[Figure]:
    """Kill ingestion ``500 * scale`` times, and check that every committed batch is stored exactly once."""
    with tempfile.TemporaryDirectory(prefix="killed-") as directory:
        report = kill_repeatedly(Path(directory), max(1, int(KILLS * scale)), seed=os.getpid())
    note = f"{report.kills} kills, {report.batches} batches acknowledged"
    counts = {"lost batches": report.lost, "partial batches": report.partial, "duplicate rows": report.duplicates}
    return [
        Figure(f"{name} after SIGKILL", count, "", goal="0", met=count == 0, note=note)
        for name, count in counts.items()
    ]


def _time_call(function: Callable[..., object], *args: object) -> float:
    gc.collect()
    started = time.perf_counter()
    function(*args)
    return time.perf_counter() - started


def _ingest(store: Store, files: tuple[Path, ...]) -> ingest.IngestResult:
    batch = Batch("activations", files=files, watermark=NEWEST)
    return ingest.ingest(store, "bench", batch, collected=NEWEST)


def _count_rows(store: Store) -> int:
    [[rows]] = store.read(lambda con: con.execute("SELECT count(*) FROM activations").fetchall())
    return int(rows)


def _measure_ingestion_memory(directory: Path, files: tuple[Path, ...]) -> float:
    _ingest(Store(directory / "memory.duckdb"), files)
    return peak_memory_mib()


def _measure_baseline_memory(directory: Path, paths: list[str]) -> float:
    with staging_connection(directory / "spill") as con:
        con.execute(_BASELINE_QUERY, [paths])
    return peak_memory_mib()
