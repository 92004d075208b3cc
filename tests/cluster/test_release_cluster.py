"""``colocate recommend`` says that a release fits exactly if a real control plane gives all its pods a node.

Set ``COLOCATION_OUTLOOK_SEED`` to compare another cluster and other releases, and ``COLOCATION_RELEASES`` for more.
"""

import json
import os
import random
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from colocation_advisor.cli.main import main
from remedies.outlook.templates import is_same_template
from testbed.programs.cluster import Cluster
from testbed.programs.control_plane import PROGRAMS, start_control_plane
from testbed.programs.waiting import wait_until
from tests.support.scheduler_oracle import REQUIRED

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

Json = dict[str, Any]
HOST = "kubernetes.io/hostname"
ZONE = "topology.kubernetes.io/zone"
NODES = 6
RELEASES = int(os.environ.get("COLOCATION_RELEASES", "12"))
#: A release does not fit if the control plane has reported a failure, and then changes nothing for this long.
QUIET_S = 6
FAILURES = ("FailedCreate", "FailedScheduling")
#: In the order in which Helm installs them.
KINDS = {
    "ResourceQuota": "v1",
    "LimitRange": "v1",
    "PersistentVolumeClaim": "v1",
    "DaemonSet": "apps/v1",
    "Deployment": "apps/v1",
    "HorizontalPodAutoscaler": "autoscaling/v2",
    "StatefulSet": "apps/v1",
}


def locate(api_version: str, kind: str, namespace: str) -> str:
    root = "apis" if "/" in api_version else "api"
    return f"/{root}/{api_version}/namespaces/{namespace}/{kind.lower()}s"


def build(kind: str, name: str, spec: Json) -> Json:
    return {"apiVersion": KINDS[kind], "kind": kind, "metadata": {"name": name}, "spec": spec}


def fill_cluster(cluster: Cluster, rng: random.Random) -> None:
    """Create nodes in three zones with a pod each, a default class, and a class for only one zone."""
    for number in range(NODES):
        cores = rng.choice([8, 16, 16])
        node = cluster.node_with(f"n{number}", {ZONE: f"z{number % 3}"}, cpu=str(cores), memory=f"{4 * cores}Gi")
        requests = {"cpu": str(rng.randint(1, 4)), "memory": f"{rng.randint(2, 12)}Gi"}
        ports = [{"containerPort": 80, "hostPort": 8000 + number}]
        container = {"name": "c", "image": "x", "resources": {"requests": requests}, "ports": ports}
        cluster.pod(f"resident{number}", {"containers": [container], "nodeName": node})
    is_default = {"storageclass.kubernetes.io/is-default-class": "true"}
    one_zone = [{"matchLabelExpressions": [{"key": ZONE, "values": ["z0"]}]}]
    for fields in (
        {"metadata": {"name": "standard", "annotations": is_default}},
        {"metadata": {"name": "fast"}, "allowedTopologies": one_zone},
    ):
        waiting = {"provisioner": "disks.example.com", "volumeBindingMode": "WaitForFirstConsumer"}
        cluster.create("/apis/storage.k8s.io/v1/storageclasses", waiting | fields)


def generate_claim(rng: random.Random) -> Json:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": f"{rng.choice([5, 20])}Gi"}}}
    return spec | ({"storageClassName": "fast"} if rng.random() < 0.3 else {})


def generate_workload(name: str, rng: random.Random) -> tuple[list[Json], int]:
    """Return a workload with the objects that belong to it, and its number of pods."""
    kind = rng.choices(["Deployment", "StatefulSet", "DaemonSet"], [6, 3, 1])[0]
    container: Json = {"name": "c", "image": "x"}
    if rng.random() < 0.9:
        cores = rng.choice([0.1, 0.25] if kind == "DaemonSet" else [0.1, 0.25, 0.5, 0.5, 1, 1, 2, 4])
        container["resources"] = {
            "requests": {"cpu": str(cores), "memory": f"{int(cores * rng.choice([2, 4]) * 1024)}Mi"}
        }
    if rng.random() < 0.15:
        container["ports"] = [{"containerPort": 80, "hostPort": rng.choice([8000, 9000, 9001, 9002, 9003])}]
    selector = {"matchLabels": {"app": name}}
    pod: Json = {"containers": [container], "terminationGracePeriodSeconds": 0}
    spec: Json = {"selector": selector, "template": {"metadata": {"labels": {"app": name}}, "spec": pod}}
    objects = [build(kind, name, spec)]
    if kind == "DaemonSet":
        return objects, NODES
    count = spec["replicas"] = rng.randint(1, 4)
    if rng.random() < 0.2:
        pod["affinity"] = {"podAntiAffinity": {REQUIRED: [{"labelSelector": selector, "topologyKey": HOST}]}}
    if kind == "StatefulSet":
        spec["podManagementPolicy"] = "Parallel"  # No kubelet reports a pod as ready.
        spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": generate_claim(rng)}]
    elif count == 1:
        objects.append(build("PersistentVolumeClaim", name, generate_claim(rng)))
        pod["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]
    elif rng.random() < 0.2:
        del spec["replicas"]
        target = {"apiVersion": "apps/v1", "kind": kind, "name": name}
        scaling = {"scaleTargetRef": target, "minReplicas": count, "maxReplicas": 9}
        objects.append(build("HorizontalPodAutoscaler", name, scaling))
    return objects, count


def generate_release(rng: random.Random) -> tuple[list[Json], int]:
    """Return the objects of a release, and its number of pods."""
    workloads = [generate_workload(f"app{number}", rng) for number in range(rng.randint(3, 15))]
    objects = [each for group, _ in workloads for each in group]
    if rng.random() < 0.5:
        hard = {
            "requests.cpu": str(rng.randint(20, 60)),
            "pods": str(rng.randint(20, 70)),
            "requests.storage": f"{rng.randint(80, 400)}Gi",
        }
        objects.append(build("ResourceQuota", "quota", {"hard": dict(rng.sample(sorted(hard.items()), 2))}))
    if rng.random() < 0.5:
        bounds = {
            "type": "Container",
            "defaultRequest": {"cpu": "200m"},
            "max": {"cpu": str(rng.choice([2, 4, 4, 8]))},
        }
        objects.append(build("LimitRange", "bounds", {"limits": [bounds]}))
    return sorted(objects, key=lambda each: list(KINDS).index(each["kind"])), sum(count for _, count in workloads)


def list_items(cluster: Cluster, kind: str, namespace: str) -> list[Json]:
    items: list[Json] = cluster.call("GET", locate("v1", kind, namespace))[1]["items"]
    return items


def provision(cluster: Cluster, claim: Json) -> None:
    """Create a claim's volume in the zone of the node that the scheduler has selected, as a CSI driver does."""
    metadata = claim["metadata"]
    node = metadata.get("annotations", {}).get("volume.kubernetes.io/selected-node")
    if not node or claim["spec"].get("volumeName"):
        return
    zone = cluster.call("GET", f"/api/v1/nodes/{node}")[1]["metadata"]["labels"][ZONE]
    term = {"matchExpressions": [{"key": ZONE, "operator": "In", "values": [zone]}]}
    spec = {
        "capacity": claim["spec"]["resources"]["requests"],
        "accessModes": claim["spec"]["accessModes"],
        "storageClassName": claim["spec"]["storageClassName"],
        "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
        "csi": {"driver": "disks.example.com", "volumeHandle": metadata["uid"]},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    }
    cluster.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": metadata["uid"]}, "spec": spec})


def wait_for_pods(cluster: Cluster, namespace: str, wanted: int) -> int:
    """Provision volumes until all pods have a node or nothing changes any more. Return how many have one."""
    last_state = None
    last_change = time.monotonic()
    while True:
        claims = list_items(cluster, "PersistentVolumeClaim", namespace)
        for claim in claims:
            provision(cluster, claim)
        pods = list_items(cluster, "Pod", namespace)
        bound = sum("nodeName" in pod["spec"] for pod in pods)
        state = (bound, len(pods), [claim["status"]["phase"] for claim in claims])
        if state != last_state:
            last_state = state
            last_change = time.monotonic()
        if bound >= wanted:
            return bound
        if time.monotonic() - last_change > QUIET_S:
            if any(event["reason"] in FAILURES for event in list_items(cluster, "Event", namespace)):
                return bound
            assert time.monotonic() - last_change < 120, f"{namespace} has neither started nor failed"
        time.sleep(0.5)


def remove_pods(cluster: Cluster, namespace: str) -> None:
    def is_empty() -> bool:
        for kind in ("Deployment", "StatefulSet", "DaemonSet", "ReplicaSet"):
            cluster.call("DELETE", locate("apps/v1", kind, namespace))
        cluster.call("DELETE", locate("v1", "Pod", namespace), {"gracePeriodSeconds": 0})
        time.sleep(0.5)
        return not list_items(cluster, "Pod", namespace)

    cluster.call("DELETE", locate("autoscaling/v2", "HorizontalPodAutoscaler", namespace))
    wait_until(is_empty, 120)


def deploy(cluster: Cluster, namespace: str, objects: list[Json], wanted: int) -> int:
    """Apply a release, count the pods that get a node, and remove them."""
    cluster.create("/api/v1/namespaces", {"metadata": {"name": namespace}})
    wait_until(lambda: bool(list_items(cluster, "ServiceAccount", namespace)), 60)
    for manifest in objects:
        status, response = cluster.call("POST", locate(manifest["apiVersion"], manifest["kind"], namespace), manifest)
        assert status in (201, 403), response  # A quota can forbid a claim.
        if manifest["kind"] == "ResourceQuota":
            wait_until(lambda: "used" in list_items(cluster, "ResourceQuota", namespace)[0]["status"], 60)
    bound = wait_for_pods(cluster, namespace, wanted)
    remove_pods(cluster, namespace)
    return bound


@pytest.fixture
def controlled(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster of its own, whose controllers create pods and bind claims."""
    with start_control_plane(tmp_path, controllers=True) as control_plane:
        yield Cluster(control_plane.kubeconfig, "t")


def test_fit_agrees_with_the_control_plane(
    controlled: Cluster,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    record_property: Callable[[str, object], None],
) -> None:
    rng = random.Random(int(os.environ.get("COLOCATION_OUTLOOK_SEED", "1")))
    fill_cluster(controlled, rng)
    file = tmp_path / "release.json"
    fitting = 0
    misses = []
    for number in range(RELEASES):
        objects, wanted = generate_release(rng)
        namespace = f"release{number}"
        file.write_text(json.dumps({"kind": "List", "items": objects}))
        main(
            ["recommend", "-f", str(file), "-n", namespace, "--kubeconfig", str(controlled.kubeconfig), "-o", "json"]
        )
        outlooks = [each["outlook"] for each in json.loads(capsys.readouterr().out)]
        answers = {outlook["fits"] for outlook in outlooks}
        bound = deploy(controlled, namespace, objects, wanted)
        fitting += bound == wanted
        is_right = answers == {True} if bound == wanted else False in answers
        if not is_right:
            misses.append((number, bound, wanted, [each["reason"] for each in outlooks if not each["fits"]]))
    record_property("outcomes", {"fit": fitting, "misses": misses})
    assert RELEASES / 4 <= fitting <= 3 * RELEASES / 4
    assert len(misses) <= 2, misses  # The order in which pods arrive can decide whether all fit.


def build_deployment(name: str, pod: Json) -> Json:
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": pod}
    return build("Deployment", name, {"selector": {"matchLabels": labels}, "template": template})


def test_defaults_of_the_api_server_are_no_change(cluster: Cluster) -> None:
    variables = [
        {"name": "EMPTY", "value": ""},
        {"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
        {"name": "CORES", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
    ]
    container = {
        "name": "c",
        "image": "x:1",
        "env": variables,
        "ports": [{"containerPort": 80}],
        "resources": {"requests": {"cpu": 0.5, "memory": "1024Mi"}, "limits": {"cpu": "2000m"}},
        "livenessProbe": {"httpGet": {"port": 80}, "initialDelaySeconds": 0},
        "readinessProbe": {"grpc": {"port": 81}},
        "volumeMounts": [{"name": "scratch", "mountPath": "/scratch", "readOnly": False}],
    }
    volumes = [
        {"name": "scratch", "emptyDir": {"sizeLimit": "0.5Gi"}},
        {"name": "bare"},
        {"name": "settings", "configMap": {"name": "settings"}},
        {"name": "host", "hostPath": {"path": "/var/log"}},
        {"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}},
        {"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": generate_claim(random.Random(0))}}},
    ]
    images = ["x", "x:latest", "host:5000/x", f"x@sha256:{'0' * 64}", f"x:latest@sha256:{'0' * 64}"]
    pod = {
        "containers": [container],
        "initContainers": [{"name": f"init{number}", "image": image} for number, image in enumerate(images)],
        "volumes": volumes,
        "serviceAccountName": "mailer",
        "hostNetwork": True,
        "hostPID": False,
        "nodeSelector": {},
    }
    deployment = build_deployment(f"{cluster.prefix}-web", pod)
    running = cluster.create(locate("apps/v1", "Deployment", "default"), deployment)["spec"]["template"]
    assert is_same_template(deployment["spec"]["template"], running)
    del container["readinessProbe"]
    assert not is_same_template(deployment["spec"]["template"], running)


def test_advised_command_checks_pod_security(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.node("n")
    namespace = f"{cluster.prefix}-guarded"
    labels = {"pod-security.kubernetes.io/enforce": "baseline"}
    cluster.create("/api/v1/namespaces", {"metadata": {"name": namespace, "labels": labels}})
    file = tmp_path / "release.json"
    connection = ["--kubeconfig", str(cluster.kubeconfig)]
    for is_on_host in (False, True):
        pod = {"containers": [{"name": "c", "image": "x"}], "hostNetwork": is_on_host}
        file.write_text(json.dumps(build_deployment("sniffer", pod)))
        main(["recommend", "-f", str(file), "-n", namespace, *connection, "-o", "json"])
        [entry] = json.loads(capsys.readouterr().out)
        assert entry["outlook"]["fits"] is None
        *arguments, _ = shlex.split(entry["outlook"]["reason"].partition("kubectl")[2])
        command = [str(PROGRAMS / "kubectl"), *arguments, str(file), *connection, f"--cache-dir={tmp_path}"]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert (result.returncode != 0, "PodSecurity" in result.stderr) == (is_on_host, is_on_host)
