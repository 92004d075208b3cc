"""The program that runs in each pod of `real_services`: a service, a batch worker or the load generator.

The pods mount this file from a ConfigMap, so it uses only the standard library. Its first argument is the role, and
its second argument holds that role's parameters as JSON.
"""

import contextlib
import hashlib
import json
import random
import socket
import sys
import threading
import time
import urllib.request
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PORT = 8080
MIB = 1 << 20
METRIC = "http_server_request_duration_seconds"

#: One unit of work. The argument scales its size, and is about 1.
Task = Callable[[float], object]


def _hash_passwords() -> Task:
    return lambda size: hashlib.pbkdf2_hmac("sha256", b"password", b"salt", round(25_000 * size))


def _scan_memory() -> Task:
    index = random.randbytes(MIB).replace(b"\0", b"\1") * 48
    return lambda size: index.count(b"\0", 0, round(16 * MIB * size))


def _render_json() -> Task:
    products = [{"id": number, "name": f"product {number}", "price": number / 7} for number in range(8_000)]
    return lambda size: json.loads(json.dumps(products[: round(2_500 * size)]))


def _compress() -> Task:
    image = random.randbytes(MIB // 2).hex().encode()
    return lambda size: zlib.compress(image[: round(250_000 * size)])


TASKS: dict[str, Callable[[], Task]] = {
    "hash": _hash_passwords,
    "scan": _scan_memory,
    "json": _render_json,
    "compress": _compress,
}


def run_service(task: str) -> None:
    """Serve `/work`, the latency metric at `/metrics`, and each request's start and duration at `/requests`."""
    work = TASKS[task]()
    requests: list[tuple[float, float]] = []

    def format_metrics() -> str:
        durations = [duration for _, duration in requests]
        labels = 'http_route="/work",http_response_status_code="200"'
        return (
            f"# TYPE {METRIC} histogram\n"
            f'{METRIC}_bucket{{{labels},le="+Inf"}} {len(durations)}\n'
            f"{METRIC}_sum{{{labels}}} {sum(durations):.6f}\n"
            f"{METRIC}_count{{{labels}}} {len(durations)}\n"
        )

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = ""
            if self.path == "/work":
                start = time.time()
                work(min(random.lognormvariate(0, 0.25), 3))
                requests.append((start, time.time() - start))
            else:
                body = format_metrics() if self.path == "/metrics" else json.dumps(requests)
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.end_headers()
            self.wfile.write(body.encode())

        def log_message(self, format: str, *arguments: object) -> None:
            """Suppress the access log."""

    ThreadingHTTPServer(("", PORT), Handler).serve_forever()


def run_batch(task: str, pause_s: float, bursts: list[tuple[float, float]]) -> None:
    """Repeat a task during each burst (start and end in epoch seconds), with a pause after each repetition."""
    work = TASKS[task]()
    for start, end in bursts:
        time.sleep(max(0.0, start - time.time()))
        while time.time() < end:
            work(1)
            time.sleep(pause_s)
    threading.Event().wait()


def run_load(rates: dict[str, float]) -> None:
    """Send requests at random times. `rates` gives the requests per second of each headless Service."""

    def request(host: str) -> None:
        with contextlib.suppress(OSError):  # The service may not have started yet.
            address = random.choice(socket.gethostbyname_ex(host)[2])
            urllib.request.urlopen(f"http://{address}:{PORT}/work", timeout=10).close()

    with ThreadPoolExecutor(32) as pool:
        while True:
            time.sleep(random.expovariate(sum(rates.values())))
            pool.submit(request, random.choices(list(rates), list(rates.values()))[0])


if __name__ == "__main__":
    roles: dict[str, Callable[..., None]] = {"service": run_service, "batch": run_batch, "load": run_load}
    roles[sys.argv[1]](**json.loads(sys.argv[2]))
