"""Two replicas of the product's webhook in a simulated cluster, in mode prefer with the default settings.

The model and the usual usage are those of the first day. The nodes' usage is read every five minutes, a minute late.
The pods of one minute are a burst: the replicas admit them in turn, and see neither a binding nor each other's pods.
"""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any, Final, cast

import msgspec
import numpy as np
import pyarrow as pa

from benchmarks.gain.advisor import PREFERRED, Model, describe_workload, read_terms
from benchmarks.gain.world import DAY, NODES, ZONES, Run, Steering, World
from colocation_advisor._training import CLUSTER
from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.state.snapshot_loader import StateLoader
from colocation_advisor.server.webhook.admission_review import AdmissionRequest, GroupVersionKind
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from featurestore.snapshot import TABLES, Snapshot
from featurestore.store.engine.database import staging_connection
from featurestore.store.reads.cpu_usage import read_cpu_usage
from pipeline.objects import pod_from_mapping
from pipeline.records import KubeContext, Node, Pod
from rules.affinity.node_selector_matching import term_mask
from rules.view.policy_settings import Policy
from rules.view.updates import Changes, apply_changes
from rules.view.view import View, build_view, index_snapshot
from testbed.fakes import plan_clusters
from testbed.simulation.independent.clustersim import START_MS

_COLLECTION_MINUTES: Final = 5
_WEBHOOK_REPLICAS: Final = 2
_REVISION_LABEL: Final = "pod-template-hash"


def _to_time(minute: int) -> datetime:
    return datetime.fromtimestamp(START_MS / 1000, UTC) + timedelta(minutes=minute)


def publish(world: World, model: Model) -> Snapshot:
    """Return the model's snapshot with the workloads' selectors, and with the usage at the end of the first day."""
    selectors = []
    for name in world.names:
        selector = {"matchLabels": {"app": name.split("/")[2]}}
        selectors.append({"cluster": CLUSTER, "workload": name, "selector": json.dumps(selector)})
    with staging_connection(threads=1) as con:
        con.register("windows", model.windows.append_column("cluster", pa.repeat(CLUSTER, len(model.windows))))
        tables = {name: table.cast(TABLES[name]) for name, table in read_cpu_usage(con, _to_time(DAY)).items()}
    tables["selectors"] = pa.Table.from_pylist(selectors, TABLES["selectors"])
    return replace(model.snapshot, tables={**model.snapshot.tables, **tables})


def describe_pod(run: Run, replica: int, minute: int) -> dict[str, Any]:
    """Return the manifest of a pod that is created in a minute."""
    number = run.world.owner[replica]
    pod = describe_workload(run, number, [""])[1]
    del pod["spec"]["nodeName"]
    if "/deployment/" in run.world.names[number]:
        revision = np.searchsorted(run.world.workloads[number].rollouts, minute, "right")
        pod["metadata"]["labels"][_REVISION_LABEL] = str(revision)
    return pod


class Webhook:
    """See `benchmarks.gain.world.Placer`.

    Attributes:
        affinities: The affinity of each replica's newest pod.
    """

    def __init__(self, snapshot: Snapshot, run: Run) -> None:
        self._run = run
        self._index = index_snapshot(snapshot, CLUSTER)
        self._current = SimpleNamespace(view=None)
        state = cast(StateLoader[View], SimpleNamespace(current=self._current, cluster=CLUSTER))
        advisor = Advisor(state, Policy(mode="prefer"), deadline=np.inf)
        self._deciders = [Decider(advisor, AssumedPods()) for _ in range(_WEBHOOK_REPLICAS)]
        self._admissions = 0
        self._collected = -1
        self._names: list[str] = []
        self._positions: list[int] = []
        self._nodes: list[Node] = []
        self._pods: dict[tuple[int, int, int], Pod] = {}
        self.affinities: dict[int, dict[str, Any]] = {}

    def admit(self, replicas: list[int], minute: int) -> None:
        """Send each new pod to a replica of the webhook."""
        if replicas:
            self._update_view(minute)
        for replica in replicas:
            self._admissions += 1
            pod = describe_pod(self._run, replica, minute)
            review = AdmissionRequest(
                uid=str(self._admissions),
                kind=GroupVersionKind("Pod"),
                namespace=pod["metadata"]["namespace"],
                object=msgspec.Raw(msgspec.json.encode(pod)),
            )
            decider = self._deciders[self._admissions % _WEBHOOK_REPLICAS]
            patch = json.loads(decider.decide(review, _to_time(minute), dry_run=False).patch or "[]")
            self.affinities[replica] = next((each["value"] for each in patch if each["path"] == "/spec/affinity"), {})

    def steer(self, replica: int, minute: int) -> Steering:
        """Translate the pod's affinity."""
        run = self._run
        number = run.world.owner[replica]
        affinity = self.affinities[replica]
        preference = np.zeros(NODES)
        for term in affinity.get("nodeAffinity", {}).get(PREFERRED, ()):
            preference += term["weight"] * term_mask(self._current.view.nodes, term["preference"])[self._positions]
        avoids = np.zeros(len(run.count))
        repulsion = np.zeros(NODES)
        zone = np.arange(NODES) % ZONES
        for other, weight, key in read_terms(run.world, affinity):
            if other != number:
                avoids[other] += weight
                continue
            replicas = run.spread[number]
            if key == plan_clusters.ZONE:
                replicas = np.bincount(zone, replicas)[zone]
            repulsion += 2 * weight * replicas  # The terms of the running replicas count too.
        return Steering(avoids if avoids.any() else None, repulsion, preference)

    def _update_view(self, minute: int) -> None:
        run = self._run
        names = [f"node-{machine}" for machine in run.world.machine[:NODES, minute]]
        has_new_nodes = names != self._names
        if has_new_nodes:
            self._names = names
            self._nodes = self._describe_nodes(minute)
        previous = self._pods
        running = np.flatnonzero(run.node >= 0)
        keys = zip(running.tolist(), run.node[running].tolist(), run.born[running].tolist(), strict=True)
        self._pods = {key: previous.get(key) or self._bind(*key) for key in keys}
        collected = minute - minute % _COLLECTION_MINUTES
        if collected != self._collected:
            tables = {**self._index.tables, "node_cpu": self._measure(collected - 1)}
            self._index = replace(self._index, created=_to_time(collected), tables=tables)
        if has_new_nodes or collected != self._collected:
            view = build_view(self._index, _to_time(minute), nodes=self._nodes, pods=list(self._pods.values()))
        else:
            added = tuple(pod for key, pod in self._pods.items() if key not in previous)
            removed = tuple(pod for key, pod in previous.items() if key not in self._pods)
            view = apply_changes(self._current.view, _to_time(minute), Changes(added=added, removed=removed))
        self._collected = collected
        self._current.view = view
        self._positions = [view.nodes.index[name] for name in names]

    def _describe_nodes(self, minute: int) -> list[Node]:
        world = self._run.world
        sizes = {name: f"{cores:.0f}" for name, cores in zip(self._names, world.cores, strict=True)}
        zones = {name: f"zone-{number % ZONES}" for number, name in enumerate(self._names)}
        objects = plan_clusters.build_nodes(sizes, zones, max_pods=world.max_pods)
        types = dict(zip(self._names, world.machines["type"][world.machine[:NODES, minute]], strict=True))
        nodes = plan_clusters.read_state(objects, KubeContext("sim")).nodes
        return [msgspec.structs.replace(node, node_type=types[node.name]) for node in nodes]

    def _bind(self, replica: int, node: int, born: int) -> Pod:
        record = pod_from_mapping(describe_pod(self._run, replica, born))
        return msgspec.structs.replace(record, node=self._names[node], created=_to_time(born))

    def _measure(self, until: int) -> pa.Table:
        """Return the table ``node_cpu`` for one window. A pod that ran for a part of it counts with its usage."""
        world = self._run.world
        rows = self._run.measure_usage(np.arange(until - _COLLECTION_MINUTES, until))
        machine = world.machine[rows["node"], rows["minute"]]
        cells, cell = np.unique(machine * len(world.with_agents) + rows["workload"], return_inverse=True)
        machines, workloads = np.divmod(cells, len(world.with_agents))
        _, first = np.unique((cell * 4096 + rows["replica"] + 1) * 8192 + rows["born"] + 99, return_index=True)
        columns = {
            "cluster": pa.repeat(CLUSTER, len(cells)),
            "node": [f"node-{number}" for number in machines.tolist()],
            "workload": [world.with_agents[number].name for number in workloads.tolist()],
            "pods": np.bincount(cell[first]).astype(float),
            "cpu_cores": np.bincount(cell, rows["cpu"]) / _COLLECTION_MINUTES,
            "measured_at": pa.repeat(_to_time(until), len(cells)),
        }
        return pa.table(columns)
