"""What is known, as tables to read: which columns, filters and order each has; pure functions of a snapshot.

Arrow tables as HTTP answers: JSON without a bare NaN, or CSV.

The words and numbers that some parameters of lists are of; commands and HTTP take the same, without importing a
table.
"""

import csv
import io
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import reduce
from typing import Any, Final, Literal, get_args

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from starlette.responses import Response

from featurestore.snapshot import Snapshot
from pipeline.errors import BadInput
from rules.regions.model import State
from rules.view.policy import MODES

Status = Literal["observed", "predicted", "unknown", "shared_cause"]
Dominant = Literal["cpu", "memory", "network", "disk", "mixed"]
Outcome = Literal["patched", "unchanged", "left_alone"]

#: By the name of the parameter.
ENUM_PARAMETERS: Final[Mapping[str, tuple[str, ...]]] = {
    "status": get_args(Status),
    "dominant": get_args(Dominant),
    "mode": MODES,
    "outcome": get_args(Outcome),
    "state": tuple(state.value for state in State),
}

#: From what to what a parameter goes that says the least of a column.
MINIMUM_PARAMETERS: Final[Mapping[str, tuple[float, float]]] = {
    "min_slowdown": (-1.0, math.inf),
    "min_probability": (0.0, 1.0),
}


def parse_minimum(name: str, text: str) -> float:
    """Read the number that the parameter of this *name* is given as; raises `BadInput` naming it."""
    lowest, highest = MINIMUM_PARAMETERS[name]
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not (math.isfinite(value) and lowest <= value <= highest):
        limits = f"of at least {lowest:g}" if math.isinf(highest) else f"from {lowest:g} to {highest:g}"
        raise BadInput(f"{name}: {text!r:.60} is not a number {limits}")
    return value


def unique_parameters(given: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the parameters of a query by their names; raises `BadInput` for one that stands twice."""
    found: dict[str, str] = {}
    for name, value in given:
        if name in found:
            raise BadInput(f"{name:.60}: stands twice")
        found[name] = value
    return found


def check_parameters(given: Mapping[str, object], known: Collection[str], *others: str) -> None:
    """Raise `BadInput` for a parameter that is none of *known* or *others*, or whose word is none of its `WORDS`."""
    for name, value in given.items():
        if name not in known and name not in others:
            raise BadInput(f"{name}: no such parameter; there are {', '.join((*known, *others)) or 'none'}")
        words = ENUM_PARAMETERS.get(name)
        if words is not None and value not in words:
            raise BadInput(f"{name}: {value!r:.60} is not one of {', '.join(words)}")


@dataclass(frozen=True, slots=True)
class TableSpec:
    """One readable table of the snapshot.

    *filters* maps a query parameter to the column that must equal it, *least* one to the column that must be as much;
    *assumed* holds the filters that apply where
    none is given; *more* are columns that the command line shows when it is asked for them.
    """

    table: str
    summary: str
    columns: tuple[str, ...]
    filters: Mapping[str, str]
    order: tuple[tuple[str, str], ...]
    default_filters: Mapping[str, str] = field(default_factory=dict)
    wide_columns: tuple[str, ...] = ()
    minimum_filters: Mapping[str, str] = field(default_factory=dict)


#: By the name in the path; the columns stand in the order of the CSV, the cluster last.
TABLE_SPECS: Mapping[str, TableSpec] = {
    "functions": TableSpec(
        "functions",
        "Profiles of functions: what they use, how much of each, how fast they answer",
        (
            *("function", "dominant", "cpu", "memory", "network", "disk", "source"),
            *("activations", "p50_ms", "p95_ms", "cluster"),
        ),
        {"cluster": "cluster", "function": "function", "node_type": "node_type", "dominant": "dominant"},
        (("cluster", "ascending"), ("function", "ascending")),
        {"node_type": ""},
        (
            *("node_type", "cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s"),
            *("cpu_seconds_per_run", "memory_bytes_p95", "network_bytes_per_run", "disk_bytes_per_run"),
        ),
    ),
    "interference": TableSpec(
        "pairs",
        "Which function is slowed down by which: .25 = 25 % longer beside one always-running aggressor",
        (
            *("victim", "aggressor", "node_type", "status", "slowdown", "low", "high", "probability"),
            *("effective_overlaps", "activations", "window_start", "window_end", "cluster"),
        ),
        {
            "cluster": "cluster",
            "victim": "victim",
            "aggressor": "aggressor",
            "node_type": "node_type",
            "status": "status",
        },
        (("cluster", "ascending"), ("slowdown", "descending"), ("victim", "ascending"), ("aggressor", "ascending")),
        minimum_filters={"min_slowdown": "slowdown", "min_probability": "probability"},
    ),
    "regions": TableSpec(
        "regions",
        "Consistent regions of stream jobs: state, sequence ids, and how long drains and resets take",
        (
            *("stream_job", "region", "trigger", "state", "healthy", "current_seq_id", "last_completed_seq_id"),
            *("reset_attempts", "max_reset_attempts", "average_drain_ms", "average_reset_ms", "last_consistent_at"),
            *("last_reset_at", "last_completed_drain", "last_completed_reset", "pes", "seen", "namespace", "cluster"),
        ),
        {"cluster": "cluster", "namespace": "namespace", "stream_job": "stream_job", "state": "state"},
        (
            ("cluster", "ascending"),
            ("namespace", "ascending"),
            ("stream_job", "ascending"),
            ("region", "ascending"),
        ),
    ),
    "nodes": TableSpec(
        "nodes",
        "Nodes with their allocatable resources and last known use",
        (
            *("node", "node_type", "ready", "schedulable", "cpu_cores", "memory_bytes", "pods", "gpu_count"),
            *("gpu_model", "disk_type", "network_bytes_per_s", "cpu_used_cores", "memory_used_bytes", "used_at"),
            "cluster",
        ),
        {"cluster": "cluster", "node": "node", "node_type": "node_type"},
        (("cluster", "ascending"), ("node", "ascending")),
    ),
}


def select_rows(known: TableSpec, snapshot: Snapshot, given: Mapping[str, str], *, wide: bool = False) -> pa.Table:
    """Return the rows that match *given* filters, ordered; raises `BadInput` naming a wrong filter.

    *wide* adds the columns that are more than usual before the last one, the cluster.
    """
    check_parameters(given, (*known.filters, *known.minimum_filters), "format", "limit", "offset")
    wanted = {**known.default_filters, **given}
    table = snapshot[known.table]

    def matching(name: str) -> pa.ChunkedArray:
        if name in known.minimum_filters:  # what is not known, or not finite, is not as much
            return pc.fill_null(
                pc.greater_equal(table[known.minimum_filters[name]], parse_minimum(name, wanted[name])), False
            )
        return pc.equal(pc.fill_null(table[known.filters[name]].cast(pa.string()), ""), wanted[name])

    if wanted:
        table = table.filter(reduce(pc.and_, map(matching, wanted)))
    *first, cluster = known.columns
    table = table.select([*first, *(known.wide_columns if wide else ()), cluster])
    # Arrow sorts no dictionaries.
    plain = [
        pa.field(field.name, pa.string()) if pa.types.is_dictionary(field.type) else field for field in table.schema
    ]
    return table.cast(pa.schema(plain)).sort_by(list(known.order))


#: Rows of one answer where the caller names no limit, and at most.
DEFAULT_LIMIT, MAX_LIMIT = 1000, 100_000

FORMATS = ("json", "csv")

#: Query parameters of every table.
PAGING_PARAMETERS = ("format", "limit", "offset")


class Page(msgspec.Struct, frozen=True):
    """One page of rows; *total* counts all that match."""

    snapshot: str
    total: int
    items: list[dict[str, Any]]


def parse_paging(query: Mapping[str, str]) -> tuple[str, int, int]:
    """Read format, limit and offset; raises `BadInput` naming the parameter."""
    form = query.get("format", "json")
    if form not in FORMATS:
        raise BadInput(f"format: {form!r} is neither json nor csv")
    return form, parse_count(query, "limit", DEFAULT_LIMIT, MAX_LIMIT), parse_count(query, "offset", 0, None)


def parse_count(query: Mapping[str, str], name: str, default: int, most: int | None) -> int:
    """Read a whole number from 0 to *most*; raises `BadInput` naming the parameter."""
    text = query.get(name)
    if text is None:
        return default
    if not text.isascii() or not text.isdigit() or len(text) > 18 or (most is not None and int(text) > most):
        limits = f"from 0 to {most}" if most is not None else "of at least 0 and at most 18 digits"
        raise BadInput(f"{name}: {text!r:.60} is not a whole number {limits}")
    return int(text)


def json_rows(table: pa.Table) -> list[dict[str, Any]]:
    """Return the rows of *table*; a number that is not finite is None, since JSON knows none."""
    found: list[dict[str, Any]] = table.to_pylist()
    for row in found:
        for name, value in row.items():
            if isinstance(value, float) and not math.isfinite(value):
                row[name] = None
    return found


def table_response(table: pa.Table, snapshot: str, query: Mapping[str, str]) -> Response:
    """Return one page of *table* in the form that *query* asks for."""
    form, limit, offset = parse_paging(query)
    found = json_rows(table.slice(offset, limit))
    if form == "csv":
        return Response(_csv(table.column_names, found), media_type="text/csv")
    return Response(msgspec.json.encode(Page(snapshot, table.num_rows, found)), media_type="application/json")


def _csv(columns: list[str], rows: list[dict[str, Any]]) -> str:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(columns)
    for row in rows:
        writer.writerow([_cell(row[column]) for column in columns])
    return text.getvalue()


def _cell(value: Any) -> Any:
    if value is None:
        return ""
    if isinstance(value, bool):
        return str(value).lower()
    return value.isoformat().replace("+00:00", "Z") if hasattr(value, "isoformat") else value
