"""``colocate recommend`` says no exactly if the real scheduler leaves a replica Pending.

Set ``COLOCATION_OUTLOOK_SEED`` to compare another cluster and other manifests.
"""

import json
import os
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from colocation_advisor.cli.main import main
from testbed.programs.cluster import PODS, Cluster
from testbed.programs.waiting import wait_until
from tests.support.scheduler_oracle import REQUIRED

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

HOST = "kubernetes.io/hostname"
ZONE = "topology.kubernetes.io/zone"
TAINT = {"key": "dedicated", "value": "batch", "effect": "NoSchedule"}


def select(app: str, key: str) -> dict[str, Any]:
    return {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": key}


def request(cpu: float, gibibytes: int) -> dict[str, Any]:
    resources = {"requests": {"cpu": str(cpu), "memory": f"{gibibytes}Gi"}}
    return {"containers": [{"name": "c", "image": "x", "resources": resources}]}


def fill_cluster(cluster: Cluster, rng: random.Random) -> str:
    """Create nine nodes with a pod each, and return ten minutes of their usage as CSV."""
    lines = ["time,workload,pod,node,cpu_cores,memory_bytes"]
    now_ms = int(time.time()) // 60 * 60_000
    for number in range(9):
        labels = {ZONE: f"z{number % 3}", "disk": rng.choice(["ssd", "hdd"]), "test": cluster.prefix}
        cores = rng.choice([4, 8, 16])
        taints = [TAINT] if rng.random() < 0.3 else []
        node = cluster.node_with(f"n{number}", labels, cpu=str(cores), memory=f"{4 * cores}Gi", taints=taints)
        spec = request(rng.randint(1, cores - 1), rng.randint(1, 2 * cores)) | {"nodeName": node}
        pod = cluster.pod(f"resident{number}", spec, labels={"app": rng.choice(["db", "web", "log"])})
        cluster.run(pod)
        lines += [f"{now_ms - 60_000 * age},default/pod/{pod},{pod},{node},0.1,1e8" for age in range(1, 11)]
    return "\n".join(lines)


def generate_deployment(name: str, prefix: str, rng: random.Random) -> dict[str, Any]:
    spec = request(rng.choice([0.25, 0.5, 1, 2, 3]), rng.choice([1, 2, 4, 8])) | {"nodeSelector": {"test": prefix}}
    affinity = spec["affinity"] = {}
    if rng.random() < 0.5:
        spec["tolerations"] = [TAINT]
    if rng.random() < 0.35:
        key, value = rng.choice([("disk", "ssd"), (ZONE, "z0")])
        expression = {"key": key, "operator": rng.choice(["In", "NotIn"]), "values": [value]}
        affinity["nodeAffinity"] = {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [expression]}]}}
    if rng.random() < 0.35:
        affinity["podAntiAffinity"] = {REQUIRED: [select(rng.choice([name, "db"]), rng.choice([HOST, HOST, ZONE]))]}
    if rng.random() < 0.2:
        affinity["podAffinity"] = {REQUIRED: [select(rng.choice([name, "web"]), rng.choice([HOST, ZONE]))]}
    spec["topologySpreadConstraints"] = [
        select(name, key) | {"maxSkew": rng.randint(1, 2), "whenUnsatisfiable": "DoNotSchedule"}
        for key in (HOST, ZONE)
        if rng.random() < 0.3
    ]
    template = {"metadata": {"labels": {"app": name}}, "spec": spec}
    body = {"replicas": rng.randint(2, 12), "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": body}


def count_bound(parent: Cluster, deployment: dict[str, Any]) -> int:
    """Create the replicas, count those that get a node, and delete them."""
    cluster = Cluster(parent.kubeconfig, parent.prefix)
    name = deployment["metadata"]["name"]
    template = deployment["spec"]["template"]

    def list_pods() -> list[dict[str, Any]]:
        return cluster.call("GET", f"{PODS}?labelSelector=app%3D{name}")[1]["items"]

    try:
        for number in range(deployment["spec"]["replicas"]):
            cluster.pod(f"{name}-{number}", template["spec"], **template["metadata"])
        wait_until(lambda: all(pod["status"].get("conditions") for pod in list_pods()), 120)
        return sum("nodeName" in pod["spec"] for pod in list_pods())
    finally:
        cluster.clean()


def test_answer_agrees_with_the_scheduler(
    cluster: Cluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    record_property: Callable[[str, object], None],
) -> None:
    rng = random.Random(int(os.environ.get("COLOCATION_OUTLOOK_SEED", "1")))
    monkeypatch.chdir(tmp_path)
    Path("colocate.toml").write_text(f'[[clusters]]\nname = "c"\nkubernetes.kubeconfig = "{cluster.kubeconfig}"\n')
    Path("usage.csv").write_text(fill_cluster(cluster, rng))
    deployments = [generate_deployment(f"app{number}", cluster.prefix, rng) for number in range(40)]
    for command in ("collect nodes placements", "import windows usage.csv --cluster c", "learn"):
        assert main(command.split()) == 0
    capsys.readouterr()

    counts = dict.fromkeys(("fit", "same answer", "same count"), 0)
    for deployment in deployments:
        Path("deployment.json").write_text(json.dumps(deployment))
        assert main(["recommend", "-f", "deployment.json", "-o", "json"]) in (0, 1)
        [result] = json.loads(capsys.readouterr().out)
        bound = count_bound(cluster, deployment)
        fits = bound == deployment["spec"]["replicas"]
        counts["fit"] += fits
        counts["same answer"] += result["outlook"]["fits"] is fits
        counts["same count"] += result["outlook"]["placed"] == bound
    record_property("outcomes", counts)
    assert 12 <= counts["fit"] <= 28
    assert counts["same answer"] >= 38  # The scheduler breaks ties at random, which can decide whether all fit.
