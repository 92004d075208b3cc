"""Run this machine's programs in the pods of a cluster whose nodes can mount its files."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tools.recorder.assemble import write_json
from tools.service_recorder.kubectl import kubectl, list_objects

HOSTNAME = "kubernetes.io/hostname"
Json = dict[str, Any]


def build_pod(lab: Path, name: str, command: Sequence[str], request: str, node: str | None = None) -> Json:
    """Return a pod template that mounts the machine's ``/usr``, and `lab` as ``/lab``. `request` is for the CPU."""
    mounts = {"/usr": "/usr", "/lib": "/usr/lib", "/lib64": "/usr/lib64", "/lab": str(lab)}
    container = {
        "name": "main",
        "image": "busybox:local",
        "command": list(command),
        "env": [{"name": "HOME", "value": "/"}],
        "resources": {"requests": {"cpu": request}},
        "volumeMounts": [{"name": path[1:], "mountPath": path, "readOnly": True} for path in mounts],
    }
    spec = {
        "containers": [container],
        "volumes": [{"name": path[1:], "hostPath": {"path": source}} for path, source in mounts.items()],
        "terminationGracePeriodSeconds": 1,
        **({"nodeSelector": {HOSTNAME: node}} if node else {}),
    }
    return {"metadata": {"labels": {"app": name}}, "spec": spec}


def create(namespace: str, api_version: str, kind: str, metadata: Mapping[str, str], spec: Json) -> None:
    """Create one object."""
    manifest = {"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}
    kubectl("create", "-n", namespace, "-f", "-", stdin=json.dumps(manifest))


def deploy(namespace: str, pod: Json, replicas: int = 1) -> None:
    """Create a Deployment from the result of `build_pod`, with its replicas spread over the nodes."""
    labels = pod["metadata"]["labels"]
    if replicas > 1:
        spread = {"topologyKey": HOSTNAME, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
        selector = {"labelSelector": {"matchLabels": labels}, "matchLabelKeys": ["pod-template-hash"]}
        pod["spec"]["topologySpreadConstraints"] = [spread | selector]
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": pod}
    create(namespace, "apps/v1", "Deployment", {"name": labels["app"]}, spec)


def start_job(namespace: str, pod: Json) -> None:
    """Create a Job with a generated name and no owner from the result of `build_pod`."""
    pod["spec"]["restartPolicy"] = "Never"
    create(namespace, "batch/v1", "Job", {"generateName": pod["metadata"]["labels"]["app"] + "-"}, {"template": pod})


def publish_targets(file: Path) -> None:
    """List the first port of each pod in a file for Prometheus's ``file_sd_configs``."""
    targets = [
        {
            "targets": [f"{address}:{ports[0]['containerPort']}"],
            "labels": {"namespace": pod["metadata"]["namespace"], "pod": pod["metadata"]["name"]},
        }
        for pod in list_objects("pods", "--all-namespaces")
        if (address := pod["status"].get("podIP")) and (ports := pod["spec"]["containers"][0].get("ports"))
    ]
    file.write_text(json.dumps(targets), encoding="utf-8")


def save_objects(file: Path) -> None:
    """Write the objects that a scan reads, without the image names that describe the recording machine."""
    items = list_objects("nodes,namespaces,deployments,statefulsets,replicasets,jobs,pods", "-A")
    for item in items:
        item["status"].pop("images", None)
        for container in item["status"].get("containerStatuses", ()):
            container.update(image="", imageID="")
    write_json(file, items)


def read_cpu_times() -> tuple[int, int]:
    """Return the idle time and the total time of all cores, in ticks."""
    ticks = [int(field) for field in Path("/proc/stat").read_text(encoding="utf-8").split()[1:9]]
    return ticks[3] + ticks[4], sum(ticks)
