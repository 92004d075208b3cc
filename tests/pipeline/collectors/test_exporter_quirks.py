"""Series as meshes, kube-state-metrics, dcgm-exporter and Azure's managed Prometheus really report them."""

import numpy as np
import pytest

from diagnosis.incidents.procedure import find_incidents
from pipeline.collectors.windows.collector import collect_windows
from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import QueryOptions, survey_server
from pipeline.monitoring.counted_resources import GPU_MEMORY
from pipeline.node_timeline import NodeSeries, PodSeries
from testbed.fakes.fake_prometheus import FakePrometheus
from testbed.fakes.timeline_reader import list_pods, read_timelines
from testbed.sketches.incident_nodes import GIB, START, RawSeries, SketchedNode, export_series

GRID = Grid(START, START + 3600, 30)
TIMES = np.arange(START + 29, START + 3600, 30, dtype=float)
ISTIO = "istio_request_duration_milliseconds"
WEB = {"namespace": "shop", "pod": "web-n1-0"}


def export_kill() -> list[RawSeries]:
    """Let data/hog fill the node, so that the kernel kills a container of shop/web."""
    node = SketchedNode()
    web = node.add("shop/statefulset/web")
    node.add("data/deployment/hog")[PodSeries.RSS][51:61] = np.linspace(1, 30.5, 10) * GIB
    node.end(web, 60)
    return list(export_series(node.build()))


def list_culprits(series: list[RawSeries]) -> list[str]:
    [timeline] = read_timelines(series, GRID)
    return [culprit.workload for incident in find_incidents(timeline) for culprit in incident.culprits]


def export_timer(metric: str, mean: float, **labels: str) -> list[RawSeries]:
    counts = 600.0 * np.arange(1, len(TIMES) + 1)
    return [(f"{metric}_count", WEB | labels, TIMES, counts), (f"{metric}_sum", WEB | labels, TIMES, mean * counts)]


def read_latency(*timers: RawSeries) -> tuple[str, float]:
    """Return the metric that shop/web uses, and its mean in milliseconds."""
    node = SketchedNode()
    node.add("shop/deployment/web", is_service=False)
    source = FakePrometheus([*export_series(node.build()), *timers])
    survey = survey_server(source, GRID.start, GRID.end, QueryOptions())
    [part] = collect_windows(source, GRID, survey, QueryOptions(), KnownCluster(), {})
    rows = part.windows.to_pandas()
    [latency] = part.latency_sources.values()
    return latency.metric, round(1000 * rows["latency_sum_s"].sum() / rows["requests"].sum(), 3)


def test_whole_milliseconds_are_corrected_or_replaced_by_a_precise_timer() -> None:
    own = "http_request_duration_seconds"
    fast, slow = (export_timer(ISTIO, mean, reporter="destination") for mean in (0.5, 9.5))
    assert read_latency(*fast) == (ISTIO, 1.0)
    assert read_latency(*fast, *export_timer(own, 0.0008)) == (own, 0.8)
    assert read_latency(*slow, *export_timer(own, 0.009)) == (ISTIO, 10.0)


def test_pushed_spans_of_probes_and_errors_are_left_out() -> None:
    metric = "traces_span_metrics_duration_milliseconds"
    server = {"span_kind": "SPAN_KIND_SERVER", "k8s_pod_name": WEB["pod"], "http_method": "GET"}
    spans = export_timer(metric, 20, **server, span_name="GET /cart")
    spans += export_timer(metric, 1, **server, span_name="GET /healthz")
    spans += export_timer(metric, 1, **server, span_name="GET /cart", otel_status_code="ERROR")
    assert read_latency(*spans) == (metric, 20.0)


@pytest.mark.parametrize(("policy", "culprits"), [("Always", ["data/deployment/hog"]), ("", [])])
def test_kill_of_an_init_container_counts_if_it_is_a_sidecar(policy: str, culprits: list[str]) -> None:
    series = []
    for name, labels, times, values in export_kill():
        if not (name.startswith("kube_pod_container_status_") and labels["namespace"] == "shop"):
            series.append((name, labels, times, values))
            continue
        sidecar = labels | {"container": "istio-proxy"}
        series.append((name.replace("kube_pod_", "kube_pod_init_"), sidecar, times, values))
        if name.endswith("restarts_total"):
            series.append((name, labels, times, 0 * values))
            series.append(
                ("kube_pod_init_container_info", sidecar | {"restart_policy": policy}, times, 0 * values + 1)
            )
    assert list_culprits(series) == culprits


def test_owner_kinds_in_lower_case_name_the_workload() -> None:
    series = export_kill()
    for _, labels, _, _ in series:
        if "owner_kind" in labels:
            labels["owner_kind"] = labels["owner_kind"].lower()
    assert list_culprits(series) == ["data/deployment/hog"]


def test_metric_names_that_are_listed_in_lower_case_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    list_names = FakePrometheus.list_metric_names
    monkeypatch.setattr(FakePrometheus, "list_metric_names", lambda *args: [n.lower() for n in list_names(*args)])
    [timeline] = read_timelines(export_kill(), GRID)
    assert NodeSeries.MEMORY_AVAILABLE in timeline.node_series


def test_resources_of_the_whole_pod_come_from_the_api() -> None:
    resources = {"requests": {"cpu": "1", "memory": "24Gi"}, "limits": {"cpu": "2", "memory": "28Gi"}}
    owner = {"kind": "StatefulSet", "name": "web", "controller": True}
    pod = {
        "metadata": {"namespace": "shop", "name": WEB["pod"], "ownerReferences": [owner]},
        "spec": {"nodeName": "n1", "containers": [{"name": "app"}], "resources": resources},
    }
    series = [each for each in export_kill() if "_resource_" not in each[0] or each[1].get("namespace") != "shop"]
    source = FakePrometheus(series)
    survey = survey_server(source, GRID.start, GRID.end, QueryOptions())
    [part] = collect_windows(source, GRID, survey, QueryOptions(), KnownCluster(list_pods([pod])), {})
    row = next(row for row in part.windows.to_pylist() if row["pod"] == "shop/web-n1-0")
    assert (row["cpu_request_cores"], row["cpu_limit_cores"]) == (1, 2)
    assert (row["memory_request_bytes"], row["memory_limit_bytes"]) == (24 * GIB, 28 * GIB)


@pytest.mark.parametrize("label", ["Hostname", "hostname"])
def test_gpu_memory_is_read_with_either_label(label: str) -> None:
    labels = {"job": "dcgm", "instance": "10.0.0.7:9400", "UUID": "GPU-1", label: "n1"}
    gauges = [(f"DCGM_FI_DEV_FB_{part}", labels, TIMES, np.full(len(TIMES), 8000.0)) for part in ("USED", "FREE")]
    [timeline] = read_timelines([*export_kill(), *gauges], GRID)
    assert GPU_MEMORY.used in timeline.node_series
