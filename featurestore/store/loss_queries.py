"""Write and read the table of `featurestore.records.hourly_loss`."""

from collections.abc import Collection, Iterable
from datetime import datetime
from typing import Final

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.hourly_loss import AFFECTED, HOURLY_LOSS, RETENTION, Remainder, floor_hour, to_loss_table
from featurestore.records.incidents import Incident
from featurestore.store.queries import query_arrow
from pipeline.records import Period

_SUMMED: Final = ("request_s", "wait_s", "requests", "latency_s", "pod_s", "slowdown_weight", *AFFECTED)

#: The table for the snapshot, where old rows are summed by day and dated to their first hour. Every workload
#: can have rows that belong to no finding, so those are old after the last day. The others are after a month.
PUBLISHED: Final = f"""
    WITH dated AS NOT MATERIALIZED (
        SELECT *, source IN ('windows', 'activations', 'traffic')
            AND epoch(coalesce(newest, hour)) - epoch(hour)
                > 3600 * if(is_measured IS NULL AND node = '' AND source != 'traffic', 26, 31 * 24) AS is_old
        FROM hourly_loss LEFT JOIN (
            SELECT cluster, max(hour) AS newest FROM hourly_loss WHERE source NOT IN ('incidents', 'traffic')
            GROUP BY cluster
        ) USING (cluster)
    )
    FROM (
        FROM dated WHERE NOT is_old UNION ALL BY NAME
        SELECT cluster, source, cause, victim, aggressor, node, resource, floor(epoch(hour) / 86400) AS day,
            min(hour) AS hour, max(last_seen) AS last_seen, avg(slowdown) AS slowdown,
            {", ".join(f"sum({name}) AS {name}" for name in _SUMMED)}
        FROM dated WHERE is_old GROUP BY ALL
    ) ORDER BY cluster, hour, victim, cause, aggressor, node, source
"""


def read_loss(con: DuckDBPyConnection, cluster: str, since: datetime) -> pa.Table:
    """Return a cluster's rows from a time on, and the earlier ones from which the states of its findings follow."""
    query = """
        FROM hourly_loss
        WHERE cluster = ? AND (hour >= ? OR is_measured IS NOT NULL OR source IN ('incidents', 'rollouts', 'gaps'))
        ORDER BY ALL
    """
    return query_arrow(con, query, [cluster, floor_hour(since)]).select(HOURLY_LOSS.names).cast(HOURLY_LOSS)


def measure_traffic(con: DuckDBPyConnection, cluster: str, period: Period, incidents: Iterable[Incident]) -> pa.Table:
    """Return a row of `Remainder.TRAFFIC` for each hour of each victim of the explained incidents."""
    victims = {victim.workload for incident in incidents if incident.is_occurrence for victim in incident.victims}
    if not victims:
        return HOURLY_LOSS.empty_table()
    query = f"""
        SELECT to_timestamp(3600 * floor(epoch("time") / 3600)) AS hour, 'traffic' AS source,
            '{Remainder.TRAFFIC}' AS cause, workload AS victim,
            sum(requests) AS requests, sum(latency_sum_s) AS latency_s, sum(seconds) AS pod_s
        FROM windows WHERE cluster = ? AND "time" >= ? AND "time" < ? AND workload IN (SELECT unnest(?))
        GROUP BY ALL
    """
    return to_loss_table(query_arrow(con, query, [cluster, period.since, period.until, list(victims)]).to_pandas())


def replace_loss(
    con: DuckDBPyConnection,
    cluster: str,
    source: str,
    period: Period,
    rows: pa.Table,
    victims: Collection[str] | None = None,
) -> None:
    """Replace one source's rows in the hours that a period touches, for some or all victims, and expire old rows."""
    condition = "source = ? AND hour >= ? AND hour < ?"
    values: list[object] = [cluster, period.until - RETENTION, source, floor_hour(period.since), period.until]
    if victims is not None:
        condition += " AND victim IN ?"
        values.append(list(victims))
    con.execute(f"DELETE FROM hourly_loss WHERE cluster = ? AND (hour < ? OR ({condition}))", values)
    con.register("new_loss", rows)
    con.execute("INSERT INTO hourly_loss BY NAME SELECT ? AS cluster, * FROM new_loss", [cluster])
    con.unregister("new_loss")


def find_gaps(con: DuckDBPyConnection, cluster: str, period: Period) -> pa.Table:
    """Return a row of `Remainder.NO_DATA` for each hour of a period that no window touches."""
    query = f"""
        WITH times AS (
            SELECT DISTINCT "time", seconds FROM windows
            WHERE cluster = $cluster AND "time" >= $since AND "time" < $until
        ), hours AS (
            SELECT DISTINCT unnest(range(
                floor(epoch("time") / 3600)::BIGINT, ceil((epoch("time") + seconds) / 3600)::BIGINT
            )) AS number FROM times
        )
        SELECT to_timestamp(3600 * number) AS hour, 'gaps' AS source, '{Remainder.NO_DATA}' AS cause FROM (
            SELECT unnest(range(ceil(epoch($since) / 3600)::BIGINT, floor(epoch($until) / 3600)::BIGINT)) AS number
            EXCEPT FROM hours
        )
    """
    values = {"cluster": cluster, "since": period.since, "until": period.until}
    return to_loss_table(query_arrow(con, query, values).to_pandas())
