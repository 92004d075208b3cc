"""Cut a cluster's windows into slices of whole days, fit those that changed, and store their estimates.

The cuts and the fingerprints depend only on the stored windows, so late data and an interrupted run give the same
slices as a fresh fit. A slice has *expired* if retention has deleted some of its windows. It is never fitted again.
"""

import hashlib
import io
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import astuple, dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TypeAlias

import pandas as pd
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.services.analysis import fit_slice
from featurestore.services.memory import find_suspects
from featurestore.services.slices import KEY, SliceEstimates
from featurestore.store import window_queries
from featurestore.store.database import Store
from pipeline.records import Period
from pipeline.version import code_version

#: Applies a picklable function to the windows of each slice and yields the results in order, like the built-in `map`.
MapSlices: TypeAlias = Callable[
    [Callable[[pa.Table], SliceEstimates | None], Iterable[pa.Table]], Iterable[SliceEstimates | None]
]

#: A day with fewer hours of windows is fitted together with the day before or after it.
_MIN_HOURS = 6
#: A slice for training continues until it has this many hours, days or rows. Longer slices reveal smaller slowdowns,
#: but a change later.
_ENOUGH_HOURS, _ENOUGH_DAYS, _ENOUGH_ROWS = 47, 3, 1_000_000
#: Of the expired slices before the training period, this many are kept for each pair.
_KEPT_SLICES = 14
_EPOCH = datetime.fromtimestamp(0, UTC)
_PAIR = ["victim", "aggressor"]


@dataclass(frozen=True, slots=True)
class WindowSlice:
    """A row of ``window_slices``. Its further columns hold the tables of `SliceEstimates` as Parquet.

    Attributes:
        first_day: The slice's first UTC day, counted from the epoch.
        last_day: Its last day.
        rows: Its number of windows.
        fingerprint: A digest of the windows and the product's version.
    """

    first_day: int
    last_day: int
    rows: int
    fingerprint: str

    @property
    def period(self) -> Period:
        """The slice's whole days."""
        return Period(_EPOCH + timedelta(self.first_day), _EPOCH + timedelta(self.last_day + 1))


@dataclass(frozen=True, slots=True)
class SlicePlan:
    """The slices that a cluster's windows call for, those of them that are not stored, and the expired ones."""

    wanted: list[WindowSlice]
    to_fit: list[WindowSlice]
    expired: list[WindowSlice]
    day_start: timedelta


def plan_slices(
    con: DuckDBPyConnection,
    cluster: str,
    now: datetime,
    *,
    sliding: bool = False,
    day_start: timedelta = timedelta(0),
) -> SlicePlan:
    """Cut the days up to `now` into slices. Each day begins at `day_start` UTC.

    If the stored period is `sliding`, as in a scan's cache, no slice expires, and each is a single day, so that the
    cuts do not depend on where the period starts.
    """
    query = "SELECT first_day, last_day, rows, fingerprint FROM window_slices WHERE cluster = ? ORDER BY first_day"
    stored = [WindowSlice(*row) for row in con.execute(query, [cluster]).fetchall()]
    days = window_queries.summarize_days(con, cluster, now, day_start)
    expired = [
        part
        for part in stored
        if not sliding
        and part.period.until <= now
        and sum(rows for day, rows, *_ in days if part.first_day <= day <= part.last_day) < part.rows
    ]
    wanted: list[WindowSlice] = []
    slice_hours = 0.0
    for day, rows, hours, checksum in days:
        if any(part.first_day <= day <= part.last_day for part in expired):
            continue
        last = wanted[-1] if wanted and wanted[-1].last_day == day - 1 else None
        is_complete = last and (
            sliding
            or slice_hours >= _ENOUGH_HOURS
            or day - last.first_day >= _ENOUGH_DAYS
            or last.rows >= _ENOUGH_ROWS
        )
        if not last or (
            is_complete and (min(hours, slice_hours) >= _MIN_HOURS or day - last.first_day > _ENOUGH_DAYS)
        ):
            wanted.append(WindowSlice(day, day, 0, code_version()))
            slice_hours = 0.0
        part = wanted[-1]
        slice_hours = slice_hours + hours
        digest = hashlib.blake2b(f"{part.fingerprint} {checksum}".encode(), digest_size=8).hexdigest()
        wanted[-1] = WindowSlice(part.first_day, day, part.rows + rows, digest)
    return SlicePlan(wanted, [part for part in wanted if part not in stored], expired, day_start)


def fit_slices(
    store: Store, cluster: str, plan: SlicePlan, map_slices: MapSlices, progress: Callable[[int, int], None]
) -> None:
    """Fit the planned slices, store each as soon as it is done, and delete those that the plan does not name."""
    periods = (Period(part.period.since + plan.day_start, part.period.until + plan.day_start) for part in plan.to_fit)
    windows = (window_queries.read_windows(store, cluster, period) for period in periods)
    progress(0, len(plan.to_fit))
    for done, (part, estimates) in enumerate(zip(plan.to_fit, map_slices(fit_slice, windows), strict=True), 1):
        empty = SliceEstimates(pd.DataFrame(), pd.DataFrame(), pd.DataFrame())
        store.write(partial(_save, cluster=cluster, part=part, estimates=estimates or empty))
        progress(done, len(plan.to_fit))
    kept = [part.fingerprint for part in plan.wanted + plan.expired]
    query = "DELETE FROM window_slices WHERE cluster = ? AND fingerprint NOT IN ?"
    store.write(lambda con: con.execute(query, [cluster, kept]))


def load_slices(store: Store, cluster: str, parts: Iterable[WindowSlice]) -> Iterator[SliceEstimates]:
    """Read the estimates of stored slices. Those without usable windows are skipped."""

    def read(con: DuckDBPyConnection, part: WindowSlice) -> list[tuple[bytes, ...]]:
        query = "SELECT evidence, workloads, node_causes FROM window_slices WHERE cluster = ? AND first_day = ?"
        return con.execute(query, [cluster, part.first_day]).fetchall()

    for part in parts:
        for blobs in store.read(partial(read, part=part)):
            estimates = SliceEstimates(*(pd.read_parquet(io.BytesIO(blob)) for blob in blobs))
            if len(estimates.evidence) or len(estimates.workloads):
                yield estimates


def load_memory(store: Store, cluster: str, parts: Sequence[WindowSlice], plan: SlicePlan) -> list[pd.DataFrame]:
    """Read the evidence on suspicious pairs from old slices, and merge the expired ones to bound their size."""
    suspects: set[tuple[str, str]] = set()
    for estimates in load_slices(store, cluster, parts):
        suspects |= find_suspects(estimates.evidence) if len(estimates.evidence) else set()

    def read(selected: Sequence[WindowSlice]) -> list[pd.DataFrame]:
        tables = (estimates.evidence for estimates in load_slices(store, cluster, selected))
        return [table[table.set_index(_PAIR).index.isin(suspects)] for table in tables if len(table)]

    expired = [part for part in parts if part in plan.expired]
    if (old := read(expired)) and len(expired) > 1:
        old = [pd.concat(old, ignore_index=True).groupby(KEY).tail(_KEPT_SLICES)]

        def merge(con: DuckDBPyConnection) -> None:
            first_days = [part.first_day for part in expired]
            con.execute("DELETE FROM window_slices WHERE cluster = ? AND first_day IN ?", [cluster, first_days])
            _save(con, cluster, expired[-1], SliceEstimates(old[0], pd.DataFrame(), pd.DataFrame()))

        store.write(merge)
    return old + read([part for part in parts if part not in expired])


def _save(con: DuckDBPyConnection, cluster: str, part: WindowSlice, estimates: SliceEstimates) -> None:
    overlapping = "DELETE FROM window_slices WHERE cluster = ? AND first_day <= ? AND last_day >= ?"
    con.execute(overlapping, [cluster, part.last_day, part.first_day])
    tables = (estimates.evidence, estimates.workloads, estimates.node_causes)
    blobs = [table.to_parquet(compression="zstd", index=False) for table in tables]
    con.execute("INSERT INTO window_slices VALUES (?, ?, ?, ?, ?, ?, ?, ?)", [cluster, *astuple(part), *blobs])
