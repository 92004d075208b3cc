"""Move a collected recording to the present, so that the served demo looks like a running installation."""

from datetime import UTC, datetime, timedelta
from typing import Final

from duckdb import DuckDBPyConnection
from msgspec.structs import replace

from featurestore.records.hourly_loss import floor_hour
from featurestore.records.incidents import Incident
from featurestore.store.tables import incident_queries
from pipeline.objects.pods import EPOCH
from pipeline.records import Period

#: Whole minutes keep the windows and the usage samples on their grids.
_STEP: Final = timedelta(minutes=1)

#: The rows have really arrived just now, so those times stay.
_TIME_COLUMNS: Final = """
SELECT table_name, list(column_name) FILTER (data_type = 'TIMESTAMP WITH TIME ZONE') AS times
FROM duckdb_columns() SEMI JOIN duckdb_tables() USING (table_oid)
WHERE database_name = current_database() AND column_name NOT IN ('arrived', 'superseded')
GROUP BY table_name HAVING bool_or(column_name = 'cluster') AND times IS NOT NULL
"""


def measure_age(end: datetime) -> timedelta:
    """Return the time since the end of a recording, rounded down to whole minutes."""
    return (datetime.now(UTC) - end) // _STEP * _STEP


def keep_within_hour(period: Period, shift: timedelta) -> timedelta:
    """Reduce a shift until a short period lies in one hour. The loss is summed by hour, so a split changes it."""
    boundary = floor_hour(period.until + shift)
    if period.since + shift >= boundary:
        return shift
    return (boundary - period.until) // _STEP * _STEP


def shift_history(con: DuckDBPyConnection, cluster: str, shift: timedelta) -> None:
    """Add `shift` to every timestamp of a cluster that has been collected but not trained yet."""
    incidents = incident_queries.read_incidents(con, cluster, EPOCH)
    for table, columns in con.execute(_TIME_COLUMNS).fetchall():
        assignments = ", ".join(f'"{column}" = "{column}" + $shift' for column in columns)
        con.execute(
            f"UPDATE {table} SET {assignments} WHERE cluster = $cluster", {"cluster": cluster, "shift": shift}
        )
    incident_queries.replace_incidents(con, cluster, EPOCH, [shift_incident(each, shift) for each in incidents])


def shift_incident(incident: Incident, shift: timedelta) -> Incident:
    """Add `shift` to every time of an incident."""
    victims = []
    for victim in incident.victims:
        disruptions = [replace(each, at=each.at + shift) for each in victim.disruptions]
        victims.append(replace(victim, disruptions=disruptions))
    plot = incident.plot
    if plot:
        plot = replace(plot, times=[time + int(shift.total_seconds()) for time in plot.times])
    end = incident.end + shift if incident.end else None
    return replace(
        incident,
        start=incident.start + shift,
        end=end,
        last_seen=incident.last_seen + shift,
        victims=victims,
        plot=plot,
    )
