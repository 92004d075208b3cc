"""Rules that decide which of a server's metrics measure the time that a pod takes to serve a request.

A *timer* is a histogram, a summary, or a pair of counters for a total time and a number of events. Timers that the
user names come first, then those in `LATENCY_FAMILIES`, then those whose name and labels describe served requests.

A negative matcher also matches series that lack its label, so an entry can list the labels of several versions of an
exporter.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Final

from pipeline.errors import BadInput
from pipeline.monitoring.promql import Counter, build_selector, quote_label
from pipeline.records import Labels

#: The maximum number of operations of a workload that are measured separately.
MAX_OPERATIONS: Final = 20

_PROBES = "_?(health|healthz|healthy|health[-_]?check|livez?|liveness|readyz?|readiness|startupz|ping|metrics)/?"
_PROBE_PREFIXES = "/(actuator|health|healthz|q|-)(/.*)?"
_PROBE_PATHS = f"(?i)(.*[/ ])?{_PROBES}|{_PROBE_PREFIXES}|prometheus.*metrics"
#: The Prometheus Operator puts the name of the scraped port into ``endpoint``, so only a path counts there.
_PROBE_ENDPOINTS = f'endpoint!~"(?i).*/{_PROBES}|{_PROBE_PREFIXES}"'
#: Errors often return early, and a switch of protocols (101) lasts as long as its connection. Envoy reports 0 if
#: there was no response.
_FAILED_STATUS = "0|101|[45].."
_FAILED_OUTCOME = "(?i)101|[45]..|(.*_)?error|fail(ed|ure)?"
_GRPC_PROBES = "/?grpc[.](health|reflection)[.].*"
#: For gRPC's own metrics, whose label of the method includes the service.
NOT_GRPC_PROBE: Final = f'grpc_method!~"{_GRPC_PROBES}"'
_GRPC_UNARY = 'grpc_type=~"|unary|UNARY"'
#: Operations that monitor a server, or that wait for an event.
_IDLE_OPERATIONS = (
    "(?i)info|ping|hello|auth|(config|client|slowlog|latency|cluster|replconf|memory)([|].*)?"
    "|watch|connect|p?subscribe|psync|b[lrz]m?(pop|move).*|xread.*|(long)?poll.*"
)


def _exclude(labels: str, pattern: str) -> list[str]:
    """Build a negative matcher for each of the space-separated labels."""
    return [f'{label}!~"{pattern}"' for label in labels.split()]


def exclude_http(paths: str, statuses: str) -> str:
    """Build matchers against health checks and failures, given the space-separated labels of paths and statuses."""
    return ",".join([*_exclude(paths, _PROBE_PATHS), *_exclude(statuses, _FAILED_STATUS)])


_OTEL_HTTP = (
    exclude_http("http_route url_path http_target", "http_response_status_code http_status_code") + ',error_type=""'
)
_OTEL_RPC = (
    f'rpc_service!~"{_GRPC_PROBES}",rpc_method!~"{_GRPC_PROBES}",'
    'rpc_grpc_status_code=~"|0",rpc_response_status_code=~"|0|OK",error_type=""'
)
_KNATIVE = exclude_http("", "http_response_status_code response_code response_code_class")
_ENVOY = "envoy_http_downstream_rq_time"
#: Envoy's listeners for itself and for outgoing calls. Istio once named the latter after their address.
_OTHER_LISTENERS = "(?i)(admin|agent|stats|prometheus|envoy_|eg-|[0-9]|outbound|egress|upstream).*|health|ready"
_PATH_LABELS = "handler path route exported_endpoint uri url"
_STATUS_LABELS = "code status status_code http_status"


#: These proxies round each request down to whole milliseconds before they add it to the sum.
_ROUNDED_DOWN: Final = (
    "istio_request_duration_milliseconds",
    "response_latency_ms",
    "revision_app_request_latencies",
    "envoy_cluster_upstream_rq_time",
    _ENVOY,
)


def find_rounding_loss(metric: str) -> float:
    """Return the seconds that a timer omits from an average request."""
    return 0.0005 if metric in _ROUNDED_DOWN else 0.0


class Tier(IntEnum):
    """How certain it is that a timer measures served requests. Lower tiers are preferred."""

    CUSTOM = 0
    KNOWN = 1
    LIKELY = 2
    POSSIBLE = 3


@dataclass(frozen=True, slots=True)
class LatencyFamily:
    """A timer, and the series of it that describe requests.

    Attributes:
        metric: Name of a histogram or summary without ``_count`` or ``_sum``, or of a counter of time.
        matchers: Label matchers that select successful requests, other than health checks, on the serving side.
        unit_s: Unit of the metric in seconds.
        tier: See `Tier`.
        count_metric: For a counter of time, the counter of requests. For a native histogram, `metric` itself.
        pod_labels: Labels with the namespace and name of the serving pod, if another pod exposes the metric.
        stage_label: A label under several of whose values the same request is counted.
        alias: The user's name for the timer.
        count_promql: Instead of `metric`, PromQL for the cumulative number of requests.
        sum_promql: Instead of `metric`, PromQL for their cumulative latency.
        has_declared_unit: Whether the user specified `unit_s`.
        is_from_spans: Whether a collector computes the metric from the spans of other pods.
    """

    metric: str = ""
    matchers: str = ""
    unit_s: float = 1.0
    tier: Tier = Tier.KNOWN
    count_metric: str = ""
    pod_labels: tuple[str, ...] = ()
    stage_label: str = ""
    alias: str = ""
    count_promql: str = ""
    sum_promql: str = ""
    has_declared_unit: bool = False
    is_from_spans: bool = False

    @property
    def name(self) -> str:
        """The name under which the source of a workload's latency is reported."""
        return self.alias or self.metric

    @property
    def count_series(self) -> str:
        """The name of the series that count the requests."""
        return self.count_metric or f"{self.metric}_count"

    @property
    def is_native(self) -> bool:
        """Whether the timer is a native histogram."""
        return bool(self.metric) and self.count_metric == self.metric

    @property
    def lacks_unit(self) -> bool:
        """Whether `unit_s` is only a default."""
        is_stated = self.tier is Tier.KNOWN or self.has_declared_unit or _list_units(self.metric)
        return bool(self.metric) and not is_stated

    def build_counters(self, match: str) -> tuple[Counter, Counter]:
        """Return the counters of requests and of latency. `match` holds further label matchers."""
        if not self.metric:
            prefix = f"{match.strip(', ')}," if match.strip(", ") else ""
            count, total = (promql.replace("$match", prefix) for promql in (self.count_promql, self.sum_promql))
            return Counter(count), Counter(total)
        names = (self.count_series, self.metric if self.count_metric else f"{self.metric}_sum")
        count, total = (build_selector(name, match, self.matchers) for name in names)
        if self.is_native:
            return Counter(count, "histogram_count"), Counter(total, "histogram_sum")
        return Counter(count), Counter(total)


#: In order of preference. Sidecars come first, because a timer in the application misses the wait before its handler.
LATENCY_FAMILIES: Final = (
    LatencyFamily("kn_serving_invocation_duration_seconds", _KNATIVE),
    LatencyFamily("kn_queueproxy_app_duration_seconds", _KNATIVE),
    LatencyFamily("revision_app_request_latencies", _KNATIVE, 1e-3),
    LatencyFamily(
        "istio_request_duration_milliseconds",
        f'reporter="destination",{exclude_http("", "response_code")},grpc_response_status=~"|0"',
        1e-3,
    ),
    LatencyFamily(
        "response_latency_ms",  # Linkerd
        f'direction="inbound",{exclude_http("", "status_code")},route_name!="probe",authz_name!="probe",'
        'target_port!="4191",target_addr!~".*:4191"',  # the proxy's own metrics and probes
        1e-3,
    ),
    LatencyFamily(_ENVOY, f'envoy_http_conn_manager_prefix!~"{_OTHER_LISTENERS}"', 1e-3),
    LatencyFamily("http_server_request_duration_seconds", _OTEL_HTTP),
    LatencyFamily("http_server_duration_milliseconds", _OTEL_HTTP, 1e-3),
    LatencyFamily("rpc_server_call_duration_seconds", _OTEL_RPC),
    LatencyFamily("rpc_server_duration_milliseconds", _OTEL_RPC, 1e-3),
    LatencyFamily("rpc_server_duration_seconds", _OTEL_RPC),
    LatencyFamily("http_server_requests_seconds", f'{exclude_http("uri", "status")},exception=~"|[Nn]one"'),
    LatencyFamily("grpc_server_handling_seconds", f'{_GRPC_UNARY},grpc_service!~"{_GRPC_PROBES}",grpc_code=~"|OK"'),
    LatencyFamily("grpc_server_call_duration_seconds", f'{NOT_GRPC_PROBE},grpc_status=~"|OK"'),
    LatencyFamily(
        "http_request_duration_seconds", f"{exclude_http(_PATH_LABELS, _STATUS_LABELS)},{_PROBE_ENDPOINTS}"
    ),
    LatencyFamily("redis_commands_duration_seconds_total", f'cmd!~"{_IDLE_OPERATIONS}"'),
    LatencyFamily("kafka_network_requestmetrics_totaltimems", 'request="Produce"', 1e-3),  # a fetch waits for data
    LatencyFamily(
        "hubble_http_request_duration_seconds",
        'reporter="server",destination_pod!=""',
        pod_labels=("destination_namespace", "destination_pod"),
    ),
)

#: The matchers for a timer that is not known. Only those for the labels that it has are used.
_GENERIC_MATCHERS: Final = (
    *_exclude(
        f"{_PATH_LABELS} view servlet controller path_template url_rule http_route http_target url_path",
        f"{_PROBE_PATHS}|(.*[.])?{_PROBES}_?(handler|resource|servlet|controller|view)",
    ),
    _PROBE_ENDPOINTS,
    *_exclude("span_name", f"{_PROBE_PATHS}|{_GRPC_PROBES}"),
    *_exclude(
        f"{_STATUS_LABELS} http_code response_code http_status_code http_response_status_code otel_status_code"
        " outcome result",
        _FAILED_OUTCOME,
    ),
    *_exclude("cmd command operation op verb method", _IDLE_OPERATIONS),
    *_exclude(
        "direction reporter span_kind side", "(?i)(span_kind_)?(client|outbound|outgoing|egress|source|internal)"
    ),
    _GRPC_UNARY,
    f'grpc_service!~"{_GRPC_PROBES}"',
)
_REQUEST_LABELS: Final = frozenset(
    {"handler", "path", "route", "uri", "view", "method", "code", "status_code", "http_route", "http_method"}
)
_STAGE_LABELS: Final = ("handler", "middleware", "filter", "interceptor", "phase", "stage")

_UNITS_S: Final = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec", "msecs", "millis", "millisecond", "milliseconds"), 1e-3),
    **dict.fromkeys(("us", "usec", "usecs", "micros", "microsecond", "microseconds"), 1e-6),
    **dict.fromkeys(("ns", "nsec", "nsecs", "nanos", "nanosecond", "nanoseconds"), 1e-9),
}


def _any_word(words: str) -> re.Pattern[str]:
    """Match one of the space-separated words, or its plural, in the result of `_split_words`."""
    return re.compile(rf"\b(?:{'|'.join(words.split())})(?:e?s)?\b")


_TIME: Final = _any_word(f"duration latency latencies time timer elapsed ttfb {' '.join(_UNITS_S)}")
_NOT_TIME: Final = _any_word("byte size length ratio percent timestamp cpu score cost")
_RUNTIME: Final = _any_word("gc garbage jvm sched eventloop jit scrape scraper")
#: The time is spent in another process: the pod is a client, or a proxy for other pods.
_REMOTE: Final = _any_word(
    "client outbound outgoing egress upstream downstream backend remote external dependency forward proxy ingress"
    " traefik envoy haproxy dnsdist kong apisix hubble istio cilium probe prober temporal"
)
#: OpenWhisk has a timer for each HTTP method, and for each method and status. Invocations are POSTs; the others time
#: probes, scrapes and management.
_OPENWHISK_MANAGEMENT: Final = re.compile(r"histogram_http_(?!post_)[a-z]+(_[0-9]{3})?_counter_seconds")
#: Parts of a program, and phases of a request. They may also be the program's name, as in ``storage_api_``.
_COMPONENT: Final = _any_word(
    "queue queued queuing queueing workqueue wait waiting pending active idle lag delay age ttl timeout backoff retry"
    " throttle limiter lock pool connection connect conn dial handshake tls session stream watch health healthcheck"
    " ping heartbeat startup init reload config sync fsync wal flush compaction snapshot backup reconcile leader raft"
    " peer gossip replication cache db database sql jdbc repository datasource storage store persistence disk"
    " consumer producer fetch send sent exporter processor notification job task cron batch rule sd admin control"
    " semaphore plugin filter gateway token scheduler discovery"
)
_PROGRAM_NAME: Final = re.compile(r"^\w+ (?=(http|grpc|api|server|service) )")
_PROTOCOL: Final = _any_word("http https grpc rpc")
_REQUEST: Final = _any_word("request req rq response http https grpc rpc api handler graphql")
_OPERATION: Final = _any_word(
    "command cmd query queries operation op call search inference predict prediction transaction invocation serve"
)
#: Servers whose client libraries have timers with the same names as their own.
_DATA_STORE: Final = _any_word(
    "redis valkey memcached mongo mongodb mysql postgres postgresql cassandra elasticsearch opensearch clickhouse"
    " kafka rabbitmq nats etcd consul vault aws gcs azure dynamodb kubernetes k8s"
)
#: The timers of Prometheus, VictoriaMetrics, Cortex and Mimir. Those of Thanos have a generic name.
_METRICS_SERVER_TIMER: Final = re.compile("(prometheus|vm|vmselect|cortex)_")
_RELAY_POD: Final = re.compile("exporter|pushgateway|collector|telegraf")
_GATEWAY_POD: Final = re.compile(r"\b(envoy|contour|emissary|ambassador|kourier|ingress|(in|e)gressgateway)\b")

#: Names with a colon belong to recording rules.
_DISCOVERABLE: Final = re.compile(r"[a-zA-Z_][\w.-]{0,200}", re.ASCII)
_TIME_TOTAL: Final = re.compile(rf"(.+?)(?:_(?:duration|latency|time|spent|{'|'.join(_UNITS_S)}))+_total")
_COUNT_SUFFIXES: Final = ("_total", "s_total", "_count", "_count_total", "_calls_total", "_requests_total")


def _split_words(metric: str) -> str:
    """Return the words of a name in lower case, separated by spaces."""
    return re.sub(r"[._:-]+|(?<=[a-z])(?=[A-Z])", " ", metric).lower().replace("timems", " time ms")


def _list_units(metric: str) -> list[float]:
    return [_UNITS_S[word] for word in _split_words(metric).split() if word in _UNITS_S]


def names_time(metric: str) -> bool:
    """Return whether a name speaks of time. Those of HashiCorp's go-metrics, such as ``handle_request``, do not."""
    return _TIME.search(_split_words(metric)) is not None


def _guess_unit(metric: str) -> float:
    """Return the last unit in a name, in seconds. The default is one second, but go-metrics uses milliseconds."""
    is_go_metrics = not names_time(metric) and _REQUEST.search(_split_words(metric))
    return (_list_units(metric) or [1e-3 if is_go_metrics else 1.0])[-1]


def list_timers(names: Collection[str]) -> list[LatencyFamily]:
    """Return the timers among the names of a server's series, except those of language runtimes and of cAdvisor.

    Any other name that fits a time is returned as a native histogram, although most are gauges.
    """
    timers = []
    for name in sorted(filter(_DISCOVERABLE.fullmatch, names)):
        metric = name.removesuffix("_count")
        for count_metric in _find_count_metrics(metric, names):
            words = _split_words(metric)
            is_timer = _TIME.search(words) or (not count_metric and _REQUEST.search(words))
            is_of_disk = metric.startswith("container_fs_")
            if is_timer and not (is_of_disk or _NOT_TIME.search(words) or _RUNTIME.search(words)):
                timers.append(LatencyFamily(metric, "", _guess_unit(metric), Tier.POSSIBLE, count_metric))
    return list(dict.fromkeys(timers))


def _find_count_metrics(metric: str, names: Collection[str]) -> Iterator[str]:
    """Yield `LatencyFamily.count_metric` for each form in which a timer may exist.

    No form rules out another, because any tenant can add a name.
    """
    if f"{metric}_sum" in names and f"{metric}_count" in names:
        yield ""
    if total := _TIME_TOTAL.fullmatch(metric):
        yield from (total[1] + suffix for suffix in _COUNT_SUFFIXES if total[1] + suffix in names)
    if metric in names and not re.search("_(sum|bucket|total|created|max)$", metric):
        yield metric


def select_by_name(names: Collection[str], custom: Sequence[LatencyFamily]) -> list[LatencyFamily]:
    """Return the timers that may measure requests, in order of preference. `refine_by_labels` has the last word."""
    selected = []
    for family in custom:
        forms = _find_count_metrics(family.metric, names) if family.metric else [""]
        selected += [replace(family, count_metric=count_metric) for count_metric in forms]
    others = [timer for timer in list_timers(names) if all(timer.metric != family.metric for family in custom)]
    for known in LATENCY_FAMILIES:
        # OpenTelemetry's names can be stored with their dots, and without their unit.
        spellings = {known.metric, re.sub(r"^(.*_server.*_duration)_\w+", r"\1", known.metric)}
        for timer in [timer for timer in others if timer.metric.replace(".", "_") in spellings]:
            selected.append(replace(known, metric=timer.metric, count_metric=timer.count_metric))
            others.remove(timer)
    discovered = []
    for timer in sorted(others, key=lambda timer: ("request" not in timer.metric, len(timer.metric))):
        words = _split_words(timer.metric)
        if _REMOTE.search(words) or _COMPONENT.search(_PROGRAM_NAME.sub("", words)):
            continue
        if re.fullmatch(_PROBES, words.split()[-1]):  # one timer for each path
            continue
        if _OPENWHISK_MANAGEMENT.fullmatch(timer.metric) or "service graph" in words:
            continue
        if _REQUEST.search(words) and names_time(timer.metric):
            discovered.append(replace(timer, tier=Tier.LIKELY))
        elif not timer.is_native:
            discovered.append(timer)
    return selected + sorted(discovered, key=lambda timer: timer.tier)


def refine_by_labels(family: LatencyFamily, sample: Sequence[tuple[Labels, float]]) -> LatencyFamily | None:
    """Adapt a timer's matchers to its labels, or return None if it does not seem to measure requests.

    Args:
        family: A result of `select_by_name`.
        sample: The labels and values of its busiest series. Unless `names_time`, the values are the sums.
    """
    spellings = {label.replace(".", "_"): label for labels, _ in sample for label in labels}
    if family.tier > Tier.KNOWN:
        words = _split_words(family.metric)
        is_plain = (
            "latency" in words and len(set(words.split()) - _UNITS_S.keys()) <= 2
        )  # such as checkout_latency_seconds
        is_described = is_plain or _OPERATION.search(words) or not _REQUEST_LABELS.isdisjoint(spellings)
        if not names_time(family.metric):  # sizes and counts are whole numbers
            is_described = any(value % 1 for _, value in sample)
        if family.tier is Tier.POSSIBLE and not (is_described and any(value for _, value in sample)):
            return None
        matchers = [matcher for matcher in _GENERIC_MATCHERS if re.split("[!=]", matcher)[0] in spellings]
        family = replace(
            family,
            matchers=",".join(matchers),
            stage_label=_find_stage_label(sample),
            is_from_spans=_is_from_spans(family.metric, sample),
        )
    respelled = re.sub(
        r'(^|",)(\w+)', lambda found: found[1] + quote_label(spellings.get(found[2], found[2])), family.matchers
    )
    return replace(family, matchers=respelled)


def _is_from_spans(metric: str, sample: Sequence[tuple[Labels, float]]) -> bool:
    """The prefix of span metrics can be configured, but all their series state the kind of span."""
    if re.search("span[._]?metrics", metric):
        return True
    return bool(sample) and all("span_kind" in labels or "span.kind" in labels for labels, _ in sample)


def include_failures(family: LatencyFamily) -> LatencyFamily:
    """Return a timer that also counts the requests that failed, except for HTTP's client errors."""
    matchers = family.matchers
    for failures in (_FAILED_STATUS, _FAILED_OUTCOME):
        matchers = matchers.replace(f'!~"{failures}"', '!~"101|4.."')
    only_successes = r'(error.type"?)=""|=~"\|(0|OK|0\|OK|\[Nn\]one)"'
    return replace(family, matchers=re.sub(only_successes, r'\1=~".*"', matchers))


def _find_stage_label(sample: Sequence[tuple[Labels, float]]) -> str:
    """Return a label whose values are not paths, and under several of which the same number was counted."""
    for stage in _STAGE_LABELS:
        counts = defaultdict[frozenset[tuple[str, str]], list[float]](list)
        for labels, count in sample:
            if stage in labels and "/" not in labels[stage] and count >= 20:
                counts[frozenset(labels.items() - {(stage, labels[stage])})].append(count)
        if any(len(each) > 1 and sorted(each)[-2] >= 0.999 * max(each) for each in counts.values()):
            return stage
    return ""


def times_own_requests(family: LatencyFamily, pod: str, labels: Labels) -> bool:
    """Return False if a pod seems to time another server: it is an exporter, a gateway, or a data store's client."""
    if family.metric == _ENVOY and family.tier is Tier.KNOWN:
        return not _GATEWAY_POD.search(pod)
    words = _split_words(family.metric)
    store = _DATA_STORE.search(words)
    if family.tier is Tier.CUSTOM or (family.tier is Tier.KNOWN and not store):
        return True
    if _RELAY_POD.search(pod) and not _PROTOCOL.search(words):
        return False
    context = " ".join((pod, *(labels.get(name, "") for name in ("container", "job", "service"))))
    return family.tier is Tier.KNOWN or not store or store[0] in context


def is_metrics_server(workload: str, metric: str) -> bool:
    """Return whether a workload with this timer answers PromQL queries, so that its load includes the advisor's."""
    return _METRICS_SERVER_TIMER.match(metric) is not None or "thanos" in workload.rpartition("/")[2]


def describe_unit_problem(family: LatencyFamily) -> str:
    """Return a sentence if the unit of a timer had to be assumed, or else an empty string."""
    units = set(_list_units(family.metric))
    if not family.lacks_unit and (family.has_declared_unit or len(units) < 2):
        return ""
    assumed = "seconds" if family.unit_s == 1 else "milliseconds"
    assumption = "two units, of which the last was used" if units else f"no unit, so {assumed} were assumed"
    return f"The name {family.metric} has {assumption}. This affects the time lost, but not the slowdowns."


_METRIC: Final = re.compile(r"([a-zA-Z_:][\w:.]*?)(?:_count|_sum|_bucket)?\s*(?:\{(.*)\})?", re.ASCII | re.DOTALL)
_NOT_CUMULATIVE: Final = re.compile(r"\b(i?rate|increase|i?delta|histogram_quantile)\s*\(")


def define_family(
    metric: str = "", *, count: str = "", total: str = "", unit: str = "", name: str = ""
) -> LatencyFamily:
    """Define a latency metric from user input.

    Args:
        metric: Name of a timer, optionally with matchers, such as ``job_seconds{queue="mail"}``.
        count: Instead of `metric`, PromQL for the cumulative number of requests.
        total: Instead of `metric`, PromQL for their cumulative latency.
        unit: ``s``, ``ms``, ``us`` or ``ns``. Defaults to the last unit in the metric name, or else to seconds.
        name: Name in reports. Defaults to the metric name, or else to ``custom``.

    Raises:
        BadInput: If the definition is incomplete or does not describe cumulative counters.
    """
    if bool(metric) == bool(count or total) or bool(count) != bool(total):
        raise BadInput("set either metric, or both count and sum")
    if not metric:
        if function := _NOT_CUMULATIVE.search(f"{count} {total}"):
            raise BadInput(f"count and sum must return cumulative counters; remove {function[1]}()")
        return LatencyFamily(
            unit_s=_UNITS_S[unit or "s"],
            tier=Tier.CUSTOM,
            alias=name or "custom",
            count_promql=count,
            sum_promql=total,
        )
    parsed = _METRIC.fullmatch(metric.strip())
    if parsed is None or not Counter(build_selector(parsed[1], parsed[2] or "")).is_selector:
        raise BadInput('expected the name of a histogram or summary, such as job_seconds{queue="mail"}')
    unit_s = _guess_unit(unit or parsed[1])
    return LatencyFamily(parsed[1], parsed[2] or "", unit_s, Tier.CUSTOM, alias=name, has_declared_unit=bool(unit))
