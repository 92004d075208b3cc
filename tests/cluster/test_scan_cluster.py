"""The chart's scan account reads a cluster that holds the worst objects that the API server accepts from a tenant."""

import json
from pathlib import Path

import pytest

from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.collectors.cluster_state import read_cluster_state
from pipeline.collectors.workloads import read_objects
from pipeline.records import KubeContext
from remedies.model.cluster import Cluster as PlannedCluster
from remedies.plan import add_plan
from testbed.fakes.plan_clusters import build_findings, container, workload
from testbed.programs.cluster import MERGE, PODS, Cluster
from testbed.programs.renderers import render_chart
from tests.support.real_cluster.installed import NAME, Installation

pytestmark = pytest.mark.cluster


def test_hostile_objects_do_not_end_the_plan(cluster: Cluster, client: KubernetesClient, tmp_path: Path) -> None:
    namespace = cluster.prefix
    documents = render_chart("mode=scan", "prometheus.url=http://prometheus", namespace=namespace)
    documents = [each for each in documents if each["kind"] != "CustomResourceDefinition"]
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    cluster.create(api_paths.NAMESPACES.path(), {"metadata": {"name": namespace, "labels": labels}})
    installation = Installation(cluster, documents, tmp_path)
    installation.apply(documents)
    template = installation.objects["CronJob", f"{NAME}-scan"]["spec"]["jobTemplate"]["spec"]["template"]
    scanner = {"metadata": {"name": "scan"}, "spec": template["spec"]}
    assert cluster.call("POST", api_paths.PODS.path(namespace) + "?dryRun=All", scanner)[0] == 201

    node = cluster.node("a")
    web, hog = (f"default/deployment/{cluster.prefix}-{name}" for name in ("web", "hog"))
    for name, surge in ((web, "25%"), (hog, "9" * 400 + "%")):
        deployment, pod = workload(name, [node], container(image="x"))
        deployment["spec"] |= {"replicas": 0, "strategy": {"rollingUpdate": {"maxSurge": surge}}}
        uid = cluster.create(api_paths.DEPLOYMENTS.path("default"), deployment)["metadata"]["uid"]
        pod["metadata"]["ownerReferences"][0] |= {"apiVersion": "apps/v1", "uid": uid}
        cluster.create(PODS, pod)
    path = f"{PODS}/" + cluster.pod("huge", {"nodeName": "none", "containers": [container("c", "1e308", image="x")]})
    entry = {"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": "DEEP"}
    patch = json.dumps({"metadata": {"managedFields": [entry]}})
    try:
        nested = '{"f:a":' * 1500 + "{}" + "}" * 1500
        assert b"f:a" in client.send("PATCH", path, patch.replace('"DEEP"', nested).encode(), MERGE)
        reader = KubernetesClient(kubeconfig=installation.kubeconfig(f"{NAME}-scan", namespace))
        state = read_cluster_state(reader.list, read_objects(reader.list), KubeContext())
    finally:  # The fixture could not decode this pod.
        client.send("DELETE", path, gracePeriodSeconds="0")
    [action] = add_plan(build_findings([web], hog), PlannedCluster.load(state)).plan
    assert (state.unreadable, action.restarts) == ([], [web])
