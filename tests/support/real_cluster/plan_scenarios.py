"""Clusters with one known cause of slowness: their manifests, their windows, and random combinations of traits."""

import copy
import datetime as dt
import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pyarrow as pa
from kubernetes.utils import parse_quantity

from pipeline.objects.cluster_state import Throttling
from pipeline.schemas import WINDOWS
from tests.support.functions.history import BEGIN

Json = dict[str, Any]

CONTEXT = "Ann's prod"
HOSTNAME = "kubernetes.io/hostname"
ZONE = "topology.kubernetes.io/zone"
POOL = "karpenter.sh/nodepool"
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
PROXY = "istio-proxy"
#: The name of every release, application and operator's object.
RELEASE = "storefront"
PRIORITIES = {"": 0, "expendable": -10, "system-cluster-critical": 2_000_000_000}
_API_VERSIONS = {"CronJob": "batch/v1", "Rollout": "argoproj.io/v1alpha1"}
_MINUTES = 240


@dataclass(frozen=True)
class App:
    """A workload. Amounts are in cores, and requests and limits are those of its container ``main``.

    Attributes:
        nodes: The number of each pod's node.
        cores: The usage of a busy pod.
        scaler: ``cpu``, ``container-cpu``, ``keda-cpu`` or ``keda-queue``.
        admitted_request: The request that its pods get on admission: from a VerticalPodAutoscaler if it `has_vpa`.
        budget: The ``maxUnavailable`` of its disruption budget.
        manager: ``helm``, ``argo``, ``flux``, ``operator`` or ``unknown``.
        sidecar: ``ordinary``, ``native`` or ``injected``.
        is_pinned: Whether it can run only on its current nodes.
    """

    namespace: str
    name: str
    nodes: tuple[int, ...]
    request: float
    cores: float
    kind: str = "Deployment"
    limit: float = 0
    busy_share: float = 1 / 3
    priority: str = ""
    scaler: str = ""
    admitted_request: float = 0
    has_vpa: bool = False
    budget: int | None = None
    manager: str = ""
    sidecar: str = ""
    is_guaranteed: bool = False
    is_pinned: bool = False
    has_pod_resources: bool = False
    has_port: bool = False
    has_deadline: bool = False
    consents: bool = False
    reads_request: bool = False
    recreates: bool = False
    claim: str = ""
    selects_pool: bool = False

    @property
    def key(self) -> str:
        return f"{self.namespace}/{self.kind.lower()}/{self.name}"


def web(**traits: Any) -> App:
    return replace(App("shop", "web", (0, 1, 2, 3), request=1, cores=0.65, has_port=True), **traits)


def worker(**traits: Any) -> App:
    return replace(App("batch", "worker", (0, 1), request=4, cores=12), **traits)


@dataclass(frozen=True)
class Scenario:
    """A cluster and the truth about it.

    Attributes:
        cause: ``waiting``, ``caches``, ``disk``, ``limit``, ``sidecar-limit``, or ``slow-node`` for the first node.
            With ``hyper-threads``, nothing waits either, but the CPU time shows only a part of the slowdown.
        idle_cores: What a node with the victim has left while the aggressor is busy.
        reported_requests: The requests of the victim and the aggressor in the metrics, if these are wrong.
        unreadable: The plural name of a type that cannot be listed. ``nodes`` stands for the whole API.
    """

    victim: App = web()  # noqa: RUF009
    aggressor: App = worker()  # noqa: RUF009
    cause: str = "waiting"
    second_victim: App | None = None
    nodes: int = 6
    node_cores: int = 16
    idle_cores: float = 0.32
    has_pressure: bool = False
    has_karpenter: bool = False
    reported_requests: tuple[float, float] | None = None
    unreadable: str = ""
    zones: int = 0
    rest_share: float = 1 / 8

    @property
    def victims(self) -> list[App]:
        return [app for app in (self.victim, self.second_victim) if app]

    @property
    def apps(self) -> list[App]:
        """All workloads. The last has one pod on each node, which stands for all its other pods."""
        named = [*self.victims, self.aggressor]
        rest = self.node_cores - self.idle_cores - sum(app.cores for app in named)
        return [
            *named,
            App("tools", "rest", tuple(range(self.nodes)), self.node_cores * self.rest_share, max(rest, 0.1)),
        ]

    @property
    def throttled_container(self) -> str:
        return {"limit": "main", "sidecar-limit": PROXY}.get(self.cause, "")


def to_cores(quantity: object) -> float:
    return float(parse_quantity(quantity or 0))


def template_of(controller: Json) -> Json:
    return controller["spec"].get("jobTemplate", controller)["spec"]["template"]


def containers_of(pod: Json) -> dict[str, Json]:
    return {each["name"]: each for each in pod["spec"]["containers"] + pod["spec"].get("initContainers", [])}


def amount_of(holder: Json, field: str = "requests", resource: str = "cpu") -> float:
    return to_cores(holder.get("resources", {}).get(field, {}).get(resource))


def request_of(pod: Json) -> float:
    return amount_of(pod["spec"]) or round(sum(map(amount_of, containers_of(pod).values())), 3)


def find(objects: Sequence[Json], kind: str, name: str) -> Json | None:
    return next((each for each in objects if (each["kind"], each["metadata"]["name"]) == (kind, name)), None)


def pods_of(objects: Sequence[Json], app: App) -> list[Json]:
    return [each for each in objects if each["kind"] == "Pod" and each["metadata"]["labels"]["app"] == app.name]


def nodes_of(objects: Sequence[Json], app: App) -> list[str]:
    return [pod["spec"]["nodeName"] for pod in pods_of(objects, app)]


def owned_by(api_version: str, kind: str, name: str, uid: str = "1") -> Json:
    owner = {"apiVersion": api_version, "kind": kind, "name": name, "uid": uid, "controller": True}
    return {"ownerReferences": [owner]}


def _resources(request: float, limit: float, is_guaranteed: bool) -> Json:
    if is_guaranteed:
        return {field: {"cpu": f"{request:g}", "memory": "1Gi"} for field in ("requests", "limits")}
    return {field: {"cpu": f"{cores:g}"} for field, cores in (("requests", request), ("limits", limit)) if cores}


def _proxy(app: App) -> Json:
    request = 0.2 if app.is_guaranteed else 0.1
    return {"name": PROXY, "image": "x", "resources": _resources(request, 0.2, app.is_guaranteed)}


def _build_template(app: App) -> Json:
    main: Json = {"name": "main", "image": "x"}
    spec: Json = {"containers": [main], "terminationGracePeriodSeconds": 0}
    holder = spec if app.has_pod_resources else main
    holder["resources"] = _resources(app.request, app.limit, app.is_guaranteed)
    if app.has_port:
        main["ports"] = [{"containerPort": 8080}]
    if app.reads_request:
        main["env"] = [{"name": "GOMAXPROCS", "valueFrom": {"resourceFieldRef": {"resource": "requests.cpu"}}}]
    if app.sidecar == "ordinary":
        spec["containers"].insert(0, _proxy(app))
    if app.sidecar == "native":
        spec["initContainers"] = [_proxy(app) | {"restartPolicy": "Always"}]
    if app.priority:
        spec["priorityClassName"] = app.priority
    if app.is_pinned:
        spec["nodeSelector"] = {f"runs-{app.name}": "true"}
    if app.selects_pool:
        spec.setdefault("nodeSelector", {})[POOL] = "default"
    if app.kind == "CronJob":
        spec["restartPolicy"] = "Never"
    return {"metadata": {"labels": {"app": app.name}}, "spec": spec}


def _build_object(app: App, api_version: str, kind: str, spec: Json) -> Json:
    marks = {
        "": {},
        "helm": {
            "labels": {"app.kubernetes.io/managed-by": "Helm"},
            "annotations": {"meta.helm.sh/release-name": RELEASE, "meta.helm.sh/release-namespace": "default"},
        },
        "argo": {"annotations": {"argocd.argoproj.io/tracking-id": f"{RELEASE}:/{kind}:{app.namespace}/{app.name}"}},
        "flux": {"labels": {"kustomize.toolkit.fluxcd.io/name": RELEASE}},
        "operator": owned_by("example.com/v1", "Shop", RELEASE),
        "unknown": {"labels": {"app.kubernetes.io/managed-by": RELEASE}},
    }
    metadata = {"namespace": app.namespace, "name": app.name, **marks[app.manager]}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}


def _build_controller(app: App) -> Json:
    spec: Json = {"template": _build_template(app)}
    if app.kind == "CronJob":
        spec["parallelism"] = len(app.nodes)
        if app.has_deadline:
            spec["activeDeadlineSeconds"] = 600
        spec = {"schedule": "*/10 * * * *", "jobTemplate": {"spec": spec}}
    else:
        spec |= {"replicas": len(app.nodes), "selector": {"matchLabels": {"app": app.name}}}
    if app.kind == "StatefulSet":
        spec["podManagementPolicy"] = "Parallel"
    if app.claim and app.kind == "StatefulSet":
        spec["volumeClaimTemplates"] = [{"metadata": {"name": app.claim}, "spec": CLAIM}]
    elif app.claim:
        claim = {"claimName": f"{app.claim}-{app.name}-0"}
        spec["template"]["spec"]["volumes"] = [{"name": "data", "persistentVolumeClaim": claim}]
    if app.recreates:
        spec["strategy"] = {"type": "Recreate"}
    controller = _build_object(app, _API_VERSIONS.get(app.kind, "apps/v1"), app.kind, spec)
    if app.consents:
        controller["metadata"].setdefault("annotations", {})["colocation.internal/allow-lower-cpu-request"] = "true"
    return controller


def _build_scaler(app: App, target: Json) -> Json:
    cpu = {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}
    metric = {"type": "Resource", "resource": cpu}
    if app.scaler == "container-cpu":
        metric = {"type": "ContainerResource", "containerResource": cpu | {"container": "main"}}
    if app.scaler == "keda-queue":
        queue = {"metric": {"name": "queue"}, "target": {"type": "AverageValue", "averageValue": "5"}}
        metric = {"type": "External", "external": queue}
    spec = {"scaleTargetRef": target, "minReplicas": len(app.nodes), "maxReplicas": 24, "metrics": [metric]}
    scaler = _build_object(app, "autoscaling/v2", "HorizontalPodAutoscaler", spec)
    if app.scaler.startswith("keda"):
        scaler["metadata"] |= owned_by("keda.sh/v1alpha1", "ScaledObject", RELEASE)
    return scaler


def build_manifests(app: App) -> list[Json]:
    """Return the controller, followed by its autoscalers and its budget. All have the workload's name."""
    objects = [_build_controller(app)]
    target = {"apiVersion": objects[0]["apiVersion"], "kind": app.kind, "name": app.name}
    if app.scaler:
        objects.append(_build_scaler(app, target))
    if app.has_vpa:
        spec = {"targetRef": target, "updatePolicy": {"updateMode": "Recreate"}}
        objects.append(_build_object(app, "autoscaling.k8s.io/v1", "VerticalPodAutoscaler", spec))
    if app.budget is not None:
        spec = {"selector": {"matchLabels": {"app": app.name}}, "maxUnavailable": app.budget}
        objects.append(_build_object(app, "policy/v1", "PodDisruptionBudget", spec))
    return objects


def build_node(scenario: Scenario, number: int) -> Json:
    labels = {HOSTNAME: f"n{number}"}
    labels |= {f"runs-{app.name}": "true" for app in scenario.apps if number in app.nodes}
    if scenario.zones:
        labels[ZONE] = f"z{number % scenario.zones}"
    if scenario.has_karpenter:
        labels[POOL] = "default"
    amounts = {"cpu": str(scenario.node_cores), "memory": "64Gi", "pods": "110"}
    status = {"capacity": amounts, "allocatable": amounts, "conditions": [{"type": "Ready", "status": "True"}]}
    return {"kind": "Node", "metadata": {"name": f"n{number}", "labels": labels}, "spec": {}, "status": status}


def admit(app: App, template: Json, vpa: Json | None) -> Json:
    """Return a new pod as Istio's injector and the admission controller of the vertical autoscaler leave it."""
    pod = copy.deepcopy(template)
    annotations = pod["metadata"].setdefault("annotations", {})
    if app.sidecar == "injected":
        pod["spec"]["containers"].append(_inject_proxy(app, annotations))
    if not app.admitted_request:
        return pod
    request = app.admitted_request
    if vpa:
        annotations |= {"vpaObservedContainers": "main", "vpaUpdates": f"Pod resources updated by {app.name}"}
        for policy in vpa["spec"].get("resourcePolicy", {}).get("containerPolicies", []):
            if policy["containerName"] in ("main", "*"):
                request = max(request, to_cores(policy.get("minAllowed", {}).get("cpu")))
                request = min(request, to_cores(policy.get("maxAllowed", {}).get("cpu", request)))
    main = containers_of(pod)["main"]
    factor = request / amount_of(main)  # The limit keeps its ratio to the request.
    for amounts in main["resources"].values():
        amounts["cpu"] = f"{to_cores(amounts['cpu']) * factor:.3f}"
    return pod


def _inject_proxy(app: App, annotations: Json) -> Json:
    """Return the sidecar. One annotation for its resources is enough to drop all of their defaults."""
    resources: Json = {}
    for field, suffix in (("requests", ""), ("limits", "Limit")):
        for resource in ("CPU", "Memory"):
            if value := annotations.get(f"sidecar.istio.io/proxy{resource}{suffix}"):
                resources.setdefault(field, {})[resource.lower()] = value
    proxy = _proxy(app)
    return proxy | {"resources": resources or proxy["resources"]}


def next_pod(objects: Sequence[Json], app: App) -> Json:
    """Return the pod that the workload would get now."""
    template = template_of(find(objects, app.kind, app.name))
    return admit(app, template, find(objects, "VerticalPodAutoscaler", app.name))


def build_child(controller: Json, suffix: str) -> Json:
    """Return a Job of a CronJob, or a ReplicaSet of another controller."""
    parent = controller["metadata"]
    metadata = {"namespace": parent["namespace"], "name": f"{parent['name']}-{suffix}"}
    metadata |= owned_by(controller["apiVersion"], controller["kind"], parent["name"], parent.get("uid", "1"))
    if controller["kind"] == "CronJob":
        return {"apiVersion": "batch/v1", "kind": "Job", **controller["spec"]["jobTemplate"], "metadata": metadata}
    return {"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": metadata, "spec": controller["spec"]}


def build_objects(scenario: Scenario) -> list[Json]:
    """Return all objects of the cluster, including those that its controllers would create."""
    objects = [build_node(scenario, number) for number in range(scenario.nodes)]
    for app in scenario.apps:
        manifests = build_manifests(app)
        objects += manifests
        if app.budget is not None:
            manifests[-1]["status"] = {"disruptionsAllowed": app.budget}
        owner = manifests[0]
        if app.kind != "StatefulSet":
            owner = build_child(owner, "29537880")
            objects.append(owner)
        for index, node in enumerate(app.nodes):
            pod = next_pod(manifests, app)
            pod["metadata"] |= {"namespace": app.namespace, "name": f"{app.name}-{index}"}
            pod["metadata"] |= owned_by(owner["apiVersion"], owner["kind"], owner["metadata"]["name"])
            pod["spec"] |= {"nodeName": f"n{node}", "priority": PRIORITIES[app.priority]}
            status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
            objects.append({"kind": "Pod", **pod, "status": status})
    return objects


def simulate_windows(scenario: Scenario, objects: Sequence[Json]) -> pa.Table:
    """Return four hours of one-minute windows of the pods, in which the cause slows the victims down by 60 %."""
    rng = np.random.default_rng(0)
    bursts = np.repeat(rng.random((scenario.nodes + 1, _MINUTES // 5)) < scenario.aggressor.busy_share, 5, axis=1)
    time = pa.array([BEGIN + dt.timedelta(minutes=minute) for minute in range(_MINUTES)])
    reported = dict(zip((scenario.victim, scenario.aggressor), scenario.reported_requests or (), strict=False))
    tables = []
    for app in scenario.apps:
        for pod in sorted(pods_of(objects, app), key=lambda pod: pod["spec"]["nodeName"]):
            node = int(pod["spec"]["nodeName"][1:])
            values = {
                "seconds": 60.0,
                "workload": app.key,
                "pod": f"{app.namespace}/{pod['metadata']['name']}",
                "node": f"n{node}",
                "node_type": "",
                "node_cpu_cores": scenario.node_cores,
                "cpu_request_cores": reported.get(app, request_of(pod)),
                "cpu_cores": app.cores * rng.lognormal(0, 0.01, _MINUTES),
            }
            limits = [amount_of(each, "limits") for each in containers_of(pod).values()]
            if all(limits):
                values["cpu_limit_cores"] = sum(limits)
            if app in scenario.victims:
                values |= _simulate_victim(scenario, app, _find_slow_minutes(scenario, node, bursts), rng)
            elif app == scenario.aggressor:
                values["cpu_cores"] *= np.where(bursts[node], 1, 0.01)
                values["disk_bytes_per_s"] = 2e8 * bursts[node] * (scenario.cause == "disk")
            columns = {name: np.full(_MINUTES, value) for name, value in values.items()}
            empty = dict.fromkeys(WINDOWS.names, pa.nulls(_MINUTES))
            tables.append(pa.table(empty | columns | {"time": time}).cast(WINDOWS))
    return pa.concat_tables(tables)


def _find_slow_minutes(scenario: Scenario, node: int, bursts: np.ndarray) -> np.ndarray:
    if scenario.throttled_container:
        return bursts[-1]
    if scenario.cause == "slow-node":
        return (np.arange(_MINUTES) >= 150) & (node == 0)
    return bursts[node] & (node in scenario.aggressor.nodes)


def _simulate_victim(scenario: Scenario, app: App, is_slow: np.ndarray, rng: np.random.Generator) -> Json:
    requests = rng.poisson(1200, _MINUTES).astype(float)
    slowness = 1 + 0.6 * is_slow
    values = {
        "requests": requests,
        "latency_sum_s": requests * 0.04 * slowness * rng.lognormal(0, 0.03, _MINUTES),
        "cpu_cores": app.cores * requests / 1200,
    }
    if scenario.cause == "caches":
        values["cpu_cores"] *= slowness
    if scenario.cause == "hyper-threads":
        values["cpu_cores"] *= 1 + 0.25 * is_slow
    if scenario.throttled_container:
        values["throttled_ratio"] = 0.5 * is_slow
    if scenario.has_pressure:
        values["cpu_pressure"] = rng.uniform(0.005, 0.01, _MINUTES) + 0.35 * is_slow * (scenario.cause == "waiting")
    return values


def measure_throttling(scenario: Scenario, pod: str, period: object) -> dict[str, Throttling]:
    """Stand in for the query of the throttling by container."""
    victim = next_pod(build_manifests(scenario.victim), scenario.victim)
    inherited = amount_of(victim["spec"], "limits")
    limits = {name: amount_of(each, "limits") or inherited for name, each in containers_of(victim).items()}
    return {
        name: Throttling(0.7 * (name == scenario.throttled_container), limit)
        for name, limit in limits.items()
        if limit
    }


def _draw_traits(rng: random.Random, app: App, kinds: Sequence[str]) -> App:
    def sometimes(probability: float, *values: Any, otherwise: Any = "") -> Any:
        return rng.choice(values) if rng.random() < probability else otherwise

    kind = sometimes(0.35, *kinds, otherwise="Deployment")
    app = replace(
        app,
        kind=kind,
        manager=sometimes(0.45, "helm", "argo", "flux", "operator", "unknown"),
        is_pinned=rng.random() < 0.4,
        reads_request=rng.random() < 0.15,
        recreates=kind == "Deployment" and rng.random() < 0.15,
        has_deadline=kind == "CronJob" and rng.random() < 0.5,
    )
    if not app.request:
        return app
    app = replace(app, sidecar=sometimes(0.3, "ordinary", "native", "injected"))
    if kind != "CronJob":
        scaler = sometimes(0.35, "cpu", "container-cpu", "keda-cpu", "keda-queue")
        app = replace(app, scaler=scaler, budget=sometimes(0.3, 0, 1, otherwise=None))
    if rng.random() < 0.2:
        return replace(app, is_guaranteed=True, request=max(app.request, app.cores))
    if rng.random() < 0.2:
        return replace(app, admitted_request=app.request, request=app.request / 2, has_vpa=rng.random() < 0.7)
    return replace(app, has_pod_resources=app.scaler != "container-cpu" and rng.random() < 0.15)


def draw_scenario(seed: int) -> Scenario:
    """Combine the traits at random."""
    rng = random.Random(seed)
    cause = rng.choice(["waiting"] * 6 + ["caches", "hyper-threads", "disk", "limit", "sidecar-limit", "slow-node"])
    nodes = rng.randint(3, 6)
    node_cores = rng.choice([16, 32, 64])
    victim = web(nodes=tuple(range(rng.randint(1, nodes))), request=rng.choice([0, 0.25, 0.5, 1, 1]))
    if "limit" in cause or (victim.request and rng.random() < 0.2):
        victim = replace(victim, request=0.5, limit=1)
    victim = _draw_traits(rng, victim, ["StatefulSet", "Rollout"])
    if cause == "sidecar-limit":
        victim = replace(victim, sidecar=rng.choice(["ordinary", "native", "injected"]))
    aggressor = worker(
        namespace=rng.choice(["batch", "batch", "shop", "kube-system"]),
        nodes=tuple(range(rng.choice([1, 2, nodes]))),
        request=node_cores * rng.choice([1 / 32, 1 / 4, 1 / 2]),
        cores=0.5 if cause == "disk" else node_cores * 5 / 8,
        priority=rng.choice(["", *PRIORITIES]),
        consents=rng.random() < 0.3,
        has_port=rng.random() < 0.3,
    )
    second_victim = None
    if "limit" not in cause and rng.random() < 0.3:
        second_victim = _draw_traits(rng, web(name="cart", nodes=(0, 2), request=0.5), ["StatefulSet"])
    unreadable = ["horizontalpodautoscalers", "verticalpodautoscalers", "poddisruptionbudgets", "nodes"]
    return Scenario(
        victim,
        _draw_traits(rng, aggressor, ["StatefulSet", "CronJob", "Rollout"]),
        cause,
        second_victim,
        nodes,
        node_cores,
        idle_cores=node_cores * rng.choice([0.02, 0.02, 19 / 64]),
        has_pressure=rng.random() < 0.4,
        has_karpenter=rng.random() < 0.2,
        unreadable=rng.choice(unreadable + [""] * 16),
    )
