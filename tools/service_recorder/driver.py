"""Drive the recorded programs from inside the cluster: switch a batch program, or send requests to the services.

Pods run this file, so it uses only the standard library. Its arguments are a role and JSON parameters.
"""

import json
import math
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

PORT = 8080
#: Length of a slot of the measurement. It starts with a pause in the load, during which the counters are read.
SLOT_S, _PAUSE_S = 3.0, 0.5
#: The mean load on each pod. It varies by 30 %, with another period for each service.
_REQUESTS_PER_S = 5.0
_WORDS = [f"{colour}{number}" for colour in ("red", "green", "blue") for number in range(100)]
_BODIES = {
    "": "",
    "alerts": json.dumps([{"labels": {"alertname": word}, "endsAt": "2100-01-01T00:00:00Z"} for word in _WORDS[:80]]),
    "documents": json.dumps([{"id": key, "text": " ".join(random.sample(_WORDS, 20))} for key in range(1_000)]),
    "samples": "".join(f'stock{{item="{word}"}} 1\n' for word in _WORDS),
}


def sleep_until(moment: float) -> None:
    """Wait for a time in epoch seconds."""
    time.sleep(max(moment - time.time(), 0))


def run_batch(command: str, busy: list[tuple[float, float]], *, stays: bool) -> None:
    """Repeat a shell command, and suspend it outside the `busy` intervals."""
    process = subprocess.Popen(["sh", "-c", f"while {command} >/dev/null; do :; done"], start_new_session=True)
    os.killpg(process.pid, signal.SIGSTOP)
    for interval in busy:
        for moment, action in zip(interval, (signal.SIGCONT, signal.SIGSTOP), strict=True):
            sleep_until(moment)
            os.killpg(process.pid, action)
    if stays:
        threading.Event().wait()


def run_load(pods: list[dict[str, Any]], slots: list[float]) -> None:
    """Send Poisson arrivals to the pods. Print their latency counters as a JSON line at each time in `slots`."""
    with ThreadPoolExecutor(64) as pool:

        def generate(pod: dict[str, Any]) -> None:
            period_s = random.Random(pod["name"]).uniform(600, 2_400)
            while (now := time.time()) < slots[-1]:
                if now < slots[0] or (now - slots[0]) % SLOT_S > _PAUSE_S:
                    pool.submit(_send, pod["address"], *pod["request"])
                time.sleep(random.expovariate(_REQUESTS_PER_S * (1 + 0.3 * math.sin(math.tau * now / period_s))))

        for pod in pods:
            _send(pod["address"], *(pod["setup"] or pod["request"]))
            threading.Thread(target=generate, args=(pod,)).start()
        for start in slots:
            sleep_until(start + 0.05)
            sys.stdout.write(json.dumps(list(pool.map(_read_counters, pods))) + "\n")
    threading.Event().wait()


def _send(address: str, path: str, body: str = "", port: int = PORT) -> bytes:
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"http://{address}:{port}{path}", _BODIES[body].encode() or None, headers)
    with urllib.request.urlopen(request, timeout=10) as response:
        return bytes(response.read())


def _read_counters(pod: dict[str, Any]) -> list[float]:
    text = _send(pod["address"], "/metrics", port=pod["metrics_port"]).decode()
    metric, label = pod["timer"]
    return [sum(map(float, re.findall(rf"\n{metric}_{part}.*{label}.* (\S+)", text))) for part in ("sum", "count")]


if __name__ == "__main__":
    roles: dict[str, Callable[..., None]] = {"batch": run_batch, "load": run_load}
    roles[sys.argv[1]](**json.loads(sys.argv[2]))
