"""What Prometheus has for ``colocate doctor``: scrapes enough in a step, and each metric that is asked for.

Asks whom nobody knows yet: within a limit of time, whatever comes back, or does not.

Whether a server's clock and this machine's agree: times of both meet in the history.

What ``colocate doctor`` reaches beside the clusters: the writer of a replica, and who takes traces.
"""

import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from datetime import datetime, timedelta
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Final, NamedTuple, TypeVar

import httpx

from jobs.config import Settings
from jobs.doctor.finding import Finding, Verdict, suggest_fix
from jobs.runtime import tracing
from jobs.server.api.replication import REPLICATION_PREFIX
from jobs.supervisor.replica import connect_to_writer
from pipeline.clients.http import CertificateProblem, find_certificate_problem
from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors import node_usage, pod_usage
from pipeline.collectors.usage import MetricQuery
from pipeline.errors import BadInput, SourceError
from pipeline.records import Batch
from pipeline.schemas import METRICS
from rules.framework.messages import format_number

#: Scrapes that a step should hold.
_MIN_SCRAPES_PER_STEP: Final = 4
#: How each metric is asked for, by scope, and whether something has to come.
_METRICS_BY_SCOPE: Final[Mapping[str, Mapping[str, MetricQuery]]] = {
    "node": node_usage.NODE_QUERIES,
    "pod": pod_usage.POD_QUERIES,
}
_OPTIONAL_METRIC_FIX: Final = "optional: scrape it, or replace the query under prometheus.queries"


def check_scrape_interval(
    cluster: str, client: PrometheusClient, step: timedelta, now: datetime
) -> Iterator[Finding]:
    """Check that a rate over a step has samples enough: it misses what happens between two of its windows."""
    asked = f"quantile(0.5, count_over_time(up[{int(step.total_seconds())}s]))"
    for series in client.instant(asked, now):
        scrapes = float(series.values[-1])
        few = scrapes < _MIN_SCRAPES_PER_STEP
        fix = f"make schedule.step at least {_MIN_SCRAPES_PER_STEP} scrape intervals" if few else ""
        said = (
            f"half of the targets are scraped {scrapes:.0f} times in a step of {step.total_seconds():.0f} s or more"
        )
        yield Finding(cluster, "prometheus", "scrapes", "warning" if few else "ok", said, fix)


def check_metrics(cluster: str, scope: str, collect: Callable[[], Batch]) -> Iterator[Finding]:
    """Check each metric of *scope* that *collect* brings: one that has to be there fails, another is a hint."""
    try:
        batch = collect()
    except SourceError as error:
        fix = suggest_fix(error.reason)
        yield Finding(cluster, "prometheus", f"{scope} usage", "failed", str(error), fix)
        return
    counted = {}
    if batch.rows is not None:
        grouped = batch.rows.group_by("metric").aggregate([("name", "count_distinct")])
        counted = dict(zip(grouped["metric"].to_pylist(), grouped["name_count_distinct"].to_pylist(), strict=True))
    for failure in batch.failures:
        if failure.reason != "empty":  # which is told of the metric itself
            yield Finding(
                cluster, "prometheus", f"{scope} usage", "failed", str(failure), suggest_fix(failure.reason)
            )
    for metric in METRICS[scope]:
        found, needed = counted.get(metric, 0), _METRICS_BY_SCOPE[scope][metric].required
        verdict: Verdict = "ok" if found else "failed" if needed else "warning"
        fix = "" if found else suggest_fix("empty") if needed else _OPTIONAL_METRIC_FIX
        yield Finding(cluster, "prometheus", f"{scope}.{metric}", verdict, f"of {found} {scope}s", fix)
    if batch.rejected:
        first = batch.rejected[0]
        yield Finding(
            cluster,
            "prometheus",
            f"{scope} labels",
            "warning",
            f"{first.what}: {first.why}",
            "prometheus.node_label names the labels that name a node" if scope == "node" else "check the relabelling",
        )


T = TypeVar("T")

#: Beyond the limits of connecting and of the answer itself, for what this machine does meanwhile.
_GRACE: Final = timedelta(seconds=1)


def call_with_timeout(timeout: timedelta, ask: Callable[[], T]) -> T:
    """Return what *ask* returns, or raise what it raises; `TimeoutError` where it takes longer than connecting and an
    answer may, each limited by *timeout*.

    Clients limit the silence between two pieces of an answer's head, not the head: one that trickles would hold them
    for hours. The thread that is held goes with the process.
    """
    got: SimpleQueue[T | Exception] = SimpleQueue()

    def work() -> None:
        try:
            got.put(ask())
        except Exception as error:
            got.put(error)

    Thread(target=work, name="reach", daemon=True).start()
    try:
        answer = got.get(timeout=(2 * timeout + _GRACE).total_seconds())
    except Empty:
        raise TimeoutError("no whole answer in time") from None
    if isinstance(answer, Exception):
        raise answer
    return answer


Clock = Callable[[], datetime]


class ClockReading(NamedTuple):
    """A *server*'s time between two readings of the own clock; it is cut off to *resolution*."""

    before: datetime
    server: datetime
    after: datetime
    resolution: timedelta


def read_server_clock(
    ask: Callable[[], datetime | None], clock: Clock, resolution: timedelta = timedelta(0)
) -> ClockReading | None:
    """Have a server's time *ask*ed, between two looks at the own *clock*; None where it gave none."""
    before = clock()
    server = ask()
    return None if server is None else ClockReading(before, server, clock(), resolution)


def clock_offset(reading: ClockReading) -> timedelta:
    """Return how far the server's clock is surely ahead of ours (negative: behind), zero where it may agree.

    The server looked at its clock at a moment between *before* and *after*, and cut off less than *resolution*.
    """
    if reading.server > reading.after:
        return reading.server - reading.after
    if reading.server + reading.resolution < reading.before:
        return reading.server + reading.resolution - reading.before
    return timedelta(0)


def check_clock(cluster: str, source: str, reading: ClockReading | None, limit: timedelta) -> Iterator[Finding]:
    """Yield what *reading* says of a source's clock; a difference beyond *limit* is a warning."""
    if reading is None:
        return
    off = clock_offset(reading)
    if abs(off) <= limit:
        yield Finding(cluster, source, "clock", "ok", f"agrees with this machine's within {_format_seconds(limit)}")
        return
    way = "ahead of" if off > timedelta(0) else "behind"
    said = f"at least {_format_seconds(abs(off))} {way} this machine's"
    fix = "synchronise both clocks (NTP); where they cannot be, raise learn.skew"
    yield Finding(cluster, source, "clock", "warning", said, fix)


def _format_seconds(span: timedelta) -> str:
    return f"{format_number(span.total_seconds())} s"


#: What a writer is asked for: a few rows at most, and only with the token of replicas.
_WRITER_PROBE_PATH: Final = f"{REPLICATION_PREFIX}control"


def check_peers(settings: Settings) -> Iterator[Finding]:
    """Reach what is configured; what is not costs no line."""
    writer = settings.replica.writer
    if writer is not None:
        url = writer.rstrip("/") + _WRITER_PROBE_PATH
        yield _probe_peer(
            "writer",
            url,
            settings.replica.timeout,
            lambda: connect_to_writer(settings.replica),
            lambda client: client.stream("GET", url),
            _has_digest,
        )
    if settings.trace.endpoint is not None:
        url = tracing.traces_url(settings.trace.endpoint)
        trace = settings.trace
        yield _probe_peer(
            "traces",
            url,
            trace.timeout,
            lambda: tracing.create_client(trace),
            tracing.probe_request(url),
            _is_not_html,
        )


def _probe_peer(
    source: str,
    url: str,
    timeout: timedelta,
    connect: Callable[[], httpx.Client],
    ask: Callable[[httpx.Client], AbstractContextManager[httpx.Response]],
    speaks: Callable[[httpx.Response], bool],
) -> Finding:
    """Ask once; the answer's status and headers count, its body is not read. *speaks* tells who is meant by them."""

    def first() -> tuple[int, bool]:
        with connect() as client, ask(client) as answer:
            return answer.status_code, speaks(answer)

    try:
        status, is_it = call_with_timeout(timeout, first)
    except BadInput as error:
        return Finding("", source, "settings", "failed", str(error), "correct the setting")
    except (httpx.HTTPError, httpx.InvalidURL, ssl.SSLError, TimeoutError) as error:
        told = _classify_error(error)
        return Finding("", source, "reach", "failed", f"{url}: {told.message}", suggest_fix(told.reason))
    if 200 <= status < 300:
        if is_it:
            return Finding("", source, "reach", "ok", url)
        return Finding("", source, "reach", "failed", f"{url}: something else answers", suggest_fix("not_json"))
    return Finding("", source, "reach", "failed", f"{url}: status {status}", suggest_fix(f"status_{status}"))


def _has_digest(answer: httpx.Response) -> bool:
    """Whether an answer carries the digest that a writer's do."""
    return "Repr-Digest" in answer.headers


def _is_not_html(answer: httpx.Response) -> bool:
    """Receivers of traces answer in the form of the question or in none, a page is somebody else's."""
    return not answer.headers.get("Content-Type", "").startswith("text/html")


def _classify_error(error: Exception) -> CertificateProblem:
    """Return the stable word and the sentence of what a transport says."""
    if isinstance(error, (httpx.TimeoutException, TimeoutError)):
        return CertificateProblem("timeout", "no answer in time")
    found = find_certificate_problem(error)
    if found is not None:
        return found
    if isinstance(error, ssl.SSLError):
        return CertificateProblem("tls", "no TLS connection")
    return CertificateProblem("connection", "no connection")
