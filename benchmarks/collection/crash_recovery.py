"""Kill ingestion with SIGKILL at random times and check the store afterwards."""

import multiprocessing
import random
import time
from dataclasses import dataclass
from pathlib import Path

from benchmarks.collection.activation_pages import NEWEST, write_pages
from featurestore.store.engine.database import Store
from featurestore.store.writes import ingest
from pipeline.records import Batch

#: Records per batch. This is enough for a transaction to write row groups as well as the write-ahead log.
RECORDS = 3000


@dataclass(frozen=True, slots=True)
class RecoveryReport:
    """The state of the store after the kills.

    Attributes:
        kills: How often the process was killed.
        batches: Batches that the process acknowledged after committing them.
        lost: Acknowledged batches that are missing from the store. Must be 0.
        partial: Batches with missing rows, or without exactly one watermark. Must be 0.
        duplicates: Activations that are stored twice. Must be 0.
    """

    kills: int
    batches: int
    lost: int = 0
    partial: int = 0
    duplicates: int = 0


def kill_repeatedly(directory: Path, kills: int, *, seed: int = 0, max_delay: float = 0.4) -> RecoveryReport:
    """Ingest batches into a store in a child process, and kill and restart that process.

    The first kill follows the first acknowledged batch, which shows how fast the machine is. Later kills come up to
    ``max_delay`` seconds after the start, or up to the duration of three batches if that is longer. The store is
    checked after every kill. The next process restarts at an earlier batch, so some batches are ingested twice.
    """
    rng = random.Random(seed)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["benchmarks.collection.crash_recovery"])
    store = Store(directory / "killed.duckdb")
    acknowledged = directory / "acknowledged"
    acknowledged.touch()
    # Each batch belongs to its own cluster, so all batches can have the same records.
    pages = write_pages(directory / "pages", RECORDS, page=1000, seed=seed)
    batches = [pages] * (4 * kills)
    first = 0
    total = RecoveryReport(kills, 0)
    for number in range(kills):
        child = context.Process(target=_ingest_batches, args=(store, batches, acknowledged, first))
        child.start()
        _wait_for(directory / "started")
        if number:
            time.sleep(rng.uniform(0, max_delay))
        else:
            started = time.monotonic()
            _wait_for(acknowledged, size=1)
            max_delay = max(max_delay, 3 * (time.monotonic() - started))
        child.kill()  # no error if the child has already finished
        child.join()
        (directory / "started").unlink()
        before, first = first, len(acknowledged.read_bytes())
        report = check_store(store, first)
        total = RecoveryReport(
            kills,
            first,
            total.lost + report.lost,
            total.partial + report.partial,
            max(total.duplicates, report.duplicates),
        )
        first = rng.randint(before, first)
    return total


def check_store(store: Store, batches: int) -> RecoveryReport:
    """Compare the store's content with the number of acknowledged batches."""
    counts = dict(
        store.read(
            lambda con: con.execute(
                "SELECT cluster, count(DISTINCT activation_id) FROM activations GROUP BY cluster"
            ).fetchall()
        )
    )
    watermarks = dict(
        store.read(lambda con: con.execute("SELECT cluster, count(*) FROM watermarks GROUP BY 1").fetchall())
    )
    [[duplicates]] = store.read(
        lambda con: con.execute(
            "SELECT count(*) - count(DISTINCT (cluster, activation_id)) FROM activations"
        ).fetchall()
    )
    lost = sum(f"batch{number}" not in counts for number in range(batches))
    partial = sum(count != RECORDS for count in counts.values()) + len(watermarks.keys() ^ counts.keys())
    partial += sum(count != 1 for count in watermarks.values())
    return RecoveryReport(0, batches, lost, partial, duplicates)


def _ingest_batches(store: Store, batches: list[list[Path]], acknowledged: Path, first: int) -> None:
    """Ingest each batch as a separate cluster, and acknowledge each new one by appending a byte to a file."""
    done = len(acknowledged.read_bytes())
    acknowledged.with_name("started").touch()
    for number, files in list(enumerate(batches))[first:]:
        batch = Batch("activations", files=tuple(files), watermark=NEWEST)
        ingest.ingest(store, f"batch{number}", batch, collected=NEWEST)
        if number >= done:
            with acknowledged.open("ab") as log:
                log.write(b".")


def _wait_for(path: Path, size: int = 0) -> None:
    deadline = time.monotonic() + 60
    while not path.exists() or path.stat().st_size < size:
        if time.monotonic() > deadline:
            raise TimeoutError(f"{path} did not appear")
        time.sleep(0.002)
