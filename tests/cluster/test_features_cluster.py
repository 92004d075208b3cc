"""Check on a real API server that each feature uses all of its write permissions and needs no others.

The writer runs under its service account with all features enabled. The audit log shows which requests it made.
"""

import contextlib
import uuid
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import httpx
import pytest

from jobs.streams import lifecycle
from jobs.streams.job_file import parse_definition
from jobs.streams.regions import kubernetes_resources, operator_deployer
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import SourceError
from testbed.fakes.fake_pes import Behaviour
from testbed.fakes.region_jobs import JobFixture, free_ports, free_udp_port
from testbed.fakes.region_operators import ProcessOperator, simulated_pes
from testbed.programs.cluster import MERGE, NODES, PODS
from testbed.programs.control_plane import ControlPlane
from testbed.programs.waiting import wait_until
from tests.support.pages.serving import TIMEOUT_S, SupervisorProcess
from tests.support.real_cluster import installed
from tests.support.real_cluster.disk_cluster import (
    CAPACITIES,
    CLAIMS,
    CRDS,
    RESERVATIONS,
    enable_affinity_rules,
    install_crds,
)
from tests.support.real_cluster.installed import NAME, WEBHOOK, Installation
from tests.support.requirements.disks import ANNOTATIONS, capacity, claim, storage_classes
from tests.support.requirements.intents import label, meta

pytestmark = [pytest.mark.cluster, pytest.mark.extended]
FEATURES = ("disks", "disk-reservations", "streams", "host-pools")
POOLS = "/apis/streams.ibm.com/v1alpha1/namespaces/default/hostpools"
CLASSES = "/apis/storage.k8s.io/v1/storageclasses"
#: A collection path for each CRD, used to wait until the API server serves it.
CRD_COLLECTIONS = {"hostpools": POOLS, "streamscrs": api_paths.REGIONS.path("default"),
         "streamscros": api_paths.REGION_OPERATORS.path("default"),
         "streamspes": api_paths.PES.path("default"),
         "streamsjobs": api_paths.STREAM_JOBS.path("default")}  # fmt: skip


@pytest.fixture(scope="module")
def full_installation(installation: Installation) -> Installation:
    """An installation with all features and their CRDs. The CRDs are not removed afterwards."""
    deployed = installation
    install_crds(deployed.cluster)
    enable_affinity_rules(deployed.cluster)
    for (kind, name), item in deployed.objects.items():
        if kind == "CustomResourceDefinition":
            status, response = deployed.cluster.call("POST", CRDS, item)
            assert status in (201, 409), (name, response)
    for path in CRD_COLLECTIONS.values():
        wait_until(lambda path=path: deployed.cluster.call("GET", path)[0] == 200)
    names = {f"{NAME}-{item}" for item in FEATURES} | {"colocation-regions"}
    deployed.apply([item for key, item in deployed.objects.items() if key[1] in names])
    assert deployed.run_bootstrap() == 3, "the CA bundle cannot be injected before the webhook is registered"
    return deployed


def granted_writes(installation: Installation, account: str, *roles: tuple[str, str]) -> set[tuple[str, str, str]]:
    """Return (account, verb, resource) for each write permission in the roles, which are (kind, name) pairs."""
    return {
        (account, verb, resource)
        for role in roles
        for rule in installation.objects[role]["rules"]
        for resource in rule["resources"]
        for verb in rule["verbs"]
        if verb not in ("get", "list", "watch")
    }


def audited_writes(control_plane: ControlPlane, audit_offset: int) -> set[tuple[str, str, str]]:
    """Return the writes that service accounts made after an offset in the audit log. None may have been denied."""
    assert installed.denied_requests(control_plane.audit, audit_offset) == []
    requests = installed.allowed_requests(control_plane.audit, audit_offset)
    reviews = ("selfsubjectaccessreviews", "subjectaccessreviews", "tokenreviews")
    return {
        request for request in requests if request[1] not in ("get", "list", "watch") and request[2] not in reviews
    }


@pytest.fixture
def audit_offset(control_plane: ControlPlane) -> int:
    return installed.audit_length(control_plane.audit)


def is_live(client: httpx.Client, server: SupervisorProcess) -> bool:
    try:
        response = client.get(f"{server.url}/readyz")
    except httpx.TransportError:
        return False
    return response.status_code == 200 and bool(response.json().get("live"))


@contextlib.contextmanager
def run_writer(installation: Installation, **extra: str) -> Iterator[tuple[httpx.Client, SupervisorProcess]]:
    """Run the writer under its service account, and yield an authenticated client and the process."""
    with installation.serve("StatefulSet", NAME, **extra) as writer, installation.client() as client:
        installation.wait_for_url(writer)
        wait_until(lambda: is_live(client, writer), TIMEOUT_S)
        yield client, writer


def test_hosts_disks_and_operators_use_exactly_their_write_permissions(
    full_installation: Installation, control_plane: ControlPlane, audit_offset: int, tmp_path: Path
) -> None:
    exercise_reconciler(full_installation, tmp_path)
    with run_writer(full_installation, COLOCATE_DISKS__DEDICATED_NAMESPACES='["default"]') as (client, writer):
        exercise_disk_reservation(
            full_installation, lambda body: client.post(f"{writer.url}/extender/filter", json=body)
        )
        exercise_region_operator(full_installation, tmp_path)
    roles = [("ClusterRole", f"{NAME}-{feature}") for feature in ("host-pools", "disk-reservations")]
    assert audited_writes(control_plane, audit_offset) == granted_writes(
        full_installation, NAME, *roles, ("Role", f"{NAME}-disk-reservations"), ("Role", f"{NAME}-streams")
    )


def exercise_reconciler(installation: Installation, directory: Path) -> None:
    """Reconcile a job with an exclusive pool: create its objects, and then move it off a lost node."""
    cluster, job = installation.cluster, installation.cluster.prefix
    labels = {"streams.ibm.com/hostpool": job, "streams.ibm.com/offered": "true"}
    lost, spare = (cluster.node_with(f"pool-{node}", labels) for node in "ab")
    document = {
        "job": job,
        "template": {"spec": {"containers": [{"name": "c", "image": "x"}]}},
        "pes": [{"id": 0, "operators": [{"name": "Op", "placement": "host(Own)"}]}],
        "hostPools": {"Own": f'createPool({{size=1u, tags=["{job}"]}}, Sys.Exclusive)'},
    }
    cluster.create(api_paths.STREAM_JOBS.path("default"), parse_definition(document, "job").resource)
    writer = KubernetesClient(kubeconfig=installation.kubeconfig(NAME))

    def reconcile() -> list[str]:
        results = lifecycle.reconcile(writer, ["default"], ["default"], datetime.now(UTC))
        return [result.why or result.outcome for result in results if result.job == job]

    assert reconcile() == ["changed"]
    assert cluster.wait_bound(f"{job}-0") == lost
    ready = {"status": {"conditions": [{"type": "Ready", "status": "True"}]}}
    assert cluster.call("PATCH", f"{PODS}/{job}-0/status", ready, MERGE)[0] == 200
    assert reconcile() == ["ok"]
    assert cluster.call("DELETE", f"{NODES}/{lost}")[0] == 200
    assert reconcile() == ["changed"]
    assert cluster.call("GET", f"{POOLS}/{job}-0")[1]["status"]["nodes"] == [spare]
    lifecycle.cancel(KubernetesClient(kubeconfig=cluster.kubeconfig), job, "default", 0)


def exercise_disk_reservation(
    installation: Installation, post_filter: Callable[[Mapping[str, Any]], httpx.Response]
) -> None:
    """Filter a pod that needs a dedicated disk, and check that the disk is reserved and labelled."""
    cluster, prefix = installation.cluster, installation.cluster.prefix
    for storage_class in storage_classes():
        if storage_class["metadata"]["name"] == "hddlvg":
            metadata = {"name": f"{prefix}-hddlvg"}
            cluster.create(
                CLASSES, {**storage_class, "metadata": metadata, "volumeBindingMode": "WaitForFirstConsumer"}
            )
    node = cluster.node("disk")
    uid = cluster.call("GET", f"{NODES}/{node}")[1]["metadata"]["uid"]
    cluster.create(CAPACITIES, capacity(f"ac-d-{node}", "HDDLVG", 100, node=uid))
    volume_claim = claim(f"{prefix}-own", f"{prefix}-hddlvg", 4)
    volume_claim["spec"]["accessModes"] = ["ReadWriteOnce"]
    del volume_claim["status"]
    cluster.create(CLAIMS, volume_claim)
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": f"{prefix}-own"}}]
    pod = cluster.pod("own", {"volumes": volumes, "schedulerName": "nobody"}, labels={"app": "shop"},
                      annotations={ANNOTATIONS["DED"]: "true"})  # fmt: skip
    extender_args = {"pod": cluster.call("GET", f"{PODS}/{pod}")[1], "nodenames": [node]}
    last_response = ""

    def passes() -> bool:
        nonlocal last_response
        response = post_filter(extender_args)
        last_response = response.text
        return response.status_code == 200 and bool(response.json().get("nodenames"))

    try:
        wait_until(passes, 120)
    except AssertionError:
        raise AssertionError(last_response) from None
    name = f"default-{pod}"
    assert cluster.call("GET", f"{RESERVATIONS}/{name}")[1]["spec"]["NodeRequests"]["Reserved"] == [uid]
    assert cluster.call("GET", f"{CAPACITIES}/ac-d-{node}")[1]["metadata"]["labels"]
    cluster.call("DELETE", f"{RESERVATIONS}/{name}")


def exercise_region_operator(installation: Installation, directory: Path) -> None:
    """Create a job's operator, update it from an outdated state, and delete it."""
    admin = KubernetesClient(kubeconfig=installation.cluster.kubeconfig)
    regions = [{"regionIndex": 0, "pesInRegion": [0], "trigger": "periodic", "period": 5}]
    job = JobFixture(admin, f"job{uuid.uuid4().hex[:6]}", regions, directory)
    deployment = f"{api_paths.DEPLOYMENTS.path('default')}/{kubernetes_resources.operator_name(job.name)}"
    service = f"{api_paths.SERVICES.path('default')}/{kubernetes_resources.service_name(job.name)}"
    operator_path = f"{api_paths.REGION_OPERATORS.path('default')}/{kubernetes_resources.operator_name(job.name)}"

    def fetch(path: str) -> dict[str, Any]:
        status, response = installation.cluster.call("GET", path)
        return dict(response) if status == 200 else {}

    job.apply()
    wait_until(lambda: bool(fetch(deployment)) and bool(fetch(service)), TIMEOUT_S)
    for path in (deployment, service):
        old = {"metadata": {"annotations": {operator_deployer.HASH_ANNOTATION: "another-version"}}}
        assert installation.cluster.call("PATCH", path, old, MERGE)[0] == 200
    assert installation.cluster.call("PATCH", operator_path, {"spec": {"logLevel": "debug"}}, MERGE)[0] == 200
    for path in (deployment, service):
        wait_until(
            lambda path=path: (
                "another" not in fetch(path)["metadata"]["annotations"][operator_deployer.HASH_ANNOTATION]
            ),
            TIMEOUT_S,
        )
    job.send("DELETE", operator_path)
    wait_until(lambda: not fetch(deployment) and not fetch(service), TIMEOUT_S)
    for path in (
        f"{api_paths.REGIONS.path('default')}/{job.name}-cr0",
        f"{api_paths.STREAM_JOBS.path('default')}/{job.name}",
    ):
        job.send("DELETE", path)


def test_hardware_intents_reach_pods_without_write_permissions(
    full_installation: Installation, control_plane: ControlPlane, audit_offset: int
) -> None:
    """The writer stores the intents, a replica returns the patch, and the API server applies it."""
    installation = full_installation
    group = "/v2/projects/p1/composite-apps/ca1/v1/deployment-intent-groups"
    consumers = f"{group}/dig1/hpa-intents/i1/hpa-resource-consumers"
    bodies = {
        "/v2/projects": {"metadata": {"name": "p1"}},
        "/v2/projects/p1/composite-apps": meta("ca1", compositeAppVersion="v1"),
        group: {"metadata": {"name": "dig1"}},
        f"{group}/dig1/hpa-intents": meta("i1", appName="shop"),
        consumers: meta("c1", consumer={"kind": "StatefulSet", "name": "web", "container-name": "c"}),
        f"{consumers}/c1/resource-requirements": meta("r1", **label("speed", "high")),
    }
    installation.cluster.node_with("fast", {"speed": "high"})
    with run_writer(installation) as (client, writer):
        prefer = {"COLOCATE_REPLICA__WRITER": writer.url, "COLOCATE_ADVICE__MODE": "prefer"}
        with installation.serve("Deployment", WEBHOOK, **prefer) as replica:
            installation.register_webhook(installation.wait_for_url(replica), advised=installation.cluster.prefix)
            assert installation.run_bootstrap() == 0
            for path, body in bodies.items():
                assert client.post(f"{writer.url}{path}", json=body).status_code == 201
            owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web", "controller": True}
            references: Any = [{**owner, "uid": str(uuid.uuid4())}]

            def new_pod_is_patched() -> bool:
                name = installation.cluster.pod(
                    f"web-{uuid.uuid4().hex[:6]}",
                    labels={"advised": installation.cluster.prefix},
                    ownerReferences=references,
                )
                return bool(installation.cluster.call("GET", f"{PODS}/{name}")[1]["spec"].get("nodeSelector"))

            wait_until(new_pod_is_patched, TIMEOUT_S)
    assert [write for write in audited_writes(control_plane, audit_offset) if write[0] == WEBHOOK] == []


def test_a_region_operator_uses_exactly_its_namespaced_role(
    full_installation: Installation, control_plane: ControlPlane, audit_offset: int, tmp_path: Path
) -> None:
    cluster = full_installation.cluster
    admin = KubernetesClient(kubeconfig=cluster.kubeconfig)
    regions = [{"regionIndex": 0, "pesInRegion": [0, 1], "trigger": "periodic", "period": 0.4, "drainTimeout": 60}]
    job, port = JobFixture(admin, f"job{uuid.uuid4().hex[:6]}", regions, tmp_path), free_udp_port()
    account = "colocation-regions"
    server = ProcessOperator(
        full_installation.kubeconfig(account, "default"), job, port, free_ports(), tmp_path / "operator.log"
    )
    try:
        job.apply()
        with simulated_pes(job, server, port, Behaviour(poll=0.5)):
            job.wait(0, seconds=TIMEOUT_S, state="STARTED")
            wait_until(server.is_listening, TIMEOUT_S)
            job.run_pes()
            wait_until(lambda: job.status(0).get("lastCompletedSeqID", 0) >= 2, TIMEOUT_S)
            assert job.has_started()
        assert server.stop() == 0
    finally:
        if server.process.poll() is None:
            server.kill()
        for pe in job.pes:
            for path in (f"{job.pod_path(pe)}?gracePeriodSeconds=0", job.element_path(pe)):
                with contextlib.suppress(SourceError):
                    admin.send("DELETE", path)
        for path in (
            f"{api_paths.REGIONS.path('default')}/{job.name}-cr0",
            f"{api_paths.REGION_OPERATORS.path('default')}/{kubernetes_resources.operator_name(job.name)}",
            f"{api_paths.STREAM_JOBS.path('default')}/{job.name}",
        ):
            admin.send("DELETE", path)
    # test_streams_cluster.py covers the replacement of pods.
    unused = {"pods", "streamspes", "streamspes/status"}
    granted = granted_writes(full_installation, account, ("Role", account))
    assert audited_writes(control_plane, audit_offset) == {write for write in granted if write[2] not in unused}
