"""The receiver of traces under a flood, and the admissions of the same server meanwhile."""

import gzip
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice
from pathlib import Path

import httpx

from benchmarks.reporting import Figure
from benchmarks.serving import scenario
from benchmarks.serving.client import Client, Workload

_SENDERS = 4
_MIN_SPANS_PER_S = 20_000
_MAX_ADMISSION_MS = 250
_CLUSTER_SIZE = scenario.ClusterSize(nodes=100, pods=3000, functions=200)
_HEADERS = {"Authorization": "Bearer token", "Content-Type": "application/json", "Content-Encoding": "gzip"}


def measure_flood(directory: Path, requests: Sequence[str], spans_per_request: int, n_requests: int) -> list[Figure]:
    """Send `n_requests` of the requests from several connections, as fast as ``colocate serve`` takes them."""
    port, traces_port = _find_ports()
    (directory / "token").write_text("token", encoding="utf-8")
    cluster = f"[[clusters]]\nname = '{scenario.CLUSTER}'\ntraces.token_file = {str(directory / 'token')!r}\n"
    config = scenario.write_config(directory, "flood", f"port = {port}\ntraces_port = {traces_port}\n{cluster}")
    scenario.write_snapshot(directory / "flood.snapshot", _CLUSTER_SIZE)
    bodies = [gzip.compress(request.encode()) for request in requests]
    reviews = Workload(scenario.review_templates(range(_CLUSTER_SIZE.functions), 1), 1)

    def send(count: int) -> None:
        with httpx.Client(headers=_HEADERS, timeout=120, transport=httpx.HTTPTransport(retries=10)) as sender:
            for body in islice(cycle(bodies), count):
                sender.post(f"http://127.0.0.1:{traces_port}/v1/traces", content=body).raise_for_status()

    command = [sys.executable, "-m", "colocation_advisor.cli", "--config", str(config), "serve", "--no-schedule"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server:
        try:
            send(1)
            client = Client(port, _find_receiver(server.pid))
            client.send_reviews(reviews, [0])
            cpu_before = client.server_cpu_seconds()
            started = time.monotonic()
            per_sender = max(1, n_requests // _SENDERS)
            latencies = client.send_reviews(reviews, [0])
            with ThreadPoolExecutor(_SENDERS) as pool:
                senders = [pool.submit(send, per_sender) for _ in range(_SENDERS)]
                while not all(sender.done() for sender in senders):
                    latencies += client.send_reviews(reviews, [len(latencies) % len(reviews)])
                    time.sleep(0.02)
            for sender in senders:
                sender.result()
            wall_s = time.monotonic() - started
            cpu_s = client.server_cpu_seconds() - cpu_before
        finally:
            server.terminate()
    spans = _SENDERS * per_sender * spans_per_request
    slowest_ms = 1000 * max(latencies)
    return [
        Figure(
            "received spans for each second of CPU time",
            *(spans / cpu_s, ""),
            goal=f">= {_MIN_SPANS_PER_S:,}",
            met=spans / cpu_s >= _MIN_SPANS_PER_S,
            note=f"{spans:,} spans with gzip, {spans / wall_s:,.0f} in each second of wall time",
        ),
        Figure(
            "slowest admission meanwhile",
            *(slowest_ms, "ms"),
            goal=f"<= {_MAX_ADMISSION_MS}",
            met=slowest_ms <= _MAX_ADMISSION_MS,
            note=f"of {len(latencies):,}",
        ),
    ]


def _find_ports() -> tuple[int, int]:
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        return first.getsockname()[1], second.getsockname()[1]


def _find_receiver(supervisor: int) -> int:
    children = Path(f"/proc/{supervisor}/task/{supervisor}/children").read_text().split()
    return next(int(pid) for pid in children if b"trace_receiver" in Path(f"/proc/{pid}/cmdline").read_bytes())
