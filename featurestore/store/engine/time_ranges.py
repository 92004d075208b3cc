"""Split a time range of a large table into parts that can each be read in one short transaction."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Final

from duckdb import DuckDBPyConnection

from featurestore.microseconds import EPOCH
from pipeline.records import Period

#: Approximate number of rows per read transaction.
ROWS_PER_READ: Final = 250_000
#: Older rows are ignored, so that subtracting a period of up to a century cannot overflow `datetime`.
EARLIEST_TIME: Final = datetime(200, 1, 1, tzinfo=UTC)
ALL_TIME: Final = Period(EARLIEST_TIME, datetime.max.replace(tzinfo=UTC))


def split_table(
    con: DuckDBPyConnection, table: str, time: str, cluster: str, span: Period, part: int
) -> list[Period]:
    """Split a range of the column `time` at whole minutes into ranges that each cover about `part` rows."""
    rows = con.execute(
        f"""
        SELECT epoch_us({time}) // 60000000, count(*) FROM {table}
        WHERE cluster = ? AND {time} >= ? AND {time} < ? GROUP BY 1 ORDER BY 1
        """,
        [cluster, span.since, span.until],
    ).fetchall()
    cuts = [span.since]
    seen = 0
    for minute, count in rows:
        at = EPOCH + timedelta(minutes=minute)
        if seen and seen + count > part and at > cuts[-1]:
            cuts.append(at)
            seen = 0
        seen += count
    return [Period(since, until) for since, until in pairwise([*cuts, span.until])]
