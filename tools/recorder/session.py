"""Run one session: start the workers, send them their schedules, and collect their measurements."""

import json
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.errors import BadInput
from tools.recorder import machine
from tools.recorder.plan import Schedule, Session
from tools.recorder.worker import now

#: Seconds between readings of the machine's counters.
_SAMPLE_INTERVAL_S = 0.25
#: Standard deviation of the logarithm of an invocation's size. The size is not recorded, so it acts as noise.
SPREAD = 0.08


class _Worker(NamedTuple):
    function: str
    spawned: int
    scratch: Path
    process: subprocess.Popen[str]


def record(session: Session, parts: tuple[Schedule, ...], seed: int, scratch: Path) -> dict[str, Any]:
    """Run a session and return its invocations and machine counters as JSON values.

    The field ``foreign`` is the share of the CPU that other programs used during the session.

    Raises:
        BadInput: If a worker fails.
    """
    disk = machine.disk_of(scratch)
    readings: list[dict[str, float]] = []
    done = threading.Event()

    def sample() -> None:
        while True:
            readings.append({"at": now(), **machine.read_counters(disk)})
            if done.wait(_SAMPLE_INTERVAL_S):
                return

    cpu, kernel = machine.own_cpu(), machine.kernel_cpu()
    before, began = machine.busy_seconds(machine.read_counters(disk)), now()
    sampler = threading.Thread(target=sample)
    sampler.start()
    workers: list[_Worker] = []
    try:
        workers += [_start(name, f"{seed}/{session.key}/{name}", scratch) for name in session.members]
        ready = [_receive(worker) for worker in workers]
        start = now() + 100_000
        for worker, part in zip(workers, parts, strict=True):
            blocks = [(start + int(a * 1e6), start + int((a + length) * 1e6)) for a, length in part.blocks]
            _send(worker, {"blocks": blocks, "think": part.think})
        reports = [_receive(worker) for worker in workers]
        exits = [_finish(worker) for worker in workers]
    finally:
        done.set()
        sampler.join()
        for worker in workers:
            if worker.process.poll() is None:
                worker.process.kill()
                worker.process.wait()
            shutil.rmtree(worker.scratch)
    used = machine.busy_seconds(machine.read_counters(disk)) - before
    others = used - (machine.own_cpu() - cpu) - (machine.kernel_cpu() - kernel)
    capacity = (now() - began) / 1e6 * machine.describe()["cores"]
    readings.append({"at": now(), **machine.read_counters(disk)})
    return {
        **asdict(session),
        "disk": disk,
        "described": machine.describe(),
        "foreign": round(max(0.0, others) / capacity, 4),
        "parts": [asdict(part) for part in parts],
        "containers": [
            {"function": worker.function, "spawned": worker.spawned, "exited": exited, **first, **report}
            for worker, first, report, exited in zip(workers, ready, reports, exits, strict=True)
        ],
        "machine": {name: [reading[name] for reading in readings] for name in readings[0]},
    }


def _start(function: str, seed: str, scratch: Path) -> _Worker:
    directory = Path(tempfile.mkdtemp(dir=scratch))
    spawned = now()
    process = subprocess.Popen(
        [sys.executable, "-m", "tools.recorder.worker"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,  # A separate scheduling group, like a container's.
        env={"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[2])},
    )
    worker = _Worker(function, spawned, directory, process)
    _send(
        worker, {"function": function, "seed": seed, "scratch": str(directory), "spawned": spawned, "spread": SPREAD}
    )
    return worker


def _send(worker: _Worker, message: dict[str, Any]) -> None:
    assert worker.process.stdin is not None
    worker.process.stdin.write(json.dumps(message) + "\n")
    worker.process.stdin.flush()


def _receive(worker: _Worker) -> dict[str, Any]:
    assert worker.process.stdout is not None
    line = worker.process.stdout.readline()
    if not line:
        raise BadInput(f"recorder: {worker.function} exited with code {worker.process.wait()} before reporting")
    message: dict[str, Any] = json.loads(line)
    return message


def _finish(worker: _Worker) -> int:
    worker.process.communicate(timeout=30)
    return now()


def sync_disks(seconds: float) -> None:
    """Flush pending writes and pause, so that they do not affect the next session."""
    subprocess.run(["sync"], check=True)
    time.sleep(seconds)
