"""Conversion of failed HTTP requests to errors, shared by the Kubernetes, Prometheus and OpenWhisk clients.

A message names the likely cause, such as a proxy that answered in place of the server. It never quotes an exception
of an HTTP library, and the client's credentials (`secrets`) are removed from any text that the server sent.
"""

import re
import socket
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final
from urllib.parse import urlsplit

from pipeline.clients.http_helpers import one_line, parse_http_date
from pipeline.errors import PermanentError, SourceError, TemporaryError

_RETRYABLE_CLIENT_STATUSES: Final = (408, 425, 429)
_KNOWN_PROXIES: Final = re.compile(
    "nginx|openresty|envoy|traefik|haproxy|squid|cloudflare|awselb|caddy|kong|varnish|application-gateway", re.I
)
_HTML_TITLE: Final = re.compile(r"<title[^>]*>([^<]{1,200})</title>", re.I)
#: Credentials that the client does not know, such as those that a proxy adds.
_CREDENTIAL: Final = re.compile(r"(?i)\b(bearer |basic |(?:\w*token|password|secret|api_?key)=)[^\s\"',;&]{6,}")
_MAX_INSPECTED_BYTES: Final = 1 << 16


@dataclass(frozen=True, slots=True)
class Response:
    """A complete HTTP response. `headers` must be case-insensitive."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def is_html(self) -> bool:
        """Whether the body is a web page, which none of the APIs sends."""
        return self.body[:256].lstrip().startswith(b"<")

    @property
    def from_proxy(self) -> bool:
        """Whether a proxy, gateway or login page seems to have produced the response."""
        if self.body[:256].lstrip().startswith((b"{", b"[")):
            return False
        return self.is_html or _KNOWN_PROXIES.search(self.headers.get("Server", "")) is not None


def redact(text: str, secrets: Iterable[str]) -> str:
    """Remove credentials from text that a server sent, and shorten it to one line."""
    for secret in sorted(set(secrets), key=len, reverse=True):
        # A very short secret is removed only as a whole word, so that the rest remains readable.
        pattern = re.escape(secret) if len(secret) > 5 else rf"(?<!\w){re.escape(secret)}(?!\w)"
        text = re.sub(pattern, "***", text) if secret else text
    return one_line(_CREDENTIAL.sub(r"\1***", text))


def parse_retry_after(headers: Mapping[str, str]) -> float | None:
    """Return the seconds that ``Retry-After`` asks for (RFC 9110, 10.2.3), or None if it is missing or invalid.

    A date is compared with the response's ``Date`` header, so that clock skew does not matter.
    """
    value = headers.get("Retry-After", "").strip()
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", value):
        return float(value)
    if (date := parse_http_date(value)) is None:
        return None
    return max(0.0, (date - (parse_http_date(headers.get("Date")) or datetime.now(UTC))).total_seconds())


def describe_response(response: Response, detail: str, secrets: Iterable[str]) -> str:
    """Describe a failed response by its status, its explanation and its sender.

    `detail` is the message in the API's own error format, or "" if the body has another format.
    """
    text = response.body[:_MAX_INSPECTED_BYTES].decode(errors="replace").strip()
    if not detail and response.is_html:
        detail = title[1] if (title := _HTML_TITLE.search(text)) else ""
    elif not detail and not text.startswith(("{", "[")) and text.partition("\n")[0].strip().isprintable():
        detail = text.partition("\n")[0]
    description = f"status {response.status}"
    if response.from_proxy:
        product = _KNOWN_PROXIES.search(response.headers.get("Server", ""))
        sender = f"a proxy ({product[0]})" if product else "a proxy or login page"
        description += f", apparently from {sender} in place of the server"
    return f"{description}: {redact(detail, secrets)}" if detail.strip() else description


def status_error(
    source: str, where: str, response: Response, *, detail: str = "", secrets: Iterable[str] = (), login: str
) -> SourceError:
    """Build the error for a failed response from the data source `source`. See `describe_response` for `detail`.

    `where` is the address of the request, without credentials. `login` names the credentials in the message for HTTP
    401 and 403, such as "the token in FILE".
    """
    status = response.status
    if 300 <= status < 400:
        problem = f"redirect to {_redirect_target(response)}; configure the final URL, or credentials for this login"
        return PermanentError(source, "redirect", f"{where}: status {status}: {problem}")
    message = f"{where}: {describe_response(response, detail, secrets)}"
    if status in _RETRYABLE_CLIENT_STATUSES or status >= 500:
        delay = parse_retry_after(response.headers)
        wait = "" if delay is None else f" (Retry-After: {delay:.0f} s)"
        return TemporaryError(source, f"status_{status}", message + wait, delay)
    if status == 401:
        message += f" (authentication failed; check {login})"
    elif status == 403 and not response.from_proxy:
        message += f" (permission denied for {login})"
    elif status == 407:
        message += " (the HTTP proxy requires credentials; check HTTPS_PROXY, HTTP_PROXY and NO_PROXY)"
    return PermanentError(source, f"status_{status}", message)


def not_json_error(source: str, where: str, body: bytes) -> PermanentError:
    """Build the error for a response that has a success status but is not JSON."""
    sender = "; a proxy or login page answered in place of the server" if Response(200, {}, body).is_html else ""
    return PermanentError(source, "not_json", f"{where}: the response is not JSON{sender}")


def connection_error(source: str, where: str, error: BaseException) -> TemporaryError:
    """Build the error for a connection that could not be established, from an HTTP library's exception."""
    causes = list(_walk_causes(error))
    if any(type(cause).__name__ == "ProxyError" for cause in causes):  # each library has its own class
        why = " through the HTTP proxy; check HTTPS_PROXY, HTTP_PROXY and NO_PROXY"
    elif any(isinstance(cause, socket.gaierror) for cause in causes):
        why = ": the host name could not be resolved"
    elif any(isinstance(cause, ConnectionRefusedError) for cause in causes):
        why = ": connection refused"
    else:
        why = ""
    return TemporaryError(source, "connection", f"{where}: cannot connect{why}")


def _walk_causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(10):
        if error is None:
            return
        yield error
        error = error.__cause__ or error.__context__


def _redirect_target(response: Response) -> str:
    """Return the host and path of a redirect. The query is omitted, because it often contains a session token."""
    try:
        target = urlsplit(response.headers.get("Location", ""))
    except ValueError:
        return "another address"
    return one_line(f"{target.hostname or ''}{target.path.partition(';')[0]}", 80) or "another address"
