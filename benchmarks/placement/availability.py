"""Count the services that a real kube-scheduler puts on one node or in one zone, with and without the webhook.

Each random cluster has 2 to 9 fake nodes in 1 to 3 zones, with unequal requests and loads. Its services have 2 to 10
replicas and different owners. Some slow each other, some are exempt from advice, and some are new functions.
Two replicas of the webhook take turns, and see only the pods that are bound. The benchmark starts its own control
plane. It also counts the new pods that land on a culprit's node.
"""

import json
import math
from collections.abc import Iterator
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, cast

import jsonpatch
import numpy as np

from benchmarks.placement.cluster import NAMESPACE, PODS, ROUND_LABEL, Cluster, start_cluster
from benchmarks.reporting import Figure
from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.state.snapshot_loader import StateLoader
from colocation_advisor.server.webhook.admission_review import decode_review
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from featurestore.records.subjects import PLATFORM_LABELS
from pipeline.objects import pod_from_mapping
from pipeline.objects.workloads import KNATIVE_SERVICE_LABEL
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.replica_spreading import ZONE
from rules.framework.function_identity import OPENWHISK_POD_LABEL
from rules.view.policy_settings import Policy
from rules.view.view import View, load_view
from testbed.fakes import scenarios
from testbed.fakes.admission_reviews import encode_json, review
from testbed.programs.waiting import wait_until

#: Never develop with these seeds.
_SEEDS: Final = range(14_301, 14_341)
_SERVICES: Final = 6
_CORES: Final = 16
_OWNERS: Final = ("ReplicaSet", "ReplicaSet", "Broker")
_HASH: Final = "5d9c7b"
_CULPRIT: Final = f"{NAMESPACE}/service/transcode"
_NEW_FUNCTIONS: Final = 20
#: The label that marks a function's pod on each platform. OpenWhisk's pods have no owner.
_PLATFORMS: Final = {"OpenWhisk": OPENWHISK_POD_LABEL, "Knative": KNATIVE_SERVICE_LABEL, "OpenFaaS": "faas_function"}

Json = dict[str, Any]


class _Service(NamedTuple):
    name: str
    owner: str
    replicas: int
    has_service: bool
    is_burst: bool
    is_exempt: bool
    request: float
    cores: float
    #: The label by which a platform marks it as a function, which then has no history.
    function_label: str = ""

    @property
    def workload(self) -> str:
        return f"{NAMESPACE}/{'deployment' if self.owner == 'ReplicaSet' else self.owner.lower()}/{self.name}"

    @property
    def labels(self) -> dict[str, str]:
        labels = {"app": self.name} | ({self.function_label: self.name} if self.function_label else {})
        return labels | ({"pod-template-hash": _HASH} if self.owner == "ReplicaSet" else {})

    @property
    def owner_name(self) -> str:
        return f"{self.name}-{_HASH}" if self.owner == "ReplicaSet" else self.name


def run(scale: float) -> list[Figure]:
    """Deploy the services of each cluster with and without advice."""
    plain = advised = services = 0
    with start_cluster() as kubeconfig:
        for seed in _SEEDS[: max(round(scale * len(_SEEDS)), 1)]:
            cluster = Cluster(kubeconfig)
            without, with_advice = (_count_gathered(*arm) for arm in _deploy_both(cluster, seed))
            cluster.clean()
            print(seed, without, with_advice, flush=True)
            plain += without
            advised += with_advice
            services += _SERVICES
        beside = _scale_victim(Cluster(kubeconfig))
        of_functions = {name: _start_functions(Cluster(kubeconfig), label) for name, label in _PLATFORMS.items()}
    excess = (advised - plain) / services
    return [
        Figure(
            "further share of services with all replicas on one node, or in one of several zones",
            excess,
            "",
            goal="<= 0.01",
            met=excess <= 0.01,
            note=f"of {services} services, {advised} with advice and {plain} without",
        ),
        Figure(
            "of a victim's 64 new pods on eight nodes, those on the three with its culprit",
            beside[1],
            "pods",
            beside[0],
            goal="<= 20",
            met=beside[1] <= 20,
            note="baseline: without advice",
        ),
        *(
            Figure(
                f"of {_NEW_FUNCTIONS} new sensitive {name} functions on 12 nodes, those on the four with a culprit",
                with_advice,
                "pods",
                without,
                goal="at most half",
                met=with_advice <= without / 2,
                note="baseline: without advice",
            )
            for name, (without, with_advice) in of_functions.items()
        ),
    ]


def _count_gathered(zones: dict[str, str], placed: list[list[str]]) -> int:
    domains = zones if len(set(zones.values())) > 1 else {name: name for name in zones}
    return sum(len({domains[node] for node in nodes}) == 1 for nodes in placed)


def _deploy_both(cluster: Cluster, seed: int) -> Iterator[tuple[dict[str, str], list[list[str]]]]:
    rng = np.random.default_rng(seed)
    n_zones = rng.integers(1, 4)
    zones = {f"s{seed}-n{number}": f"zone-{number % n_zones}" for number in range(rng.integers(2, 10))}
    requested = _CORES * rng.uniform(0.05, rng.uniform(0.1, 0.7), len(zones))
    services = [
        _Service(
            name=f"s{seed}-app{number}",
            owner=str(rng.choice(_OWNERS)),
            replicas=int(rng.choice([2, 2, 2, 3, 3, 4, 6, 10])),
            has_service=rng.random() < 0.7,
            is_burst=rng.random() < 0.5,
            is_exempt=rng.random() < 0.2,
            request=rng.uniform(0.05, 0.25),
            cores=rng.uniform(0.05, 1.0),
        )
        for number in range(_SERVICES)
    ]
    for number, label in zip((2, 5), PLATFORM_LABELS, strict=True):
        if services[number].owner == "ReplicaSet":
            services[number] = services[number]._replace(function_label=label)
    pairs = [rng.choice(_SERVICES, 2, replace=False) for _ in range(rng.integers(4))]
    pairs = [pair for pair in pairs if not any(services[number].function_label for number in pair)]
    slowdowns = {(services[a].workload, services[b].workload): rng.uniform(0.2, 2.0) for a, b in pairs}
    world = _World(cluster, zones, requested.tolist(), (_CORES * rng.uniform(0, 0.9, len(zones))).tolist(), services)
    world.scenario.slowdowns |= slowdowns
    for is_advised in (False, True):
        world.place_culprits(list(zones)[::3])
        yield zones, [world.deploy(service, is_advised=is_advised) for service in services]
        cluster.delete_round("replica")


def _scale_victim(cluster: Cluster) -> list[int]:
    """Return the victim's pods beside its culprit, without and with advice."""
    zones = {f"n{number}": f"zone-{number % 3}" for number in range(8)}
    culprit = _Service("culprit", "ReplicaSet", 3, True, False, False, 0.1, 1.0)
    victim = _Service("victim", "ReplicaSet", 64, True, True, False, 0.1, 0.1)
    world = _World(cluster, zones, [1.0] * len(zones), [2.0] * len(zones), [culprit, victim])
    world.scenario.slowdowns[victim.workload, culprit.workload] = 0.8
    counts = []
    for is_advised in (False, True):
        culprit_nodes = world.deploy(culprit, is_advised=is_advised)
        counts.append(sum(node in culprit_nodes for node in world.deploy(victim, is_advised=is_advised)))
        cluster.delete_round("replica")
    cluster.clean()
    return counts


def _start_functions(cluster: Cluster, label: str) -> list[int]:
    """Return the first pods of one platform's functions that land on a culprit's node, without and with advice."""
    zones = {f"n{number}": f"zone-{number // 4}" for number in range(12)}
    owner = "" if label == OPENWHISK_POD_LABEL else "ReplicaSet"
    functions = [
        _Service(f"preview{number}", owner, 1, bool(owner), False, False, 0.1, 0.1, label)
        for number in range(_NEW_FUNCTIONS)
    ]
    # With the culprit's request, all nodes look the same to the scheduler.
    culprit_nodes = list(zones)[::3]
    requested = [0.9 if name in culprit_nodes else 1.0 for name in zones]
    world = _World(cluster, zones, requested, [2.0] * len(zones), functions, has_openwhisk=not owner)
    counts = []
    for is_advised in (False, True):
        world.place_culprits(culprit_nodes)
        nodes = [node for function in functions for node in world.deploy(function, is_advised=is_advised)]
        counts.append(sum(node in culprit_nodes for node in nodes))
        cluster.delete_round("replica")
    cluster.clean()
    return counts


class _World:
    """The nodes and owners in the API server, and the product's view of them."""

    def __init__(
        self,
        cluster: Cluster,
        zones: dict[str, str],
        requested: list[float],
        used: list[float],
        services: list[_Service],
        *,
        has_openwhisk: bool = False,
    ) -> None:
        self._cluster = cluster
        cluster.create_nodes({name: {HOSTNAME: name, ZONE: zone} for name, zone in zones.items()}, cpu=str(_CORES))
        for name, cores in zip(zones, requested, strict=True):
            cluster.create(PODS, {"metadata": {"name": name}, "spec": _describe_spec(cores) | {"nodeName": name}})
        for service in services:
            self._create_owner(service)
        at = scenarios.NOW - timedelta(minutes=1)
        new = [f"{NAMESPACE}/{each.name}" for each in services if each.function_label]
        with_history = [service for service in services if not service.function_label]
        self._policy = Policy(mode="prefer", function_namespaces=(NAMESPACE,) if has_openwhisk else ())
        self.scenario = scenarios.Scenario(
            [
                scenarios.node(name, {ZONE: zone}, cpu=_CORES, memory=128 * scenarios.GIB)
                for name, zone in zones.items()
            ],
            services={(NAMESPACE, each.name): {"app": each.name} for each in services if each.has_service},
            selectors={
                service.workload: {"matchLabels": {"app": service.name}} if service.owner == "ReplicaSet" else None
                for service in with_history
            },
            summaries={name: {"interference_class": "sensitive", "class_source": "imported"} for name in new}
            | {_CULPRIT: {"interference_class": "noisy", "class_source": "measured", "slowdown_caused": 0.3}},
            tables={
                "subjects": [{"function": f"{NAMESPACE}/transcode", "workload": _CULPRIT, "is_current": True}],
                "functions": [
                    {"function": name, "node_type": "", "activations": 1000 * (name == _CULPRIT)}
                    for name in (*new, _CULPRIT)
                ],
                "workload_cpu": [
                    {"workload": service.workload, "cpu_cores": service.cores, "windows": 288}
                    for service in with_history
                ],
                "node_cpu": [
                    {"node": name, "workload": "", "pods": 0, "cpu_cores": cores, "measured_at": at}
                    for name, cores in zip(zones, used, strict=True)
                ],
            },
        )

    def _create_owner(self, service: _Service) -> None:
        if service.has_service:
            spec: Json = {"selector": {"app": service.name}, "clusterIP": "None"}
            self._cluster.create(
                f"/api/v1/namespaces/{NAMESPACE}/services", {"metadata": {"name": service.name}, "spec": spec}
            )
        if service.owner == "ReplicaSet":
            template = {"metadata": {"labels": service.labels}, "spec": _describe_spec(service.request)}
            spec = {"replicas": 0, "selector": {"matchLabels": service.labels}, "template": template}
            body = {"metadata": {"name": service.owner_name}, "spec": spec}
            self._cluster.create(f"/apis/apps/v1/namespaces/{NAMESPACE}/replicasets", body)

    def place_culprits(self, nodes: list[str]) -> None:
        """Run one pod of a noisy Knative function on each of the nodes."""
        labels = {KNATIVE_SERVICE_LABEL: "transcode", "app": "transcode", ROUND_LABEL: "replica"}
        for node in nodes:
            metadata = {"name": f"transcode-{node}", "labels": labels}
            self._cluster.create(PODS, {"metadata": metadata, "spec": _describe_spec(0.1) | {"nodeName": node}})

    def deploy(self, service: _Service, *, is_advised: bool) -> list[str]:
        """Create the replicas at once or one by one, and return their nodes."""
        size = service.replicas if service.is_burst else 1
        for first in range(0, service.replicas, size):
            pods = [_describe_pod(service, number) for number in range(first, first + size)]
            self._cluster.create_pods(self._admit(pods) if is_advised else pods)
            wait_until(lambda: all("nodeName" in pod["spec"] for pod in self._cluster.list_round("replica")))
        pods = self._cluster.list_round("replica")
        return [pod["spec"]["nodeName"] for pod in pods if pod["metadata"]["labels"]["app"] == service.name]

    def _admit(self, pods: list[Json]) -> list[Json]:
        self.scenario.pods = list(map(pod_from_mapping, self._cluster.call("GET", PODS)["items"]))
        view = load_view(
            self.scenario.snapshot(),
            "c1",
            scenarios.NOW,
            nodes=self.scenario.nodes,
            pods=self.scenario.pods,
            services=self.scenario.services,
            function_namespaces=self._policy.function_namespaces,
        )
        state = SimpleNamespace(current=SimpleNamespace(view=view), cluster="c1")
        advisor = Advisor(cast(StateLoader[View], state), self._policy, deadline=math.inf)
        deciders = [Decider(advisor, AssumedPods()) for _ in range(2)]
        admitted = []
        for number, pod in enumerate(pods):
            request = decode_review(
                encode_json(review(pod, uid=pod["metadata"]["name"], namespace=NAMESPACE))
            ).request
            assert request is not None
            patch = deciders[number % 2].decide(request, scenarios.NOW, dry_run=False).patch
            admitted.append(jsonpatch.apply_patch(pod, json.loads(patch or "[]")))
        return admitted


def _describe_spec(cores: float) -> Json:
    return {"containers": [{"name": "c", "image": "x", "resources": {"requests": {"cpu": f"{1000 * cores:.0f}m"}}}]}


def _describe_pod(service: _Service, number: int) -> Json:
    version = "apps/v1" if service.owner == "ReplicaSet" else "example.org/v1"
    owner = {"apiVersion": version, "kind": service.owner, "name": service.owner_name, "uid": "u", "controller": True}
    labels = (
        service.labels | {ROUND_LABEL: "replica"} | ({"colocation.internal/ignore": ""} if service.is_exempt else {})
    )
    metadata = {"name": f"{service.owner_name}-{number}", "labels": labels, "ownerReferences": [owner]}
    if not service.owner:
        metadata = {"name": f"wskowdev-invoker-00-{number}-{NAMESPACE}-{service.name}", "labels": labels}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": _describe_spec(service.request)}
