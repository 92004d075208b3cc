"""Restart a real service on two real nodes, with and without the webhook's advice.

The first node has a steady load that requests little, and the requests on both nodes are made equal, so the scheduler
sees no difference. The service is a Prometheus that evaluates a query for each request, and a client measures its
latency. The restarts alternate between the modes observe and prefer, through the pod's annotation.

The benchmark needs a disposable cluster with two nodes that can mount this machine's files, the advisor's image and
``busybox:local``, a Prometheus that scrapes cAdvisor every 5 s, and the Debian packages prometheus and xz-utils.
"""

import json
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd

from benchmarks.placement.cluster import require_disposable_cluster
from benchmarks.remedies import client, installation, real_nodes
from benchmarks.reporting import Figure
from pipeline.objects import pod_from_mapping
from tools.service_recorder import pods
from tools.service_recorder.kubectl import kubectl, list_objects

_NAMESPACE: Final = "shop"
_RESTARTS: Final = 10
_MEASUREMENT_S: Final = 5
_LEARNING_LIMIT_S: Final = 600
_SETTINGS: Final = {
    "schedule": {"collect": "60s", "learn": "6m", "step": "30s", "backfill": "20m"},
    "clusters": [{"prometheus": {"window_seconds": 15}}],
}


def run(scale: float) -> list[Figure]:
    """Measure, in about six minutes. `scale` changes the number of restarts."""
    require_disposable_cluster()
    busy, quiet = sorted(node["metadata"]["name"] for node in list_objects("nodes"))
    rows = []
    with tempfile.TemporaryDirectory() as directory:
        lab = Path(directory)
        _deploy(lab, busy, quiet)
        with installation.install(busy, _SETTINGS):
            _equalise_requests(lab, (busy, quiet))
            _wait_for_advice()
            for mode in ("observe", "prefer") * max(round(scale * _RESTARTS), 1):
                rows.append({"mode": mode, **_restart(mode)})
                print(rows[-1], flush=True)
    figures = []
    for arm, restarts in pd.DataFrame(rows).groupby("mode"):
        on_quiet = float((restarts["node"] == quiet).sum())
        figures.append(Figure(f"{arm}: pods on the quiet node", on_quiet, "", note=f"of {len(restarts)}"))
        figures.append(Figure(f"{arm}: mean latency", restarts["latency_ms"].mean(), "ms"))
    return figures


def _deploy(lab: Path, busy: str, quiet: str) -> None:
    shutil.copy(shutil.which("prometheus") or "prometheus", lab)
    shutil.copy(client.__file__, lab)
    kubectl("create", "namespace", _NAMESPACE)
    work = ["sh", "-c", "while :; do /usr/bin/xz -1 </lab/prometheus >/dev/null; done"]
    pods.deploy(_NAMESPACE, pods.build_pod(lab, "load", work, "50m", busy))
    pods.deploy(_NAMESPACE, real_nodes.build_server(lab, "web", "query", None))
    pods.create(_NAMESPACE, "v1", "Service", {"name": "web"}, {"clusterIP": "None", "selector": {"app": "web"}})
    load = json.dumps([["web", real_nodes.PATHS["query"], 6, 1, []]])
    command = ["/usr/bin/python3", "-u", "/lab/client.py", load]
    pods.deploy(_NAMESPACE, pods.build_pod(lab, "client", command, "50m", quiet))
    # With a surge, the old pod's request would send the new pod to the other node.
    recreate = {"spec": {"strategy": {"type": "Recreate", "rollingUpdate": None}}}
    kubectl("patch", "-n", _NAMESPACE, "deployment/web", "-p", json.dumps(recreate))


def _equalise_requests(lab: Path, nodes: tuple[str, str]) -> None:
    """Add an idle pod to each node, so that both have the same requests without the service."""
    running = [pod_from_mapping(pod) for pod in list_objects("pods", "--all-namespaces")]
    others = [pod for pod in running if pod.labels.get("app") != "web" and not pod.terminal]
    totals = pd.DataFrame([{"node": pod.node, **pod.requests} for pod in others]).groupby("node").sum()
    for node in nodes:
        missing = totals.max() - totals.loc[node]
        filler = pods.build_pod(lab, f"filler-{node}", ["sleep", "86400"], f"{1000 * missing['cpu'] + 1:.0f}m", node)
        filler["spec"]["containers"][0]["resources"]["requests"]["memory"] = f"{missing['memory'] + 2**24:.0f}"
        pods.deploy(_NAMESPACE, filler)


def _wait_for_advice() -> None:
    deadline = time.time() + _LEARNING_LIMIT_S
    while not _restart("prefer")["has_terms"]:
        if time.time() > deadline:
            raise RuntimeError("the webhook prefers no node; see colocate decisions")
        time.sleep(10)


def _restart(mode: str) -> dict[str, object]:
    """Replace the service's pod, and return its node and the client's mean latency."""
    annotations = {"colocation.internal/mode": mode, "restarted": str(time.time())}
    patch = {"spec": {"template": {"metadata": {"annotations": annotations}}}}
    kubectl("patch", "-n", _NAMESPACE, "deployment/web", "-p", json.dumps(patch))
    kubectl("rollout", "status", "-n", _NAMESPACE, "deployment/web", "--timeout=120s")
    [pod] = list_objects("pods", "-n", _NAMESPACE, "-l", "app=web")
    start = time.time() + 2
    time.sleep(2 + _MEASUREMENT_S)
    lines = [line.split() for line in kubectl("logs", "-n", _NAMESPACE, "deployment/client").splitlines()]
    seconds = [float(line[3]) for line in lines if line[2:3] == [pod["status"]["podIP"]] and float(line[0]) >= start]
    return {
        "node": pod["spec"]["nodeName"],
        "has_terms": "affinity" in pod["spec"],
        "requests": len(seconds),
        "latency_ms": round(1000 * float(np.nanmean(seconds or [np.nan])), 1),
    }
