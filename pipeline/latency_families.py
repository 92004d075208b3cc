"""The latency metrics that are detected automatically, and those that users define.

To support another metric, add an entry to `LATENCY_FAMILIES`. A negative matcher also matches series that lack its
label, so an entry can list the labels of several versions of an exporter.
"""

import re
from dataclasses import dataclass
from typing import Final

from pipeline.errors import BadInput
from pipeline.promql import Counter, build_selector

_PROBE_PATHS = (
    "(?i)(.*[/ ])?_?(health|healthz|healthy|health[-_]?check|livez?|liveness|readyz?|readiness"
    "|startupz|ping|metrics)/?|/(actuator|health|healthz|q|-)(/.*)?"
)
#: Errors often return early, and a switch of protocols (101) lasts as long as its connection. Envoy reports 0 if
#: there was no response.
_FAILED_STATUS = "0|101|[45].."
_GRPC_PROBES = "/?grpc[.](health|reflection)[.].*"


def _exclude_http(paths: str, statuses: str) -> str:
    """Build matchers that exclude health checks and failures, given the space-separated names of the labels."""
    return ",".join(
        [
            *(f'{label}!~"{_PROBE_PATHS}"' for label in paths.split()),
            *(f'{label}!~"{_FAILED_STATUS}"' for label in statuses.split()),
        ]
    )


_OTEL_HTTP = (
    _exclude_http("http_route url_path http_target", "http_response_status_code http_status_code") + ',error_type=""'
)
_OTEL_RPC = (
    f'rpc_service!~"{_GRPC_PROBES}",rpc_method!~"{_GRPC_PROBES}",'
    'rpc_grpc_status_code=~"|0",rpc_response_status_code=~"|0|OK",error_type=""'
)
_KNATIVE = _exclude_http("", "http_response_status_code response_code response_code_class")
#: The Prometheus Operator adds a label ``endpoint``, so the application's own becomes ``exported_endpoint``.
_GENERIC_HTTP = _exclude_http(
    "handler path route endpoint exported_endpoint uri url", "code status status_code http_status"
)


@dataclass(frozen=True, slots=True)
class LatencyFamily:
    """A histogram or summary of the time that a pod takes to serve a request.

    Attributes:
        name: Name under which the source of a workload's latency is reported.
        metric: Metric name without ``_count`` or ``_sum``, which is also the name of a native histogram.
        matchers: Label matchers that select successful requests, other than health checks, on the serving side.
        unit_s: Unit of the metric in seconds.
        count_promql: Instead of `metric`, PromQL for the cumulative number of requests.
        sum_promql: Instead of `metric`, PromQL for their cumulative latency.
    """

    name: str
    metric: str = ""
    matchers: str = ""
    unit_s: float = 1.0
    count_promql: str = ""
    sum_promql: str = ""

    def build_counters(self, match: str, *, native: bool = False) -> tuple[Counter, Counter]:
        """Return the counters of requests and of latency. `match` holds the label matchers of the cluster."""
        if not self.metric:
            prefix = f"{match.strip(', ')}," if match.strip(", ") else ""
            count, total = (promql.replace("$match", prefix) for promql in (self.count_promql, self.sum_promql))
            return Counter(count), Counter(total)
        if native:
            selector = build_selector(self.metric, match, self.matchers)
            return Counter(selector, "histogram_count"), Counter(selector, "histogram_sum")
        count, total = (build_selector(f"{self.metric}_{part}", match, self.matchers) for part in ("count", "sum"))
        return Counter(count), Counter(total)


#: In order of preference. Proxies come first, because a timer in the application misses the wait before its handler.
LATENCY_FAMILIES: Final = (
    LatencyFamily("knative", "kn_serving_invocation_duration_seconds", _KNATIVE),
    LatencyFamily("knative-1.19", "kn_queueproxy_app_duration_seconds", _KNATIVE),
    LatencyFamily("knative-opencensus", "revision_app_request_latencies", _KNATIVE, 1e-3),
    LatencyFamily(
        "istio",
        "istio_request_duration_milliseconds",
        f'reporter="destination",{_exclude_http("", "response_code")},grpc_response_status=~"|0"',
        1e-3,
    ),
    LatencyFamily(
        "linkerd",
        "response_latency_ms",
        f'direction="inbound",{_exclude_http("", "status_code")},route_name!="probe",authz_name!="probe",'
        'target_port!="4191",target_addr!~".*:4191"',  # the proxy's own metrics and probes
        1e-3,
    ),
    LatencyFamily("opentelemetry-http", "http_server_request_duration_seconds", _OTEL_HTTP),
    LatencyFamily("opentelemetry-http-legacy", "http_server_duration_milliseconds", _OTEL_HTTP, 1e-3),
    LatencyFamily("opentelemetry-rpc", "rpc_server_call_duration_seconds", _OTEL_RPC),
    LatencyFamily("opentelemetry-rpc-legacy", "rpc_server_duration_milliseconds", _OTEL_RPC, 1e-3),
    LatencyFamily("beyla-rpc", "rpc_server_duration_seconds", _OTEL_RPC),
    LatencyFamily(
        "micrometer",
        "http_server_requests_seconds",
        f'{_exclude_http("uri", "status")},exception=~"|[Nn]one"',
    ),
    LatencyFamily(
        "grpc", "grpc_server_handling_seconds", f'grpc_type=~"|unary",grpc_service!~"{_GRPC_PROBES}",grpc_code=~"|OK"'
    ),
    # The OpenFaaS watchdog uses the same name as many Prometheus client libraries.
    LatencyFamily("openfaas-or-http", "http_request_duration_seconds", _GENERIC_HTTP),
)

_METRIC: Final = re.compile(r"([a-zA-Z_:][\w:]*?)(?:_count|_sum|_bucket)?\s*(?:\{(.*)\})?", re.ASCII | re.DOTALL)
_NOT_CUMULATIVE: Final = re.compile(r"\b(i?rate|increase|i?delta|histogram_quantile)\s*\(")
_UNITS_S: Final = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}
_UNIT_SUFFIXES: Final = {"milliseconds": "ms", "millis": "ms", "microseconds": "us", "nanoseconds": "ns"}


def define_family(
    metric: str = "", *, count: str = "", total: str = "", unit: str = "", name: str = ""
) -> LatencyFamily:
    """Define a latency metric from user input.

    Args:
        metric: Name of a histogram or summary, optionally with matchers, such as ``job_seconds{queue="mail"}``.
        count: Instead of `metric`, PromQL for the cumulative number of requests.
        total: Instead of `metric`, PromQL for their cumulative latency.
        unit: ``s``, ``ms``, ``us`` or ``ns``. Defaults to the suffix of the metric name, or else to seconds.
        name: Name in reports. Defaults to the metric name, or else to ``custom``.

    Raises:
        BadInput: If the definition is incomplete or does not describe cumulative counters.
    """
    if bool(metric) == bool(count or total) or bool(count) != bool(total):
        raise BadInput("set either metric, or both count and sum")
    if not metric:
        if function := _NOT_CUMULATIVE.search(f"{count} {total}"):
            raise BadInput(f"count and sum must return cumulative counters; remove {function[1]}()")
        return LatencyFamily(name or "custom", unit_s=_UNITS_S[unit or "s"], count_promql=count, sum_promql=total)
    parsed = _METRIC.fullmatch(metric.strip())
    if parsed is None or not Counter(metric).is_selector:
        raise BadInput('expected the name of a histogram or summary, such as job_seconds{queue="mail"}')
    suffix = parsed[1].rpartition("_")[2]
    unit_s = _UNITS_S.get(unit or _UNIT_SUFFIXES.get(suffix, suffix), 1.0)
    return LatencyFamily(name or parsed[1], parsed[1], parsed[2] or "", unit_s)
