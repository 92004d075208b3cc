"""Test the conversion of activation records to arrays."""

import datetime as dt

import numpy as np
import pyarrow as pa
import pytest

from interference.functions.features import activation_arrays as features_activations

TIME = pa.timestamp("us", tz="UTC")
SECOND = 1_000_000
BEGIN = dt.datetime(2024, 5, 1, tzinfo=dt.UTC)
HORIZON = round((BEGIN + dt.timedelta(hours=2)).timestamp()) * SECOND


def timestamp(second):
    return None if second is None else BEGIN + dt.timedelta(seconds=second)


def micros(second):
    return round(BEGIN.timestamp()) * SECOND + second * SECOND


def make_records(*rows):
    """Build a table from rows of the form of `ROWS`."""
    names = ("function", "start", "end", "duration_ms", "init_ms", "status_code", "memory_mb", "timeout_ms")
    types = (pa.string(), TIME, TIME, pa.float64(), pa.float64(), pa.int32(), pa.int32(), pa.int64())
    columns = zip(*rows, strict=True)
    arrays = {}
    for name, arrow_type, values in zip(
        (*names, "version", "node_type"), (*types, pa.string(), pa.string()), columns, strict=True
    ):
        arrays[name] = pa.array([timestamp(value) if arrow_type == TIME else value for value in values], arrow_type)
    return pa.table({**arrays, "composite": pa.array([False] * len(rows))})


SPECS = pa.table(
    {
        "node": ["n1", "n1", "n2"],
        "valid_from": pa.array([timestamp(0), timestamp(100), timestamp(50)], TIME),
        "node_type": ["small", "large", "small"],
    }
)
ROWS = [
    ("f", 10, 20, 9000.0, 500.0, 0, 256, 60_000, "0.0.1", None),  # cold
    ("g", 120, 121, None, None, 0, 128, 60_000, "0.0.2", None),  # no duration is recorded
    ("f", 130, None, None, None, 0, 256, 60_000, "0.0.1", None),  # open: ends at its timeout
    ("f", 7190, None, None, None, -1, None, None, "0.0.1", None),  # open: ends at the horizon
    ("g", 20, 30, 5.0, None, 1, 128, 60_000, "0.0.2", "other"),  # failed, with a recorded node type
    ("g", 40, 45, 5000.0, None, 0, 128, 60_000, "0.0.10", None),  # before the first specification of its node
    ("g", 41, 45, 4000.0, None, 0, 128, 60_000, "0.0.10", None),  # unknown node
    ("g", 42, 42 + 90_000, 9e7, None, 0, 128, 60_000, "0.0.10", None),  # longer than a day
    ("g", 60, 61, 1000.0, 1000.5, 0, 128, 60_000, "0.0.10", None),  # initialisation longer than the duration
]
NODES = ["n1", "n1", "n1", "n2", "n1", "n2", None, "n1", "n1"]


def build(limits=()):
    attributed = pa.table(
        {
            "node": pa.array(NODES).dictionary_encode(),
            "pod": pa.array([None] * len(ROWS), pa.string()).dictionary_encode(),
            "method": pa.array(["none" if node is None else "node" for node in NODES]).dictionary_encode(),
        }
    )
    placements = pa.table(
        {
            "function": pa.array([function for function, _, _ in limits], pa.string()),
            "started": pa.array([timestamp(at) for _, at, _ in limits], TIME),
            "cpu_limit_cores": pa.array([cores for _, _, cores in limits], pa.float64()),
        }
    )
    return features_activations.build_activations(make_records(*ROWS), attributed, SPECS, placements, HORIZON)


def test_columns_match_the_records():
    arrays = build()
    assert arrays.functions.to_pylist() == ["f", "g"]
    assert arrays.function.tolist() == [0, 1, 0, 0, 1, 1, 1, 1, 1]
    type_names = [None, *arrays.node_types.to_pylist()]
    assert [type_names[kind + 1] for kind in arrays.node_type] == [
        *("small", "large", "large", "small", "other", "small", None, "small", "small")
    ]
    assert arrays.start.tolist() == [micros(row[1]) for row in ROWS]
    ends = [micros(value) for value in (20, 121, 190, 7200, 30, 45, 45, 90_042, 61)]
    assert arrays.end.tolist() == ends
    np.testing.assert_array_equal(arrays.execution, [8.5, 1.0, np.nan, np.nan, 0.005, 5.0, 4.0, 9e4, np.nan])
    assert arrays.cold.tolist() == [True, *[False] * 7, True]
    assert arrays.is_training_row.tolist() == [True, True, False, False, False, True, False, False, False]


@pytest.mark.parametrize(
    ("limits", "milli"),
    [((), [0] * 9), ([("f", 0, 0.5), ("f", 125, 2.0), ("g", 0, None)], [500, 0, 2000, 2000, *[0] * 5])],
)
def test_version_names_include_the_limits(limits, milli):
    arrays = build(limits)
    expected = [f"{row[8]} {row[6] or 0} MB {millicores} m" for row, millicores in zip(ROWS, milli, strict=True)]
    assert [arrays.versions[code] for code in arrays.version] == expected
    assert len(set(arrays.versions)) == len(arrays.versions) == len(set(expected))
