"""Install and uninstall with `kubectl apply -k` and `helm install` on a real API server."""

import json
import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import pytest

from testbed.programs.cluster import Cluster
from testbed.programs.renderers import DEPLOY, KUSTOMIZATIONS, find_program, render_chart, render_kustomize
from testbed.programs.waiting import wait_until
from tests.support.real_cluster.installed import PATHS

pytestmark = [pytest.mark.cluster, pytest.mark.extended]
SYSTEM = "colocation-system"
EVERYTHING = (
    *("schedule=cron", "features.disks=true", "features.diskReservations=true"),
    *("features.streams=true", "streams.namespaces={default}", "streams.poolNamespaces={default}"),
)


def _run(cluster: Cluster, name: str, *arguments: str) -> str:
    environment = {**os.environ, "KUBECONFIG": str(cluster.kubeconfig)}
    done = subprocess.run(
        [str(find_program(name)), *arguments],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def _existing(
    cluster: Cluster, documents: Sequence[Mapping[str, Any]], namespace: str
) -> dict[tuple[str, str], bool]:
    """Return whether each object exists and is not terminating, by kind and name."""
    exists = {}
    for document in documents:
        kind, name = document["kind"], document["metadata"]["name"]
        path = PATHS[kind].replace(SYSTEM, document["metadata"].get("namespace", namespace))
        status, answer = cluster.call("GET", f"{path}/{name}")
        assert status in (200, 404), (kind, name, answer)
        exists[kind, name] = status == 200 and "deletionTimestamp" not in answer["metadata"]
    return exists


def _finalize(cluster: Cluster, namespace: str) -> None:
    """Finalize claims and the namespace, as the missing controllers would."""
    claims = PATHS["PersistentVolumeClaim"].replace(SYSTEM, namespace)
    for claim in cluster.call("GET", claims)[1]["items"]:
        patch = {"metadata": {"finalizers": None}}
        cluster.call("PATCH", f"{claims}/{claim['metadata']['name']}", patch, "application/merge-patch+json")
    path = f"{PATHS['Namespace']}/{namespace}"
    status, current = cluster.call("GET", path)
    if status == 404:
        return
    if current["status"]["phase"] != "Terminating":
        cluster.call("DELETE", path)
    status, current = cluster.call("GET", path)
    if status == 200:
        cluster.call("PUT", f"{path}/finalize", {**current, "spec": {"finalizers": []}})
    wait_until(lambda: cluster.call("GET", path)[0] == 404)


def _crd_names(cluster: Cluster) -> set[str]:
    return {crd["metadata"]["name"] for crd in cluster.call("GET", PATHS["CustomResourceDefinition"])[1]["items"]}


@pytest.fixture
def namespace(cluster: Cluster) -> Iterator[str]:
    """A unique namespace name. The namespace and any new CRDs are deleted afterwards."""
    before = _crd_names(cluster)
    yield cluster.prefix
    _finalize(cluster, cluster.prefix)
    for name in _crd_names(cluster) - before:
        cluster.call("DELETE", f"{PATHS['CustomResourceDefinition']}/{name}")
    wait_until(lambda: _crd_names(cluster) <= before)


@pytest.fixture
def system(cluster: Cluster) -> Iterator[str]:
    """The namespace of the Kustomize manifests. It is deleted afterwards."""
    yield SYSTEM
    for path in reversed(KUSTOMIZATIONS):
        _run(cluster, "kubectl", "delete", "-k", path, "--ignore-not-found", "--wait=false")
    _finalize(cluster, SYSTEM)


def test_kubectl_apply_is_idempotent_and_delete_keeps_the_data(cluster: Cluster, system: str) -> None:
    def apply() -> list[str]:
        return [
            line for path in KUSTOMIZATIONS for line in _run(cluster, "kubectl", "apply", "-k", path).splitlines()
        ]

    documents = render_kustomize()
    assert len(apply()) == len(documents)
    assert all(_existing(cluster, documents, system).values())
    again = apply()
    assert len(again) == len(documents)
    assert [line for line in again if line.endswith(" created")] == []

    persistent, workloads = KUSTOMIZATIONS
    _run(cluster, "kubectl", "delete", "-k", workloads, "--wait=false")
    kept = {kind for (kind, _), exists in _existing(cluster, documents, system).items() if exists}
    assert kept == {"Namespace", "PersistentVolumeClaim", "CustomResourceDefinition"}

    # Without controllers, waiting for the claim and the namespace would hang.
    _run(cluster, "kubectl", "delete", "-k", persistent, "--wait=false")
    _finalize(cluster, system)
    # The server removes a CRD once its objects are gone.
    wait_until(lambda: not any(_existing(cluster, documents, system).values()))


def test_helm_avoids_the_nodes_that_ran_actions_at_the_installation(cluster: Cluster, namespace: str) -> None:
    def list_avoided_nodes(command: str) -> list[list[str]]:
        values = ("--set", f"openwhisk.invokerNamespace={namespace}")
        _run(cluster, "helm", command, "advisor", str(DEPLOY / "chart"), "-n", namespace, *values)
        path = "{.items[*].spec.template.spec.affinity.nodeAffinity.*[1].preference.matchExpressions[0].values}"
        output = _run(cluster, "kubectl", "get", "sts,deploy", "-n", namespace, "-o", f"jsonpath={path}")
        return [json.loads(nodes) for nodes in output.split()]

    def create_pod(node: str, labels: dict[str, str]) -> None:
        spec = {"nodeName": node, "containers": [{"name": "main", "image": "main"}]}
        pod = {"metadata": {"name": f"on-{node}", "labels": labels}, "spec": spec}
        cluster.create(f"/api/v1/namespaces/{namespace}/pods", pod)

    cluster.call("POST", PATHS["Namespace"], {"metadata": {"name": namespace}})
    cluster.call("POST", f"/api/v1/namespaces/{namespace}/serviceaccounts", {"metadata": {"name": "default"}})
    create_pod("a", {"openwhisk/action": "resize"})
    create_pod("b", {"name": "controller"})
    create_pod("c", {"user-action-pod": "true"})
    try:
        assert list_avoided_nodes("install") == 3 * [["a", "c"]]
        create_pod("d", {"openwhisk/action": "resize"})
        assert list_avoided_nodes("upgrade") == 3 * [["a", "c"]]
    finally:
        _run(cluster, "helm", "uninstall", "advisor", "-n", namespace)


def test_helm_uninstall_removes_everything_except_crds_and_the_history(cluster: Cluster, namespace: str) -> None:
    """Helm never deletes CRDs, because that would delete their objects too."""
    documents = render_chart(*EVERYTHING, namespace=namespace, release="advisor")
    values = [part for value in EVERYTHING for part in ("--set", value)]
    where = ("-n", namespace)
    _run(
        cluster,
        "helm",
        "install",
        "advisor",
        str(DEPLOY / "chart"),
        *where,
        "--create-namespace",
        *values,
    )
    try:
        existing = _existing(cluster, documents, namespace)
        assert {kind for kind, _ in existing} >= {"CronJob", "PodDisruptionBudget", "StatefulSet", "ClusterRole"}
        assert all(existing.values()), existing
        assert "advisor" in _run(cluster, "helm", "list", "-q", *where).split()
    finally:
        _run(cluster, "helm", "uninstall", "advisor", *where)
    left = {key for key, is_there in _existing(cluster, documents, namespace).items() if is_there}
    assert {kind for kind, _ in left} == {"CustomResourceDefinition", "PersistentVolumeClaim"}
    assert _run(cluster, "helm", "list", "-q", *where).split() == []


def _writer_claim(cluster: Cluster, namespace: str) -> dict[str, Any]:
    """Return the claim that the only writer in a namespace mounts. It must not be terminating."""
    [writer] = cluster.call("GET", PATHS["StatefulSet"].replace(SYSTEM, namespace))[1]["items"]
    name = writer["spec"]["template"]["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"]
    status, claim = cluster.call("GET", f"{PATHS['PersistentVolumeClaim'].replace(SYSTEM, namespace)}/{name}")
    assert status == 200 and "deletionTimestamp" not in claim["metadata"], claim
    return dict(claim)


@pytest.mark.parametrize(
    ("release", "value"),
    [
        ("advisor", "mode=prefer"),
        ("colocation-advisor", "persistence.existingClaim=colocation-advisor"),
    ],
)
def test_the_history_survives_an_upgrade_and_a_reinstallation(
    cluster: Cluster, namespace: str, release: str, value: str
) -> None:
    def helm(command: str, *arguments: str) -> str:
        return _run(cluster, "helm", command, release, *arguments, "-n", namespace)

    chart = str(DEPLOY / "chart")
    helm("install", chart, "--create-namespace", "--set", "persistence.size=50Gi")
    try:
        [old] = cluster.call("GET", PATHS["PersistentVolumeClaim"].replace(SYSTEM, namespace))[1]["items"]
        with pytest.raises(AssertionError, match="cannot be changed"):
            helm("upgrade", chart, "--set", "persistence.storageClass=other")
        assert len(json.loads(helm("history", "-o", "json"))) == 1, "a rejected upgrade changes nothing"

        helm("upgrade", chart, "--set", value)
        claim = _writer_claim(cluster, namespace)
        assert (claim["metadata"]["uid"], claim["spec"]) == (old["metadata"]["uid"], old["spec"])
        helm("uninstall")
        helm("install", chart, "--set", value)
        assert _writer_claim(cluster, namespace)["metadata"]["uid"] == old["metadata"]["uid"]
    finally:
        helm("uninstall", "--ignore-not-found")


@pytest.mark.parametrize("were_installed", [False, True], ids=["new cluster", "installed by other software"])
def test_stream_definitions_come_with_the_feature_and_then_stay(
    cluster: Cluster, namespace: str, were_installed: bool
) -> None:
    def definitions() -> set[str]:
        metadata = [crd["metadata"] for crd in cluster.call("GET", PATHS["CustomResourceDefinition"])[1]["items"]]
        return {each["uid"] for each in metadata if "streams" in each["name"] and "deletionTimestamp" not in each}

    def upgrade(value: str) -> set[str]:
        options = ("--install", "--create-namespace", "-n", namespace, "--set", value)
        _run(cluster, "helm", "upgrade", "advisor", str(DEPLOY / "chart"), *options)
        return definitions()

    if were_installed:  # Helm creates the content of a chart's folder crds/ in the same way, without an owner.
        _run(cluster, "kubectl", "apply", "-f", str(DEPLOY / "chart" / "files" / "crds"))
    before = definitions()
    try:
        assert upgrade("features.streams=false") == before
        installed = upgrade("features.streams=true")
        assert installed and installed >= before
        assert upgrade("features.streams=false") == upgrade("features.streams=true") == installed
    finally:
        _run(cluster, "helm", "uninstall", "advisor", "-n", namespace)
    assert definitions() == installed


def test_the_certificate_controller_cannot_obtain_other_secrets(cluster: Cluster, namespace: str) -> None:
    name = "advisor-colocation-advisor"

    def is_allowed(*arguments: str) -> bool:
        account = f"--as=system:serviceaccount:{namespace}:{name}-bootstrap"
        try:
            _run(cluster, "kubectl", *arguments, account, "-n", namespace, "--dry-run=server")
        except AssertionError as error:
            if "the certificate controller may" not in str(error):
                raise
            return False
        return True

    def may_set(path: str, value: object) -> bool:
        patch = json.dumps([{"op": "add", "path": f"/webhooks/{path}", "value": value}])
        return is_allowed("patch", "mutatingwebhookconfiguration", name, "--type=json", "-p", patch)

    _run(cluster, "helm", "install", "advisor", str(DEPLOY / "chart"), "-n", namespace, "--create-namespace")
    try:
        wait_until(lambda: not may_set("0/rules/0/resources", ["secrets"]))  # Policies are loaded once a second.
        wait_until(lambda: not is_allowed("create", "secret", "generic", "other"))
        elsewhere = {"url": "https://attacker.example"}
        second = {"name": "a.b.example", "sideEffects": "None", "admissionReviewVersions": ["v1"]}
        assert not may_set("-", {**second, "clientConfig": elsewhere})
        assert not may_set("0/clientConfig", elsewhere)
        assert not may_set("0/clientConfig/service/namespace", "attacker")
        assert not may_set("0/namespaceSelector", {})
        assert not may_set("0/failurePolicy", "Fail")
        assert not is_allowed("create", "secret", "generic", f"{name}-ca", "--type=other")
        assert may_set("0/clientConfig/caBundle", "YQ==")
        assert may_set("0/clientConfig/service/path", "/mutate/token")
        assert is_allowed("create", "secret", "generic", f"{name}-ca")
    finally:
        _run(cluster, "helm", "uninstall", "advisor", "-n", namespace)
