"""The Prometheus client: range and instant queries over prometheus-api-client, its habits made safe.

The library retries three times behind one's back, hides the status that made it give up, and puts whole bodies into
its errors. Here nothing is retried (the next collection is), and each error is one line: URL and a short reason.

Prometheus' answers as series: strings to numbers, windows joined, replicas merged.
"""

import io
import math
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import requests
import urllib3
from prometheus_api_client.exceptions import PrometheusApiClientException
from prometheus_api_client.prometheus_connect import PrometheusConnect

from pipeline.clients.http import (
    CertificateProblem,
    find_certificate_problem,
    is_header_safe,
    one_line,
    parse_base_url,
    without_credentials,
)
from pipeline.errors import JSON_ERRORS, BadInput, PermanentError, SourceError, TemporaryError
from pipeline.records import Rejection, Series


def parse_series(result: Sequence[Any]) -> tuple[list[Series], list[Rejection]]:
    """Read ``data.result`` of a vector, matrix or scalar answer; native histograms are refused, one by one.

    NaN and infinities stay what they are. Raises `ValueError`, `TypeError` or `LookupError` where *result* is of no
    such form.
    """
    if len(result) == 2 and not isinstance(result[0], Mapping):
        return [_single_series({}, [result])], []
    labelled: list[dict[str, str]] = []
    sampled: list[Sequence[Any]] = []
    refused: list[Rejection] = []
    for item in result:
        labels = {str(name): str(value) for name, value in item["metric"].items()}
        if "histogram" in item or "histograms" in item:
            refused.append(Rejection(_format_labels(labels), "native histogram: not a number at each time"))
        samples = item["values"] if "values" in item else [item["value"]] if "value" in item else []
        if samples:
            labelled.append(labels)
            sampled.append(samples)
        elif "histogram" not in item and "histograms" not in item:
            raise LookupError("a series without values")
    return _build_series(labelled, sampled), refused


def _build_series(labelled: Sequence[Mapping[str, str]], sampled: Sequence[Sequence[Any]]) -> list[Series]:
    """Return a series for each, as parts of two arrays: hundreds of thousands have a few samples each."""
    times = np.array([float(time) for samples in sampled for time, _ in samples])
    values = np.array([float(value) for samples in sampled for _, value in samples])
    found, first = [], 0
    for labels, samples in zip(labelled, sampled, strict=True):
        last = first + len(samples)
        found.append(Series(labels, times[first:last], values[first:last]))
        first = last
    return found


def _single_series(labels: Mapping[str, str], samples: Sequence[Any]) -> Series:
    times = np.fromiter((float(time) for time, _ in samples), np.float64, len(samples))
    values = np.fromiter((float(value) for _, value in samples), np.float64, len(samples))
    return Series(labels, times, values)


def _format_labels(labels: Mapping[str, str]) -> str:
    inner = ",".join(f'{name}="{value}"' for name, value in sorted(labels.items()) if name != "__name__")
    return f"{labels.get('__name__', '')}{{{inner}}}"


def merge_replicas(series: Iterable[Series], replica_labels: Sequence[str]) -> list[Series]:
    """Join the series that differ in nothing but *replica_labels*: every time once, ascending.

    Where several have a value at one time, a finite one wins over NaN and infinities, then the one whose replica
    labels sort first; so the answer does not depend on the order of the series. Sorted by labels.
    """
    replicas = frozenset(replica_labels)
    ranking = sorted(replicas)
    groups: dict[tuple[tuple[str, str], ...], list[tuple[list[str], Series]]] = {}
    for one in series:
        key = tuple(sorted((name, value) for name, value in one.labels.items() if name not in replicas))
        rank = [one.labels.get(name, "") for name in ranking]
        groups.setdefault(key, []).append((rank, one))
    return [_merge_group(dict(key), groups[key]) for key in sorted(groups)]


def _merge_group(labels: Mapping[str, str], members: list[tuple[list[str], Series]]) -> Series:
    times = members[0][1].times
    if len(members) == 1 and bool((times[1:] > times[:-1]).all()):  # as nearly all are
        return Series(labels, times, members[0][1].values)
    ranks = {tuple(rank): place for place, rank in enumerate(sorted(rank for rank, _ in members))}
    times = np.concatenate([one.times for _, one in members])
    values = np.concatenate([one.values for _, one in members])
    preference = np.concatenate([np.full(len(one.times), ranks[tuple(rank)]) for rank, one in members])
    order = np.lexsort((preference, ~np.isfinite(values), times))
    times, values = times[order], values[order]
    first = np.ones(len(times), dtype=np.bool_)
    first[1:] = times[1:] != times[:-1]
    return Series(labels, times[first], values[first])


SOURCE = "prometheus"

_CHUNK_BYTES = 1 << 16

#: Points a series that one range query may ask for; the server refuses more.
MAX_POINTS = 11_000

#: Statuses after which the same query may succeed.
_RETRYABLE_STATUSES = frozenset({408, 425, 429, 500, 502, 503, 504})

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class _ErrorResponse(msgspec.Struct):
    """What Prometheus answers instead of data."""

    status: str = ""
    error: str = ""


class _Auth(requests.auth.AuthBase):
    """Puts the login on each request; being set, it also keeps ~/.netrc from replacing it."""

    def __init__(self, token: str | None, token_file: Path | None, user: tuple[str, str] | None) -> None:
        self._token, self._token_file = token, token_file
        self._basic = requests.auth.HTTPBasicAuth(*(part.encode() for part in user)) if user else None

    def __call__(self, request: requests.PreparedRequest) -> requests.PreparedRequest:
        token = self._token
        if self._token_file is not None:
            try:
                token = self._token_file.read_text(encoding="utf-8").strip()
            except (OSError, UnicodeDecodeError):
                raise PermanentError(SOURCE, "token_file", f"{self._token_file}: no readable bearer token") from None
            if not is_header_safe(token):
                raise PermanentError(SOURCE, "token", f"{self._token_file}: not one line of plain characters")
        if token:
            request.headers["Authorization"] = f"Bearer {token}"
        elif self._basic is not None:
            self._basic(request)
        return request


class _DeadlineAdapter(requests.adapters.HTTPAdapter):
    """Reads the whole answer within the limit: a server that only trickles is given up on as one that is silent."""

    def send(self, request: requests.PreparedRequest, *args: Any, **kwargs: Any) -> requests.Response:
        limit = kwargs["timeout"]
        deadline = time.monotonic() + limit
        kwargs["stream"] = True
        response = super().send(request, *args, **kwargs)
        body = io.BytesIO()
        try:
            while piece := response.raw.read1(_CHUNK_BYTES, decode_content=True):
                body.write(piece)
                if time.monotonic() > deadline:
                    response.close()
                    raise requests.exceptions.ReadTimeout(request=request)
        except urllib3.exceptions.ReadTimeoutError:
            raise requests.exceptions.ReadTimeout(request=request) from None
        except urllib3.exceptions.HTTPError:
            raise requests.exceptions.ChunkedEncodingError(request=request) from None
        response.raw.release_conn()
        body.seek(0)
        response.raw = body
        return response


class PrometheusClient:
    """One Prometheus server, or anything that speaks its query API; calling it is the `RangeQuery` port.

    Give a bearer *token*, a *token_file* (read again for each request) or *username* and *password*. The server's
    certificate is verified, by *ca_file* where given, unless *insecure*. Raises `BadInput` for a wrong argument.
    """

    def __init__(
        self,
        url: str,
        *,
        token: str | None = None,
        token_file: Path | None = None,
        username: str | None = None,
        password: str | None = None,
        ca_file: Path | None = None,
        insecure: bool = False,
        headers: Mapping[str, str] | None = None,
        replica_labels: Sequence[str] = ("replica", "prometheus_replica", "__replica__"),
        timeout: timedelta = timedelta(seconds=60),
    ) -> None:
        parts = parse_base_url("prometheus.url", url)
        if ca_file is not None and not ca_file.is_file():
            raise BadInput(f"prometheus.ca_file: {ca_file}: no such file")
        self.url = without_credentials(parts)
        self._replica_labels = tuple(replica_labels)
        self._rejections: list[Rejection] = []
        session = requests.Session()
        session.verify = str(ca_file) if ca_file is not None and not insecure else not insecure
        session.auth = _Auth(token, token_file, None if username is None else (username, password or ""))
        session.hooks["response"] = [self._check_response]
        if insecure:
            urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)
        self._connect = PrometheusConnect(
            self.url,
            headers=dict(headers or {}),
            session=session,
            timeout=math.ceil(timeout.total_seconds()),
        )
        session.mount(self.url, _DeadlineAdapter(max_retries=urllib3.Retry(total=0, read=False, redirect=False)))

    def __call__(self, promql: str, since: datetime, until: datetime, step: timedelta) -> list[Series]:
        """Evaluate *promql* at every multiple of *step* (since 1970) in [since, until].

        *step* is a whole number of seconds and never changed; windows of more than 11,000 points are asked for in
        parts. Replicas are merged, series sorted by labels.
        """
        parts: list[Series] = []
        for start, end in split_range(since, until, step):
            parts += self._run_query(
                lambda start=start, end=end: self._connect.custom_query_range(
                    promql, start, end, str(int(step.total_seconds()))
                )
            )
        return merge_replicas(parts, self._replica_labels)

    def instant(self, promql: str, at: datetime | None = None) -> list[Series]:
        """Evaluate *promql* at *at* (default: the server's now); each series has one value."""
        params = {} if at is None else {"time": repr(at.timestamp())}
        return merge_replicas(
            self._run_query(lambda: self._connect.custom_query(promql, params)), self._replica_labels
        )

    def server_time(self) -> datetime | None:
        """Return the server's time by its own clock; None where it gives none."""
        found = self.instant("vector(time())")
        return _EPOCH + timedelta(seconds=float(found[0].values[-1])) if found else None

    def pop_rejections(self) -> tuple[Rejection, ...]:
        """The series that could not be used since this was last called."""
        taken, self._rejections = tuple(self._rejections), []
        return taken

    def close(self) -> None:
        """Close the connections."""
        self._connect.close()

    def _run_query(self, query: Any) -> list[Series]:
        try:
            series, refused = parse_series(query())
        except SourceError:
            raise
        except requests.exceptions.SSLError as error:
            told = find_certificate_problem(error) or CertificateProblem("tls", "no TLS connection")
            raise PermanentError(SOURCE, told.reason, f"{self.url}: {told.hint}") from None
        except requests.exceptions.Timeout:
            raise TemporaryError(SOURCE, "timeout", f"{self.url}: no answer in time") from None
        except requests.exceptions.JSONDecodeError:
            raise SourceError(SOURCE, "half_page", f"{self.url}: the answer is broken off or no JSON") from None
        except (requests.exceptions.ChunkedEncodingError, requests.exceptions.ContentDecodingError):
            raise TemporaryError(SOURCE, "half_page", f"{self.url}: the answer broke off") from None
        except requests.exceptions.ConnectionError as error:
            if error.args and isinstance(error.args[0], urllib3.exceptions.ReadTimeoutError):
                raise TemporaryError(SOURCE, "timeout", f"{self.url}: the answer stopped midway") from None
            raise TemporaryError(SOURCE, "connection", f"{self.url}: no connection") from None
        except (requests.exceptions.RequestException, PrometheusApiClientException) as error:
            raise SourceError(SOURCE, "request", f"{self.url}: {type(error).__name__}") from None
        except (LookupError, TypeError, ValueError, AttributeError, RecursionError):
            raise SourceError(SOURCE, "not_prometheus", f"{self.url}: not an answer of Prometheus' API") from None
        self._rejections += refused
        return series

    def _check_response(self, response: requests.Response, *_: object, **__: object) -> None:
        """Refuse an answer that holds no data, before the library makes an unclear error of it."""
        status, body = response.status_code, response.content
        said = ""
        if status != 200 or len(body) < 65_536:
            try:
                failure = msgspec.json.decode(body, type=_ErrorResponse)
                said = one_line(failure.error or failure.status) if failure.status == "error" else ""
            except JSON_ERRORS:
                pass
        where = f"{self.url}: status {status}{': ' + said if said else ''}"
        if 300 <= status < 400:
            raise PermanentError(SOURCE, "redirect", f"{where}: redirected elsewhere, which is not followed")
        if status in _RETRYABLE_STATUSES:
            raise TemporaryError(SOURCE, f"status_{status}", where)
        if status in (400, 422):
            raise PermanentError(SOURCE, "bad_query", where)
        if status in (401, 403):
            raise PermanentError(SOURCE, f"status_{status}", f"{where}: the login is refused")
        if status != 200:
            raise PermanentError(SOURCE, f"status_{status}", f"{where}: no query API there")
        if said:
            raise SourceError(SOURCE, "error", where)
        if not body.lstrip().startswith(b"{"):
            raise SourceError(SOURCE, "not_json", f"{self.url}: answers something other than JSON")


def split_range(since: datetime, until: datetime, step: timedelta) -> Iterator[tuple[datetime, datetime]]:
    """Split the multiples of *step* in [since, until] into closed windows of at most 11,000 points, none shared.

    Raises `BadInput` where *step* is not a whole positive number of seconds; *since* and *until* are aware.
    """
    if step < timedelta(seconds=1) or step % timedelta(seconds=1):
        raise BadInput(f"schedule.step: {step}: must be a whole number of seconds")
    first = -((_EPOCH - since) // step)
    last = (until - _EPOCH) // step
    for start in range(first, last + 1, MAX_POINTS):
        yield _EPOCH + start * step, _EPOCH + min(start + MAX_POINTS - 1, last) * step
