"""The metrics that show which workloads call each other, and how long the calls take."""

import re
from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from pipeline.promql import Counter, build_selector


class Reporter(Enum):
    """The program that measures a call. It determines which labels name the caller and the callee."""

    CLIENT = "client"
    ISTIO = "istio"
    LINKERD = "linkerd"


@dataclass(frozen=True, slots=True)
class CallSource:
    """A metric of calls.

    Attributes:
        metric: Name of a histogram or summary without ``_count`` or ``_sum``, or of a counter of calls.
        reporter: See `Reporter`.
        address_labels: The labels that may hold the address that was called, in order of preference.
        unit_s: Unit of the durations in seconds, or None if `metric` is a counter.
        matchers: Label matchers that select the calls. Failed calls count, because the caller waited for them too.
        is_native: Whether `metric` is a native histogram.
    """

    metric: str
    reporter: Reporter
    address_labels: tuple[str, ...]
    unit_s: float | None = None
    matchers: str = ""
    is_native: bool = False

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

CALL_SOURCES: Final = (
    CallSource("http_client_request_duration_seconds", Reporter.CLIENT, _OPENTELEMETRY, 1.0),
    CallSource("http_client_duration_milliseconds", Reporter.CLIENT, _OPENTELEMETRY, 1e-3),
    CallSource("rpc_client_call_duration_seconds", Reporter.CLIENT, _OPENTELEMETRY, 1.0),
    CallSource("rpc_client_duration_milliseconds", Reporter.CLIENT, _OPENTELEMETRY, 1e-3),
    CallSource("db_client_operation_duration_seconds", Reporter.CLIENT, _OPENTELEMETRY, 1.0),
    CallSource("http_client_requests_seconds", Reporter.CLIENT, ("client_name", "clientName"), 1.0),  # Micrometer
    CallSource("istio_request_duration_milliseconds", Reporter.ISTIO, _ISTIO, 1e-3, NOT_DENIED),
    CallSource("istio_requests_total", Reporter.ISTIO, _ISTIO, None, NOT_DENIED),
    CallSource("istio_tcp_connections_opened_total", Reporter.ISTIO, _ISTIO, None, NOT_DENIED),
    CallSource("response_latency_ms", Reporter.LINKERD, _LINKERD, 1e-3, _OUTBOUND),
    CallSource("response_total", Reporter.LINKERD, _LINKERD, None, _OUTBOUND),
    CallSource("tcp_open_total", Reporter.LINKERD, _LINKERD, None, f'{_OUTBOUND},peer="dst"'),
)


def select_call_sources(names: Collection[str]) -> list[CallSource]:
    """Return the sources that may exist among the names of a server's series, spelled as the server does.

    OpenTelemetry's names can be stored with their dots, without their unit, or with another unit. No spelling rules
    out another, because any tenant can add a name.
    """
    spellings: dict[str, CallSource] = {}
    for source in CALL_SOURCES:
        spellings[source.metric] = source
        if source.reporter is Reporter.CLIENT:
            stem = re.sub("_(milli)?seconds$", "", source.metric)
            spellings[stem] = source
            spellings[f"{stem}_seconds"] = replace(source, unit_s=1.0)
            spellings[f"{stem}_milliseconds"] = replace(source, unit_s=1e-3)
    selected = []
    for name in sorted(names):
        metric = name.removesuffix("_count")
        if known := spellings.get(metric.replace(".", "_")):
            is_native = metric == name and known.unit_s is not None
            spelled = replace(known, metric=metric, is_native=is_native)
            if spelled.count_series == name:
                selected.append(spelled)
    return selected
