"""A small snapshot with one obvious recommendation: Model_training slows hello, so hello should avoid it."""

import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from featurestore.snapshot import Snapshot
from testbed.fakes.snapshots import snapshot

VICTIM, AGGRESSOR = "guest/hello", "guest/Model_training"
LABELS = {"openwhisk/namespace": "guest", "openwhisk/action": "hello"}
AGGRESSOR_LABELS = {"openwhisk/namespace": "guest", "openwhisk/action": "Model_training"}


def node_row(name: str, cluster: str = "c1", **labels: str) -> dict[str, Any]:
    """Return the snapshot row of a Ready node with 8 cores."""
    allocatable = {"cpu": 8.0, "memory": 32.0 * 2**30, "pods": 110.0}
    return {
        "cluster": cluster, "node": name, "node_type": "t1", "ready": True, "schedulable": True, "cpu_cores": 8.0,
        "memory_bytes": 32.0 * 2**30, "pods": 110.0, "gpu_count": 0, "taints": "[]",
        "labels": json.dumps({"kubernetes.io/hostname": name, **labels}), "allocatable": json.dumps(allocatable),
    }  # fmt: skip


def placement_row(pod: str, node: str, function: str, cluster: str = "c1") -> dict[str, Any]:
    """Return the snapshot row of a function's running pod."""
    return {
        "cluster": cluster, "uid": f"uid-{pod}", "namespace": "default", "pod": pod, "node": node,
        "function": function, "phase": "Running", "started": datetime.now(UTC), "cpu_request_cores": 0.1,
        "memory_request_bytes": 2.0**26, "labels": "{}",
    }  # fmt: skip


def make_sample_snapshot(
    *,
    cluster: str = "c1",
    version: str = "v1",
    nodes: Sequence[Mapping[str, Any]] = (),
    placements: Sequence[Mapping[str, Any]] = (),
    workflows: Sequence[Mapping[str, Any]] = (),
) -> Snapshot:
    """Return a fresh snapshot in which Model_training slows hello by 80 %, but not the reverse."""
    now = datetime.now(UTC)
    common = {"cluster": cluster, "node_type": "", "status": "observed", "effective_overlaps": 500.0,
              "activations": 2000, "period_start": now, "period_end": now}  # fmt: skip
    pairs = [
        {**common, "victim": VICTIM, "aggressor": AGGRESSOR, "slowdown": 0.8, "low": 0.7, "high": 0.9,
         "probability": 0.99},
        {**common, "victim": AGGRESSOR, "aggressor": VICTIM, "slowdown": 0.0, "low": -0.01, "high": 0.01,
         "probability": 0.01},
    ]  # fmt: skip
    functions = [
        {"cluster": cluster, "function": name, "node_type": "", "dominant": "cpu", "cpu": "high", "memory": "low",
         "network": "low", "disk": "low", "source": "measured", "activations": 2000, "p50_ms": 100.0, "p95_ms": 200.0}
        for name in (VICTIM, AGGRESSOR)
    ]  # fmt: skip
    rows = {"pairs": pairs, "functions": functions, "nodes": nodes, "placements": placements, "workflows": workflows}
    return snapshot(now, rows, version=version, clusters=(cluster,))


def workflow_row(name: str, namespace: str, action: Mapping[str, Any], cluster: str = "c1") -> dict[str, Any]:
    """Return the snapshot row of a workflow with one action."""
    document = {"namespace": namespace, "name": name, "actions": [action]}
    return {"cluster": cluster, "namespace": namespace, "workflow": name, "document": json.dumps(document)}
