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
from pipeline.importers import value_spellings
from pipeline.importers.table_reader import Bools, RawTable, is_string_type, read_table
from pipeline.objects.workloads import group_run_names
from pipeline.schemas import ACTIVATIONS, IMPORTED_UID_PREFIX, INTERFERENCE_CLASSES, PLACEMENTS, PROFILES, make_schema

#: A validated table, and the names of the file's columns that were ignored.
ImportedTable = tuple[pa.Table, tuple[str, ...]]

_TIME = pa.timestamp("us", tz="UTC")
_NUMBER = r"^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$"
#: A time in exponent notation needs nine digits to tell minutes apart. Spreadsheets keep six, as in 1.7676E+12.
_ROUNDED_TIME = r"^\d([.,]\d{0,7})?[eE]\+?\d+$"
#: The years 2000 to 2099 in seconds since the epoch. In no two units do these years overlap.
EPOCH_SECONDS = (946_684_800, 4_102_444_800)
#: The same years as a spreadsheet counts days, and as the digits of YYYYMMDDhhmmss.
_SPREADSHEET_DAYS = (36_526, 73_051)
_COMPACT_DATES = (2.0e13, 2.1e13)
_TIME_ADVICE = "write times as 2026-01-05T09:00:00Z or 2026-01-05 10:00:00+01:00, or as epoch milliseconds"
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

    The columns activation_id, function, start and end are required, but an end may be empty. A missing status
    means success, and the kind ``sequence`` marks a composite. Without a node column, the node is taken from a
    ``node=...`` directory in the path, as written by an export.

    Returns:
        A table with the schema `pipeline.schemas.ACTIVATIONS`, and the names of the ignored columns.

    Raises:
        BadInput: For the first invalid row.
    """
    raw = add_partition_node(read_table(file, ACTIVATIONS, required=("activation_id", "function", "start", "end")))
    # An export says which nodes came from invoker logs. Once imported, they count like any other recorded node.
    ignored = tuple(name for name in unknown_columns(raw, ACTIVATIONS) if name != "logged")
    return raw.convert(convert_activations), ignored


def convert_activations(raw: RawTable) -> pa.Table:
    """Convert a table to `ACTIVATIONS`, or raise `RowError`."""
    columns = {field.name: convert_column(raw, field) for field in ACTIVATIONS}
    require_values(raw, columns, ("activation_id", "function", "start"))
    raw.reject_rows("end", _to_mask(pc.less(columns["end"], columns["start"]), False), "is before the start")
    if raw.is_csv:
        is_rounded = _matches(columns["activation_id"], r"^\d[.,]\d+E\+\d+$")
        raw.reject_rows("activation_id", is_rounded, "has lost digits in a spreadsheet; export the column as text")
    for name in ("duration_ms", "init_ms"):
        raw.reject_rows(name, _to_mask(pc.less(columns[name], 0.0), False), "is negative")
    columns["status_code"] = pc.fill_null(columns["status_code"], 0)
    columns["kind"] = pc.fill_null(columns["kind"], "")
    sequence = pc.equal(pc.ascii_lower(columns["kind"]), "sequence")
    columns["kind"] = pc.if_else(sequence, "sequence", columns["kind"])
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
    raw = read_table(file, PLACEMENT_FILE, required=("pod", "node", "workload", "start"))
    return raw.convert(_convert_placements), unknown_columns(raw, PLACEMENT_FILE)


def _convert_placements(raw: RawTable) -> pa.Table:
    columns = {field.name: convert_column(raw, field) for field in PLACEMENT_FILE}
    require_values(raw, columns, ("pod", "node", "workload", "start"))
    raw.reject_rows("end", _to_mask(pc.less(columns["end"], columns["start"]), False), "is before the start")
    columns["workload"] = group_workloads(columns["workload"])
    return pa.table(columns).cast(PLACEMENT_FILE)


def group_workloads(names: pa.ChunkedArray) -> pa.ChunkedArray:
    """Name workloads as the collectors do, such as ``ci/job/build`` for ``ci/Job/build-x7k2p``."""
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
    """Read a CSV or Parquet file in which users declare the resource usage or the class of their functions.

    Returns:
        A table with the schema `pipeline.schemas.PROFILES`, and the names of the ignored columns.

    Raises:
        BadInput: For the first invalid row, or if the file has no column for either.
    """
    raw = read_table(file, PROFILES, required=("function",))
    amounts = [field.name for field in PROFILES if pa.types.is_floating(field.type)]
    if not {*amounts, "interference_class"} & set(raw.table.column_names):
        raise BadInput(f"{file}: no resource usage column; add interference_class or one of {', '.join(amounts)}")
    return raw.convert(_convert_profiles), unknown_columns(raw, PROFILES)


def _convert_profiles(raw: RawTable) -> pa.Table:
    columns = {field.name: convert_column(raw, field) for field in PROFILES}
    require_values(raw, columns, ("function",))
    if raw.is_csv:
        is_total = _matches(columns["function"], "^(Grand )?(Total|TOTAL|Sum|SUM):?$")
        raw.reject_rows("function", is_total, "is a row of totals; remove it")
    for field in PROFILES:
        if pa.types.is_floating(field.type):
            raw.reject_rows(field.name, _to_mask(pc.less(columns[field.name], 0.0), False), "is negative")
    columns["node_type"] = pc.fill_null(columns["node_type"], "")
    columns["interference_class"] = _convert_classes(raw, columns["function"], columns["interference_class"])
    return pa.table(columns).cast(PROFILES)


def _convert_classes(raw: RawTable, functions: pa.ChunkedArray, texts: pa.ChunkedArray) -> pa.ChunkedArray:
    classes = pc.utf8_lower(texts)
    is_invalid = pc.and_(pc.is_valid(classes), pc.invert(pc.is_in(classes, pa.array(INTERFERENCE_CLASSES))))
    problem = f"is not one of {', '.join(INTERFERENCE_CLASSES)}"
    raw.reject_rows("interference_class", _to_mask(is_invalid, False), problem)
    labelled = pa.table({"function": functions, "class": classes}).drop_null()
    first = labelled["class"].take(pc.index_in(functions, labelled["function"]))
    is_conflict = _to_mask(pc.not_equal(classes, first), False)
    raw.reject_rows("interference_class", is_conflict, "differs from the class in an earlier row of this function")
    return classes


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
    column = raw.column(name, value_spellings.MISSING_NUMBER)
    if column is None:
        return pa.nulls(raw.table.num_rows, pa.float64())
    if not is_string_type(column.type):
        return _cast(raw, name, column, pa.float64())
    if raw.decimal_mark == ".":
        with suppress(pa.ArrowInvalid):
            return column.cast(pa.float64())
    if not raw.decimal_mark:
        problem = "could have decimals or thousands; save the file with decimal points and commas between the values"
        raw.reject_rows(name, _matches(column, value_spellings.AMBIGUOUS_NUMBER), problem)
    mark = raw.decimal_mark or "."
    is_number = _matches(column, value_spellings.number_pattern(mark)) | _null_mask(column)
    raw.reject_rows(name, ~is_number, f"is not a number like 12{mark}5; leave a missing value empty")
    return value_spellings.normalize_numbers(column, mark)


def require_values(raw: RawTable, columns: Mapping[str, pa.ChunkedArray | pa.Array], names: Iterable[str]) -> None:
    """Raise `RowError` for the first null in each of the named columns."""
    for name in names:
        raw.reject_rows(name, _null_mask(columns[name]), "missing")


def _string_column(raw: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    missing = value_spellings.MISSING_TEXT if name == "zone" else value_spellings.MISSING
    column = raw.column(name, missing if raw.is_csv else ())
    if column is None:
        return pa.nulls(raw.table.num_rows, pa.string())
    values = _cast(raw, name, column, pa.string())
    if any(map(_may_contain_control_characters, values.chunks)):
        raw.reject_rows(name, _matches(values, _CONTROL_CHARACTERS), "contains control characters")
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
    values = convert_measurement(raw, name)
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
    column = raw.column(name, value_spellings.MISSING_NUMBER)
    if column is None:
        return pa.nulls(raw.table.num_rows, pa.bool_())
    if pa.types.is_boolean(column.type):
        return column
    text = _cast(raw, name, column, pa.string())
    is_true = _matches(text, r"(?i)^(t|true|y|yes|1|1\.0)$")
    is_false = _matches(text, r"(?i)^(f|false|n|no|0|0\.0)$")
    raw.reject_rows(name, ~(is_true | is_false | _null_mask(text)), "is neither true nor false")
    return pa.array(is_true, mask=_null_mask(text))


def _time_column(raw: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    """Parse times that have a time zone, or that count from the epoch."""
    column = raw.column(name, value_spellings.MISSING_NUMBER)
    if column is None:
        return pa.nulls(raw.table.num_rows, _TIME)
    if pa.types.is_timestamp(column.type):
        _check_year_range(raw, name, column)
        if column.type.tz is None:
            raw.reject_rows(name, ~_null_mask(column), "has no time zone; store the column with one")
        return column.cast(_TIME, safe=False)
    if not is_string_type(column.type):
        if column.type == pa.float32():
            raw.reject_rows(name, ~_null_mask(column), "has lost digits as a 32-bit float; store it as an integer")
        return _from_epoch(raw, name, _float_column(raw, name))
    if _matches(column.drop_null()[:1], r"^\d+$").all():  # A cast is slow for each value that it rejects.
        with suppress(pa.ArrowInvalid):
            return _from_epoch(raw, name, column.cast(pa.int64()).cast(pa.float64(), safe=False))
    try:
        times = column.cast(_TIME)
    except pa.ArrowInvalid:
        times = _parse_times(raw, name, column)
    _check_year_range(raw, name, times)
    return times


def _parse_times(raw: RawTable, name: str, column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Parse a column that has unusual spellings of times, several kinds of them, or invalid values."""
    texts = value_spellings.normalize_times(column)
    numbers = value_spellings.normalize_epochs(column)
    is_zoned = _matches(texts, value_spellings.ZONED_TIME)
    is_number = _matches(numbers, _NUMBER)
    is_rounded = _matches(column, _ROUNDED_TIME)
    if not (_matches(column, r"^\d[.,]\d+[eE]") & ~is_rounded).any():  # Otherwise, only zeros were left out.
        raw.reject_rows(name, is_rounded, f"has lost digits; export it again, and {_TIME_ADVICE}")
    is_unread = ~(is_zoned | is_number | _null_mask(column))
    is_local = _matches(texts, rf"{value_spellings.LOCAL_TIME}$|^\d+[-./]\d+[-./]\d+(,? [\d:]+( ?[AP]M)?)?$")
    raw.reject_rows(name, is_unread & is_local, f"has no time zone; {_TIME_ADVICE}")
    raw.reject_rows(name, is_unread, f"is not a time; {_TIME_ADVICE}")
    parsed = pd.to_datetime(texts.to_pandas().where(is_zoned), format="ISO8601", utc=True, errors="coerce")
    raw.reject_rows(name, is_zoned & parsed.isna().to_numpy(), "is not a valid time")
    epoch = pc.if_else(pa.array(is_number), numbers, pa.scalar(None, pa.string())).cast(pa.float64())
    return pc.coalesce(_from_epoch(raw, name, epoch), pa.array(parsed.dt.as_unit("us"), _TIME))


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


def _from_epoch(raw: RawTable, name: str, column: pa.ChunkedArray | pa.Array) -> pa.Array:
    """Convert milliseconds since the epoch, or the unit from seconds to nanoseconds that gives this century."""
    values = np.asarray(column)
    is_missing = np.isnan(values)

    def is_within(limits: tuple[float, float], scale: float = 1.0) -> Bools:
        return (values >= limits[0] * scale) & (values < limits[1] * scale)

    is_serial = is_within(_SPREADSHEET_DAYS) & (values != np.floor(values))
    if not (is_within(_SPREADSHEET_DAYS) | is_missing).all():
        is_serial[:] = False
    raw.reject_rows(name, is_serial | is_within(_COMPACT_DATES), f"is a date without a time zone; {_TIME_ADVICE}")
    to_microseconds = np.full(len(values), 1e3)
    if not (values < EPOCH_SECONDS[0]).any():  # Otherwise, these may be milliseconds since the start of a trace.
        for units_per_second in (1.0, 1e6, 1e9):
            to_microseconds[is_within(EPOCH_SECONDS, units_per_second)] = 1e6 / units_per_second
    outside = (values < _MIN_EPOCH_MS) | (values > _MAX_EPOCH_MS * (1e3 / to_microseconds))
    raw.reject_rows(name, outside, "is outside the years 1 to 9999 as epoch milliseconds")
    microseconds = np.rint(np.nan_to_num(values) * to_microseconds).astype(np.int64)
    return pa.array(microseconds, mask=is_missing).cast(_TIME)


#: Converter for each Arrow type.
_CONVERTERS: Mapping[str, Callable[[RawTable, str], pa.ChunkedArray | pa.Array]] = {
    "string": _string_column,
    "double": _float_column,
    "int32": _integer_converter(pa.int32()),
    "int64": _integer_converter(pa.int64()),
    "bool": _bool_column,
    str(_TIME): _time_column,
}


def _matches(texts: pa.ChunkedArray | pa.Array, pattern: str) -> Bools:
    return _to_mask(pc.match_substring_regex(texts, pattern), False)


def _null_mask(column: pa.ChunkedArray | pa.Array) -> Bools:
    return _to_mask(pc.is_null(column), False)


def _to_mask(column: pa.ChunkedArray | pa.Array, missing: bool) -> Bools:
    mask: Bools = np.asarray(pc.fill_null(column, missing))
    return mask
