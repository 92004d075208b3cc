"""The Kubernetes API: whole lists, single objects, watches and single writes, raw.

The official client brings credentials and transport (TLS, proxies, pooled connections); bodies stay bytes and are
split into raw objects by msgspec, since the client's models are slow, big and raise for a whole list where one object
is odd (kubernetes-client/python#895).

Answers of the Kubernetes API that flow: a watch's events, and what a broken transport means.
"""

import threading
import time
from collections.abc import Iterator
from datetime import datetime, timedelta
from http.client import IncompleteRead
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from urllib.parse import urlencode, urlsplit

import msgspec
import urllib3
from kubernetes.client import ApiClient
from kubernetes.config import ConfigException
from urllib3 import exceptions as transport

from pipeline.clients.http import find_certificate_problem, parse_http_date
from pipeline.clients.kubeconfig import load_configuration
from pipeline.errors import JSON_ERRORS, BadInput, PermanentError, SourceError, TemporaryError
from pipeline.records import Listing

SOURCE = "kubernetes"
#: Bytes taken from the transport at once, at most.
_CHUNK_BYTES = 1 << 20


class WatchEvent(msgspec.Struct, frozen=True):
    """One line of a watch: ADDED, MODIFIED, DELETED or BOOKMARK, and the object."""

    type: str
    object: msgspec.Raw


class WatchStream(Protocol):
    """A watch under way: iterate it in one thread, `close` it from any."""

    def __iter__(self) -> Iterator[WatchEvent]: ...

    def close(self) -> None: ...


class Status(msgspec.Struct):
    """What the API server says of a failure, as a body or inside an ERROR event."""

    code: int | None = None
    message: str | None = None
    reason: str | None = None


_STATUS_DECODER = msgspec.json.Decoder(Status)
_EVENT_DECODER = msgspec.json.Decoder(WatchEvent)


class HttpWatchStream:
    """The events of one watch, as its lines arrive; raises `Temporary` where it breaks or is refused."""

    def __init__(self, answer: urllib3.BaseHTTPResponse, what: str) -> None:
        self._response, self._target = answer, what
        self._closed = False

    def __iter__(self) -> Iterator[WatchEvent]:
        rest = b""
        try:
            while piece := self._response.read1(_CHUNK_BYTES):
                *lines, rest = (rest + piece).split(b"\n")
                for line in lines:
                    if line.strip():
                        yield self._parse_event(line)
        except (transport.HTTPError, OSError, ValueError) as error:
            # Shut down by `close`, the connection fails in whatever way the transport likes.
            if not self._closed:
                raise transport_error(error, self._target) from None
        finally:
            self._response.close()
        if rest.strip() and not self._closed:
            raise TemporaryError(SOURCE, "half_page", f"{self._target}: the watch ended inside an event")

    def close(self) -> None:
        self._closed = True
        try:
            self._response.shutdown()
        except (ValueError, RuntimeError, OSError):
            self._response.close()  # it had ended already

    def _parse_event(self, line: bytes) -> WatchEvent:
        try:
            event = _EVENT_DECODER.decode(line)
            if event.type != "ERROR":
                return event
            status = _STATUS_DECODER.decode(event.object)
        except JSON_ERRORS:
            raise TemporaryError(SOURCE, "not_json", f"{self._target}: a watch event is no JSON object") from None
        gone = status.code == 410 or status.reason in ("Expired", "Gone")
        message = f"{self._target}: watch error {status.code or ''}: {_shorten(status.message or '')}"
        raise TemporaryError(SOURCE, "gone" if gone else "watch_error", message)


def transport_error(error: Exception, what: str) -> TemporaryError:
    """A transport failure in one line; its own text may hold an address with credentials and is left out."""
    refused = isinstance(error, transport.NewConnectionError)  # counted among the timeouts by urllib3
    if isinstance(error, transport.TimeoutError) and not refused:
        return TemporaryError(SOURCE, "timeout", f"{what}: no answer in time")
    if isinstance(error, (transport.ProtocolError, IncompleteRead)):
        if isinstance(error, IncompleteRead) or any(isinstance(part, IncompleteRead) for part in error.args):
            return TemporaryError(SOURCE, "half_page", f"{what}: the answer ended early")
        return TemporaryError(SOURCE, "connection", f"{what}: the connection broke")
    if (told := find_certificate_problem(error)) is not None:
        return TemporaryError(SOURCE, told.reason, f"{what}: {told.message}")
    if isinstance(error, transport.SSLError):
        return TemporaryError(SOURCE, "tls", f"{what}: TLS: the server's certificate or the client's is not accepted")
    return TemporaryError(SOURCE, "connection", f"{what}: cannot connect")


def _shorten(text: str) -> str:
    """The beginning of a foreign text, fit for a message."""
    return " ".join(text.split())[:200]


_LIST_ATTEMPTS = 3
_WATCH_GRACE_S = 10.0

#: Bytes of an error's body that are looked at.
_MAX_ERROR_BYTES = 1 << 18


class _PageMeta(msgspec.Struct, rename={"resource_version": "resourceVersion", "next": "continue"}):
    resource_version: str | None = None
    next: str | None = None


class _Page(msgspec.Struct):
    items: list[msgspec.Raw] | None
    metadata: _PageMeta | None = None


_PAGE_DECODER = msgspec.json.Decoder(_Page)


class _Request(NamedTuple):
    """What is sent besides the path: the method, and a body of a media type."""

    method: str
    body: bytes | None = None
    content_type: str = ""


_GET = _Request("GET")


class KubernetesClient:
    """One cluster's API server; safe to use from several threads.

    *page* is the number of objects a list request asks for, *timeout* the limit of one request.
    Raises `BadInput` where the credentials cannot be read.
    """

    def __init__(
        self,
        *,
        kubeconfig: Path | None = None,
        context: str | None = None,
        page: int = 500,
        timeout: timedelta = timedelta(seconds=30),
    ) -> None:
        self._kubeconfig, self._context = kubeconfig, context
        self._page_size = page
        self._timeout = timeout.total_seconds()
        self._lock = threading.Lock()
        self._login()

    @property
    def host(self) -> str:
        """The server's address, without credentials."""
        parts = urlsplit(str(self._api.configuration.host))
        return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"

    def get(self, path: str, **parameters: str) -> bytes:
        """Return the body of one object or endpoint."""
        return self._read(path, parameters)

    def server_time(self) -> datetime | None:
        """Return the server's time by its own clock, in whole seconds; None where it tells none."""
        answer = self._open("/version", {}, silence=self._timeout)
        answer.close()  # the body may never end
        return parse_http_date(answer.headers.get("Date"))

    def send(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        content_type: str = "application/json",
        **parameters: str,
    ) -> bytes:
        """Write: POST, PUT, PATCH or DELETE *body* of media type *kind*, once; return the answer's body.

        A refusal is a `Permanent` or `Temporary` with the reason ``status_409`` and the like. After any other
        `Temporary` the write may have been done or not.
        """
        return self._read(path, parameters, _Request(method, body, content_type))

    def list(self, path: str, *, label_selector: str = "", field_selector: str = "") -> Listing:
        """List every object under *path*, all pages of one consistent answer.

        An expired page (410) starts the list over, the last time as one page, which cannot expire. Raises
        `SourceError` rather than return a part.
        """
        selectors = _selector_parameters(label_selector, field_selector)
        for attempt in range(1, _LIST_ATTEMPTS + 1):
            try:
                return self._list_pages(path, selectors, self._page_size if attempt < _LIST_ATTEMPTS else 0)
            except TemporaryError as error:
                if error.reason != "gone" or attempt == _LIST_ATTEMPTS:
                    raise
        raise AssertionError("unreachable")

    def watch(
        self,
        path: str,
        resource_version: str,
        *,
        label_selector: str = "",
        field_selector: str = "",
        seconds: float = 120.0,
    ) -> WatchStream:
        """Watch the changes after *resource_version*; the server ends it quietly after about *seconds*.

        While iterating, `Temporary` with the reason ``gone`` says that the version is too old: list anew.
        """
        parameters = {
            **_selector_parameters(label_selector, field_selector),
            "watch": "true",
            "allowWatchBookmarks": "true",
            "resourceVersion": resource_version,
            "timeoutSeconds": str(max(1, int(seconds))),
        }
        return HttpWatchStream(self._open(path, parameters, silence=seconds + _WATCH_GRACE_S), self._describe(path))

    def _list_pages(self, path: str, selectors: dict[str, str], page: int) -> Listing:
        items: list[msgspec.Raw] = []
        parameters = {**selectors, **({"limit": str(page)} if page else {})}
        while True:
            body = self._read(path, parameters)
            try:
                answer = _PAGE_DECODER.decode(body)
            except JSON_ERRORS:
                raise self._invalid_list_error(path, body) from None
            items += answer.items or ()
            meta = answer.metadata or _PageMeta()
            if not meta.next:
                return Listing(tuple(items), meta.resource_version or "")
            parameters["continue"] = meta.next

    def _invalid_list_error(self, path: str, body: bytes) -> SourceError:
        """HTML of a proxy, a damaged body, or JSON that is something else."""
        try:
            msgspec.json.decode(body)
        except JSON_ERRORS:
            return PermanentError(SOURCE, "not_json", f"{self._describe(path)}: the answer is no JSON")
        return PermanentError(SOURCE, "not_a_list", f"{self._describe(path)}: the answer is no list of objects")

    def _read(self, path: str, parameters: dict[str, str], write: _Request | None = None) -> bytes:
        """The whole body; a server that only trickles is given up on as one that is silent."""
        deadline = time.monotonic() + self._timeout
        answer = self._open(path, parameters, silence=self._timeout, write=write)
        pieces: list[bytes] = []
        try:
            while piece := answer.read1(_CHUNK_BYTES):
                pieces.append(piece)
                if time.monotonic() > deadline:
                    answer.close()
                    raise TemporaryError(SOURCE, "timeout", f"{self._describe(path)}: no whole answer in time")
        except (transport.HTTPError, OSError) as error:
            raise transport_error(error, self._describe(path)) from None
        answer.release_conn()
        return b"".join(pieces)

    def _open(
        self, path: str, parameters: dict[str, str], silence: float, write: _Request | None = None
    ) -> urllib3.BaseHTTPResponse:
        """Send, with fresh credentials once more where the server answers 401; an answer of success or an error."""
        for again in (True, False):
            api = self._api
            answer = self._send(api, path, parameters, silence, write or _GET)
            if answer.status == 401 and again:
                answer.close()
                self._login(instead_of=api)
                continue
            break
        if answer.status == 200 or (write is not None and 200 < answer.status < 300):
            return answer
        raise self._status_error(answer, path)

    def _send(
        self, api: Any, path: str, parameters: dict[str, str], silence: float, write: _Request
    ) -> urllib3.BaseHTTPResponse:
        what = self._describe(path)
        headers = {"Accept": "application/json", "User-Agent": "colocation-advisor"}
        if write.body is not None:
            headers["Content-Type"] = write.content_type
        try:
            settings: dict[str, dict[str, str]] = api.configuration.auth_settings()
        except (ConfigException, OSError, ValueError):
            # An expired token was to be replaced: a file is gone, a login program failed.
            raise PermanentError(SOURCE, "credentials", f"{what}: the credentials cannot be renewed") from None
        headers |= {each["key"]: each["value"] for each in settings.values() if each["in"] == "header"}
        url = f"{api.configuration.host}{path}{'?' + urlencode(parameters) if parameters else ''}"
        try:
            answer: urllib3.BaseHTTPResponse = api.rest_client.pool_manager.request(
                write.method,
                url,
                body=write.body,
                headers=headers,
                preload_content=False,
                redirect=False,
                retries=False,
                timeout=urllib3.Timeout(connect=self._timeout, read=silence),
            )
        except (transport.HTTPError, OSError) as error:
            raise transport_error(error, what) from None
        return answer

    def _read_error_body(self, answer: urllib3.BaseHTTPResponse) -> bytes:
        """The body of an error, or what came of it within the limits of time and length."""
        deadline, body = time.monotonic() + self._timeout, b""
        while len(body) < _MAX_ERROR_BYTES and time.monotonic() < deadline and (piece := answer.read1(_CHUNK_BYTES)):
            body += piece
        return body

    def _status_error(self, answer: urllib3.BaseHTTPResponse, path: str) -> SourceError:
        """The error for a status other than 200, with the server's own sentence where it gave one."""
        status = answer.status
        try:
            said = _STATUS_DECODER.decode(self._read_error_body(answer)).message or ""
        except (transport.HTTPError, OSError):
            said = ""
        except JSON_ERRORS:
            said = ""
        answer.close()
        for each in self._api.configuration.auth_settings().values():
            secret = each["value"].rpartition(" ")[2]
            said = said.replace(secret, "***") if secret else said
        message = f"{self._describe(path)}: status {status}{': ' + _shorten(said) if said else ''}"
        if status == 410:
            return TemporaryError(SOURCE, "gone", message, delay=0.0)
        if status == 429 or status >= 500:
            return TemporaryError(
                SOURCE, f"status_{status}", message, delay=_parse_retry_after(answer.headers.get("Retry-After"))
            )
        return PermanentError(SOURCE, f"status_{status}", message)

    def _describe(self, path: str) -> str:
        return f"Kubernetes API {self.host}{path}"

    def _login(self, instead_of: object = None) -> None:
        """Read the credentials anew, unless another thread did so meanwhile."""
        with self._lock:
            if instead_of is not None and instead_of is not self._api:
                return
            try:
                self._api: Any = ApiClient(load_configuration(self._kubeconfig, self._context))
            except BadInput as error:
                if instead_of is None:
                    raise
                raise PermanentError(SOURCE, "credentials", str(error)) from None


def _selector_parameters(label: str, field: str) -> dict[str, str]:
    given = {"labelSelector": label, "fieldSelector": field}
    return {name: value for name, value in given.items() if value}


def _parse_retry_after(retry_after: str | None) -> float:
    return float(retry_after) if retry_after and retry_after.isdecimal() else 1.0
