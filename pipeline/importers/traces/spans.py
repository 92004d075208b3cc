"""Convert OTLP requests to rows of `SPANS`.

An *entry* is a span with the role `Role.WORK`. Of any other span, only the IDs, the times, the role and the host of a
call are kept.
"""

import re
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from msgspec import Raw

from pipeline.errors import JSON_ERRORS
from pipeline.importers.traces.facts import COLD_START_KEYS, CONTAINER_KEYS, KEYS, Sign, SpanFacts
from pipeline.importers.traces.files import NOT_TRACES, describe_json, is_other_signal
from pipeline.importers.traces.names import hide_identifiers, name_function
from pipeline.importers.traces.otlp import Origin, Span, decode_request, list_attributes, read_value
from pipeline.importers.traces.roles import decide_role, is_probe_path
from pipeline.records import NoRuns
from pipeline.schemas import SPANS, Hop, Role

_SERVER: Final = frozenset({2, "2", "SPAN_KIND_SERVER"})
_CONSUMER: Final = frozenset({5, "5", "SPAN_KIND_CONSUMER"})
_ENTRY_KINDS: Final = _SERVER | _CONSUMER
_CALL_HOPS: Final[Mapping[int | str | None, Hop]] = {
    **dict.fromkeys((3, "3", "SPAN_KIND_CLIENT"), Hop.CALL),
    **dict.fromkeys((4, "4", "SPAN_KIND_PRODUCER"), Hop.MESSAGE),
}
_FORWARDING_HOPS: Final = {Role.GATEWAY: Hop.CALL, Role.BROKER: Hop.MESSAGE}
_ERROR: Final = (2, "2", "STATUS_CODE_ERROR")
_PARENT_IS_REMOTE: Final = 0x200
#: The spans in which Knative's queue-proxy waits for a free slot of its container.
_WAIT_NAMES: Final = frozenset({"kn.queueproxy.wait", "queue_wait"})
_MAX_EXAMPLE_LENGTH: Final = 60

_INVOCATION_KEYS: Final = frozenset({"faas.invocation.id", "faas.invocation_id", "faas.execution", "faas.trigger"})
_PATH_KEYS: Final = frozenset({"url.path", "http.target", "url.full", "http.url"})
_AGENT_KEYS: Final = frozenset({"user_agent.original", "http.user_agent", "user_agent"})
_MEDIA_KEYS: Final = frozenset({"http.response.header.content-type", "http.response.header.content_type"})
_ALL_KEYS: Final = KEYS | _INVOCATION_KEYS | _PATH_KEYS | _AGENT_KEYS | _MEDIA_KEYS
#: The attributes that can name the other end of a call, with their rank.
_HOST_KEYS: Final = {
    key: rank
    for rank, key in enumerate(
        (
            *("server.address", "net.peer.name", "http.host", "url.full", "http.url", "service.peer.name"),
            *("peer.service", "network.peer.address", "net.peer.ip", "db.system.name", "db.system"),
            *("messaging.system", "rpc.service"),
        )
    )
}

_PROBE_AGENT: Final = re.compile(rb"kube-probe/|Knative-[\w-]*Probe|ELB-HealthChecker|GoogleHC|Envoy/HC|Prometheus/")
#: Only a path with one of these words is decoded.
_PROBE_WORD: Final = re.compile(rb"health|live|read[iy]|start|ping|metrics|actuator|prometheus|grpc\.")
_URL_PATH: Final = re.compile(r"(?:\w+://[^/]*)?([^?#]*)")
_HOST: Final = re.compile(r"(?:[\w+]+://(?:[^/?#]*@)?)?\[?((?:[0-9a-f]*:){2,7}[0-9a-f]*|[\w.-]{1,253})(?=[]:/?#]|$)")
_REQUEST_START: Final = re.compile(rb'(?=\{\s*"resourceSpans")')
_decode_list: Final = msgspec.json.Decoder(list[Raw]).decode

# Arithmetic with an `IntFlag` is too slow to do for each span.
_INVOCATION: Final = Sign.INVOCATION.value
_LONG: Final = Sign.LONG.value

_DESCRIPTIONS: Final = {
    Role.INNER: "steps within a request",
    Role.CALL: "outgoing calls",
    Role.WAIT: "waits in a queue",
    Role.PROBE: "health probes",
    Role.POLL: "polls for messages",
    Role.CONNECTION: "open connections",
    Role.GATEWAY: "forwarding by a gateway",
    Role.BROKER: "forwarding by a broker",
}


class _Details(NamedTuple):
    """The columns of `SPANS` that many spans share."""

    role: Role
    hop: Hop
    host: str | None = None
    function: str | None = None
    service: str | None = None
    version: str | None = None
    former_function: str | None = None
    process: int | None = None
    is_sidecar: bool | None = None
    namespace: str | None = None
    pod: str | None = None
    node: str | None = None
    workload: str | None = None
    is_cold: bool | None = None
    has_failed: bool | None = None
    weight: float | None = None
    is_tail_sampled: bool | None = None


class SpanReader:
    """Collects the spans of requests.

    Attributes:
        counts: The numbers of ``spans``, ``entries``, and the entries that are ``unplaced``.
        latest_us: The latest start, in epoch microseconds.
    """

    def __init__(self) -> None:
        self.counts = Counter[str]()
        self.latest_us: int | None = None
        self._rows: list[tuple[str, str, str | None, int, int, int]] = []
        self._details: list[_Details] = []
        self._codes: dict[tuple[object, ...], int] = {}
        self._other_signals = 0
        self._examples: dict[Role, str] = {}

    def __len__(self) -> int:
        """Return the number of spans that `pop_spans` would return."""
        return len(self._rows)

    def add_request(self, text: bytes) -> list[str]:
        """Add the valid spans of a request, and return a reason for each part that was skipped."""
        try:
            if text.lstrip().startswith(b"["):  # ``jq --slurp`` writes a list of requests.
                return [why for each in _decode_list(text) for why in self._add_listed(bytes(each))]
            request = decode_request(text)
        except msgspec.ValidationError as error:
            return [f"the request is not valid OTLP: {error}"]
        except JSON_ERRORS:
            # A writer that has crashed continues on the line that it left unfinished.
            parts = [part for part in _REQUEST_START.split(text) if part.strip()]
            if len(parts) > 1:
                return [why for part in parts for why in self.add_request(part)]
            return ["the request is cut off or is not JSON, so it was skipped; if the file is a copy, copy it again"]
        if request is None:
            if not is_other_signal(text):
                return [f"the request {describe_json(text) or NOT_TRACES}"]
            self._other_signals += 1
            return []
        has_faas = b'"faas.' in text
        for origin, spans in request.scopes:
            self._add_spans(origin, spans, has_faas=has_faas)
        return request.defects

    def pop_spans(self) -> tuple[pa.Table, tuple[NoRuns, ...]]:
        """Return the spans that were added since the last call, and count those that are no entries."""
        names = ("trace_id", "span_id", "parent_id", "start", "end")
        *links, codes = zip(*self._rows, strict=True) if self._rows else [()] * (len(names) + 1)
        columns = {name: pa.array(values, SPANS.field(name).type) for name, values in zip(names, links, strict=True)}
        columns |= {name: pc.ascii_lower(columns[name]) for name in ("trace_id", "span_id", "parent_id")}
        rows = pa.array(codes, pa.int32())
        for position, name in enumerate(_Details._fields):
            columns[name] = pa.array([each[position] for each in self._details], SPANS.field(name).type).take(rows)
        roles = Counter[Role]()
        for code, count in Counter(codes).items():
            details = self._details[code]
            roles[details.role] += count
            if details.role is Role.WORK and not (details.pod or details.node):
                self.counts["unplaced"] += count
        self.counts["spans"] += len(codes)
        self.counts["entries"] += roles.pop(Role.WORK, 0)
        if self._rows:
            self.latest_us = max(self.latest_us or 0, max(links[names.index("start")]))
        self._rows = []
        self._details = []
        self._codes = {}
        no_runs = tuple(NoRuns(_DESCRIPTIONS[role], count, self._examples[role]) for role, count in roles.items())
        if self._other_signals:
            no_runs += (NoRuns("whole requests of other signals", self._other_signals, "logs or metrics"),)
        self._other_signals = 0
        return pa.table(columns, SPANS), no_runs

    def _add_listed(self, text: bytes) -> list[str]:
        return self.add_request(text) if text.startswith(b"{") else [f"an item of the list {NOT_TRACES}"]

    def _add_spans(self, origin: Origin, spans: Iterable[Span], *, has_faas: bool) -> None:
        append = self._rows.append
        for span in spans:
            kind = span.kind
            code = None
            if kind in _ENTRY_KINDS or (has_faas and kind not in _CALL_HOPS):
                code = self._encode_candidate(origin, span)
            if code is None:
                code = self._encode_link(origin, span)
            start_us = int(span.start_time_unix_nano) // 1000
            end_us = int(span.end_time_unix_nano) // 1000
            append((span.trace_id, span.span_id, span.parent_span_id or None, start_us, end_us, code))

    def _encode_link(self, origin: Origin, span: Span) -> int:
        """Return the position of the `_Details` of a span that cannot be a run."""
        if hop := _CALL_HOPS.get(span.kind):
            signature = (Role.CALL, hop, _find_host(span))
        else:
            signature = (Role.WAIT if span.name in _WAIT_NAMES else Role.INNER, _read_hop(span), None)
        code = self._codes.get(signature)
        return self._add_details(signature, _Details(*signature), origin, span) if code is None else code

    def _encode_candidate(self, origin: Origin, span: Span) -> int | None:
        """Return the position of a span's `_Details`, or None if it is neither a request nor an invocation."""
        values = []
        signs = 0
        for attribute in list_attributes(span.attributes):
            key = attribute.key
            if key not in _ALL_KEYS:
                continue
            if key in KEYS:
                values.append((key, bytes(attribute.value)))
                if key in COLD_START_KEYS:
                    signs |= _INVOCATION
            elif key in _PATH_KEYS:
                if _PROBE_WORD.search(bytes(attribute.value).lower()) and _is_probe_url(bytes(attribute.value)):
                    signs |= Sign.PROBE_PATH.value
            elif key in _AGENT_KEYS:
                if _is_probe_agent(bytes(attribute.value)):
                    signs |= Sign.PROBE_AGENT.value
            elif key in _INVOCATION_KEYS:
                signs |= _INVOCATION
            elif b"event-stream" in bytes(attribute.value):
                signs |= Sign.EVENT_STREAM.value
        if not signs & _INVOCATION and span.kind not in _ENTRY_KINDS:
            return None
        if span.status is not None and span.status.code in _ERROR:
            signs |= Sign.ERROR.value
        if span.end_time_unix_nano - span.start_time_unix_nano >= 10**9:
            events = bytes(span.events)
            has_many_messages = max(events.count(b'"SENT"'), events.count(b'"RECEIVED"')) > 1
            signs |= _LONG | (Sign.MANY_MESSAGES.value if has_many_messages else 0)
        signature = (origin, span.name, span.kind, span.trace_state, span.flags, signs, *values)
        code = self._codes.get(signature)
        if code is None:
            details = _describe_candidate(_collect_facts(origin, span, values, Sign(signs)), _read_hop(span))
            code = self._add_details(signature, details, origin, span)
        return code

    def _add_details(self, signature: tuple[object, ...], details: _Details, origin: Origin, span: Span) -> int:
        if details.role not in self._examples:
            service = _read_shared_values(origin[0]).get("service.name", "an unnamed service")
            name = hide_identifiers(span.name or "")
            self._examples[details.role] = f"{name[:_MAX_EXAMPLE_LENGTH]!r} of {service[:_MAX_EXAMPLE_LENGTH]}"
        self._codes[signature] = len(self._details)
        self._details.append(details)
        return self._codes[signature]


def _read_hop(span: Span) -> Hop:
    return Hop.CALL if (span.flags or 0) & _PARENT_IS_REMOTE else Hop.NONE


def _find_host(span: Span) -> str | None:
    best_rank = len(_HOST_KEYS)
    host = None
    for attribute in list_attributes(span.attributes):
        rank = _HOST_KEYS.get(attribute.key, best_rank)
        if rank < best_rank and (name := _read_host(bytes(attribute.value))):
            best_rank = rank
            host = name
    return host


@lru_cache(maxsize=1024)
def _read_host(text: bytes) -> str | None:
    """Return the host in an address or a URL, without credentials, port or path."""
    match = _HOST.match(read_value(text).lower())
    return match[1] if match else None


def _read_values(attributes: Iterable[tuple[str, Raw | bytes]]) -> dict[str, str]:
    return {key: value for key, text in attributes if (value := read_value(text))}


@lru_cache(maxsize=1024)
def _read_shared_values(text: bytes) -> Mapping[str, str]:
    """Return the attributes of a resource or a scope."""
    return _read_values((each.key, each.value) for each in list_attributes(text) if each.key in KEYS)


@lru_cache(maxsize=1024)
def _is_probe_agent(text: bytes) -> bool:
    return _PROBE_AGENT.search(text) is not None


@lru_cache(maxsize=1024)
def _is_probe_url(text: bytes) -> bool:
    path = _URL_PATH.match(read_value(text))
    return path is not None and is_probe_path(path[1])


def _collect_facts(origin: Origin, span: Span, attributes: list[tuple[str, bytes]], signs: Sign) -> SpanFacts:
    resource, scope_name, scope = origin
    return SpanFacts(
        name=span.name or "",
        scope=scope_name,
        is_server=span.kind in _SERVER,
        is_consumer=span.kind in _CONSUMER,
        trace_state=span.trace_state or "",
        signs=signs,
        values={**_read_values(attributes), **_read_shared_values(scope), **_read_shared_values(resource)},
    )


def _describe_candidate(span: SpanFacts, hop: Hop) -> _Details:
    role = decide_role(span)
    if role is not Role.WORK:
        return _Details(role, _FORWARDING_HOPS.get(role, hop))
    pod = span.get_name("k8s.pod.name")
    node = span.get_name("k8s.node.name")
    container = map(span.get, ("service.name", "service.instance.id", *CONTAINER_KEYS))
    process = (*container, span.is_proxy, span.namespace, pod, node)
    return _Details(
        role,
        hop,
        **name_function(span)._asdict(),
        process=zlib.crc32(repr(process).encode()),
        is_sidecar=span.is_proxy,
        namespace=span.namespace,
        pod=pod,
        node=node,
        workload=span.workload.key if span.workload else None,
        is_cold=span.get(*COLD_START_KEYS).lower() == "true",
        has_failed=span.has_failed,
        weight=span.weight,
        is_tail_sampled="tailsampling.policy" in span.values,
    )
