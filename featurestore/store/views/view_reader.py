"""Read the views for analysts as Arrow tables, in short transactions."""

from collections.abc import Iterator
from datetime import datetime
from functools import partial

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.features.load_age import MAX_LOAD_AGE
from featurestore.microseconds import EPOCH
from featurestore.store.engine.database import Store
from featurestore.store.engine.time_ranges import ALL_TIME
from featurestore.store.tables import arrivals
from featurestore.store.tables.queries import query_arrow
from featurestore.store.views.analyst_views import NO_REACH, SOURCES, VIEWS, list_parts
from featurestore.store.views.feature_views import COMPUTATIONS, find_context, read_neighbourhood
from pipeline.records import Period


def read_history(
    store: Store, name: str, cluster: str, span: Period, as_of: datetime | None = None
) -> Iterator[pa.Table]:
    """Yield the rows of one of the `HISTORIES` whose ``time`` lies in a range, in at least one part.

    With `as_of`, the rows are those that were known at that time, and have not expired (see `find_expiry`).
    """
    for part in list_parts(store, name, cluster, span):
        if name in COMPUTATIONS:
            yield COMPUTATIONS[name](store.read(partial(read_neighbourhood, cluster=cluster, span=part, as_of=as_of)))
            continue
        view = VIEWS[name]
        values = {"cluster": cluster, "since": part.since, "until": part.until}
        if as_of is not None:
            view = arrivals.select_known(view, SOURCES[name])
            values["as_of"] = as_of
        query = f"""
            FROM ({view}) WHERE cluster = $cluster AND "time" >= $since AND "time" < $until
            ORDER BY "time", COLUMNS(*)
        """
        yield store.read(partial(query_arrow, query=query, values=values))


def find_expiry(
    con: DuckDBPyConnection, name: str, cluster: str, span: Period, as_of: datetime
) -> arrivals.Expiry | None:
    """Find out whether `read_history` has lost rows or values since `as_of`. Call it after the read."""
    if name in COMPUTATIONS:  # The last activations may overlap later ones.
        last_end = find_context(con, cluster, span, as_of).until
        span = Period(span.since, max(span.until, last_end))
    return arrivals.find_expiry(con, cluster, SOURCES[name], span, as_of)


def read_known_nodes(con: DuckDBPyConnection, cluster: str, as_of: datetime) -> pa.Table | arrivals.Expiry:
    """Return the view ``nodes`` as it was known at a time, unless rows that it needs have expired.

    The usage comes from the last hour of the samples. Otherwise the result would depend on the oldest ones, which are
    the first to expire.
    """
    values = {"cluster": cluster, "as_of": as_of}
    query = """SELECT max("at") FROM usage WHERE cluster = $cluster AND scope = 'node'"""
    [[last_sample]] = con.execute(arrivals.select_known(query, ["usage"]), values).fetchall()
    recent = ALL_TIME if last_sample is None else Period(last_sample - MAX_LOAD_AGE, ALL_TIME.until)
    expiries = [
        expiry
        for table, span in (("node_specs", ALL_TIME), ("usage", recent))
        if (expiry := arrivals.find_expiry(con, cluster, {table: NO_REACH}, span, as_of))
    ]
    if expiries:
        return max(expiries, key=lambda expiry: expiry.known_until)
    query = f'WITH usage AS (FROM usage WHERE "at" >= $since) FROM ({VIEWS["nodes"]}) WHERE cluster = $cluster'
    return query_arrow(con, arrivals.select_known(query, SOURCES["nodes"]), values | {"since": recent.since})


def read_no_rows(store: Store, name: str) -> pa.Table:
    """Return an empty table with the columns of one of the `HISTORIES`."""
    [rows] = read_history(store, name, "", Period(EPOCH, EPOCH))
    return rows


def read_latest(store: Store, name: str, cluster: str) -> pa.Table:
    """Return a cluster's rows of a view that is not one of the `HISTORIES`."""
    return store.read(partial(query_arrow, query=f"FROM ({VIEWS[name]}) WHERE cluster = ?", values=[cluster]))
