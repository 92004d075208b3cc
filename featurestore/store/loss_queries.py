"""Write and read the table of `featurestore.records.hourly_loss`."""

from collections.abc import Collection
from typing import Final

import duckdb
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.hourly_loss import AFFECTED, HOURLY_LOSS, RETENTION, Remainder, floor_hour, to_loss_table
from featurestore.store.queries import query_arrow
from pipeline.records import Period


def _count_seconds_once(column: str) -> str:
    """Return an SQL expression for the seconds of a row that no other source has counted."""
    is_remainder = f"cause IN ('{Remainder.CROWDING}', '{Remainder.UNEXPLAINED}')"
    return f"""
        CASE WHEN {is_remainder} AND {column} > 0 THEN {column} * greatest(0, 1 -
            coalesce(sum({column}) FILTER (source = 'incidents') OVER victim_hour, 0)
            / sum({column}) FILTER ({is_remainder}) OVER victim_hour
        ) ELSE {column} END AS {column}
    """


def _drop_if_modelled(measure: str, *columns: str) -> str:
    """Return SQL expressions that are null in an incident's row if a model has measured the same pair and hour."""
    is_repeated = f"source = 'incidents' AND max({measure}) FILTER (source != 'incidents') OVER pair_hour > 0"
    return ", ".join(f"if({is_repeated}, NULL, {name}) AS {name}" for name in (measure, *columns))


#: The table with each second counted once. A burst of a known aggressor can also be an incident, whose seconds are
#: then dropped. Those of other incidents are taken from the victim's crowding and unexplained loss.
COUNTED_ONCE: Final = f"""
    WITH incident_hours AS (
        SELECT cluster, hour, victim FROM hourly_loss WHERE source = 'incidents'
    ), without_repeats AS (
        SELECT * REPLACE (
            {_drop_if_modelled("request_s", "affected_requests", "affected_latency_s", "usual_latency_s")},
            {_drop_if_modelled("wait_s", "affected_pod_s", "affected_wait_s", "usual_wait_s")}
        )
        FROM hourly_loss SEMI JOIN incident_hours USING (cluster, hour, victim)
        WINDOW pair_hour AS (PARTITION BY cluster, hour, victim, aggressor)
    )
    SELECT * REPLACE ({_count_seconds_once("request_s")}, {_count_seconds_once("wait_s")})
    FROM without_repeats WINDOW victim_hour AS (PARTITION BY cluster, hour, victim)
    UNION ALL FROM hourly_loss ANTI JOIN incident_hours USING (cluster, hour, victim)
"""


_SUMMED: Final = ("request_s", "wait_s", "requests", "latency_s", "pod_s", *AFFECTED)

#: `COUNTED_ONCE` for the snapshot, where old rows are summed by day and dated to their first hour. Every workload
#: can have rows that belong to no finding, so those are old after the last day. The others are after a month.
PUBLISHED: Final = f"""
    WITH dated AS NOT MATERIALIZED (
        SELECT *, source IN ('windows', 'activations')
            AND epoch(newest) - epoch(hour) > 3600 * if(is_measured IS NULL AND node = '', 26, 31 * 24) AS is_old
        FROM ({COUNTED_ONCE}) LEFT JOIN (
            SELECT cluster, max(hour) AS newest FROM hourly_loss WHERE source != 'incidents' GROUP BY cluster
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


def count_once(rows: pa.Table) -> pa.Table:
    """Apply `COUNTED_ONCE` to rows of one cluster that are not in a store."""
    with duckdb.connect() as con:
        con.register("hourly_loss", rows.append_column("cluster", pa.repeat("", len(rows))))
        return query_arrow(con, COUNTED_ONCE).select(HOURLY_LOSS.names).cast(HOURLY_LOSS)


def read_tracked_hours(con: DuckDBPyConnection, cluster: str) -> pa.Table:
    """Return the rows from which the states of a cluster's findings follow."""
    query = f"FROM hourly_loss WHERE cluster = ? AND (is_measured IS NOT NULL OR cause = '{Remainder.NO_DATA}')"
    return query_arrow(con, query, [cluster]).select(HOURLY_LOSS.names).cast(HOURLY_LOSS)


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
