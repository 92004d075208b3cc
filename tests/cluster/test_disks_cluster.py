"""The disk extender with a real API server and scheduler."""

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest

from testbed.programs import ports
from testbed.programs.cluster import Cluster
from testbed.programs.control_plane import ControlPlane
from testbed.programs.processes import terminating
from testbed.programs.waiting import wait_until
from tests.support.real_cluster.disk_cluster import (
    CLAIMS,
    GROUP,
    PLURALS,
    RESERVATIONS,
    Provisioner,
    enable_affinity_rules,
    install_crds,
    scheduler,
)
from tests.support.requirements.disks import ANNOTATIONS, capacity, claim, storage_classes

pytestmark = pytest.mark.cluster
CLASSES = "/apis/storage.k8s.io/v1/storageclasses"


@dataclass
class Disks:
    """Two nodes with one drive each (10 and 100 GiB), and a scheduler that uses the service as its extender."""

    cluster: Cluster
    name: str
    start: Callable[[], subprocess.Popen[bytes]]
    process: subprocess.Popen[bytes]
    nodes: tuple[str, str]
    url: str
    provisioner: Provisioner

    def kill(self, how: signal.Signals = signal.SIGTERM) -> None:
        """Stop the service."""
        self.process.send_signal(how)
        self.process.wait(60)

    def pod(self, name: str, *, app: str = "web", gib: float = 4, **annotations: str) -> str:
        """Create a pod with one claim of class HDDLVG."""
        pvc = claim(f"{self.cluster.prefix}-{name}", f"{self.cluster.prefix}-hddlvg", gib)
        pvc["spec"]["accessModes"] = ["ReadWriteOnce"]
        del pvc["status"]
        self.cluster.create(CLAIMS, pvc)
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": pvc["metadata"]["name"]}}]
        full_annotations = {ANNOTATIONS[key]: value for key, value in annotations.items()}
        spec = {"schedulerName": self.name, "volumes": volumes}
        return self.cluster.pod(name, spec, labels={"app": app}, annotations=full_annotations)

    def events(self, pod: str) -> list[str]:
        """Return the messages of a pod's events."""
        _, answer = self.cluster.call(
            "GET", f"/api/v1/namespaces/default/events?fieldSelector=involvedObject.name={pod}"
        )
        return [item["message"] for item in answer["items"]]

    def wait_event(self, pod: str, part: str) -> None:
        """Wait until one of the pod's events contains this text."""
        messages: list[str] = []

        def has_event() -> bool:
            messages[:] = self.events(pod)
            return any(part in message for message in messages)

        try:
            wait_until(has_event, 90)
        except AssertionError:
            raise AssertionError(f"no matching event in {messages}") from None


def _create(kind: str, manifest: dict[str, Any], cluster: Cluster) -> None:
    cluster.create(f"{GROUP}/{PLURALS[kind]}", manifest)


@pytest.fixture
def disks(
    control_plane: ControlPlane, cluster: Cluster, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Disks]:
    options = getattr(request, "param", {})
    ignorable = bool(options.get("ignorable"))
    install_crds(cluster)
    if "settings" in options:
        enable_affinity_rules(cluster)
    for entry in storage_classes():
        if entry["metadata"]["name"] == "hddlvg":
            name = f"{cluster.prefix}-hddlvg"
            cluster.create(
                CLASSES, {**entry, "metadata": {"name": name}, "volumeBindingMode": "WaitForFirstConsumer"}
            )
    small, large = cluster.node("small"), cluster.node("large")
    for node, gib in ((small, 10), (large, 100)):
        _create("AvailableCapacity", capacity(f"ac-d-{node}", "HDDLVG", gib, node=_uid(cluster, node)), cluster)
    port = ports.free_port()
    config = tmp_path / "colocate.toml"
    config.write_text(
        f"[store]\npath = '{tmp_path / 'db'}'\n"
        f"[serve]\nport = {port}\nhost = '127.0.0.1'\n[disks]\nlive = true\n{options.get('settings', '')}\n"
        f"[[clusters]]\nname = 'c1'\n[clusters.kubernetes]\nkubeconfig = '{cluster.kubeconfig}'\n"
    )
    url = f"http://127.0.0.1:{port}"

    def start() -> subprocess.Popen[bytes]:
        log = (tmp_path / "serve.log").open("ab")
        process = subprocess.Popen(
            [sys.executable, "-m", "colocation_advisor.cli", "--config", str(config), "serve", "--no-schedule"],
            stderr=log,
        )
        wait_until(lambda: _has_cached(url, small), 60)
        return process

    process = start()
    name = f"disks-{cluster.prefix}"
    chosen = {node: f"d-{node}" for node in (small, large)}
    with (
        terminating(process),
        scheduler(control_plane, name, f"{url}/extender", ignorable=ignorable),
        Provisioner(cluster, chosen) as provisioner,
    ):
        env = Disks(cluster, name, start, process, (small, large), url, provisioner)
        try:
            yield env
        finally:
            if env.process.poll() is None:
                env.kill()
            for entry in cluster.call("GET", RESERVATIONS)[1]["items"]:
                cluster.call("DELETE", f"{RESERVATIONS}/{entry['metadata']['name']}")


def _uid(cluster: Cluster, node: str) -> str:
    _, answer = cluster.call("GET", f"/api/v1/nodes/{node}")
    return str(answer["metadata"]["uid"])


def _has_cached(url: str, node: str) -> bool:
    """Return whether the service's disk cache contains the node."""
    try:
        probe = {"metadata": {"name": "probe"}, "spec": {"containers": []}}
        answer = httpx.post(f"{url}/v1/disk-plans", json=probe).json()
    except httpx.TransportError, ValueError:
        return False
    return node in answer.get("plan", {})


def test_pods_go_where_their_volumes_fit_and_events_explain_failures(disks: Disks) -> None:
    small, large = disks.nodes
    assert disks.cluster.wait_bound(disks.pod("big", gib=50)) == large
    refused = disks.pod("huge", gib=500)
    disks.wait_event(refused, "No available capacity found on the node")
    disks.wait_event(refused, f"on the node {small}: capacity:")
    assert disks.cluster.node_of(refused) == ""
    invalid = disks.pod("invalid", TYPES="pod-bond")
    disks.wait_event(invalid, "unsupported affinity type")
    assert disks.cluster.node_of(invalid) == ""


def test_anti_affinity_keeps_pods_off_an_applications_drives(disks: Disks) -> None:
    """Anti-affinity to their own label spreads the replicas, which leaves no drive for a third pod."""
    away = {"ATYPES": "pod-label-required", "ALABELS": "app=storage"}
    first = disks.pod("first", app="storage", **away)
    where = disks.cluster.wait_bound(first)
    second = disks.pod("second", app="storage", **away)
    assert {where, disks.cluster.wait_bound(second)} == set(disks.nodes)
    refused = disks.pod("third", **away)
    disks.wait_event(refused, f"anti-affinity: drive d-{where} used by default/{first}")
    assert disks.cluster.node_of(refused) == ""


def test_pods_wait_until_a_killed_extender_restarts(disks: Disks) -> None:
    disks.kill(signal.SIGKILL)
    waiting = disks.pod("waiting")
    disks.wait_event(waiting, "connection refused")
    assert disks.cluster.node_of(waiting) == ""
    disks.process = disks.start()
    assert disks.cluster.wait_bound(waiting, 90) in disks.nodes


@pytest.mark.parametrize("disks", [{"ignorable": True}], indirect=True)
def test_ignorable_extender_does_not_block_pods_while_down(disks: Disks) -> None:
    _, large = disks.nodes
    assert disks.cluster.wait_bound(disks.pod("before", gib=50)) == large
    disks.kill(signal.SIGKILL)
    assert disks.cluster.wait_bound(disks.pod("after")) in disks.nodes
