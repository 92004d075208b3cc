"""Small clusters and findings for the tests of the plan."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from featurestore.records.finding_parts import Contention, ContentionKind, CpuUsage, Severity
from featurestore.records.findings import (
    Findings,
    NoisyNeighbour,
)
from pipeline.collectors.cluster_state import read_cluster_state
from pipeline.collectors.workloads import ClusterObjects, read_objects
from pipeline.errors import SourceError
from pipeline.objects.cluster_state import ClusterState
from pipeline.records import KubeContext, Listing
from pipeline.source_interfaces import ListObjects
from remedies.model.cluster import Cluster

WEB, HOG = "shop/deployment/web", "batch/deployment/hog"
HOSTNAME = "kubernetes.io/hostname"
ZONE = "topology.kubernetes.io/zone"
Json = dict[str, Any]
ReadState = Callable[[ListObjects, ClusterObjects, KubeContext], ClusterState]


def container(name: str = "app", request: str | None = "100m", limit: str | None = None, **more: Any) -> Json:
    resources = {key: {"cpu": value} for key, value in (("requests", request), ("limits", limit)) if value}
    return {"name": name, "resources": resources, **more}


def workload(key: str, nodes: Sequence[str], *containers: Json, owner: str = "", **spec: Any) -> list[Json]:
    """Return a controller and one pod on each of the nodes."""
    namespace, kind, name = key.split("/")
    kind = {"daemonset": "DaemonSet", "cronjob": "CronJob", "statefulset": "StatefulSet"}.get(kind, kind.title())
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": {"containers": list(containers or [container()]), **spec}}
    body: Json = {"selector": {"matchLabels": labels}, "template": template}
    meta: Json = {"name": name + "-x7k2p" * (kind == "Job"), "namespace": namespace}
    reference = {"kind": kind, "name": meta["name"], "controller": True}
    pods = [
        {
            "kind": "Pod",
            "metadata": {**meta, "name": f"{name}-{index}", "labels": labels, "ownerReferences": [reference]},
            "spec": {**template["spec"], "nodeName": node},
        }
        for index, node in enumerate(nodes)
    ]
    meta |= {"ownerReferences": [{"kind": owner, "name": "main", "controller": True}]} if owner else {}
    return [
        {"kind": kind, "metadata": meta, "spec": {"jobTemplate": {"spec": body}} if kind == "CronJob" else body},
        *pods,
    ]


def policy(kind: str, namespace: str, **spec: Any) -> list[Json]:
    return [{"kind": kind, "metadata": {"name": "policy", "namespace": namespace}, "spec": spec}]


def build_cluster(nodes: Mapping[str, str], *groups: list[Json], zones: Mapping[str, str] = {}) -> Cluster:
    """Return a cluster with nodes of the given CPU capacities, as a scan would read it."""
    objects = [item for group in groups for item in group] + build_nodes(nodes, zones)
    return Cluster.load(read_state(objects, KubeContext("prod")))


def list_by_path(objects: Sequence[Json]) -> dict[str, list[Json]]:
    """Return the collections of a `KubeServer` that has these nodes, pods and Deployments."""
    paths = {"Node": "/api/v1/nodes", "Pod": "/api/v1/pods", "Deployment": "/apis/apps/v1/deployments"}
    collections = {path: [item for item in objects if item["kind"] == kind] for kind, path in paths.items()}
    return collections | {
        "/api/v1/services": [],
        "/api/v1/namespaces": [{"metadata": {"name": "kube-system", "uid": "cluster-uid"}}],
    }


def build_nodes(nodes: Mapping[str, str], zones: Mapping[str, str] = {}, max_pods: int = 110) -> list[Json]:
    return [
        {
            "kind": "Node",
            "metadata": {"name": name, "labels": {HOSTNAME: name} | ({ZONE: zones[name]} if zones else {})},
            "status": {
                "capacity": {"cpu": cores, "memory": "8Gi", "pods": str(max_pods)},
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        }
        for name, cores in nodes.items()
    ]


def read_state(
    objects: Sequence[Json], context: KubeContext, forbidden: str = "", read: ReadState = read_cluster_state
) -> ClusterState:
    """Read the objects as a scan would that may not list the type with the plural name `forbidden`."""

    def list_objects(path: str, *, label_selector: str = "", field_selector: str = "") -> Listing:
        if path.endswith(f"/{forbidden}"):
            raise SourceError("kubernetes", "status_403", "forbidden")
        selected = (item for item in objects if re.search(f"/{item['kind'].lower()}e?s$", path))
        if field_selector.startswith("spec.nodeName"):
            selected = (item for item in selected if ("nodeName" in item["spec"]) == ("!" in field_selector))
        return Listing(tuple(msgspec.Raw(msgspec.json.encode(item)) for item in selected), "1")

    return read(list_objects, read_objects(list_objects), context)


def with_state(cluster: Cluster, **fields: Any) -> Cluster:
    return Cluster.load(replace(cluster.state, **fields))


def edited(objects: list[Json], metadata: Json | None = None, **spec: Any) -> list[Json]:
    """Add fields to the first object."""
    first, *rest = objects
    return [{**first, "metadata": first["metadata"] | (metadata or {}), "spec": first["spec"] | spec}, *rest]


def guaranteed(cores: str = "100m", name: str = "app") -> Json:
    amounts = {"cpu": cores, "memory": "1Gi"}
    return {"name": name, "resources": {"requests": amounts, "limits": amounts}}


def autoscaler(key: str = WEB, **spec: Any) -> list[Json]:
    """Return a HorizontalPodAutoscaler that aims at 70 % of the CPU request."""
    namespace, kind, name = key.split("/")
    metric = {"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 70}}}
    spec = {"scaleTargetRef": {"kind": kind.title(), "name": name}, "metrics": [metric], **spec}
    return policy("HorizontalPodAutoscaler", namespace, **spec)


def vertical_autoscaler(key: str = WEB, update_mode: str = "Recreate", **container_policy: Any) -> list[Json]:
    namespace, kind, name = key.split("/")
    return policy(
        "VerticalPodAutoscaler",
        namespace,
        targetRef={"kind": kind.title(), "name": name},
        updatePolicy={"updateMode": update_mode},
        resourcePolicy={"containerPolicies": [{"containerName": "*", **container_policy}]},
    )


def budget(key: str = WEB, **spec: Any) -> list[Json]:
    namespace, _, name = key.split("/")
    return policy("PodDisruptionBudget", namespace, **{"selector": {"matchLabels": {"app": name}}, **spec})


def usage(name: str, cores: float, request: float = 0.1, limit: float | None = None, pods: int = 1) -> CpuUsage:
    return CpuUsage(
        workload=name, pods=pods, mean_cores=cores, busy_cores=cores, request_cores=request, limit_cores=limit
    )


def build_findings(
    victims: Sequence[str] = (WEB,), aggressor: str = HOG, kind: str = "cpu_wait", request: float = 0.1
) -> Findings:
    """Return findings in which each victim, at 0.16 cores, loses 1,000 s a day to an aggressor at 0.8 cores on n1."""
    share = {"cpu_wait": 1.0, "other": 0.0, "unknown": 0.0}[kind]
    contention = Contention(
        kind=ContentionKind(kind), wait_share=share, evidence="", nodes=["n1"], requests_cores=(request, request)
    )
    common: Json = {
        "slowdown": 1.0,
        "latency_cost_s_per_day": 1000.0,
        "resource": "cpu",
        "severity": Severity.WARNING,
    }
    return Findings(
        findings=[
            NoisyNeighbour(rank=rank, victim=victim, aggressor=aggressor, contention=contention, **common)
            for rank, victim in enumerate(victims, 1)
        ],
        cpu_usage=[*(usage(victim, 0.16, request) for victim in victims), usage(aggressor, 0.8, request)],
        latency_metrics=dict.fromkeys(victims, "seconds"),
    )


def find_hog(victims: Sequence[str] = (WEB,), culprit: str = HOG, cores: float = 12, others: float = 4) -> Findings:
    """Return the findings against a culprit whose pods use `cores` each on n1, where all other pods use `others`."""
    findings = build_findings(victims, culprit)
    hog = msgspec.structs.replace(usage(culprit, cores), other_cores={"n1": others}, run_s=540)
    return msgspec.structs.replace(findings, cpu_usage=[*findings.cpu_usage[:-1], hog])
