"""Apply the committed manifests to a real API server, and run the product with its service accounts' permissions."""

import base64
from datetime import UTC, datetime, timedelta
from typing import Any

import httpx
import pytest

from jobs.certificates.secret_controller import CertificateConfig, CertificateController
from pipeline.clients.kubernetes import KubernetesClient
from testbed.fakes.admission_reviews import review
from testbed.programs.cluster import Cluster
from testbed.programs.control_plane import ControlPlane
from testbed.programs.waiting import wait_until
from tests.support.pages.serving import TIMEOUT_S, SupervisorProcess
from tests.support.real_cluster import installed
from tests.support.real_cluster.installed import BOOTSTRAP, NAME, PATHS, WEBHOOK, Installation

pytestmark = pytest.mark.cluster
PODS = "/api/v1/namespaces/default/pods"
#: For each feature, a request (method, path, body) that only that feature permits. A dry run is enough, because
#: authorisation comes first.
FEATURE_REQUESTS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "host-pools": ("PATCH", "/api/v1/nodes/no-such-node", {"metadata": {"labels": {"a": "b"}}}),
    "disk-reservations": ("PATCH", "/apis/csi-baremetal.dell.com/v1/availablecapacities/none", {"metadata": {}}),
    "streams": (
        "POST", "/apis/apps/v1/namespaces/default/deployments", {"metadata": {"name": "x"}, "spec": {}},
    ),
    "disks": ("GET", "/apis/csi-baremetal.dell.com/v1/drives", {}),
}  # fmt: skip
#: Requests that no feature permits.
FORBIDDEN_REQUESTS = [
    ("GET", "/api/v1/namespaces/colocation-system/secrets"),
    ("GET", "/api/v1/secrets"),
    ("GET", "/api/v1/configmaps"),
    ("DELETE", "/api/v1/namespaces/kube-system/pods/any"),
    ("POST", "/api/v1/namespaces/kube-system/events"),
    ("DELETE", "/api/v1/nodes/any"),
    ("POST", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"),
]


def _dry_run_status(installation: Installation, account: str, method: str, path: str, body: object = None) -> int:
    """Return the HTTP status of a dry-run request by a service account."""
    as_account = Cluster(installation.kubeconfig(account), "none")
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    status, _ = as_account.call(method, f"{path}?dryRun=All" if method != "GET" else path, body, content_type)
    return status


def _decided_pods(client: httpx.Client, server: SupervisorProcess) -> list[str]:
    response = client.get(f"{server.url}/v1/decisions")
    assert response.status_code == 200, response.text
    return [row["pod"] for row in response.json()["items"]]


def _route_webhook_service(installation: Installation, replica: SupervisorProcess) -> None:
    """Let the controller complete the chart's webhook, then replace its Service, which is not routed, by a URL."""

    def change(operation: str, field: str, value: object) -> Any:
        path = f"{PATHS['MutatingWebhookConfiguration']}/{NAME}"
        patch = [{"op": operation, "path": f"/webhooks/0/{field}", "value": value}]
        status, response = installation.cluster.call("PATCH", path, patch, "application/json-patch+json")
        assert status == 200, response
        return response["webhooks"][0]["clientConfig"]

    [webhook] = installation.objects["MutatingWebhookConfiguration", NAME]["webhooks"]
    change("replace", "clientConfig", webhook["clientConfig"])
    assert installation.run_bootstrap() == 0
    completed = change("test", "name", webhook["name"])
    url = replica.url + completed["service"]["path"]
    change("replace", "clientConfig", {"url": url, "caBundle": completed["caBundle"]})


def _check_rights(installation: Installation, server: SupervisorProcess) -> None:
    """Each role has only its own rights, and a stranger has none."""
    requests = [("GET", "/metrics"), ("GET", "/v1/nodes"), ("GET", "/v1/replication/control"), ("POST", "/mutate")]

    def statuses(client: httpx.Client) -> list[int]:
        return [client.request(method, server.url + path, json=review()).status_code for method, path in requests]

    for roles, kind, expected in (
        (["metrics-reader"], "ClusterRoleBinding", [200, 403, 403, 403]),
        (["viewer"], "ClusterRoleBinding", [403, 200, 403, 403]),
        (["editor"], "ClusterRoleBinding", [403, 200, 200, 200]),
        (["editor", "metrics-reader"], "RoleBinding", [403] * 4),
    ):
        with installation.client(roles, kind) as client:
            wait_until(lambda client=client, expected=expected: statuses(client) == expected)
            assert (client.post(f"{server.url}/v1/trials/reset").status_code == 403) == (expected[-1] == 403)
    with installation.client([]) as client:
        client.headers["Authorization"] = "Bearer invented"
        assert statuses(client) == [401] * 4
        del client.headers["Authorization"]
        assert statuses(client) == [401] * 4


def _check_session(installation: Installation, writer: SupervisorProcess, replica: SupervisorProcess) -> None:
    """A session of the writer reads on a replica, and its cookie is no key to the cluster."""
    with installation.client(["viewer"]) as client:
        cookie = client.post(f"{writer.url}/v1/session").cookies["colocate_session"]
        token = client.headers.pop("Authorization").removeprefix("Bearer ")
        wait_until(lambda: client.get(f"{replica.url}/v1/nodes").status_code == 200)
    assert installation.is_cluster_credential(token)
    assert not installation.is_cluster_credential(cookie)


def test_writer_and_replica_work_with_only_their_service_account_permissions(
    installation: Installation, control_plane: ControlPlane
) -> None:
    before = installed.audit_length(control_plane.audit)
    node = installation.cluster.node("a")
    assert installation.run_bootstrap() == 3, "the CA bundle cannot be injected before the webhook is registered"
    tokens = installation.secret("colocation-advisor-tokens")
    installation.register_webhook("https://localhost:1", deployed=installation.cluster.prefix)
    assert installation.run_bootstrap() == 0
    assert installation.secret("colocation-advisor-tokens") == tokens

    with installation.serve("StatefulSet", NAME) as writer:
        url = installation.wait_for_url(writer)
        with (
            installation.client() as client,
            installation.serve("Deployment", WEBHOOK, COLOCATE_REPLICA__WRITER=url) as replica,
        ):
            installation.wait_for_url(replica)
            for server in (writer, replica):
                wait_until(lambda server=server: _readiness(client, server).get("live", False), TIMEOUT_S)
            for task in ("nodes", "workflows", "placements", "learn"):
                wait_until(
                    lambda task=task: writer.metric(
                        "colocation_job_runs_total", client=client, task=task, outcome="ok"
                    ) is not None, TIMEOUT_S,
                )  # fmt: skip
            wait_until(
                lambda: _readiness(client, replica)["snapshot"] == _readiness(client, writer)["snapshot"] != "",
                TIMEOUT_S,
            )
            assert node in {row["node"] for row in client.get(f"{replica.url}/v1/nodes").json()["items"]}

            # The API server calls the replica with the injected CA and path, and the decision reaches the writer.
            _route_webhook_service(installation, replica)
            pods = [
                installation.cluster.pod(f"reviewed-{number}", labels={"deployed": installation.cluster.prefix})
                for number in range(3)
            ]
            wait_until(lambda: set(pods) & set(_decided_pods(client, replica)) != set(), TIMEOUT_S)
            seen = set(_decided_pods(client, replica))
            wait_until(lambda: seen <= set(_decided_pods(client, writer)), TIMEOUT_S)
            for server in (writer, replica):
                watched = server.metric("colocation_watch_staleness_seconds", client=client, resource="services")
                assert watched is not None
                _check_rights(installation, server)
            _check_session(installation, writer, replica)
    files = [
        path for name in (NAME, WEBHOOK) for path in (installation.directory / name).glob("var/lib/colocate/**/*")
    ]
    assert {".duckdb", ".snapshot", ".sqlite"} <= {path.suffix for path in files}
    assert [path for path in files if path.stat().st_mode & 0o077] == []
    assert installed.denied_requests(control_plane.audit, before) == []
    allowed = installed.allowed_requests(control_plane.audit)
    for account in (NAME, WEBHOOK):
        for resource in ("nodes", "pods", "services"):
            assert {(account, "list", resource), (account, "watch", resource)} <= allowed
    assert (NAME, "list", "workflows") in allowed
    assert {(BOOTSTRAP, "create", "secrets"), (BOOTSTRAP, "patch", "mutatingwebhookconfigurations")} <= allowed


def test_certificates_are_rotated_and_the_ca_bundle_stays_consistent(installation: Installation) -> None:
    """Advance the clock past the renewal times of the 90-day certificate and the 1,825-day CA."""
    arguments = installation.container("Deployment", BOOTSTRAP)["args"]
    hosts = [argument.removeprefix("--host=") for argument in arguments if argument.startswith("--host=")]
    client = KubernetesClient(kubeconfig=installation.kubeconfig(BOOTSTRAP))

    def reconcile_after(days: float) -> dict[str, bytes]:
        now = datetime.now(UTC) + timedelta(days=days)
        CertificateController(
            client, CertificateConfig("colocation-system", [*hosts, "localhost"], NAME), lambda: now
        ).reconcile()
        tls = installation.secret("colocation-advisor-tls")
        _, webhook = installation.cluster.call("GET", f"{PATHS['MutatingWebhookConfiguration']}/{NAME}")
        if webhook.get("webhooks"):
            assert base64.b64decode(webhook["webhooks"][0]["clientConfig"]["caBundle"]) == tls["ca.crt"]
        return tls

    first = reconcile_after(0)
    assert reconcile_after(59) == first
    renewed = reconcile_after(61)
    assert (renewed["ca.crt"], renewed["tls.crt"] == first["tls.crt"]) == (first["ca.crt"], False)
    with_next_ca = reconcile_after(1218)
    assert with_next_ca["ca.crt"].startswith(first["ca.crt"]) and with_next_ca["ca.crt"].count(b"BEGIN") == 2
    promoted = reconcile_after(1219.5)
    assert promoted["ca.crt"].count(b"BEGIN") == 2 and not promoted["ca.crt"].startswith(first["ca.crt"])
    assert {"ca.crt", "tls.crt", "tls.key"} == set(promoted)


def test_with_cert_manager_the_controller_sets_only_the_secret_path(installation: Installation) -> None:
    path = f"{PATHS['MutatingWebhookConfiguration']}/{NAME}"
    client = KubernetesClient(kubeconfig=installation.kubeconfig(BOOTSTRAP))
    controller = CertificateController(client, CertificateConfig("colocation-system", [], NAME, tokens_only=True))
    installation.cluster.call("DELETE", path)  # An earlier test may have registered it.
    assert not controller.reconcile()
    installation.register_webhook("https://localhost:1", deployed=installation.cluster.prefix)
    [webhook] = installation.objects["MutatingWebhookConfiguration", NAME]["webhooks"]
    injected = {**webhook["clientConfig"], "caBundle": "Y2E="}
    patch = [{"op": "replace", "path": "/webhooks/0/clientConfig", "value": injected}]
    assert installation.cluster.call("PATCH", path, patch, "application/json-patch+json")[0] == 200
    assert controller.reconcile()
    target = installation.cluster.call("GET", path)[1]["webhooks"][0]["clientConfig"]
    token = installation.secret("colocation-advisor-tokens")["admission"].decode()
    assert (target["caBundle"], target["service"]["path"]) == ("Y2E=", f"/mutate/{token}")


def _readiness(client: httpx.Client, server: SupervisorProcess) -> dict[str, Any]:
    try:
        response = client.get(f"{server.url}/readyz")
    except httpx.TransportError:
        return {}
    return response.json() if response.status_code == 200 else {}


@pytest.mark.parametrize("feature", list(FEATURE_REQUESTS))
def test_a_features_request_is_forbidden_until_the_feature_is_enabled(
    installation: Installation, feature: str
) -> None:
    method, path, body = FEATURE_REQUESTS[feature]
    assert _dry_run_status(installation, NAME, method, path, body) == 403
    added = [document for key, document in installation.objects.items() if key[1] == f"{NAME}-{feature}"]
    assert {document["kind"] for document in added} >= {"ConfigMap", "ClusterRole", "ClusterRoleBinding"}
    installation.apply(added)
    wait_until(lambda: _dry_run_status(installation, NAME, method, path, body) != 403)
    assert _dry_run_status(installation, NAME, method, path, body) in (200, 201, 404, 422)
    if feature != "disks":
        assert _dry_run_status(installation, WEBHOOK, method, path, body) == 403


def test_dangerous_requests_stay_forbidden_with_all_features(installation: Installation) -> None:
    for account in (NAME, WEBHOOK):
        for method, path in FORBIDDEN_REQUESTS:
            assert _dry_run_status(installation, account, method, path, {}) == 403, (account, path)
    assert _dry_run_status(installation, BOOTSTRAP, "GET", "/api/v1/namespaces/colocation-system/secrets") == 403
    assert _dry_run_status(installation, BOOTSTRAP, "GET", "/api/v1/namespaces/default/secrets/any") == 403


def test_a_compromised_writer_cannot_create_a_host_path_pod_in_kube_system(installation: Installation) -> None:
    spec = {"containers": [{"name": "c", "image": "x"}], "volumes": [{"name": "root", "hostPath": {"path": "/"}}]}
    writer = Cluster(installation.kubeconfig(NAME), "none")
    status, response = writer.call(
        "POST", "/api/v1/namespaces/kube-system/pods?dryRun=All", {"metadata": {"name": "x"}, "spec": spec}
    )
    assert (status, 'cannot create resource "pods"' in response["message"]) == (403, True)


def test_the_api_server_accepts_every_object_of_every_feature(
    installation: Installation, documents: list[dict[str, Any]]
) -> None:
    for document in documents:
        path = installed.collection_path(document)
        status, response = installation.cluster.call("POST", f"{path}?dryRun=All", document)
        assert status in (201, 409), (document["kind"], document["metadata"]["name"], response)
