"""Searches a period for incidents and stores them. A scan and the scheduled collection share this code.

Raw samples of all pods would cost several times as much as the windows. So the search reads an overview of all nodes,
looks for clues in it and in the stored windows, and reads a node's pods only around those.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Final

import msgspec
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from diagnosis.incidents.continuation import continue_incidents
from diagnosis.incidents.history import loss
from diagnosis.incidents.history.occurrences import LOOP_GAP, is_plain_exit, is_same, update_occurrences
from diagnosis.incidents.procedure import find_incidents, needs_earlier_day, needs_usage_outside_pods
from diagnosis.incidents.screening import Urgency, WindowTimelines, find_clues, select_clues
from diagnosis.incidents.steps import find_runs
from featurestore.array_types import Mask
from featurestore.records.hourly_loss import DAY_S, HOUR, RETENTION, floor_hour
from featurestore.records.incidents import Incident, SharedResource
from featurestore.store.engine.database import Store
from featurestore.store.reads import window_queries
from featurestore.store.tables import collected_windows, incident_queries, loss_queries, queries
from pipeline.collectors.incidents.cluster_series import ClusterSeries
from pipeline.collectors.incidents.node_details import NodeDetailReader
from pipeline.collectors.incidents.overview import read_overview
from pipeline.collectors.windows.counters import Grid, to_datetime
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import QueryOptions, Survey
from pipeline.node_timeline import NodeTimeline
from pipeline.records import Batch, Period
from pipeline.source_interfaces import MetricsSource

_MIN_STEP_S: Final = 15
#: The time that is read before a period, for a shortage that had already begun, and before any other clue.
CONTEXT_S: Final = 2 * 3600
_LEAD_S: Final = 1800
#: Each day is searched from this long before its start, because the day before could not see how its end turned out.
OVERLAP_S: Final = 600
#: Bounds the memory for a node with many short-lived pods. It also keeps the lead above a tenth of a read, whose
#: lowest decile counts as a pod's usual rate.
_MAX_READ_S: Final = 4 * 3600
#: The number of short reads in a search of up to a week. The days share them equally.
_BUDGETS: Final = {Urgency.DISRUPTION: 700, Urgency.HARM_AND_SHORTAGE: 70, Urgency.HINT: 35, Urgency.NO_REFERENCE: 3}
#: With more pods than this, the budgets grow in proportion.
_PODS_PER_BUDGET: Final = 2_000
_LEFT_OUT_NOTES: Final = {
    Urgency.DISRUPTION: "There were too many kills and evictions to examine each. To see all, scan a shorter period.",
    Urgency.HARM_AND_SHORTAGE: (
        "Shortages were frequent, so only the worst were examined as incidents. For more, use --since or --workload."
    ),
    Urgency.HINT: "Some weak signs of a shortage were not examined. For more, use --since or --workload.",
    Urgency.NO_REFERENCE: (
        "Only a few of the nodes without a sign of trouble were examined. To compare each with its usual state, scan"
        " two hours or more."
    ),
}


@dataclass(frozen=True, slots=True)
class IncidentSearch:
    """A search in one Prometheus server, for a cluster whose windows are already in the store."""

    store: Store
    cluster: str
    source: MetricsSource
    survey: Survey
    options: QueryOptions
    known: KnownCluster

    def run(self, since: float, until: float, budget_share: float = 1.0) -> set[str]:
        """Update the stored incidents between two times in epoch seconds, and return notes on what was left out.

        The search makes `budget_share` times the usual number of detailed reads at most.

        Raises:
            SourceError: If a query fails. The days before it are stored.
        """
        step_s = max(self.survey.interval_s, _MIN_STEP_S)
        first = max(since, self.survey.since) // step_s * step_s
        days = list(Grid.within(first, min(until, self.survey.until), step_s).split(DAY_S))
        notes = set[str]()
        size = budget_share * max(self.survey.peak_pods / _PODS_PER_BUDGET, 1)
        for day in days:
            budgets = {urgency: size * reads / min(len(days), 7) for urgency, reads in _BUDGETS.items()}
            start = max(day.start - OVERLAP_S, since)
            found = self._search_day(day, start, budgets, notes)
            period = Period(to_datetime(start), to_datetime(day.end))
            self.store.write(partial(save_incidents, cluster=self.cluster, found=found, period=period))
        return notes

    def _search_day(
        self, day: Grid, since: float, budgets: Mapping[Urgency, float], notes: set[str]
    ) -> list[Incident]:
        grid = Grid.within(day.start - CONTEXT_S, day.end, day.seconds)
        series = ClusterSeries(self.source, grid, self.survey, self.options, self.known)
        overview = read_overview(series)
        period = Period(to_datetime(grid.start), to_datetime(grid.end))
        windows = _read_windows(self.store, self.cluster, period, overview.timelines.values())
        clues = []
        for node, timeline in overview.timelines.items():
            clues += list(find_clues(timeline, windows.build(node), since))
        selected, left_out = select_clues(clues, overview.timelines, budgets)

        sources = self.store.read(lambda con: collected_windows.read_latency_sources(con, self.cluster))
        reader = NodeDetailReader(series, overview, sources)
        stored = _read_shortages(self.store, self.cluster, period)
        incidents = []
        for node, timeline in overview.timelines.items():
            of_node = [each for each in stored if each.node == node]
            incidents += _examine_steps(reader, windows, timeline, selected[node], since, of_node)
        for old in stored:  # What the server no longer has cannot be found again.
            is_missing = not series.has_usage(old.node, old.start.timestamp())
            if is_missing and not any(is_same(old, new) for new in incidents):
                incidents.append(msgspec.structs.replace(old, end=old.last_seen))
        for node, timeline in overview.timelines.items():
            incidents += _explain_other_exits(timeline, [each for each in incidents if each.node == node])
        notes.update(series.history.notes)
        notes.update(_LEFT_OUT_NOTES[clue.urgency] for clue in left_out)
        return incidents


def _examine_steps(
    reader: NodeDetailReader,
    windows: WindowTimelines,
    overview: NodeTimeline,
    selected: Mask,
    since: float,
    stored: Sequence[Incident],
) -> list[Incident]:
    """Return one node's incidents in the selected steps and around the stored ones, and follow each to its end."""
    lead = overview.count_steps(_LEAD_S)
    length = overview.count_steps(_MAX_READ_S)
    unread = selected.copy()
    for incident in stored:
        if incident.last_seen.timestamp() >= since:
            start = max(incident.start.timestamp() - OVERLAP_S, since)
            unread[overview.around(start, 0, incident.last_seen.timestamp() + OVERLAP_S - start)] = True
    incidents = [incident for incident in stored if incident.start.timestamp() < since]
    stop = 0
    while runs := find_runs(unread, 2 * lead):
        first = runs[0].start
        follows_read = stop > 0 and first - stop <= lead
        start = max(overview.times[first] - (OVERLAP_S if follows_read else 0), since)
        context = overview.count_steps(CONTEXT_S) if follows_read or start == since else lead
        stop = min(first + length, runs[0].stop)
        unread[:stop] = False
        timeline = windows.add_other_nodes(reader.read(overview.node, slice(max(first - context, 0), stop)))
        if needs_earlier_day(timeline):
            timeline = reader.read_earlier(timeline)
        begun = [each for each in incidents if each.start.timestamp() < start and not is_plain_exit(each)]
        found = find_incidents(timeline)
        if needs_usage_outside_pods(found):
            timeline = reader.read_outside_pods(timeline)
            found = find_incidents(timeline)
        found = continue_incidents(begun, found, timeline)
        incidents = update_occurrences(incidents, found, to_datetime(start))
        if any(incident.end is None for incident in incidents):
            unread[stop : stop + length] = True
    return incidents


def _read_shortages(store: Store, cluster: str, period: Period) -> list[Incident]:
    """Return the stored incidents of a period, except plain exits."""
    stored = store.read(lambda con: incident_queries.read_incidents(con, cluster, period.since, period.until))
    return [incident for incident in stored if not is_plain_exit(incident)]


def _explain_other_exits(overview: NodeTimeline, detailed: Sequence[Incident]) -> list[Incident]:
    """Return the incidents of the exits that were not read in detail, from the overview alone."""
    disruptions = [each for incident in detailed for victim in incident.victims for each in victim.disruptions]
    explained = {(each.pod, each.at.timestamp()) for each in disruptions}
    exits = [each for each in overview.exits if (each.pod, math.floor(each.at)) not in explained]
    return find_incidents(replace(overview, exits=exits))


def search_import(store: Store, cluster: str, batch: Batch) -> None:
    """Update the incidents from the first of some imported windows on, unless they come from Prometheus."""
    windows = batch.rows
    if batch.table != "windows" or windows is None:
        return
    if all(windows[column].null_count == len(windows) for column in ("node_cpu_cores", "node_busy_ratio")):
        return  # Without the capacity, no shortage can be seen.
    if store.read(lambda con: incident_queries.read_searched_until(con, cluster)):
        return
    query = 'SELECT max("time") FROM windows WHERE cluster = ?'
    [[last]] = store.read(lambda con: con.execute(query, [cluster]).fetchall())
    if last is not None:
        first = max(pc.min(windows["time"]).as_py(), last - RETENTION)
        search_windows(store, cluster, Period(first, last + timedelta(seconds=1)))


def search_windows(store: Store, cluster: str, period: Period) -> None:
    """Update the stored incidents of a period from its windows alone. They show only shortages of CPU."""
    for day in _list_days(period):
        since = day.since - timedelta(seconds=OVERLAP_S)
        windows = _read_windows(store, cluster, Period(day.since - timedelta(seconds=CONTEXT_S), day.until))
        begun = _read_shortages(store, cluster, Period(since, since))
        found = []
        for node in windows.nodes:
            timeline = windows.build(node)
            found += continue_incidents(begun, find_incidents(timeline, only=SharedResource.CPU), timeline)
        store.write(partial(save_incidents, cluster=cluster, found=found, period=Period(since, day.until)))


def _list_days(period: Period) -> Iterator[Period]:
    since = period.since
    while since < period.until:
        until = min(since + timedelta(days=1), period.until)
        yield Period(since, until)
        since = until


def _read_windows(
    store: Store, cluster: str, period: Period, overviews: Iterable[NodeTimeline] = ()
) -> WindowTimelines:
    calls = store.read(lambda con: queries.read_calls(con, cluster, period.since, period.until))
    return WindowTimelines(window_queries.read_windows(store, cluster, period), overviews, calls)


def save_incidents(con: DuckDBPyConnection, cluster: str, found: Sequence[Incident], period: Period) -> None:
    """Update the incidents of a period, and the hourly loss of those that have changed."""
    # An incident that goes on after a gap replaces a record that may have ended long before the period.
    starts = [incident.start for incident in found if incident.last_seen >= period.since]
    first = min([period.since - LOOP_GAP, *starts])
    stored = incident_queries.read_incidents(con, cluster, first)
    updated = update_occurrences(stored, found, period.since)
    updated += [incident for incident in stored if incident.start > period.until]
    incident_queries.expire_incidents(con, cluster, period.until - RETENTION)
    if updated == stored:
        return
    incident_queries.replace_incidents(con, cluster, first, updated)
    if blamed := [incident for incident in stored + updated if incident.is_occurrence]:
        first_hour = floor_hour(min(incident.start for incident in blamed))
        until = floor_hour(max(period.until, *(incident.last_seen for incident in blamed))) + HOUR
        rows = loss.tabulate_loss(incident_queries.read_incidents(con, cluster, first_hour), first_hour)
        loss_queries.replace_loss(con, cluster, loss.SOURCE, Period(first_hour, until), rows)
