"""What is taken of activations in files as it is, and may not be meant so: a sentence each."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc

#: Runs that all began earlier (microseconds since 1970) may be counted in another unit.
_EARLIEST_PLAUSIBLE_US = round(datetime(2000, 1, 1, tzinfo=UTC).timestamp()) * 1_000_000


def check_activations(rows: pa.Table) -> Iterator[str]:
    """Yield what is odd about a table of activations (`pipeline.schemas.ACTIVATIONS`)."""
    if rows.num_rows == 0:
        return
    took = pc.subtract(rows["end"].cast(pa.int64()), rows["start"].cast(pa.int64()))
    late = pc.greater(took, pc.add(pc.multiply(rows["timeout_ms"], 2_000), 60_000_000))
    if count := pc.sum(pc.and_(pc.fill_null(late, False), pc.invert(rows["composite"]))).as_py():
        yield (
            f"{count:,} runs took a minute more than twice their timeout_ms, at which they are ended: they are kept"
            " without an end"
        )
    bare = pc.invert(pc.match_substring(rows["function"], "/"))
    if count := pc.sum(bare).as_py():
        yield (
            f"{count:,} runs are of a function without a namespace, such as {rows['function'].filter(bare)[0]}: they"
            " are kept as given, though functions are named namespace/[package/]action elsewhere"
        )


def check_node_columns(files: Sequence[Path], tables: Sequence[pa.Table]) -> Iterator[str]:
    """Yield what is odd about all *tables* of *files* together: an export has some of runs on no known node."""
    runs = sum(rows.num_rows for rows in tables)
    if runs and all(rows["node"].null_count == rows["pod"].null_count == rows.num_rows for rows in tables):
        more = f" and {len(files) - 1:,} more" if len(files) > 1 else ""
        yield (
            f"{files[0]}{more}: no run names its node (column node): of who disturbs whom nothing can be learned"
            " without, unless placements of the same cluster tell it"
        )


def check_time_unit(last: int | None) -> Iterator[str]:
    """Yield what is odd about a file whose last run began at *last* (microseconds since 1970; None: not known)."""
    if last is not None and last < _EARLIEST_PLAUSIBLE_US:
        when = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=last)
        yield f"its last run began at {when.date()}T{when:%H:%M:%SZ}; numbers count milliseconds since 1970"
