"""Move the history of a traced function to the name that its spans get now.

Stores up to version 36 guessed at IDs in declared routes, and named a service after its revision. The table
``former_functions`` has their names. A stored name does not show the route that it came from, so new spans have to
show its *successors*. A name with one successor is replaced. A name with several keeps its runs until they expire.
"""

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Final

from duckdb import DuckDBPyConnection

#: After this many runs of one successor, another with a tenth of the requests would have appeared in 95 % of cases.
_MIN_RUNS: Final = 30
_REVISION: Final = re.compile(r"(?P<revision>(?P<service>[^.]+)-\d{5})-deployment(?P<operation>\..+)")

_NAME_COLUMNS: Final = {
    **dict.fromkeys(("activations", "superseded_activations", "activation_usage", "spans"), ("function",)),
    "profile_history": ("workload",),
    "hourly_loss": ("victim", "aggressor"),
}
_SUCCESSORS: Final = """
SELECT former, sum(runs) FILTER (successor IS NULL), list(DISTINCT successor) FILTER (successor IS NOT NULL),
    sum(runs) FILTER (successor IS NOT NULL)
FROM former_functions WHERE cluster = ? GROUP BY former HAVING bool_or(successor IS NULL) ORDER BY former
"""
_MERGE_PODS: Final = """
CREATE OR REPLACE TEMP TABLE merged_pods AS
SELECT cluster, $new AS function, pod, node,
    if(count(service) = 0, NULL, coalesce(max(service) FILTER (function = $new), $service, max(service))) AS service,
    max(namespace) AS namespace, arg_max(workload, is_confirmed) AS workload, bool_or(is_confirmed) AS is_confirmed,
    min(first_start) AS first_start, max(last_end) AS last_end, sum(runs) AS runs, max(collected) AS collected
FROM traced_pods WHERE cluster = $cluster AND function IN ($former, $new) GROUP BY cluster, pod, node
"""


def record_successors(con: DuckDBPyConnection, cluster: str, collected: datetime) -> None:
    """Count the names that the runs in the relation ``entries`` have now, if they had a former name."""
    query = """
        INSERT INTO former_functions
        SELECT $cluster, former_function, function, count(*), $collected FROM entries
        WHERE is_run AND former_function IN (SELECT former FROM former_functions WHERE cluster = $cluster)
        GROUP BY former_function, function
    """
    con.execute(query, {"cluster": cluster, "collected": collected})


def decide_renames(con: DuckDBPyConnection, cluster: str) -> dict[str, str]:
    """Return the final name of each former name that is decided, the oldest revision first. It may be the same."""
    renames = {}
    for former, former_runs, successors, new_runs in con.execute(_SUCCESSORS, [cluster]).fetchall():
        revision = _REVISION.fullmatch(former)
        without_revision = revision["service"] + revision["operation"] if revision else None
        if not successors:
            if without_revision:  # An old revision sends no more spans.
                renames[former] = without_revision
        elif len(successors) > 1 or successors[0] == former or successors[0].endswith(".other"):
            renames[former] = former
        elif new_runs >= min(former_runs, _MIN_RUNS) or successors[0] == without_revision:
            renames[former] = successors[0]
    return renames


def apply_renames(con: DuckDBPyConnection, cluster: str, renames: Mapping[str, str]) -> None:
    """Apply `decide_renames` to the history, the imported profiles and the acceptances. Training does the rest."""
    for former, new in reversed(list(renames.items())):  # The profile of the newest revision wins.
        con.execute("DELETE FROM former_functions WHERE cluster = ? AND former = ?", [cluster, former])
        if new != former:
            _rename(con, cluster, former, new)


def _rename(con: DuckDBPyConnection, cluster: str, former: str, new: str) -> None:
    values = {"cluster": cluster, "former": former, "new": new}
    revision = _REVISION.fullmatch(former)
    if revision:
        for table in ("activations", "superseded_activations"):
            query = f"UPDATE {table} SET version = ? WHERE cluster = ? AND function = ?"
            con.execute(query, [revision["revision"].rpartition("/")[2], cluster, former])
    for table, columns in _NAME_COLUMNS.items():
        for column in columns:
            con.execute(f"UPDATE {table} SET {column} = $new WHERE cluster = $cluster AND {column} = $former", values)
    con.execute(_MERGE_PODS, values | {"service": revision["service"] if revision else None})
    con.execute("DELETE FROM traced_pods WHERE cluster = $cluster AND function IN ($former, $new)", values)
    con.execute("INSERT INTO traced_pods BY NAME FROM merged_pods")
    con.execute(
        """
        UPDATE declared_profiles SET function = $new WHERE cluster = $cluster AND function = $former
            AND $new NOT IN (SELECT function FROM declared_profiles WHERE cluster = $cluster)
        """,
        values,
    )
    con.execute("DELETE FROM declared_profiles WHERE cluster = ? AND function = ?", [cluster, former])
    for table in ("plans", "alerts"):
        query = f"UPDATE {table} SET document = replace(document, ?, ?) WHERE cluster = ?"
        con.execute(query, [f'"{former}"', f'"{new}"', cluster])
