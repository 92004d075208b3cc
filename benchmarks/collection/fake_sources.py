"""Fake OpenWhisk, Prometheus and Kubernetes servers for a large cluster.

OpenWhisk and Prometheus generate their responses on demand, so they can serve any time window. Run each server with
`benchmarks.processes.enter_in_subprocess`, since these two lower the priority of their process.
"""

import json
import os
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path

import numpy as np

from pipeline.collectors import nodes as node_collector
from pipeline.collectors import placements
from pipeline.collectors.windows.survey import CPU, DISK, MEMORY, NETWORK, THROTTLING
from testbed.fakes import kube_objects, kube_server
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http

#: The number of distinct time series values.
_VALUES = 97
FUNCTIONS = 300


def serve_openwhisk(rate: int) -> AbstractContextManager[str]:
    """Serve an OpenWhisk API with ``rate`` evenly spaced activations per second. The context yields the URL."""
    record = {
        "annotations": [
            {"key": "path", "value": "guest/action-@F"},
            {"key": "waitTime", "value": 12},
            {"key": "kind", "value": "nodejs:20"},
            {"key": "timeout", "value": False},
            {"key": "limits", "value": {"concurrency": 1, "logs": 10, "memory": 256, "timeout": 60000}},
        ],
        "duration": 150,
        "logs": [],
        "name": "action-@F",
        "namespace": "guest",
        "publish": False,
        "response": {"result": {"ok": True}, "size": 58, "status": "success", "success": True, "statusCode": 0},
        "subject": "guest",
        "version": "0.0.3",
    }
    text = json.dumps(record, separators=(",", ":"))[1:].replace("%", "%%")
    record_tails = [text.replace("@F", str(number)).encode() for number in range(FUNCTIONS)]
    function_numbers = np.random.default_rng(5).integers(0, FUNCTIONS, 8192).tolist()

    def reply(request: ReceivedRequest) -> Reply:
        since, upto = int(request.query["since"]), int(request.query["upto"])
        limit, skip = int(request.query.get("limit", 30)), int(request.query.get("skip", 0))
        # Activation n starts at 1000 * n / rate milliseconds.
        first, last = -(-since * rate // 1000), ((upto + 1) * rate - 1) // 1000
        newest = last - skip
        parts = []
        for number in range(newest, max(first, newest - limit + 1) - 1, -1):
            start = 1000 * number // rate
            parts.append(b'{"activationId":"%032x","start":%d,"end":%d,' % (number, start, start + 150))
            parts.append(record_tails[function_numbers[number % 8192]])
            parts.append(b",")
        return Reply(b"[" + b"".join(parts)[:-1] + b"]")

    os.nice(5)
    return serve_http(reply)


def serve_prometheus(nodes: int, pods: int) -> AbstractContextManager[str]:
    """Serve range queries with a sample for every pod and node at every step. The context yields the URL."""
    pod_name = "wskowdev-invoker-00-%d-guest-action%d"  # Matches the pod names in serve_kubernetes.
    pod_series = [
        b'{"metric":{"namespace":"openwhisk","pod":"%s","node":"node-%d"},"values":['
        % ((pod_name % (number, number)).encode(), number % nodes)
        for number in range(pods)
    ]
    node_series = [b'{"metric":{"node":"node-%d"},"values":[' % number for number in range(nodes)]

    def reply(request: ReceivedRequest) -> Reply:
        query, metrics = request.query.get("query", ""), (CPU, MEMORY, *NETWORK, *DISK, *THROTTLING)
        if request.path.endswith("/__name__/values"):
            return Reply(json.dumps({"status": "success", "data": metrics}))
        if "start" not in request.query:
            names = metrics if "by (__name__" in query else ()
            counts = [{"metric": {"__name__": name, "container": "c"}, "value": [0, str(pods)]} for name in names]
            return Reply(json.dumps({"status": "success", "data": {"resultType": "vector", "result": counts}}))
        series = pod_series if "container_" in query else node_series if "node_" in query else []
        start, end, step = (float(request.query[name]) for name in ("start", "end", "step"))
        times = np.arange(start, end + 1e-6, step).tolist()
        if query.startswith("count("):
            total = {"metric": {}, "values": [[time, str(pods)] for time in times]}
            return Reply(json.dumps({"status": "success", "data": {"resultType": "matrix", "result": [total]}}))
        samples = [
            (
                ",".join(f'[{time:.0f},"{0.01 * (value + 1) + 0.001 * (time % 7):.6g}"]' for time in times) + "]}"
            ).encode()
            for value in range(_VALUES)
        ]
        body = b",".join([head + samples[number % _VALUES] for number, head in enumerate(series)])
        return Reply(b'{"status":"success","data":{"resultType":"matrix","result":[%s]}}' % body)

    os.nice(5)
    return serve_http(reply)


@contextmanager
def serve_kubernetes(nodes: int, pods: int) -> Iterator[Path]:
    """Serve a Kubernetes API with nodes and action pods, and yield the path of its kubeconfig."""
    labels = {"openwhisk/namespace": "guest", "openwhisk/action": "action-@"}
    name = "wskowdev-invoker-00-@-guest-action@"
    with closing(kube_server.KubeServer()) as server, tempfile.TemporaryDirectory() as directory:
        server.put(node_collector.PATH, kube_objects.encode_many(kube_objects.node, nodes, "node-@"))
        server.put(
            placements.PATH, kube_objects.encode_many(lambda: kube_objects.pod(name, "node-@", **labels), pods)
        )
        yield server.kubeconfig(Path(directory))
