"""Move a collected recording to the present, so that the served demo looks like a running installation."""

from datetime import UTC, datetime, timedelta
from typing import Final

from duckdb import DuckDBPyConnection

#: Whole minutes keep the windows and the usage samples on their grids.
_STEP: Final = timedelta(minutes=1)

_TIME_COLUMNS: Final = """
SELECT table_name, list(column_name) FILTER (data_type = 'TIMESTAMP WITH TIME ZONE') AS times
FROM duckdb_columns() SEMI JOIN duckdb_tables() USING (table_oid)
WHERE database_name = current_database()
GROUP BY table_name HAVING bool_or(column_name = 'cluster') AND times IS NOT NULL
"""


def measure_age(end: datetime) -> timedelta:
    """Return the time since the end of a recording, rounded down to whole minutes."""
    return (datetime.now(UTC) - end) // _STEP * _STEP


def shift_history(con: DuckDBPyConnection, cluster: str, shift: timedelta) -> None:
    """Add `shift` to every timestamp of a cluster that has been collected but not trained yet."""
    for table, columns in con.execute(_TIME_COLUMNS).fetchall():
        assignments = ", ".join(f'"{column}" = "{column}" + $shift' for column in columns)
        con.execute(
            f"UPDATE {table} SET {assignments} WHERE cluster = $cluster", {"cluster": cluster, "shift": shift}
        )
