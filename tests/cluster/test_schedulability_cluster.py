"""A pod that the real scheduler binds without the advisor's patch is also bound with it.

Set ``COLOCATION_COMPARED_PODS`` to compare more pods than the default 200.
"""

import os
import time
import uuid
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jsonpatch
import pytest

from rules.recommend import recommend
from rules.view.policy_settings import Policy
from rules.view.view import load_view
from testbed.fakes.scenarios import NOW
from testbed.programs.cluster import PODS, Cluster
from testbed.programs.waiting import wait_until
from tests.support.real_cluster.generated_clusters import GeneratedCluster
from tests.support.scheduler_oracle import REQUIRED

pytestmark = pytest.mark.cluster

PODS_PER_CLUSTER = 20
POLICY = Policy(mode="require", workflow_namespaces=frozenset({"ow"}))


def schedule(cluster: Cluster, pod: dict[str, Any], *, keep: bool = False) -> str:
    """Create a pod and return its node, or "" if the scheduler finds none. Only a bound pod can be kept."""
    # Each attempt needs its own name: a late status update of a deleted pod can delete a new pod of the same name.
    # The end of the name must stay, because it identifies the function.
    name = pod["metadata"]["name"].replace("wsk", f"wsk{uuid.uuid4().hex[:8]}", 1)
    cluster.create(PODS, {**pod, "metadata": {**pod["metadata"], "name": name}})
    path = f"{PODS}/{name}"
    current: dict[str, Any] = {}

    def is_decided() -> bool:
        status, response = cluster.call("GET", path)
        assert status == 200, (status, response)
        current.update(response)
        conditions = current["status"].get("conditions") or ()
        return "nodeName" in current["spec"] or any(entry.get("reason") == "Unschedulable" for entry in conditions)

    wait_until(is_decided, 120)
    node: str = current["spec"].get("nodeName", "")
    if not (node and keep):
        cluster.call("DELETE", f"{path}?gracePeriodSeconds=0", {"gracePeriodSeconds": 0})
    return node


def compare(parent: Cluster, seed: int) -> tuple[Counter[str], list[str]]:
    """Schedule generated pods in one generated cluster. Return counts of what happened, and the violations."""
    cluster = Cluster(parent.kubeconfig, parent.prefix)
    counts: Counter[str] = Counter()
    violations = []
    try:
        generated = GeneratedCluster(cluster, seed)
        for number in range(PODS_PER_CLUSTER):
            pod, declared_labels = generated.new_pod()
            scenario = generated.scenario()
            # The webhook watches the cluster, and the command reads the snapshot.
            view = scenario.view() if number % 2 else load_view(scenario.snapshot(), "c1", NOW)
            request = scenario.request(pod, POLICY, view)
            recommendation = recommend(request, view, POLICY, decision="d")
            patched = jsonpatch.apply_patch(pod, list(recommendation.patch))
            # Pods that stay show the effect of our required terms on later pods.
            keep = generated.random.random() < 0.25
            node = schedule(cluster, patched, keep=keep)
            ranked = None if request.pod.unmodelled else {entry.name for entry in recommendation.nodes}
            control = {**pod, "spec": {**pod["spec"], "nodeSelector": pod["spec"]["nodeSelector"] | declared_labels}}
            if not node and (ranked or schedule(cluster, control)):
                time.sleep(2)  # The scheduler's caches may not have held the latest objects yet.
                if not (node := schedule(cluster, patched, keep=keep)) and schedule(cluster, control):
                    violations.append(f"cluster {seed}: only the unpatched pod was bound: {patched}")
            if ranked is not None and node not in (ranked or {""}):
                violations.append(f"cluster {seed}: the advisor did not predict node {node!r} for {patched}")
            required = REQUIRED in (recommendation.affinity.get("podAntiAffinity") or {})
            rules = {reason.rule for reason in recommendation.reasons}
            counts.update(pods=1, bound=bool(node), required=required and not request.pod.unmodelled)
            counts.update(dict.fromkeys(rules & {"preferred_only", "too_few", "unlabelled"}, 1))
    finally:
        cluster.clean()
    return counts, violations


def test_patch_never_makes_a_pod_unschedulable(
    cluster: Cluster, record_property: Callable[[str, object], None]
) -> None:
    n_pods = int(os.environ.get("COLOCATION_COMPARED_PODS", "200"))
    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(lambda seed: compare(cluster, seed), range(n_pods // PODS_PER_CLUSTER)))
    counts = sum((part for part, _ in results), Counter())
    record_property("outcomes", dict(counts))
    assert [violation for _, violations in results for violation in violations] == []
    # The comparison means something only if each outcome is common.
    assert counts["required"] >= 0.1 * n_pods
    assert min(counts["preferred_only"], counts["too_few"]) >= 0.04 * n_pods
    assert 0.5 * n_pods <= counts["bound"] < n_pods
