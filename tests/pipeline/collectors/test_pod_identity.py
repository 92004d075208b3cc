"""Which pod a series describes, and what the Kubernetes API adds to it."""

import pytest

from pipeline.collectors.windows.pod_history import pod_from_cluster_labels, pod_from_labels

WEB = ("shop", "web-0")


@pytest.mark.parametrize(
    "labels",
    [
        {"namespace": "shop", "pod": "web-0", "k8s_namespace_name": "otel", "k8s_pod_name": "collector"},
        {"namespace": "shop", "pod": "web-0", "kubernetes_namespace": "monitoring", "kubernetes_pod_name": "ksm"},
        {"exported_namespace": "shop", "exported_pod": "web-0", "namespace": "otel", "k8s_pod_name": "ksm"},
        {"k8s_namespace_name": "shop", "k8s_pod_name": "web-0"},
    ],
)
def test_a_collectors_labels_do_not_replace_those_of_kube_state_metrics(labels: dict[str, str]) -> None:
    assert pod_from_cluster_labels(labels) == WEB


def test_an_applications_own_attributes_replace_those_of_its_collector() -> None:
    labels = {"namespace": "otel", "pod": "collector", "k8s_namespace_name": "shop", "k8s_pod_name": "web-0"}
    assert pod_from_labels(labels) == WEB
