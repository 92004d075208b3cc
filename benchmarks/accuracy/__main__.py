"""Print the scorecard. The exit code is 1 if a figure is worse than the committed one by more than its tolerance."""

import argparse
import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from multiprocessing import get_context

from benchmarks.accuracy.inputs import MissingInput
from benchmarks.accuracy.results import Summaries, find_regressions, format_table, read_results, write_results
from benchmarks.accuracy.rows import ROWS, measure_row
from benchmarks.accuracy.scoring import ScorecardRow


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure the selected rows, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="TEXT", help="measure only the rows whose names contain a text")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes (default: 2)")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--update", action="store_true", help="save the figures as the committed results")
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

    committed = {} if args.seeds else read_results()
    current, left_out = _measure_rows(rows, args.jobs)
    print(format_table(current, committed))
    if committed:
        print("The committed figures are in parentheses. The naive baseline blames each node's heaviest pod.")
    for line in left_out:
        print(f"Left out: {line}")
    regressions = [
        f"{name}: {regression}"
        for name, summaries in current.items()
        for regression in find_regressions(summaries, committed.get(name, {}))
    ]
    for line in regressions:
        print(f"WORSE: {line}")
    if args.update:
        results = {**committed, **current}
        write_results({row.name: results[row.name] for row in ROWS if row.name in results})
        return 0
    return 1 if regressions else 0


def _measure_rows(rows: Sequence[ScorecardRow], jobs: int) -> tuple[dict[str, Summaries], list[str]]:
    """Return the figures of each row, and why the other rows could not be measured."""
    for name in [name for name in os.environ if name.startswith("COLOCATE_")]:
        del os.environ[name]  # A setting could point the commands at a real store.
    measured: dict[str, Summaries] = {}
    left_out = []
    start = time.monotonic()
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        futures = {row.name: pool.submit(measure_row, row) for row in rows}
        for name, future in futures.items():
            try:
                measured[name] = future.result()
            except MissingInput as error:
                left_out.append(f"{name} {error}")
            except BaseException:
                pool.shutdown(cancel_futures=True)
                raise
            print(f"{time.monotonic() - start:4.0f} s  {name}", file=sys.stderr, flush=True)
    return measured, left_out


if __name__ == "__main__":
    sys.exit(main())
