"""The recorded programs, and the times at which the batch programs are busy."""

import random
import shutil
from dataclasses import dataclass
from pathlib import Path

from tools.service_recorder import driver
from tools.service_recorder.driver import PORT, SLOT_S

SERVICE_NAMESPACE, BATCH_NAMESPACE = "platform", "batch"

#: Start and end in epoch seconds.
Interval = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Service:
    """A server with one replica on each node.

    Attributes:
        name: Name of the Deployment.
        command: The program and its arguments.
        timer: The metric that gives the true latency, and a text in the labels of its series.
        request: The path of each request and, for a POST, the name of a body in `driver`.
        setup: A request that is sent once, before the others.
        metrics_port: The port of ``/metrics``.
    """

    name: str
    command: str
    timer: tuple[str, str]
    request: tuple[str, ...]
    setup: tuple[str, ...] = ()
    metrics_port: int = PORT


@dataclass(frozen=True, slots=True)
class Worker:
    """A batch program. `pattern` is ``bursts``, ``jobs`` or ``steady``, and `nodes` holds indexes of nodes."""

    name: str
    command: str
    pattern: str
    nodes: tuple[int, ...]


_QUERY = "/api/v1/query_range?query=max(sin(vector(time())))&start=1000&step=1&nocache=1&end="
SERVICES = (
    Service(
        "alertmanager",
        "prometheus-alertmanager --config.file=/lab/alertmanager.yaml --storage.path=data --cluster.listen-address="
        f" --web.listen-address=:{PORT}",
        ("alertmanager_http_request_duration_seconds", "/alerts"),
        ("/api/v1/alerts",),
        setup=("/api/v2/alerts", "alerts"),
    ),
    Service(
        "meilisearch",
        f"meilisearch --http-addr=0.0.0.0:{PORT} --no-analytics --experimental-enable-metrics --log-level=WARN",
        ("meilisearch_http_response_time_seconds", "/search"),
        ("/indexes/items/search?q=green1+blue2&limit=50",),
        setup=("/indexes/items/documents", "documents"),
    ),
    Service(
        "prometheus",
        f"prometheus --config.file=/dev/null --storage.tsdb.path=data --web.listen-address=:{PORT}",
        ("prometheus_http_request_duration_seconds", "query_range"),
        (f"{_QUERY}2500",),
    ),
    Service(
        "pushgateway",
        f"prometheus-pushgateway --persistence.file= --web.listen-address=:{PORT}",
        ("pushgateway_http_push_duration_seconds", "post"),
        ("/metrics/job/stock", "samples"),
    ),
    Service(
        "registry",
        "docker-registry serve /lab/registry.yaml",
        ("registry_http_request_duration_seconds", "catalog"),
        ("/v2/_catalog",),
        metrics_port=5001,
    ),
    Service(
        "victoriametrics",
        f"victoria-metrics -storageDataPath=data -httpListenAddr=:{PORT}",
        ("vm_request_duration_seconds", "query_range"),
        (f"{_QUERY}9000",),
    ),
)
WORKERS = (
    Worker("archiver", "/usr/bin/xz -1 </lab/prometheus", "bursts", (0,)),
    Worker("backup", "/usr/bin/zstd -9 </lab/prometheus", "bursts", (1,)),
    Worker("build", "/usr/bin/gzip </lab/prometheus", "jobs", (0, 1)),
    Worker("checksum", "sleep 0.1 && /usr/bin/sha256sum /usr/bin/xz", "bursts", (0,)),
    Worker("compactor", "/usr/bin/bzip2 </lab/prometheus", "steady", (1,)),
)
_FILES = {
    "alertmanager.yaml": "{route: {receiver: none}, receivers: [{name: none}]}",
    "registry.yaml": "{version: 0.1, log: {level: error, accesslog: {disabled: true}},"
    " storage: {filesystem: {rootdirectory: /lab}},"
    " http: {addr: ':8080', debug: {addr: ':5001', prometheus: {enabled: true}}}}",
}


def prepare_files(lab: Path) -> None:
    """Fill the directory that the pods mount as ``/lab``. The programs must be on the PATH."""
    for program in (service.command.split()[0] for service in SERVICES):
        shutil.copy(shutil.which(program) or program, lab)
    shutil.copy(driver.__file__, lab)
    for name, text in _FILES.items():
        (lab / name).write_text(text, encoding="utf-8")
    for number in range(60):
        (lab / f"docker/registry/v2/repositories/image-{number}/_layers").mkdir(parents=True)


def draw_bursts(rng: random.Random, period: Interval) -> list[Interval]:
    """Draw bursts of 45 to 150 s that fill about a quarter of a period."""
    bursts = []
    start = period[0] + rng.uniform(30, 240)
    while (end := start + rng.uniform(45, 150)) < period[1] - 5:
        bursts.append((round(start, 1), round(end, 1)))
        start = end + 60 + rng.expovariate(1 / 200)
    return bursts


def draw_slots(rng: random.Random, node: int, count: int) -> list[str]:
    """Draw the worker that is switched on one node in each slot of the measurement, or "" for none."""
    block = ["", *(worker.name for worker in WORKERS if node in worker.nodes)]
    return [name for _ in range(0, count, len(block)) for name in rng.sample(block, len(block))][:count]


def find_busy_slots(worker: Worker, switched: list[str], start: float) -> list[Interval]:
    """Return the slots in which a worker runs. A steady worker is switched off in its slots, and any other on."""
    busy = (slot for slot, name in enumerate(switched) if (name == worker.name) != (worker.pattern == "steady"))
    return [(start + slot * SLOT_S, start + (slot + 1) * SLOT_S) for slot in busy]
