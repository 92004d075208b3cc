"""Validate DataFrames in the import formats.

The checks are those for files, but negative measurements are rejected instead of being dropped, because the caller
can repair a DataFrame in one line.
"""

from collections.abc import Sequence
from pathlib import Path

import pandas as pd
import pyarrow as pa

from pipeline.errors import BadInput
from pipeline.importers import table_conversion, windows
from pipeline.importers.table_reader import RawTable, match_columns
from pipeline.schemas import ACTIVATIONS, WINDOW_MEASUREMENTS, WINDOWS


def convert_windows(frame: pd.DataFrame) -> tuple[pa.Table, list[str]]:
    """Return a `WINDOWS` table and warnings. Raises `BadInput`, which names the column, if the frame is invalid."""
    frame = _rename_columns("windows", frame, WINDOWS)
    required = ["time", "workload", "pod", "node"]
    totals = ["requests", "latency_sum_s"]
    if frame.columns.isin(totals).any():
        required += totals
    raw = _to_raw_table("windows", frame, WINDOWS, required)
    raw.convert(_reject_negative_values)
    validated = windows.validate_windows(raw)
    rows, notes = windows.combine_windows([validated])
    return rows, [*validated.notes, *notes]


def convert_activations(frame: pd.DataFrame) -> pa.Table:
    """Return an `ACTIVATIONS` table. Raises `BadInput`, which names the column, if the frame is invalid."""
    frame = _rename_columns("activations", frame, ACTIVATIONS)
    raw = _to_raw_table("activations", frame, ACTIVATIONS, ("activation_id", "function", "start", "end", "node"))
    return raw.convert(table_conversion.convert_activations)


def _rename_columns(label: str, frame: object, schema: pa.Schema) -> pd.DataFrame:
    if not isinstance(frame, pd.DataFrame):
        raise BadInput(f"{label}: expected a pandas DataFrame, got {type(frame).__name__}")
    return frame.set_axis(match_columns(map(str, frame.columns), schema), axis="columns")


def _to_raw_table(label: str, frame: pd.DataFrame, schema: pa.Schema, required: Sequence[str]) -> RawTable:
    expected = f"the required columns are {', '.join(required)}"
    for name in required:
        if name not in frame:
            raise BadInput(f"{label}: missing column {name}; {expected}")
    if frame.empty:
        raise BadInput(f"{label}: has no rows; {expected}")
    columns = {name: _convert_column(label, frame, name) for name in schema.names if name in frame}
    return RawTable(Path(label), pa.table(columns), lambda row: f"row {row}")


def _convert_column(label: str, frame: pd.DataFrame, name: str) -> pa.Array:
    if list(frame.columns).count(name) > 1:
        raise BadInput(f"{label}: column {name}: occurs more than once")
    try:
        column = pa.array(frame[name], from_pandas=True)
    except (pa.ArrowException, OverflowError):
        raise BadInput(f"{label}: column {name}: has mixed or unsupported types; convert it with .astype()") from None
    if pa.types.is_timestamp(column.type) and column.type.tz is None:
        raise BadInput(f"{label}: column {name}: has no time zone; set it, for example with .dt.tz_localize('UTC')")
    return column


def _reject_negative_values(raw: RawTable) -> None:
    for name in WINDOW_MEASUREMENTS:
        values = table_conversion.convert_measurement(raw, name).to_numpy(zero_copy_only=False)
        raw.reject_rows(name, values < 0, "is negative; use NaN for a missing value")
