"""A pod's CPU weight includes the requests that kube-state-metrics does not list for its containers."""

import numpy as np
import pytest

from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster
from testbed.fakes.timeline_reader import list_pods, read_timelines
from testbed.sketches.incident_nodes import START, RawSeries, SketchedNode, export_series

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


@pytest.mark.parametrize("other_node", ["", "n1"])
@pytest.mark.parametrize(("container", "request_bytes"), [("other", 1e9), ("app", 0.0)])
@pytest.mark.parametrize("other_steps", [slice(10), slice(110, None)])
def test_another_pod_of_the_same_name_adds_no_request_or_limit(other_steps, container, request_bytes, other_node):
    def export(steps: slice, labels: dict[str, str], **settings: float) -> list[RawSeries]:
        node = SketchedNode()
        hog = node.add("data/statefulset/hog")
        hog.record = hog.record._replace(**settings)
        hog.remove(np.isin(np.arange(120), np.arange(120)[steps], invert=True))
        return [
            (name, own | labels if name.startswith("kube_pod") else own, times, values)
            for name, own, times, values in export_series(node.build())
        ]

    series = export(slice(30, 90), {"uid": "1"}, memory_request=request_bytes)
    labels = {"uid": "2", "node": other_node, "container": container}
    other = export(other_steps, labels, memory_request=2e10, memory_limit=2e10)
    series += [entry for entry in other if entry[0].startswith("kube_pod")]
    [timeline] = read_timelines(series, Grid(START, START + 3600, 30))
    [pod] = timeline.as_of(START + 1800).pods
    assert (pod.cpu_request, pod.memory_request, pod.memory_limit) == (0.1, request_bytes, np.inf)
