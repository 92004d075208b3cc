"""The series of kube-state-metrics that incidents need, for a test cluster that lacks it."""

import os
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

from pipeline.objects.quantity import parse_amount
from tools.service_recorder import pods
from tools.service_recorder.kubectl import list_objects
from tools.service_recorder.pods import Json

_Sample = tuple[str, dict[str, str], float]


def deploy_exporter(lab: Path, node: str) -> None:
    """Start a pod that serves what `publish_metrics` writes."""
    exporter = pods.build_pod(lab, "state", ["httpd", "-f", "-p", "8080", "-h", "/lab"], "10m", node)
    exporter["spec"]["containers"][0]["ports"] = [{"containerPort": 8080}]
    pods.deploy("kube-system", exporter)


def publish_metrics(lab: Path, other_metrics: str = "") -> None:
    """Update the exporter's series, and the list of pods in the file ``COLOCATION_TARGETS``."""
    pods.publish_targets(Path(os.environ["COLOCATION_TARGETS"]))
    (lab / "next").write_text(render_state_metrics() + other_metrics)
    (lab / "next").replace(lab / "metrics")


def render_state_metrics() -> str:
    """Return the current state of the cluster in Prometheus's text format."""
    lines = []
    for manifest in list_objects("nodes,pods", "--all-namespaces"):
        metadata = manifest["metadata"]
        if manifest["kind"] == "Node":
            identity = {"node": metadata["name"]}
            samples = _describe_node(manifest["status"])
        else:
            identity = {"namespace": metadata["namespace"], "pod": metadata["name"], "uid": metadata["uid"]}
            samples = _describe_pod(manifest)
        for name, labels, value in samples:
            selector = ",".join(f'{label}="{text}"' for label, text in (identity | labels).items())
            lines.append(f"kube_{manifest['kind'].lower()}_{name}{{{selector}}} {float(value)}\n")
    return "".join(lines)


def _describe_node(status: Json) -> Iterator[_Sample]:
    for kind in ("capacity", "allocatable"):
        for resource in ("cpu", "memory"):
            yield f"status_{kind}", {"resource": resource}, parse_amount(resource, status[kind][resource])
    for condition in status["conditions"]:
        yield "status_condition", {"condition": condition["type"], "status": "true"}, condition["status"] == "True"


def _describe_pod(pod: Json) -> Iterator[_Sample]:
    yield "info", {"node": pod["spec"].get("nodeName", "")}, 1
    yield "status_reason", {"reason": "Evicted"}, pod["status"].get("reason") == "Evicted"
    for container in pod["spec"]["containers"]:
        for kind, amounts in container["resources"].items():
            for resource, amount in amounts.items():
                labels = {"container": container["name"], "resource": resource}
                yield f"container_resource_{kind}", labels, parse_amount(resource, amount)
    for status in pod["status"].get("containerStatuses", ()):
        labels = {"container": status["name"]}
        yield "container_status_restarts_total", labels, status["restartCount"]
        if last_exit := status["lastState"].get("terminated"):
            yield "container_status_last_terminated_reason", labels | {"reason": last_exit["reason"]}, 1
            yield "container_status_last_terminated_exitcode", labels, last_exit["exitCode"]
        if finished_at := status["state"].get("terminated", {}).get("finishedAt"):
            yield "completion_time", {}, datetime.fromisoformat(finished_at).timestamp()
