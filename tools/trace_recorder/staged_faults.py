"""Record five HTTP services, each with one staged fault: ``python -m tools.trace_recorder.staged_faults DIRECTORY``.

It takes 13 minutes, and needs Linux with two cores, and these packages of OpenTelemetry: ``opentelemetry-sdk``,
``opentelemetry-exporter-otlp-json-file``, ``opentelemetry-instrumentation-wsgi`` and ``-urllib``.
The instrumentations write the spans. The kernel's counters give ``windows.csv``, and the clients' clocks the truth.
"""

import csv
import gzip
import hashlib
import json
import os
import random
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from http.client import HTTPConnection
from multiprocessing import get_context
from pathlib import Path
from threading import Thread
from typing import Any, Final
from wsgiref.simple_server import WSGIRequestHandler, make_server

from opentelemetry import trace
from opentelemetry.exporter.otlp.json.file.trace_exporter import FileSpanExporter
from opentelemetry.instrumentation.urllib import URLLibInstrumentor
from opentelemetry.instrumentation.wsgi import OpenTelemetryMiddleware
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

#: The part of a request's time that each service's fault lengthens.
FAULTS: Final = {
    "queued": "waiting_to_start",
    "restarted": "cold_start",
    "caller": "calls",
    "hasher": "own_work",
    "starved": "waiting",
}
_FAULT_S: Final = (540, 660)
_LENGTH_S: Final = 720
_STEP_S: Final = 15
_PORT: Final = 18_700
_DATA: Final = bytes(4_000_000)


class _Quiet(WSGIRequestHandler):
    def log_message(self, *_: Any) -> None:
        pass


def _serve(name: str, port: int, start_s: float, directory: Path) -> None:
    """Run one service, the gateway in front of ``queued``, or the backend of ``caller``, which has no spans."""
    os.sched_setaffinity(0, {int(name == "starved")})
    namespace = "knative-serving" if name == "activator" else "lab"
    pod = {"k8s.namespace.name": namespace, "k8s.deployment.name": name, "k8s.pod.name": f"{name}-6d5f8c7b9d-x2k4p"}
    provider = TracerProvider(resource=Resource({"service.name": name, "k8s.node.name": f"node-{name}", **pod}))
    provider.add_span_processor(BatchSpanProcessor(FileSpanExporter(directory / f"{name}.jsonl")))
    URLLibInstrumentor().instrument(tracer_provider=provider if name != "backend" else None)

    def handle(_: Any, respond: Callable[..., Any]) -> list[bytes]:
        is_faulty = _FAULT_S[0] <= time.time() - start_s < _FAULT_S[1]
        if name in ("activator", "backend"):
            time.sleep(0.15 if is_faulty else 0.005)
        else:
            for _ in range(4 if name == "hasher" and is_faulty else 1):
                hashlib.md5(_DATA).digest()
        if name == "restarted" and random.random() < (0.5 if is_faulty else 0.01):
            trace.get_current_span().set_attribute("faas.invocation.cold_start", True)
            subprocess.run([sys.executable, "-c", "import asyncio, decimal"], check=True)
        if name in ("activator", "caller"):
            urllib.request.urlopen(f"http://127.0.0.1:{port + 1}/").read()
        respond("200 OK", [])
        return [b"ok"]

    app = handle if name == "backend" else OpenTelemetryMiddleware(handle, tracer_provider=provider)
    server = make_server("127.0.0.1", port, app, handler_class=_Quiet)
    Thread(target=server.serve_forever, daemon=True).start()
    time.sleep(start_s + _LENGTH_S + 5 - time.time())
    provider.shutdown()


def _spin(start_s: float) -> None:
    os.sched_setaffinity(0, {1})
    time.sleep(start_s + _FAULT_S[0] - time.time())
    while time.time() < start_s + _FAULT_S[1]:
        pass


def _request(port: int, start_s: float, latencies: dict[bool, list[float]]) -> None:
    while (since_s := time.time() - start_s) < _LENGTH_S:
        connection = HTTPConnection("127.0.0.1", port)
        connection.request("GET", "/work")
        connection.getresponse().read()
        latencies[_FAULT_S[0] <= since_s < _FAULT_S[1]].append(time.time() - start_s - since_s)
        time.sleep(random.uniform(0.5, 1.5))


def _read_counters(pid: int | None) -> list[float]:
    """Return the seconds for which a process's threads have run, and have waited for a CPU."""
    threads = [path.read_text().split() for path in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return [sum(int(values[column]) for values in threads) / 1e9 for column in (0, 1)]


def main(directory: Path) -> None:
    """Write ``spans.jsonl.gz``, ``windows.csv`` and ``truth.json``."""
    start_s = 60.0 * (time.time() // 60 + 1 + (time.time() % 60 > 50))
    ports = dict(
        zip(
            ["activator", "queued", "caller", "backend", *list(FAULTS)[1::2], "starved"],
            range(_PORT, _PORT + 7),
            strict=True,
        )
    )
    context = get_context("fork")
    servers = {
        name: context.Process(target=_serve, args=(name, port, start_s, directory)) for name, port in ports.items()
    }
    for process in (*servers.values(), *(context.Process(target=_spin, args=(start_s,)) for _ in range(3))):
        process.start()
    time.sleep(start_s - time.time())
    latencies: dict[str, dict[bool, list[float]]] = {name: {False: [], True: []} for name in FAULTS}
    for name, own in latencies.items():
        Thread(target=_request, args=(ports["activator" if name == "queued" else name], start_s, own)).start()

    with (directory / "windows.csv").open("w") as file:
        rows = csv.writer(file)
        rows.writerow(["time", "workload", "pod", "node", "cpu_cores", "cpu_pressure"])
        before = {name: _read_counters(servers[name].pid) for name in FAULTS}
        for since_s in range(0, _LENGTH_S, _STEP_S):
            time.sleep(start_s + since_s + _STEP_S - time.time())
            for name in FAULTS:
                after = _read_counters(servers[name].pid)
                rates = [round((new - old) / _STEP_S, 5) for old, new in zip(before[name], after, strict=True)]
                pod = f"lab/deployment/{name}", f"{name}-6d5f8c7b9d-x2k4p", f"node-{name}"
                rows.writerow([round(1000 * (start_s + since_s)), *pod, *rates])
                before[name] = after
    for process in servers.values():
        process.join()

    with gzip.open(directory / "spans.jsonl.gz", "wb") as spans:
        for path in sorted(directory.glob("*.jsonl")):
            spans.write(path.read_bytes())
            path.unlink()
    added_s = {name: statistics.mean(own[True]) - statistics.mean(own[False]) for name, own in latencies.items()}
    faults = {f"lab/{name}": {"part": FAULTS[name], "added_s": round(added_s[name], 4)} for name in FAULTS}
    truth = {"since": start_s + _FAULT_S[0], "until": start_s + _FAULT_S[1], "faults": faults}
    (directory / "truth.json").write_text(json.dumps(truth, indent=2) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
