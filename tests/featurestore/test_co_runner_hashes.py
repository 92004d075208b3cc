"""Test the hashes of co-runner sets."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from featurestore import co_runner_hashes
from interference.training.engines import output_tables

NAMES = ("guest/a", "guest/b", "other/a", "")
HASHES = co_runner_hashes.hash_functions(NAMES)
ROWS = st.lists(st.dictionaries(st.integers(0, 3), st.sampled_from((0.1, 0.49, 0.5, 2.0)), max_size=4), max_size=8)


def sparse(rows):
    counts = [len(row) for row in rows]
    indices = np.array([code for row in rows for code in row], dtype=np.int32)
    values = np.array([value for row in rows for value in row.values()])
    return np.concatenate(([0], np.cumsum(counts))).astype(np.int64), indices, values


@given(ROWS)
def test_hashes_are_equal_exactly_if_the_sets_are(rows):
    hashes = output_tables.hash_co_runner_sets(*sparse(rows), HASHES, co_runner_hashes.MIN_CONCURRENCY).tolist()
    sets = [frozenset(code for code, value in row.items() if value >= 0.5) for row in rows]
    for first_hash, first_set in zip(hashes, sets, strict=True):
        assert (first_hash == co_runner_hashes.NO_CO_RUNNERS) == (not first_set)
        for second_hash, second_set in zip(hashes, sets, strict=True):
            assert (first_hash == second_hash) == (first_set == second_set)


@pytest.mark.slow
@given(ROWS)
def test_node_hash_matches_the_hash_of_an_activation_there(rows):
    node = np.array([at for at, row in enumerate(rows) for _ in row], dtype=np.int32)
    _, indices, values = sparse(rows)
    hashes = co_runner_hashes.hash_node_co_runners(node, indices.astype(np.int64), values, HASHES, len(rows))
    assert (
        hashes.tolist()
        == output_tables.hash_co_runner_sets(*sparse(rows), HASHES, co_runner_hashes.MIN_CONCURRENCY).tolist()
    )


def test_function_hash_is_the_same_in_every_process():
    """The hash is BLAKE2b, which is checked against its published test vector."""
    import hashlib

    assert co_runner_hashes.hash_function("abc") == int.from_bytes(
        hashlib.blake2b(b"abc", digest_size=8).digest(), "little"
    )
    assert hashlib.blake2b(b"abc").hexdigest().startswith("ba80a53f981c4d0d")
