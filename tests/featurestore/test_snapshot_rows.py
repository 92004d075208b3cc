"""Test the conversion of snapshot tables to Python rows."""

import pyarrow as pa

from featurestore.snapshot import iter_rows

NAMES = [None if number % 7 == 0 else f"name-{number % 3}" for number in range(600)]
TABLE = pa.table(
    {
        "name": pa.chunked_array(
            [pa.array(NAMES[:100]).dictionary_encode(), pa.array(NAMES[100:]).dictionary_encode()]
        ),
        "count": pa.array(range(600), pa.int64()),
        "unused": pa.nulls(600, pa.int32()),
    }
)


def test_rows_are_decoded_in_order() -> None:
    assert list(iter_rows(TABLE)) == [
        {"name": name, "count": number, "unused": None} for number, name in enumerate(NAMES)
    ]


def test_columns_can_be_selected() -> None:
    assert list(iter_rows(TABLE, ["count"])) == [{"count": number} for number in range(600)]


def test_no_rows() -> None:
    assert list(iter_rows(TABLE.slice(0, 0))) == []
