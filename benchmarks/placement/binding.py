"""The rate at which a real scheduler binds pods, with and without the webhook's patch.

The pods resemble those that OpenWhisk invokers create. The benchmark needs a disposable cluster: set
``COLOCATION_DISPOSABLE_CLUSTER=1`` and ``KUBECONFIG``.

By default the timings include creating the pods. To time binding alone, set ``COLOCATION_SCHEDULER_PID``. The
scheduler is then paused while the pods are created, so it must run without leader election.
"""

import base64
import itertools
import json
import os
import random
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import jsonpatch
import pyarrow as pa
from kubernetes.client import ApiClient

from benchmarks.reporting import ROUNDS, Figure, summarize
from benchmarks.serving.scenario import CLUSTER, build_snapshot, function_name
from featurestore.snapshot import Snapshot
from jobs.server.state.assumed_pods import AssumedPods
from jobs.server.state.snapshot_loader import StateLoader
from jobs.server.webhook import admission_review
from jobs.server.webhook.advisor import Advisor
from jobs.server.webhook.cached_decider import Decider
from pipeline.clients.kubeconfig import load_configuration
from rules.view.labels import label_value
from rules.view.policy_settings import Policy
from rules.view.view import View, load_view

_NODES, _PODS, _FUNCTIONS, _PAIRS = 1000, 500, 100, 2000
_NAMESPACE = "default"
_PATH = f"/api/v1/namespaces/{_NAMESPACE}/pods"
#: The time budget of one figure. Later rounds are dropped if they would exceed it.
_TIME_BUDGET_S = 480.0
_WORKERS = 8
#: The node label that OpenWhisk's action pods require.
_ROLE = {"openwhisk-role": "invoker"}
_BIND_TIMEOUT_S = 120
#: Builds a pod from a serial number and a function name.
_PodFactory = Callable[[str, str], dict[str, Any]]


def run(scale: float = 1.0, rounds: int = ROUNDS) -> list[Figure]:
    """Measure 500 pods per round on 1,000 nodes at full scale, with and without running pods."""
    kubeconfig = os.environ.get("KUBECONFIG")
    if os.environ.get("COLOCATION_DISPOSABLE_CLUSTER") != "1" or not kubeconfig:
        print("binding: skipped; set COLOCATION_DISPOSABLE_CLUSTER=1 and point KUBECONFIG to a disposable cluster")
        return []
    nodes, pods = max(20, int(_NODES * scale)), max(20, int(_PODS * scale))
    full, running = _build_scenario(nodes, pods)
    empty = replace(full, tables={**full.tables, "placements": full["placements"].slice(0, 0)})
    cluster = _Cluster(Path(kubeconfig))
    try:
        cluster.map_parallel(
            cluster.create_node,
            zip(full["nodes"]["node"].to_pylist(), full["nodes"]["labels"].to_pylist(), strict=True),
        )
        empty_view = load_view(empty, CLUSTER, empty.created)
        on_empty_nodes, without_affinity = (
            _measure_rounds(cluster, rounds, pods, empty_view, _action_pod),
            _measure_rounds(cluster, rounds, pods, empty_view, _pod_without_affinity),
        )
        cluster.map_parallel(cluster.create, ((pod,) for pod in running))
        with_running_pods = _measure_rounds(
            cluster, rounds, pods, load_view(full, CLUSTER, full.created), _action_pod
        )
        description = f"{pods} patched pods on {nodes} nodes"
        return [
            _figure(description, pods, on_empty_nodes, cluster),
            _figure(f"{description}, with {pods} running pods", pods, with_running_pods, cluster),
            _figure(f"{description}, without their own node affinity", pods, without_affinity, cluster),
        ]
    finally:
        cluster.clean()


def _measure_rounds(
    cluster: "_Cluster", rounds: int, pods: int, view: View, build_pod: _PodFactory
) -> dict[str, list[float]]:
    """Return the seconds that each round took to bind the plain pods and the patched pods."""
    durations: dict[str, list[float]] = {"plain": [], "patched": []}
    started = time.monotonic()
    for number in range(rounds + 1):
        for side, side_durations in durations.items():
            seconds = cluster.time_binding(
                list(_generate_pods(pods, number, view if side == "patched" else None, build_pod)), side, number
            )
            if number:  # The first round is a warm-up.
                side_durations.append(seconds)
        if number >= 3 and (time.monotonic() - started) * (number + 2) / (number + 1) > _TIME_BUDGET_S:
            break
    return durations


def _figure(description: str, pods: int, durations: Mapping[str, Sequence[float]], cluster: "_Cluster") -> Figure:
    plain, patched = summarize(durations["plain"]), summarize(durations["patched"])
    ratio = plain.median / patched.median
    scope = "binding only" if cluster.scheduler else "including creation"
    return Figure(
        f"binding rate of {description}",
        pods / patched.median,
        "/s",
        pods / plain.median,
        ratio,
        patched.spread,
        note=f"{len(durations['plain'])} interleaved rounds, {scope}; baseline: unpatched pods",
    )


def _build_scenario(nodes: int, pods: int) -> tuple[Snapshot, list[dict[str, Any]]]:
    """Return a snapshot of invoker nodes, and the manifests of the pods that run on them."""
    base = build_snapshot(nodes, pods, _FUNCTIONS, _PAIRS)
    running = [_running_pod(row, Policy()) for row in base["placements"].to_pylist()]
    node_labels = [json.dumps({**json.loads(encoded), **_ROLE}) for encoded in base["nodes"]["labels"].to_pylist()]
    labels = {"nodes": node_labels, "placements": [json.dumps(pod["metadata"]["labels"]) for pod in running]}
    tables = {
        name: base[name].set_column(base[name].column_names.index("labels"), "labels", pa.array(encoded))
        for name, encoded in labels.items()
    }
    return replace(base, tables={**base.tables, **tables}), running


def _running_pod(row: Mapping[str, Any], policy: Policy) -> dict[str, Any]:
    """Return a pod that is already bound, with OpenWhisk's labels and the webhook's function label."""
    pod = _action_pod(row["pod"], row["function"])
    owner, _, action = row["function"].partition("/")
    pod["metadata"]["labels"] |= {"openwhisk/namespace": owner, "openwhisk/action": action}
    pod["metadata"]["labels"][policy.key("function")] = label_value(row["function"])
    pod["spec"]["nodeName"] = row["node"]
    return pod


def _action_pod(serial: str, function: str) -> dict[str, Any]:
    """Return a pod as an invoker creates it. OpenWhisk adds its action labels only after initialisation."""
    owner, _, action = function.partition("/")
    name = f"wskbench-invoker-00-{serial}-{owner}-{action}"
    amount = {"cpu": "100m", "memory": "256Mi"}
    container = {
        "name": "user-action",
        "image": "openwhisk/action-nodejs-v14:nightly",
        "env": [{"name": "__OW_API_HOST", "value": "https://bench-nginx.openwhisk.svc.cluster.local:443"}],
        "ports": [{"containerPort": 8080, "name": "action"}],
        "resources": {"limits": amount, "requests": amount},
        "securityContext": {"capabilities": {"drop": ["NET_RAW", "NET_ADMIN"]}},
    }
    role = [{"key": key, "operator": "In", "values": [value]} for key, value in _ROLE.items()]
    required = {"nodeSelectorTerms": [{"matchExpressions": role}]}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": _NAMESPACE,
            "labels": {"name": name, "user-action-pod": "true", "invoker": "invoker0", "release": "bench"},
        },
        "spec": {
            "restartPolicy": "Always",
            "terminationGracePeriodSeconds": 0,
            "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}},
            "containers": [container],
        },
    }


def _pod_without_affinity(serial: str, function: str) -> dict[str, Any]:
    pod = _action_pod(serial, function)
    del pod["spec"]["affinity"]
    return pod


def _generate_pods(count: int, number: int, view: View | None, build_pod: _PodFactory) -> Iterator[dict[str, Any]]:
    """Yield pods of random functions. If a view is passed, apply the webhook's patch to them."""
    decider = None
    if view is not None:
        state = cast(StateLoader[View], SimpleNamespace(current=SimpleNamespace(view=view), cluster=CLUSTER))
        decider = Decider(Advisor(state, Policy(mode="prefer"), now=lambda: view.at), AssumedPods())
    rng = random.Random(number)
    for row in range(count):
        pod = build_pod(f"{number * count + row}", function_name(rng.randrange(_FUNCTIONS)))
        if decider is not None and view is not None:
            admission = admission_review.decode_review(_encode_review(pod)).request
            response = json.loads(decider.decide(admission, view.at, dry_run=True).encode_response(admission.uid))[
                "response"
            ]
            pod["metadata"]["annotations"] = {}
            pod = jsonpatch.apply_patch(pod, json.loads(base64.b64decode(response["patch"])))
        yield pod


def _encode_review(pod: Mapping[str, Any]) -> bytes:
    request = {
        "uid": pod["metadata"]["name"],
        "kind": {"group": "", "version": "v1", "kind": "Pod"},
        "resource": {"group": "", "version": "v1", "resource": "pods"},
        "name": pod["metadata"]["name"],
        "namespace": _NAMESPACE,
        "operation": "CREATE",
        "userInfo": {"username": "system:serviceaccount:openwhisk:invoker", "groups": ["system:authenticated"]},
        "object": pod,
    }
    return json.dumps({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "request": request}).encode()


@dataclass(slots=True)
class _Cluster:
    """A client that records the objects it creates, so that `clean` can delete them."""

    api: ApiClient
    scheduler: int | None
    created: list[str]

    def __init__(self, kubeconfig: Path) -> None:
        self.api = ApiClient(load_configuration(kubeconfig, None))
        pid = os.environ.get("COLOCATION_SCHEDULER_PID", "")
        self.scheduler = int(pid) if pid.isdigit() else None
        self.created = []

    def call(self, method: str, path: str, body: object = None, content_type: str = "application/json") -> Any:
        """Send a request and return the decoded response. Raises `RuntimeError` for an error status."""
        settings = self.api.configuration.auth_settings().values()
        response = self.api.rest_client.pool_manager.request(
            method,
            f"{self.api.configuration.host}{path}",
            body=None if body is None else json.dumps(body),
            headers={"Content-Type": content_type, **{setting["key"]: setting["value"] for setting in settings}},
        )
        if response.status >= 400:
            raise RuntimeError(f"{method} {path}: {response.status} {response.data[:300]!r}")
        return json.loads(response.data)

    def map_parallel(self, action: Any, arguments: Any) -> None:
        """Call a function concurrently with each tuple of arguments."""
        with ThreadPoolExecutor(_WORKERS) as pool:
            list(pool.map(lambda args: action(*args), arguments))

    def create_node(self, name: str, labels: str) -> None:
        """Create a Ready node and remove the taint that new nodes get."""
        amount = {"cpu": "32", "memory": "128Gi", "pods": "250"}
        metadata = {"name": name, "labels": json.loads(labels)}
        status = {"capacity": amount, "allocatable": amount, "conditions": [{"type": "Ready", "status": "True"}]}
        self.call(
            "POST", "/api/v1/nodes", {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": status}
        )
        self.created.append(f"/api/v1/nodes/{name}")
        self.call("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": None}}, "application/merge-patch+json")
        conditions = {"status": {"conditions": [{"type": "Ready", "status": "True"}]}}
        self.call("PATCH", f"/api/v1/nodes/{name}/status", conditions, "application/strategic-merge-patch+json")

    def create(self, pod: Mapping[str, Any]) -> None:
        """Create a pod."""
        self.call("POST", _PATH, pod)
        self.created.append(f"{_PATH}/{pod['metadata']['name']}")

    def time_binding(self, pods: Sequence[Mapping[str, Any]], side: str, number: int) -> float:
        """Create the pods, return the seconds until all are bound, and delete them."""
        for pod in pods:
            pod["metadata"]["labels"]["round"] = f"{side}-{number}"
        with self.watch(f"{side}-{number}") as bound:
            started = time.perf_counter()
            if self.scheduler:
                os.kill(self.scheduler, signal.SIGSTOP)
            try:
                self.map_parallel(self.create, ((pod,) for pod in pods))
            finally:
                if self.scheduler:
                    started = time.perf_counter()
                    os.kill(self.scheduler, signal.SIGCONT)
            for count in itertools.accumulate(bound):
                if count >= len(pods):
                    break
            else:
                raise RuntimeError(f"the {side} pods were not bound within {_BIND_TIMEOUT_S} seconds")
            seconds = time.perf_counter() - started
        names = {f"{_PATH}/{pod['metadata']['name']}" for pod in pods}
        self.map_parallel(self.delete, ((name,) for name in names))
        self.created = [path for path in self.created if path not in names]
        return seconds

    @contextmanager
    def watch(self, value: str) -> Iterator[Iterator[int]]:
        """Watch the pods with this round label, yielding the number of newly bound pods in each event."""
        settings = self.api.configuration.auth_settings().values()
        response = self.api.rest_client.pool_manager.request(
            "GET",
            f"{self.api.configuration.host}{_PATH}?watch=1&timeoutSeconds={_BIND_TIMEOUT_S}"
            f"&labelSelector=round%3D{value}&fieldSelector=spec.nodeName%21%3D",
            headers={
                "Accept": "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io",
                **{setting["key"]: setting["value"] for setting in settings},
            },
            preload_content=False,
        )
        try:
            yield (line.count(b'"type":"ADDED"') for line in response)
        finally:
            response.close()

    def delete(self, path: str) -> None:
        """Delete an object without a grace period."""
        self.call("DELETE", f"{path}?gracePeriodSeconds=0", {"gracePeriodSeconds": 0})

    def clean(self) -> None:
        """Delete all created objects, newest first."""
        self.map_parallel(self.delete, ((path,) for path in reversed(self.created)))
