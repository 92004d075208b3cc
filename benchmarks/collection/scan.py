"""Time of ``colocate scan`` for 7 days of 160 pods, against the time that a real Prometheus needs for its queries.

The scale shortens the period. Prometheus logs the scan's queries, which are then sent again and their responses
discarded. The programs ``prometheus`` and ``promtool`` must be installed.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlencode

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from benchmarks.reporting import Figure
from tests.support.prometheus import start_prometheus

START = datetime(2026, 3, 2, tzinfo=UTC)
DAYS, SCRAPE_S, NODES = 7, 30, 20
SERVICES, REPLICAS, WORKERS = 48, 3, 16
PODS = SERVICES * REPLICAS + WORKERS
#: The first few services are this much slower next to a busy worker.
SENSITIVE, SLOWDOWN = 6, 0.4
MAX_RATIO, ALLOWANCE_S = 2, 20

_BLOCK_S = 7200
_SAMPLES = _BLOCK_S // SCRAPE_S
_Floats = npt.NDArray[np.float64]


def run(scale: float = 1.0) -> list[Figure]:
    """Scan with an empty cache, repeat the queries alone, and scan again with the cache."""
    blocks = max(1, round(scale * DAYS * 86_400 / _BLOCK_S))
    with tempfile.TemporaryDirectory(prefix="scan-") as name:
        home = Path(name)
        _write_blocks(home, blocks)
        log = home / "queries.json"
        # Compaction would compete with the queries for the CPU.
        flags = ["--storage.tsdb.max-block-duration=2h"]
        with start_prometheus(blocks=home / "data", flags=flags, query_log=log) as url:
            scan_s, result = _scan(url, blocks, home)
            queries = [json.loads(line) for line in log.read_text(encoding="utf-8").splitlines()]
            queries_s = _repeat_queries(url, queries)
            cached_s, _ = _scan(url, blocks, home)
    victims = {finding["victim"] for finding in result["findings"]}
    expected = {f"shop/statefulset/service{number}" for number in range(SENSITIVE)}
    return [
        Figure(
            "scan with an empty cache, learning included",
            scan_s,
            "s",
            baseline=queries_s,
            ratio=scan_s / queries_s,
            goal=f"<= {MAX_RATIO} x its queries + {ALLOWANCE_S} s",
            met=scan_s <= MAX_RATIO * queries_s + ALLOWANCE_S,
            note=f"{blocks * _BLOCK_S / 86_400:.2g} days, {PODS} pods, {len(queries)} queries",
        ),
        Figure("scan with a filled cache", cached_s, "s"),
        Figure("victims found", len(victims & expected), "", goal=f"{SENSITIVE}", met=victims >= expected),
        Figure("other services reported as victims", len(victims - expected), ""),
    ]


def _scan(url: str, blocks: int, home: Path) -> tuple[float, dict[str, list[dict[str, object]]]]:
    until = START + timedelta(seconds=blocks * _BLOCK_S)
    period = ("--days", str(blocks * _BLOCK_S / 86_400), "--until", until.isoformat())
    command = [sys.executable, "-m", "jobs.cli", "scan", "--prometheus", url, *period, "-o", "json"]
    environment = {**os.environ, "XDG_CACHE_HOME": str(home / "cache"), "KUBECONFIG": str(home / "absent")}
    started = time.perf_counter()
    output = subprocess.run(command, stdout=subprocess.PIPE, env=environment, check=True).stdout
    return time.perf_counter() - started, json.loads(output)


def _repeat_queries(url: str, entries: list[dict[str, dict[str, str]]]) -> float:
    started = time.perf_counter()
    for entry in entries:
        parameters = entry["params"]
        if parameters["step"]:
            target = f"{url}/api/v1/query_range?{urlencode(parameters)}"
        else:
            target = f"{url}/api/v1/query?{urlencode({'query': parameters['query'], 'time': parameters['end']})}"
        with urllib.request.urlopen(urllib.request.Request(target, headers={"Accept-Encoding": "gzip"})) as response:
            response.read()
    return time.perf_counter() - started


def _write_blocks(home: Path, blocks: int) -> None:
    """Fill a data directory, one block at a time, because promtool reads its whole input again for each block."""
    (home / "data").mkdir()

    def convert(path: Path) -> None:
        command = ["promtool", "tsdb", "create-blocks-from", "openmetrics", str(path), str(path.with_suffix(""))]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
        path.unlink()
        for block in path.with_suffix("").iterdir():
            block.rename(home / "data" / block.name)

    with ThreadPoolExecutor(2) as pool:
        conversions = []
        for number, text in enumerate(_generate_blocks(blocks)):
            (path := home / f"block{number}.txt").write_bytes(text)
            conversions.append(pool.submit(convert, path))
            if number >= 2:
                conversions[number - 2].result()
        for conversion in conversions:
            conversion.result()


def _generate_blocks(blocks: int) -> Iterator[bytes]:
    """Yield two hours of OpenMetrics at a time. Workers are busy in a third of all five-minute periods."""
    rng = np.random.default_rng(1)
    serving = SERVICES * REPLICAS
    names = [f"service{pod // REPLICAS}-{pod % REPLICAS}" for pod in range(serving)]
    names += [f"worker{number}-0" for number in range(WORKERS)]
    nodes = np.concatenate([np.arange(serving) % NODES, np.arange(WORKERS)])
    labels = [f'namespace="shop",pod="{name}",node="n{node}"' for name, node in zip(names, nodes, strict=True)]
    offsets = rng.integers(SCRAPE_S, size=(PODS, 1))
    totals: dict[str, _Floats] = {}
    for block in range(blocks):
        busy = np.zeros((NODES, _SAMPLES))
        busy[:WORKERS] = np.repeat(rng.random((WORKERS, _SAMPLES // 10)) < 1 / 3, 10, axis=1)
        requests = rng.poisson(20 * SCRAPE_S, (serving, _SAMPLES)).astype(float)
        latency = 0.05 * requests * rng.lognormal(0, 0.1, requests.shape)
        latency[: SENSITIVE * REPLICAS] *= 1 + SLOWDOWN * busy[nodes[: SENSITIVE * REPLICAS]]
        cpu = np.vstack([requests * 0.01, 2 * SCRAPE_S * busy[:WORKERS] + 0.1])
        increases = {
            'container_cpu_usage_seconds_total{container="app",': cpu * rng.lognormal(0, 0.05, cpu.shape),
            'container_network_receive_bytes_total{interface="eth0",': np.rint(cpu * 1e5),
            'container_network_transmit_bytes_total{interface="eth0",': np.rint(cpu * 3e5),
            'container_fs_writes_bytes_total{container="app",': np.rint(cpu * 1e4),
            "http_server_request_duration_seconds_count{": requests,
            "http_server_request_duration_seconds_sum{": latency,
        }
        for prefix, increase in increases.items():
            totals[prefix] = increase.cumsum(axis=1) + (totals[prefix][:, -1:] if block else 0)
        memory: dict[str, _Floats] = {
            'container_memory_working_set_bytes{container="app",': np.rint(rng.uniform(1e8, 2e8, (PODS, _SAMPLES)))
        }
        times = int(START.timestamp()) + block * _BLOCK_S + SCRAPE_S * np.arange(_SAMPLES) + offsets
        parts = [_format_samples(prefix, labels, values, times) for prefix, values in (totals | memory).items()]
        yield b"".join([*parts, b"# EOF\n"])


def _format_samples(prefix: str, labels: list[str], values: _Floats, times: npt.NDArray[np.int64]) -> bytes:
    """Format the samples of one metric. `values` has one row for each of the first pods."""
    series = pa.array([f"{prefix}{text}}}" for text in labels]).take(np.repeat(np.arange(len(values)), _SAMPLES))
    columns = (pa.array(numbers.ravel()).cast(pa.string()) for numbers in (values.round(4), times[: len(values)]))
    lines = pc.binary_join_element_wise(series, *columns, " ")
    return str(pc.binary_join(pa.ListArray.from_arrays([0, len(lines)], lines), "\n")[0].as_py() + "\n").encode()
