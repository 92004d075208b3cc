"""The right timer is chosen among the metrics of real programs, and among those that others document.

Each file in ``expositions`` was scraped from the running program after some requests. It keeps the timers and the
related counters, each with its busiest series.
"""

import re
from pathlib import Path

import pytest

from pipeline.collectors.windows.latency import choose_slow_bucket
from pipeline.monitoring.latency_families import (
    LatencyFamily,
    define_family,
    describe_unit_problem,
    list_timers,
    names_time,
    refine_by_labels,
    select_by_name,
    times_own_requests,
)

EXPOSITIONS = Path(__file__).parent / "expositions"

PROGRAMS = {
    "aiohttp": "aiohttp_request_duration_seconds",
    "alertmanager": "alertmanager_http_request_duration_seconds",
    "caddy": "caddy_http_request_duration_seconds",
    "consul": "consul_http_GET_v1_kv__",
    "coredns": "coredns_dns_request_duration_seconds",
    "django": "django_http_requests_latency_seconds_by_view_method",
    "dnsdist": None,  # it times the servers behind it
    "etcd": "grpc_server_handling_seconds",
    "express": "http_request_duration_seconds",
    "fastapi": "http_request_duration_seconds",
    "fastify": "http_request_duration_seconds",
    "flask": "flask_http_request_duration_seconds",
    "grpc-python": "grpc_server_handling_seconds",
    "jupyter": "http_request_duration_seconds",
    "meilisearch": "meilisearch_http_response_time_seconds",
    "minio": None,  # its distribution of latencies has no sum
    "node-exporter": None,
    "opentelemetry-flask": "http_server_duration_milliseconds",
    "prometheus": "prometheus_http_request_duration_seconds",
    "pushgateway": "pushgateway_http_push_duration_seconds",
    "redis": "redis_commands_duration_seconds_total",
    "registry": "registry_http_request_duration_seconds",
    "seaweedfs": "SeaweedFS_filer_request_seconds",
    "starlette": "starlette_request_duration_seconds",
    "synapse": "synapse_http_server_response_time_seconds",
    "temporal": "service_latency",
    "tornado": "tornado_http_request_duration_seconds",
    "traefik": None,  # it times the pods behind it
    "vault": "vault_core_handle_request",
    "victoria-metrics": "vm_request_duration_seconds",
}


def _choose(exposition: str, pod: str) -> LatencyFamily | None:
    rows = [
        (name, dict(re.findall(r'([\w.]+)="([^"]*)"', labels)), float(value))
        for name, labels, value in re.findall(r"^([\w.:]+)(\{.*\})? (\S+)$", exposition, re.MULTILINE)
    ]
    for timer in select_by_name({name for name, _, _ in rows}, ()):
        sampled = timer.count_series if names_time(timer.metric) else f"{timer.metric}_sum"
        family = refine_by_labels(timer, [(labels, value) for name, labels, value in rows if name == sampled])
        if family and times_own_requests(family, pod, {}):
            return family
    return None


def _histograms(*metrics: str) -> str:
    return "\n".join(
        re.sub(r"^[\w.]+", rf"\g<0>_{part}", f"{metric} 50") for metric in metrics for part in ("count", "sum")
    )


@pytest.mark.parametrize(("program", "metric"), PROGRAMS.items())
def test_chooses_the_request_timer_of_a_real_program(program: str, metric: str | None) -> None:
    family = _choose((EXPOSITIONS / f"{program}.txt").read_text(), f"{program}-0")
    assert (family and family.metric) == metric
    assert (family and family.stage_label) == (metric and ("handler" if program == "caddy" else ""))


@pytest.mark.parametrize(
    ("pod", "metrics", "expected"),
    [
        ("ingress-nginx", "nginx_ingress_controller_request_duration_seconds", None),
        ("envoy", "envoy_cluster_upstream_rq_time envoy_http_downstream_cx_length_ms", None),
        ("traefik", "traefik_router_request_duration_seconds", None),
        ("spring", "http_client_requests_seconds jvm_gc_pause_seconds http_server_requests_seconds", 2),
        ("spring", "http_server_requests_active_seconds spring_data_repository_invocations_seconds", None),
        ("aspnet", "kestrel_connection_duration_seconds http_server_request_duration_seconds", 1),
        (
            "aspnet",
            "system_net_http_http_client_request_duration microsoft_aspnetcore_hosting_http_server_request_duration",
            1,
        ),
        ("kafka", "kafka_network_requestmetrics_requestqueuetimems kafka_network_requestmetrics_totaltimems", 1),
        ("cart", "redis_command_duration_seconds db_query_duration_seconds workqueue_work_duration_seconds", None),
        ("redis", "redis_command_duration_seconds", 0),
        ("redis-exporter", "redis_command_duration_seconds", None),
        ("storage", "storage_request_duration_seconds storage_api_request_duration_seconds", 1),
        ("invoker", "histogram_http_get_counter_seconds histogram_http_get_200_counter_seconds", None),
        ("controller", "histogram_http_get_200_counter_seconds histogram_http_post_200_counter_seconds", 1),
        ("api", "api_request_items http_request_attempts", None),
        ("checkout", "checkout_latency_seconds go_sched_latencies_seconds", 0),
    ],
)
def test_chooses_among_documented_timers(pod: str, metrics: str, expected: int | None) -> None:
    family = _choose(_histograms(*metrics.split()), pod)
    assert (family and family.metric) == (None if expected is None else metrics.split()[expected])


def test_selects_the_unary_calls_of_a_python_grpc_server() -> None:
    exposition = (EXPOSITIONS / "grpc-python.txt").read_text()
    family = _choose(exposition, "cart")
    assert family is not None
    [pattern], [value] = (
        re.findall('grpc_type=~"(.*?)"', family.matchers),
        set(re.findall('grpc_type="(.*?)"', exposition)),
    )
    assert re.fullmatch(pattern, value)


@pytest.mark.parametrize("program", ["aiohttp", "synapse", "tornado"])
def test_scrapes_are_not_requests(program: str) -> None:
    exposition = (EXPOSITIONS / f"{program}.txt").read_text()
    family = _choose(exposition, program)
    assert family is not None
    exclusions = dict(re.findall(r'(\w+)!~"(.*?)"', family.matchers))
    counts = [
        float(count)
        for labels, count in re.findall(rf"{family.count_series}(.*) (.*)", exposition)
        if not any(
            name in exclusions and re.fullmatch(exclusions[name], value)
            for name, value in re.findall(r'(\w+)="(.*?)"', labels)
        )
    ]
    assert counts == [620]  # and 28 scrapes


def test_proxies_count_only_for_the_serving_pod() -> None:
    hubble, envoy = (
        _choose(_histograms(name), "proxy")
        for name in ("hubble_http_request_duration_seconds", "envoy_http_downstream_rq_time")
    )
    assert hubble is not None
    assert hubble.pod_labels == ("destination_namespace", "destination_pod")
    assert envoy is not None
    excluded = re.compile(envoy.matchers.split('"')[1])
    prefixes = (
        "admin",
        "outbound_0.0.0.0_80",
        "egress_http",
        "inbound_0.0.0.0_80",
        "public_listener",
        "ingress_http",
    )
    assert [prefix for prefix in prefixes if not excluded.fullmatch(prefix)] == list(prefixes[3:])
    assert [pod for pod in ("envoy-x7k2p", "web-0") if times_own_requests(envoy, pod, {})] == ["web-0"]


@pytest.mark.parametrize(
    ("metric", "unit_s", "problem"),
    [
        ("api_latency_usec", 1e-6, ""),
        ("apiRequestMillis", 1e-3, ""),
        ("api_request_ms_seconds", 1.0, "two units"),
        ("api_request_time", 1.0, "so seconds"),
        ("core_handle_request", 1e-3, "so milliseconds"),
    ],
)
def test_reads_the_unit_from_the_name(metric: str, unit_s: float, problem: str) -> None:
    [timer] = list_timers({f"{metric}_count", f"{metric}_sum"})
    assert timer.unit_s == define_family(metric).unit_s == unit_s
    assert problem in describe_unit_problem(timer)
    assert describe_unit_problem(define_family(metric)) == describe_unit_problem(timer)
    assert not describe_unit_problem(define_family(metric, unit="ms"))
    assert bool(problem) == bool(describe_unit_problem(timer))


def test_names_that_a_tenant_adds_hide_no_timer() -> None:
    pair, native = ("api_call_seconds_total", "api_call_calls_total"), ("api_request_seconds",) * 2
    added = {"api_call_total", *(f"{name}_{part}" for name in (pair[0], native[0]) for part in ("sum", "count"))}
    timers = list_timers({*pair, *native, *added})
    assert {pair, native} <= {(timer.metric, timer.count_metric) for timer in timers}


def test_quotes_the_labels_that_have_dots() -> None:
    family = _choose(_histograms('http.server.request.duration{http.route="/a"}'), "web")
    assert family is not None
    count = family.build_counters("")[0]
    assert count.is_selector
    assert count.promql.startswith('{__name__="http.server.request.duration_count","http.route"!~')


@pytest.mark.parametrize(
    ("buckets", "expected"),
    [
        ({"0.1": 500, "0.5": 900, "1.0": 970, "5.0": 1000, "+Inf": 1000}, "1"),
        ({"0.1": 300, "0.5": 1000, "1": 1000, "+Inf": 1000}, "0.5"),
        ({"0.1": 48, "+Inf": 50}, None),
        ({"x": 970, "1": float("nan"), "+Inf": 1000}, None),
    ],
)
def test_the_threshold_of_slow_requests_is_near_the_95th_to_99th_percentile(
    buckets: dict[str, float], expected: str | None
) -> None:
    assert choose_slow_bucket(buckets) == expected
