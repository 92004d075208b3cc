"""A label that Prometheus copies from a tenant's Service gives its target no more trust."""

from types import SimpleNamespace

import pytest

from pipeline.collectors.windows.provenance import ScrapeTargets


@pytest.mark.parametrize("claimed", ["shop", "monitoring", "other"])
@pytest.mark.parametrize("pod", [{}, {"kubernetes_pod_name": "web"}])
def test_a_target_with_two_namespaces_is_a_tenant(claimed: str, pod: dict[str, str]) -> None:
    labels = {"job": "services", "instance": "a:80", "namespace": "batch", "kubernetes_namespace": claimed, **pod}
    source = SimpleNamespace(instant=lambda *_: [SimpleNamespace(labels=labels)])
    targets = ScrapeTargets(source, "", 0, 60, ())
    assert targets.judge(labels, ("shop", "web")) == "forged"
    assert not targets.is_monitoring(labels, "")
    assert "shop" not in targets.find_witnesses(labels, {"shop", "batch"})
