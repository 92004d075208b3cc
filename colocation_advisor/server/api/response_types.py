"""Types that describe, in the OpenAPI document, the responses that are built from Arrow tables."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any, Final

import msgspec
import pyarrow as pa

from colocation_advisor.report.tables import DECISION_SCHEMA, TABLE_SPECS, TableSpec, select_rows
from featurestore.records.actions import Action
from featurestore.snapshot import NEVER, empty_snapshot

#: The columns that a time range adds to a table, and by table the columns of the hourly loss that identify a row.
LOSS_COLUMNS: Final = ("request_s", "wait_s")
LOSS_KEYS: Final = {
    "workloads": {"workload": "victim"},
    "functions": {"function": "victim"},
    "interference": {"victim": "victim", "aggressor": "aggressor"},
}
_PYTHON_TYPES: Final = (
    (pa.types.is_boolean, bool),
    (pa.types.is_integer, int),
    (pa.types.is_floating, float),
    (pa.types.is_timestamp, datetime),
)


class Overlaps(msgspec.Struct):
    """How often the victim met the aggressor. `runs` counts all its activations."""

    effective_overlaps: float
    activations: int
    runs: int | None
    node_types: dict[str, int]
    nodes: list[dict[str, Any]]


class OwnEstimate(msgspec.Struct):
    """The slowdown and standard error from the data of one pair of functions alone."""

    slowdown: float | None
    error: float | None
    widened: float | None
    beyond_chance: bool | None


class PlaceboTest(msgspec.Struct):
    """The effect of the aggressor's activations on other nodes, which should be zero."""

    effect: float
    error: float
    meaning: str


def _define_row(name: str, columns: Iterable[pa.Field], optional: Iterable[str] = ()) -> Any:
    fields: list[tuple[str, Any]] = []
    for column in columns:
        python_type = next((kind for matches, kind in _PYTHON_TYPES if matches(column.type)), str)
        fields.append((column.name, python_type | None))
    return msgspec.defstruct(
        f"{name}Row", [*fields, *((column, float | None, None) for column in optional)], kw_only=True
    )


def _define_table_row(name: str, spec: TableSpec) -> Any:
    optional = LOSS_COLUMNS if name in LOSS_KEYS else ()
    return _define_row(name.capitalize(), select_rows(spec, empty_snapshot(NEVER), {}).schema, optional)


def _define_page(row: Any) -> Any:
    fields = [("snapshot", str), ("total", int), ("items", list[row])]
    description = "One page of rows. `total` counts the matching rows on all pages."
    return msgspec.defstruct(f"{row.__name__.removesuffix('Row')}Page", fields, namespace={"__doc__": description})


_ROWS: Final = {name: _define_table_row(name, spec) for name, spec in TABLE_SPECS.items()}
_DECISION_ROW: Final = _define_row("Decisions", DECISION_SCHEMA)
_EXPLANATION_FIELDS: Final[list[Any]] = [
    ("summary", str),
    ("meaning", str),
    ("model", dict[str, Any]),
    ("evidence", Overlaps),
    ("estimate", OwnEstimate),
    ("covariates", dict[str, float]),
    ("placebo", PlaceboTest | None),
    ("baseline_ms", dict[str, float]),
    ("other_direction", _ROWS["interference"] | None),
    ("missing", list[str]),
    ("plan", list[Action]),
    ("advice", list[str]),
    ("windows", dict[str, Any], {}),
]

TABLE_PAGES: Final = {name: _define_page(row) for name, row in _ROWS.items()}
DECISIONS_PAGE: Final = _define_page(_DECISION_ROW)
DECISION: Final = msgspec.defstruct(
    "Decision",
    [("document", dict[str, Any])],
    bases=(_DECISION_ROW,),
    namespace={
        "__doc__": "A decision. `document` is its Recommendation, or empty if its namespace exceeded its quota."
    },
)
EVIDENCE_PAGE: Final = _define_page(
    msgspec.defstruct("Explanation", _EXPLANATION_FIELDS, bases=(_ROWS["interference"],))
)
