"""Fixtures for the tests that run against a real Kubernetes API server.

``make test-cluster`` installs the control plane's programs, and enables the tests with
``COLOCATION_CLUSTER_TESTS=1``.
"""

import json
import os
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from pipeline.clients.kubernetes import KubernetesClient
from testbed.programs.cluster import Cluster
from testbed.programs.control_plane import ControlPlane, start_control_plane
from testbed.programs.renderers import ALL_FEATURES, render_chart, render_kustomize
from tests.support.real_cluster.installed import NAME, SYSTEM, Installation
from tests.support.real_cluster.webhook_cluster import WebhookCluster, serving
from tools.render_kustomize import strip_helm_fields


@pytest.fixture(scope="session", autouse=True)
def _skip_unless_enabled() -> None:
    if os.environ.get("COLOCATION_CLUSTER_TESTS") != "1":
        pytest.skip("run the cluster tests with `make test-cluster`")


@pytest.fixture(scope="session")
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """The cluster for this test session."""
    with start_control_plane(tmp_path_factory.mktemp("cluster")) as started:
        yield started


@pytest.fixture(scope="session")
def kubeconfig(control_plane: ControlPlane) -> Path:
    """The path of the administrator's kubeconfig."""
    return control_plane.kubeconfig


@pytest.fixture
def compact_history(control_plane: ControlPlane, client: KubernetesClient) -> Callable[[], None]:
    """A function that compacts etcd, so that all but the latest resource version expire."""

    def compact() -> None:
        latest = client.list("/api/v1/namespaces").resource_version
        body = json.dumps({"revision": latest, "physical": True}).encode()
        urllib.request.urlopen(f"{control_plane.etcd_url}/v3/kv/compaction", body, timeout=10).close()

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
