"""Property tests of merging replica series, against a brute-force reference."""

import json
import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline.clients.prometheus import decode_matrix, merge_replicas, parse_series
from pipeline.records import Series

VALUES = st.sampled_from([0.0, 1.0, 2.5, math.nan, math.inf, -math.inf])
SAMPLES = st.dictionaries(st.integers(0, 5), VALUES, max_size=5)
PIECES = st.lists(st.tuples(st.sampled_from("pq"), st.sampled_from("abc"), SAMPLES), max_size=8)


def series(pod: str, replica: str, samples: dict[int, float]) -> Series:
    times = sorted(samples)
    return Series(
        {"pod": pod, "replica": replica},
        np.array(times, dtype=np.float64),
        np.array([samples[time] for time in times], dtype=np.float64),
    )


@given(PIECES)
def test_each_time_has_finite_value_of_first_replica(pieces):
    merged = merge_replicas([series(*piece) for piece in pieces], ["replica"])
    assert [result.labels["pod"] for result in merged] == sorted({pod for pod, _, _ in pieces})
    for result in merged:
        offered = [(replica, samples) for pod, replica, samples in pieces if pod == result.labels["pod"]]
        assert result.times.tolist() == sorted({time for _, samples in offered for time in samples})
        for time, value in zip(result.times.tolist(), result.values.tolist(), strict=True):
            here = [(replica, samples[time]) for replica, samples in offered if time in samples]
            finite = sorted(pair for pair in here if math.isfinite(pair[1]))
            if not finite:
                assert not math.isfinite(value)
            else:
                assert value in [candidate for replica, candidate in finite if replica == finite[0][0]]


ONE_EACH = st.lists(
    st.tuples(st.sampled_from("pq"), st.sampled_from("abc"), SAMPLES), unique_by=lambda piece: piece[:2], max_size=6
)


@given(ONE_EACH.flatmap(lambda pieces: st.tuples(st.just(pieces), st.permutations(pieces))))
@pytest.mark.slow
def test_result_does_not_depend_on_input_order(orders):
    first, second = ([series(*piece) for piece in pieces] for pieces in orders)
    for result, other in zip(merge_replicas(first, ["replica"]), merge_replicas(second, ["replica"]), strict=True):
        assert result.labels == other.labels
        assert np.array_equal(result.times, other.times)
        assert np.array_equal(result.values, other.values, equal_nan=True)


def test_fast_decoding_agrees_with_the_general_parser() -> None:
    result = [
        {"metric": {"pod": 'a"],['}, "values": [[1.5, "2e+06"], [2, "NaN"], [3, "+Inf"], [4, "-Inf"]]},
        {"metric": {}, "values": [[1772445600.123, "-0.1"]]},
    ]
    decoded = decode_matrix(json.dumps({"data": {"result": result}}, indent=1).encode())
    assert decoded is not None
    for fast, general in zip(decoded, parse_series(result)[0], strict=True):
        assert fast.labels == general.labels
        np.testing.assert_array_equal([fast.times, fast.values], [general.times, general.values])


@pytest.mark.parametrize("samples", [{"values": []}, {"values": [[1, "x"]]}, {"values": [[1]]}, {"histograms": []}])
def test_fast_decoding_leaves_other_responses_to_the_general_parser(samples: dict[str, object]) -> None:
    assert decode_matrix(json.dumps({"data": {"result": [{"metric": {}, **samples}]}}).encode()) is None
