"""The name of a tenant's pod does not claim the latency of another namespace or of a node."""

from types import SimpleNamespace

import pytest

from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster, PodHistory
from pipeline.collectors.windows.survey import QueryOptions, Survey
from pipeline.collectors.workloads import ClusterObjects, PodName
from pipeline.objects.workloads import identify_workload

KUBELET = {"job": "kubelet", "instance": "n1"}
CART = {"job": "cart", "instance": "n1", "namespace": "shop", "pod": "cart-1"}
RUNNING = {"cart-1": ["evil", "shop"], "n1": ["evil"]}


@pytest.mark.parametrize(
    ("labels", "pod"),
    [
        (KUBELET, None),
        (CART, ("shop", "cart-1")),
        ({"job": "shop/cart", "instance": "cart-1"}, ("shop", "cart-1")),
        ({"job": "shop/cart", "instance": "n1"}, None),
        ({"k8s_namespace_name": "shop", "instance": "evil.n1.internal"}, None),
        (CART | {"job": "pushed"}, ("shop", "cart-1")),
        (CART | {"exported_instance": "n1"}, ("shop", "cart-1")),
        ({"exported_namespace": "shop", "exported_instance": "n1"}, None),
        ({"job": "shop/cart", "k8s_pod_name": "cart-1"}, ("shop", "cart-1")),
    ],
)
def test_instance_names_no_pod_of_another_namespace(labels: dict[str, str], pod: PodName | None) -> None:
    up = [SimpleNamespace(labels=target) for target in (KUBELET, CART)]
    source = SimpleNamespace(instant=lambda *_: up, list_series=lambda *_: [KUBELET, CART])
    objects = ClusterObjects({identify_workload("shop", "cart-1", {}, "StatefulSet", "cart"): None})
    history = PodHistory(source, Grid.within(0, 60, 60), Survey(0, 60), QueryOptions(), KnownCluster(objects=objects))
    assert history.find_reporting_pod(labels, RUNNING, relayed=False) == pod
