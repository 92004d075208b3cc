"""Create and delete objects in a real test cluster, and report the statuses that a kubelet would."""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kubernetes.client import ApiClient

from pipeline.clients.kubeconfig import load_configuration
from testbed.programs.waiting import wait_until

NODES = "/api/v1/nodes"
PODS = "/api/v1/namespaces/default/pods"
MERGE = "application/merge-patch+json"
STRATEGIC = "application/strategic-merge-patch+json"


class Cluster:
    """A disposable cluster. Created objects are named with `prefix` and deleted by `clean`."""

    def __init__(self, kubeconfig: Path, prefix: str) -> None:
        self.kubeconfig, self.prefix = kubeconfig, prefix
        self._api = ApiClient(load_configuration(kubeconfig, None))
        self._created: list[str] = []

    def call(self, method: str, path: str, body: object = None, kind: str = "application/json") -> tuple[int, Any]:
        """Send one request and return the status and the decoded response."""
        settings = self._api.configuration.auth_settings().values()
        response = self._api.rest_client.pool_manager.request(
            method,
            f"{self._api.configuration.host}{path}",
            body=None if body is None else json.dumps(body),
            headers={"Content-Type": kind, **{setting["key"]: setting["value"] for setting in settings}},
        )
        text = response.data.decode()
        return response.status, json.loads(text) if text.startswith(("{", "[")) else text

    def create(self, path: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Create an object and remember it for `clean`."""
        status, response = self.call("POST", path, body)
        assert status == 201, (status, response)
        self._created.append(f"{path}/{body['metadata']['name']}")
        created: dict[str, Any] = response
        return created

    def node(self, name: str, *, cpu: str = "8", memory: str = "32Gi", **extended: str) -> str:
        """Create a Ready node named PREFIX-NAME and return its name. `extended` adds resources."""
        return self.node_with(name, {}, cpu=cpu, memory=memory, extended=extended)

    def node_with(
        self,
        name: str,
        labels: Mapping[str, str],
        *,
        cpu: str = "8",
        memory: str = "32Gi",
        taints: Sequence[Mapping[str, str]] = (),
        extended: Mapping[str, str] | None = None,
    ) -> str:
        """Create a Ready node with labels and taints, and return its name."""
        full_name = f"{self.prefix}-{name}"
        amount = {"cpu": cpu, "memory": memory, "pods": "110", "ephemeral-storage": "100Gi", **(extended or {})}
        standard_labels = {
            "kubernetes.io/hostname": full_name,
            "kubernetes.io/os": "linux",
            "kubernetes.io/arch": "amd64",
        }
        self.create(
            NODES,
            {
                "apiVersion": "v1",
                "kind": "Node",
                "metadata": {"name": full_name, "labels": {**standard_labels, **labels}},
                "status": {"capacity": amount, "allocatable": amount},
            },
        )
        self.ready(full_name, True)
        # No controller runs here to remove the not-ready taint that every new node gets.
        status, response = self.call(
            "PATCH", f"{NODES}/{full_name}", {"spec": {"taints": list(taints) or None}}, MERGE
        )
        assert status == 200, (status, response)
        return full_name

    def ready(self, node: str, is_ready: bool) -> None:
        """Report the node's condition as its kubelet would."""
        condition = {
            "type": "Ready",
            "status": "True" if is_ready else "False",
            "reason": "Test",
            "message": "set by a test",
            "lastHeartbeatTime": "2030-01-01T00:00:00Z",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }
        body = {"status": {"conditions": [condition]}}
        status, response = self.call("PATCH", f"{NODES}/{node}/status", body, STRATEGIC)
        assert status == 200, (status, response)

    def pod(self, name: str, spec: Mapping[str, Any] | None = None, **meta: Mapping[str, str]) -> str:
        """Create a single-container pod named PREFIX-NAME in `default`. `meta` holds labels or annotations."""
        full = f"{self.prefix}-{name}"
        resources = {"requests": {"cpu": "100m", "memory": "64Mi"}}
        containers = [{"name": "c", "image": "x", "resources": resources}]
        self.create(
            PODS,
            {
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"name": full, **meta},
                "spec": {"terminationGracePeriodSeconds": 0, "containers": containers, **(spec or {})},
            },
        )
        return full

    def run(self, pod: str) -> None:
        """Report a bound pod as running, as its kubelet would."""
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        state = {"name": "c", "image": "x", "imageID": "", "ready": True, "restartCount": 0}
        status = {
            "phase": "Running",
            "startTime": now,
            "containerStatuses": [{**state, "state": {"running": {"startedAt": now}}}],
        }
        code, response = self.call("PATCH", f"{PODS}/{pod}/status", {"status": status}, STRATEGIC)
        assert code == 200, (code, response)

    def node_of(self, pod: str) -> str:
        """Return the node that a pod is bound to, or ""."""
        status, response = self.call("GET", f"{PODS}/{pod}")
        assert status == 200, (status, response)
        return str(response["spec"].get("nodeName", ""))

    def wait_bound(self, pod: str, seconds: float = 60.0) -> str:
        """Wait until the pod is bound and return its node."""
        wait_until(lambda: bool(self.node_of(pod)), seconds)
        return self.node_of(pod)

    def clean(self) -> None:
        """Delete all created objects, newest first."""

        def delete(path: str) -> None:
            self.call("DELETE", f"{path}?gracePeriodSeconds=0", {"gracePeriodSeconds": 0})
            if "/persistentvolume" in path or "/resourceclaims/" in path:  # no controller removes their finalizers
                self.call("PATCH", path, {"metadata": {"finalizers": None}}, MERGE)

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(delete, reversed(self._created)))
        self._created.clear()


def create_many(make: Callable[[int], str], count: int) -> list[str]:
    """Create several objects concurrently."""
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(make, range(count)))
