"""Write and read the table of `featurestore.records.hourly_loss`."""

from collections.abc import Collection
from datetime import datetime
from typing import Final

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.causes import Cause
from featurestore.records.hourly_loss import (
    AFFECTED,
    HOURLY_LOSS,
    PARTS,
    RETENTION,
    RISES,
    SERVICES,
    Remainder,
    floor_hour,
    to_loss_table,
)
from featurestore.records.impact import IMPACT
from featurestore.store.tables.queries import query_arrow
from pipeline.records import Period

_SUMMED: Final = ("request_s", "wait_s", "requests", "latency_s", "pod_s", "running_s", "slowdown_weight", *AFFECTED)

_IS_FITTED: Final = "source IN ('windows', 'activations')"
_IS_TRAFFIC: Final = f"cause = '{Remainder.TRAFFIC}'"

#: The table for the snapshot, where old rows are summed by day and dated to their first hour. Every workload can
#: have rows for crowding and for other waiting, so those are old after the last day. The others are after a month.
PUBLISHED: Final = f"""
    WITH dated AS NOT MATERIALIZED (
        SELECT *, ({_IS_FITTED} OR {_IS_TRAFFIC}) AND epoch(coalesce(newest, hour)) - epoch(hour)
            > 3600 * if(is_measured IS NULL AND node = '' AND NOT {_IS_TRAFFIC}, 26, 31 * 24) AS is_old
        FROM hourly_loss LEFT JOIN (
            SELECT cluster, max(hour) AS newest FROM hourly_loss
            WHERE source NOT IN ('incidents', '{SERVICES}', '{RISES}', '{PARTS}') GROUP BY cluster
        ) USING (cluster) WHERE source <> '{PARTS}'
    )
    FROM (
        FROM dated WHERE NOT is_old UNION ALL BY NAME
        SELECT cluster, source, cause, victim, aggressor, node, resource, origin, floor(epoch(hour) / 86400) AS day,
            min(hour) AS hour, (epoch(max(hour)) - epoch(min(hour))) / 3600 + 1 AS hours,
            max(last_seen) AS last_seen, avg(slowdown) AS slowdown,
            {", ".join(f"sum({name}) AS {name}" for name in _SUMMED)}
        FROM dated WHERE is_old GROUP BY ALL
    ) ORDER BY cluster, hour, victim, cause, aggressor, node, source, resource, origin, errors
"""


def read_loss(con: DuckDBPyConnection, cluster: str, since: datetime, traffic_since: datetime) -> pa.Table:
    """Return a cluster's rows from a time on, and the earlier ones from which the status of its findings follows.

    Those are the rows of its findings, and from `traffic_since` on also the traffic.
    """
    query = f"""
        FROM hourly_loss
        WHERE cluster = $cluster AND source <> '{PARTS}' AND (
            hour >= $since OR NOT ({_IS_FITTED} OR {_IS_TRAFFIC} OR source = '{RISES}') OR is_measured IS NOT NULL
            OR (hour >= $traffic_since AND {_IS_TRAFFIC})
        ) ORDER BY ALL
    """
    values = {"cluster": cluster, "since": floor_hour(since), "traffic_since": floor_hour(traffic_since)}
    return query_arrow(con, query, values).select(HOURLY_LOSS.names).cast(HOURLY_LOSS)


def read_parts(con: DuckDBPyConnection, cluster: str, victim: str, period: Period) -> pa.Table:
    """Return a victim's rows of `PARTS` in the hours that a period touches."""
    query = "FROM hourly_loss WHERE cluster = ? AND source = ? AND victim = ? AND hour >= ? AND hour < ? ORDER BY ALL"
    values = [cluster, PARTS, victim, floor_hour(period.since), period.until]
    return query_arrow(con, query, values).select(HOURLY_LOSS.names).cast(HOURLY_LOSS)


def has_loss_before(con: DuckDBPyConnection, cluster: str, source: str, at: datetime) -> bool:
    """Return whether a source has rows in the hours before a time."""
    query = "FROM hourly_loss WHERE cluster = ? AND source = ? AND hour < ? LIMIT 1"
    return con.execute(query, [cluster, source, at]).fetchone() is not None


def has_unexplained_delay(con: DuckDBPyConnection, cluster: str, since: datetime) -> bool:
    """Return whether a service has become slower since a time, by more than the known causes have cost it.

    The delay must be enough to prolong an alert, both against the hour before and against its last quarter.
    """
    query = f"""
        WITH sums AS (
            SELECT workload AS victim,
                sum(latency_sum_s) FILTER ("time" >= $since) AS latency_s,
                sum(requests) FILTER ("time" >= $since) AS requests,
                sum(latency_sum_s) FILTER ("time" < $since) AS hour_s,
                hour_s / sum(requests) FILTER ("time" < $since) AS of_hour,
                sum(latency_sum_s) FILTER ("time" BETWEEN $since - INTERVAL 15 MINUTE AND $since)
                    / sum(requests) FILTER ("time" BETWEEN $since - INTERVAL 15 MINUTE AND $since) AS of_quarter
            FROM windows AS w
            WHERE cluster = $cluster AND "time" >= $since - INTERVAL 1 HOUR AND w.requests > 0
                AND isfinite(latency_sum_s)
            GROUP BY ALL
        ), explained AS (
            SELECT victim, sum(request_s) AS known_s FROM hourly_loss
            WHERE cluster = $cluster AND last_seen > $since AND cause <> '{Cause.UNEXPLAINED}' AND source <> '{RISES}'
            GROUP BY ALL
        )
        FROM sums LEFT JOIN explained USING (victim)
        WHERE requests >= {IMPACT.min_requests}
            AND latency_s - requests * greatest(of_hour, of_quarter) - coalesce(known_s, 0)
                >= {IMPACT.alert / 2} * hour_s
    """
    return con.execute(query, {"cluster": cluster, "since": since}).fetchone() is not None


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
