"""Run the service as an admission webhook of a real API server."""

import base64
import re
import signal
import ssl
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import yaml

from featurestore.snapshot import Snapshot
from interference.registry import snapshot_file
from pipeline.collectors import workflows
from testbed.programs.certificate import make_certificate
from testbed.programs.cluster import Cluster
from testbed.programs.waiting import wait_until
from tests.support.services.sample_snapshot import AGGRESSOR_LABELS, LABELS, make_sample_snapshot

WEBHOOKS = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations"
PODS = "/api/v1/namespaces/default/pods"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
DEFINITION = Path(__file__).resolve().parents[3] / "deploy" / "workflows" / "crd.yaml"


@dataclass
class WebhookCluster:
    """A cluster that sends new pods with the label `advised: PREFIX` to a running service."""

    cluster: Cluster
    process: subprocess.Popen[bytes]
    url: str
    certificate: Path
    directory: Path
    labels: dict[str, str] = field(default_factory=dict)

    def create_workflow(self, workflow: str, action: Mapping[str, Any]) -> None:
        """Create a workflow with one action, and wait until the service has cached it."""
        body = {"apiVersion": "wp5.physics-faas.eu/v1alpha1", "kind": "Workflow", "metadata": {"name": workflow}}
        path = workflows.PATH.replace("/workflows", "/namespaces/default/workflows")
        self.cluster.create(path, {**body, "spec": {"actions": [action]}})
        metadata = {"name": "hello", "labels": LABELS, "annotations": {"workflow": workflow}}

        def seen() -> bool:
            with self.client() as client:
                pod = {"metadata": metadata, "spec": {"containers": []}}
                response = client.post(f"{self.url}/v1/recommendations", json=pod).json()
            return not any("was not found" in entry["sentence"] for entry in response["reasons"])

        wait_until(seen)

    def get(self, path: str) -> httpx.Response:
        with self.client() as client:
            return client.get(self.url + path)

    def wait_for_aggressor(self, node: str) -> None:
        """Wait until the service reports the aggressor on a node."""
        pod = {"metadata": {"name": "hello", "labels": LABELS}, "spec": {**self.node_selector(), "containers": []}}

        def reported() -> bool:
            with self.client() as client:
                response = client.post(f"{self.url}/v1/recommendations", json=pod).json()
            reasons = {entry["name"]: entry["reasons"] for entry in response["nodes"]}
            return any("neighbours would slow it" in reason for reason in reasons.get(node, ()))

        wait_until(reported)

    def client(self) -> httpx.Client:
        return httpx.Client(verify=ssl.create_default_context(cafile=str(self.certificate)))

    def run_aggressor(self, node: str, name: str) -> None:
        """Run a pod of the aggressor on a node."""
        pod = self.cluster.pod(name, {"nodeSelector": {"kubernetes.io/hostname": node}}, labels=AGGRESSOR_LABELS)
        assert self.cluster.wait_bound(pod) == node
        self.cluster.run(pod)

    def create_victim(self, name: str, spec: dict[str, Any] | None = None, **annotations: str) -> dict[str, Any]:
        """Create a pod of the victim and return it as admitted."""
        pod = self.cluster.pod(
            name, {**self.node_selector(), **(spec or {})}, labels={**LABELS, **self.labels}, annotations=annotations
        )
        status, response = self.cluster.call("GET", f"{PODS}/{pod}")
        assert status == 200, response
        admitted: dict[str, Any] = response
        return admitted

    def node_selector(self) -> dict[str, Any]:
        """Return the pod spec fields that restrict a pod to this test's nodes."""
        return {"nodeSelector": {"test": self.cluster.prefix}}

    def node(self, name: str, **labels: str) -> str:
        return self.cluster.node_with(name, {"test": self.cluster.prefix, **labels})


@contextmanager
def serving(
    cluster: Cluster, tmp_path: Path, snapshot: Snapshot | None = None, name: str = "c1", advice: str = ""
) -> Iterator[WebhookCluster]:
    """Run the service with its files in `tmp_path`, registered as a webhook of the cluster."""
    _define_workflows(cluster)
    certificate, key = make_certificate(tmp_path)
    snapshot_file.write_snapshot(snapshot or make_sample_snapshot(version="first"), tmp_path / "db.snapshot")
    config = tmp_path / "colocate.toml"
    config.write_text(
        f"[store]\npath = '{tmp_path / 'db'}'\n"
        f"[serve]\nport = 0\nhost = '127.0.0.1'\ntls_cert = '{certificate}'\ntls_key = '{key}'\n"
        f"[advice]\nmode = 'prefer'\nstale_after = '36500d'\nfunction_namespaces = ['*']\n{advice}\n"
        f"[[clusters]]\nname = '{name}'\n[clusters.kubernetes]\nkubeconfig = '{cluster.kubeconfig}'\n"
    )
    log = tmp_path / "serve.log"
    with log.open("wb") as stderr:
        command = [sys.executable, "-m", "colocation_advisor.cli", "--config", str(config), "serve", "--no-schedule"]
        process = subprocess.Popen(command, stderr=stderr)
    try:
        wait_until(lambda: '"listening"' in log.read_text())
        match = re.search(r'"port": (\d+)', log.read_text())
        assert match is not None
        service = WebhookCluster(cluster, process, f"https://127.0.0.1:{match[1]}", certificate, tmp_path)
        service.labels = {"advised": cluster.prefix}
        wait_until(lambda: is_live(service))
        _register(service)
        yield service
    finally:
        if process.poll() is None:  # The test may have killed it.
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) == 0, log.read_text()[-8000:]


def _define_workflows(cluster: Cluster) -> None:
    """Install the Workflow CRD if it is missing, and wait until it is served."""
    definition = yaml.safe_load(DEFINITION.read_text(encoding="utf-8"))
    path = f"{CRDS}/{definition['metadata']['name']}"
    # The previous test's CRD may still be terminating.
    wait_until(lambda: "deletionTimestamp" not in (cluster.call("GET", path)[1].get("metadata") or {}))
    if cluster.call("GET", path)[0] == 404:
        cluster.create(CRDS, definition)
    wait_until(lambda: cluster.call("GET", workflows.PATH)[0] == 200)


def is_live(service: WebhookCluster) -> bool:
    try:
        return bool(service.get("/readyz").json()["live"])
    except httpx.TransportError:
        return False


def _register(service: WebhookCluster) -> None:
    """Register the webhook and wait until the API server calls it."""
    webhook = {
        "name": "pods.colocation.internal",
        "admissionReviewVersions": ["v1"],
        "failurePolicy": "Ignore",
        "timeoutSeconds": 2,
        "sideEffects": "NoneOnDryRun",
        "reinvocationPolicy": "IfNeeded",
        "clientConfig": {
            "url": f"{service.url}/mutate",
            "caBundle": base64.b64encode(service.certificate.read_bytes()).decode(),
        },
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}],
        "objectSelector": {"matchLabels": service.labels},
    }
    body = {"metadata": {"name": service.cluster.prefix}, "webhooks": [webhook]}
    service.cluster.create(WEBHOOKS, {"apiVersion": "admissionregistration.k8s.io/v1",
                                   "kind": "MutatingWebhookConfiguration", **body})  # fmt: skip
    probe = {
        "metadata": {"name": f"{service.cluster.prefix}-probe", "labels": {**LABELS, **service.labels}},
        "spec": {"containers": [{"name": "c", "image": "x"}]},
    }

    def is_called() -> bool:
        status, response = service.cluster.call("POST", f"{PODS}?dryRun=All", probe)
        assert status == 201, response
        return "colocation.internal/function" in response["metadata"]["labels"]

    wait_until(is_called)
