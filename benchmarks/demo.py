"""CPU time of ``colocate demo`` with an empty JIT cache, as on the first run after an installation."""

import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.reporting import Figure, summarize

MAX_CPU_S, AIM_CPU_S = 25, 20


def run(scale: float = 1.0, rounds: int = 3) -> list[Figure]:
    """Run the demo with an empty JIT cache in each round, and once with a filled one. The scale has no effect."""
    cold_seconds = []
    with tempfile.TemporaryDirectory(prefix="jit-cache-") as directory:
        for number in range(rounds):
            cache = Path(directory, str(number))
            cold_seconds.append(_measure_demo(cache))
        warm_seconds = _measure_demo(cache)
    cold = summarize(cold_seconds)
    return [
        Figure(
            "CPU time of the demo with an empty JIT cache",
            cold.median,
            "s",
            spread=cold.spread,
            goal=f"<= {MAX_CPU_S} s, aim {AIM_CPU_S} s",
            met=cold.median <= MAX_CPU_S,
            note=f"rounds: {rounds}",
        ),
        Figure("CPU time of the demo with a filled JIT cache", warm_seconds, "s"),
    ]


def _measure_demo(cache: Path) -> float:
    """Return the user and system CPU seconds of one run, including its child processes."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("NUMBA_")}
    environment["NUMBA_CACHE_DIR"] = str(cache)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(
        [sys.executable, "-m", "colocation_advisor.cli", "demo"],
        stdout=subprocess.DEVNULL,
        env=environment,
        check=True,
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
