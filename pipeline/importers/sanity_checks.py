"""Warnings about imported activations that are valid but probably not what the user intended."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc

#: If all activations started before this time (epoch microseconds), the file probably uses the wrong time unit.
_EARLIEST_PLAUSIBLE_US = round(datetime(2000, 1, 1, tzinfo=UTC).timestamp()) * 1_000_000


def check_activations(rows: pa.Table) -> Iterator[str]:
    """Yield warnings about implausible durations and function names in a table of activations."""
    if rows.num_rows == 0:
        return
    duration_us = pc.subtract(rows["end"].cast(pa.int64()), rows["start"].cast(pa.int64()))
    late = pc.greater(duration_us, pc.add(pc.multiply(rows["timeout_ms"], 2_000), 60_000_000))
    if count := pc.sum(pc.and_(pc.fill_null(late, False), pc.invert(rows["composite"]))).as_py():
        yield (
            f"{count:,} activations lasted longer than twice their timeout_ms plus one minute, which is implausible;"
            " they are stored without an end time"
        )
    unqualified = pc.invert(pc.match_substring(rows["function"], "/"))
    if count := pc.sum(unqualified).as_py():
        yield (
            f"{count:,} activations have a function name without a namespace, such as"
            f" {rows['function'].filter(unqualified)[0]}; the names are stored unchanged, but other sources use"
            " namespace/[package/]action"
        )


def check_node_columns(files: Sequence[Path], tables: Sequence[pa.Table]) -> Iterator[str]:
    """Yield a warning if no activation in any file has a node or a pod.

    The files are checked together, because an export puts activations without a node into separate files.
    """
    total = sum(rows.num_rows for rows in tables)
    if total and all(rows["node"].null_count == rows["pod"].null_count == rows.num_rows for rows in tables):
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
