"""Cut a cluster's windows into slices of whole days, fit those that changed, and store their estimates.

The cuts and the fingerprints depend only on the stored windows, calls and incidents, so late data and an interrupted
run give the same slices as a fresh fit.
A slice has *expired* if retention has deleted some of its windows. It is never fitted again.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import NamedTuple

import pandas as pd
import pyarrow as pa
import structlog
from duckdb import DuckDBPyConnection

from featurestore.microseconds import DAY_US, MICROSECOND, to_micros
from featurestore.store.engine.database import Store
from featurestore.store.reads import window_queries
from interference.registry import slices
from interference.registry.slices import Slice, compute_fingerprint, digest_code, read_range
from interference.windows.analysis import fit_panel
from interference.windows.claims import ClaimedTime, mark_windows
from interference.windows.panel.panel import Panel, build_panel
from interference.windows.pooling.evidence import KEY
from interference.windows.pooling.slices import SliceEstimates, join_evidence
from interference.windows.pooling.suspects import find_suspects
from interference.windows.victim_tasks import open_local_workers
from pipeline.records import Period

#: Returns the times in a cluster's period that already have an explanation. The diagnosis provides it.
type ReadClaims = Callable[[DuckDBPyConnection, str, Period], list[ClaimedTime]]
#: See `Engine.fit_windows`.
type FitWindows = Callable[[Store, str, Sequence[Slice], ReadClaims], Iterable[SliceEstimates | None]]

#: A day with fewer hours of windows is fitted together with the day before or after it.
_MIN_HOURS = 6
#: A slice for training continues until it has this many hours, days or rows. Longer slices reveal smaller slowdowns,
#: but a change later.
_ENOUGH_HOURS = 47
_ENOUGH_DAYS = 3
_ENOUGH_ROWS = 1_000_000
#: Of the expired slices before the training period, this many are kept for each pair.
_KEPT_SLICES = 14
_PAIR = ["victim", "aggressor"]

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class WindowSlicePlan:
    """The slices that a cluster's windows call for, those of them that are not stored, and the expired ones."""

    wanted: list[Slice]
    to_fit: list[Slice]
    expired: list[Slice]


class _Day(NamedTuple):
    """The windows of one day, which begins at `since` in epoch microseconds."""

    since: int
    rows: int
    hours: float
    checksum: int


def plan_slices(
    con: DuckDBPyConnection,
    cluster: str,
    now: datetime,
    read_claims: ReadClaims,
    *,
    sliding: bool = False,
    by_day: bool = False,
    day_start: timedelta = timedelta(0),
) -> WindowSlicePlan:
    """Cut the days up to `now` into slices. Each day begins at `day_start` UTC.

    If the stored period is `sliding`, as in a scan's cache, no slice expires. With `by_day`, each is a single day, so
    that the cuts do not depend on where the period starts.
    """
    stored = slices.list_slices(con, cluster, "windows")
    days = [
        _Day(day * DAY_US + day_start // MICROSECOND, rows, hours, checksum)
        for day, rows, hours, checksum in window_queries.summarize_days(con, cluster, now, day_start)
    ]
    expired = [] if sliding else [part for part in stored if _has_expired(part, days, now)]
    groups: list[list[_Day]] = []
    for day in days:
        if any(part.since <= day.since < part.until for part in expired):
            continue
        if groups and _continues(groups[-1], day, by_day=by_day):
            groups[-1].append(day)
        else:
            groups.append([day])
    wanted = []
    for group in groups:
        part = _span_days(group[0].since, group[-1].since, sum(day.rows for day in group))
        claims = read_claims(con, cluster, read_range(part))
        wanted.append(replace(part, fingerprint=compute_fingerprint((cluster, group, claims, digest_code()))))
    return WindowSlicePlan(wanted, [part for part in wanted if part not in stored], expired)


def read_panel(store: Store, cluster: str, part: Slice, read_claims: ReadClaims) -> Panel | None:
    """Apply `build_panel` to a slice's windows and their claims."""
    period = read_range(part)
    claims = store.read(lambda con: read_claims(con, cluster, period))
    panel = build_panel(mark_windows(window_queries.read_windows(store, cluster, period), claims))
    pa.default_memory_pool().release_unused()  # NumPy cannot use the memory that Arrow keeps for later.
    return panel


def fit_locally(
    store: Store, cluster: str, parts: Sequence[Slice], read_claims: ReadClaims, *, processes: bool
) -> Iterator[SliceEstimates | None]:
    """Fit the slices one after another, each with the workers of `open_local_workers`."""
    with open_local_workers(processes=processes) as map_victims:
        for part in parts:
            yield fit_panel(read_panel(store, cluster, part, read_claims), map_victims=map_victims)


def _has_expired(part: Slice, days: Sequence[_Day], now: datetime) -> bool:
    remaining_rows = sum(day.rows for day in days if part.since <= day.since < part.until)
    return part.until <= to_micros(now) and remaining_rows < part.rows


def _continues(group: Sequence[_Day], day: _Day, *, by_day: bool) -> bool:
    """Return whether a day belongs to the same slice as the days before it."""
    if day.since != group[-1].since + DAY_US or len(group) > _ENOUGH_DAYS:
        return False
    hours = sum(each.hours for each in group)
    rows = sum(each.rows for each in group)
    is_complete = by_day or hours >= _ENOUGH_HOURS or len(group) >= _ENOUGH_DAYS or rows >= _ENOUGH_ROWS
    return not is_complete or min(hours, day.hours) < _MIN_HOURS


def _span_days(first: int, last: int, rows: int) -> Slice:
    until = last + DAY_US
    return Slice(first, until, first, until, rows, source="windows")


def fit_slices(
    store: Store,
    cluster: str,
    plan: WindowSlicePlan,
    fit_windows: FitWindows,
    read_claims: ReadClaims,
    progress: Callable[[int, int], None],
) -> None:
    """Fit the planned and the damaged slices, store each when it is done, and delete those that are not planned."""
    to_fit = [part for part in plan.wanted if part in plan.to_fit or not slices.is_intact(store, part)]
    empty = SliceEstimates()
    progress(0, len(to_fit))
    results = fit_windows(store, cluster, to_fit, read_claims)
    for done, (part, estimates) in enumerate(zip(to_fit, results, strict=True), 1):
        with slices.write_lock(store):
            slices.save_slice(store, cluster, part, estimates or empty)
        progress(done, len(to_fit))
    # Another run may have merged the expired slices meanwhile. The result has the start of one of them.
    kept_starts = {part.since for part in plan.wanted + plan.expired}
    with slices.write_lock(store):
        stored = store.read(lambda con: slices.list_slices(con, cluster, "windows"))
        slices.delete_slices(store, [part for part in stored if part.since not in kept_starts])


def load_slices(store: Store, cluster: str, parts: Iterable[Slice]) -> Iterator[SliceEstimates]:
    """Read the estimates of stored slices. Those that are damaged or have no usable windows are skipped.

    Requires `write_lock`, unless the store is private to this process.
    """
    for part in parts:
        try:
            estimates = slices.load_slice(store, part, SliceEstimates)
        except slices.DamagedSlice as error:
            _log.warning("slice skipped", cluster=cluster, error=str(error))
            continue
        if len(estimates.latency) or len(estimates.waiting) or len(estimates.workloads):
            yield estimates


def load_memory(store: Store, cluster: str, parts: Sequence[Slice], plan: WindowSlicePlan) -> list[SliceEstimates]:
    """Read the evidence on suspicious pairs from old slices, and merge the expired ones to bound their size.

    Requires `write_lock`.
    """
    suspects: set[tuple[str, str]] = set()
    for estimates in load_slices(store, cluster, parts):
        suspects |= find_suspects(estimates)

    def keep_suspects(evidence: pd.DataFrame) -> pd.DataFrame:
        return evidence[evidence.set_index(_PAIR).index.isin(suspects)]

    def keep_newest(evidence: pd.DataFrame) -> pd.DataFrame:
        return evidence.groupby(KEY).tail(_KEPT_SLICES)

    def read(selected: Sequence[Slice]) -> list[SliceEstimates]:
        return [part.map_evidence(keep_suspects, keep_suspects) for part in load_slices(store, cluster, selected)]

    expired_starts = {part.since for part in plan.expired}
    expired = [part for part in parts if part.since in expired_starts]
    old = read(expired)
    if old and len(expired) > 1:
        estimates = join_evidence(old).map_evidence(keep_newest, keep_newest)
        merged = replace(expired[-1], fingerprint=compute_fingerprint(expired))
        slices.save_slice(store, cluster, merged, estimates, replaces=expired)
        old = [estimates]
    return old + read([part for part in parts if part not in expired])
