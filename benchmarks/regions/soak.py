"""Soak test of the region operator: thousands of drains over a faulty network, and kills at random times.

The test checks that:

- every drain completes;
- after each restart, every region is reset to its last completed checkpoint or has exhausted its attempts;
- no sequence ID is drained twice;
- no checkpoint is completed before all PEs have taken it;
- memory use stays constant.
"""

import contextlib
import json
import logging
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.reporting import Figure
from pipeline.clients.kubernetes import KubernetesClient
from testbed.fakes.fake_pes import Behaviour, Faults, Simulator
from testbed.fakes.kube_api import KubeApi, serving
from testbed.fakes.region_jobs import JobFixture, StatusRecorder, free_ports, free_udp_port, wait_for
from testbed.fakes.region_operators import ForkedOperator, simulated_pes

DRAINS, KILLS = 10_000, 200

#: The PEs of each region. PE 2 belongs to two regions.
_REGIONS = ((0, 1, 2), (2, 3, 4), (5, 6), (7, 8, 9))
_FAULTS = Behaviour(
    poll=0.1, blocking=frozenset({1, 6}), faults=Faults(lost=0.2, doubled=0.2, delayed=0.2, delay=0.02)
)
_EXHAUSTED = "MAXIMUM_RESET_ATTEMPTS_REACHED"
_HEALTHY_STATES = ("PROCESSING", "DRAINING", "CHECKPOINT_PENDING")


def soak(scale: float = 1.0) -> list[Figure]:
    """Run ``10,000 * scale`` drains and ``200 * scale`` kills."""
    drains, kills = max(20, round(DRAINS * scale)), max(4, round(KILLS * scale))
    return [*_soak_drains(drains), *_soak_kills(kills)]


#: The maximum reset attempts of each region. The last one exhausts them after two kills without a drain in between.
_ATTEMPTS = (5, 5, 5, 1)


def _create_job(api: KubeApi, directory: Path) -> JobFixture:
    common = {"trigger": "periodic", "period": 0.01}
    regions = [
        {"regionIndex": index, "pesInRegion": list(pes), "maxConsecutiveResetAttempts": attempts, **common}
        for index, (pes, attempts) in enumerate(zip(_REGIONS, _ATTEMPTS, strict=True))
    ]
    job = JobFixture(KubernetesClient(kubeconfig=api.kubeconfig(directory)), "j", regions, directory)
    job.apply()
    job.run_pes()
    return job


def _indices() -> range:
    return range(len(_REGIONS))


def _checkpoints(simulator: Simulator) -> dict[int, list[set[int]]]:
    return {index: [simulator.pes[pe].checkpoints[index] for pe in _REGIONS[index]] for index in _indices()}


def _print_diagnostics(
    reason: str, job: JobFixture, operator: ForkedOperator, simulator: Simulator, writes: StatusRecorder
) -> None:
    """Print the operator's log, each region's recent statuses, and what the PEs observed."""
    lines = [f"==== {reason}", operator.diagnostics()]
    for index in _indices():
        lines.append(f"--- region {index}: {json.dumps(job.status(index))}")
        lines += [f"  written {json.dumps(status)}" for status in writes.statuses[index][-6:]]
        lines += [f"  PE {pe}: saw {simulator.pes[pe].latest.get(index)}" for pe in _REGIONS[index]]
    lines += [f"--- failures of PEs: {simulator.failures}", "===="]
    print("\n".join(lines), file=sys.stderr, flush=True)


@contextlib.contextmanager
def _diagnose_errors(
    job: JobFixture, operator: ForkedOperator, simulator: Simulator, writes: StatusRecorder
) -> Iterator[None]:
    """Print diagnostics before an exception propagates."""
    try:
        yield
    except Exception as error:
        _print_diagnostics(f"{type(error).__name__}: {error}", job, operator, simulator, writes)
        raise


def _soak_drains(drains: int) -> list[Figure]:
    with tempfile.TemporaryDirectory() as name, serving() as api:
        directory = Path(name)
        job, port = _create_job(api, directory), free_udp_port()
        writes = StatusRecorder(api, job)
        operator = ForkedOperator(directory / "kubeconfig", job, port, free_ports())
        started = time.monotonic()
        try:
            with (
                simulated_pes(job, operator, port, _FAULTS) as (simulator, _),
                _diagnose_errors(job, operator, simulator, writes),
            ):

                def completed_drains() -> int:
                    return sum(job.status(index).get("lastCompletedSeqID", 0) for index in _indices())

                wait_for(
                    lambda: completed_drains() >= drains // 5, 60.0 + drains, "the first fifth of the drains", 0.2
                )
                initial_memory = operator.memory()
                wait_for(lambda: completed_drains() >= drains, 60.0 + drains, "all drains", 0.2)
                growth, seconds = operator.memory() / initial_memory - 1.0, time.monotonic() - started
                resets = sum(job.status(index)["lastCompletedReset"] >= 0 for index in _indices())
                count = completed_drains()
                violations = writes.violations(_checkpoints(simulator))
                if resets or violations:
                    _print_diagnostics(f"{resets} regions were reset; {violations}", job, operator, simulator, writes)
        finally:
            operator.kill()
    return [
        Figure(
            "drains with 20 % of datagrams lost, duplicated or delayed",
            count,
            "drains",
            note=f"{count / seconds:.0f}/s",
        ),
        Figure(
            "timeouts and protocol violations", resets + len(violations), "", goal="0", met=not (resets or violations)
        ),
        Figure(
            "memory growth after the first fifth of the drains", growth * 100, "%", goal="< 5 %", met=growth < 0.05
        ),
    ]


def _soak_kills(kills: int) -> list[Figure]:
    rng = random.Random(7)
    exhausted = wrong = 0
    recovery_seconds = []
    with tempfile.TemporaryDirectory() as name, serving() as api:
        directory = Path(name)
        job, port = _create_job(api, directory), free_udp_port()
        writes = StatusRecorder(api, job)
        operator = ForkedOperator(directory / "kubeconfig", job, port, free_ports(), logging.INFO)
        try:
            with (
                simulated_pes(job, operator, port, _FAULTS) as (simulator, _),
                _diagnose_errors(job, operator, simulator, writes),
            ):
                for number in range(kills):
                    if number % 2:
                        # Kill just after a write, so that its response and its notification are lost.
                        writes.kill_during_write(after=rng.randrange(30), kill=operator.process.kill)
                        wait_for(lambda: writes.killed, 30.0, f"kill {number} at a write")
                        operator.process.join(10.0)
                    else:
                        time.sleep(rng.uniform(0.0, 0.5))
                        operator.kill()
                    killed_at = time.time_ns() // 1_000_000
                    before = {index: job.status(index) for index in _indices()}
                    fresh = not job.has_started()
                    started = time.monotonic()
                    operator.start()
                    outcomes = {
                        index: _wait_for_recovery(job, operator, index, before[index], killed_at, fresh)
                        for index in _indices()
                    }
                    recovery_seconds.append(time.monotonic() - started)
                    exhausted += sum(outcome == "exhausted" for outcome in outcomes.values())
                    wrong_regions = [index for index, outcome in outcomes.items() if outcome == "wrong"]
                    wrong += len(wrong_regions)
                    if wrong_regions:
                        reason = (
                            f"kill {number} at {killed_at}: regions {wrong_regions} did not recover; before: {before}"
                        )
                        _print_diagnostics(reason, job, operator, simulator, writes)
                violations = writes.violations(_checkpoints(simulator))
                if violations:
                    _print_diagnostics("\n".join(violations), job, operator, simulator, writes)
        finally:
            operator.kill()
    recovery = f"recovery: median {statistics.median(recovery_seconds):.1f} s, maximum {max(recovery_seconds):.1f} s"
    return [
        Figure("kills of the operator", kills, "", note=f"{exhausted} regions exhausted their attempts; {recovery}"),
        Figure("regions that did not recover", wrong, "", goal="0", met=wrong == 0),
        Figure("reused sequence IDs and false completions", len(violations), "", goal="0", met=not violations),
    ]


def _wait_for_recovery(
    job: JobFixture, operator: ForkedOperator, index: int, before: dict[str, Any], killed_at: int, fresh: bool
) -> str:
    """Wait for a region to recover after a restart, and return "reset", "exhausted" or "wrong".

    ``fresh`` means that the killed operator had not yet recorded its start, which happens on a busy machine. The next
    operator may then start without a reset. A write that was in flight during the kill may still succeed, so the
    region may be further along than ``before``.
    """
    last = before.get("lastCompletedSeqID", 0)

    def has_recovered() -> bool:
        status = job.status(index)
        reset = status.get("lastResetTime", 0) >= killed_at and status["lastCompletedReset"] >= last
        return reset or status.get("state") == _EXHAUSTED or (fresh and status.get("state") in _HEALTHY_STATES)

    try:
        wait_for(has_recovered, 30.0, "a reset after the start")
    except AssertionError:
        return "wrong"
    status = job.status(index)
    if status["state"] != _EXHAUSTED:
        return "reset"
    exhausted = status["currentResetAttempt"] == status["currentMaxResetAttempts"]
    if status["lastCompletedSeqID"] < last or not exhausted:
        return "wrong"
    operator.request("PUT", f"region/{index}/reset", b'{"request":{"operator":"soak","force":"true"}}')
    wait_for(lambda: job.status(index)["state"] != _EXHAUSTED, 30.0, "a forced reset")
    return "exhausted"
