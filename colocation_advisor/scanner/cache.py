"""The private cache of the windows that scans have read.

The cache has one directory for each combination of server, tenant, query options and rough length of the period,
named after their hash. It holds a store and a small state file, and neither contains credentials.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from duckdb import DuckDBPyConnection

from colocation_advisor.scanner.cache_directory import CLUSTER, LOCK_FILE, STORE_FILE, delete_path
from colocation_advisor.scanner.connection import ClusterView
from diagnosis.incidents.history.occurrences import select_period
from featurestore.records.hourly_loss import DAY_S
from featurestore.records.incidents import Incident
from featurestore.store.engine import damaged_files, migrations
from featurestore.store.engine.database import Store
from featurestore.store.tables import collected_windows, incident_queries
from featurestore.store.writes import ingest
from jobs.history.incident_search import OVERLAP_S, IncidentSearch
from jobs.history.window_collection import read_known_cluster
from pipeline.collectors import workloads
from pipeline.collectors.windows import survey as surveys
from pipeline.collectors.windows.collector import collect_windows
from pipeline.collectors.windows.counters import Grid, to_datetime
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import QueryOptions, Survey, choose_window_length
from pipeline.errors import CorruptFileError
from pipeline.monitoring.inventory import SeenMetrics
from pipeline.node_timeline import ExitReport
from pipeline.objects.workloads import map_guesses_to_owners
from pipeline.records import Batch, LatencySource
from pipeline.source_interfaces import MetricsSource

#: Raise the first number when the meaning of cached rows changes. A cache of another version is not opened.
CACHE_VERSION: Final = (8, migrations.latest_version())
#: Samples may arrive this late, so the next scan reads the most recent windows again.
_LATE_SAMPLES_S: Final = 300
#: At most this many timers are considered as candidates for workloads without a latency metric.
_MAX_TIMERS: Final = 1000
#: This much of the oldest data decides between a workload's latency metrics.
_SAMPLE_S: Final = 7200
#: A scan that has more pod days to read is *long*, and begins with the newest day.
_LONG_POD_DAYS: Final = 2_500
#: Called with the seconds of history that have been read, and the total.
Progress = Callable[[int, int], None]


class CacheState(msgspec.Struct):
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
    seen: SeenMetrics = SeenMetrics()
    timers: dict[str, list[str]] = {}
    day_start_s: int = 0
    series_counts: dict[int, int] = {}
    #: The period that has been searched for incidents, and the notes of that search.
    searched: tuple[float, float] = (0, 0)
    search_notes: set[str] = set()
    #: The exits that the API has shown in that period. Their pods may be gone when a scan searches again.
    exits: set[tuple[workloads.PodName, ExitReport]] = set()


@dataclass(frozen=True, slots=True)
class CacheSummary:
    """A summary of the stored windows.

    Times are in epoch seconds, and `periods` counts distinct start times. `pods` maps each pod to its workload, and
    `serving` holds the workloads that have requests, according to themselves or their callers.
    """

    windows: int
    periods: int
    first: float | None
    last: float | None
    has_pressure: bool
    pods: Mapping[str, str]
    nodes: frozenset[str]
    serving: frozenset[str]


class Cache:
    """The cached store of one server. Call `plan`, `confirm_guesses` and `fill` first, in this order."""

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
        self.store = Store(directory / STORE_FILE)
        self._state_file = directory / "state.json"
        self.state = CacheState(0, 0, 0, 0, 0.0)
        self._series_counts: dict[int, int] = {}
        self._confirmed: dict[workloads.PodName, str] = {}  # outlasts a restart, because the pods may be gone

    def plan(self, since: float, until: float) -> list[tuple[Grid, Survey]]:
        """Choose the window length, drop what lies outside the period, and return the parts that are missing."""
        self._series_counts = surveys.count_series(self._source, since, until, self._queries)
        try:
            state = msgspec.json.decode(self._state_file.read_bytes(), type=CacheState)
            if self._is_intact() and (missing := self._plan_extension(state, since, until)) is not None:
                return missing
        except FileNotFoundError, CorruptFileError, msgspec.DecodeError:
            pass
        return self.restart(since, until)

    def restart(self, since: float, until: float) -> list[tuple[Grid, Survey]]:
        """Empty the cache, choose the window length, and return the whole period as missing."""
        survey = self._survey_period(since, until)
        for path in self._directory.iterdir():
            if path.name != LOCK_FILE:
                delete_path(path)
        seconds = choose_window_length(survey.pod_seconds, survey.resolution_s, survey.samples_per_pod_second)
        grid = Grid.within(since, until, seconds)
        self.state = CacheState(seconds, grid.start, grid.start, survey.resolution_s, survey.samples_per_pod_second)
        self.state.series_counts = self._series_counts
        self.state.day_start_s = grid.start % DAY_S
        if _is_long(survey):
            # The order decides which latency metric a workload gets, so it is the same with and without a preview.
            with_data_s = min(grid.end, int(survey.until)) - grid.start
            older_days = max(round(with_data_s / DAY_S) - 1, 0)
            self.state.since = self.state.until = grid.start + older_days * DAY_S
        return [(grid, survey)]

    def confirm_guesses(self, objects: workloads.ClusterObjects) -> bool:
        """Compare the workloads that earlier scans guessed from pod names with the Kubernetes objects.

        Returns:
            False if a guess was wrong, so that the cached windows must be read again. Correct guesses no longer count
            as guessed.
        """
        state = self.state
        if not state.guessed_pods or not (objects.pods or objects.selectors):
            return True
        since = to_datetime(state.since)
        cached = self.store.read(lambda con: collected_windows.read_pod_workloads(con, CLUSTER, since))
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
        if not self.store.path.exists():
            return False
        self.store.verify()
        return not any(damaged_files.list_kept(self._directory, "*"))

    def _plan_extension(self, state: CacheState, since: float, until: float) -> list[tuple[Grid, Survey]] | None:
        """Return the parts before and after the cached period, or None if the cached windows are of no use."""
        wanted = Grid.within(since, until, state.window_s)
        state.since = max(state.since, wanted.start)
        state.until = min(state.until, wanted.end)
        for at, count in sorted(self._series_counts.items()):
            if state.since <= at <= state.until and count > state.series_counts.get(at, 0):
                state.until = at - surveys.SERIES_COUNT_STEP_S  # The server has more now.
                break
        state.series_counts = self._series_counts
        if state.since >= state.until:
            return None
        kept = (CLUSTER, to_datetime(state.since), to_datetime(state.until))
        query = 'SELECT count(*) FROM windows WHERE cluster = ? AND "time" >= ? AND "time" < ?'
        [[rows]] = self.store.read(lambda con: con.execute(query, kept).fetchall())
        if not rows:
            return None
        missing = []
        if newer := replace(wanted, start=state.until):
            # The search for incidents covers this period, so one survey serves both.
            missing.append((newer, self._survey_period(max(newer.start - OVERLAP_S, since), until)))
        if older := replace(wanted, end=state.since):
            missing.append((older, self._survey_period(older.start, older.end)))
        pod_seconds = rows * state.window_s + sum(survey.pod_seconds for _, survey in missing)
        # The margin keeps the cache when the amount of data is close to a threshold.
        shortest, longest = (
            choose_window_length(pod_seconds * margin, state.resolution_s, state.samples_per_pod_second)
            for margin in (2 / 3, 3 / 2)
        )
        if not shortest <= state.window_s <= longest:
            return None
        self.state = state
        self._save_state()
        self.store.write(lambda con: collected_windows.keep_only_period(con, *kept))
        return missing

    def fill(
        self, grids: Sequence[tuple[Grid, Survey]], view: ClusterView, progress: Progress, preview: Callable[[], None]
    ) -> None:
        """Read the missing parts: first the newer ones, and then the older days, from the last to the first.

        The cached period never has a hole, so an interrupted scan can resume. A long scan calls `preview` before it
        reads the older days.
        """
        state = self.state
        store = self.store
        for grid, _ in grids:  # What is read now has to be searched again.
            state.searched = (state.searched[0], min(state.searched[1], grid.start))
        if view.nodes is not None:
            self._ingest(view.nodes)
        known = self._read_known(to_datetime(state.since), view)
        known = replace(known, pod_workloads={**self._confirmed, **known.pod_workloads})
        sources = store.read(lambda con: collected_windows.read_latency_sources(con, CLUSTER))
        complete_until = (self._now.timestamp() - _LATE_SAMPLES_S) // state.window_s * state.window_s
        done = 0
        total = sum(part.end - part.start for grid, survey in grids for part in survey.split_for_queries(grid))
        progress(done, total)

        def read(grid: Grid, survey: Survey) -> None:
            nonlocal done
            for part in collect_windows(self._source, grid, survey, self._queries, known, sources):
                for batch in part.build_workload_batches():
                    self._ingest(batch)
                # `plan` has deleted the windows that are read again.
                store.write(
                    partial(
                        collected_windows.append_windows, cluster=CLUSTER, windows=part.windows, collected=self._now
                    )
                )
                state.guessed_pods.update("/".join(pod) for pod in part.guessed_pods)
                state.unmatched_families |= part.unmatched_families
                state.notes |= part.notes
                state.nodes_without_usage |= part.nodes_without_usage
                sources.update(part.latency_sources)
                state.until = max(state.until, int(min(part.grid.end, complete_until)))
                self._save_state()
                done += part.grid.end - part.grid.start
                progress(done, total)
            state.since = min(state.since, grid.start)
            with_data = survey.until // state.window_s * state.window_s  # later samples may still be on their way
            state.until = max(state.until, int(min(grid.end, complete_until, with_data)))
            self._save_state()

        for grid, survey in grids:
            state.seen = state.seen.merge(survey.seen)
            state.timers |= _find_timers(self._source, survey, self._queries.match)
            state.found_families.update(signal.family.name for signal in survey.latency)
            older = replace(grid, end=max(grid.start, state.since))
            if not sources:
                sources.update(self._find_first_sources(older, survey, known))
            read(replace(grid, start=older.end), survey)
            if survey.split_for_queries(older) and _is_long(survey):
                preview()
            for day in reversed(list(older.split(DAY_S))):
                read(day, survey)

    def _read_known(self, since: datetime, view: ClusterView) -> KnownCluster:
        known = self.store.read(lambda con: read_known_cluster(con, CLUSTER, since, view.objects))
        return replace(known, guesses_functions=True)

    def _find_first_sources(self, grid: Grid, survey: Survey, known: KnownCluster) -> dict[str, LatencySource]:
        """Choose latency metrics by the oldest data. The newest day could prefer one that the older days lack."""
        sources: dict[str, LatencySource] = {}
        if len({signal.family.name for signal in survey.latency}) > 1:
            for first in survey.split_for_queries(grid)[:1]:
                oldest = next(iter(first.split(_SAMPLE_S)))
                for part in collect_windows(self._source, oldest, survey, self._queries, known, {}):
                    sources.update(part.latency_sources)
        # The usual mix of requests needs more than this sample.
        return {workload: source._replace(request_mix=None) for workload, source in sources.items()}

    def preview_incidents(self, since: float, until: float, view: ClusterView) -> list[Incident]:
        """Return the incidents in the part of a period that has been read.

        An incident can begin on an earlier day, so `find_incidents` discards these and searches in time order.
        """
        start = to_datetime(self.state.since)
        self._forget_incidents()
        known = self._read_known(start, view)
        survey = self._survey_period(since, until)
        search = IncidentSearch(self.store, CLUSTER, self._source, survey, self._queries, known)
        search.run(self.state.since, until, budget_share=(until - self.state.since) / (until - since))
        return self._read_incidents(start)

    def find_incidents(self, since: float, until: float, view: ClusterView) -> list[Incident]:
        """Return the incidents of the period, and search only the time that no earlier scan has."""
        state = self.state
        store = self.store
        exits = self._remember_exits(since, view.objects)
        start = since
        if state.searched[0] <= since < state.searched[1] <= until:
            start = until if state.searched[1] == until else max(state.searched[1] - OVERLAP_S, since)
        else:
            self._forget_incidents()
        if start < until:
            known = self._read_known(to_datetime(start), view)
            survey = self._survey_period(start, until)
            search = IncidentSearch(store, CLUSTER, self._source, survey, self._queries, replace(known, exits=exits))
            state.search_notes |= search.run(start, until)
            state.searched = (since, min(until, self._now.timestamp() - _LATE_SAMPLES_S))
            self._save_state()
            store.write(lambda con: incident_queries.expire_incidents(con, CLUSTER, to_datetime(since)))
        return self._read_incidents(to_datetime(since))

    def _read_incidents(self, since: datetime) -> list[Incident]:
        incidents = self.store.read(lambda con: incident_queries.read_incidents(con, CLUSTER, since))
        return select_period(incidents, since)

    def _forget_incidents(self) -> None:
        self.state.searched = (0, 0)
        self.state.search_notes = set()
        self._save_state()
        self.store.write(lambda con: incident_queries.replace_incidents(con, CLUSTER, to_datetime(0), []))

    def _remember_exits(
        self, since: float, objects: workloads.ClusterObjects
    ) -> dict[workloads.PodName, set[ExitReport]]:
        """Return the exits that any scan has seen, and let the search begin with the first that is new."""
        state = self.state
        shown = {(name, report) for name, pod in objects.pods.items() for report in pod.exits}
        for _, report in shown - state.exits:
            if since <= report.at < state.searched[1]:
                state.searched = (state.searched[0], report.at)
        state.exits = {(name, report) for name, report in state.exits | shown if report.at >= since}
        by_pod: dict[workloads.PodName, set[ExitReport]] = {}
        for name, report in state.exits:
            by_pod.setdefault(name, set()).add(report)
        return by_pod

    def summarise(self) -> CacheSummary:
        """Summarise the stored windows."""
        return self.store.read(_summarise)

    def _ingest(self, batch: Batch) -> None:
        ingest.ingest(self.store, CLUSTER, batch, collected=self._now)

    def _save_state(self) -> None:
        temporary = self._state_file.with_suffix(".tmp")
        temporary.write_bytes(msgspec.json.encode(self.state))
        temporary.replace(self._state_file)


def _is_long(survey: Survey) -> bool:
    return survey.pod_seconds > _LONG_POD_DAYS * DAY_S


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


def _summarise(con: DuckDBPyConnection) -> CacheSummary:
    [[windows, periods, first, last, has_pressure]] = con.execute(
        """
        SELECT count(*), count(DISTINCT "time"), epoch(min("time")), epoch(max("time")) + max(seconds),
            count(cpu_pressure) > 0
        FROM windows
        """
    ).fetchall()
    rows = con.execute(
        "SELECT pod, workload, node, max(requests) > 0 FROM windows GROUP BY ALL ORDER BY ALL"
    ).fetchall()
    pods = {pod: workload for pod, workload, *_ in rows}
    node_names = frozenset(node for _, _, node, _ in rows)
    timed = con.execute("SELECT DISTINCT callee FROM calls WHERE is_confirmed AND duration_s > 0").fetchall()
    called = {callee for (callee,) in timed}
    serving = frozenset(workload for _, workload, _, has_requests in rows if has_requests or workload in called)
    return CacheSummary(windows, periods, first, last, has_pressure, pods, node_names, serving)
