"""Random small clusters and pods on a real API server, which use every default filter plugin of the scheduler."""

import json
import random
from collections.abc import Callable
from typing import Any

from pipeline.objects import node_from_mapping, pod_from_mapping
from testbed.fakes.scenarios import Scenario, critical_action, make_workflow
from testbed.programs.cluster import MERGE, NODES, PODS, STRATEGIC, Cluster
from tests.support.scheduler_oracle import REQUIRED

Json = dict[str, Any]
HOST, ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"
DEVICES = "/apis/resource.k8s.io/v1"
TAINT = {"key": "dedicated", "value": "batch", "effect": "NoSchedule"}

#: Strict functions get required terms against the aggressors. The last one also declares that it needs an SSD.
VICTIMS, AGGRESSORS = ("hello", "greet", "store"), ("train", "crunch")


def container(cpu: str, section: str = "requests", name: str = "c", **fields: Any) -> Json:
    return {"name": name, "image": "x", "resources": {section: {"cpu": cpu}}, **fields}


class GeneratedCluster:
    """A few nearly full nodes with running pods, a local volume, a device and a runtime class."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster, self.random = cluster, random.Random(seed)
        self.name = f"{cluster.prefix}-{seed}"
        self._count = 0
        self.nodes = [self._create_node(f"{seed}-n{number}") for number in range(self.random.randint(3, 6))]
        aggressor_nodes = self.random.sample(self.nodes, self.random.randint(1, len(self.nodes) - 1))
        for node in self.nodes:
            self._populate(node, node in aggressor_nodes)
        self._create_volume(self.random.choice(self.nodes))
        self._create_device(self.random.choice(self.nodes))
        runtime = {"handler": "vm", "overhead": {"podFixed": {"cpu": "500m"}}}
        runtime |= {"scheduling": {"nodeSelector": {ZONE: f"{self.name}-z0"}}}
        cluster.create("/apis/node.k8s.io/v1/runtimeclasses", {"metadata": {"name": self.name}, **runtime})

    def scenario(self) -> Scenario:
        """Return the cluster's present nodes and pods, with a model in which each aggressor slows each victim."""
        nodes, pods = (
            self.cluster.call("GET", f"{path}?labelSelector=test%3D{self.name}")[1]["items"] for path in (NODES, PODS)
        )
        actions = [critical_action(name) for name in VICTIMS]
        actions[-1]["extraResources"] = {"disktype": "ssd"}
        return Scenario(
            [node_from_mapping(node) for node in nodes],
            pods=[pod_from_mapping(pod) for pod in pods],
            slowdowns={(f"guest/{victim}", f"guest/{other}"): 0.8 for victim in VICTIMS for other in AGGRESSORS},
            workflows=[make_workflow(*actions)],
        )

    def new_pod(self) -> tuple[Json, Json]:
        """Return a random pod, and the node labels that its workflow requires."""
        action = self.random.choice((*VICTIMS, *VICTIMS, *AGGRESSORS))
        pod = self._pod(action, {"containers": [container(self._cpu())]})
        if action in VICTIMS:
            pod["metadata"]["annotations"] = {"workflow": "w", "colocation.internal/action": action}
        modelled, others = self._features()
        chosen = self.random.sample(modelled, self.random.randint(0, 2))
        chosen += self.random.sample(others, self.random.choice((0, 0, 0, 1, 2)))
        for feature in chosen:
            pod["spec"] |= feature()
        return pod, {"disktype": "ssd"} if action == VICTIMS[-1] else {}

    def _features(self) -> tuple[list[Callable[[], Json]], list[Callable[[], Json]]]:
        """Return generators of spec fields: those that the advisor models, and the others."""
        choose, cpu = self.random.choice, self._cpu
        selector = {"matchLabels": {"test": self.name, "tier": choose(("a", "b"))}}
        term = {"labelSelector": selector, "topologyKey": choose((HOST, ZONE))}
        zone = {"key": ZONE, "operator": choose(("In", "NotIn")), "values": [f"{self.name}-z{choose((0, 1))}"]}
        port = {"containerPort": 8080}
        modelled: list[Callable[[], Json]] = [
            lambda: {"tolerations": [choose((TAINT, {"operator": "Exists"}))]},
            lambda: {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [zone]}]}}}},
            lambda: {"containers": [container(cpu(), "limits"), container(cpu(), name="d")]},
            lambda: {
                "initContainers": [container(cpu(), name="s", restartPolicy="Always"), container("1", name="i")]
            },
            lambda: {
                "containers": [{"name": "c", "image": "x"}],
                "resources": {choose(("requests", "limits")): {"cpu": "2500m"}},
            },
            lambda: {"containers": [{"name": "c", "image": "x", "resources": {"limits": {"example.com/fpga": "1"}}}]},
            lambda: {"volumes": [{"name": "scratch", "emptyDir": {}}]},
        ]
        others: list[Callable[[], Json]] = [
            lambda: {"containers": [container("100m", ports=[{**port, "hostPort": 8080}])]},
            lambda: {"containers": [container("100m", ports=[port])], "hostNetwork": True},
            lambda: {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": self.name}}]},
            lambda: {"volumes": [self._exclusive_disk()]},
            lambda: {"resourceClaims": [{"name": "device", "resourceClaimName": self.name}]},
            lambda: {"runtimeClassName": self.name},
            lambda: {"affinity": {choose(("podAffinity", "podAntiAffinity")): {REQUIRED: [term]}}},
            lambda: {"topologySpreadConstraints": [{**term, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]},
        ]
        return modelled, others

    def _cpu(self) -> str:
        return self.random.choice(("100m", "100m", "500m", "1"))

    def _exclusive_disk(self) -> Json:
        return {
            "name": "disk",
            "iscsi": {"targetPortal": "10.0.0.1:3260", "iqn": "iqn.2001-04.com.example:a", "lun": 0},
        }

    def _pod(self, action: str, spec: Json, *, initialised: bool = False) -> Json:
        """Return a pod named as OpenWhisk does. It adds the function's labels only after scheduling."""
        self._count += 1
        labels = {"test": self.name, "tier": self.random.choice(("a", "b"))}
        if initialised:
            labels |= {"openwhisk/namespace": "guest", "openwhisk/action": action}
        name = f"wsk{self.name}-{self._count}-guest-{action}"
        common = {"terminationGracePeriodSeconds": 0, "nodeSelector": {"test": self.name}}
        metadata = {"name": name, "namespace": "default", "labels": labels}
        return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {**common, **spec}}

    def _create_node(self, name: str) -> str:
        chance = self.random.random
        labels = {"test": self.name, ZONE: f"{self.name}-z{self.random.randint(0, 1)}"}
        node = self.cluster.node_with(
            name,
            labels | ({"disktype": "ssd"} if chance() < 0.6 else {}),
            cpu=self.random.choice(("2", "3", "4")),
            taints=[TAINT] if chance() < 0.15 else [],
            extended={"example.com/fpga": "1"} if chance() < 0.5 else {},
        )
        if chance() < 0.1:
            self.cluster.call("PATCH", f"{NODES}/{node}", {"spec": {"unschedulable": True}}, MERGE)
        return node

    def _populate(self, node: str, with_aggressor: bool) -> None:
        """Bind pods to a node. Most obstacles are on the nodes without an aggressor, to which our terms point."""
        chance = 0.1 if with_aggressor else 0.4

        def bind(action: str, spec: Json) -> str:
            pod = self._pod(action, {"containers": [container("100m")], **spec, "nodeName": node}, initialised=True)
            return str(self.cluster.create(PODS, pod)["metadata"]["name"])

        if with_aggressor:
            bind(self.random.choice(AGGRESSORS), {})
        if self.random.random() < 2 * chance:
            ports = [{"containerPort": 8080, "hostPort": 8080}]
            bind("ingress", {"containers": [container("100m", ports=ports)], "volumes": [self._exclusive_disk()]})
        if self.random.random() < chance:
            term = {"labelSelector": {"matchLabels": {"tier": "a"}}, "topologyKey": HOST}
            bind("loner", {"affinity": {"podAntiAffinity": {REQUIRED: [term]}}})
        if self.random.random() < chance:  # A resize down that has not happened yet, or one up that never will.
            infeasible = self.random.random() < 0.5
            name = bind("resized", {"containers": [container("64" if infeasible else "100m")]})
            held = {"cpu": "1500m"}
            reported = {"name": "c", "image": "x", "imageID": "", "ready": True, "restartCount": 0}
            status = {
                "containerStatuses": [{**reported, "allocatedResources": held, "resources": {"requests": held}}],
                "conditions": [{"type": "PodResizePending", "status": "True", "reason": "Infeasible"}] * infeasible,
            }
            code, response = self.cluster.call("PATCH", f"{PODS}/{name}/status", {"status": status}, STRATEGIC)
            assert code == 200, response

    def _create_volume(self, node: str) -> None:
        on_node = {"matchExpressions": [{"key": HOST, "operator": "In", "values": [node]}]}
        common = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
        volume = {"capacity": {"storage": "1Gi"}, "local": {"path": "/data"}}
        volume_spec = {**common, **volume, "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}}}
        self.cluster.create("/api/v1/persistentvolumes", {"metadata": {"name": self.name}, "spec": volume_spec})
        claim = {
            "metadata": {"name": self.name, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {**common, "volumeName": self.name, "resources": {"requests": {"storage": "1Gi"}}},
        }
        self.cluster.create("/api/v1/namespaces/default/persistentvolumeclaims", claim)

    def _create_device(self, node: str) -> None:
        driver, metadata = f"{self.name}.example.com", {"name": self.name}
        selectors = [{"cel": {"expression": f"device.driver == {json.dumps(driver)}"}}]
        pool = {"name": node, "generation": 1, "resourceSliceCount": 1}
        for path, spec in (
            ("deviceclasses", {"selectors": selectors}),
            ("resourceslices", {"driver": driver, "nodeName": node, "pool": pool, "devices": [{"name": "d"}]}),
            (
                "namespaces/default/resourceclaims",
                {"devices": {"requests": [{"name": "d", "exactly": {"deviceClassName": self.name}}]}},
            ),
        ):
            self.cluster.create(f"{DEVICES}/{path}", {"metadata": metadata, "spec": spec})
