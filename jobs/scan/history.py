"""Reads the history that ``colocate scan`` analyses into a private cache. Nothing is written to the cluster.

The cache has one directory for each combination of server, tenant and query options, named after their hash. It holds
a store and a small state file, and neither contains credentials.
"""

import difflib
import hashlib
import math
import os
import re
import shutil
import sqlite3
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from pathlib import Path
from typing import Final

import msgspec
from duckdb import DuckDBPyConnection

from featurestore.store import collected_windows, damaged_files, ingest
from featurestore.store.database import Store
from jobs.history.window_collection import SCRAPE_DELAY, read_known_cluster
from jobs.report.wording import join_names
from jobs.scan.discovery import discover_prometheus
from pipeline.clients.http_helpers import is_header_safe, parse_base_url
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.prometheus import PrometheusClient
from pipeline.clients.prometheus_auth import CloudAuth
from pipeline.collectors import nodes, workloads
from pipeline.collectors.cluster_state import read_cluster_state
from pipeline.collectors.windows import survey as surveys
from pipeline.collectors.windows.collector import collect_windows, locate_workloads
from pipeline.collectors.windows.counters import Grid, to_datetime
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import QueryOptions, Survey, choose_window_length, survey_server
from pipeline.errors import BadInput, ColocationError, CorruptFileError, SourceError
from pipeline.latency_families import define_family
from pipeline.objects.cluster_state import ClusterState
from pipeline.objects.workloads import guess_workload, map_guesses_to_owners
from pipeline.records import Batch
from pipeline.source_interfaces import ListObjects, MetricsSource

#: Name of the cluster in the cached store.
CLUSTER: Final = "default"

MAX_DAYS: Final = 366

#: Raise this number when the meaning of cached rows changes.
_CACHE_VERSION: Final = 2
#: Samples may arrive this late, so the next scan reads the most recent windows again.
_LATE_SAMPLES_S: Final = 300
#: At most this many timers are considered as candidates for workloads without a latency metric.
_MAX_TIMERS: Final = 1000
#: The speed of a scan on two cores, from the benchmark ``scan``.
_POD_DAYS_PER_MINUTE: Final = 2_500
_LOCK_FILE: Final = "lock"
_KUBERNETES_TIMEOUT: Final = timedelta(seconds=15)

#: Called with the seconds of history that have been read, and the total.
Progress = Callable[[int, int], None]


@dataclass(frozen=True, slots=True)
class ScanOptions:
    """The connection, period and filters of a scan.

    Attributes:
        url: Address of Prometheus. If None, it is found and reached through the Kubernetes API.
        kubeconfig: Kubeconfig file. With a `url`, the Kubernetes API is optional and adds owners and selectors.
        context: Kubeconfig context.
        token_file: File with a bearer token for Prometheus.
        username: User name for basic authentication.
        password_file: File with that user's password.
        auth: The cloud provider whose credentials are used. By default, the host name decides.
        cert_file: Client certificate.
        key_file: Its key, unless `cert_file` contains it.
        ca_file: CA certificates for verifying Prometheus.
        insecure: Whether to skip that verification.
        headers: Further request headers, each as ``Name: value``, or as ``@FILE`` for a file of such lines.
        tenant: Value of the ``X-Scope-OrgID`` header.
        days: Length of the period.
        since: Start of the period, instead of `days`. With `workload`, some time before it is read for comparison.
        until: End of the period. Defaults to now.
        namespaces: Namespaces of the victims. All namespaces are read, because a neighbour can be in any of them.
        match: Label matchers that select one cluster's series.
        latency_metrics: The user's own histograms or summaries, each a name with optional matchers.
        monitoring_namespaces: Further namespaces whose Prometheus and collectors are trusted.
        workload: ``namespace/name`` or ``namespace/kind/name``. Only the nodes on which it ran are read.
        baseline: The JSON output of an earlier scan, whose findings are checked.
        cache_directory: Defaults to `default_cache_directory`.
        processes: Analyse a large cluster in processes, not threads. Each of them imports the main module.
    """

    url: str | None = None
    kubeconfig: Path | None = None
    context: str | None = None
    token_file: Path | None = None
    username: str | None = None
    password_file: Path | None = None
    auth: CloudAuth | None = None
    cert_file: Path | None = None
    key_file: Path | None = None
    ca_file: Path | None = None
    insecure: bool = False
    headers: Sequence[str] = ()
    tenant: str | None = None
    days: float = 7.0
    since: datetime | None = None
    until: datetime | None = None
    namespaces: Sequence[str] = ()
    match: str = ""
    latency_metrics: Sequence[str] = ()
    monitoring_namespaces: Sequence[str] = ()
    workload: str | None = None
    baseline: Path | None = None
    cache_directory: Path | None = None
    processes: bool = False


@dataclass(frozen=True, slots=True)
class ScanHistory:
    """The history of one cluster.

    Attributes:
        store: Holds exactly the windows of the period, with their workloads and calls.
        cluster: Name of the cluster in the store.
        source: The URL of Prometheus or the name of its Service, without credentials.
        since: Start of the first window. It is later than requested if Prometheus has less history.
        until: End of the last window.
        window_s: Length of the windows in seconds.
        windows: Number of windows of all pods. If it is 0, the first note says why.
        notes: Sentences that say what is missing.
        read_state: Reads the cluster's current objects, or raises a `ColocationError` that says why it cannot.
        workload: The full name of `ScanOptions.workload`, if that is set.
        latency_metrics: The latency metric of each workload that has one.
        candidates: For workloads without one, the busiest timers that they expose.
        day_start: The time of day at which the first scan's period began. A daily scan adds one whole day from there.
    """

    store: Store
    cluster: str
    source: str
    since: datetime
    until: datetime
    window_s: int
    windows: int
    notes: tuple[str, ...]
    read_state: Callable[[], ClusterState]
    workload: str | None = None
    latency_metrics: Mapping[str, str] = field(default_factory=dict)
    candidates: Mapping[str, list[str]] = field(default_factory=dict)
    day_start: timedelta = timedelta(0)


class _CacheState(msgspec.Struct):
    """The period in epoch seconds that the cached store covers completely, and what was found while reading it."""

    window_s: int
    since: int
    until: int
    resolution_s: int
    samples_per_pod_second: float
    guessed_pods: set[str] = set()
    found_families: set[str] = set()
    unmatched_families: set[str] = set()
    nodes_without_usage: set[str] = set()
    notes: set[str] = set()
    timers: dict[str, list[str]] = {}
    nodes: tuple[str, ...] = ()
    day_start_s: int = 0


@dataclass(frozen=True, slots=True)
class _ClusterView:
    """The objects read from the Kubernetes API. If there are none, `problem` says why."""

    objects: workloads.ClusterObjects = field(default_factory=workloads.ClusterObjects)
    nodes: Batch | None = None
    problem: str = ""
    list_objects: ListObjects | None = None

    def read_state(self) -> ClusterState:
        if self.list_objects is None:
            raise BadInput(self.problem)
        return read_cluster_state(self.list_objects, self.objects)


def default_cache_directory() -> Path:
    """Return the directory for scans in the user's cache, following the XDG Base Directory Specification."""
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")) / "colocate" / "scan"  # noqa: PTH111


@contextmanager
def open_history(
    options: ScanOptions,
    progress: Progress,
    announce: Callable[[str], None] = lambda message: None,
    *,
    now: datetime | None = None,
) -> Iterator[ScanHistory]:
    """Read a cluster's windows from Prometheus, except those that an earlier scan has cached.

    Other scans that use the same cache wait until the context ends. `announce` receives the size of a long scan.

    For a fixed `options.until` in the past and an empty cache, the requests are the same in every run.

    Raises:
        BadInput: If an option is invalid, Prometheus cannot be found, or the cache cannot be written.
        SourceError: If a query fails. What was read before remains in the cache.
    """
    now = now or datetime.now(UTC)
    queries = _validate(options)
    end = min(options.until or now, now - SCRAPE_DELAY)
    since = min(options.until or now, now).timestamp() - round(options.days * 86_400)
    until = end.timestamp()
    headers = _parse_headers(options)
    notes = list[str]()
    if options.url is None:
        try:
            kubernetes = _connect_kubernetes(options)
        except BadInput as error:
            problem = str(error).partition(" (set ")[0]
            raise BadInput(f"{problem}; pass --prometheus URL, or set KUBECONFIG to find Prometheus") from None
        trusted = queries.monitoring_namespaces
        client, source, notes = discover_prometheus(kubernetes, headers, end, trusted, options.ca_file)
        # The namespace of the server can forge all series anyway.
        queries = replace(queries, monitoring_namespaces=(*trusted, source.partition("/")[0]))
    else:
        client = PrometheusClient(
            options.url,
            token_file=options.token_file,
            username=options.username,
            password_file=options.password_file,
            cloud=options.auth,
            client_certificate=(str(options.cert_file), str(options.key_file or options.cert_file))
            if options.cert_file
            else None,
            ca_file=options.ca_file,
            insecure=options.insecure,
            headers=headers,
        )
        source = client.url
    identity = (_CACHE_VERSION, client.url, options.username, sorted(headers.items()), queries, options.workload)
    key = hashlib.sha256(repr(identity).encode()).hexdigest()[:16]
    with closing(client), _lock_cache(options.cache_directory or default_cache_directory(), key) as directory:
        view = _read_cluster(options, now)
        workload = None
        survey_period = lru_cache(partial(survey_server, client, options=queries))
        try:
            if options.workload is not None:
                workload, queries = _locate(client, options.workload, survey_period(since, until), queries, view)
            cache = _Cache(directory, client, survey_period, queries, now)
            grids = cache.plan(since, until)
        except SourceError as error:
            if error.reason == "bad_query" and (queries.match or queries.families):
                raise BadInput(f"--match or --latency-metric: {error}") from None
            raise
        if not cache.confirm_guesses(view.objects):
            grids = cache.restart(since, until)
        pod_days = sum(survey.pod_seconds for _, survey in grids) / 86_400
        if pod_days > _POD_DAYS_PER_MINUTE and workload is None:
            announce(
                f"Reading {_format_span(sum(survey.until - survey.since for _, survey in grids))} of up to"
                f" {max(survey.peak_pods for _, survey in grids):,} pods. With the analysis, this takes about"
                f" {math.ceil(pod_days / _POD_DAYS_PER_MINUTE)} minutes; --days shortens it."
            )
        cache.fill(grids, view, progress)
        history = cache.describe(source, since, until, view, options.namespaces)
        yield replace(history, workload=workload, notes=(*history.notes, *notes))


def _locate(
    source: MetricsSource, name: str, survey: Survey, queries: QueryOptions, view: _ClusterView
) -> tuple[str, QueryOptions]:
    """Return a workload's full name and the options that select its nodes. Raises `BadInput` if it is unknown."""
    grid = Grid.within(survey.since, survey.until, 60)
    wanted = name.lower()
    known = KnownCluster(view.objects)
    located = locate_workloads(source, grid, survey, queries, known, wanted.partition("/")[0])
    matches = [key for key in sorted(located) if wanted in (key, "/".join(key.split("/")[::2]))]
    if len(matches) == 1:
        return matches[0], located[matches[0]]
    if matches:
        raise BadInput(f"--workload: {name} is ambiguous; use one of {', '.join(matches)}")
    if (owner := guess_workload(wanted.partition("/")[0], wanted.rpartition("/")[2]).key) in located:
        raise BadInput(f"--workload: {name} does not name a workload; did you mean {owner}?")
    recent = Grid.within(max(survey.since, survey.until - 3600), survey.until, 60)
    keys = located or locate_workloads(source, recent, survey, queries, known, "")
    spellings = {
        spelling: key for key in keys for spelling in (key, "/".join(key.split("/")[::2]), key.split("/")[-1])
    }
    close = dict.fromkeys(spellings[spelling] for spelling in difflib.get_close_matches(wanted, spellings))
    advice = f"did you mean {' or '.join(close)}?" if close else "use namespace/name or namespace/kind/name"
    raise BadInput(f"--workload: no pod of {name} ran in this period; {advice}")


def _validate(options: ScanOptions) -> QueryOptions:
    if not 0 < options.days <= MAX_DAYS:
        raise BadInput(f"--days: must be above 0 and at most {MAX_DAYS}")
    if options.until is not None and options.until.timestamp() < MAX_DAYS * 86_400:
        raise BadInput("--until: must be after 1970")
    if options.tenant and not (is_header_safe(options.tenant) and options.tenant == options.tenant.strip()):
        raise BadInput("--tenant: must consist of printable ASCII characters")
    if options.match.strip(", ") and not options.match.rstrip(", ").endswith(('"', "'", "`")):
        raise BadInput("--match: expected quoted values and no braces, such as --match 'cluster=\"prod\"'")
    files = {
        "--token-file": options.token_file,
        "--password-file": options.password_file,
        "--cert-file": options.cert_file,
        "--key-file": options.key_file,
    }
    logins = {"--token-file": options.token_file, "--username": options.username, "--auth": options.auth}
    for option, value in {**files, **logins, "--insecure": options.insecure}.items():
        if value and options.url is None:
            raise BadInput(f"{option}: needs --prometheus URL; the API server is reached with the kubeconfig")
    for option, path in {**files, "--ca-file": options.ca_file}.items():
        if path is not None and not path.is_file():
            raise BadInput(f"{option}: {path}: no such file")
    if len(used := [option for option, value in logins.items() if value]) > 1:
        raise BadInput(f"{used[0]}: cannot be combined with {used[1]}")
    if options.password_file and not options.username:
        raise BadInput("--password-file: needs --username")
    if options.key_file and not options.cert_file:
        raise BadInput("--key-file: needs --cert-file")
    if options.url is not None and parse_base_url("--prometheus", options.url).username is not None:
        raise BadInput(
            "--prometheus: the URL must not contain credentials; use --token-file, or --username and --password-file"
        )
    try:
        families = tuple(define_family(metric) for metric in options.latency_metrics)
        return QueryOptions(options.match, families, monitoring_namespaces=tuple(options.monitoring_namespaces))
    except BadInput as error:
        raise BadInput(f"--latency-metric: {error}") from None


def _parse_headers(options: ScanOptions) -> dict[str, str]:
    headers = {"X-Scope-OrgID": options.tenant} if options.tenant else {}
    for entry in options.headers:
        try:
            lines = Path(entry[1:]).read_text(encoding="utf-8").splitlines() if entry.startswith("@") else [entry]
        except (OSError, UnicodeDecodeError):
            raise BadInput(f"--header: {entry[1:]}: cannot be read") from None
        for line in filter(str.strip, lines):
            if not (parsed := re.fullmatch(r"([\w.-]+):[ \t]*([ -~]*?)\s*", line, re.ASCII)):
                raise BadInput("--header: expected 'Name: value' in printable ASCII characters, or @FILE")
            headers[parsed[1]] = parsed[2]
    return headers


def _connect_kubernetes(options: ScanOptions) -> KubernetesClient:
    return KubernetesClient(
        kubeconfig=options.kubeconfig, context=options.context, timeout=_KUBERNETES_TIMEOUT, attempts=2
    )


def _read_cluster(options: ScanOptions, now: datetime) -> _ClusterView:
    """Read owners, pods and nodes. Only a kubeconfig or context that the user named has to work."""
    try:
        client = _connect_kubernetes(options)
    except BadInput as error:
        if options.kubeconfig or options.context:
            raise
        return _ClusterView(problem="no usable kubeconfig was found" if "not found" in str(error) else str(error))
    list_objects = lru_cache(client.list)  # The plan needs the same lists again.
    try:
        view = _ClusterView(workloads.read_objects(list_objects), list_objects=list_objects)
    except ColocationError as error:
        return _ClusterView(problem=str(error))
    try:
        return replace(view, nodes=nodes.collect(client.list, now))
    except ColocationError:  # nodes add only their hardware types
        return view


@contextmanager
def _lock_cache(root: Path, key: str) -> Iterator[Path]:
    """Yield a directory that only its owner can enter, once no other scan is writing to it."""
    directory = root / key
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.mkdir(mode=0o700, exist_ok=True)
        if directory.is_symlink() or (sys.platform != "win32" and directory.stat().st_uid != os.geteuid()):
            raise BadInput(f"cache directory {directory}: is a link or belongs to another user; delete it")
        directory.chmod(0o700)
        with _lock_file(directory / _LOCK_FILE):
            for path in directory.iterdir():  # temporary files of a scan that was killed
                if path.name.startswith(".") or path.suffix == ".tmp" or path.is_dir():
                    shutil.rmtree(path) if path.is_dir() else path.unlink()
            try:
                yield directory
            finally:
                for path in directory.iterdir():
                    path.chmod(0o700 if path.is_dir() else 0o600)
    except OSError as error:
        raise BadInput(f"cache directory {root}: {error.strerror}; set XDG_CACHE_HOME to a writable one") from None


@contextmanager
def _lock_file(path: Path) -> Iterator[None]:
    """Wait for an exclusive lock that ends with the process. SQLite offers one on every operating system."""
    path.touch()
    if path.stat().st_size:  # nothing is ever written, so this is damage
        path.write_bytes(b"")
    with closing(sqlite3.connect(path, timeout=0.5, isolation_level=None)) as con:
        while True:
            try:
                con.execute("PRAGMA journal_mode = OFF")
                con.execute("BEGIN EXCLUSIVE")
                break
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                    raise OSError(0, str(error)) from None
        yield


class _Cache:
    """The cached store of one server. Call `plan`, `confirm_guesses`, `fill` and `describe` in this order."""

    def __init__(
        self,
        directory: Path,
        source: MetricsSource,
        survey_period: Callable[[float, float], Survey],
        queries: QueryOptions,
        now: datetime,
    ) -> None:
        self._survey_period = survey_period
        self._directory = directory
        self._source = source
        self._queries = queries
        self._now = now
        self._store = Store(directory / "history.duckdb")
        self._state_file = directory / "state.json"
        self._state = _CacheState(0, 0, 0, 0, 0.0)
        self._confirmed: dict[workloads.PodName, str] = {}  # outlasts a restart, because the pods may be gone

    def plan(self, since: float, until: float) -> list[tuple[Grid, Survey]]:
        """Choose the window length, drop what lies outside the period, and return the parts that are missing."""
        try:
            state = msgspec.json.decode(self._state_file.read_bytes(), type=_CacheState)
            if self._is_intact() and (missing := self._plan_extension(state, since, until)) is not None:
                return missing
        except (FileNotFoundError, CorruptFileError, msgspec.DecodeError):
            pass
        return self.restart(since, until)

    def restart(self, since: float, until: float) -> list[tuple[Grid, Survey]]:
        """Empty the cache, choose the window length, and return the whole period as missing."""
        survey = self._survey_period(since, until)
        for path in self._directory.iterdir():
            if path.name != _LOCK_FILE:
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        seconds = choose_window_length(survey.pod_seconds, survey.resolution_s, survey.samples_per_pod_second)
        grid = Grid.within(since, until, seconds)
        self._state = _CacheState(seconds, grid.start, grid.start, survey.resolution_s, survey.samples_per_pod_second)
        self._state.nodes = self._queries.nodes
        self._state.day_start_s = grid.start % 86_400
        return [(grid, survey)]

    def confirm_guesses(self, objects: workloads.ClusterObjects) -> bool:
        """Compare the workloads that earlier scans guessed from pod names with the Kubernetes objects.

        Returns:
            False if a guess was wrong, so that the cached windows must be read again. Correct guesses no longer count
            as guessed.
        """
        state = self._state
        if not state.guessed_pods or not (objects.pods or objects.selectors):
            return True
        since = to_datetime(state.since)
        cached = self._store.read(lambda con: collected_windows.read_pod_workloads(con, CLUSTER, since))
        existing = {workload.key for workload in objects.selectors}
        self._confirmed = {pod: name for pod, name in cached.items() if "/".join(pod) not in state.guessed_pods}
        listed = {name: pod.workload.key for name, pod in objects.pods.items()}
        owners = map_guesses_to_owners(self._confirmed | listed)
        for pod, guess in cached.items():
            name = "/".join(pod)
            current = objects.pods.get(pod)
            is_wrong = guess != current.workload.key if current else guess in owners and guess not in existing
            if name in state.guessed_pods and is_wrong:
                return False
            if current or guess in existing:
                state.guessed_pods.discard(name)
        self._save_state()
        return True

    def _is_intact(self) -> bool:
        """Return whether the store exists and has never lost its log. Raises `CorruptFileError` if it is damaged."""
        if not self._store.path.exists():
            return False
        self._store.verify()
        return not any(damaged_files.list_kept(self._directory, "*"))

    def _plan_extension(self, state: _CacheState, since: float, until: float) -> list[tuple[Grid, Survey]] | None:
        """Return the parts before and after the cached period, or None if the cached windows are of no use."""
        wanted = Grid.within(since, until, state.window_s)
        state.since, state.until = max(state.since, wanted.start), min(state.until, wanted.end)
        if state.since >= state.until or state.nodes != self._queries.nodes:
            return None
        kept = (CLUSTER, to_datetime(state.since), to_datetime(state.until))
        query = 'SELECT count(*) FROM windows WHERE cluster = ? AND "time" >= ? AND "time" < ?'
        [[rows]] = self._store.read(lambda con: con.execute(query, kept).fetchall())
        if not rows:
            return None
        grids = (replace(wanted, start=state.until), replace(wanted, end=state.since))
        missing = [(grid, self._survey_period(grid.start, grid.end)) for grid in grids if grid]
        pod_seconds = rows * state.window_s + sum(survey.pod_seconds for _, survey in missing)
        # The margin keeps the cache when the amount of data is close to a threshold.
        shortest, longest = (
            choose_window_length(pod_seconds * margin, state.resolution_s, state.samples_per_pod_second)
            for margin in (2 / 3, 3 / 2)
        )
        if not (shortest <= state.window_s <= longest or state.nodes):
            return None
        self._state = state
        self._save_state()
        self._store.write(lambda con: collected_windows.keep_only_period(con, *kept))
        return missing

    def fill(self, grids: Sequence[tuple[Grid, Survey]], view: _ClusterView, progress: Progress) -> None:
        """Read the missing parts. An interrupted scan resumes after the last part that was stored."""
        state = self._state
        store = self._store
        if view.nodes is not None:
            self._ingest(view.nodes)
        known = store.read(lambda con: read_known_cluster(con, CLUSTER, to_datetime(state.since), view.objects))
        known = replace(known, pod_workloads={**self._confirmed, **known.pod_workloads})
        sources = store.read(lambda con: collected_windows.read_latency_sources(con, CLUSTER))
        complete_until = (self._now.timestamp() - _LATE_SAMPLES_S) // state.window_s * state.window_s
        done = 0
        total = sum(part.end - part.start for grid, survey in grids for part in survey.split_for_queries(grid))
        progress(done, total)
        for grid, survey in grids:
            state.timers |= _find_timers(self._source, survey, self._queries.match)
            state.found_families.update(signal.family.name for signal in survey.latency)
            for part in collect_windows(self._source, grid, survey, self._queries, known, sources):
                for batch in (*part.build_workload_batches(), Batch("windows", part.windows)):
                    self._ingest(batch)
                state.guessed_pods.update("/".join(pod) for pod in part.guessed_pods)
                state.unmatched_families |= part.unmatched_families
                state.notes |= part.notes
                state.nodes_without_usage |= part.nodes_without_usage
                sources |= part.latency_sources
                state.until = max(state.until, int(min(part.grid.end, complete_until)))
                self._save_state()
                done += part.grid.end - part.grid.start
                progress(done, total)
            state.since = min(state.since, grid.start)
            with_data = survey.until // state.window_s * state.window_s  # later samples may still be on their way
            state.until = max(state.until, int(min(grid.end, complete_until, with_data)))
            self._save_state()

    def describe(
        self, source: str, since: float, until: float, view: _ClusterView, namespaces: Sequence[str]
    ) -> ScanHistory:
        """Summarise the cached period."""
        summary = self._store.read(_summarise)
        # A kubeconfig that leads to another cluster must not supply the selectors.
        if view.objects.pods and summary.pods and summary.pods.keys().isdisjoint(map("/".join, view.objects.pods)):
            current_nodes = {pod.node for pod in view.objects.pods.values()}
            if summary.nodes.isdisjoint(current_nodes):
                view = _ClusterView(problem="the kubeconfig leads to a cluster with other pods and nodes")
        first = summary.first or since
        last = summary.last or until
        notes = list(_list_notes(summary, self._state, view, (since, until), namespaces))
        absent = [family.name for family in self._queries.families if family.name not in self._state.found_families]
        sources = self._store.read(lambda con: collected_windows.read_latency_sources(con, CLUSTER))
        metrics = {workload: source.metric for workload, source in sources.items() if workload in summary.serving}
        if idle := sorted({source.metric for source in sources.values()} - set(metrics.values())):
            notes.append(f"No successful request other than a health check was counted by {join_names(idle, 3)}.")
        candidates = {
            workload: timers
            for pod, timers in sorted(self._state.timers.items())
            if (workload := summary.pods.get(pod)) and workload not in metrics
        }
        return ScanHistory(
            self._store,
            CLUSTER,
            source,
            to_datetime(first),
            to_datetime(last),
            self._state.window_s,
            summary.windows,
            (*notes, *(f"Prometheus has no histogram or summary named {name} in this period." for name in absent)),
            view.read_state,
            latency_metrics=metrics,
            candidates=candidates,
            day_start=timedelta(seconds=self._state.day_start_s),
        )

    def _ingest(self, batch: Batch) -> None:
        ingest.ingest(self._store, CLUSTER, batch, collected=self._now, overlap=timedelta(0))

    def _save_state(self) -> None:
        temporary = self._state_file.with_suffix(".tmp")
        temporary.write_bytes(msgspec.json.encode(self._state))
        temporary.replace(self._state_file)


def _find_timers(source: MetricsSource, survey: Survey, match: str) -> dict[str, list[str]]:
    """Return the three busiest timers of each pod, at the end of a survey's period."""
    metrics = {timer.count_series: timer.metric for timer in survey.timers[:_MAX_TIMERS]}
    at = max(survey.since, survey.until - 300)
    counts = surveys.query_by_name(source, "sum", ("namespace", "pod"), list(metrics), match, at)
    timers: dict[str, list[str]] = {}
    for name, labels, count in sorted(counts, key=lambda row: (-row[2], row[0])):
        if count > 0 and len(listed := timers.setdefault(f"{labels.get('namespace')}/{labels.get('pod')}", [])) < 3:
            listed.append(metrics[name])
    return timers


@dataclass(frozen=True, slots=True)
class _Summary:
    """A summary of the stored windows.

    Times are in epoch seconds, and `periods` counts distinct start times. `pods` maps each pod to its workload, and
    `serving` holds the workloads that have requests.
    """

    windows: int
    periods: int
    first: float | None
    last: float | None
    has_pressure: bool
    has_disk: bool
    pods: Mapping[str, str]
    nodes: frozenset[str]
    serving: frozenset[str]


def _summarise(con: DuckDBPyConnection) -> _Summary:
    [[windows, periods, first, last, has_pressure, has_disk]] = con.execute(
        """
        SELECT count(*), count(DISTINCT "time"), epoch(min("time")), epoch(max("time")) + max(seconds),
            count(cpu_pressure) > 0, count(disk_bytes_per_s) > 0
        FROM windows
        """
    ).fetchall()
    rows = con.execute(
        "SELECT pod, workload, node, max(requests) > 0 FROM windows GROUP BY ALL ORDER BY ALL"
    ).fetchall()
    pods = {pod: workload for pod, workload, *_ in rows}
    node_names = frozenset(node for _, _, node, _ in rows)
    serving = frozenset(workload for _, workload, _, has_requests in rows if has_requests)
    return _Summary(windows, periods, first, last, has_pressure, has_disk, pods, node_names, serving)


def _list_notes(
    summary: _Summary, state: _CacheState, view: _ClusterView, period: tuple[float, float], namespaces: Sequence[str]
) -> Iterator[str]:
    """Say what is missing from the history, and what follows from that."""
    if summary.first is None or summary.last is None:
        since, until = (f"{to_datetime(at):%Y-%m-%d %H:%M}" for at in period)
        yield from sorted(state.notes)
        yield (
            f"Prometheus has no CPU usage of pods ({surveys.CPU}) from {since} to {until} UTC. Check the period, the"
            " tenant, and that Prometheus scrapes the kubelets' /metrics/cadvisor."
        )
        return
    yield from sorted(state.notes)
    if not summary.serving:
        consequence = (
            "The results rest on CPU pressure, which is weaker evidence and shows only competition for CPU time."
            if summary.has_pressure
            else "CPU pressure is missing or always zero too (it needs cgroup v2), so no slowdown can be measured."
        )
        yield f"No latency metric was found. {consequence} Name a histogram of your own with --latency-metric."
    for family in sorted(state.unmatched_families):
        yield f"The latency metric {family} was not used, because its series have no labels that name a running pod."
    observed = summary.periods * state.window_s
    requested = period[1] - period[0]
    if observed < 0.9 * requested - 2 * state.window_s:
        yield (
            f"Prometheus has data for {_format_span(observed)} of the {_format_span(requested)} requested. Small or"
            " rare slowdowns may be missed."
        )
    if len(summary.nodes) == 1 and state.nodes:
        yield "The workload ran on one node, so no replica elsewhere serves as a comparison."
    elif len(summary.nodes) == 1:
        yield "All pods ran on one node, so no replica elsewhere serves as a comparison, and no pod can be moved."
    scheduled = {pod.node for pod in view.objects.pods.values()} | state.nodes_without_usage
    if not state.nodes and (unseen := sorted(scheduled - summary.nodes)):
        yield (
            f"Prometheus has no usage of pods on the node {join_names(unseen, 5)} in this period, so these pods were"
            " not analysed."
        )
    if state.resolution_s >= 60:
        yield (
            f"Prometheus has only one sample in {state.resolution_s} s, so a slowdown of 25 % can be missed if it"
            f" lasts less than {_format_span(3 * state.resolution_s)} at a time. Scrape cAdvisor and the services"
            " every 15 s."
        )
    if not summary.has_disk:
        yield "Prometheus has no disk usage per pod, so a neighbour that only uses the disk may be missed."
    if guessed := len(state.guessed_pods & summary.pods.keys()):
        yield (
            f"The workloads of {guessed:,} of {len(summary.pods):,} pods were guessed from their names, because"
            " neither kube-state-metrics nor the Kubernetes API knows their owners."
        )
    if view.problem:
        yield f"The Kubernetes API was not used ({view.problem})."
    elif view.objects.failures:
        kinds = sorted({match for error in view.objects.failures for match in re.findall(r"/v1/(\w+)", str(error))})
        yield f"Permission to list {', '.join(kinds)} in all namespaces is missing, so some selectors are unknown."
    present = {pod.partition("/")[0] for pod in summary.pods}
    for namespace in sorted(set(namespaces) - present):
        yield f"No pod ran in the namespace {namespace} during the period."


def _format_span(seconds: float) -> str:
    for unit, length in (("days", 86_400), ("hours", 3_600)):
        if seconds >= 1.99 * length:
            return f"{round(seconds / length, 1):g} {unit}"
    return f"{seconds / 60:.0f} minutes"
