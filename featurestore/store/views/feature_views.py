"""The views of features that are computed when they are read, with the definitions that the training uses.

An activation's features depend on its neighbours, so each range is read with the activations around it.
"""

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore import microseconds
from featurestore.array_types import OPEN_END, Ids, Ints, Mask
from featurestore.arrow_conversion import from_floats, to_codes, to_mask, to_micros, unique_strings
from featurestore.features.activations import close_open_ends, find_cold_starts, measure_duration_ms
from featurestore.features.exposure import Exposure, sweep_exposure
from featurestore.features.load_age import MAX_LOAD_AGE
from featurestore.features.point_in_time import look_up_node_load
from featurestore.store.tables.arrivals import select_known
from featurestore.store.tables.queries import query_arrow
from featurestore.store.views.analyst_views import ACTIVATION_COLUMNS, SOURCES, VIEWS, select_activations
from pipeline.records import Period
from pipeline.schemas import TIME, make_schema

#: An open activation counts for a day at most.
_CONTEXT: Final = """
    SELECT least(min("start"), $since),
        coalesce(max(greatest("start", "end")) FILTER ("start" >= $since), $since)
    FROM activations WHERE cluster = $cluster AND "start" < $until
        AND ("start" >= $since OR NOT composite AND coalesce("end", "start" + INTERVAL 24 HOUR) >= $since)
"""

_TEXT: Final = pa.large_string()  # pandas would convert any other type, and there are millions of overlaps.
_OVERLAP_KEYS: Final = make_schema(cluster=_TEXT, time=TIME, activation_id=_TEXT, function=_TEXT, node=_TEXT)


class Neighbourhood(NamedTuple):
    """The stored rows from which the features of a range are computed.

    Attributes:
        activations: Those that started in the range or may overlap one that did, in order of their start.
        node_usage: The rows of that view that were the latest at some time in the range.
    """

    activations: pa.Table
    node_usage: pa.Table
    span: Period


def find_context(con: DuckDBPyConnection, cluster: str, span: Period, as_of: datetime | None) -> Period:
    """Return the earliest and the latest start of the activations that can overlap those of a range."""
    query = _CONTEXT
    values = {"cluster": cluster, "since": span.since, "until": span.until}
    if as_of is not None:
        query = select_known(query, ["activations"])
        values["as_of"] = as_of
    [bounds] = con.execute(query, values).fetchall()
    return Period(*bounds)


def read_neighbourhood(con: DuckDBPyConnection, cluster: str, span: Period, as_of: datetime | None) -> Neighbourhood:
    """Read a range of one cluster, as it was known at `as_of`, or else as it is now."""
    records = select_activations(f"{ACTIVATION_COLUMNS}, timeout_ms")
    samples = VIEWS["node_usage"]
    values: dict[str, object] = {"cluster": cluster}
    if as_of is not None:
        records = select_known(records, SOURCES["activations"])
        samples = select_known(samples, SOURCES["node_usage"])
        values["as_of"] = as_of
    context = find_context(con, cluster, span, as_of)
    activations = query_arrow(
        con,
        f"""
        FROM ({records}) WHERE cluster = $cluster AND "time" BETWEEN $first AND $last
            AND ("time" >= $since OR "end" >= $since OR "end" IS NULL)
        ORDER BY "time", activation_id
        """,
        values | {"since": span.since, "first": context.since, "last": context.until},
    )
    node_usage = query_arrow(
        con,
        f'FROM ({samples}) WHERE cluster = $cluster AND "time" BETWEEN $since AND $until',
        values | {"since": span.since - MAX_LOAD_AGE, "until": min(span.until, context.until)},
    )
    return Neighbourhood(activations, node_usage, span)


class _Intervals(NamedTuple):
    """The activations, and when each ran.

    Attributes:
        wanted: The positions of those that started in the range.
        is_measured: Whether an activation is wanted, and has an end and a node, so that its overlaps are known.
    """

    records: pa.Table
    start: Ints
    end: Ints
    node: Ids
    wanted: slice
    is_measured: Mask


def _find_intervals(rows: Neighbourhood) -> _Intervals:
    records = rows.activations
    start = to_micros(records["start"])
    recorded_end = to_micros(records["end"])
    node = to_codes(records["node"], unique_strings(records["node"]))
    node[to_mask(records["composite"])] = -1
    bounds = [microseconds.to_micros(time) for time in (rows.span.since, rows.span.until)]
    wanted = slice(*np.searchsorted(start, bounds))
    is_measured = np.zeros(len(start), bool)
    is_measured[wanted] = ((node >= 0) & (recorded_end != OPEN_END))[wanted]
    return _Intervals(records, start, close_open_ends(records, start, recorded_end), node, wanted, is_measured)


def _measure_overlaps(intervals: _Intervals, group: Ids, n_groups: int) -> tuple[Exposure, Ints]:
    """Return the exposure to each group of activations, and the activation to which each of its entries belongs."""
    placed = np.flatnonzero(intervals.node >= 0)
    exposure = sweep_exposure(
        intervals.node[placed], intervals.start[placed], intervals.end[placed], group[placed], functions=n_groups
    )
    return exposure, np.repeat(placed[exposure.rows], np.diff(exposure.indptr))


def compute_features(rows: Neighbourhood) -> pa.Table:
    """Return the rows of the view ``activation_features``."""
    intervals = _find_intervals(rows)
    n_records = len(intervals.start)
    exposure, activation = _measure_overlaps(intervals, np.zeros(n_records, np.int32), 1)
    co_runners = np.where(intervals.is_measured, np.bincount(activation, exposure.values, n_records), np.nan)

    records = intervals.records[intervals.wanted]
    start = intervals.start[intervals.wanted]
    columns = {name: records[name] for name in records.column_names if name != "timeout_ms"}
    columns["duration_ms"] = from_floats(measure_duration_ms(records, start, to_micros(records["end"])))
    columns["is_cold"] = find_cold_starts(records)
    columns["co_runners"] = from_floats(co_runners[intervals.wanted])
    return pa.table(columns | look_up_node_load(rows.node_usage, records["node"], start))


def compute_overlaps(rows: Neighbourhood) -> pa.Table:
    """Return the rows of the view ``activation_overlaps``."""
    intervals = _find_intervals(rows)
    records = intervals.records
    functions = unique_strings(records["function"])
    exposure, activation = _measure_overlaps(intervals, to_codes(records["function"], functions), len(functions))
    entries = np.flatnonzero(intervals.is_measured[activation])
    entries = entries[np.argsort(activation[entries], kind="stable")]
    overlaps = records.select(_OVERLAP_KEYS.names).cast(_OVERLAP_KEYS).take(activation[entries])
    overlaps = overlaps.append_column("neighbour", functions.cast(_TEXT).take(exposure.indices[entries]))
    return overlaps.append_column("overlap", pa.array(exposure.values[entries]))


COMPUTATIONS: Final[Mapping[str, Callable[[Neighbourhood], pa.Table]]] = {
    "activation_features": compute_features,
    "activation_overlaps": compute_overlaps,
}
