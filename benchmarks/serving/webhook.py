"""Compares the webhook with a no-op handler on a large snapshot: CPU time per request, and latency.

Each server is a separate process on one core, and the client uses the other cores. The no-op server is the same
worker with a handler that only decodes the request and admits the pod. Rounds alternate between the two servers. CPU
time covers all threads, so it includes writing the decision log. Every patch is compared with one that is computed
from the same view without any cache.
"""

import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec
import numpy as np

from benchmarks.reporting import Figure, Timing, timing
from benchmarks.serving import cpu_affinity, reload_latency
from benchmarks.serving.client import Asked, Target, differing
from benchmarks.serving.scenario import configuration, snapshot, templates
from featurestore.registry import snapshot_file
from jobs.supervisor import processes

NAME = "webhook"
ROUNDS = 7
#: Functions that are asked about often, requests a round of these, and new functions a round.
OFTEN, REQUESTS, NEW = 500, 1500, 60
_GIB = 2.0**30
#: Seconds that a server has to end in.
_GRACE = 30.0


@contextmanager
def serving(kind: str, config: Path) -> Iterator[Target]:
    """Run one serving process, and wait until it answers."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        descriptor, port = listening.fileno(), listening.getsockname()[1]
        process = processes.start_child(
            "benchmarks.serving.server", [kind, str(descriptor), str(config)], (descriptor,)
        )
        try:
            target = Target(port, process.pid)
            target.ask(Asked(templates([0], 1), 0), [0])  # waits for the server, and for its snapshot
            yield target
        finally:
            processes.terminate_children([process], _GRACE)


def run(scale: float) -> list[Figure]:
    """Measure at *scale* of 5,000 nodes, 50,000 pods, 10,000 functions."""
    size = tuple(max(10, int(full * scale)) for full in (5_000, 50_000, 10_000))
    nodes, pods, functions = size
    with tempfile.TemporaryDirectory() as name, cpu_affinity.asking():
        directory = Path(name)
        empty, full = configuration(directory, "noop"), configuration(directory, "full")
        snapshot_file.write_snapshot(snapshot(nodes, pods, functions, 10 * functions), directory / "full.snapshot")
        return [
            *loading(full),
            *_answering(empty, full, functions),
            *reload_latency.run(directory, (nodes, pods, functions)),
        ]


def loading(config: Path) -> list[Figure]:
    """Measure what it takes to load and lay out the snapshot of *config*, in a process of its own."""
    command = [sys.executable, "-m", "benchmarks.serving.server", "load", str(config), str(ROUNDS)]
    found = msgspec.json.decode(subprocess.run(command, check=True, capture_output=True).stdout)
    seconds, size = timing(found["seconds"]), timing(found["bytes"])
    return [
        Figure("the snapshot is loaded and laid out", seconds.median, "s", spread=seconds.spread,
               goal="under 5 s", met=seconds.median < 5),
        Figure("memory that this takes at its peak", size.median / _GIB, "GiB",
               goal="under 1 GiB", met=size.median < _GIB),
    ]  # fmt: skip


def _answering(empty: Path, full: Path, functions: int) -> list[Figure]:
    order = np.random.default_rng(7).permutation(functions)
    often = min(OFTEN, functions // 2)
    new = min(NEW, (functions - often) // ROUNDS)
    cached = Asked(templates([*order[:often], *order[:often]], 1), 1)
    uncached = Asked(templates(order[often : often + ROUNDS * new], 2), 2)
    rows = [row % len(cached) for row in range(min(REQUESTS, 6 * often))]
    cpu: dict[str, list[float]] = {name: [] for name in ("noop", "cached", "uncached")}
    latencies: dict[str, list[list[float]]] = {name: [] for name in cpu}

    def measure(name: str, target: Target, requests: Asked, numbers: Sequence[int]) -> None:
        before = target.cpu()
        latencies[name].append(target.ask(requests, numbers))
        cpu[name].append((target.cpu() - before) / len(numbers))

    with serving("noop", empty) as noop, serving("webhook", full) as webhook:
        webhook.post(b"/keep", b"true")
        noop.ask(cached, rows)
        cached.forget()
        webhook.ask(cached, rows)
        webhook.settle()
        for _ in range(ROUNDS):
            measure("noop", noop, Asked(cached.templates, 4), rows)
            measure("cached", webhook, cached, rows)
        webhook.settle()
        for number in range(ROUNDS):
            measure("uncached", webhook, uncached, range(number * new, (number + 1) * new))
        resident = memory(webhook)
        counts = [requests.compare(webhook) for requests in (cached, uncached)]
    p99 = {name: [float(np.percentile(one, 99)) for one in rounds] for name, rounds in latencies.items()}
    mean = float(np.mean(cpu["cached"])) / float(np.mean(cpu["noop"]))
    uncached_ms = float(np.median(np.concatenate(latencies["uncached"]))) * 1e3
    compared, wrong = (sum(count[place] for count in counts) for place in (0, 1))
    return [
        _against("CPU per cached request", cpu["cached"], cpu["noop"], 2.5,
                 f"{len(rows):,} per round; the mean of all rounds, including view changes, is {mean:.2f} times"),
        _against("p99 latency of cached requests", p99["cached"], p99["noop"], None, "median of the rounds"),
        Figure("median latency of an uncached request", uncached_ms, "ms", goal="at most 5 ms", met=uncached_ms <= 5,
               note=f"{timing(cpu['uncached']).median * 1e3:.2f} ms of CPU; {new} per round"),
        Figure("memory of the worker", resident / _GIB, "GiB"),
        differing(wrong, compared, "cached and uncached"),
    ]  # fmt: skip


def memory(target: Target) -> int:
    """Return the bytes of memory that the process of *target* has in use."""
    for line in Path(f"/proc/{target.pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    raise RuntimeError("no such process")


def _against(name: str, ours: Sequence[float], floor: Sequence[float], most: float | None, note: str) -> Figure:
    """Compare medians of rounds; *most* is what their ratio may be, None where it may be anything."""
    value, low = timing(ours), timing(floor)
    ratio = value.median / low.median
    return Figure(
        name, value.median * 1e6, "us", low.median * 1e6, ratio, _spread(value, low, ours, floor),
        "" if most is None else f"at most {most:g} times the no-op", None if most is None else ratio <= most, note,
    )  # fmt: skip


def _spread(value: Timing, low: Timing, ours: Sequence[float], floor: Sequence[float]) -> float | None:
    """Return the spread of the rounds' own ratios; None of one round."""
    return timing([one / other for one, other in zip(ours, floor, strict=True)]).spread if len(ours) > 1 else None
