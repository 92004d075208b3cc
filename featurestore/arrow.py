"""Arrow columns to the plain arrays that kernels take, and back."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import OPEN_END, Floats, Ids, Ints

TEXT = pa.dictionary(pa.int32(), pa.string())
TIME = pa.timestamp("us", tz="UTC")

#: Rows that are worked on at a time where what comes in between would be as long as all of them: memory that is used
#: again is in the cache, and new memory is slow.
CHUNK_ROWS = 1 << 18


def to_micros(column: pa.ChunkedArray, missing: int = OPEN_END) -> Ints:
    """Return the times of a column as microseconds since the epoch, *missing* where there is none."""
    return _to_numpy(column.cast(TIME).cast(pa.int64()), missing, np.dtype(np.int64))


def to_floats(column: pa.ChunkedArray) -> Floats:
    """Return a column of numbers, NaN where there is none."""
    return _to_numpy(column.cast(pa.float64()), float("nan"), np.dtype(np.float64))


def to_ints(column: pa.ChunkedArray, missing: int) -> Ints:
    """Return a column of integers, *missing* where there is none."""
    return _to_numpy(column.cast(pa.int64()), missing, np.dtype(np.int64))


def to_mask(column: pa.ChunkedArray) -> npt.NDArray[np.bool_]:
    """Return a column of truth values, False where there is none."""
    return _to_numpy(column, False, np.dtype(np.bool_))


def to_codes(column: pa.ChunkedArray, names: pa.Array) -> Ids:
    """Return where each value of a text column stands in *names*, -1 where it does not.

    Of a dictionary column only the dictionary is looked up.
    """
    if not pa.types.is_dictionary(column.type):
        return _to_numpy(pc.index_in(column, value_set=names), -1, np.dtype(np.int32))
    found = np.empty(len(column), np.int32)
    at = 0
    for chunk in column.chunks:
        place = _to_numpy(pc.index_in(chunk.dictionary.cast(pa.string()), value_set=names), -1, np.dtype(np.int32))
        index = chunk.indices.fill_null(len(place)) if chunk.null_count else chunk.indices
        np.append(place, np.int32(-1)).take(index.to_numpy(), out=found[at : at + len(chunk)], mode="clip")
        at += len(chunk)
    return found


def encode_strings(table: pa.Table) -> pa.Table:
    """Return *table* in one piece, with texts that recur in dictionaries: all but the ids of activations."""
    table = table.combine_chunks()
    for index, field in enumerate(table.schema):
        if pa.types.is_string(field.type) and field.name != "activation_id":
            table = table.set_column(index, field.name, table[index].dictionary_encode())
    return table


def cast_null_to_string(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return a column of texts as it is, in a dictionary or not; one without a type, all null, as texts."""
    return column.cast(pa.string()) if pa.types.is_null(column.type) else column


def unique_strings(*columns: pa.ChunkedArray) -> pa.Array:
    """Return the different texts of all *columns*, sorted, without nulls."""
    # The values that a dictionary column has, not those that its dictionary offers.
    parts = [_decode(pc.unique(column)) for column in columns if len(column)]
    found = pc.unique(pa.chunked_array(parts, pa.string())).drop_null()
    return found.take(pc.sort_indices(found))


def from_codes(code: npt.NDArray[np.integer], names: pa.Array | Sequence[str]) -> pa.DictionaryArray:
    """Return the dictionary column of *code* into *names*, null where a code is negative; it may keep *code*."""
    values = names if isinstance(names, pa.Array) else pa.array(names, pa.string())
    return pa.DictionaryArray.from_arrays(pa.array(np.asarray(code, np.int32), mask=code < 0), values)


def from_floats(values: Floats) -> pa.Array:
    """Convert floats to an Arrow array in which values that are not finite are null."""
    is_finite = np.isfinite(values)
    return pa.array(values) if is_finite.all() else pa.array(values, mask=~is_finite)


def _decode(unique: pa.Array) -> pa.Array:
    return unique.dictionary_decode() if pa.types.is_dictionary(unique.type) else unique


def _to_numpy(column: pa.ChunkedArray | pa.Array, missing: float, kind: np.dtype[Any]) -> npt.NDArray[Any]:
    """Return an array of its own, which kernels may write to; nothing but it is as long as the column."""
    found = np.empty(len(column), kind)
    at = 0
    for chunk in column.chunks if isinstance(column, pa.ChunkedArray) else [column]:
        whole = chunk.fill_null(missing) if chunk.null_count else chunk
        found[at : at + len(whole)] = whole.to_numpy(zero_copy_only=False)
        at += len(whole)
    return found


def factorize(value: Ints) -> tuple[Ints, Ints]:
    """Return the different integers, in order, and which of them each *value* is (n,): looked up, not sorted."""
    encoded = pa.array(value).dictionary_encode()
    present = encoded.dictionary.to_numpy()
    order = np.argsort(present)
    place = np.empty(len(present), np.int64)
    place[order] = np.arange(len(present))
    return present[order], place[encoded.indices.to_numpy()]


def factorize_rows(*columns: npt.NDArray[np.integer]) -> tuple[Ints, Ints]:
    """Return the different rows (k, columns) of some integer columns (n,), in order, and which each row is (n,).

    By one ranking of plain integers: sorting rows as such takes ten times as long. What is before a column is ranked
    by itself only where both together would be too many to be looked up.
    """
    code, number = np.zeros(len(columns[0]), np.int64), 1
    for column in columns if len(code) else ():
        low, width = int(column.min()), int(column.max()) - int(column.min()) + 1
        own = column
        if number * width > _max_lookup_size(len(code)):
            number, code = dense_rank(code)
            low, (width, own) = 0, dense_rank(column.astype(np.int64))
        for some in _chunks(len(code)) if width > 1 else ():
            code[some] = code[some] * width + np.subtract(own[some], low, dtype=np.int64)
        number *= width
    number, code = dense_rank(code, code)
    first = np.empty(number, np.int64)
    for some in _chunks(len(code)):
        first[code[some]] = np.arange(some.start, some.stop)
    return np.stack([column[first].astype(np.int64) for column in columns], axis=1), code


def dense_rank(value: Ints, room: Ints | None = None) -> tuple[int, Ints]:
    """Return how many different integers there are, and which of them, in order, each *value* is (n,).

    Ids lie close together: they are looked up in a table and not sorted. The answer may take the place of
    *room* (n,), which may be *value* itself.
    """
    if not len(value):
        return 0, value
    low, high = int(value.min()), int(value.max())
    if high - low >= _max_lookup_size(len(value)):
        present, code = factorize(value)
        return len(present), code
    there = np.zeros(high - low + 1, bool)
    for some in _chunks(len(value)):
        there[value[some] - low] = True
    place = np.cumsum(there)
    found = np.empty(len(value), np.int64) if room is None else room
    for some in _chunks(len(value)):
        found[some] = place[value[some] - low] - 1
    return int(place[-1]), found


def _chunks(rows: int) -> list[slice]:
    return [slice(at, min(at + CHUNK_ROWS, rows)) for at in range(0, rows, CHUNK_ROWS)]


def _max_lookup_size(rows: int) -> int:
    """Return of how many integers so many *rows* are looked up in a table, and not sorted."""
    return 4 * rows + 1025
