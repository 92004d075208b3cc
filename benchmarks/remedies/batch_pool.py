"""Form a pool for batch work on two real nodes with the plan's commands, and measure both sides of the trade.

Caddy and Prometheus each have a replica on both nodes, and each node has a worker that runs xz in bursts. The same
bursts are played before and after the second node becomes the pool. The plan itself would not choose a pool on two
nodes of one core, so this tests the commands and the effect, but not the forecast.

The benchmark needs the cluster and the programs of `benchmarks.remedies.real_nodes`, but no Prometheus server.
"""

import json
import os
import random
import subprocess
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd

from benchmarks.placement.cluster import require_disposable_cluster
from benchmarks.remedies import real_nodes
from benchmarks.reporting import Figure
from colocation_advisor.scanner.connection import read_cluster
from colocation_advisor.scanner.options import ScanSettings
from featurestore.records.findings import Findings
from remedies.model.cluster import Cluster
from remedies.options.placement import batch_pool
from remedies.plan import build_state
from tools.service_recorder import pods
from tools.service_recorder.kubectl import kubectl, list_objects
from tools.service_recorder.scenario import Interval

_NAMESPACE: Final = "batch-pool"
_WORKERS: Final = ("worker-a", "worker-b")
#: Seconds for starting the workers, for each measurement, and for the commands in between.
_START_S, _PHASE_S, _CHANGE_S = 25, 150, 60


def run(scale: float) -> list[Figure]:
    """Measure, in about seven minutes. `scale` stretches the two measurements."""
    require_disposable_cluster()
    nodes = sorted(node["metadata"]["name"] for node in list_objects("nodes"))
    length = round(_PHASE_S * scale)
    with tempfile.TemporaryDirectory() as directory:
        lab = Path(directory)
        real_nodes.prepare_files(lab)
        kubectl("create", "namespace", _NAMESPACE)
        try:
            _deploy_services(lab, nodes)
            first = round(time.time()) + _START_S
            second = first + length + _CHANGE_S
            _deploy_workers(lab, nodes, (first, second), length)
            before = _measure(first, length)
            _form_pool(nodes[1])
            after = _measure(second, length)
            misplaced = _count_misplaced(nodes[1])
        finally:
            kubectl("delete", "namespace", _NAMESPACE, "--wait=false")
            kubectl("label", "nodes", nodes[1], f"{batch_pool.TAINT.key}-", exit_codes=(0, 1))
            kubectl("taint", "nodes", nodes[1], f"{batch_pool.TAINT.key}-", exit_codes=(0, 1))
    figures = []
    for (name, unit), value in after.items():
        baseline = before[name, unit]
        figures.append(Figure(name, value, unit, baseline, ratio=value / baseline if baseline else None))
    return [*figures, Figure("pods on the wrong side, or Pending", misplaced, "", goal="none", met=not misplaced)]


def _deploy_on(node: str, nodes: list[str], templates: list[pods.Json]) -> None:
    """Start pods on one node without tying them to it."""
    [other] = set(nodes) - {node}
    kubectl("cordon", other)
    for template in templates:
        pods.deploy(_NAMESPACE, template)
    _wait_for_rollouts()
    kubectl("uncordon", other)


def _wait_for_rollouts() -> None:
    kubectl("rollout", "status", "deployments", "-n", _NAMESPACE, "--timeout=120s")


def _deploy_services(lab: Path, nodes: list[str]) -> None:
    load = [[name, path, 6, 1, []] for name, path in real_nodes.PATHS.items()]
    client = pods.build_pod(lab, "client", ["/usr/bin/python3", "-u", "/lab/client.py", json.dumps(load)], "50m")
    servers = [real_nodes.build_server(lab, name, name, None) for name in real_nodes.PATHS]
    _deploy_on(nodes[0], nodes, [client, *servers])
    kubectl("cordon", nodes[0])
    for name in real_nodes.PATHS:
        kubectl("scale", "-n", _NAMESPACE, f"deployment/{name}", "--replicas=2")
        pods.create(_NAMESPACE, "v1", "Service", {"name": name}, {"clusterIP": "None", "selector": {"app": name}})
    _wait_for_rollouts()
    kubectl("uncordon", nodes[0])


def _deploy_workers(lab: Path, nodes: list[str], starts: tuple[int, int], length: int) -> None:
    for name, node in zip(_WORKERS, nodes, strict=True):
        bursts = _draw_bursts(random.Random(name), length)
        times = [str(start + offset) for start in starts for burst in bursts for offset in burst]
        command = ["sh", "-c", f"{real_nodes.WORKER}; sleep 3600", "sh", *times]
        template = pods.build_pod(lab, name, command, "100m")
        template["metadata"]["annotations"] = {batch_pool.CONSENT_ANNOTATION: "true"}
        _deploy_on(node, nodes, [template])


def _draw_bursts(rng: random.Random, length: int) -> list[Interval]:
    """Return bursts that fill about half of the time."""
    bursts: list[Interval] = []
    begin = rng.randint(0, 10)
    while begin < length:
        end = begin + rng.randint(8, 20)
        bursts.append((begin, min(end, length)))
        begin = end + rng.randint(8, 20)
    return bursts


def _form_pool(node: str) -> None:
    """Form the node group from an emptied node, as a cluster of fixed size would, and run the members' commands."""
    label = f"{batch_pool.TAINT.key}={batch_pool.TAINT.value}"
    kubectl("label", "nodes", node, label)
    kubectl("taint", "nodes", node, f"{label}:{batch_pool.TAINT.effect}")
    kubectl("drain", node, f"--pod-selector=app in ({','.join(real_nodes.PATHS)})", "--timeout=120s")
    _wait_for_rollouts()
    kubectl("uncordon", node)
    view = read_cluster(ScanSettings(kubeconfig=Path(os.environ["KUBECONFIG"])), datetime.now(UTC))
    state = build_state(Findings(), Cluster.load(view.read_state()))
    draft = batch_pool.move_members(state, [], [f"{_NAMESPACE}/deployment/{name}" for name in _WORKERS])
    script = " &&\n".join(change.command for change in draft.changes)
    print(script, flush=True)
    subprocess.run(["sh", "-c", script], check=True)
    _wait_for_rollouts()


def _measure(start: int, length: int) -> dict[tuple[str, str], float]:
    """Wait for the end of a period, and return its figures by name and unit."""
    if time.time() > start:
        raise TimeoutError("the pods were not ready when the measurement began; use an idle machine")
    time.sleep(start - time.time())
    first = pods.read_cpu_times()
    time.sleep(length)
    idle, total = np.subtract(pods.read_cpu_times(), first)
    lines = kubectl("logs", "-n", _NAMESPACE, "deployment/client").splitlines()
    requests = pd.DataFrame([line.split() for line in lines], columns=["time", "service", "address", "latency"])
    requests = requests.astype({"time": float, "latency": float})
    requests = requests[requests["time"].between(start, start + length)]
    figures = {}
    for service, latency in requests.groupby("service")["latency"]:
        figures[f"{service}: mean latency at the client", "ms"] = 1000 * latency.mean()
        figures[f"{service}: 95th percentile", "ms"] = 1000 * latency.quantile(0.95)
    logs = "".join(kubectl("logs", "-n", _NAMESPACE, f"deployment/{name}") for name in _WORKERS)
    units = [float(line.split()[0]) for line in logs.splitlines() if line[:1].isdigit()]
    figures["batch throughput", "units/s"] = sum(start <= at < start + length for at in units) / length
    figures["requests", ""] = len(requests)
    figures["failed requests", ""] = requests["latency"].isna().sum()
    figures["idle share of the cores", "%"] = 100 * idle / total
    return figures


def _count_misplaced(pool: str) -> int:
    count = 0
    for pod in list_objects("pods", "-n", _NAMESPACE):
        node = pod["spec"].get("nodeName")
        count += not node or (node == pool) != (pod["metadata"]["labels"]["app"] in _WORKERS)
    return count
