"""Time, memory and disk space of the collection cycles of a large cluster, for sizing an installation.

The cluster has 5,000 nodes, 150,000 pods and 2,000 activations per second. Each cycle collects five minutes of new
data, rereads the default overlap of ten minutes, and publishes the snapshot. The sources are fake servers on the
same machine. CPU time covers all threads of the collecting process.
"""

import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from pydantic import SecretStr

from benchmarks.collection.fake_sources import serve_kubernetes, serve_openwhisk, serve_prometheus
from benchmarks.processes import enter_in_subprocess, peak_memory_mib, run_in_subprocess
from benchmarks.reporting import Figure
from featurestore.store.engine.database import MAX_LOCK_TIME, Store
from interference.registry.snapshot_builder import publish_snapshot
from jobs.config import (
    ClusterSettings,
    KubernetesSettings,
    OpenWhiskNamespace,
    OpenWhiskSettings,
    PrometheusSettings,
    ScheduleSettings,
    Settings,
    StoreSettings,
)
from jobs.history import collect

NODES, PODS, ACTIVATIONS_PER_SECOND = 5_000, 150_000, 2_000
INTERVAL = timedelta(minutes=5)
#: The number of measured cycles. They follow an initial cycle that starts the history.
CYCLES, SOAK_CYCLES = 3, 12
STEPS = ("nodes", "placements", "usage", "windows", "activations", "publish")
_START = datetime(2026, 3, 2, tzinfo=UTC)
_CYCLES_PER_WEEK = int(timedelta(days=7) / INTERVAL)


class _Seconds(NamedTuple):
    wall: float
    cpu: float


class _TimedStore(Store):
    """A store that records the duration of each transaction in seconds."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.durations: list[float] = []

    def _run_attached(self, *args: Any, **kwargs: Any) -> Any:
        started = time.perf_counter()
        try:
            return super()._run_attached(*args, **kwargs)
        finally:
            self.durations.append(time.perf_counter() - started)


def run(scale: float = 1.0) -> list[Figure]:
    """Measure three cycles that run back to back."""
    return run_in_subprocess(_measure_cycles, scale, CYCLES, False)


def soak(scale: float = 1.0) -> list[Figure]:
    """Measure an hour of cycles in real time.

    Below full scale, fewer cycles run back to back, and the cluster shrinks with the square of the scale.
    """
    return run_in_subprocess(_measure_cycles, scale * scale, max(2, round(SOAK_CYCLES * scale)), scale >= 1.0)


def _measure_cycles(scale: float, count: int, real_time: bool) -> list[Figure]:
    nodes, pods = max(2, int(NODES * scale)), max(20, int(PODS * scale))
    rate = max(10, int(ACTIVATIONS_PER_SECOND * scale))
    with _fake_cluster(nodes, pods, rate) as settings:
        store = _TimedStore(settings.store.path)
        started = time.monotonic()
        cycles, file_sizes = [], []
        for number in range(count + 1):
            if real_time:
                time.sleep(max(0.0, started + number * INTERVAL.total_seconds() - time.monotonic()))
            cycles.append(_run_cycle(settings, store, _START + number * INTERVAL))
            file_sizes.append(settings.store.path.stat().st_size)
        query = (
            "SELECT (SELECT count(*) FROM activations), (SELECT count(*) FROM usage) + (SELECT count(*) FROM windows)"
        )
        [[activations, samples]] = store.read(lambda con: con.execute(query).fetchall())
    expected = round(rate * (settings.schedule.overlap + (count + 1) * INTERVAL).total_seconds())
    if activations != expected:
        raise AssertionError(f"the store has {activations:,} activations, expected {expected:,}")
    first, *measured = cycles
    totals = [sum(step.wall for step in cycle.values()) for cycle in measured]
    cpu = float(np.median([sum(step.cpu for step in cycle.values()) for cycle in measured]))
    growth = (file_sizes[-1] - file_sizes[0]) / count
    lock_limit = MAX_LOCK_TIME.total_seconds()
    return [
        *(_summarize_step(step, first[step], [cycle[step] for cycle in measured]) for step in STEPS),
        Figure(
            f"slowest of {count} cycles with {nodes:,} nodes, {pods:,} pods, {rate:,} activations per second",
            max(totals),
            "s",
            spread=_relative_range(totals),
            note=f"CPU {cpu:.1f} s",
        ),
        Figure(
            "longest transaction",
            max(store.durations),
            "s",
            note=f"{len(store.durations):,} transactions, {sum(seconds > lock_limit for seconds in store.durations)} "
            f"over {lock_limit:g} s; median {np.median(store.durations):.2f} s",
        ),
        Figure(
            "store size after the last cycle",
            file_sizes[-1] / 2**20,
            "MiB",
            note=f"{activations:,} activations, {samples:,} samples; {growth / 2**20:.0f} MiB per cycle",
        ),
        Figure("peak memory of the collecting process", peak_memory_mib(), "MiB"),
        Figure("CPU time per week", cpu * _CYCLES_PER_WEEK / 3600, "h", note="extrapolated"),
        Figure("utilisation of two cores", cpu / (2 * INTERVAL.total_seconds()), "", note="extrapolated"),
        Figure(
            "store growth per week without retention", growth * _CYCLES_PER_WEEK / 2**30, "GiB", note="extrapolated"
        ),
    ]


def _summarize_step(step: str, first: _Seconds, measured: Sequence[_Seconds]) -> Figure:
    wall, cpu = zip(*measured, strict=True)
    note = f"CPU {np.median(cpu):.1f} s; first cycle: {first.wall:.1f} s, CPU {first.cpu:.1f} s"
    return Figure(f"{step} step", float(np.median(wall)), "s", spread=_relative_range(wall), note=note)


def _relative_range(values: Sequence[float]) -> float | None:
    return float((max(values) - min(values)) / np.median(values)) if len(values) > 1 else None


def _run_cycle(settings: Settings, store: Store, now: datetime) -> dict[str, _Seconds]:
    """Run one cycle and return the duration of each step."""
    durations = {}
    for step in STEPS:
        wall_start, cpu_start = time.perf_counter(), time.process_time()
        if step == "publish":
            publish_snapshot(store, settings.store.snapshot, now)
        else:
            for outcome in collect.run(settings, now=lambda: now, only=[step], store=store):
                if outcome.outcome != "ok":
                    raise AssertionError(f"{outcome.source} {outcome.scope}: {outcome.message}")
        durations[step] = _Seconds(time.perf_counter() - wall_start, time.process_time() - cpu_start)
        print(f"{now:%H:%M} {step}: {durations[step].wall:.1f} s, CPU {durations[step].cpu:.1f} s", flush=True)
    return durations


@contextmanager
def _fake_cluster(nodes: int, pods: int, rate: int) -> Iterator[Settings]:
    """Start the fake sources and yield settings that collect from them."""
    with (
        tempfile.TemporaryDirectory(prefix="cycle-") as name,
        enter_in_subprocess(serve_kubernetes, nodes, pods) as kubeconfig,
        enter_in_subprocess(serve_prometheus, nodes, pods) as prometheus,
        enter_in_subprocess(serve_openwhisk, rate) as openwhisk,
    ):
        directory = Path(name)
        yield Settings(
            store=StoreSettings(
                path=directory / "history.duckdb",
            ),
            schedule=ScheduleSettings(backfill=ScheduleSettings().overlap + INTERVAL),
            clusters=[
                ClusterSettings(
                    name="bench",
                    kubernetes=KubernetesSettings(kubeconfig=kubeconfig),
                    prometheus=PrometheusSettings(url=prometheus, node_label=("node",), window_seconds=300),
                    openwhisk=OpenWhiskSettings(
                        url=openwhisk, namespaces=[OpenWhiskNamespace(name="guest", key=SecretStr("user:password"))]
                    ),
                )
            ],
        )
