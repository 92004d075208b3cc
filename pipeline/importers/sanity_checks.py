"""Warnings about imported activations that are valid but probably not what the user intended."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc

#: If all activations started before this time (epoch microseconds), the file probably uses the wrong time unit.
_EARLIEST_PLAUSIBLE_US = round(datetime(2000, 1, 1, tzinfo=UTC).timestamp()) * 1_000_000


@dataclass(slots=True)
class ActivationSummary:
    """The totals of a file of activations that the warnings need, because the file is read in parts.

    `first_start` and `last_start` are epoch microseconds, or None without rows.
    """

    n_rows: int = 0
    n_too_long: int = 0
    n_unqualified: int = 0
    unqualified_name: str = ""
    has_places: bool = False
    first_start: int | None = None
    last_start: int | None = None

    def add(self, rows: pa.Table) -> None:
        """Count a part of the file."""
        if rows.num_rows == 0:
            return
        self.n_rows += rows.num_rows
        start = rows["start"].cast(pa.int64())
        starts = pc.min_max(start).as_py()
        self.first_start = starts["min"] if self.first_start is None else min(self.first_start, starts["min"])
        self.last_start = starts["max"] if self.last_start is None else max(self.last_start, starts["max"])
        duration_us = pc.subtract(rows["end"].cast(pa.int64()), start)
        late = pc.greater(duration_us, pc.add(pc.multiply(rows["timeout_ms"], 2_000), 60_000_000))
        self.n_too_long += pc.sum(pc.and_(pc.fill_null(late, False), pc.invert(rows["composite"]))).as_py()
        unqualified = rows["function"].filter(pc.invert(pc.match_substring(rows["function"], "/")))
        if len(unqualified) and not self.n_unqualified:
            self.unqualified_name = unqualified[0].as_py()
        self.n_unqualified += len(unqualified)
        self.has_places |= min(rows["node"].null_count, rows["pod"].null_count) < rows.num_rows

    def list_warnings(self) -> Iterator[str]:
        """Yield warnings about implausible durations and function names."""
        if self.n_too_long:
            yield (
                f"{self.n_too_long:,} activations lasted longer than twice their timeout_ms plus one minute, which is"
                " implausible; they are stored without an end time"
            )
        if self.n_unqualified:
            yield (
                f"{self.n_unqualified:,} activations have a function name without a namespace, such as"
                f" {self.unqualified_name}; the names are stored unchanged, but other sources use"
                " namespace/[package/]action"
            )


def check_node_columns(files: Sequence[Path], summaries: Sequence[ActivationSummary]) -> Iterator[str]:
    """Yield a warning if no activation in any file has a node or a pod.

    The files are checked together, because an export puts activations without a node into separate files.
    """
    if any(each.n_rows for each in summaries) and not any(each.has_places for each in summaries):
        more = f" and {len(files) - 1:,} more" if len(files) > 1 else ""
        yield (
            f"{files[0]}{more}: no activation has a node, so interference can only be estimated with the pods'"
            " placements; add a node column, or import or collect pod placements for this cluster"
        )


def check_time_unit(last: int | None) -> Iterator[str]:
    """Yield a warning if the latest start time, in epoch microseconds, is implausibly early."""
    if last is not None and last < _EARLIEST_PLAUSIBLE_US:
        when = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=last)
        yield f"the latest start is {when.date()}T{when:%H:%M:%SZ}; check that numeric times are epoch milliseconds"
