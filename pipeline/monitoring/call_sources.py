"""The metrics that show which workloads call each other, and how long the calls take."""

import re
from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from pipeline.monitoring.latency_families import NOT_GRPC_PROBE, exclude_http
from pipeline.monitoring.promql import Counter, build_selector


class Reporter(Enum):
    """The program that measures a call. It determines which labels name the caller and the callee."""

    CLIENT = "client"
    ISTIO = "istio"
    LINKERD = "linkerd"
    #: A proxy that is itself the caller, and names the Service to which it forwards a request.
    INGRESS = "ingress"
    #: A program that observes the calls of other pods, and names their workloads.
    COLLECTOR = "collector"

    @property
    def is_relay(self) -> bool:
        """Whether one of its pods reports on many workloads."""
        return self in (Reporter.INGRESS, Reporter.COLLECTOR)


@dataclass(frozen=True, slots=True)
class CallSource:
    """A metric of calls.

    Attributes:
        metric: Name of a histogram or summary without ``_count`` or ``_sum``, or of a counter of calls.
        reporter: See `Reporter`.
        address_labels: The labels that may hold the address or the name that was called, in order of preference.
        unit_s: Unit of the durations in seconds, or None if `metric` is a counter.
        matchers: Label matchers that select the calls. The failed calls of a client or a mesh count, because the
            caller waited for them too. A relay measures the callee's latency, which leaves them out.
        is_native: Whether `metric` is a native histogram.
        namespace_labels: For a relay, the labels that may hold the callee's namespace.
        caller_labels: For a collector, the labels that may hold the caller's name.
        caller_namespace_labels: The same for its namespace.
    """

    metric: str
    reporter: Reporter
    address_labels: tuple[str, ...]
    unit_s: float | None = None
    matchers: str = ""
    is_native: bool = False
    namespace_labels: tuple[str, ...] = ()
    caller_labels: tuple[str, ...] = ()
    caller_namespace_labels: tuple[str, ...] = ()

    @property
    def count_series(self) -> str:
        """The name of the series that count the calls."""
        return self.metric if self.is_native or self.unit_s is None else f"{self.metric}_count"

    def build_counters(self, match: str) -> list[Counter]:
        """Return the counter of calls and, if there is one, that of their time. `match` holds further matchers."""
        count = build_selector(self.count_series, match, self.matchers)
        if self.unit_s is None:
            return [Counter(count)]
        if self.is_native:
            return [Counter(count, "histogram_count"), Counter(count, "histogram_sum")]
        return [Counter(count), Counter(build_selector(f"{self.metric}_sum", match, self.matchers))]


#: Anyone can make a proxy report a request that it denies. The labels are those of Istio and of Linkerd.
NOT_DENIED: Final = (
    'response_code!~"401|403",status_code!~"401|403",grpc_response_status!~"7|16",grpc_status!~"7|16",'
    'response_flags!="DENY"'
)
#: With these series, Linkerd's proxy at the callee names its clients. ``tcp_open_total`` includes denied ones.
LINKERD_INBOUND: Final = ("response_total", "response_latency_ms_count", "inbound_tcp_authz_allow_total")

_OPENTELEMETRY: Final = ("server_address", "net_peer_name", "http_host")
_ISTIO: Final = ("destination_service",)
_LINKERD: Final = ("authority",)
_OUTBOUND: Final = 'direction="outbound"'
#: Prometheus adds the prefix ``exported_`` to a label that the scrape target has too.
_SERVICE: Final = ("exported_service", "service")
_SPANS: Final = CallSource(
    "traces_span_metrics_duration_milliseconds",
    Reporter.COLLECTOR,
    ("k8s_deployment_name", "k8s_statefulset_name", "k8s_daemonset_name", "service_name", *_SERVICE),
    1e-3,
    'span_kind="SPAN_KIND_SERVER",status_code!="STATUS_CODE_ERROR",otel_status_code!="ERROR",'
    + exclude_http("span_name", "http_status_code http_response_status_code"),
    namespace_labels=("k8s_namespace_name", "exported_namespace", "service_namespace"),
)

CALL_SOURCES: Final = (
    CallSource("http_client_request_duration_seconds", Reporter.CLIENT, _OPENTELEMETRY, 1.0),
    CallSource("http_client_duration_milliseconds", Reporter.CLIENT, _OPENTELEMETRY, 1e-3),
    CallSource("rpc_client_call_duration_seconds", Reporter.CLIENT, _OPENTELEMETRY, 1.0),
    CallSource("rpc_client_duration_milliseconds", Reporter.CLIENT, _OPENTELEMETRY, 1e-3),
    CallSource("db_client_operation_duration_seconds", Reporter.CLIENT, _OPENTELEMETRY, 1.0),
    CallSource("http_client_requests_seconds", Reporter.CLIENT, ("client_name", "clientName"), 1.0),  # Micrometer
    CallSource("grpc_client_attempt_duration_seconds", Reporter.CLIENT, ("grpc_target",), 1.0, NOT_GRPC_PROBE),
    CallSource("istio_request_duration_milliseconds", Reporter.ISTIO, _ISTIO, 1e-3, NOT_DENIED),
    CallSource("istio_requests_total", Reporter.ISTIO, _ISTIO, None, NOT_DENIED),
    CallSource("istio_tcp_connections_opened_total", Reporter.ISTIO, _ISTIO, None, NOT_DENIED),
    CallSource("response_latency_ms", Reporter.LINKERD, _LINKERD, 1e-3, _OUTBOUND),
    CallSource("response_total", Reporter.LINKERD, _LINKERD, None, _OUTBOUND),
    CallSource("tcp_open_total", Reporter.LINKERD, _LINKERD, None, f'{_OUTBOUND},peer="dst"'),
    CallSource(
        "nginx_ingress_controller_response_duration_seconds",  # The request's duration includes slow clients.
        Reporter.INGRESS,
        _SERVICE,
        1.0,
        # A request that went to a canary has the name of the main Service.
        f'ingress!="-",canary=~"|-",{exclude_http("path", "status")}',
        namespace_labels=("exported_namespace", "namespace"),
    ),
    CallSource(
        "traefik_service_request_duration_seconds",
        Reporter.INGRESS,
        _SERVICE,
        1.0,
        # For gRPC, the code is that of gRPC, in which 0 means success.
        'protocol!~"websocket|sse",code=~"0|[23].."',
    ),
    CallSource("envoy_cluster_upstream_rq_time", Reporter.INGRESS, ("envoy_cluster_name",), 1e-3),
    CallSource(
        "hubble_http_request_duration_seconds",
        Reporter.COLLECTOR,
        ("destination_workload", "destination_pod"),
        1.0,
        namespace_labels=("destination_namespace",),
        caller_labels=("source_workload", "source_pod"),
        caller_namespace_labels=("source_namespace",),
    ),
    _SPANS,
    replace(_SPANS, metric="traces_spanmetrics_duration_milliseconds"),
    replace(_SPANS, metric="duration_milliseconds"),  # Older collectors add no prefix.
    replace(_SPANS, metric="traces_spanmetrics_latency", unit_s=1.0),  # Tempo and Beyla
    CallSource(
        "traces_service_graph_request_server_seconds",
        Reporter.COLLECTOR,
        ("server",),
        1.0,
        # The server of the other types is the name of a database, or a consumer of messages.
        'connection_type=~"|virtual_node",failed!="true"',
        namespace_labels=("server_k8s_namespace_name", "server_service_namespace"),
        caller_labels=("client",),
        caller_namespace_labels=("client_k8s_namespace_name", "client_service_namespace"),
    ),
)
#: The labels in the matchers that have a dot where the name of the metric keeps its dots.
_DOTTED_MATCHER: Final = re.compile(r'\b(span|grpc|otel|status(?=_code!="))_(kind|name|method|code|status_code)\b')


def select_call_sources(names: Collection[str]) -> list[CallSource]:
    """Return the sources that may exist among the names of a server's series, spelled as the server does.

    OpenTelemetry's names can be stored with their dots, without their unit, or with another unit. No spelling rules
    out another, because any tenant can add a name.
    """
    spellings: dict[str, CallSource] = {}
    for source in CALL_SOURCES:
        spellings[source.metric] = source
        if source.reporter in (Reporter.CLIENT, Reporter.COLLECTOR):
            stem = re.sub("_(milli)?seconds$", "", source.metric)
            spellings[stem] = source
            spellings[f"{stem}_seconds"] = replace(source, unit_s=1.0)
            spellings[f"{stem}_milliseconds"] = replace(source, unit_s=1e-3)
    selected = []
    for name in sorted(names):
        metric = name.removesuffix("_count")
        if known := spellings.get(metric.replace(".", "_")):
            is_native = metric == name and known.unit_s is not None
            matchers = _DOTTED_MATCHER.sub(r'"\1.\2"', known.matchers) if "." in metric else known.matchers
            spelled = replace(known, metric=metric, matchers=matchers, is_native=is_native)
            if spelled.count_series == name:
                selected.append(spelled)
    return selected
