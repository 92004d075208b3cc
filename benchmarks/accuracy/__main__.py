"""Print the scorecard. The exit code is 1 if a figure is worse than the committed one by more than its tolerance."""

import argparse
import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path

from benchmarks.accuracy import results
from benchmarks.accuracy.results import RowResult, find_regressions, format_table, read_results, write_results
from benchmarks.accuracy.rows import ROWS, measure_row
from benchmarks.accuracy.scoring import PUBLISHED_SEED_OFFSET, ScorecardRow
from benchmarks.reporting import MissingRequirement, read_commit


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure the selected rows, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="TEXT", help="measure only the rows whose names contain a text")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes (default: 2)")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--update", action="store_true", help="save the figures with which later runs are compared")
    mode.add_argument("--publish", action="store_true", help="measure the published seeds for the documentation")
    mode.add_argument("--seeds", type=int, nargs="+", metavar="N", help="simulate other seeds, and compare nothing")
    args = parser.parse_args(arguments)
    rows = [row for row in ROWS if any(text in row.name for text in args.names or [""])]
    if not rows:
        parser.error(f"no row's name contains {args.names[0]!r}; docs/reference/accuracy.md lists them")
    if args.jobs < 1:
        parser.error("--jobs must be at least 1")
    if args.seeds:
        rows = [replace(row, seeds=args.seeds) for row in rows if row.seeds]
        if not rows:
            parser.error("--seeds applies only to simulated rows, and none is selected")

    destination = None
    if args.update:
        destination = results.RESULTS
    if args.publish:
        destination = results.PUBLISHED
        rows = [replace(row, seeds=[seed + PUBLISHED_SEED_OFFSET for seed in row.seeds]) for row in rows]
    committed = {}
    if not args.seeds and not args.publish:
        committed = {name: result.figures for name, result in read_results(results.RESULTS).items()}

    current, left_out = _measure_rows(rows, args.jobs, destination)
    print(format_table(current, committed))
    print("The worst seed is in brackets.")
    if committed:
        print("The committed figures are in parentheses. The naive baseline blames each node's heaviest pod.")
    for line in left_out:
        print(f"Left out: {line}")
    regressions = [
        f"{name}: {regression}"
        for name, result in current.items()
        for regression in find_regressions(result.figures, committed.get(name, {}))
    ]
    for line in regressions:
        print(f"WORSE: {line}")
    return 1 if regressions and not args.update else 0


def _measure_rows(
    rows: Sequence[ScorecardRow], jobs: int, destination: Path | None
) -> tuple[dict[str, RowResult], list[str]]:
    """Return the result of each row, and why the other rows could not be measured.

    Each row is saved in `destination` as soon as it finishes, so that an interrupted run keeps its results.
    """
    for name in [name for name in os.environ if name.startswith("COLOCATE_")]:
        del os.environ[name]  # A setting could point the commands at a real store.
    commit = read_commit()
    measured: dict[str, RowResult] = {}
    left_out = []
    start = time.monotonic()
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        futures = {pool.submit(measure_row, row): row for row in rows}
        try:
            for future in as_completed(futures):
                row = futures[future]
                try:
                    measured[row.name] = RowResult(commit, row.seeds, future.result())
                except MissingRequirement as error:
                    left_out.append(f"{row.name} {error}")
                    continue
                if destination:
                    _save_row(destination, row.name, measured[row.name])
                print(f"{time.monotonic() - start:4.0f} s  {row.name}", file=sys.stderr, flush=True)
        finally:
            pool.shutdown(cancel_futures=True)
    return measured, left_out


def _save_row(path: Path, name: str, result: RowResult) -> None:
    """Add or replace one result, and drop those of rows that no longer exist."""
    saved = read_results(path) | {name: result}
    write_results(path, {row.name: saved[row.name] for row in ROWS if row.name in saved})


if __name__ == "__main__":
    sys.exit(main())
