"""The process that plays one container.

It reads its configuration as a JSON line, runs a cold invocation, and reports that it is ready. It then reads its
schedule, runs it, and prints the measurements of all invocations.
"""

import json
import random
import resource
import sys
import time
from pathlib import Path
from typing import Any

from tools.recorder.functions import FUNCTIONS, Run

#: Measurements per invocation. Times are epoch microseconds. CPU and disk counters start with the process.
COLUMNS = (
    "start", "end", "cpu_before", "cpu_after", "rss", "read_before", "read_after", "written_before", "written_after",
    "sent", "received",
)  # fmt: skip


def now() -> int:
    """Return the wall clock in epoch microseconds."""
    return time.time_ns() // 1000


def read_usage() -> tuple[int, int, int]:
    """Return this process's CPU time in microseconds and its bytes read from and written to disk."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    counted = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return round((used.ru_utime + used.ru_stime) * 1e6), int(counted["read_bytes"]), int(counted["write_bytes"])


def resident_bytes() -> int:
    """Return the resident memory of this process in bytes."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def invoke(run: Run, size: float, began: int | None = None) -> tuple[int, ...]:
    """Run one invocation and return its `COLUMNS`. For a cold start, `began` is the start of the process."""
    before = read_usage() if began is None else (0, 0, 0)
    start = now() if began is None else began
    sent, received = run(size)
    end = now()
    after = read_usage()
    return (
        start, end, before[0], after[0], resident_bytes(), before[1], after[1], before[2], after[2], sent, received,
    )  # fmt: skip


def main() -> None:
    """Run the protocol that the module docstring describes."""
    config: dict[str, Any] = json.loads(sys.stdin.readline())
    rng = random.Random(config["seed"])
    run = FUNCTIONS[config["function"]].build(Path(config["scratch"]))
    initialised = now()
    rows = [invoke(run, 1.0, config["spawned"])]
    sys.stdout.write(json.dumps({"initialised": initialised}) + "\n")
    sys.stdout.flush()
    schedule: dict[str, Any] = json.loads(sys.stdin.readline())
    for start, end in schedule["blocks"]:
        time.sleep(max(0.0, (start - now()) / 1e6))
        while now() < end:
            rows.append(invoke(run, min(1.6, rng.lognormvariate(0.0, config["spread"]))))
            if schedule["think"]:
                time.sleep(rng.expovariate(1 / schedule["think"]))
    sys.stdout.write(json.dumps({"invocations": rows}) + "\n")


if __name__ == "__main__":
    main()
