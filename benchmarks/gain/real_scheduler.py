"""The webhook's gain in one simulated cluster whose pods a real kube-scheduler binds, one at a time.

The nodes are fake, and latency is simulated. The benchmark starts its own control plane.
"""

import json
import re
import time
from functools import partial
from typing import Any, Final

import numpy as np

from benchmarks.gain import score, webhook
from benchmarks.gain.world import AGENT_REQUESTS, NODES, ZONES, Change, Run, Steering, World
from benchmarks.placement.cluster import NAMESPACE, PODS, Cluster, start_cluster
from benchmarks.reporting import Figure
from featurestore.snapshot import Snapshot
from testbed.fakes.plan_clusters import HOSTNAME, ZONE

_CASE: Final = "kube-hot-13301"
_MAX_DIFFERENCE: Final = 0.08
_BINDING_TIMEOUT_S: Final = 60.0


def run(scale: float) -> list[Figure]:
    """Play the two days with each scheduler, with and without the webhook."""
    world = World(_CASE)
    snapshot = webhook.publish(world, score.train(_CASE, world.history))
    advised = world.measure(Change(placer=partial(webhook.Webhook, snapshot)), draws=1)
    simulated = 1 - advised.lost_h / world.measure(Change()).lost_h
    lost_h = []
    for model in (None, snapshot):
        with start_cluster() as kubeconfig:
            placer = partial(_RealScheduler, Cluster(kubeconfig), model)
            lost_h.append(world.measure(Change(placer=placer), draws=1).lost_h)
    real = 1 - lost_h[1] / lost_h[0]
    is_close = bool(abs(real - simulated) <= _MAX_DIFFERENCE)
    name = f"share of the lost time won back in {_CASE}"
    goal = f"within {_MAX_DIFFERENCE} of the baseline"
    return [Figure(name, real, "", simulated, goal=goal, met=is_close, note="baseline: the simulated scheduler")]


class _RealScheduler:
    """Mirrors a run in a cluster, in one namespace. A replaced node keeps its name there."""

    def __init__(self, cluster: Cluster, snapshot: Snapshot | None, run: Run) -> None:
        self._cluster = cluster
        self._run = run
        self._webhook = None if snapshot is None else webhook.Webhook(snapshot, run)
        self._owners: set[str] = set()
        #: The replica and the minute of creation of each pod in the cluster.
        self._pods: set[tuple[int, int]] = set()
        for node, cores in enumerate(run.cores):
            name = f"n{node}"
            cluster.create_nodes({name: {HOSTNAME: name, ZONE: f"zone-{node % ZONES}"}}, cpu=f"{cores:.0f}")
            agents = {"name": "agents", "image": "agents", "resources": {"requests": {"cpu": str(AGENT_REQUESTS)}}}
            cluster.create(PODS, {"metadata": {"name": name}, "spec": {"containers": [agents], "nodeName": name}})

    def admit(self, replicas: list[int], minute: int) -> None:
        if self._webhook:
            self._webhook.admit(replicas, minute)

    def steer(self, replica: int, minute: int) -> Steering:
        run = self._run
        self._mirror()
        if (run.requested + run.request[run.world.owner[replica]] > run.cores - 0.01).all():
            return Steering()  # The simulation starts a Pending pod anyway.
        path = self._create(replica, minute, {"affinity": self._translate_affinity(replica, minute)})
        deadline = time.monotonic() + _BINDING_TIMEOUT_S
        while not (node := self._cluster.call("GET", path)["spec"].get("nodeName")):
            if time.monotonic() > deadline:
                raise RuntimeError(f"{path} was not bound in time")
            time.sleep(0.005)
        return Steering(node=int(node[1:]))

    def _translate_affinity(self, replica: int, minute: int) -> Any:
        machines = self._run.world.machine[:NODES, minute].tolist()
        text = json.dumps(self._webhook.affinities[replica] if self._webhook else {})
        return json.loads(re.sub(r"node-(\d+)", lambda match: f"n{machines.index(int(match[1]))}", text))

    def _mirror(self) -> None:
        """Delete the pods that have stopped, and create those that the simulation has placed itself."""
        run = self._run
        replicas = np.flatnonzero(run.node >= 0)
        running = set(zip(replicas.tolist(), run.born[replicas].tolist(), strict=True))
        for replica, born in self._pods - running:
            self._cluster.delete(f"{PODS}/p{replica}-{born}")
        self._pods &= running
        for replica, born in running - self._pods:
            self._create(replica, born, {"nodeName": f"n{run.node[replica]}"})

    def _create(self, replica: int, born: int, fields: dict[str, Any]) -> str:
        pod = webhook.describe_pod(self._run, replica, born)
        labels = pod["metadata"]["labels"]
        pod["spec"]["containers"][0]["image"] = "app"
        metadata = {"name": f"p{replica}-{born}", "labels": labels}
        if not self._run.world.is_job[self._run.world.owner[replica]]:
            owner = self._create_owner(labels, pod["spec"])
            reference = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": owner}
            metadata["ownerReferences"] = [reference | {"controller": True}]
        self._cluster.create(PODS, {"metadata": metadata, "spec": pod["spec"] | fields})
        self._pods.add((replica, born))
        return f"{PODS}/{metadata['name']}"

    def _create_owner(self, labels: dict[str, str], spec: dict[str, Any]) -> str:
        """Return the name of a ReplicaSet, whose selector the scheduler's default spreading needs."""
        name = "-".join(labels.values())
        if name not in self._owners:
            self._owners.add(name)
            body = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}}
            path = f"/apis/apps/v1/namespaces/{NAMESPACE}/replicasets"
            self._cluster.create(path, {"metadata": {"name": name}, "spec": body})
        return name
