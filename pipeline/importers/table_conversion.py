"""Validation and conversion of imported CSV and Parquet files to the schemas in `pipeline.schemas`.

The readers raise `BadInput`, which names the file, the first invalid line (CSV) or row (Parquet), and the column.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from pipeline.errors import BadInput
from pipeline.hive_partitions import parse_partition
from pipeline.importers import value_spellings
from pipeline.importers.sanity_checks import ActivationSummary
from pipeline.importers.table_reader import Bools, RawTable, read_parts, read_table, require_columns
from pipeline.importers.table_spool import TableSpool
from pipeline.objects.workloads import group_run_names
from pipeline.schemas import (
    ACTIVATIONS,
    IMPORTED_UID_PREFIX,
    INTERFERENCE_CLASSES,
    PLACEMENTS,
    PROFILES,
    RUN_DETAILS,
    make_schema,
)

#: A validated table, and the names of the file's columns that were ignored.
ImportedTable = tuple[pa.Table, tuple[str, ...]]

#: A file of activations is validated in parts of about this many rows.
ROWS_PER_PART = 131_072

_TIME = pa.timestamp("us", tz="UTC")
#: A time in exponent notation needs nine digits to tell minutes apart. Spreadsheets keep six, as in 1.7676E+12.
_SHORT_EXPONENT = r"^\d([.,]\d{0,7})?[eE]\+?\d+$"
_SPREADSHEET_EXPONENT = r"^\d([.,]\d{0,5})?E\+\d+$"
#: The years 2000 to 2099 in seconds since the epoch. In no two units do these years overlap.
EPOCH_SECONDS = (946_684_800, 4_102_444_800)
#: The same years as a spreadsheet counts days, and as the digits of YYYYMMDDhhmmss.
_SPREADSHEET_DAYS = (36_526, 73_051)
_COMPACT_DATES = (2.0e13, 2.1e13)
_TIME_ADVICE = "write times as 2026-01-05T09:00:00Z or 2026-01-05 10:00:00+01:00, or as epoch milliseconds"
#: Control characters are rejected because they could inject terminal escape sequences.
_CONTROL_CHARACTERS = r"[\x00-\x1f\x7f-\x{9f}]"
#: Years 1 to 9999, in milliseconds since the epoch.
_MIN_EPOCH_MS = -62_135_596_800_000
_MAX_EPOCH_MS = 253_402_300_799_999
_OUT_OF_RANGE = "is outside the years 1 to 9999"


def read_activations(file: Path, spool: TableSpool) -> tuple[ActivationSummary, tuple[str, ...]]:
    """Add a file's activations to a spool. Return their summary, and the names of the columns that were ignored.

    The columns activation_id, function, start and end are required, but an end may be empty. A missing status
    means success, and the kind ``sequence`` marks a composite. Without a node column, the node is taken from a
    ``node=...`` directory in the path, as written by an export.
    """
    n_earlier = len(spool)
    relative_times = set[str]()
    while True:
        summary = ActivationSummary()
        for raw in read_parts(file, ACTIVATIONS, ("activation_id", "function", "start", "end"), ROWS_PER_PART):
            n_relative = len(relative_times)
            rows, ignored = _convert_part(add_partition_node(replace(raw, relative_times=relative_times)))
            if raw.first_row and len(relative_times) > n_relative:
                break  # The times of the earlier parts may have been read in another unit.
            summary.add(rows)
            spool.append(rows)
        else:
            return summary, ignored
        spool.truncate(n_earlier)


def _convert_part(raw: RawTable) -> ImportedTable:
    # An export says which nodes came from invoker logs. Once imported, they count like any other recorded node.
    ignored = tuple(name for name in unknown_columns(raw, ACTIVATIONS) if name != "logged")
    rows = raw.convert(convert_activations)
    # In another table, a column such as weight may mean anything.
    is_export = not raw.is_csv and set(RUN_DETAILS.names) <= set(ignored)
    for field in RUN_DETAILS:
        try:
            values = raw.table[field.name].cast(field.type) if is_export else pa.nulls(len(rows), field.type)
        except pa.ArrowException:
            raise BadInput(f"{raw.file}: column {field.name}: must have the type {field.type}") from None
        rows = rows.append_column(field, values)
    return rows, tuple(name for name in ignored if not (is_export and name in RUN_DETAILS.names))


def convert_activations(raw: RawTable) -> pa.Table:
    """Convert a table to `ACTIVATIONS`, or raise `RowError`."""
    defaults = {"status_code": 0, "kind": "", "composite": False, "version": "", "caused_by": ""}
    columns = convert_columns(raw, ACTIVATIONS, ("activation_id", "function", "start"), defaults)
    if raw.is_csv:
        is_rounded = _matches(columns["activation_id"], r"^\d[.,]\d+E\+\d+$")
        raw.reject_rows("activation_id", is_rounded, "has lost digits in a spreadsheet; export the column as text")
    sequence = pc.equal(pc.ascii_lower(columns["kind"]), "sequence")
    columns["kind"] = pc.if_else(sequence, "sequence", columns["kind"])
    columns["composite"] = pc.or_(columns["composite"], sequence)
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
#: The columns by which the placements of a Parquet export are recognised.
_EXPORTED_PLACEMENTS = ("uid", "namespace", "pod", "node", "function", "workload", "started", "ended")


def read_placements(file: Path) -> ImportedTable:
    """Read a file that says on which node each pod ran and when. An empty end means that the pod is still running."""
    raw = add_partition_node(read_table(file, PLACEMENT_FILE, required=()))
    if not raw.is_csv and set(_EXPORTED_PLACEMENTS) <= set(raw.table.column_names):
        raw = replace(raw, table=_translate_exported_placements(raw.table))
    require_columns(file, raw.table.column_names, ("pod", "node", "workload", "start"))
    return raw.convert(_convert_placements), unknown_columns(raw, PLACEMENT_FILE)


def _translate_exported_placements(rows: pa.Table) -> pa.Table:
    """Name each pod as its windows do, and its workload as its activations do."""
    namespace, pod = (rows[name].cast(pa.string()) for name in ("namespace", "pod"))
    pod = pc.if_else(pc.equal(namespace, ""), pod, pc.binary_join_element_wise(namespace, pod, "/"))
    workload = pc.coalesce(rows["function"].cast(pa.string()), rows["workload"].cast(pa.string()), pod)
    times = {"start": rows["started"], "end": rows["ended"]}
    return pa.table({"pod": pod, "node": rows["node"], "workload": workload, **times})


def _convert_placements(raw: RawTable) -> pa.Table:
    columns = convert_columns(raw, PLACEMENT_FILE, ("pod", "node", "workload", "start"), {})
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
    """Read a CSV or Parquet file in which users declare the resource usage or the class of their functions."""
    raw = read_table(file, PROFILES, required=("function",))
    amounts = [field.name for field in PROFILES if pa.types.is_floating(field.type)]
    if not {*amounts, "interference_class"} & set(raw.table.column_names):
        raise BadInput(f"{file}: no resource usage column; add interference_class or one of {', '.join(amounts)}")
    return raw.convert(_convert_profiles), unknown_columns(raw, PROFILES)


def _convert_profiles(raw: RawTable) -> pa.Table:
    columns = convert_columns(raw, PROFILES, ("function",), {"node_type": ""})
    if raw.is_csv:
        is_total = _matches(columns["function"], "^(Grand )?(Total|TOTAL|Sum|SUM):?$")
        raw.reject_rows("function", is_total, "is a row of totals; remove it")
    columns["interference_class"] = _convert_classes(raw, columns["function"], columns["interference_class"])
    return pa.table(columns).cast(PROFILES)


def _convert_classes(raw: RawTable, functions: pa.ChunkedArray, texts: pa.ChunkedArray) -> pa.ChunkedArray:
    classes = pc.utf8_lower(texts)
    is_invalid = pc.and_(pc.is_valid(classes), pc.invert(pc.is_in(classes, pa.array(INTERFERENCE_CLASSES))))
    problem = f"is not one of {', '.join(INTERFERENCE_CLASSES)}"
    raw.reject_rows("interference_class", is_invalid, problem)
    labelled = pa.table({"function": functions, "class": classes}).drop_null()
    first = labelled["class"].take(pc.index_in(functions, labelled["function"]))
    is_conflict = pc.not_equal(classes, first)
    raw.reject_rows("interference_class", is_conflict, "differs from the class in an earlier row of this function")
    return classes


def unknown_columns(raw: RawTable, schema: pa.Schema) -> tuple[str, ...]:
    """Return the names of a file's columns that are not in the schema."""
    return tuple(name for name in raw.table.column_names if name and name not in schema.names)


def add_partition_node(raw: RawTable) -> RawTable:
    """Add a missing node column from a ``node=...`` directory in the file's path, as written by an export."""
    if "node" in raw.table.column_names or (node := parse_partition(raw.file, "node")) is None:
        return raw
    return replace(raw, table=raw.table.append_column("node", pa.repeat(node, raw.table.num_rows)))


def convert_columns(
    raw: RawTable,
    schema: pa.Schema,
    required: Iterable[str],
    defaults: Mapping[str, object],
    lenient: Collection[str] = (),
) -> dict[str, pa.ChunkedArray]:
    """Convert all columns of a schema, and fill the nulls of those in `defaults`. Raises `RowError`.

    Only the `lenient` columns may have numbers that are negative or not finite.
    """
    columns = {field.name: convert_column(raw, field, lenient) for field in schema}
    for name in required:
        raw.reject_rows(name, pc.is_null(columns[name]), "missing")
    if "end" in columns:
        raw.reject_rows("end", pc.less(columns["end"], columns["start"]), "is before the start")
    return columns | {name: pc.fill_null(columns[name], value) for name, value in defaults.items()}


def convert_column(raw: RawTable, field: pa.Field, lenient: Collection[str]) -> pa.ChunkedArray:
    """Convert one column as `convert_columns` does. A missing column is all nulls."""
    missing: Iterable[str] = value_spellings.MISSING_NUMBER
    if field.type == pa.string():
        missing = value_spellings.MISSING_TEXT if field.name == "zone" else value_spellings.MISSING
    column = raw.column(field.name, missing if raw.is_csv or field.type != pa.string() else ())
    if column is None:
        return pa.chunked_array([pa.nulls(raw.table.num_rows, field.type)])
    converters = {pa.string(): _convert_strings, pa.bool_(): _convert_bools, _TIME: _convert_times}
    convert = converters.get(field.type, _convert_numbers)
    try:
        values = convert(raw, field.name, column)
    except pa.ArrowInvalid, pa.ArrowNotImplementedError:
        expected = "string" if field.type in (pa.string(), pa.bool_()) else "number"
        raise BadInput(f"{raw.file}: column {field.name}: {column.type} is not a {expected}") from None
    if convert is _convert_numbers and field.name not in lenient:
        _check_numbers(raw, field, values)
    return values.cast(field.type, safe=False)


def _convert_strings(raw: RawTable, name: str, column: pa.ChunkedArray) -> pa.ChunkedArray:
    texts = column.cast(pa.string())
    if not pc.all(pc.ascii_is_printable(texts)).as_py():  # This is much faster than the pattern.
        raw.reject_rows(name, _matches(texts, _CONTROL_CHARACTERS), "contains control characters")
    return texts


def _convert_numbers(raw: RawTable, name: str, column: pa.ChunkedArray) -> pa.ChunkedArray:
    if column.type != pa.string():
        return column.cast(pa.float64(), safe=False)
    if raw.decimal_mark == ".":
        with suppress(pa.ArrowInvalid):
            return column.cast(pa.float64())
    if not raw.decimal_mark:
        problem = "could have decimals or thousands; save the file with decimal points and commas between the values"
        raw.reject_rows(name, _matches(column, value_spellings.AMBIGUOUS_NUMBER), problem)
    mark = raw.decimal_mark or "."
    is_number = pc.match_substring_regex(column, value_spellings.number_pattern(mark))
    raw.reject_rows(name, pc.invert(is_number), f"is not a number like 12{mark}5; leave a missing value empty")
    return value_spellings.normalize_numbers(column, mark)


def _check_numbers(raw: RawTable, field: pa.Field, values: pa.ChunkedArray) -> None:
    raw.reject_rows(field.name, pc.invert(pc.is_finite(values)), "is not finite")
    if pa.types.is_integer(field.type):
        is_too_large = pc.greater_equal(pc.abs(values), 2.0 ** (field.type.bit_width - 1))
        is_fraction = pc.not_equal(values, pc.round(values))
        raw.reject_rows(field.name, pc.or_(is_too_large, is_fraction), "is not an integer in the supported range")
    elif field.name != "wait_ms":  # It is the difference of two clocks.
        raw.reject_rows(field.name, pc.less(values, 0.0), "is negative")


def _convert_bools(raw: RawTable, name: str, column: pa.ChunkedArray) -> pa.ChunkedArray:
    texts = column.cast(pa.string())
    is_true = pc.match_substring_regex(texts, r"(?i)^(t|true|y|yes|1|1\.0)$")
    is_false = pc.match_substring_regex(texts, r"(?i)^(f|false|n|no|0|0\.0)$")
    raw.reject_rows(name, pc.equal(is_true, is_false), "is neither true nor false")
    return is_true


def _convert_times(raw: RawTable, name: str, column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Convert times that have a time zone, or that count from the epoch."""
    if column.type == pa.float32():
        raw.reject_rows(name, pc.is_valid(column), "has lost digits as a 32-bit float; store it as an integer")
    if column.type == pa.string():
        times = _parse_times(raw, name, column)
    elif pa.types.is_timestamp(column.type):
        times = column
    else:
        times = _from_epoch(raw, name, _convert_numbers(raw, name, column))
    if times.type.unit != "ns":  # Nanoseconds cannot leave the range.
        first, last = pa.array([datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)], times.type)
        raw.reject_rows(name, pc.or_(pc.less(times, first), pc.greater(times, last)), _OUT_OF_RANGE)
    if times.type.tz is None:
        raw.reject_rows(name, pc.is_valid(times), "has no time zone; set it, in pandas with .dt.tz_localize('UTC')")
    return times


def _parse_times(raw: RawTable, name: str, column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Parse strings. Arrow's casts are tried first, because they are much faster."""
    with suppress(pa.ArrowInvalid):
        if _matches(column.drop_null()[:1], r"^\d+$").all():  # A cast is slow for each value that it rejects.
            return _from_epoch(raw, name, column.cast(pa.int64()).cast(pa.float64(), safe=False))
        return column.cast(_TIME)
    texts = value_spellings.normalize_times(column)
    mark = raw.decimal_mark or "."
    is_zoned = _matches(texts, value_spellings.ZONED_TIME)
    is_number = _matches(column, value_spellings.number_pattern(mark))
    raw.reject_rows(name, _find_rounded(column, is_number), f"has lost digits; export it again, and {_TIME_ADVICE}")
    is_unread = ~(is_zoned | is_number) & np.asarray(pc.is_valid(column))
    is_local = _matches(texts, rf"{value_spellings.LOCAL_TIME}$|^\d+[-./]\d+[-./]\d+(,? [\d:]+( ?[AP]M)?)?$")
    raw.reject_rows(name, is_unread & is_local, f"has no time zone; {_TIME_ADVICE}")
    is_named = _matches(texts, rf"{value_spellings.LOCAL_TIME} ([A-Z]{{3,5}}|[A-Z]+/\S+)$")
    raw.reject_rows(name, is_named, f"needs the offset of its time zone; {_TIME_ADVICE}")
    raw.reject_rows(name, is_unread, f"is not a time; {_TIME_ADVICE}")
    parsed = pd.to_datetime(texts.to_pandas().where(is_zoned), format="ISO8601", utc=True, errors="coerce")
    raw.reject_rows(name, is_zoned & parsed.isna().to_numpy(), "is not a valid time")
    epoch = value_spellings.normalize_numbers(pc.if_else(is_number, column, None), mark)
    return pc.coalesce(_from_epoch(raw, name, epoch), pa.array(parsed.dt.as_unit("us"), _TIME))


def _find_rounded(column: pa.ChunkedArray, is_number: Bools) -> Bools:
    """Mark the short exponents, unless the other numbers show that their writer leaves out only zeros.

    Java writes all times with an exponent, and as many digits as they need. R writes one only where that is shorter.
    """
    is_short = _matches(column, _SHORT_EXPONENT)
    is_long = is_number & ~is_short
    if (is_long & _matches(column, "[eE]")).any():
        return np.zeros_like(is_short)
    if is_long.sum() >= is_short.sum():
        return _matches(column, _SPREADSHEET_EXPONENT)
    return is_short


def _from_epoch(raw: RawTable, name: str, column: pa.ChunkedArray) -> pa.Array:
    """Convert milliseconds since the epoch, or the unit from seconds to nanoseconds that gives this century."""
    values = np.asarray(column)
    is_missing = np.isnan(values)

    def is_within(limits: tuple[float, float], scale: float = 1.0) -> Bools:
        return (values >= limits[0] * scale) & (values < limits[1] * scale)

    is_day = is_within(_SPREADSHEET_DAYS)
    is_serial = is_day & (values != np.floor(values)) & (is_day | is_missing).all()
    raw.reject_rows(name, is_serial | is_within(_COMPACT_DATES), f"is a date without a time zone; {_TIME_ADVICE}")
    to_microseconds = np.full(len(values), 1e3)
    if (values < EPOCH_SECONDS[0]).any():  # These may be milliseconds since the start of a trace.
        raw.relative_times.add(name)
    if name not in raw.relative_times:
        for units_per_second in (1.0, 1e6, 1e9):
            to_microseconds[is_within(EPOCH_SECONDS, units_per_second)] = 1e6 / units_per_second
    outside = (values < _MIN_EPOCH_MS) | (values > _MAX_EPOCH_MS * (1e3 / to_microseconds))
    raw.reject_rows(name, outside, f"{_OUT_OF_RANGE} as epoch milliseconds")
    microseconds = np.rint(np.nan_to_num(values) * to_microseconds).astype(np.int64)
    return pa.array(microseconds, mask=is_missing).cast(_TIME)


def _matches(texts: pa.ChunkedArray, pattern: str) -> Bools:
    return np.asarray(pc.match_substring_regex(texts, pattern).fill_null(False))
