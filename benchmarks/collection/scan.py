"""Cost of ``colocate scan`` for 7 days of 1,000 pods in a service mesh, on a real VictoriaMetrics.

A scale below 1 shortens the period. A larger one multiplies the nodes, services and workers, so ``--scale 5`` has
5,000 pods. The program ``victoria-metrics`` must be installed.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from benchmarks.processes import wait_for_peak_memory_mib
from benchmarks.reporting import Figure
from tests.support.prometheus import start_victoria_metrics

START = datetime(2026, 3, 2, 10, tzinfo=UTC)
DAYS, SCRAPE_S, NODES = 7, 30, 40
SERVICES, REPLICAS, WORKERS = 150, 6, 100
#: Every tenth service is this much slower next to one of the first fifth of the workers while that is busy.
SLOWDOWN = 0.4
MAX_MEMORY_MIB = 4096

_BLOCK_S = 6 * 3600
_SAMPLES = _BLOCK_S // SCRAPE_S
_ISTIO = "istio_request_duration_milliseconds"
_Floats = npt.NDArray[np.float64]
_Ints = npt.NDArray[np.int64]


class TimedScan(NamedTuple):
    """The CPU seconds of a scan and of the server, its wall time and memory, and the JSON output."""

    client_s: float
    server_s: float
    wall_s: float
    peak_mib: float
    result: dict[str, Any]

    @property
    def total_s(self) -> float:
        """The CPU seconds of both."""
        return self.client_s + self.server_s


def run(scale: float = 1.0) -> list[Figure]:
    """Scan with an empty cache, scan again a day later, and ask about one service."""
    blocks, size = max(1, round(min(scale, 1) * DAYS * 86_400 / _BLOCK_S)), max(1, round(scale))
    with tempfile.TemporaryDirectory(prefix="scan-") as name, start_victoria_metrics(Path(name, "data")) as url:
        import_history(url, _generate_blocks(blocks + blocks // DAYS, size), settle_s=blocks)
        return measure(url, Path(name), blocks, size)


def measure(url: str, home: Path, blocks: int, size: int) -> list[Figure]:
    """Run the scans on a server that holds the history."""
    first = _scan(url, home, 0, blocks, "--html", str(home / "report.html"))
    later = _scan(url, home, blocks // DAYS, blocks)
    single = _scan(url, home, 0, blocks, "--workload", "shop/service0")
    found = {(finding["victim"], finding["aggressor"]) for finding in first.result["findings"]}
    nodes, exposed = _place_pods(size)
    truth = {
        (f"shop/statefulset/service{pod // REPLICAS}", f"shop/statefulset/worker{nodes[pod]}") for pod in exposed
    }

    report_mb = (home / "report.html").stat().st_size / 1e6
    return [
        compare_times("CPU time of the first scan, against the server's", first.client_s, first.server_s, 3),
        compare_times("CPU time of both a day later, against the first scan", later.total_s, first.total_s, 0.3),
        compare_times(
            "CPU time of both for one service, against the first scan", single.total_s, first.total_s, 0.15
        ),
        Figure(f"wall time of the first scan of {len(nodes):,} pods", first.wall_s, "s"),
        Figure("wall time for one service", single.wall_s, "s"),
        Figure("peak memory", first.peak_mib, "MiB", goal="<= 4 GiB", met=first.peak_mib <= MAX_MEMORY_MIB),
        Figure("size of the report", report_mb, "MB", goal="<= 2", met=report_mb <= 2),
        Figure("pairs found", len(found & truth), "", goal=f"{len(truth)}", met=found >= truth),
        Figure("false findings", len(found - truth), "", goal="0", met=found <= truth),
    ]


def compare_times(name: str, seconds: float, baseline_s: float, max_ratio: float) -> Figure:
    """Return the figure of a time that may be at most a multiple of its baseline."""
    ratio = seconds / baseline_s
    return Figure(
        name, seconds, "s", baseline=baseline_s, ratio=ratio, goal=f"<= {max_ratio}", met=ratio <= max_ratio
    )


def _scan(url: str, home: Path, first_block: int, blocks: int, *options: str) -> TimedScan:
    until = START + timedelta(seconds=(first_block + blocks) * _BLOCK_S)
    return time_scan(url, home, ("--days", str(blocks * _BLOCK_S / 86_400), "--until", until.isoformat(), *options))


def time_scan(
    url: str, home: Path, options: Sequence[str], program: Sequence[str] = ("-m", "colocation_advisor.cli")
) -> TimedScan:
    """Scan VictoriaMetrics with the cache in `home`. `program` holds the arguments for Python itself."""

    def read_cpu_times() -> tuple[float, float]:
        with urllib.request.urlopen(f"{url}/metrics") as response:
            [line] = (line for line in response if line.startswith(b"process_cpu_seconds_total"))
        return os.times().children_user + os.times().children_system, float(line.split()[1])

    home.mkdir(exist_ok=True)
    command = [sys.executable, *program, "scan", "--prometheus", url, "-o", "json", *options]
    environment = {**os.environ, "XDG_CACHE_HOME": str(home / "cache"), "KUBECONFIG": str(home / "absent")}
    before, started = read_cpu_times(), time.perf_counter()
    with (path := home / "result.json").open("wb") as output:
        peak_mib = wait_for_peak_memory_mib(subprocess.Popen(command, stdout=output, env=environment))
    client_s, server_s = np.subtract(read_cpu_times(), before)
    return TimedScan(client_s, server_s, time.perf_counter() - started, peak_mib, json.loads(path.read_bytes()))


def _place_pods(size: int) -> tuple[_Ints, _Ints]:
    """Return the node of each pod, services first, and the pods that the worker with their node's number slows."""
    rng, n_nodes = np.random.default_rng(0), size * NODES
    serving = np.concatenate([rng.choice(n_nodes, REPLICAS, replace=False) for _ in range(size * SERVICES)])
    is_exposed = (np.arange(len(serving)) // REPLICAS % 10 == 0) & (serving < size * WORKERS // 5)
    return np.append(serving, np.arange(size * WORKERS) % n_nodes), np.flatnonzero(is_exposed)


def import_history(url: str, batches: Iterable[bytes], settle_s: float) -> None:
    """Import JSON lines, and merge the files now, so that this does not count as the CPU time of queries."""
    for lines in batches:
        urllib.request.urlopen(f"{url}/api/v1/import", lines).close()
    for action in ("force_flush", "force_merge"):
        urllib.request.urlopen(f"{url}/internal/{action}").close()
        time.sleep(settle_s)


def _generate_blocks(blocks: int, size: int) -> Iterator[bytes]:
    """Yield the JSON lines of one metric and block at a time. Workers are busy in a third of ten-minute periods."""
    rng = np.random.default_rng(1)
    services, workers, (nodes, exposed) = size * SERVICES, size * WORKERS, _place_pods(size)
    serving = services * REPLICAS
    names = [f"service{pod // REPLICAS}-{pod % REPLICAS}" for pod in range(serving)]
    names += [f"worker{number}-0" for number in range(workers)]
    pods = [{"namespace": "shop", "pod": name, "node": f"n{node}"} for name, node in zip(names, nodes, strict=True)]
    offsets = rng.integers(SCRAPE_S, size=(len(pods), 1))
    totals: dict[int, _Floats] = {}
    for block in range(blocks):
        times = int(START.timestamp()) + block * _BLOCK_S + SCRAPE_S * np.arange(_SAMPLES) + offsets
        busy = np.repeat(rng.random((workers, _SAMPLES // 20)) < 1 / 3, 20, axis=1)
        load = 1 + 0.3 * np.sin(2 * np.pi * times[:serving] / 86_400)
        requests = rng.poisson(7 * SCRAPE_S * load, (3, serving, _SAMPLES)).astype(float)
        drift = rng.lognormal(0, 0.05, (services, 12)).repeat(REPLICAS, 0) * rng.lognormal(0, 0.03, (serving, 12))
        mean_ms = 50 * drift.repeat(_SAMPLES // 12, axis=1) * rng.lognormal(0, 0.1, (serving, _SAMPLES))
        mean_ms[exposed] *= 1 + SLOWDOWN * busy[nodes[exposed]]
        cpu = np.vstack([requests.sum(axis=0) * 0.01, 2 * SCRAPE_S * busy + 0.1])
        container, interface = {"container": "app"}, {"interface": "eth0"}
        metrics = [
            ("container_cpu_usage_seconds_total", container, cpu * rng.lognormal(0, 0.05, cpu.shape)),
            ("container_network_receive_bytes_total", interface, np.rint(cpu * 1e6)),
            ("container_network_transmit_bytes_total", interface, np.rint(cpu * 3e6)),
            ("container_fs_writes_bytes_total", container, np.rint(cpu * 1e4)),
            ("container_memory_working_set_bytes", container, np.rint(rng.uniform(1e8, 2e8, cpu.shape))),
        ]
        for caller, counts in enumerate(requests):
            labels = {"reporter": "destination", "response_code": "200", "source_workload": f"client{caller}"}
            metrics += [(f"{_ISTIO}_count", labels, counts), (f"{_ISTIO}_sum", labels, counts * mean_ms)]
        timestamps = [msgspec.Raw(msgspec.json.encode(row)) for row in (1000 * times).tolist()]
        for index, (name, labels, values) in enumerate(metrics):
            samples = values if name.endswith("_bytes") else values.cumsum(axis=1) + totals.get(index, 0)
            totals[index] = samples[:, -1:]
            yield msgspec.json.Encoder().encode_lines(
                {"metric": {"__name__": name, **pod, **labels}, "values": row, "timestamps": at}
                for pod, row, at in zip(pods, samples.round(3).tolist(), timestamps, strict=False)
            )
