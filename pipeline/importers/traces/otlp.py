"""Decode requests of OTLP JSON, the OpenTelemetry protocol. Attributes stay undecoded until they are needed."""

import re
from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Raw

from pipeline.errors import JSON_ERRORS

_NULL: Final = Raw(b"null")
#: Times must fit into a signed integer of 64 bits.
_MAX_NANOSECONDS: Final = 2**63
_ID: Final = re.compile(r"[\w+/=]{1,44}", re.ASCII)


class _Value(msgspec.Struct, rename="camel", gc=False):
    string_value: str | None = None
    int_value: int | None = None
    double_value: float | None = None
    bool_value: bool | None = None


class Attribute(msgspec.Struct, gc=False):
    """A key, and the JSON of its value."""

    key: str = ""
    value: Raw = _NULL


class _Status(msgspec.Struct, gc=False):
    code: int | str | None = None


class Span(msgspec.Struct, rename="camel", gc=False):
    """The fields of a span that the advisor reads."""

    trace_id: str
    span_id: str
    start_time_unix_nano: int | float = 0
    end_time_unix_nano: int | float = 0
    parent_span_id: str | None = None
    trace_state: str | None = None
    flags: int | None = None
    name: str | None = None
    kind: int | str | None = None
    attributes: Raw = _NULL
    events: Raw = _NULL
    status: _Status | None = None


class _Described(msgspec.Struct, gc=False):
    """A resource or an instrumentation scope."""

    name: str | None = None
    attributes: Raw = _NULL


class _ScopeSpans[SpanT](msgspec.Struct, gc=False):
    scope: _Described | None = None
    spans: list[SpanT] | None = None


class _ResourceSpans[SpanT](msgspec.Struct, rename="camel", gc=False):
    resource: _Described | None = None
    scope_spans: list[_ScopeSpans[SpanT]] | None = None
    instrumentation_library_spans: list[_ScopeSpans[SpanT]] | None = None  # Its name before OTLP 0.15.


class _Request[SpanT](msgspec.Struct, rename="camel", gc=False):
    resource_spans: list[_ResourceSpans[SpanT]] | None = None


# OTLP writes large integers as strings, which only the lax mode converts.
_decode_request: Final = msgspec.json.Decoder(_Request[Span], strict=False).decode
_decode_outline: Final = msgspec.json.Decoder(_Request[Raw], strict=False).decode
_decode_span: Final = msgspec.json.Decoder(Span, strict=False).decode
_decode_attributes: Final = msgspec.json.Decoder(list[Attribute] | None).decode
_decode_value: Final = msgspec.json.Decoder(_Value, strict=False).decode

#: A span's origin: the JSON of the resource's attributes, the scope's name, and the JSON of the scope's attributes.
type Origin = tuple[bytes, str, bytes]


class DecodedRequest(msgspec.Struct):
    """The valid spans of a request by their origin, and the reason why each other span was skipped."""

    scopes: list[tuple[Origin, list[Span]]] = []
    defects: list[str] = []


def decode_request(text: bytes) -> DecodedRequest | None:
    """Return the spans of a request, or None for a JSON object that is no request of traces.

    Raises:
        msgspec.ValidationError: If the structure around the spans is invalid.
        JSON_ERRORS: If the text is not JSON.
    """
    request: _Request[Span] | _Request[Raw]
    try:
        request = _decode_request(text)
    except msgspec.ValidationError:  # One invalid span must not cost the others.
        request = _decode_outline(text)
    if request.resource_spans is None and b"".join(text[:100].split()) not in (b"{}", b'{"resourceSpans":null}'):
        return None
    decoded = DecodedRequest()
    for resource in request.resource_spans or ():
        resource_text = bytes(resource.resource.attributes) if resource.resource else b"null"
        for scope in resource.scope_spans or resource.instrumentation_library_spans or ():
            described = scope.scope or _Described()
            origin = (resource_text, described.name or "", bytes(described.attributes))
            decoded.scopes.append((origin, list(_select_valid(scope.spans or [], decoded.defects))))
    return decoded


def _select_valid(spans: list[Span] | list[Raw], defects: list[str]) -> Iterator[Span]:
    for item in spans:
        try:
            span = item if isinstance(item, Span) else _decode_span(item)
        except JSON_ERRORS as error:
            defects.append(f"a span is not valid OTLP, so it was skipped: {error}")
            continue
        ids = span.trace_id + span.span_id
        has_usual_times = 0 < span.start_time_unix_nano <= span.end_time_unix_nano < _MAX_NANOSECONDS
        if (has_usual_times and len(ids) == 48 and ids.isalnum()) or not (defect := _find_defect(span)):
            yield span
        else:
            defects.append(defect)


def _find_defect(span: Span) -> str:
    if not (_ID.fullmatch(span.trace_id) and _ID.fullmatch(span.span_id)):
        return "a span has an invalid traceId or spanId, so it was skipped; IDs must be hexadecimal"
    times = (span.start_time_unix_nano, span.end_time_unix_nano)
    if not all(0 < time < _MAX_NANOSECONDS for time in times):
        return f"span {span.span_id} was skipped: it needs a start and an end in nanoseconds since 1970"
    if times[1] < times[0]:
        return f"span {span.span_id} ends before it starts, so it was skipped; check the clock of its node"
    return ""


def list_attributes(text: Raw | bytes) -> list[Attribute]:
    """Decode a list of attributes. An invalid list is empty."""
    try:
        return _decode_attributes(text) or []
    except JSON_ERRORS:
        return []


def read_value(text: Raw | bytes) -> str:
    """Return a scalar value as text, or "" for anything else."""
    try:
        value = _decode_value(text)
    except JSON_ERRORS:
        return ""
    if value.string_value is not None:
        return value.string_value.strip()
    return next((str(each) for each in msgspec.structs.astuple(value) if each is not None), "")
