"""Pods that a real invoker created, placed by a real scheduler with the model from the demo's recording."""

import json
import lzma

import pytest

from colocation_advisor.demo.recording import load_recording
from colocation_advisor.demo.replay_environment import CLUSTER, replay
from colocation_advisor.demo.run import collect_and_learn
from jobs.config import load_settings
from testbed.programs.cluster import MERGE, NODES
from testbed.programs.waiting import wait_until
from tests.support.real_cluster.webhook_cluster import serving

pytestmark = pytest.mark.cluster
PODS = "/api/v1/namespaces/openwhisk/pods"
ACTION_LABELS = {"openwhisk/namespace": "shop", "openwhisk/action": "transcode"}


def test_recorded_victims_avoid_the_aggressor_with_and_without_its_labels(cluster, own_inputs, tmp_path):
    with lzma.open(own_inputs / "openwhisk/admission.jsonl.xz") as lines:
        requests = [json.loads(line)["review"]["request"] for line in lines]
    pods = {request["name"]: request["object"] for request in requests if request["operation"] == "CREATE"}
    [aggressor] = (name for name in pods if name.endswith("transcode"))
    victims = [name for name in pods if name.endswith(("checkout", "thumbnail"))]
    assert len(victims) == 33
    recording = load_recording()
    with replay(recording, tmp_path) as path:
        _, snapshot = collect_and_learn(recording, load_settings(path))

    # The aggressor's node has the most free memory, so the scheduler prefers it.
    for node, memory in (("node-1", "24Gi"), ("node-2", "2Gi"), ("node-3", "2Gi")):
        labels = {"kubernetes.io/hostname": node, "openwhisk-role": "invoker"}
        status = {"capacity": {"cpu": "1", "memory": memory, "pods": "110"}}
        cluster.create(NODES, {"metadata": {"name": node, "labels": labels}, "status": status})
        cluster.ready(node, True)
        cluster.call("PATCH", f"{NODES}/{node}", {"spec": {"taints": None}}, MERGE)

    cluster.call("POST", "/api/v1/namespaces", {"metadata": {"name": "openwhisk"}})
    cluster.call("POST", "/api/v1/namespaces/openwhisk/serviceaccounts", {"metadata": {"name": "default"}})

    def find_node(name):
        _, pod = cluster.call("GET", f"{PODS}/{name}")
        return pod["spec"].get("nodeName")

    def create(name, labels):
        metadata = {"name": name, "labels": pods[name]["metadata"]["labels"] | labels}
        # A dry run gets the same patch, and keeps the webhook from spreading these pods as a burst.
        _, admitted = cluster.call("POST", f"{PODS}?dryRun=All", {"metadata": metadata, "spec": pods[name]["spec"]})
        admitted["metadata"]["labels"].pop("advised", None)
        cluster.create(PODS, admitted)
        wait_until(lambda: find_node(name))
        return find_node(name)

    def sees_only_the_aggressor():
        with service.client() as client:
            nodes = client.post(f"{service.url}/v1/recommendations", json=pods[victims[0]]).json()["nodes"]
        return [node["name"] for node in nodes if "neighbours would slow it" in str(node["reasons"])] == ["node-1"]

    def place_alone(name, labels):
        wait_until(sees_only_the_aggressor)
        node = create(name, labels)
        cluster.call("DELETE", f"{PODS}/{name}", {"gracePeriodSeconds": 0})
        return node

    assert create(aggressor, {}) == "node-1"
    cluster.call("PATCH", f"{PODS}/{aggressor}/status", {"status": {"phase": "Running"}}, MERGE)
    with serving(cluster, tmp_path, snapshot, CLUSTER) as service:
        assert "node-1" not in [place_alone(name, service.labels) for name in victims]
        cluster.call("PATCH", f"{PODS}/{aggressor}", {"metadata": {"labels": ACTION_LABELS}}, MERGE)
        assert "node-1" not in [place_alone(name, service.labels) for name in victims]
        assert "node-1" in (place_alone(name, {}) for name in victims)
