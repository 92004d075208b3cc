"""A client for a disposable cluster with a real scheduler and fake nodes, and the pods that benchmarks create."""

import json
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kubernetes.client import ApiClient

from benchmarks.reporting import MissingRequirement
from pipeline.clients.kubeconfig import load_configuration
from testbed.programs.control_plane import PROGRAMS, start_control_plane

NAMESPACE = "default"
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
#: The node label that OpenWhisk's action pods require.
INVOKER_ROLE = {"openwhisk-role": "invoker"}
#: The pod label that names one round of a benchmark.
ROUND_LABEL = "round"

_NODES = "/api/v1/nodes"
_WORKERS = 8
_WATCH_TIMEOUT_S = 300


def require_disposable_cluster() -> None:
    """Raise `MissingRequirement` unless the user has named a cluster that may be changed."""
    if os.environ.get("COLOCATION_DISPOSABLE_CLUSTER") != "1" or not os.environ.get("KUBECONFIG"):
        raise MissingRequirement(
            "needs real nodes; point KUBECONFIG to a disposable cluster and set COLOCATION_DISPOSABLE_CLUSTER=1"
        )


@contextmanager
def start_cluster(*, controllers: bool = False) -> Iterator[Path]:
    """Run a control plane without nodes, optionally with the controller manager, and yield its kubeconfig.

    Raises:
        MissingRequirement: If Kubernetes is not installed.
    """
    if not PROGRAMS.is_dir():
        raise MissingRequirement("needs etcd and Kubernetes, which `make install-kubernetes` installs")
    with tempfile.TemporaryDirectory() as home, start_control_plane(Path(home), controllers=controllers) as plane:
        yield plane.kubeconfig


def action_pod(serial: str, function: str, cpu: str = "100m") -> dict[str, Any]:
    """Return a pod as an invoker creates it. OpenWhisk adds its action labels only after initialisation."""
    owner, _, action = function.partition("/")
    name = f"wskbench-invoker-00-{serial}-{owner}-{action}"
    amount = {"cpu": cpu, "memory": "256Mi"}
    container = {
        "name": "user-action",
        "image": "openwhisk/action-nodejs-v14:nightly",
        "env": [{"name": "__OW_API_HOST", "value": "https://bench-nginx.openwhisk.svc.cluster.local:443"}],
        "ports": [{"containerPort": 8080, "name": "action"}],
        "resources": {"limits": amount, "requests": amount},
        "securityContext": {"capabilities": {"drop": ["NET_RAW", "NET_ADMIN"]}},
    }
    role = [{"key": key, "operator": "In", "values": [value]} for key, value in INVOKER_ROLE.items()]
    required = {"nodeSelectorTerms": [{"matchExpressions": role}]}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": NAMESPACE,
            "labels": {"name": name, "user-action-pod": "true", "invoker": "invoker0", "release": "bench"},
        },
        "spec": {
            "restartPolicy": "Always",
            "terminationGracePeriodSeconds": 0,
            "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}},
            "containers": [container],
        },
    }


class Cluster:
    """A client that records the objects it creates, so that `clean` can delete them."""

    def __init__(self, kubeconfig: Path) -> None:
        self._api = ApiClient(load_configuration(kubeconfig, None))
        #: The round label of each created object, by path.
        self._created: dict[str, str] = {}

    def call(self, method: str, path: str, body: object = None, content_type: str = "application/json") -> Any:
        """Send a request and return the decoded response. Raises `RuntimeError` for an error status."""
        encoded = None if body is None else json.dumps(body)
        response = self._request(method, path, {"Content-Type": content_type}, body=encoded)
        if response.status >= 400:
            raise RuntimeError(f"{method} {path}: {response.status} {response.data[:300]!r}")
        return json.loads(response.data)

    def create(self, path: str, manifest: Mapping[str, Any]) -> Any:
        """Create an object in the collection at `path`, and return it as admitted."""
        admitted, metadata = self.call("POST", path, manifest), manifest["metadata"]
        self._created[f"{path}/{metadata['name']}"] = metadata.get("labels", {}).get(ROUND_LABEL, "")
        return admitted

    def create_pods(self, pods: Iterable[Mapping[str, Any]]) -> list[Any]:
        """Create pods concurrently, and return them as admitted."""
        return _map_parallel(lambda pod: self.create(PODS, pod), pods)

    def create_nodes(self, labels: Mapping[str, Mapping[str, str]], cpu: str) -> None:
        """Create Ready nodes without the taint that new nodes get. `labels` has each node's labels by its name."""
        amount = {"cpu": cpu, "memory": "128Gi", "pods": "250"}
        ready = {"conditions": [{"type": "Ready", "status": "True"}]}

        def create_node(name: str) -> None:
            status = {"capacity": amount, "allocatable": amount, **ready}
            self.create(_NODES, {"metadata": {"name": name, "labels": labels[name]}, "status": status})
            self.call("PATCH", f"{_NODES}/{name}", {"spec": {"taints": None}}, "application/merge-patch+json")
            self.call("PATCH", f"{_NODES}/{name}/status", {"status": ready}, "application/strategic-merge-patch+json")

        _map_parallel(create_node, labels)

    @contextmanager
    def watch_bound(self, label: str) -> Iterator[Iterator[bytes]]:
        """Watch the pods with this round label, yielding one event for each pod that the scheduler binds."""
        response = self._request(
            "GET",
            f"{PODS}?watch=1&resourceVersion=0&timeoutSeconds={_WATCH_TIMEOUT_S}"
            f"&labelSelector={ROUND_LABEL}%3D{label}&fieldSelector=spec.nodeName%21%3D",
            {"Accept": "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"},
            preload_content=False,
        )
        try:
            yield (line for line in response if b'"type":"ADDED"' in line)
        finally:
            response.close()

    def list_round(self, label: str) -> list[Any]:
        """Return the pods with this round label."""
        pods: list[Any] = self.call("GET", f"{PODS}?labelSelector={ROUND_LABEL}%3D{label}")["items"]
        return pods

    def delete_round(self, label: str) -> None:
        """Delete the pods with this round label."""
        _map_parallel(self.delete, [path for path, other in self._created.items() if other == label])

    def delete(self, path: str) -> None:
        """Delete a created object without a grace period."""
        self.call("DELETE", f"{path}?gracePeriodSeconds=0", {"gracePeriodSeconds": 0})
        del self._created[path]

    def clean(self) -> None:
        """Delete all created objects, newest first."""
        _map_parallel(self.delete, list(reversed(self._created)))

    def _request(self, method: str, path: str, headers: Mapping[str, str], **options: Any) -> Any:
        configuration = self._api.configuration
        credentials = {setting["key"]: setting["value"] for setting in configuration.auth_settings().values()}
        return self._api.rest_client.pool_manager.request(
            method, f"{configuration.host}{path}", headers={**headers, **credentials}, **options
        )


def _map_parallel[T](action: Callable[[T], Any], items: Iterable[T]) -> list[Any]:
    with ThreadPoolExecutor(_WORKERS) as pool:
        return list(pool.map(action, items))
