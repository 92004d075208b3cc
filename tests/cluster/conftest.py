"""Fixtures for the tests that run against a real Kubernetes API server.

Set ``COLOCATION_CLUSTER_TESTS=1`` to enable them. With ``COLOCATION_DISPOSABLE_CLUSTER=1`` they use the cluster in
``KUBECONFIG``, where they create and delete nodes and pods. Otherwise they start a local cluster for the session,
in ``CLUSTER_HOME`` and on ``PORT`` and ``ETCD_PORT`` if these are set.
"""

import json
import os
import subprocess
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from pipeline.clients.kubernetes import KubernetesClient
from tests.support import ports
from tests.support.cluster import Cluster
from tests.support.installed import NAME, SYSTEM, Installation
from tests.support.renderers import ALL_FEATURES, render_chart, render_kustomize
from tests.support.webhook_cluster import WebhookCluster, serving
from tools.render_kustomize import strip_helm_fields

REPOSITORY = Path(__file__).resolve().parents[2]
TOOL = Path(os.environ.get("COLOCATION_SHARED", REPOSITORY.parent / "shared")) / "tools" / "cluster"


#: Logs the completed requests of the service accounts of the installation and of stream jobs.
AUDIT_POLICY = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived", "ResponseStarted"],
    "rules": [
        {
            "level": "Metadata",
            "userGroups": [f"system:serviceaccounts:{each}" for each in ("colocation-system", "default")],
        },
        {"level": "None"},
    ],
}


@dataclass(frozen=True)
class ControlPlane:
    """A disposable cluster. Only the kubeconfig is known unless the tests started the cluster.

    Attributes:
        kubeconfig: The path of the administrator's kubeconfig.
        etcd: The port of etcd.
        home: The directory with the cluster's files.
        audit: The path of the audit log.
    """

    kubeconfig: Path
    etcd: int | None = None
    home: Path | None = None
    audit: Path | None = None


@contextmanager
def _start_cluster(home: Path, **settings: str) -> Iterator[int]:
    if not (TOOL / "up.sh").is_file():
        pytest.skip(f"no local cluster tool at {TOOL}")
    free_ports = {name: str(ports.free_port(neighbours=2)) for name in ("PORT", "ETCD_PORT")}
    environment = {**os.environ, "CLUSTER_HOME": str(home), **free_ports, **settings}
    environment.pop("KUBECONFIG", None)
    started = subprocess.run(
        [str(TOOL / "up.sh")], env=environment, capture_output=True, text=True, timeout=600, check=False
    )
    if started.returncode != 0:
        output = (started.stderr or started.stdout).strip().splitlines() or ["no output"]
        pytest.fail(f"the local cluster did not start: {output[-1]}")  # A skip could be mistaken for a pass.
    try:
        yield int(environment["ETCD_PORT"])
    finally:
        subprocess.run([str(TOOL / "down.sh"), "--purge"], env=environment, timeout=120, check=False)


@pytest.fixture(scope="session")
def start_cluster() -> Callable[..., AbstractContextManager[int]]:
    """Runs a local cluster in a directory, with settings for its tool, and yields the port of etcd."""
    if os.environ.get("COLOCATION_CLUSTER_TESTS") != "1":
        pytest.skip("cluster tests run only with COLOCATION_CLUSTER_TESTS=1")
    return _start_cluster


@pytest.fixture(scope="session")
def control_plane(start_cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """The cluster for this test session."""
    if os.environ.get("COLOCATION_DISPOSABLE_CLUSTER") == "1":
        path = os.environ.get("KUBECONFIG")
        if not path:
            pytest.skip("COLOCATION_DISPOSABLE_CLUSTER=1, but KUBECONFIG is not set")
        yield ControlPlane(Path(path))
        return
    home = Path(os.environ.get("CLUSTER_HOME") or tmp_path_factory.mktemp("cluster")).absolute()
    home.mkdir(parents=True, exist_ok=True)
    policy, audit = home / "audit-policy.json", home / "audit.log"
    audit.unlink(missing_ok=True)
    policy.write_text(json.dumps(AUDIT_POLICY))
    arguments = f"--audit-policy-file={policy} --audit-log-path={audit}"
    chosen_ports = {name: os.environ[name] for name in ("PORT", "ETCD_PORT") if os.environ.get(name)}
    with start_cluster(home, APISERVER_ARGS=arguments, **chosen_ports) as etcd:
        yield ControlPlane(home / "kubeconfig", etcd, home, audit)


@pytest.fixture(scope="session")
def kubeconfig(control_plane: ControlPlane) -> Path:
    """The path of the administrator's kubeconfig."""
    return control_plane.kubeconfig


@pytest.fixture
def compact_history(control_plane: ControlPlane, client: KubernetesClient) -> Callable[[], None]:
    """A function that compacts etcd, so that all but the latest resource version expire."""

    def compact() -> None:
        if control_plane.etcd is not None:
            latest = client.list("/api/v1/namespaces").resource_version
            body = json.dumps({"revision": latest, "physical": True}).encode()
            urllib.request.urlopen(
                f"http://127.0.0.1:{control_plane.etcd}/v3/kv/compaction", body, timeout=10
            ).close()

    return compact


@pytest.fixture(scope="session")
def client(kubeconfig: Path) -> KubernetesClient:
    """The product's Kubernetes client, with a small page size."""
    return KubernetesClient(kubeconfig=kubeconfig, page=7)


@pytest.fixture
def cluster(kubeconfig: Path) -> Iterator[Cluster]:
    """A helper that creates nodes and pods with unique names, and deletes them after the test."""
    helper = Cluster(kubeconfig, prefix=f"t{uuid.uuid4().hex[:8]}")
    yield helper
    helper.clean()


@pytest.fixture(scope="module")
def documents() -> list[dict[str, Any]]:
    """All objects of an installation with every feature enabled."""
    namespaces = [item for item in render_kustomize() if item["kind"] == "Namespace"]
    return [*namespaces, *strip_helm_fields(render_chart(ALL_FEATURES))]


@pytest.fixture(scope="module")
def installation(
    control_plane: ControlPlane, documents: list[dict[str, Any]], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Installation]:
    """An installation with the default values. Tests register the webhook themselves once a server is running."""
    cluster = Cluster(control_plane.kubeconfig, f"t{uuid.uuid4().hex[:8]}")
    deployed = Installation(cluster, documents, tmp_path_factory.mktemp("installed"))
    base = {(document["kind"], document["metadata"]["name"]) for document in render_kustomize()}
    deployed.apply(
        [
            document
            for key, document in deployed.objects.items()
            if key in base and key[0] != "MutatingWebhookConfiguration"
        ]
    )
    yield deployed
    for suffix in ("ca", "tls", "tokens"):  # Created by the certificate controller.
        cluster.call("DELETE", f"{SYSTEM}/secrets/{NAME}-{suffix}")
    cluster.clean()


@pytest.fixture
def advised(cluster: Cluster, tmp_path: Path) -> Iterator[WebhookCluster]:
    """A running service that receives the admission reviews of this test's pods."""
    with serving(cluster, tmp_path) as service:
        yield service
