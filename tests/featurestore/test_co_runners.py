"""Who ran beside a run, as one number, and medians by it."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from featurestore import co_runners
from featurestore.engines import output_tables

NAMES = ("guest/a", "guest/b", "other/a", "")
NUMBERS = co_runners.hash_functions(NAMES)
ROWS = st.lists(st.dictionaries(st.integers(0, 3), st.sampled_from((0.1, 0.49, 0.5, 2.0)), max_size=4), max_size=8)


def sparse(rows):
    counts = [len(row) for row in rows]
    indices = np.array([code for row in rows for code in row], dtype=np.int32)
    values = np.array([value for row in rows for value in row.values()])
    return np.concatenate(([0], np.cumsum(counts))).astype(np.int64), indices, values


@given(ROWS)
def test_runs_have_the_same_number_if_the_same_functions_were_there_half_of_the_time(rows):
    found = output_tables.hash_co_runner_sets(*sparse(rows), NUMBERS, co_runners.MIN_CONCURRENCY).tolist()
    sets = [frozenset(code for code, value in row.items() if value >= 0.5) for row in rows]
    for one, mine in zip(found, sets, strict=True):
        assert (one == co_runners.NO_CO_RUNNERS) == (not mine)
        for other, theirs in zip(found, sets, strict=True):
            assert (one == other) == (mine == theirs)


@given(ROWS)
def test_the_company_on_a_node_has_the_number_of_a_run_beside_it(rows):
    node = np.array([at for at, row in enumerate(rows) for _ in row], dtype=np.int32)
    _, indices, values = sparse(rows)
    found = co_runners.hash_node_co_runners(node, indices.astype(np.int64), values, NUMBERS, len(rows))
    assert (
        found.tolist()
        == output_tables.hash_co_runner_sets(*sparse(rows), NUMBERS, co_runners.MIN_CONCURRENCY).tolist()
    )


def test_a_functions_number_is_the_same_in_every_process():
    """Learned in one process, looked up in another: the published test vector of BLAKE2b's digest of 8 bytes."""
    import hashlib

    assert co_runners.hash_function("abc") == int.from_bytes(
        hashlib.blake2b(b"abc", digest_size=8).digest(), "little"
    )
    assert hashlib.blake2b(b"abc").hexdigest().startswith("ba80a53f981c4d0d")
