"""A scan of a real Prometheus finds the throttled container, and only a higher limit for that one is a remedy."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from colocation_advisor.scanner.analysis import run_scan
from colocation_advisor.scanner.options import ScanSettings
from featurestore.records.actions import Action
from pipeline.collectors.windows.counters import to_datetime
from testbed.fakes.kube_server import serving
from testbed.fakes.plan_clusters import container, workload
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.real_cluster.plan_scenarios import PROXY, Scenario, build_node
from tests.support.services.openmetrics import MetricHistory
from tests.support.services.small_cluster import (
    CPU,
    HTTP,
    LENGTH_S,
    NODES,
    START,
    STEP_S,
    STEPS,
    SmallCluster,
    draw_bursts,
)

pytestmark = [pytest.mark.slow, needs_prometheus]

LIMIT_METRICS = {"container_spec_cpu_quota": 100_000, "kube_pod_container_resource_limits": 1}


def add_pod(cluster: SmallCluster, number: int, limit_metric: str) -> None:
    """In the peaks, the sidecar is throttled in 70 % of the periods, and requests take 120 ms instead of 40."""
    is_peak = draw_bursts(5)
    pod = {"namespace": "shop", "pod": f"web-{number}"}
    cluster.gauge("kube_pod_info", 1, **pod, node=NODES[number])
    cluster.gauge("kube_pod_owner", 1, **pod, owner_kind="StatefulSet", owner_name="web")
    for name, limit, cores, throttled in (("main", 2, 0.21, 0), (PROXY, 0.2, 0.1, 7)):
        labels = {**pod, "container": name, "node": NODES[number], "instance": f"{NODES[number]}:cadvisor"}
        cluster.counter(CPU, cores * (1 + is_peak), **labels)
        cluster.counter("container_cpu_cfs_periods_total", 10, **labels)
        cluster.counter("container_cpu_cfs_throttled_periods_total", throttled * is_peak, **labels)
        cluster.gauge(limit_metric, limit * LIMIT_METRICS[limit_metric], **labels, resource="cpu")
    neighbour = labels | {"namespace": "tools", "pod": f"indexer-{number}", "container": "main"}
    cluster.counter(CPU, 3.0 * draw_bursts(10 + number), **neighbour)
    latency_s = (0.04 + 0.08 * is_peak) * np.random.default_rng(number).lognormal(0, 0.03, STEPS)
    # The load must also vary by itself, or its effect cannot be told from that of the throttling.
    rate = 20 * (1 + is_peak) * np.random.default_rng(7).lognormal(0, 0.3, STEPS).repeat(6)[:STEPS]
    cluster.timer(HTTP, rate, latency_s, **cluster.target(**pod))


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    history = MetricHistory(START, START + LENGTH_S, STEP_S)
    for metric in LIMIT_METRICS:
        for number in range(len(NODES)):
            add_pod(SmallCluster(history, case=metric), number, metric)
    with start_prometheus(history.write(tmp_path_factory.mktemp("throttling") / "history")) as url:
        yield url


@pytest.mark.extended
@pytest.mark.parametrize("limit_metric", LIMIT_METRICS)
def test_limit_of_the_sidecar_is_raised(prometheus: str, limit_metric: str, tmp_path: Path) -> None:
    def plan(main_limit: str, proxy_limit: str) -> list[Action]:
        containers = container("main", "500m", main_limit), container(PROXY, "100m", proxy_limit)
        controller, *pods = workload("shop/statefulset/web", NODES, *containers)
        nodes = [build_node(Scenario(), number) for number in range(1, 5)]
        objects = {"/api/v1/nodes": nodes, "/api/v1/pods": pods, "/apis/apps/v1/statefulsets": [controller]}
        with serving(objects) as api:
            options = ScanSettings(
                url=prometheus,
                kubeconfig=api.kubeconfig(tmp_path),
                match=f'case="{limit_metric}"',
                namespaces=["shop"],
                until=to_datetime(START + LENGTH_S),
                days=LENGTH_S / 86_400,
                cache_directory=tmp_path / "cache",
            )
            findings = run_scan(options).findings
        assert "cpu_limit" in [each.cause for each in findings.other_causes], findings.not_assessed
        return [action for action in findings.plan if action.kind == "raise_limit"]

    [action] = plan(main_limit="4", proxy_limit="200m")
    assert [change.command for change in action.changes] == [
        f"kubectl --kubeconfig {tmp_path}/kubeconfig --context test -n shop set resources statefulset/web"
        " -c istio-proxy --requests=cpu=100m --limits=cpu=1"
    ]
    assert plan(main_limit="2", proxy_limit="1") == []
