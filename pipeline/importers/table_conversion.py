"""Validation and conversion of imported CSV and Parquet files to the schemas in `pipeline.schemas`.

Error messages name the file, the line (CSV) or row (Parquet), and the column.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from pipeline.errors import BadInput
from pipeline.hive_partitions import parse_partition
from pipeline.importers.table_reader import Bools, RawTable, is_string_type, read_table
from pipeline.objects.workloads import group_run_names
from pipeline.schemas import ACTIVATIONS, IMPORTED_UID_PREFIX, PLACEMENTS, PROFILES, make_schema

#: A validated table, and the names of the file's columns that were ignored.
ImportedTable = tuple[pa.Table, tuple[str, ...]]

_TIME = pa.timestamp("us", tz="UTC")
_RFC3339 = r"^\d{4}-\d{2}-\d{2}[Tt ]\d{2}:\d{2}:\d{2}(\.\d+)?([Zz]|[+-]\d{2}:?\d{2})$"
_NUMBER = r"^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$"
_NUMBER_OR_SPECIAL = rf"(?i){_NUMBER}|^[+-]?(nan|inf|infinity)$"
#: Ways in which exports spell a missing value.
_MISSING_VALUES = pa.array(["NA", "N/A", "NULL", "null", "None", "\\N"])
#: Bytes scanned at a time, chosen to fit in the CPU cache.
_SCAN_CHUNK_BYTES = 1 << 18
#: Control characters are rejected because they could inject terminal escape sequences.
_CONTROL_CHARACTERS = r"[\x00-\x1f\x7f-\x{9f}]"
#: Years 1 to 9999, in milliseconds since the epoch.
_MIN_EPOCH_MS = -62_135_596_800_000
_MAX_EPOCH_MS = 253_402_300_799_999
_UNITS_PER_SECOND = {"s": 1, "ms": 1000, "us": 1_000_000}


def read_activations(file: Path) -> ImportedTable:
    """Read a file of activations.

    The columns activation_id, function, start and end are required, but an end may be empty. Times are epoch
    milliseconds or RFC 3339. A missing status means success, and the kind ``sequence`` marks a composite. Without a
    node column, the node is taken from a ``node=...`` directory in the path, as written by an export.

    Returns:
        A table with the schema `pipeline.schemas.ACTIVATIONS`, and the names of the ignored columns.

    Raises:
        BadInput: For the first invalid row.
    """
    raw = add_partition_node(read_table(file, required=("activation_id", "function", "start", "end")))
    # An export says which nodes came from invoker logs. Once imported, they count like any other recorded node.
    ignored = tuple(name for name in unknown_columns(raw, ACTIVATIONS) if name != "logged")
    return raw.convert(convert_activations), ignored


def convert_activations(raw: RawTable) -> pa.Table:
    """Convert a table to `ACTIVATIONS`, or raise `RowError`."""
    columns = {field.name: convert_column(raw, field) for field in ACTIVATIONS}
    require_values(raw, columns, ("activation_id", "function", "start"))
    raw.reject_rows("end", _to_mask(pc.less(columns["end"], columns["start"]), False), "is before the start")
    for name in ("duration_ms", "init_ms"):
        raw.reject_rows(name, _to_mask(pc.less(columns[name], 0.0), False), "is negative")
    columns["status_code"] = pc.fill_null(columns["status_code"], 0)
    columns["kind"] = pc.fill_null(columns["kind"], "")
    sequence = pc.equal(columns["kind"], "sequence")
    columns["composite"] = pc.or_(pc.fill_null(columns["composite"], False), sequence)
    for name in ("version", "caused_by"):
        columns[name] = pc.fill_null(columns[name], "")
    return pa.table(columns).cast(ACTIVATIONS)


#: The columns of a file of pod placements.
PLACEMENT_FILE = make_schema(
    pod=pa.string(),
    node=pa.string(),
    workload=pa.string(),
    start=_TIME,
    end=_TIME,
    node_type=pa.string(),
    trial_enrolment=pa.string(),
)


def read_placements(file: Path) -> ImportedTable:
    """Read a file that says on which node each pod ran and when. An empty end means that the pod is still running.

    Returns:
        A table with the schema `PLACEMENT_FILE`, and the names of the ignored columns.

    Raises:
        BadInput: For the first invalid row.
    """
    raw = read_table(file, required=("pod", "node", "workload", "start"))
    return raw.convert(_convert_placements), unknown_columns(raw, PLACEMENT_FILE)


def _convert_placements(raw: RawTable) -> pa.Table:
    columns = {field.name: convert_column(raw, field) for field in PLACEMENT_FILE}
    require_values(raw, columns, ("pod", "node", "workload", "start"))
    raw.reject_rows("end", _to_mask(pc.less(columns["end"], columns["start"]), False), "is before the start")
    columns["workload"] = group_workloads(columns["workload"])
    return pa.table(columns).cast(PLACEMENT_FILE)


def group_workloads(names: pa.ChunkedArray) -> pa.ChunkedArray:
    """Give all runs of a workload the same name, such as ``ci/job/build`` for ``ci/job/build-x7k2p``."""
    distinct = pc.unique(names)
    return pc.take(pa.array(map(group_run_names, distinct.to_pylist()), pa.string()), pc.index_in(names, distinct))


def to_placement_rows(rows: pa.Table, at: datetime) -> pa.Table:
    """Convert a `PLACEMENT_FILE` table to the schema `pipeline.schemas.PLACEMENTS`, as if it was listed at `at`.

    A placement is identified by the pod's name and its start, because a StatefulSet reuses pod names.
    """
    start_text = rows["start"].cast(pa.int64()).cast(pa.string())
    constants = {"namespace": "", "at": at, "named": False, "labels": "{}"}
    columns = {
        **{name: pa.repeat(value, rows.num_rows) for name, value in constants.items()},
        **{name: rows[name] for name in ("pod", "node", "workload")},
        "uid": pc.binary_join_element_wise(IMPORTED_UID_PREFIX, rows["pod"], "@", start_text, ""),
        "started": rows["start"],
        "ended": rows["end"],
        "decision": rows["trial_enrolment"],  # An enrolment has the ID of the first decision about its pod.
        "phase": pc.if_else(pc.is_null(rows["end"]), "Running", "Succeeded"),
    }
    return pa.table({name: columns.get(name, pa.nulls(rows.num_rows)) for name in PLACEMENTS.names}).cast(PLACEMENTS)


def read_profiles(file: Path) -> ImportedTable:
    """Read a CSV or Parquet file in which users declare the resource usage of their functions.

    Returns:
        A table with the schema `pipeline.schemas.PROFILES`, and the names of the ignored columns.

    Raises:
        BadInput: For the first invalid row, or if the file has no resource usage column.
    """
    raw = read_table(file, required=("function",))
    amounts = [field.name for field in PROFILES if pa.types.is_floating(field.type)]
    if not set(amounts) & set(raw.table.column_names):
        raise BadInput(f"{file}: no resource usage column; add at least one of {', '.join(amounts)}")
    return raw.convert(_convert_profiles), unknown_columns(raw, PROFILES)


def _convert_profiles(raw: RawTable) -> pa.Table:
    columns = {field.name: convert_column(raw, field) for field in PROFILES}
    raw.reject_rows("function", _null_mask(columns["function"]), "missing")
    for field in PROFILES:
        if pa.types.is_floating(field.type):
            raw.reject_rows(field.name, _to_mask(pc.less(columns[field.name], 0.0), False), "is negative")
    columns["node_type"] = pc.fill_null(columns["node_type"], "")
    return pa.table(columns).cast(PROFILES)


def unknown_columns(raw: RawTable, schema: pa.Schema) -> tuple[str, ...]:
    """Return the names of a file's columns that are not in the schema."""
    return tuple(name for name in raw.table.column_names if name not in schema.names)


def add_partition_node(raw: RawTable) -> RawTable:
    """Add a missing node column from a ``node=...`` directory in the file's path, as written by an export."""
    if "node" in raw.table.column_names or (node := parse_partition(raw.file, "node")) is None:
        return raw
    return replace(raw, table=raw.table.append_column("node", pa.repeat(node, raw.table.num_rows)))


def convert_column(raw: RawTable, field: pa.Field) -> pa.ChunkedArray | pa.Array:
    """Convert a column to the field's type. A missing column is all nulls. Raises `RowError` for invalid values."""
    return _CONVERTERS[str(field.type)](raw, field.name)


def convert_measurement(raw: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    """Convert a column of numbers that may be NaN, infinite or spelled as missing. Raises `RowError` for text."""
    column = raw.column(name)
    if column is None:
        return pa.nulls(raw.table.num_rows, pa.float64())
    if is_string_type(column.type):
        with suppress(pa.ArrowInvalid):
            return column.cast(pa.float64())
        column = pc.if_else(pc.is_in(column, _MISSING_VALUES), pa.scalar(None, pa.string()), column)
        is_number = _to_mask(pc.match_substring_regex(column, _NUMBER_OR_SPECIAL), True)
        raw.reject_rows(name, ~is_number, "is not a number")
    return _cast(raw, name, column, pa.float64())


def require_values(raw: RawTable, columns: Mapping[str, pa.ChunkedArray | pa.Array], names: Iterable[str]) -> None:
    """Raise `RowError` for the first null in each of the named columns."""
    for name in names:
        raw.reject_rows(name, _null_mask(columns[name]), "missing")


def _string_column(raw: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    column = raw.column(name)
    if column is None:
        return pa.nulls(raw.table.num_rows, pa.string())
    values = _cast(raw, name, column, pa.string())
    if any(map(_may_contain_control_characters, values.chunks)):
        raw.reject_rows(
            name,
            _to_mask(pc.match_substring_regex(values, _CONTROL_CHARACTERS), False),
            "contains control characters",
        )
    return values


def _may_contain_control_characters(texts: pa.StringArray) -> bool:
    """Return False if the strings certainly contain no control characters, and True if they might.

    Scanning the raw bytes is about ten times faster than a regular expression.
    """
    _, _, content = texts.buffers()
    if content is None:
        return False
    data = np.frombuffer(content, np.uint8)
    # In UTF-8, the control characters from 0x80 to 0x9F begin with the byte 0xC2.
    parts = (data[first : first + _SCAN_CHUNK_BYTES] for first in range(0, len(data), _SCAN_CHUNK_BYTES))
    return any(bool(np.any((part < 0x20) | (part == 0x7F) | (part == 0xC2))) for part in parts)


def _cast(raw: RawTable, name: str, column: pa.ChunkedArray, kind: pa.DataType) -> pa.ChunkedArray:
    """Cast a column, allowing numbers to be rounded. Raise `BadInput` for an incompatible type."""
    text = pa.types.is_string(kind)
    try:
        return column.cast(kind, safe=text)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError):
        raise BadInput(
            f"{raw.file}: column {name}: {column.type} is not a {'string' if text else 'number'}"
        ) from None


def _float_column(raw: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    column = raw.column(name)
    if column is None:
        return pa.nulls(raw.table.num_rows, pa.float64())
    if is_string_type(column.type):
        raw.reject_rows(name, ~_to_mask(pc.match_substring_regex(column, _NUMBER), True), "is not a number")
    values = _cast(raw, name, column, pa.float64())
    raw.reject_rows(name, ~_to_mask(pc.is_finite(values), True), "is not finite")
    return values


def _integer_converter(kind: pa.DataType) -> Callable[[RawTable, str], pa.ChunkedArray | pa.Array]:
    limit = float(2 ** (kind.bit_width - 1))

    def convert(raw: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
        values = _float_column(raw, name)
        outside = pc.or_(pc.not_equal(values, pc.round(values)), pc.greater_equal(pc.abs(values), limit))
        raw.reject_rows(name, _to_mask(outside, False), "is not an integer in the supported range")
        return values.cast(kind)

    return convert


def _bool_column(raw: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    column = raw.column(name)
    if column is None:
        return pa.nulls(raw.table.num_rows, pa.bool_())
    if pa.types.is_boolean(column.type):
        return column
    text = pc.utf8_lower(_cast(raw, name, column, pa.string()))
    true = pa.array(["true", "1"])
    false = pa.array(["false", "0"])
    raw.reject_rows(name, _to_mask(pc.invert(pc.is_in(text, pc.unique(pa.concat_arrays([true, false])))), False)
               & ~_null_mask(text), "is neither true nor false")  # fmt: skip
    return pc.if_else(pc.is_null(text), pa.scalar(None, pa.bool_()), pc.is_in(text, true))


def _time_column(raw: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    """Parse epoch milliseconds or RFC 3339. A Parquet timestamp without a time zone is in UTC."""
    column = raw.column(name)
    if column is None:
        return pa.nulls(raw.table.num_rows, _TIME)
    if pa.types.is_timestamp(column.type):
        _check_year_range(raw, name, column)
        local = column if column.type.tz else column.cast(pa.timestamp(column.type.unit, tz="UTC"))
        return local.cast(_TIME, safe=False)
    if not is_string_type(column.type):
        return _from_epoch(raw, name, _float_column(raw, name))
    is_rfc3339 = _to_mask(pc.match_substring_regex(column, _RFC3339), False)
    is_number = _to_mask(pc.match_substring_regex(column, _NUMBER), False)
    raw.reject_rows(
        name,
        ~(is_rfc3339 | is_number | _null_mask(column)),
        "is neither epoch milliseconds nor RFC 3339 with a time zone",
    )
    epoch = pc.if_else(pa.array(is_number), column, pa.scalar(None, pa.string())).cast(pa.float64())
    times = _from_epoch(raw, name, epoch)
    if is_rfc3339.any():
        texts = pc.utf8_upper(pc.if_else(pa.array(is_rfc3339), column, pa.scalar(None, pa.string()))).to_pandas()
        parsed = pd.to_datetime(texts, format="ISO8601", utc=True, errors="coerce")
        raw.reject_rows(name, is_rfc3339 & parsed.isna().to_numpy(), "is not a valid time")
        times = pc.coalesce(times, pa.array(parsed.dt.as_unit("us"), _TIME))
        _check_year_range(raw, name, times)
    return times


def _check_year_range(raw: RawTable, name: str, times: pa.ChunkedArray | pa.Array) -> None:
    """Reject timestamps outside the range of `datetime`. Nanosecond timestamps are always inside it."""
    if times.type.unit == "ns":
        return
    second = _UNITS_PER_SECOND[times.type.unit]
    ticks = times.cast(pa.int64())
    outside = pc.or_(
        pc.less(ticks, _MIN_EPOCH_MS * second // 1000),
        pc.greater_equal(ticks, (_MAX_EPOCH_MS + 1) * second // 1000),
    )
    raw.reject_rows(name, _to_mask(outside, False), "is outside the years 1 to 9999")


def _from_epoch(raw: RawTable, name: str, milliseconds: pa.ChunkedArray | pa.Array) -> pa.ChunkedArray | pa.Array:
    outside = pc.or_(pc.less(milliseconds, float(_MIN_EPOCH_MS)), pc.greater(milliseconds, float(_MAX_EPOCH_MS)))
    raw.reject_rows(name, _to_mask(outside, False), "is outside the years 1 to 9999 as epoch milliseconds")
    return pc.round(pc.multiply(milliseconds, 1000.0)).cast(pa.int64()).cast(_TIME)


#: Converter for each Arrow type.
_CONVERTERS: Mapping[str, Callable[[RawTable, str], pa.ChunkedArray | pa.Array]] = {
    "string": _string_column,
    "double": _float_column,
    "int32": _integer_converter(pa.int32()),
    "int64": _integer_converter(pa.int64()),
    "bool": _bool_column,
    str(_TIME): _time_column,
}


def _null_mask(column: pa.ChunkedArray | pa.Array) -> Bools:
    return _to_mask(pc.is_null(column), False)


def _to_mask(column: pa.ChunkedArray | pa.Array, missing: bool) -> Bools:
    mask: Bools = np.asarray(pc.fill_null(column, missing))
    return mask
