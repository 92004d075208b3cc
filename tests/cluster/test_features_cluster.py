"""Check on a real API server that each feature uses all of its write permissions and needs no others.

The writer runs under its service account with all features enabled. The audit log shows which requests it made.
"""

import contextlib
import os
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from jobs.demo.fake_pes import Behaviour
from jobs.regions import kubernetes_resources, operator_deployer
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import SourceError
from tests.cluster.conftest import ControlPlane
from tests.support import installed
from tests.support.cluster import MERGE, NODES, PODS, wait_for
from tests.support.disk_cluster import CAPACITIES, CLAIMS, CRDS, RESERVATIONS, enable_affinity_rules, install_crds
from tests.support.disks import ANNOTATIONS, capacity, claim, storage_classes
from tests.support.installed import NAME, WEBHOOK, Installation
from tests.support.intents import label, meta
from tests.support.region_jobs import JobFixture, free_ports, free_udp_port
from tests.support.region_operators import ProcessOperator, simulated_pes
from tests.support.serving import TIMEOUT_S, SupervisorProcess

pytestmark = pytest.mark.cluster
FEATURES = ("hosts", "disks", "disk-reservations", "regions", "region-operators")
POOLS = "/apis/streams.ibm.com/v1alpha1/namespaces/default/hostpools"
CLASSES = "/apis/storage.k8s.io/v1/storageclasses"
REGIONS = Path(__file__).parents[2] / "deploy" / "regions"
#: A collection path for each CRD, used to wait until the API server serves it.
CRD_COLLECTIONS = {"hostpools": POOLS, "streamscrs": kubernetes_resources.regions_path("default"),
         "streamscros": kubernetes_resources.operators_path("default"),
         "streamspes": kubernetes_resources.pes_path("default"),
         "streamsjobs": kubernetes_resources.jobs_path("default")}  # fmt: skip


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
        wait_for(lambda path=path: deployed.cluster.call("GET", path)[0] == 200)
    names = {f"{NAME}-{item}" for item in (*FEATURES, "stream-jobs")}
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
    assert control_plane.audit is not None
    assert installed.denied_requests(control_plane.audit, audit_offset) == []
    requests = installed.allowed_requests(control_plane.audit, audit_offset)
    reviews = ("selfsubjectaccessreviews", "tokenreviews")
    return {
        request for request in requests if request[1] not in ("get", "list", "watch") and request[2] not in reviews
    }


@pytest.fixture
def audit_offset(control_plane: ControlPlane) -> int:
    if control_plane.audit is None:
        pytest.skip("this API server's audit log cannot be read")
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
        wait_for(lambda: is_live(client, writer), TIMEOUT_S)
        yield client, writer


def test_hosts_disks_and_operators_use_exactly_their_write_permissions(
    full_installation: Installation, control_plane: ControlPlane, audit_offset: int, tmp_path: Path
) -> None:
    with run_writer(full_installation) as (client, writer):
        exercise_host_pools(
            full_installation,
            lambda *request, **body: client.request(request[0], f"{writer.url}{request[1]}", **body),
        )
        exercise_disk_reservation(
            full_installation, lambda body: client.post(f"{writer.url}/extender/filter", json=body)
        )
        exercise_region_operator(full_installation, tmp_path)
    roles = [("ClusterRole", f"{NAME}-{feature}") for feature in ("hosts", "disk-reservations", "region-operators")]
    assert audited_writes(control_plane, audit_offset) == granted_writes(
        full_installation, NAME, *roles, ("Role", f"{NAME}-disk-reservations")
    )


def exercise_host_pools(installation: Installation, send: Callable[..., httpx.Response]) -> None:
    """Submit a job with a pool of one node, grow the pool to two, and release it."""
    job = installation.cluster.prefix
    nodes = [installation.cluster.node_with(f"pool-{node}", {"streams.ibm.com/hostpool": job}) for node in "ab"]

    def tainted() -> list[bool]:
        objects = [installation.cluster.call("GET", f"{NODES}/{node}")[1] for node in nodes]
        return [bool(node["spec"].get("taints")) for node in objects]

    pe = {"id": 0, "operators": [{"name": "Op", "placement": "host(Own)"}]}
    for size in (1, 2):
        pools = {"Own": f'createPool({{size={size}u, tags=["{job}"]}}, Sys.Exclusive)'}
        response = send("POST", "/v1/host-constraints", json={"job": {"job": job, "pes": [pe], "hostPools": pools}})
        assert (response.status_code, response.json()["nodesChanged"]) == (200, 1), response.text
        assert installation.cluster.call("GET", f"{POOLS}/{job}-0")[1]["spec"]["hostpool"]["size"] == size
        assert sum(tainted()) == size
    response = send("DELETE", f"/v1/host-constraints/{job}")
    assert response.status_code in (200, 204), response.text
    assert tainted() == [False, False]
    assert installation.cluster.call("GET", f"{POOLS}/{job}-0")[0] == 404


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
        wait_for(passes, 120)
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
    deployment = f"{kubernetes_resources.deployments_path('default')}/{kubernetes_resources.operator_name(job.name)}"
    service = f"{kubernetes_resources.services_path('default')}/{kubernetes_resources.service_name(job.name)}"
    operator_path = f"{kubernetes_resources.operators_path('default')}/{kubernetes_resources.operator_name(job.name)}"

    def fetch(path: str) -> dict[str, Any]:
        status, response = installation.cluster.call("GET", path)
        return dict(response) if status == 200 else {}

    job.apply()
    wait_for(lambda: bool(fetch(deployment)) and bool(fetch(service)), TIMEOUT_S)
    for path in (deployment, service):
        old = {"metadata": {"annotations": {operator_deployer.HASH_ANNOTATION: "another-version"}}}
        assert installation.cluster.call("PATCH", path, old, MERGE)[0] == 200
    assert installation.cluster.call("PATCH", operator_path, {"spec": {"logLevel": "debug"}}, MERGE)[0] == 200
    for path in (deployment, service):
        wait_for(
            lambda path=path: (
                "another" not in fetch(path)["metadata"]["annotations"][operator_deployer.HASH_ANNOTATION]
            ),
            TIMEOUT_S,
        )
    job.send("DELETE", operator_path)
    wait_for(lambda: not fetch(deployment) and not fetch(service), TIMEOUT_S)
    for path in (
        f"{kubernetes_resources.regions_path('default')}/{job.name}-cr0",
        f"{kubernetes_resources.jobs_path('default')}/{job.name}",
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

            wait_for(new_pod_is_patched, TIMEOUT_S)
    assert [write for write in audited_writes(control_plane, audit_offset) if write[0] == WEBHOOK] == []


def test_a_region_operator_uses_exactly_its_namespaced_role(
    full_installation: Installation, control_plane: ControlPlane, audit_offset: int, tmp_path: Path
) -> None:
    cluster = full_installation.cluster
    collections = {"ServiceAccount": "/api/v1/namespaces/default/serviceaccounts",
                   "Role": "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles",
                   "RoleBinding": "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings"}  # fmt: skip
    documents = [document for document in yaml.safe_load_all((REGIONS / "rbac.yaml").read_text()) if document]
    for document in documents:
        if document["kind"] == "RoleBinding":
            document["subjects"][0]["namespace"] = "default"  # As the comment in rbac.yaml instructs.
        cluster.create(collections[document["kind"]], document)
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
            wait_for(server.is_listening, TIMEOUT_S)
            job.run_pes()
            wait_for(lambda: job.status(0).get("lastCompletedSeqID", 0) >= 2, TIMEOUT_S)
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
            f"{kubernetes_resources.regions_path('default')}/{job.name}-cr0",
            f"{kubernetes_resources.operators_path('default')}/{kubernetes_resources.operator_name(job.name)}",
            f"{kubernetes_resources.jobs_path('default')}/{job.name}",
        ):
            admin.send("DELETE", path)
    [role] = [document for document in documents if document["kind"] == "Role"]
    granted = {
        (account, verb, resource)
        for rule in role["rules"]
        for resource in rule["resources"]
        for verb in rule["verbs"]
        if verb not in ("get", "list", "watch")
    }
    assert audited_writes(control_plane, audit_offset) == granted


def test_submitting_stream_jobs_needs_only_the_documented_roles(
    full_installation: Installation, control_plane: ControlPlane, audit_offset: int, tmp_path: Path
) -> None:
    """Run ``colocate hosts apply --create`` and ``release``. Host pools also need the hosts role."""
    cluster, account = full_installation.cluster, f"{full_installation.cluster.prefix}-submitter"
    bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"
    cluster.create(
        "/api/v1/namespaces/default/serviceaccounts",
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": account}},
    )

    def bind(role: str) -> None:
        group = "rbac.authorization.k8s.io"
        cluster.create(bindings, {
            "apiVersion": f"{group}/v1", "kind": "ClusterRoleBinding", "metadata": {"name": f"{account}-{role}"},
            "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": f"{NAME}-{role}"},
            "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": "default"}],
        })  # fmt: skip

    def write_job_file(job: str, placement: str, **extra: Any) -> str:
        pe = {"id": 0, "operators": [{"name": "Op", "placement": placement}]}
        template = {"spec": {"containers": [{"name": "c", "image": "x"}]}}
        (tmp_path / f"{job}.yaml").write_text(
            yaml.safe_dump({"job": job, "pes": [pe], "template": template, **extra})
        )
        return f"{job}.yaml"

    def run_hosts_command(*arguments: str) -> int:
        command = [sys.executable, "-m", "jobs.cli", "hosts", *arguments]
        result = subprocess.run(
            command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=120
        )
        assert result.returncode in (0, 1), result.stderr
        return result.returncode

    def pod_names(job: str) -> list[str]:
        items = cluster.call("GET", f"{PODS}?labelSelector=streams.ibm.com/job={job}")[1]["items"]
        return [item["metadata"]["name"] for item in items]

    (tmp_path / "colocate.toml").write_text("[[clusters]]\nname = 'c1'\n[clusters.kubernetes]\n")
    environment = {**os.environ, "KUBECONFIG": str(full_installation.kubeconfig(account, "default"))}
    job = f"{cluster.prefix}own"
    node = cluster.node_with("submitted", {"streams.ibm.com/hostpool": job})
    bind("stream-jobs")
    assert run_hosts_command("apply", "-f", write_job_file(f"{job}none", 'host("nowhere")'), "--create") == 1
    for name, placement, roles in (
        (f"{job}plain", 'hostExlocation("apart")', ("stream-jobs",)),
        (job, "host(Own)", ("stream-jobs", "hosts")),
    ):
        pools: dict[str, Any] = {}
        if "hosts" in roles:
            bind("hosts")
            pools = {"hostPools": {"Own": f'createPool({{size=1u, tags=["{job}"]}}, Sys.Exclusive)'}}
        change = ["--change-nodes"] if pools else []
        assert run_hosts_command("apply", "-f", write_job_file(name, placement, **pools), "--create", *change) == 0
        [pod] = pod_names(name)
        assert bool(cluster.call("GET", f"{NODES}/{node}")[1]["spec"].get("taints")) == bool(pools)
        cluster.call("DELETE", f"{PODS}/{pod}?gracePeriodSeconds=0", {"gracePeriodSeconds": 0})
        wait_for(lambda name=name: pod_names(name) == [], TIMEOUT_S)
        assert run_hosts_command("release", name) == 0
        assert not cluster.call("GET", f"{NODES}/{node}")[1]["spec"].get("taints")
        actual = audited_writes(control_plane, audit_offset)
        granted = granted_writes(full_installation, account, *(("ClusterRole", f"{NAME}-{role}") for role in roles))
        # Pods are deleted only if a later pod of the job is rejected. Pools are patched only on resubmission.
        unused = {(account, "delete", "pods"), (account, "patch", "hostpools")}
        assert {item for item in actual if item[0] == account} == granted - unused
