"""The profiles of the active model, and their history, which outlives the models."""

from datetime import datetime, timedelta
from typing import Final

from duckdb import DuckDBPyConnection

from featurestore.factor_columns import FACTORS
from featurestore.store.tables.traced_pods import LATEST_OWNERS

OF_ACTIVE_MODEL: Final = "SEMI JOIN (FROM models WHERE active) AS m USING (model, cluster)"

#: The view ``profiles``. The table ``profile_history`` has the same columns, ``time`` and ``arrived``.
PROFILES: Final = f"""
    WITH functions AS (
        SELECT *, function AS workload, true AS is_function
        FROM function_profiles LEFT JOIN fits USING (model, cluster, function)
        LEFT JOIN {LATEST_OWNERS} USING (cluster, function) WHERE node_type = ''
    ), others AS (
        SELECT *, false AS is_function FROM workload_profiles ANTI JOIN functions USING (model, cluster, workload)
    )
    SELECT cluster, workload, is_function, dominant, cpu, memory, network, disk,
        cpu_cores, memory_bytes, network_bytes_per_s, disk_bytes_per_s,
        interference_class, class_source, slowdown_caused, slowdown_suffered,
        noisy_probability, sensitive_probability, activations, p50_ms, p95_ms, {", ".join(FACTORS)},
        coalesce(nullif(class_basis, ''), class_source) AS class_basis, coalesce(owner, workload) AS owner
    FROM (FROM functions UNION ALL BY NAME FROM others) AS p {OF_ACTIVE_MODEL}
    LEFT JOIN interference_profiles USING (model, cluster, workload)
"""

_CURRENT_AND_PREVIOUS: Final = f"""
    WITH current AS (FROM ({PROFILES}) WHERE cluster = $cluster), previous AS (
        SELECT * EXCLUDE ("time", arrived) FROM profile_history
        WHERE cluster = $cluster AND "time" = $previous AND is_function IS NOT NULL
    )
"""


def record_profiles(con: DuckDBPyConnection, cluster: str, now: datetime) -> None:
    """Add the profiles of a cluster's active model to the history, unless they equal the latest ones there.

    A workload that has lost its profile gets a row of nulls, so that a join by time does not find the old one.
    """
    [[previous]] = con.execute('SELECT max("time") FROM profile_history WHERE cluster = ?', [cluster]).fetchall()
    values = {"cluster": cluster, "previous": previous}
    differences = "(FROM current EXCEPT FROM previous) UNION ALL (FROM previous EXCEPT FROM current)"
    if not con.execute(f"{_CURRENT_AND_PREVIOUS} FROM ({differences}) LIMIT 1", values).fetchall():
        return
    if previous is not None:  # The clock may stand still, or have been set back.
        now = max(now, previous + timedelta(microseconds=1))
    con.execute(
        f"""
        INSERT INTO profile_history BY NAME {_CURRENT_AND_PREVIOUS}
        SELECT $now AS "time", * FROM (
            FROM current UNION ALL BY NAME SELECT cluster, workload FROM previous ANTI JOIN current USING (workload)
        )
        """,
        values | {"now": now},
    )
