"""Run services and batch workers on the cluster of the current kubeconfig, and write a recording.

The batch workers first run in independent bursts. This period is the recording. Then they are switched on one at a
time in random order, to measure the true slowdowns. The namespaces `shop` and `batch` are created and left in place.
"""

import argparse
import json
import random
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np

from tools.recorder.assemble import write_json
from tools.service_recorder import scenario
from tools.service_recorder.container import PORT
from tools.service_recorder.kubectl import kubectl, list_objects
from tools.service_recorder.measurement import measure_slowdown

#: Seconds between creating the pods and the start of the recording.
_START_UP_S = 60


def main(arguments: list[str] | None = None) -> int:
    """Make a recording and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tools.service_recorder", description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="directory of the recording")
    parser.add_argument("--minutes", type=float, default=20, help="length of the recording")
    parser.add_argument("--measure-minutes", type=float, default=6, help="length of the measurement")
    parser.add_argument("--image", default="python:3.11-slim", help="an image with Python")
    parser.add_argument("--seed", type=int, default=1, help="random seed for the bursts and the slots")
    options = parser.parse_args(arguments)
    try:
        record(options)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.stderr.write(f"{error}\n")
        return 2
    return 0


def record(options: argparse.Namespace) -> None:
    """Run the scenario, and write ``manifest.json``, ``objects.json.gz`` and ``measured.json``."""
    rng = random.Random(options.seed)
    start = (time.time() + _START_UP_S) // 15 * 15 + 15
    end = start + 60 * options.minutes
    bursts = {worker.name: scenario.draw_bursts(rng, (start, end)) for worker in scenario.BATCH_WORKERS}
    slots = scenario.draw_slots(rng, (end + 30, end + 30 + 60 * options.measure_minutes))
    busy = {
        name: [*intervals, *((at, at + scenario.SLOT_S) for at, worker in slots if worker == name)]
        for name, intervals in bursts.items()
    }
    nodes = [node["metadata"]["name"] for node in list_objects("nodes")]
    objects = scenario.build_manifests(options.image, nodes, busy)
    kubectl("create", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    options.out.mkdir(parents=True, exist_ok=True)
    period = [datetime.fromtimestamp(at, UTC).isoformat() for at in (start, end)]
    manifest = {"period": period, "seed": options.seed, "bursts": bursts}
    (options.out / "manifest.json").write_text(json.dumps(manifest) + "\n", encoding="utf-8")
    time.sleep(slots[-1][0] + scenario.SLOT_S - time.time())

    items = list_objects("nodes,namespaces,deployments,replicasets,pods", "-A")
    for item in items:  # Image lists and IDs describe the recording machine, and nothing reads them.
        for field in ("images", "containerStatuses"):
            item["status"].pop(field, None)
    write_json(options.out / "objects.json.gz", items)
    measured = list(_measure_pairs([item for item in items if item["kind"] == "Pod"], slots))
    (options.out / "measured.json").write_text(json.dumps(measured, indent=1) + "\n", encoding="utf-8")


def _measure_pairs(pods: Sequence[dict[str, Any]], slots: Sequence[tuple[float, str]]) -> Iterator[dict[str, object]]:
    """Yield the slowdown of each service's pods by each batch worker, on the worker's node and elsewhere."""

    def pods_of(name: str) -> list[dict[str, Any]]:
        return [pod for pod in pods if pod["metadata"].get("labels", {}).get("app") == name]

    for service in scenario.SERVICES:
        for pod in pods_of(service.name):
            path = "/api/v1/namespaces/{namespace}/pods/{name}".format_map(pod["metadata"])
            requests = np.array(json.loads(kubectl("get", "--raw", f"{path}:{PORT}/proxy/requests")))
            for worker in scenario.BATCH_WORKERS:
                slowdown, low, high = (round(value, 4) for value in measure_slowdown(requests, slots, worker.name))
                yield {
                    "victim": f"{scenario.SERVICE_NAMESPACE}/deployment/{service.name}",
                    "aggressor": f"{scenario.BATCH_NAMESPACE}/deployment/{worker.name}",
                    "same_node": pod["spec"]["nodeName"] == pods_of(worker.name)[0]["spec"]["nodeName"],
                    "slowdown": slowdown,
                    "low": low,
                    "high": high,
                }


if __name__ == "__main__":
    raise SystemExit(main())
