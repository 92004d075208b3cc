"""The OpenWhisk client: activation records of one namespace, paged by time, spooled as they came."""

import math
import os
import random
import ssl
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import TracebackType
from urllib.parse import quote

import httpx
import msgspec

from pipeline.clients.http import (
    find_certificate_problem,
    one_line,
    parse_base_url,
    parse_http_date,
    without_credentials,
)
from pipeline.errors import JSON_ERRORS, BadInput, PermanentError, SourceError, TemporaryError

SOURCE = "openwhisk"

#: How often one request is sent at most, and the wait after the first time; it doubles.
MAX_ATTEMPTS = 4
INITIAL_BACKOFF_S = 1.0

#: A server that asks for more patience than this gets its answer by the next collection.
_MAX_RETRY_AFTER_S = 30.0

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class ApiKey:
    """A namespace's key, ``user:password``, and where it was read from, which may be shown."""

    value: str = field(repr=False)
    origin: str


def read_key(*, key: str | None = None, file: Path | None = None, variable: str | None = None) -> ApiKey:
    """Take the key from the settings, a file or an environment variable; `BadInput` names where it is missing."""
    if file is not None:
        origin = str(file)
        try:
            key = file.read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError):
            raise BadInput(f"openwhisk key_file: {file}: cannot be read") from None
    elif variable is not None:
        origin = f"environment variable {variable}"
        if variable not in os.environ:
            raise BadInput(f"openwhisk key_env: {origin} is not set")
        key = os.environ[variable]
    else:
        origin = "the settings"
    value = (key or "").strip()
    if ":" not in value or any(character.isspace() for character in value):
        raise BadInput(f"openwhisk key from {origin}: not of the form user:password")
    return ApiKey(value, origin)


class _RecordHeader(msgspec.Struct):
    """All of a record that paging looks at; decoding checks the rest of it as JSON only."""

    start: float | None = None
    activationId: str = ""  # noqa: N815 - the record's own name


class _CountResponse(msgspec.Struct):
    activations: int


class _ErrorResponse(msgspec.Struct):
    error: str = ""


@dataclass(frozen=True, slots=True)
class _Response:
    status: int
    headers: Mapping[str, str]
    content: bytes


class OpenWhiskClient:
    """One namespace of an API host with its own key; calling it is the `ActivationPages` port.

    *namespace* may be ``_``, the key's own. *page* is halved, for good, when the server refuses it. The server's
    certificate is verified, by *ca_file* where given, unless *insecure*. What may pass is asked for
    *attempts* times at most. Raises `BadInput` for a wrong argument.
    """

    def __init__(
        self,
        url: str,
        namespace: str,
        key: ApiKey,
        *,
        page: int = 200,
        ca_file: Path | None = None,
        insecure: bool = False,
        timeout: timedelta = timedelta(seconds=60),
        attempts: int = MAX_ATTEMPTS,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self.url = without_credentials(parse_base_url("openwhisk.url", url))
        self.namespace = namespace
        self._key = key
        self._limit = page
        self._attempts = attempts
        self._sleep = sleep
        self._timeout = timeout.total_seconds()
        user, _, password = key.value.partition(":")
        self._http = httpx.Client(
            auth=httpx.BasicAuth(user, password),
            verify=_tls_verification(ca_file, insecure),
            timeout=self._timeout,
            headers={"Accept": "application/json"},
        )
        #: The server's time by its own clock at its last answer, in whole seconds; None where it told none.
        self.date: datetime | None = None
        self._path = f"{self.url}/api/v1/namespaces/{quote(namespace, safe='')}/activations"

    def __enter__(self) -> "OpenWhiskClient":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections."""
        self._http.close()

    def __call__(self, since: datetime, until: datetime, spool: Path) -> Iterator[Path]:
        """Spool the full records that started in [*since*, *until*), newest page first, one JSON array a file.

        The next page ends at the oldest start seen, that millisecond included, and only where a whole page lies in
        one millisecond are records of it skipped: what arrives meanwhile moves the others down, never past the
        reader. The end is an empty page, not a short one, since a server may give less than it was asked for.
        """
        first, upto = _ceil_epoch_ms(since), _ceil_epoch_ms(until) - 1
        skip = 0
        before: set[str] = set()
        while upto >= first:
            body, heads = self._fetch_page(first, upto, skip)
            if not heads:
                if not skip:
                    return
                upto, skip = upto - 1, 0
                continue
            starts = [head.start for head in heads if head.start is not None]
            if not starts:
                raise SourceError(SOURCE, "not_openwhisk", f"{self._describe()}: answers records without a start")
            oldest = math.floor(min(starts))
            if max(starts) > upto + 1:
                raise SourceError(
                    SOURCE, "not_openwhisk", f"{self._describe()}: answers records later than asked for"
                )
            here = {head.activationId for head in heads}
            if not here <= before:  # the last page is often the end of the one before, read again
                yield _write_page(spool, body)
            before = here - {""}
            upto, skip = (oldest, 0) if oldest < upto else (upto, skip + len(heads))

    def count(self, since: datetime, until: datetime) -> int:
        """How many activations started in [*since*, *until*), by the server's own count."""
        body = self._get({"count": "true", "since": _ceil_epoch_ms(since), "upto": _ceil_epoch_ms(until) - 1})
        try:
            return msgspec.json.decode(body, type=_CountResponse).activations
        except JSON_ERRORS:
            raise self._decode_error(body) from None

    def _fetch_page(self, since: int, upto: int, skip: int) -> tuple[bytes, list[_RecordHeader]]:
        """One page as it came, and what paging needs of its records."""
        body = self._get({"docs": "true", "since": since, "upto": upto, "skip": skip}, limited=True)
        try:
            return body, msgspec.json.decode(body, type=list[_RecordHeader])
        except msgspec.ValidationError:
            return body, self._decode_leniently(body)
        except JSON_ERRORS:
            raise self._decode_error(body) from None

    def _decode_leniently(self, body: bytes) -> list[_RecordHeader]:
        """Read a page in which some record has an odd start; such a one counts, but gives no time."""
        try:
            records = msgspec.json.decode(body, type=list[msgspec.Raw])
        except JSON_ERRORS:
            raise SourceError(SOURCE, "not_openwhisk", f"{self._describe()}: answers no list of records") from None
        heads = []
        for record in records:
            try:
                heads.append(msgspec.json.decode(record, type=_RecordHeader))
            except JSON_ERRORS:
                heads.append(_RecordHeader())
        return heads

    def _get(self, parameters: Mapping[str, str | int], *, limited: bool = False) -> bytes:
        """The body of a good answer; what may pass is tried again, a limit that is refused is halved.

        Where nobody can be connected to, the next collection is soon enough.
        """
        attempt = 1
        while True:
            asked = {**parameters, "limit": self._limit} if limited else dict(parameters)
            try:
                answer = self._send(asked)
            except TemporaryError as error:
                if attempt >= self._attempts or error.delay > _MAX_RETRY_AFTER_S or error.reason == "connection":
                    raise
                self._sleep(max(error.delay, INITIAL_BACKOFF_S * 2 ** (attempt - 1)) * (1 + random.random() / 4))
                attempt += 1
                continue
            if answer.status == 400 and limited and self._limit > 1:
                self._limit //= 2
                continue
            self._raise_for_status(answer)
            return answer.content

    def _send(self, parameters: Mapping[str, str | int]) -> _Response:
        """Send one request; `Temporary` where the same one may succeed."""
        where = self._describe()
        try:
            answer = self._read(parameters)
        except httpx.ConnectTimeout:
            raise TemporaryError(SOURCE, "connection", f"{where}: no connection in time") from None
        except httpx.TimeoutException:
            raise TemporaryError(SOURCE, "timeout", f"{where}: no answer in time") from None
        except httpx.TransportError as error:
            if (told := find_certificate_problem(error)) is not None:
                raise PermanentError(SOURCE, told.reason, f"{where}: {told.hint}") from None
            if isinstance(error, (httpx.RemoteProtocolError, httpx.ReadError)):
                raise TemporaryError(SOURCE, "half_page", f"{where}: the answer broke off") from None
            raise TemporaryError(SOURCE, "connection", f"{where}: no connection") from None
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            raise SourceError(SOURCE, "request", f"{where}: {type(error).__name__}") from None
        if answer.status in (408, 429) or answer.status >= 500:
            raise TemporaryError(
                SOURCE,
                f"status_{answer.status}",
                f"{where}: status {answer.status}",
                _parse_retry_after(answer.headers),
            )
        return answer

    def _read(self, parameters: Mapping[str, str | int]) -> _Response:
        """The whole answer; a server that only trickles is given up on as one that is silent."""
        deadline = time.monotonic() + self._timeout
        pieces: list[bytes] = []
        with self._http.stream("GET", self._path, params=parameters) as response:
            for piece in response.iter_bytes():
                pieces.append(piece)
                if time.monotonic() > deadline:
                    raise httpx.ReadTimeout("no whole answer in time")
        self.date = parse_http_date(response.headers.get("Date"))
        return _Response(response.status_code, response.headers, b"".join(pieces))

    def _raise_for_status(self, answer: _Response) -> None:
        """Raise for an answer that will not get better by asking again."""
        status = answer.status
        if status == 200:
            return
        where = f"{self._describe()}: status {status}"
        if status in (401, 403):
            raise PermanentError(SOURCE, f"status_{status}", f"{where}: the key from {self._key.origin} is refused")
        if 300 <= status < 400:
            raise PermanentError(SOURCE, "redirect", f"{where}: redirected elsewhere, which is not followed")
        try:
            said = one_line(msgspec.json.decode(answer.content, type=_ErrorResponse).error)
        except JSON_ERRORS:
            said = ""
        raise PermanentError(SOURCE, f"status_{status}", f"{where}{': ' + said if said else ''}")

    def _decode_error(self, body: bytes) -> SourceError:
        if body.lstrip()[:1] in (b"[", b"{"):
            return TemporaryError(SOURCE, "half_page", f"{self._describe()}: the answer is broken off or no JSON")
        return SourceError(SOURCE, "not_json", f"{self._describe()}: answers something other than JSON")

    def _describe(self) -> str:
        return f"{self.url} namespace {self.namespace}"


def _tls_verification(ca_file: Path | None, insecure: bool) -> ssl.SSLContext | bool:
    if insecure:
        return False
    if ca_file is None:
        return True
    try:
        return ssl.create_default_context(cafile=str(ca_file))
    except (OSError, ssl.SSLError):
        raise BadInput(f"openwhisk.ca_file: {ca_file}: no readable certificates") from None


def _ceil_epoch_ms(at: datetime) -> int:
    """The first whole millisecond at or after *at*, since 1970."""
    return -((_EPOCH - at) // timedelta(milliseconds=1))


def _parse_retry_after(headers: Mapping[str, str]) -> float:
    """The seconds of Retry-After; a date instead, or nonsense, counts as a short wait."""
    given = headers.get("Retry-After", "")
    return float(given) if given.isdecimal() else INITIAL_BACKOFF_S


def _write_page(spool: Path, body: bytes) -> Path:
    """Write a page as valid UTF-8 into a new file of *spool*."""
    if not body.isascii():
        body = body.decode("utf-8", errors="replace").encode()
    handle, name = tempfile.mkstemp(prefix="activations-", suffix=".json", dir=spool)
    with os.fdopen(handle, "wb") as file:
        file.write(body)
    return Path(name)
