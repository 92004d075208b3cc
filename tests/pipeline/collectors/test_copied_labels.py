"""Which targets are trusted. A label that Prometheus copies from a tenant's Service adds no trust."""

from types import SimpleNamespace

import pytest

from pipeline.collectors.windows.provenance import ScrapeTargets, list_trusted_namespaces
from pipeline.errors import PermanentError


@pytest.mark.parametrize("claimed", ["shop", "monitoring", "other"])
@pytest.mark.parametrize("pod", [{}, {"kubernetes_pod_name": "web"}])
def test_a_target_with_two_namespaces_is_a_tenant(claimed: str, pod: dict[str, str]) -> None:
    labels = {"job": "services", "instance": "a:80", "namespace": "batch", "kubernetes_namespace": claimed, **pod}
    source = SimpleNamespace(instant=lambda *_: [SimpleNamespace(labels=labels)])
    targets = ScrapeTargets(source, "", 0, 60, ())
    assert targets.judge(labels, ("shop", "web")) == "forged"
    assert not targets.is_monitoring(labels, "")
    assert "shop" not in targets.find_witnesses(labels, {"shop", "batch"})


@pytest.mark.parametrize(
    ("url", "namespace"),
    [
        ("http://vmsingle.vm:8428", ["vm"]),
        ("http://vmsingle.vm.svc:8428", ["vm"]),
        ("https://prometheus-0.prometheus.infra.svc.cluster.local/prometheus", ["infra"]),
        ("https://api.example.com/api/v1/namespaces/infra/services/prometheus:9090/proxy", ["infra"]),
        ("https://prometheus.shop.example.com", []),
        ("http://localhost:9090", []),
        ("http://10.0.0.1:9090", []),
    ],
)
def test_the_namespace_of_the_servers_service_is_trusted(url: str, namespace: list[str]) -> None:
    assert list(list_trusted_namespaces(url, ["platform"])) == ["platform", *namespace]


def test_a_refused_list_of_series_is_reported() -> None:
    def refuse(*_: object) -> None:
        raise PermanentError("prometheus", "status_403", "forbidden")

    up = SimpleNamespace(labels={"job": "kubelet", "instance": "n1"})
    targets = ScrapeTargets(SimpleNamespace(instant=lambda *_: [up], list_series=refuse), "", 0, 60, ())
    assert targets.is_monitoring({"job": "pushed", "instance": "collector"}, "")
    [note] = targets.list_notes()
    assert "refused to list its series" in note
