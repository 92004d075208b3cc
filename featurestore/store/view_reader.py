"""Read the views for analysts as Arrow tables, in short transactions."""

from collections.abc import Iterator
from datetime import datetime
from functools import partial

import pyarrow as pa

from featurestore.microseconds import EPOCH
from featurestore.store.analyst_views import HISTORIES, VIEWS, list_parts, select_part
from featurestore.store.database import Store
from featurestore.store.feature_views import COMPUTATIONS, read_neighbourhood
from featurestore.store.queries import query_arrow
from pipeline.records import Period


def read_history(
    store: Store, name: str, cluster: str, span: Period, as_of: datetime | None = None
) -> Iterator[pa.Table]:
    """Yield the rows of one of the `HISTORIES` whose ``time`` lies in a range, in at least one part.

    With `as_of`, the rows are those that were known at that time.
    """
    for part in list_parts(store, name, cluster, span):
        if name in COMPUTATIONS:
            yield COMPUTATIONS[name](store.read(partial(read_neighbourhood, cluster=cluster, span=part, as_of=as_of)))
            continue
        query = select_part(name)
        values = [cluster, part.since, part.until]
        if as_of is not None:
            query += f" AND {HISTORIES[name].known_from} <= ?"
            values.append(as_of)
        yield store.read(partial(query_arrow, query=f'{query} ORDER BY "time", COLUMNS(*)', values=values))


def read_no_rows(store: Store, name: str) -> pa.Table:
    """Return an empty table with the columns of one of the `HISTORIES`."""
    [rows] = read_history(store, name, "", Period(EPOCH, EPOCH))
    return rows


def read_latest(store: Store, name: str, cluster: str) -> pa.Table:
    """Return a cluster's rows of a view that is not one of the `HISTORIES`."""
    return store.read(partial(query_arrow, query=f"FROM ({VIEWS[name]}) WHERE cluster = ?", values=[cluster]))
