"""Cause a kill, an eviction, lost cache and a full disk queue on real nodes, follow the plan, and repeat the load.

Each situation has a namespace and two nodes. Its victim and culprit start on the first, and a bystander runs on the
second. Harm is judged without the advisor: a container that ends, or a service whose mean latency doubles. The
service with the cache is sometimes evicted instead of slowed.

The benchmark needs a disposable cluster of eight nodes with 1,000 MiB for pods. The last by name needs a slow disk
of its own. Pods use the image ``debian:local``, and take Python, Redis and fio from the nodes' ``/var/lib/debian``.
``COLOCATION_PROMETHEUS`` and ``COLOCATION_TARGETS`` are as for `real_nodes`; that job must honour labels.
"""

import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import httpx
import msgspec

from benchmarks.placement.cluster import require_disposable_cluster
from benchmarks.remedies import incident_pod, state_metrics
from benchmarks.reporting import Figure
from colocation_advisor.report.render.terminal import render_summary
from featurestore.records.findings import Findings
from jobs.history.window_collection import SCRAPE_DELAY
from tools.service_recorder import pods
from tools.service_recorder.kubectl import kubectl, list_objects

_PROGRAM = ("python3", "-c", Path(incident_pod.__file__).read_text(encoding="utf-8"))
_FILL_REDIS = "(sleep 2; redis-cli debug populate 5000 key 98000) &"
_REDIS = ("sh", "-c", f"{_FILL_REDIS} exec redis-server --save '' --enable-debug-command yes")
_FIO = "fio --name=/tmp/load --rw=write --bs=512k --size=200m --direct=1 --ioengine=libaio --iodepth=32"
_QUIET_S = 150


class _Situation(NamedTuple):
    name: str
    victim: Sequence[str]
    load: Sequence[str]


_SITUATIONS = (
    _Situation("kill", _REDIS, (*_PROGRAM, "grow", "650", "25")),
    _Situation("eviction", _REDIS, (*_PROGRAM, "grow", "560", "140")),
    _Situation("cache", (*_PROGRAM, "serve", "450"), (*_PROGRAM, "grow", "750", "30")),
    _Situation("disk", (*_PROGRAM, "serve", "0"), f"{_FIO} --time_based --runtime=90".split()),
)


def run(scale: float) -> list[Figure]:
    """Run the four situations side by side, in about 12 minutes. `scale` stretches the quiet time before the load."""
    require_disposable_cluster()
    stop = threading.Event()
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(len(_SITUATIONS) + 1) as pool:
        lab = Path(directory)
        try:
            _deploy(lab)
            pool.submit(_publish_metrics, lab, stop)
            since = datetime.now(UTC)
            idle_before, total_before = pods.read_cpu_times()
            time.sleep(_QUIET_S * scale)
            quiet = _read_latencies(60)
            before = list(pool.map(lambda situation: _apply_load(situation, quiet), _SITUATIONS))
            time.sleep(SCRAPE_DELAY.total_seconds())
            _follow_plan(lab, since)
            after = list(pool.map(lambda situation: _apply_load(situation, quiet), _SITUATIONS))
        finally:
            stop.set()
    idle, total = pods.read_cpu_times()
    figures = [Figure("idle share of the cores", 100 * (idle - idle_before) / (total - total_before), "%")]
    for situation, earlier, later in zip(_SITUATIONS, before, after, strict=True):
        note = f"before: {_list_harm(earlier)}; after: {_list_harm(later)}"
        is_fixed = "victim" in earlier and not later
        figures.append(
            Figure(f"{situation.name}: harmed workloads", len(later), "", goal="0", met=is_fixed, note=note)
        )
    return figures


def _list_harm(harm: dict[str, str]) -> str:
    return ", ".join(f"{app} {kind}" for app, kind in harm.items()) or "none"


def _deploy(lab: Path) -> None:
    nodes = sorted(node["metadata"]["name"] for node in list_objects("nodes"))
    state_metrics.deploy_exporter(lab, nodes[0])
    kubectl("create", "priorityclass", "important", "--value=100", "--preemption-policy=Never")
    for situation, spare, shared in zip(_SITUATIONS, nodes[::2], nodes[1::2], strict=True):
        kubectl("create", "namespace", situation.name)
        kubectl("label", "nodes", spare, f"pool={situation.name}")
        _start(situation.name, "bystander", (*_PROGRAM, "serve", "20"))
        kubectl("label", "nodes", shared, f"pool={situation.name}")
        kubectl("cordon", spare)
        _start(situation.name, "victim", situation.victim)
        _start(situation.name, "culprit", ("sleep", "infinity"))
        kubectl("uncordon", spare)


def _start(namespace: str, name: str, command: Sequence[str]) -> None:
    container = {
        "name": "main",
        "image": "debian:local",
        "command": command,
        "resources": {} if command is _REDIS else {"requests": {"cpu": "50m", "memory": "64Mi"}},
        "ports": [{"containerPort": 8080}] if "serve" in command else [],
        "volumeMounts": [{"name": "usr", "mountPath": "/usr", "readOnly": True}],
    }
    spec = {
        "containers": [container],
        "volumes": [{"name": "usr", "hostPath": {"path": "/var/lib/debian"}}],
        "nodeSelector": {"pool": namespace},
        "priorityClassName": "important" if name == "culprit" else "",
        "terminationGracePeriodSeconds": 1,
    }
    pods.deploy(namespace, {"metadata": {"labels": {"app": name}}, "spec": spec})
    kubectl("rollout", "status", "-n", namespace, f"deployment/{name}", "--timeout=120s")


def _publish_metrics(lab: Path, stop: threading.Event) -> None:
    while not stop.wait(4):
        state_metrics.publish_metrics(lab)


def _read_latencies(seconds: float) -> dict[tuple[str, str], float]:
    """Return the recent mean latency by namespace and application."""
    rate = f"rate(http_server_request_duration_seconds_{{}}[{seconds:.0f}s])"
    query = f"{rate.format('sum')} / {rate.format('count')}"
    response = httpx.get(f"{os.environ['COLOCATION_PROMETHEUS']}/api/v1/query", params={"query": query})
    return {
        (row["metric"]["namespace"], row["metric"]["pod"].partition("-")[0]): float(row["value"][1])
        for row in response.json()["data"]["result"]
    }


def _apply_load(situation: _Situation, quiet: dict[tuple[str, str], float]) -> dict[str, str]:
    """Run the load in the culprit's pod, and return the harm to each application."""
    namespace = situation.name
    earlier = {pod["metadata"]["name"]: pod["status"] for pod in list_objects("pods", "-n", namespace)}
    load = subprocess.run(
        ["kubectl", "exec", "-n", namespace, "deployment/culprit", "--", *situation.load],
        stdout=subprocess.DEVNULL,
        check=False,
    )
    harm = {"culprit": "failed"} if load.returncode else {}
    for (owner, app), latency in _read_latencies(60).items():
        if owner == namespace and latency > 2 * quiet[owner, app]:
            harm[app] = f"{latency / quiet[owner, app]:.0f} times slower"
    for pod in list_objects("pods", "-n", namespace):
        app = pod["metadata"]["labels"]["app"]
        status = pod["status"]
        old = earlier.get(pod["metadata"]["name"], status)
        if status["phase"] == "Pending":
            harm[app] = "pending"
        elif old["phase"] == "Running" and status["phase"] != "Running":
            harm[app] = "evicted"
        elif _count_restarts(status) > _count_restarts(old):
            harm[app] = "killed"
    return harm


def _count_restarts(status: pods.Json) -> int:
    return sum(container["restartCount"] for container in status.get("containerStatuses", ()))


def _follow_plan(lab: Path, since: datetime) -> None:
    """Scan, and run every command of the plan as it is written."""
    command = [sys.executable, "-m", "colocation_advisor.cli", "scan", "-o", "json", "--since", since.isoformat()]
    command += ["--prometheus", os.environ["COLOCATION_PROMETHEUS"], "--cache-dir", str(lab / "cache")]
    document = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
    findings = msgspec.json.decode(document, type=Findings)
    print(render_summary(findings), flush=True)
    for action in findings.plan:
        print(action.title, flush=True)
        for change in action.changes:
            subprocess.run(["sh", "-c", change.command], check=True)
        for workload in action.restarts:
            kubectl("rollout", "status", "-n", *workload.split("/", 1), "--timeout=60s", exit_codes=(0, 1))
    time.sleep(15)
