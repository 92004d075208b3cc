"""Write a simulated history as CSV for ``colocate import activations``.

Usage: ``python -m benchmarks.simulated [N] [--seed S] > history.csv``. The history has about N activations of 40
functions on 8 nodes of two types.
"""

import argparse
import csv
import sys
from collections.abc import Sequence
from typing import TextIO

from testbed.simulation import cluster

#: The columns that `colocate import activations` reads.
COLUMNS = (
    *("activation_id", "function", "start", "end", "duration_ms", "init_ms", "wait_ms", "status_code"),
    *("version", "node", "node_type"),
)
#: The start of the history in epoch milliseconds: Monday, 2026-01-05 00:00 UTC.
_START_MS = 1_767_571_200_000


def function_name(function: int) -> str:
    """Return the name of a simulated function."""
    return f"guest/f{function:03d}"


def write_history(scenario: cluster.Scenario, out: TextIO) -> int:
    """Simulate a scenario, write its activations as CSV, and return their number.

    The node columns are empty where the node is unknown.
    """
    records = cluster.run(scenario)
    writer = csv.writer(out)
    writer.writerow(COLUMNS)
    shift = _START_MS - int(records.start.min() * 1000)
    for i in range(len(records.start)):
        start, end = (round(float(times[i]) * 1000) + shift for times in (records.start, records.end))
        node = int(records.node[i])
        init = f"{1000 * records.initialisation[i]:.0f}" if records.cold[i] else ""
        writer.writerow(
            (
                f"{i:032x}",
                function_name(int(records.function[i])),
                start,
                end,
                end - start,
                init,
                f"{1000 * max(0.0, float(records.wait[i])):.0f}",
                0,
                f"0.0.{int(records.version[i]) + 1}",
                f"node{node}" if node >= 0 else "",
                f"type{int(scenario.node_type[node])}" if node >= 0 else "",
            )
        )
    return len(records.start)


def main(arguments: Sequence[str] | None = None) -> int:
    """Write a history to standard output."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.simulated", description=__doc__)
    parser.add_argument(
        "activations", nargs="?", type=int, default=60_000, help="approximate number of activations (default: 60,000)"
    )
    parser.add_argument("--seed", type=int, default=1, help="random seed of the simulated cluster (default: 1)")
    args = parser.parse_args(arguments)
    write_history(cluster.draw_scenario(args.seed, cluster.ScenarioConfig(activations=args.activations)), sys.stdout)
    return 0


if __name__ == "__main__":
    sys.exit(main())
