"""Run real servers and batch programs on the two nodes of the current kubeconfig's cluster, and write a recording.

The batch programs first run independently of each other. This period is the recording. Then they are switched at
random, to measure the true slowdowns. The namespaces `platform` and `batch` are created and left in place.
"""

import argparse
import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path

import numpy as np

from featurestore.array_types import Floats
from tools.service_recorder import pods, scenario
from tools.service_recorder.driver import PORT, SLOT_S, sleep_until
from tools.service_recorder.kubectl import kubectl, list_objects
from tools.service_recorder.measurement import measure_slowdown
from tools.service_recorder.pods import Json
from tools.service_recorder.scenario import BATCH_NAMESPACE, SERVICE_NAMESPACE, SERVICES, WORKERS, Interval, Worker

#: Seconds of load before the recording, and between the recording and the measurement.
_MARGIN_S = 30
_DRIVER = ("/usr/bin/python3", "-u", "/lab/driver.py")


def main(arguments: list[str] | None = None) -> int:
    """Make a recording and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tools.service_recorder", description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="directory of the recording")
    parser.add_argument("--targets", type=Path, required=True, help="a file in Prometheus's file_sd_configs")
    parser.add_argument("--minutes", type=float, default=80, help="length of the recording")
    parser.add_argument("--slots", type=int, default=100, help="length of the measurement, in slots of 3 s")
    parser.add_argument("--seed", type=int, default=1, help="random seed for the bursts and the slots")
    options = parser.parse_args(arguments)
    try:
        with tempfile.TemporaryDirectory(prefix="recorder-") as lab:
            record(options, Path(lab))
    except (OSError, subprocess.CalledProcessError) as error:
        sys.stderr.write(f"{error}\n")
        return 2
    return 0


def record(options: argparse.Namespace, lab: Path) -> None:
    """Run the scenario, and write ``manifest.json``, ``objects.json.gz`` and ``measured.json``."""
    options.out.mkdir(parents=True, exist_ok=True)
    scenario.prepare_files(lab)
    nodes = sorted(node["metadata"]["name"] for node in list_objects("nodes"))
    replicas = _start_services(lab)
    pods.publish_targets(options.targets)

    rng, start = random.Random(options.seed), (time.time() // _MARGIN_S + 2) * _MARGIN_S
    end = start + 60 * options.minutes
    slots = [end + _MARGIN_S + SLOT_S * slot for slot in range(options.slots + 1)]
    switched = [scenario.draw_slots(rng, node, options.slots) for node in range(len(nodes))]
    bursts = {
        worker: [(0.0, slots[0])] if worker.pattern == "steady" else scenario.draw_bursts(rng, (start, end))
        for worker in WORKERS
    }
    command = [*_DRIVER, "load", json.dumps({"pods": replicas, "slots": slots})]
    pods.deploy(SERVICE_NAMESPACE, pods.build_pod(lab, "client", command, "100m", nodes[0]))

    runs = []  # The time at which a pod is created, its worker, its node, and the intervals in which it is busy.
    for worker, history in bursts.items():
        later = {node: scenario.find_busy_slots(worker, switched[node], slots[0]) for node in worker.nodes}
        if worker.pattern == "jobs":
            runs += [(burst[0] - 2, worker, rng.choice(worker.nodes), [burst]) for burst in history]
            runs += [(slots[0] - 10, worker, node, busy) for node, busy in later.items()]
        else:
            runs += [(0.0, worker, node, history + busy) for node, busy in later.items()]
    first = pods.read_cpu_times()
    for created, worker, node, busy in sorted(runs, key=lambda run: run[0]):
        sleep_until(created)
        _start_worker(lab, worker, nodes[node], busy)
    idle, total = np.subtract(pods.read_cpu_times(), first)
    manifest = {
        "period": [datetime.fromtimestamp(at, UTC).isoformat() for at in (start, end)],
        "seed": options.seed,
        "idle_share": round(idle / total, 3),
        "bursts": {worker.name: busy for worker, busy in bursts.items() if worker.pattern != "steady"},
    }
    (options.out / "manifest.json").write_text(json.dumps(manifest) + "\n", encoding="utf-8")
    pods.save_objects(options.out / "objects.json.gz")

    sleep_until(slots[-1] + 2)
    counters = [json.loads(line) for line in kubectl("logs", "-n", SERVICE_NAMESPACE, "deploy/client").splitlines()]
    totals = np.diff(counters, axis=0).reshape(options.slots, len(SERVICES), len(nodes), 2)
    measured = json.dumps(list(measure_pairs(totals, switched)), indent=1)
    (options.out / "measured.json").write_text(measured + "\n", encoding="utf-8")


def _start_services(lab: Path) -> list[Json]:
    """Return the description of each ready pod for `driver.run_load`, by service and then by node."""
    for namespace in (SERVICE_NAMESPACE, BATCH_NAMESPACE):
        kubectl("create", "namespace", namespace)
    for service in SERVICES:
        pod = pods.build_pod(lab, service.name, f"/lab/{service.command}".split(), "50m")
        pod["spec"]["containers"][0] |= {
            "ports": [{"name": "metrics", "containerPort": service.metrics_port}],
            "startupProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 1, "failureThreshold": 60},
        }
        pods.deploy(SERVICE_NAMESPACE, pod, replicas=2)
    kubectl("wait", "-n", SERVICE_NAMESPACE, "--for=condition=Available", "deployments", "--all", "--timeout=90s")
    return [
        asdict(service) | {"address": pod["status"]["podIP"]}
        for service in SERVICES
        for pod in list_objects("pods", "-n", SERVICE_NAMESPACE, f"-lapp={service.name}", "--sort-by=.spec.nodeName")
    ]


def _start_worker(lab: Path, worker: Worker, node: str, busy: list[Interval]) -> None:
    parameters = {"command": worker.command, "busy": busy, "stays": worker.pattern != "jobs"}
    pod = pods.build_pod(lab, worker.name, [*_DRIVER, "batch", json.dumps(parameters)], "100m", node)
    if worker.pattern == "steady":
        pod["spec"]["containers"][0]["resources"]["limits"] = {"cpu": "250m"}
    if worker.pattern == "jobs":
        pods.start_job(BATCH_NAMESPACE, pod)
    else:
        pods.deploy(BATCH_NAMESPACE, pod)


def measure_pairs(totals: Floats, switched: Sequence[Sequence[str]]) -> Iterator[Json]:
    """Yield the slowdown of each service by each worker.

    Args:
        totals: The latency sum and the request count, shape (n_slots, n_services, n_nodes, 2).
        switched: The result of `scenario.draw_slots` for each node.
    """
    names = np.array(switched)
    for index, service in enumerate(SERVICES):
        for worker in WORKERS:
            busy, idle = ("", worker.name) if worker.pattern == "steady" else (worker.name, "")
            replicas = [
                (totals[names[node] == busy, index, node], totals[names[node] == idle, index, node])
                for node in worker.nodes
            ]
            yield {
                "victim": f"{SERVICE_NAMESPACE}/deployment/{service.name}",
                "aggressor": f"{BATCH_NAMESPACE}/{'job' if worker.pattern == 'jobs' else 'deployment'}/{worker.name}",
                **dict(zip(("slowdown", "low", "high"), np.round(measure_slowdown(replicas), 4), strict=True)),
            }


if __name__ == "__main__":
    raise SystemExit(main())
