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
from jobs.doctor.finding import Finding, Verdict, remedy
from jobs.runtime import tracing
from jobs.server.api.replication import PREFIX
from jobs.supervisor.replica import connect
from pipeline.clients.http import Unverified, unverified
from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors import node_usage, pod_usage
from pipeline.collectors.usage import Metric
from pipeline.errors import BadInput, SourceError
from pipeline.records import Batch
from pipeline.schemas import METRICS
from rules.framework.messages import digits

#: Scrapes that a step should hold.
_SCRAPES: Final = 4
#: How each metric is asked for, by scope, and whether something has to come.
_ASKED: Final[Mapping[str, Mapping[str, Metric]]] = {"node": node_usage.METRICS, "pod": pod_usage.METRICS}
_OPTIONAL: Final = "optional: scrape it, or replace the query under prometheus.queries"


def scrapes(cluster: str, client: PrometheusClient, step: timedelta, now: datetime) -> Iterator[Finding]:
    """Check that a rate over a step has samples enough: it misses what happens between two of its windows."""
    asked = f"quantile(0.5, count_over_time(up[{int(step.total_seconds())}s]))"
    for series in client.instant(asked, now):
        scrapes = float(series.values[-1])
        few = scrapes < _SCRAPES
        fix = f"make schedule.step at least {_SCRAPES} scrape intervals" if few else ""
        said = (
            f"half of the targets are scraped {scrapes:.0f} times in a step of {step.total_seconds():.0f} s or more"
        )
        yield Finding(cluster, "prometheus", "scrapes", "warning" if few else "ok", said, fix)


def metrics(cluster: str, scope: str, collect: Callable[[], Batch]) -> Iterator[Finding]:
    """Check each metric of *scope* that *collect* brings: one that has to be there fails, another is a hint."""
    try:
        batch = collect()
    except SourceError as error:
        fix = remedy(error.reason)
        yield Finding(cluster, "prometheus", f"{scope} usage", "failed", str(error), fix)
        return
    counted = {}
    if batch.rows is not None:
        grouped = batch.rows.group_by("metric").aggregate([("name", "count_distinct")])
        counted = dict(zip(grouped["metric"].to_pylist(), grouped["name_count_distinct"].to_pylist(), strict=True))
    for failure in batch.failures:
        if failure.reason != "empty":  # which is told of the metric itself
            yield Finding(cluster, "prometheus", f"{scope} usage", "failed", str(failure), remedy(failure.reason))
    for metric in METRICS[scope]:
        found, needed = counted.get(metric, 0), _ASKED[scope][metric].base
        verdict: Verdict = "ok" if found else "failed" if needed else "warning"
        fix = "" if found else remedy("empty") if needed else _OPTIONAL
        yield Finding(cluster, "prometheus", f"{scope}.{metric}", verdict, f"of {found} {scope}s", fix)
    if batch.refused:
        first = batch.refused[0]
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


def within(timeout: timedelta, ask: Callable[[], T]) -> T:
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


class Reading(NamedTuple):
    """A *server*'s time between two readings of the own clock; it is cut off to *resolution*."""

    before: datetime
    server: datetime
    after: datetime
    resolution: timedelta


def read(ask: Callable[[], datetime | None], clock: Clock, resolution: timedelta = timedelta(0)) -> Reading | None:
    """Have a server's time *ask*ed, between two looks at the own *clock*; None where it gave none."""
    before = clock()
    server = ask()
    return None if server is None else Reading(before, server, clock(), resolution)


def ahead(reading: Reading) -> timedelta:
    """Return how far the server's clock is surely ahead of ours (negative: behind), zero where it may agree.

    The server looked at its clock at a moment between *before* and *after*, and cut off less than *resolution*.
    """
    if reading.server > reading.after:
        return reading.server - reading.after
    if reading.server + reading.resolution < reading.before:
        return reading.server + reading.resolution - reading.before
    return timedelta(0)


def examine(cluster: str, source: str, reading: Reading | None, limit: timedelta) -> Iterator[Finding]:
    """Yield what *reading* says of a source's clock; a difference beyond *limit* is a warning."""
    if reading is None:
        return
    off = ahead(reading)
    if abs(off) <= limit:
        yield Finding(cluster, source, "clock", "ok", f"agrees with this machine's within {_seconds(limit)}")
        return
    way = "ahead of" if off > timedelta(0) else "behind"
    said = f"at least {_seconds(abs(off))} {way} this machine's"
    fix = "synchronise both clocks (NTP); where they cannot be, raise learn.skew"
    yield Finding(cluster, source, "clock", "warning", said, fix)


def _seconds(span: timedelta) -> str:
    return f"{digits(span.total_seconds())} s"


#: What a writer is asked for: a few rows at most, and only with the token of replicas.
_ASKED_PEERS: Final = f"{PREFIX}control"


def examine_peers(settings: Settings) -> Iterator[Finding]:
    """Reach what is configured; what is not costs no line."""
    writer = settings.replica.writer
    if writer is not None:
        url = writer.rstrip("/") + _ASKED_PEERS
        yield _reached(
            "writer",
            url,
            settings.replica.timeout,
            lambda: connect(settings.replica),
            lambda client: client.stream("GET", url),
            _signs,
        )
    if settings.trace.endpoint is not None:
        url = tracing.url(settings.trace.endpoint)
        trace = settings.trace
        yield _reached("traces", url, trace.timeout, lambda: tracing.connect(trace), tracing.probe(url), _is_no_page)


def _reached(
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
        status, is_it = within(timeout, first)
    except BadInput as error:
        return Finding("", source, "settings", "failed", str(error), "correct the setting")
    except (httpx.HTTPError, httpx.InvalidURL, ssl.SSLError, TimeoutError) as error:
        told = _told(error)
        return Finding("", source, "reach", "failed", f"{url}: {told.said}", remedy(told.reason))
    if 200 <= status < 300:
        if is_it:
            return Finding("", source, "reach", "ok", url)
        return Finding("", source, "reach", "failed", f"{url}: something else answers", remedy("not_json"))
    return Finding("", source, "reach", "failed", f"{url}: status {status}", remedy(f"status_{status}"))


def _signs(answer: httpx.Response) -> bool:
    """Whether an answer carries the digest that a writer's do."""
    return "Repr-Digest" in answer.headers


def _is_no_page(answer: httpx.Response) -> bool:
    """Receivers of traces answer in the form of the question or in none, a page is somebody else's."""
    return not answer.headers.get("Content-Type", "").startswith("text/html")


def _told(error: Exception) -> Unverified:
    """Return the stable word and the sentence of what a transport says."""
    if isinstance(error, (httpx.TimeoutException, TimeoutError)):
        return Unverified("timeout", "no answer in time")
    found = unverified(error)
    if found is not None:
        return found
    if isinstance(error, ssl.SSLError):
        return Unverified("tls", "no TLS connection")
    return Unverified("connection", "no connection")
