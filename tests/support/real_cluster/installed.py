"""Install the manifests in a real API server, and run the pods' processes locally with their service accounts.

There is no kubelet, so this module derives the tokens, mounted files and environment from the manifests.
"""

import base64
import json
import os
import re
import ssl
import subprocess
import sys
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import yaml

from testbed.programs.cluster import Cluster
from testbed.programs.processes import terminate_process
from testbed.programs.waiting import wait_until
from tests.support.pages.serving import TIMEOUT_S, SupervisorProcess

NAME, WEBHOOK, BOOTSTRAP = "colocation-advisor", "colocation-advisor-webhook", "colocation-advisor-bootstrap"
SYSTEM = "/api/v1/namespaces/colocation-system"
#: API path by kind.
PATHS = {
    "Namespace": "/api/v1/namespaces",
    "ConfigMap": f"{SYSTEM}/configmaps",
    "Service": f"{SYSTEM}/services",
    "ServiceAccount": f"{SYSTEM}/serviceaccounts",
    "PersistentVolumeClaim": f"{SYSTEM}/persistentvolumeclaims",
    "StatefulSet": "/apis/apps/v1/namespaces/colocation-system/statefulsets",
    "Deployment": "/apis/apps/v1/namespaces/colocation-system/deployments",
    "CronJob": "/apis/batch/v1/namespaces/colocation-system/cronjobs",
    "PodDisruptionBudget": "/apis/policy/v1/namespaces/colocation-system/poddisruptionbudgets",
    "NetworkPolicy": "/apis/networking.k8s.io/v1/namespaces/colocation-system/networkpolicies",
    "Role": "/apis/rbac.authorization.k8s.io/v1/namespaces/colocation-system/roles",
    "RoleBinding": "/apis/rbac.authorization.k8s.io/v1/namespaces/colocation-system/rolebindings",
    "ClusterRole": "/apis/rbac.authorization.k8s.io/v1/clusterroles",
    "ClusterRoleBinding": "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
    "CustomResourceDefinition": "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
    "ValidatingAdmissionPolicy": "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies",
    "ValidatingAdmissionPolicyBinding": "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings",
    "MutatingWebhookConfiguration": "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
}


def collection_path(document: Mapping[str, Any]) -> str:
    """Return the API path at which an object is created."""
    return PATHS[document["kind"]].replace("colocation-system", document["metadata"].get("namespace", ""))


class Installation:
    """The objects of an installation, by kind and name. The files of its pods are stored in `directory`."""

    def __init__(self, cluster: Cluster, documents: Sequence[dict[str, Any]], directory: Path) -> None:
        self.cluster, self.directory = cluster, directory
        self.objects = {(document["kind"], document["metadata"]["name"]): document for document in documents}

    def apply(self, documents: Sequence[dict[str, Any]]) -> None:
        """Create the objects. The namespace and the CRDs may exist already and are not deleted afterwards."""
        for document in documents:
            path, name = collection_path(document), document["metadata"]["name"]
            if document["kind"] == "Namespace":
                status, body = self.cluster.call("POST", path, document)
                assert status in (201, 409), (name, body)
            elif (
                document["kind"] != "CustomResourceDefinition" or self.cluster.call("GET", f"{path}/{name}")[0] == 404
            ):
                self.cluster.create(path, document)

    def container(self, kind: str, name: str) -> dict[str, Any]:
        """Return the container of a workload's pods."""
        container: dict[str, Any] = self.objects[kind, name]["spec"]["template"]["spec"]["containers"][0]
        return container

    def token(self, account: str, namespace: str = "colocation-system", audiences: Sequence[str] = ()) -> str:
        """Request a token for a service account."""
        accounts = f"/api/v1/namespaces/{namespace}/serviceaccounts"
        spec = {"expirationSeconds": 3600, "audiences": list(audiences)}
        body = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec}
        status, answer = self.cluster.call("POST", f"{accounts}/{account}/token", body)
        assert status == 201, answer
        return str(answer["status"]["token"])

    def is_cluster_credential(self, token: str) -> bool:
        """Return whether the API server accepts a bearer token for its own API."""
        path = "/apis/authentication.k8s.io/v1/tokenreviews"
        _, review = self.cluster.call("POST", path, {"spec": {"token": token}})
        return bool(review["status"].get("authenticated"))

    def kubeconfig(self, account: str, namespace: str = "colocation-system") -> Path:
        """Write a kubeconfig that authenticates as a service account."""
        config = yaml.safe_load(self.cluster.kubeconfig.read_text())
        config["users"] = [{"name": account, "user": {"token": self.token(account, namespace)}}]
        for context in config["contexts"]:
            context["context"]["user"] = account
        file = self.directory / f"{account}.kubeconfig"
        file.write_text(yaml.safe_dump(config))
        return file

    def secret(self, name: str) -> dict[str, bytes]:
        """Return the decoded data of a Secret."""
        status, body = self.cluster.call("GET", f"{SYSTEM}/secrets/{name}")
        assert status == 200, body
        return {key: base64.b64decode(value) for key, value in body["data"].items()}

    def mount_volumes(self, name: str) -> Path:
        """Write the files of a pod's volumes to a new root directory, and return it."""
        root = self.directory / name
        for volume, secret in (("tls", "colocation-advisor-tls"), ("tokens", "colocation-advisor-tokens")):
            for key, value in self.secret(secret).items():
                file = root / "etc" / "colocate" / volume / key
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(value)
        (root / "var" / "lib" / "colocate").mkdir(parents=True, exist_ok=True)
        return root

    def environment(self, kind: str, name: str, root: Path, **more: str) -> dict[str, str]:
        """Return a container's environment, with paths relocated under `root`."""
        container = self.container(kind, name)
        variables = {
            key: _relocate_paths(root, value)
            for source in container.get("envFrom", ())
            for key, value in self._config_map_data(source["configMapRef"]["name"]).items()
        }
        variables |= {
            variable["name"]: _relocate_paths(root, variable["value"]) for variable in container.get("env", ())
        }
        return {**os.environ, "KUBECONFIG": str(self.kubeconfig(self._account(kind, name))), **variables, **more}

    def _account(self, kind: str, name: str) -> str:
        return str(self.objects[kind, name]["spec"]["template"]["spec"]["serviceAccountName"])

    def _config_map_data(self, config_map: str) -> Mapping[str, str]:
        status, body = self.cluster.call("GET", f"{PATHS['ConfigMap']}/{config_map}")
        return body["data"] if status == 200 else {}

    @contextmanager
    def serve(self, kind: str, name: str, **more: str) -> Iterator[SupervisorProcess]:
        """Run the server of a pod on a free loopback port, without a Prometheus source."""
        root = self.mount_volumes(name)
        text = _relocate_paths(root, self._config_map_data("colocation-advisor")["colocate.toml"])
        text = re.sub(r"\[clusters\.prometheus\]\n *url = .*\n", "", text)
        config = root / "etc" / "colocate" / "settings" / "colocate.toml"
        config.parent.mkdir(exist_ok=True)
        config.write_text(text)
        environment = self.environment(
            kind, name, root, COLOCATE_SERVE__HOST="127.0.0.1", COLOCATE_SERVE__PORT="0", **more
        )
        log = root / "log"
        with log.open("wb") as stderr:
            command = [sys.executable, "-m", "colocation_advisor.cli", *self.container(kind, name)["args"]]
            process = subprocess.Popen(command, env=environment, stderr=stderr, stdout=subprocess.DEVNULL)
        try:
            yield SupervisorProcess(process, log)
        finally:
            terminate_process(process)

    def run_bootstrap(self) -> int:
        """Run ``colocate bootstrap`` once, with localhost added to the certificate."""
        arguments = [*self.container("Deployment", BOOTSTRAP)["args"], "--host", "localhost", "--once"]
        environment = self.environment("Deployment", BOOTSTRAP, self.directory)
        command = [sys.executable, "-m", "colocation_advisor.cli", *arguments]
        return subprocess.run(command, env=environment, check=False).returncode

    def register_webhook(self, url: str, **labels: str) -> None:
        """Create the webhook configuration with a URL, since Services are not routed here."""
        document = self.objects["MutatingWebhookConfiguration", NAME]
        [original] = document["webhooks"]
        token = self.secret("colocation-advisor-tokens")["admission"].decode()
        webhook = {**original, "clientConfig": {"url": f"{url}/mutate/{token}"}}
        if labels:
            webhook["objectSelector"] = {**original["objectSelector"], "matchLabels": labels}
        self.cluster.create(PATHS["MutatingWebhookConfiguration"], {**document, "webhooks": [webhook]})

    def wait_for_url(self, served: SupervisorProcess) -> str:
        """Wait until the server listens, and return a URL that matches its certificate."""
        wait_until(lambda: served.address() is not None, TIMEOUT_S)
        served.url = f"https://localhost:{served.address()}"
        return served.url

    def client(
        self, roles: Sequence[str] = ("editor", "metrics-reader"), kind: str = "ClusterRoleBinding"
    ) -> httpx.Client:
        """Return a client that trusts the installation's CA, with the token of a new account that has these roles."""
        ca = self.secret("colocation-advisor-tls")["ca.crt"].decode()
        account = f"client-{uuid.uuid4().hex[:8]}"
        self.cluster.create(PATHS["ServiceAccount"], {"metadata": {"name": account}})
        for role in roles:
            binding = {
                "metadata": {"name": f"{account}-{role}"},
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": f"{NAME}-{role}"},
                "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": "colocation-system"}],
            }
            self.cluster.create(PATHS[kind], binding)
        token = self.token(account)
        return httpx.Client(
            verify=ssl.create_default_context(cadata=ca),
            headers={"Authorization": f"Bearer {token}"},
            trust_env=False,
        )


def _relocate_paths(root: Path, text: str) -> str:
    return re.sub(r"/(etc|var/lib)/colocate\b", lambda match: f"{root}{match[0]}", text)


def audit_length(audit: Path) -> int:
    """Return the number of requests in an audit log."""
    return len(audit.read_text().splitlines()) if audit.exists() else 0


def denied_requests(audit: Path, since: int) -> list[str]:
    """List the requests that got HTTP 401 or 403, skipping the first `since` entries."""
    return [
        f"{entry['user']['username'].rpartition(':')[2]}: {entry['verb']} {entry['requestURI']}"
        for line in audit.read_text().splitlines()[since:]
        if (entry := json.loads(line)).get("responseStatus", {}).get("code") in (401, 403)
    ]


def allowed_requests(audit: Path, since: int = 0) -> set[tuple[str, str, str]]:
    """Return the account, verb and resource of the successful requests, skipping the first `since` entries.

    Subresources are written as in roles: ``streamscrs/status``.
    """
    requests = set()
    for line in audit.read_text().splitlines()[since:]:
        entry = json.loads(line)
        if entry.get("responseStatus", {}).get("code", 200) < 300 and "objectRef" in entry:
            account, target = entry["user"]["username"].rpartition(":")[2], entry["objectRef"]
            requests.add(
                (account, entry["verb"], "/".join(filter(None, (target["resource"], target.get("subresource")))))
            )
    return requests
