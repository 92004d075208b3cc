"""What the store knew at an earlier time: when rows arrived, their corrected values, and which have expired.

A row *arrives* with the transaction that stores it. Its time is that transaction's ``now()``, which is taken while
the file is locked. So no reader can miss a row and later find that it had arrived before the read. The column
``collected`` would not do, because it holds the start of a collection or an import.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from duckdb import DuckDBPyConnection

from featurestore.features.activations import MAX_OPEN_MS
from pipeline.records import Period
from pipeline.schemas import IMPORTED_UID_PREFIX


class TrackedTable(NamedTuple):
    """A table whose earlier states can be read. The fields that describe a row are SQL.

    Attributes:
        arrival: When a row arrived. Rows of earlier versions lack that time, and get an estimate.
        start: The time of a row's event.
        end: The last time on which the row has an effect, if that is later.
        old_versions: The table of the rows that were replaced, with the further column ``superseded``.
    """

    arrival: str
    start: str
    end: str = ""
    old_versions: str = ""


_OPEN_END: Final = f'"start" + to_milliseconds(least(timeout_ms, {MAX_OPEN_MS}))'
_END_OF_RUN: Final = f'greatest("start", if(composite, NULL, coalesce("end", {_OPEN_END})))'

TRACKED_TABLES: Final[Mapping[str, TrackedTable]] = {
    "activations": TrackedTable("coalesce(arrived, collected)", '"start"', _END_OF_RUN, "superseded_activations"),
    "activation_usage": TrackedTable("learned", '"start"', old_versions="superseded_usage"),
    "windows": TrackedTable("coalesce(arrived, collected)", '"time"', old_versions="superseded_windows"),
    "calls": TrackedTable('coalesce(arrived, "time" + to_seconds(seconds))', '"time"', "", "superseded_calls"),
    "usage": TrackedTable('coalesce(arrived, "at")', '"at"', old_versions="superseded_samples"),
    "region_spans": TrackedTable("coalesce(arrived, ended)", "ended"),
    "profile_history": TrackedTable('coalesce(arrived, "time")', '"time"'),
    "node_specs": TrackedTable("coalesce(arrived, valid_from)", "valid_from"),
}

#: A node's specification is not replaced, but ended. Those of imported placements were never current.
_END_OF_SPEC: Final = "coalesce(superseded, valid_to)"
_KNOWN_SPECS: Final = f"""
    SELECT * REPLACE (if({_END_OF_SPEC} <= $as_of, valid_to, NULL) AS valid_to) FROM node_specs
    WHERE NOT starts_with(uid, '{IMPORTED_UID_PREFIX}')
"""


def select_known(query: str, tables: Iterable[str]) -> str:
    """Return a query in which some `TRACKED_TABLES` have the rows that they had at the time ``$as_of``."""
    definitions = []
    for name in tables:
        table = TRACKED_TABLES[name]
        rows = f"FROM {f'({_KNOWN_SPECS})' if name == 'node_specs' else name} WHERE {table.arrival} <= $as_of"
        if table.old_versions:
            rows += f" UNION ALL BY NAME FROM {table.old_versions}"
            rows += f" WHERE {table.arrival} <= $as_of AND superseded > $as_of"
        definitions.append(f"{name} AS NOT MATERIALIZED ({rows})")
    return f"WITH {', '.join(definitions)} FROM ({query})"


def keep_old_versions(con: DuckDBPyConnection, table: str, condition: str, values: Mapping[str, object]) -> None:
    """Copy the rows that this transaction is about to correct. An UPDATE must then set ``arrived = now()``."""
    target = TRACKED_TABLES[table].old_versions
    con.execute(f"INSERT INTO {target} BY NAME SELECT *, now() AS superseded FROM {table} WHERE {condition}", values)


def record_first_arrival(con: DuckDBPyConnection, cluster: str) -> None:
    """Note that this transaction stores rows, unless an earlier one has."""
    con.execute(
        "INSERT INTO first_arrivals SELECT $1, now() WHERE $1 NOT IN (SELECT cluster FROM first_arrivals)", [cluster]
    )


def read_first_arrival(con: DuckDBPyConnection, cluster: str) -> datetime | None:
    """Return when the first row of a cluster arrived."""
    [[first]] = con.execute("SELECT min(arrived) FROM first_arrivals WHERE cluster = ?", [cluster]).fetchall()
    return first  # type: ignore[no-any-return]


def name_history(con: DuckDBPyConnection, cluster: str) -> str:
    """Return a digest that identifies a cluster's history in this store, or "" before its first row.

    A restore keeps it. After a purge, the cluster gets another one, and the table ``purges`` has the old one.
    """
    query = """
        SELECT coalesce(left(sha256(min(secret) || $1 || epoch_us(min(arrived))), 16), '')
        FROM alias_key, first_arrivals WHERE cluster = $1
    """
    return str(con.execute(query, [cluster]).fetchall()[0][0])


def record_purge(con: DuckDBPyConnection, cluster: str) -> None:
    """Note that a cluster's history is about to be deleted."""
    if history := name_history(con, cluster):
        con.execute("INSERT INTO purges SELECT ? EXCEPT FROM purges", [history])


def list_purged_histories(con: DuckDBPyConnection) -> set[str]:
    """Return what `name_history` was for each cluster that has been purged."""
    return {history for (history,) in con.execute("FROM purges").fetchall()}


def record_expiry(con: DuckDBPyConnection, table: str, condition: str, cutoff: datetime) -> None:
    """Note which rows the retention is about to delete from any table. `cutoff` is the parameter of `condition`."""
    for source, tracked in TRACKED_TABLES.items():
        # What was inferred about an activation expires with it.
        if table not in (source, tracked.old_versions) or source == "activation_usage":
            continue
        known_until = {tracked.old_versions: "superseded", "node_specs": _END_OF_SPEC}.get(table, "now()")
        con.execute(
            f"""
            INSERT INTO expiries
            SELECT cluster, '{source}', min({tracked.arrival}), max({known_until}),
                min({tracked.start}), max({tracked.end or tracked.start})
            FROM {table} WHERE {condition} GROUP BY cluster
            """,
            [cutoff],
        )


def merge_expiries(con: DuckDBPyConnection, before: datetime) -> None:
    """Join the records of the expiries before a time into one for each table. A read still notices each of them."""
    con.execute(
        """
        CREATE OR REPLACE TEMP TABLE merged_expiries AS
        SELECT cluster, source, min(known_from), max(known_until), min(earliest), max(latest)
        FROM expiries WHERE known_until < ? GROUP BY cluster, source HAVING count(*) > 1
        """,
        [before],
    )
    is_merged = "known_until < ? AND (cluster, source) IN (SELECT (cluster, source) FROM merged_expiries)"
    con.execute(f"DELETE FROM expiries WHERE {is_merged}", [before])
    con.execute("INSERT INTO expiries FROM merged_expiries")


class Expiry(NamedTuple):
    """The limits beyond which a read misses no expired row.

    Attributes:
        latest: The last time of an event that depends on an expired row.
        known_until: From this time on, none of those rows was known any more.
    """

    latest: datetime
    known_until: datetime


def find_expiry(
    con: DuckDBPyConnection, cluster: str, sources: Mapping[str, timedelta], span: Period, as_of: datetime
) -> Expiry | None:
    """Find out whether the events of a range depend on rows that were known at `as_of`, and have expired since.

    `sources` has the tables to check, and for how long after its own time a row of each is used.
    """
    query = """
        SELECT max(latest + reach), max(known_until)
        FROM expiries JOIN (SELECT unnest($tables) AS source, unnest($reaches) AS reach) USING (source)
        WHERE cluster = $cluster AND known_from <= $as_of AND $as_of < known_until
            AND earliest < $until AND latest + reach >= $since
    """
    values = {"cluster": cluster, "as_of": as_of, "since": span.since, "until": span.until}
    [limits] = con.execute(query, values | {"tables": list(sources), "reaches": list(sources.values())}).fetchall()
    return None if limits[0] is None else Expiry(*limits)
