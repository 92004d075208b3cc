"""A pod's CPU weight includes the requests that kube-state-metrics does not list for its containers."""

import pytest

from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster
from tests.support.incident_nodes import START, SketchedNode, export_series
from tests.support.timeline_reader import list_pods, read_timelines

ONE_CORE = {"resources": {"requests": {"cpu": "1"}}}


@pytest.mark.parametrize("name", ["hog-n1-0", "hog-successor"])
@pytest.mark.parametrize(
    ("fields", "cores"),
    [
        ({}, 0.1),
        (ONE_CORE, 1.0),
        ({"initContainers": [{"name": "setup", **ONE_CORE}]}, 1.0),
        ({"initContainers": [{"name": "proxy", "restartPolicy": "Always", **ONE_CORE}]}, 1.1),
    ],
)
def test_the_request_is_that_of_the_scheduler(name: str, fields: dict, cores: float) -> None:
    node = SketchedNode()
    hog = node.add("data/deployment/hog")
    hog.record = hog.record._replace(cpu_request=0.1)
    owner = {"kind": "Deployment", "name": "hog", "controller": True}
    container = {"name": "app", "resources": {"requests": {"cpu": "100m"}}}
    pod = {
        "metadata": {"namespace": "data", "name": name, "ownerReferences": [owner]},
        "spec": {"nodeName": "n1", "containers": [container], **fields},
    }
    decoy = {"metadata": pod["metadata"] | {"name": "zzz"}, "spec": {"nodeName": "n1", "containers": [container]}}
    cluster = KnownCluster(list_pods([pod, decoy]))
    [timeline] = read_timelines(export_series(node.build()), Grid(START, START + 3600, 30), known=cluster)
    assert timeline.pods[0].cpu_request == pytest.approx(cores)


@pytest.mark.parametrize(
    ("fields", "limits", "is_burstable"),
    [
        ({}, {}, False),
        ({}, {"memory_limit": 1e9}, True),
        ({}, {"has_cpu_limit": True}, True),
        ({"resources": {"requests": {"memory": "1Gi"}}}, {}, True),
        ({"resources": {"requests": {"memory": "0"}, "limits": {"memory": "1Gi"}}}, {}, True),
        ({"initContainers": [{"name": "setup", "resources": {"requests": {"memory": "1Gi"}}}]}, {}, True),
        ({"initContainers": [{"name": "setup", "resources": {"requests": {"memory": "0"}}}]}, {}, False),
    ],
)
def test_only_a_best_effort_pod_has_no_weight(fields: dict, limits: dict, is_burstable: bool) -> None:
    node = SketchedNode()
    hog = node.add("data/deployment/hog")
    hog.record = hog.record._replace(cpu_request=0.0, memory_request=0.0, **limits)
    node.add("shop/deployment/web")
    pod = {
        "metadata": {"namespace": "data", "name": "hog-n1-0"},
        "spec": {"nodeName": "n1", "containers": [{"name": "app"}], **fields},
    }
    cluster = KnownCluster(list_pods([pod]))
    [timeline] = read_timelines(export_series(node.build()), Grid(START, START + 3600, 30), known=cluster)
    assert (timeline.pods[0].cpu_request > 0) == is_burstable
