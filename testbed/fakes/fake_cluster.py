"""Fake Kubernetes, Prometheus and OpenWhisk servers with a settings file, for tests of whole commands."""

import io
import json
import logging
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, chdir, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import structlog

from colocation_advisor.cli.main import main
from testbed.fakes.faulty_openwhisk import FakeOpenWhisk, Fault
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.fakes.kube_server import KubeServer
from testbed.programs.forked import ForkedCommand

KEY = "user-of-guest:wordOfGuest"
NODES = "/api/v1/nodes"
PODS = "/api/v1/pods"
WORKFLOWS = "/apis/wp5.physics-faas.eu/v1alpha1/workflows"


def node(name: str) -> dict[str, Any]:
    """Return a Ready node of 8 cores and 32 GiB."""
    amount = {"cpu": "8", "memory": "32Gi", "pods": "110"}
    address = f"10.0.0.{int(name.removeprefix('n')) + 1}"
    return {
        "metadata": {
            "name": name,
            "uid": f"uid-{name}",
            "labels": {"kubernetes.io/hostname": name, "disktype": "ssd"},
        },
        "spec": {},
        "status": {
            "capacity": amount,
            "allocatable": amount,
            "addresses": [{"type": "InternalIP", "address": address}],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    }


def pod(action: str, node_name: str, started: datetime) -> dict[str, Any]:
    """Return a running, initialised action pod of namespace guest."""
    name = f"wskx-invoker-00-1-guest-{action}-{node_name}"
    return {
        "metadata": {
            "name": name,
            "namespace": "openwhisk",
            "uid": f"uid-{name}",
            "labels": {"openwhisk/action": action, "openwhisk/namespace": "guest", "user-action-pod": "true"},
            "creationTimestamp": f"{started:%Y-%m-%dT%H:%M:%SZ}",
        },
        "spec": {
            "nodeName": node_name,
            "containers": [{"name": "user-action", "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}}}],
        },
        "status": {"phase": "Running", "startTime": f"{started:%Y-%m-%dT%H:%M:%SZ}"},
    }


def activation(number: int, action: str, start: datetime, seconds: float) -> dict[str, Any]:
    """Return a successful warm activation record."""
    begin = int(start.timestamp() * 1000)
    return {
        "activationId": f"{number:032x}",
        "name": action,
        "namespace": "guest",
        "subject": "guest",
        "version": "0.0.1",
        "publish": False,
        "start": begin,
        "end": begin + int(seconds * 1000),
        "duration": int(seconds * 1000),
        "logs": [],
        "response": {"status": "success", "statusCode": 0, "success": True, "result": {}},
        "annotations": [
            {"key": "path", "value": f"guest/{action}"},
            {"key": "kind", "value": "python:3"},
            {"key": "limits", "value": {"concurrency": 1, "memory": 256, "timeout": 60000, "logs": 10}},
            {"key": "waitTime", "value": 3},
        ],
    }


@dataclass
class FakeCluster:
    """The running fake servers, and the directory with their settings file."""

    home: Path
    kube: KubeServer
    openwhisk: FakeOpenWhisk
    records: Sequence[Mapping[str, Any]]
    prometheus: str
    #: If not empty, Prometheus sends the first item instead of its normal response.
    prometheus_faults: list[Reply] = field(default_factory=list)

    @property
    def database(self) -> Path:
        return self.home / "colocation.duckdb"

    def colocate(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command in this process, which avoids the import time of a new one.

        Use `start` if the test needs a separate process, for example to kill it.
        """
        with process_environment(self.home, self.environment()) as (stdout, stderr):
            code = main(arguments)
        return subprocess.CompletedProcess(arguments, code, stdout.getvalue(), stderr.getvalue())

    def start(self, *arguments: str, **environment: str) -> ForkedCommand:
        """Start a command in a forked process."""
        return ForkedCommand(self.home, arguments, self.environment(**environment))

    def serve(self) -> subprocess.Popen[str]:
        """Start ``colocate serve`` in a new process."""
        return subprocess.Popen(
            [sys.executable, "-m", "colocation_advisor.cli", "serve"], cwd=self.home, env=self.environment(),
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip

    @staticmethod
    def environment(**more: str) -> dict[str, str]:
        variables = {name: value for name, value in os.environ.items() if not name.startswith(("COLOCATE", "KUBE"))}
        return {**variables, "PYTHONPATH": str(Path(__file__).resolve().parents[2]), **more}


@contextmanager
def process_environment(home: Path, environment: Mapping[str, str]) -> Iterator[tuple[io.StringIO, io.StringIO]]:
    """Set the working directory and the environment, and yield the captured stdout and stderr."""
    variables, handlers, level = dict(os.environ), logging.root.handlers, logging.root.level
    configured = structlog.get_config()
    with chdir(home), redirect_stdout(io.StringIO()) as stdout, redirect_stderr(io.StringIO()) as stderr:
        os.environ.clear()
        os.environ.update(environment)
        try:
            yield stdout, stderr
        finally:
            os.environ.clear()
            os.environ.update(variables)
            logging.root.handlers = handlers
            logging.root.setLevel(level)
            structlog.configure(**configured)


@contextmanager
def fake_cluster(
    home: Path,
    *,
    records: int = 500,
    actions: Sequence[str] = ("alpha", "beta", "gamma"),
    nodes: int = 2,
    extra: str = "",
    faults: Sequence[Fault] = (),
) -> Iterator[FakeCluster]:
    """Run a cluster with one pod per action and node, and `records` activations in the last half hour.

    Prometheus returns the value 1 for every node or pod. `extra` is appended to the settings file.
    """
    now = datetime.now(UTC)
    begin = now - timedelta(minutes=30)
    names = [f"n{number}" for number in range(nodes)]
    pods = [pod(action, node_name, begin - timedelta(days=2)) for action in actions for node_name in names]
    step = timedelta(minutes=29) / max(records, 1)
    activations = [
        activation(number, actions[number % len(actions)], begin + number * step, 0.2) for number in range(records)
    ]
    clusters: list[FakeCluster] = []

    def usage(request: ReceivedRequest) -> Reply:
        if clusters and clusters[0].prometheus_faults:
            return clusters[0].prometheus_faults[0]
        return Reply(_usage_response(request, names, pods), headers={"Content-Type": "application/json"})

    with ExitStack() as stack:
        kube = KubeServer({NODES: [node(name) for name in names], PODS: pods, WORKFLOWS: []})
        stack.callback(kube.close)
        whisk = stack.enter_context(
            FakeOpenWhisk(activations, {"guest": KEY, "other": "user-of-other:wordOfOther"}, faults=faults)
        )
        prometheus = stack.enter_context(serve_http(usage))
        kubeconfig = kube.kubeconfig(home)
        (home / "colocate.toml").write_text(
            f"""
[[clusters]]
name = "edge"
[clusters.kubernetes]
kubeconfig = "{kubeconfig}"
timeout = "3s"
[clusters.prometheus]
url = "{prometheus}"
timeout = "3s"
[clusters.openwhisk]
url = "{whisk.url}"
timeout = "3s"
[[clusters.openwhisk.namespaces]]
name = "guest"
key = "{KEY}"
{extra}
""",
            encoding="utf-8",
        )
        clusters.append(FakeCluster(home, kube, whisk, activations, prometheus))
        yield clusters[0]


def _usage_response(request: ReceivedRequest, nodes: Sequence[str], pods: Sequence[Mapping[str, Any]]) -> str:
    """Answer with the value or rate 1 at each step, for each node or pod."""
    metrics = ("cpu_usage_seconds_total", "memory_working_set_bytes", "network_receive_bytes_total")
    metrics += ("fs_reads_bytes_total", "cpu_cfs_periods_total", "cpu_cfs_throttled_periods_total")
    if request.path.endswith("/label/__name__/values"):
        return json.dumps({"status": "success", "data": [f"container_{name}" for name in metrics]})
    query, at = request.query["query"], float(request.query.get("time", 0))
    pod_labels = [
        {
            "namespace": item["metadata"]["namespace"],
            "pod": item["metadata"]["name"],
            "node": item["spec"]["nodeName"],
        }
        for item in pods
    ]
    if "by (__name__" in query:
        found = [
            {"metric": {"__name__": f"container_{name}", "container": "c"}, "value": [at, "6"]} for name in metrics
        ]
        return json.dumps({"status": "success", "data": {"resultType": "vector", "result": found}})
    if raw := re.search(r"\[(\d+)s\]$", query):
        counter = [[second, str(second)] for second in range(int(at) - int(raw[1]), int(at), 60)]
        counters = [{"metric": item, "values": counter} for item in pod_labels]
        return json.dumps({"status": "success", "data": {"resultType": "matrix", "result": counters}})
    if "start" not in request.query:
        value = str(time.time()) if "time()" in request.query["query"] else "20"
        result: list[object] = [{"metric": {}, "value": [float(request.query.get("time", 0)), value]}]
        return json.dumps({"status": "success", "data": {"resultType": "vector", "result": result}})
    start, end = (_seconds(request.query[name]) for name in ("start", "end"))
    step = float(request.query["step"].removesuffix("s"))
    values = [[start + step * number, "1"] for number in range(int((end - start) // step) + 1)]
    labels = [{"node": name} for name in nodes] if "node_" in query and "container_" not in query else pod_labels
    series = [{"metric": item, "values": values} for item in labels]
    return json.dumps({"status": "success", "data": {"resultType": "matrix", "result": series}})


def _seconds(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return datetime.fromisoformat(text).timestamp()
