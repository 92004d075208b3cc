"""CSV and Parquet files to the columns of `pipeline.schemas`, checked value by value, column by column.

An error is one line that names the file, the line (CSV) or row (Parquet) and the column.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.schemas import parse_partition
from pipeline.errors import BadInput
from pipeline.importers.reader import Bools, RawTable, is_string_type, read_table
from pipeline.schemas import ACTIVATIONS, PROFILES

#: A table with the columns of a schema, and the names of columns of a file that are not understood.
ImportedTable = tuple[pa.Table, tuple[str, ...]]

_TIME = pa.timestamp("us", tz="UTC")
_RFC3339 = r"^\d{4}-\d{2}-\d{2}[Tt ]\d{2}:\d{2}:\d{2}(\.\d+)?([Zz]|[+-]\d{2}:?\d{2})$"
_NUMBER = r"^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$"
#: So many bytes are looked at together, which stay in the cache.
_SCAN_CHUNK_BYTES = 1 << 18
#: A terminal would obey some of them.
_CONTROL_CHARACTERS = r"[\x00-\x1f\x7f-\x{9f}]"
#: Years 1 to 9999, in milliseconds since the epoch.
_MIN_EPOCH_MS, _MAX_EPOCH_MS = -62_135_596_800_000, 253_402_300_799_999
_COUNTED = "a number counts milliseconds since 1970"
_UNITS_PER_SECOND = {"s": 1, "ms": 1000, "us": 1_000_000}


def read_activations(file: Path) -> ImportedTable:
    """Read activations; return them (`pipeline.schemas.ACTIVATIONS`) and the names of columns not understood.

    Needed: activation_id, function, start; end where it is known. Times are epoch milliseconds or RFC 3339.
    A missing status is a success; kind ``sequence`` is a composite. Where no column names the node a
    directory of the file does, as in an export. Raises `BadInput` for the first row that is wrong.
    """
    given = read_table(file, required=("activation_id", "function", "start", "end"))
    if "node" not in given.table.column_names and (node := parse_partition(file, "node")) is not None:
        given = replace(given, table=given.table.append_column("node", pa.repeat(node, given.table.num_rows)))
    return given.convert(_convert_activations), _unknown_columns(given, ACTIVATIONS)


def _convert_activations(given: RawTable) -> pa.Table:
    columns = {field.name: _CONVERTERS[str(field.type)](given, field.name) for field in ACTIVATIONS}
    for name in ("activation_id", "function", "start"):
        given.reject_rows(name, _null_mask(columns[name]), "missing")
    given.reject_rows("end", _to_mask(pc.less(columns["end"], columns["start"]), False), "is before the start")
    for name in ("duration_ms", "init_ms"):
        given.reject_rows(name, _to_mask(pc.less(columns[name], 0.0), False), "is negative")
    columns["status_code"] = pc.fill_null(columns["status_code"], 0)
    columns["kind"] = pc.fill_null(columns["kind"], "")
    sequence = pc.equal(columns["kind"], "sequence")
    columns["composite"] = pc.or_(pc.fill_null(columns["composite"], False), sequence)
    for name in ("version", "caused_by"):
        columns[name] = pc.fill_null(columns[name], "")
    return pa.table(columns).cast(ACTIVATIONS)


def read_profiles(file: Path) -> ImportedTable:
    """Read declared profiles; return them (`pipeline.schemas.PROFILES`) and the names of columns not understood.

    Raises `BadInput` for the first row that is wrong, and where no column is an amount.
    """
    given = read_table(file, required=("function",))
    amounts = [field.name for field in PROFILES if pa.types.is_floating(field.type)]
    if not set(amounts) & set(given.table.column_names):
        raise BadInput(f"{file}: no column says what functions use: one of {', '.join(amounts)} is needed")
    return given.convert(_convert_profiles), _unknown_columns(given, PROFILES)


def _convert_profiles(given: RawTable) -> pa.Table:
    columns = {field.name: _CONVERTERS[str(field.type)](given, field.name) for field in PROFILES}
    given.reject_rows("function", _null_mask(columns["function"]), "missing")
    for field in PROFILES:
        if pa.types.is_floating(field.type):
            given.reject_rows(field.name, _to_mask(pc.less(columns[field.name], 0.0), False), "is negative")
    columns["node_type"] = pc.fill_null(columns["node_type"], "")
    return pa.table(columns).cast(PROFILES)


#: True slowdowns: .25 = 25 % longer beside one always-running aggressor.
SLOWDOWNS = pa.schema([("victim", pa.string()), ("aggressor", pa.string()), ("slowdown", pa.float64())])


def read_slowdowns(file: Path) -> pa.Table:
    """Read true slowdowns (`SLOWDOWNS`); a missing one is none, other columns are not looked at."""
    return read_table(file, required=tuple(SLOWDOWNS.names)).convert(_convert_slowdowns)


def _convert_slowdowns(given: RawTable) -> pa.Table:
    columns = {field.name: _CONVERTERS[str(field.type)](given, field.name) for field in SLOWDOWNS}
    for name in ("victim", "aggressor"):
        given.reject_rows(name, _null_mask(columns[name]), "missing")
    return pa.table(columns).cast(SLOWDOWNS)


def _unknown_columns(given: RawTable, schema: pa.Schema) -> tuple[str, ...]:
    return tuple(name for name in given.table.column_names if name not in schema.names)


def _string_column(given: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    column = given.column(name)
    if column is None:
        return pa.nulls(given.table.num_rows, pa.string())
    found = _cast(given, name, column, pa.string())
    if any(map(_may_contain_control_characters, found.chunks)):
        given.reject_rows(
            name, _to_mask(pc.match_substring_regex(found, _CONTROL_CHARACTERS), False), "holds control characters"
        )
    return found


def _may_contain_control_characters(texts: pa.StringArray) -> bool:
    """Whether there may be control characters in *texts*: a look at bytes is ten times as fast."""
    _, _, content = texts.buffers()
    if content is None:
        return False
    held = np.frombuffer(content, np.uint8)
    # In UTF-8 those from 0x80 on begin with C2.
    parts = (held[first : first + _SCAN_CHUNK_BYTES] for first in range(0, len(held), _SCAN_CHUNK_BYTES))
    return any(bool(np.any((part < 0x20) | (part == 0x7F) | (part == 0xC2))) for part in parts)


def _cast(given: RawTable, name: str, column: pa.ChunkedArray, kind: pa.DataType) -> pa.ChunkedArray:
    """Return *column* as *kind*, a number as the nearest there is; refuse lists, bytes that are no text and such."""
    text = pa.types.is_string(kind)
    try:
        return column.cast(kind, safe=text)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError):
        raise BadInput(f"{given.file}: column {name}: {column.type} is no {'text' if text else 'number'}") from None


def _float_column(given: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    column = given.column(name)
    if column is None:
        return pa.nulls(given.table.num_rows, pa.float64())
    if is_string_type(column.type):
        given.reject_rows(name, ~_to_mask(pc.match_substring_regex(column, _NUMBER), True), "is no number")
    found = _cast(given, name, column, pa.float64())
    given.reject_rows(name, ~_to_mask(pc.is_finite(found), True), "is not finite")
    return found


def _integer_converter(kind: pa.DataType) -> Callable[[RawTable, str], pa.ChunkedArray | pa.Array]:
    beyond = float(2 ** (kind.bit_width - 1))

    def convert(given: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
        found = _float_column(given, name)
        outside = pc.or_(pc.not_equal(found, pc.round(found)), pc.greater_equal(pc.abs(found), beyond))
        given.reject_rows(name, _to_mask(outside, False), "is no whole number in range")
        return found.cast(kind)

    return convert


def _bool_column(given: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    column = given.column(name)
    if column is None:
        return pa.nulls(given.table.num_rows, pa.bool_())
    if pa.types.is_boolean(column.type):
        return column
    text = pc.utf8_lower(_cast(given, name, column, pa.string()))
    true, false = pa.array(["true", "1"]), pa.array(["false", "0"])
    given.reject_rows(name, _to_mask(pc.invert(pc.is_in(text, pc.unique(pa.concat_arrays([true, false])))), False)
               & ~_null_mask(text), "is neither true nor false")  # fmt: skip
    return pc.if_else(pc.is_null(text), pa.scalar(None, pa.bool_()), pc.is_in(text, true))


def _time_column(given: RawTable, name: str) -> pa.ChunkedArray | pa.Array:
    """Read epoch milliseconds or RFC 3339; a Parquet timestamp without a zone is in UTC."""
    column = given.column(name)
    if column is None:
        return pa.nulls(given.table.num_rows, _TIME)
    if pa.types.is_timestamp(column.type):
        _check_year_range(given, name, column)
        local = column if column.type.tz else column.cast(pa.timestamp(column.type.unit, tz="UTC"))
        return local.cast(_TIME, safe=False)
    if not is_string_type(column.type):
        return _from_epoch(given, name, _float_column(given, name))
    written = _to_mask(pc.match_substring_regex(column, _RFC3339), False)
    counted = _to_mask(pc.match_substring_regex(column, _NUMBER), False)
    given.reject_rows(
        name, ~(written | counted | _null_mask(column)), "is neither epoch milliseconds nor RFC 3339 with a time zone"
    )
    epoch = pc.if_else(pa.array(counted), column, pa.scalar(None, pa.string())).cast(pa.float64())
    found = _from_epoch(given, name, epoch)
    if written.any():
        texts = pc.utf8_upper(pc.if_else(pa.array(written), column, pa.scalar(None, pa.string()))).to_pandas()
        parsed = pd.to_datetime(texts, format="ISO8601", utc=True, errors="coerce")
        given.reject_rows(name, written & parsed.isna().to_numpy(), "is no time")
        found = pc.coalesce(found, pa.array(parsed.dt.as_unit("us"), _TIME))
        _check_year_range(given, name, found)
    return found


def _check_year_range(given: RawTable, name: str, times: pa.ChunkedArray | pa.Array) -> None:
    """Refuse timestamps that a datetime does not hold; those in nanoseconds all are within its years."""
    if times.type.unit == "ns":
        return
    second, counted = _UNITS_PER_SECOND[times.type.unit], times.cast(pa.int64())
    outside = pc.or_(
        pc.less(counted, _MIN_EPOCH_MS * second // 1000),
        pc.greater_equal(counted, (_MAX_EPOCH_MS + 1) * second // 1000),
    )
    given.reject_rows(name, _to_mask(outside, False), "is outside the years 1 to 9999")


def _from_epoch(given: RawTable, name: str, milliseconds: pa.ChunkedArray | pa.Array) -> pa.ChunkedArray | pa.Array:
    outside = pc.or_(pc.less(milliseconds, float(_MIN_EPOCH_MS)), pc.greater(milliseconds, float(_MAX_EPOCH_MS)))
    given.reject_rows(name, _to_mask(outside, False), "is outside the years 1 to 9999 as epoch milliseconds")
    return pc.round(pc.multiply(milliseconds, 1000.0)).cast(pa.int64()).cast(_TIME)


#: How a column of each type is read.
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
    found: Bools = np.asarray(pc.fill_null(column, missing))
    return found
