"""Small scenarios for the rules: nodes, running pods and the model's estimates."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pyarrow as pa

from featurestore.co_runner_hashes import hash_function
from featurestore.snapshot import TABLES, Snapshot
from pipeline.objects import pod_from_mapping, workflow_from_mapping
from pipeline.records import Node, Pod, Taint
from rules.framework.request import Request
from rules.recommend import Recommendation, recommend
from rules.request_builder import build_request
from rules.view.policy_settings import Mode, Policy
from rules.view.view import AssumedPod, View, load_view
from testbed.fakes.snapshots import EMPTY_TABLES, with_verdict

NOW = datetime(2024, 5, 6, 12, 0, tzinfo=UTC)
GIB = 2.0**30


def node(
    name: str,
    labels: Mapping[str, str] | None = None,
    *,
    kind: str = "t1",
    cpu: float = 8,
    memory: float = 16 * GIB,
    ready: bool = True,
    schedulable: bool = True,
    taints: Sequence[Taint] = (),
    **more: float,
) -> Node:
    """Return a Ready node without pods. Further keyword arguments are allocatable resources."""
    amounts = {"cpu": cpu, "memory": memory, "pods": 110.0, **more}
    return Node(
        name=name,
        uid=f"uid-{name}",
        node_type=kind,
        labels={"kubernetes.io/hostname": name, **(labels or {})},
        taints=tuple(taints),
        addresses={},
        conditions={"Ready": str(ready)},
        capacity=amounts,
        allocatable=amounts,
        schedulable=schedulable,
        ready=ready,
    )


def running_pod(
    function: str,
    where: str,
    number: int = 0,
    *,
    cpu: float = 0.0,
    memory: float = 0.0,
    age: timedelta = timedelta(hours=1),
) -> Pod:
    """Return a running pod of a function on a node, with OpenWhisk's labels."""
    namespace, _, action = function.rpartition("/")
    labels = {"openwhisk/action": action} | ({"openwhisk/namespace": namespace} if namespace else {})
    requests = {name: amount for name, amount in (("cpu", cpu), ("memory", memory)) if amount}
    return Pod(
        namespace="ow",
        name=f"{action.lower().replace('_', '')}-{where}-{number}",
        uid=f"{function}/{where}/{number}",
        node=where,
        phase="Running",
        labels=labels,
        annotations={},
        requests=requests,
        limits={},
        created=NOW - age,
    )


def replica(workload: str, spec: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return a new pod of the Deployment ``namespace/deployment/name``, which has the label ``app: name``."""
    namespace, _, name = workload.split("/")
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": f"{name}-5d9c7b", "uid": "u", "controller": True}
    labels = {"app": name, "pod-template-hash": "5d9c7b"}
    metadata = {
        "generateName": f"{name}-5d9c7b-",
        "namespace": namespace,
        "labels": labels,
        "ownerReferences": [owner],
    }
    return {"metadata": metadata, "spec": {"containers": [{"name": "main", "image": "x"}], **(spec or {})}}


def running_replica(workload: str, where: str, number: int = 0) -> Pod:
    """Return a running pod of a Deployment on a node. See `replica`."""
    record = pod_from_mapping(replica(workload))
    name = f"{record.name}{where}-{number}"
    return msgspec.structs.replace(record, name=name, uid=name, node=where, phase="Running")


@dataclass
class Scenario:
    """The content of a snapshot and of the watched cluster ``c1``."""

    nodes: list[Node]
    pods: list[Pod] = field(default_factory=list)
    slowdowns: dict[tuple[str, str], float | Mapping[str, Any]] = field(default_factory=dict)
    medians: dict[tuple[str, str], float] = field(default_factory=dict)  # (function, node type or node, or "") -> ms
    baselines: dict[tuple[str, str], float] = field(default_factory=dict)  # (function, node type) -> ms, of the fit
    co_runner_medians: dict[tuple[str, str, tuple[str, ...]], float] = field(
        default_factory=dict
    )  # and co-runners -> ms
    profiles: dict[str, str] = field(default_factory=dict)  # function -> dominant resource
    concurrency: dict[tuple[str, str], float] = field(default_factory=dict)  # (node, function) -> mean running
    mean_pods: dict[tuple[str, str], float] = field(default_factory=dict)  # (node, function) -> mean pods
    load: dict[str, float] = field(default_factory=dict)  # node -> used fraction of CPU
    workflows: list[Mapping[str, Any]] = field(default_factory=list)
    services: dict[tuple[str, str], Mapping[str, str]] = field(default_factory=dict)
    namespace_labels: Mapping[str, Mapping[str, str]] = field(default_factory=dict)  # namespace -> its labels
    functions: tuple[str, ...] = ()  # functions that have history but no other data
    selectors: Mapping[str, Mapping[str, Any] | None] = field(default_factory=dict)  # workload -> LabelSelector
    summaries: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)  # workload -> interference profile
    tables: Mapping[str, Sequence[Mapping[str, Any]]] = field(default_factory=dict)  # the rows of further tables
    assumed_pods: tuple[AssumedPod, ...] = ()
    age: timedelta = timedelta(minutes=5)

    def snapshot(self) -> Snapshot:
        functions = [
            _row("functions", function=name, node_type="", activations=100, source="measured",
                 p50_ms=self.medians.get((name, "")))
            | ({"dominant": self.profiles[name]} | _levels(self.profiles[name]) if name in self.profiles else {})
            for name in {
                *self.functions,
                *self.profiles,
                *(name for name, _ in self.medians),
                *(name for name, _, _ in self.co_runner_medians),
            }
        ]  # fmt: skip
        names = {candidate.name for candidate in self.nodes}
        tables: dict[str, list[dict[str, Any]]] = {
            "nodes": [self._node(candidate) for candidate in self.nodes],
            "functions": functions,
            "latencies": [
                _row("latencies", function=name, node_type="" if where in names else where,
                     node=where if where in names else "", activations=100, p50_ms=p50, p95_ms=2 * p50)
                for (name, where), p50 in self.medians.items()
            ],
            "baselines": [
                _row("baselines", function=name, node_type=kind, baseline_ms=alone)
                for (name, kind), alone in self.baselines.items()
            ],
            "co_runner_sets": [
                _row("co_runner_sets", function=name, node_type="" if where in names else where,
                     node=where if where in names else "", co_runner_set=_co_runner_hash(co_runners),
                     activations=100, p50_ms=p50)
                for (name, where, co_runners), p50 in self.co_runner_medians.items()
            ],
            "pairs": [
                _pair(victim, aggressor, fields if isinstance(fields, Mapping) else {"slowdown": fields})
                for (victim, aggressor), fields in self.slowdowns.items()
            ],
            "placements": [_placement(other_pod) for other_pod in self.pods],
            "concurrency": [
                _row("concurrency", node=where, function=name, running=mean, pods=self.mean_pods.get((where, name)))
                for (where, name), mean in self.concurrency.items()
            ],
            "workflows": [
                _row("workflows", namespace=read.namespace, workflow=read.name, document=_json(read))
                for read in map(workflow_from_mapping, self.workflows)
            ],
            "selectors": [
                _row("selectors", workload=name, selector=None if selector is None else _json(selector))
                for name, selector in self.selectors.items()
            ],
            "workload_summaries": [
                _row("workload_summaries", workload=name, **columns) for name, columns in self.summaries.items()
            ],
            **{name: [_row(name, **row) for row in rows] for name, rows in self.tables.items()},
        }  # fmt: skip
        return Snapshot(
            version="s1",
            created=NOW - self.age,
            clusters=("c1",),
            models={},
            attribution={},
            tables=EMPTY_TABLES
            | {name: pa.Table.from_pylist(rows, TABLES[name]) for name, rows in tables.items() if rows},
        )

    def _node(self, record: Node) -> dict[str, Any]:
        cores = record.allocatable["cpu"]
        return _row(
            "nodes",
            node=record.name,
            node_type=record.node_type,
            ready=record.ready,
            schedulable=record.schedulable,
            cpu_cores=cores,
            memory_bytes=record.allocatable["memory"],
            gpu_count=0,
            labels=_json(record.labels),
            taints=_json(record.taints),
            allocatable=_json(record.allocatable),
            cpu_used_cores=self.load[record.name] * cores if record.name in self.load else None,
        )

    def view(self) -> View:
        return load_view(
            self.snapshot(), "c1", NOW, nodes=self.nodes, pods=self.pods, assumed_pods=self.assumed_pods,
            services=self.services, namespace_labels=self.namespace_labels,
        )  # fmt: skip

    def request(self, pod: Mapping[str, Any], policy: Policy, view: View | None = None) -> Request:
        namespace = (pod.get("metadata") or {}).get("namespace") or "ow"
        return build_request(
            pod, pod_from_mapping(pod), view or self.view(), namespace=namespace, cluster="c1", policy=policy
        )

    def advise(self, pod: Mapping[str, Any], mode: Mode = "prefer", **limits: Any) -> Recommendation:
        policy = replace(Policy(mode=mode), **limits)
        view = self.view()
        return recommend(self.request(pod, policy, view), view, policy, decision="d1")


def _co_runner_hash(functions: tuple[str, ...]) -> int:
    """Return the sum of the functions' hashes as a signed 64-bit integer."""
    return (sum(map(hash_function, functions)) + 2**63) % 2**64 - 2**63


def _placement(record: Pod) -> dict[str, Any]:
    namespace, action = record.labels.get("openwhisk/namespace"), record.labels.get("openwhisk/action")
    return _row(
        "placements",
        uid=record.uid,
        namespace=record.namespace,
        pod=record.name,
        node=record.node,
        function=f"{namespace}/{action}" if namespace else action,
        phase=record.phase,
        started=NOW,
        cpu_request_cores=record.requests.get("cpu"),
        memory_request_bytes=record.requests.get("memory"),
        other_requests=_json({k: v for k, v in record.requests.items() if k not in ("cpu", "memory")}),
        anti_affinity=_json(record.anti_affinity) if record.anti_affinity else None,
        labels=_json(record.labels),
    )


def _row(table: str, **fields: Any) -> dict[str, Any]:
    return {**dict.fromkeys(TABLES[table].names), "cluster": "c1", **fields}


def _json(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def _levels(dominant: str) -> dict[str, str]:
    return {name: "high" if name == dominant else "low" for name in ("cpu", "memory", "network", "disk")}


def _pair(victim: str, aggressor: str, fields: Mapping[str, Any]) -> dict[str, Any]:
    slowdown = fields["slowdown"]
    return _row("pairs", **with_verdict({
        "victim": victim, "aggressor": aggressor, "node_type": "", "status": "observed", "low": slowdown - 0.1,
        "high": slowdown + 0.1, "probability": 0.99, "effective_overlaps": 250.0, "activations": 4000,
        "period_start": NOW - timedelta(days=14), "period_end": NOW - timedelta(hours=1), **fields,
    }))  # fmt: skip


def pod(function: str = "", **fields: Any) -> dict[str, Any]:
    """Return a pod manifest with a function's labels. Keywords set ``requests``, ``spec`` and metadata fields."""
    namespace, _, action = function.rpartition("/")
    labels = {"openwhisk/action": action} if action else {}
    if namespace:
        labels["openwhisk/namespace"] = namespace
    spec = {
        "containers": [{"name": "user-action", "image": "x", "resources": {"requests": fields.pop("requests", {})}}]
    }
    spec |= fields.pop("spec", {})
    metadata = {"name": "new", "namespace": "ow", "labels": {**labels, **fields.pop("labels", {})}, **fields}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def workflow_pod(action: str, workflow: str = "w", **fields: Any) -> dict[str, Any]:
    """Return a pod manifest whose annotations name a workflow and an action."""
    annotations = {"workflow": workflow, "colocation.internal/action": action, **fields.pop("annotations", {})}
    return pod(annotations=annotations, **fields)


def make_workflow(*actions: Mapping[str, Any], name: str = "w", **annotations: str) -> dict[str, Any]:
    """Return a Workflow object with the actions."""
    return {
        "apiVersion": "wp5.physics-faas.eu/v1alpha1",
        "kind": "Workflow",
        "metadata": {"name": name, "namespace": "ow", "annotations": annotations},
        "spec": {"actions": [dict(action) for action in actions]},
    }


def critical_action(name: str, **fields: Any) -> dict[str, Any]:
    """Return an action with goal Performance and importance High."""
    return {"name": name, "annotations": {"optimizationGoal": "Performance", "importance": "High"}, **fields}


def ranked_names(recommendation: Recommendation) -> list[str]:
    """Return the names of the ranked nodes, best first."""
    return [candidate.name for candidate in recommendation.nodes]
